//! `cluster-restore --archive`: takes the whole control plane back to a second, from one host.
//!
//! The state is exported and checked while everything runs. Then the agents of the other hosts stop
//! their members, this host restores, and two patches bring the others back.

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
use mainstay_operator_plan::progress;
use serde_json::json;
use tokio::runtime::Runtime;

use super::Restore;
use super::host::{Host, KUBERNETES, MANIFESTS, output, program, say, show};
use super::restore::{self, poll};
use super::restore_plan::{Plan, own_manifest, remove_directory};
use crate::api::Server;
use crate::context::{Context, RESTORE, Round, STOP_AT, address_of, now};
use crate::files::{self, Files};
use crate::flags::Flags;
use crate::keys::Encryption;
use crate::kinds::{ARCHIVE_KEYS, CLUSTER, ETCD, GROUP, KUBE_API_SERVER, Kind, Operand};
use crate::{agent, archive, kubeadm, leases, manifest};

/// Seconds in which every agent sees a request to stop. An idle one looks every four.
const STOP_DELAY: u64 = 15;
/// Ports of etcd and of the API server on the other hosts.
const PORTS: [u16; 2] = [2379, 6443];
/// Time in which a host has to refuse a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The API of the cluster, as the operator reaches it.
struct Cluster {
    context: Context,
    runtime: Runtime,
}

pub(super) fn run(host: &Host, options: &Restore, url: &str) -> anyhow::Result<()> {
    host.check_user("static pods are stopped and data is moved")?;
    let scratch = host.path(files::BACKUPS).join(".restore");
    let prepared = prepare(host, options, url, &scratch);
    // The plan keeps the exported file open.
    remove_directory(&scratch)?;
    let (plan, cluster, others, round) = prepared.map_err(restore::unchanged)?;
    let go_back = format!("mv {KUBERNETES}/{}/*.yaml {MANIFESTS}", files::STOPPED_FOR_RESTORE);
    let go_back = |error: anyhow::Error| match others.is_empty() {
        true => error,
        false => anyhow!(
            "{error:#}\nto restart a host that its operator has stopped, run on that host: \
             {go_back}"
        ),
    };
    stop_others(host, &cluster, round.as_ref(), &others, options.timeout).map_err(go_back)?;
    restore::carry_out(host, plan, options.timeout).map_err(go_back)?;
    bring_back(host, &cluster, !others.is_empty(), options).context(
        "the data is restored; continue with steps 3 and 4 of the restore in docs/operator.md",
    )?;
    say("the control plane is restored");
    Ok(())
}

/// Names and addresses of the other hosts that are not lost.
type Others = BTreeMap<String, IpAddr>;

fn prepare(
    host: &Host,
    options: &Restore,
    url: &str,
    scratch: &Path,
) -> anyhow::Result<(Plan, Cluster, Others, Option<Round>)> {
    let etcd = own_manifest(host, "etcd", false)?;
    let snapshot = export(host, options, (url, &etcd), scratch)?;
    let mut plan = Plan::new(host, options, &snapshot)?;
    plan.source = "the archive".to_owned();
    set_encryption(host, &mut plan, &snapshot, scratch)?;
    let mut flags = Flags::parse_from(["mainstay-operator"]);
    flags.root.clone_from(&host.root);
    flags.node_name = manifest::setting(&etcd, "name").map(str::to_owned);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let cluster = Cluster { context: Context::new(flags)?, runtime };
    let round = cluster
        .server()
        .and_then(|it| Ok(cluster.runtime.block_on(cluster.context.look(it))?))
        .ok();
    // The mistake may have deleted Nodes, and hosts may have joined since that moment.
    let mut hosts = archived_hosts(&snapshot)?;
    hosts.extend(round.iter().flat_map(|round| round.addresses.clone()));
    hosts.remove(&cluster.context.node);
    for lost in &options.lost {
        let address = hosts
            .remove(lost)
            .with_context(|| format!("--lost: {lost} is not another control plane host"))?;
        let address = address.parse().context(address)?;
        ensure!(
            PORTS.iter().all(|port| connect(address, *port).is_err()),
            "--lost: {lost} is still serving"
        );
    }
    let parse =
        |(name, address): (String, String)| anyhow::Ok((name, address.parse().context(address)?));
    let others: Others = hosts.into_iter().map(parse).collect::<Result<_, _>>()?;
    let has_agent = |name: &String| {
        round
            .as_ref()
            .and_then(|round| round.view.hosts.get(name))
            .is_some_and(|it| it.report.is_some())
    };
    let unreached =
        others.iter().filter(|(name, address)| !has_agent(name) && !is_stopped(**address));
    let unreached: Vec<&str> = unreached.map(|(name, _)| name.as_str()).collect();
    ensure!(
        unreached.is_empty(),
        "no operator can be asked to stop {}. Run on that host: mv \
         {MANIFESTS}/{{etcd,kube-apiserver}}.yaml /tmp; or name a host that is permanently lost \
         with --lost. Then run this command again",
        unreached.join(" and ")
    );
    Ok((plan, cluster, others, round))
}

