//! Slow requests, and their causes.
//!
//! A member measures how long a request spends in each stage. The cause is inferred from the
//! delays that members recorded at the same time, so their clocks must agree to within a second.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use mainstay_events::EventKind;
use mainstay_proto::mainstaypb::{self as pb, delay::Kind as Delay, stage::Kind as Stage};

use crate::report::{DiagnosticReport, ReportCell, fraction_of, pluralize};
use crate::{InspectedCluster, InspectedMember};

/// A response of at least this size is enough to explain why a read was slow.
const LARGE_RESPONSE_BYTES: u64 = 1 << 20;

/// Returns the display name of a request stage.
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

/// Describes the cause of a member's delay, such as `the disk of m1`.
pub(crate) fn describe_delay(kind: Delay, member: &InspectedMember) -> String {
    let name = &member.name;
    match kind {
        Delay::Disk => format!("the disk of {name}"),
        Delay::Apply => format!("slow entries on {name}"),
        Delay::Throttled => format!("the CPU limit of {name}"),
        Delay::CpuWait => format!("CPU contention on {name}"),
        Delay::Paused => format!("a pause of {name}"),
    }
}

fn end_time_ms(request: &pb::SlowRequest) -> i64 {
    request.start.saturating_add((request.micros / 1000) as i64)
}

/// Describes the first of `kinds` whose delays on `member` add up to at least half of the
/// request's duration.
fn find_dominant_delay(
    member: &InspectedMember,
    request: &pb::SlowRequest,
    kinds: &[Delay],
) -> Option<String> {
    let overlapping_delays = || {
        member
            .activity
            .delays
            .iter()
            .filter(|delay| delay.end >= request.start && delay.start <= end_time_ms(request))
    };
    let is_dominant = |kind: &&Delay| {
        // Short CPU waits add up on any busy machine without delaying a single request much,
        // so they count only if they take up at least half of their interval.
        let is_relevant = |delay: &&pb::Delay| {
            delay.kind() == **kind
                && (**kind != Delay::CpuWait
                    || delay.micros >= delay.end.abs_diff(delay.start) * 500)
        };
        overlapping_delays().filter(is_relevant).map(|delay| delay.micros).sum::<u64>()
            >= request.micros / 2
    };
    kinds.iter().find(is_dominant).map(|kind| describe_delay(*kind, member))
}

/// Describes the most likely reason why `request` was slow on `member`.
fn explain_slow_request(
    cluster: &InspectedCluster,
    member: &InspectedMember,
    request: &pb::SlowRequest,
) -> String {
    let is_large = |request: &pb::SlowRequest| request.response_bytes >= LARGE_RESPONSE_BYTES;
    let describe_large_list =
        |request: &pb::SlowRequest| format!("large lists of {}", request.client);
    let longest_stage = request
        .stages
        .iter()
        .max_by_key(|stage| stage.micros)
        .map_or(Stage::Other, pb::Stage::kind);
    if is_large(request) && matches!(longest_stage, Stage::Read | Stage::Queue) {
        return describe_large_list(request);
    }

    // A throttled or paused process is slow in every stage, so check for that first.
    let cause =
        find_dominant_delay(member, request, &[Delay::Throttled, Delay::Paused]).or_else(|| {
            match longest_stage {
                Stage::Disk => Some(describe_delay(Delay::Disk, member)),
                Stage::Apply => Some(describe_delay(Delay::Apply, member)),
                Stage::Quorum => Some(explain_quorum_wait(cluster, member, request)),
                Stage::Queue | Stage::Read | Stage::Other => {
                    let mut concurrent_requests =
                        member.activity.slow.iter().filter(|other_request| {
                            end_time_ms(other_request) >= request.start
                                && other_request.start <= end_time_ms(request)
                        });
                    concurrent_requests
                        .find(|other_request| is_large(other_request))
                        .map(describe_large_list)
                        .or_else(|| find_dominant_delay(member, request, &[Delay::CpuWait]))
                }
            }
        });
    cause.unwrap_or_else(|| match longest_stage {
        Stage::Read => format!("\"{}\" itself", request.operation),
        Stage::Queue => format!("a wait for memory or a thread on {}", member.name),
        _ => format!("something that {} did not record", member.name),
    })
}

