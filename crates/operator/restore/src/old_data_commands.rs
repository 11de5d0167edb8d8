//! The `old-data` commands, which list and delete what was set aside on this host.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use mainstay_cli::progress::start_spinner;
use mainstay_local_host::files::list_dir;
use mainstay_local_host::terminal::print_line;

use crate::{
    ConsentArgs, MemberDir, OldData, RestoreRecord, format_old_data, is_old_data_name,
    split_old_data_path,
};

/// The commands for old data on this host. The comments on the variants are their `--help` text.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum OldDataCommand {
    /// List the data that was set aside, newest first. A restore accepts each name as its backup.
    ///
    /// Example: `mainstay-operator old-data list /srv/etcd`
    List {
        /// The member's data directory, or the directory that contains it (default: /var/lib/etcd*).
        dir: Option<PathBuf>,
    },
    /// Delete one copy for good.
    ///
    /// Example: `mainstay-operator old-data delete NAME --dry-run`
    Delete {
        /// The copy's name in the list.
        name: PathBuf,
        /// The administrator's flags.
        #[command(flatten)]
        consent: ConsentArgs,
    },
}

impl OldDataCommand {
    /// Runs the command. A deployment may keep the record of an unfinished restore in `record_dir`,
    /// instead of the data directory.
    pub fn run(&self, record_dir: &Path) -> Result<()> {
        match self {
            OldDataCommand::List { dir: Some(dir) } => list(std::slice::from_ref(dir)),
            OldDataCommand::List { dir: None } => list(&find_usual_dirs()),
            OldDataCommand::Delete { name, consent } => delete(name, record_dir, consent),
        }
    }
}

/// Returns etcd's usual directory, and those to which tutorials restore.
fn find_usual_dirs() -> Vec<PathBuf> {
    let mut entries = list_dir(Path::new("/var/lib"));
    entries.retain(|(name, path)| name.starts_with("etcd") && path.is_dir());
    entries.into_iter().map(|(_, path)| path).collect()
}

fn list(paths: &[PathBuf]) -> Result<()> {
    let mut data_dirs = Vec::new();
    for path in paths {
        std::fs::read_dir(path).with_context(|| format!("cannot read {}", path.display()))?;
        let subdirs = list_dir(path).into_iter().filter(|(name, _)| !is_old_data_name(name));
        data_dirs.push(MemberDir::new(path));
        data_dirs.extend(subdirs.map(|(_, path)| MemberDir::new(&path)));
    }

    let spinner = start_spinner("Reading the old data");
    let mut copies = Vec::new();
    for dir in data_dirs {
        copies.extend(dir.list_old_data().into_iter().map(|name| read_copy(&dir, &name)));
    }
    drop(spinner);

    if copies.is_empty() {
        print_line(
            "There is no old data. If the member keeps its data elsewhere, pass that directory.",
        );
    } else {
        print_line(format_old_data(copies));
    }
    Ok(())
}

fn delete(path: &Path, record_dir: &Path, consent: &ConsentArgs) -> Result<()> {
    let describe_missing = || {
        let path = path.display();
        format!(
            "{path} is not old data. Take the whole name from `mainstay-operator old-data list`"
        )
    };
    let (dir, name) = split_old_data_path(path).with_context(describe_missing)?;
    ensure!(dir.list_old_data().contains(&name), describe_missing());
    let _lock = dir.lock()?;
    for record_dir in [dir.path(), record_dir].into_iter().filter(|dir| dir.read_dir().is_ok()) {
        RestoreRecord::check_may_delete(record_dir, &name)?;
    }

    print_line(format_old_data(vec![read_copy(&dir, &name)]));
    if consent.dry_run {
        return Ok(());
    }
    consent.confirm("This may be the only copy of some writes. Delete it for good?")?;
    dir.delete_old_data(&name)?;
    print_line(format_args!("Deleted {}.", path.display()));
    Ok(())
}

fn read_copy(dir: &MemberDir, name: &str) -> (String, OldData, Option<String>) {
    let label = dir.old_data(name).path().display().to_string().escape_debug().to_string();
    (label, OldData::read(dir, name), None)
}
