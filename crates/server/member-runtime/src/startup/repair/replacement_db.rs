//! Finds a db for the repair: the member's own, one that has arrived before, or another member's.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fmt, io};

use mainstay_apply::{LoadError, Machine};
use mainstay_env::{File, OpenMode};
use mainstay_membership::Member;
use mainstay_raft::Snapshot;
use mainstay_types::{Index, MemberId, Term};

use super::surviving_log::{Misfit, SurvivingLog};
use super::{FETCHED_DB, Repair, min_index};
use crate::peers::transport::{DbRequest, FetchError, FetchedDb};
use crate::startup::boot::{open_machine, open_machine_at};
use crate::startup::error::{BootError, disk_error};
use crate::storage::snapshot_receiver::{list_received_dbs, received_db_path};

/// Time between two queries to the other members.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(1);

const FORCED: &str = "--force-new-cluster was given";

/// Reason why a db is of no use to this member.
#[derive(Debug, thiserror::Error)]
enum VerifyError {
    #[error(transparent)]
    Invalid(#[from] mainstay_snapshot_file::BackupError),
    #[error(transparent)]
    Open(#[from] BootError),
    #[error(transparent)]
    State(#[from] LoadError),
    #[error("member {0} is no longer in the cluster")]
    Removed(MemberId),
    #[error("etcd 3.5 or older may have left its member rows outdated")]
    OutdatedMembers,
}

/// Reason why the db of another member is refused.
#[derive(Debug, thiserror::Error)]
enum FetchedDbError {
    #[error("the database from member {from} is invalid: {why}")]
    Invalid { from: MemberId, why: Box<VerifyError> },
    #[error(
        "member {from} announced a database up to entry {} of term {}, and sent one up to {index} \
         of term {term}",
        announced.0,
        announced.1
    )]
    NotAsAnnounced { from: MemberId, announced: (Index, Term), index: Index, term: Term },
    #[error("the database from member {from} does not match the log of this member: {why}")]
    Misfit { from: MemberId, why: Misfit },
}

/// A db of which every page and row was checked.
pub(super) struct VerifiedDb {
    pub(super) path: PathBuf,
    pub(super) from: DbSource,
    pub(super) index: Index,
    pub(super) term: Term,
    /// Content of a `.snap` file for this db.
    pub(super) snapshot: Snapshot,
}

impl VerifiedDb {
    /// Returns whether the db is the member's own, at its normal path.
    pub(super) fn is_own(&self, repair: &Repair<'_>) -> bool {
        self.path == repair.options.db_path()
    }
}

/// Origin of a db.
pub(super) enum DbSource {
    /// The db is this member's own, at its normal path.
    Own,
    /// The db was fetched from this member.
    Member(MemberId),
    /// The db had arrived before this start.
    EarlierStart,
}

impl fmt::Display for DbSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DbSource::Own => f.write_str("this member"),
            DbSource::Member(member) => write!(f, "member {member}"),
            DbSource::EarlierStart => f.write_str("an earlier download"),
        }
    }
}

