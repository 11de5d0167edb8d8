//! The agent, which changes the files of its own host and reports their state.
//!
//! A *revision* is a numbered version of a static pod manifest. The controller assigns a *target*
//! revision to one host at a time. That host's agent installs it while holding the *restart lock*,
//! a Lease that allows only one restart at a time in the whole cluster.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime};

use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::scheduling::v1::PriorityClass;
use kube::api::PostParams;
use kube::{Api, ResourceExt as _};
use mainstay_client::{ClientOptions, http_get};
use mainstay_etcd_admin::{LOCAL_ENDPOINT, find_metric};
use mainstay_local_host::crash;
use mainstay_operator_plan::{
    AgentReport, AgentStep, EncryptionProvider, InstalledComponent, KubeComponent, MemberJoinPlan,
    RestartLockHolder, check_member_can_stop, next_agent_step, plan_member_join,
};
use tracing::{info, warn};

use crate::api::ignore_conflict;
use crate::container::{self, ContainerProcesses};
use crate::context::{
    ClusterObservation, DATA_PATH_ANNOTATION, OperatorContext, RESTART_LEASE, RESTORE_LEASE,
    STOP_AT_ANNOTATION, unix_time_secs,
};
use crate::error::{Error, Result};
use crate::keys::EncryptionFile;
use crate::kinds::{ETCD, KINDS, NAMESPACE};
use crate::{archive, kubeadm, leases, manifest, member_flags, rewrite};

/// Maximum age of a safety check at the moment a process is stopped.
const SAFETY_CHECK_AGE_MAX: Duration = Duration::from_secs(10);
/// Timeout of a health or metrics request to a component on this host.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);
/// A process's start time is rounded, so it may appear to precede its manifest by this much.
const START_TOLERANCE_SECS: f64 = 2.0;
/// Interval at which an unchanged report is written again.
const REPORT_INTERVAL_SECS: u64 = 10;
/// A restore announced further ahead than this is attributed to a wrong clock and ignored.
const STOP_DELAY_SECS_MAX: u64 = 60;
/// How long before the announced stop time the agent checks whether the restore was cancelled.
const CANCEL_CHECK_LEAD_SECS: u64 = 3;
/// The metric that holds a process's start time, in seconds since the Unix epoch.
pub(crate) const START_TIME_METRIC: &str = "process_start_time_seconds";
/// The PriorityClass of the pod that `oc debug node` creates, and its value in OpenShift.
const DEBUG_PRIORITY_CLASS: &str = "openshift-user-critical";
const DEBUG_PRIORITY: i32 = 1_000_000_000;

type InstalledComponents = BTreeMap<KubeComponent, InstalledComponent>;

/// The observed cluster state on which the decision to stop a process is based.
struct SafetyCheck {
    observation: ClusterObservation,
    /// When the observation began. No part of `observation` is older than this.
    started_at: Instant,
}

/// Observes the host and the cluster, and executes one step.
///
/// # Errors
/// Fails if the host is not managed, its files cannot be accessed, or an API request fails.
pub(crate) async fn reconcile(context: &OperatorContext) -> Result<()> {
    if let Some(old_files_dir) = context.files.set_former_cluster_aside()? {
        info!("the files of this host's former cluster are in {}", old_files_dir.display());
    }
    if context.files.has_unfinished_restore()? {
        return Err(Error::UnfinishedRestore);
    }

    let mut installed_components = observe_host(context).await?;
    let check_result = observe_cluster_and_report(context, &installed_components).await;
    // Continue even if the API is down: the cause may be a new manifest that must be rolled back.
    let safety_check = check_result.as_ref().ok();
    let observation = safety_check.map(|check| &check.observation);
    let cluster = observation.map(|observation| &observation.cluster);
    if let Some(observation) = observation
        && let Some(etcd) = installed_components.get_mut(&KubeComponent::Etcd)
    {
        etcd.next_revision_keeps_pod =
            next_revision_has_same_pod(context, observation, KubeComponent::Etcd);
    }

    let step = next_agent_step(
        cluster,
        &context.node_name,
        &installed_components,
        &context.flags.timings(),
    );
    if let AgentStep::Revert(component, ..)
    | AgentStep::Replace(component, _)
    | AgentStep::Renumber(component, _)
    | AgentStep::Record(component, _) = step
    {
        // An administrator may have changed the manifest while the cluster was being queried.
        let current_state = context.files.read_state(component)?;
        if installed_components
            .get(&component)
            .is_none_or(|state| state.revision != current_state.revision)
        {
            return Ok(());
        }
    }
    if let Some(observation) = observation {
        check_revert_is_safe(context, observation, &step, context.etcd.is_healthy(LOCAL_ENDPOINT))
            .await?;
    }
    execute_step(context, step, safety_check).await?;

    match check_result?.observation.cluster.unsupported_reason {
        Some(reason) => Err(Error::UnsupportedHost(reason)),
        None => Ok(()),
    }
}

