//! Agent: changes files of its own host, and reports their state.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime};

use k8s_openapi::api::core::v1::Namespace;
use kube::api::PostParams;
use kube::{Api, ResourceExt as _};
use mainstay_client::{Options, http_get};
use mainstay_operator_plan::{
    Component, Holder, Installed, Joining, Provider, Report, Step, joining, may_stop_member,
    next_step,
};
use tracing::{info, warn};

use crate::api::allow_conflict;
use crate::container::{self, Processes};
use crate::context::{Context, DATA_PATH, RESTART, RESTORE, Round, STOP_AT, now};
use crate::error::{Error, Result};
use crate::etcd::OWN;
use crate::kinds::{ETCD, KINDS, NAMESPACE};
use crate::{archive, crash, kubeadm, leases, manifest, member_flags, rewrite};

/// Age of a safety check from which its responses are too old to stop a process.
const CHECK_AGE_MAX: Duration = Duration::from_secs(10);
/// Time in which a process of this host has to answer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);
/// A process may seem this much older than its manifest, because its start time is rounded.
const START_TOLERANCE: f64 = 2.0;
/// Age in seconds from which an unchanged report is written again.
const REPORT_PERIOD: u64 = 10;
/// Seconds beyond which an announced restore is taken for the fault of a clock.
const STOP_DELAY_MAX: u64 = 60;
/// Seconds before that stop at which an agent reads the request again.
const LAST_LOOK: u64 = 3;
/// Metric with the start of a process, in seconds since 1970.
const START_TIME: &str = "process_start_time_seconds";

type Components = BTreeMap<Component, Installed>;

/// Looks at the host and the cluster once, and takes one step.
///
/// # Errors
/// A file of this host cannot be read or written, or an object cannot be changed.
pub(crate) async fn round(context: &Context) -> Result<()> {
    if let Some(aside) = context.files.set_former_cluster_aside()? {
        info!("the files of this host's former cluster are in {}", aside.display());
    }
    if let Some(path) = context.files.unfinished_restore()? {
        return Err(Error::UnfinishedRestore(path));
    }
    let mut installed = look_at_host(context).await?;
    let seen = look_at_cluster(context, &installed).await;
    // A revision that has broken the API has to go back without the API.
    let round = seen.as_ref().ok();
    let view = round.map(|(round, _)| &round.view);
    if let Some((etcd, (round, _))) = installed.get_mut(&Component::Etcd).zip(round) {
        etcd.keeps_pod = keeps_pod(context, round, Component::Etcd);
    }
    let step = next_step(view, &context.node, &installed, &context.flags.periods());
    if let Step::Revert(component, ..)
    | Step::Replace(component, _)
    | Step::Renumber(component, _)
    | Step::Record(component, _) = step
    {
        // The questions to the cluster may have taken long enough for a human to step in.
        let found = context.files.look(component)?;
        if installed.get(&component).is_none_or(|state| state.revision != found.revision) {
            return Ok(());
        }
    }
    if let Some((round, _)) = round {
        check_revert(context, round, &step, context.etcd.is_healthy(OWN)).await?;
    }
    take(context, step, round).await?;
    seen?.0.view.refusal.map_or(Ok(()), |why| Err(Error::UnsupportedHost(why)))
}

/// Refuses to take back the revision of a member that `votes` while the others need it. A member
/// can vote although its revision counts as failed, for example without metrics.
async fn check_revert(
    context: &Context,
    round: &Round,
    step: &Step,
    votes: impl Future<Output = bool>,
) -> Result<()> {
    let stops_member = matches!(step, Step::Revert(Component::Etcd, _, Some(_)));
    if stops_member && concerns(context, round) && votes.await {
        may_stop_member(&round.view, &context.node).map_err(Error::RevertWaits)?;
    }
    Ok(())
}

