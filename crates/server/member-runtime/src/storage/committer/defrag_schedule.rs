//! Decides when a background pass of online defragmentation begins.
//!
//! The rules are in docs/design/online-defragmentation.md. The caller supplies the time.

use std::time::Duration;

/// Least free space for which a file is shrunk.
const FREE_MIN: u64 = 16 << 20;
/// Percentage of free space above which shrinking begins soon. A compaction frees less, and the
/// next minutes fill that again.
const SOON_FREE_PERCENT: u64 = 40;
/// Percentage of free space above which shrinking begins after [`LASTING_FREE_TIME`].
pub(super) const LASTING_FREE_PERCENT: u64 = 20;
/// Longer than the time between two compactions (kube-apiserver: 5 minutes), so that the file keeps
/// the space that is reused after each of them.
const LASTING_FREE_TIME: Duration = Duration::from_secs(600);
/// Free space above which an urgent pass begins.
const URGENT_FREE_PERCENT: u64 = 10;
const URGENT_FREE_MIN: u64 = 256 << 10;
/// How long the part in use must not fall before shrinking begins. A falling part in use means that
/// a compaction is running.
pub(super) const STEADY_TIME: Duration = Duration::from_secs(2);
/// How long a file is left alone after a pass that gained little. The first cooldown is short,
/// because the cause may have passed and writes may wait for the space. Each further one doubles.
const COOLDOWN_MIN: Duration = Duration::from_secs(2);
const COOLDOWN_MAX: Duration = Duration::from_secs(600);

/// Sizes of the db file, in bytes.
#[derive(Clone, Copy)]
pub(super) struct Usage {
    pub(super) size: u64,
    pub(super) in_use: u64,
    /// Whether writes are refused, or soon will be, unless the file shrinks.
    pub(super) is_urgent: bool,
}

/// A time without passes.
#[derive(Clone, Copy)]
struct Cooldown {
    begun: Duration,
    length: Duration,
    /// The cooldown ends early once the part in use is below this: a pass then has new room.
    /// `None` after a damaged page, when only time ends the cooldown.
    ends_below: Option<u64>,
}

/// The history that the next pass depends on.
#[derive(Default)]
pub(super) struct Schedule {
    /// Since when enough has been free for a pass.
    mostly_free_since: Option<Duration>,
    /// The largest part in use since it last fell, and the time of that fall.
    in_use: (u64, Duration),
    cooldown: Option<Cooldown>,
}

impl Schedule {
    /// Returns when the next pass begins, unless a later commit changes the sizes.
    pub(super) fn next_pass(&mut self, now: Duration, usage: Usage) -> Option<Duration> {
        let Usage { size, in_use, is_urgent } = usage;
        let free = size.saturating_sub(in_use);
        let (free_min, percent) = match is_urgent {
            true => (URGENT_FREE_MIN, URGENT_FREE_PERCENT),
            false => (FREE_MIN, LASTING_FREE_PERCENT),
        };
        if free < free_min || free * 100 <= size * percent {
            self.mostly_free_since = None;
            self.cooldown.take_if(|cooldown| cooldown.ends_below.is_some());
            return None;
        }
        let since = *self.mostly_free_since.get_or_insert(now);
        if in_use + in_use / 100 < self.in_use.0 || self.in_use.0 == 0 {
            self.in_use = (in_use, now);
        }
        self.in_use.0 = in_use.max(self.in_use.0);
        self.cooldown.take_if(|cooldown| cooldown.ends_below.is_some_and(|bytes| in_use < bytes));
        let cooled = self.cooldown.map_or(Duration::ZERO, |last| last.begun + last.length);
        let soon = is_urgent || free * 100 > size * SOON_FREE_PERCENT;
        let lasted = since + if soon { Duration::ZERO } else { LASTING_FREE_TIME };
        Some(lasted.max(self.in_use.1 + STEADY_TIME).max(cooled))
    }

    pub(super) fn pass_begins(&mut self) {
        self.mostly_free_since = None;
    }

    pub(super) fn pass_gained(&mut self) {
        self.cooldown = None;
    }

    /// Records a pass that began with `in_use` bytes in use, and left the file almost as it was.
    pub(super) fn pass_gained_little(&mut self, now: Duration, in_use: u64) {
        let length = self.cooldown.map_or(COOLDOWN_MIN, |last| (last.length * 2).min(COOLDOWN_MAX));
        self.cooldown =
            Some(Cooldown { begun: now, length, ends_below: Some(in_use - in_use / 10) });
    }

    /// Records a pass that a damaged page has ended.
    pub(super) fn pass_failed(&mut self, now: Duration) {
        self.cooldown = Some(Cooldown { begun: now, length: COOLDOWN_MAX, ends_below: None });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::from_secs(1_000);

    /// Returns in how many seconds a pass begins. The sizes are in MiB.
    fn delay(schedule: &mut Schedule, size: u64, in_use: u64, is_urgent: bool) -> Option<u64> {
        let usage = Usage { size: size << 20, in_use: in_use << 20, is_urgent };
        schedule.next_pass(NOW, usage).map(|due| due.saturating_sub(NOW).as_secs())
    }

    #[test]
    fn the_free_part_decides_when_a_pass_begins() {
        for (size, in_use, is_urgent, seconds) in [
            (1000, 599, false, Some(2)),
            (1000, 600, false, Some(600)),
            (1000, 800, false, None),
            (16, 1, false, None),
            (16, 1, true, Some(2)),
            (1000, 899, true, Some(2)),
            (1000, 900, true, None),
        ] {
            let found = delay(&mut Schedule::default(), size, in_use, is_urgent);
            assert_eq!(found, seconds, "{in_use} of {size} MiB, urgent: {is_urgent}");
        }
    }

    #[test]
    fn passes_that_gain_little_are_repeated_ever_more_rarely() {
        let mut schedule = Schedule::default();
        for seconds in [2, 4, 8, 16, 32, 64, 128, 256, 512, 600, 600] {
            schedule.pass_gained_little(NOW, 800 << 20);
            assert_eq!(delay(&mut schedule, 1000, 800, true), Some(seconds));
        }
        schedule.pass_gained();
        schedule.pass_gained_little(NOW, 800 << 20);
        assert_eq!(delay(&mut schedule, 1000, 800, true), Some(2));
    }

    #[test]
    fn a_small_gain_that_was_enough_delays_no_later_pass() {
        let mut schedule = Schedule::default();
        for _ in 0..10 {
            schedule.pass_gained_little(NOW, 880 << 20);
            assert_eq!(delay(&mut schedule, 968, 880, true), None);
        }
        assert_eq!(delay(&mut schedule, 968, 860, true), Some(2));
    }

    #[test]
    fn a_large_compaction_ends_the_cooldown_unless_a_page_is_damaged() {
        let mut schedule = Schedule::default();
        (0..10).for_each(|_| schedule.pass_gained_little(NOW, 800 << 20));
        assert_eq!(delay(&mut schedule, 1000, 720, true), Some(600));
        assert_eq!(delay(&mut schedule, 1000, 719, true), Some(2));
        schedule.pass_failed(NOW);
        assert_eq!(delay(&mut schedule, 1000, 950, true), None);
        assert_eq!(delay(&mut schedule, 1000, 100, true), Some(600));
    }
}
