//! Runs the same workloads against upstream etcd and Mainstay, in cgroups of the same size.
//!
//! Mainstay must serve whatever upstream etcd serves there. With a workload that no member could hold,
//! it must survive and keep serving a light client. Mainstay runs 16 shards, whose heaps waste the
//! most memory, and that needs the development build.

use mainstay_end_to_end::EtcdKind;

use super::container::{Service, run_in_container};
use super::link::ClientLink;
use super::support::raise_descriptor_limit;
use super::workload::{ClientGroup, DiskBehavior, Operation, Workload};

const LIMIT_MIB: u64 = 256;
const SLOW_LINK: ClientLink = ClientLink::Slow { bytes_per_second: 500_000 };

/// Each group has its operation, its link, and the numbers of connections, calls, keys and bytes in a
/// value.
fn create_workload(disk: DiskBehavior, groups: &[(Operation, ClientLink, [usize; 4])]) -> Workload {
    let to_group = |(id, &(operation, link, sizes)): (usize, &(_, _, [usize; 4]))| {
        let [connection_count, call_count, key_count, value_bytes] = sizes;
        ClientGroup { id, operation, link, connection_count, call_count, key_count, value_bytes }
    };
    Workload {
        limit_mib: LIMIT_MIB,
        disk,
        groups: groups.iter().enumerate().map(to_group).collect(),
    }
}

#[expect(clippy::print_stdout, reason = "a soak test reports its measurements")]
fn assert_served(kind: EtcdKind, workload: &Workload) {
    raise_descriptor_limit();
    let outcome = run_in_container(kind, workload);
    println!("{workload} | {kind:?}: {outcome}");
    assert!(matches!(outcome.service, Service::Complete), "{workload} | {kind:?}: {outcome}");
}

#[test]
#[ignore = "soak: needs root for cgroups"]
fn soak_workloads_that_upstream_serves_are_served() {
    use ClientLink::{Direct, Distant, Frozen};
    use Operation::*;

    let writes = [
        (Put, Direct, [8, 16, 1, 1_000_000]),
        (Txn, SLOW_LINK, [8, 8, 40, 8_000]),
        (Delete, Distant, [1, 1, 4_000, 1_000]),
    ];
    let reads = [
        (List, Frozen, [8, 8, 20, 100_000]),
        (Idle, Direct, [1_000, 1_000, 1, 1]),
        (FilteredTxn, Direct, [1, 1, 500, 8_000]),
    ];
    let watches =
        [(WatchPuts, SLOW_LINK, [8, 8, 8, 100_000]), (WatchDelete, Frozen, [8, 8, 1_000, 1_000])];
    for workload in [
        create_workload(DiskBehavior::Stalled, &writes),
        create_workload(DiskBehavior::Healthy, &reads),
        create_workload(DiskBehavior::SlowDatabase, &watches),
    ] {
        assert_served(EtcdKind::Upstream, &workload);
        assert_served(EtcdKind::Mainstay, &workload);
    }
}

/// Writing the backlog after the stall takes memory, for which writers may be disconnected.
#[test]
#[ignore = "soak: needs root for cgroups"]
fn soak_member_and_light_client_survive_puts_that_exceed_container_during_disk_stall() {
    raise_descriptor_limit();
    let puts = [(Operation::Put, ClientLink::Direct, [100, 320, 1, 1_000_000])];
    let workload = create_workload(DiskBehavior::Stalled, &puts);
    let outcome = run_in_container(EtcdKind::Mainstay, &workload);
    assert!(!matches!(outcome.service, Service::Failed(_)), "{outcome}");
}
