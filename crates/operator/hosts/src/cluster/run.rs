//! The loop of the commands that change hosts: survey, plan, ask, execute, and survey again.
//!
//! A restore or recovery has its own control, which `restore.rs` connects to the steps here.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use mainstay_cli::args::parse_duration_flag;
use mainstay_cli::progress::start_spinner;
use mainstay_local_host::terminal::print_line;
use mainstay_local_host::wait::poll_until;
use mainstay_operator_plan::cluster::{
    ClusterRefusal, ClusterStep, ClusterSurvey, HostAction, plan_apply, plan_reset,
};
use mainstay_restore::{
    ConsentArgs, EarlierRecord, RestoreProgress, RestoreRecord, new_old_data_name,
};
use mainstay_types::shell_quote;

use super::binaries::{Binaries, BinariesArgs};
use super::desired::{APPLIED_FILE, DesiredCluster};
use super::fleet::Fleet;
use super::output::OutputDir;
use super::spec::{CLUSTER_FILE, ClusterSpec};
use super::steps::{StepExecutor, StepGroup, StepPurpose};
use super::{DirectoryArgs, review, verify};
use crate::host_address::HostAddress;

/// How long running members get to elect a leader before they count as having no quorum.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// The flags that say how to reach a cluster's hosts.
#[derive(Clone, Debug, clap::Args)]
pub struct HostsArgs {
    /// How long to wait for a host or the cluster at each step.
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_duration_flag)]
    timeout: Duration,
    #[command(flatten)]
    directory: DirectoryArgs,
    #[command(flatten)]
    binaries: BinariesArgs,
}

#[derive(Clone, Debug, clap::Args)]
pub struct RunArgs {
    /// Give this host a new member unless it has a working one. Its data is set aside. May be
    /// repeated.
    #[arg(long, value_name = "HOST")]
    replace: Vec<HostAddress>,
    #[command(flatten)]
    hosts: HostsArgs,
    #[command(flatten)]
    pub(super) consent: ConsentArgs,
}

impl RunArgs {
    /// Returns the flags of a command that replaces no host.
    pub(super) fn new(hosts: &HostsArgs, consent: &ConsentArgs) -> RunArgs {
        RunArgs { replace: Vec::new(), hosts: hosts.clone(), consent: consent.clone() }
    }

    /// Returns another `cluster` command for the same cluster, which the administrator can paste.
    pub(super) fn format_command(&self, name: &str, argument: &str) -> String {
        let mut command = self.hosts.directory.format_command(name);
        if let Some(dir) = &self.hosts.binaries.binaries {
            command += &format!(" --binaries {}", shell_quote(dir));
        }
        format!("{command} {argument}").trim_end().to_owned()
    }
}

/// What the administrator has requested, unless it is a restore or a recovery.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Goal {
    Apply,
    Reset,
}

/// The hosts that a command may touch.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum RunScope {
    ListedHosts,
    /// Also the hosts that the cluster knows, but that were deleted from its file.
    WithDroppedHosts,
}

/// The line of the plan at which an error has occurred.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct FailedStep(String);

pub(super) fn run(args: &RunArgs, goal: Goal) -> Result<()> {
    let scope =
        if goal == Goal::Reset { RunScope::ListedHosts } else { RunScope::WithDroppedHosts };
    ClusterRun::connect(args, scope, |mut run| run.pursue(goal))
}

/// The locked hosts of a command, and the cluster's directory.
pub(super) struct ClusterRun<'a> {
    pub(super) args: &'a RunArgs,
    pub(super) output: OutputDir,
    pub(super) executor: StepExecutor<'a>,
    /// The earlier versions of the cluster file that this directory knows.
    known_texts: Vec<String>,
    /// Whether the command's only question has been answered.
    is_confirmed: bool,
    /// The number of lines in the current plan, and how many of them have been executed.
    line_count: usize,
    executed_line_count: usize,
}

