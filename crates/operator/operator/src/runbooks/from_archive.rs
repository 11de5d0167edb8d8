//! `cluster-restore --archive`: a point-in-time restore of the whole control plane from one host.
//!
//! The state is exported and checked while the cluster is still running. Then the other hosts'
//! agents stop their members, and this host restores the data. Finally, redeploying etcd and
//! kube-apiserver makes the other hosts rejoin.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use clap::Parser as _;
use k8s_openapi::api::core::v1::Node;
use kube::Api;
use kube::api::{DeleteParams, Patch, PatchParams};
use mainstay_operator_plan::progressing_condition;
use serde_json::json;
use tokio::runtime::Runtime;

use super::ClusterRestoreArgs;
use super::host::{
    KUBERNETES_DIR, MANIFESTS_DIR, RunbookHost, capture_output, print_line,
    run_with_inherited_output, tool_command,
};
use super::restore::{self, poll_until_ok};
use super::restore_plan::{HostRestorePlan, read_local_manifest, remove_directory};
use crate::api::ApiClient;
use crate::context::{
    ClusterObservation, OperatorContext, RESTORE_LEASE, STOP_AT_ANNOTATION, parse_url_host,
    unix_time_secs,
};
use crate::files::{self, HostFiles};
use crate::flags::OperatorArgs;
use crate::keys::EncryptionStatus;
use crate::kinds::{
    API_GROUP, ARCHIVE_KEYS, ETCD, KUBE_API_SERVER, Operand, OperandKind, SINGLETON_NAME,
};
use crate::{agent, archive, kubeadm, leases, manifest};

/// Time allowed for every agent to see the stop request. An idle agent checks every four seconds.
const STOP_DELAY_SECS: u64 = 15;
/// Ports of etcd and of the API server on the other hosts.
const CONTROL_PLANE_PORTS: [u16; 2] = [2379, 6443];
/// Timeout of a connection attempt that checks whether a host has stopped.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Gives this synchronous command access to the operator's asynchronous API clients.
struct BlockingClusterClient {
    context: OperatorContext,
    runtime: Runtime,
}

/// Everything that is gathered and checked before any host is stopped.
struct PreparedRestore {
    plan: HostRestorePlan,
    cluster_client: BlockingClusterClient,
    /// The other control plane hosts, excluding those named by `--lost`.
    other_hosts: HostAddresses,
    /// The current cluster state, or `None` if it could not be read.
    observation: Option<ClusterObservation>,
}

/// Restores the archive at `url`, or the one in etcd's manifest if `url` is empty.
pub(super) fn run(host: &RunbookHost, args: &ClusterRestoreArgs, url: &str) -> anyhow::Result<()> {
    host.require_root("static pods are stopped and data is moved")?;
    let scratch_dir = host.path(files::BACKUPS_DIR).join(".restore");
    let result = prepare_restore(host, args, url, &scratch_dir);
    // The exported snapshot stays readable, because the plan holds it open.
    remove_directory(&scratch_dir)?;
    let PreparedRestore { plan, cluster_client, other_hosts, observation } =
        result.map_err(restore::add_nothing_changed_note)?;

    let restart_command =
        format!("mv {KUBERNETES_DIR}/{}/*.yaml {MANIFESTS_DIR}", files::STOPPED_FOR_RESTORE_DIR);
    let add_restart_hint = |error: anyhow::Error| {
        if other_hosts.is_empty() {
            return error;
        }
        anyhow!(
            "{error:#}\nto restart a host that its operator has stopped, run on that host: \
             {restart_command}"
        )
    };
    stop_other_hosts(host, &cluster_client, observation.as_ref(), &other_hosts, args.timeout)
        .map_err(add_restart_hint)?;
    restore::execute_plan(host, plan, args.timeout).map_err(add_restart_hint)?;

    rejoin_other_hosts(host, &cluster_client, !other_hosts.is_empty(), args).context(
        "the data is restored; continue with steps 3 and 4 of the restore in \
         docs/kubernetes/operator.md",
    )?;
    print_line("the control plane is restored");
    Ok(())
}

