//! Describes and executes the steps of a plan. Each step waits until its effect is visible.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context as _, Result, anyhow, bail};
use mainstay_cli::progress::start_spinner;
use mainstay_local_host::terminal::print_line;
use mainstay_local_host::wait::{POLL_INTERVAL, poll_until};
use mainstay_operator_plan::RolloutObstacle;
use mainstay_operator_plan::cluster::{ClusterStep, ClusterSurvey, HostAction, check_step};
use mainstay_restore::{
    BackupSource, ConsentArgs, MemberDir, RestoreRecord, StagedMember, check_members_stopped,
    check_space,
};
use mainstay_types::MemberId;

use super::binaries::BINARY_NAMES;
use super::fleet::{Fleet, name_host};
use super::protocol::{AgentRequest, HostChange, HostFiles};
use super::settings::DATA_DIR;
use super::spec::{CLUSTER_FILE, VERSION};
use crate::host_address::HostAddress;
use crate::supervisor::{StageRequest, StageResult};

/// Consecutive steps that take one line of the plan.
pub(super) struct StepGroup {
    pub(super) steps: Vec<ClusterStep>,
    pub(super) description: String,
}

/// What a step waits for.
#[derive(Clone, Copy, PartialEq)]
enum AwaitedState {
    /// The member or its waiting supervisor responds.
    Responding,
    Serving,
    /// The empty host has joined and is serving.
    Joined,
}

/// How far a member that was started has come toward an [`AwaitedState`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum StartProgress {
    Pending,
    Complete,
    Exited,
    /// The supervisor does not start the member with the data that it has.
    CannotRun,
}

/// The change that a step is part of.
#[derive(Clone, Copy)]
pub(super) enum StepPurpose<'a> {
    /// The hosts keep their cluster, get their first one, or are reset. Any data is set aside under
    /// this name.
    Converge { old_data_name: &'a str },
    /// This restore, or its abort, puts another cluster in place of the current one.
    Restore(&'a RestoreRecord),
}

impl StepPurpose<'_> {
    fn old_data_name(self) -> String {
        match self {
            StepPurpose::Converge { old_data_name } => old_data_name.to_owned(),
            StepPurpose::Restore(record) => record.old_data_name.clone(),
        }
    }
}

pub(super) struct StepExecutor<'a> {
    pub(super) fleet: Fleet<'a>,
    consent: &'a ConsentArgs,
    staged: Option<StagedMember>,
    /// The absent hosts whose members were found not to respond.
    silent_hosts: BTreeSet<HostAddress>,
    /// What the last step has to tell the administrator.
    remarks: Vec<String>,
}

