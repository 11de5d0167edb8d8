//! Checks a cluster or a snapshot, and names each fault with its cause and the next command.

mod rules;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use mainstay_insight::{group_of, now};
use mainstay_kube_objects::{DecodeError, Object};
use mainstay_proto::mainstaypb::{self as pb, keys_request::Order};
use serde_json::{Value, json};

use crate::report::{Cell, count, one_line, plural};
use crate::storage::Storage;
use crate::{Error, Member, Source, Span, State};
use rules::RULES;

/// Undecodable keys whose names are kept.
const UNDECODABLE_KEYS_MAX: usize = 100;

/// The exit code if nothing was found, but something could not be checked.
pub const UNKNOWN_EXIT_CODE: u8 = 3;

/// How urgent a finding is. The number is the exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Somebody should look today.
    Warning = 1,
    /// Clients fail, or soon will.
    Critical = 2,
}

impl Severity {
    /// Returns `warning` or `critical`.
    pub fn name(self) -> &'static str {
        if self == Severity::Warning { "warning" } else { "critical" }
    }
}

/// One fault.
#[derive(Clone, Debug)]
pub struct Finding {
    /// The name of the rule, which docs/insight.md explains.
    pub rule: &'static str,
    /// How urgent it is.
    pub severity: Severity,
    /// What is wrong.
    pub problem: String,
    /// Its cause.
    pub why: String,
    /// A command, or what to do.
    pub next: String,
}

/// What a rule needs of the source.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Needs {
    Keys,
    Compaction,
    Members,
    Status,
    Metrics,
    Mainstay,
    Archive,
    Traffic,
    Watchers,
    Leases,
    Values,
}

/// What a scan of all values has found.
#[derive(Default)]
struct Values {
    /// The first keys, each with its error.
    undecodable: Vec<(Bytes, String)>,
    undecodable_count: u64,
    /// For each group, the number of values and one key by their encryption. `None` is plain text.
    encryption: BTreeMap<Bytes, BTreeMap<Option<String>, (u64, Bytes)>>,
}

/// All that the rules know.
#[derive(Default)]
struct Facts {
    now: i64,
    state: State,
    storage: Storage,
    largest: Vec<pb::KeyRow>,
    watchers: Vec<(String, pb::WatcherGroup)>,
    lacks_watchers: bool,
    leases: Option<pb::LeaseGroupsResponse>,
    values: Option<Values>,
}

/// The result of all rules.
#[derive(Clone, Debug, Default)]
pub struct Diagnosis {
    /// The worst first.
    pub findings: Vec<Finding>,
    /// The rules that had all their facts and found nothing.
    pub passed: Vec<&'static str>,
    /// The rules that apply, but whose facts could not be obtained, by the reason.
    pub unknown: BTreeMap<String, Vec<&'static str>>,
    /// The rules that do not apply to this source or were not requested, by what they need.
    pub skipped: BTreeMap<&'static str, Vec<&'static str>>,
    /// Facts that are no fault.
    pub notes: Vec<String>,
}

/// Runs all rules. `reads_values` reads and decodes every value.
///
/// # Errors
/// The source does not respond, or refuses the caller.
pub async fn examine(source: &Source, reads_values: bool) -> Result<Diagnosis, Error> {
    let state = source.state(Span::last(3600, 30)).await?;
    let has_leader = state.snapshot.is_some() || state.members.iter().any(Member::leads);
    let (watchers, has_all_watchers) = state.watchers().await;
    let facts = Facts {
        now: now(),
        storage: Storage::fetch(source, Bytes::new()).await?,
        largest: source
            .keys(pb::KeysRequest { order: Order::Size.into(), limit: 1, ..Default::default() })
            .await?
            .rows,
        watchers,
        lacks_watchers: !has_all_watchers,
        // Upstream etcd waits for a leader.
        leases: if has_leader { source.leases().await.ok() } else { None },
        values: if reads_values { Some(read_values(source).await?) } else { None },
        state,
    };
    Ok(facts.diagnose())
}

