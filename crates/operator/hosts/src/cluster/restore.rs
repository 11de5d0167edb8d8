//! `cluster restore`, and the [`RestoreTarget`] that is a cluster on several hosts, which
//! `cluster recover` also uses.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use mainstay_cli::progress::start_spinner;
use mainstay_local_host::terminal::print_line;
use mainstay_operator_plan::cluster::{ClusterStep, ReplacementPlan, plan_abort, plan_replacement};
use mainstay_restore::{
    ArchivePoint, Backup, BackupSource, DataFacts, RestoreIntent, RestoreObservation,
    RestoreProgress, RestoreRecord, RestoreTarget, StagedMember, WayBack, format_facts,
    is_old_data_name, run_restore,
};

use super::protocol::{AgentRequest, BackupPreview, HostChange, PreviewRequest};
use super::run::{ClusterRun, RunArgs, RunScope};
use super::settings::DATA_DIR;
use super::spec::CLUSTER_FILE;
use super::steps::StepPurpose;
use super::{old_data, recover, review, verify};

#[derive(Clone, Debug, clap::Args)]
pub struct RestoreArgs {
    /// Snapshot file on this machine, the URL of an archive that the first host can read, or a name
    /// from `cluster old-data list`.
    #[arg(value_name = "FILE|URL|NAME", required_unless_present = "abort")]
    source: Option<String>,
    #[command(flatten)]
    point: ArchivePoint,
    /// Abandon an unfinished restore, and put the old cluster back as it was.
    #[arg(long, conflicts_with_all = ["source", "to_time", "to_revision", "timeline"])]
    abort: bool,
    #[command(flatten)]
    run: RunArgs,
}

pub(super) fn run(args: &RestoreArgs) -> Result<()> {
    let source = args.source.as_deref().map(|text| parse_source(text, &args.point)).transpose()?;
    let export_dir = tempfile::Builder::new()
        .permissions(Permissions::from_mode(0o700))
        .tempdir()
        .context("cannot create a temporary directory")?;
    // A bad file is reported before any host is contacted.
    let file = match &source {
        Some(BackupSource::File(path)) => {
            let _spinner = start_spinner("Checking the backup");
            let export_path = export_dir.path().join("export.db");
            Some(Backup::open_file(path, &export_path, &args.run.consent.accept)?)
        }
        _ => None,
    };

    ClusterRun::connect(&args.run, RunScope::WithDroppedHosts, |run| {
        ClusterTarget { file, ..ClusterTarget::new(run, source.as_ref()) }.restore()
    })
}

/// Restores `survivor`, which is on `host`.
pub(super) fn restore_survivor(
    run: ClusterRun<'_>,
    host: &str,
    survivor: &BackupSource,
) -> Result<()> {
    let first_host = Some(host.to_owned());
    ClusterTarget { first_host, ..ClusterTarget::new(run, Some(survivor)) }.restore()
}

/// Abandons the unfinished restore or recovery.
pub(super) fn abort(run: ClusterRun<'_>) -> Result<()> {
    ClusterTarget::new(run, None).restore()
}

fn parse_source(text: &str, point: &ArchivePoint) -> Result<BackupSource> {
    if text.contains("://") {
        return Ok(BackupSource::Archive { url: text.to_owned(), point: point.clone() });
    }

    ensure!(
        *point == ArchivePoint::default(),
        "--to-time, --to-revision and --timeline need the URL of an archive"
    );
    // The administrator may have copied the path from a host.
    let name = text.strip_prefix(DATA_DIR).unwrap_or(text).trim_matches('/');
    if is_old_data_name(name) && !Path::new(text).is_file() {
        return Ok(BackupSource::OldData { data_dir: DATA_DIR.into(), name: name.to_owned() });
    }
    Ok(BackupSource::File(text.into()))
}

struct ClusterTarget<'a> {
    run: ClusterRun<'a>,
    source: Option<&'a BackupSource>,
    /// The source, if it is a snapshot on this machine.
    file: Option<Backup>,
    /// The host that stages the backup, and starts the restored cluster.
    first_host: Option<String>,
    /// The steps after the question.
    plan: ReplacementPlan,
    /// The record that this command has found or written.
    record: Option<RestoreRecord>,
}