async fn look_at_host(context: &Context) -> Result<Components> {
    let mut installed = BTreeMap::new();
    for component in Component::ALL {
        let failed = |error| Error::Files(component, error);
        let mut state = context.files.look(component).map_err(failed)?;
        state.missing_at = context.files.note_missing(component, now()).map_err(failed)?;
        installed.insert(component, state);
    }
    let health = tokio::join!(
        is_healthy(context, Component::Etcd, &installed),
        is_healthy(context, Component::ApiServer, &installed),
        is_healthy(context, Component::ControllerManager, &installed),
        is_healthy(context, Component::Scheduler, &installed),
    );
    let health = [health.0, health.1, health.2, health.3];
    for (state, is_healthy) in installed.values_mut().zip(health) {
        state.healthy = is_healthy;
    }
    Ok(installed)
}

/// Reports, and returns the state of the cluster with the time at which the safety check began.
async fn look_at_cluster(context: &Context, installed: &Components) -> Result<(Round, Instant)> {
    let server = context.ready_server().await.ok_or(Error::NoApiServer)?;
    let checked = Instant::now();
    let mut round = context.look(server).await?;
    if round.view.refusal.is_none() {
        stop_for_restore(context, &round).await?;
        report(context, &round, installed).await?;
        context.files.rename_own_pod()?;
        write_keys(context, &round)?;
        if round.objects.get(ETCD.name).is_some_and(|etcd| etcd.spec.archive.is_some()) {
            archive::write_files(&context.files)?;
        }
        if concerns(context, &round) {
            context.look_around(&mut round).await;
        }
    }
    Ok((round, checked))
}

/// Stops etcd and the API server at the time that the restore of another host has announced. All
/// hosts stop at one time, because the first ones take the API away from the others. A restored
/// cluster may have the same Lease, whose time has passed by then.
async fn stop_for_restore(context: &Context, round: &Round) -> Result<()> {
    let lease = round.leases.get(RESTORE);
    let host = lease.and_then(leases::holder).filter(|host| *host != context.node);
    let at = lease.and_then(|lease| leases::annotation(lease, STOP_AT)?.parse::<u64>().ok());
    let wait = at.and_then(|at| at.checked_sub(now())).filter(|wait| *wait <= STOP_DELAY_MAX);
    let Some((host, wait)) = host.zip(wait) else { return Ok(()) };
    warn!("{host} is restoring the cluster: etcd and kube-apiserver stop in {wait} s");
    tokio::time::sleep(Duration::from_secs(wait.saturating_sub(LAST_LOOK))).await;
    // An interrupted restore takes its request back. Without an API, the others have stopped.
    let look = leases::read(&round.server, RESTORE);
    let (again, ()) =
        tokio::join!(look, tokio::time::sleep(Duration::from_secs(wait.min(LAST_LOOK))));
    if again.is_ok_and(|lease| leases::holder(&lease).is_none()) {
        return Err(Error::RestoreCancelled);
    }
    for component in [Component::ApiServer, Component::Etcd] {
        context.files.stop_for_restore(component)?;
        context.files.note_missing(component, now())?;
    }
    Err(Error::StoppedForRestore(host.to_owned()))
}

async fn take(context: &Context, step: Step, seen: Option<&(Round, Instant)>) -> Result<()> {
    match (step, seen) {
        (Step::Wait, _) => Ok(()),
        (Step::Record(component, revision), _) => {
            let recorded = context.files.write_for_scripts();
            let recorded = recorded.and_then(|()| context.files.record(component, revision));
            recorded.map_err(Error::from)
        }
        (Step::Prove(component, revision), _) => {
            info!("{} is healthy at revision {revision}", component.name());
            context.files.prove(component, revision).map_err(Error::from)
        }
        (Step::Revert(component, revision, former), _) => {
            let limit = context.flags.periods().restart_timeout;
            let since = context.files.placed(component).unwrap_or(SystemTime::UNIX_EPOCH);
            let error = container::last_error(&context.flags.root, component, since);
            let error = error.map(|error| format!(", and logged: {error}")).unwrap_or_default();
            let why = format!("{} was not healthy within {limit} s{error}", component.name());
            let end =
                former.map_or("stays".to_owned(), |former| format!("rolling back to {former}"));
            warn!("{why}; revision {revision} {end}");
            context.metrics.reverts.get_or_create(&[("component", component.name())]).inc();
            let reverted = context.files.revert(component, revision, former, &why);
            reverted.map_err(Error::from)
        }
        (Step::Lock(holder), Some((round, _))) => lock(round, Some(&holder), false).await,
        (Step::Unlock { restarted }, Some((round, _))) => lock(round, None, restarted).await,
        (Step::Replace(component, revision), Some((round, checked))) => {
            replace(context, round, component, revision, *checked).await
        }
        (Step::Renumber(component, revision), Some((round, _))) => {
            info!("{} keeps running as revision {revision}", component.name());
            let renumbered =
                context.files.renumber(component, revision, requested_at(round, component));
            renumbered.map_err(Error::from)
        }
        (Step::Start(component, revision), Some((round, _))) => {
            start(context, round, component, revision).await
        }
        (_, None) => Err(Error::NoApiServer),
    }
}

