//! Checks a cluster or a snapshot, and reports each problem with its cause and a suggested fix.

mod certificates;
mod rules;
#[cfg(test)]
mod tests;
mod unavailable;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::future::join4;
use mainstay_insight::{key_group, unix_now_ms};
use mainstay_kube_objects::{DecodedValue, KubeDecodeError};
use mainstay_proto::mainstaypb::{self as pb, keys_request::Order};
use serde_json::{Value, json};

use crate::report::{ReportCell, format_count, pluralize, sanitize_line};
use crate::source::EndpointAgreement;
use crate::storage::StorageUsage;
use crate::{Error, InspectedCluster, InspectedMember, ReportSource, ReportSpan};
use rules::RULES;

/// Maximum number of undecodable keys that are reported by name.
const UNDECODABLE_KEYS_MAX: usize = 100;

/// Maximum number of findings that one rule lists. Every member of a cluster fits.
const FINDINGS_PER_RULE_MAX: usize = 10;

/// The exit code if no problem was found, but some checks could not be completed.
pub const UNKNOWN_EXIT_CODE: u8 = 3;

/// How urgent a finding is. The discriminant is the exit code of `etcdctl doctor`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// The problem should be investigated within a day.
    Warning = 1,
    /// Client requests are failing, or soon will.
    Critical = 2,
}

impl Severity {
    /// Returns `warning` or `critical`.
    pub fn name(self) -> &'static str {
        if self == Severity::Warning { "warning" } else { "critical" }
    }
}

/// A problem that a rule has detected.
#[derive(Clone, Debug)]
pub struct Finding {
    /// The name of the rule, which docs/guides/insight.md explains.
    pub rule: &'static str,
    /// How urgent the problem is.
    pub severity: Severity,
    /// A sentence that describes the problem.
    pub problem: String,
    /// An explanation of the likely cause.
    pub cause: String,
    /// The command to run or the action to take next.
    pub next_step: String,
}

/// The kind of data that a rule needs from the source.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RuleInput {
    Keys,
    Compaction,
    Endpoints,
    Members,
    Status,
    Metrics,
    /// Metrics and activity that only Mainstay members report.
    Mainstay,
    Archive,
    Traffic,
    Watchers,
    Leases,
    Values,
}

/// The result of reading and decoding all values.
#[derive(Default)]
struct ValueScan {
    /// Up to [`UNDECODABLE_KEYS_MAX`] keys whose values cannot be decoded, with the errors.
    undecodable: Vec<(Bytes, String)>,
    undecodable_count: u64,
    /// Usage by key group, and then by encryption key. `None` stands for unencrypted values.
    encryption: BTreeMap<Bytes, BTreeMap<Option<String>, EncryptionUsage>>,
}

/// The values in one key group that are encrypted in the same way.
struct EncryptionUsage {
    value_count: u64,
    example_key: Bytes,
}

/// The data from which the rules compute their findings.
#[derive(Default)]
struct ClusterFacts {
    /// The current time in milliseconds since the Unix epoch.
    now_ms: i64,
    cluster: InspectedCluster,
    agreement: EndpointAgreement,
    storage: StorageUsage,
    largest_keys: Vec<pb::KeyRow>,
    /// Each group of watchers, with the name of the member that serves it.
    watchers: Vec<(String, pb::WatcherGroup)>,
    lacks_watchers: bool,
    leases: Option<pb::LeaseGroupsResponse>,
    values: Option<ValueScan>,
}

/// The combined result of all `etcdctl doctor` rules.
#[derive(Clone, Debug, Default)]
pub struct Diagnosis {
    /// The detected problems, most severe first.
    pub findings: Vec<Finding>,
    /// The rules that had complete data and found no problem.
    pub passed: Vec<&'static str>,
    /// The rules that apply but whose data could not be fetched, grouped by reason.
    pub unknown: BTreeMap<String, Vec<&'static str>>,
    /// The rules that do not apply or were not requested, grouped by missing prerequisite.
    pub skipped: BTreeMap<&'static str, Vec<&'static str>>,
    /// Additional information that does not affect the exit code.
    pub notes: Vec<String>,
}

