//! Decides which one of several lone members serves an archive's data (`--archive-restore`).
//!
//! The owner writes numbered claims, and the newest claim counts. A newcomer takes the next number
//! once nothing has been written for the time that this claim names.

use std::sync::Arc;
use std::time::Duration;

use mainstay_env::{Clock, Rng};
use mainstay_types::limits::ARCHIVE_NAMES_MAX;
use prost::Message as _;

use crate::archive::Archive;
use crate::error::ArchiveError;
use crate::names::{self, OWNER};
use crate::timeline::Listing;

/// Time in which a member that writes no claims writes a log object, even if it is idle.
const UNCLAIMED_TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Clone, Copy, PartialEq, prost::Message)]
struct Claim {
    /// Random number of the data directory; 0 in place of a damaged claim.
    #[prost(uint64, tag = "1")]
    owner: u64,
    /// Random number of the process. A copy of the directory has the same owner.
    #[prost(uint64, tag = "2")]
    process: u64,
    /// Milliseconds after which a newcomer may take over. 0: the owner has stopped.
    #[prost(uint64, tag = "3")]
    timeout: u64,
}

/// The newest claim.
#[derive(Clone, Copy)]
struct Newest {
    serial: u64,
    /// On the store's clock.
    created: u64,
    claim: Claim,
}

/// What the data directory of a member says about its past.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Directory {
    /// The directory has no member.
    Empty,
    /// Its member has never owned the archive.
    Unclaimed,
    /// Its member has owned the archive, so its data is old if another one has since.
    Claimed,
}

/// Result of [`Owner::step`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ownership {
    /// No newcomer serves before the timeout, counted from the start of the step.
    Held,
    /// Another member may still run. It has this long to show that.
    Waiting(Duration),
    /// A claim has arrived during the step. The next step tells whose it is.
    Unknown,
    /// Another member has taken over.
    Lost,
}

/// The state machine that claims an archive. [`Owner::step`] runs it.
pub struct Owner {
    archive: Archive,
    clock: Arc<dyn Clock>,
    claim: Claim,
    directory: Directory,
    /// Serial number of the last claim that this process has held.
    held: Option<u64>,
    /// Whether the member waits for its own earlier process too, which could be a copy that runs.
    pub is_exclusive: bool,
    /// Serial numbers of the newest claim and log object, and the time at which they were new.
    watched: Option<([Option<u64>; 2], Duration)>,
}

impl Owner {
    /// Makes no request. `owner` is the random number of the data directory.
    pub fn new(
        archive: Archive,
        clock: Arc<dyn Clock>,
        (owner, directory): (u64, Directory),
        timeout: Duration,
        rng: &mut dyn Rng,
    ) -> Owner {
        let claim = Claim { owner, process: rng.next_u64(), timeout: timeout.as_millis() as u64 };
        Owner { archive, clock, claim, directory, held: None, is_exclusive: false, watched: None }
    }

    /// Writes the next claim, if this member may.
    ///
    /// # Errors
    /// The store has failed. A later step tries again.
    pub fn step(&mut self) -> Result<Ownership, ArchiveError> {
        if self.held.is_none() {
            self.archive.check_store()?;
        }
        let newest = self.newest()?;
        let is_own = |claim: Claim| {
            claim.owner == self.claim.owner
                && (claim.process == self.claim.process
                    || self.held.is_none() && !self.is_exclusive)
        };
        let has_owned = self.held.is_some() || self.directory == Directory::Claimed;
        match newest {
            Some(newest) if is_own(newest.claim) => {}
            // Only its number, or its renewal, tells whose a damaged claim is.
            Some(it) if it.claim.owner == 0 && self.held == Some(it.serial) => {}
            Some(it)
                if self.held.is_some()
                    || has_owned && ![0, self.claim.owner].contains(&it.claim.owner) =>
            {
                return Ok(Ownership::Lost);
            }
            None if has_owned || self.directory == Directory::Unclaimed => {}
            _ => {
                let left = self.time_left(newest)?;
                if !left.is_zero() {
                    return Ok(Ownership::Waiting(left));
                }
            }
        }
        let serial = newest.map_or(0, |newest| newest.serial + 1);
        if !self.write(serial)? {
            return Ok(Ownership::Unknown);
        }
        self.held = Some(serial);
        Ok(Ownership::Held)
    }

    /// Lets a newcomer take over at once. Call after the member has stopped.
    ///
    /// # Errors
    /// The store has failed.
    pub fn release(mut self) -> Result<(), ArchiveError> {
        self.claim.timeout = 0;
        if self.held.is_some() { self.step().map(drop) } else { Ok(()) }
    }

    /// Returns the serial numbers of the claims with the times of their creation, ascending.
    fn list(&self) -> Result<Vec<(u64, u64)>, ArchiveError> {
        let listed = self.archive.store.list(OWNER, "", ARCHIVE_NAMES_MAX);
        let listed = listed.map_err(ArchiveError::store(OWNER))?.into_iter();
        Ok(listed.filter_map(|it| names::parse(&it.name).map(|[n]| (n, it.created))).collect())
    }

    fn newest(&self) -> Result<Option<Newest>, ArchiveError> {
        let Some((serial, created)) = self.list()?.pop() else { return Ok(None) };
        let name = names::claim(serial);
        let claim = Claim::decode(self.archive.download(&name)?).ok().filter(|it| it.owner != 0);
        let claim = claim.unwrap_or(Claim { owner: 0, process: 0, ..self.claim });
        Ok(Some(Newest { serial, created, claim }))
    }

    /// Returns for how much longer the archive has to stay as it is.
    fn time_left(&mut self, newest: Option<Newest>) -> Result<Duration, ArchiveError> {
        let last = self.archive.timelines()?.pop();
        let log = last.map(|number| Listing::of_log(&self.archive, number)).transpose()?;
        let written = log.as_ref().map_or(0, Listing::last_written);
        let timeout = match newest {
            None if log.is_none() => Duration::ZERO,
            Some(Newest { created, claim, .. })
                if written <= created.saturating_add(claim.timeout) =>
            {
                Duration::from_millis(claim.timeout)
            }
            // The member that wrote last runs without --archive-restore.
            _ => UNCLAIMED_TIMEOUT
                .max(Duration::from_millis(newest.map_or(0, |it| it.claim.timeout))),
        };
        let serials = [newest.map(|it| it.serial), log.and_then(|log| log.last_serial())];
        let now = self.clock.now();
        self.watched = self.watched.filter(|(before, _)| *before == serials);
        Ok(timeout.saturating_sub(now - self.watched.get_or_insert((serials, now)).1))
    }

    /// Creates a claim, and returns whether it is the newest one.
    fn write(&self, serial: u64) -> Result<bool, ArchiveError> {
        match self.archive.create(&names::claim(serial), self.claim.encode_to_vec().into()) {
            Err(error) if error.is_taken() => return Ok(false),
            created => created?,
        }
        // A member that has stalled can create a name again that was deleted.
        let mut all = self.list()?;
        if all.pop().map(|(newest, _)| newest) != Some(serial) {
            return Ok(false);
        }
        // The one before stays for readers that have just listed it. Others only take room.
        all.pop();
        let _ = all.iter().try_for_each(|(older, _)| self.archive.delete(&names::claim(*older)));
        Ok(true)
    }
}
