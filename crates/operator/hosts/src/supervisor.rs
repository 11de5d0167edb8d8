//! The `supervise` command runs one member and keeps it in its cluster
//! (`docs/design/hosts.md`).
//!
//! The supervisor repeatedly observes the cluster and executes the step chosen by [`next_step`]. A
//! member whose stored address is this host's is started immediately, without contacting other
//! hosts. The member is only started on a directory that has a WAL, so its own flags never cause it
//! to bootstrap or join a cluster.
//!
//! A *surplus* member is one whose host is beyond the desired cluster size after a scale-down.

mod address;
mod advice;
mod bootstrap;
mod hosts;
mod process;
mod recovery;
mod settings;
mod stateful_set;
mod volume;

use std::process::{Command, ExitCode, ExitStatus};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use futures_util::future::join_all;
use mainstay_cli::etcd::{EXIT_DIVERGED, EXIT_REPLACE};
use mainstay_env_os::{OsDisk, StopSignals};
use mainstay_local_host::process::block_on;
use mainstay_operator_plan::supervisor::{
    ClusterHistory, PeerHostState, SupervisorRequest, SupervisorStep, SupervisorView,
    SupervisorWaitReason, VolumeState, must_leave, next_step,
};
use mainstay_restore::{ArchivePoint, BackupSource, MemberDir, Risk, format_facts};
use mainstay_snapshot_file::read_latest_revision;
use mainstay_types::{ClusterId, MemberId};
use mainstay_wal::WalMetadata;
use tokio::time::{Instant, sleep, timeout};
use tracing::{error, info, warn};

pub(crate) use bootstrap::{StageRequest, StageResult, stage};
use hosts::{HostProber, QuorumConnection};
pub(crate) use hosts::{REPORT_PATH, fetch_peer_members};
use process::ChildProcess;
use settings::SupervisorSettings;
pub(crate) use settings::{SuperviseArgs, check_supported, inherit_invocation};
use stateful_set::StatefulSet;
pub(crate) use volume::request_file_name;

