//! Rows of a table: each has a load, a number of clients or a rate, and a closed or open loop.

use std::fmt;

use anyhow::{Context as _, anyhow};

use crate::measure::kube::API_SERVERS;
use crate::measure::loads::Kind;

/// One row of a table.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Row {
    pub(crate) kind: Kind,
    pub(crate) loop_: Loop,
}

/// Timing of the requests.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Loop {
    /// Each of this many clients sends a request when it has the last reply.
    Closed(usize),
    /// Requests start at this rate per second, independent of the replies.
    Open(f64),
}

/// Maximum number of requests in flight in an open loop. Further ones wait.
const OPEN_CLIENTS: usize = 256;
/// Puts per second beside reads of pages at an older revision.
pub(crate) const BACKGROUND_PUTS_PER_SECOND: f64 = 200.0;

/// Default rows of `bench cluster`.
pub(crate) const CLUSTER: &str = "idle,put@1,put@64,put@1000,put@1000/s,\
    range@1,range@64,range@1000,range-serializable@64,kube@1000/s";

/// Default rows of `bench proxy`.
pub(crate) const PROXY: &str = "put@1,put@64,range@1,range@64,range-serializable@64,\
    watch1000s100@50/s,watchkeys1000s10@500/s";

/// Default rows of `bench compare`.
pub(crate) const DEFAULT: &str = "put@1,put@64,put@1000,put@2000/s,\
    range@1,range@64,range@1000,range@2000/s,txn@1,txn@64,txn@1000,txn@2000/s,\
    page500@4,page1000@4,page500-pinned@4,count@4,keepalive@64,\
    watch1000s1@50/s,watch1000s100@50/s,watch1000s100@4,watchkeys10000s10@500/s,kube@1000/s";

impl Row {
    /// Parses `LOAD@CLIENTS`, `LOAD@RATE/s` or `idle`.
    pub(crate) fn parse(text: &str) -> anyhow::Result<Row> {
        if text.trim() == "idle" {
            return Ok(Row { kind: Kind::Idle, loop_: Loop::Closed(0) });
        }
        let wrong = || anyhow!("{text:?} is no row: LOAD@CLIENTS or LOAD@RATE/s is");
        let (name, how) = text.trim().split_once('@').ok_or_else(wrong)?;
        let kind = Kind::parse(name).with_context(|| format!("no load is named {name:?}"))?;
        let loop_ = match how.strip_suffix("/s") {
            Some(rate) => Loop::Open(rate.parse().map_err(|_| wrong())?),
            None => Loop::Closed(how.parse().map_err(|_| wrong())?),
        };
        match loop_ {
            Loop::Closed(0) => Err(wrong()),
            Loop::Open(rate) if !(0.01..=1e6).contains(&rate) => Err(wrong()),
            _ => Ok(Row { kind, loop_ }),
        }
    }

    /// Parses a list of rows.
    pub(crate) fn parse_list(text: &str) -> anyhow::Result<Vec<Row>> {
        text.split(',').map(Row::parse).collect()
    }

    /// Returns the maximum number of requests in flight.
    pub(crate) fn clients(self) -> usize {
        match self.loop_ {
            Loop::Closed(clients) => clients,
            Loop::Open(_) => OPEN_CLIENTS,
        }
    }

    /// Returns the number of connections that the clients share, as in the baseline: 9 for 64, 30
    /// for 1000. A watch row has the connections of its streams, and one for the puts.
    pub(crate) fn connections(self) -> usize {
        if let Kind::Watch(fanout) = self.kind {
            return fanout.connections() + 1;
        }
        match self.loop_ {
            Loop::Open(_) => 9,
            Loop::Closed(clients @ 0..=8) => clients,
            Loop::Closed(9..=100) => 9,
            Loop::Closed(_) => 30,
        }
    }

    /// Returns the number of connections, with those for the watches of the Kubernetes mix.
    pub(crate) fn all_connections(self) -> usize {
        self.connections() + if matches!(self.kind, Kind::Kube(_)) { API_SERVERS } else { 0 }
    }

    /// Returns whether the row is measured on the keys of `--keys`.
    pub(crate) fn needs_keys(self) -> bool {
        !matches!(self.kind, Kind::Kube(_) | Kind::Idle)
    }

    /// Returns the targets for CPU time and p99, as maximum ratios to etcd's. Pages and counts have
    /// targets at a million keys; see [`crate::scenarios::big`].
    pub(crate) fn targets(self) -> Option<[f64; 2]> {
        matches!(self.kind, Kind::Put | Kind::Range | Kind::Txn).then_some([0.5, 1.0])
    }
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.loop_ {
            Loop::Closed(0) => write!(f, "{}", self.kind),
            Loop::Closed(clients) => write!(f, "{} c{clients}", self.kind),
            Loop::Open(rate) => write!(f, "{} open {rate}/s", self.kind),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_default_row_is_one() {
        let rows = Row::parse_list(DEFAULT).expect("good rows");
        assert_eq!(rows.len(), DEFAULT.split(',').count());
        let connections = |text| Row::parse(text).expect("a row").connections();
        assert_eq!(
            ["put@1", "put@64", "put@1000", "put@9/s", "watch9s3@1", "watch99s99@1"]
                .map(connections),
            [1, 9, 30, 9, 4, 11],
        );
        assert!(rows.iter().all(|row| row.connections() >= 1));
    }

    #[test]
    fn reads_closed_and_open() {
        let row = Row::parse("put@64").expect("a row");
        assert_eq!((row.kind, row.loop_), (Kind::Put, Loop::Closed(64)));
        assert_eq!(row.to_string(), "put c64");
        let row = Row::parse("watch1000s100@50/s").expect("a row");
        assert_eq!(row.loop_, Loop::Open(50.0));
        assert_eq!(row.to_string(), "watch1000s100 open 50/s");
        let rows = Row::parse_list("idle,kube@1000/s,kube50@2").expect("rows");
        let names: Vec<String> = rows.iter().map(Row::to_string).collect();
        assert_eq!(names, ["idle", "kube open 1000/s", "kube50 c2"]);
    }

    #[test]
    fn refuses_the_rest() {
        for text in [
            "put",
            "put@",
            "put@0",
            "put@x",
            "put@0/s",
            "put@-1/s",
            "pet@1",
            "watch0s1@1",
            "kube9@1",
            "idle@1",
        ] {
            assert!(Row::parse(text).is_err(), "{text}");
        }
    }
}
