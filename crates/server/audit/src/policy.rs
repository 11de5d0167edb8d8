//! Policy of the audit log: selects calls, and the level of detail.

use std::cmp::Ordering;

use serde::Deserialize;

use crate::record::{Record, escape_key};

/// Level of detail of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Detail {
    /// The call is not recorded.
    None,
    /// Caller, call and result.
    Call,
    /// Also the content of the request: keys, names and numbers.
    Keys,
}

/// Results of calls to which a rule applies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcomes {
    /// Successful and failed calls.
    #[default]
    All,
    /// Successful calls.
    Done,
    /// Failed calls.
    Failed,
}

/// A rule. Applies to a call if all of its lists match. A missing list matches every call.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
struct Rule {
    detail: Detail,
    /// Method names, such as `Put` or `etcdserverpb.KV/Put`.
    #[serde(default)]
    calls: Vec<String>,
    /// User names. `""` is a caller without credentials.
    #[serde(default)]
    users: Option<Vec<String>>,
    /// Key prefixes. A rule decides if all keys and ranges of the call are below them. If only some
    /// are, it sets the least detail.
    #[serde(default)]
    prefixes: Vec<String>,
    #[serde(default)]
    outcomes: Outcomes,
}

/// A list of rules, of which the first matching one applies. If no rule matches, the call is
/// recorded with its keys.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Policy {
    rules: Vec<Rule>,
}

/// Errors in a policy file.
#[derive(Debug, thiserror::Error)]
pub enum PolicyError {
    /// The text is not valid YAML for a policy.
    #[error("{0}")]
    Syntax(String),
    /// A rule names a call that does not exist.
    #[error(
        "rule {rule}: unknown call {call:?}; specify a method such as Put, or etcdserverpb.KV/Put"
    )]
    Call {
        /// Number of the rule, from 1.
        rule: usize,
        /// Name of the call.
        call: String,
    },
}

/// Frequent calls that only read or renew. By default, they are recorded only if they fail.
const READS: &[&str] = &[
    "Range",
    "RangeStream",
    "LeaseKeepAlive",
    "LeaseTimeToLive",
    "LeaseLeases",
    "MemberList",
    "AuthStatus",
    "etcdserverpb.Maintenance/Status",
    "mainstaypb.Upgrade/Status",
    "mainstaypb.Insight/Usage",
    "mainstaypb.Insight/Keys",
    "mainstaypb.Insight/History",
    "mainstaypb.Insight/Writers",
    "mainstaypb.Insight/Activity",
    "mainstaypb.Insight/Watchers",
    "mainstaypb.Insight/LeaseGroups",
    "grpc.health.v1.Health/Check",
    "grpc.health.v1.Health/Watch",
    "grpc.health.v1.Health/List",
];

impl Default for Policy {
    /// Records all calls with their keys, except for successful reads.
    fn default() -> Policy {
        let calls = READS.iter().map(|call| (*call).to_owned()).collect();
        let reads = Rule {
            detail: Detail::None,
            calls,
            users: None,
            prefixes: Vec::new(),
            outcomes: Outcomes::Done,
        };
        Policy { rules: vec![reads] }
    }
}

impl Policy {
    /// Parses the text of a policy file. `calls` are all existing calls, in the form
    /// `package.Service/Method`.
    ///
    /// # Errors
    /// The text is invalid or names an unknown call. Such a rule would never match, which could go
    /// unnoticed.
    pub fn read(text: &str, calls: &[&str]) -> Result<Policy, PolicyError> {
        let mut policy: Policy =
            serde_saphyr::from_str(text).map_err(|error| PolicyError::Syntax(error.to_string()))?;
        for (n, rule) in policy.rules.iter_mut().enumerate() {
            let known = |call: &String| calls.iter().any(|known| name_matches(call, known));
            if let Some(call) = rule.calls.iter().find(|call| !known(call)) {
                return Err(PolicyError::Call { rule: n + 1, call: call.clone() });
            }
            // Prefixes are compared with keys in the form of [`escape_key`].
            for prefix in &mut rule.prefixes {
                *prefix = escape_key(prefix.as_bytes());
            }
        }
        Ok(policy)
    }

    /// Returns whether calls of this name may be recorded for some caller and result.
    pub fn may_record(&self, call: &str) -> bool {
        for rule in self.rules.iter().filter(|rule| rule.is_about(call)) {
            if rule.detail > Detail::None {
                return true;
            }
            let decides =
                rule.users.is_none() && rule.prefixes.is_empty() && rule.outcomes == Outcomes::All;
            if decides {
                return false;
            }
        }
        true
    }

