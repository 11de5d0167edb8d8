//! Repair from peers: if the database is damaged, missing or older than the log at startup, the
//! member fetches the database of another member, called the *donor*. To *restart* the log means
//! to make it begin anew after a database's last applied entry.
//!
//! **Why this is safe.** Everything a member has promised to its peers is in its log: the
//! acknowledged entries, the term and the vote. As long as the log is intact, losing the database
//! breaks no promise, because the database only holds the result of applying committed entries. The
//! same is true of every other member's database, and committed entries stay committed regardless
//! of who leads or whether there is a quorum. Any of these databases can therefore replace the
//! local one if it reaches at least the beginning of the local log. During the repair, the member
//! appears to be down.
//!
//! **How the database is installed.** It is downloaded to a temporary file, and every page and row
//! is verified, as in a restore. If the log contains the database's last applied entry, the file is
//! moved into place and the later entries are applied again. Otherwise the cluster has moved on,
//! and the database is handled like a leader's snapshot:
//!
//! 1. The file is renamed to the path of a received database.
//! 2. A `.snap` file is written with the database's membership.
//! 3. The log records the snapshot, with a hard state that commits nothing beyond it.
//! 4. The file is moved into place.
//!
//! After a crash between any two steps, the next startup repeats the repair. It reuses the received
//! database if that is complete.
//!
//! **A damaged log** that is readable again after the damage (see `wal::salvage`) has lost only a
//! few entries. A database that has applied them makes up for the loss, and the log is restarted
//! from that database. The member's own database is used if it is recent enough. If the end of the
//! log is lost, perhaps including a vote, the log is restarted only after all other members have
//! reported their terms (`promised_term`). Otherwise the member might break a promise. The same rule
//! lets a member rejoin that has lost its whole data directory.
//!
//! The most recently replaced database is kept as `db.broken`. Nothing is fetched with
//! `--repair-from-peers=false` or `--force-new-cluster`. A member without peers recovers from its
//! own files (`single_member`).

mod promised_term;
mod replacement_db;
mod single_member;
mod surviving_log;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mainstay_env::Disk;
use mainstay_types::{Index, shell_quote};

use crate::peers::transport::Transport;
use crate::startup::boot::{BootHooks, BootedMember, boot};
use crate::startup::damage_marker::{
    DamageMarker, RecordedDamage, clear_marker, marker_path, read_marker,
};
use crate::startup::error::{BootError, disk_error};
use crate::storage::snapshot_receiver::received_db_path;
use crate::{MemberIdentity, RuntimeOptions};
use replacement_db::VerifiedDb;
use surviving_log::{LogAction, SurvivingLog};

/// Maximum number of repairs per startup. Several may be needed, because more than one file can be
/// damaged, and an interrupted repair has to be repeated.
const REPAIRS_MAX: u64 = 3;
/// Temporary file name for a database download. Startup removes all files that begin with `tmp`.
const FETCHED_DB_FILE_NAME: &str = "tmp.fetched.db";

/// Number of repairs made during one startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RepairCounts {
    /// Databases that were fetched from other members.
    pub dbs: u64,
    /// Damaged logs that were restarted from a database.
    pub logs: u64,
}

/// The directory under repair, and the connection to other members.
struct RepairContext<'a> {
    seed: u64,
    /// The time since the Unix epoch, from which a raised revision is derived.
    wall_time: Duration,
    disk: &'a Arc<dyn Disk>,
    options: &'a RuntimeOptions,
    transport: &'a dyn Transport,
}