/// Returns whether the next revision of a component has the pod that is in place.
fn keeps_pod(context: &Context, round: &Round, component: Component) -> bool {
    let old = context.files.manifest(component).ok().flatten();
    let new = next_manifest(context, round, component, 0).ok();
    old.zip(new).is_some_and(|(old, new)| manifest::is_same_pod(&old, &new))
}

/// Restarts a component with a new revision, unless its flags are known to be wrong. The safety
/// check began at `checked`.
async fn replace(
    context: &Context,
    round: &Round,
    component: Component,
    revision: u32,
    checked: Instant,
) -> Result<()> {
    let old = context.files.manifest(component)?.unwrap_or_default();
    let mut text = next_manifest(context, round, component, revision)?;
    let is_same_pod = manifest::is_same_pod(&old, &text);
    if component == Component::Etcd {
        let is_mainstay = is_same_pod || may_be_mainstay(&old).await;
        if let Err(wrong) = member_flags::check(&context.flags.root, &old, &text, is_mainstay) {
            warn!("{wrong}; revision {revision} is not installed");
            context.metrics.reverts.get_or_create(&[("component", component.name())]).inc();
            let asked = requested_at(round, component);
            let why = wrong.to_string();
            let refused = context.files.refuse(component, revision, &text, asked, &why);
            return refused.map_err(Error::from);
        }
        hand_over(context, round).await;
    }
    let processes =
        match is_same_pod && !container::has_long_backoff(&context.flags.root, component) {
            true => Processes::restartable(&manifest::command(&old)).await,
            false => None,
        };
    if checked.elapsed() > CHECK_AGE_MAX {
        return Err(Error::StaleCheck);
    }
    info!("{} is being updated to revision {revision}", component.name());
    context.metrics.restarts.get_or_create(&[("component", component.name())]).inc();
    if is_same_pod && processes.is_none() {
        text = manifest::as_new_pod(&text, revision);
    }
    let staged = context.files.stage(component, revision, &text, requested_at(round, component));
    let staged = staged?;
    // The signal comes just before the manifest. A crash between them costs a second restart. In
    // the other order it would leave a revision that never starts.
    processes.into_iter().for_each(Processes::stop);
    context.files.place_staged(&staged, component, revision, &text).map_err(Error::from)
}

/// Returns false if the metrics of the member with this manifest are those of upstream etcd.
async fn may_be_mainstay(text: &str) -> bool {
    let options = Options::default();
    let asked = tokio::time::timeout(
        PROBE_TIMEOUT,
        http_get(manifest::metrics_url(text), &options, "/metrics"),
    );
    !matches!(asked.await, Ok(Ok(metrics)) if !metrics.contains("\nmainstay_"))
}

/// Returns whether this host has a new revision to install, or holds the lock.
fn concerns(context: &Context, round: &Round) -> bool {
    let holder = round.view.restart.holder.as_ref();
    let mut rollouts = round.view.rollouts.values();
    holder.is_some_and(|holder| holder.host == context.node)
        || rollouts.any(|rollout| {
            let node = rollout.status.nodes.get(&context.node);
            node.is_some_and(|node| node.target.is_some())
        })
}