impl<'a> StepExecutor<'a> {
    pub(super) fn new(fleet: Fleet<'a>, consent: &'a ConsentArgs) -> StepExecutor<'a> {
        StepExecutor {
            fleet,
            consent,
            staged: None,
            silent_hosts: BTreeSet::new(),
            remarks: Vec::new(),
        }
    }

    /// Returns the member that this run has staged.
    pub(super) fn staged(&self) -> Option<&StagedMember> {
        self.staged.as_ref()
    }

    /// Prints what the last step has to tell the administrator.
    pub(super) fn print_remarks(&mut self) {
        for remark in self.remarks.drain(..) {
            print_line(remark);
        }
    }

    pub(super) fn describe_plan(&self, plan: &[ClusterStep]) -> Vec<StepGroup> {
        // One line for each host would hide the steps that matter.
        let is_routine = |step: &ClusterStep| step.action == HostAction::Configure;
        let describe = |steps: &[ClusterStep]| {
            let hosts: Vec<&str> = steps.iter().map(|step| step.host.as_str()).collect();
            let description = format!("{}: {}", hosts.join(", "), self.describe_action(&steps[0]));
            StepGroup { steps: steps.to_vec(), description }
        };
        plan.chunk_by(|step, next| is_routine(step) && is_routine(next)).map(describe).collect()
    }

    fn describe_action(&self, step: &ClusterStep) -> String {
        let fleet = &self.fleet;
        let host = fleet.hosts.iter().find(|host| host.address.as_str() == step.host);
        match (step.action, host) {
            (HostAction::Install, Some(host)) if host.report.missing_binaries.is_empty() => {
                "install certificates".into()
            }
            (HostAction::Install, Some(host)) if fleet.has_certificates(host) => {
                format!("install Mainstay {VERSION}")
            }
            (HostAction::Install, _) => format!("install Mainstay {VERSION} and certificates"),
            (HostAction::Start, _) => "start the member".into(),
            (HostAction::AwaitVoter, _) => "wait until the member serves".into(),
            (HostAction::Restart, host) => {
                let reasons =
                    host.into_iter().flat_map(|host| fleet.list_changes(host).into_keys());
                format!("restart the member (changed: {})", Vec::from_iter(reasons).join(", "))
            }
            (HostAction::RemoveMember(id), _) => format!("remove member {}", MemberId(id)),
            (HostAction::Stop, _) => "stop the member".into(),
            (HostAction::SetAside, _) => "set the data aside".into(),
            (HostAction::Join, _) => "join as a new member".into(),
            (HostAction::StageEmpty, _) => "prepare a new, empty cluster".into(),
            (HostAction::Activate, Some(host)) if host.report.member.is_some() => {
                "set the data aside, and start the prepared cluster".into()
            }
            (HostAction::Activate, _) => "start the prepared cluster".into(),
            (HostAction::PutBack, _) => "put the old data back".into(),
            (HostAction::Uninstall, _) => "uninstall the member, and keep its data".into(),
            (HostAction::Configure, _) => "update the files, without a restart".into(),
        }
    }

    /// Checks that no host is still running a member although this run cannot stop it.
    pub(super) fn check_absent_hosts_are_down(&mut self) -> Result<()> {
        let mut running = Vec::new();
        for address in self.fleet.absent_hosts.clone().into_keys() {
            if self.silent_hosts.contains(&address) {
                continue;
            }
            if self.fleet.is_member_responding(&address)? {
                running.push(address.to_string());
            } else {
                self.silent_hosts.insert(address);
            }
        }
        check_members_stopped(&running, self.consent)
    }

    /// Finds a disk that hangs or is read-only before any member has stopped.
    pub(super) fn prepare_disks(&mut self) -> Result<()> {
        for host in &mut self.fleet.hosts[..self.fleet.desired.hosts.len()] {
            let _spinner = start_spinner(format!("Checking the disk of {}", host.address));
            let result = host.agent.change(HostChange::PrepareDisk);
            result.map_err(|error| name_host(&host.address, error))?;
        }
        Ok(())
    }

    /// Executes a step once it is safe. Until then, `on_wait` is called with the obstacle.
    pub(super) fn execute(
        &mut self,
        step: &ClusterStep,
        purpose: StepPurpose<'_>,
        on_wait: impl Fn(&RolloutObstacle),
    ) -> Result<()> {
        let name = step.host.as_str();
        let survey = self.wait_until_safe(step, Instant::now(), on_wait)?;
        let old_data_name = purpose.old_data_name();
        if survey.host(name).is_none_or(|host| !host.is_desired) && is_dismissal(step.action) {
            return self.dismiss(name, step.action, old_data_name);
        }
        // A leaving host may have failed to stop.
        if matches!(purpose, StepPurpose::Restore(_)) || step.action == HostAction::Activate {
            self.check_absent_hosts_are_down()?;
        }

        match step.action {
            HostAction::Install => self.install(name),
            HostAction::Start => self.restart(name, AwaitedState::Responding),
            HostAction::AwaitVoter => self.await_member(name, AwaitedState::Serving),
            HostAction::Restart => self.restart(name, AwaitedState::Serving),
            HostAction::RemoveMember(id) => self.remove_member(step, id),
            HostAction::Stop => self.change(name, HostChange::Stop),
            HostAction::SetAside => self.change(name, HostChange::SetAside { old_data_name }),
            HostAction::Join => {
                let db_sizes = self.fleet.hosts.iter().map(|host| host.report.db_bytes);
                let db_bytes = db_sizes.filter(|bytes| *bytes > 0).min().unwrap_or(0);
                self.check_space(name, db_bytes)?;
                self.restart(name, AwaitedState::Joined)
            }
            HostAction::PutBack => {
                let StepPurpose::Restore(record) = purpose else {
                    bail!("no restore is unfinished")
                };
                self.change(name, HostChange::PutBack(record.clone()))
            }
            HostAction::StageEmpty => self.stage(name, None, 0).map(drop),
            HostAction::Activate => {
                let cluster_id = self.staged.as_ref().context("nothing was staged")?.cluster_id;
                self.change(name, HostChange::InstallStaged { cluster_id, old_data_name })?;
                self.fleet.replaceable_hosts.clear();
                self.restart(name, AwaitedState::Serving)
            }
            HostAction::Uninstall => self.change(name, HostChange::Uninstall { old_data_name }),
            HostAction::Configure => {
                self.write_unit(name)?;
                let bin_dir = self.fleet.binaries.host_dir.clone().into();
                self.change(name, HostChange::SelectBinaries { bin_dir })?;
                self.write_cluster_file(name)
            }
        }
    }

    /// Sets the data of a leaving host aside, or uninstalls it. A broken disk is a common reason to
    /// remove a host, so its failure must not block the others.
    fn dismiss(&mut self, name: &str, action: HostAction, old_data_name: String) -> Result<()> {
        let Ok(host) = self.fleet.host(name) else { return Ok(()) };
        let address = host.address.clone();
        let change = match action {
            HostAction::Uninstall => HostChange::Uninstall { old_data_name },
            _ => HostChange::SetAside { old_data_name },
        };

        match host.agent.change(HostChange::Stop).and_then(|()| host.agent.change(change)) {
            Ok(()) if action != HostAction::Uninstall => {}
            Ok(()) => {
                let report = std::mem::take(&mut host.report);
                self.fleet.hosts.retain(|host| host.address != address);
                self.fleet.uninstalled_hosts.insert(address, report);
            }
            Err(error) => {
                self.remarks.push(format!(
                    "Warning: {name} is not uninstalled, so make sure that it never starts with its \
                     old data: {error:#}"
                ));
                self.fleet.give_up_host(&address, &error);
            }
        }
        Ok(())
    }

    /// Returns whether `step` was to dismiss a leaving host, which has failed instead.
    pub(super) fn has_given_up(&self, step: &ClusterStep) -> bool {
        let is_absent = self.fleet.absent_hosts.keys().any(|address| address.as_str() == step.host);
        is_absent && is_dismissal(step.action)
    }

    fn wait_until_safe(
        &mut self,
        step: &ClusterStep,
        start: Instant,
        on_wait: impl Fn(&RolloutObstacle),
    ) -> Result<ClusterSurvey> {
        let timeout = self.fleet.timeout.saturating_sub(start.elapsed());
        let is_safe =
            |survey: &ClusterSurvey| check_step(survey, step).inspect_err(&on_wait).is_ok();
        let survey = poll_until(timeout, || self.fleet.survey(), is_safe)?;
        if let Err(obstacle) = check_step(&survey, step) {
            bail!("the cluster cannot spare this member, because {obstacle}");
        }
        Ok(survey)
    }

    fn change(&mut self, name: &str, change: HostChange) -> Result<()> {
        let host = self.fleet.host(name)?;
        host.agent.change(change).map_err(|error| name_host(&host.address, error))
    }

    fn write_cluster_file(&mut self, name: &str) -> Result<()> {
        let files = HostFiles::from([(CLUSTER_FILE.to_owned(), self.fleet.desired.text.clone())]);
        self.change(name, HostChange::WriteFiles(files))
    }

    fn install(&mut self, name: &str) -> Result<()> {
        // The cluster file comes first, because it shows whose the other files are.
        if !self.fleet.host(name)?.report.files.contains_key(CLUSTER_FILE) {
            self.write_cluster_file(name)?;
        }

        let Fleet { desired, binaries, .. } = self.fleet;
        let host = self.fleet.host(name)?;
        for binary in BINARY_NAMES {
            if host.report.missing_binaries.iter().any(|name| name == binary) {
                let path = Path::new(&binaries.host_dir).join(binary);
                let describe = |len| HostChange::UploadBinary { path, len };
                host.agent.upload(&binaries.local_dir.join(binary), describe)?;
            }
        }
        host.agent.change(HostChange::WriteFiles(desired.hosts[&host.address].certificates.clone()))
    }

    fn write_unit(&mut self, name: &str) -> Result<()> {
        // An abort also starts leaving hosts, which keep their files.
        let Some(desired) = self.fleet.desired.hosts.get(&name.parse()?) else { return Ok(()) };
        let settings = self.fleet.settings(desired);
        let unit = self.fleet.unit();
        let report = &self.fleet.host(name)?.report;
        if report.has_unit(&unit, &settings) {
            return Ok(());
        }
        self.change(name, HostChange::WriteUnit { unit, settings })
    }

    /// A host gets its settings only now, so that a bad one cannot affect the others' next start.
    fn restart(&mut self, name: &str, state: AwaitedState) -> Result<()> {
        self.write_unit(name)?;
        self.change(name, HostChange::Restart)?;
        self.fleet.replaceable_hosts.retain(|address| address.as_str() != name);
        self.await_member(name, state)
    }

    fn await_member(&mut self, name: &str, state: AwaitedState) -> Result<()> {
        let timeout = self.fleet.timeout;
        let mut first_pid = None;
        let observe = || self.observe_start(name, state, &mut first_pid);
        let progress =
            poll_until(timeout, observe, |progress| *progress != StartProgress::Pending)?;
        let problem = match progress {
            StartProgress::Complete => return Ok(()),
            StartProgress::Pending => {
                format!("the member is not ready after {timeout:?} (--timeout)")
            }
            StartProgress::Exited => "the member has exited".to_owned(),
            StartProgress::CannotRun => {
                format!("the member cannot run. To give up its data, pass --replace {name}")
            }
        };

        let journal = self.fleet.host(name)?.agent.call::<String>(&AgentRequest::ReadJournal);
        Err(anyhow!("{problem}. Its log ends with:\n{}", journal.unwrap_or_default()))
    }

    /// `first_pid` remembers the supervisor's process, so that a restart by systemd counts as an exit.
    fn observe_start(
        &mut self,
        name: &str,
        state: AwaitedState,
        first_pid: &mut Option<u32>,
    ) -> Result<StartProgress> {
        let is_serving = self.fleet.survey()?.is_serving(name);
        let report = &self.fleet.host(name)?.report;
        let process = report.supervisor.as_ref();
        let Some(process) =
            process.filter(|process| *first_pid.get_or_insert(process.pid) == process.pid)
        else {
            return Ok(StartProgress::Exited);
        };
        let is_responding = process.is_waiting
            || report.member.as_ref().is_some_and(|member| member.members.is_some());

        Ok(match state {
            _ if is_serving => StartProgress::Complete,
            AwaitedState::Responding if is_responding => StartProgress::Complete,
            AwaitedState::Serving if process.is_waiting => StartProgress::CannotRun,
            // A request lapses if the supervisor finds no quorum, so it is repeated.
            AwaitedState::Joined if process.is_waiting => {
                self.change(name, HostChange::RequestJoin)?;
                StartProgress::Pending
            }
            _ => StartProgress::Pending,
        })
    }

    /// Retries, because etcd refuses a removal for five seconds after any member has started.
    fn remove_member(&mut self, step: &ClusterStep, id: u64) -> Result<()> {
        let start = Instant::now();
        let timeout = self.fleet.timeout;
        let mut last_result: Option<Result<()>> = None;
        loop {
            let survey = self.wait_until_safe(step, start, |_| {})?;
            if survey.members().iter().all(|member| member.id != id) {
                return Ok(());
            }
            if let Some(last_result) = last_result.filter(|_| start.elapsed() > timeout) {
                let problem = format!("the member is still listed after {timeout:?} (--timeout)");
                last_result.context(problem.clone())?;
                bail!("{problem}. Check whether something makes it the leader again");
            }

            let find_member = |name| survey.host(name).and_then(|host| host.member.as_ref());
            let mut names = survey.hosts.iter().map(|host| host.name.as_str());
            let other = names.find(|name| *name != step.host && survey.is_serving(name));
            let other = other.context("no other member is serving")?;
            let result = match find_member(&step.host).zip(find_member(other)) {
                Some((member, successor)) if member.id == id && member.is_leader => {
                    let address = step.host.parse()?;
                    self.change(&step.host, HostChange::MoveLeader { address, id: successor.id })
                }
                _ => self.change(other, HostChange::RemoveMember { address: other.parse()?, id }),
            };
            last_result = Some(result);
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Stages and tries the first member of a cluster, which is empty without a `source`. Its revision
    /// will exceed `current_revision`. This stops nothing.
    pub(super) fn stage(
        &mut self,
        name: &str,
        mut source: Option<BackupSource>,
        current_revision: i64,
    ) -> Result<StageResult> {
        if let Some(BackupSource::File(path)) = &mut source {
            // The copy and the restored member must not fill the running member's disk.
            self.check_space(name, 2 * std::fs::metadata(&path)?.len())?;
            self.fleet.host(name)?.agent.upload(path, |len| HostChange::UploadBackup { len })?;
            *path = MemberDir::new(Path::new(DATA_DIR)).upload_path();
        }

        let Fleet { desired, binaries, timeout, .. } = self.fleet;
        let accepted = self.consent.accept.clone();
        let request =
            StageRequest { source, current_revision, root_password: None, accepted, timeout };
        let host = self.fleet.host(name)?;
        let variables = desired.hosts[&host.address].variables.clone();
        let change =
            HostChange::Stage { bin_dir: binaries.host_dir.clone().into(), variables, request };
        let result: StageResult = host.agent.call(&AgentRequest::Change(change))?;

        let member = &result.member;
        for address in desired.hosts.keys().filter(|address| address.as_str() != name) {
            self.check_space(address.as_str(), member.db_bytes)?;
        }
        self.remarks.extend(member.warnings.iter().map(|warning| format!("Warning: {warning}.")));
        self.staged = Some(member.clone());
        Ok(result)
    }

    fn check_space(&mut self, name: &str, data_bytes: u64) -> Result<()> {
        let free_bytes = self.fleet.host(name)?.report.free_bytes;
        check_space(format_args!("{DATA_DIR} on {name}"), free_bytes, data_bytes)
    }
}

fn is_dismissal(action: HostAction) -> bool {
    matches!(action, HostAction::SetAside | HostAction::Uninstall)
}

#[cfg(test)]
mod tests;
