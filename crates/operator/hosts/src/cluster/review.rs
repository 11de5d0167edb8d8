//! What the administrator sees before the question, and the errors that `--yes` does not pass.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use mainstay_operator_plan::cluster::{ClusterStep, DataSource, HostAction};
use mainstay_restore::terminal::print_line;
use mainstay_restore::{DataFacts, Risk, format_facts};

use super::fleet::Fleet;
use super::protocol::AgentRequest;
use super::spec::CLUSTER_FILE;
use super::steps::StepGroup;

pub(super) fn print_notes(fleet: &Fleet<'_>) {
    for (host, reason) in &fleet.absent_hosts {
        print_line(format_args!("Note: {host} is leaving, and keeps its files: {reason}"));
    }
    let survey = fleet.compare();
    for host in fleet.replaceable_hosts.iter().filter(|host| survey.is_serving(host.as_str())) {
        print_line(format_args!(
            "Note: {host} has a working member, which --replace keeps. To replace it anyway, run \
             `etcdctl member remove` first."
        ));
    }
    for note in &fleet.desired.notes {
        print_line(note);
    }
}

/// Prints a plan, the settings that it changes, and what it would lose.
pub(super) fn print_plan(fleet: &Fleet<'_>, plan: &[ClusterStep], groups: &[StepGroup]) {
    print_line("\nPlan:");
    for (index, group) in groups.iter().enumerate() {
        print_line(format_args!("{:>4}. {}", index + 1, group.description));
    }
    if plan
        .iter()
        .any(|step| step.action != HostAction::Uninstall && step.action != HostAction::Stop)
    {
        print_changed_settings(fleet);
    }

    let loss = plan.iter().find_map(|step| match step.action {
        HostAction::Stage(DataSource::Backup) => Some("All writes since the backup are lost."),
        HostAction::Stage(DataSource::Survivor) => Some(
            "Writes that only the lost members had are lost. If their disks are just not mounted, \
             mount them instead.",
        ),
        HostAction::PutBack(_) => Some("All writes since the restore are set aside."),
        _ => None,
    });
    if let Some(loss) = loss {
        print_line(format_args!("Warning: {loss}"));
        for address in fleet.absent_hosts.keys() {
            print_line(format_args!(
                "Warning: {address} must never start with its old data, or it may form a second \
                 cluster."
            ));
        }
    }
}

fn print_changed_settings(fleet: &Fleet<'_>) {
    let mut hosts_by_change: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for host in &fleet.hosts {
        for (name, values) in fleet.list_changes(host) {
            let Some(values) = values else { continue };
            let hosts = hosts_by_change.entry(format!("{name}: {values}")).or_default();
            hosts.push(host.address.as_str());
        }
    }

    if !hosts_by_change.is_empty() {
        print_line("Settings:");
    }
    for (change, hosts) in hosts_by_change {
        if hosts.len() == fleet.desired.hosts.len() {
            print_line(format_args!("      {change}"));
        } else {
            print_line(format_args!("      {change} (on {})", hosts.join(", ")));
        }
    }
}

/// Checks that the hosts' cluster file came from this directory.
pub(super) fn check_nothing_reverted(
    fleet: &Fleet<'_>,
    known_texts: &[String],
    accepted: &[Risk],
) -> Result<()> {
    let mut copies = fleet.hosts.iter().filter_map(|host| host.report.files.get(CLUSTER_FILE));
    let is_known = |text: &String| *text == fleet.desired.text || known_texts.contains(text);
    if copies.clone().next().is_none() || copies.any(is_known) {
        return Ok(());
    }
    let explanation = "the hosts have a cluster file that was not applied from this directory, so \
                       this would revert someone's changes. `cluster import` fetches that file";
    Risk::RevertChanges.require(accepted, explanation)
}

/// Checks that the cluster file has not dropped all of a cluster's hosts, as a copy of the directory
/// with other addresses would.
pub(super) fn check_members_stay(fleet: &Fleet<'_>, accepted: &[Risk]) -> Result<()> {
    let survey = fleet.compare();
    let hosts = survey.list_abandoned_hosts();
    if hosts.is_empty() {
        return Ok(());
    }
    let explanation = format!(
        "the cluster runs on {}, and the file lists none of these hosts, so this would take all of \
         them down. For a drill or a second cluster, run `cluster init` with another --dir instead \
         of copying the directory",
        hosts.join(", ")
    );
    Risk::RemoveAllMembers.require(accepted, explanation)
}

/// Prints the old data beside the current data, and checks that it will have a quorum.
pub(super) fn review_undo(fleet: &mut Fleet<'_>, cluster_id: u64, accepted: &[Risk]) -> Result<()> {
    let mut old_facts: Option<DataFacts> = None;
    let mut member_ids = Vec::new();
    for host in &mut fleet.hosts {
        let is_desired = fleet.desired.hosts.contains_key(&host.address);
        let in_place = host.report.member.as_ref().filter(|member| member.cluster_id == cluster_id);
        let mut set_aside = host.report.set_aside.iter().filter(|_| is_desired);
        let set_aside = set_aside.rfind(|member| member.cluster_id == cluster_id);
        let Some(id) =
            in_place.map(|member| member.id).or(set_aside.map(|member| member.member_id))
        else {
            continue;
        };

        member_ids.push(id);
        // One damaged copy must not prevent the others from returning.
        let facts: Option<DataFacts> =
            host.agent.call(&AgentRequest::ReadOldFacts(cluster_id)).ok();
        old_facts = old_facts.into_iter().chain(facts).max_by_key(|facts| facts.revision);
    }

    let old_facts = old_facts.context("no host can read the old data")?;
    match fleet.read_current_facts()? {
        // The restore has not got as far as starting its cluster.
        Some(facts) if facts.cluster_id == Some(cluster_id) => {
            print_line(format_facts(&[("Old data", Some(&old_facts))]));
        }
        facts => {
            let columns = [("Old data", Some(&old_facts)), ("Current", facts.as_ref())];
            print_line(format_facts(&columns));
        }
    }

    let voters = old_facts.members.iter().filter(|member| !member.is_learner);
    let voter_count = voters.clone().count();
    let returning_count = voters.filter(|voter| member_ids.contains(&voter.id)).count();
    if returning_count > voter_count / 2 {
        return Ok(());
    }
    let explanation = format!(
        "only {returning_count} of the old cluster's {voter_count} members would return, so it \
         would need `cluster recover`. List its other hosts in {CLUSTER_FILE}"
    );
    Risk::NoQuorum.require(accepted, explanation)
}

/// Prints the current data, and checks that the file lists the whole cluster.
pub(super) fn review_reset(fleet: &mut Fleet<'_>, accepted: &[Risk]) -> Result<()> {
    let facts = fleet.read_current_facts()?;
    print_line(format_facts(&[("Current", facts.as_ref())]));

    let members = facts.iter().flat_map(|facts| &facts.members);
    let is_listed = |url: &String| fleet.desired.hosts.keys().any(|host| host.peer_url() == *url);
    let unlisted_urls: Vec<String> = members
        .flat_map(|member| &member.peer_urls)
        .filter(|url| !is_listed(url))
        .map(|url| url.escape_debug().to_string())
        .collect();
    if unlisted_urls.is_empty() {
        return Ok(());
    }
    let explanation = format!(
        "the cluster has members that {CLUSTER_FILE} does not list, and that would not be stopped: \
         {}. Check that this is the cluster that you mean",
        unlisted_urls.join(", ")
    );
    Risk::RunningMembers.require(accepted, explanation)
}
