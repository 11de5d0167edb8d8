//! Recovers a member without peers from its own files.
//!
//! No other member relies on its vote or its entries, so its log can restart after the database's
//! last applied entry ([`RecoverableLog`]). A missing database counts as an empty one. The member
//! recovers automatically if nothing is lost, or if upstream etcd would also start. Any other loss
//! is left to the operator, who may have a better copy.

use mainstay_raft::Snapshot;
use mainstay_types::Index;
use mainstay_wal::recovery::{DbPosition, RecoverableLog};
use mainstay_wal::{WalMetadata, snap};

use super::RepairContext;
use super::surviving_log::{read_members_from_db, to_identity};
use crate::startup::boot::open_state_machine;
use crate::startup::error::BootError;
use crate::startup::log::{read_applied_position, warn_about_lost_entries};

impl RepairContext<'_> {
    /// Restarts the log at the member's own database. Returns false if the member may have peers,
    /// or if its database is unusable. `damage` describes why the startup failed.
    ///
    /// # Errors
    /// Returns [`BootError::NotRepaired`] if the operator must first accept a loss of data. Also
    /// fails on an I/O error.
    pub(super) fn recover_single_member(&self, damage: &str) -> Result<bool, BootError> {
        if read_members_from_db(self).is_some_and(|members| members.len() > 1) {
            return Ok(false);
        }

        let disk = &**self.disk;
        let wal_dir = self.options.wal_path();
        let snap_dir = self.options.snap_path();
        let _locks = mainstay_wal::lock_segments(disk, &wal_dir)?;
        let (applied_index, applied_term) = read_applied_position(disk, self.options);
        let db_position =
            DbPosition { index: applied_index, term: applied_term, is_only_voter: true };
        let log = RecoverableLog::read(disk, &wal_dir, &snap_dir, db_position)?;
        let Ok(log_owner) = log.check_matches_db() else { return Ok(false) };

        let loss = log.lost_entries();
        // Without a database, only a complete log proves that no member was ever added.
        if log.mentions_other_members() || (applied_index == Index(0) && loss.is_some()) {
            return Ok(false);
        }

        let db_state = match self.load_single_member_state(log_owner) {
            Err(error) if error.is_db_damage() => None,
            result => result?,
        };
        let Some(mut snapshot) = db_state.filter(|db_state| db_state.index == applied_index) else {
            return Ok(false);
        };

        if applied_index > Index(0) && log.has_snapshot_after_db() {
            let reason = "this is the only member of its cluster, and nothing proves that this \
                          outdated database is its own";
            return Err(self.not_repaired_error(damage, reason));
        }
        if let Some(loss) = loss.filter(|_| !log.is_loss_from_dropped_writes()) {
            let reason =
                format!("this is the only member of its cluster, and starting would lose {loss}");
            return Err(self.not_repaired_error(damage, reason));
        }

        let Ok(new_log) = log.build_replacement_log(snapshot.conf_state.clone()) else {
            return Ok(false);
        };
        snapshot.term = new_log.snapshot_record.term;

        // Warn before replacing the log. After a crash, the next startup could not detect the loss.
        if let Some(loss) = loss {
            warn_about_lost_entries(self.options, loss);
        }
        let last_index = log.last_index();
        snap::reset_to_snapshot(disk, &snap_dir, &snapshot)?;
        log.replace(disk, &wal_dir, &new_log)?;
        mainstay_events::emit!(
            self.options.events,
            Damage,
            warn,
            "applied-index" = applied_index.0,
            "last-index" = last_index.0,
            kept = %wal_dir.join("*.wal.*").display(),
            "the log was restarted at the database of this single member"
        );
        Ok(true)
    }

    /// Verifies every page of the database, and returns its state if it is empty or proves that
    /// `owner` is the only member. Creates the file if it is missing.
    fn load_single_member_state(&self, owner: WalMetadata) -> Result<Option<Snapshot>, BootError> {
        let state_machine =
            open_state_machine(self.disk, self.options, to_identity(owner), self.seed)?;
        let db_state = mainstay_apply::committed_state(state_machine.backend())?.snapshot;
        if db_state.index == Index(0) {
            return Ok(Some(db_state));
        }

        // etcd 3.5 and older do not always update the member rows, so those need a second source.
        let are_member_rows_current = state_machine.storage_version().is_some()
            || state_machine.has_matching_conf_state()?
            || self
                .load_newest_snap_file()?
                .is_some_and(|file| file.conf_state == db_state.conf_state);
        let is_only_member =
            db_state.conf_state.voters == [owner.member] && db_state.conf_state.learners.is_empty();
        Ok((are_member_rows_current && is_only_member).then_some(db_state))
    }

    fn load_newest_snap_file(&self) -> Result<Option<Snapshot>, BootError> {
        let snap_dir = self.options.snap_path();
        let newest_name = snap::list(&**self.disk, &snap_dir)?.pop();
        Ok(newest_name.and_then(|name| snap::load(&**self.disk, &snap_dir, name).ok()))
    }
}
