//! The data that the hosts have set aside, and the `cluster old-data` commands.
//!
//! The hosts of a restore, a recovery or a reset all use one name. So a name stands for a set of
//! copies, of which the one with the latest log counts.

use std::collections::BTreeMap;

use anyhow::{Result, bail, ensure};
use mainstay_cli::progress::start_spinner;
use mainstay_local_host::terminal::print_line;
use mainstay_operator_plan::cluster::choose_latest_log;
use mainstay_restore::{ConsentArgs, OldData, RestoreRecord, format_old_data};

use super::fleet::{Fleet, name_host};
use super::protocol::{AgentRequest, HostChange};
use super::run::{ClusterRun, HostsArgs, RunArgs, RunScope};
use super::spec::CLUSTER_FILE;

#[derive(Clone, Debug, clap::Subcommand)]
pub enum ClusterOldDataCommand {
    /// List the data that the hosts have set aside, newest first. `cluster restore` accepts each name.
    ///
    /// Example: `mainstay-operator cluster old-data list`
    List(HostsArgs),
    /// Delete one name's copies on all hosts for good.
    ///
    /// Example: `mainstay-operator cluster old-data delete NAME --dry-run`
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
        print_line(format_args!("The hosts in {CLUSTER_FILE} have no old data."));
    } else {
        print_table(copies_by_name.values());
    }
    Ok(())
}

fn delete(run: &mut ClusterRun<'_>, name: &str) -> Result<()> {
    RestoreRecord::check_may_delete(run.output.root(), name)?;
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

/// Returns the copy to restore, and the warnings about that choice.
pub(super) fn choose_source(copies: &Copies) -> Result<(String, OldData, Vec<String>)> {
    // A host that had missed an earlier restore has set another cluster's data aside.
    let mut clusters = group_by_cluster(copies);
    clusters.retain(|copies| choose_copy(copies).is_some());
    if clusters.len() > 1 && clusters.iter().filter(|copies| has_majority(copies)).count() == 1 {
        clusters.retain(has_majority);
    }
    let [cluster] = &clusters[..] else {
        ensure!(!clusters.is_empty(), "no host can read both its log and its database");
        let hosts = Vec::from_iter(clusters.iter().map(format_hosts)).join(" and ");
        bail!(
            "the copies on {hosts} are from different clusters. Keep only the hosts of one in \
             {CLUSTER_FILE}, and add the others again afterward"
        );
    };

    let mut warnings = Vec::new();
    if cluster.len() < copies.len() {
        let hosts = format_hosts(cluster);
        warnings.push(format!(
            "only the copies on {hosts} count. The others are damaged, or from another cluster"
        ));
    }
    if !has_majority(cluster) {
        let warning = "most of that cluster's members have no usable copy on these hosts, so its \
                       latest writes may be missing";
        warnings.push(warning.to_owned());
    }
    let (host, copy) = choose_copy(cluster).expect("the other clusters were removed").clone();
    Ok((host, copy, warnings))
}

/// Unreadable copies form a group of their own.
fn group_by_cluster(copies: &Copies) -> Vec<Copies> {
    let mut groups: BTreeMap<Option<u64>, Copies> = BTreeMap::new();
    for (host, copy) in copies {
        let cluster_id = copy.log_end.and(copy.facts.as_ref()).and_then(|facts| facts.cluster_id);
        groups.entry(cluster_id).or_default().push((host.clone(), copy.clone()));
    }
    groups.into_values().collect()
}

/// Chooses among one cluster's copies as a recovery chooses its survivor. One that a CORRUPT alarm
/// names is the last resort.
fn choose_copy(copies: &Copies) -> Option<&(String, OldData)> {
    let choose = |is_corrupt: bool| {
        let candidates =
            copies.iter().filter(|(_, copy)| copy.facts.is_some() && copy.is_corrupt == is_corrupt);
        choose_latest_log(candidates, |(_, copy)| copy.log_end)
    };
    choose(false).or_else(|| choose(true))
}

/// Returns whether one cluster's copies are enough to have every acknowledged write.
fn has_majority(copies: &Copies) -> bool {
    let facts = choose_copy(copies).and_then(|(_, copy)| copy.facts.as_ref());
    facts.is_some_and(|facts| copies.len() > facts.count_voters() / 2)
}

fn format_hosts(copies: &Copies) -> String {
    Vec::from_iter(copies.iter().map(|(host, _)| host.as_str())).join(", ")
}

fn print_table<'a>(all_copies: impl IntoIterator<Item = &'a Copies>) {
    let to_row = |copies: Copies| {
        let (_, copy) = choose_copy(&copies).unwrap_or(&copies[0]);
        (copy.name.clone(), copy.clone(), Some(format_hosts(&copies)))
    };
    let clusters = all_copies.into_iter().flat_map(group_by_cluster);
    print_line(format_old_data(clusters.map(to_row).collect()));
}

#[cfg(test)]
mod tests {
    use mainstay_restore::{DataFacts, MemberFacts};

    use super::*;

    /// Each copy has its cluster ID, or 0 if it is damaged, and the term of its last entry.
    fn choose_host(copies: [(u64, u64); 3]) -> Result<(String, usize)> {
        let to_copy = |(host, (cluster_id, term)): (u32, (u64, u64))| {
            let members = vec![MemberFacts::default(); 3];
            let facts = DataFacts { cluster_id: Some(cluster_id), members, ..DataFacts::default() };
            let copy = OldData {
                name: "replaced-1".to_owned(),
                facts: (cluster_id != 0).then_some(facts),
                disk_bytes: 0,
                log_end: Some((term, 1)),
                is_corrupt: false,
            };
            (host.to_string(), copy)
        };
        let (host, _, warnings) = choose_source(&(1..).zip(copies).map(to_copy).collect())?;
        Ok((host, warnings.len()))
    }

    #[test]
    fn latest_log_wins_only_among_intact_copies_of_cluster_with_majority() {
        for (copies, expected_host, warning_count) in [
            ([(7, 2), (7, 3), (7, 2)], "2", 0),
            ([(7, 3), (7, 2), (5, 9)], "1", 1),
            ([(7, 3), (7, 2), (0, 9)], "1", 1),
            ([(0, 9), (7, 2), (0, 9)], "2", 2),
        ] {
            let expected = (expected_host.to_owned(), warning_count);
            assert_eq!(choose_host(copies).unwrap(), expected, "{copies:?}");
        }

        let error = choose_host([(7, 2), (5, 9), (0, 9)]).unwrap_err();
        assert!(error.to_string().contains("different clusters"), "{error}");
    }
}