/// Returns whether there is evidence that `peer` was down while `member` served `request`.
fn was_down(peer: &InspectedMember, member: &InspectedMember, request: &pb::SlowRequest) -> bool {
    if peer.status.is_none() {
        return !request.error.is_empty();
    }

    let is_loss = |event: &&pb::Event| {
        event.kind == EventKind::Peer.name()
            && event.subject == peer.id
            && event.time <= end_time_ms(request)
    };
    let Some(loss) = member.activity.events.iter().rfind(is_loss) else { return false };
    let is_return =
        |event: &&pb::Event| event.kind == EventKind::Start.name() && event.time > loss.time;
    peer.activity.events.iter().find(is_return).is_some_and(|start| start.time > request.start)
}

/// Describes the lack of a quorum, if too many of the voting `peers` were down.
fn find_missing_quorum(
    peers: &[&InspectedMember],
    member: &InspectedMember,
    request: &pb::SlowRequest,
) -> Option<String> {
    let down_peers = peers.iter().filter(|peer| was_down(peer, member, request));
    let mut names = Vec::from_iter(down_peers.map(|peer| peer.name.as_str()));
    names.sort_unstable();

    let voter_count = peers.len() + usize::from(!member.is_learner);
    let has_quorum = voter_count - names.len() > voter_count / 2;
    (!has_quorum).then(|| format!("a missing quorum (no response from {})", names.join(", ")))
}

/// Describes why `request` waited for a quorum.
fn explain_quorum_wait(
    cluster: &InspectedCluster,
    member: &InspectedMember,
    request: &pb::SlowRequest,
) -> String {
    let mut peers: Vec<&InspectedMember> =
        cluster.members.iter().filter(|peer| peer.id != member.id && !peer.is_learner).collect();
    // Check the leader first.
    peers.sort_by_key(|peer| !peer.is_leader());

    let is_election = |event: &pb::Event| {
        event.kind == EventKind::Election.name()
            && (request.start..=end_time_ms(request)).contains(&event.time)
    };
    let delay_kinds = [Delay::Throttled, Delay::Paused, Delay::Disk];
    let cause = find_missing_quorum(&peers, member, request)
        .or_else(|| peers.iter().find_map(|peer| find_dominant_delay(peer, request, &delay_kinds)))
        .or_else(|| {
            member.activity.events.iter().any(is_election).then(|| "an election".to_owned())
        })
        .or_else(|| {
            peers
                .iter()
                .chain([&member])
                .find_map(|candidate| find_dominant_delay(candidate, request, &[Delay::CpuWait]))
        });

    let caveat = if peers.iter().any(|peer| !peer.is_mainstay) {
        "not all of which report their delays"
    } else {
        "which recorded no delay (check the network)"
    };
    cause.unwrap_or_else(|| format!("a wait of {} for its peers, {caveat}", member.name))
}