/// Interval between observations of the cluster while a change is in progress.
const ACTIVE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between observations of the cluster while there is nothing to do.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// Interval at which a failed member is retried, and an unchanged wait message is logged again.
const RETRY_INTERVAL: Duration = Duration::from_mins(1);
/// How long a member waits to be removed after a scale-down. It must be shorter than the Helm
/// chart's termination grace period.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(90);
/// The timeout of an ordinary step of a restore or recovery.
const STAGE_TIMEOUT: Duration = Duration::from_mins(10);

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

    match block_on(main_task) {
        Ok(code) => code,
        Err(error) => {
            error!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

struct Supervisor<'a> {
    settings: &'a SupervisorSettings<'a>,
    data_dir: &'a MemberDir,
    hosts: HostProber<'a>,
    stateful_set: Option<StatefulSet>,
    /// Whether this pod's volume claim is known to record that it has held a member.
    is_claim_marked: bool,
    /// The last error from reading the StatefulSet's replica count.
    api_error: String,
    member: Option<ChildProcess>,
    /// The history of the data directory, once it has been needed. Reading it scans the WAL.
    volume_history: Option<ClusterHistory>,
    /// The request whose step is being retried. It lapses once that step is no longer offered.
    request: Option<SupervisorRequest>,
    /// Whether authentication has been set up. This is done only once per process, so that an
    /// administrator can disable it afterwards.
    is_auth_initialized: bool,
    last_wait_message: String,
    last_wait_logged_at: Instant,
}

/// What the supervisor is doing.
enum SupervisorPhase {
    /// Finding out what the data directory contains.
    Inspecting,
    /// Reporting the volume's state to the other hosts, without a running member.
    Waiting(VolumeState),
    Running,
    Exiting(ExitCode),
}

impl<'a> Supervisor<'a> {
    fn new(settings: &'a SupervisorSettings<'a>) -> Result<Supervisor<'a>> {
        Ok(Supervisor {
            settings,
            data_dir: &settings.member.data_dir,
            hosts: HostProber::new(settings),
            stateful_set: settings
                .flags
                .stateful_set
                .as_deref()
                .map(StatefulSet::new)
                .transpose()?,
            api_error: String::new(),
            is_claim_marked: false,
            member: None,
            volume_history: None,
            request: None,
            is_auth_initialized: false,
            last_wait_message: String::new(),
            last_wait_logged_at: Instant::now(),
        })
    }

    async fn supervise(&mut self) -> Result<ExitCode> {
        let mut phase = SupervisorPhase::Inspecting;
        loop {
            // An earlier request refers to another situation, or was copied with the volume.
            volume::take_request(self.data_dir);
            self.volume_history = None;
            phase = match phase {
                SupervisorPhase::Inspecting => self.inspect_volume().await?,
                SupervisorPhase::Waiting(volume) => self.wait_without_member(volume).await?,
                SupervisorPhase::Running => self.run_member().await?,
                SupervisorPhase::Exiting(code) => return Ok(code),
            };
        }
    }

    async fn inspect_volume(&mut self) -> Result<SupervisorPhase> {
        if self.data_dir.has_member()? {
            self.request = None;
            let id = address::detect_member_from_other_address(self.settings, self.data_dir)?;
            let volume = id.map(|id| VolumeState::OtherAddress(id.0));
            return Ok(volume.map_or(SupervisorPhase::Running, SupervisorPhase::Waiting));
        }

        let volume = volume::classify(self.data_dir)?;
        let Some(stateful_set) = &self.stateful_set else {
            return Ok(SupervisorPhase::Waiting(volume));
        };
        match stateful_set.has_claim_held_member(&self.settings.member.config.name).await {
            Ok(true) => Ok(SupervisorPhase::Waiting(VolumeState::Unusable)),
            Ok(false) => Ok(SupervisorPhase::Waiting(volume)),
            Err(error) => {
                self.log_waiting(format!("cannot read this pod's volume claim: {error:#}"));
                sleep(ACTIVE_INTERVAL).await;
                Ok(SupervisorPhase::Inspecting)
            }
        }
    }

    async fn stop_member(&mut self) -> Result<ExitCode> {
        match self.member.take() {
            Some(member) => Ok(process::exit_code(member.stop().await?)),
            None => Ok(ExitCode::SUCCESS),
        }
    }

    /// Reconciles while no member is running, until the data directory may hold a startable one.
    async fn wait_without_member(&mut self, volume: VolumeState) -> Result<SupervisorPhase> {
        let start = Instant::now();
        let had_member = self.data_dir.has_member()?;
        // Removed members must stay stopped, because together they could form a second cluster.
        let may_retry_member =
            had_member && !matches!(volume, VolumeState::OtherAddress(_) | VolumeState::Removed(_));
        // Binding the peer port also ensures that no other process runs a member on this host.
        let volume_state_server = self.hosts.serve_volume_state(volume, self.data_dir)?;

        let reconcile_loop = async {
            while !(may_retry_member && start.elapsed() > RETRY_INTERVAL) {
                let (view, quorum) = self.observe_cluster(volume).await;
                // The disk may have been mounted in the meantime.
                if self.data_dir.has_member()? != had_member {
                    break;
                }

                let step = self.choose_step(view);
                match self.execute_step(&step, quorum.as_ref()).await {
                    Ok(()) => return Ok(SupervisorPhase::Running),
                    Err(error) => self.log_waiting(format!("{error:#}")),
                }
                sleep(ACTIVE_INTERVAL).await;
            }
            Ok(SupervisorPhase::Inspecting)
        };

        tokio::select! {
            result = reconcile_loop => result,
            never = volume_state_server => match never {},
        }
    }

    /// Starts the member, and reconciles until it exits or has to be stopped.
    async fn run_member(&mut self) -> Result<SupervisorPhase> {
        self.request = None;
        let command = &self.settings.flags.command;
        self.member = Some(ChildProcess::start(Command::new(&command[0]).args(&command[1..]))?);

        let mut interval = ACTIVE_INTERVAL;
        let mut was_quorum_lost = false;
        loop {
            self.mark_claim().await;
            let member = self.member.as_mut().context("the member was started")?;
            if let Ok(status) = timeout(interval, member.wait()).await {
                self.member = None;
                return Ok(self.classify_exit(status?).await);
            }

            let Some((view, quorum)) = self.observe_as_member().await else { continue };
            let step = self.choose_step(view);
            interval = if step == SupervisorStep::Idle { IDLE_INTERVAL } else { ACTIVE_INTERVAL };
            match step {
                SupervisorStep::Stop | SupervisorStep::Join { .. } => {
                    let _ = self.stop_member().await?;
                    return Ok(self.wait_with(VolumeState::Removed));
                }
                SupervisorStep::Recover if self.may_recover().await => return self.recover().await,
                SupervisorStep::Recover => {
                    self.request = None;
                    continue;
                }
                _ => {}
            }

            // The facts come before the offer of a recovery.
            let is_quorum_lost =
                matches!(step, SupervisorStep::Wait(SupervisorWaitReason::QuorumLost(_)));
            if is_quorum_lost && !was_quorum_lost {
                self.may_recover().await;
            }
            was_quorum_lost = is_quorum_lost;

            if let Err(error) = self.execute_step(&step, quorum.as_ref()).await {
                self.log_waiting(format!("{error:#}"));
            }
        }
    }

    /// Returns the next step, taking an administrator's request into account.
    fn choose_step(&mut self, view: SupervisorView) -> SupervisorStep {
        let request = volume::take_request(self.data_dir).or(self.request);
        let unrequested_step = next_step(&view);
        let step = next_step(&SupervisorView { request, ..view });
        self.request = request.filter(|_| step != unrequested_step);

        let is_passive = matches!(step, SupervisorStep::Idle | SupervisorStep::Wait(_));
        if request.is_some() && is_passive {
            warn!("the request is ignored, because this host does not offer that step now");
        }
        step
    }

    /// Records in this pod's volume claim that it has held a member.
    async fn mark_claim(&mut self) {
        let Some(stateful_set) = self.stateful_set.as_ref().filter(|_| !self.is_claim_marked)
        else {
            return;
        };
        match stateful_set.mark_claim(&self.settings.member.config.name).await {
            Ok(()) => self.is_claim_marked = true,
            Err(error) => self.log_waiting(format!("cannot annotate the volume claim: {error:#}")),
        }
    }

    /// Decides what follows the member's exit. The supervisor exits too, unless the cause is the
    /// member's data or its removal.
    async fn classify_exit(&mut self, status: ExitStatus) -> SupervisorPhase {
        match status.code().and_then(|code| u8::try_from(code).ok()) {
            Some(EXIT_REPLACE) => self.wait_with(VolumeState::Damaged),
            Some(EXIT_DIVERGED) => self.wait_with(VolumeState::Diverged),
            // Only a removed member exits with 0. After a signal, etcd raises that signal again.
            Some(0) => self.wait_with(VolumeState::Removed),
            _ => match self.observe_as_member().await {
                Some((view, _)) if next_step(&view) == SupervisorStep::Stop => {
                    self.wait_with(VolumeState::Removed)
                }
                _ => SupervisorPhase::Exiting(process::exit_code(status)),
            },
        }
    }

    fn wait_with(&self, volume_state: fn(u64) -> VolumeState) -> SupervisorPhase {
        let owner = self.data_dir.read_wal_metadata();
        let volume = owner.map_or(VolumeState::Unusable, |owner| volume_state(owner.member.0));
        SupervisorPhase::Waiting(volume)
    }

    /// Logs how this survivor compares with the archive, and returns whether it may be recovered.
    async fn may_recover(&self) -> bool {
        let member = self.settings.member.clone();
        let accepted = self.settings.flags.accept.clone();
        let compare = move || {
            let revision = read_latest_revision(&OsDisk, &member.data_dir.db_path())?;
            bootstrap::compare_survivor_with_archive(&member, revision, &accepted)
        };
        let result = run_blocking(compare).await;
        match &result {
            Ok(comparison) => info!("{comparison}"),
            Err(error) => error!("a recovery is refused: {error:#} (in the chart: restore.accept)"),
        }
        result.is_ok()
    }

    async fn recover(&mut self) -> Result<SupervisorPhase> {
        let _ = self.stop_member().await?;
        let install = async {
            let dir = self.data_dir.path().to_owned();
            let log_end = self.data_dir.read_log_end().context("the log is unreadable")?;
            self.install_first_member(Some(BackupSource::Survivor { dir, log_end })).await
        };
        match install.await {
            Ok(()) => warn!("the cluster is recovered"),
            Err(error) => error!("the cluster is not recovered: {error:#}"),
        }
        Ok(SupervisorPhase::Inspecting)
    }

    /// Creates a cluster from a copied volume, from the backup that the flags name, or without data.
    async fn bootstrap_cluster(&self) -> Result<()> {
        let flags = self.settings.flags;
        let source = if self.data_dir.has_member()? {
            Some(BackupSource::File(self.data_dir.db_path()))
        } else if let Some(path) = &flags.restore_snapshot {
            Some(BackupSource::File(path.clone()))
        } else {
            let point = ArchivePoint { to_time: flags.restore_time.clone(), ..Default::default() };
            flags.restore_archive.clone().map(|url| BackupSource::Archive { url, point })
        };
        self.install_first_member(source).await?;
        info!("bootstrapped a cluster");
        Ok(())
    }

    async fn install_first_member(&self, source: Option<BackupSource>) -> Result<()> {
        let is_recovery = matches!(source, Some(BackupSource::Survivor { .. }));
        let mut accepted = self.settings.flags.accept.clone();
        // An administrator has requested the restore of this volume's own database.
        if self.data_dir.has_member()? && !is_recovery {
            accepted.push(Risk::NoChecksum);
        }
        let root_password = if is_recovery { None } else { self.settings.root_password()? };
        let request = StageRequest {
            source,
            current_revision: 0,
            root_password,
            accepted,
            timeout: STAGE_TIMEOUT,
        };
        let settings = self.settings.member.clone();
        let StageResult { member, backup, .. } =
            run_blocking(move || stage(&settings, &request)).await?;

        let mut warnings = member.warnings;
        if let Some(backup) = backup {
            info!("restoring this backup:{}", format_facts(&[("Backup", Some(&backup.facts))]));
            warnings.extend(backup.warnings);
        }
        for warning in warnings {
            warn!("{warning}");
        }
        volume::install_staged(self.data_dir)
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

    /// Observes the cluster on behalf of the local member. Returns `None` if its WAL is unreadable.
    async fn observe_as_member(&mut self) -> Option<(SupervisorView, Option<QuorumConnection>)> {
        let wal_metadata = self.data_dir.read_wal_metadata().ok()?;
        Some(self.observe_cluster(VolumeState::Member(wal_metadata.member.0)).await)
    }

    async fn observe_cluster(
        &mut self,
        volume: VolumeState,
    ) -> (SupervisorView, Option<QuorumConnection>) {
        let desired_size = self.desired_size().await;
        let (mut view, quorum) = self.hosts.observe_hosts(volume).await;
        view.desired_size = desired_size;
        if let Some(quorum) = &quorum {
            if quorum.is_local {
                self.volume_history = view.quorum;
            }
            self.volume_history =
                self.volume_history.or_else(|| volume::read_history(self.data_dir));
            view.volume_history = self.volume_history;
        }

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
        let QuorumConnection { etcd, endpoint, cluster_id, .. } = match (step, quorum) {
            (SupervisorStep::Wait(reason), _) => bail!(self.explain_wait(reason)),
            (SupervisorStep::Start, _) => return Ok(()),
            (SupervisorStep::Bootstrap, _) => return self.bootstrap_cluster().await,
            (_, quorum) => quorum.context("no member with a quorum responds")?,
        };

        match *step {
            SupervisorStep::Join { old_member_id } => {
                // If the disk is full, each retry would otherwise add and remove another learner.
                let cluster = ClusterId(*cluster_id);
                let placeholder = WalMetadata { member: MemberId::NONE, cluster };
                let joining_dir = self.data_dir.for_joining();
                let result = volume::stage_empty_member(&joining_dir, placeholder);
                joining_dir.delete_staging_dir()?;
                result.context("cannot join")?;

                if let Some(old_member_id) = old_member_id {
                    etcd.remove_member(endpoint, old_member_id)
                        .await
                        .context("cannot remove the former member")?;
                    info!("removed member {}, which this host ran before", MemberId(old_member_id));
                }
                // The evidence for this step is gone now, but the remainder may need retries.
                self.request = Some(SupervisorRequest::Join);
                volume::set_member_aside(self.data_dir)?;

                let peer_url = self.settings.hosts[self.settings.local_index].peer_url.to_string();
                let members =
                    etcd.add_learner(endpoint, &peer_url).await.context("cannot join yet")?;
                let learner = members.iter().find(|member| member.peer_ur_ls.contains(&peer_url));
                let id = MemberId(learner.context("the response lacks the new member")?.id);
                volume::stage_empty_member(&joining_dir, WalMetadata { member: id, cluster })?;
                volume::install_staged(&joining_dir)?;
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

/// Runs work that blocks, so that the supervisor still responds to peers and signals.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    tokio::task::spawn_blocking(work).await?
}
