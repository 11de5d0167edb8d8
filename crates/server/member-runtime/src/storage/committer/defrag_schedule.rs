//! Decides when a background pass of online defragmentation begins.
//!
//! A *pass* moves pages from the end of the database file into free space, and then truncates the
//! file. The rules are in docs/design/disk.md. The caller supplies the time.

use std::time::Duration;

/// Minimum free space in the file that justifies a non-urgent pass.
const FREE_BYTES_MIN: u64 = 16 << 20;
/// Percentage of free space above which shrinking begins after [`LASTING_FREE_TIME`].
pub(super) const LASTING_FREE_PERCENT: u64 = 20;
/// How long free space must persist before a non-urgent pass. This exceeds the compaction interval
/// (5 minutes for kube-apiserver), so that the file keeps the space that is regularly reused.
const LASTING_FREE_TIME: Duration = Duration::from_mins(10);
/// Percentage of free space above which an urgent pass begins.
const URGENT_FREE_PERCENT: u64 = 10;
/// Minimum free space in the file that justifies an urgent pass.
const URGENT_FREE_BYTES_MIN: u64 = 256 << 10;
/// How long defragmentation waits after the size in use has dropped, because a drop indicates that
/// a compaction is running.
pub(super) const STEADY_TIME: Duration = Duration::from_secs(2);
/// Initial delay after a pass that freed little space; it doubles with each such pass. It starts
/// short because the cause may be transient, and writes may be waiting for the space.
const COOLDOWN_MIN: Duration = Duration::from_secs(2);
const COOLDOWN_MAX: Duration = Duration::from_mins(10);

/// Sizes of the database file, in bytes.
#[derive(Clone, Copy)]
pub(super) struct DbUsage {
    pub(super) size: u64,
    pub(super) size_in_use: u64,
    /// Whether writes are refused, or soon will be, unless the file shrinks.
    pub(super) is_urgent: bool,
}

/// A time span during which no background defragmentation starts.
#[derive(Clone, Copy)]
struct DefragCooldown {
    start: Duration,
    duration: Duration,
    /// The cooldown ends early when the size in use drops below this, since a pass can then free
    /// more space. `None` after a damaged page, in which case the cooldown never ends early.
    ends_below_bytes: Option<u64>,
}

/// Tracks recent database sizes and pass results to schedule the next pass.
#[derive(Default)]
pub(super) struct DefragSchedule {
    /// The time since which the file has had enough free space to justify a pass.
    eligible_since: Option<Duration>,
    /// The largest size in use since `last_drop_at`, in bytes.
    peak_size_in_use: u64,
    /// When the size in use last dropped by more than 1%.
    last_drop_at: Duration,
    cooldown: Option<DefragCooldown>,
}

impl DefragSchedule {
    /// Returns when the next pass begins, unless a later commit changes the sizes.
    pub(super) fn next_pass_time(&mut self, now: Duration, usage: DbUsage) -> Option<Duration> {
        let DbUsage { size, size_in_use, is_urgent } = usage;
        let free_bytes = size.saturating_sub(size_in_use);
        let min_free_bytes = if is_urgent { URGENT_FREE_BYTES_MIN } else { FREE_BYTES_MIN };
        let min_free_percent = if is_urgent { URGENT_FREE_PERCENT } else { LASTING_FREE_PERCENT };
        if free_bytes < min_free_bytes || free_bytes * 100 <= size * min_free_percent {
            self.eligible_since = None;
            self.cooldown.take_if(|cooldown| cooldown.ends_below_bytes.is_some());
            return None;
        }
        let eligible_since = *self.eligible_since.get_or_insert(now);

        let has_usage_dropped = size_in_use + size_in_use / 100 < self.peak_size_in_use;
        if has_usage_dropped || self.peak_size_in_use == 0 {
            self.peak_size_in_use = size_in_use;
            self.last_drop_at = now;
        }
        self.peak_size_in_use = size_in_use.max(self.peak_size_in_use);

        self.cooldown
            .take_if(|cooldown| cooldown.ends_below_bytes.is_some_and(|bytes| size_in_use < bytes));
        let cooldown_end =
            self.cooldown.map_or(Duration::ZERO, |cooldown| cooldown.start + cooldown.duration);

        let delay = if is_urgent { Duration::ZERO } else { LASTING_FREE_TIME };
        let usage_stable_at = self.last_drop_at + STEADY_TIME;
        Some((eligible_since + delay).max(usage_stable_at).max(cooldown_end))
    }

