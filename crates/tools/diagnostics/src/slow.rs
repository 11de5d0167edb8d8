//! Slow requests, and their causes.
//!
//! A member measures the stages of a request. The cause comes from the time that members have lost
//! at the same moment, so it needs clocks that agree within a second.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use mainstay_events::EventKind;
use mainstay_proto::mainstaypb::{self as pb, delay::Kind as Delay, stage::Kind as Stage};

use crate::report::{Cell, Report, plural, share};
use crate::{Member, State};

/// A read with a response of this size is slow by itself.
const LARGE_BYTES: u64 = 1 << 20;

/// Returns the word for a stage.
pub fn stage_name(stage: &pb::Stage) -> &'static str {
    match stage.kind() {
        Stage::Other => "other",
        Stage::Quorum => "quorum",
        Stage::Disk => "disk",
        Stage::Apply => "apply",
        Stage::Queue => "queue",
        Stage::Read => "read",
    }
}

/// Returns words for the time that a member has lost.
pub(crate) fn blame(kind: Delay, member: &Member) -> String {
    let name = &member.name;
    match kind {
        Delay::Disk => format!("the disk of {name}"),
        Delay::Apply => format!("slow entries on {name}"),
        Delay::Throttled => format!("the CPU limit of {name}"),
        Delay::CpuWait => format!("CPU contention on {name}"),
        Delay::Paused => format!("a pause of {name}"),
    }
}

fn end_of(slow: &pb::SlowRequest) -> i64 {
    slow.start.saturating_add((slow.micros / 1000) as i64)
}

/// Returns the first of `kinds` by which a member has lost at least half of a request's duration.
fn lost(member: &Member, slow: &pb::SlowRequest, kinds: &[Delay]) -> Option<String> {
    let meanwhile = || {
        member.activity.delays.iter().filter(|it| it.end >= slow.start && it.start <= end_of(slow))
    };
    let explains = |kind: &&Delay| {
        // Short waits for a processor add up on any busy machine, and delay no single request much.
        let counts = |it: &&pb::Delay| {
            it.kind() == **kind
                && (**kind != Delay::CpuWait || it.micros >= it.end.abs_diff(it.start) * 500)
        };
        meanwhile().filter(counts).map(|it| it.micros).sum::<u64>() >= slow.micros / 2
    };
    kinds.iter().find(explains).map(|kind| blame(*kind, member))
}

fn cause(state: &State, member: &Member, slow: &pb::SlowRequest) -> String {
    let is_large = |it: &pb::SlowRequest| it.response_bytes >= LARGE_BYTES;
    let large = |it: &pb::SlowRequest| format!("large lists of {}", it.client);
    let longest =
        slow.stages.iter().max_by_key(|it| it.micros).map_or(Stage::Other, pb::Stage::kind);
    if is_large(slow) && matches!(longest, Stage::Read | Stage::Queue) {
        return large(slow);
    }
    // A process that may not run is slow in every stage.
    let found = lost(member, slow, &[Delay::Throttled, Delay::Paused]).or_else(|| match longest {
        Stage::Disk => Some(blame(Delay::Disk, member)),
        Stage::Apply => Some(blame(Delay::Apply, member)),
        Stage::Quorum => Some(quorum_cause(state, member, slow)),
        Stage::Queue | Stage::Read | Stage::Other => {
            let mut meanwhile = member
                .activity
                .slow
                .iter()
                .filter(|it| end_of(it) >= slow.start && it.start <= end_of(slow));
            meanwhile
                .find(|it| is_large(it))
                .map(large)
                .or_else(|| lost(member, slow, &[Delay::CpuWait]))
        }
    });
    found.unwrap_or_else(|| format!("\"{}\" itself", slow.operation))
}

fn quorum_cause(state: &State, member: &Member, slow: &pb::SlowRequest) -> String {
    let mut others: Vec<&Member> =
        state.members.iter().filter(|it| it.id != member.id && !it.is_learner).collect();
    others.sort_by_key(|it| !it.leads());
    let is_election = |it: &pb::Event| {
        it.kind == EventKind::Election.name() && (slow.start..=end_of(slow)).contains(&it.time)
    };
    let kinds = [Delay::Throttled, Delay::Paused, Delay::Disk];
    let found = others.iter().find_map(|other| lost(other, slow, &kinds));
    let found = found.or_else(|| {
        member.activity.events.iter().any(is_election).then(|| "an election".to_owned())
    });
    let found = found.or_else(|| {
        others.iter().chain([&member]).find_map(|it| lost(it, slow, &[Delay::CpuWait]))
    });
    let or_silent = if others.iter().any(|it| !it.is_mainstay) {
        ", or a member that does not report its delays"
    } else {
        ""
    };
    found.unwrap_or_else(|| format!("the network of {}{or_silent}", member.name))
}

