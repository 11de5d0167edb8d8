//! Checks the recorded replies against the final history.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{anyhow, bail};

use super::record::{LoadRecord, RecordedFailure, RecordedRead, RecordedWrite, ReplyTimes};
use super::{HUNG_THRESHOLD, PREFIX};
use crate::load::model::{KeyChange, KeyState};
use crate::load::observe::ChangeHistory;

/// Maximum delay between the first and the last member learning of a new leader.
const LEADER_NOTICE_TIME: Duration = Duration::from_millis(500);
/// A pre-vote is plausible only after this long without a reply: half the default election timeout.
const PRE_VOTE_SILENCE_MIN: Duration = Duration::from_millis(500);
/// Maximum duration of an election on a busy machine.
const ELECTION_TIME_MAX: Duration = Duration::from_secs(3);

/// Statistics of a cluster load that passed verification.
#[derive(Clone, Debug, Default)]
pub struct ClusterLoadReport {
    /// Acknowledged writes, all of which are in the history.
    pub acknowledged: usize,
    /// Writes without a reply that are in the history.
    pub unanswered_applied: usize,
    /// Writes without a reply that are not in the history.
    pub unanswered_lost: usize,
    /// Linearizable reads, all of which were checked.
    pub reads: usize,
    /// Revisions that the watcher saw.
    pub revisions: usize,
    /// Number of times that the watcher resumed at another member.
    pub watch_resumptions: usize,
    /// Requests that failed through a member that was being stopped.
    pub failures_while_stopping: usize,
    /// Requests that failed during an election.
    pub failures_during_elections: usize,
    /// Number of failed requests for each distinct error message.
    pub failure_counts: BTreeMap<String, usize>,
}

impl ClusterLoadReport {
    /// Formats the statistics on one line.
    pub fn summary_line(&self) -> String {
        format!(
            "{} acknowledged writes verified, {} of {} unacknowledged writes applied, {} \
            linearizable reads, {} revisions watched over {} resumptions, {} requests failed on \
            stopping members and {} during elections",
            self.acknowledged,
            self.unanswered_applied,
            self.unanswered_applied + self.unanswered_lost,
            self.reads,
            self.revisions,
            self.watch_resumptions,
            self.failures_while_stopping,
            self.failures_during_elections,
        )
    }
}

/// Checks that two histories agree on every revision that they share.
pub(super) fn check_histories_match(
    watched_history: &ChangeHistory,
    member_history: &ChangeHistory,
) -> anyhow::Result<()> {
    for (revision, changes) in member_history {
        if let Some(watched_changes) = watched_history.get(revision)
            && watched_changes != changes
        {
            return Err(abbreviated_error(&format!(
                "revision {revision} is {changes:?}, but the watcher saw {watched_changes:?}"
            )));
        }
    }
    Ok(())
}

/// Checks the recorded requests against the watcher's history, which must have no gaps.
pub(super) fn verify_recorded_requests(
    record: &LoadRecord,
    watched_history: &ChangeHistory,
    final_revision: i64,
) -> anyhow::Result<ClusterLoadReport> {
    let mut report = ClusterLoadReport {
        reads: record.reads.len(),
        revisions: watched_history.len(),
        watch_resumptions: record.watch_resumptions,
        ..ClusterLoadReport::default()
    };

    let expected_revisions = record.initial_revision + 1..=final_revision;
    if !watched_history.keys().copied().eq(expected_revisions.clone()) {
        bail!("watched {} revisions of {expected_revisions:?}", watched_history.len());
    }

    let unacknowledged_commits = check_history(record, watched_history, &mut report)?;
    check_failures(record, &unacknowledged_commits, &mut report)?;
    Ok(report)
}

