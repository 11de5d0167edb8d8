//! The `systemd-restore` command, which restores a backup for a user's own systemd unit.
//!
//! The unit is not edited. `docs/migration/systemd.md` describes the procedure.

mod saved_invocation;

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use clap::Args;
use mainstay_cli::args::parse_duration_flag;
use mainstay_invocation::{MemberInvocation, SystemdUnit};
use mainstay_local_host::process::run_command;
use mainstay_local_host::terminal::print_line;
use mainstay_restore::{
    BackupSource, ConsentArgs, LocalDeployment, LocalRestore, MemberSettings, RestoreIntent,
    RestoreRecord,
};
use mainstay_types::shell_quote;

use crate::etcdctl_env;

const DEFAULT_UNIT: &str = "etcd";
const SUPERVISED_UNIT: &str = "etcd-supervised";

#[derive(Clone, Debug, Args)]
pub struct SystemdRestoreArgs {
    /// The snapshot or the copy of a data directory to restore, or a name from `old-data list`.
    #[arg(value_name = "PATH|NAME", required_unless_present = "abort")]
    backup: Option<PathBuf>,
    /// Abandon an unfinished restore, and put the old member back as it was.
    #[arg(long, conflicts_with = "backup")]
    abort: bool,
    /// The unit that runs etcd.
    #[arg(long, value_name = "NAME", default_value = DEFAULT_UNIT)]
    unit: String,
    /// Raise the revision by N (default: above every revision that was issued).
    #[arg(long, value_name = "N")]
    bump_revision: Option<u64>,
    /// How long to wait for each step.
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_duration_flag)]
    timeout: Duration,
    #[command(flatten)]
    consent: ConsentArgs,
}

pub(crate) fn run(args: &SystemdRestoreArgs) -> Result<()> {
    let settings = load_settings(&args.unit).context("nothing was changed")?;
    let data_dir = settings.data_dir.clone();
    let has_script = settings.invocation.binary.is_none();
    let mut deployment = UnitDeployment {
        unit: &args.unit,
        script_invocation: has_script.then(|| settings.invocation.clone()),
        timeout: args.timeout,
    };
    let restore = LocalRestore {
        source: args.backup.as_ref().map(|path| BackupSource::from_path(path, &data_dir)),
        settings,
        recorded_dirs: vec![data_dir.clone()],
        record_dir: data_dir.path().to_owned(),
        current_dir: data_dir,
        endpoint: None,
        cert_and_key: etcdctl_env::read_cert_and_key(),
        // Without them, the restore only cannot show what it changes.
        credentials: etcdctl_env::read_credentials().unwrap_or_default(),
        bump_revision: args.bump_revision,
        consent: &args.consent,
        timeout: args.timeout,
    };
    restore.run(&mut deployment)
}

fn load_settings(unit: &str) -> Result<MemberSettings> {
    let is_supervised = unit.trim_end_matches(".service") == SUPERVISED_UNIT || {
        let supervised_unit = SystemdUnit::query(SUPERVISED_UNIT)?;
        supervised_unit.is_enabled() || !supervised_unit.is_inactive()
    };
    ensure!(
        !is_supervised,
        "this host runs {SUPERVISED_UNIT}; use `mainstay-operator cluster restore`"
    );

    let status = SystemdUnit::query(unit)?;
    let advice = if status.is_loaded() {
        "correct that, or restore manually"
    } else {
        "select another with --unit"
    };
    let invocation = status.read_invocation(|| saved_invocation::load(unit));
    invocation
        .map_err(|error| anyhow!("{error:#}; {advice}"))
        .and_then(MemberSettings::load)
        .with_context(|| format!("cannot determine the settings of {unit}"))
}

pub(crate) fn run_systemctl(args: &[&str], timeout: Duration) -> Result<String> {
    run_command(Command::new("systemctl").args(args).stdin(Stdio::null()), timeout)
}

struct UnitDeployment<'a> {
    unit: &'a str,
    /// How etcd runs, if the unit starts it through a script.
    script_invocation: Option<MemberInvocation>,
    timeout: Duration,
}

impl LocalDeployment for UnitDeployment<'_> {
    fn format_command(&self) -> String {
        match self.unit {
            DEFAULT_UNIT => "mainstay-operator systemd-restore".to_owned(),
            unit => format!("mainstay-operator systemd-restore --unit {}", shell_quote(unit)),
        }
    }

    fn save_settings(&mut self, _record: &RestoreRecord) -> Result<()> {
        let Some(invocation) = &self.script_invocation else { return Ok(()) };
        saved_invocation::save(self.unit, invocation)
    }

    fn stop(&mut self) -> Result<()> {
        print_line(format_args!("Stopping {}", self.unit));
        run_systemctl(&["stop", self.unit], self.timeout).map(drop)
    }

    fn start_member(&mut self, may_wait: bool) -> Result<()> {
        let unit = self.unit;
        print_line(format_args!("Starting {unit}"));
        // Clear the start limit. This fails if systemd has already unloaded the stopped unit.
        let _ = run_systemctl(&["reset-failed", unit], self.timeout);

        let mut args = vec!["start", unit];
        args.extend((!may_wait).then_some("--no-block"));
        run_systemctl(&args, self.timeout).map(drop).with_context(|| {
            format!("cannot start {unit}; see `journalctl -u {}`", shell_quote(unit))
        })
    }

    fn finish(&mut self, _intent: RestoreIntent) -> Result<()> {
        if self.script_invocation.is_some() {
            saved_invocation::delete(self.unit)?;
        }
        Ok(())
    }
}
