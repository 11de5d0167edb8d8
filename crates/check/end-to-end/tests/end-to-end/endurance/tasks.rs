//! Checks that the periodic tasks did run. Otherwise a clock that fails to advance, or a task that
//! has stopped, would pass for a member without leaks.

use std::time::Duration;

use super::sample::Sample;
use super::{DAY, HOUR};

/// How often a task was seen to run, and how often it is due.
struct TaskRuns {
    name: String,
    count: usize,
    period: Duration,
}

impl TaskRuns {
    /// Counts the rounds in which `trace`, something that every run of the task changes, changed.
    fn observe<T: PartialEq>(
        name: &str,
        period: Duration,
        trace: impl Iterator<Item = T>,
    ) -> TaskRuns {
        let values: Vec<T> = trace.collect();
        let count = values.windows(2).filter(|pair| pair[0] != pair[1]).count();
        TaskRuns { name: name.to_owned(), count, period }
    }

    /// Returns whether at least half of the runs were seen. A busy machine can miss a round, and
    /// retention deletes nothing in the first days.
    fn is_frequent_enough(&self, round_count: usize, round_length: Duration) -> bool {
        let rounds_per_run = self.period.div_duration_f64(round_length).max(1.0);
        self.count as f64 >= round_count as f64 / rounds_per_run / 2.0
    }
}

fn observe_tasks(samples: &[Sample]) -> Vec<TaskRuns> {
    let archives = || samples.iter().map(|sample| &sample.archive);
    let progress_counts = samples.iter().map(|sample| sample.progress_notification_count);
    let mut tasks = vec![
        TaskRuns::observe("new bases", DAY, archives().map(|archive| archive.bases.last())),
        TaskRuns::observe("expired bases", DAY, archives().map(|archive| archive.bases.first())),
        TaskRuns::observe("merges", HOUR, archives().map(|archive| archive.merged_objects.last())),
        TaskRuns::observe(
            "expired merged objects",
            DAY,
            archives().map(|archive| archive.merged_objects.first()),
        ),
        TaskRuns::observe(
            "deletions of log objects",
            HOUR,
            archives().map(|archive| archive.log_objects.first()),
        ),
        TaskRuns::observe("progress notifications", HOUR, progress_counts),
    ];

    // Only the leader expires leases.
    let count_expired_leases = |sample: &Sample| -> f64 {
        let name = "etcd_debugging_server_lease_expired_total";
        sample.members.iter().map(|member| member.metric(name)).sum()
    };
    tasks.push(TaskRuns::observe("lease expiries", HOUR, samples.iter().map(count_expired_leases)));

    for (name, period, metric) in [
        ("compactions", HOUR, "etcd_debugging_mvcc_compact_revision"),
        ("scrubs", DAY, "mainstay_db_scrubs_total"),
        ("Raft snapshots", DAY, "etcd_debugging_snap_save_total_duration_seconds_count"),
        ("leader changes", DAY, "etcd_server_leader_changes_seen_total"),
    ] {
        for member in 0..samples[0].members.len() {
            let trace = samples.iter().map(|sample| sample.members[member].metric(metric));
            tasks.push(TaskRuns::observe(&format!("{name} on m{}", member + 1), period, trace));
        }
    }
    tasks
}

/// Counts the runs of the leader's tasks that leave a trace only in its log.
fn count_logged_tasks(logs: &str) -> [TaskRuns; 2] {
    let count_runs = |name: &str, message: &str| TaskRuns {
        name: name.to_owned(),
        count: logs.matches(message).count(),
        period: HOUR,
    };
    [
        count_runs("corruption checks", "finished peer corruption check"),
        count_runs("checks of compaction hashes", "finished compaction hash check"),
    ]
}

/// Prints how often each task ran, and returns a line for each that ran too seldom.
pub(super) fn find_missing_runs(
    samples: &[Sample],
    logs: &str,
    round_length: Duration,
) -> Vec<String> {
    let mut findings = Vec::new();
    for task in observe_tasks(samples).into_iter().chain(count_logged_tasks(logs)) {
        let summary = format!("{} {}", task.count, task.name);
        eprintln!("{summary}");
        if !task.is_frequent_enough(samples.len(), round_length) {
            findings.push(format!("a periodic task ran too seldom: {summary}"));
        }
    }
    findings
}

#[test]
fn task_check_detects_task_that_never_runs_or_stops() {
    let accepts = |period: Duration, at_hour: fn(usize) -> usize| {
        TaskRuns::observe("task", period, (0..720).map(at_hour)).is_frequent_enough(720, HOUR)
    };
    assert!(accepts(DAY, |hour| hour / 24));
    assert!(accepts(HOUR, |hour| hour));
    assert!(!accepts(DAY, |_| 0));
    assert!(!accepts(DAY, |hour| hour.min(240) / 24));
    assert!(!accepts(HOUR, |hour| hour / 24));
}
