//! The controller, which is active only in the operator that holds the leader Lease. It changes
//! Kubernetes objects, etcd's membership and the encryption keys, but never a file.

use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{DeleteParams, Patch, PostParams};
use kube::{Api, ResourceExt as _};
use mainstay_local_host::crash;
use mainstay_operator_plan::{
    EncryptionInputs, EncryptionProvider, EncryptionStep, KubeComponent, MembershipStep,
    RevisionFailure, RolloutStatus, check_component_can_stop, is_restart_abandoned,
    next_membership_step, next_rollout_status, progressing_condition,
};
use serde_json::Value;
use tracing::info;

use crate::agent::set_restart_lock;
use crate::api::{ApiClient, force_apply_params, ignore_conflict};
use crate::context::{
    AGENT_ERROR_ANNOTATION, ARCHIVE_ERROR_ANNOTATION, BACKUP_ERROR_ANNOTATION,
    BlockedEncryptionStep, ClusterObservation, DATA_PATH_ANNOTATION, OperatorContext,
    unix_time_secs,
};
use crate::error::{EncryptionObstacle, Error, Result};
use crate::kinds::{
    self, ApiServer, ConditionState, KINDS, KUBE_API_SERVER, NAMESPACE, Operand, OperandKind,
    SINGLETON_NAME,
};
use crate::leases::{self, annotation, is_fresh};
use crate::{archive, kubeadm, rewrite};

/// The Lease whose holder is the controller.
const LEADER_LEASE: &str = "mainstay-operator";
/// Time without a renewal after which another operator takes over.
const LEADER_TIMEOUT_SECS: u64 = 30;
/// Interval at which the controller renews its Lease.
const RENEW_INTERVAL_SECS: u64 = 5;
/// Delay before retrying an encryption step, which may read large metrics or all Secrets.
const ENCRYPTION_RETRY_DELAY: Duration = Duration::from_secs(10);

/// Reconciles the cluster once, if this operator holds or can acquire the leader Lease.
///
/// # Errors
/// Fails if an object or member cannot be changed, or the Lease is lost. The caller retries.
pub(crate) async fn reconcile(context: &OperatorContext) -> Result<()> {
    let Some(server) = context.ready_api_server().await else { return Ok(()) };
    // Normally only the leader continues. An unsupported cluster has no election, so every
    // operator continues in order to report the problem.
    if context.unsupported_reason(&server).await?.is_none()
        && !acquire_or_renew_leadership(context, &server).await?
    {
        return Ok(());
    }

    // Re-encryption and defragmentation can outlast the Lease. Keep renewing it, so that a second
    // controller does not start the same work.
    let renewal_loop = async {
        loop {
            tokio::time::sleep(Duration::from_secs(RENEW_INTERVAL_SECS)).await;
            // Ignore errors: they are expected while this API server's member is being
            // defragmented.
            if matches!(acquire_or_renew_leadership(context, &server).await, Ok(false)) {
                break;
            }
        }
    };
    tokio::select! {
        result = reconcile_as_leader(context, server.clone()) => result,
        () = renewal_loop => Err(Error::LeadershipLost),
    }
}

async fn reconcile_as_leader(context: &OperatorContext, server: ApiClient) -> Result<()> {
    let mut observation = context.observe_cluster(server).await?;
    if let Some(reason) = observation.cluster.unsupported_reason.clone() {
        return report_unsupported_cluster(&observation, &reason).await;
    }
    if observation.objects.len() < KINDS.len() || observation.api_server.is_none() {
        return create_crds_and_objects(&observation).await;
    }

    context.probe_health(&mut observation).await;
    if is_restart_abandoned(&observation.cluster) {
        set_restart_lock(&observation, None, true).await?;
    }

    let encryption_progress = advance_encryption_with_backoff(context, &observation).await;
    for kind in &KINDS {
        update_status(context, &observation, kind, &encryption_progress).await?;
    }

    reconcile_membership(context, &observation).await?;
    delete_stale_pods(&observation).await
}

