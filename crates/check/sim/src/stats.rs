//! Statistics of a run, which show whether its faults really happened.

use std::collections::BTreeMap;
use std::fmt;

/// Named counters that record what happened in one or more simulation runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SimStats {
    counts: BTreeMap<&'static str, u64>,
    /// Total number of events handled, messages sent and entries applied.
    pub events: u64,
    /// Simulated time in microseconds.
    pub simulated_micros: u64,
}

impl SimStats {
    /// Adds one to the named counter.
    pub fn increment(&mut self, name: &'static str) {
        self.add(name, 1);
    }

    /// Adds `amount` to the named counter, creating it if necessary.
    pub fn add(&mut self, name: &'static str, amount: u64) {
        *self.counts.entry(name).or_default() += amount;
    }

    /// Returns the value of the named counter, or 0 if it does not exist.
    pub fn get(&self, name: &str) -> u64 {
        self.counts.get(name).copied().unwrap_or_default()
    }

    /// Returns the sum of all counters whose names begin with `prefix`.
    pub fn sum_with_prefix(&self, prefix: &str) -> u64 {
        let matching_counters = self.counts.iter().filter(|(name, _)| name.starts_with(prefix));
        matching_counters.map(|(_, amount)| amount).sum()
    }

    /// Adds the counters of another run.
    pub fn merge(&mut self, other: &SimStats) {
        for (name, amount) in &other.counts {
            self.add(name, *amount);
        }
        self.events += other.events;
        self.simulated_micros += other.simulated_micros;
    }
}

impl fmt::Display for SimStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "simulated minutes: {}", self.simulated_micros / 60_000_000)?;
        writeln!(f, "events: {}", self.events)?;
        for (name, amount) in &self.counts {
            writeln!(f, "{name}: {amount}")?;
        }
        Ok(())
    }
}
