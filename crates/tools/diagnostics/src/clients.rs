//! What clients hold: watchers and leases.

use mainstay_proto::mainstaypb as pb;

use crate::State;
use crate::report::{Cell, Report, count, plural};
use crate::traffic::{Traffic, client_of, sums};

/// Lists the watchers that [`State::watchers`] has counted.
pub fn watches(state: &State, groups: &[(String, pb::WatcherGroup)]) -> Report {
    let of_metrics = || {
        state
            .members
            .iter()
            .filter_map(|it| it.metrics.get("etcd_debugging_mvcc_watcher_total"))
            .sum::<f64>() as u64
    };
    let total: u64 = groups.iter().map(|(_, it)| it.watchers).sum();
    let sentence = match groups.first() {
        _ if state.snapshot.is_some() => String::new(),
        Some((_, it)) if it.blocked > 0 => format!(
            "{} is not reading events and is {} behind.",
            it.client,
            plural(it.lag.unsigned_abs(), "revision", "revisions")
        ),
        Some((_, it)) => format!(
            "{} has {} of {}, on {}.",
            it.client,
            count(it.watchers),
            plural(total, "watcher", "watchers"),
            Cell::Prefix(it.prefix.clone()).text()
        ),
        None => format!("The members have {}.", plural(of_metrics(), "watcher", "watchers")),
    };
    let row = |(member, it): &(String, pb::WatcherGroup)| {
        let state = match it {
            pb::WatcherGroup { blocked: 1.., .. } => format!("{} blocked", count(it.blocked)),
            pb::WatcherGroup { lagging: 1.., .. } => format!("{} catching up", count(it.lagging)),
            _ => "live".to_owned(),
        };
        let prefix = Cell::Prefix(it.prefix.clone());
        let lag = Cell::Count(it.lag.unsigned_abs());
        vec![
            it.client.as_str().into(),
            prefix,
            Cell::Count(it.watchers),
            lag,
            state.into(),
            member.as_str().into(),
        ]
    };
    let columns = &["client", "prefix", "watchers", "lag", "state", "member"];
    Report::new(sentence)
        .with_rows(columns, groups.iter().map(row))
        .with_notes(state.lacks("watchers"))
}

/// Returns the number of leases without a key.
pub(crate) fn empty_leases(leases: &pb::LeaseGroupsResponse) -> u64 {
    leases.groups.iter().filter(|group| group.keys == 0).map(|group| group.leases).sum()
}

/// Returns a sentence about the client that has granted the most leases.
pub(crate) fn top_granter(state: &State) -> Option<String> {
    let traffic = Traffic::since(state, 0);
    let grants =
        sums(traffic.groups.iter().filter(|row| row.operation == "lease grant"), |row| &row.client);
    grants.first().map(|it| {
        format!(
            "{} has granted the most leases recently: {}.",
            client_of(it.top),
            count(it.counts.requests)
        )
    })
}

/// Lists the leases by TTL and prefix.
pub fn leases(state: &State, leases: &pb::LeaseGroupsResponse) -> Report {
    let sentence = match (empty_leases(leases), leases.leases) {
        (_, 0) => "There are no leases.".to_owned(),
        (0, all) => {
            format!("{}, and none is without keys.", plural(all, "lease exists", "leases exist"))
        }
        (empty, all) => format!(
            "{} of {} {} no keys.",
            count(empty),
            plural(all, "lease", "leases"),
            if empty == 1 { "has" } else { "have" }
        ),
    };
    let row = |it: &pb::LeaseGroup| {
        let prefix =
            if it.keys == 0 { "(no keys)".into() } else { Cell::Prefix(it.prefix.clone()) };
        let ttl =
            (it.ttl > 0).then(|| Cell::Micros(it.ttl.unsigned_abs().saturating_mul(1_000_000)));
        vec![prefix, ttl.into(), Cell::Count(it.leases), Cell::Count(it.keys)]
    };
    Report::new(sentence)
        .with_rows(&["prefix", "ttl", "leases", "keys"], leases.groups.iter().map(row))
        .with_notes(top_granter(state))
}