/// Runs all rules. If `should_scan_values` is set, also reads and decodes every value.
///
/// # Errors
/// Fails if the source does not respond or denies access.
pub async fn run_checks(
    source: &ReportSource,
    should_scan_values: bool,
) -> Result<Diagnosis, Error> {
    let cluster = source.fetch_state(ReportSpan::ending_now(3600, 30)).await?;
    let has_leader =
        cluster.snapshot.is_some() || cluster.members.iter().any(InspectedMember::is_leader);

    // A silent member delays several of these calls, so their timeouts must not add up.
    let largest_key_request =
        pb::KeysRequest { order: Order::Size.into(), limit: 1, ..Default::default() };
    let (watchers, agreement, storage, largest_keys) = join4(
        cluster.fetch_watchers(),
        source.compare_endpoints(&cluster.members),
        StorageUsage::fetch(source, Bytes::new()),
        source.list_keys(largest_key_request),
    )
    .await;

    let facts = ClusterFacts {
        now_ms: unix_now_ms(),
        agreement,
        storage: storage?,
        largest_keys: largest_keys?.rows,
        watchers: watchers.groups,
        lacks_watchers: !watchers.is_complete,
        // Without a leader, upstream etcd would block on the lease requests.
        leases: if has_leader { source.fetch_leases().await.ok() } else { None },
        values: if should_scan_values { Some(scan_values(source).await?) } else { None },
        cluster,
    };
    Ok(facts.diagnose())
}

async fn scan_values(source: &ReportSource) -> Result<ValueScan, Error> {
    let mut value_scan = ValueScan::default();
    source.scan(b"", &mut |kv| value_scan.add(&kv.key, &kv.value)).await?;
    value_scan.encryption.retain(|_, usages| usages.keys().any(Option::is_some));
    Ok(value_scan)
}

impl ValueScan {
    fn add(&mut self, key: &[u8], value: &[u8]) {
        let object = DecodedValue::decode(key, value, 0);
        // kube-apiserver accepts deeper nesting than Mainstay's decoders, so `TooDeep` does
        // not mean that the value is damaged.
        if let Some(error) = object.error().filter(|error| *error != KubeDecodeError::TooDeep) {
            self.undecodable_count += 1;
            if self.undecodable.len() < UNDECODABLE_KEYS_MAX {
                self.undecodable.push((Bytes::copy_from_slice(key), error.to_string()));
            }
        } else if key.starts_with(b"/registry/") || object.encryption().is_some() {
            let usages = self.encryption.entry(Bytes::copy_from_slice(key_group(key))).or_default();
            let usage = usages.entry(object.encryption()).or_insert_with(|| EncryptionUsage {
                value_count: 0,
                example_key: Bytes::copy_from_slice(key),
            });
            usage.value_count += 1;
        }
    }

    /// Returns one line for each key group with encrypted values, listing its encryption keys.
    fn describe_encryption_usage(&self) -> impl Iterator<Item = String> {
        self.encryption.iter().map(|(group, usages)| {
            let describe_usage = |(name, usage): (&Option<String>, &EncryptionUsage)| {
                let encryption = name.as_deref().unwrap_or("no encryption");
                format!("{} with {encryption}", format_count(usage.value_count))
            };
            format!(
                "{} has {}.",
                ReportCell::Prefix(group.clone()).to_text(),
                usages.iter().map(describe_usage).collect::<Vec<_>>().join("; ")
            )
        })
    }
}

impl ClusterFacts {
    /// Returns the prerequisite for `input` that this source is known to lack, if any.
    fn missing_prerequisite(&self, input: RuleInput) -> Option<&'static str> {
        let members = &self.cluster.members;
        // A member that did not respond might have the feature enabled. In that case, the rules
        // for the feature are not skipped.
        let is_disabled_everywhere = |is_enabled: fn(&InspectedMember) -> bool| {
            members
                .iter()
                .all(|member| member.is_upstream || member.is_mainstay && !is_enabled(member))
        };

