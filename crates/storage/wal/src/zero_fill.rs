//! Decides when to write zeros ahead of the records, so that a sync takes one operation of the disk.
//!
//! The first write to a preallocated block also changes the file's metadata, and its sync waits for
//! the file system's journal: three operations instead of one. Filling many blocks with zeros pays
//! that price once for all of them, but writes everything twice.
//!
//! The zeros stay up to [`LEAD_BYTES_MAX`] ahead. A fast disk renews them in small steps, so they
//! are there when it turns slow. A slow disk uses them up, and then writes large steps. Its bandwidth
//! is unknown, so a step grows only after the previous one has proved cheap.

use std::ops::Range;
use std::time::Duration;

/// How far the zeros extend beyond the records, unless a quarter of a segment is less.
const LEAD_BYTES_MAX: u64 = 8 << 20;
/// The smallest step.
const STEP_BYTES_MIN: u64 = 64 << 10;
/// The largest factor between the sizes of two steps.
const STEP_FACTOR_MAX: u64 = 4;
/// A step need not last for more syncs than this. Their 99th percentile then does not include one.
const SYNCS_PER_STEP_MAX: u64 = 512;
/// While zeros are left, steps are at least this many syncs apart. The smallest steps then write no
/// more than the journal would without them.
const SYNCS_PER_STEP_MIN: u64 = 8;
/// The operations of a sync that waits for the journal, and how many more its zeros may take.
const JOURNAL_OPERATIONS: u64 = 3;
const STEP_OPERATIONS: u64 = 2;
/// Speeds in bytes per microsecond, or MB/s: one that every disk has, and that of a good one.
const SPEED_MIN: u64 = 1;
const SPEED_MAX: u64 = 256;
/// Writes of this size cost less than a commit of the journal, on any disk.
const SMALL_WRITE_BYTES: u64 = 16 << 10;
/// Larger writes get zeros only up to this speed. Beyond it, the disk's bandwidth may be the limit.
const LIGHT_LOAD_SPEED: u64 = 4;
/// The newest sample makes up one part in this many of an average.
const AVERAGE_SAMPLES: u64 = 8;

/// The zeros of the last segment, and the recent writes that determine the next step.
#[derive(Default)]
pub(crate) struct ZeroFill {
    /// The offset up to which the segment is known to have been written.
    filled_end: u64,
    average_write_bytes: u64,
    /// The average duration of the syncs without a step, and those of the last two.
    average_sync_micros: u64,
    recent_sync_micros: [u64; 2],
    syncs_since_step: u64,
    /// The size of a step whose duration has not been reported yet.
    unmeasured_step_bytes: Option<u64>,
    /// The size that the next step may have, judging by the last one.
    affordable_bytes: u64,
}

impl ZeroFill {
    pub(crate) fn filled_end(&self) -> u64 {
        self.filled_end
    }

    /// Continues in a new segment, which starts with `filled_bytes` of zeros.
    pub(crate) fn begin_segment(&mut self, filled_bytes: u64) {
        self.filled_end = filled_bytes;
        self.syncs_since_step = 0;
    }

    /// Records how long the last write and its sync took.
    pub(crate) fn record_sync_time(&mut self, elapsed: Duration) {
        let micros = u64::from(u32::try_from(elapsed.as_micros()).unwrap_or(u32::MAX));
        let Some(step_bytes) = self.unmeasured_step_bytes.take() else {
            self.average_sync_micros = update_average(self.average_sync_micros, micros);
            self.recent_sync_micros = [self.recent_sync_micros[1], micros];
            return;
        };

        let operation_micros = self.operation_micros();
        let zeros_micros = micros.saturating_sub(JOURNAL_OPERATIONS * operation_micros).max(1);
        let affordable_bytes = step_bytes * STEP_OPERATIONS * operation_micros / zeros_micros;
        self.affordable_bytes = affordable_bytes.min(step_bytes * STEP_FACTOR_MAX);
    }

    /// Returns the range to fill after `records` were written, if a step is due. The range starts
    /// after all records, and ends within `segment_bytes`.
    pub(crate) fn next_step(
        &mut self,
        records: Range<u64>,
        segment_bytes: u64,
    ) -> Option<Range<u64>> {
        let write_bytes = records.end - records.start;
        self.average_write_bytes = update_average(self.average_write_bytes, write_bytes);
        self.syncs_since_step += 1;

        let lead_bytes_max = LEAD_BYTES_MAX.min(segment_bytes / 4);
        let start = self.filled_end.max(records.end);
        let lead_bytes = start - records.end;
        // This is how much a good disk writes in the time of a sync. The slower a disk is, the more
        // a step hurts, and the more of the lead is used up first.
        let ideal_bytes = (self.average_sync_micros * SPEED_MAX).max(STEP_BYTES_MIN);
        let ideal_bytes = ideal_bytes.min(lead_bytes_max);
        // Even without any zeros, some syncs must go without a step, to measure the disk.
        let sync_count_min = if lead_bytes > 0 { SYNCS_PER_STEP_MIN } else { 3 };
        let is_due =
            lead_bytes + ideal_bytes <= lead_bytes_max && self.syncs_since_step >= sync_count_min;
        if !is_due || !self.is_load_light() || start >= segment_bytes {
            return None;
        }

        let safe_bytes = self.affordable_bytes.max(self.operation_micros() * SPEED_MIN);
        let useful_bytes = self.average_write_bytes * SYNCS_PER_STEP_MAX;
        let step_bytes = ideal_bytes.min(useful_bytes.min(safe_bytes).max(STEP_BYTES_MIN));

        // A step that ended within a block would leave that block unwritten.
        let end = start + step_bytes;
        let alignment = STEP_BYTES_MIN.min(lead_bytes_max).max(1);
        self.filled_end = (end - end % alignment).min(segment_bytes);
        self.syncs_since_step = 0;
        self.unmeasured_step_bytes = Some(self.filled_end - start);
        Some(start..self.filled_end)
    }