/// Fails if `step` would roll back, and so restart, a voting member that the others depend on.
/// A member can be voting although its revision counts as failed, e.g. if it serves no metrics.
async fn check_revert_is_safe(
    context: &OperatorContext,
    observation: &ClusterObservation,
    step: &AgentStep,
    is_voting: impl Future<Output = bool>,
) -> Result<()> {
    let stops_member = matches!(step, AgentStep::Revert(KubeComponent::Etcd, _, Some(_)));
    if stops_member && has_target_revision_or_restart_lock(context, observation) && is_voting.await
    {
        check_member_can_stop(&observation.cluster, &context.node_name)
            .map_err(Error::RevertBlocked)?;
    }
    Ok(())
}

async fn observe_host(context: &OperatorContext) -> Result<InstalledComponents> {
    let mut installed_components = BTreeMap::new();
    for component in KubeComponent::ALL {
        let to_files_error = |error| Error::Files(component, error);
        let mut state = context.files.read_state(component).map_err(to_files_error)?;
        state.missing_at = context
            .files
            .track_missing_manifest(component, unix_time_secs())
            .map_err(to_files_error)?;
        installed_components.insert(component, state);
    }

    let (etcd, api_server, controller_manager, scheduler) = tokio::join!(
        is_component_healthy(context, KubeComponent::Etcd, &installed_components),
        is_component_healthy(context, KubeComponent::ApiServer, &installed_components),
        is_component_healthy(context, KubeComponent::ControllerManager, &installed_components),
        is_component_healthy(context, KubeComponent::Scheduler, &installed_components),
    );
    // This order matches the sorted keys of `installed_components`.
    let health_results = [etcd, api_server, controller_manager, scheduler];
    for (state, is_healthy) in installed_components.values_mut().zip(health_results) {
        state.is_healthy = is_healthy;
    }
    Ok(installed_components)
}

/// Observes the cluster, publishes this host's report, and updates the host's key files.
async fn observe_cluster_and_report(
    context: &OperatorContext,
    installed: &InstalledComponents,
) -> Result<SafetyCheck> {
    let server = context.ready_api_server().await.ok_or(Error::NoApiServer)?;
    let started_at = Instant::now();
    let mut observation = context.observe_cluster(server).await?;

    if observation.cluster.unsupported_reason.is_none() {
        stop_for_restore(context, &observation).await?;
        publish_report(context, &observation, installed).await?;
        context.files.rename_operator_pod()?;
        sync_encryption_file(context, &observation)?;
        if let Some(etcd) = observation.objects.get(ETCD.name) {
            archive::prepare_host(&context.files, &observation.server, &etcd.spec).await?;
        }
        if has_target_revision_or_restart_lock(context, &observation) {
            context.probe_health(&mut observation).await;
        }
    }
    Ok(SafetyCheck { observation, started_at })
}