impl Repair<'_> {
    /// Finds a db for the repair. `why` is the damage, for error messages.
    pub(super) fn find_db(
        &self,
        surviving: &SurvivingLog,
        why: &str,
    ) -> Result<VerifiedDb, BootError> {
        if self.options.force_new_cluster {
            return Err(self.not_repaired(why, FORCED));
        }
        if surviving.is_damaged()
            && self.options.repair_from_peers
            && !self.exists(&self.marker())?
            && let Some(found) = self.own_db(surviving)
        {
            return Ok(found);
        }
        if let Some(found) = self.earlier_db(surviving)? {
            return Ok(found);
        }
        let others = surviving.other_members(self);
        self.check_may_fetch(others.is_empty(), why)?;
        self.fetch_until_usable(surviving, why, others)
    }

    /// Fails when there are no other members, or when they must not be asked.
    pub(super) fn check_may_fetch(&self, is_alone: bool, why: &str) -> Result<(), BootError> {
        let no = if self.options.force_new_cluster {
            FORCED
        } else if is_alone {
            "this is the only member of its cluster"
        } else if !self.options.repair_from_peers {
            "--repair-from-peers is false"
        } else {
            return Ok(());
        };
        Err(self.not_repaired(why, no))
    }

    /// Asks the other members until one of them has sent a usable db.
    fn fetch_until_usable(
        &self,
        surviving: &SurvivingLog,
        why: &str,
        others: Vec<(MemberId, Vec<String>)>,
    ) -> Result<VerifiedDb, BootError> {
        let least = min_index(surviving.min_index());
        let mut ask = DbRequest {
            identity: surviving.identity,
            others,
            min_index: least,
            unusable: Vec::new(),
        };
        let deadline = Instant::now() + self.options.repair_timeout;
        let mut last_logged = String::new();
        loop {
            let path = self.options.snap_path().join(FETCHED_DB);
            let no = match self.try_fetch(&ask, &path)? {
                Ok(fetched) => match self.check_fetched(surviving, path, fetched) {
                    Ok(found) => return Ok(found),
                    Err(no) => {
                        ask.unusable.push(fetched.from);
                        no.to_string()
                    }
                },
                Err(FetchError::Sink(source)) => {
                    return Err(BootError::Disk { doing: "write", path, source });
                }
                Err(FetchError::Never(no)) => return Err(self.not_repaired(why, no)),
                Err(FetchError::NotYet(no)) => no,
                Err(FetchError::Broken { from, why }) => {
                    ask.unusable.push(from);
                    format!("member {from}: {why}")
                }
            };
            if Instant::now() >= deadline {
                return Err(self.not_repaired(why, no));
            }
            if no != last_logged {
                tracing::warn!(reason = %no, "no member has provided its database yet; retrying");
                last_logged = no;
            }
            std::thread::sleep(RETRY_INTERVAL.min(self.options.repair_timeout));
        }
    }

    /// Tries once to fetch a db. An incomplete file is removed.
    fn try_fetch(
        &self,
        ask: &DbRequest,
        path: &Path,
    ) -> Result<Result<FetchedDb, FetchError>, BootError> {
        let disk = &**self.disk;
        if self.exists(path)? {
            disk.remove_file(path).map_err(disk_error("remove", path))?;
        }
        let file = disk.open(path, OpenMode::CreateNew).map_err(disk_error("create", path))?;
        let arriving = FetchedFile { file, at: RefCell::new(0) };
        let outcome = self.transport.fetch_db(ask, &mut |bytes| arriving.write(bytes));
        match &outcome {
            Ok(_) => arriving.file.sync().map_err(disk_error("sync", path))?,
            // If the file stays, the next start removes it.
            Err(_) => drop(disk.remove_file(path)),
        }
        Ok(outcome)
    }

    /// Checks that a received db is the announced one, and that it fits the log.
    fn check_fetched(
        &self,
        surviving: &SurvivingLog,
        path: PathBuf,
        fetched: FetchedDb,
    ) -> Result<VerifiedDb, FetchedDbError> {
        let from = DbSource::Member(fetched.from);
        let found = self
            .verify(surviving, path, from)
            .map_err(|why| FetchedDbError::Invalid { from: fetched.from, why: Box::new(why) })?;
        let index = found.index;
        let term = found.term;
        if (index, term) != (fetched.index, fetched.term) {
            let from = fetched.from;
            let announced = (fetched.index, fetched.term);
            return Err(FetchedDbError::NotAsAnnounced { from, announced, index, term });
        }
        match surviving.fit(index, term) {
            Ok(_) => Ok(found),
            Err(why) => Err(FetchedDbError::Misfit { from: fetched.from, why }),
        }
    }

    /// Returns the member's own db, if it contains everything that the log has lost.
    fn own_db(&self, surviving: &SurvivingLog) -> Option<VerifiedDb> {
        let found = match self.verify(surviving, self.options.db_path(), DbSource::Own) {
            Ok(found) => found,
            Err(no) => {
                tracing::warn!(reason = %no, "the database of this member is also unusable");
                return None;
            }
        };
        // A db that is ahead of a log with a known end may belong to another member.
        let fits = surviving.may_reach(found.index)
            && surviving.trusts_term(&found.snapshot)
            && surviving.fit(found.index, found.term).is_ok();
        fits.then_some(found)
    }

    /// Returns a db that a leader has sent or that was fetched, and that a crash has kept from its
    /// place.
    fn earlier_db(&self, surviving: &SurvivingLog) -> Result<Option<VerifiedDb>, BootError> {
        let directory = self.options.snap_path();
        let received = list_received_dbs(&**self.disk, &directory);
        let newest = received.map_err(disk_error("list", &directory))?.into_iter().max();
        let Some(index) = newest.filter(|index| *index >= min_index(surviving.min_index())) else {
            return Ok(None);
        };
        let path = received_db_path(&directory, index);
        match self.verify(surviving, path, DbSource::EarlierStart) {
            Ok(found) if surviving.fit(found.index, found.term).is_ok() => Ok(Some(found)),
            Ok(_) => Ok(None),
            Err(no) => {
                tracing::warn!(index = index.0, reason = %no, "a previously downloaded database is unusable");
                Ok(None)
            }
        }
    }

    /// Returns whether the row `confState` and the log confirm the members of a db. A restore by
    /// etcd 3.4 leaves both that row and the members of the old cluster.
    fn confirms_members(&self, surviving: &SurvivingLog, db: &Machine) -> Result<bool, LoadError> {
        let others = surviving.other_members(self);
        let is_known = |id| id == surviving.identity.member || others.iter().any(|it| it.0 == id);
        Ok(db.has_matching_conf_state()? && db.membership().members().all(|it| is_known(it.id)))
    }

    /// Checks every page and row, and that this member can use the db.
    fn verify(
        &self,
        surviving: &SurvivingLog,
        path: PathBuf,
        from: DbSource,
    ) -> Result<VerifiedDb, VerifyError> {
        let verified = mainstay_snapshot_file::verify(&**self.disk, &path)?;
        let machine = match from {
            // Only the own db has checksums of its pages.
            DbSource::Own => open_machine(self.disk, self.options, surviving.identity, self.seed)?,
            DbSource::Member(_) | DbSource::EarlierStart => {
                open_machine_at(self.disk, self.options, &path)?
            }
        };
        let state = mainstay_apply::committed_state(machine.backend())?;
        // The new log would make these rows the truth, with a promoted member as a learner. A
        // member that gives its db has corrected them at its start.
        let may_be_outdated =
            machine.storage_version().is_none() && !matches!(from, DbSource::Member(_));
        if may_be_outdated && !self.confirms_members(surviving, &machine)? {
            return Err(VerifyError::OutdatedMembers);
        }
        let snapshot = state.snapshot;
        let me = surviving.identity.member;
        let conf = &snapshot.conf_state;
        if !conf.voters.contains(&me) && !conf.learners.contains(&me) {
            return Err(VerifyError::Removed(me));
        }
        tracing::info!(
            path = %path.display(),
            revision = verified.latest.main,
            rows = verified.rows,
            "every page and row of the database is intact"
        );
        let index = snapshot.index;
        let term = snapshot.term;
        Ok(VerifiedDb { path, from, index, term, snapshot })
    }
}