/// Matches every change in the history to a recorded write, and checks every read along the way.
///
/// Returns the member and send time of each write that took effect without being acknowledged.
fn check_history(
    record: &LoadRecord,
    watched_history: &ChangeHistory,
    report: &mut ClusterLoadReport,
) -> anyhow::Result<BTreeSet<(usize, Duration)>> {
    let mut unacknowledged_commits = BTreeSet::new();
    let mut writes_by_value: BTreeMap<&str, &RecordedWrite> =
        record.writes.iter().map(|write| (write.unique_value(), write)).collect();
    let mut reads: Vec<&RecordedRead> = record.reads.iter().collect();
    reads.sort_by_key(|read| read.revision);
    let mut reads = reads.into_iter().peekable();
    let mut rows: BTreeMap<String, KeyState> = BTreeMap::new();

    // Start with the revision before the first write, because reads may have happened there.
    let no_changes = Vec::new();
    let initial_entry = (&record.initial_revision, &no_changes);
    for (revision, changes) in std::iter::once(initial_entry).chain(watched_history) {
        let load_changes: Vec<&KeyChange> =
            changes.iter().filter(|change| change.key.starts_with(PREFIX.as_bytes())).collect();
        if !load_changes.is_empty() {
            let write = take_matching_write(&mut writes_by_value, &load_changes, *revision)?;
            if write.revision.is_some() {
                report.acknowledged += 1;
            } else {
                report.unanswered_applied += 1;
                unacknowledged_commits.insert((write.member, write.sent_at));
            }
            check_write_against_model(&mut rows, write, &load_changes, *revision)?;
        }

        while let Some(read) = reads.next_if(|read| read.revision <= *revision) {
            let expected_entry = rows
                .get(&read.key)
                .map(|row| (String::from_utf8_lossy(&row.value).into_owned(), row.mod_revision));
            if expected_entry != read.entry {
                return Err(abbreviated_error(&format!(
                    "{read:?} contradicts the history, which has {expected_entry:?}"
                )));
            }
        }
    }

    if let Some(read) = reads.next() {
        return Err(abbreviated_error(&format!("{read:?} is newer than the final revision")));
    }

    for write in writes_by_value.values() {
        if write.revision.is_some() {
            return Err(abbreviated_error(&format!("an acknowledged write was lost: {write:?}")));
        }
        report.unanswered_lost += 1;
    }
    Ok(unacknowledged_commits)
}

/// Removes and returns the write that made `changes`, so that no write can match twice.
fn take_matching_write<'a>(
    writes_by_value: &mut BTreeMap<&str, &'a RecordedWrite>,
    changes: &[&KeyChange],
    revision: i64,
) -> anyhow::Result<&'a RecordedWrite> {
    let first_row = changes.iter().find_map(|change| change.row.as_ref());
    let value = first_row.and_then(|row| std::str::from_utf8(&row.value).ok()).unwrap_or_default();
    let Some(write) = writes_by_value.remove(value) else {
        return Err(abbreviated_error(&format!(
            "revision {revision} matches no write, or repeats one: {changes:?}"
        )));
    };

    match write.revision {
        Some(acknowledged_revision) if acknowledged_revision != revision => {
            Err(abbreviated_error(&format!("{write:?} is at revision {revision}")))
        }
        _ => Ok(write),
    }
}

/// Applies `write` to the model in `rows` and checks that it yields `actual_changes`.
fn check_write_against_model(
    rows: &mut BTreeMap<String, KeyState>,
    write: &RecordedWrite,
    actual_changes: &[&KeyChange],
    revision: i64,
) -> anyhow::Result<()> {
    let mut expected_changes = Vec::new();
    for (key, value) in &write.puts {
        let previous_row = rows.get(key);
        let row = KeyState {
            value: value.clone().into(),
            create_revision: previous_row.map_or(revision, |row| row.create_revision),
            mod_revision: revision,
            version: previous_row.map_or(0, |row| row.version) + 1,
            lease: 0,
        };
        rows.insert(key.clone(), row.clone());
        expected_changes.push(KeyChange { key: key.clone().into(), row: Some(row) });
    }

    if let Some(key) = &write.deleted_key {
        let deleted_row = rows.remove(key);
        if deleted_row.is_some() {
            expected_changes.push(KeyChange { key: key.clone().into(), row: None });
        }
    }

    if expected_changes.iter().eq(actual_changes.iter().copied()) {
        return Ok(());
    }
    Err(abbreviated_error(&format!(
        "revision {revision}: expected {expected_changes:?}, found {actual_changes:?}"
    )))
}

/// Checks that every failed request is explained by an injected fault or by an election.
fn check_failures(
    record: &LoadRecord,
    unacknowledged_commits: &BTreeSet<(usize, Duration)>,
    report: &mut ClusterLoadReport,
) -> anyhow::Result<()> {
    let mut unexplained_failures = Vec::new();
    for failure in &record.failures {
        let reason = if is_in_failure_window(record, failure) {
            report.failures_while_stopping += 1;
            "stopping"
        } else if is_near_election(record, failure) || is_explained_by_pre_vote(record, failure) {
            report.failures_during_elections += 1;
            "electing"
        } else {
            unexplained_failures.push(failure);
            continue;
        };

        let was_applied = failure.request_kind == "write"
            && unacknowledged_commits.contains(&(failure.member, failure.sent_at));
        let applied_suffix = if was_applied { " (applied)" } else { "" };
        let hung_suffix =
            if failure.failed_at - failure.sent_at > HUNG_THRESHOLD { " (hung)" } else { "" };
        let description = format!(
            "{reason}: {}: {}{applied_suffix}{hung_suffix}",
            failure.request_kind, failure.message
        );
        *report.failure_counts.entry(description).or_default() += 1;
    }

    if unexplained_failures.is_empty() {
        return Ok(());
    }
    let examples: Vec<String> = unexplained_failures
        .iter()
        .take(5)
        .map(|failure| describe_failure(record, failure))
        .collect();
    Err(anyhow!(
        "{} requests failed unexpectedly:\n{}",
        unexplained_failures.len(),
        examples.join("\n")
    ))
}