async fn read_values(source: &Source) -> Result<Values, Error> {
    let mut values = Values::default();
    source.scan(b"", &mut |kv| values.add(&kv.key, &kv.value)).await?;
    values.encryption.retain(|_, kinds| kinds.keys().any(Option::is_some));
    Ok(values)
}

impl Values {
    fn add(&mut self, key: &[u8], value: &[u8]) {
        let object = Object::decode(key, value, 0);
        // kube-apiserver reads deeper values than our decoders do.
        if let Some(error) = object.error().filter(|error| *error != DecodeError::TooDeep) {
            self.undecodable_count += 1;
            if self.undecodable.len() < UNDECODABLE_KEYS_MAX {
                self.undecodable.push((Bytes::copy_from_slice(key), error.to_string()));
            }
        } else if key.starts_with(b"/registry/") || object.encryption().is_some() {
            let kinds = self.encryption.entry(Bytes::copy_from_slice(group_of(key))).or_default();
            kinds
                .entry(object.encryption())
                .or_insert_with(|| (0, Bytes::copy_from_slice(key)))
                .0 += 1;
        }
    }

    /// Returns a line for each group with encrypted values.
    fn encryption_lines(&self) -> impl Iterator<Item = String> {
        self.encryption.iter().map(|(group, kinds)| {
            let kind = |(name, (values, _)): (&Option<String>, &(u64, _))| {
                format!("{} with {}", count(*values), name.as_deref().unwrap_or("no encryption"))
            };
            format!(
                "{} has {}.",
                Cell::Prefix(group.clone()).text(),
                kinds.iter().map(kind).collect::<Vec<_>>().join("; ")
            )
        })
    }
}

impl Facts {
    /// Returns what a rule needs, if it is known not to apply to this source.
    fn why_skipped(&self, needs: Needs) -> Option<&'static str> {
        let members = &self.state.members;
        // A member that did not respond may run Mainstay, and may have any flag.
        let is_off = |is_on: fn(&Member) -> bool| {
            members.iter().all(|member| member.is_upstream || member.is_mainstay && !is_on(member))
        };
        match needs {
            Needs::Keys | Needs::Compaction | Needs::Leases => None,
            Needs::Values => self.values.is_none().then_some("--values"),
            _ if members.is_empty() => Some("a running cluster"),
            Needs::Members | Needs::Status | Needs::Metrics => None,
            _ if members.iter().all(|member| member.is_upstream) => {
                Some("a member that runs Mainstay")
            }
            Needs::Mainstay | Needs::Watchers => None,
            Needs::Archive => {
                is_off(|member| member.metrics.get("mainstay_archive_lag_seconds").is_some())
                    .then_some("--archive-url")
            }
            Needs::Traffic => {
                is_off(|member| member.activity.counts_requests).then_some("--insight")
            }
        }
    }

    /// Returns why a rule that found nothing has not passed either.
    fn why_unknown(&self, needs: Needs) -> Option<String> {
        let silent_member = |has_reported: fn(&Member) -> bool| {
            let member = self.state.members.iter().find(|member| !has_reported(member))?;
            let reason = member.lack.as_deref().unwrap_or("no response");
            Some(format!("data of {} is missing ({reason})", member.name))
        };
        match needs {
            Needs::Keys | Needs::Members | Needs::Values => None,
            Needs::Leases => self.leases.is_none().then(|| {
                "the leases could not be listed, which needs a leader and root".to_owned()
            }),
            Needs::Compaction => {
                let revision = self.state.db().and_then(|db| db.compact_revision);
                revision.is_none().then(|| "the last compaction was not reported".to_owned())
            }
            Needs::Status => silent_member(|member| member.status.is_some()),
            Needs::Metrics => silent_member(|member| !member.metrics.is_empty()),
            Needs::Watchers if self.lacks_watchers => {
                Some("a member did not report its watchers".to_owned())
            }
            Needs::Mainstay | Needs::Archive | Needs::Traffic | Needs::Watchers => {
                silent_member(|member| member.is_mainstay || member.is_upstream)
            }
        }
    }

    fn diagnose(&self) -> Diagnosis {
        let mut diagnosis = Diagnosis::default();
        for (rule, needs, check) in RULES {
            if let Some(requirement) = self.why_skipped(*needs) {
                diagnosis.skipped.entry(requirement).or_default().push(rule);
            } else if let Some(finding) = check(self) {
                diagnosis.findings.push(Finding { rule, ..finding });
            } else if let Some(reason) = self.why_unknown(*needs) {
                diagnosis.unknown.entry(reason).or_default().push(rule);
            } else {
                diagnosis.passed.push(rule);
            }
        }
        if self.state.members.iter().any(|member| member.is_mainstay) {
            let upstream = self.state.members.iter().filter(|member| member.is_upstream);
            diagnosis.notes.extend(upstream.map(|member| {
                format!("The rules that need Mainstay do not cover {}.", member.name)
            }));
        }
        diagnosis.findings.sort_by_key(|finding| Reverse(finding.severity));
        for values in self.values.iter() {
            diagnosis.notes.extend(values.encryption_lines());
            let further = values.undecodable.iter().skip(1);
            diagnosis.notes.extend(further.map(|(key, error)| {
                format!("Also undecodable: {} ({error}).", Cell::Key(key.clone()).text())
            }));
        }
        diagnosis
    }
}

