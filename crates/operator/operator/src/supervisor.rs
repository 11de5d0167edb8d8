//! The `supervise` command runs one member and keeps it in its cluster
//! (`docs/design/supervisor.md`).
//!
//! The supervisor repeatedly observes the cluster and executes the step chosen by [`next_step`]. A
//! member whose stored address is this host's is started immediately, without contacting other
//! hosts. The member is only started on a directory that has a WAL, so its own flags never cause it
//! to bootstrap or join a cluster.
//!
//! A *surplus* member is one whose host is beyond the desired cluster size after a scale-down.

mod address;
mod bootstrap;
mod data_dir;
mod hosts;
mod process;
mod settings;
mod stateful_set;

use std::process::{Command, ExitCode, ExitStatus};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use futures_util::future::join_all;
use mainstay_cli::etcd::{EXIT_DIVERGED, EXIT_REPLACE};
use mainstay_env_os::StopSignals;
use mainstay_operator_plan::supervisor::{
    PeerHostState, SupervisorStep, SupervisorView, SupervisorWaitReason, VolumeState, must_leave,
    next_step,
};
use mainstay_types::{ClusterId, MemberId};
use tokio::time::{Instant, sleep, timeout};
use tracing::{error, info, warn};

use data_dir::SupervisedDataDir;
use hosts::{HostProber, QuorumConnection};
use process::ChildProcess;
use settings::SupervisorSettings;
pub(crate) use settings::{SuperviseArgs, check_supported};
use stateful_set::StatefulSet;

/// Interval between observations of the cluster while a change is in progress.
const ACTIVE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between observations of the cluster while there is nothing to do.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// Interval at which a failed member is retried, and an unchanged wait message is logged again.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// How long a member waits to be removed after a scale-down. It must be shorter than the Helm
/// chart's termination grace period.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(90);

const RECOVERY_IGNORED_MESSAGE: &str =
    "the request is ignored: this host does not offer a recovery now";

