//! What a trial has found, and its reports.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use mainstay_diagnostics::{Cell, Metrics, Report, Table, count, one_line};
use mainstay_kube_objects::printable;
use serde_json::{Value, json};

use crate::error::{Failure, status_text};

/// What a trial does not show.
const LIMITS: [&str; 2] = [
    "etcd's figures come from a member that serves your clients, whereas the copy receives \
     only the writes. etcd's memory was measured before the trial.",
    "A trial shows that Mainstay stores your data as etcd does. It does not test Raft, disk \
     syncs, authorization, lease expiry, or the CPU time of your clients' reads and watches.",
];

/// Why a copy is no longer followed.
#[derive(Debug)]
pub(super) enum End {
    /// The copy cannot reach the cluster's state, and nobody is at fault.
    Restart(String),
    /// A key is not the same on both sides.
    Differs { key: Bytes, revision: i64, how: &'static str },
    /// Any other error.
    Failed(String),
}

impl End {
    /// Converts an error of the cluster. A new copy may succeed after a transient one.
    pub(super) fn from_source(status: tonic::Status) -> End {
        if mainstay_client::is_transient(&status) {
            End::Restart(status_text(&status))
        } else {
            status.into()
        }
    }
}

impl From<Failure> for End {
    fn from(failure: Failure) -> End {
        End::Failed(failure.message)
    }
}

impl From<tonic::Status> for End {
    fn from(status: tonic::Status) -> End {
        End::Failed(status_text(&status))
    }
}

impl From<anyhow::Error> for End {
    fn from(error: anyhow::Error) -> End {
        End::Failed(format!("{error:#}"))
    }
}

/// What a finding means for the startup of Mainstay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Severity {
    Note,
    /// The check could not be made.
    Unknown,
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

/// A setting or a piece of data that Mainstay refuses or treats differently.
#[derive(Debug)]
pub(super) struct Finding {
    pub(super) severity: Severity,
    pub(super) subject: String,
    /// What happens, and the fix.
    pub(super) text: String,
}

/// A comparison that has found no difference.
#[derive(Debug, Default)]
pub(super) struct Equal {
    pub(super) revision: i64,
    pub(super) keys: u64,
    /// Whether the hashes were compared too.
    pub(super) has_equal_history: bool,
    /// The prefixes with the most bytes.
    pub(super) largest: Vec<(Bytes, List)>,
}

/// The size of a prefix, and the range of its first keys, which is timed.
#[derive(Debug, Default)]
pub(super) struct List {
    pub(super) total_bytes: u64,
    pub(super) start: Bytes,
    pub(super) end: Bytes,
    /// Number of keys in the range.
    pub(super) keys: u64,
    /// Size of the largest key and value in the range.
    pub(super) pair_bytes_max: u64,
}

/// The prefix of a list, and its time in etcd and in the copy.
pub(super) type ListTime = (Bytes, [Duration; 2]);

#[derive(Default)]
pub(super) struct Outcome {
    config: Option<String>,
    pub(super) findings: Vec<Finding>,
    /// The member whose figures are shown. Empty until a copy has started.
    pub(super) source: String,
    pub(super) is_following: bool,
    pub(super) revisions: u64,
    pub(super) compactions: u64,
    pub(super) restarts: u32,
    comparisons: u64,
    last: Option<Equal>,
    /// etcd's metrics before the trial read any data.
    pub(super) baseline: Metrics,
    /// These pairs have etcd first.
    figures: [Metrics; 2],
    pub(super) start_times: [Option<Duration>; 2],
    lists: Vec<ListTime>,
    pub(super) end: Option<End>,
}

impl Outcome {
    pub(super) fn new(config: Option<&Path>) -> Outcome {
        Outcome { config: config.map(|path| path.display().to_string()), ..Outcome::default() }
    }

    pub(super) fn add_comparison(
        &mut self,
        equal: Equal,
        figures: [Metrics; 2],
        lists: Vec<ListTime>,
    ) {
        self.comparisons += 1;
        (self.last, self.lists) = (Some(equal), lists);
        self.set_figures(figures);
    }

    /// Takes new figures, unless etcd has given none and there are older ones.
    pub(super) fn set_figures(&mut self, figures: [Metrics; 2]) {
        if own_memory(&figures[0]).is_some() || own_memory(&self.figures[0]).is_none() {
            self.figures = figures;
        }
    }

    /// Returns whether Mainstay would start, or `None` if that is not known.
    fn would_start(&self) -> Option<bool> {
        let has = |severity| self.findings.iter().any(|finding| finding.severity == severity);
        if has(Severity::Refused) {
            return Some(false);
        }
        let has_copy_started = !self.source.is_empty();
        (self.config.is_some() && has_copy_started && !has(Severity::Unknown)).then_some(true)
    }

    /// Returns whether the data is equal, or `None` if that is not known.
    fn is_equal(&self) -> Option<bool> {
        match self.end {
            Some(End::Differs { .. }) => Some(false),
            Some(_) => None,
            None => self.last.as_ref().map(|_| true),
        }
    }

    pub(super) fn is_success(&self) -> bool {
        // Without a configuration, only the comparison was requested.
        self.would_start().unwrap_or(self.config.is_none()) && self.is_equal() == Some(true)
    }

