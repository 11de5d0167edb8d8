//! Controller: the operator that holds the Lease changes objects, members and keys, never a file.

use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{DeleteParams, Patch, PostParams};
use kube::{Api, ResourceExt as _};
use mainstay_operator_plan::{
    Component, EncryptionStep, Facts, MemberStep, Provider, Status, abandoned_restart, may_stop,
    member_steps, next_status, progress,
};
use serde_json::Value;
use tracing::info;

use crate::agent::lock;
use crate::api::{Server, allow_conflict, as_owner};
use crate::context::{AGENT_ERROR, ARCHIVE_ERROR, BACKUP_ERROR, Context, DATA_PATH, Round, now};
use crate::error::{EncryptionObstacle, Error, Result};
use crate::kinds::{self, ApiServer, CLUSTER, KINDS, KUBE_API_SERVER, Kind, NAMESPACE, Operand};
use crate::leases::{self, annotation, is_fresh};
use crate::{crash, kubeadm, manifest, rewrite};

/// Lease of the controller.
const LEADER: &str = "mainstay-operator";
/// Seconds after which another operator takes over.
const LEADER_AGE_MAX: u64 = 30;
/// Seconds after which the controller renews its Lease.
const RENEWAL: u64 = 5;
/// Time between two attempts of a step of encryption, which reads long metrics or all Secrets.
const ENCRYPTION_RETRY: Duration = Duration::from_secs(10);

/// Looks at the cluster once, and changes what has to be changed.
///
/// # Errors
/// An object or a member cannot be changed. The next round tries again.
pub(crate) async fn round(context: &Context) -> Result<()> {
    let Some(server) = context.ready_server().await else { return Ok(()) };
    // Only the controller looks at everything.
    if context.refusal(&server).await?.is_none() && !leads(context, &server).await? {
        return Ok(());
    }
    // Rewriting and defragmentation outlast the Lease, and two controllers would both do them.
    let renew = async {
        loop {
            tokio::time::sleep(Duration::from_secs(RENEWAL)).await;
            // An error is expected while defragmentation blocks the member behind this server.
            if matches!(leads(context, &server).await, Ok(false)) {
                break;
            }
        }
    };
    tokio::select! {
        result = control(context, server.clone()) => result,
        () = renew => Err(Error::Deposed),
    }
}

async fn control(context: &Context, server: Server) -> Result<()> {
    let mut round = context.look(server).await?;
    if let Some(why) = round.view.refusal.clone() {
        return refuse(&round, &why).await;
    }
    if round.objects.len() < KINDS.len() || round.api_server.is_none() {
        return create_kinds(&round).await;
    }
    context.look_around(&mut round).await;
    if abandoned_restart(&round.view) {
        lock(&round, None, true).await?;
    }
    let next = encrypt_or_wait(context, &round).await;
    for kind in &KINDS {
        update(context, &round, kind, &next).await?;
    }
    change_members(context, &round).await?;
    delete_stale_pods(&round).await
}

/// Deletes the mirror pods that call a host ready which has no member. After a restore the kubelets
/// of such hosts reach no API server, and the runbook waits until only one pod is listed.
async fn delete_stale_pods(round: &Round) -> Result<()> {
    for (node, _) in round.view.hosts.iter().filter(|(_, host)| host.lacks(Component::Etcd)) {
        let name = &format!("etcd-{node}");
        let pods = |c| Api::<Pod>::namespaced(c, NAMESPACE);
        let pod = round.server.call(|client| async move { pods(client).get(name).await }).await;
        let containers = pod.ok().and_then(|pod| pod.status?.container_statuses);
        if containers.is_some_and(|all| all.first().is_some_and(|container| container.ready)) {
            let at_once = &DeleteParams::default().grace_period(0);
            round
                .server
                .call(|client| async move { pods(client).delete(name, at_once).await })
                .await?;
        }
    }
    Ok(())
}

