//! Controller: the operator that holds the Lease changes objects, members and keys, never a file.

use std::sync::PoisonError;
use std::time::{Duration, Instant};

use mainstay_decisions::{
    Component, EncryptionStep, Facts, MemberStep, Provider, Status, abandoned_restart, may_stop,
    member_steps, next_status, progress,
};
use serde_json::{Value, json};

use crate::agent::{allow_conflict, lock, micro_time};
use crate::api::Server;
use crate::context::{
    AGENT_ERROR, BACKUP_ERROR, Context, DATA_PATH, Round, annotation, is_fresh, lease_path, now,
};
use crate::kinds::{KINDS, Kind, NAMESPACE, RESOURCES, set_condition, set_status};
use crate::{crash, kubeadm, rewrite, say};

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
pub(crate) async fn round(context: &Context) -> Result<(), String> {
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
            if leads(context, &server).await == Ok(false) {
                break;
            }
        }
    };
    tokio::select! {
        result = control(context, server.clone()) => result,
        () = renew => Err("another operator is the controller now".to_owned()),
    }
}

async fn control(context: &Context, server: Server) -> Result<(), String> {
    let mut round = context.look(server).await?;
    if let Some(why) = round.view.refusal.clone() {
        return refuse(&round, &why).await;
    }
    if round.objects.len() < KINDS.len() {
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
async fn delete_stale_pods(round: &Round) -> Result<(), String> {
    for (node, _) in round.view.hosts.iter().filter(|(_, host)| host.lacks(Component::Etcd)) {
        let path = format!("/api/v1/namespaces/{NAMESPACE}/pods/etcd-{node}");
        let pod = round.server.get(&path).await.unwrap_or_default();
        if pod["status"]["containerStatuses"][0]["ready"] == true {
            round.server.delete(&path).await.map_err(|error| error.to_string())?;
        }
    }
    Ok(())
}

/// Reports why nothing is done, where the kinds exist already.
async fn refuse(round: &Round, why: &str) -> Result<(), String> {
    for kind in KINDS.iter().filter(|kind| kind.component.is_some()) {
        let Some(old) = round.objects.get(kind.kind) else { continue };
        let mut object = old.clone();
        set_condition(&mut object, "Degraded", (true, "ClusterNotSupported", why), &time());
        write(round, kind, old, &object).await?;
    }
    Err(format!("this cluster is left alone: {why}"))
}

fn time() -> String {
    jiff::Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

/// Takes or renews the controller's Lease. Returns whether this operator is the controller.
async fn leads(context: &Context, server: &Server) -> Result<bool, String> {
    let old = match server.get(&lease_path(LEADER)).await {
        Ok(lease) => Some(lease),
        Err(error) if error.is_missing() => None,
        Err(error) => return Err(error.to_string()),
    };
    let old = old.as_ref();
    let holder = old.and_then(|lease| lease.pointer("/spec/holderIdentity")?.as_str());
    let is_own = holder == Some(&context.node);
    if !is_own && old.is_some_and(|lease| is_fresh(lease, LEADER_AGE_MAX)) {
        return Ok(false);
    }
    if old.is_some_and(|lease| is_fresh(lease, RENEWAL)) {
        return Ok(true);
    }
    let mut lease = old.cloned().unwrap_or_else(|| {
        json!({
            "apiVersion": "coordination.k8s.io/v1",
            "kind": "Lease",
            "metadata": {"name": LEADER, "namespace": NAMESPACE},
        })
    });
    lease["spec"]["holderIdentity"] = json!(context.node);
    lease["spec"]["renewTime"] = json!(micro_time());
    let written = match old {
        Some(_) => server.replace(&lease_path(LEADER), &lease).await,
        None => server.create(&lease_path(""), &lease).await,
    };
    match written {
        Ok(_) => {
            if !is_own {
                say("this operator is the controller now");
            }
            Ok(true)
        }
        // The agent creates the namespace.
        Err(error) if error.is_conflict() || error.is_missing() => Ok(false),
        Err(error) => Err(error.to_string()),
    }
}

/// Creates the kinds and their objects. Only what is missing is created.
async fn create_kinds(round: &Round) -> Result<(), String> {
    for kind in &KINDS {
        let definition = kind.definition();
        let name = definition["metadata"]["name"].as_str().unwrap_or_default();
        let path = format!("/apis/apiextensions.k8s.io/v1/customresourcedefinitions/{name}");
        round.server.apply(&path, &definition).await.map_err(|error| error.to_string())?;
    }
    for kind in KINDS.iter().filter(|kind| !round.objects.contains_key(kind.kind)) {
        match round.server.create(&kind.path(), &kind.object(&round.encryption.keyring)).await {
            Ok(_) => {}
            // A new kind is served after a moment.
            Err(error) if error.is_missing() || error.is_conflict() => {}
            Err(error) => return Err(error.to_string()),
        }
    }
    Ok(())
}

/// Writes the status of one object.
async fn update(
    context: &Context,
    round: &Round,
    kind: &Kind,
    encryption: &Result<Option<Value>, String>,
) -> Result<(), String> {
    let Some(old) = round.objects.get(kind.kind).filter(|_| kind.kind != "APIServer") else {
        return Ok(());
    };
    let mut object = old.clone();
    let now = time();
    if let Some(component) = kind.component
        && let Some(status) = next_status(&round.view, component)
    {
        set_status(&mut object, &status);
        set_condition(&mut object, "Degraded", (false, "AsExpected", ""), &now);
        let (is_progressing, reason, message) = progress(&status);
        let progressing = (is_progressing, reason, &*message);
        set_condition(&mut object, "NodeInstallerProgressing", progressing, &now);
        let failed = failures(&status);
        let reason = if failed.is_empty() { "AsExpected" } else { "InstallerPodFailed" };
        let degraded = (!failed.is_empty(), reason, &*failed);
        set_condition(&mut object, "NodeInstallerDegraded", degraded, &now);
        let waits = obstacle(context, round, component, &status);
        let reason = if waits.is_empty() { "AsExpected" } else { "Waiting" };
        let waiting = (!waits.is_empty(), reason, &*waits);
        set_condition(&mut object, "RolloutWaiting", waiting, &now);
    }
    if kind.component == Some(Component::Etcd) {
        describe_members(&mut object, round, &now);
        describe_hosts(&mut object, round, &now);
        // Without its ConfigMap, kubeadm writes no manifest anew.
        if let Ok(data_dir) = kubeadm::data_dir(&round.server).await {
            describe_data_paths(&mut object, round, &data_dir, &now);
        }
    }
    if let Some((_, resources)) = RESOURCES.iter().find(|(name, _)| *name == kind.kind) {
        let keyring = &round.encryption.keyring;
        let (is_done, reason, message) = keyring.condition(wanted_cipher(round), resources);
        set_condition(&mut object, "Encrypted", (is_done, reason, &message), &now);
    }
    if kind.component == Some(Component::ApiServer) {
        let waiting = match encryption {
            Err(why) => (true, "Waiting", &**why),
            Ok(_) => (false, "AsExpected", ""),
        };
        set_condition(&mut object, "EncryptionWaiting", waiting, &now);
        if let Ok(Some(encryption)) = encryption {
            object["status"]["encryption"] = encryption.clone();
        }
    }
    write(round, kind, old, &object).await
}

async fn write(round: &Round, kind: &Kind, old: &Value, object: &Value) -> Result<(), String> {
    if old == object {
        return Ok(());
    }
    let path = format!("{}/cluster/status", kind.path());
    let known = old["status"]["conditions"].as_array();
    for condition in object["status"]["conditions"].as_array().into_iter().flatten() {
        let [name, message] = ["type", "message"].map(|key| condition[key].as_str().unwrap_or(""));
        if !message.is_empty() && known.is_none_or(|known| !known.contains(condition)) {
            say(&format!("{name} of {}: {message}", kind.kind));
        }
    }
    // Another writer was faster, and the next round sees the result.
    round.server.replace(&path, object).await.map(drop).or_else(allow_conflict)?;
    crash::after((
        path,
        ["nodeStatuses", "encryption"].map(|key| object["status"][key].to_string()),
    ));
    Ok(())
}

/// Returns an error that the operator of a host has reported.
fn reported<'a>(round: &'a Round, node: &str, key: &str) -> Option<&'a str> {
    if round.view.hosts.get(node)?.report.is_none() {
        return Some("the operator does not report");
    }
    let lease = round.leases.get(&format!("mainstay-operator-{node}"))?;
    annotation(lease, key).filter(|why| !why.is_empty())
}

/// Shows the errors of all hosts, which are otherwise only in their logs.
fn describe_hosts(object: &mut Value, round: &Round, now: &str) {
    let has_backups = object.pointer("/spec/backup").is_some();
    for (name, key, applies) in
        [("AgentsDegraded", AGENT_ERROR, true), ("BackupsDegraded", BACKUP_ERROR, has_backups)]
    {
        let nodes = round.view.hosts.keys().filter(|_| applies);
        let errors =
            nodes.filter_map(|node| Some(format!("{node}: {}", reported(round, node, key)?)));
        let message = errors.collect::<Vec<_>>().join("; ");
        let reason = if message.is_empty() { "AsExpected" } else { "HostFailed" };
        set_condition(object, name, (!message.is_empty(), reason, &message), now);
    }
}

/// Names the hosts whose member kubeadm would point at other data.
fn describe_data_paths(object: &mut Value, round: &Round, data_dir: &str, now: &str) {
    let differs = |node: &String| {
        let path = annotation(round.leases.get(&format!("mainstay-operator-{node}"))?, DATA_PATH)?;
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
    set_condition(object, "DataPathDegraded", state, now);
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
            let check = may_stop(&round.view, name, component, context.flags.periods.settle);
            let why = check.err().filter(|_| !is_missing);
            let why = why.or_else(|| {
                let needed = component.needs()?;
                let state = round.view.hosts.get(name)?.installed(needed)?;
                (!state.healthy).then(|| format!("its {} is not healthy", needed.name()))
            });
            let why = why.as_deref().or_else(|| reported(round, name, AGENT_ERROR));
            why.map(|why| format!("{name} waits: {why}")).unwrap_or_default()
        }
        (None, Some(name)) if is_behind => format!("the operator of {name} does not report"),
        _ => {
            let lacking = round.view.hosts.iter().find(|(_, host)| host.lacks(component));
            let advice = "has no manifest: set a new forceRedeploymentReason";
            lacking.map(|(name, _)| format!("{name} {advice}")).unwrap_or_default()
        }
    }
}

