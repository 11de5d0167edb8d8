//! What the administrator sees before the question, and the errors that `--yes` does not pass.

use std::collections::BTreeMap;

use anyhow::Result;
use mainstay_local_host::terminal::print_line;
use mainstay_operator_plan::cluster::{ClusterStep, HostAction};
use mainstay_restore::{Risk, format_facts};

use super::fleet::Fleet;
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
}

pub(super) fn warn_about_absent_hosts(fleet: &Fleet<'_>) {
    for address in fleet.absent_hosts.keys() {
        print_line(format_args!(
            "Warning: {address} must never start with its old data, or it may form a second cluster."
        ));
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

/// Prints the current data. Checks that the file lists the whole cluster, and that it serves nobody.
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
    if !unlisted_urls.is_empty() {
        let explanation = format!(
            "the cluster has members that {CLUSTER_FILE} does not list, and that would not be \
             stopped: {}. Check that this is the cluster that you mean",
            unlisted_urls.join(", ")
        );
        Risk::RunningMembers.require(accepted, explanation)?;
    }

    if fleet.compare().witness().is_none() {
        return Ok(());
    }
    let hosts = Vec::from_iter(fleet.hosts.iter().map(|host| host.address.as_str())).join(", ");
    let explanation = format!(
        "the cluster on {hosts} is serving, and this would take it down. Check that --dir names \
         the cluster that you mean"
    );
    Risk::RemoveAllMembers.require(accepted, explanation)
}
