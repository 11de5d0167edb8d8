//! `cluster-restore --archive`: a point-in-time restore.
//!
//! The state is exported and checked while the cluster is still running. Without the operator, the
//! rest is like the restore of a snapshot. With it, the other hosts' agents stop their members, and
//! this host restores the data. Finally, redeploying etcd and kube-apiserver makes them rejoin.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::Parser as _;
use k8s_openapi::api::core::v1::Node;
use kube::Api;
use kube::api::{DeleteParams, Patch, PatchParams};
use mainstay_local_host::terminal::print_line;
use mainstay_operator_plan::progressing_condition;
use mainstay_restore::{Backup, BackupSource, MemberFacts, MemberSettings, StagingDir};
use serde_json::json;
use tokio::runtime::Runtime;

use super::ClusterRestoreArgs;
use super::archive_access::ArchiveAccess;
use super::host::{KUBERNETES_DIR, MANIFESTS_DIR, RunbookHost};
use super::restore::poll_until_ok;
use super::restore_plan::load_member_settings;
use crate::api::ApiClient;
use crate::context::{
    ClusterObservation, OperatorContext, RESTORE_LEASE, STOP_AT_ANNOTATION, parse_url_host,
    unix_time_secs,
};
use crate::flags::OperatorArgs;
use crate::kinds::{ETCD, KUBE_API_SERVER, OperandKind, SINGLETON_NAME};
use crate::{files, leases, manifest};

/// Time allowed for every agent to see the stop request. An idle agent checks every four seconds.
const STOP_DELAY_SECS: u64 = 15;
/// Ports of etcd and of the API server on the other hosts.
const CONTROL_PLANE_PORTS: [u16; 3] = [2379, 2380, 6443];
/// Timeout of a connection attempt that checks whether a host has stopped.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Gives a synchronous command access to the operator's asynchronous API clients.
pub(super) struct BlockingClusterClient {
    pub(super) context: OperatorContext,
    pub(super) runtime: Runtime,
}

/// IP addresses of control plane hosts, by Node name.
type HostAddresses = BTreeMap<String, IpAddr>;

/// The rest of the control plane, as it was before any host stopped.
pub(super) struct OtherHosts {
    cluster_client: BlockingClusterClient,
    /// The other control plane hosts, excluding those named by `--lost`.
    addresses: HostAddresses,
    /// The current cluster state, or `None` if it could not be read.
    observation: Option<ClusterObservation>,
}

impl OtherHosts {
    /// Finds the other hosts, and checks that each has stopped or can be asked to.
    pub(super) fn find(
        host: &RunbookHost,
        args: &ClusterRestoreArgs,
        etcd_manifest: &str,
        backup: &Backup,
    ) -> anyhow::Result<OtherHosts> {
        let other_hosts = find_other_hosts(host, args, etcd_manifest, backup)?;
        if !other_hosts.addresses.is_empty() {
            let names = Vec::from_iter(other_hosts.addresses.keys().cloned()).join(", ");
            print_line(format_args!("The restore also stops etcd and kube-apiserver on {names}."));
        }
        Ok(other_hosts)
    }

    pub(super) fn stop(&self, host: &RunbookHost, timeout: Duration) -> anyhow::Result<()> {
        // They stop before the restore has a record, so this must not wait for an error.
        if !self.addresses.is_empty() {
            print_line(format_args!(
                "If you abandon the restore, run this on each host that its operator has stopped:\n  \
                 mv {KUBERNETES_DIR}/{}/*.yaml {MANIFESTS_DIR}",
                files::STOPPED_FOR_RESTORE_DIR
            ));
        }
        let observation = self.observation.as_ref();
        stop_other_hosts(host, &self.cluster_client, observation, &self.addresses, timeout)
    }
}

/// Returns the requested state of the archive in `--archive`, or else of the one in etcd's manifest.
pub(super) fn choose_source(
    args: &ClusterRestoreArgs,
    member: &MemberSettings,
) -> anyhow::Result<BackupSource> {
    let requested_url = args.archive.as_deref().filter(|url| !url.is_empty());
    let url = requested_url
        .or(member.config.archive.as_ref().map(|archive| archive.url.trim_end_matches('/')))
        .context("etcd.yaml has no --archive-url: pass --archive=URL")?;
    Ok(BackupSource::Archive { url: url.to_owned(), point: args.point.clone() })
}

