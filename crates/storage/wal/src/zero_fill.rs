//! Decides when to write zeros ahead of the records, so that a sync takes one operation of the disk.
//!
//! The first write to a preallocated block also changes the file's metadata, and its sync waits for
//! the file system's journal: three operations instead of one. Filling many blocks with zeros pays
//! that price once for all of them, but writes everything twice.
//!
//! The zeros stay up to [`LEAD_BYTES_MAX`] ahead. A fast disk renews them in small steps, so they
//! are there when it turns slow. A slow disk uses them up, and then writes one large step.

use std::ops::Range;
use std::time::Duration;

/// How far the zeros extend beyond the records, unless a quarter of a segment is less.
const LEAD_BYTES_MAX: u64 = 8 << 20;
/// The smallest step.
const STEP_BYTES_MIN: u64 = 64 << 10;
/// A step lasts for at most this many writes. Their 99th percentile then does not include one.
const WRITES_PER_STEP: u64 = 512;
/// The assumed speed of a large write. At this speed, a step takes no longer than a usual sync.
const STEP_BYTES_PER_MICROSECOND: u64 = 256;
/// Writes of this size cost less than a commit of the journal, on any disk.
const SMALL_WRITE_BYTES: u64 = 16 << 10;
/// A disk that takes larger writes at less than this speed is limited by its latency. A faster one
/// may be limited by its bandwidth, and gets no zeros.
const LIGHT_LOAD_BYTES_PER_MICROSECOND: u64 = 4;
/// The newest sample makes up one part in this many of an average.
const AVERAGE_SAMPLES: u64 = 8;

/// The zeros of the last segment, and the recent writes that determine the next step.
#[derive(Default)]
pub(crate) struct ZeroFill {
    /// The offset up to which the segment is known to have been written.
    filled_end: u64,
    average_write_bytes: u64,
    average_sync_micros: u64,
}

impl ZeroFill {
    pub(crate) fn filled_end(&self) -> u64 {
        self.filled_end
    }

    pub(crate) fn begin_segment(&mut self) {
        self.filled_end = 0;
    }

    pub(crate) fn record_sync_time(&mut self, elapsed: Duration) {
        let micros = u32::try_from(elapsed.as_micros()).unwrap_or(u32::MAX);
        self.average_sync_micros = update_average(self.average_sync_micros, micros.into());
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

        let lead_bytes = LEAD_BYTES_MAX.min(segment_bytes / 4);
        let start = self.filled_end.max(records.end);
        let end = start + self.step_bytes().min(lead_bytes);
        if !self.is_load_light() || end > records.end + lead_bytes || start >= segment_bytes {
            return None;
        }

        // A step that ended within a block would leave that block unwritten.
        let alignment = STEP_BYTES_MIN.min(lead_bytes).max(1);
        self.filled_end = (end - end % alignment).min(segment_bytes);
        Some(start..self.filled_end)
    }

    fn step_bytes(&self) -> u64 {
        let useful_bytes = self.average_write_bytes * WRITES_PER_STEP;
        let affordable_bytes = self.average_sync_micros * STEP_BYTES_PER_MICROSECOND;
        useful_bytes.min(affordable_bytes).max(STEP_BYTES_MIN)
    }

    fn is_load_light(&self) -> bool {
        let light_bytes = self.average_sync_micros * LIGHT_LOAD_BYTES_PER_MICROSECOND;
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
    const FAST_SYNC: Duration = Duration::from_micros(200);

    #[derive(Default)]
    struct TestSegment {
        zeros: ZeroFill,
        offset: u64,
    }

    impl TestSegment {
        /// Makes `count` equal writes, and returns the sizes of the steps among them.
        fn write(&mut self, count: usize, write_bytes: u64, sync_time: Duration) -> Vec<u64> {
            let mut steps = Vec::new();
            for _ in 0..count {
                let records = self.offset..self.offset + write_bytes;
                self.offset = records.end;
                if let Some(step) = self.zeros.next_step(records, SEGMENT_BYTES) {
                    assert!(self.offset <= step.start && step.start < step.end, "{step:?}");
                    assert!(step.end <= SEGMENT_BYTES, "{step:?}");
                    steps.push(step.end - step.start);
                }
                self.zeros.record_sync_time(sync_time);
            }
            steps
        }
    }

    #[test]
    fn disk_that_turns_slow_finds_zeros_from_small_steps() {
        let mut segment = TestSegment::default();
        let steps = segment.write(200, 1_000, FAST_SYNC);
        assert!(steps.iter().all(|bytes| *bytes <= STEP_BYTES_MIN), "{steps:?}");

        let steps = segment.write(100, 60_000, Duration::from_secs(2));
        assert!(steps.is_empty(), "{steps:?}");
        assert!(segment.zeros.filled_end() > segment.offset);
    }

    #[test]
    fn slow_disk_takes_step_in_less_than_one_percent_of_syncs() {
        let mut segment = TestSegment::default();
        let steps = segment.write(4_200, 15_000, Duration::from_millis(50));
        assert!(steps.len() < 42, "{steps:?}");
        assert_eq!(segment.zeros.filled_end(), SEGMENT_BYTES);
    }

    #[test]
    fn heavy_load_is_not_written_twice() {
        for (write_bytes, sync_time) in [(200_000, FAST_SYNC), (600_000, Duration::from_millis(30))]
        {
            let steps = TestSegment::default().write(100, write_bytes, sync_time);
            assert!(steps.is_empty(), "{steps:?}");
        }
    }
}
