//! Checks the recorded replies against the final history.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{anyhow, bail};

use super::record::{Failure, Read, Record, ReplyTimes, Write};
use super::{PREFIX, STUCK};
use crate::load::model::{Change, Row};
use crate::load::observe::History;

/// Maximum delay between the first member's notice of a new leader and that of any other.
const LEADER_NOTICE_TIME: Duration = Duration::from_millis(500);
/// Least time without a reply before a pre-vote: half of the default election timeout.
const SILENCE_MIN: Duration = Duration::from_millis(500);
/// Maximum duration of an election on a busy machine.
const ELECTION: Duration = Duration::from_secs(3);

/// Statistics of a checked load.
#[derive(Clone, Debug, Default)]
pub struct Report {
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
    pub resumed: usize,
    /// Requests that failed through a member that was being stopped.
    pub failed_stopping: usize,
    /// Requests that failed during an election.
    pub failed_electing: usize,
    /// Texts of the failures, with their numbers.
    pub failure_texts: BTreeMap<String, usize>,
}

impl Report {
    /// Formats the statistics on one line.
    pub fn line(&self) -> String {
        format!(
            "{} acknowledged writes all there, {} of {} unanswered happened, {} linearizable \
             reads, {} revisions watched over {} resumptions, {} requests failed through members \
             being stopped and {} in elections",
            self.acknowledged,
            self.unanswered_applied,
            self.unanswered_applied + self.unanswered_lost,
            self.reads,
            self.revisions,
            self.resumed,
            self.failed_stopping,
            self.failed_electing,
        )
    }
}

/// Checks that two histories are equal in all revisions that both have.
pub(super) fn same_history(watched: &History, told: &History) -> anyhow::Result<()> {
    for (revision, changes) in told {
        if let Some(seen) = watched.get(revision)
            && seen != changes
        {
            return Err(shortened(&format!("revision {revision} is {changes:?} and was {seen:?}")));
        }
    }
    Ok(())
}

/// Checks a whole run.
pub(super) fn check(record: &Record, watched: &History, revision: i64) -> anyhow::Result<Report> {
    let mut report = Report {
        reads: record.reads.len(),
        revisions: watched.len(),
        resumed: record.resumed,
        ..Report::default()
    };
    let expected = record.from + 1..=revision;
    if !watched.keys().copied().eq(expected.clone()) {
        bail!("watched {} revisions of {expected:?}", watched.len());
    }
    let happened = check_history(record, watched, &mut report)?;
    check_failures(record, &happened, &mut report)?;
    Ok(report)
}

/// Matches every change in the history with a write of the load. Returns the writes without a reply
/// that took effect, by member and time.
fn check_history(
    record: &Record,
    watched: &History,
    report: &mut Report,
) -> anyhow::Result<BTreeSet<(usize, Duration)>> {
    let mut happened = BTreeSet::new();
    let mut by_value: BTreeMap<&str, &Write> =
        record.writes.iter().map(|write| (write.puts[0].1.as_str(), write)).collect();
    let mut reads: Vec<&Read> = record.reads.iter().collect();
    reads.sort_by_key(|read| read.revision);
    let mut reads = reads.into_iter().peekable();
    let mut rows: BTreeMap<String, Row> = BTreeMap::new();
    // Include the revision before the first write, at which reads may have happened.
    for (revision, changes) in
        [(record.from, Vec::new())].iter().map(|(r, c)| (r, c)).chain(watched)
    {
        let ours: Vec<&Change> =
            changes.iter().filter(|change| change.key.starts_with(PREFIX.as_bytes())).collect();
        if !ours.is_empty() {
            let write = explain(&mut by_value, &ours, *revision)?;
            if write.revision.is_some() {
                report.acknowledged += 1;
            } else {
                report.unanswered_applied += 1;
                happened.insert((write.member, write.sent));
            }
            apply(&mut rows, write, &ours, *revision)?;
        }
        while let Some(read) = reads.next_if(|read| read.revision <= *revision) {
            let found = rows
                .get(&read.key)
                .map(|row| (String::from_utf8_lossy(&row.value).into_owned(), row.modified));
            if found != read.found {
                return Err(shortened(&format!("{read:?}, and the history says {found:?}")));
            }
        }
    }
    if let Some(read) = reads.next() {
        return Err(shortened(&format!("{read:?} is of the future")));
    }
    for write in by_value.values() {
        if write.revision.is_some() {
            return Err(shortened(&format!("acknowledged and lost: {write:?}")));
        }
        report.unanswered_lost += 1;
    }
    Ok(happened)
}

/// Finds the write that made these changes. Each write matches only once.
fn explain<'a>(
    by_value: &mut BTreeMap<&str, &'a Write>,
    changes: &[&Change],
    revision: i64,
) -> anyhow::Result<&'a Write> {
    let value = changes.iter().find_map(|change| change.row.as_ref()).map(|row| &row.value);
    let value = value.and_then(|value| std::str::from_utf8(value).ok()).unwrap_or_default();
    let Some(write) = by_value.remove(value) else {
        return Err(shortened(&format!("revision {revision} is nobody's, or again: {changes:?}")));
    };
    match write.revision {
        Some(acknowledged) if acknowledged != revision => {
            Err(shortened(&format!("{write:?} is at revision {revision}")))
        }
        _ => Ok(write),
    }
}