/// Deletes etcd mirror pods that appear ready although their host has no member.
///
/// The restore runbook waits until only one pod remains. The kubelets of the stopped hosts cannot
/// delete their own pods, because they cannot reach an API server.
async fn delete_stale_pods(observation: &ClusterObservation) -> Result<()> {
    for (node, _) in observation
        .cluster
        .hosts
        .iter()
        .filter(|(_, host)| host.lacks_manifest(KubeComponent::Etcd))
    {
        let pod_name = &format!("etcd-{node}");
        let pod_api = |client| Api::<Pod>::namespaced(client, NAMESPACE);
        let pod = observation
            .server
            .call(|client| async move { pod_api(client).get(pod_name).await })
            .await;
        let containers = pod.ok().and_then(|pod| pod.status?.container_statuses);
        if containers
            .is_some_and(|statuses| statuses.first().is_some_and(|container| container.ready))
        {
            let delete_params = &DeleteParams::default().grace_period(0);
            observation
                .server
                .call(|client| async move { pod_api(client).delete(pod_name, delete_params).await })
                .await?;
        }
    }
    Ok(())
}

/// Sets `Degraded` on the component objects that already exist. Always returns an error.
async fn report_unsupported_cluster(observation: &ClusterObservation, reason: &str) -> Result<()> {
    for kind in KINDS.iter().filter(|kind| kind.component.is_some()) {
        let Some(old_object) = observation.objects.get(kind.name) else { continue };
        let mut object = old_object.clone();
        let state = ConditionState::new(true, "ClusterNotSupported", reason);
        object.set_condition("Degraded", state, &now_rfc3339());
        write_status(observation, kind, old_object, &object).await?;
    }
    Err(Error::UnsupportedCluster(reason.to_owned()))
}

