//! Backup and restore commands that an administrator runs manually on a control plane host.
//!
//! The scripts of the same names in `deploy/` are thin wrappers around them. The output matches
//! OpenShift's runbooks. `docs/kubernetes/kubeadm.md` and `docs/kubernetes/operator.md` describe
//! the full procedures.

mod archive_access;
mod archive_setup;
mod backup;
mod from_archive;
mod host;
mod resources;
mod restore;
mod restore_plan;

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::ensure;
use clap::{Args, Subcommand};
use mainstay_local_host::terminal::{print_line, to_exit_code};
use mainstay_restore::{ArchivePoint, ConsentArgs, OldDataCommand, Risk};
use mainstay_types::shell_quote;

use host::RunbookHost;

const ENVIRONMENT_HELP: &str = "ETCDCTL, ETCDUTL and CRICTL may name those binaries. Otherwise they are looked up next to this one, and in PATH.";

/// The commands of this crate. The comments on the variants are their `--help` text.
#[derive(Clone, Debug, Subcommand)]
pub enum KubeadmCommand {
    /// Back up etcd and the static pods of this host.
    ///
    /// Writes DIR/snapshot_TIME.db and DIR/static_kuberesources_TIME.tar.gz, both or none.
    /// Uses the certificates in ETCDCTL_CACERT, ETCDCTL_CERT and ETCDCTL_KEY, or else the host's.
    ///
    /// Example: `mainstay-operator cluster-backup /root/backup`
    #[command(after_help = ENVIRONMENT_HELP)]
    ClusterBackup(ClusterBackupArgs),
    /// Save and check a snapshot of kubeadm's etcd on this host.
    ///
    /// Example: `mainstay-operator kubeadm-backup /root/etcd.db`
    #[command(after_help = ENVIRONMENT_HELP)]
    KubeadmBackup(KubeadmBackupArgs),
    /// Turn on continuous backup for kubeadm's etcd on this host, and verify it daily.
    ///
    /// Restarts the member, and returns once the archive is verified. Run it on one control plane
    /// host after the other. The settings of an object store, such as its credentials, belong in
    /// /etc/kubernetes/pki/etcd/archive.env.
    ///
    /// Example: `mainstay-operator kubeadm-archive s3://backup/prod`
    #[command(after_help = ENVIRONMENT_HELP)]
    KubeadmArchive(KubeadmArchiveArgs),
    /// Restore a backup as a single-member cluster on this host.
    ///
    /// Stop all other members first. The backup is restored and checked before anything is stopped.
    /// The replaced data is kept, and the command ends by printing how to go back to it.
    ///
    /// Example: `mainstay-operator cluster-restore --archive --to-time -10m`
    #[command(after_help = ENVIRONMENT_HELP)]
    ClusterRestore(ClusterRestoreArgs),
    /// Set the data of this host's stopped member aside, so that it can join a restored cluster.
    ///
    /// Example: `mainstay-operator set-data-aside /var/lib/etcd`
    SetDataAside(SetDataAsideArgs),
    /// List or delete the data that restores have set aside on this host.
    #[command(subcommand)]
    OldData(OldDataCommand),
    /// Print the operator's CustomResourceDefinitions.
    ///
    /// Example: `mainstay-operator crds`
    Crds,
}

#[derive(Clone, Debug, Args)]
struct HostRootArgs {
    /// Root directory of the host's file system.
    #[arg(long, value_name = "DIR", default_value = "/")]
    root: PathBuf,
}

#[derive(Clone, Debug, Args)]
struct BackupRiskArgs {
    /// Save the snapshot despite an error that names this risk.
    #[arg(long, value_name = "RISK", value_delimiter = ',')]
    accept: Vec<Risk>,
}