/// Boots like [`boot`], and repairs a damaged directory with the help of other members.
///
/// # Errors
/// Fails like [`boot`]. Returns [`BootError::NotRepaired`] if no member provides a usable database,
/// or if fetching one is not allowed.
pub fn boot_with_repair(
    disk: &Arc<dyn Disk>,
    options: &RuntimeOptions,
    transport: &dyn Transport,
    seed: u64,
    wall_time: Duration,
    hooks: &mut dyn BootHooks,
) -> Result<(BootedMember, RepairCounts), BootError> {
    let repair = RepairContext { seed, wall_time, disk, options, transport };
    let mut repair_counts = RepairCounts::default();
    repair.record_promised_term_if_log_is_gone()?;

    loop {
        let (damage, error) = match repair.read_recorded_damage()? {
            Some(damage) => (damage, None),
            None => match boot(repair.disk, repair.options, seed, hooks) {
                Ok(booted_member) => return Ok((booted_member, repair_counts)),
                Err(error)
                    if error.is_db_damage() || error.is_log_damage() || error.is_log_gap() =>
                {
                    (error.to_string(), Some(error))
                }
                Err(error) => return Err(error),
            },
        };

        if repair_counts.dbs + repair_counts.logs >= REPAIRS_MAX {
            return Err(BootError::Directory(format!(
                "{damage}, and it keeps recurring: check the disk"
            )));
        }
        mainstay_events::emit!(
            options.events,
            Damage,
            warn,
            error = %damage,
            "found damage at startup"
        );

        // `error` is `None` if a damage marker exists. Recovery from the member's own database is
        // then skipped, because that database is known to be damaged even if it opens.
        if error.is_some() && repair.recover_single_member(&damage)? {
            repair_counts.logs += 1;
            continue;
        }

        let is_damage_proven = error.as_ref().is_none_or(BootError::proves_damage);
        let is_log_truncated = matches!(error, Some(BootError::LogTruncated { .. }));
        if let Some(error) = error.filter(BootError::is_log_gap) {
            return Err(error);
        }
        repair.repair_db_and_log(damage, is_log_truncated, &mut repair_counts).map_err(
            |error| {
                if is_damage_proven { error } else { BootError::Unreadable(Box::new(error)) }
            },
        )?;
    }
}

