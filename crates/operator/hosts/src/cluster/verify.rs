//! The checks with which a run ends. They report only what the members report.

use anyhow::{Context as _, Result, ensure};
use mainstay_cli::progress::start_spinner;
use mainstay_local_host::terminal::print_line;
use mainstay_local_host::wait::retry;
use mainstay_proto::etcdserverpb::AlarmType;

use super::fleet::{ConnectedHost, Fleet};
use super::protocol::{AgentRequest, ServingMember};
use super::spec::VERSION;

/// Reads from every member. All must run this version, and belong to the cluster `expected_id`, or
/// else to the same one.
pub(super) fn check_members(fleet: &mut Fleet<'_>, mut expected_id: Option<u64>) -> Result<()> {
    print_line("");
    for host in &mut fleet.hosts {
        let ServingMember { facts, version, errors, .. } = query(host)?;
        let address = &host.address;
        let version = version.with_context(|| format!("{address} does not run Mainstay"))?;
        let version = version.escape_debug().to_string();
        print_line(format_args!("{address}: Mainstay {version}, {}", facts.summarize()));

        ensure!(version == VERSION, "{address} does not run version {VERSION}");
        ensure!(
            facts.cluster_id == expected_id.or(facts.cluster_id),
            "{address} serves another cluster than expected; run `etcdctl doctor`"
        );
        expected_id = facts.cluster_id;
        for error in errors {
            let error = error.trim().escape_debug().to_string();
            let is_corrupt = error.contains(AlarmType::Corrupt.as_str_name());
            ensure!(!is_corrupt, "{address} reports {error}; see `etcdctl doctor`");
            print_line(format_args!("  Warning: {error}; see `etcdctl doctor`"));
        }
    }
    Ok(())
}

/// Waits until a member writes the archive, if the cluster file asks for one.
pub(super) fn check_archive(fleet: &mut Fleet<'_>) -> Result<()> {
    let mut desired_hosts = fleet.desired.hosts.values();
    if !desired_hosts.any(|host| host.variables.contains_key("ETCD_ARCHIVE_URL")) {
        return Ok(());
    }

    let spinner = start_spinner("Waiting for the archive");
    let find_writer = || {
        for host in &mut fleet.hosts {
            if query(host)?.is_archiving {
                return Ok(host.address.clone());
            }
        }
        anyhow::bail!("no member reports that recent writes are restorable")
    };
    let writer = retry(fleet.timeout, find_writer).context(
        "the cluster serves, but its continuous backup does not work yet. See `etcdctl doctor`, and \
         `journalctl -u etcd-supervised` on the leader",
    )?;
    drop(spinner);
    print_line(format_args!("{writer} writes the archive."));
    Ok(())
}

fn query(host: &mut ConnectedHost) -> Result<ServingMember> {
    let response = host.agent.call(&AgentRequest::CheckMember(host.address.clone()));
    response.with_context(|| format!("{} does not serve reads", host.address))
}
