//! `cluster recover`, which chooses a survivor and restores it as a backup.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use mainstay_local_host::terminal::print_line;
use mainstay_operator_plan::cluster::{ClusterRefusal, Survivor, choose_survivor};
use mainstay_restore::{BackupSource, RestoreProgress, RestoreRecord};

use super::fleet::{Fleet, name_host};
use super::protocol::AgentRequest;
use super::restore;
use super::run::{ClusterRun, Goal, RunArgs, RunScope};

pub(super) const LOST_WRITES_WARNING: &str = "writes that only the lost members had are lost. If \
    their disks are just not mounted, mount them instead";

#[derive(Clone, Debug, clap::Args)]
pub struct ClusterRecoverArgs {
    /// Abandon an unfinished recovery, and put the survivors back as they were.
    #[arg(long)]
    abort: bool,
    #[command(flatten)]
    run: RunArgs,
}

pub(super) fn run(args: &ClusterRecoverArgs) -> Result<()> {
    ClusterRun::connect(&args.run, RunScope::WithDroppedHosts, |run| {
        if args.abort { restore::abort(run) } else { recover(run) }
    })
}

fn recover(mut run: ClusterRun<'_>) -> Result<()> {
    // A quorum needs no recovery, but an interrupted one may have left hosts that have to join.
    if run.survey_after_election()?.witness().is_some() {
        print_line("The cluster has a quorum, so it keeps its data.");
        return run.pursue(Goal::Apply);
    }

    let record = RestoreRecord::load(run.output.root())?;
    let fleet = &mut run.executor.fleet;
    let progress = fleet.observe_restore(record.as_ref())?.progress;
    let moving_record = record.filter(|_| progress == RestoreProgress::Switching);
    let (survivors, mut dirs) = read_survivors(fleet, moving_record.as_ref())?;
    let survey = fleet.compare();
    let has_stopped_member =
        survey.hosts.iter().any(|host| host.member.is_some() && !host.is_running);

    let survivor = match choose_survivor(&survey, &survivors) {
        Ok(survivor) => survivor,
        // `apply` starts the stopped members, or says how to abort the restore that has moved them.
        Err(ClusterRefusal::MajoritySurvives) if has_stopped_member || moving_record.is_some() => {
            print_line("Most members still have their data, so the cluster needs no recovery.");
            return run.pursue(Goal::Apply);
        }
        Err(refusal) => return Err(run.explain_refusal(&refusal)),
    };

    let host = &survivor.host;
    print_line(format_args!(
        "{host} is the survivor with the latest log, so its data is the backup."
    ));
    let (dir, log_end) =
        dirs.remove(host).zip(survivor.log_end).context("the survivor has no log")?;
    restore::restore_survivor(run, host, &BackupSource::Survivor { dir, log_end })
}

/// Returns the members from before `record`, or else those in place, and each host's directory.
fn read_survivors(
    fleet: &mut Fleet<'_>,
    record: Option<&RestoreRecord>,
) -> Result<(Vec<Survivor>, BTreeMap<String, PathBuf>)> {
    let mut survivors = Vec::new();
    let mut dirs = BTreeMap::new();
    for host in &mut fleet.hosts {
        let request = AgentRequest::ReadSurvivor(host.address.clone(), record.cloned());
        let response: Option<(Survivor, PathBuf)> =
            host.agent.call(&request).map_err(|error| name_host(&host.address, error))?;
        let Some((mut survivor, dir)) = response else { continue };

        // A supervisor that waits beside its member has found it damaged or removed.
        let is_waiting = host.report.supervisor.as_ref().is_some_and(|process| process.is_waiting);
        if is_waiting && host.report.member.is_some() {
            survivor.log_end = None;
        }
        dirs.insert(survivor.host.clone(), dir);
        survivors.push(survivor);
    }
    Ok((survivors, dirs))
}

/// Checks that the latest log among the survivors in place still ends at `log_end`.
pub(super) fn check_no_later_log(fleet: &mut Fleet<'_>, log_end: (u64, u64)) -> Result<()> {
    const EXPLANATION: &str = "the survivors have changed since the backup was copied, so it may \
                               lack writes. Check whether the quorum has returned";
    let survey = fleet.survey()?;
    let (survivors, _) = read_survivors(fleet, None)?;
    let latest = choose_survivor(&survey, &survivors).context(EXPLANATION)?;
    ensure!(latest.log_end == Some(log_end), EXPLANATION);
    Ok(())
}
