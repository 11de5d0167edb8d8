//! The `old-data` commands, which list and delete what was set aside on this host.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use mainstay_cli::progress::start_spinner;

use crate::files::list_dir;
use crate::terminal::print_line;
use crate::{
    ConsentArgs, MemberDir, OldData, format_old_data, is_old_data_name, split_old_data_path,
};

/// The commands for old data on this host. The comments on the variants are their `--help` text.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum OldDataCommand {
    /// List the data that was set aside, newest first. A restore accepts each name as its backup.
    List {
        /// The member's data directory, or the directory that contains it.
        #[arg(default_value = "/var/lib/etcd")]
        dir: PathBuf,
    },
    /// Delete one copy for good.
    Delete {
        /// The copy's name in the list.
        name: PathBuf,
        /// The administrator's flags.
        #[command(flatten)]
        consent: ConsentArgs,
    },
}

impl OldDataCommand {
    /// Runs the command.
    pub fn run(&self) -> Result<()> {
        match self {
            OldDataCommand::List { dir } => list(dir),
            OldDataCommand::Delete { name, consent } => delete(name, consent),
        }
    }
}

fn list(path: &Path) -> Result<()> {
    std::fs::read_dir(path).with_context(|| format!("cannot read {}", path.display()))?;
    let subdirs = list_dir(path).into_iter().filter(|(name, _)| !is_old_data_name(name));
    let mut data_dirs = vec![MemberDir::new(path)];
    data_dirs.extend(subdirs.map(|(_, path)| MemberDir::new(&path)));

    let spinner = start_spinner("Reading the old data");
    let mut copies = Vec::new();
    for dir in data_dirs {
        copies.extend(dir.list_old_data().into_iter().map(|name| read_copy(&dir, &name)));
    }
    drop(spinner);

    if copies.is_empty() {
        print_line(format_args!("{} has no old data.", path.display()));
    } else {
        print_line(format_old_data(copies));
    }
    Ok(())
}

fn delete(path: &Path, consent: &ConsentArgs) -> Result<()> {
    let describe_missing = || {
        let path = path.display();
        format!(
            "{path} is not old data. Take the whole name from `mainstay-operator old-data list`"
        )
    };
    let (dir, name) = split_old_data_path(path).with_context(describe_missing)?;
    ensure!(dir.list_old_data().contains(&name), describe_missing());
    let _lock = dir.lock()?;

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