/// Stops etcd and the API server at the time announced by a restore on another host.
///
/// All hosts stop simultaneously, because the first ones to stop make the API unavailable to the
/// rest. If the restored data contains the announcement, it has no effect there, because its stop
/// time has already passed.
async fn stop_for_restore(
    context: &OperatorContext,
    observation: &ClusterObservation,
) -> Result<()> {
    let lease = observation.leases.get(RESTORE_LEASE);
    let restoring_host = lease
        .and_then(leases::holder)
        .filter(|restoring_host| *restoring_host != context.node_name);
    let stop_time =
        lease.and_then(|lease| leases::annotation(lease, STOP_AT_ANNOTATION)?.parse::<u64>().ok());
    let delay_secs = stop_time
        .and_then(|stop_time| stop_time.checked_sub(unix_time_secs()))
        .filter(|delay_secs| *delay_secs <= STOP_DELAY_SECS_MAX);
    let Some((restoring_host, delay_secs)) = restoring_host.zip(delay_secs) else { return Ok(()) };

    warn!(
        "{restoring_host} is restoring the cluster: etcd and kube-apiserver stop in {delay_secs} s"
    );
    tokio::time::sleep(Duration::from_secs(delay_secs.saturating_sub(CANCEL_CHECK_LEAD_SECS)))
        .await;

    // An interrupted restore clears the Lease's holder. If the Lease cannot be read, assume that
    // the other hosts have already stopped.
    let remaining_delay = Duration::from_secs(delay_secs.min(CANCEL_CHECK_LEAD_SECS));
    let (current_lease, ()) = tokio::join!(
        leases::read(&observation.server, RESTORE_LEASE),
        tokio::time::sleep(remaining_delay)
    );
    if current_lease.is_ok_and(|lease| leases::holder(&lease).is_none()) {
        return Err(Error::RestoreCancelled);
    }

    for component in [KubeComponent::ApiServer, KubeComponent::Etcd] {
        context.files.stop_for_restore(component)?;
        context.files.track_missing_manifest(component, unix_time_secs())?;
    }
    Err(Error::StoppedForRestore(restoring_host.to_owned()))
}

/// Executes `step`. `safety_check` is `None` if the cluster could not be observed.
async fn execute_step(
    context: &OperatorContext,
    step: AgentStep,
    safety_check: Option<&SafetyCheck>,
) -> Result<()> {
    match (step, safety_check) {
        (AgentStep::Wait, _) => Ok(()),
        (AgentStep::Record(component, revision), _) => {
            context.files.write_ca_and_script_env()?;
            Ok(context.files.record_revision(component, revision)?)
        }
        (AgentStep::MarkHealthy(component, revision), _) => {
            info!("{} is healthy at revision {revision}", component.name());
            context.files.mark_healthy(component, revision).map_err(Error::from)
        }
        (AgentStep::Revert(component, revision, previous_revision), _) => {
            let timeout_secs = context.flags.timings().restart_timeout_secs;
            let manifest_mtime =
                context.files.manifest_mtime(component).unwrap_or(SystemTime::UNIX_EPOCH);
            let logged_error =
                container::last_error(&context.flags.root, component, manifest_mtime);
            let error_suffix =
                logged_error.map(|error| format!(", and logged: {error}")).unwrap_or_default();
            let reason = format!(
                "{} was not healthy within {timeout_secs} s{error_suffix}",
                component.name()
            );
            let action = match previous_revision {
                Some(previous_revision) => format!("rolling back to {previous_revision}"),
                None => "stays".to_owned(),
            };
            warn!("{reason}; revision {revision} {action}");

            context.metrics.reverts.get_or_create(&[("component", component.name())]).inc();
            Ok(context.files.revert_revision(component, revision, previous_revision, &reason)?)
        }
        (AgentStep::Lock(holder), Some(check)) => {
            set_restart_lock(&check.observation, Some(&holder), false).await
        }
        (AgentStep::Unlock { restarted }, Some(check)) => {
            set_restart_lock(&check.observation, None, restarted).await
        }
        (AgentStep::Replace(component, revision), Some(check)) => {
            replace_revision(context, &check.observation, component, revision, check.started_at)
                .await
        }
        (AgentStep::Renumber(component, revision), Some(check)) => {
            info!("{} keeps running as revision {revision}", component.name());
            let request_time = rollout_requested_at(&check.observation, component);
            Ok(context.files.renumber_revision(component, revision, request_time)?)
        }
        (AgentStep::Start(component, revision), Some(check)) => {
            start_component(context, &check.observation, component, revision).await
        }
        (_, None) => Err(Error::NoApiServer),
    }
}

