//! Reports about the watchers and leases that clients hold.

use mainstay_proto::mainstaypb as pb;

use crate::State;
use crate::report::{Cell, Report, count, plural};
use crate::traffic::{Traffic, client_of, sums};

/// Lists the watchers that [`State::watchers`] has counted.
// RENAME watches=watches_report
pub fn watches(state: &State, groups: &[(String, pb::WatcherGroup)]) -> Report {
    let count_watchers_from_metrics = || {
        state
            .members
            .iter()
            .filter_map(|member| member.metrics.get("etcd_debugging_mvcc_watcher_total"))
            .sum::<f64>() as u64
    };
    let total_watchers: u64 = groups.iter().map(|(_, group)| group.watchers).sum();

    let summary = match groups.first() {
        _ if state.snapshot.is_some() => String::new(),
        Some((_, group)) if group.blocked > 0 => format!(
            "{} is not reading events and is {} behind.",
            group.client,
            plural(group.lag.unsigned_abs(), "revision", "revisions")
        ),
        Some((_, group)) => format!(
            "{} has {} of {}, on {}.",
            group.client,
            count(group.watchers),
            plural(total_watchers, "watcher", "watchers"),
            Cell::Prefix(group.prefix.clone()).text()
        ),
        None => format!(
            "The members have {}.",
            plural(count_watchers_from_metrics(), "watcher", "watchers")
        ),
    };

    let build_row = |(member, group): &(String, pb::WatcherGroup)| {
        let status = match group {
            pb::WatcherGroup { blocked: 1.., .. } => format!("{} blocked", count(group.blocked)),
            pb::WatcherGroup { lagging: 1.., .. } => {
                format!("{} catching up", count(group.lagging))
            }
            _ => "live".to_owned(),
        };
        let prefix = Cell::Prefix(group.prefix.clone());
        let lag = Cell::Count(group.lag.unsigned_abs());
        vec![
            group.client.as_str().into(),
            prefix,
            Cell::Count(group.watchers),
            lag,
            status.into(),
            member.as_str().into(),
        ]
    };

    let columns = &["client", "prefix", "watchers", "lag", "state", "member"];
    Report::new(summary)
        .with_rows(columns, groups.iter().map(build_row))
        .with_notes(state.lacks("watchers"))
}

/// Returns the number of leases without a key.
// RENAME empty_leases=count_empty_leases
pub(crate) fn empty_leases(leases: &pb::LeaseGroupsResponse) -> u64 {
    leases.groups.iter().filter(|group| group.keys == 0).map(|group| group.leases).sum()
}

/// Returns a sentence about the client that has granted the most leases.
// RENAME top_granter=describe_top_lease_granter
pub(crate) fn top_granter(state: &State) -> Option<String> {
    let traffic = Traffic::since(state, 0);
    let grants_by_client =
        sums(traffic.groups.iter().filter(|row| row.operation == "lease grant"), |row| &row.client);
    grants_by_client.first().map(|sum| {
        format!(
            "{} has granted the most leases recently: {}.",
            client_of(sum.top),
            count(sum.counts.requests)
        )
    })
}

/// Lists the leases by TTL and prefix.
// RENAME leases=leases_report
pub fn leases(state: &State, leases: &pb::LeaseGroupsResponse) -> Report {
    let summary = match (empty_leases(leases), leases.leases) {
        (_, 0) => "There are no leases.".to_owned(),
        (0, total_count) => {
            format!(
                "{}, and none is without keys.",
                plural(total_count, "lease exists", "leases exist")
            )
        }
        (empty_count, total_count) => format!(
            "{} of {} {} no keys.",
            count(empty_count),
            plural(total_count, "lease", "leases"),
            if empty_count == 1 { "has" } else { "have" }
        ),
    };

    let build_row = |group: &pb::LeaseGroup| {
        let prefix =
            if group.keys == 0 { "(no keys)".into() } else { Cell::Prefix(group.prefix.clone()) };
        let ttl = (group.ttl > 0)
            .then(|| Cell::Micros(group.ttl.unsigned_abs().saturating_mul(1_000_000)));
        vec![prefix, ttl.into(), Cell::Count(group.leases), Cell::Count(group.keys)]
    };

    Report::new(summary)
        .with_rows(&["prefix", "ttl", "leases", "keys"], leases.groups.iter().map(build_row))
        .with_notes(top_granter(state))
}
