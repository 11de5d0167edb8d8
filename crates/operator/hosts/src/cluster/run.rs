//! The loop of the commands that change hosts: survey, plan, ask, execute, and survey again.

use std::io::{self, IsTerminal as _};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use mainstay_cli::args::parse_duration_flag;
use mainstay_cli::progress::start_spinner;
use mainstay_operator_plan::cluster::{
    ClusterRefusal, ClusterStep, ClusterSurvey, DataSource, HostAction, plan_apply, plan_recover,
    plan_reset, plan_restore, plan_undo,
};
use mainstay_restore::process::POLL_INTERVAL;
use mainstay_restore::terminal::{ask, print_line};
use mainstay_restore::{
    Backup, ConsentArgs, RestoreRecord, SetAsideMember, describe_needless_undo,
};

use super::binaries::{Binaries, BinariesArgs};
use super::desired::{APPLIED_FILE, DesiredCluster};
use super::fleet::Fleet;
use super::output::OutputDir;
use super::settings::DATA_DIR;
use super::spec::{CLUSTER_FILE, ClusterSpec};
use super::steps::{BackupSource, StepExecutor};
use super::{DirectoryArgs, instructions, review, verify};
use crate::host_address::HostAddress;

/// How long running members get to elect a leader before they count as having no quorum.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, clap::Args)]
pub struct RunArgs {
    /// Check the hosts and show the plan, but change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Give this host a new member unless it has a working one. Its data is set aside. May be
    /// repeated.
    #[arg(long, value_name = "HOST")]
    replace: Vec<HostAddress>,
    /// How long to wait for a host or the cluster at each step.
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_duration_flag)]
    timeout: Duration,
    #[command(flatten)]
    directory: DirectoryArgs,
    #[command(flatten)]
    binaries: BinariesArgs,
    #[command(flatten)]
    pub(super) consent: ConsentArgs,
}

/// What the administrator has requested.
#[derive(Clone, Copy)]
pub(super) enum Goal<'a> {
    Apply,
    Restore(&'a BackupSource),
    /// Return to the old data of this cluster, or else to that from before the last restore.
    Undo(Option<u64>),
    Recover,
    Reset,
}

pub(super) fn run(args: &RunArgs, goal: Goal<'_>) -> Result<()> {
    let mut output = OutputDir::new(&args.directory.dir)?;
    let known_texts = DesiredCluster::read_earlier_texts(&output)?;
    let desired = DesiredCluster::load(&mut output, args.directory.ca_key.as_deref())?;
    for host in &args.replace {
        ensure!(desired.hosts.contains_key(host), "--replace: {CLUSTER_FILE} does not list {host}");
    }
    let binaries = Binaries::find(&args.binaries)?;

    let applied_text = output.read(APPLIED_FILE)?;
    let mut fleet = Fleet {
        desired: &desired,
        binaries: &binaries,
        timeout: args.timeout,
        hosts: Vec::new(),
        absent_hosts: [].into(),
        replaceable_hosts: args.replace.iter().cloned().collect(),
        was_created: applied_text.is_some(),
    };
    fleet.connect_desired_hosts()?;
    // A reset must not touch any host that the file does not list.
    if !matches!(goal, Goal::Reset) {
        fleet
            .connect_dropped_hosts(applied_text.and_then(|text| ClusterSpec::parse(&text).ok()))?;
        review::print_notes(&fleet);
    }

    let record = RestoreRecord::load(output.root())?;
    let executor = StepExecutor::new(fleet, &args.consent.accept);
    ClusterRun { args, goal, known_texts, record, output, executor }.converge()
}

struct ClusterRun<'a> {
    args: &'a RunArgs,
    /// What remains to be done. Once the data is in place, that is [`Goal::Apply`].
    goal: Goal<'a>,
    /// The earlier versions of the cluster file that this directory knows.
    known_texts: Vec<String>,
    record: Option<RestoreRecord>,
    output: OutputDir,
    executor: StepExecutor<'a>,
}

