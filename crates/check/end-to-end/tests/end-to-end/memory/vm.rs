//! Runs the container workloads under cgroup v2, in a virtual machine with 16 processors.
//!
//! Unlike cgroup v1, version 2 counts socket buffers toward the limit. The member runs in the
//! cgroup `pod/etcd`, as it would under Kubernetes.

use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow};
use mainstay_end_to_end::EtcdKind;
use mainstay_testing::{TIMEOUT, http};
use tokio::runtime::Runtime;
use tokio::time::sleep;

use super::clients::check_recovery;
use super::container::{Service, run_groups};
use super::link::ClientLink;
use super::support::{connect, put_request};
use super::workload::{ClientGroup, Operation};
use crate::vm::{FileSystem, VirtualMachine};

const PROCESSOR_COUNT: usize = 16;
const MEMBER_CGROUP: &str = "pod/etcd";
/// The request timeout grows with the election timeout, and must outlast a burst in the emulator.
const LONG_TIMEOUT_FLAG: &str = "--election-timeout=50000";
/// Time after which clients count as hanging.
const DEADLINE: Duration = Duration::from_secs(780);
const LIGHT_CLIENT_INTERVAL: Duration = Duration::from_millis(500);

/// 300 MB of puts from 100 clients.
const EXCESSIVE_PUTS: ClientGroup = ClientGroup {
    id: 0,
    operation: Operation::Put,
    link: ClientLink::Direct,
    connection_count: 100,
    call_count: 300,
    key_count: 1,
    value_bytes: 1_000_000,
};

/// Returns a group for each operation, whose clients each make one call on 2 MB of keys.
fn client_groups(operations: &[Operation], count: usize, link: ClientLink) -> Vec<ClientGroup> {
    let build_group = |(id, &operation)| ClientGroup {
        id,
        operation,
        link,
        connection_count: count,
        call_count: count,
        key_count: 10,
        value_bytes: 200_000,
    };
    operations.iter().enumerate().map(build_group).collect()
}

/// Boots a machine in which the cgroup file `limit_file` sets a limit of 256 MiB.
fn start_machine(limit_file: &str) -> VirtualMachine {
    let machine = VirtualMachine::start(EtcdKind::Mainstay, FileSystem::Ext4, PROCESSOR_COUNT);
    machine.run(&format!(
        "cd /sys/fs/cgroup
        mkdir -p {MEMBER_CGROUP}
        echo +memory >cgroup.subtree_control
        echo +memory >pod/cgroup.subtree_control
        echo 256M >{limit_file}"
    ));
    machine
}

fn was_member_killed(machine: &VirtualMachine) -> bool {
    machine.run("grep '^oom_kill ' /sys/fs/cgroup/pod/memory.events") != "oom_kill 0"
}

/// Writes small values until a put fails.
async fn run_light_client(endpoint: &str) -> anyhow::Result<!> {
    let client = connect(endpoint).await;
    loop {
        client.kv().put(put_request("light".into(), 100, false)).await?;
        sleep(LIGHT_CLIENT_INTERVAL).await;
    }
}

/// Runs `groups` concurrently, together with a light client.
#[expect(clippy::print_stdout, reason = "a soak test reports its measurements")]
fn run_clients(machine: &VirtualMachine, groups: &[ClientGroup]) -> Service {
    let endpoint = machine.endpoint();
    let heavy_clients = async {
        for group in groups {
            group.write_keys(&endpoint).await.context("initial keys")?;
        }
        let service = run_groups(groups.to_vec(), endpoint.clone()).await;
        check_recovery(&endpoint).await.context("after the workload")?;
        Ok(service)
    };

    let start_time = Instant::now();
    let result = Runtime::new().expect("the runtime starts").block_on(async {
        tokio::select! {
            result = heavy_clients => result,
            Err(error) = run_light_client(&endpoint) => Err(error.context("light client")),
            () = sleep(DEADLINE) => Err(anyhow!("clients hang")),
        }
    });

    let descriptions: Vec<String> = groups.iter().map(ClientGroup::to_string).collect();
    println!("{}: {:.1?}", descriptions.join(", "), start_time.elapsed());
    result.unwrap_or_else(Service::Failed)
}

