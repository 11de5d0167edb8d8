//! Which prefixes, keys and clients make the load.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use mainstay_insight::{add_counts, percentile, weight};
use mainstay_proto::mainstaypb as pb;

use crate::report::{Cell, Report, duration, share, time};
use crate::state::seconds_of;
use crate::{State, all_requests};

/// The requests of all members.
pub(crate) struct Traffic {
    pub(crate) groups: Vec<pb::TrafficRow>,
    pub(crate) keys: Vec<pb::TrafficRow>,
    total: pb::Counts,
    pub(crate) seconds: f64,
    end: i64,
}

/// Rows that have something in common.
pub(crate) struct Sum<'a> {
    pub(crate) counts: pb::Counts,
    /// The heaviest of the rows.
    pub(crate) top: &'a pb::TrafficRow,
}

fn weight_of(counts: &pb::Counts) -> u64 {
    weight(counts.requests, counts.request_bytes.saturating_add(counts.response_bytes))
}

/// Adds up the rows for which `name` is the same. The heaviest sum comes first.
pub(crate) fn sums<'a, N: Ord>(
    rows: impl IntoIterator<Item = &'a pb::TrafficRow>,
    name: impl Fn(&'a pb::TrafficRow) -> N,
) -> Vec<Sum<'a>> {
    let mut sums = BTreeMap::new();
    for row in rows {
        let sum = sums
            .entry(name(row))
            .or_insert_with(|| Sum { counts: pb::Counts::default(), top: row });
        add_counts(&mut sum.counts, row.counts.as_ref());
        sum.top = std::cmp::max_by_key(row, sum.top, |it| it.counts.as_ref().map(weight_of));
    }
    let mut sums = Vec::from_iter(sums.into_values());
    sums.sort_by_key(|sum| Reverse(weight_of(&sum.counts)));
    sums
}

pub(crate) fn client_of(row: &pb::TrafficRow) -> &str {
    if row.client.is_empty() { "(several)" } else { &row.client }
}

impl Traffic {
    /// Takes the periods that end at `from` or later.
    pub(crate) fn since(state: &State, from: i64) -> Traffic {
        let mut all = Traffic {
            groups: Vec::new(),
            keys: Vec::new(),
            total: pb::Counts::default(),
            seconds: 1.0,
            end: 0,
        };
        for period in state.members.iter().filter(|it| it.is_mainstay).map(|it| it.since(from)) {
            add_counts(&mut all.total, Some(&all_requests(&period)));
            (all.seconds, all.end) =
                (all.seconds.max(seconds_of(&period)), all.end.max(period.end));
            all.groups.extend(period.groups);
            all.keys.extend(period.keys);
        }
        all
    }

    /// Returns the cells from `requests/s` to `errors`.
    fn cells(&self, counts: &pb::Counts) -> Vec<Cell> {
        let bytes = |bytes: u64| Cell::Bytes((bytes as f64 / self.seconds) as u64);
        let part =
            |part: u64| (part > 0).then(|| Cell::Percent(share(part, counts.requests))).into();
        let p99 = percentile(&counts.latency, 0.99).map(Cell::Micros).into();
        let rate = Cell::Rate(counts.requests as f64 / self.seconds);
        vec![
            rate,
            bytes(counts.request_bytes),
            bytes(counts.response_bytes),
            p99,
            part(counts.conflicts),
            part(counts.errors),
        ]
    }

    fn report(&self, state: &State, heaviest: Option<(String, &pb::Counts)>) -> Report {
        let length = duration((self.seconds * 1e6) as u64);
        let when = if state.span.until == 0 {
            format!("the last {length}")
        } else {
            format!("the {length} before {}", time(self.end))
        };
        let rate = Cell::Rate(self.total.requests as f64 / self.seconds).text();
        let sentence = match heaviest {
            Some((name, counts)) => {
                let part =
                    Cell::Percent(share(weight_of(counts), weight_of(&self.total)).min(1.0)).text();
                format!(
                    "{name} accounted for {part} of the load in {when}, out of {rate} requests \
                 per second."
                )
            }
            None if self.total.requests > 0 => format!("No single key stood out in {when}."),
            None => format!("No requests were recorded in {when}."),
        };
        state
            .without_answer("requests")
            .unwrap_or_else(|| Report::new(sentence).with_notes(state.lacks("requests")))
    }
}

