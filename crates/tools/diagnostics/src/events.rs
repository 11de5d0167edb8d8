//! Merges the events of all members into one list, and determines the cause of each election.

use mainstay_events::EventKind;
use mainstay_proto::mainstaypb::{self as pb, delay::Kind as Delay};

use crate::report::{DiagnosticReport, ReportCell, format_micros, pluralize};
use crate::slow::describe_delay;
use crate::{InspectedCluster, InspectedMember};

/// How long before an election an event may still count as its cause.
const ELECTION_CAUSE_WINDOW_MILLIS: i64 = 15_000;
/// A member that is delayed this long within one second counts as stalled.
const STALL_THRESHOLD_MICROS: u64 = 500_000;
/// The maximum amount by which a member underestimates a pause of its process.
const PAUSE_ERROR_MICROS: u64 = 1_000_000;

/// An event prepared for display, with member IDs replaced by names.
#[derive(Clone, Debug)]
pub struct ReportedEvent {
    /// The time of the event, in milliseconds since the Unix epoch.
    pub time: i64,
    /// The name of the member that recorded the event or, for an election, of the winner.
    pub member: String,
    /// The ID of the member named in `member`.
    member_id: u64,
    /// The ID of the member that the event is about, or 0.
    subject: u64,
    /// The length of a stall, or 0 for other events.
    stall_micros: u64,
    /// Whether this is an election caused by a startup, a shutdown or a leadership transfer.
    pub is_planned: bool,
    /// The category of the event, such as an election or a membership change.
    pub kind: EventKind,
    /// A short description of what happened.
    pub text: String,
    /// The fields of the log line, or the cause of an election.
    pub detail: String,
}

/// Returns the events, oldest first.
pub fn collect_events(cluster: &InspectedCluster) -> Vec<ReportedEvent> {
    let replace_ids_with_names = |text: &str| {
        cluster.members.iter().fold(text.to_owned(), |text, member| {
            text.replace(&format!("{:x}", member.id), &member.name)
        })
    };

    let mut events = Vec::new();
    for member in &cluster.members {
        events.extend(member.activity.events.iter().map(|event| {
            let repeat_suffix = if event.repeats > 0 {
                format!(" ({} times)", event.repeats + 1)
            } else {
                String::new()
            };
            ReportedEvent {
                time: event.time,
                member: member.name.clone(),
                member_id: member.id,
                subject: event.subject,
                stall_micros: 0,
                is_planned: false,
                kind: EventKind::from_name(&event.kind),
                text: replace_ids_with_names(&event.text) + &repeat_suffix,
                detail: replace_ids_with_names(&event.detail),
            }
        }));
        events.extend(collect_stall_events(member));
    }
    events.sort_by_key(|event| event.time);

    // All members record each election and membership change, so keep only the first copy.
    let mut seen_events = std::collections::BTreeSet::new();
    events.retain(|event| match event.kind {
        EventKind::Election | EventKind::Membership => {
            seen_events.insert((event.text.clone(), event.detail.clone()))
        }
        _ => true,
    });

    for index in 0..events.len() {
        if events[index].kind == EventKind::Election {
            let cause = find_election_cause(&events, index);
            let election = &mut events[index];
            election.is_planned = matches!(cause, ElectionCause::Planned(_));
            let (ElectionCause::Planned(text) | ElectionCause::Unplanned(text)) = cause;
            election.detail = text;
            election.member_id = election.subject;
            election.member = leader_name(cluster, election.subject);
        }
    }
    events
}

fn leader_name(cluster: &InspectedCluster, id: u64) -> String {
    match cluster.members.iter().find(|member| member.id == id) {
        Some(member) => member.name.clone(),
        None => format!("{id:x}"),
    }
}

