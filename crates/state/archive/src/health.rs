//! The definition of a healthy backup, shared by `archive status` and `doctor`.
//!
//! `deploy/archive-alerts.yaml` has one alert for each [`Problem`], and a test compares the two.

use mainstay_types::limits::ARCHIVE_LAG_SECONDS_MAX;

const DAY: u64 = 24 * 3_600_000;
/// A base is due every day, so at this age uploads have been failing for a day.
const BASE_AGE_MAX: u64 = 2 * DAY;
/// Maximum age of the last verification.
const VERIFICATION_AGE_MAX: u64 = 3 * DAY;
/// Maximum age of the oldest base of a timeline that has never been verified.
const FIRST_VERIFICATION_AGE_MAX: u64 = DAY;

/// The facts about a timeline that decide whether it is a healthy backup.
///
/// Times are milliseconds since 1970, and 0 if there is none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Health {
    /// The time up to which all acknowledged writes are known to be restorable.
    pub restorable_until: u64,
    /// When the oldest base was stored.
    pub oldest_base: u64,
    /// When the newest base was stored.
    pub newest_base: u64,
    /// The last successful verification, unless one has failed since.
    pub verified: u64,
    /// Whether another cluster writes to the same archive.
    pub has_conflict: bool,
}

/// A reason why a backup is not healthy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    /// The restorable time is old or unknown.
    #[error("recent writes are not known to be restorable from the archive")]
    Behind,
    /// Two timelines are growing.
    #[error("another cluster writes to the archive")]
    Conflict,
    /// New bases are not being stored.
    #[error("the archive has had no new base for two days")]
    BaseOld,
    /// No restore has been tested recently.
    #[error("a verification of the archive is overdue")]
    NotVerified,
}

impl Problem {
    /// Returns a sentence about the likely cause or the consequence.
    pub fn explanation(self) -> &'static str {
        match self {
            Problem::Behind => {
                "The store is failing, an object is damaged, a verification has failed, or the \
                 cluster is stopped or has no quorum."
            }
            Problem::Conflict => "Both clusters use the same --archive-url.",
            Problem::BaseOld => "The archive keeps growing, and a restore takes longer every day.",
            Problem::NotVerified => "Only a test restore shows that the bases match the log.",
        }
    }

    /// Returns the next step.
    pub fn remedy(self) -> &'static str {
        match self {
            Problem::Behind | Problem::BaseOld => "etcdctl events",
            Problem::Conflict => "Give each cluster its own URL.",
            Problem::NotVerified => "etcdctl archive verify",
        }
    }
}

impl Health {
    /// Judges the backup at the time `now`.
    ///
    /// # Errors
    /// The most serious problem.
    pub fn check(&self, now: u64) -> Result<(), Problem> {
        let age = |time| now.saturating_sub(time);
        let is_verification_overdue = match self.verified {
            // Members of release 0.1.0 do not report their oldest base.
            0 => self.oldest_base > 0 && age(self.oldest_base) > FIRST_VERIFICATION_AGE_MAX,
            verified => age(verified) > VERIFICATION_AGE_MAX,
        };

        if age(self.restorable_until) > ARCHIVE_LAG_SECONDS_MAX * 1000 {
            Err(Problem::Behind)
        } else if self.has_conflict {
            Err(Problem::Conflict)
        } else if age(self.newest_base) > BASE_AGE_MAX {
            Err(Problem::BaseOld)
        } else if is_verification_overdue {
            Err(Problem::NotVerified)
        } else {
            Ok(())
        }
    }
}