async fn is_healthy(context: &Context, component: Component, installed: &Components) -> bool {
    let state = installed.get(&component).filter(|state| state.revision.is_some());
    let Some(state) = state else { return false };
    let text = context.files.manifest(component).ok().flatten().unwrap_or_default();
    let server = context.own_server();
    let port = |usual| manifest::flag(&text, "secure-port").unwrap_or(usual);
    let url = match component {
        Component::Etcd => manifest::metrics_url(&text).to_owned(),
        Component::ApiServer => server.url.clone(),
        Component::ControllerManager => format!("https://127.0.0.1:{}", port("10257")),
        Component::Scheduler => format!("https://127.0.0.1:{}", port("10259")),
    };
    let address = &url;
    let local = &context.options;
    let get = |path| async move {
        let options =
            if address.starts_with("http://") { Options::default() } else { local.clone() };
        let got = tokio::time::timeout(PROBE_TIMEOUT, http_get(address, &options, path));
        got.await.ok()?.ok()
    };
    let answers = match component {
        Component::Etcd => context.etcd.is_healthy(OWN).await,
        Component::ApiServer => server.is_ready().await,
        _ => get("/healthz").await.is_some(),
    };
    // Metrics are long, so they are read only until the revision has proved itself.
    if !answers || state.proved {
        return answers;
    }
    let metrics = match component {
        Component::ApiServer => server.text("/metrics").await.ok(),
        _ => get("/metrics").await,
    };
    let placed = context.files.placed(component).ok();
    let placed = placed.and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok());
    let started = metrics.and_then(|text| archive::metric(&text, START_TIME));
    placed
        .zip(started)
        .is_some_and(|(placed, started)| started + START_TOLERANCE >= placed.as_secs_f64())
}

/// Writes the report of this host into its Lease.
async fn report(context: &Context, round: &Round, installed: &Components) -> Result<()> {
    let name = &leases::of_host(&context.node);
    let report = serde_json::to_string(&Report { components: installed.clone() })?;
    let mut notes = context.errors.lock().clone();
    notes.extend([("report", report), ("address", context.own_address().unwrap_or_default())]);
    let etcd = context.files.manifest(Component::Etcd).ok().flatten().unwrap_or_default();
    notes.insert(DATA_PATH, manifest::data_path(&etcd).unwrap_or_default());
    let mut lease = leases::new(name);
    notes.into_iter().for_each(|(key, text)| leases::annotate(&mut lease, key, text));
    let old = round.leases.get(name);
    if old.is_some_and(|old| {
        leases::is_fresh(old, REPORT_PERIOD) && leases::notes(old) == leases::notes(&lease)
    }) {
        return Ok(());
    }
    lease.metadata.resource_version = old.and_then(|old| old.resource_version());
    leases::renew(&mut lease, Some(context.node.clone()));
    match leases::write(&round.server, &lease).await {
        Err(error) if error.is_missing() => create_namespace(round).await,
        result => Ok(allow_conflict(result)?),
    }
}

async fn create_namespace(round: &Round) -> Result<()> {
    let mut namespace = Namespace::default();
    namespace.metadata.name = Some(NAMESPACE.to_owned());
    // Pod Security would refuse the mirror of a pod with paths of the host.
    let label = "pod-security.kubernetes.io/enforce";
    let level = "privileged";
    namespace.labels_mut().insert(label.to_owned(), level.to_owned());
    let created = round.server.call(|client| async {
        Api::<Namespace>::all(client).create(&PostParams::default(), &namespace).await
    });
    Ok(allow_conflict(created.await)?)
}

/// Writes the encryption file of this host, if it differs from the keyring.
fn write_keys(context: &Context, round: &Round) -> Result<()> {
    if round.encryption.keyring.file.is_empty() {
        return Ok(());
    }
    let manifest = context.files.newest_manifest(Component::ApiServer);
    kubeadm::check_encryption_flag(&manifest?.unwrap_or_default())?;
    let keyring = &round.encryption.keyring;
    let (text, hash) = match round.encryption.file(&context.files.kubernetes("pki/sa.key")) {
        Ok(file) => file,
        // After decryption no value needs a key, so a replaced `sa.key` must not block rollouts.
        Err(_) if keyring.proved && keyring.file.first() == Some(&Provider::Identity) => {
            return Ok(());
        }
        Err(why) => return Err(why.into()),
    };
    let old = context.files.encryption_file()?;
    if old.as_ref() != Some(&text) {
        info!("updating the encryption file");
    }
    context.files.write_encryption_file(&text, &hash).map_err(Error::from)
}