/// Merges each run of consecutive long delays of the same kind into one event.
fn collect_stall_events(member: &InspectedMember) -> Vec<ReportedEvent> {
    let is_stall = |delay: &&pb::Delay| {
        delay.micros >= STALL_THRESHOLD_MICROS && delay.kind() != Delay::CpuWait
    };
    let mut delays: Vec<&pb::Delay> = member.activity.delays.iter().filter(is_stall).collect();
    let pauses: Vec<&pb::Delay> =
        delays.iter().copied().filter(|delay| delay.kind() == Delay::Paused).collect();
    delays.retain(|delay| !pauses.iter().any(|pause| is_explained_by_pause(delay, pause)));
    delays.sort_by_key(|delay| delay.kind);

    let merge_delays = |consecutive_delays: &[&pb::Delay]| {
        let stall_micros = consecutive_delays.iter().map(|delay| delay.micros).sum();
        let text = format!(
            "{} lost to {}",
            format_micros(stall_micros),
            describe_delay(consecutive_delays[0].kind(), member)
        );
        ReportedEvent {
            time: consecutive_delays[0].start,
            member: member.name.clone(),
            member_id: member.id,
            subject: 0,
            stall_micros,
            is_planned: false,
            kind: EventKind::Delay,
            text,
            detail: String::new(),
        }
    };

    delays
        .chunk_by(|a, b| a.kind == b.kind && b.start.saturating_sub(a.end) < 1000)
        .map(merge_delays)
        .collect()
}

/// Returns whether a WAL write or an applied entry only looks slow because `pause` interrupted it.
fn is_explained_by_pause(delay: &pb::Delay, pause: &pb::Delay) -> bool {
    let unexplained_micros = delay.micros.saturating_sub(pause.micros);
    matches!(delay.kind(), Delay::Disk | Delay::Apply)
        && delay.start == pause.start
        && unexplained_micros < PAUSE_ERROR_MICROS + STALL_THRESHOLD_MICROS
}

/// The cause of an election, with its description.
enum ElectionCause {
    Planned(String),
    Unplanned(String),
}

/// Infers the cause of the election at `events[index]` from the events around it.
fn find_election_cause(events: &[ReportedEvent], index: usize) -> ElectionCause {
    let previous_election = events[..index].iter().rfind(|event| event.kind == EventKind::Election);
    let window_start = (events[index].time - ELECTION_CAUSE_WINDOW_MILLIS)
        .max(previous_election.map_or(0, |event| event.time - 1000));
    // The window extends past the election, because a member may notice a lost peer or its own
    // pause only after the others have voted.
    let cause_window = &(window_start..events[index].time + 2000);
    let events_in_window = |kind| {
        events.iter().filter(move |event| event.kind == kind && cause_window.contains(&event.time))
    };

    let old_leader = previous_election.filter(|election| election.member_id != 0);
    let could_be_old_leader = |id| old_leader.is_none_or(|leader| leader.member_id == id);
    let find_on_old_leader =
        |kind| events_in_window(kind).find(|event| could_be_old_leader(event.member_id));

    // Prefer stalls that began before the election. A later one may be its consequence.
    let longest_stall = events_in_window(EventKind::Delay)
        .filter(|event| could_be_old_leader(event.member_id))
        .max_by_key(|event| (event.time <= events[index].time, event.stall_micros));
    if let Some(stall) = longest_stall {
        return ElectionCause::Unplanned(format!("after {}", stall.text));
    }
    if let Some(shutdown) = find_on_old_leader(EventKind::Stop) {
        return ElectionCause::Planned(format!("when {} was stopped", shutdown.member));
    }
    if let Some(fault) =
        find_on_old_leader(EventKind::Stall).or_else(|| find_on_old_leader(EventKind::Disk))
    {
        return ElectionCause::Unplanned(format!("after \"{}\" on {}", fault.text, fault.member));
    }
    if let Some(handover) = events_in_window(EventKind::Handover).next() {
        return ElectionCause::Planned(format!("when {} handed over", handover.member));
    }

    let peer_loss = events_in_window(EventKind::Peer)
        .find(|event| could_be_old_leader(event.subject) || could_be_old_leader(event.member_id));
    if let Some(startup) = events_in_window(EventKind::Start).next()
        && (previous_election.is_none() || peer_loss.is_none())
    {
        return ElectionCause::Planned(format!("when {} started", startup.member));
    }
    ElectionCause::Unplanned(match (peer_loss, old_leader) {
        (Some(peer_loss), Some(leader)) if peer_loss.subject == leader.member_id => {
            format!("after {} lost its connection to {}", peer_loss.member, leader.member)
        }
        (Some(peer_loss), _) => format!("after {} lost a peer", peer_loss.member),
        (None, _) => "for a reason that no member recorded".to_owned(),
    })
}