/// Applies the write to the model, and compares the expected changes with the real ones.
fn apply(
    rows: &mut BTreeMap<String, Row>,
    write: &Write,
    found: &[&Change],
    revision: i64,
) -> anyhow::Result<()> {
    let mut expected = Vec::new();
    for (key, value) in &write.puts {
        let before = rows.get(key);
        let row = Row {
            value: value.clone().into(),
            created: before.map_or(revision, |row| row.created),
            modified: revision,
            version: before.map_or(0, |row| row.version) + 1,
            lease: 0,
        };
        rows.insert(key.clone(), row.clone());
        expected.push(Change { key: key.clone().into(), row: Some(row) });
    }
    if let Some(key) = &write.deletes
        && rows.remove(key).is_some()
    {
        expected.push(Change { key: key.clone().into(), row: None });
    }
    if expected.iter().eq(found.iter().copied()) {
        return Ok(());
    }
    Err(shortened(&format!("revision {revision} should be {expected:?} and is {found:?}")))
}

/// Checks that every failure has an accepted reason.
fn check_failures(
    record: &Record,
    happened: &BTreeSet<(usize, Duration)>,
    report: &mut Report,
) -> anyhow::Result<()> {
    let mut inexcusable = Vec::new();
    for failure in &record.failures {
        let why = if is_stopping(record, failure) {
            report.failed_stopping += 1;
            "stopping"
        } else if is_electing(record, failure) || is_pre_voting(record, failure) {
            report.failed_electing += 1;
            "electing"
        } else {
            inexcusable.push(failure);
            continue;
        };
        let after = match happened.contains(&(failure.member, failure.sent)) {
            true if failure.what == "write" => " (it happened)",
            _ => "",
        };
        let long = if failure.at - failure.sent > STUCK { " (after long)" } else { "" };
        let words = format!("{why}: {}: {}{after}{long}", failure.what, failure.message);
        *report.failure_texts.entry(words).or_default() += 1;
    }
    if inexcusable.is_empty() {
        return Ok(());
    }
    let some: Vec<String> =
        inexcusable.iter().take(5).map(|failure| explain_failure(record, failure)).collect();
    Err(anyhow!("{} requests failed without an excuse:\n{}", inexcusable.len(), some.join("\n")))
}

fn explain_failure(record: &Record, failure: &Failure) -> String {
    let answers = record.replies.get(&failure.member);
    let (before, after) = surrounding_replies(record, failure);
    format!(
        "{failure:?}; of {} answers of the member the last before is {before:?} and the first \
         after is {after:?}; excused {:?}",
        answers.map_or(0, Vec::len),
        record.failures_allowed
    )
}

/// Returns the member's last reply before the failed request, and its first one after the failure.
fn surrounding_replies<'a>(
    record: &'a Record,
    failure: &Failure,
) -> (Option<&'a ReplyTimes>, Option<&'a ReplyTimes>) {
    let answers = record.replies.get(&failure.member).map_or(&[][..], Vec::as_slice);
    let before = answers.iter().rfind(|answer| answer.at <= failure.sent);
    let after = answers.iter().find(|answer| answer.sent >= failure.at);
    (before, after)
}

fn is_stopping(record: &Record, failure: &Failure) -> bool {
    record.failures_allowed.iter().any(|(n, from, to)| {
        *n == failure.member && *from <= failure.at && to.is_none_or(|to| failure.sent <= to)
    })
}

/// Returns whether a new term began near the failure: while the request was in progress, soon after
/// it had failed, or just before it was sent.
fn is_electing(record: &Record, failure: &Failure) -> bool {
    // The terms of a member's replies show an election of any duration. A soak run limits it.
    if let (Some(before), Some(after)) = surrounding_replies(record, failure)
        && before.term < after.term
        && !mainstay_testing::is_soak()
    {
        return true;
    }
    let mut began: BTreeMap<u64, Duration> = BTreeMap::new();
    for answer in record.replies.values().flatten() {
        let first = began.entry(answer.term).or_insert(answer.at);
        *first = answer.at.min(*first);
    }
    // The first term was there from the start.
    let mut new = began.values().skip(1);
    new.any(|led| failure.sent <= *led + LEADER_NOTICE_TIME && *led <= failure.at + ELECTION)
}

/// Returns whether the member heard nothing from a stalled leader, and began a pre-vote. Waiting
/// reads fail then, although the leader stays and no term begins. A soak run allows no such stall.
fn is_pre_voting(record: &Record, failure: &Failure) -> bool {
    let (before, _) = surrounding_replies(record, failure);
    failure.message.contains("leader changed")
        && before.is_some_and(|before| before.at + SILENCE_MIN <= failure.at)
        && !mainstay_testing::is_soak()
}

/// Shortens large values, which would make a message unreadable.
fn shortened(text: &str) -> anyhow::Error {
    anyhow!(text.replace("xxxxxxxx", "").chars().take(1_500).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_silence_excuses_a_lost_leader_within_a_term() {
        let ms = Duration::from_millis;
        let mut record = Record::new(1);
        record.replies.insert(0, vec![ReplyTimes { sent: ms(90), at: ms(100), term: 5 }]);
        let is_excused = |at, message: &str| {
            let message = message.to_owned();
            let failure = Failure { member: 0, sent: ms(110), at: ms(at), what: "read", message };
            is_pre_voting(&record, &failure)
        };
        assert_eq!(is_excused(1_700, "etcdserver: leader changed"), !mainstay_testing::is_soak());
        assert!(!is_excused(200, "etcdserver: leader changed"));
        assert!(!is_excused(1_700, "etcdserver: request timed out"));
    }
}