/// Runs until a stop signal arrives or the member exits, and returns the member's exit code.
pub(crate) fn run(flags: &SuperviseArgs) -> ExitCode {
    let main_task = async {
        let mut signals = StopSignals::listen()?;
        let settings = SupervisorSettings::new(flags)?;
        let mut supervisor = Supervisor::new(&settings)?;
        tokio::select! {
            result = supervisor.supervise() => result,
            _ = signals.recv() => supervisor.shut_down().await,
        }
    };

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    match runtime.map_err(Into::into).and_then(|runtime| runtime.block_on(main_task)) {
        Ok(code) => code,
        Err(error) => {
            error!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

struct Supervisor<'a> {
    settings: &'a SupervisorSettings<'a>,
    data_dir: SupervisedDataDir,
    hosts: HostProber<'a>,
    stateful_set: Option<StatefulSet>,
    /// The last error from reading the StatefulSet's replica count.
    api_error: String,
    member: Option<ChildProcess>,
    /// Whether authentication has been set up. This is done only once per process, so that an
    /// administrator can disable it afterwards.
    is_auth_initialized: bool,
    last_wait_message: String,
    last_wait_logged_at: Instant,
}

/// Why a monitored member is no longer running.
enum MemberStopReason {
    /// The process exited by itself.
    Exited(ExitStatus),
    /// The supervisor stopped the member because it had been removed from the cluster.
    Removed,
    /// The supervisor stopped the member to recover from quorum loss. The recovery may have failed.
    Recovered,
}

impl<'a> Supervisor<'a> {
    fn new(settings: &'a SupervisorSettings<'a>) -> Result<Supervisor<'a>> {
        Ok(Supervisor {
            settings,
            data_dir: SupervisedDataDir::new(&settings.member_config.data_dir),
            hosts: HostProber::new(settings),
            stateful_set: settings
                .flags
                .stateful_set
                .as_deref()
                .map(StatefulSet::new)
                .transpose()?,
            api_error: String::new(),
            member: None,
            is_auth_initialized: false,
            last_wait_message: String::new(),
            last_wait_logged_at: Instant::now(),
        })
    }

    async fn supervise(&mut self) -> Result<ExitCode> {
        if self.data_dir.has_member()?
            && let Some(id) =
                address::detect_member_from_other_address(self.settings, &self.data_dir)?
        {
            self.prepare_data_dir(VolumeState::OtherAddress(id.0)).await?;
        }

        loop {
            if !self.data_dir.has_member()? {
                self.prepare_data_dir(self.data_dir.classify_volume()?).await?;
                continue;
            }

            self.start_member()?;
            let volume = match self.monitor_member().await? {
                MemberStopReason::Recovered => continue,
                MemberStopReason::Removed => VolumeState::Unusable,
                MemberStopReason::Exited(status) => {
                    match self.classify_volume_after_exit(status).await {
                        Some(volume) => volume,
                        None => return Ok(process::exit_code(status)),
                    }
                }
            };
            if volume == VolumeState::Unusable {
                warn!(
                    "this member is damaged, has lost entries or was removed. It will be replaced \
                     once the others have a quorum"
                );
            }
            self.prepare_data_dir(volume).await?;
        }
    }

    fn start_member(&mut self) -> Result<()> {
        // Discard any earlier recovery request, which may refer to a different situation.
        self.data_dir.take_recovery_request();
        let command = &self.settings.flags.command;
        self.member = Some(ChildProcess::start(Command::new(&command[0]).args(&command[1..]))?);
        Ok(())
    }

    async fn stop_member(&mut self) -> Result<ExitCode> {
        match self.member.take() {
            Some(member) => Ok(process::exit_code(member.stop().await?)),
            None => Ok(ExitCode::SUCCESS),
        }
    }

    /// Reconciles while no member is running, until the data directory holds a startable member.
    async fn prepare_data_dir(&mut self, volume: VolumeState) -> Result<()> {
        let start = Instant::now();
        let may_retry_member = !matches!(volume, VolumeState::OtherAddress(_));
        // Discard any earlier recovery request, which may have been copied with the volume.
        self.data_dir.take_recovery_request();
        // Binding the peer port also ensures that no other process runs a member on this host.
        let volume_state_server = self.hosts.serve_volume_state(volume, &self.data_dir)?;

        let reconcile_loop = async {
            while !(may_retry_member
                && self.data_dir.has_member()?
                && start.elapsed() > RETRY_INTERVAL)
            {
                let (view, quorum) = self.observe_cluster(volume).await;
                let planned_step = next_step(&view);
                let is_recovery_requested = self.data_dir.take_recovery_request();
                let step = match (planned_step, is_recovery_requested) {
                    (SupervisorStep::Start, _) => break,
                    (SupervisorStep::Wait(SupervisorWaitReason::RestoreHere), true) => {
                        SupervisorStep::Bootstrap
                    }
                    (step, true) => {
                        warn!("{RECOVERY_IGNORED_MESSAGE}");
                        step
                    }
                    (step, false) => step,
                };

                match self.execute_step(&step, quorum.as_ref()).await {
                    Ok(())
                        if matches!(
                            step,
                            SupervisorStep::Bootstrap | SupervisorStep::Join { .. }
                        ) =>
                    {
                        break;
                    }
                    Ok(()) => {}
                    Err(error) => self.log_waiting(format!("{error:#}")),
                }
                sleep(ACTIVE_INTERVAL).await;
            }
            Ok(())
        };

        tokio::select! {
            result = reconcile_loop => result,
            never = volume_state_server => match never {},
        }
    }

    /// Reconciles while the member is running, until it exits or has to be stopped.
    async fn monitor_member(&mut self) -> Result<MemberStopReason> {
        let mut interval = ACTIVE_INTERVAL;
        loop {
            let member = self.member.as_mut().context("the member was started")?;
            if let Ok(status) = timeout(interval, member.wait()).await {
                self.member = None;
                return Ok(MemberStopReason::Exited(status?));
            }

            let Some((view, quorum)) = self.observe_as_member().await else { continue };
            let step = next_step(&view);
            interval = if step == SupervisorStep::Idle { IDLE_INTERVAL } else { ACTIVE_INTERVAL };

            let is_recovery_requested = self.data_dir.take_recovery_request();
            match (&step, is_recovery_requested) {
                (SupervisorStep::Stop, _) => {
                    self.stop_member().await?;
                    return Ok(MemberStopReason::Removed);
                }
                (SupervisorStep::Wait(SupervisorWaitReason::QuorumLost(_)), true) => {
                    return self.recover().await;
                }
                (_, true) => {
                    warn!("{RECOVERY_IGNORED_MESSAGE}")
                }
                _ => {}
            }

            if let Err(error) = self.execute_step(&step, quorum.as_ref()).await {
                self.log_waiting(format!("{error:#}"));
            }
        }
    }

    /// Returns the volume's state after the member has exited, or `None` if the exit was unrelated
    /// to the member's data.
    async fn classify_volume_after_exit(&mut self, status: ExitStatus) -> Option<VolumeState> {
        match status.code().and_then(|code| u8::try_from(code).ok()) {
            Some(EXIT_REPLACE) => Some(VolumeState::Unusable),
            Some(EXIT_DIVERGED) => {
                Some(VolumeState::Diverged(self.data_dir.read_wal_metadata().ok()?.member.0))
            }
            _ => {
                let (view, _) = self.observe_as_member().await?;
                (next_step(&view) == SupervisorStep::Stop).then_some(VolumeState::Unusable)
            }
        }
    }

    async fn recover(&mut self) -> Result<MemberStopReason> {
        self.stop_member().await?;
        match self.data_dir.recover().await {
            Ok(()) => warn!("the cluster is recovered"),
            Err(error) => error!("the cluster is not recovered: {error:#}"),
        }
        Ok(MemberStopReason::Recovered)
    }

    /// Stops the member. After a scale-down, the member keeps serving until it has been removed.
    async fn shut_down(&mut self) -> Result<ExitCode> {
        let leave_cluster = async {
            while self.member.as_mut().is_some_and(ChildProcess::is_running)
                && self.is_surplus().await
            {
                let Some((view, quorum)) = self.observe_as_member().await else { return };
                if !must_leave(&view) {
                    return;
                }
                if let Err(error) = self.execute_step(&next_step(&view), quorum.as_ref()).await {
                    self.log_waiting(format!("{error:#}"));
                }
                sleep(ACTIVE_INTERVAL).await;
            }
        };

        if timeout(LEAVE_TIMEOUT, leave_cluster).await.is_err() {
            warn!("this member is stopping although it was not removed from the cluster");
        }
        self.stop_member().await
    }

    /// Returns how many hosts should be members, or `None` if the StatefulSet cannot be read.
    async fn desired_size(&mut self) -> Option<usize> {
        let Some(stateful_set) = &self.stateful_set else {
            return Some(self.settings.hosts.len());
        };
        match stateful_set.replicas().await {
            Ok(replicas) => Some(replicas),
            Err(error) => {
                self.api_error = format!("{error:#}");
                None
            }
        }
    }

    /// Returns whether a scale-down excludes this host. Scaling to zero removes no members.
    async fn is_surplus(&mut self) -> bool {
        self.desired_size()
            .await
            .is_some_and(|size| (1..=self.settings.local_index).contains(&size))
    }

    /// Observes the cluster on behalf of the local member. Returns `None` if its WAL cannot be
    /// read, or belongs to a different cluster than the other members.
    async fn observe_as_member(&mut self) -> Option<(SupervisorView, Option<QuorumConnection>)> {
        let wal_metadata = self.data_dir.read_wal_metadata().ok()?;
        let (view, quorum) = self.observe_cluster(VolumeState::Member(wal_metadata.member.0)).await;
        if let Some(quorum) = &quorum
            && quorum.cluster_id != wal_metadata.cluster.0
        {
            let local_cluster_id = wal_metadata.cluster;
            let remote_cluster_id = ClusterId(quorum.cluster_id);
            self.log_waiting(format!(
                "this volume belongs to cluster {local_cluster_id}, and the other members to {remote_cluster_id}. \
                 It may be the last copy of its cluster. To join the others and keep it, rename \
                 the directory `member` on it and restart this host"
            ));
            return None;
        }
        Some((view, quorum))
    }

    async fn observe_cluster(
        &mut self,
        volume: VolumeState,
    ) -> (SupervisorView, Option<QuorumConnection>) {
        let desired_size = self.desired_size().await;
        let (mut view, quorum) = self.hosts.observe_hosts(volume).await;
        view.desired_size = desired_size;

        // Kubernetes may know that an unreachable host has no data.
        if quorum.is_none()
            && let Some(stateful_set) = &self.stateful_set
        {
            let hosts = self.settings.hosts.iter().zip(view.peers);
            let queries = hosts.map(async |(host, state)| match state {
                PeerHostState::Unknown => stateful_set.observe_volume(&host.name).await,
                state => state,
            });
            view.peers = join_all(queries).await;
        }
        (view, quorum)
    }

    async fn execute_step(
        &mut self,
        step: &SupervisorStep,
        quorum: Option<&QuorumConnection>,
    ) -> Result<()> {
        let QuorumConnection { etcd, endpoint, cluster_id } = match (step, quorum) {
            (SupervisorStep::Wait(reason), _) => bail!(self.explain_wait(reason)),
            (SupervisorStep::Bootstrap, _) => {
                return bootstrap::bootstrap_cluster(self.settings, &self.data_dir).await;
            }
            (_, quorum) => quorum.context("no member with a quorum responds")?,
        };

        match *step {
            SupervisorStep::Join { old_member_id } => {
                // Move the data first, so that a failure to do so leaves the cluster unchanged.
                self.data_dir.set_member_aside()?;
                if let Some(old_member_id) = old_member_id {
                    etcd.remove_member(endpoint, old_member_id)
                        .await
                        .context("cannot remove the former member")?;
                    info!("removed member {}, which this host ran before", MemberId(old_member_id));
                }

                let peer_url = self.settings.hosts[self.settings.local_index].peer_url.to_string();
                let members =
                    etcd.add_learner(endpoint, &peer_url).await.context("cannot join yet")?;
                let learner = members.iter().find(|member| member.peer_ur_ls.contains(&peer_url));
                let id = MemberId(learner.context("the response lacks the new member")?.id);
                self.data_dir.create_member(ClusterId(*cluster_id), id)?;
                info!("joining as learner {id}");
            }
            SupervisorStep::Promote(id) => {
                etcd.promote_learner(endpoint, id).await.context("cannot be promoted yet")?;
                info!("promoted member {} to a voting member", MemberId(id));
            }
            SupervisorStep::MoveLeader(id) => {
                etcd.move_leader(endpoint, id).await.context("cannot transfer leadership")?;
            }
            SupervisorStep::Remove(id) => {
                etcd.remove_member(endpoint, id).await.context("cannot remove a surplus member")?;
                info!("removed surplus member {}", MemberId(id));
            }
            _ if self.is_auth_initialized => {}
            _ => {
                if let Some(password) = self.settings.root_password()? {
                    etcd.enable_auth(endpoint, &password).await.context("cannot enable auth")?;
                }
                self.is_auth_initialized = true;
            }
        }
        Ok(())
    }

    /// Returns a log message that explains the wait and what an administrator can do about it.
    #[expect(clippy::too_many_lines, reason = "one message for each reason")]
    fn explain_wait(&self, reason: &SupervisorWaitReason) -> String {
        let join_host_names = |hosts: &[usize]| {
            let names = hosts.iter().map(|host| self.settings.hosts[*host].name.as_str());
            names.collect::<Vec<_>>().join(", ")
        };
        if let Some(rejection) = self.hosts.credential_error() {
            return format!(
                "the members reject this supervisor: {rejection}. Check the root password (in the \
                 chart: auth) and the client certificates"
            );
        }

        match reason {
            SupervisorWaitReason::SizeUnknown => {
                format!("cannot read the replicas of the StatefulSet: {}", self.api_error)
            }
            SupervisorWaitReason::Surplus => "this host is not meant to be a member".into(),
            SupervisorWaitReason::AddressInUse => format!(
                "another host is already serving at {}. If this persists, check that this host has \
                 its own settings, and not a copy of that host's",
                self.settings.hosts[self.settings.local_index].client_url
            ),
            SupervisorWaitReason::CatchingUp => {
                "waiting for this learner to catch up. No other member can join meanwhile. If \
                 this persists, check the member's log for the cause, such as a wrong certificate"
                    .into()
            }
            SupervisorWaitReason::NoUsableData => format!(
                "no running host has a usable member. `etcdutl repair --data-dir {}` reports what \
                 can be recovered here. Keep these volumes, which may be the last copy, and \
                 restore any backup into new ones",
                self.data_dir.path().display()
            ),
            SupervisorWaitReason::RecoverOn(host) => format!(
                "the quorum is lost. The log of {} shows the command that recovers the cluster",
                join_host_names(&[*host])
            ),
            SupervisorWaitReason::NoQuorum(hosts) if hosts.is_empty() => {
                "waiting for a quorum".into()
            }
            SupervisorWaitReason::NoQuorum(hosts) if self.stateful_set.is_some() => format!(
                "waiting for a quorum: {} do not respond. Start them. Only if their volumes are \
                 lost permanently, delete their claims and then their pods, as the chart's README \
                 describes. This log will then offer a recovery",
                join_host_names(hosts)
            ),
            SupervisorWaitReason::RemovalUnsafe => {
                "the cluster will shrink once the remaining members are up".into()
            }
            SupervisorWaitReason::NoCluster => format!(
                "waiting for a cluster with a quorum to join. If none appears, read the log of a \
                 host that has its data, or that of {}",
                join_host_names(&[0])
            ),
            SupervisorWaitReason::MayHoldData(hosts) => format!(
                "no cluster with a quorum responds, and none is bootstrapped while {} may hold \
                 data. If this persists, start them and read their logs. Keep their volumes, \
                 which may be the last copy",
                join_host_names(hosts)
            ),
            SupervisorWaitReason::NoQuorum(hosts) => format!(
                "waiting for a quorum: {} do not respond. Start them. Only if their volumes are \
                 lost permanently, start them with empty ones, never with older copies",
                join_host_names(hosts)
            ),
            SupervisorWaitReason::QuorumLost(hosts) => format!(
                "the quorum is lost with the data of {}. To continue with the data of this \
                 member, which may lack the latest writes, run: {}",
                join_host_names(hosts),
                self.recovery_command()
            ),
            SupervisorWaitReason::Survivors(hosts) => format!(
                "waiting for a quorum. The cluster's data is on {}, and may be the last copy: keep \
                 those volumes. If this persists, the log there shows what to do",
                join_host_names(hosts)
            ),
            SupervisorWaitReason::DataFromOtherAddress => {
                "this volume belongs to another address. Once the other hosts have a quorum, its \
                 data is set aside and this host joins them. If all volumes are copies, start all \
                 hosts, and this log will show what to do"
                    .into()
            }
            SupervisorWaitReason::RestoreOn(host) => format!(
                "this volume belongs to another address, and no host has a usable member. The log \
                 of {} shows the command that restores a separate cluster from the newest copy",
                join_host_names(&[*host])
            ),
            SupervisorWaitReason::RestoreHere => format!(
                "this volume belongs to another address, and no host has a usable member. To \
                 restore a separate cluster from its database, which may lack the latest writes, \
                 run: {}",
                self.recovery_command()
            ),
            SupervisorWaitReason::ListedElsewhere(id) => format!(
                "the cluster lists this member at another address. If it was moved here, and no \
                 longer runs there, run: etcdctl member update {} --peer-urls={}",
                MemberId(*id),
                self.settings.hosts[self.settings.local_index].peer_url
            ),
            SupervisorWaitReason::Diverged(id) => format!(
                "this member has diverged, and its volume may be the only copy of acknowledged \
                 writes. To keep them, see docs/guides/repair.md. To continue without them, and \
                 have this data set aside, run on another member: etcdctl member remove {}",
                MemberId(*id)
            ),
        }
    }

    fn recovery_command(&self) -> String {
        let exec_prefix = self.stateful_set.as_ref().map(|stateful_set| {
            stateful_set.kubectl_exec_prefix(&self.settings.member_config.name)
        });
        format!(
            "{}touch {}",
            exec_prefix.unwrap_or_default(),
            self.data_dir.recovery_request_path().display()
        )
    }

    /// Logs `message`, unless the same message was logged within [`RETRY_INTERVAL`].
    fn log_waiting(&mut self, message: String) {
        if message != self.last_wait_message || self.last_wait_logged_at.elapsed() > RETRY_INTERVAL
        {
            warn!("{message}");
            self.last_wait_message = message;
            self.last_wait_logged_at = Instant::now();
        }
    }
}