    fn start(&self) -> Report {
        let answer = match (&self.config, self.would_start()) {
            (_, Some(false)) => "Not without changes.".to_owned(),
            (Some(config), Some(true)) => format!("Yes, with {config}."),
            (Some(_), None) => "Unknown, because not everything could be checked.".to_owned(),
            (None, _) => {
                "Pass --config FILE to check the member's flags and certificates.".to_owned()
            }
        };
        let mut report = Report::new(format!("Would it start? {answer}"));
        let line = |finding: &Finding| {
            format!("{}: {}: {}", finding.severity.name(), finding.subject, finding.text)
        };
        report.notes = self.findings.iter().map(line).collect();
        report
    }

    fn data(&self) -> Report {
        let answer = match (&self.end, &self.last) {
            (Some(End::Differs { key, revision, how }), _) => {
                format!("No. At revision {revision}, the key {} {how}.", printable(key))
            }
            (Some(End::Failed(why) | End::Restart(why)), _) => format!("Unknown: {why}"),
            (None, Some(it)) => {
                format!("Yes. All {} keys are equal at revision {}.", count(it.keys), it.revision)
            }
            (None, None) => "Unknown until the first comparison.".to_owned(),
        };
        let mut report = Report::new(format!("Would it hold the same data? {answer}"));
        if self.end.is_none() && self.last.as_ref().is_some_and(|last| last.has_equal_history) {
            report.notes.push("The history hashes were equal.".to_owned());
        }
        let counts = [self.revisions, self.compactions, self.comparisons, self.restarts.into()];
        let columns = &["revisions followed", "compactions", "comparisons", "new snapshots"];
        report.table = Table { columns, rows: vec![counts.map(Cell::Count).to_vec()] };
        report
    }

    fn gain(&self) -> Report {
        let bytes = |read: &dyn Fn(&Metrics) -> Option<f64>| {
            self.figures.each_ref().map(|metrics| read(metrics).map(|it| Cell::Bytes(it as u64)))
        };
        let time = |time: Duration| Cell::Micros(time.as_micros() as u64);
        let memory = [&self.baseline, &self.figures[1]]
            .map(|metrics| own_memory(metrics).map(|bytes| Cell::Bytes(bytes as u64)));
        let mut rows = vec![
            ("memory, excluding cached database pages".to_owned(), memory),
            ("database file".to_owned(), bytes(&|it| it.get("etcd_mvcc_db_total_size_in_bytes"))),
            (
                "database in use".to_owned(),
                bytes(&|it| it.get("etcd_mvcc_db_total_size_in_use_in_bytes")),
            ),
            ("startup time".to_owned(), self.start_times.map(|it| it.map(time))),
        ];
        for (prefix, times) in &self.lists {
            rows.push((format!("list of {}", printable(prefix)), times.map(|it| Some(time(it)))));
        }
        let row = |(name, [etcd, ours]): (String, [Option<Cell>; 2])| {
            vec![name.into(), etcd.into(), ours.into()]
        };
        let mut report = Report::new(format!("What would I gain? Compared with {}:", self.source));
        report.table = Table {
            columns: &["figure", "etcd", "mainstay"],
            rows: rows.into_iter().map(row).collect(),
        };
        let hint = "Pass --upstream PROGRAM to also measure the startup time of upstream etcd on the copy.";
        report.notes.extend(self.start_times[0].is_none().then(|| hint.to_owned()));
        report.notes.extend(LIMITS.map(str::to_owned));
        report
    }

    pub(super) fn live_view(&self) -> String {
        format!("{}\n\n{}", self.data().text(), self.gain().table.lines().join("\n"))
    }

    pub(super) fn text(&self) -> String {
        let gain = self.last.as_ref().map(|_| self.gain());
        let reports = [self.start(), self.data()].into_iter().chain(gain);
        reports.map(|report| report.text()).collect::<Vec<_>>().join("\n\n")
    }

    pub(super) fn json(&self) -> Value {
        let finding = |finding: &Finding| {
            let is_known = finding.severity != Severity::Unknown;
            json!({
                "refused": is_known.then_some(finding.severity == Severity::Refused),
                "subject": finding.subject,
                "text": one_line(&finding.text),
            })
        };
        let difference = match &self.end {
            Some(End::Differs { key, revision, .. }) => {
                json!({ "key": printable(key), "revision": revision })
            }
            _ => Value::Null,
        };
        json!({
            "would_start": self.would_start(),
            "findings": self.findings.iter().map(finding).collect::<Vec<_>>(),
            "equal": self.is_equal(),
            "revision": self.last.as_ref().map(|equal| equal.revision),
            "difference": difference,
            "data": self.data().json(),
            "gain": self.last.as_ref().map(|_| self.gain().json()),
        })
    }
}

/// Returns the memory that a member cannot do without. The resident memory of upstream's etcd also
/// has the pages of its mapped db, which the kernel may drop. Mainstay maps no db.
fn own_memory(metrics: &Metrics) -> Option<f64> {
    let resident = metrics.get("process_resident_memory_bytes")?;
    let held = || {
        Some(
            metrics.get("go_memstats_sys_bytes")?
                - metrics.get("go_memstats_heap_released_bytes")?,
        )
    };
    Some(held().map_or(resident, |held| held.min(resident)))
}
