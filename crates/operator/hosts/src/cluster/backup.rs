//! The `backup` command, which saves a verified snapshot through SSH.
//!
//! It needs only one working host, takes no lock, and accepts a cluster of another version.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use mainstay_cli::args::parse_duration_flag;
use mainstay_cli::progress::start_spinner;
use mainstay_env_os::{OsDisk, sync_directory_if_supported};
use mainstay_restore::terminal::print_line;
use mainstay_restore::{Backup, format_facts};
use tempfile::NamedTempFile;

use super::DEFAULT_DIR;
use super::binaries::{Binaries, BinariesArgs};
use super::output::OutputDir;
use super::protocol::{AgentRequest, HostFiles};
use super::spec::{CLUSTER_FILE, ClusterSpec};
use super::ssh::AgentSession;
use crate::host_address::HostAddress;

#[derive(Clone, Debug, clap::Args)]
pub struct SaveBackupArgs {
    /// Snapshot file to write, which must not exist.
    file: PathBuf,
    /// Directory with the cluster file.
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DIR)]
    dir: PathBuf,
    /// How long to wait for a host that sends nothing.
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = parse_duration_flag)]
    timeout: Duration,
    #[command(flatten)]
    binaries: BinariesArgs,
}

pub(super) fn run(args: &SaveBackupArgs) -> Result<()> {
    let name = args.file.display();
    ensure!(!args.file.exists(), "{name} already exists");
    let (spec, _) = ClusterSpec::load(&OutputDir::new(&args.dir)?)?;
    let binaries = Binaries::find(&args.binaries)?;
    let file_dir = std::path::absolute(&args.file)?.with_file_name("");

    // Before a recovery, a survivor's data is worth saving although it may be behind.
    let attempts = [true, false]
        .into_iter()
        .flat_map(|needs_quorum| spec.addresses().map(move |address| (address, needs_quorum)));
    for (address, needs_quorum) in attempts {
        let mut file =
            NamedTempFile::new_in(&file_dir).with_context(|| format!("cannot write {name}"))?;
        let result = download(&spec, address, needs_quorum, &binaries, args.timeout, &mut file)
            .and_then(|()| verify(file.path()));
        let backup = match result {
            Ok(backup) => backup,
            Err(error) => {
                print_line(format_args!("Warning: no snapshot from {address}: {error:#}"));
                continue;
            }
        };

        file.as_file().sync_all()?;
        file.persist_noclobber(&args.file).with_context(|| format!("cannot write {name}"))?;
        sync_directory_if_supported(&file_dir)?;
        print_line(format_args!("Saved and verified {name}, from {address}."));
        print_line(format_facts(&[("Backup", Some(&backup.facts))]));
        if !needs_quorum {
            print_line("Warning: no member has a quorum, so the latest writes may be missing.");
        }
        for warning in backup.warnings {
            print_line(format_args!("Warning: in a restore, {warning}."));
        }
        return Ok(());
    }
    bail!("no host has provided a snapshot, and nothing was written")
}

fn download(
    spec: &ClusterSpec,
    address: &HostAddress,
    needs_quorum: bool,
    binaries: &Binaries,
    timeout: Duration,
    file: &mut NamedTempFile,
) -> Result<()> {
    let mut agent = AgentSession::open(&spec.ssh_destination(address), binaries, timeout)?;
    let files: HostFiles = agent.call(&AgentRequest::ReadFiles)?;
    let stored_spec = files.get(CLUSTER_FILE).and_then(|text| ClusterSpec::parse(text).ok());
    ensure!(
        stored_spec.is_some_and(|stored_spec| stored_spec.id == spec.id),
        "it does not belong to this cluster"
    );

    let _spinner = start_spinner(format!("Downloading a snapshot from {address}"));
    agent.download(&AgentRequest::DownloadSnapshot { address: address.clone(), needs_quorum }, file)
}

/// Runs the checks of a restore.
fn verify(path: &Path) -> Result<Backup> {
    let _spinner = start_spinner("Verifying the snapshot");
    let backup = Backup::inspect(path, &[mainstay_restore::Risk::CorruptAlarm])?;
    mainstay_snapshot_file::verify(&OsDisk, path)?;
    Ok(backup)
}
