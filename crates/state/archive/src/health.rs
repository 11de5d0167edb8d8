//! The definition of a healthy backup, shared by `archive status` and `doctor`.
//!
//! `deploy/archive-alerts.yaml` has one alert for each [`ArchiveProblem`]. A test compares the two.

use mainstay_types::limits::ARCHIVE_LAG_SECONDS_MAX;

const DAY_MS: u64 = 24 * 3_600_000;
/// Maximum age of the newest base snapshot. One is due daily, so this allows a day of failed
/// uploads.
const BASE_AGE_MS_MAX: u64 = 2 * DAY_MS;
/// Maximum age of the last verification.
const VERIFICATION_AGE_MS_MAX: u64 = 3 * DAY_MS;
/// Maximum age of the oldest base snapshot of a timeline that has never been verified.
const FIRST_VERIFICATION_AGE_MS_MAX: u64 = DAY_MS;

/// The facts about a timeline that decide whether it is a healthy backup.
///
/// Times are Unix milliseconds, or 0 if the event has not occurred.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ArchiveHealth {
    /// The time up to which all acknowledged writes are known to be restorable.
    pub restorable_until: u64,
    /// When the oldest base snapshot was stored.
    pub oldest_base: u64,
    /// When the newest base snapshot was stored.
    pub newest_base: u64,
    /// When the last verification succeeded, unless one has failed since.
    pub verified_at: u64,
    /// Whether another timeline keeps a restore of the latest state from choosing this one.
    pub has_conflict: bool,
}

/// A reason why a backup is not healthy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ArchiveProblem {
    /// The restorable time is old or unknown.
    #[error("recent writes are not known to be restorable from the archive")]
    Behind,
    /// A restore of the latest state would not choose the cluster's timeline.
    #[error("--latest cannot be restored because of another timeline")]
    Conflict,
    /// New base snapshots are not being stored.
    #[error("the archive has had no new base for two days")]
    BaseOld,
    /// No restore has been tested recently.
    #[error("a verification of the archive is overdue")]
    NotVerified,
}

impl ArchiveProblem {
    /// Returns a sentence about the likely cause or the consequence.
    pub fn explanation(self) -> &'static str {
        match self {
            ArchiveProblem::Behind => {
                "The store is failing, an object is damaged, a verification has failed, or the \
                 cluster is stopped or has no quorum."
            }
            ArchiveProblem::Conflict => {
                "A restored cluster was abandoned and has left its timeline, or another cluster \
                 uses the same --archive-url and needs its own."
            }
            ArchiveProblem::BaseOld => {
                "The archive keeps growing, and a restore takes longer every day."
            }
            ArchiveProblem::NotVerified => {
                "Only a test restore shows that the bases match the log."
            }
        }
    }

    /// Returns the command to run or the action to take next.
    pub fn remedy(self) -> &'static str {
        match self {
            ArchiveProblem::Behind | ArchiveProblem::BaseOld => "etcdctl events",
            ArchiveProblem::Conflict => "etcdctl archive status",
            ArchiveProblem::NotVerified => "etcdctl archive verify",
        }
    }
}

impl ArchiveHealth {
    /// Checks whether the backup is healthy at `now_ms`, in Unix milliseconds.
    ///
    /// # Errors
    /// Returns the most serious problem, if there is one.
    pub fn check(&self, now_ms: u64) -> Result<(), ArchiveProblem> {
        let age_ms = |time_ms| now_ms.saturating_sub(time_ms);
        let is_verification_overdue = match self.verified_at {
            0 => age_ms(self.oldest_base) > FIRST_VERIFICATION_AGE_MS_MAX,
            verified_at => age_ms(verified_at) > VERIFICATION_AGE_MS_MAX,
        };

        if age_ms(self.restorable_until) > ARCHIVE_LAG_SECONDS_MAX * 1000 {
            Err(ArchiveProblem::Behind)
        } else if self.has_conflict {
            Err(ArchiveProblem::Conflict)
        } else if age_ms(self.newest_base) > BASE_AGE_MS_MAX {
            Err(ArchiveProblem::BaseOld)
        } else if is_verification_overdue {
            Err(ArchiveProblem::NotVerified)
        } else {
            Ok(())
        }
    }
}
