//! The `systemd-restore` command, which restores a snapshot for a user's own systemd unit.
//!
//! The unit is not edited. `docs/migration/systemd.md` describes the procedure.

mod unit;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use mainstay_cli::args::parse_duration_flag;
use mainstay_restore::terminal::print_line;
use mainstay_restore::{
    Backup, ConsentArgs, LocalDeployment, LocalRestore, MemberSettings, UndoArgs,
};

use crate::etcdctl_env;
pub(crate) use unit::{SystemdUnit, run_systemctl};

const SUPERVISED_UNIT: &str = "etcd-supervised";

#[derive(Clone, Debug, Args)]
pub struct SystemdRestoreArgs {
    /// The snapshot to restore.
    #[arg(value_name = "FILE", required_unless_present = "undo", conflicts_with = "undo")]
    snapshot: Option<PathBuf>,
    /// The unit that runs etcd.
    #[arg(long, value_name = "NAME", default_value = "etcd")]
    unit: String,
    /// Raise the revision by N (default: above every revision that was issued).
    #[arg(long, value_name = "N")]
    bump_revision: Option<u64>,
    /// How long to wait for each step.
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_duration_flag)]
    timeout: Duration,
    #[command(flatten)]
    undo: UndoArgs,
    #[command(flatten)]
    consent: ConsentArgs,
}

pub(crate) fn run(args: &SystemdRestoreArgs) -> Result<()> {
    let unit = shlex::try_quote(&args.unit)?;
    let unit_flag = if unit == "etcd" { String::new() } else { format!(" --unit {unit}") };
    let settings = load_settings(&args.unit).context("nothing was changed")?;
    let restore = LocalRestore {
        current_dir: settings.data_dir.clone(),
        record_dir: settings.data_dir.path().to_owned(),
        settings,
        endpoint: None,
        cert_and_key: etcdctl_env::read_cert_and_key(),
        consent: &args.consent,
        timeout: args.timeout,
        undo_command: format!("mainstay-operator systemd-restore{unit_flag} --undo"),
    };
    let mut deployment = UnitDeployment { unit: &args.unit, timeout: args.timeout };
    let Some(snapshot) = &args.snapshot else {
        return restore.undo(args.undo.undo.flatten(), &mut deployment);
    };

    let prepare = || {
        let prepared = restore
            .prepare(args.bump_revision, |_| Backup::inspect(snapshot, &args.consent.accept))?;
        restore.check_other_members_stopped(Some(&prepared.backup))?;
        restore.confirm("All writes since the backup are lost. Restore it?")?;
        anyhow::Ok(prepared)
    };
    restore.switch(&prepare().context("nothing was changed")?, &mut deployment)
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

    let invocation = SystemdUnit::query(unit)?.read_invocation();
    invocation
        .and_then(MemberSettings::load)
        .with_context(|| format!("cannot determine the settings of {unit}"))
}

struct UnitDeployment<'a> {
    unit: &'a str,
    timeout: Duration,
}

impl LocalDeployment for UnitDeployment<'_> {
    fn stop(&mut self) -> Result<()> {
        print_line(format_args!("Stopping {}", self.unit));
        run_systemctl(&["stop", self.unit], self.timeout).map(drop)
    }

    fn start_member(&mut self, needs_peers: bool) -> Result<()> {
        let unit = self.unit;
        print_line(format_args!("Starting {unit}"));
        // Clear the start limit. This fails if systemd has already unloaded the stopped unit.
        let _ = run_systemctl(&["reset-failed", unit], self.timeout);

        let mut args = vec!["start", unit];
        args.extend(needs_peers.then_some("--no-block"));
        run_systemctl(&args, self.timeout)
            .map(drop)
            .with_context(|| format!("cannot start {unit}; see `journalctl -u {unit}`"))
    }
}