/// Makes the other hosts join the restored member. A restore that resumes does not know them.
pub(super) fn rejoin(
    host: &RunbookHost,
    args: &ClusterRestoreArgs,
    etcd_manifest: &str,
    other_hosts: Option<OtherHosts>,
) -> anyhow::Result<()> {
    let has_other_hosts = other_hosts.as_ref().is_none_or(|hosts| !hosts.addresses.is_empty());
    let cluster_client = match other_hosts {
        Some(hosts) => hosts.cluster_client,
        None => create_cluster_client(host, etcd_manifest)?,
    };
    rejoin_other_hosts(host, &cluster_client, has_other_hosts, args).context(
        "the data is restored; continue with steps 4 to 6 in \
         docs/guides/restore.md#with-the-operator",
    )?;
    print_line("the control plane is restored");
    Ok(())
}

pub(super) fn create_cluster_client(
    host: &RunbookHost,
    etcd_manifest: &str,
) -> anyhow::Result<BlockingClusterClient> {
    let mut flags = OperatorArgs::parse_from(["mainstay-operator"]);
    flags.root.clone_from(&host.root);
    flags.node_name = manifest::flag_value(etcd_manifest, "name");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    Ok(BlockingClusterClient { context: OperatorContext::new(flags)?, runtime })
}

fn find_other_hosts(
    host: &RunbookHost,
    args: &ClusterRestoreArgs,
    etcd_manifest: &str,
    backup: &Backup,
) -> anyhow::Result<OtherHosts> {
    let cluster_client = create_cluster_client(host, etcd_manifest)?;
    let observation = cluster_client
        .find_ready_server()
        .and_then(|server| {
            Ok(cluster_client.runtime.block_on(cluster_client.context.observe_cluster(server))?)
        })
        .ok();

    // Combine the hosts in the snapshot with the current Nodes. Either list may be incomplete:
    // Nodes may have been deleted, or may have joined, after the restore point.
    let to_host = |member: &MemberFacts| {
        let address = parse_url_host(member.peer_urls.first()?)?;
        let name = if member.name.is_empty() { &address } else { &member.name };
        Some((name.clone(), address))
    };
    let hosts: Option<BTreeMap<String, String>> =
        backup.facts.members.iter().map(to_host).collect();
    let mut hosts = hosts.context("a member in that state has no address")?;
    hosts.extend(observation.iter().flat_map(|observation| observation.addresses.clone()));
    hosts.remove(&cluster_client.context.node_name);
    for lost_host in &args.lost {
        let address = hosts
            .remove(lost_host)
            .with_context(|| format!("--lost: {lost_host} is not another control plane host"))?;
        let address = address.parse().context(address)?;
        ensure!(
            CONTROL_PLANE_PORTS.iter().all(|port| connect(address, *port).is_err()),
            "--lost: {lost_host} is still serving"
        );
    }
    let parse_address =
        |(name, address): (String, String)| anyhow::Ok((name, address.parse().context(address)?));
    let other_hosts: HostAddresses =
        hosts.into_iter().map(parse_address).collect::<Result<_, _>>()?;

    let has_agent = |name: &String| {
        observation
            .as_ref()
            .and_then(|observation| observation.cluster.hosts.get(name))
            .is_some_and(|host| host.report.is_some())
    };
    let unreachable_hosts: Vec<&str> = other_hosts
        .iter()
        .filter(|(name, address)| !has_agent(name) && !is_control_plane_stopped(**address))
        .map(|(name, _)| name.as_str())
        .collect();
    ensure!(
        unreachable_hosts.is_empty(),
        "no operator can be asked to stop {}. Run on that host: mv \
         {MANIFESTS_DIR}/{{etcd,kube-apiserver}}.yaml /tmp; or name a host that is permanently lost \
         with --lost. Then run this command again",
        unreachable_hosts.join(" and ")
    );
    Ok(OtherHosts { cluster_client, addresses: other_hosts, observation })
}

/// Returns the command that exports from the archive at `url`, with the member's settings.
pub(super) fn build_export(
    host: &RunbookHost,
    url: &str,
    etcd_manifest: &str,
    staging_dir: &StagingDir,
) -> anyhow::Result<Command> {
    let mut access = ArchiveAccess::new(host, &load_member_settings(host, etcd_manifest)?, url);
    access.add_derived_key(host, &staging_dir.temp_path("archive-keys.yaml"))?;
    Ok(access.command("export"))
}

/// Returns whether a host is reachable but refuses connections on the etcd and API server ports.
fn is_control_plane_stopped(address: IpAddr) -> bool {
    CONTROL_PLANE_PORTS.iter().all(|port| {
        connect(address, *port).is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    })
}

fn connect(address: IpAddr, port: u16) -> std::io::Result<TcpStream> {
    TcpStream::connect_timeout(&SocketAddr::new(address, port), CONNECT_TIMEOUT)
}

