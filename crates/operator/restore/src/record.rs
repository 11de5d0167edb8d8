//! The record of the last restore, which tells a later command what to resume or undo.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, bail};
use mainstay_types::ClusterId;
use serde::{Deserialize, Serialize};

use crate::files::{format_now, none_if_not_found, write_atomically};
use crate::{DataFacts, Risk, SetAsideMember, StagedMember};

const RECORD_FILE: &str = "last-restore.json";

/// The flag that undoes a restore.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct UndoArgs {
    /// Return to the data from before the last restore, or to the old data of this cluster ID. The
    /// current data is set aside.
    #[arg(long, value_name = "CLUSTER", require_equals = true, value_parser = parse_cluster_id)]
    pub undo: Option<Option<u64>>,
}

fn parse_cluster_id(text: &str) -> Result<u64, std::num::ParseIntError> {
    u64::from_str_radix(text, 16)
}

/// What the last restore has replaced. It is saved before anything stops.
///
/// Old data is identified by the cluster ID in its log, which no restored cluster shares. Undoing
/// therefore does not depend on how far the restore got, or on the names of directories.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RestoreRecord {
    /// When the first attempt started, in a form that can name a directory.
    pub started_at: String,
    /// The cluster from before the first attempt, if there was one.
    pub old_cluster_id: Option<u64>,
    /// The cluster that the latest attempt has staged.
    pub new_cluster_id: Option<u64>,
    /// The revision with which that cluster was staged.
    pub new_revision: i64,
    /// A text that differs for any other backup.
    pub backup_id: String,
    /// Whether the restore, or the undo that followed it, has succeeded.
    pub is_finished: bool,
}

impl RestoreRecord {
    /// Returns the record of a first attempt to replace the cluster `old_cluster_id`.
    pub fn new(old_cluster_id: Option<u64>) -> RestoreRecord {
        RestoreRecord {
            started_at: format_now(),
            old_cluster_id,
            new_cluster_id: None,
            new_revision: 0,
            backup_id: String::new(),
            is_finished: false,
        }
    }

    /// Reads the record in `dir`, if there is one.
    pub fn load(dir: &Path) -> Result<Option<RestoreRecord>> {
        let path = dir.join(RECORD_FILE);
        let name = path.display();
        let json = none_if_not_found(fs::read(&path)).with_context(|| name.to_string())?;
        let record = json.map(|json| serde_json::from_slice(&json)).transpose();
        record.with_context(|| format!("{name} is damaged, so delete it"))
    }

    /// Durably replaces the record in `dir`.
    pub fn save(&self, dir: &Path) -> Result<()> {
        write_atomically(dir, RECORD_FILE, &serde_json::to_vec_pretty(self)?)
            .with_context(|| format!("cannot write {}", dir.join(RECORD_FILE).display()))
    }

    /// Turns this into the record of an unfinished attempt to install `staged`.
    pub fn begin_attempt(&mut self, backup_id: &str, staged: &StagedMember) {
        self.new_cluster_id = Some(staged.cluster_id);
        self.new_revision = staged.revision;
        backup_id.clone_into(&mut self.backup_id);
        self.is_finished = false;
    }

    /// Returns whether restoring `backup_id` is another attempt at this restore, so that an undo
    /// still returns to the original data. It is not if the administrator has made the cluster serve
    /// in some other way, and now restores something else. `current` describes the data in place.
    pub fn is_retried_by(
        &self,
        backup_id: &str,
        is_serving: bool,
        current: Option<&DataFacts>,
    ) -> bool {
        let has_new_writes = current.is_some_and(|facts| {
            facts.cluster_id == self.new_cluster_id && facts.revision > self.new_revision
        });
        let was_used = is_serving || has_new_writes;
        !self.is_finished && (!was_used || self.backup_id == backup_id)
    }

    /// Returns the cluster that `--undo` returns to. `current_ids` are the clusters of the members
    /// that are in place, and `set_aside` is the old data of all hosts.
    pub fn choose_undo_target(
        record: Option<&RestoreRecord>,
        requested_id: Option<u64>,
        current_ids: &[u64],
        set_aside: &[SetAsideMember],
        accepted: &[Risk],
    ) -> Result<u64> {
        let has_data = |id: &u64| {
            current_ids.contains(id) || set_aside.iter().any(|member| member.cluster_id == *id)
        };
        let recorded_id = record.and_then(|record| record.old_cluster_id);
        let target_id = match requested_id.or(recorded_id) {
            Some(id) if has_data(&id) => id,
            Some(id) => bail!(
                "no data of cluster {} was found.{}",
                ClusterId(id),
                SetAsideMember::describe_all(set_aside)
            ),
            None => bail!(
                "no restore that replaced a cluster is recorded here.{}",
                SetAsideMember::describe_all(set_aside)
            ),
        };

        let is_superseded = |record: &RestoreRecord| {
            let is_unknown = |id: &u64| *id != target_id && Some(*id) != record.new_cluster_id;
            record.is_finished && current_ids.iter().any(is_unknown)
        };
        if requested_id.is_none() && record.is_some_and(is_superseded) {
            let explanation = "the data was replaced again after the restore that is recorded \
                               here, and that would be undone too";
            Risk::RevertChanges.require(accepted, explanation)?;
        }
        Ok(target_id)
    }

    /// Turns this into the record of an unfinished return to the cluster `target_id`.
    pub fn begin_undo(&mut self, target_id: u64) {
        self.old_cluster_id = Some(target_id);
        self.backup_id.clear();
        self.is_finished = false;
    }
}

/// Returns the message of an undo that finds the cluster `target_id` in place. It lists the other old
/// data, because the administrator may have meant an earlier restore.
pub fn describe_needless_undo(target_id: u64, set_aside: &[SetAsideMember]) -> String {
    let mut others = set_aside.to_vec();
    others.retain(|member| member.cluster_id != target_id);
    format!(
        "There is nothing to undo: cluster {} is still in place, or has already been put back.{}",
        ClusterId(target_id),
        SetAsideMember::describe_all(&others)
    )
}