impl RepairContext<'_> {
    fn damage_marker_path(&self) -> PathBuf {
        marker_path(&self.options.member_dir())
    }

    /// Returns a description of the damage that an earlier run recorded in the damage marker.
    fn read_recorded_damage(&self) -> Result<Option<String>, BootError> {
        let path = self.damage_marker_path();
        let wal_dir = self.options.wal_path();
        let marker =
            read_marker(&**self.disk, &path).map_err(disk_error("read the marker at", &path))?;
        // A directory without a log belongs to no member, and `boot` reports that more clearly.
        if marker == DamageMarker::None || !mainstay_wal::exists(&**self.disk, &wal_dir)? {
            return Ok(None);
        }

        let damage = match marker {
            DamageMarker::None => return Ok(None),
            DamageMarker::Unreadable(reason) => {
                let path = path.display();
                return Ok(Some(format!("{path} says that something is damaged ({reason})")));
            }
            DamageMarker::Damage(damage) => damage,
        };

        let log_owner = surviving_log::read_owner(self.disk, self.options)?;
        let marker_owner = MemberIdentity { cluster: damage.cluster, member: damage.member };
        if log_owner.is_some_and(|owner| owner != marker_owner) {
            tracing::info!(path = %path.display(), "removed a marker about another member's damage");
            clear_marker(&**self.disk, &path).map_err(disk_error("remove", &path))?;
            return Ok(None);
        }

        let RecordedDamage { file, offset, description, .. } = damage;
        let path = path.display();
        Ok(Some(format!(
            "{file} is damaged at offset {offset}: {description} (found by an earlier run and \
             recorded in {path}; `etcdutl repair` removes that marker)"
        )))
    }

    /// Finds a usable database, moves it into place, and restarts the log if that is damaged.
    fn repair_db_and_log(
        &self,
        damage: String,
        is_log_truncated: bool,
        repair_counts: &mut RepairCounts,
    ) -> Result<(), BootError> {
        let mut log = SurvivingLog::open(self, is_log_truncated)?;
        if log.has_lost_end() {
            self.record_promised_term(&log, &damage)?;
        }

        let is_log_damaged = log.is_damaged();
        let db = self.find_replacement_db(&log, &damage)?;
        let applied_index = db.index.0;
        let applied_term = db.term.0;
        self.install_db(&mut log, &db)?;

        if is_log_damaged {
            repair_counts.logs += 1;
            let broken_segments_glob = self.options.wal_path().join("*.wal.broken");
            let message = if log.has_lost_end() {
                "the damaged log was restarted; the leader sends the lost entries"
            } else {
                "the damaged log was restarted; no entry was lost"
            };
            mainstay_events::emit!(
                self.options.events,
                Damage,
                warn,
                "snapshot-index" = applied_index,
                "snapshot-term" = applied_term,
                kept = %broken_segments_glob.display(),
                "{message}"
            );
        }

        if db.is_local_db(self) {
            return Ok(());
        }

        let marker_path = self.damage_marker_path();
        clear_marker(&**self.disk, &marker_path).map_err(disk_error("remove", &marker_path))?;
        repair_counts.dbs += 1;
        mainstay_events::emit!(
            self.options.events,
            Damage,
            warn,
            "applied-index" = applied_index,
            "applied-term" = applied_term,
            from = %db.source,
            kept = %self.broken_db_path().display(),
            "replaced the damaged database with another member's"
        );
        Ok(())
    }

    /// Returns the path at which the damaged database is kept.
    fn broken_db_path(&self) -> PathBuf {
        self.options.snap_path().join("db.broken")
    }

    /// Makes `db` the member's database, and restarts the log from it if necessary.
    fn install_db(&self, log: &mut SurvivingLog, db: &VerifiedDb) -> Result<(), BootError> {
        let action = log.action_for_db(db.index, db.term).map_err(|mismatch| {
            self.not_repaired_error(
                mismatch.to_string(),
                "the database does not match the log of this member",
            )
        })?;

        match action {
            LogAction::Keep => self.replace_db(&db.path),
            LogAction::Restart if db.is_local_db(self) => log.restart_from(self, &db.snapshot),
            LogAction::Restart => {
                let received_path = received_db_path(&self.options.snap_path(), db.index);
                if db.path != received_path {
                    self.rename(&db.path, &received_path)?;
                }
                log.restart_from(self, &db.snapshot)?;
                self.replace_db(&received_path)
            }
        }
    }

    /// Renames the current database to `db.broken`, and moves `new_path` into its place.
    fn replace_db(&self, new_path: &Path) -> Result<(), BootError> {
        let db_path = self.options.db_path();
        let broken_path = self.broken_db_path();
        if self.file_exists(&db_path)? {
            self.rename(&db_path, &broken_path)?;
        }

        // Remove the checksums only after the damaged database has been moved away. Otherwise a
        // crash could leave that database without checksums, and it would look intact.
        let checksums_path = self.options.checksums_path();
        if self.file_exists(&checksums_path)? {
            self.disk
                .remove_file(&checksums_path)
                .map_err(disk_error("remove", &checksums_path))?;
            let directory =
                checksums_path.parent().expect("the file is inside the member directory");
            self.disk.sync_dir(directory).map_err(disk_error("sync", directory))?;
        }

        self.rename(new_path, &db_path)
    }

    fn file_exists(&self, path: &Path) -> Result<bool, BootError> {
        Ok(self.disk.metadata(path).map_err(disk_error("look at", path))?.is_some())
    }

    /// Durably renames a file within the snapshot directory.
    fn rename(&self, from: &Path, to: &Path) -> Result<(), BootError> {
        let directory = self.options.snap_path();
        self.disk.rename(from, to).map_err(disk_error("rename", from))?;
        self.disk.sync_dir(&directory).map_err(disk_error("sync", &directory))
    }

    /// Returns the error for damage that is not repaired, with advice for the operator.
    fn not_repaired_error(
        &self,
        damage: impl Into<String>,
        reason: impl Into<String>,
    ) -> BootError {
        let dir = shell_quote(&self.options.data_dir);
        let wal_dir = self.options.wal_dir.as_ref();
        let wal_flag =
            wal_dir.map(|dir| format!(" --wal-dir {}", shell_quote(dir))).unwrap_or_default();
        let advice = format!(
            "`etcdutl repair --data-dir {dir}{wal_flag}` reports what can be recovered here. Keep \
             the directory, which may be the last copy of the data. Only if the other members accept \
             writes without this one, remove it (`etcdctl member remove ID`), move the directory \
             aside, add it again (`etcdctl member add {} --peer-urls=URLS`) and start it with \
             --initial-cluster-state=existing",
            shell_quote(&self.options.name)
        );
        BootError::NotRepaired { damage: damage.into(), reason: reason.into(), advice }
    }
}

/// Returns the minimum applied index of a replacement database, which must never be empty.
fn min_replacement_db_index(required_index: Index) -> Index {
    required_index.max(Index(1))
}
