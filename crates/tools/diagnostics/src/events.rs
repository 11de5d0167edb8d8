//! The events of all members in one list, and the cause of each election.

use mainstay_events::EventKind;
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
    /// The ID of that member.
    member_id: u64,
    /// The ID of the member that the event is about, or 0.
    subject: u64,
    /// Whether this is an election caused by a startup, a shutdown or a leadership transfer.
    pub is_planned: bool,
    /// The kind of the event.
    pub kind: EventKind,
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
                member_id: member.id,
                subject: it.subject,
                is_planned: false,
                kind: EventKind::from_name(&it.kind),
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
        !matches!(it.kind, EventKind::Election | EventKind::Membership)
            || told.insert((it.text.clone(), it.detail.clone()))
    });
    for at in 0..all.len() {
        if all[at].kind == EventKind::Election {
            let cause = election_cause(&all, at);
            let election = &mut all[at];
            election.is_planned = matches!(cause, Cause::Planned(_));
            let (Cause::Planned(text) | Cause::Unplanned(text)) = cause;
            election.detail = text;
            election.member_id = election.subject;
            election.member = leader_name(state, election.subject);
        }
    }
    all
}

fn leader_name(state: &State, id: u64) -> String {
    match state.members.iter().find(|member| member.id == id) {
        Some(member) => member.name.clone(),
        // The events of release 0.1.0 have no subject.
        None if id == 0 => "a member".to_owned(),
        None => format!("{id:x}"),
    }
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
            member_id: member.id,
            subject: 0,
            is_planned: false,
            kind: EventKind::Delay,
            text,
            detail: String::new(),
        }
    };
    delays
        .chunk_by(|a, b| a.kind == b.kind && b.start.saturating_sub(a.end) < 1000)
        .map(entry)
        .collect()
}

/// The cause of an election, with its description.
enum Cause {
    Planned(String),
    Unplanned(String),
}

fn election_cause(all: &[Entry], at: usize) -> Cause {
    let previous = all[..at].iter().rfind(|entry| entry.kind == EventKind::Election);
    let from = (all[at].time - CAUSE_MILLIS).max(previous.map_or(0, |entry| entry.time - 1000));
    // A member learns of a lost peer, or of its own pause, a moment after the others have voted.
    let window = &(from..all[at].time + 2000);
    let nearby =
        |kind| all.iter().filter(move |entry| entry.kind == kind && window.contains(&entry.time));
    let old_leader = previous.filter(|election| election.member_id != 0);
    let may_have_led = |id| old_leader.is_none_or(|leader| leader.member_id == id);
    let on_leader = |kind| nearby(kind).find(|entry| may_have_led(entry.member_id));

    if let Some(delay) = on_leader(EventKind::Delay) {
        return Cause::Unplanned(format!("after {}", delay.text));
    }
    if let Some(stop) = on_leader(EventKind::Stop) {
        return Cause::Planned(format!("when {} was stopped", stop.member));
    }
    if let Some(fault) = on_leader(EventKind::Stall).or_else(|| on_leader(EventKind::Disk)) {
        return Cause::Unplanned(format!("after \"{}\" on {}", fault.text, fault.member));
    }
    if let Some(handover) = nearby(EventKind::Handover).next() {
        return Cause::Planned(format!("when {} handed over", handover.member));
    }

    let loss = nearby(EventKind::Peer)
        .find(|entry| may_have_led(entry.subject) || may_have_led(entry.member_id));
    if let Some(start) = nearby(EventKind::Start).next()
        && (previous.is_none() || loss.is_none())
    {
        return Cause::Planned(format!("when {} started", start.member));
    }
    Cause::Unplanned(match (loss, old_leader) {
        (Some(loss), Some(leader)) if loss.subject == leader.member_id => {
            format!("after {} lost its connection to {}", loss.member, leader.member)
        }
        (Some(loss), _) => format!("after {} lost a peer", loss.member),
        (None, _) => "for a reason that no member recorded".to_owned(),
    })
}

/// Lists the events, the newest first.
pub fn report(state: &State) -> Report {
    let entries = entries(state);
    let when = state.span.event_words();
    let elections: Vec<_> = entries.iter().filter(|it| it.kind == EventKind::Election).collect();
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
            it.kind.name().into(),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn election_winner_and_cause_do_not_depend_on_wording() {
        let event = |seconds: i64, kind: EventKind, subject| pb::Event {
            time: seconds * 1000,
            kind: kind.name().to_owned(),
            subject,
            text: format!("event at {seconds}"),
            ..pb::Event::default()
        };
        let mut members = [(0xa1, "old"), (0xb2, "new")].map(|(id, name)| Member {
            id,
            name: name.to_owned(),
            ..Member::default()
        });
        members[1].activity.events = vec![
            event(100, EventKind::Election, 0xa1),
            event(200, EventKind::Peer, 0xa1),
            event(201, EventKind::Election, 0xb2),
        ];

        let entries = entries(&State { members: members.into(), ..State::default() });

        assert_eq!(entries[0].member, "old");
        assert_eq!(entries[2].member, "new");
        assert_eq!(entries[2].detail, "after new lost its connection to old");
        assert!(!entries[2].is_planned);
    }
}