fn describe_members(object: &mut Value, round: &Round, now: &str) {
    let Some(members) = &round.view.members else {
        let unknown = (false, "NoQuorum", "etcd gives no linearizable answer");
        return set_condition(object, "EtcdMembersAvailable", unknown, now);
    };
    let healthy = members.iter().filter(|member| member.healthy && !member.learner).count();
    let voters = members.iter().filter(|member| !member.learner).count();
    let message = format!("{healthy} of {voters} members are available");
    let is_quorate = healthy > voters / 2;
    let reason = if is_quorate { "EtcdQuorate" } else { "NoQuorum" };
    set_condition(object, "EtcdMembersAvailable", (is_quorate, reason, &message), now);
    let has_unhealthy = healthy < voters;
    let reason = if has_unhealthy { "UnhealthyMembers" } else { "AsExpected" };
    set_condition(object, "EtcdMembersDegraded", (has_unhealthy, reason, &message), now);
}

async fn change_members(context: &Context, round: &Round) -> Result<(), String> {
    let Some(step) = member_steps(&round.view, &context.flags.periods) else { return Ok(()) };
    let (endpoint, members) = context.member_list(&round.addresses).await?;
    match step {
        MemberStep::Promote(id) => {
            // etcd refuses until the learner is in sync.
            if context.etcd.promote(&endpoint, id).await.is_ok() {
                say(&format!("member {id:x} votes now"));
                crash::after(("promoted", id));
            }
            Ok(())
        }
        MemberStep::Remove(id) => {
            // The view lacks a Node that has only lost its label.
            if let Some(member) = members.iter().find(|m| m.id == id && !m.name.is_empty()) {
                let node = round.server.get(&format!("/api/v1/nodes/{}", member.name)).await;
                if !node.is_err_and(|error| error.is_missing()) {
                    return Err(format!("member {id:x} stays until Node {} is gone", member.name));
                }
            }
            say(&format!("member {id:x} is removed: its Node is gone, and it does not answer"));
            context.etcd.remove(&endpoint, id).await?;
            crash::after(("removed", id));
            Ok(())
        }
    }
}