/// Lists the slow requests, the newest first.
pub fn report(state: &State) -> Report {
    let mut all: Vec<_> = state
        .members
        .iter()
        .flat_map(|member| {
            member.activity.slow.iter().map(move |it| (member, it, cause(state, member, it)))
        })
        .collect();
    all.sort_by_key(|(_, slow, _)| Reverse(slow.start));
    let mut by_cause = BTreeMap::<&str, u64>::new();
    all.iter().for_each(|(_, slow, cause)| *by_cause.entry(cause).or_default() += slow.micros);
    let when = state.span.event_words();
    let sentence = match by_cause.iter().max_by_key(|(_, micros)| **micros) {
        Some((cause, micros)) => {
            let part = Cell::Percent(share(*micros, by_cause.values().sum()));
            let slow = plural(all.len() as u64, "slow request", "slow requests");
            format!("{} of the time of {slow} {when} was caused by {cause}.", part.text())
        }
        None => format!("No request took 100 ms or more {when}."),
    };
    let row = |(member, it, cause): &(&Member, &pb::SlowRequest, String)| {
        vec![
            Cell::Time(it.start),
            Cell::Micros(it.micros),
            cause.as_str().into(),
            it.operation.as_str().into(),
            if it.operation.starts_with("list") || it.operation == "count" {
                Cell::Prefix(it.key.clone())
            } else {
                (!it.key.is_empty()).then(|| Cell::Key(it.key.clone())).into()
            },
            Cell::Stages(it.stages.clone()),
            Cell::Bytes(it.request_bytes.max(it.response_bytes)),
            member.name.as_str().into(),
            it.client.as_str().into(),
            it.error.as_str().into(),
            it.trace_id.as_str().into(),
        ]
    };
    let columns = &[
        "time",
        "took",
        "cause",
        "operation",
        "key",
        "stages",
        "size",
        "member",
        "client",
        "error",
        "trace",
    ];
    let report = || {
        Report::new(sentence)
            .with_rows(columns, all.iter().map(row))
            .with_notes(state.lacks("slow requests"))
    };
    state.without_answer("slow requests").unwrap_or_else(report)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cause_with(stage: Stage, response_bytes: u64, delays: [Option<(Delay, u64)>; 2]) -> String {
        let member = |id: u64| {
            let delay = |(kind, millis): (Delay, u64)| pb::Delay {
                kind: kind.into(),
                start: 1000,
                end: 2000,
                micros: millis * 1000,
            };
            let activity = pb::ActivityResponse {
                delays: delays[id as usize].map(delay).into_iter().collect(),
                ..Default::default()
            };
            Member { id, name: format!("m{id}"), activity, is_mainstay: true, ..Member::default() }
        };
        let state = State { members: (0..2).map(member).collect(), ..State::default() };
        let stages = vec![pb::Stage { kind: stage.into(), micros: 200_000 }];
        let slow = pb::SlowRequest {
            start: 1500,
            micros: 200_000,
            client: "app".into(),
            response_bytes,
            stages,
            ..Default::default()
        };
        cause(&state, &state.members[0], &slow)
    }

    #[test]
    fn the_longest_stage_and_the_delays_of_the_moment_name_the_cause() {
        assert_eq!(cause_with(Stage::Disk, 0, [None; 2]), "the disk of m0");
        assert_eq!(
            cause_with(Stage::Disk, 0, [Some((Delay::Throttled, 800)), None]),
            "the CPU limit of m0"
        );
        assert_eq!(
            cause_with(Stage::Quorum, 0, [None, Some((Delay::Disk, 300))]),
            "the disk of m1"
        );
        assert_eq!(
            cause_with(Stage::Quorum, 0, [Some((Delay::CpuWait, 300)), None]),
            "the network of m0"
        );
        assert_eq!(cause_with(Stage::Read, 9 << 20, [None; 2]), "large lists of app");
    }
}