/// Reports why nothing is done, where the kinds exist already.
async fn refuse(round: &Round, why: &str) -> Result<()> {
    for kind in KINDS.iter().filter(|kind| kind.component.is_some()) {
        let Some(old) = round.objects.get(kind.name) else { continue };
        let mut object = old.clone();
        object.set_condition("Degraded", (true, "ClusterNotSupported", why), &time());
        write(round, kind, old, &object).await?;
    }
    Err(Error::UnsupportedCluster(why.to_owned()))
}

fn time() -> String {
    jiff::Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

/// Takes or renews the controller's Lease. Returns whether this operator is the controller.
async fn leads(context: &Context, server: &Server) -> Result<bool> {
    let mut lease = leases::read(server, LEADER).await?;
    let is_own = leases::holder(&lease) == Some(&context.node);
    context.metrics.is_controller.set(is_own.into());
    if !is_own && is_fresh(&lease, LEADER_AGE_MAX) {
        return Ok(false);
    }
    if is_fresh(&lease, RENEWAL) {
        return Ok(true);
    }
    leases::renew(&mut lease, Some(context.node.clone()));
    let written = leases::write(server, &lease).await;
    match written {
        Ok(_) => {
            if !is_own {
                info!("this operator is the controller now");
            }
            Ok(true)
        }
        // The agent creates the namespace.
        Err(error) if error.is_conflict() || error.is_missing() => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Creates the kinds and their objects. Only what is missing is created.
async fn create_kinds(round: &Round) -> Result<()> {
    let server = &round.server;
    let new = &PostParams::default();
    for definition in &kinds::definitions() {
        let applied = server.call(|client| async move {
            let name = definition.name_any();
            let patch = Patch::Apply(definition);
            Api::<CustomResourceDefinition>::all(client).patch(&name, &as_owner(), &patch).await
        });
        applied.await?;
    }
    let mut created = Vec::new();
    for kind in KINDS.iter().filter(|kind| !round.objects.contains_key(kind.name)) {
        let create = |client| async move { kind.api(client).create(new, &kind.object()).await };
        created.push(allow_conflict(server.call(create).await));
    }
    if round.api_server.is_none() {
        let object = &ApiServer::with_cipher_of(&round.encryption.keyring);
        let create =
            |client| async move { Api::<ApiServer>::all(client).create(new, object).await };
        created.push(allow_conflict(server.call(create).await));
    }
    // A new kind is served after a moment.
    let error = created.into_iter().filter_map(Result::err).find(|error| !error.is_missing());
    error.map_or(Ok(()), |error| Err(error.into()))
}

/// Writes the status of one object.
async fn update(
    context: &Context,
    round: &Round,
    kind: &Kind,
    encryption: &EncryptionProgress,
) -> Result<()> {
    let Some(old) = round.objects.get(kind.name) else {
        return Ok(());
    };
    let mut object = old.clone();
    let now = time();
    if let Some(component) = kind.component
        && let Some(status) = next_status(&round.view, component)
    {
        object.set_status(&status);
        object.set_condition("Degraded", (false, "AsExpected", ""), &now);
        let (is_progressing, reason, message) = progress(&status);
        let progressing = (is_progressing, reason, &*message);
        object.set_condition("NodeInstallerProgressing", progressing, &now);
        let failed = failures(&status);
        let reason = if failed.is_empty() { "AsExpected" } else { "InstallerPodFailed" };
        let degraded = (!failed.is_empty(), reason, &*failed);
        object.set_condition("NodeInstallerDegraded", degraded, &now);
        let waits = obstacle(context, round, component, &status);
        let reason = if waits.is_empty() { "AsExpected" } else { "Waiting" };
        let waiting = (!waits.is_empty(), reason, &*waits);
        object.set_condition("RolloutWaiting", waiting, &now);
    }
    if kind.component == Some(Component::Etcd) {
        describe_members(&mut object, round, &now);
        describe_hosts(&mut object, round, &now);
        if let Err(why) = keep_archive_flags(context, round, old).await {
            object.set_condition(
                "ArchiveDegraded",
                (true, "KubeadmWouldUndoFlags", &why.to_string()),
                &now,
            );
        }
        // Without its ConfigMap, kubeadm writes no manifest anew.
        if let Ok(data_dir) = kubeadm::data_dir(&round.server).await {
            describe_data_paths(&mut object, round, &data_dir, &now);
        }
    }
    if let Some(resources) = kind.encrypted {
        let keyring = &round.encryption.keyring;
        let (is_done, reason, message) = keyring.condition(wanted_cipher(round), resources);
        object.set_condition("Encrypted", (is_done, reason, &message), &now);
    }
    if kind.component == Some(Component::ApiServer) {
        let waiting = match encryption {
            EncryptionProgress::Waiting(why) => (true, "Waiting", &**why),
            _ => (false, "AsExpected", ""),
        };
        object.set_condition("EncryptionWaiting", waiting, &now);
        if let EncryptionProgress::Next(encryption) = encryption {
            object.status.encryption = Some(encryption.clone());
        }
    }
    write(round, kind, old, &object).await
}

async fn write(round: &Round, kind: &Kind, old: &Operand, object: &Operand) -> Result<()> {
    if old == object {
        return Ok(());
    }
    for condition in object.status.conditions.iter().filter(|c| !old.status.conditions.contains(c))
    {
        if let Some(message) = condition.message.as_ref().filter(|message| !message.is_empty()) {
            info!("{} of {}: {message}", condition.name, kind.name);
        }
    }
    let written = round.server.call(|client| async {
        kind.api(client).replace_status(CLUSTER, &PostParams::default(), object).await
    });
    // Another writer was faster, and the next round sees the result.
    allow_conflict(written.await)?;
    crash::after(format!(
        "{:?}",
        (kind.name, &object.status.node_statuses, &object.status.encryption)
    ));
    Ok(())
}

/// Returns an error that the operator of a host has reported.
fn reported<'a>(round: &'a Round, node: &str, key: &str) -> Option<&'a str> {
    if round.view.hosts.get(node)?.report.is_none() {
        return Some("the operator is not reporting");
    }
    let lease = round.leases.get(&leases::of_host(node))?;
    annotation(lease, key).filter(|why| !why.is_empty())
}

/// Shows the errors of all hosts, which are otherwise only in their logs.
fn describe_hosts(object: &mut Operand, round: &Round, now: &str) {
    let has_backups = object.spec.backup.is_some();
    let has_archive = object.spec.archive.is_some();
    for (name, key, applies) in [
        ("AgentsDegraded", AGENT_ERROR, true),
        ("BackupsDegraded", BACKUP_ERROR, has_backups),
        ("ArchiveDegraded", ARCHIVE_ERROR, has_archive),
    ] {
        let nodes = round.view.hosts.keys().filter(|_| applies);
        let errors =
            nodes.filter_map(|node| Some(format!("{node}: {}", reported(round, node, key)?)));
        let message = errors.collect::<Vec<_>>().join("; ");
        let reason = if message.is_empty() { "AsExpected" } else { "HostFailed" };
        object.set_condition(name, (!message.is_empty(), reason, &message), now);
    }
}

/// Gives kubeadm the flags of the archive once a member runs with them. Upstream etcd would not
/// start.
async fn keep_archive_flags(context: &Context, round: &Round, etcd: &Operand) -> Result<()> {
    let flags = etcd.spec.archive_flags();
    let text = context.files.manifest(Component::Etcd)?.unwrap_or_default();
    let is_in_place = flags.iter().all(|(name, value)| manifest::flag(&text, name) == Some(value));
    if is_in_place && context.files.look(Component::Etcd)?.proved {
        kubeadm::set_archive_flags(&round.server, &flags).await?;
    }
    Ok(())
}

/// Names the hosts whose member kubeadm would point at other data.
fn describe_data_paths(object: &mut Operand, round: &Round, data_dir: &str, now: &str) {
    let differs = |node: &String| {
        let path = annotation(round.leases.get(&leases::of_host(node))?, DATA_PATH)?;
        (!path.is_empty() && path != data_dir).then(|| format!("{node} has its data in {path}; "))
    };
    let hosts: String = round.view.hosts.keys().filter_map(differs).collect();
    let message = format!(
        "{hosts}kubeadm upgrade would serve what is in {data_dir} instead: move the data there \
         first (docs/kubeadm.md)"
    );
    let state = match hosts.is_empty() {
        true => (false, "AsExpected", ""),
        false => (true, "KubeadmWouldUndoPath", &*message),
    };
    object.set_condition("DataPathDegraded", state, now);
}

fn failures(status: &Status) -> String {
    let failed = status.nodes.iter().filter_map(|(name, node)| {
        let (revision, why) = node.failed.as_ref()?;
        let is_latest = *revision == status.latest;
        is_latest.then(|| format!("{name} has failed at revision {revision}: {why}"))
    });
    failed.collect::<Vec<_>>().join("; ")
}

/// Returns what the next restart waits for.
fn obstacle(context: &Context, round: &Round, component: Component, status: &Status) -> String {
    let is_silent =
        |name: &&String| round.view.hosts.get(*name).is_some_and(|host| host.report.is_none());
    let silent = round.view.hosts.keys().find(is_silent);
    let target = status.nodes.iter().find(|(_, node)| node.target.is_some());
    let is_behind = status.nodes.values().any(|node| node.current < status.latest);
    match (target, silent) {
        (Some((name, _)), _) => {
            let is_missing = round.view.hosts.get(name).is_some_and(|host| host.lacks(component));
            let check = may_stop(&round.view, name, component, context.flags.periods().settle);
            let why = check.err().filter(|_| !is_missing).map(|why| why.to_string());
            let why = why.or_else(|| {
                let needed = component.needs()?;
                let state = round.view.hosts.get(name)?.installed(needed)?;
                (!state.healthy).then(|| format!("its {} is not healthy", needed.name()))
            });
            let why = why.as_deref().or_else(|| reported(round, name, AGENT_ERROR));
            why.map(|why| format!("{name} waits: {why}")).unwrap_or_default()
        }
        (None, Some(name)) if is_behind => format!("the operator on {name} is not reporting"),
        _ => {
            let lacking = round.view.hosts.iter().find(|(_, host)| host.lacks(component));
            let advice = "has no manifest: set a new forceRedeploymentReason";
            lacking.map(|(name, _)| format!("{name} {advice}")).unwrap_or_default()
        }
    }
}

fn describe_members(object: &mut Operand, round: &Round, now: &str) {
    let Some(members) = &round.view.members else {
        let unknown = (false, "NoQuorum", "etcd does not serve linearizable reads");
        return object.set_condition("EtcdMembersAvailable", unknown, now);
    };
    let healthy = members.iter().filter(|member| member.healthy && !member.learner).count();
    let voters = members.iter().filter(|member| !member.learner).count();
    let message = format!("{healthy} of {voters} members are available");
    let is_quorate = healthy > voters / 2;
    let reason = if is_quorate { "EtcdQuorate" } else { "NoQuorum" };
    object.set_condition("EtcdMembersAvailable", (is_quorate, reason, &message), now);
    let has_unhealthy = healthy < voters;
    let reason = if has_unhealthy { "UnhealthyMembers" } else { "AsExpected" };
    object.set_condition("EtcdMembersDegraded", (has_unhealthy, reason, &message), now);
}

async fn change_members(context: &Context, round: &Round) -> Result<()> {
    let Some(step) = member_steps(&round.view, &context.flags.periods()) else { return Ok(()) };
    let (endpoint, members) = context.member_list(&round.addresses).await?;
    match step {
        MemberStep::Promote(id) => {
            // etcd refuses until the learner is in sync.
            if context.etcd.promote(&endpoint, id).await.is_ok() {
                info!("member {id:x} was promoted to a voting member");
                crash::after(("promoted", id));
            }
            Ok(())
        }
        MemberStep::Remove(id) => {
            // The view lacks a Node that has only lost its label.
            if let Some(member) = members.iter().find(|m| m.id == id && !m.name.is_empty()) {
                let node = round
                    .server
                    .call(|client| async { Api::<Node>::all(client).get(&member.name).await })
                    .await;
                if !node.is_err_and(|error| error.is_missing()) {
                    return Err(Error::NodeRemains(id, member.name.clone()));
                }
            }
            info!("member {id:x} was removed: its Node is gone, and it does not respond");
            context.etcd.remove(&endpoint, id).await?;
            crash::after(("removed", id));
            Ok(())
        }
    }
}

fn wanted_cipher(round: &Round) -> Option<mainstay_operator_plan::Cipher> {
    round.api_server.as_ref()?.cipher()
}

/// What a round has done for encryption.
enum EncryptionProgress {
    /// `status.encryption` stays as it is.
    Unchanged,
    /// The new `status.encryption`.
    Next(Value),
    /// The message of the condition `EncryptionWaiting`.
    Waiting(String),
}

/// Calls [`encrypt`], unless its last call has failed only a moment ago.
async fn encrypt_or_wait(context: &Context, round: &Round) -> EncryptionProgress {
    let wait = || context.encryption_wait.lock();
    let last = wait().clone();
    if let Some((_, why)) = last.filter(|(time, _)| time.elapsed() < ENCRYPTION_RETRY) {
        return EncryptionProgress::Waiting(why);
    }
    let next = encrypt(context, round).await;
    *wait() = next.as_ref().err().map(|why| (Instant::now(), why.to_string()));
    match next {
        Ok(next) => next.map_or(EncryptionProgress::Unchanged, EncryptionProgress::Next),
        Err(why) => EncryptionProgress::Waiting(why.to_string()),
    }
}

/// Takes the next step of encryption. Returns the new field `status.encryption` of `KubeAPIServer`.
async fn encrypt(context: &Context, round: &Round) -> Result<Option<Value>> {
    let rotation = context.flags.periods().rotation;
    let keyring = &round.encryption.keyring;
    let overrides = round.objects.get(KUBE_API_SERVER.name);
    let overrides = overrides.and_then(|object| object.spec.unsupported_config_overrides.as_ref());
    let reason = overrides.and_then(|overrides| overrides.pointer("/encryption/reason"));
    let mut facts = Facts {
        now: now(),
        wanted: wanted_cipher(round),
        reason: reason.and_then(Value::as_str).unwrap_or_default().to_owned(),
        is_loaded: true,
        stored: None,
    };
    // Servers are asked only if something has to be done.
    let mut step = keyring.next_step(&facts, rotation);
    if matches!(step, EncryptionStep::Done) {
        return Ok(None);
    }
    if round.view.rollouts.get(&Component::ApiServer).is_none_or(|rollout| !rollout.managed) {
        return Err(EncryptionObstacle::Unmanaged.into());
    }
    let manifest = context.files.newest_manifest(Component::ApiServer);
    kubeadm::check_encryption_flag(&manifest?.unwrap_or_default())?;
    if !keyring.file.is_empty() {
        rewrite::check_loaded(context, round).await?;
    }
    if step == EncryptionStep::Read {
        let writer = keyring.file.first().copied().unwrap_or(Provider::Identity);
        let stored = rewrite::read(context, round, writer).await?;
        facts.stored = Some(stored.forms);
        step = keyring.next_step(&facts, rotation);
        if step == EncryptionStep::Refuse {
            let key = stored.others.first().map_or("a value", String::as_str);
            return Err(EncryptionObstacle::UnknownKey(key.to_owned()).into());
        } else if step == EncryptionStep::Rewrite {
            rewrite::rewrite(&round.server, &stored.others).await?;
        } else if !keyring.encrypted && writer != Provider::Identity {
            rewrite::forget(context, round, stored.revision).await?;
        }
    }
    let EncryptionStep::Store(next) = step else { return Ok(None) };
    if keyring.file.is_empty() {
        kubeadm::add_encryption(&round.server).await?;
    }
    info!("API servers read values with {:?}", next.file);
    let next = round.encryption.with(next, &context.files.kubernetes("pki/sa.key"))?;
    serde_json::to_value(next).map(Some).map_err(Error::from)
}