/// IP addresses of control plane hosts, by Node name.
type HostAddresses = BTreeMap<String, IpAddr>;

fn prepare_restore(
    host: &RunbookHost,
    args: &ClusterRestoreArgs,
    url: &str,
    scratch_dir: &Path,
) -> anyhow::Result<PreparedRestore> {
    let etcd_manifest = read_local_manifest(host, "etcd", false)?;
    let snapshot = export_snapshot(host, args, url, &etcd_manifest, scratch_dir)?;
    let mut plan = HostRestorePlan::new(host, args, &snapshot)?;
    plan.source = "the archive".to_owned();
    add_encryption_keys_to_plan(host, &mut plan, &snapshot, scratch_dir)?;

    let mut flags = OperatorArgs::parse_from(["mainstay-operator"]);
    flags.root.clone_from(&host.root);
    flags.node_name = manifest::normalized_flag_value(&etcd_manifest, "name").map(str::to_owned);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let cluster_client = BlockingClusterClient { context: OperatorContext::new(flags)?, runtime };
    let observation = cluster_client
        .find_ready_server()
        .and_then(|server| {
            Ok(cluster_client.runtime.block_on(cluster_client.context.observe_cluster(server))?)
        })
        .ok();

    // Combine the hosts in the snapshot with the current Nodes. Either list may be incomplete:
    // Nodes may have been deleted, or may have joined, after the restore point.
    let mut hosts = read_snapshot_hosts(&snapshot)?;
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
    Ok(PreparedRestore { plan, cluster_client, other_hosts, observation })
}

/// Exports the requested restore point to a snapshot file in `scratch_dir`, and returns its path.
fn export_snapshot(
    host: &RunbookHost,
    args: &ClusterRestoreArgs,
    url: &str,
    etcd_manifest: &str,
    scratch_dir: &Path,
) -> anyhow::Result<PathBuf> {
    let manifest_url = manifest::normalized_flag_value(etcd_manifest, "archive-url");
    let url = if url.is_empty() {
        manifest_url.context("etcd.yaml has no --archive-url: pass --archive=URL")?
    } else {
        url
    };
    let is_managed_by_operator =
        match manifest::normalized_flag_value(etcd_manifest, "archive-keys") {
            Some(keys_path) => keys_path == ARCHIVE_KEYS,
            None => manifest_url.is_none(),
        };
    ensure!(
        is_managed_by_operator,
        "the archive of etcd.yaml is not managed by the operator: restore a file written by \
         etcdctl archive export"
    );

    let files = HostFiles::new(&host.root);
    archive::write_key_and_config_files(&files)?;
    remove_directory(scratch_dir)?;
    files::create_private_dir(scratch_dir)?;

    let mut etcdutl = tool_command("etcdutl");
    etcdutl.args(["archive", "export"]).args(archive::etcdutl_args(&files, url));
    etcdutl.args(args.to_time.iter().map(|time| format!("--to-time={time}")));
    etcdutl.args(args.to_revision.iter().map(|revision| format!("--to-revision={revision}")));
    etcdutl.args(args.timeline.iter().map(|number| format!("--timeline={number}")));
    etcdutl.args(args.latest.then_some("--latest"));
    let snapshot = scratch_dir.join("snapshot.db");
    run_with_inherited_output(etcdutl.arg(&snapshot))?;
    Ok(snapshot)
}