impl RestoreTarget for ClusterTarget<'_> {
    const NO_CHANGE_NOTE: &'static str = "no member was stopped, and no data was changed";

    fn record_dir(&self) -> &Path {
        self.run.output.root()
    }

    fn format_command(&self, argument: &str) -> String {
        let is_recovery = matches!(self.source, Some(BackupSource::Survivor { .. }));
        let name = if is_recovery && argument == "--abort" { "recover" } else { "restore" };
        self.run.args.format_command(name, argument)
    }

    fn format_list_command(&self) -> String {
        self.run.args.format_command("old-data list", "")
    }

    fn observe(&mut self, record: Option<&RestoreRecord>) -> Result<RestoreObservation> {
        let mut observed = self.run.executor.fleet.observe_restore(record)?;
        self.record = record.cloned();
        // The hosts may have changed while the question was open.
        self.update_plan();

        if let Some(record) = record.filter(|_| observed.progress == RestoreProgress::Served) {
            let fleet = &mut self.run.executor.fleet;
            let survey = fleet.compare();
            observed.is_in_use = survey.hosts.iter().all(|host| survey.is_serving(&host.name))
                && fleet.read_current_facts()?.is_none_or(|facts| facts.revision > record.revision);
        }
        Ok(observed)
    }

    fn review(&mut self, intent: RestoreIntent, record: Option<&RestoreRecord>) -> Result<()> {
        let fleet = &mut self.run.executor.fleet;
        match intent {
            RestoreIntent::Restore => {
                let current_facts = fleet.read_current_facts()?;
                self.review_backup(current_facts.as_ref())
            }
            RestoreIntent::Retry => {
                let old_facts = fleet.read_old_facts(record)?;
                self.review_backup(old_facts.as_ref())
            }
            RestoreIntent::Resume => {
                fleet.replaceable_hosts.clear();
                print_line(format_facts(&[("Current", fleet.read_current_facts()?.as_ref())]));
                self.run.check_cluster_file()
            }
            RestoreIntent::Abort => {
                let old_facts = fleet.read_old_facts(record)?;
                self.update_plan();
                self.run.print_plan(&self.plan.list_steps());
                print_line(format_facts(&[("Old data", old_facts.as_ref())]));
                for address in self.run.executor.fleet.absent_hosts.keys() {
                    print_line(format_args!(
                        "Warning: {address} was not checked. If it has served the restored data, \
                         restart all clients that watch keys."
                    ));
                }
                self.run.executor.check_absent_hosts_are_down()
            }
        }
    }

    fn put_back(&mut self, _record: &RestoreRecord) -> Result<()> {
        self.execute(|plan| &plan.put_back)
    }

    fn staged_member(&self) -> Result<&StagedMember> {
        self.run.executor.staged().context("nothing was staged")
    }

    fn prepare_record(&mut self, record: &RestoreRecord) -> Result<()> {
        self.check_survivor_is_latest()?;
        self.record = Some(record.clone());
        // New certificates are saved before any host gets them.
        self.run.output.write()
    }

    fn stop(&mut self) -> Result<()> {
        self.execute(|plan| &plan.stop)?;
        self.check_survivor_is_latest()
    }

    fn switch(&mut self, _record: &RestoreRecord) -> Result<()> {
        self.execute(|plan| &plan.switch)
    }

    fn start(&mut self, intent: RestoreIntent, record: &RestoreRecord) -> Result<()> {
        self.run.output.write()?;
        self.execute(|plan| &plan.start)?;
        if intent == RestoreIntent::Abort {
            return Ok(());
        }
        self.run.finish_applying(record.cluster_id)?;
        verify::check_archive(&mut self.run.executor.fleet)
    }

    fn report(&mut self, intent: RestoreIntent) -> Result<()> {
        if intent != RestoreIntent::Abort {
            return Ok(());
        }

        let survey = self.run.survey_after_election()?;
        if survey.witness().is_none()
            && self.record.as_ref().is_some_and(RestoreRecord::is_recovery)
        {
            print_line("\nThe survivors are back as they were, and still have no quorum.");
            return Ok(());
        }
        ensure!(
            survey.witness().is_some(),
            "the old data is back, but its cluster has no quorum. `{}` says what it needs",
            self.run.args.format_command("apply", "")
        );
        let facts = self.run.executor.fleet.read_current_facts()?;
        let summary = facts.map_or("its data".to_owned(), |facts| facts.summarize());
        print_line(format_args!("\nThe old cluster is back, and serves {summary}"));
        Ok(())
    }

    fn find_way_back(&self, record: &RestoreRecord) -> Option<WayBack> {
        let fleet = &self.run.executor.fleet;
        let holders = fleet.find_old_data(&record.old_data_name);
        if holders.is_empty() {
            return None;
        }

        let dropped = holders.iter().filter(|address| !fleet.desired.hosts.contains_key(address));
        let dropped = Vec::from_iter(dropped.map(|address| address.as_str()));
        // A restore reads only listed hosts, and only a majority has every acknowledged write.
        let is_majority_listed = 2 * dropped.len() < holders.len();
        let preparation = (!is_majority_listed)
            .then(|| format!("add {} to {CLUSTER_FILE} again", dropped.join(", ")));
        let has_other_members = dropped.len() == holders.len();
        Some(WayBack { source: record.old_data_name.clone(), preparation, has_other_members })
    }
}