/// Takes or releases the lock. Another writer in between makes the call fail. The next restart
/// waits for a while if this one has `restarted` something.
pub(crate) async fn lock(round: &Round, holder: Option<&Holder>, restarted: bool) -> Result<()> {
    let mut lease = round.leases.get(RESTART).cloned().unwrap_or_else(|| leases::new(RESTART));
    let identity = |it: &Holder| format!("{}/{}/{}", it.host, it.component.name(), it.revision);
    leases::renew(&mut lease, holder.map(identity));
    if holder.is_none() && restarted {
        leases::annotate(&mut lease, "ended", now().to_string());
    }
    let written = leases::write(&round.server, &lease).await;
    crash::after(format!("{lease:?}"));
    Ok(allow_conflict(written)?)
}

/// Gives etcd's leadership to another voter, so that the restart interrupts no write. The restart
/// does not depend on it.
async fn hand_over(context: &Context, round: &Round) {
    let members = round.view.members.iter().flatten();
    let own = members.clone().find(|member| member.host.as_ref() == Some(&context.node));
    if !own.is_some_and(|member| member.leader) {
        return;
    }
    for heir in members.filter(|member| !member.leader && !member.learner && member.healthy) {
        match context.etcd.move_leader(OWN, heir.id).await {
            Ok(()) => return,
            Err(why) => info!("leadership is not transferred for now: {why}"),
        }
    }
}

/// Returns the manifest of a new revision: kubeadm's text with the operator's additions.
fn next_manifest(
    context: &Context,
    round: &Round,
    component: Component,
    revision: u32,
) -> Result<String> {
    let text = context.files.newest_manifest(component)?;
    let text = text.ok_or(Error::NoManifest(component))?;
    let mut text = manifest::with_revision(&text, revision);
    let kind = KINDS.iter().find(|kind| kind.component == Some(component));
    if let Some(object) = kind.and_then(|kind| round.objects.get(kind.name)) {
        for (name, value) in &object.spec.arguments {
            text = manifest::with_flag(&text, name, value);
        }
        if component == Component::Etcd {
            text = archive::with_flags(&text, &object.spec);
        }
    }
    if component == Component::ApiServer && !round.encryption.keyring.file.is_empty() {
        text = with_encryption(&text);
    }
    Ok(text)
}

/// Returns the API server's manifest with the flags and the mount of the encryption file.
pub(crate) fn with_encryption(text: &str) -> String {
    let text =
        manifest::with_mount(text, "encryption", "/etc/kubernetes/encryption", "readOnly: true");
    kubeadm::FLAGS.iter().fold(text, |text, (name, value)| manifest::with_flag(&text, name, value))
}

/// Puts a manifest in place on a host that has none.
async fn start(
    context: &Context,
    round: &Round,
    component: Component,
    revision: u32,
) -> Result<()> {
    let mut text = next_manifest(context, round, component, revision)?;
    let (flag, path) = kubeadm::FLAGS[0];
    if manifest::flag(&text, flag) == Some(path) && round.encryption.keyring.file.is_empty() {
        // After a restore from before the encryption, no other API server has this host's keys.
        if rewrite::read(context, round, Provider::Identity).await?.others.is_empty() {
            text = kubeadm::FLAGS
                .iter()
                .fold(text, |text, (name, _)| manifest::without_flag(&text, name));
        }
    }
    if component == Component::Etcd {
        if manifest::data_path(&text).as_deref() != Some(kubeadm::DATA_DIR) {
            return Err(Error::OtherDataPath);
        }
        let joining = joining(&round.view, &context.node, context.files.has_data()?)?;
        if let Joining::Join { add, set_aside } = joining {
            let cluster = join(context, round, &text, add).await?;
            if set_aside {
                let aside = context.files.set_data_aside()?;
                info!("data of another cluster is in {}", aside.display());
                crash::after(aside);
            }
            text = manifest::with_flag(&text, "initial-cluster-state", "existing");
            text = manifest::with_flag(&text, "initial-cluster", &cluster);
        }
    }
    info!("{} is starting at revision {revision}", component.name());
    install(context, round, component, revision, &text)
}