#[derive(Clone, Debug, Args)]
pub struct ClusterBackupArgs {
    /// Directory to write to.
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// Client URL of the member.
    #[arg(long, value_name = "URL", default_value = host::DEFAULT_ENDPOINT)]
    endpoint: String,
    #[command(flatten)]
    risks: BackupRiskArgs,
    #[command(flatten)]
    host: HostRootArgs,
}

#[derive(Clone, Debug, Args)]
pub struct SetDataAsideArgs {
    /// The member's data directory.
    #[arg(value_name = "DIR", default_value = "/var/lib/etcd")]
    data_dir: PathBuf,
}

#[derive(Clone, Debug, Args)]
pub struct KubeadmBackupArgs {
    /// File to write, which must not exist.
    file: PathBuf,
    /// Client URL of the member (default: the first of --listen-client-urls in etcd.yaml).
    #[arg(long, value_name = "URL")]
    endpoint: Option<String>,
    /// CA of the member (default: --trusted-ca-file in etcd.yaml).
    #[arg(long, value_name = "FILE")]
    cacert: Option<PathBuf>,
    /// Client certificate (default: --cert-file in etcd.yaml).
    #[arg(long, value_name = "FILE")]
    cert: Option<PathBuf>,
    /// Key of the client certificate (default: --key-file in etcd.yaml).
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,
    #[command(flatten)]
    risks: BackupRiskArgs,
    #[command(flatten)]
    host: HostRootArgs,
}

#[derive(Clone, Debug, Args)]
#[command(group = clap::ArgGroup::new("action").args(["url", "off", "verify"]).required(true))]
pub struct KubeadmArchiveArgs {
    /// The archive: s3://, gs://, az://, or file:///var/lib/etcd-archive or a directory below it.
    url: Option<String>,
    /// How far back you can restore; 0 deletes nothing (default: the current value, or 168h).
    #[arg(long, value_name = "DURATION", conflicts_with_all = ["off", "verify"])]
    retention: Option<String>,
    /// Turn the archive off. Its data and its key file are kept.
    #[arg(long)]
    off: bool,
    /// Only verify the archive, as the daily timer does.
    #[arg(long)]
    verify: bool,
    /// Time to wait for the member, the archive and the API server.
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    timeout: u32,
    #[command(flatten)]
    host: HostRootArgs,
}

impl KubeadmArchiveArgs {
    fn timeout(&self) -> Duration {
        Duration::from_secs(self.timeout.into())
    }
}

#[derive(Clone, Debug, Args)]
#[command(group = clap::ArgGroup::new("moment").args(["to_time", "to_revision", "latest"]))]
pub struct ClusterRestoreArgs {
    /// Snapshot file, a copy of a data directory, a directory whose newest backup of cluster-backup is
    /// restored, or a name from `old-data list`.
    #[arg(required_unless_present_any = ["archive", "abort"])]
    #[arg(conflicts_with_all = ["archive", "abort", "moment", "timeline", "lost"])]
    backup: Option<PathBuf>,
    /// Abandon an unfinished restore, and put the old member and its pods back as they were.
    #[arg(long)]
    abort: bool,
    /// Restore from an archive (default: the one in etcd.yaml). With the operator, this also stops
    /// the other hosts and brings them back.
    #[arg(long, value_name = "URL", num_args = 0..=1, require_equals = true, default_missing_value = "")]
    #[arg(requires = "moment", conflicts_with = "abort")]
    archive: Option<String>,
    #[command(flatten)]
    point: ArchivePoint,
    /// With --archive: restore the latest state.
    #[arg(long)]
    latest: bool,
    /// With --archive and the operator: a host that is permanently lost. Its Node is deleted. May be repeated.
    #[arg(long, value_name = "NODE")]
    lost: Vec<String>,
    /// Time to wait for each container to stop, and for the member to respond.
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    timeout: u32,
    /// Client URL of the member (default: the one in its manifest).
    #[arg(long, value_name = "URL")]
    endpoint: Option<String>,
    /// Under kubeadm: etcd.local.dataDir of kubeadm-config (default: /var/lib/etcd).
    #[arg(long, value_name = "DIR", value_parser = parse_yaml_safe_path)]
    data_dir: Option<String>,
    /// Raise the revision by N (default: above every revision that was issued).
    #[arg(long, value_name = "N")]
    bump_revision: Option<u64>,
    /// Manifest that starts the restored member (default: the host's own).
    #[arg(long, value_name = "FILE")]
    restore_pod: Option<PathBuf>,
    #[command(flatten)]
    consent: ConsentArgs,
    #[command(flatten)]
    host: HostRootArgs,
}