/// Lists the slow requests, newest first.
pub fn report(cluster: &InspectedCluster) -> DiagnosticReport {
    let mut slow_requests: Vec<_> = cluster
        .members
        .iter()
        .flat_map(|member| {
            member.activity.slow.iter().map(move |request| {
                (member, request, explain_slow_request(cluster, member, request))
            })
        })
        .collect();
    slow_requests.sort_by_key(|(_, request, _)| Reverse(request.start));

    let mut micros_by_cause = BTreeMap::<&str, u64>::new();
    for (_, request, cause) in &slow_requests {
        *micros_by_cause.entry(cause).or_default() += request.micros;
    }
    let span_text = cluster.span.describe_event_span();
    let summary = match micros_by_cause.iter().max_by_key(|(_, micros)| **micros) {
        Some((cause, micros)) => {
            let percent = ReportCell::Percent(fraction_of(*micros, micros_by_cause.values().sum()));
            let count_text = pluralize(
                slow_requests.len() as u64,
                "recorded slow request",
                "recorded slow requests",
            );
            format!(
                "{} of the time of {count_text} {span_text} was caused by {cause}.",
                percent.to_text()
            )
        }
        None => format!("No request took 100 ms or more {span_text}."),
    };

    let build_row = |(member, request, cause): &(&InspectedMember, &pb::SlowRequest, String)| {
        vec![
            ReportCell::Time(request.start),
            ReportCell::Micros(request.micros),
            cause.as_str().into(),
            request.operation.as_str().into(),
            if request.operation.starts_with("list") || request.operation == "count" {
                ReportCell::Prefix(request.key.clone())
            } else {
                (!request.key.is_empty())
                    .then(|| ReportCell::recorded_key(request.key.clone()))
                    .into()
            },
            ReportCell::Stages(request.stages.clone()),
            ReportCell::Bytes(request.request_bytes.max(request.response_bytes)),
            member.name.as_str().into(),
            request.client.as_str().into(),
            request.error.as_str().into(),
            request.trace_id.as_str().into(),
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

    let build_report = || {
        DiagnosticReport::new(summary)
            .with_rows(columns, slow_requests.iter().map(build_row))
            .with_notes(cluster.missing_data_notes("slow requests"))
    };
    cluster.no_data_report("slow requests").unwrap_or_else(build_report)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Explains a request on member `m0` that spent 200 ms in `stage`. The delays of `m0` and of
    /// its peer `m1` at that time are each given as a kind and a duration in milliseconds.
    fn explain_simulated_request(
        stage: Stage,
        response_bytes: u64,
        local_delay: Option<(Delay, u64)>,
        peer_delay: Option<(Delay, u64)>,
    ) -> String {
        let delays = [local_delay, peer_delay];
        let build_member = |id: u64| {
            let build_delay = |(kind, millis): (Delay, u64)| pb::Delay {
                kind: kind.into(),
                start: 1000,
                end: 2000,
                micros: millis * 1000,
            };
            let activity = pb::ActivityResponse {
                delays: delays[id as usize].map(build_delay).into_iter().collect(),
                ..Default::default()
            };
            InspectedMember {
                id,
                name: format!("m{id}"),
                activity,
                is_mainstay: true,
                ..InspectedMember::default()
            }
        };
        let cluster = InspectedCluster {
            members: (0..2).map(build_member).collect(),
            ..InspectedCluster::default()
        };

        let stages = vec![pb::Stage { kind: stage.into(), micros: 200_000 }];
        let request = pb::SlowRequest {
            start: 1500,
            micros: 200_000,
            client: "app".into(),
            response_bytes,
            stages,
            ..Default::default()
        };
        explain_slow_request(&cluster, &cluster.members[0], &request)
    }

    #[test]
    fn wait_for_quorum_is_attributed_to_peers_that_were_down() {
        let build_event = |time, kind: EventKind, subject| pb::Event {
            time,
            kind: kind.name().to_owned(),
            subject,
            ..Default::default()
        };
        let mut members = Vec::from_iter((0..3).map(|id| InspectedMember {
            id,
            name: format!("m{id}"),
            ..InspectedMember::default()
        }));
        // m1 is still down, and m2 has returned.
        members[0].activity.events = vec![build_event(1000, EventKind::Peer, 2)];
        members[2].activity.events = vec![build_event(9000, EventKind::Start, 0)];
        members[2].status = Some(Default::default());
        let cluster = InspectedCluster { members, ..InspectedCluster::default() };

        let explain = |start| {
            let error = "Canceled".to_owned();
            let request = pb::SlowRequest { start, micros: 200_000, error, ..Default::default() };
            explain_quorum_wait(&cluster, &cluster.members[0], &request)
        };
        assert_eq!(explain(5000), "a missing quorum (no response from m1, m2)");
        for start in [0, 10_000] {
            assert!(explain(start).starts_with("a wait of m0"), "{}", explain(start));
        }
    }

    #[test]
    fn slow_request_cause_depends_on_longest_stage_and_concurrent_delays() {
        assert_eq!(explain_simulated_request(Stage::Disk, 0, None, None), "the disk of m0");
        assert_eq!(
            explain_simulated_request(Stage::Disk, 0, Some((Delay::Throttled, 800)), None),
            "the CPU limit of m0"
        );
        assert_eq!(
            explain_simulated_request(Stage::Quorum, 0, None, Some((Delay::Disk, 300))),
            "the disk of m1"
        );
        assert_eq!(
            explain_simulated_request(Stage::Quorum, 0, Some((Delay::CpuWait, 300)), None),
            "a wait of m0 for its peers, which recorded no delay (check the network)"
        );
        assert_eq!(
            explain_simulated_request(Stage::Read, 9 << 20, None, None),
            "large lists of app"
        );
    }
}
