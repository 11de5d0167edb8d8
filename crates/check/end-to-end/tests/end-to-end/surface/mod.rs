//! Compares what other programs rely on with upstream etcd 3.7: log messages, metrics and flags.
//!
//! Each test collects a [`Surface`] from both implementations. What only upstream has must be
//! exactly what `docs/reference/omissions.md` lists.

mod flag_values;
mod flags;
mod messages;
mod metrics;
mod omissions;

use std::collections::BTreeSet;

use mainstay_end_to_end::EtcdKind;
use omissions::Omissions;

/// Number of consecutive runs in which a difference must occur. Timing decides whether a member
/// logs some messages or creates some metrics, so a single run proves no difference.
const RUNS_MAX: usize = 5;

/// The existence of a message, metric, command or flag, or one of its attributes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Observation {
    name: String,
    /// A field, a label, or a property such as `level`. Empty for the existence of `name`.
    attribute: String,
    value: String,
    /// When the observation was made, such as "restart of a single member".
    situation: String,
}

/// Everything that was observed of one implementation.
#[derive(Default)]
struct Surface {
    observations: BTreeSet<Observation>,
}

impl Surface {
    /// Records that `name` exists, and the names and values of its attributes.
    fn add(&mut self, situation: &str, name: &str, attributes: &[(&str, &str)]) {
        for &(attribute, value) in [("", "")].iter().chain(attributes) {
            self.observations.insert(Observation {
                name: name.to_owned(),
                attribute: attribute.to_owned(),
                value: value.to_owned(),
                situation: situation.to_owned(),
            });
        }
    }

    /// Returns what `other` lacks, without the attributes of names that it lacks entirely.
    fn missing_from(&self, other: &Surface) -> Vec<Observation> {
        let mut missing = Vec::new();
        for observation in self.observations.difference(&other.observations) {
            let existence = Observation {
                attribute: String::new(),
                value: String::new(),
                ..observation.clone()
            };
            if *observation == existence || other.observations.contains(&existence) {
                missing.push(observation.clone());
            }
        }
        missing
    }
}

/// Asserts that Mainstay lacks exactly what the list of omissions has under `heading`, and
/// that it adds only to names that start with `extension_prefix`.
fn assert_only_listed_omissions(
    heading: &str,
    extension_prefix: &str,
    observe: impl Fn(EtcdKind) -> Surface,
) {
    let omissions = Omissions::read(heading);
    let compare = || {
        let upstream = observe(EtcdKind::Upstream);
        let mainstay = observe(EtcdKind::Mainstay);
        eprintln!("{heading}: {} observations of upstream", upstream.observations.len());
        assert!(!upstream.observations.is_empty());

        let mut mismatches = omissions.find_mismatches(&upstream.missing_from(&mainstay));
        for addition in mainstay.missing_from(&upstream) {
            if !addition.name.starts_with(extension_prefix) {
                mismatches.insert(format!("only Mainstay has {addition:?}"));
            }
        }
        mismatches
    };

    let mut mismatches = compare();
    for _ in 1..RUNS_MAX {
        if mismatches.is_empty() {
            break;
        }
        eprintln!("running again, because of {mismatches:#?}");
        mismatches = &mismatches & &compare();
    }
    assert!(
        mismatches.is_empty(),
        "change Mainstay, or {heading:?} in docs/reference/omissions.md:\n{}",
        Vec::from_iter(mismatches).join("\n")
    );
}