/// Writes the wanted state as a snapshot file into `scratch`.
fn export(
    host: &Host,
    options: &Restore,
    (url, etcd): (&str, &str),
    scratch: &Path,
) -> anyhow::Result<PathBuf> {
    let url = Some(url).filter(|url| !url.is_empty()).or(manifest::setting(etcd, "archive-url"));
    let url = url.context("etcd.yaml has no --archive-url: pass --archive=URL")?;
    ensure!(
        manifest::setting(etcd, "archive-keys")
            .map_or(manifest::setting(etcd, "archive-url").is_none(), |it| it == ARCHIVE_KEYS),
        "the archive of etcd.yaml is not managed by the operator: restore a file written by \
         etcdctl archive export"
    );
    let files = Files::new(&host.root);
    archive::write_files(&files)?;
    remove_directory(scratch)?;
    files::create_private(scratch)?;
    let mut etcdutl = program("etcdutl");
    etcdutl.args(["archive", "export"]).args(archive::arguments(&files, url));
    etcdutl.args(options.to_time.iter().map(|time| format!("--to-time={time}")));
    etcdutl.args(options.to_revision.iter().map(|revision| format!("--to-revision={revision}")));
    etcdutl.args(options.timeline.iter().map(|number| format!("--timeline={number}")));
    etcdutl.args(options.latest.then_some("--latest"));
    let snapshot = scratch.join("snapshot.db");
    show(etcdutl.arg(&snapshot)).map(|()| snapshot)
}

/// Gives the API server the keys that the Secrets had in the exported state.
fn set_encryption(
    host: &Host,
    plan: &mut Plan,
    snapshot: &Path,
    scratch: &Path,
) -> anyhow::Result<()> {
    let key = format!("/registry/{GROUP}/kubeapiservers/{CLUSTER}");
    let mut get = program("etcdutl");
    get.args(["archive", "get", "--print-value-only"])
        .arg(snapshot)
        .arg(key)
        .arg("--dir")
        .arg(scratch);
    let object = output(get.env_remove("ETCD_ARCHIVE_KEYS"))?;
    ensure!(
        !object.trim().is_empty(),
        "that state lacks the object kubeapiserver, which names the keys of the Secrets"
    );
    let encryption =
        Encryption::read(serde_json::from_str::<Operand>(&object)?.status.encryption.as_ref())?;
    let text = plan
        .own_manifests
        .get_mut("kube-apiserver")
        .context("this host has no kube-apiserver.yaml")?;
    if !encryption.keyring.file.is_empty() {
        plan.keys =
            Some(encryption.file(&host.path(KUBERNETES).join("pki/sa.key"))?.0.into_bytes());
        *text = agent::with_encryption(text);
    } else if kubeadm::check_encryption_flag(text).is_ok() {
        // No other API server could read what this one would write with later keys.
        *text = kubeadm::FLAGS
            .iter()
            .fold(text.clone(), |text, (name, _)| manifest::without_flag(&text, name));
    }
    Ok(())
}

/// Returns names and addresses of the members in a snapshot file.
fn archived_hosts(snapshot: &Path) -> anyhow::Result<BTreeMap<String, String>> {
    let rows = output(
        program("etcdutl").args(["dump-db", "iterate-bucket"]).arg(snapshot).arg("members"),
    )?;
    let host = |row: &str| {
        // The value is a quoted text of JSON.
        let value: String = serde_json::from_str(row.split_once(", value=")?.1).ok()?;
        let member: serde_json::Value = serde_json::from_str(&value).ok()?;
        let address = address_of(member["peerURLs"][0].as_str()?)?;
        let name = member["name"].as_str().filter(|name| !name.is_empty()).unwrap_or(&address);
        Some((name.to_owned(), address))
    };
    rows.lines()
        .map(|row| host(row).with_context(|| format!("a member cannot be read: {row}")))
        .collect()
}

