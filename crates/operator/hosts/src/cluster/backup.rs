//! The `backup` command, which saves a verified snapshot through SSH.
//!
//! It needs only one working host, takes no lock, and accepts a cluster of another version. Any
//! member with a quorum has the latest data. Without one, the member with the highest revision does.

use std::cmp::Reverse;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use mainstay_cli::args::parse_duration_flag;
use mainstay_cli::progress::start_spinner;
use mainstay_env_os::{OsDisk, sync_directory_if_supported};
use mainstay_restore::terminal::print_line;
use mainstay_restore::{Backup, Risk, describe_time, format_facts, read_corrupt_members};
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
    /// Save the snapshot despite an error that names this risk. A restore will name it again.
    #[arg(long, value_name = "RISK", value_delimiter = ',')]
    accept: Vec<Risk>,
    #[command(flatten)]
    binaries: BinariesArgs,
}

/// A host whose member responds.
struct Candidate {
    address: HostAddress,
    agent: AgentSession,
    revision: i64,
}

pub(super) fn run(args: &SaveBackupArgs) -> Result<()> {
    ensure!(!args.file.exists(), "{} already exists", args.file.display());
    let (spec, _) = ClusterSpec::load(&OutputDir::new(&args.dir)?)?;
    let binaries = Binaries::find(&args.binaries)?;

    let mut candidates = Vec::new();
    for address in spec.addresses() {
        let mut candidate = match connect(&spec, address, &binaries, args.timeout) {
            Ok(candidate) => candidate,
            Err(error) => {
                print_line(format_args!("Warning: no snapshot from {address}: {error:#}"));
                continue;
            }
        };
        if save_from(&mut candidate, true, args)? {
            return Ok(());
        }
        candidates.push(candidate);
    }

    // Before a recovery, a survivor's data is worth saving although it may be behind.
    candidates.sort_by_key(|candidate| Reverse(candidate.revision));
    for candidate in &mut candidates {
        if save_from(candidate, false, args)? {
            print_line("Warning: no member has a quorum, so the latest writes may be missing.");
            return Ok(());
        }
    }
    bail!("no host has provided a snapshot, and nothing was written")
}

fn connect(
    spec: &ClusterSpec,
    address: &HostAddress,
    binaries: &Binaries,
    timeout: Duration,
) -> Result<Candidate> {
    let mut agent = AgentSession::open(&spec.ssh_destination(address), binaries, timeout)?;
    let files: HostFiles = agent.call(&AgentRequest::ReadFiles)?;
    let stored_spec = files.get(CLUSTER_FILE).and_then(|text| ClusterSpec::parse(text).ok());
    ensure!(
        stored_spec.is_some_and(|stored_spec| stored_spec.id == spec.id),
        "it does not belong to this cluster"
    );
    let revision = agent.call(&AgentRequest::ReadRevision(address.clone()))?;
    Ok(Candidate { address: address.clone(), agent, revision })
}

/// Saves a snapshot of one member. Returns false if another member may do better.
fn save_from(candidate: &mut Candidate, needs_quorum: bool, args: &SaveBackupArgs) -> Result<bool> {
    let name = args.file.display();
    let file_dir = std::path::absolute(&args.file)?.with_file_name("");
    let mut file =
        NamedTempFile::new_in(&file_dir).with_context(|| format!("cannot write {name}"))?;
    let address = candidate.address.clone();
    let mut backup = match download(candidate, needs_quorum, &mut file) {
        Ok(backup) => backup,
        Err(error) if error.downcast_ref::<io::Error>().is_some_and(is_out_of_space) => {
            return Err(error.context(format!("cannot write {name}")));
        }
        Err(error) => {
            // The second attempt may still take an older snapshot from this member.
            let kind = if needs_quorum { "up-to-date snapshot" } else { "snapshot" };
            print_line(format_args!("Warning: no {kind} from {address}: {error:#}"));
            return Ok(false);
        }
    };

    if !read_corrupt_members(file.path())?.is_empty() {
        let explanation = format!(
            "the cluster has a CORRUPT alarm, so a restore would refuse the snapshot, and nothing \
             was written. The alarm does not name {address}"
        );
        Risk::CorruptAlarm.require(&args.accept, explanation)?;
    }

    file.as_file().sync_all()?;
    file.persist_noclobber(&args.file).with_context(|| format!("cannot write {name}"))?;
    sync_directory_if_supported(&file_dir)?;
    print_line(format_args!("Saved and verified {name}, from {address}."));
    backup.facts.time = Some(describe_time(jiff::Timestamp::now(), "now"));
    print_line(format_facts(&[("Backup", Some(&backup.facts))]));
    for warning in backup.warnings {
        print_line(format_args!("Warning: in a restore, {warning}."));
    }
    Ok(true)
}

/// Downloads a snapshot, and runs the checks of a restore that depend on the member.
fn download(
    candidate: &mut Candidate,
    needs_quorum: bool,
    file: &mut NamedTempFile,
) -> Result<Backup> {
    let address = candidate.address.clone();
    let spinner = start_spinner(format!("Downloading a snapshot from {address}"));
    let peer_url = address.peer_url();
    candidate.agent.download(&AgentRequest::DownloadSnapshot { address, needs_quorum }, file)?;

    spinner.set_message("Verifying the snapshot");
    let backup = Backup::inspect(file.path(), &[Risk::CorruptAlarm])?;
    mainstay_snapshot_file::verify(&OsDisk, file.path())?;
    let corrupt_ids = read_corrupt_members(file.path())?;
    let mut members = backup.facts.members.iter();
    ensure!(
        !members
            .any(|member| member.peer_urls.contains(&peer_url) && corrupt_ids.contains(&member.id)),
        "a CORRUPT alarm names its member"
    );
    Ok(backup)
}

fn is_out_of_space(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}
