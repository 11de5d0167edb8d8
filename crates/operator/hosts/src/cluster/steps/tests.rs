//! Tests steps that never take effect, with simulated agents.

use std::time::Duration;

use clap::Parser as _;
use mainstay_operator_plan::cluster::{HostMember, ListedMember};
use serde_json::{Value, to_value};

use super::*;
use crate::cluster::ClusterCommand;
use crate::cluster::binaries::Binaries;
use crate::cluster::desired::DesiredCluster;
use crate::cluster::fleet::ConnectedHost;
use crate::cluster::output::OutputDir;
use crate::cluster::protocol::{AgentResponse, HostReport};
use crate::cluster::ssh::AgentSession;

const MEMBERS: [(u64, &str); 3] = [(1, "a"), (2, "b"), (3, "c")];

#[derive(clap::Parser)]
struct CommandLine {
    #[command(subcommand)]
    command: ClusterCommand,
}

/// Returns a host of a cluster that refuses every removal, and always keeps its leader.
fn simulate_host(id: u64, name: &str, leader_id: u64) -> ConnectedHost {
    let members =
        MEMBERS.map(|(id, host)| ListedMember { id, host: host.to_owned(), is_learner: false });
    let member = HostMember {
        id,
        members: Some(members.into()),
        is_serving: true,
        is_leader: id == leader_id,
        ..HostMember::default()
    };
    let report = to_value(HostReport { member: Some(member), ..HostReport::default() }).unwrap();
    let respond = move |request| match request {
        AgentRequest::Inspect { .. } => AgentResponse::Done(report.clone()),
        AgentRequest::Change(HostChange::MoveLeader { .. }) => AgentResponse::Done(Value::Null),
        _ => AgentResponse::Failed("unhealthy cluster".to_owned()),
    };
    ConnectedHost {
        address: name.parse().unwrap(),
        agent: AgentSession::simulate(respond).unwrap(),
        report: HostReport::default(),
        has_moved_data: false,
    }
}

#[test]
fn removal_is_tried_and_ends_at_its_timeout() {
    let dir = tempfile::tempdir().unwrap();
    let args = ["cluster", "init", "a", "b", "c", "--dir", dir.path().to_str().unwrap()];
    CommandLine::parse_from(args).command.run().unwrap();
    let desired = DesiredCluster::load(&mut OutputDir::new(dir.path()).unwrap(), None).unwrap();
    let binaries = Binaries { local_dir: dir.path().to_owned(), host_dir: "/opt".to_owned() };
    let consent = ConsentArgs::default();
    let step = ClusterStep { host: "b".to_owned(), action: HostAction::RemoveMember(2) };

    for timeout in [Duration::ZERO, 2 * POLL_INTERVAL] {
        for (leader_id, reason) in [(1, "unhealthy cluster"), (2, "makes it the leader again")] {
            let fleet = Fleet {
                desired: &desired,
                binaries: &binaries,
                timeout,
                hosts: MEMBERS.map(|(id, name)| simulate_host(id, name, leader_id)).into(),
                absent_hosts: [].into(),
                uninstalled_hosts: [].into(),
                replaceable_hosts: [].into(),
                was_created: true,
            };
            let result = StepExecutor::new(fleet, &consent).remove_member(&step, 2);
            let error = format!("{:#}", result.unwrap_err());
            assert!(error.contains("still listed after") && error.contains(reason), "{error}");
        }
    }
}