/// Configures the API server in `plan` with the keys that encrypt the exported Secrets.
fn add_encryption_keys_to_plan(
    host: &RunbookHost,
    plan: &mut HostRestorePlan,
    snapshot: &Path,
    scratch_dir: &Path,
) -> anyhow::Result<()> {
    let key = format!("/registry/{API_GROUP}/kubeapiservers/{SINGLETON_NAME}");
    let mut etcdutl = tool_command("etcdutl");
    etcdutl
        .args(["archive", "get", "--print-value-only"])
        .arg(snapshot)
        .arg(key)
        .arg("--dir")
        .arg(scratch_dir);
    let object_json = capture_output(etcdutl.env_remove("ETCD_ARCHIVE_KEYS"))?;
    ensure!(
        !object_json.trim().is_empty(),
        "that state lacks the object kubeapiserver, which names the keys of the Secrets"
    );
    let object: Operand = serde_json::from_str(&object_json)?;
    let encryption = EncryptionStatus::from_status(object.status.encryption.as_ref())?;

    let api_server_manifest = plan
        .local_manifests
        .get_mut("kube-apiserver")
        .context("this host has no kube-apiserver.yaml")?;
    if !encryption.keyring.providers.is_empty() {
        let encryption_file =
            encryption.render_file(&host.path(KUBERNETES_DIR).join("pki/sa.key"))?;
        plan.encryption_file = Some(encryption_file.text.into_bytes());
        *api_server_manifest = agent::with_encryption_flags(api_server_manifest);
    } else if kubeadm::check_encryption_flag(api_server_manifest).is_ok() {
        // The restored state predates encryption. If this API server kept its newer keys, the
        // others could not read what it writes.
        for (name, _) in kubeadm::ENCRYPTION_FLAGS {
            *api_server_manifest = manifest::without_flag(api_server_manifest, name);
        }
    }
    Ok(())
}

/// Returns names and addresses of the members in a snapshot file.
fn read_snapshot_hosts(snapshot: &Path) -> anyhow::Result<BTreeMap<String, String>> {
    let rows = capture_output(
        tool_command("etcdutl").args(["dump-db", "iterate-bucket"]).arg(snapshot).arg("members"),
    )?;
    let parse_member_row = |row: &str| {
        // The value is a JSON document that is itself quoted as a string.
        let (_, quoted_json) = row.split_once(", value=")?;
        let member_json: String = serde_json::from_str(quoted_json).ok()?;
        let member: serde_json::Value = serde_json::from_str(&member_json).ok()?;
        let address = parse_url_host(member["peerURLs"][0].as_str()?)?;
        let name = member["name"].as_str().filter(|name| !name.is_empty()).unwrap_or(&address);
        Some((name.to_owned(), address))
    };
    rows.lines()
        .map(|row| parse_member_row(row).with_context(|| format!("a member cannot be read: {row}")))
        .collect()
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
    timeout_secs: u32,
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

        if let Err(error) = poll_until_ok(host, u32::MAX, || {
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
        poll_until_ok(host, timeout_secs, || {
            ensure!(
                is_control_plane_stopped(*address),
                "{name} is still running: move its etcd.yaml and kube-apiserver.yaml away"
            );
            Ok(())
        })?;
    }
    Ok(())
}

/// Deletes the lost Nodes and redeploys etcd and kube-apiserver (steps 3 and 4 of the restore in
/// `docs/kubernetes/operator.md`). The controller manager and the scheduler need no redeployment,
/// because the bumped etcd revision makes them list all objects again.
fn rejoin_other_hosts(
    host: &RunbookHost,
    cluster_client: &BlockingClusterClient,
    has_other_hosts: bool,
    args: &ClusterRestoreArgs,
) -> anyhow::Result<()> {
    print_line("Waiting for the API server");
    poll_until_ok(host, args.timeout, || cluster_client.find_ready_server())?;

    for name in &args.lost {
        print_line(format_args!("deleting the Node {name}"));
        poll_until_ok(host, args.timeout, || {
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
        poll_until_ok(host, args.timeout.saturating_mul(3), || {
            cluster_client.redeploy(kind, &reason)
        })?;
    }
    Ok(())
}

impl BlockingClusterClient {
    fn find_ready_server(&self) -> anyhow::Result<ApiClient> {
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