impl<'a> ClusterTarget<'a> {
    fn new(run: ClusterRun<'a>, source: Option<&'a BackupSource>) -> ClusterTarget<'a> {
        let plan = ReplacementPlan::default();
        ClusterTarget { run, source, file: None, first_host: None, plan, record: None }
    }

    fn restore(mut self) -> Result<()> {
        let source = self.source;
        let consent = &self.run.args.consent;
        let result = run_restore(&mut self, source, consent);
        self.clear_staging();
        result
    }

    /// A survivor is copied while it runs, so its quorum may have returned and accepted writes since.
    fn check_survivor_is_latest(&mut self) -> Result<()> {
        let Some(BackupSource::Survivor { log_end, .. }) = self.source else { return Ok(()) };
        recover::check_no_later_log(&mut self.run.executor.fleet, *log_end)
    }

    /// Stages and tries the backup on one host, and shows the plan and the facts.
    fn review_backup(&mut self, current_facts: Option<&DataFacts>) -> Result<()> {
        let source = self.source.context("no backup was requested")?;
        self.run.check_cluster_file()?;
        let fleet = &mut self.run.executor.fleet;
        let mut warnings = Vec::new();
        if matches!(source, BackupSource::Survivor { .. }) {
            warnings.push(recover::LOST_WRITES_WARNING.to_owned());
        }
        let mut known_facts = self.file.as_ref().map(|file| file.facts.clone());
        let mut first_host =
            self.first_host.take().unwrap_or_else(|| fleet.hosts[0].address.to_string());
        if let BackupSource::OldData { name, .. } = source {
            let copies = old_data::find_copies(fleet, name, self.run.args)?;
            let copy;
            (first_host, copy, warnings) = old_data::choose_source(&copies)
                .with_context(|| format!("cannot restore {name}"))?;
            known_facts = copy.facts;
        }

        fleet.check_network()?;
        self.run.executor.check_absent_hosts_are_down()?;
        let is_installed = self.run.executor.fleet.is_installed(&first_host);
        self.first_host = Some(first_host.clone());
        if self.run.args.consent.dry_run && !is_installed {
            return self.review_without_trial(known_facts, current_facts);
        }

        let mut backup = self.stage(&first_host, current_facts)?;
        backup.warnings.extend(warnings);
        self.run.executor.fleet.survey()?;
        self.update_plan();
        self.run.print_plan(&self.plan.list_steps());
        review::warn_about_absent_hosts(&self.run.executor.fleet);
        backup.review(current_facts, &self.run.args.consent.accept)?;
        self.preview_backup(source, &first_host, current_facts)
    }

    /// Shows what the backup that `host` has staged would change, and checks the keys that it needs.
    fn preview_backup(
        &mut self,
        source: &BackupSource,
        host: &str,
        current_facts: Option<&DataFacts>,
    ) -> Result<()> {
        let source = match source {
            BackupSource::File(path) => BackupSource::File(std::path::absolute(path)?),
            // A survivor is the newest data that is left, so there is nothing to compare it with.
            BackupSource::Survivor { .. } => return Ok(()),
            other => other.clone(),
        };
        let fleet = &mut self.run.executor.fleet;
        let hosts = fleet.hosts.iter().map(|host| host.address.clone()).collect();
        let current = current_facts.cloned();
        let request = PreviewRequest { host: host.to_owned(), hosts, source, current };

        let spinner = start_spinner("Comparing the backup with the current data");
        let request = AgentRequest::PreviewBackup(Box::new(request));
        let preview: BackupPreview = fleet.host(host)?.agent.call(&request)?;
        drop(spinner);
        print_line(preview.changes);
        preview.decryption.review(&self.run.args.consent.accept)
    }

    /// Shows what is known without a trial, which would have to install files on the first host.
    fn review_without_trial(
        &mut self,
        backup_facts: Option<DataFacts>,
        current_facts: Option<&DataFacts>,
    ) -> Result<()> {
        self.update_plan();
        self.run.print_plan(&self.plan.list_steps());
        match (&self.file, backup_facts) {
            (Some(file), _) => file.review(current_facts, &self.run.args.consent.accept)?,
            (None, Some(facts)) => {
                print_line(format_facts(&[("Backup", Some(&facts)), ("Current", current_facts)]));
            }
            (None, None) => print_line(format_facts(&[("Current", current_facts)])),
        }
        let host = self.first_host.as_deref().unwrap_or_default();
        print_line(format_args!(
            "Warning: the backup was neither tried nor compared, because {host} lacks the binaries or \
             certificates."
        ));
        Ok(())
    }

    /// Returns the backup as the first host has restored it.
    fn stage(&mut self, host: &str, current_facts: Option<&DataFacts>) -> Result<Backup> {
        if !self.run.args.consent.dry_run {
            self.run.executor.prepare_disks()?;
        }
        if !self.run.executor.fleet.is_installed(host) {
            self.run.install(host)?;
        }

        // The inspected file differs from the source if a log was applied to it.
        let file = self.file.as_ref().map(|file| BackupSource::File(file.path.clone()));
        let source = file.or_else(|| self.source.cloned());
        let current_revision = current_facts.map_or(0, |facts| facts.revision);
        let label = format!("{host}: restore the backup next to the old data, and try it");
        let spinner = start_spinner(label.clone());
        let staged =
            self.run.executor.stage(host, source, current_revision).context(label.clone())?;
        drop(spinner);

        print_line(label);
        self.run.executor.print_remarks();
        if let Some(comparison) = staged.archive_comparison {
            print_line(format_args!("Note: {comparison}."));
        }
        // The host's copy of a file has lost its name, which may have the time.
        self.file.take().or(staged.backup).context("the backup was not staged")
    }

    fn update_plan(&mut self) {
        let survey = self.run.executor.fleet.compare();
        self.plan = match (self.source, &self.first_host) {
            (None, _) => plan_abort(&survey),
            (Some(_), Some(host)) => plan_replacement(&survey, host),
            (Some(_), None) => ReplacementPlan::default(),
        };
        self.run.begin_plan(&self.plan.list_steps());
    }

    fn execute(&mut self, select: fn(&ReplacementPlan) -> &Vec<ClusterStep>) -> Result<()> {
        let record = self.record.as_ref().context("no restore is unfinished")?;
        self.run.execute_steps(select(&self.plan), StepPurpose::Restore(record))
    }

    /// Frees the space of a backup that was staged in vain. The next restore removes any remains.
    fn clear_staging(&mut self) {
        let is_abort = self.source.is_none() && !self.run.args.consent.dry_run;
        for host in &mut self.run.executor.fleet.hosts {
            if is_abort || self.first_host.as_deref() == Some(host.address.as_str()) {
                let _ = host.agent.change(HostChange::ClearStaging);
            }
        }
    }
}