/// Returns whether a component's next revision describes the same pod as the installed manifest.
fn next_revision_has_same_pod(
    context: &OperatorContext,
    observation: &ClusterObservation,
    component: KubeComponent,
) -> bool {
    let old_manifest = context.files.read_manifest(component).ok().flatten();
    let new_manifest = build_next_manifest(context, observation, component, 0).ok();
    old_manifest.zip(new_manifest).is_some_and(|(old, new)| manifest::is_same_pod(&old, &new))
}

/// Restarts a component with a new revision, unless its flags are known to be invalid.
async fn replace_revision(
    context: &OperatorContext,
    observation: &ClusterObservation,
    component: KubeComponent,
    revision: u32,
    check_started_at: Instant,
) -> Result<()> {
    let old_manifest = context.files.read_manifest(component)?.unwrap_or_default();
    let mut new_manifest = build_next_manifest(context, observation, component, revision)?;
    let is_same_pod = manifest::is_same_pod(&old_manifest, &new_manifest);

    if component == KubeComponent::Etcd {
        let is_mainstay = is_same_pod || may_be_mainstay(&old_manifest).await;
        if let Err(error) = member_flags::check_new_flags(
            &context.flags.root,
            &old_manifest,
            &new_manifest,
            is_mainstay,
        ) {
            warn!("{error}; revision {revision} is not installed");
            context.metrics.reverts.get_or_create(&[("component", component.name())]).inc();
            let request_time = rollout_requested_at(observation, component);
            let reason = error.to_string();
            context.files.reject_revision(
                component,
                revision,
                &new_manifest,
                request_time,
                &reason,
            )?;
            return Ok(());
        }
        transfer_leadership(context, observation).await;
    }

    // The kubelet does not restart an unchanged pod. Signal its processes if possible, and
    // otherwise change a label below to make it a different pod.
    let processes =
        if is_same_pod && !container::has_long_restart_backoff(&context.flags.root, component) {
            ContainerProcesses::find_restartable(&manifest::container_command(&old_manifest)).await
        } else {
            None
        };
    if check_started_at.elapsed() > SAFETY_CHECK_AGE_MAX {
        return Err(Error::StaleSafetyCheck);
    }

    info!("{} is being updated to revision {revision}", component.name());
    context.metrics.restarts.get_or_create(&[("component", component.name())]).inc();
    if is_same_pod && processes.is_none() {
        new_manifest = manifest::with_replacement_label(&new_manifest, revision);
    }
    let request_time = rollout_requested_at(observation, component);
    let staged_dir =
        context.files.stage_revision(component, revision, &new_manifest, request_time)?;

    // Send the signal just before writing the manifest. If the agent crashes in between, the
    // component is merely restarted twice. In the opposite order, a crash would leave the new
    // manifest installed with nothing to restart the process.
    if let Some(processes) = processes {
        processes.stop();
    }
    Ok(context.files.install_staged(&staged_dir, component, revision, &new_manifest)?)
}

/// Returns false only if the member's metrics show that it runs upstream etcd.
async fn may_be_mainstay(etcd_manifest: &str) -> bool {
    let options = ClientOptions::default();
    let metrics_url = manifest::metrics_url(etcd_manifest);
    let metrics_request =
        tokio::time::timeout(PROBE_TIMEOUT, http_get(&metrics_url, &options, "/metrics"));
    !matches!(metrics_request.await, Ok(Ok(metrics)) if !metrics.contains("\nmainstay_"))
}

/// Returns whether this host has a new revision to install, or holds the restart lock.
fn has_target_revision_or_restart_lock(
    context: &OperatorContext,
    observation: &ClusterObservation,
) -> bool {
    let holder = observation.cluster.restart_lock.holder.as_ref();
    let mut rollouts = observation.cluster.rollouts.values();
    holder.is_some_and(|holder| holder.host == context.node_name)
        || rollouts.any(|rollout| {
            let node = rollout.status.nodes.get(&context.node_name);
            node.is_some_and(|node| node.target_revision.is_some())
        })
}