/// Asserts that the member survives `groups`, keeps serving a light client, and recovers. It may
/// refuse or disconnect the heavy clients.
#[expect(clippy::print_stdout, reason = "a soak test reports its measurements")]
fn assert_member_withstands(limit_file: &str, groups: &[ClientGroup]) {
    let machine = start_machine(limit_file);
    let member = machine.start_member(MEMBER_CGROUP, &[LONG_TIMEOUT_FLAG]);

    let service = run_clients(&machine, groups);
    assert!(
        !was_member_killed(&machine),
        "the member was killed:\n{}",
        machine.run("dmesg | tail -n 90")
    );
    match service {
        Service::Complete => println!("served all"),
        Service::Partial(error) => println!("did not serve {error:#}"),
        Service::Failed(error) => panic!("{error:#}\n{}", member.log_tail()),
    }
}

#[test]
#[ignore = "soak: needs a virtual machine"]
fn soak_budget_follows_lowest_limit_of_cgroup_and_parent() {
    let machine = start_machine("pod/memory.max");
    let member = machine.start_member(MEMBER_CGROUP, &[LONG_TIMEOUT_FLAG]);

    let http_client = http::TestHttpClient::tcp(&machine.endpoint(), TIMEOUT);
    let read_budget_bytes = || {
        let metrics = http_client.request("GET", "/metrics", &[], b"").expect("a response").text();
        let value =
            metrics.lines().find_map(|line| line.strip_prefix("mainstay_memory_budget_bytes "));
        value.expect("the metric exists").parse::<f64>().expect("a number") as u64
    };
    let initial_bytes = read_budget_bytes();
    assert!((128 << 20..=256 << 20).contains(&initial_bytes), "{initial_bytes} bytes");

    for (file, value, expected_factor) in [
        ("pod/memory.max", "1024M", 4),
        ("pod/etcd/memory.max", "768M", 3),
        ("pod/etcd/memory.high", "512M", 2),
        ("pod/etcd/memory.high", "max", 3),
    ] {
        machine.run(&format!("echo {value} >/sys/fs/cgroup/{file}"));
        member.wait_until(&format!("the budget follows {value} in {file}"), || {
            read_budget_bytes() == expected_factor * initial_bytes
        });
    }
}

#[test]
#[ignore = "soak: takes minutes in a virtual machine"]
fn soak_repeated_bursts_on_all_shards_are_served_while_memory_is_free() {
    use Operation::*;

    let machine = start_machine("pod/etcd/memory.max");
    let member = machine.start_member(MEMBER_CGROUP, &[LONG_TIMEOUT_FLAG]);
    let shard_count = machine.run("cat /proc/$(pidof etcd)/task/*/comm | grep -c ^shard-");
    assert_eq!(shard_count, PROCESSOR_COUNT.to_string());

    let puts = ClientGroup {
        connection_count: 16,
        call_count: 32,
        value_bytes: 450_000,
        id: 1,
        ..EXCESSIVE_PUTS
    };
    for operation in [List, WatchPuts] {
        let mut groups = client_groups(&[operation], PROCESSOR_COUNT, ClientLink::Direct);
        groups.push(puts);
        if let Service::Partial(error) | Service::Failed(error) = run_clients(&machine, &groups) {
            panic!("{error:#}\n{}", member.log_tail());
        }
    }
}

#[test]
#[ignore = "soak: takes minutes in a virtual machine"]
fn soak_member_withstands_puts_beyond_memory_max() {
    assert_member_withstands("pod/etcd/memory.max", &[EXCESSIVE_PUTS]);
}

#[test]
#[ignore = "soak: takes minutes in a virtual machine"]
fn soak_member_withstands_puts_beyond_limit_of_parent() {
    assert_member_withstands("pod/memory.max", &[EXCESSIVE_PUTS]);
}

/// The unread responses, 300 MB in all, fill the member's socket buffers.
#[test]
#[ignore = "soak: takes minutes in a virtual machine"]
fn soak_member_withstands_frozen_readers_beyond_memory_max() {
    let operations = [Operation::List, Operation::WatchPuts];
    let groups = client_groups(&operations, 50, ClientLink::Frozen);
    assert_member_withstands("pod/etcd/memory.max", &groups);
}

/// Proves that the puts of the other tests are too much for a member that ignores its cgroup.
#[test]
#[ignore = "soak: takes minutes in a virtual machine"]
fn soak_member_with_wrong_limit_is_killed_by_puts() {
    let machine = start_machine("pod/etcd/memory.max");
    let flags = [LONG_TIMEOUT_FLAG, "--limits=memory-bytes=8GiB"];
    let _member = machine.start_member(MEMBER_CGROUP, &flags);

    let service = run_clients(&machine, &[EXCESSIVE_PUTS]);
    assert!(was_member_killed(&machine));
    assert!(matches!(service, Service::Failed(_)));
}