/// Lists the events, newest first.
pub fn report(cluster: &InspectedCluster) -> DiagnosticReport {
    let events = collect_events(cluster);
    let span_text = cluster.span.describe_event_span();
    let elections: Vec<_> =
        events.iter().filter(|event| event.kind == EventKind::Election).collect();
    // A member that is killed loses its latest events.
    let summary = match elections.last() {
        Some(last_election) => format!(
            "{} {span_text}. {} won the last one {}.",
            pluralize(elections.len() as u64, "recorded election", "recorded elections"),
            last_election.member,
            last_election.detail
        ),
        None => format!("No election was recorded {span_text}."),
    };

    let build_row = |event: &ReportedEvent| {
        vec![
            ReportCell::Time(event.time),
            event.member.as_str().into(),
            event.kind.name().into(),
            event.text.as_str().into(),
            event.detail.as_str().into(),
        ]
    };

    let report = DiagnosticReport::new(summary).with_rows(
        &["time", "member", "kind", "event", "detail"],
        events.iter().rev().map(build_row),
    );
    if cluster.members.iter().any(|member| member.is_mainstay) {
        return report.with_notes(cluster.missing_data_notes("events"));
    }
    cluster.no_data_report("events").unwrap_or(report)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a delay that was recorded in a period of three seconds.
    fn build_delay(kind: Delay, start_ms: i64, length_ms: u64) -> pb::Delay {
        pb::Delay {
            kind: kind.into(),
            start: start_ms,
            end: start_ms + 3000,
            micros: length_ms * 1000,
        }
    }

    /// Asserts that an election at second 20 is attributed to `expected_cause`.
    fn assert_election_cause(delays: &[pb::Delay], expected_cause: &str) {
        let mut member =
            InspectedMember { id: 0xa1, name: "m1".to_owned(), ..InspectedMember::default() };
        member.activity.delays = delays.to_vec();
        member.activity.events = vec![pb::Event {
            time: 20_000,
            kind: EventKind::Election.name().to_owned(),
            ..pb::Event::default()
        }];

        let events = collect_events(&InspectedCluster {
            members: vec![member],
            ..InspectedCluster::default()
        });

        let election = events
            .iter()
            .find(|event| event.kind == EventKind::Election)
            .expect("the election is listed");
        assert!(election.detail.ends_with(expected_cause), "{election:?}");
    }

    #[test]
    fn pause_during_wal_write_is_not_blamed_on_disk() {
        let slow_write = build_delay(Delay::Disk, 18_000, 2100);
        assert_election_cause(
            &[slow_write, build_delay(Delay::Paused, 18_000, 1100)],
            "a pause of m1",
        );

        // A pause of at most 1.5 s does not explain this write.
        assert_election_cause(
            &[slow_write, build_delay(Delay::Paused, 18_000, 500)],
            "the disk of m1",
        );
    }

    #[test]
    fn election_is_attributed_to_longest_earlier_stall() {
        let delays = [
            build_delay(Delay::Disk, 10_000, 600),
            build_delay(Delay::Paused, 18_000, 2000),
            build_delay(Delay::Apply, 21_000, 3000),
        ];
        assert_election_cause(&delays, "a pause of m1");
    }

    #[test]
    fn election_winner_and_cause_do_not_depend_on_event_text() {
        let build_event = |seconds: i64, kind: EventKind, subject| pb::Event {
            time: seconds * 1000,
            kind: kind.name().to_owned(),
            subject,
            text: format!("event at {seconds}"),
            ..pb::Event::default()
        };
        let mut members = [(0xa1, "old"), (0xb2, "new")].map(|(id, name)| InspectedMember {
            id,
            name: name.to_owned(),
            ..InspectedMember::default()
        });
        members[1].activity.events = vec![
            build_event(100, EventKind::Election, 0xa1),
            build_event(200, EventKind::Peer, 0xa1),
            build_event(201, EventKind::Election, 0xb2),
        ];

        let events = collect_events(&InspectedCluster {
            members: members.into(),
            ..InspectedCluster::default()
        });

        assert_eq!(events[0].member, "old");
        assert_eq!(events[2].member, "new");
        assert_eq!(events[2].detail, "after new lost its connection to old");
        assert!(!events[2].is_planned);
    }
}