        match input {
            RuleInput::Keys | RuleInput::Compaction | RuleInput::Leases => None,
            RuleInput::Values => self.values.is_none().then_some("--values"),
            _ if members.is_empty() => Some("a running cluster"),
            RuleInput::Endpoints | RuleInput::Members | RuleInput::Status | RuleInput::Metrics => {
                None
            }
            _ if members.iter().all(|member| member.is_upstream) => {
                Some("a member that runs Mainstay")
            }
            RuleInput::Mainstay | RuleInput::Watchers => None,
            RuleInput::Archive => is_disabled_everywhere(|member| {
                member.metrics.get("mainstay_archive_lag_seconds").is_some()
            })
            .then_some("--archive-url"),
            RuleInput::Traffic => is_disabled_everywhere(|member| member.activity.counts_requests)
                .then_some("--insight"),
        }
    }

    /// Returns why `input` is incomplete, if it is. A rule cannot pass on incomplete data.
    fn missing_data_reason(&self, input: RuleInput) -> Option<String> {
        let describe_missing_members = |has_reported: fn(&InspectedMember) -> bool| {
            let members = self.cluster.members.iter().filter(|member| !has_reported(member));
            let reasons = Vec::from_iter(members.map(|member| {
                let reason = member.missing_data_reason.as_deref().unwrap_or("no response");
                format!("data of {} is missing ({reason})", member.name)
            }));
            (!reasons.is_empty()).then(|| reasons.join(", and "))
        };

        match input {
            RuleInput::Keys | RuleInput::Members | RuleInput::Values => None,
            RuleInput::Endpoints => self.agreement.missing_data_reason.clone(),
            RuleInput::Leases => self.leases.is_none().then(|| {
                "the leases could not be listed, which needs a leader and root".to_owned()
            }),
            RuleInput::Compaction => {
                let revision = self.cluster.db().and_then(|db| db.compact_revision);
                revision.is_none().then(|| "the last compaction was not reported".to_owned())
            }
            RuleInput::Status => describe_missing_members(|member| member.status.is_some()),
            RuleInput::Metrics => describe_missing_members(|member| !member.metrics.is_empty()),
            RuleInput::Watchers if self.lacks_watchers => {
                Some("a member did not report its watchers".to_owned())
            }
            // Only the writer reads the archive back, and compares its timelines.
            RuleInput::Archive if !self.has_positive_metric("mainstay_archive_active") => {
                Some("no member reports that it writes the archive".to_owned())
            }
            RuleInput::Mainstay | RuleInput::Archive | RuleInput::Traffic | RuleInput::Watchers => {
                describe_missing_members(|member| member.is_mainstay || member.is_upstream)
            }
        }
    }

    fn diagnose(&self) -> Diagnosis {
        let mut diagnosis = Diagnosis::default();
        for (rule, input, check) in RULES {
            if let Some(prerequisite) = self.missing_prerequisite(*input) {
                diagnosis.skipped.entry(prerequisite).or_default().push(rule);
                continue;
            }

            let findings = check.apply(self);
            if !findings.is_empty() {
                diagnosis.add_findings(rule, findings);
            } else if let Some(reason) = self.missing_data_reason(*input) {
                diagnosis.unknown.entry(reason).or_default().push(rule);
            } else {
                diagnosis.passed.push(rule);
            }
        }

        if self.cluster.members.iter().any(|member| member.is_mainstay) {
            let upstream_members = self.cluster.members.iter().filter(|member| member.is_upstream);
            diagnosis.notes.extend(upstream_members.map(|member| {
                format!("The rules that need Mainstay do not cover {}.", member.name)
            }));
        }

        diagnosis.findings.sort_by_key(|finding| Reverse(finding.severity));
        if let Some(values) = &self.values {
            diagnosis.notes.extend(values.describe_encryption_usage());
            // Skip the first undecodable key, which the finding already names.
            let remaining_keys = values.undecodable.iter().skip(1);
            diagnosis.notes.extend(remaining_keys.map(|(key, error)| {
                format!("Also undecodable: {} ({error}).", ReportCell::Key(key.clone()).to_text())
            }));
        }
        diagnosis
    }
}