    pub(super) fn record_pass_start(&mut self) {
        self.eligible_since = None;
    }

    pub(super) fn record_effective_pass(&mut self) {
        self.cooldown = None;
    }

    /// Starts a cooldown after a pass that barely shrank the file. `size_in_use` is the value from
    /// before the pass.
    pub(super) fn record_ineffective_pass(&mut self, now: Duration, size_in_use: u64) {
        let duration = self
            .cooldown
            .map_or(COOLDOWN_MIN, |cooldown| (cooldown.duration * 2).min(COOLDOWN_MAX));
        self.cooldown = Some(DefragCooldown {
            start: now,
            duration,
            ends_below_bytes: Some(size_in_use - size_in_use / 10),
        });
    }

    /// Starts the longest cooldown after a pass was aborted by a damaged page.
    pub(super) fn record_failed_pass(&mut self, now: Duration) {
        self.cooldown =
            Some(DefragCooldown { start: now, duration: COOLDOWN_MAX, ends_below_bytes: None });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::from_secs(1_000);

    /// Returns the number of seconds until the next pass, if one is scheduled.
    fn secs_until_defrag(
        schedule: &mut DefragSchedule,
        size_mib: u64,
        in_use_mib: u64,
        is_urgent: bool,
    ) -> Option<u64> {
        let usage = DbUsage { size: size_mib << 20, size_in_use: in_use_mib << 20, is_urgent };
        schedule.next_pass_time(NOW, usage).map(|due| due.saturating_sub(NOW).as_secs())
    }

    #[test]
    fn defrag_delay_depends_on_free_space_and_urgency() {
        for (size, size_in_use, is_urgent, expected_secs) in [
            (1000, 1, false, Some(600)),
            (1000, 799, false, Some(600)),
            (1000, 800, false, None),
            (16, 1, false, None),
            (16, 1, true, Some(2)),
            (1000, 899, true, Some(2)),
            (1000, 900, true, None),
        ] {
            let delay_secs =
                secs_until_defrag(&mut DefragSchedule::default(), size, size_in_use, is_urgent);
            assert_eq!(
                delay_secs, expected_secs,
                "{size_in_use} of {size} MiB, urgent: {is_urgent}"
            );
        }
    }

    #[test]
    fn defrag_cooldown_doubles_after_each_ineffective_pass() {
        let mut schedule = DefragSchedule::default();
        for expected_secs in [2, 4, 8, 16, 32, 64, 128, 256, 512, 600, 600] {
            schedule.record_ineffective_pass(NOW, 800 << 20);
            assert_eq!(secs_until_defrag(&mut schedule, 1000, 800, true), Some(expected_secs));
        }

        schedule.record_effective_pass();
        schedule.record_ineffective_pass(NOW, 800 << 20);
        assert_eq!(secs_until_defrag(&mut schedule, 1000, 800, true), Some(2));
    }

    #[test]
    fn defrag_cooldown_resets_when_little_free_space_remains() {
        let mut schedule = DefragSchedule::default();
        for _ in 0..10 {
            schedule.record_ineffective_pass(NOW, 880 << 20);
            assert_eq!(secs_until_defrag(&mut schedule, 968, 880, true), None);
        }
        assert_eq!(secs_until_defrag(&mut schedule, 968, 860, true), Some(2));
    }

    #[test]
    fn large_compaction_ends_defrag_cooldown_unless_page_is_damaged() {
        let mut schedule = DefragSchedule::default();
        for _ in 0..10 {
            schedule.record_ineffective_pass(NOW, 800 << 20);
        }
        assert_eq!(secs_until_defrag(&mut schedule, 1000, 720, true), Some(600));
        assert_eq!(secs_until_defrag(&mut schedule, 1000, 719, true), Some(2));

        schedule.record_failed_pass(NOW);
        assert_eq!(secs_until_defrag(&mut schedule, 1000, 950, true), None);
        assert_eq!(secs_until_defrag(&mut schedule, 1000, 100, true), Some(600));
    }
}
