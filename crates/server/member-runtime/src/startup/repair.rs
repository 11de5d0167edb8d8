//! Repair from peers: a start that finds its db damaged, missing or behind its log fetches the db
//! of another member.
//!
//! **Why that is safe.** A member's promises are in its log: acknowledged entries, the term and the
//! vote. While the log is undamaged, no promise is lost with the db, which only holds the result of
//! committed entries. Any other member's db is such a result, up to the last entry that the other
//! member has applied. Applied entries are committed and stay so, whichever member leads, and with
//! or without a quorum. Such a db can replace ours if it reaches at least to the beginning of our
//! log. Until the repair is done, the member takes no part in anything, as if it were down.
//!
//! **How the db is installed.** The db arrives in a file of its own, and every page and row is
//! checked, as in a restore. If the log contains the last entry of the db, the db takes its place,
//! and the entries after it are applied again. If not, because the others have gone on, the db is
//! handled like a leader's snapshot:
//!
//! 1. The file gets the name of a received db.
//! 2. A `.snap` file is written with the db's members.
//! 3. The log records the snapshot, with a hard state that claims nothing beyond it.
//! 4. The db takes its place.
//!
//! A crash between any two steps leaves a directory that the next start repairs, with the received
//! db if that is complete.
//!
//! **A damaged log** that can be read again after the damage (see `wal::salvage`) has lost a few
//! entries and nothing else. A db that contains them makes up for them, and the log starts anew
//! after it. The member's own db is used if it has got that far. If the end of the log is lost,
//! perhaps with the vote, the log starts anew only after all others have said what this member may
//! have promised (`promised_term`). Otherwise the member might break a promise.
//!
//! The last damaged file is kept as `db.broken`. No db is fetched with `--repair-from-peers=false`
//! or `--force-new-cluster`. A member without peers recovers from its own files (`single_member`).

mod promised_term;
mod replacement_db;
mod single_member;
mod surviving_log;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use mainstay_env::Disk;
use mainstay_types::Index;

use crate::peers::transport::Transport;
use crate::startup::boot::{BootHooks, Booted, boot};
use crate::startup::damage_marker::{Damage, Marker, clear_marker, marker_path, read_marker};
use crate::startup::error::{BootError, disk_error};
use crate::storage::snapshot_receiver::received_db_path;
use crate::{Identity, Options};
use replacement_db::VerifiedDb;
use surviving_log::{LogFit, SurvivingLog};

/// Most repairs in one start. More than one file can be damaged, and a crash between two steps
/// leaves another repair to do.
const REPAIRS_MAX: u64 = 3;
/// Name under which a db arrives. A start removes files with this prefix.
const FETCHED_DB: &str = "tmp.fetched.db";

/// Number of repairs that a start has made.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RepairCounts {
    /// Dbs that were fetched from other members.
    pub dbs: u64,
    /// Damaged logs that were started anew.
    pub logs: u64,
}

/// The directory under repair, and the connection to other members.
struct Repair<'a> {
    seed: u64,
    disk: &'a Arc<dyn Disk>,
    options: &'a Options,
    transport: &'a dyn Transport,
}

/// Boots like [`boot`], and repairs a damaged directory with the help of other members.
///
/// # Errors
/// The errors of [`boot`], and [`BootError::NotRepaired`] when no other member helps or may be
/// asked.
pub fn boot_with_repair(
    disk: &Arc<dyn Disk>,
    options: &Options,
    transport: &dyn Transport,
    seed: u64,
    tuning: &mut dyn BootHooks,
) -> Result<(Booted, RepairCounts), BootError> {
    let repair = Repair { seed, disk, options, transport };
    let mut repairs = RepairCounts::default();
    loop {
        let (why, error) = match repair.recorded_damage()? {
            Some(why) => (why, None),
            None => match boot(repair.disk, repair.options, seed, tuning) {
                Ok(booted) => return Ok((booted, repairs)),
                Err(error)
                    if error.is_db_damage() || error.is_log_damage() || error.is_log_gap() =>
                {
                    (error.to_string(), Some(error))
                }
                Err(error) => return Err(error),
            },
        };
        if repairs.dbs + repairs.logs >= REPAIRS_MAX {
            return Err(BootError::Directory(format!(
                "{why}, and it keeps recurring: check the disk"
            )));
        }
        mainstay_events::emit!(
            options.events,
            Damage,
            warn,
            error = %why,
            "found damage at startup"
        );

        // A damage marker rules out the member's own db, even if it opens.
        if error.is_some() && repair.recover_single_member(&why)? {
            repairs.logs += 1;
            continue;
        }
        let is_proven = error.as_ref().is_none_or(BootError::proves_damage);
        let is_cut = matches!(error, Some(BootError::LogCut { .. }));
        if let Some(error) = error.filter(BootError::is_log_gap) {
            return Err(error);
        }
        repair.repair(why, is_cut, &mut repairs).map_err(|error| {
            if is_proven { error } else { BootError::Unreadable(Box::new(error)) }
        })?;
    }
}

