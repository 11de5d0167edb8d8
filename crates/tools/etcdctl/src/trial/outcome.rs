//! The results of a trial, and their text and JSON reports.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use mainstay_diagnostics::{
    DiagnosticReport, ReportCell, ReportTable, ScrapedMetrics, format_count, sanitize_line,
};
use mainstay_kube_objects::printable;
use serde_json::{Value, json};

use crate::error::{EtcdctlError, format_grpc_status};

/// Notes on the limitations of a trial, printed at the end of the report.
const CAVEATS: [&str; 2] = [
    "etcd's figures come from a member that serves your clients, whereas the copy receives \
     only the writes. etcd's memory was measured before the trial.",
    "A trial shows that Mainstay stores your data as etcd does. It does not test Raft, disk \
     syncs, authorization, lease expiry, or the CPU time of your clients' reads and watches.",
];

/// The reason why the copy stopped following the cluster.
#[derive(Debug)]
pub(super) enum TrialError {
    /// The copy cannot catch up, but no defect was found. A new snapshot may succeed.
    Restart(String),
    /// A key differs between the two sides. `description` completes "the key X ...".
    KeyMismatch { key: Bytes, revision: i64, description: &'static str },
    /// Any other error.
    Failed(String),
}

impl TrialError {
    /// Converts an error from the source cluster. A transient error leads to a restart.
    pub(super) fn from_source(status: tonic::Status) -> TrialError {
        if mainstay_client::is_transient(&status) {
            TrialError::Restart(format_grpc_status(&status))
        } else {
            status.into()
        }
    }
}

impl From<EtcdctlError> for TrialError {
    fn from(error: EtcdctlError) -> TrialError {
        TrialError::Failed(error.message)
    }
}

impl From<tonic::Status> for TrialError {
    fn from(status: tonic::Status) -> TrialError {
        TrialError::Failed(format_grpc_status(&status))
    }
}

impl From<anyhow::Error> for TrialError {
    fn from(error: anyhow::Error) -> TrialError {
        TrialError::Failed(format!("{error:#}"))
    }
}

/// What a finding means for the startup of Mainstay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Severity {
    /// Mainstay would start, but the user should know about this.
    Note,
    /// The check could not be performed.
    Unknown,
    /// Mainstay would refuse to start.
    Refused,
}

impl Severity {
    fn name(self) -> &'static str {
        match self {
            Severity::Note => "note",
            Severity::Unknown => "unknown",
            Severity::Refused => "refused",
        }
    }
}

/// A setting, file or cluster property that Mainstay rejects or treats differently.
#[derive(Debug)]
pub(super) struct StartupFinding {
    pub(super) severity: Severity,
    pub(super) subject: String,
    /// Describes the problem and how to fix it.
    pub(super) text: String,
}

/// The member whose settings were checked, by which the user can tell that they are the right ones.
#[derive(Debug)]
pub(super) struct CheckedMember {
    pub(super) name: String,
    /// The path that the member sees.
    pub(super) data_dir: String,
}

/// The result of a comparison that found no difference.
#[derive(Debug, Default)]
pub(super) struct ComparisonSummary {
    pub(super) revision: i64,
    pub(super) key_count: u64,
    /// Whether the `HashKV` results were also compared, and found equal.
    pub(super) has_equal_history: bool,
    /// The prefixes with the most bytes.
    pub(super) largest_prefixes: Vec<(Bytes, PrefixStats)>,
}

/// The total size of a prefix, and the key range within it on which a list request is timed.
#[derive(Debug, Default)]
pub(super) struct PrefixStats {
    pub(super) total_bytes: u64,
    pub(super) start: Bytes,
    pub(super) end: Bytes,
    /// Number of keys in the range.
    pub(super) key_count: u64,
    /// Size of the largest key and value in the range.
    pub(super) max_kv_bytes: u64,
}

/// The same measurement for upstream etcd and for Mainstay.
#[derive(Clone, Copy, Default)]
pub(super) struct SideBySide<T> {
    pub(super) upstream: T,
    pub(super) mainstay: T,
}

/// How long each side took to list the keys under a prefix.
pub(super) struct ListTiming {
    pub(super) prefix: Bytes,
    pub(super) durations: SideBySide<Duration>,
}

