//! The events of all members in one list, and the cause of each election.

use mainstay_proto::mainstaypb::{self as pb, delay::Kind as Delay};

use crate::report::{Cell, Report, duration, plural};
use crate::slow::blame;
use crate::{Member, State};

/// Time before an election in which its cause is sought.
const CAUSE_MILLIS: i64 = 15_000;
/// A member that loses this much of a second has stalled.
const STALL_MICROS: u64 = 500_000;

/// An event, in which names stand for the ids of members.
#[derive(Clone, Debug)]
pub struct Entry {
    /// Milliseconds since 1970.
    pub time: i64,
    /// The name of the member that tells it, or of the new leader.
    pub member: String,
    /// Such as `election`.
    pub kind: String,
    /// What has happened.
    pub text: String,
    /// The fields of the log line, or the cause of an election.
    pub detail: String,
}

/// Returns the events, oldest first.
pub fn entries(state: &State) -> Vec<Entry> {
    let named = |text: &str| {
        state
            .members
            .iter()
            .fold(text.to_owned(), |text, it| text.replace(&format!("{:x}", it.id), &it.name))
    };
    let mut all = Vec::new();
    for member in &state.members {
        all.extend(member.activity.events.iter().map(|it| {
            let again =
                if it.repeats > 0 { format!(" ({} times)", it.repeats + 1) } else { String::new() };
            Entry {
                time: it.time,
                member: member.name.clone(),
                kind: it.kind.clone(),
                text: named(&it.text) + &again,
                detail: named(&it.detail),
            }
        }));
        all.extend(stalls(member));
    }
    all.sort_by_key(|entry| entry.time);
    // Every member tells of an election, and of a change of members.
    let mut told = std::collections::BTreeSet::new();
    all.retain(|it| {
        !["election", "membership"].contains(&it.kind.as_str())
            || told.insert((it.text.clone(), it.detail.clone()))
    });
    for at in 0..all.len() {
        if all[at].kind == "election" {
            all[at].detail = election_cause(&all, at);
            all[at].member = all[at].text.split(" leads in").next().unwrap_or_default().to_owned();
        }
    }
    all
}

/// Joins the delays of a member that follow each other.
fn stalls(member: &Member) -> Vec<Entry> {
    let is_stall = |it: &&pb::Delay| it.micros >= STALL_MICROS && it.kind() != Delay::CpuWait;
    let mut delays: Vec<&pb::Delay> = member.activity.delays.iter().filter(is_stall).collect();
    delays.sort_by_key(|it| it.kind);
    let entry = |run: &[&pb::Delay]| {
        let text = format!(
            "{} lost to {}",
            duration(run.iter().map(|it| it.micros).sum()),
            blame(run[0].kind(), member)
        );
        Entry {
            time: run[0].start,
            member: member.name.clone(),
            kind: "delay".to_owned(),
            text,
            detail: String::new(),
        }
    };
    delays
        .chunk_by(|a, b| a.kind == b.kind && b.start.saturating_sub(a.end) < 1000)
        .map(entry)
        .collect()
}

fn election_cause(all: &[Entry], at: usize) -> String {
    let previous = all[..at].iter().rfind(|it| it.kind == "election");
    let from = (all[at].time - CAUSE_MILLIS).max(previous.map_or(0, |it| it.time - 1000));
    // A member learns of a lost peer, or of its own pause, a moment after the others have voted.
    let near = || all.iter().filter(|it| (from..all[at].time + 2000).contains(&it.time));
    let of_leader = |it: &&Entry| previous.is_none_or(|previous| previous.member == it.member);
    let names_leader = |it: &&Entry| {
        previous.is_none_or(|previous| {
            it.detail.contains(&previous.member) || previous.member == it.member
        })
    };
    let find = |kind: &'static str| near().filter(move |it| it.kind == kind);
    let found = find("delay").find(of_leader).map(|it| format!("after {}", it.text));
    let found = found.or_else(|| {
        find("stop").find(of_leader).map(|it| format!("{PLANNED} {} was stopped", it.member))
    });
    let found = found.or_else(|| {
        find("stall")
            .chain(find("disk"))
            .find(of_leader)
            .map(|it| format!("after \"{}\" on {}", it.text, it.member))
    });
    let found = found.or_else(|| {
        find("handover").next().map(|it| format!("{PLANNED} {} handed over", it.member))
    });
    let start = || find("start").next().map(|it| format!("{PLANNED} {} started", it.member));
    let found = found.or_else(|| start().filter(|_| previous.is_none()));
    let lost = |it: &Entry| match previous.filter(|previous| previous.member != it.member) {
        Some(previous) => format!("after {} lost its connection to {}", it.member, previous.member),
        None => format!("after {} lost a peer", it.member),
    };
    found
        .or_else(|| find("peer").find(names_leader).map(lost))
        .or_else(start)
        .unwrap_or_else(|| "for a reason that no member recorded".to_owned())
}

/// The first word of the cause of an election that somebody has wanted.
pub(crate) const PLANNED: &str = "when";

/// Lists the events, the newest first.
pub fn report(state: &State) -> Report {
    let (entries, when) = (entries(state), state.span.event_words());
    let elections: Vec<_> = entries.iter().filter(|it| it.kind == "election").collect();
    let sentence = match elections.last() {
        Some(last) => format!(
            "{} {when}. {} won the last one {}.",
            plural(elections.len() as u64, "election", "elections"),
            last.member,
            last.detail
        ),
        None => format!("The leader has not changed {when}."),
    };
    let row = |it: &Entry| {
        vec![
            Cell::Time(it.time),
            it.member.as_str().into(),
            it.kind.as_str().into(),
            it.text.as_str().into(),
            it.detail.as_str().into(),
        ]
    };
    let report = Report::new(sentence)
        .with_rows(&["time", "member", "kind", "event", "detail"], entries.iter().rev().map(row));
    if state.members.iter().any(|it| it.is_mainstay) {
        return report.with_notes(state.lacks("events"));
    }
    state.without_answer("events").unwrap_or(report)
}