impl ClusterRestoreArgs {
    fn timeout(&self) -> Duration {
        Duration::from_secs(self.timeout.into())
    }

    /// Returns this command with the flags that describe the host, but without a backup.
    fn format_command(&self) -> String {
        let root = Some(self.host.root.as_os_str()).filter(|root| *root != "/");
        let flags = [
            ("root", root),
            ("endpoint", self.endpoint.as_ref().map(OsStr::new)),
            ("data-dir", self.data_dir.as_ref().map(OsStr::new)),
            ("restore-pod", self.restore_pod.as_ref().map(OsStr::new)),
        ];
        let mut command = "cluster-restore.sh".to_owned();
        for (name, value) in flags {
            command.extend(value.map(|value| format!(" --{name} {}", shell_quote(value))));
        }
        command
    }
}

/// Parses an absolute path that can be written to a manifest without quoting.
fn parse_yaml_safe_path(text: &str) -> anyhow::Result<String> {
    let path = text.trim_end_matches('/');
    let has_only_safe_chars = path.chars().all(|c| c.is_ascii_alphanumeric() || "._/-".contains(c));
    ensure!(
        path.starts_with('/') && has_only_safe_chars,
        "specify an absolute path of letters, digits and ._/-"
    );
    Ok(path.to_owned())
}

impl KubeadmCommand {
    /// Runs the command. The exit code is 1 after a failure, and 130 after SIGINT or SIGTERM.
    pub fn run(&self) -> ExitCode {
        // Keep all new files private, because backups contain all of the cluster's Secrets.
        rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));

        match self {
            KubeadmCommand::ClusterBackup(args) => run_on_host(&args.host, |host| {
                host.defer_signals(|| backup::run_cluster_backup(host, args))
            }),
            KubeadmCommand::KubeadmBackup(args) => run_on_host(&args.host, |host| {
                host.defer_signals(|| backup::run_kubeadm_backup(host, args))
            }),
            KubeadmCommand::KubeadmArchive(args) => {
                run_on_host(&args.host, |host| archive_setup::run(host, args))
            }
            KubeadmCommand::ClusterRestore(args) => {
                run_on_host(&args.host, |host| restore::run(host, args))
            }
            KubeadmCommand::SetDataAside(args) => {
                to_exit_code(restore::set_data_aside(&args.data_dir))
            }
            KubeadmCommand::OldData(command) => {
                to_exit_code(command.run(Path::new(restore::STOPPED_MANIFESTS_DIR)))
            }
            KubeadmCommand::Crds => {
                let items = crate::kinds::all_crds();
                let list = serde_json::json!({"apiVersion": "v1", "kind": "List", "items": items});
                print_line(format_args!("{list:#}"));
                ExitCode::SUCCESS
            }
        }
    }
}

fn run_on_host(
    args: &HostRootArgs,
    command: impl FnOnce(&RunbookHost) -> anyhow::Result<()>,
) -> ExitCode {
    let host = match RunbookHost::new(&args.root) {
        Ok(host) => host,
        Err(error) => return to_exit_code(Err(error)),
    };
    let result = command(&host);
    let is_interrupted = result.is_err() && host.check_not_interrupted().is_err();
    let exit_code = to_exit_code(result);
    if is_interrupted { ExitCode::from(130) } else { exit_code }
}