    /// Returns the duration of one operation of the disk. A single slow sync says little.
    fn operation_micros(&self) -> u64 {
        let [earlier_micros, later_micros] = self.recent_sync_micros;
        earlier_micros.min(later_micros)
    }

    fn is_load_light(&self) -> bool {
        let light_bytes = self.average_sync_micros * LIGHT_LOAD_SPEED;
        self.average_write_bytes <= light_bytes.max(SMALL_WRITE_BYTES)
    }
}

fn update_average(average: u64, sample: u64) -> u64 {
    (average * (AVERAGE_SAMPLES - 1) + sample) / AVERAGE_SAMPLES
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT_BYTES: u64 = 64_000_000;
    const FAST_DISK: TestDisk = TestDisk { operation_micros: 200, speed: 500 };

    #[derive(Clone, Copy)]
    struct TestDisk {
        operation_micros: u64,
        /// In bytes per microsecond.
        speed: u64,
    }

    #[derive(Default)]
    struct TestSegment {
        zeros: ZeroFill,
        offset: u64,
    }

    impl TestSegment {
        /// Makes `count` equal writes, and returns how many microseconds each took.
        fn write(&mut self, count: usize, write_bytes: u64, disk: TestDisk) -> Vec<u64> {
            (0..count).map(|_| self.write_once(write_bytes, disk)).collect()
        }

        fn write_once(&mut self, write_bytes: u64, disk: TestDisk) -> u64 {
            let records = self.offset..self.offset + write_bytes;
            self.offset = records.end;
            let mut needs_journal = records.end > self.zeros.filled_end();
            let mut total_bytes = write_bytes;
            if let Some(step) = self.zeros.next_step(records, SEGMENT_BYTES) {
                assert!(self.offset <= step.start && step.start < step.end, "{step:?}");
                assert!(step.end <= SEGMENT_BYTES, "{step:?}");
                needs_journal = true;
                total_bytes += step.end - step.start;
            }

            let operation_count = if needs_journal { JOURNAL_OPERATIONS } else { 1 };
            let micros = operation_count * disk.operation_micros + total_bytes / disk.speed;
            self.zeros.record_sync_time(Duration::from_micros(micros));
            micros
        }
    }

    fn count_slow_syncs(durations: &[u64], disk: TestDisk) -> usize {
        durations.iter().filter(|micros| **micros > 2 * disk.operation_micros).count()
    }

    #[test]
    fn disk_that_turns_slow_finds_zeros() {
        // The second log is too young to have the full lead.
        for (earlier_write_count, write_bytes) in [(2_000, 60_000), (200, 5_000)] {
            let mut segment = TestSegment::default();
            segment.write(earlier_write_count, 1_000, FAST_DISK);

            let slow_disk = TestDisk { operation_micros: 2_000_000, ..FAST_DISK };
            let durations = segment.write(100, write_bytes, slow_disk);
            assert_eq!(count_slow_syncs(&durations[1..], slow_disk), 0);
        }
    }

    #[test]
    fn slow_disk_needs_journal_for_less_than_one_percent_of_syncs() {
        let slow_disk = TestDisk { operation_micros: 50_000, speed: 125 };
        for write_bytes in [1_000, 15_000] {
            let durations = TestSegment::default().write(4_200, write_bytes, slow_disk);
            assert!(count_slow_syncs(&durations, slow_disk) < 42, "{write_bytes}");
        }
    }

    #[test]
    fn step_on_disk_with_little_bandwidth_takes_few_operations() {
        for operation_micros in [300, 5_000, 50_000] {
            let disk = TestDisk { operation_micros, speed: 2 };
            let durations = TestSegment::default().write(4_000, 12_000, disk);
            let micros_max = 12 * (operation_micros + 12_000 / disk.speed);
            assert!(durations.iter().all(|micros| *micros < micros_max), "{operation_micros}");
        }
    }

    #[test]
    fn heavy_load_is_not_written_twice() {
        let saturated_disk = TestDisk { operation_micros: 1_000, speed: 20 };
        for disk in [FAST_DISK, saturated_disk] {
            let mut segment = TestSegment::default();
            segment.write(100, 600_000, disk);
            assert_eq!(segment.zeros.filled_end(), 0);
        }
    }
}
