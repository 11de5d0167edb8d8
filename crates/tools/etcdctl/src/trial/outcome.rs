//! What a trial has found, and its reports.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use mainstay_inspect::{Cell, Metrics, Report, Table, count, one_line};
use mainstay_objects::printable;
use serde_json::{Value, json};

use crate::error::{Failure, status_text};

/// How the text of a finding begins if a check could not be made.
pub(super) const NOT_CHECKED: &str = "not checked";
/// What a trial does not show.
const LIMITS: [&str; 2] = [
    "etcd's figures come from a member that serves your clients, whereas the copy receives \
     only the writes.",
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

/// A setting or a piece of data that Mainstay refuses or treats differently.
#[derive(Debug)]
pub(super) struct Finding {
    pub(super) is_refused: bool,
    pub(super) subject: String,
    /// What happens, and the fix.
    pub(super) text: String,
}

/// A comparison that has found no difference.
#[derive(Debug, Default)]
pub(super) struct Equal {
    pub(super) revision: i64,
    pub(super) keys: u64,
    /// Whether the hashes were equal, if they were asked for. A compaction may prevent that.
    pub(super) has_equal_history: Option<bool>,
    /// The prefixes with the most bytes, each with its keys and bytes.
    pub(super) largest: Vec<(Bytes, u64, u64)>,
}

/// The prefix of a list, and its time in etcd and in the copy.
pub(super) type ListTime = (Bytes, [Duration; 2]);

#[derive(Default)]
pub(super) struct Outcome {
    config: Option<String>,
    pub(super) findings: Vec<Finding>,
    /// The member whose figures are shown.
    pub(super) source: String,
    pub(super) is_following: bool,
    pub(super) revisions: u64,
    pub(super) compactions: u64,
    pub(super) restarts: u32,
    comparisons: u64,
    last: Option<Equal>,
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

    fn is_refused(&self) -> bool {
        self.findings.iter().any(|finding| finding.is_refused)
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
        !self.is_refused() && self.is_equal() == Some(true)
    }

    fn start(&self) -> Report {
        let answer = match (&self.config, self.is_refused()) {
            (_, true) => "Not without changes.".to_owned(),
            (Some(_), false) if self.findings.iter().any(|it| it.text.starts_with(NOT_CHECKED)) => {
                "Nothing was rejected, but not everything could be checked.".to_owned()
            }
            (Some(config), false) => format!("Yes, with {config}."),
            (None, false) => {
                "Pass --config FILE to check the member's flags and certificates.".to_owned()
            }
        };
        let mut report = Report::new(format!("Would it start? {answer}"));
        let line = |it: &Finding| {
            format!(
                "{}: {}: {}",
                if it.is_refused { "refused" } else { "note" },
                it.subject,
                it.text
            )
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
        report.notes.extend(self.last.as_ref().and_then(|it| it.has_equal_history).map(
            |is_equal| match is_equal {
                true => "The history hashes were equal.".to_owned(),
                false => {
                    "A compaction prevented the history hashes from being compared.".to_owned()
                }
            },
        ));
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
        let mut rows = vec![
            ("memory, excluding cached database pages".to_owned(), bytes(&own_memory)),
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
        let finding = |it: &Finding| json!({ "refused": it.is_refused, "subject": it.subject, "text": one_line(&it.text) });
        let difference = match &self.end {
            Some(End::Differs { key, revision, .. }) => {
                json!({ "key": printable(key), "revision": revision })
            }
            _ => Value::Null,
        };
        json!({
            "would_start": (self.config.is_some() || self.is_refused()).then(|| !self.is_refused()),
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
