//! Tracks the memory that the process uses, and compares it with the limit.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};

/// Measures the memory of the process.
pub trait MemoryMeter: std::fmt::Debug + Send + Sync {
    /// Returns the bytes in use that the kernel cannot reclaim. Threads that serve clients call
    /// this, so it must take only microseconds.
    fn used_bytes(&self) -> usize;

    /// Returns freed memory to the kernel, which can take milliseconds. Threads that serve clients
    /// call this only under pressure.
    fn purge(&self);

    /// Does the slow part of measuring, such as a regular purge. Returns the current limit in bytes.
    fn refresh(&self) -> usize;
}

/// A level of memory use, in sixty-fourths of the limit. The memory above the highest level is
/// left for the member's own work and for the page cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Level {
    /// Large requests and responses wait.
    Pressure = 52,
    /// New connections wait, and only light clients get more memory.
    High = 56,
    /// Connections are closed. This comes before `Full`, so that it can help before light clients
    /// are affected.
    Critical = 58,
    /// Even light clients wait, until the closed connections have freed their memory.
    Full = 59,
}

/// The limit and the latest measurement, which all budgets of a member share.
#[derive(Debug)]
pub(super) struct Gauge {
    /// Without a meter, the allocations that are recorded here count as the measurement.
    meter: Option<Box<dyn MemoryMeter>>,
    limit: AtomicUsize,
    measured_bytes: AtomicUsize,
    /// Bytes allocated since the last measurement.
    unmeasured_bytes: AtomicUsize,
    /// Bytes that were granted but not allocated yet, which no measurement can see.
    promised_bytes: AtomicUsize,
}

impl Gauge {
    pub(super) fn new(limit: usize, meter: Option<Box<dyn MemoryMeter>>) -> Gauge {
        Gauge {
            measured_bytes: meter.as_ref().map_or(0, |meter| meter.used_bytes()).into(),
            meter,
            limit: limit.into(),
            unmeasured_bytes: AtomicUsize::default(),
            promised_bytes: AtomicUsize::default(),
        }
    }

    pub(super) fn has_meter(&self) -> bool {
        self.meter.is_some()
    }

    pub(super) fn limit(&self) -> usize {
        self.limit.load(Relaxed)
    }

    pub(super) fn level_bytes(&self, level: Level) -> usize {
        self.limit() / 64 * level as usize
    }

    /// Returns an amount that is too small to endanger the member: a sixty-fourth of the limit.
    pub(super) fn tolerance_bytes(&self) -> usize {
        self.limit() / 64
    }

    pub(super) fn measured_bytes(&self) -> usize {
        self.measured_bytes.load(SeqCst)
    }

    /// Returns the measured and the promised bytes.
    pub(super) fn committed_bytes(&self) -> usize {
        // A promise is measured before it is released, so this order never misses it.
        self.promised_bytes.load(SeqCst) + self.measured_bytes()
    }

    pub(super) fn free_bytes(&self, level: Level) -> usize {
        self.level_bytes(level).saturating_sub(self.committed_bytes())
    }

    pub(super) fn measure(&self) {
        let Some(meter) = &self.meter else { return };
        self.unmeasured_bytes.store(0, Relaxed);
        let mut used_bytes = meter.used_bytes();
        if used_bytes > self.level_bytes(Level::Pressure) {
            // Between two refreshes, freed memory can add up to all that is left. No client must
            // be refused or disconnected for it.
            meter.purge();
            used_bytes = meter.used_bytes();
        }
        self.measured_bytes.store(used_bytes, SeqCst);
    }

    pub(super) fn refresh(&self) {
        if let Some(meter) = &self.meter {
            self.limit.store(meter.refresh(), Relaxed);
        }
        self.measure();
    }

    pub(super) fn record_allocation(&self, bytes: usize) {
        if self.has_meter() {
            self.record_unmeasured(bytes);
        } else {
            self.measured_bytes.fetch_add(bytes, SeqCst);
        }
    }

    /// Measures again once enough has been allocated. This bounds the error of the measurement
    /// even if the thread that refreshes it does not get to run.
    pub(super) fn record_unmeasured(&self, bytes: usize) {
        if self.unmeasured_bytes.fetch_add(bytes, Relaxed) + bytes > self.tolerance_bytes() {
            self.measure();
        }
    }

    /// Has no effect with a meter, because the allocator may keep the memory for a while.
    pub(super) fn record_deallocation(&self, bytes: usize) {
        if !self.has_meter() {
            self.measured_bytes.fetch_sub(bytes, SeqCst);
        }
    }

    pub(super) fn add_promise(&self, bytes: usize) {
        self.promised_bytes.fetch_add(bytes, SeqCst);
    }

    pub(super) fn release_promise(&self, bytes: usize) {
        self.promised_bytes.fetch_sub(bytes, SeqCst);
    }
}