impl Diagnosis {
    /// Returns the worst severity, or else [`UNKNOWN_EXIT_CODE`], or else 0.
    pub fn exit_code(&self) -> u8 {
        match self.findings.first() {
            Some(finding) => finding.severity as u8,
            None if self.unknown.is_empty() => 0,
            None => UNKNOWN_EXIT_CODE,
        }
    }

    /// Returns the lines about the rules without a finding, and the notes.
    pub fn footer(&self) -> Vec<String> {
        let passed = format!("{} passed.", plural(self.passed.len() as u64, "check", "checks"));
        let skipped = self
            .skipped
            .iter()
            .map(|(lack, rules)| format!("Not checked without {lack}: {}.", rules.join(", ")));
        let unknown = self
            .unknown
            .iter()
            .map(|(reason, rules)| format!("Unknown, because {reason}: {}.", rules.join(", ")));
        self.notes
            .iter()
            .cloned()
            .chain([passed])
            .chain(unknown)
            .chain(skipped)
            .map(|line| one_line(&line))
            .collect()
    }

    /// Returns harmless lines, without a newline at the end.
    pub fn text(&self) -> String {
        let finding = |it: &Finding| {
            let [problem, why, next] = [&it.problem, &it.why, &it.next].map(|text| one_line(text));
            format!(
                "{:<9} {problem} [{}]\n          Why:  {why}\n          Next: {next}",
                it.severity.name().to_uppercase(),
                it.rule
            )
        };
        let verdict = if self.unknown.is_empty() {
            "No problems found."
        } else {
            "Some checks could not be completed."
        };
        let none = self.findings.is_empty().then(|| verdict.to_owned());
        self.findings
            .iter()
            .map(finding)
            .chain(none)
            .chain([self.footer().join("\n")])
            .collect::<Vec<_>>()
            .join("\n\n")
    }

    /// Returns `findings`, `passed`, `unknown`, `skipped` and `notes`.
    pub fn json(&self) -> Value {
        let finding = |it: &Finding| json!({ "rule": it.rule, "severity": it.severity.name(), "problem": it.problem, "why": it.why, "next": it.next });
        let findings: Vec<_> = self.findings.iter().map(finding).collect();
        json!({ "findings": findings, "passed": self.passed, "unknown": self.unknown, "skipped": self.skipped, "notes": self.notes })
    }
}