/// Returns whether a component passes its health check. Until its revision has been marked
/// healthy, the process must also have started after the manifest was written.
async fn is_component_healthy(
    context: &OperatorContext,
    component: KubeComponent,
    installed: &InstalledComponents,
) -> bool {
    let state = installed.get(&component).filter(|state| state.revision.is_some());
    let Some(state) = state else { return false };

    let manifest = context.files.read_manifest(component).ok().flatten().unwrap_or_default();
    let server = context.local_server();
    let read_secure_port = |default_port: &str| {
        manifest::flag_value(&manifest, "secure-port").unwrap_or(default_port.to_owned())
    };
    let url = match component {
        KubeComponent::Etcd => manifest::metrics_url(&manifest),
        KubeComponent::ApiServer => server.url.clone(),
        KubeComponent::ControllerManager => {
            format!("https://127.0.0.1:{}", read_secure_port("10257"))
        }
        KubeComponent::Scheduler => format!("https://127.0.0.1:{}", read_secure_port("10259")),
    };

    let base_url = &url;
    let tls_options = &context.probe_options;
    let fetch_body = |path| async move {
        let options = if base_url.starts_with("http://") {
            ClientOptions::default()
        } else {
            tls_options.clone()
        };
        let request = tokio::time::timeout(PROBE_TIMEOUT, http_get(base_url, &options, path));
        request.await.ok()?.ok()
    };

    let is_responding = match component {
        KubeComponent::Etcd => context.etcd.is_healthy(LOCAL_ENDPOINT).await,
        KubeComponent::ApiServer => server.is_ready().await,
        _ => fetch_body("/healthz").await.is_some(),
    };

    // The metrics are large, so they are fetched only until the revision is marked healthy.
    if !is_responding || state.was_healthy {
        return is_responding;
    }

    let metrics = match component {
        KubeComponent::ApiServer => server.get_text("/metrics").await.ok(),
        _ => fetch_body("/metrics").await,
    };
    let manifest_mtime = context
        .files
        .manifest_mtime(component)
        .ok()
        .and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok());
    let process_start_secs = metrics.and_then(|text| find_metric(&text, START_TIME_METRIC));
    manifest_mtime.zip(process_start_secs).is_some_and(|(manifest_mtime, process_start_secs)| {
        process_start_secs + START_TOLERANCE_SECS >= manifest_mtime.as_secs_f64()
    })
}

/// Writes this host's report to its Lease, unless the Lease is fresh and has the same content.
async fn publish_report(
    context: &OperatorContext,
    observation: &ClusterObservation,
    installed: &InstalledComponents,
) -> Result<()> {
    let lease_name = &leases::host_lease_name(&context.node_name);
    let report = serde_json::to_string(&AgentReport { components: installed.clone() })?;
    let mut annotations = context.errors.lock().clone();
    annotations
        .extend([("report", report), ("address", context.local_address().unwrap_or_default())]);
    let etcd_manifest =
        context.files.read_manifest(KubeComponent::Etcd).ok().flatten().unwrap_or_default();
    annotations
        .insert(DATA_PATH_ANNOTATION, manifest::data_path(&etcd_manifest).unwrap_or_default());

    let mut lease = leases::new(lease_name);
    for (key, value) in annotations {
        leases::annotate(&mut lease, key, value);
    }

    let old_lease = observation.leases.get(lease_name);
    if old_lease.is_some_and(|old_lease| {
        leases::is_fresh(old_lease, REPORT_INTERVAL_SECS)
            && leases::signed_annotations(old_lease) == leases::signed_annotations(&lease)
    }) {
        return Ok(());
    }

    lease.metadata.resource_version = old_lease.and_then(|old_lease| old_lease.resource_version());
    leases::renew(&mut lease, Some(context.node_name.clone()));
    match leases::write(&observation.server, &lease).await {
        Err(error) if error.is_not_found() => create_namespace(observation).await,
        result => Ok(ignore_conflict(result)?),
    }
}