/// Everything that a trial has found and measured so far.
#[derive(Default)]
pub(super) struct TrialOutcome {
    config_path: Option<String>,
    pub(super) member: Option<CheckedMember>,
    pub(super) findings: Vec<StartupFinding>,
    /// The version and endpoint of the measured member. Empty until a copy has started.
    pub(super) source_description: String,
    pub(super) is_following: bool,
    pub(super) revisions: u64,
    pub(super) compactions: u64,
    pub(super) restarts: u32,
    comparisons: u64,
    last_comparison: Option<ComparisonSummary>,
    /// etcd's metrics before the trial read any data.
    pub(super) baseline_metrics: ScrapedMetrics,
    metrics: SideBySide<ScrapedMetrics>,
    pub(super) startup_times: SideBySide<Option<Duration>>,
    list_timings: Vec<ListTiming>,
    /// Why the trial failed or is restarting.
    pub(super) error: Option<TrialError>,
}

impl TrialOutcome {
    pub(super) fn new(config_path: Option<&Path>) -> TrialOutcome {
        TrialOutcome {
            config_path: config_path.map(|path| path.display().to_string()),
            ..TrialOutcome::default()
        }
    }

    pub(super) fn add_comparison(
        &mut self,
        summary: ComparisonSummary,
        metrics: SideBySide<ScrapedMetrics>,
        list_timings: Vec<ListTiming>,
    ) {
        self.comparisons += 1;
        self.last_comparison = Some(summary);
        self.list_timings = list_timings;
        self.update_metrics(metrics);
    }

    /// Stores new metrics, unless scraping etcd failed and earlier metrics are available.
    pub(super) fn update_metrics(&mut self, metrics: SideBySide<ScrapedMetrics>) {
        let is_usable = |metrics: &ScrapedMetrics| unreclaimable_memory_bytes(metrics).is_some();
        if is_usable(&metrics.upstream) || !is_usable(&self.metrics.upstream) {
            self.metrics = metrics;
        }
    }

    /// Returns whether Mainstay would start, or `None` if that is not known.
    fn would_mainstay_start(&self) -> Option<bool> {
        let has_finding =
            |severity| self.findings.iter().any(|finding| finding.severity == severity);
        if has_finding(Severity::Refused) {
            return Some(false);
        }

        let has_copy_started = !self.source_description.is_empty();
        (self.config_path.is_some() && has_copy_started && !has_finding(Severity::Unknown))
            .then_some(true)
    }

    /// Returns whether the data is equal, or `None` if that is not known.
    fn has_equal_data(&self) -> Option<bool> {
        match self.error {
            Some(TrialError::KeyMismatch { .. }) => Some(false),
            Some(_) => None,
            None => self.last_comparison.as_ref().map(|_| true),
        }
    }

    pub(super) fn is_success(&self) -> bool {
        // Without `--config`, the startup is not checked, so equal data is enough for success.
        self.would_mainstay_start().unwrap_or(self.config_path.is_none())
            && self.has_equal_data() == Some(true)
    }

    fn startup_report(&self) -> DiagnosticReport {
        let verdict = match (&self.config_path, self.would_mainstay_start()) {
            (_, Some(false)) => "Not without changes.".to_owned(),
            (Some(config_path), Some(true)) => format!("Yes, with {config_path}."),
            (Some(_), None) => "Unknown, because not everything could be checked.".to_owned(),
            (None, _) => {
                "Pass --config FILE to check the member's flags and certificates.".to_owned()
            }
        };

        let mut report = DiagnosticReport::new(format!("Would it start? {verdict}"));
        let format_finding = |finding: &StartupFinding| {
            format!("{}: {}: {}", finding.severity.name(), finding.subject, finding.text)
        };
        report.notes.extend(self.member.as_ref().map(|CheckedMember { name, data_dir }| {
            format!("These settings have the name {name} and the data directory {data_dir}.")
        }));
        report.notes.extend(self.findings.iter().map(format_finding));
        report
    }

    fn data_report(&self) -> DiagnosticReport {
        let verdict = match (&self.error, &self.last_comparison) {
            (Some(TrialError::KeyMismatch { key, revision, description }), _) => {
                format!("No. At revision {revision}, the key {} {description}.", printable(key))
            }
            (Some(TrialError::Failed(reason) | TrialError::Restart(reason)), _) => {
                format!("Unknown: {reason}")
            }
            (None, Some(summary)) => {
                format!(
                    "Yes. All {} keys are equal at revision {}.",
                    format_count(summary.key_count),
                    summary.revision
                )
            }
            (None, None) => "Unknown until the first comparison.".to_owned(),
        };

        let mut report = DiagnosticReport::new(format!("Would it hold the same data? {verdict}"));
        if self.error.is_none()
            && self.last_comparison.as_ref().is_some_and(|summary| summary.has_equal_history)
        {
            report.notes.push("The history hashes were equal.".to_owned());
        }

        let counts = [self.revisions, self.compactions, self.comparisons, self.restarts.into()];
        let columns = &["revisions followed", "compactions", "comparisons", "new snapshots"];
        report.table = ReportTable { columns, rows: vec![counts.map(ReportCell::Count).to_vec()] };
        report
    }

