//! The record of an unfinished restore, which tells a later command what to resume or abort.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use mainstay_cli::etcdutl::TERMS_PER_EPOCH;
use mainstay_local_host::files::{delete_durably, none_if_not_found, write_atomically};
use serde::{Deserialize, Serialize};

use crate::machine::MemberKind;
use crate::{MemberDir, RestoreObservation, RestoreProgress, is_old_data_name};

const RECORD_FILE: &str = "unfinished-restore.json";

/// What a restore is doing. It is written before anything stops, and deleted once the restored or
/// the old cluster has been started. How far the restore has got is read from the data directories.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RestoreRecord {
    /// The name under which every host sets its data aside, such as `replaced-20270102T235808.123Z`.
    pub old_data_name: String,
    /// A text that differs for any other backup.
    pub(crate) backup_id: String,
    /// The ID of the restored cluster. No other cluster has it, unless this is a recovery.
    pub cluster_id: u64,
    /// The revision with which the restored member was staged.
    pub revision: i64,
    /// Its term at that time. It elects itself in a higher one before it serves a client.
    pub(crate) term: u64,
}

impl RestoreRecord {
    /// Reads the record in `dir`, if there is one.
    pub fn load(dir: &Path) -> Result<Option<RestoreRecord>> {
        let path = dir.join(RECORD_FILE);
        let name = path.display();
        let json = none_if_not_found(fs::read(&path)).with_context(|| name.to_string())?;
        let parse = |json: Vec<u8>| {
            let record: RestoreRecord = serde_json::from_slice(&json)?;
            // The member's user may be able to write this file.
            ensure!(is_old_data_name(&record.old_data_name), "it names no old data");
            Ok(record)
        };
        json.map(parse).transpose().with_context(|| format!("{name} is damaged, so delete it"))
    }

    /// Durably replaces the record in `dir`.
    pub(crate) fn save(&self, dir: &Path) -> Result<()> {
        write_atomically(dir, RECORD_FILE, &serde_json::to_vec_pretty(self)?)
            .with_context(|| format!("cannot write {}", dir.join(RECORD_FILE).display()))
    }

    /// Durably deletes the record in `dir`, if there is one.
    pub fn delete(dir: &Path) -> Result<()> {
        delete_durably(dir, RECORD_FILE)
    }

    /// Checks that no unfinished restore with its record in `dir` needs the old data `name`.
    pub fn check_may_delete(dir: &Path, name: &str) -> Result<()> {
        ensure!(
            RestoreRecord::load(dir)?.is_none_or(|record| record.old_data_name != name),
            "an unfinished restore has set {name} aside. Run that restore again, or abort it"
        );
        Ok(())
    }

    /// Returns how far the restore has got in one data directory.
    pub fn observe(&self, dir: &MemberDir) -> Result<RestoreObservation> {
        let set_aside = self.classify(&dir.old_data(&self.old_data_name))?;
        let mut observed = RestoreObservation::of_directory(self.classify(dir)?, set_aside);

        // Somebody may have set the restored member aside, long after an unnoticed interruption.
        let is_restored_member =
            |name: &String| *name != self.old_data_name && self.is_restored(&dir.old_data(name));
        if dir.list_old_data().iter().any(is_restored_member) {
            observed.progress = observed.progress.max(RestoreProgress::Superseded);
        }
        Ok(observed)
    }

    /// Returns where the member from before the restore is now, if `dir` had one.
    pub fn find_old_member(&self, dir: &MemberDir) -> Option<MemberDir> {
        let mut places = [dir.old_data(&self.old_data_name), dir.clone()].into_iter();
        places.find(|place| matches!(self.classify(place), Ok(Some(MemberKind::Other))))
    }

    /// Returns whether the backup is a survivor. Only a recovery starts an epoch after the first.
    pub fn is_recovery(&self) -> bool {
        self.term >= TERMS_PER_EPOCH
    }

    /// Returns whether the member in `dir` belongs to the restored cluster. A recovery keeps the
    /// cluster's ID, so the epoch of the last log entry tells its members from the old ones.
    fn is_restored(&self, dir: &MemberDir) -> bool {
        let has_reached_epoch = || {
            let (term, _) = dir.read_log_end().unwrap_or_default();
            term / TERMS_PER_EPOCH >= self.term / TERMS_PER_EPOCH
        };
        dir.cluster_id() == Some(self.cluster_id) && (!self.is_recovery() || has_reached_epoch())
    }

    /// Returns what kind of member `dir` has, if any.
    pub(crate) fn classify(&self, dir: &MemberDir) -> Result<Option<MemberKind>> {
        if !dir.with_path_context(dir.layout().member.try_exists())? {
            return Ok(None);
        }
        if !self.is_restored(dir) {
            return Ok(Some(MemberKind::Other));
        }

        let is_unused = dir.read_log().is_ok_and(|(_, log)| log.hard_state.term.0 == self.term);
        Ok(Some(if is_unused { MemberKind::Unused } else { MemberKind::Used }))
    }
}