/// Returns whether a host answers, and has neither a member nor an API server.
fn is_stopped(address: IpAddr) -> bool {
    PORTS.iter().all(|port| {
        connect(address, *port).is_err_and(|it| it.kind() == ErrorKind::ConnectionRefused)
    })
}

fn connect(address: IpAddr, port: u16) -> std::io::Result<TcpStream> {
    TcpStream::connect_timeout(&SocketAddr::new(address, port), CONNECT_TIMEOUT)
}

fn stop_others(
    host: &Host,
    cluster: &Cluster,
    round: Option<&Round>,
    others: &Others,
    timeout: u32,
) -> anyhow::Result<()> {
    if let Some(round) = round.filter(|_| !others.values().all(|address| is_stopped(*address))) {
        say(format_args!("etcd and kube-apiserver of the other hosts stop in {STOP_DELAY} s"));
        let mut lease = round.leases.get(RESTORE).cloned().unwrap_or_else(|| leases::new(RESTORE));
        leases::renew(&mut lease, Some(cluster.context.node.clone()));
        let at = now() + STOP_DELAY;
        leases::annotate(&mut lease, STOP_AT, at.to_string());
        let mut lease = cluster.runtime.block_on(leases::write(&round.server, &lease))?;
        if let Err(interrupted) =
            poll(host, u32::MAX, || (now() >= at).then_some(()).context("too early"))
        {
            leases::renew(&mut lease, None);
            cluster.runtime.block_on(leases::write(&round.server, &lease))?;
            return Err(interrupted);
        }
    }
    others.iter().try_for_each(|(name, address)| {
        say(format_args!("Waiting for {name} to stop"));
        poll(host, timeout, || {
            ensure!(
                is_stopped(*address),
                "{name} is still running: move its etcd.yaml and kube-apiserver.yaml away"
            );
            Ok(())
        })
    })
}

/// Steps 3 and 4 of the runbook. The raised revision heals the other two components.
fn bring_back(
    host: &Host,
    cluster: &Cluster,
    has_others: bool,
    options: &Restore,
) -> anyhow::Result<()> {
    say("Waiting for the API server");
    poll(host, options.timeout, || cluster.server())?;
    for name in &options.lost {
        say(format_args!("deleting the Node {name}"));
        poll(host, options.timeout, || {
            let delete = |client| async {
                Api::<Node>::all(client).delete(name, &DeleteParams::default()).await
            };
            match cluster.runtime.block_on(cluster.server()?.call(delete)) {
                Err(error) if !error.is_missing() => Err(error.into()),
                _ => Ok(()),
            }
        })?;
    }
    for kind in [&ETCD, &KUBE_API_SERVER].into_iter().filter(|_| has_others) {
        say(format_args!("Waiting for {} on all hosts", kind.name.to_lowercase()));
        let reason = format!("restore-{}", host.time);
        // Each host may need a start of its own.
        poll(host, options.timeout.saturating_mul(3), || cluster.redeploy(kind, &reason))?;
    }
    Ok(())
}

impl Cluster {
    fn server(&self) -> anyhow::Result<Server> {
        self.context.forget_server();
        self.runtime.block_on(self.context.ready_server()).context("no API server is ready")
    }

    /// Asks for a new revision, and fails until all hosts have it.
    fn redeploy(&self, kind: &Kind, reason: &str) -> anyhow::Result<()> {
        let patch = Patch::Merge(json!({"spec": {"forceRedeploymentReason": reason}}));
        let patch = |client| async {
            kind.api(client).patch(CLUSTER, &PatchParams::default(), &patch).await
        };
        let status = self.runtime.block_on(self.server()?.call(patch))?.rollout(false).status;
        let (is_progressing, _, message) = progress(&status);
        ensure!(
            status.observed.starts_with(reason) && !is_progressing,
            "{message}; see the RolloutWaiting condition"
        );
        Ok(())
    }
}
