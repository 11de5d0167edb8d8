//! Statistics that show what a run without differences actually exercised.

use std::collections::BTreeMap;
use std::fmt;

use super::{DifferentialOp, OpOutcome, OpReply, WatchStreamItem};

/// Counters for the operations of one or more runs.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct DifferentialStats {
    replies_by_op: BTreeMap<&'static str, ReplyCounts>,
    known_differences: BTreeMap<&'static str, u64>,
    events: u64,
    canceled_watchers: u64,
}

#[derive(Clone, Debug, Default, PartialEq)]
struct ReplyCounts {
    successes: u64,
    errors_by_message: BTreeMap<String, u64>,
}

impl DifferentialStats {
    /// Counts an operation on which both members agreed.
    pub(crate) fn record_outcome(&mut self, op: &DifferentialOp, outcome: &OpOutcome) {
        let counts = self.replies_by_op.entry(op_label(op)).or_default();
        match &outcome.reply {
            OpReply::Failed { message, .. } => {
                // Strip digits, so that messages that differ only in a size are counted together.
                let message: String = message.chars().filter(|c| !c.is_ascii_digit()).collect();
                *counts.errors_by_message.entry(message).or_default() += 1;
            }
            _ => counts.successes += 1,
        }

        for item in outcome.deliveries.values().flatten() {
            match item {
                WatchStreamItem::Event(_) => self.events += 1,
                WatchStreamItem::Canceled(_) => self.canceled_watchers += 1,
                WatchStreamItem::Created(_) | WatchStreamItem::Violation(_) => {}
            }
        }
    }

    /// Counts a reply that matched only after the known difference `name` was normalized.
    pub(crate) fn record_known_difference(&mut self, name: &'static str) {
        *self.known_differences.entry(name).or_default() += 1;
    }

    /// Adds the counters of another run.
    pub fn add(&mut self, other: &DifferentialStats) {
        for (label, other_counts) in &other.replies_by_op {
            let counts = self.replies_by_op.entry(label).or_default();
            counts.successes += other_counts.successes;
            for (message, count) in &other_counts.errors_by_message {
                *counts.errors_by_message.entry(message.clone()).or_default() += count;
            }
        }

        for (name, count) in &other.known_differences {
            *self.known_differences.entry(name).or_default() += count;
        }
        self.events += other.events;
        self.canceled_watchers += other.canceled_watchers;
    }
}

impl fmt::Display for DifferentialStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (label, counts) in &self.replies_by_op {
            writeln!(f, "{label}: {} succeeded", counts.successes)?;
            for (message, count) in &counts.errors_by_message {
                writeln!(f, "    {count} {message}")?;
            }
        }

        writeln!(
            f,
            "events: {} delivered, {} watchers canceled",
            self.events, self.canceled_watchers
        )?;
        for (name, count) in &self.known_differences {
            writeln!(f, "known difference {name}: {count}")?;
        }
        Ok(())
    }
}

fn op_label(op: &DifferentialOp) -> &'static str {
    match op {
        DifferentialOp::Range(_) => "range",
        DifferentialOp::RangeStream(_) => "range stream",
        DifferentialOp::Put(_) => "put",
        DifferentialOp::Delete(_) => "delete",
        DifferentialOp::Txn(_) if op.is_read() => "read-only txn",
        DifferentialOp::Txn(_) => "txn",
        DifferentialOp::Compact(_) => "compact",
        DifferentialOp::Grant(_) => "grant",
        DifferentialOp::ShortLease(_) => "short lease",
        DifferentialOp::Revoke(_) => "revoke",
        DifferentialOp::TimeToLive(_) => "time to live",
        DifferentialOp::Leases => "leases",
        DifferentialOp::KeepAlive(_) => "keep alive",
        DifferentialOp::HashKv(_) => "hash",
        DifferentialOp::Members(_) => "members",
        DifferentialOp::Alarm(_) => "alarm",
        DifferentialOp::Watch(..) => "watch",
        DifferentialOp::CancelWatch(..) => "cancel a watcher",
        DifferentialOp::CloseStream(_) => "close a watch stream",
        DifferentialOp::WaitForWatchers => "wait for watchers",
    }
}