/// File that is being written, with its length so far.
struct FetchedFile {
    file: Box<dyn File>,
    at: RefCell<u64>,
}

impl FetchedFile {
    fn write(&self, bytes: &[u8]) -> io::Result<()> {
        let mut at = self.at.borrow_mut();
        self.file.write_at(*at, bytes)?;
        *at += bytes.len() as u64;
        Ok(())
    }
}

/// Members with their peer URLs. Later information replaces earlier.
#[derive(Default)]
pub(super) struct PeerUrls {
    members: BTreeMap<MemberId, Vec<String>>,
    /// All URLs that were ever added, also those of removed members.
    seen: BTreeSet<String>,
}

impl PeerUrls {
    pub(super) fn add(&mut self, member: &Member) {
        if !member.peer_urls.is_empty() {
            self.members.insert(member.id, member.peer_urls.clone());
            self.seen.extend(member.peer_urls.iter().cloned());
        }
    }

    /// Adds a member, and keeps its earlier URLs too.
    pub(super) fn add_urls(&mut self, mut member: Member) {
        member.peer_urls.extend(self.members.remove(&member.id).unwrap_or_default());
        self.add(&member);
    }

    /// Adds a member unless its id is known, or one of its URLs was added before.
    pub(super) fn add_if_new(&mut self, member: &Member) {
        let is_seen = member.peer_urls.iter().any(|url| self.seen.contains(url));
        if !is_seen && !self.members.contains_key(&member.id) {
            self.add(member);
        }
    }

    pub(super) fn remove(&mut self, member: MemberId) {
        self.members.remove(&member);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    pub(super) fn without(mut self, me: MemberId) -> Vec<(MemberId, Vec<String>)> {
        self.members.remove(&me);
        self.members.into_iter().collect()
    }
}