/// Lists each operation on each group of keys.
pub fn prefixes(state: &State) -> Report {
    let traffic = Traffic::since(state, 0);
    let sums = sums(&traffic.groups, |row| (&row.name, &row.operation));
    let row = |Sum { counts, top }: &Sum<'_>| {
        [
            vec![Cell::Prefix(top.name.clone()), top.operation.as_str().into()],
            traffic.cells(counts),
            vec![client_of(top).into()],
        ]
        .concat()
    };
    let name = |top: &pb::TrafficRow| {
        format!("\"{}\" on {}", top.operation, Cell::Prefix(top.name.clone()).text())
    };
    let columns = &[
        "prefix",
        "operation",
        "requests/s",
        "in/s",
        "out/s",
        "p99",
        "conflicts",
        "errors",
        "top client",
    ];
    traffic
        .report(state, sums.first().map(|it| (name(it.top), &it.counts)))
        .with_rows(columns, sums.iter().map(row))
}

/// Lists the busiest single keys.
pub fn keys(state: &State) -> Report {
    let traffic = Traffic::since(state, 0);
    let sums = sums(&traffic.keys, |row| (&row.name, &row.operation));
    let row = |Sum { counts, top }: &Sum<'_>| {
        [vec![Cell::Key(top.name.clone()), top.operation.as_str().into()], traffic.cells(counts)]
            .concat()
    };
    let columns =
        &["key", "operation", "requests/s", "in/s", "out/s", "p99", "conflicts", "errors"];
    let heaviest = sums.first().map(|it| (Cell::Key(it.top.name.clone()).text(), &it.counts));
    traffic.report(state, heaviest).with_rows(columns, sums.iter().map(row))
}

/// Lists what each client does.
pub fn clients(state: &State) -> Report {
    let traffic = Traffic::since(state, 0);
    let by_client =
        sums(traffic.groups.iter().filter(|row| !row.client.is_empty()), |row| &row.client);
    let sums = sums(&traffic.groups, |row| (&row.client, &row.operation, &row.name));
    let row = |Sum { counts, top }: &Sum<'_>| {
        [
            vec![
                client_of(top).into(),
                top.operation.as_str().into(),
                Cell::Prefix(top.name.clone()),
            ],
            traffic.cells(counts),
        ]
        .concat()
    };
    let columns = &[
        "client",
        "operation",
        "prefix",
        "requests/s",
        "in/s",
        "out/s",
        "p99",
        "conflicts",
        "errors",
    ];
    traffic
        .report(state, by_client.first().map(|it| (it.top.client.clone(), &it.counts)))
        .with_rows(columns, sums.iter().map(row))
}

/// Returns the busiest groups, each with its requests per second in `steps` equal parts of the time
/// from `start` to `end`.
pub fn heat(state: &State, (start, end): (i64, i64), steps: usize) -> Vec<(Bytes, Vec<f64>)> {
    let mut rates = BTreeMap::<&Bytes, Vec<f64>>::new();
    let step = (end - start).max(1) as f64 / steps as f64;
    for period in state.members.iter().flat_map(|it| &it.activity.periods) {
        let from = period.start.saturating_sub(start) as f64 / step;
        let to = period.end.saturating_sub(start) as f64 / step;
        for row in &period.groups {
            let rate = row.counts.as_ref().map_or(0, |it| it.requests) as f64 * 1000.0
                / ((to - from) * step).max(1.0);
            let cells = rates.entry(&row.name).or_insert_with(|| vec![0.0; steps]);
            for (at, cell) in
                cells.iter_mut().enumerate().take(to.ceil() as usize).skip(from as usize)
            {
                *cell += rate * (to.min(at as f64 + 1.0) - from.max(at as f64));
            }
        }
    }
    let mut rates: Vec<_> = rates.into_iter().map(|(name, cells)| (name.clone(), cells)).collect();
    rates.sort_by_key(|(_, cells)| Reverse(cells.iter().sum::<f64>() as u64));
    rates
}