fn wanted_cipher(round: &Round) -> Option<mainstay_decisions::Cipher> {
    let object = round.objects.get("APIServer")?;
    crate::keys::cipher(object.pointer("/spec/encryption/type")?.as_str()?)
}

/// Calls [`encrypt`], unless its last call has failed only a moment ago.
async fn encrypt_or_wait(context: &Context, round: &Round) -> Result<Option<Value>, String> {
    let wait = || context.encryption_wait.lock().unwrap_or_else(PoisonError::into_inner);
    let last = wait().clone();
    if let Some((_, why)) = last.filter(|(time, _)| time.elapsed() < ENCRYPTION_RETRY) {
        return Err(why);
    }
    let next = encrypt(context, round).await;
    *wait() = next.as_ref().err().map(|why| (Instant::now(), why.clone()));
    next
}

/// Takes the next step of encryption. Returns the new field `status.encryption` of `KubeAPIServer`.
async fn encrypt(context: &Context, round: &Round) -> Result<Option<Value>, String> {
    let rotation = context.flags.periods.rotation;
    let keyring = &round.encryption.keyring;
    let reason = "/spec/unsupportedConfigOverrides/encryption/reason";
    let reason = round.objects.get("KubeAPIServer").and_then(|object| object.pointer(reason));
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
        return Err("spec.managementState of kubeapiserver is Unmanaged".to_owned());
    }
    let manifest = context.files.newest_manifest(Component::ApiServer);
    kubeadm::check_encryption_flag(&manifest.map_err(|e| e.to_string())?.unwrap_or_default())?;
    if !keyring.file.is_empty()
        && let Some(why) = rewrite::unloaded(context, round).await?
    {
        return Err(why);
    }
    if step == EncryptionStep::Read {
        let writer = keyring.file.first().copied().unwrap_or(Provider::Identity);
        let stored = rewrite::read(context, round, writer).await?;
        facts.stored = Some(stored.forms);
        step = keyring.next_step(&facts, rotation);
        if step == EncryptionStep::Refuse {
            let key = stored.others.first().map_or("a value", String::as_str);
            return Err(format!("{key} has a key that status.encryption lacks: decrypt by hand"));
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
    say(&format!("API servers read values with {:?}", next.file));
    let next = round.encryption.with(next, &context.files.kubernetes("pki/sa.key"))?;
    serde_json::to_value(next).map(Some).map_err(|error| error.to_string())
}
