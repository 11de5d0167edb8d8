//! Command `supervise`: runs one member, and keeps it in its cluster (`docs/design/supervisor.md`).
//!
//! Each round looks at the cluster and carries out one step of [`next_step`]. A directory that has a
//! member of this address starts at once, without a call to others. The member only ever starts on a
//! directory with a log, so it neither founds nor joins by its own flags.

mod address;
mod data_dir;
mod founding;
mod hosts;
mod process;
mod settings;
mod stateful_set;

use std::process::{Command, ExitCode, ExitStatus};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use mainstay_cli::etcd::{EXIT_DIVERGED, EXIT_REPLACE};
use mainstay_env_os::StopSignals;
use mainstay_operator_plan::supervisor::{Peer, Reason, Step, View, Volume, must_leave, next_step};
use mainstay_types::{ClusterId, MemberId};
use tokio::time::{Instant, sleep, timeout};
use tracing::{error, info, warn};

use data_dir::DataDir;
use hosts::{Hosts, Quorum};
use process::Process;
pub(crate) use settings::Flags;
use settings::Settings;
use stateful_set::StatefulSet;

/// Time between two rounds while something is under way, and at rest.
const INTERVAL: Duration = Duration::from_secs(1);
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// Time after which a reason to wait is logged again, and a member that failed gets another try.
const REPEAT: Duration = Duration::from_secs(60);
/// Time that a surplus member waits for its removal. The chart's grace period is longer.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(90);

const REQUEST_IGNORED: &str = "the request is ignored: this host does not offer a recovery now";