fn now_rfc3339() -> String {
    jiff::Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

/// Acquires or renews the leader Lease. Returns whether this operator is the controller.
async fn acquire_or_renew_leadership(
    context: &OperatorContext,
    server: &ApiClient,
) -> Result<bool> {
    let mut lease = leases::read(server, LEADER_LEASE).await?;
    let is_holder = leases::holder(&lease) == Some(&context.node_name);
    context.metrics.is_controller.set(is_holder.into());
    if !is_holder && is_fresh(&lease, LEADER_TIMEOUT_SECS) {
        return Ok(false);
    }
    if is_fresh(&lease, RENEW_INTERVAL_SECS) {
        return Ok(true);
    }

    leases::renew(&mut lease, Some(context.node_name.clone()));
    match leases::write(server, &lease).await {
        Ok(_) => {
            if !is_holder {
                info!("this operator is the controller now");
            }
            Ok(true)
        }
        // Another operator won the race, or the agent has not created the namespace yet.
        Err(error) if error.is_conflict() || error.is_not_found() => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Applies the CRDs and creates any missing `cluster` objects.
async fn create_crds_and_objects(observation: &ClusterObservation) -> Result<()> {
    let server = &observation.server;
    let params = &PostParams::default();
    for definition in &kinds::all_crds() {
        let request = server.call(|client| async move {
            let name = definition.name_any();
            let patch = Patch::Apply(definition);
            Api::<CustomResourceDefinition>::all(client)
                .patch(&name, &force_apply_params(), &patch)
                .await
        });
        request.await?;
    }

    let mut results = Vec::new();
    for kind in KINDS.iter().filter(|kind| !observation.objects.contains_key(kind.name)) {
        let create_object =
            |client| async move { kind.api(client).create(params, &kind.default_object()).await };
        results.push(ignore_conflict(server.call(create_object).await));
    }
    if observation.api_server.is_none() {
        let object = &ApiServer::from_keyring(&observation.encryption.keyring);
        let create_object =
            |client| async move { Api::<ApiServer>::all(client).create(params, object).await };
        results.push(ignore_conflict(server.call(create_object).await));
    }

    // Ignore 404 errors: the API server needs a moment before it serves a new CRD.
    let error = results.into_iter().filter_map(Result::err).find(|error| !error.is_not_found());
    error.map_or(Ok(()), |error| Err(error.into()))
}

/// Recomputes the status of the object of `kind`, and writes it if it has changed.
async fn update_status(
    context: &OperatorContext,
    observation: &ClusterObservation,
    kind: &OperandKind,
    encryption: &EncryptionProgress,
) -> Result<()> {
    let Some(old_object) = observation.objects.get(kind.name) else {
        return Ok(());
    };
    let mut object = old_object.clone();
    let now = now_rfc3339();

    if let Some(component) = kind.component
        && let Some(status) = next_rollout_status(&observation.cluster, component)
    {
        object.set_status(&status);
        object.set_condition("Degraded", ConditionState::AS_EXPECTED, &now);

        let progress = progressing_condition(&status);
        object.set_condition("NodeInstallerProgressing", ConditionState::from(&progress), &now);

        let failures = describe_failures(&status);
        let state = ConditionState::from_problem("InstallerPodFailed", &failures);
        object.set_condition("NodeInstallerDegraded", state, &now);

        let obstacle = describe_rollout_obstacle(context, observation, component, &status);
        let state = ConditionState::from_problem("Waiting", &obstacle);
        object.set_condition("RolloutWaiting", state, &now);
    }

    if kind.component == Some(KubeComponent::Etcd) {
        set_member_conditions(&mut object, observation, &now);
        set_host_conditions(&mut object, observation, &now);
        if let Err(error) = persist_archive_flags(context, observation, old_object).await {
            let message = error.to_string();
            let state = ConditionState::new(true, "KubeadmWouldUndoFlags", &message);
            object.set_condition("ArchiveDegraded", state, &now);
        }
        // Without its ConfigMap kubeadm cannot regenerate manifests, so there is nothing to check.
        if let Ok(data_dir) = kubeadm::fetch_data_dir(&observation.server).await {
            set_data_path_condition(&mut object, observation, &data_dir, &now);
        }
    }

    if let Some(resources) = kind.encrypted_resources {
        let keyring = &observation.encryption.keyring;
        let condition = keyring.encrypted_condition(desired_cipher(observation), resources);
        object.set_condition("Encrypted", ConditionState::from(&condition), &now);
    }
    if kind.component == Some(KubeComponent::ApiServer) {
        let state = match encryption {
            EncryptionProgress::Waiting(message) => ConditionState::new(true, "Waiting", message),
            _ => ConditionState::AS_EXPECTED,
        };
        object.set_condition("EncryptionWaiting", state, &now);
        if let EncryptionProgress::Advanced(encryption) = encryption {
            object.status.encryption = Some(encryption.clone());
        }
    }

    write_status(observation, kind, old_object, &object).await
}

/// Writes the status of `object` if it differs from `old_object`, and logs the changed conditions.
async fn write_status(
    observation: &ClusterObservation,
    kind: &OperandKind,
    old_object: &Operand,
    object: &Operand,
) -> Result<()> {
    if old_object == object {
        return Ok(());
    }

    let old_conditions = &old_object.status.conditions;
    let changed_conditions =
        object.status.conditions.iter().filter(|condition| !old_conditions.contains(condition));
    for condition in changed_conditions {
        if let Some(message) = condition.message.as_ref().filter(|message| !message.is_empty()) {
            info!("{} of {}: {message}", condition.name, kind.name);
        }
    }

    let request = observation.server.call(|client| async {
        kind.api(client).replace_status(SINGLETON_NAME, &PostParams::default(), object).await
    });
    // On a conflict, the next reconciliation starts from the other writer's result.
    ignore_conflict(request.await)?;
    crash::inject_after(format!(
        "{:?}",
        (kind.name, &object.status.node_statuses, &object.status.encryption)
    ));
    Ok(())
}

/// Returns the error that the operator on `node` has reported in the annotation `key`.
fn reported_error<'a>(
    observation: &'a ClusterObservation,
    node: &str,
    key: &str,
) -> Option<&'a str> {
    if observation.cluster.hosts.get(node)?.report.is_none() {
        return Some("the operator is not reporting");
    }
    let lease = observation.leases.get(&leases::host_lease_name(node))?;
    annotation(lease, key).filter(|reason| !reason.is_empty())
}

/// Copies the hosts' errors into conditions, since they would otherwise appear only in the logs.
fn set_host_conditions(object: &mut Operand, observation: &ClusterObservation, now: &str) {
    let has_backups = object.spec.backup.is_some();
    let has_archive = object.spec.archive.is_some();
    for (name, key, is_enabled) in [
        ("AgentsDegraded", AGENT_ERROR_ANNOTATION, true),
        ("BackupsDegraded", BACKUP_ERROR_ANNOTATION, has_backups),
        ("ArchiveDegraded", ARCHIVE_ERROR_ANNOTATION, has_archive),
    ] {
        let nodes = observation.cluster.hosts.keys().filter(|_| is_enabled);
        let errors = nodes.filter_map(|node| {
            Some(format!("{node}: {}", reported_error(observation, node, key)?))
        });
        let message = errors.collect::<Vec<_>>().join("; ");
        object.set_condition(name, ConditionState::from_problem("HostFailed", &message), now);
    }
}

/// Stores the archive flags in kubeadm's configuration, but only once the local member has run
/// successfully with them. A member that runs upstream etcd would not start with these flags.
async fn persist_archive_flags(
    context: &OperatorContext,
    observation: &ClusterObservation,
    etcd: &Operand,
) -> Result<()> {
    let flags = etcd.spec.archive_flags();
    let manifest = context.files.read_manifest(KubeComponent::Etcd)?.unwrap_or_default();
    if archive::has_spec_flags(&manifest, &etcd.spec)
        && context.files.is_archive_managed()?
        && context.files.read_state(KubeComponent::Etcd)?.was_healthy
    {
        let owned_flags = flags.iter().map(|(name, value)| (name.to_string(), value.to_string()));
        kubeadm::edit_archive_flags(&observation.server, |stored| {
            stored.extend(owned_flags.clone())
        })
        .await?;
    }
    Ok(())
}

/// Reports the hosts on which `kubeadm upgrade` would switch etcd to a different data directory.
fn set_data_path_condition(
    object: &mut Operand,
    observation: &ClusterObservation,
    data_dir: &str,
    now: &str,
) {
    let describe_mismatch = |node: &String| {
        let path = annotation(
            observation.leases.get(&leases::host_lease_name(node))?,
            DATA_PATH_ANNOTATION,
        )?;
        (!path.is_empty() && path != data_dir).then(|| format!("{node} has its data in {path}; "))
    };
    let mismatches: String =
        observation.cluster.hosts.keys().filter_map(describe_mismatch).collect();
    let message = format!(
        "{mismatches}kubeadm upgrade would serve what is in {data_dir} instead: move the data \
         there first (docs/kubernetes/kubeadm.md)"
    );
    let state = if mismatches.is_empty() {
        ConditionState::AS_EXPECTED
    } else {
        ConditionState::new(true, "KubeadmWouldUndoPath", &message)
    };
    object.set_condition("DataPathDegraded", state, now);
}

/// Lists the hosts on which the latest revision has failed. The result is empty if none has.
fn describe_failures(status: &RolloutStatus) -> String {
    let messages = status.nodes.iter().filter_map(|(name, node)| {
        let RevisionFailure { revision, reason } = node.last_failure.as_ref()?;
        let is_latest = *revision == status.latest_revision;
        is_latest.then(|| format!("{name} has failed at revision {revision}: {reason}"))
    });
    messages.collect::<Vec<_>>().join("; ")
}

/// Explains what the component's next restart is waiting for, or returns an empty string.
fn describe_rollout_obstacle(
    context: &OperatorContext,
    observation: &ClusterObservation,
    component: KubeComponent,
    status: &RolloutStatus,
) -> String {
    let lacks_report = |name: &&String| {
        observation.cluster.hosts.get(*name).is_some_and(|host| host.report.is_none())
    };
    let host_without_report = observation.cluster.hosts.keys().find(lacks_report);
    let target_host = status.nodes.iter().find(|(_, node)| node.target_revision.is_some());
    let has_outdated_host =
        status.nodes.values().any(|node| node.current_revision < status.latest_revision);

    match (target_host, host_without_report) {
        (Some((name, _)), _) => {
            let lacks_manifest = observation
                .cluster
                .hosts
                .get(name)
                .is_some_and(|host| host.lacks_manifest(component));
            let safety_check = check_component_can_stop(
                &observation.cluster,
                name,
                component,
                context.flags.timings().settle_secs,
            );
            let safety_obstacle =
                safety_check.err().filter(|_| !lacks_manifest).map(|obstacle| obstacle.to_string());
            let obstacle = safety_obstacle.or_else(|| {
                let dependency = component.dependency()?;
                let state = observation.cluster.hosts.get(name)?.component_state(dependency)?;
                (!state.is_healthy).then(|| format!("its {} is not healthy", dependency.name()))
            });
            let reason = obstacle
                .as_deref()
                .or_else(|| reported_error(observation, name, AGENT_ERROR_ANNOTATION));
            reason.map(|reason| format!("{name} waits: {reason}")).unwrap_or_default()
        }
        (None, Some(name)) if has_outdated_host => {
            format!("the operator on {name} is not reporting")
        }
        _ => {
            let host_without_manifest =
                observation.cluster.hosts.iter().find(|(_, host)| host.lacks_manifest(component));
            let advice = "has no manifest: set a new forceRedeploymentReason";
            host_without_manifest.map(|(name, _)| format!("{name} {advice}")).unwrap_or_default()
        }
    }
}

fn set_member_conditions(object: &mut Operand, observation: &ClusterObservation, now: &str) {
    let Some(members) = &observation.cluster.members else {
        let state =
            ConditionState::new(false, "NoQuorum", "etcd does not serve linearizable reads");
        object.set_condition("EtcdMembersAvailable", state, now);
        return;
    };

    let healthy_count =
        members.iter().filter(|member| member.is_healthy && !member.is_learner).count();
    let voter_count = members.iter().filter(|member| !member.is_learner).count();
    let message = format!("{healthy_count} of {voter_count} members are available");
    let has_quorum = healthy_count > voter_count / 2;
    let reason = if has_quorum { "EtcdQuorate" } else { "NoQuorum" };
    object.set_condition(
        "EtcdMembersAvailable",
        ConditionState::new(has_quorum, reason, &message),
        now,
    );

    let has_unhealthy_voter = healthy_count < voter_count;
    let reason = if has_unhealthy_voter { "UnhealthyMembers" } else { "AsExpected" };
    object.set_condition(
        "EtcdMembersDegraded",
        ConditionState::new(has_unhealthy_voter, reason, &message),
        now,
    );
}

async fn reconcile_membership(
    context: &OperatorContext,
    observation: &ClusterObservation,
) -> Result<()> {
    let Some(step) = next_membership_step(&observation.cluster, &context.flags.timings()) else {
        return Ok(());
    };
    let (endpoint, members) = context.fetch_member_list(&observation.addresses).await?;
    match step {
        MembershipStep::Promote(id) => {
            // etcd rejects the promotion until the learner has caught up.
            if context.etcd.promote_learner(&endpoint, id).await.is_ok() {
                info!("member {id:x} was promoted to a voting member");
                crash::inject_after(("promoted", id));
            }
            Ok(())
        }
        MembershipStep::Remove(id) => {
            // Confirm that the Node was deleted. It would also be missing from the observation if
            // it had merely lost its control plane label.
            if let Some(member) =
                members.iter().find(|member| member.id == id && !member.name.is_empty())
            {
                let node = observation
                    .server
                    .call(|client| async { Api::<Node>::all(client).get(&member.name).await })
                    .await;
                if !node.is_err_and(|error| error.is_not_found()) {
                    return Err(Error::NodeStillExists(id, member.name.clone()));
                }
            }
            info!("member {id:x} was removed: its Node is gone, and it does not respond");
            context.etcd.remove_member(&endpoint, id).await?;
            crash::inject_after(("removed", id));
            Ok(())
        }
    }
}

fn desired_cipher(
    observation: &ClusterObservation,
) -> Option<mainstay_operator_plan::ProviderCipher> {
    observation.api_server.as_ref()?.cipher()
}

/// The outcome of one encryption step.
enum EncryptionProgress {
    /// `status.encryption` stays as it is.
    Unchanged,
    /// The new `status.encryption`.
    Advanced(Value),
    /// The step cannot proceed. Holds the message for the `EncryptionWaiting` condition.
    Waiting(String),
}

/// Calls [`advance_encryption`], unless it failed less than [`ENCRYPTION_RETRY_DELAY`] ago.
async fn advance_encryption_with_backoff(
    context: &OperatorContext,
    observation: &ClusterObservation,
) -> EncryptionProgress {
    let last_blocked_step = context.blocked_encryption_step.lock().clone();
    if let Some(blocked_step) = last_blocked_step
        && blocked_step.failed_at.elapsed() < ENCRYPTION_RETRY_DELAY
    {
        return EncryptionProgress::Waiting(blocked_step.reason);
    }

    let result = advance_encryption(context, observation).await;
    *context.blocked_encryption_step.lock() = result.as_ref().err().map(|error| {
        BlockedEncryptionStep { failed_at: Instant::now(), reason: error.to_string() }
    });
    match result {
        Ok(Some(status)) => EncryptionProgress::Advanced(status),
        Ok(None) => EncryptionProgress::Unchanged,
        Err(error) => EncryptionProgress::Waiting(error.to_string()),
    }
}

/// Executes the next encryption step. Returns the new `status.encryption` if it has changed.
async fn advance_encryption(
    context: &OperatorContext,
    observation: &ClusterObservation,
) -> Result<Option<Value>> {
    let rotation_secs = context.flags.timings().rotation_secs;
    let keyring = &observation.encryption.keyring;
    let overrides = observation
        .objects
        .get(KUBE_API_SERVER.name)
        .and_then(|object| object.spec.unsupported_config_overrides.as_ref());
    let rotation_reason = overrides.and_then(|overrides| overrides.pointer("/encryption/reason"));
    let mut inputs = EncryptionInputs {
        now: unix_time_secs(),
        desired_cipher: desired_cipher(observation),
        reason: rotation_reason.and_then(Value::as_str).unwrap_or_default().to_owned(),
        is_file_loaded: true,
        stored_providers: None,
    };

    // Plan as if every API server had loaded the encryption file. Checking that is expensive, so
    // it is done below, and only if the plan has work to do.
    let mut step = keyring.next_step(&inputs, rotation_secs);
    if matches!(step, EncryptionStep::Done) {
        return Ok(None);
    }

    if observation
        .cluster
        .rollouts
        .get(&KubeComponent::ApiServer)
        .is_none_or(|rollout| !rollout.is_managed)
    {
        return Err(EncryptionObstacle::Unmanaged.into());
    }
    let manifest = context.files.newest_manifest(KubeComponent::ApiServer)?;
    kubeadm::check_encryption_flag(&manifest.unwrap_or_default())?;
    if !keyring.providers.is_empty() {
        rewrite::check_encryption_file_loaded(context, observation).await?;
    }

    if step == EncryptionStep::ScanValues {
        let write_provider =
            keyring.providers.first().copied().unwrap_or(EncryptionProvider::Identity);
        let scan = rewrite::scan_stored_values(context, observation, write_provider).await?;
        inputs.stored_providers = Some(scan.providers);
        step = keyring.next_step(&inputs, rotation_secs);
        if step == EncryptionStep::Refuse {
            let key = scan.outdated_keys.first().map_or("a value", String::as_str);
            return Err(EncryptionObstacle::UnknownKey(key.to_owned()).into());
        } else if step == EncryptionStep::Rewrite {
            rewrite::rewrite_objects(&observation.server, &scan.outdated_keys).await?;
        } else if !keyring.is_fully_encrypted && write_provider != EncryptionProvider::Identity {
            rewrite::purge_plaintext(context, observation, scan.revision).await?;
        }
    }

    let EncryptionStep::StoreKeyring(next_keyring) = step else { return Ok(None) };
    if keyring.providers.is_empty() {
        kubeadm::add_encryption_flags(&observation.server).await?;
    }
    info!("API servers read values with {:?}", next_keyring.providers);
    let new_status = observation
        .encryption
        .with_keyring(next_keyring, &context.files.kubernetes_path("pki/sa.key"))?;
    Ok(Some(serde_json::to_value(new_status)?))
}
