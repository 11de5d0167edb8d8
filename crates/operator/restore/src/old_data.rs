//! Data that was set aside in a directory `replaced-TIME`, which is a backup like any other.

use std::cmp::Reverse;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result};
use jiff::Timestamp;
use mainstay_cli::table::format_table;
use mainstay_env_os::{OpenDirectory, OsDisk};
use mainstay_local_host::files::list_dir;
use mainstay_snapshot_file::{LoggedDb, check_damage_marker, verify_page_checksums};
use mainstay_types::format_bytes;
use mainstay_wal::recovery::LostEntries;
use serde::{Deserialize, Serialize};

use crate::time_in_name::find_time_in_name;
use crate::{DataFacts, MemberDir, is_old_data_name, read_corrupt_members};

/// One host's copy of data that was set aside.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct OldData {
    /// The name of its directory, which is the same on all hosts that set their data aside together.
    pub name: String,
    /// What its database contains, if that is intact. After a crash, its log has later writes.
    pub facts: Option<DataFacts>,
    /// The space that deleting it would free.
    pub disk_bytes: u64,
    /// The term and index of its last log entry, if the log is readable.
    pub log_end: Option<(u64, u64)>,
    /// Whether a CORRUPT alarm names this member.
    pub is_corrupt: bool,
}

impl OldData {
    /// Reads the copy `name` in a data directory. This reads the whole database.
    pub fn read(data_dir: &MemberDir, name: &str) -> OldData {
        let dir = data_dir.old_data(name);
        let member_id = dir.read_wal_metadata().map_or(0, |owner| owner.member.0);
        let corrupt_ids = read_corrupt_members(&dir.db_path()).unwrap_or_default();
        OldData {
            name: name.to_owned(),
            facts: verify_pages(&dir).and_then(|()| DataFacts::read_dir(&dir)).ok(),
            disk_bytes: measure_disk_bytes(dir.path()),
            log_end: dir.read_log_end(),
            is_corrupt: corrupt_ids.contains(&member_id),
        }
    }

    /// Returns the cells of a table with the columns name, time, revision, keys and size.
    fn to_cells(&self, label: &str) -> Vec<String> {
        let [time, revision, key_count] = match &self.facts {
            Some(_) if self.log_end.is_none() => ["unreadable log", "-", "-"].map(str::to_owned),
            Some(facts) => {
                [facts.format_time(), facts.revision.to_string(), facts.format_key_count()]
            }
            None => ["unreadable", "-", "-"].map(str::to_owned),
        };
        vec![label.to_owned(), time, revision, key_count, format_bytes(self.disk_bytes)]
    }
}

/// Returns a table of old data, newest first. Each copy comes with the text that names it in a
/// command, and with its hosts if there can be several.
pub fn format_old_data(mut copies: Vec<(String, OldData, Option<String>)>) -> String {
    // One restore can set several directories aside under one name, including a stale one.
    copies.sort_by_cached_key(|(_, copy, _)| {
        let time = copy.facts.as_ref().and_then(|facts| facts.time.clone());
        Reverse((copy.name.clone(), time))
    });
    let mut headers = vec!["NAME", "TIME", "REVISION", "KEYS", "SIZE"];
    headers.extend(copies.iter().any(|(.., hosts)| hosts.is_some()).then_some("HOSTS"));
    let to_row = |(label, copy, hosts): (String, OldData, Option<String>)| {
        let mut cells = copy.to_cells(&label);
        cells.extend(hosts);
        cells
    };
    format_table(&headers, &Vec::from_iter(copies.into_iter().map(to_row)))
}

fn measure_disk_bytes(path: &Path) -> u64 {
    let mut total_bytes = 0;
    let mut pending_paths = vec![path.to_owned()];
    while let Some(path) = pending_paths.pop() {
        let Ok(metadata) = fs::symlink_metadata(&path) else { continue };
        total_bytes += metadata.blocks() * 512;
        if metadata.is_dir() {
            pending_paths.extend(list_dir(&path).into_iter().map(|(_, path)| path));
        }
    }
    total_bytes
}

/// Checks that a former member has stopped, and that its files are intact.
pub(crate) fn check_restorable(member: &MemberDir) -> Result<()> {
    member.check_unused().context("its member is running. Stop it, or save a snapshot")?;
    member.read_log().with_context(|| {
        format!(
            "its log is unreadable. To restore its database and what remains of the log, which \
             may lack the latest writes, restore the file {}",
            member.db_path().display()
        )
    })?;
    verify_pages(member)
}

/// Writes a database with all of a member's writes to `target`, and returns those that its log has
/// lost. The member is not changed.
pub(crate) fn export_db(db: &LoggedDb, target: &Path) -> Result<Option<LostEntries>> {
    let copy = || {
        // The copy goes to the member's user, who must not get root to read another file.
        let path = std::path::absolute(&db.path)?;
        let snap_dir = OpenDirectory::open(&path.with_file_name(""))?;
        let mut file = snap_dir.open_file(path.file_name().unwrap_or_default())?;
        io::copy(&mut file, &mut File::create(target)?)
    };
    copy().with_context(|| format!("cannot copy {}", db.path.display()))?;
    Ok(db.apply_log(&(Arc::new(OsDisk) as _), target)?)
}

pub(crate) fn verify_pages(member: &MemberDir) -> Result<()> {
    let disk = Arc::new(OsDisk) as _;
    check_damage_marker(&disk, &member.db_path())?;
    Ok(verify_page_checksums(&disk, &member.db_path())?)
}

/// Splits the path of old data into its data directory and its name.
pub fn split_old_data_path(path: &Path) -> Option<(MemberDir, String)> {
    let path: PathBuf = std::path::absolute(path).ok()?.components().collect();
    let name = path.file_name()?.to_str().filter(|name| is_old_data_name(name))?;
    Some((MemberDir::new(path.parent()?), name.to_owned()))
}

/// Returns the time in the name of old data.
pub(crate) fn read_set_aside_time(dir: &MemberDir) -> Option<Timestamp> {
    let (_, name) = split_old_data_path(dir.path())?;
    find_time_in_name(&name)?.timestamp
}

#[cfg(test)]
mod tests {
    use super::*;

    fn create_copy(label: &str, name: &str, time: &str) -> (String, OldData, Option<String>) {
        let copy = OldData {
            name: name.to_owned(),
            facts: Some(DataFacts { time: Some(time.to_owned()), ..DataFacts::default() }),
            disk_bytes: 0,
            log_end: Some((1, 1)),
            is_corrupt: false,
        };
        (label.to_owned(), copy, None)
    }

    #[test]
    fn list_is_ordered_by_name_and_then_by_time() {
        let table = format_old_data(vec![
            create_copy("third", "replaced-1", "2027-01-03"),
            create_copy("second", "replaced-2", "2027-01-01"),
            create_copy("first", "replaced-2", "2027-01-02"),
        ]);

        let positions = ["first", "second", "third"].map(|label| table.find(label).unwrap());
        assert!(positions.is_sorted(), "{table}");
    }

    #[test]
    fn list_marks_copy_with_unreadable_log() {
        let (label, mut copy, hosts) = create_copy("damaged", "replaced-1", "2027-01-01");
        copy.log_end = None;

        let table = format_old_data(vec![(label, copy, hosts)]);
        assert!(table.contains("unreadable log"), "{table}");
    }
}