impl Diagnosis {
    /// Adds the most severe findings of `rule`, and a note that counts any others.
    fn add_findings(&mut self, rule: &'static str, mut findings: Vec<Finding>) {
        findings.sort_by_key(|finding| Reverse(finding.severity));
        if findings.len() > FINDINGS_PER_RULE_MAX {
            self.notes.push(format!(
                "Only {FINDINGS_PER_RULE_MAX} of the {} findings for {rule} are listed.",
                format_count(findings.len() as u64)
            ));
            findings.truncate(FINDINGS_PER_RULE_MAX);
        }
        self.findings.extend(findings.into_iter().map(|finding| Finding { rule, ..finding }));
    }

    /// Returns the highest severity among the findings. Without findings, returns
    /// [`UNKNOWN_EXIT_CODE`] if a check could not be completed, and 0 otherwise.
    pub fn exit_code(&self) -> u8 {
        match self.findings.first() {
            Some(finding) => finding.severity as u8,
            None if self.unknown.is_empty() => 0,
            None => UNKNOWN_EXIT_CODE,
        }
    }

    /// Returns the notes, followed by a summary of the passed, unknown and skipped rules.
    pub fn footer(&self) -> Vec<String> {
        let passed_line =
            format!("{} passed.", pluralize(self.passed.len() as u64, "check", "checks"));
        let skipped_lines = self.skipped.iter().map(|(prerequisite, rules)| {
            format!("Not checked without {prerequisite}: {}.", rules.join(", "))
        });
        let unknown_lines = self
            .unknown
            .iter()
            .map(|(reason, rules)| format!("Unknown, because {reason}: {}.", rules.join(", ")));

        self.notes
            .iter()
            .cloned()
            .chain([passed_line])
            .chain(unknown_lines)
            .chain(skipped_lines)
            .map(|line| sanitize_line(&line))
            .collect()
    }

    /// Formats the diagnosis for a terminal, with control characters escaped and no final newline.
    pub fn to_text(&self) -> String {
        let format_finding = |finding: &Finding| {
            let problem = sanitize_line(&finding.problem);
            let cause = sanitize_line(&finding.cause);
            let next_step = sanitize_line(&finding.next_step);
            format!(
                "{:<9} {problem} [{}]\n          Why:  {cause}\n          Next: {next_step}",
                finding.severity.name().to_uppercase(),
                finding.rule
            )
        };

        let verdict = if self.unknown.is_empty() {
            "No problems found."
        } else {
            "Some checks could not be completed."
        };
        let verdict_line = self.findings.is_empty().then(|| verdict.to_owned());

        self.findings
            .iter()
            .map(format_finding)
            .chain(verdict_line)
            .chain([self.footer().join("\n")])
            .collect::<Vec<_>>()
            .join("\n\n")
    }

    /// Returns a JSON object with `findings`, `passed`, `unknown`, `skipped` and `notes`.
    pub fn to_json(&self) -> Value {
        let finding_to_json = |finding: &Finding| {
            json!({
                "rule": finding.rule,
                "severity": finding.severity.name(),
                "problem": finding.problem,
                "why": finding.cause,
                "next": finding.next_step,
            })
        };
        let findings: Vec<_> = self.findings.iter().map(finding_to_json).collect();

        json!({
            "findings": findings,
            "passed": self.passed,
            "unknown": self.unknown,
            "skipped": self.skipped,
            "notes": self.notes,
        })
    }
}