/// Runs until a signal comes or the member exits, and returns the member's exit code.
pub(crate) fn run(flags: &Flags) -> ExitCode {
    let supervise = async {
        let mut signals = StopSignals::listen()?;
        let settings = Settings::new(flags)?;
        let mut supervisor = Supervisor::new(&settings)?;
        tokio::select! {
            exit = supervisor.supervise() => exit,
            _ = signals.recv() => supervisor.shut_down().await,
        }
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    match runtime.map_err(Into::into).and_then(|runtime| runtime.block_on(supervise)) {
        Ok(code) => code,
        Err(error) => {
            error!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

struct Supervisor<'a> {
    settings: &'a Settings<'a>,
    data: DataDir,
    hosts: Hosts<'a>,
    stateful_set: Option<StatefulSet>,
    /// Why the size could not be read.
    api_error: String,
    member: Option<Process>,
    /// Whether this process has seen that authentication is on. An administrator may turn it off.
    has_seen_auth: bool,
    /// The last message about waiting, and its time.
    logged: (String, Instant),
}

/// Why the rounds beside a member have ended.
enum End {
    Exited(ExitStatus),
    Removed,
    Recovered,
}

impl<'a> Supervisor<'a> {
    fn new(settings: &'a Settings<'a>) -> Result<Supervisor<'a>> {
        Ok(Supervisor {
            settings,
            data: DataDir::new(&settings.member.data_dir),
            hosts: Hosts::new(settings),
            stateful_set: settings
                .flags
                .stateful_set
                .as_deref()
                .map(StatefulSet::new)
                .transpose()?,
            api_error: String::new(),
            member: None,
            has_seen_auth: false,
            logged: (String::new(), Instant::now()),
        })
    }

    async fn supervise(&mut self) -> Result<ExitCode> {
        if self.data.has_member()?
            && let Some(id) = address::foreign_member(self.settings, &self.data)?
        {
            self.run_before_member(Volume::Foreign(id.0)).await?;
        }

        loop {
            if !self.data.has_member()? {
                self.run_before_member(self.data.volume()?).await?;
                continue;
            }

            self.start_member()?;
            let volume = match self.run_beside_member().await? {
                End::Recovered => continue,
                End::Removed => Volume::Unusable,
                End::Exited(status) => match self.volume_after_exit(status).await {
                    Some(volume) => volume,
                    None => return Ok(process::exit_code(status)),
                },
            };
            if volume == Volume::Unusable {
                warn!(
                    "this member is damaged, has lost entries or was removed. It will be replaced \
                     once the others have a quorum"
                );
            }
            self.run_before_member(volume).await?;
        }
    }

    fn start_member(&mut self) -> Result<()> {
        // A request from before this start may be about another situation.
        self.data.take_recovery_request();
        let command = &self.settings.flags.command;
        self.member = Some(Process::start(Command::new(&command[0]).args(&command[1..]))?);
        Ok(())
    }

    async fn stop_member(&mut self) -> Result<ExitCode> {
        match self.member.take() {
            Some(member) => Ok(process::exit_code(member.stop().await?)),
            None => Ok(ExitCode::SUCCESS),
        }
    }

    /// Waits until the directory has a member that is worth starting.
    async fn run_before_member(&mut self, volume: Volume) -> Result<()> {
        let start = Instant::now();
        let may_retry = !matches!(volume, Volume::Foreign(_));
        // An earlier request may have been copied with the volume.
        self.data.take_recovery_request();
        // This also fails if another process runs a member here.
        let answering = self.hosts.answer_with(volume, &self.data)?;
        let rounds = async {
            while !(may_retry && self.data.has_member()? && start.elapsed() > REPEAT) {
                let (view, quorum) = self.look(volume).await;
                let step = match (next_step(&view), self.data.take_recovery_request()) {
                    (Step::Start, _) => break,
                    (Step::Wait(Reason::OnlyForeignData), true) => Step::Found,
                    (step, true) => {
                        warn!("{REQUEST_IGNORED}");
                        step
                    }
                    (step, false) => step,
                };
                match self.carry_out(&step, quorum.as_ref()).await {
                    Ok(()) if matches!(step, Step::Found | Step::Join { .. }) => break,
                    Ok(()) => {}
                    Err(error) => self.log_waiting(format!("{error:#}")),
                }
                sleep(INTERVAL).await;
            }
            Ok(())
        };
        tokio::select! {
            done = rounds => done,
            never = answering => match never {},
        }
    }

    async fn run_beside_member(&mut self) -> Result<End> {
        let mut pause = INTERVAL;
        loop {
            let member = self.member.as_mut().context("the member was started")?;
            if let Ok(status) = timeout(pause, member.wait()).await {
                self.member = None;
                return Ok(End::Exited(status?));
            }
            let Some((view, quorum)) = self.look_as_member().await else { continue };
            let step = next_step(&view);
            pause = if step == Step::Rest { IDLE_INTERVAL } else { INTERVAL };
            match (&step, self.data.take_recovery_request()) {
                (Step::Stop, _) => return self.stop_member().await.map(|_| End::Removed),
                (Step::Wait(Reason::QuorumLost(_)), true) => return self.recover().await,
                (_, true) => {
                    warn!("{REQUEST_IGNORED}")
                }
                _ => {}
            }
            if let Err(error) = self.carry_out(&step, quorum.as_ref()).await {
                self.log_waiting(format!("{error:#}"));
            }
        }
    }

    /// Returns what an exit has shown about the directory, or `None` if it has shown nothing.
    async fn volume_after_exit(&mut self, status: ExitStatus) -> Option<Volume> {
        match status.code().and_then(|code| u8::try_from(code).ok()) {
            Some(EXIT_REPLACE) => Some(Volume::Unusable),
            Some(EXIT_DIVERGED) => Some(Volume::Diverged(self.data.owner().ok()?.member.0)),
            _ => {
                let (view, _) = self.look_as_member().await?;
                (next_step(&view) == Step::Stop).then_some(Volume::Unusable)
            }
        }
    }

    async fn recover(&mut self) -> Result<End> {
        self.stop_member().await?;
        match self.data.recover().await {
            Ok(()) => warn!("the cluster is recovered"),
            Err(error) => error!("the cluster is not recovered: {error:#}"),
        }
        Ok(End::Recovered)
    }

    /// Stops the member. A surplus one serves until it was removed.
    async fn shut_down(&mut self) -> Result<ExitCode> {
        let leave = async {
            while self.member.as_mut().is_some_and(Process::runs) && self.is_surplus().await {
                let Some((view, quorum)) = self.look_as_member().await else { return };
                if !must_leave(&view) {
                    return;
                }
                if let Err(error) = self.carry_out(&next_step(&view), quorum.as_ref()).await {
                    self.log_waiting(format!("{error:#}"));
                }
                sleep(INTERVAL).await;
            }
        };
        if timeout(LEAVE_TIMEOUT, leave).await.is_err() {
            warn!("this member is stopping although it was not removed from the cluster");
        }
        self.stop_member().await
    }

    async fn size(&mut self) -> Option<usize> {
        match &self.stateful_set {
            Some(set) => {
                set.replicas().await.map_err(|why| self.api_error = format!("{why:#}")).ok()
            }
            None => Some(self.settings.hosts.len()),
        }
    }

    async fn is_surplus(&mut self) -> bool {
        self.size().await.is_some_and(|size| (1..=self.settings.own).contains(&size))
    }

    /// Looks at the cluster of this host's member. Returns `None` while its log cannot be read.
    async fn look_as_member(&mut self) -> Option<(View, Option<Quorum>)> {
        let owner = self.data.owner().ok()?;
        let (view, quorum) = self.look(Volume::Member(owner.member.0)).await;
        if let Some(other) = quorum.as_ref().filter(|it| it.cluster != owner.cluster.0) {
            let own = owner.cluster;
            let other = ClusterId(other.cluster);
            self.log_waiting(format!(
                "this volume belongs to cluster {own}, and the other members to {other}. It may \
                 be the last copy of its cluster. To join the others and keep it, rename the \
                 directory `member` on it and restart this host"
            ));
            return None;
        }
        Some((view, quorum))
    }

    async fn look(&mut self, volume: Volume) -> (View, Option<Quorum>) {
        let size = self.size().await;
        let (mut view, quorum) = self.hosts.look(volume).await;
        view.size = size;
        if let Some(set) = self.stateful_set.as_ref().filter(|_| volume == Volume::New) {
            for (host, peer) in self.settings.hosts.iter().zip(&mut view.peers) {
                if quorum.is_none() && *peer == Peer::Unknown && set.lacks_claim(&host.name).await {
                    *peer = Peer::Absent;
                }
            }
        }
        (view, quorum)
    }

    async fn carry_out(&mut self, step: &Step, quorum: Option<&Quorum>) -> Result<()> {
        let Quorum { etcd, endpoint, cluster } = match (step, quorum) {
            (Step::Wait(reason), _) => bail!(self.explain(reason)),
            (Step::Found, _) => return founding::found(self.settings, &self.data).await,
            (_, quorum) => quorum.context("no member with a quorum responds")?,
        };
        match *step {
            Step::Join { old } => {
                // If the directory cannot be changed, the cluster stays as it is.
                self.data.set_aside()?;
                if let Some(old) = old {
                    etcd.remove(endpoint, old).await.context("cannot remove the former member")?;
                    info!("removed member {}, which this host ran before", MemberId(old));
                }
                let url = self.settings.hosts[self.settings.own].peer_url.to_string();
                let members = etcd.add_learner(endpoint, &url).await.context("cannot join yet")?;
                let added = members.iter().find(|member| member.peer_ur_ls.contains(&url));
                let id = MemberId(added.context("the response lacks the new member")?.id);
                self.data.create_member(ClusterId(*cluster), id)?;
                info!("joining as learner {id}");
            }
            Step::Promote(id) => {
                etcd.promote(endpoint, id).await.context("cannot be promoted yet")?;
                info!("promoted member {} to a voting member", MemberId(id));
            }
            Step::MoveLeader(id) => {
                etcd.move_leader(endpoint, id).await.context("cannot transfer leadership")?;
            }
            Step::Remove(id) => {
                etcd.remove(endpoint, id).await.context("cannot remove a surplus member")?;
                info!("removed surplus member {}", MemberId(id));
            }
            _ if self.has_seen_auth => {}
            _ => {
                if let Some(password) = self.settings.root_password()? {
                    etcd.enable_auth(endpoint, &password).await.context("cannot enable auth")?;
                }
                self.has_seen_auth = true;
            }
        }
        Ok(())
    }

    /// Returns the text for the log, with what an administrator can do.
    #[expect(clippy::too_many_lines, reason = "one message for each reason")]
    fn explain(&self, reason: &Reason) -> String {
        let names = |hosts: &[usize]| {
            let names = hosts.iter().map(|host| self.settings.hosts[*host].name.as_str());
            names.collect::<Vec<_>>().join(", ")
        };
        if let Some(why) = self.hosts.refusal() {
            return format!(
                "the members reject this supervisor: {why}. Check the root password (in the \
                 chart: auth) and the client certificates"
            );
        }
        match reason {
            Reason::SizeUnknown => {
                format!("cannot read the replicas of the StatefulSet: {}", self.api_error)
            }
            Reason::Surplus => "this host is not meant to be a member".into(),
            Reason::CatchingUp => {
                "waiting for this learner to catch up. No other member can join meanwhile. If \
                 this persists, check the member's log for the cause, such as a wrong certificate"
                    .into()
            }
            Reason::NoUsableData => format!(
                "no running host has a usable member. `etcdutl repair --data-dir {}` reports what \
                 can be recovered here. Keep these volumes, which may be the last copy, and restore \
                 any backup into new ones",
                self.data.path().display()
            ),
            Reason::RecoverOn(host) => format!(
                "the quorum is lost. The log of {} shows the command that recovers the cluster",
                names(&[*host])
            ),
            Reason::NoQuorum(hosts) if hosts.is_empty() => "waiting for a quorum".into(),
            Reason::RemovalUnsafe => {
                "the cluster will shrink once the remaining members are up".into()
            }
            Reason::NoCluster => format!(
                "waiting for a cluster with a quorum to join. If none appears, read the log of a \
                 host that has its data, or that of {}",
                names(&[0])
            ),
            Reason::MayHoldData(hosts) => format!(
                "no cluster with a quorum responds, and none is bootstrapped while {} may hold \
                 data. If this persists, start them and read their logs. Keep their volumes, \
                 which may be the last copy",
                names(hosts)
            ),
            Reason::NoQuorum(hosts) => format!(
                "waiting for a quorum: {} do not respond. Start them. Only if their volumes are lost \
                 permanently, start them with empty ones, never with older copies",
                names(hosts)
            ),
            Reason::QuorumLost(hosts) => format!(
                "the quorum is lost with the data of {}. To continue with the data of this \
                 member, which may lack the latest writes, run: {}",
                names(hosts),
                self.recovery_command()
            ),
            Reason::Survivors(hosts) => format!(
                "waiting for a quorum. The cluster's data is on {}, and may be the last copy: keep \
                 those volumes. If this persists, the log there shows what to do",
                names(hosts)
            ),
            Reason::ForeignData => {
                "this volume belongs to another address. Once the other hosts have a quorum, its \
                 data is set aside and this host joins them. If all volumes are copies, start all \
                 hosts, and this log will show what to do"
                    .into()
            }
            Reason::RestoreOn(host) => format!(
                "this volume belongs to another address, and no host has a usable member. The log \
                 of {} shows the command that restores a separate cluster from the newest copy",
                names(&[*host])
            ),
            Reason::OnlyForeignData => format!(
                "this volume belongs to another address, and no host has a usable member. To \
                 restore a separate cluster from its database, which may lack the latest writes, \
                 run: {}",
                self.recovery_command()
            ),
            Reason::ListedElsewhere(id) => format!(
                "the cluster lists this member at another address. If it was moved here, and no \
                 longer runs there, run: etcdctl member update {} --peer-urls={}",
                MemberId(*id),
                self.settings.hosts[self.settings.own].peer_url
            ),
            Reason::Diverged(id) => format!(
                "this member has diverged, and its volume may be the only copy of acknowledged \
                 writes. To keep them, see docs/repair.md. To continue without them, and have this \
                 data set aside, run on another member: etcdctl member remove {}",
                MemberId(*id)
            ),
        }
    }

    fn recovery_command(&self) -> String {
        let exec = self.stateful_set.as_ref().map(|set| set.exec(&self.settings.member.name));
        format!("{}touch {}", exec.unwrap_or_default(), self.data.recovery_request().display())
    }

    fn log_waiting(&mut self, text: String) {
        if text != self.logged.0 || self.logged.1.elapsed() > REPEAT {
            warn!("{text}");
            self.logged = (text, Instant::now());
        }
    }
}
