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
mod old_data;
mod output;
mod protocol;
mod recover;
mod restore;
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
use mainstay_local_host::terminal::print_line;
use mainstay_types::shell_quote;

use crate::host_address::HostAddress;
use desired::DesiredCluster;
use output::OutputDir;
use run::{Goal, RunArgs};
use spec::CLUSTER_FILE;

const DEFAULT_DIR: &str = "etcd-cluster";

#[derive(Clone, Debug, Subcommand)]
pub enum ClusterCommand {
    /// Write the cluster file and the CA of a new cluster. Contacts no host.
    ///
    /// Example: `mainstay-operator cluster init --ssh-user root 10.0.0.1 10.0.0.2 10.0.0.3`
    Init(InitArgs),
    /// Make the hosts match the cluster file.
    ///
    /// Creates the cluster, installs binaries, changes settings, renews certificates, and adds,
    /// replaces and removes hosts. It checks all hosts, shows its plan and asks first. If it is
    /// interrupted, run it again.
    ///
    /// Example: `mainstay-operator cluster apply --replace 10.0.0.3`
    Apply(RunArgs),
    /// Save a snapshot on this machine, and verify it.
    ///
    /// Example: `mainstay-operator cluster backup etcd.db`
    Backup(backup::SaveBackupArgs),
    /// Replace the cluster's data with a snapshot, an archive or old data.
    ///
    /// The backup is restored and tried before any member stops. The replaced data stays on the hosts,
    /// and the command ends by printing how to go back to it.
    ///
    /// Example: `mainstay-operator cluster restore s3://backup/etcd --to-time -10m`
    Restore(restore::RestoreArgs),
    /// List or delete the data that the hosts have set aside.
    #[command(subcommand)]
    OldData(old_data::ClusterOldDataCommand),
    /// Restore the survivor with the latest log, after most members have lost their data.
    ///
    /// Writes that only the lost members had are lost. First delete the hosts that are gone from
    /// the cluster file. The survivor's data is copied and tried before any member stops.
    ///
    /// Data that cannot be compared with the other survivors' stops the recovery. --replace HOST
    /// leaves that host's data out, even if it is the newest.
    ///
    /// Example: `mainstay-operator cluster recover --dry-run`
    Recover(recover::ClusterRecoverArgs),
    /// Take the cluster down, and uninstall it. Its data is set aside on each host.
    ///
    /// Example: `mainstay-operator cluster reset --dir drill`
    Reset(RunArgs),
    /// Rebuild a lost cluster directory from the hosts, except for the CA's key.
    ///
    /// Example: `mainstay-operator cluster import root@10.0.0.1`
    Import(import::ImportArgs),
    /// Only write each host's files to DIR/hosts, for a tool such as Ansible. Contacts no host.
    ///
    /// Example: `mainstay-operator cluster write-files`
    WriteFiles(DirectoryArgs),
    /// Serve the workstation's requests on a host.
    #[command(hide = true)]
    Agent,
    /// Stage a member for the agent, as the member's user.
    #[command(hide = true)]
    Stage { json: String },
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

impl DirectoryArgs {
    /// Returns the `cluster` command `name` with these flags, which the administrator can paste.
    fn format_command(&self, name: &str) -> String {
        let mut command = format!("mainstay-operator cluster {name}");
        if self.format_dir() != DEFAULT_DIR {
            command += &format!(" --dir {}", self.format_dir());
        }
        if let Some(path) = &self.ca_key {
            command += &format!(" --ca-key {}", shell_quote(path));
        }
        command
    }

    fn format_dir(&self) -> String {
        shell_quote(self.dir.components().as_path())
    }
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
            ClusterCommand::Restore(args) => restore::run(args),
            ClusterCommand::OldData(command) => command.run(),
            ClusterCommand::Recover(args) => recover::run(args),
            ClusterCommand::Reset(args) => run::run(args, Goal::Reset),
            ClusterCommand::Import(args) => import::run(args),
            ClusterCommand::WriteFiles(args) => write_files(args),
            ClusterCommand::Agent => agent::serve(),
            ClusterCommand::Stage { json } => agent::stage(json),
        }
    }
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

    // The certificates have been issued, so the next command needs no key.
    let directory = DirectoryArgs { ca_key: None, ..args.directory.clone() };
    print_line(format_args!(
        "Wrote {}/{CLUSTER_FILE} and the certificates. Keep the directory private, and back it up.\n\
         Review the file, and create the cluster:\n  {}",
        directory.format_dir(),
        directory.format_command("apply")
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