fn install(
    context: &Context,
    round: &Round,
    component: Component,
    revision: u32,
    text: &str,
) -> Result<()> {
    let installed =
        context.files.install(component, revision, text, requested_at(round, component));
    installed.map_err(Error::from)
}

fn requested_at(round: &Round, component: Component) -> u64 {
    round.view.rollouts.get(&component).map_or(0, |rollout| rollout.status.requested_at)
}

/// Adds this host as a learner if necessary. Returns the value of `--initial-cluster`.
async fn join(context: &Context, round: &Round, text: &str, add: bool) -> Result<String> {
    let flag = |name| manifest::flag(text, name).ok_or(Error::MissingFlag(name));
    let own = flag("name")?;
    let peer_url = flag("initial-advertise-peer-urls")?;
    let (endpoint, mut members) = context.member_list(&round.addresses).await?;
    if add {
        members = context.etcd.add_learner(&endpoint, peer_url).await?;
        info!("{own} is a learner now");
        crash::after(format!("{members:?}"));
    }
    let entries = members.iter().flat_map(|member| {
        // A member that has not started has no name yet.
        let name = match &*member.name {
            _ if member.peer_ur_ls.iter().any(|url| url == peer_url) => own.to_owned(),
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

    use mainstay_operator_plan::{Cipher, Keyring, Member};

    use super::*;
    use crate::context::tests::{offline, with_target};

    #[test]
    fn start_times_are_read_from_metrics() {
        let metrics = "# TYPE x gauge\nprocess_start_time_seconds 1.76647e+09\nother 1\n";
        assert_eq!(archive::metric(metrics, START_TIME), Some(1_766_470_000.0));
        assert_eq!(archive::metric("nothing", START_TIME), None);
    }

    #[tokio::test]
    async fn a_failed_revision_that_votes_stays_while_another_member_is_down() {
        let (context, mut round) = offline("revert");
        with_target(&mut round, "a");
        let step = Step::Revert(Component::Etcd, 2, Some(1));
        for (votes, healthy, stays) in
            [(true, false, true), (true, true, false), (false, false, false)]
        {
            let host = Some("b".to_owned());
            let other =
                Member { id: 2, host, learner: false, started: true, healthy, leader: false };
            round.view.members = Some(vec![other]);
            let checked = check_revert(&context, &round, &step, async { votes }).await;
            assert_eq!(checked.is_err(), stays, "votes {votes}, healthy {healthy}");
        }
    }

    #[test]
    fn a_replaced_sa_key_blocks_the_agent_only_while_values_may_need_a_key() {
        let (context, mut round) = offline("sa-key");
        let sa_key = context.files.kubernetes("pki/sa.key");
        let pem = |key| format!("-----BEGIN PRIVATE KEY-----\n{key}\n-----END PRIVATE KEY-----\n");
        fs::create_dir_all(context.files.kubernetes("pki")).unwrap();
        fs::write(&sa_key, pem("AAAA")).unwrap();
        let file = vec![Provider::Key(1, Cipher::AesCbc), Provider::Identity];
        let keyring = Keyring { file, newest: 1, proved: true, ..Keyring::default() };
        round.encryption = round.encryption.with(keyring, &sa_key).unwrap();
        write_keys(&context, &round).unwrap();
        let before = context.files.encryption_file().unwrap();

        fs::write(&sa_key, pem("BBBB")).unwrap();
        assert!(write_keys(&context, &round).unwrap_err().to_string().contains("differs"));
        round.encryption.keyring.file.reverse();
        for proved in [false, true] {
            round.encryption.keyring.proved = proved;
            assert_eq!(write_keys(&context, &round).is_ok(), proved);
        }
        assert_eq!(context.files.encryption_file().unwrap(), before);
        fs::remove_dir_all(&context.flags.root).unwrap();
    }
}
