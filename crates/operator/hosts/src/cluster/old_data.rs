//! The data that the hosts have set aside, and the `cluster old-data` commands.
//!
//! The hosts of a restore, a recovery or a reset all use one name. So a name stands for a set of
//! copies, of which the one with the latest log counts.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use mainstay_cli::progress::start_spinner;
use mainstay_operator_plan::cluster::choose_latest_log;
use mainstay_restore::terminal::print_line;
use mainstay_restore::{ConsentArgs, OldData, RestoreRecord, format_old_data};

use super::fleet::{Fleet, name_host};
use super::protocol::{AgentRequest, HostChange};
use super::run::{ClusterRun, HostsArgs, RunArgs, RunScope};
use super::spec::CLUSTER_FILE;

#[derive(Clone, Debug, clap::Subcommand)]
pub enum ClusterOldDataCommand {
    /// List the data that the hosts have set aside, newest first. `cluster restore` accepts each name.
    List(HostsArgs),
    /// Delete one name's copies on all hosts for good.
    Delete {
        /// A name from the list.
        name: String,
        #[command(flatten)]
        hosts: HostsArgs,
        #[command(flatten)]
        consent: ConsentArgs,
    },
}

/// The copies that share a name, with their hosts.
type Copies = Vec<(String, OldData)>;

impl ClusterOldDataCommand {
    pub(super) fn run(&self) -> Result<()> {
        match self {
            ClusterOldDataCommand::List(hosts) => {
                let args = RunArgs::new(hosts, &ConsentArgs::default());
                ClusterRun::connect(&args, RunScope::ListedHosts, |mut run| list(&mut run))
            }
            ClusterOldDataCommand::Delete { name, hosts, consent } => {
                let args = RunArgs::new(hosts, consent);
                ClusterRun::connect(&args, RunScope::ListedHosts, |mut run| delete(&mut run, name))
            }
        }
    }
}

fn list(run: &mut ClusterRun<'_>) -> Result<()> {
    let copies_by_name = read_copies(&mut run.executor.fleet, |_| true)?;
    if copies_by_name.is_empty() {
        print_line("The hosts have no old data.");
    } else {
        print_table(copies_by_name.values());
    }
    Ok(())
}

fn delete(run: &mut ClusterRun<'_>, name: &str) -> Result<()> {
    let record = RestoreRecord::load(run.output.root())?;
    ensure!(
        record.is_none_or(|record| record.old_data_name != name),
        "an unfinished restore has set {name} aside. Finish or abort it first"
    );

    let copies = find_copies(&mut run.executor.fleet, name, run.args)?;
    print_table([&copies]);
    if run.args.consent.dry_run {
        return Ok(());
    }
    run.args.consent.confirm("This may be the only copy of some writes. Delete it for good?")?;
    for (address, _) in &copies {
        let host = run.executor.fleet.host(address)?;
        let result = host.agent.change(HostChange::DeleteOldData(name.to_owned()));
        result.map_err(|error| name_host(&host.address, error))?;
        print_line(format_args!("{address}: deleted {name}"));
    }
    Ok(())
}

/// Returns the copies with this name on the hosts of the cluster file. Fails if there is none.
pub(super) fn find_copies(fleet: &mut Fleet<'_>, name: &str, args: &RunArgs) -> Result<Copies> {
    let copies = read_copies(fleet, |other| other == name)?.remove(name).unwrap_or_default();
    ensure!(
        !copies.is_empty(),
        "no host in {CLUSTER_FILE} has {name}; see `{}`",
        args.format_command("old-data list", "")
    );
    Ok(copies)
}

fn read_copies(
    fleet: &mut Fleet<'_>,
    is_selected: impl Fn(&str) -> bool,
) -> Result<BTreeMap<String, Copies>> {
    let mut copies_by_name: BTreeMap<String, Copies> = BTreeMap::new();
    for host in &mut fleet.hosts[..fleet.desired.hosts.len()] {
        let _spinner = start_spinner(format!("Reading the old data on {}", host.address));
        for name in host.report.old_data.keys().filter(|name| is_selected(name)) {
            let copy = host.agent.call(&AgentRequest::ReadOldData(name.clone()));
            let copy = copy.map_err(|error| name_host(&host.address, error))?;
            copies_by_name.entry(name.clone()).or_default().push((host.address.to_string(), copy));
        }
    }
    Ok(copies_by_name)
}

/// Chooses among the readable copies as a recovery chooses its survivor. One that a CORRUPT alarm
/// names is the last resort.
pub(super) fn choose_copy(copies: &Copies) -> Option<&(String, OldData)> {
    let choose = |is_corrupt: bool| {
        let candidates =
            copies.iter().filter(|(_, copy)| copy.facts.is_some() && copy.is_corrupt == is_corrupt);
        choose_latest_log(candidates, |(_, copy)| copy.log_end)
    };
    choose(false).or_else(|| choose(true))
}

/// Returns a warning unless the usable copies are a majority, which has every acknowledged write.
pub(super) fn check_majority(copies: &Copies, chosen: &OldData) -> Option<String> {
    let voter_count = chosen.facts.as_ref()?.count_voters();
    let is_usable = |copy: &OldData| copy.facts.is_some() && copy.log_end.is_some();
    let copy_count = copies.iter().filter(|(_, copy)| is_usable(copy)).count();
    (copy_count <= voter_count / 2).then(|| {
        format!(
            "the hosts have the data of only {copy_count} of that cluster's {voter_count} members, \
             so its latest writes may be missing"
        )
    })
}

fn print_table<'a>(all_copies: impl IntoIterator<Item = &'a Copies>) {
    let to_row = |copies: &Copies| {
        let (_, copy) = choose_copy(copies).unwrap_or(&copies[0]);
        let hosts: Vec<&str> = copies.iter().map(|(host, _)| host.as_str()).collect();
        (copy.name.clone(), copy.clone(), Some(hosts.join(", ")))
    };
    print_line(format_old_data(all_copies.into_iter().map(to_row).collect()));
}