impl ClusterRun<'_> {
    fn converge(&mut self) -> Result<()> {
        let is_resumed = self.resume_restore();
        let requested_goal = self.goal;
        let mut executed_plans = Vec::new();
        let mut plan = self.plan()?;
        if let (Goal::Undo(requested_id), Goal::Apply) = (requested_goal, self.goal) {
            let set_aside = self.executor.fleet.list_set_aside();
            print_line(describe_needless_undo(self.choose_undo_target(requested_id)?, &set_aside));
        }
        // The administrator may have forgotten the earlier run, and expect the data to be replaced.
        let was_already_restored =
            is_resumed && plan.iter().all(|step| step.action == HostAction::Configure);
        while !plan.is_empty() {
            let groups = self.executor.describe_plan(&plan);
            ensure!(
                !executed_plans.contains(&plan),
                "this step had no lasting effect: {}. Check whether `systemctl cat \
                 etcd-supervised` shows an override there",
                groups[0].description
            );
            review::print_plan(&self.executor.fleet, &plan, &groups);
            self.review(&plan, executed_plans.is_empty())?;
            if self.args.dry_run {
                return Ok(());
            }

            self.confirm("Continue?")?;
            // The hosts may have changed while the question was open.
            if self.args.consent.yes || self.plan()? == plan {
                self.execute_or_withdraw(&plan)?;
                executed_plans.push(plan);
            }
            plan = self.plan()?;
        }

        if matches!(self.goal, Goal::Reset) {
            return self.finish_reset();
        }
        if executed_plans.is_empty() {
            print_line("The hosts already match the cluster file.");
        }
        let staged_id = self.executor.staged.as_ref().map(|staged| staged.cluster_id);
        verify::check_members(&mut self.executor.fleet, staged_id)?;
        if !self.args.dry_run {
            self.record_applied_file()?;
            self.finish_record()?;
        }
        verify::check_archive(&mut self.executor.fleet)?;
        ensure!(
            !was_already_restored,
            "an earlier run had already restored this backup, and the cluster still has all writes \
             since then. Only to discard them, run this command again"
        );
        Ok(())
    }

    /// Skips the restore if an interrupted run has already installed this backup, because clients may
    /// have written to that cluster since. Returns whether so.
    fn resume_restore(&mut self) -> bool {
        let (Goal::Restore(source), Some(record)) = (self.goal, &self.record) else { return false };
        let is_installed = record.backup_id == source.id && self.has_restored_member();
        if is_installed {
            print_line("Finishing an interrupted restore of this backup.");
            self.goal = Goal::Apply;
            self.executor.fleet.replaceable_hosts.clear();
        }
        is_installed
    }

    fn plan(&mut self) -> Result<Vec<ClusterStep>> {
        let survey = self.survey_after_election()?;
        let plan = match self.goal {
            Goal::Restore(_) => Ok(plan_restore(&survey)),
            Goal::Reset => Ok(plan_reset(&survey)),
            Goal::Undo(requested_id) => {
                let steps = plan_undo(&survey, self.choose_undo_target(requested_id)?)?;
                if !steps.is_empty() {
                    return Ok(steps);
                }
                self.goal = Goal::Apply;
                self.finish_record()?;
                plan_apply(&survey)
            }
            Goal::Apply => plan_apply(&survey),
            Goal::Recover => plan_recover(&self.executor.fleet.survey(true)?),
        };

        // An interrupted restore looks like a lost majority, but has only set that data aside.
        if matches!(self.goal, Goal::Apply | Goal::Recover)
            && survey.witness().is_none()
            && self.is_between_clusters()
        {
            bail!(
                "a restore or its undo was interrupted. Run that command again, or return to the old \
                 data with `mainstay-operator cluster restore --undo`"
            );
        }
        plan.map_err(|refusal| self.explain_refusal(&refusal))
    }

    /// Returns whether a restore or an undo has started, but has not put its cluster in place.
    fn is_between_clusters(&self) -> bool {
        self.record.as_ref().is_some_and(|record| !record.is_finished)
            && !self.has_restored_member()
    }

    /// Returns whether an unfinished restore has put its first member in place.
    fn has_restored_member(&self) -> bool {
        let cluster_ids = self.executor.fleet.current_cluster_ids();
        self.record.as_ref().is_some_and(|record| {
            let is_restoring = !record.is_finished && !record.backup_id.is_empty();
            is_restoring && record.new_cluster_id.is_some_and(|id| cluster_ids.contains(&id))
        })
    }

    fn explain_refusal(&self, refusal: &ClusterRefusal) -> anyhow::Error {
        let set_aside = self.executor.fleet.list_set_aside();
        if *refusal != ClusterRefusal::NoData || set_aside.is_empty() {
            return anyhow!("{refusal}");
        }
        anyhow!(
            "{refusal}. The hosts also have data that was set aside, and that may be newer than your \
             backup. With that command,{}",
            SetAsideMember::describe_all(&set_aside)
        )
    }

    fn choose_undo_target(&self, requested_id: Option<u64>) -> Result<u64> {
        let fleet = &self.executor.fleet;
        RestoreRecord::choose_undo_target(
            self.record.as_ref(),
            requested_id,
            &fleet.current_cluster_ids(),
            &fleet.list_set_aside(),
            &self.args.consent.accept,
        )
    }

    fn survey_after_election(&mut self) -> Result<ClusterSurvey> {
        let _spinner = start_spinner("Checking the members");
        let start = Instant::now();
        // The other goals replace the data, whether or not it has a quorum.
        let needs_quorum = matches!(self.goal, Goal::Apply | Goal::Recover | Goal::Undo(_));
        loop {
            let survey = self.executor.fleet.survey(false)?;
            let may_elect = needs_quorum
                && survey.hosts.iter().any(|host| host.is_running && host.member.is_some());
            if survey.witness().is_some() || !may_elect || start.elapsed() > ELECTION_TIMEOUT {
                return Ok(survey);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Prints the facts that decide a plan, and fails if it has a risk that was not accepted.
    fn review(&mut self, plan: &[ClusterStep], is_first_plan: bool) -> Result<()> {
        let accepted = &self.args.consent.accept;
        if is_first_plan && !matches!(self.goal, Goal::Reset) {
            review::check_nothing_reverted(&self.executor.fleet, &self.known_texts, accepted)?;
            review::check_members_stay(&self.executor.fleet, accepted)?;
        }

        match self.goal {
            Goal::Restore(BackupSource { file: Some(backup), .. }) => self.review_backup(backup)?,
            Goal::Undo(requested_id) => {
                let cluster_id = self.choose_undo_target(requested_id)?;
                review::review_undo(&mut self.executor.fleet, cluster_id, accepted)?;
            }
            Goal::Reset => review::review_reset(&mut self.executor.fleet, accepted)?,
            Goal::Restore(_) | Goal::Apply | Goal::Recover => {}
        }
        if let Some(step) = find_step(plan, HostAction::Stage(DataSource::Survivor)) {
            self.executor.review_survivor(&step.host)?;
        }

        if includes(plan, HostAction::Join) {
            self.executor.fleet.check_network()?;
        }
        if replaces_cluster(plan) {
            self.executor.check_absent_hosts_are_down()?;
        }
        Ok(())
    }

    fn review_backup(&mut self, backup: &Backup) -> Result<()> {
        let current_facts = self.executor.fleet.read_current_facts()?;
        print_line(backup.compare(current_facts.as_ref()));
        backup.check_cluster(current_facts.as_ref(), &self.args.consent.accept)
    }

    fn confirm(&self, question: &str) -> Result<()> {
        if self.args.consent.yes {
            return Ok(());
        }
        ensure!(
            io::stdin().is_terminal(),
            "there is no terminal to ask for confirmation; pass --yes"
        );
        ask(question)
    }

    /// Executes a plan. A restore that fails before it may stop a member leaves the record as it was,
    /// so that the previous restore can still be undone.
    fn execute_or_withdraw(&mut self, plan: &[ClusterStep]) -> Result<()> {
        let previous_record = self.record.clone();
        let result = self.execute(plan);
        let is_refused = matches!(self.goal, Goal::Restore(_))
            && self.record.as_ref().is_some_and(|record| record.is_finished);
        if is_refused && let Some(record) = previous_record {
            self.save_record(record)?;
        }
        result
    }

    fn execute(&mut self, plan: &[ClusterStep]) -> Result<()> {
        // New certificates are saved before any host gets them.
        self.output.write()?;
        let had_data = !self.executor.fleet.current_cluster_ids().is_empty();
        match self.goal {
            Goal::Restore(source) => {
                self.executor.backup = Some(source);
                if !self.is_retry(source)? {
                    self.record_current_cluster()?;
                }
            }
            Goal::Undo(requested_id) => self.record_undo(self.choose_undo_target(requested_id)?)?,
            // A resumed reset keeps the first record.
            Goal::Reset if had_data => self.record_current_cluster()?,
            Goal::Reset | Goal::Apply | Goal::Recover => {}
        }
        if replaces_cluster(plan) {
            self.executor.prepare_disks()?;
        }

        let groups = self.executor.describe_plan(plan);
        for (index, group) in groups.iter().enumerate() {
            let label = format!("[{}/{}] {}", index + 1, groups.len(), group.description);
            self.execute_steps(&group.steps, replaces_cluster(plan), &label)?;
            match group.steps[0].action {
                HostAction::Stage(DataSource::Backup) => self.confirm_staged_backup()?,
                HostAction::Activate => {
                    self.goal = Goal::Apply;
                    self.record_applied_file()?;
                }
                _ => {}
            }
        }

        let displacing_actions =
            [HostAction::SetAside, HostAction::Uninstall, HostAction::Activate];
        let has_displaced_data = plan.iter().any(|step| {
            displacing_actions.contains(&step.action) && !self.executor.has_given_up(step)
        });
        if had_data && has_displaced_data {
            print_line(format_args!(
                "The former data stays in {DATA_DIR}/replaced-* until you delete it."
            ));
        }
        if includes(plan, HostAction::Stage(DataSource::Survivor))
            || matches!(self.goal, Goal::Undo(_))
        {
            print_line("Restart clients that cache data, because they may have seen lost writes.");
        }
        if includes(plan, HostAction::Stage(DataSource::Empty)) {
            let dir = instructions::quote_path(&self.args.directory.dir)?;
            print_line(format_args!(
                "For etcdctl, run `. {dir}/etcdctl.env`. For other clients, see {dir}/clients.txt."
            ));
        }
        Ok(())
    }

    fn execute_steps(
        &mut self,
        steps: &[ClusterStep],
        is_replacing: bool,
        label: &str,
    ) -> Result<()> {
        let spinner = start_spinner(label.to_owned());
        let show_obstacle =
            |obstacle: &_| spinner.set_message(format!("{label} (waiting: {obstacle})"));
        for step in steps {
            let result = self.executor.execute(step, is_replacing, show_obstacle);
            result
                .map_err(|error| anyhow!("{label}: {error:#}\n{}", self.advise_after_failure()))?;
        }
        drop(spinner);

        if steps.iter().any(|step| self.executor.has_given_up(step)) {
            print_line(format_args!("{label}: failed"));
        } else {
            print_line(label);
        }
        for remark in self.executor.remarks.drain(..) {
            print_line(remark);
        }
        Ok(())
    }

    fn advise_after_failure(&self) -> &'static str {
        let can_undo = self.record.as_ref().is_some_and(|record| {
            !record.is_finished && record.old_cluster_id.is_some() && !record.backup_id.is_empty()
        });
        if can_undo {
            "Fix the cause, and run this command again to resume. To return to the old data instead, \
             run `mainstay-operator cluster restore --undo`."
        } else {
            "Fix the cause, and run this command again to resume."
        }
    }

    /// Shows the facts of an archive, which are only known now, and records the restore.
    fn confirm_staged_backup(&mut self) -> Result<()> {
        let Goal::Restore(source) = self.goal else { bail!("no backup was requested") };
        if let Some(backup) = self.executor.exported_backup.take() {
            self.review_backup(&backup)?;
            self.confirm("Replace the cluster's data with this backup?")?;
        }

        let mut record = self.record.take().context("the restore was not recorded")?;
        let staged = self.executor.staged.as_ref().context("the backup was not staged")?;
        record.begin_attempt(&source.id, staged);
        self.save_record(record)
    }

    fn record_undo(&mut self, cluster_id: u64) -> Result<()> {
        let mut record = self.record.take().unwrap_or_else(|| RestoreRecord::new(None));
        record.begin_undo(cluster_id);
        self.save_record(record)
    }

    fn is_retry(&mut self, source: &BackupSource) -> Result<bool> {
        let Some(record) = self.record.as_ref().filter(|record| !record.is_finished) else {
            return Ok(false);
        };
        let is_serving = self.executor.fleet.compare().witness().is_some();
        let facts = self.executor.fleet.read_current_facts()?;
        Ok(record.is_retried_by(&source.id, is_serving, facts.as_ref()))
    }

    /// Makes the current cluster the one that `restore --undo` returns to. Otherwise an undo after an
    /// early interruption would revert the previous restore.
    fn record_current_cluster(&mut self) -> Result<()> {
        let record = RestoreRecord::new(self.executor.fleet.compare().cluster_id());
        self.save_record(RestoreRecord { is_finished: true, ..record })
    }

    fn finish_reset(&mut self) -> Result<()> {
        if !self.args.dry_run {
            self.output.remove(APPLIED_FILE)?;
            self.finish_record()?;
        }
        print_line(
            "The cluster is down. `cluster apply` now creates an empty one, and `cluster restore \
             --undo` brings this one back.",
        );
        Ok(())
    }

    fn finish_record(&mut self) -> Result<()> {
        match self.record.clone().filter(|record| !record.is_finished) {
            Some(record) => self.save_record(RestoreRecord { is_finished: true, ..record }),
            None => Ok(()),
        }
    }

    fn save_record(&mut self, record: RestoreRecord) -> Result<()> {
        let record = self.record.insert(record);
        if self.args.dry_run { Ok(()) } else { record.save(self.output.root()) }
    }

    fn record_applied_file(&mut self) -> Result<()> {
        self.executor.fleet.was_created = true;
        self.output.add(APPLIED_FILE, self.executor.fleet.desired.text.clone());
        self.output.write().context("the hosts were changed")
    }
}

fn find_step(plan: &[ClusterStep], action: HostAction) -> Option<&ClusterStep> {
    plan.iter().find(|step| step.action == action)
}

fn includes(plan: &[ClusterStep], action: HostAction) -> bool {
    find_step(plan, action).is_some()
}

/// Returns whether a plan ends the current cluster, and puts another one in place.
fn replaces_cluster(plan: &[ClusterStep]) -> bool {
    plan.iter().any(|step| matches!(step.action, HostAction::Activate | HostAction::PutBack(_)))
}
