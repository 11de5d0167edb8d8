//! Commands for clusters that Kubernetes' control plane does not run: on plain hosts, or in the pods
//! of the Helm chart.
//!
//! | Module | Command |
//! | --- | --- |
//! | `supervisor` | `supervise` runs one member, and keeps it in its cluster |
//! | `cluster` | The `cluster` commands install and maintain supervised members over SSH |
//! | `roll`, `systemd_restore` | Restart or restore members that run under a user's own units |
//! | `chart_secrets` | `create-secret` generates the chart's passwords and certificates |
//!
//! This crate performs the I/O. `mainstay-operator-plan` decides which step comes next, and
//! `mainstay-restore` restores backups. It must not know about kubeadm or static pods.
//!
//! Start reading at [`HostCommand`].

mod chart_secrets;
mod cluster;
mod etcdctl_env;
mod host_address;
mod roll;
mod supervisor;
mod systemd_restore;

use std::process::ExitCode;

use mainstay_local_host::process::block_on;
use mainstay_local_host::terminal::to_exit_code;

/// The commands of this crate. The comments on the variants are their `--help` text.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum HostCommand {
    /// Create and maintain a cluster on plain hosts, over SSH.
    #[command(subcommand)]
    Cluster(Box<cluster::ClusterCommand>),
    /// Run an etcd member and keep it in its cluster. Does not require a running operator.
    ///
    /// The hosts of the cluster are listed in the member's --initial-cluster. A host without a
    /// usable member waits, and logs the command that makes it create, join or recover the cluster.
    /// Data is moved aside, never deleted.
    ///
    /// Example: `mainstay-operator supervise -- etcd --config-file /etc/etcd/etcd.yaml`
    Supervise(Box<supervisor::SuperviseArgs>),
    /// Restart or upgrade the members of a cluster that you manage yourself, one at a time.
    ///
    /// For each member: checks that the others are healthy, transfers leadership, runs the commands
    /// on this machine with $HOST and $MEMBER set, and waits until the member serves again. Uses
    /// ETCDCTL_CACERT, ETCDCTL_CERT, ETCDCTL_KEY, ETCDCTL_USER and ETCDCTL_PASSWORD.
    ///
    /// Example: `mainstay-operator roll --endpoints 10.0.0.1:2379 --unit etcd`
    Roll(Box<roll::RollArgs>),
    /// Restore a snapshot as a single-member cluster for your own systemd unit on this host.
    ///
    /// Stop all other members first. The snapshot is restored and tried before the unit is stopped.
    /// The replaced data is kept, and the command ends by printing how to go back to it.
    ///
    /// Example: `mainstay-operator systemd-restore --dry-run /root/etcd.db`
    SystemdRestore(Box<systemd_restore::SystemdRestoreArgs>),
    /// Generate one of the Helm chart's Secrets, unless it exists. Runs in a pod.
    CreateSecret(chart_secrets::CreateSecretArgs),
}

impl HostCommand {
    /// Runs the command, and returns its exit code.
    pub fn run(&self) -> ExitCode {
        match self {
            HostCommand::Cluster(command) => to_exit_code(command.run()),
            HostCommand::Supervise(args) => supervisor::run(args),
            HostCommand::Roll(args) => to_exit_code(block_on(roll::run(args))),
            HostCommand::SystemdRestore(args) => to_exit_code(systemd_restore::run(args)),
            HostCommand::CreateSecret(args) => chart_secrets::run(args),
        }
    }
}