impl ClusterRun<'_> {
    /// Locks the hosts, and runs `work` with them.
    pub(super) fn connect(
        args: &RunArgs,
        scope: RunScope,
        work: impl FnOnce(ClusterRun<'_>) -> Result<()>,
    ) -> Result<()> {
        let mut output = OutputDir::new(&args.hosts.directory.dir)?;
        let known_texts = DesiredCluster::read_earlier_texts(&output)?;
        let desired = DesiredCluster::load(&mut output, args.hosts.directory.ca_key.as_deref())?;
        for host in &args.replace {
            let is_listed = desired.hosts.contains_key(host);
            ensure!(is_listed, "--replace: {CLUSTER_FILE} does not list {host}");
        }
        let binaries = Binaries::find(&args.hosts.binaries)?;

        let applied_text = output.read(APPLIED_FILE)?;
        let mut fleet = Fleet {
            desired: &desired,
            binaries: &binaries,
            timeout: args.hosts.timeout,
            hosts: Vec::new(),
            absent_hosts: [].into(),
            uninstalled_hosts: [].into(),
            replaceable_hosts: args.replace.iter().cloned().collect(),
            was_created: applied_text.is_some(),
        };
        fleet.connect_desired_hosts()?;
        if scope == RunScope::WithDroppedHosts {
            let applied_spec = applied_text.and_then(|text| ClusterSpec::parse(&text).ok());
            fleet.connect_dropped_hosts(applied_spec)?;
            review::print_notes(&fleet);
        }

        work(ClusterRun {
            args,
            output,
            executor: StepExecutor::new(fleet, &args.consent),
            known_texts,
            is_confirmed: false,
            line_count: 0,
            executed_line_count: 0,
        })
    }

    /// Does all of `cluster apply` or `cluster reset`.
    pub(super) fn pursue(&mut self, goal: Goal) -> Result<()> {
        self.check_no_restore_is_halfway(goal)?;
        let result = match goal {
            Goal::Apply => self.apply(),
            Goal::Reset => self.reset(),
        };
        result.map_err(|error| match error.downcast_ref::<FailedStep>() {
            Some(_) => anyhow!("{error:#}\nFix the cause, and run this command again to resume."),
            None => error,
        })
    }

    /// An interrupted restore looks like a lost majority, or like hosts that never had a cluster.
    fn check_no_restore_is_halfway(&mut self, goal: Goal) -> Result<()> {
        if let Some(earlier) = EarlierRecord::load_unfinished(self.output.root())? {
            let list_command = self.args.format_command("old-data list", "");
            let restore_command = self.args.format_command("restore", "NAME");
            return Err(anyhow::anyhow!(earlier.describe_steps(&list_command, &restore_command)));
        }
        let Some(record) = RestoreRecord::load(self.output.root())? else { return Ok(()) };
        let observed = self.executor.fleet.observe_restore(Some(&record))?;
        let (noun, command) =
            if record.is_recovery() { ("recovery", "recover") } else { ("restore", "restore") };
        ensure!(
            observed.progress != RestoreProgress::Switching || !observed.has_old_data,
            "a {noun} was interrupted. Run it again, or put the old cluster back with `{}`",
            self.args.format_command(command, "--abort")
        );
        ensure!(
            observed.progress > RestoreProgress::Switching
                || observed.has_old_data
                || goal == Goal::Reset,
            "a {noun} was interrupted. Run it again, or give it up with `{}`",
            self.args.format_command("reset", "")
        );
        Ok(())
    }

    fn apply(&mut self) -> Result<()> {
        let has_executed = self.converge(Goal::Apply, new_old_data_name)?;
        if self.args.consent.dry_run && has_executed {
            return Ok(());
        }
        if !has_executed {
            print_line("The hosts already match the cluster file.");
        }

        let staged_id = self.executor.staged().map(|staged| staged.cluster_id);
        verify::check_members(&mut self.executor.fleet, staged_id)?;
        if !self.args.consent.dry_run {
            self.record_applied_file()?;
            // A cluster serves on all hosts, so no restore is left to resume or abort.
            RestoreRecord::delete(self.output.root())?;
        }
        verify::check_archive(&mut self.executor.fleet)
    }

    /// Does whatever a restore has left to do, and checks that all hosts serve its cluster.
    pub(super) fn finish_applying(&mut self, cluster_id: u64) -> Result<()> {
        self.is_confirmed = true;
        self.converge(Goal::Apply, new_old_data_name)?;
        verify::check_members(&mut self.executor.fleet, Some(cluster_id))?;
        self.record_applied_file()
    }

    fn reset(&mut self) -> Result<()> {
        self.executor.fleet.survey()?;
        let old_data_name = self.executor.fleet.choose_name_for_reset();
        self.converge(Goal::Reset, || old_data_name.clone())?;
        if self.args.consent.dry_run {
            return Ok(());
        }

        self.output.remove(APPLIED_FILE)?;
        RestoreRecord::delete(self.output.root())?;
        let apply_command = self.args.format_command("apply", "");
        print_line(format_args!("\nThe cluster is down. `{apply_command}` creates an empty one."));
        if self.executor.fleet.has_old_data(&old_data_name) {
            print_line(format_args!(
                "Its data stays until you delete it. To bring it back, run:\n  {}",
                self.args.format_command("restore", &old_data_name)
            ));
        }
        Ok(())
    }

    /// Plans and executes until nothing is left to do. Returns whether there was anything. A dry run
    /// stops after showing the first plan. `name_old_data` names what each plan sets aside.
    fn converge(&mut self, goal: Goal, name_old_data: impl Fn() -> String) -> Result<bool> {
        let mut executed_plans = Vec::new();
        loop {
            let plan = self.plan(goal)?;
            if plan.is_empty() {
                return Ok(!executed_plans.is_empty());
            }
            ensure!(
                !executed_plans.contains(&plan),
                "this step had no lasting effect: {}. Check whether `systemctl cat \
                 etcd-supervised` shows an override there",
                self.executor.describe_plan(&plan)[0].description
            );

            self.print_plan(&plan);
            self.review(goal, &plan, executed_plans.is_empty())?;
            if self.args.consent.dry_run {
                return Ok(true);
            }
            self.confirm(goal, &plan)?;
            self.execute(goal, &plan, &name_old_data())?;
            executed_plans.push(plan);
        }
    }

    fn plan(&mut self, goal: Goal) -> Result<Vec<ClusterStep>> {
        let plan = match goal {
            Goal::Reset => Ok(plan_reset(&self.executor.fleet.survey()?)),
            Goal::Apply => plan_apply(&self.survey_after_election()?),
        };
        plan.map_err(|refusal| self.explain_refusal(&refusal))
    }

    pub(super) fn explain_refusal(&self, refusal: &ClusterRefusal) -> anyhow::Error {
        if *refusal != ClusterRefusal::NoData || !self.executor.fleet.has_any_old_data() {
            return anyhow!("{refusal}");
        }
        anyhow!(
            "{refusal}. The hosts also have data that was set aside, and that may be newer than your \
             backup; see `{}`",
            self.args.format_command("old-data list", "")
        )
    }

    pub(super) fn survey_after_election(&mut self) -> Result<ClusterSurvey> {
        let _spinner = start_spinner("Checking the members");
        let is_settled = |survey: &ClusterSurvey| {
            let may_elect =
                survey.hosts.iter().any(|host| host.is_running && host.member.is_some());
            survey.witness().is_some() || !may_elect
        };
        poll_until(ELECTION_TIMEOUT, || self.executor.fleet.survey(), is_settled)
    }

    pub(super) fn print_plan(&self, plan: &[ClusterStep]) {
        review::print_plan(&self.executor.fleet, plan, &self.executor.describe_plan(plan));
    }

    /// Checks that applying the cluster file reverts nobody's changes, and abandons no cluster.
    pub(super) fn check_cluster_file(&self) -> Result<()> {
        let accepted = &self.args.consent.accept;
        review::check_nothing_reverted(&self.executor.fleet, &self.known_texts, accepted)?;
        review::check_members_stay(&self.executor.fleet, accepted)
    }

    /// Prints the facts that decide a plan, and fails if it has a risk that was not accepted.
    fn review(&mut self, goal: Goal, plan: &[ClusterStep], is_first_plan: bool) -> Result<()> {
        if goal == Goal::Reset {
            return review::review_reset(&mut self.executor.fleet, &self.args.consent.accept);
        }
        if is_first_plan {
            self.check_cluster_file()?;
        }

        if includes(plan, HostAction::Join) {
            self.executor.fleet.check_network()?;
        }
        if includes(plan, HostAction::Activate) {
            self.executor.check_absent_hosts_are_down()?;
        }
        Ok(())
    }

    /// Asks the command's only question.
    fn confirm(&mut self, goal: Goal, plan: &[ClusterStep]) -> Result<()> {
        if self.is_confirmed || self.args.consent.yes {
            return Ok(());
        }

        // Without a quorum, a plan can only start members. The next survey shows the rest.
        let is_startup = self.executor.fleet.compare().witness().is_none()
            && !includes(plan, HostAction::Activate);
        let question = match goal {
            Goal::Reset => "Take this cluster down on all of these hosts?",
            Goal::Apply if is_startup => {
                "Start these members, and then apply the rest of the file?"
            }
            Goal::Apply => "Continue?",
        };
        self.args.consent.confirm(question)?;
        self.is_confirmed = true;
        if self.plan(goal)? != plan {
            bail!("the hosts have changed while the question was open. Run this command again");
        }
        Ok(())
    }

    fn execute(&mut self, goal: Goal, plan: &[ClusterStep], old_data_name: &str) -> Result<()> {
        // New certificates are saved before any host gets them.
        self.output.write()?;
        let is_creating = includes(plan, HostAction::StageEmpty);
        if is_creating {
            self.executor.prepare_disks().context("nothing was changed")?;
        }

        self.begin_plan(plan);
        self.execute_steps(plan, StepPurpose::Converge { old_data_name })?;

        if goal != Goal::Reset && self.executor.fleet.has_old_data(old_data_name) {
            print_line(format_args!(
                "The former data stays until you delete it; see `{}`.",
                self.args.format_command("old-data list", "")
            ));
        }
        if is_creating {
            let dir = self.args.hosts.directory.format_dir();
            print_line(format_args!(
                "For etcdctl, run `. {dir}/etcdctl.env`. For other clients, see {dir}/clients.txt."
            ));
        }
        Ok(())
    }

    /// Starts numbering the steps of `plan`.
    pub(super) fn begin_plan(&mut self, plan: &[ClusterStep]) {
        self.line_count = self.executor.describe_plan(plan).len();
        self.executed_line_count = 0;
    }

    /// Executes the next steps of the current plan.
    pub(super) fn execute_steps(
        &mut self,
        steps: &[ClusterStep],
        purpose: StepPurpose<'_>,
    ) -> Result<()> {
        for group in self.executor.describe_plan(steps) {
            self.executed_line_count += 1;
            let number = format!("[{}/{}] ", self.executed_line_count, self.line_count);
            self.execute_group(&group, purpose, &number)?;
            if group.steps[0].action == HostAction::Activate {
                self.record_applied_file()?;
            }
        }
        Ok(())
    }

    /// Installs the binaries and certificates on a host, ahead of the plan.
    pub(super) fn install(&mut self, host: &str) -> Result<()> {
        // New certificates are saved before any host gets them.
        self.output.write()?;
        let step = ClusterStep { host: host.to_owned(), action: HostAction::Install };
        let purpose = StepPurpose::Converge { old_data_name: &new_old_data_name() };
        for group in self.executor.describe_plan(&[step]) {
            self.execute_group(&group, purpose, "")?;
        }
        Ok(())
    }

    fn execute_group(
        &mut self,
        group: &StepGroup,
        purpose: StepPurpose<'_>,
        number: &str,
    ) -> Result<()> {
        let label = format!("{number}{}", group.description);
        let spinner = start_spinner(label.clone());
        let show_obstacle =
            |obstacle: &_| spinner.set_message(format!("{label} (waiting: {obstacle})"));
        for step in &group.steps {
            self.executor
                .execute(step, purpose, show_obstacle)
                .context(FailedStep(label.clone()))?;
        }
        drop(spinner);

        if group.steps.iter().any(|step| self.executor.has_given_up(step)) {
            print_line(format_args!("{label}: failed"));
        } else {
            print_line(label);
        }
        self.executor.print_remarks();
        Ok(())
    }

    fn record_applied_file(&mut self) -> Result<()> {
        self.executor.fleet.was_created = true;
        self.output.add(APPLIED_FILE, self.executor.fleet.desired.text.clone());
        self.output.write().context("the hosts were changed")
    }
}

fn includes(plan: &[ClusterStep], action: HostAction) -> bool {
    plan.iter().any(|step| step.action == action)
}