/// Creates the operator's namespace, and the PriorityClass without which `oc debug node` fails.
async fn create_namespace(observation: &ClusterObservation) -> Result<()> {
    let mut class = PriorityClass { value: DEBUG_PRIORITY, ..PriorityClass::default() };
    class.metadata.name = Some(DEBUG_PRIORITY_CLASS.to_owned());
    let request = observation.server.call(|client| async {
        Api::<PriorityClass>::all(client).create(&PostParams::default(), &class).await
    });
    ignore_conflict(request.await)?;

    let mut namespace = Namespace::default();
    namespace.metadata.name = Some(NAMESPACE.to_owned());
    // Pod Security admission would otherwise reject mirror pods with `hostPath` volumes.
    let label = "pod-security.kubernetes.io/enforce";
    let level = "privileged";
    namespace.labels_mut().insert(label.to_owned(), level.to_owned());

    let request = observation.server.call(|client| async {
        Api::<Namespace>::all(client).create(&PostParams::default(), &namespace).await
    });
    Ok(ignore_conflict(request.await)?)
}

/// Writes this host's encryption file if it does not match the keyring.
fn sync_encryption_file(context: &OperatorContext, observation: &ClusterObservation) -> Result<()> {
    if observation.encryption.keyring.providers.is_empty() {
        return Ok(());
    }
    let manifest = context.files.newest_manifest(KubeComponent::ApiServer)?;
    kubeadm::check_encryption_flag(&manifest.unwrap_or_default())?;

    let keyring = &observation.encryption.keyring;
    let EncryptionFile { text, hash } =
        match observation.encryption.render_file(&context.files.kubernetes_path("pki/sa.key")) {
            Ok(file) => file,
            // Once all values are decrypted, no key is needed. Ignore the error, so that a replaced
            // `sa.key` does not block rollouts.
            Err(_)
                if keyring.is_verified
                    && keyring.providers.first() == Some(&EncryptionProvider::Identity) =>
            {
                return Ok(());
            }
            Err(error) => return Err(error.into()),
        };

    let old_text = context.files.read_encryption_file()?;
    if old_text.as_ref() != Some(&text) {
        info!("updating the encryption file");
    }
    context.files.write_encryption_file(&text, &hash).map_err(Error::from)
}

/// Acquires the restart lock for `holder`, or releases it if `holder` is `None`. If it is released
/// with `has_restarted`, the next restart must wait for the `--settle` delay.
///
/// A conflict with another writer is ignored. The next reconciliation shows who holds the lock.
pub(crate) async fn set_restart_lock(
    observation: &ClusterObservation,
    holder: Option<&RestartLockHolder>,
    has_restarted: bool,
) -> Result<()> {
    let mut lease = observation
        .leases
        .get(RESTART_LEASE)
        .cloned()
        .unwrap_or_else(|| leases::new(RESTART_LEASE));
    let format_identity = |holder: &RestartLockHolder| {
        format!("{}/{}/{}", holder.host, holder.component.name(), holder.revision)
    };
    leases::renew(&mut lease, holder.map(format_identity));
    if holder.is_none() && has_restarted {
        leases::annotate(&mut lease, "ended", unix_time_secs().to_string());
    }

    let result = leases::write(&observation.server, &lease).await;
    crash::inject_after(format!("{lease:?}"));
    Ok(ignore_conflict(result)?)
}

/// If the local member is the leader, transfers leadership to another voter so that the restart
/// does not interrupt writes. This is best effort: the restart proceeds either way.
async fn transfer_leadership(context: &OperatorContext, observation: &ClusterObservation) {
    let members = observation.cluster.members.iter().flatten();
    let local_member =
        members.clone().find(|member| member.host.as_ref() == Some(&context.node_name));
    if !local_member.is_some_and(|member| member.is_leader) {
        return;
    }

    for candidate in
        members.filter(|member| !member.is_leader && !member.is_learner && member.is_healthy)
    {
        match context.etcd.move_leader(LOCAL_ENDPOINT, candidate.id).await {
            Ok(()) => return,
            Err(error) => info!("leadership is not transferred for now: {error}"),
        }
    }
}

