//! The `cluster` commands, which manage a cluster on plain hosts (`docs/guides/cluster.md`).
//!
//! On the workstation, `desired` derives each host's files from the cluster file, `fleet` compares
//! the hosts with them, and `run` executes the plans of `mainstay_operator_plan::cluster`. All work
//! on a host is done by an `agent`, which is this binary at the other end of an `ssh` session.

mod agent;
mod authority;
mod backup;
mod binaries;
mod desired;
mod fleet;
mod import;
mod instructions;
mod output;
mod protocol;
mod review;
mod run;
mod settings;
mod spec;
mod ssh;
mod steps;
#[cfg(test)]
mod tests;
mod verify;

use std::path::PathBuf;

use anyhow::{Result, ensure};
use clap::{Args, Subcommand};
use mainstay_restore::terminal::print_line;
use mainstay_restore::{ArchivePoint, UndoArgs};

use crate::host_address::HostAddress;
use desired::DesiredCluster;
use output::OutputDir;
use run::{Goal, RunArgs};
use spec::CLUSTER_FILE;
use steps::BackupSource;

const DEFAULT_DIR: &str = "etcd-cluster";

#[derive(Clone, Debug, Subcommand)]
pub enum ClusterCommand {
    /// Write the cluster file and the CA of a new cluster. Contacts no host.
    Init(InitArgs),
    /// Make the hosts match the cluster file.
    ///
    /// Creates the cluster, installs binaries, changes settings, renews certificates, and adds,
    /// replaces and removes hosts. It checks all hosts, shows its plan and asks first. If it is
    /// interrupted, run it again.
    Apply(RunArgs),
    /// Save a snapshot on this machine, and verify it.
    Backup(backup::SaveBackupArgs),
    /// Replace the cluster's data with a snapshot or an archive, or undo that.
    ///
    /// The backup is restored and tried before any member stops. The old data stays on the hosts.
    Restore(RestoreArgs),
    /// Rebuild the cluster from the most advanced survivor, after most members have lost their data.
    ///
    /// Writes that only the lost members had are lost. First delete the hosts that are gone from
    /// the cluster file.
    Recover(RunArgs),
    /// Take the cluster down, and uninstall it. Its data is set aside on each host.
    Reset(RunArgs),
    /// Rebuild a lost cluster directory from the hosts, except for the CA's key.
    Import(import::ImportArgs),
    /// Only write each host's files to DIR/hosts, for a tool such as Ansible. Contacts no host.
    WriteFiles(DirectoryArgs),
    /// Serve the workstation's requests on a host.
    #[command(hide = true)]
    Agent,
    /// Run one of the agent's tasks, as the member's user.
    #[command(hide = true)]
    MemberTask { json: String },
}

#[derive(Clone, Debug, Args)]
pub struct RestoreArgs {
    /// Snapshot file on this machine, or the URL of an archive that the first host can read.
    #[arg(value_name = "FILE|URL", required_unless_present = "undo", conflicts_with = "undo")]
    source: Option<String>,
    #[command(flatten)]
    point: ArchivePoint,
    #[command(flatten)]
    undo: UndoArgs,
    #[command(flatten)]
    run: RunArgs,
}

#[derive(Clone, Debug, Args)]
pub struct DirectoryArgs {
    /// Directory with the cluster file and the certificates.
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DIR)]
    dir: PathBuf,
    /// Private key of the CA, which is needed to issue certificates (default: DIR/ca.key).
    #[arg(long, value_name = "FILE")]
    ca_key: Option<PathBuf>,
}

#[derive(Clone, Debug, Args)]
pub struct InitArgs {
    /// DNS names or IP addresses of the hosts.
    #[arg(value_name = "HOST", required = true)]
    hosts: Vec<HostAddress>,
    /// Log in as root, or as this user with sudo (default: as your SSH configuration says).
    #[arg(long, value_name = "USER")]
    ssh_user: Option<String>,
    /// Certificate of an existing CA, whose key is not copied (default: create a CA).
    #[arg(long, value_name = "FILE", requires = "ca_key")]
    ca_cert: Option<PathBuf>,
    #[command(flatten)]
    directory: DirectoryArgs,
}

impl ClusterCommand {
    pub(crate) fn run(&self) -> Result<()> {
        match self {
            ClusterCommand::Init(args) => init(args),
            ClusterCommand::Apply(args) => run::run(args, Goal::Apply),
            ClusterCommand::Backup(args) => backup::run(args),
            ClusterCommand::Restore(args) => restore(args),
            ClusterCommand::Recover(args) => run::run(args, Goal::Recover),
            ClusterCommand::Reset(args) => run::run(args, Goal::Reset),
            ClusterCommand::Import(args) => import::run(args),
            ClusterCommand::WriteFiles(args) => write_files(args),
            ClusterCommand::Agent => agent::serve(),
            ClusterCommand::MemberTask { json } => agent::run_member_task(json),
        }
    }
}

fn restore(args: &RestoreArgs) -> Result<()> {
    let Some(source) = &args.source else {
        return run::run(&args.run, Goal::Undo(args.undo.undo.flatten()));
    };
    let source = BackupSource::open(source, &args.point, &args.run.consent.accept)?;
    run::run(&args.run, Goal::Restore(&source))
}

fn init(args: &InitArgs) -> Result<()> {
    let DirectoryArgs { dir, ca_key } = &args.directory;
    let mut output = create_directory(dir)?;
    output.add(CLUSTER_FILE, spec::render_new(&args.hosts, args.ssh_user.as_deref())?);
    match args.ca_cert.as_ref().zip(ca_key.as_ref()) {
        Some((cert_path, key_path)) => authority::adopt(cert_path, key_path, &mut output)?,
        None => {
            ensure!(ca_key.is_none(), "--ca-key needs --ca-cert for a new cluster");
            authority::create(&mut output)?;
        }
    }
    DesiredCluster::load(&mut output, ca_key.as_deref())?;
    output.write()?;

    let dir = instructions::quote_path(dir)?;
    let dir_flag = if dir == DEFAULT_DIR { String::new() } else { format!(" --dir {dir}") };
    print_line(format_args!(
        "Wrote {dir}/{CLUSTER_FILE} and the certificates. Keep the directory private, and back it \
         up.\nReview the file, and create the cluster:\n  mainstay-operator cluster apply{dir_flag}"
    ));
    Ok(())
}

/// Returns a directory for a cluster's files, unless it already has some.
fn create_directory(path: &std::path::Path) -> Result<OutputDir> {
    let mut output = OutputDir::new(path)?;
    ensure!(
        !std::fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_some()),
        "{} is not empty. To change its cluster, edit {CLUSTER_FILE} there. Otherwise pass another \
         --dir",
        path.display()
    );
    output.add(".gitignore", "*\n".to_owned());
    Ok(output)
}

fn write_files(args: &DirectoryArgs) -> Result<()> {
    let mut output = OutputDir::new(&args.dir)?;
    let desired = DesiredCluster::load(&mut output, args.ca_key.as_deref())?;
    output.write()?;
    print_line(format_args!("The hosts' files are in {}.", args.dir.join("hosts").display()));
    for note in desired.notes {
        print_line(note);
    }
    Ok(())
}