/// Announces a stop time to the other hosts' agents, and waits until those hosts have stopped.
fn stop_other_hosts(
    host: &RunbookHost,
    cluster_client: &BlockingClusterClient,
    observation: Option<&ClusterObservation>,
    other_hosts: &HostAddresses,
    timeout: Duration,
) -> anyhow::Result<()> {
    if let Some(observation) = observation
        && !other_hosts.values().all(|address| is_control_plane_stopped(*address))
    {
        print_line(format_args!(
            "etcd and kube-apiserver of the other hosts stop in {STOP_DELAY_SECS} s"
        ));
        let mut lease = observation
            .leases
            .get(RESTORE_LEASE)
            .cloned()
            .unwrap_or_else(|| leases::new(RESTORE_LEASE));
        leases::renew(&mut lease, Some(cluster_client.context.node_name.clone()));
        let stop_time = unix_time_secs() + STOP_DELAY_SECS;
        leases::annotate(&mut lease, STOP_AT_ANNOTATION, stop_time.to_string());
        let mut lease =
            cluster_client.runtime.block_on(leases::write(&observation.server, &lease))?;

        if let Err(error) = poll_until_ok(host, Duration::MAX, || {
            (unix_time_secs() >= stop_time).then_some(()).context("too early")
        }) {
            // Interrupted by a signal: withdraw the stop request.
            leases::renew(&mut lease, None);
            cluster_client.runtime.block_on(leases::write(&observation.server, &lease))?;
            return Err(error);
        }
    }

    for (name, address) in other_hosts {
        print_line(format_args!("Waiting for {name} to stop"));
        poll_until_ok(host, timeout, || {
            ensure!(
                is_control_plane_stopped(*address),
                "{name} is still running: move its etcd.yaml and kube-apiserver.yaml away"
            );
            Ok(())
        })?;
    }
    Ok(())
}

/// Deletes the lost Nodes and redeploys etcd and kube-apiserver (steps 4 to 6 in
/// `docs/guides/restore.md#with-the-operator`). The controller manager and the scheduler need no
/// redeployment, because the bumped etcd revision makes them list all objects again.
fn rejoin_other_hosts(
    host: &RunbookHost,
    cluster_client: &BlockingClusterClient,
    has_other_hosts: bool,
    args: &ClusterRestoreArgs,
) -> anyhow::Result<()> {
    print_line("Waiting for the API server");
    poll_until_ok(host, args.timeout(), || cluster_client.find_ready_server())?;

    for name in &args.lost {
        print_line(format_args!("deleting the Node {name}"));
        poll_until_ok(host, args.timeout(), || {
            let delete_node = |client| async {
                Api::<Node>::all(client).delete(name, &DeleteParams::default()).await
            };
            match cluster_client
                .runtime
                .block_on(cluster_client.find_ready_server()?.call(delete_node))
            {
                Err(error) if !error.is_not_found() => Err(error.into()),
                _ => Ok(()),
            }
        })?;
    }

    if !has_other_hosts {
        return Ok(());
    }
    for kind in [&ETCD, &KUBE_API_SERVER] {
        print_line(format_args!("Waiting for {} on all hosts", kind.name.to_lowercase()));
        let reason = format!("restore-{}", host.timestamp);
        // Allow extra time, because the hosts start one after another.
        poll_until_ok(host, args.timeout().saturating_mul(3), || {
            cluster_client.redeploy(kind, &reason)
        })?;
    }
    Ok(())
}

impl BlockingClusterClient {
    pub(super) fn find_ready_server(&self) -> anyhow::Result<ApiClient> {
        self.context.forget_api_server();
        self.runtime.block_on(self.context.ready_api_server()).context("no API server is ready")
    }

    /// Requests a redeployment. Fails until all hosts have completed it, so callers poll it.
    fn redeploy(&self, kind: &OperandKind, reason: &str) -> anyhow::Result<()> {
        let patch = Patch::Merge(json!({"spec": {"forceRedeploymentReason": reason}}));
        let apply_patch = |client| async {
            kind.api(client).patch(SINGLETON_NAME, &PatchParams::default(), &patch).await
        };
        let object = self.runtime.block_on(self.find_ready_server()?.call(apply_patch))?;

        let status = object.to_rollout(false).status;
        let progress = progressing_condition(&status);
        ensure!(
            status.observed_spec.starts_with(reason) && !progress.is_true,
            "{}; see the RolloutWaiting condition",
            progress.message
        );
        Ok(())
    }
}
