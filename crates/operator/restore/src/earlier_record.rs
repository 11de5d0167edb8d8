//! The record `last-restore.json`, which earlier versions of Mainstay have written.
//!
//! It lacks the term of the staged member, so nothing shows whether that member has served, and its
//! restore cannot be resumed or aborted. Under kubeadm, a copy of the record is in the directory of
//! the old cluster's settings, which is named after the start of the restore.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use mainstay_local_host::files::{delete_durably, list_dir, none_if_not_found};
use mainstay_types::{ClusterId, shell_quote};
use serde::Deserialize;

use crate::MemberDir;
use crate::old_data::read_set_aside_time;
use crate::time_in_name::find_time_in_name;

const RECORD_FILE: &str = "last-restore.json";

/// What an earlier version has recorded about a restore.
#[derive(Debug, Deserialize)]
pub struct EarlierRecord {
    started_at: String,
    old_cluster_id: Option<u64>,
    /// This is empty during a return to `old_cluster_id`, which `--undo` has started.
    backup_id: String,
    is_finished: bool,
    #[serde(skip)]
    dir: PathBuf,
}

impl EarlierRecord {
    /// Reads the record in `dir`, if there is one whose restore has not finished.
    pub fn load_unfinished(dir: &Path) -> Result<Option<EarlierRecord>> {
        Ok(EarlierRecord::load(dir)?.filter(|record| !record.is_finished))
    }

    fn load(dir: &Path) -> Result<Option<EarlierRecord>> {
        let path = dir.join(RECORD_FILE);
        let name = path.display();
        let json = none_if_not_found(fs::read(&path)).with_context(|| name.to_string())?;
        let record = json.map(|json| serde_json::from_slice(&json)).transpose();
        let record: Option<EarlierRecord> =
            record.with_context(|| format!("{name} is damaged, so delete it"))?;
        Ok(record.map(|record| EarlierRecord { dir: dir.to_owned(), ..record }))
    }

    /// Durably deletes the record in `dir`, if there is one.
    pub(crate) fn delete(dir: &Path) -> Result<()> {
        delete_durably(dir, RECORD_FILE)
    }

    /// Returns the directory in which this restore has saved the old cluster's settings.
    pub fn settings_dir(&self) -> PathBuf {
        self.dir.join(&self.started_at)
    }

    /// Returns the directory below `record_dir` that has the settings of `old_data`. That is the one
    /// of the last restore before the data was set aside, if that has replaced the same cluster.
    pub fn find_settings(record_dir: &Path, old_data: &MemberDir) -> Result<Option<PathBuf>> {
        let set_aside_at = read_set_aside_time(old_data);
        for (name, dir) in list_dir(record_dir).into_iter().rev() {
            let started_at = find_time_in_name(&name).and_then(|time| time.timestamp);
            if dir.is_dir()
                && started_at <= set_aside_at
                && let Some(record) = EarlierRecord::load(&dir)?
            {
                return Ok((record.old_cluster_id == old_data.cluster_id()).then_some(dir));
            }
        }
        Ok(None)
    }

    /// Says how to get the old cluster back, given the commands that list and restore old data.
    pub fn describe_steps(&self, list_command: &str, restore_command: &str) -> String {
        let record_path = shell_quote(self.dir.join(RECORD_FILE));
        // An undo sets the unwanted data aside, so the time says nothing about the wanted data.
        if let Some(id) = self.old_cluster_id.filter(|_| self.backup_id.is_empty()) {
            return format!(
                "an earlier version of Mainstay has left its return to cluster {} unfinished.\n\
                 List the old data with: {list_command}\n\
                 Restore that of this cluster, as --dry-run shows it, with: {restore_command}\n\
                 If there is none, it is back in place. Start its members, and run: rm {record_path}",
                ClusterId(id)
            );
        }
        format!(
            "an earlier version of Mainstay has left a restore unfinished, which this one cannot \
             abort. To finish it, run it again.\n\
             To go back, look for data that was set aside from {} on, with: {list_command}\n\
             If there is any, restore the first such data with: {restore_command}\n\
             Otherwise the old data is still in place. Start its members, and run: rm {record_path}",
            self.started_at.escape_debug()
        )
    }
}

#[cfg(test)]
mod tests {
    use mainstay_testing::TestDirectory;

    use super::*;

    #[test]
    fn unfinished_undo_names_its_cluster_instead_of_time() {
        let directory = TestDirectory::new("earlier-undo");
        for (backup_id, is_undo) in [("", true), ("revision 2, keys: 1", false)] {
            let json = serde_json::json!({
                "started_at": "20260104T035530.123Z", "old_cluster_id": 0xabc, "new_cluster_id": null,
                "new_revision": 0, "backup_id": backup_id, "is_finished": false,
            });
            fs::write(directory.path().join(RECORD_FILE), json.to_string()).unwrap();

            let record = EarlierRecord::load_unfinished(directory.path()).unwrap().unwrap();
            let steps = record.describe_steps("list", "restore NAME");
            assert_eq!(steps.contains("return to cluster abc"), is_undo, "{steps}");
            assert_eq!(steps.contains("20260104T035530.123Z"), !is_undo, "{steps}");
        }
    }
}