    /// Returns the level of detail for this call.
    pub(crate) fn detail_of(&self, record: &Record) -> Detail {
        let mut least = Detail::None;
        for rule in self.rules.iter().filter(|rule| rule.fits(record)) {
            if rule.prefixes.is_empty() || rule.holds_all_keys(record) {
                return rule.detail.max(least);
            }
            if rule.may_hold_a_key(record) {
                least = least.max(rule.detail);
            }
        }
        Detail::Keys
    }
}

impl Rule {
    fn is_about(&self, call: &str) -> bool {
        self.calls.is_empty() || self.calls.iter().any(|named| name_matches(named, call))
    }

    fn fits(&self, record: &Record) -> bool {
        let done = record.code == "OK";
        let outcome = match self.outcomes {
            Outcomes::All => true,
            Outcomes::Done => done,
            Outcomes::Failed => !done,
        };
        outcome
            && self.is_about(record.call)
            && self.users.as_ref().is_none_or(|users| users.contains(&record.user))
    }

    /// Returns whether a key or a range of the call may reach below one of the prefixes.
    fn may_hold_a_key(&self, record: &Record) -> bool {
        let Some(asked) = &record.request else { return false };
        asked.omitted_items > 0
            || asked.items.iter().any(|item| {
                self.prefixes.iter().any(|prefix| may_overlap(&item.key, &item.range_end, prefix))
            })
    }

    /// Returns whether the call has keys, and all of them are below the prefixes.
    fn holds_all_keys(&self, record: &Record) -> bool {
        let Some(asked) = &record.request else { return false };
        asked.omitted_items == 0
            && !asked.items.is_empty()
            && asked.items.iter().all(|item| {
                self.prefixes.iter().any(|prefix| lies_below(&item.key, &item.range_end, prefix))
            })
    }
}

/// Returns whether the name in a rule stands for this call.
fn name_matches(named: &str, call: &str) -> bool {
    // A streamed range returns the same keys, so it must not get past a rule for `Range`.
    [call, call.strip_suffix("Stream").unwrap_or(call)].into_iter().any(|call| {
        named == call || call.rsplit_once('/').is_some_and(|(_, method)| method == named)
    })
}

/// Returns false if a range has no key below a prefix. Escaped bytes do not sort as the bytes do, so
/// a range whose ends have one at the deciding place counts as overlapping.
fn may_overlap(key: &str, range_end: &str, prefix: &str) -> bool {
    let order = |text: &str| {
        let differing = text.bytes().zip(prefix.bytes()).find(|(a, b)| a != b);
        let is_plain = !prefix.contains('\\');
        differing.filter(|(a, _)| *a != b'\\' && is_plain).map(|(a, b)| a.cmp(&b))
    };
    let begins_behind = order(key).is_some_and(Ordering::is_gt);
    let ends_before =
        prefix.starts_with(range_end) || order(range_end).is_some_and(Ordering::is_lt);
    key.starts_with(prefix) || !begins_behind && !ends_before
}

/// Returns whether a range is below a prefix. Its first key must be, and either its end is too, or
/// the range ends with the prefix.
fn lies_below(key: &str, range_end: &str, prefix: &str) -> bool {
    key.starts_with(prefix)
        && (range_end.is_empty()
            || range_end.starts_with(prefix)
            || range_end == prefix_end(prefix))
}

/// Returns the smallest text above all texts that begin with `prefix`. Clients use it as range end
/// for `--prefix`.
fn prefix_end(prefix: &str) -> String {
    let mut bytes = prefix.as_bytes().to_vec();
    while let Some(last) = bytes.last_mut() {
        if *last < u8::MAX {
            *last += 1;
            return escape_key(&bytes);
        }
        bytes.pop();
    }
    String::new()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_overlaps_a_prefix_unless_it_lies_beside_it() {
        for (key, range_end, overlaps) in [
            ("/r/secrets/a", "", true),
            ("/r/secrets", "", false),
            ("/r/secrets", "/r/secrett", true),
            ("/r/", "/r0", true),
            (r"\x00", r"\x00", true),
            ("/r/pods/", r"\x00", true),
            ("/r/pods/", "/r/pods0", false),
            ("/r/pods/", "/r/secrets/", false),
            ("/r/secrets0", r"\x00", false),
        ] {
            assert_eq!(may_overlap(key, range_end, "/r/secrets/"), overlaps, "{key} {range_end}");
        }
        assert!(name_matches("Range", "etcdserverpb.KV/RangeStream"));
        assert!(!name_matches("RangeStream", "etcdserverpb.KV/Range"));
    }
}