impl Repair<'_> {
    fn marker(&self) -> PathBuf {
        marker_path(&self.options.member_dir())
    }

    /// Returns the damage that an earlier run of this member has recorded.
    fn recorded_damage(&self) -> Result<Option<String>, BootError> {
        let path = self.marker();
        let wal = self.options.wal_path();
        let found =
            read_marker(&**self.disk, &path).map_err(disk_error("read the marker at", &path))?;
        // Without a log the directory belongs to no member, and the error of the start is clearer.
        if found == Marker::None || !mainstay_wal::exists(&**self.disk, &wal)? {
            return Ok(None);
        }
        let damage = match found {
            Marker::None => return Ok(None),
            Marker::Unreadable(why) => {
                let path = path.display();
                return Ok(Some(format!("{path} says that something is damaged ({why})")));
            }
            Marker::Damage(damage) => damage,
        };
        let is = surviving_log::owner(self.disk, self.options)?;
        if is.is_some_and(|is| is != (Identity { cluster: damage.cluster, member: damage.member }))
        {
            tracing::info!(path = %path.display(), "removed a marker about another member's damage");
            clear_marker(&**self.disk, &path).map_err(disk_error("remove", &path))?;
            return Ok(None);
        }
        let Damage { file, offset, what, .. } = damage;
        let path = path.display();
        Ok(Some(format!(
            "{file} is damaged at offset {offset}: {what} (found by an earlier run and recorded \
             in {path}; `etcdutl repair` removes that marker)"
        )))
    }

    /// Finds a db that can replace the damaged one, puts it in place, and starts a damaged log
    /// anew.
    fn repair(
        &self,
        why: String,
        is_cut: bool,
        repairs: &mut RepairCounts,
    ) -> Result<(), BootError> {
        let mut surviving = SurvivingLog::open(self, is_cut)?;
        if surviving.lacks_end() {
            self.learn_promised_term(&surviving, &why)?;
        }
        let is_log = surviving.is_damaged();
        let found = self.find_db(&surviving, &why)?;
        let index = found.index.0;
        let term = found.term.0;
        self.install(&mut surviving, &found)?;
        if is_log {
            repairs.logs += 1;
            let kept = self.options.wal_path().join("*.wal.broken");
            let what = match surviving.lacks_end() {
                true => "the damaged log was restarted; the leader sends the lost entries",
                false => "the damaged log was restarted; no entry was lost",
            };
            let kept = kept.display();
            mainstay_events::emit!(
                self.options.events,
                Damage,
                warn,
                "snapshot-index" = index,
                "snapshot-term" = term,
                kept = %kept,
                "{what}"
            );
        }
        if found.is_own(self) {
            return Ok(());
        }
        let marker = self.marker();
        clear_marker(&**self.disk, &marker).map_err(disk_error("remove", &marker))?;
        repairs.dbs += 1;
        mainstay_events::emit!(
            self.options.events,
            Damage,
            warn,
            "applied-index" = index,
            "applied-term" = term,
            from = %found.from,
            kept = %self.broken_db_path().display(),
            "replaced the damaged database with another member's"
        );
        Ok(())
    }

    /// Returns the path at which the damaged db is kept.
    fn broken_db_path(&self) -> PathBuf {
        self.options.snap_path().join("db.broken")
    }

    fn install(&self, surviving: &mut SurvivingLog, found: &VerifiedDb) -> Result<(), BootError> {
        let fit = surviving.fit(found.index, found.term).map_err(|why| {
            self.not_repaired(why.to_string(), "the database does not match the log of this member")
        })?;
        match fit {
            LogFit::Continues => self.replace_db(&found.path),
            LogFit::StartsAnew if found.is_own(self) => {
                surviving.restart_from(self, &found.snapshot)
            }
            LogFit::StartsAnew => {
                let received = received_db_path(&self.options.snap_path(), found.index);
                if found.path != received {
                    self.rename(&found.path, &received)?;
                }
                surviving.restart_from(self, &found.snapshot)?;
                self.replace_db(&received)
            }
        }
    }

    /// Keeps the old db under another name, and gives its name to the new one.
    fn replace_db(&self, new: &Path) -> Result<(), BootError> {
        let db = self.options.db_path();
        let broken = self.broken_db_path();
        if self.exists(&db)? {
            self.rename(&db, &broken)?;
        }
        // The checksums belong to the old db. Without them it would pass for intact, so they go last.
        let checksums = self.options.checksums_path();
        if self.exists(&checksums)? {
            self.disk.remove_file(&checksums).map_err(disk_error("remove", &checksums))?;
            let directory = checksums.parent().expect("they lie in the member's directory");
            self.disk.sync_dir(directory).map_err(disk_error("sync", directory))?;
        }
        self.rename(new, &db)
    }

    fn exists(&self, path: &Path) -> Result<bool, BootError> {
        Ok(self.disk.metadata(path).map_err(disk_error("look at", path))?.is_some())
    }

    /// Renames a file in the directory of the db.
    fn rename(&self, from: &Path, to: &Path) -> Result<(), BootError> {
        let directory = self.options.snap_path();
        self.disk.rename(from, to).map_err(disk_error("rename", from))?;
        self.disk.sync_dir(&directory).map_err(disk_error("sync", &directory))
    }

    /// Returns the error for damage that is not repaired, with advice for the operator.
    fn not_repaired(&self, found: impl Into<String>, why: impl Into<String>) -> BootError {
        let dir = self.options.data_dir.display();
        let wal_dir = self.options.wal_dir.as_ref();
        let wal_flag =
            wal_dir.map(|dir| format!(" --wal-dir {}", dir.display())).unwrap_or_default();
        let advice = format!(
            "`etcdutl repair --data-dir {dir}{wal_flag}` reports what can be recovered here. Keep \
             the directory, which may be the last copy of the data. Only if the other members accept \
             writes without this one, remove it (`etcdctl member remove ID`), move the directory \
             aside, add it again (`etcdctl member add {} --peer-urls=URLS`) and start it with \
             --initial-cluster-state=existing",
            self.options.name
        );
        BootError::NotRepaired { found: found.into(), why: why.into(), advice }
    }
}

/// Returns the lowest index that a db must contain.
fn min_index(base: Index) -> Index {
    base.max(Index(1))
}