/// Returns the manifest of a new revision: kubeadm's text with the operator's additions.
fn build_next_manifest(
    context: &OperatorContext,
    observation: &ClusterObservation,
    component: KubeComponent,
    revision: u32,
) -> Result<String> {
    let base_manifest =
        context.files.newest_manifest(component)?.ok_or(Error::NoManifest(component))?;
    let mut manifest = manifest::with_revision(&base_manifest, revision);

    let kind = KINDS.iter().find(|kind| kind.component == Some(component));
    if let Some(object) = kind.and_then(|kind| observation.objects.get(kind.name)) {
        for (name, value) in &object.spec.arguments {
            manifest = manifest::with_flag(&manifest, name, value);
        }
        if component == KubeComponent::Etcd && context.files.is_archive_managed()? {
            manifest = archive::with_archive_flags(&manifest, &object.spec);
        }
    }
    if component == KubeComponent::ApiServer && !observation.encryption.keyring.providers.is_empty()
    {
        manifest = with_encryption_flags(&manifest);
    }
    Ok(manifest)
}

/// Adds the flags and the volume mount for the encryption file to an API server's manifest.
pub(crate) fn with_encryption_flags(yaml: &str) -> String {
    let mut yaml =
        manifest::with_mount(yaml, "encryption", "/etc/kubernetes/encryption", "readOnly: true");
    for (name, value) in kubeadm::ENCRYPTION_FLAGS {
        yaml = manifest::with_flag(&yaml, name, value);
    }
    yaml
}

/// Installs a component's manifest on a host that has none. etcd joins the cluster if necessary.
async fn start_component(
    context: &OperatorContext,
    observation: &ClusterObservation,
    component: KubeComponent,
    revision: u32,
) -> Result<()> {
    let mut manifest = build_next_manifest(context, observation, component, revision)?;
    let (flag, path) = kubeadm::ENCRYPTION_FLAGS[0];
    if manifest::flag_value(&manifest, flag).as_deref() == Some(path)
        && observation.encryption.keyring.providers.is_empty()
    {
        // The manifest uses encryption but the cluster has no keys, so a backup from before
        // encryption was restored. The other API servers could not read what this one writes, so
        // drop the flags, provided that no stored value is encrypted.
        if rewrite::scan_stored_values(context, observation, EncryptionProvider::Identity)
            .await?
            .outdated_keys
            .is_empty()
        {
            for (name, _) in kubeadm::ENCRYPTION_FLAGS {
                manifest = manifest::without_flag(&manifest, name);
            }
        }
    }

    if component == KubeComponent::Etcd {
        if manifest::data_path(&manifest).as_deref() != Some(kubeadm::DEFAULT_DATA_DIR) {
            return Err(Error::UnsupportedDataPath);
        }
        let join_plan =
            plan_member_join(&observation.cluster, &context.node_name, context.files.has_data()?)?;
        if let MemberJoinPlan::Join { needs_member_add, has_old_data } = join_plan {
            let initial_cluster =
                join_cluster(context, observation, &manifest, needs_member_add).await?;
            if has_old_data && let Some(old_files_dir) = context.files.set_data_aside()? {
                info!("data of another cluster is in {}", old_files_dir.display());
                crash::inject_after(old_files_dir);
            }
            manifest = manifest::with_flag(&manifest, "initial-cluster-state", "existing");
            manifest = manifest::with_flag(&manifest, "initial-cluster", &initial_cluster);
        }
    }

    info!("{} is starting at revision {revision}", component.name());
    Ok(context.files.install_revision(
        component,
        revision,
        &manifest,
        rollout_requested_at(observation, component),
    )?)
}

/// Returns when a component's current rollout was requested, in seconds since the Unix epoch.
fn rollout_requested_at(observation: &ClusterObservation, component: KubeComponent) -> u64 {
    observation.cluster.rollouts.get(&component).map_or(0, |rollout| rollout.status.requested_at)
}