    fn benefits_report(&self) -> DiagnosticReport {
        let bytes_cell = |bytes: Option<f64>| {
            ReportCell::from(bytes.map(|bytes| ReportCell::Bytes(bytes as u64)))
        };
        let duration_cell = |duration: Duration| ReportCell::Micros(duration.as_micros() as u64);
        let size_row = |label: &str, metric: &str| {
            vec![
                label.into(),
                bytes_cell(self.metrics.upstream.get(metric)),
                bytes_cell(self.metrics.mainstay.get(metric)),
            ]
        };

        let mut rows = vec![
            vec![
                "memory, excluding cached database pages".into(),
                bytes_cell(unreclaimable_memory_bytes(&self.baseline_metrics)),
                bytes_cell(unreclaimable_memory_bytes(&self.metrics.mainstay)),
            ],
            size_row("database file", "etcd_mvcc_db_total_size_in_bytes"),
            size_row("database in use", "etcd_mvcc_db_total_size_in_use_in_bytes"),
            vec![
                "startup time".into(),
                self.startup_times.upstream.map(duration_cell).into(),
                self.startup_times.mainstay.map(duration_cell).into(),
            ],
        ];
        for ListTiming { prefix, durations } in &self.list_timings {
            rows.push(vec![
                format!("list of {}", printable(prefix)).into(),
                duration_cell(durations.upstream),
                duration_cell(durations.mainstay),
            ]);
        }

        let mut report = DiagnosticReport::new(format!(
            "What would I gain? Compared with {}:",
            self.source_description
        ));
        report.table = ReportTable { columns: &["figure", "etcd", "mainstay"], rows };
        if self.startup_times.upstream.is_none() {
            let hint = "Pass --upstream PROGRAM to also measure the startup time of upstream etcd \
                        on the copy.";
            report.notes.push(hint.to_owned());
        }
        report.notes.extend(CAVEATS.map(str::to_owned));
        report
    }

    pub(super) fn live_view(&self) -> String {
        format!(
            "{}\n\n{}",
            self.data_report().to_text(),
            self.benefits_report().table.lines().join("\n")
        )
    }

    pub(super) fn to_text(&self) -> String {
        let benefits_report = self.last_comparison.as_ref().map(|_| self.benefits_report());
        let reports =
            [self.startup_report(), self.data_report()].into_iter().chain(benefits_report);
        reports.map(|report| report.to_text()).collect::<Vec<_>>().join("\n\n")
    }

    pub(super) fn to_json(&self) -> Value {
        let finding_to_json = |finding: &StartupFinding| {
            let is_known = finding.severity != Severity::Unknown;
            json!({
                "refused": is_known.then_some(finding.severity == Severity::Refused),
                "subject": finding.subject,
                "text": sanitize_line(&finding.text),
            })
        };
        let difference = match &self.error {
            Some(TrialError::KeyMismatch { key, revision, .. }) => {
                json!({ "key": printable(key), "revision": revision })
            }
            _ => Value::Null,
        };

        json!({
            "would_start": self.would_mainstay_start(),
            "name": self.member.as_ref().map(|member| &member.name),
            "data_dir": self.member.as_ref().map(|member| &member.data_dir),
            "findings": self.findings.iter().map(finding_to_json).collect::<Vec<_>>(),
            "equal": self.has_equal_data(),
            "revision": self.last_comparison.as_ref().map(|summary| summary.revision),
            "difference": difference,
            "data": self.data_report().to_json(),
            "gain": self.last_comparison.as_ref().map(|_| self.benefits_report().to_json()),
        })
    }
}

/// Returns a member's memory use, excluding pages that the kernel can reclaim.
///
/// Upstream's resident memory includes its memory-mapped database, so the Go runtime's own figure
/// is used if it is lower. Mainstay does not map its database.
fn unreclaimable_memory_bytes(metrics: &ScrapedMetrics) -> Option<f64> {
    let resident_bytes = metrics.get("process_resident_memory_bytes")?;
    match (metrics.get("go_memstats_sys_bytes"), metrics.get("go_memstats_heap_released_bytes")) {
        (Some(system_bytes), Some(released_bytes)) => {
            Some((system_bytes - released_bytes).min(resident_bytes))
        }
        _ => Some(resident_bytes),
    }
}