fn describe_failure(record: &LoadRecord, failure: &RecordedFailure) -> String {
    let replies = record.replies.get(&failure.member);
    let (previous_reply, next_reply) = surrounding_replies(record, failure);
    format!(
        "{failure:?}; replies from this member: {}, previous: {previous_reply:?}, \
        next: {next_reply:?}; failure windows: {:?}",
        replies.map_or(0, Vec::len),
        record.failure_windows
    )
}

/// Returns the member's last reply before the failed request, and its first one after the failure.
fn surrounding_replies<'a>(
    record: &'a LoadRecord,
    failure: &RecordedFailure,
) -> (Option<&'a ReplyTimes>, Option<&'a ReplyTimes>) {
    let replies = record.replies.get(&failure.member).map_or(&[][..], Vec::as_slice);
    let previous_reply = replies.iter().rfind(|reply| reply.received_at <= failure.sent_at);
    let next_reply = replies.iter().find(|reply| reply.sent_at >= failure.failed_at);
    (previous_reply, next_reply)
}

fn is_in_failure_window(record: &LoadRecord, failure: &RecordedFailure) -> bool {
    record.failure_windows.iter().any(|window| {
        window.member == failure.member
            && window.start <= failure.failed_at
            && window.end.is_none_or(|end| failure.sent_at <= end)
    })
}

/// Returns whether a new term began near the failure: while the request was in progress, soon after
/// it had failed, or just before it was sent.
fn is_near_election(record: &LoadRecord, failure: &RecordedFailure) -> bool {
    // A term change between the surrounding replies proves an election, however long it took.
    // Soak runs accept only elections within the time limits below.
    if let (Some(previous_reply), Some(next_reply)) = surrounding_replies(record, failure)
        && previous_reply.term < next_reply.term
        && !mainstay_testing::is_soak()
    {
        return true;
    }

    let mut term_starts: BTreeMap<u64, Duration> = BTreeMap::new();
    for reply in record.replies.values().flatten() {
        let term_start = term_starts.entry(reply.term).or_insert(reply.received_at);
        *term_start = reply.received_at.min(*term_start);
    }

    // Skip the first term, which began before the load did.
    let mut election_times = term_starts.values().skip(1);
    election_times.any(|elected_at| {
        failure.sent_at <= *elected_at + LEADER_NOTICE_TIME
            && *elected_at <= failure.failed_at + ELECTION_TIME_MAX
    })
}

/// Returns whether the member appears to have started a pre-vote because its leader stalled.
///
/// A pre-vote fails pending reads even if the leader and the term stay the same. Soak runs do not
/// tolerate such stalls.
fn is_explained_by_pre_vote(record: &LoadRecord, failure: &RecordedFailure) -> bool {
    let (previous_reply, _) = surrounding_replies(record, failure);
    failure.message.contains("leader changed")
        && previous_reply.is_some_and(|previous_reply| {
            previous_reply.received_at + PRE_VOTE_SILENCE_MIN <= failure.failed_at
        })
        && !mainstay_testing::is_soak()
}

/// Builds an error from `message`, truncated and without the padding of large values.
fn abbreviated_error(message: &str) -> anyhow::Error {
    anyhow!(message.replace("xxxxxxxx", "").chars().take(1_500).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The term does not change here, so only a pre-vote can explain the error.
    #[test]
    fn leader_changed_error_is_tolerated_after_long_gap_in_replies() {
        let ms = Duration::from_millis;
        let mut record = LoadRecord::new(1);
        record
            .replies
            .insert(0, vec![ReplyTimes { sent_at: ms(90), received_at: ms(100), term: 5 }]);
        let is_tolerated = |failed_at_ms, message: &str| {
            let message = message.to_owned();
            let failure = RecordedFailure {
                member: 0,
                sent_at: ms(110),
                failed_at: ms(failed_at_ms),
                request_kind: "read",
                message,
            };
            is_explained_by_pre_vote(&record, &failure)
        };

        assert_eq!(is_tolerated(1_700, "etcdserver: leader changed"), !mainstay_testing::is_soak());
        assert!(!is_tolerated(200, "etcdserver: leader changed"));
        assert!(!is_tolerated(1_700, "etcdserver: request timed out"));
    }
}