/// Adds this host as a learner if necessary. Returns the value of `--initial-cluster`.
async fn join_cluster(
    context: &OperatorContext,
    observation: &ClusterObservation,
    manifest: &str,
    needs_member_add: bool,
) -> Result<String> {
    let require_flag = |name| manifest::flag_value(manifest, name).ok_or(Error::MissingFlag(name));
    let local_name = &require_flag("name")?;
    let peer_url = &require_flag("initial-advertise-peer-urls")?;

    let (endpoint, mut members) = context.fetch_member_list(&observation.addresses).await?;
    if needs_member_add {
        members = context.etcd.add_learner(&endpoint, peer_url).await?;
        info!("{local_name} is a learner now");
        crash::inject_after(format!("{members:?}"));
    }

    let entries = members.iter().flat_map(|member| {
        // A member that has not started has no name yet.
        let name = match &*member.name {
            _ if member.peer_ur_ls.iter().any(|url| url == peer_url) => local_name.to_owned(),
            "" => format!("{:x}", member.id),
            name => name.to_owned(),
        };
        member.peer_ur_ls.iter().map(move |url| format!("{name}={url}"))
    });
    Ok(entries.collect::<Vec<_>>().join(","))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use mainstay_operator_plan::{Keyring, ObservedMember, ProviderCipher};

    use super::*;
    use crate::context::tests::{offline_fixture, set_etcd_target_revision};

    #[test]
    fn process_start_time_is_parsed_from_metrics() {
        let metrics = "# TYPE x gauge\nprocess_start_time_seconds 1.76647e+09\nother 1\n";
        assert_eq!(find_metric(metrics, START_TIME_METRIC), Some(1_766_470_000.0));
        assert_eq!(find_metric("nothing", START_TIME_METRIC), None);
    }

    #[tokio::test]
    async fn manifest_rollback_does_not_restart_voter_while_peer_is_unhealthy() {
        let (context, mut observation) = offline_fixture("revert");
        set_etcd_target_revision(&mut observation, "a");
        let step = AgentStep::Revert(KubeComponent::Etcd, 2, Some(1));

        for (is_voting, is_peer_healthy, is_rejected) in
            [(true, false, true), (true, true, false), (false, false, false)]
        {
            let host = Some("b".to_owned());
            let peer = ObservedMember {
                id: 2,
                host,
                is_learner: false,
                has_started: true,
                is_healthy: is_peer_healthy,
                is_leader: false,
            };
            observation.cluster.members = Some(vec![peer]);
            let result =
                check_revert_is_safe(&context, &observation, &step, async { is_voting }).await;
            assert_eq!(
                result.is_err(),
                is_rejected,
                "votes {is_voting}, healthy {is_peer_healthy}"
            );
        }
    }

    #[test]
    fn changed_service_account_key_blocks_agent_until_decryption_is_complete() {
        let (context, mut observation) = offline_fixture("sa-key");
        let sa_key = context.files.kubernetes_path("pki/sa.key");
        let format_pem =
            |key| format!("-----BEGIN PRIVATE KEY-----\n{key}\n-----END PRIVATE KEY-----\n");
        fs::create_dir_all(context.files.kubernetes_path("pki")).unwrap();
        fs::write(&sa_key, format_pem("AAAA")).unwrap();

        let providers =
            vec![EncryptionProvider::Key(1, ProviderCipher::AesCbc), EncryptionProvider::Identity];
        let keyring =
            Keyring { providers, newest_key_number: 1, is_verified: true, ..Keyring::default() };
        observation.encryption = observation.encryption.with_keyring(keyring, &sa_key).unwrap();
        sync_encryption_file(&context, &observation).unwrap();
        let original_file = context.files.read_encryption_file().unwrap();

        fs::write(&sa_key, format_pem("BBBB")).unwrap();
        assert!(
            sync_encryption_file(&context, &observation)
                .unwrap_err()
                .to_string()
                .contains("differs")
        );

        // Make `Identity` the write provider, as decryption does.
        observation.encryption.keyring.providers.reverse();
        for is_verified in [false, true] {
            observation.encryption.keyring.is_verified = is_verified;
            assert_eq!(sync_encryption_file(&context, &observation).is_ok(), is_verified);
        }
        assert_eq!(context.files.read_encryption_file().unwrap(), original_file);
        fs::remove_dir_all(&context.flags.root).unwrap();
    }
}
