//! Mainstay, its gRPC proxy and upstream etcd follow the watch protocol under a load that compacts.
//!
//! The fault tests check the same rules. These tests add frequent progress notifications, and
//! ensure that the load has seen every kind of response.

use mainstay_end_to_end::load::{Load, LoadOptions, LoadReport, ResponseKind};
use mainstay_end_to_end::{EtcdKind, LaunchSpec, StandaloneMember, TestDirectory};
use mainstay_testing::until;

use crate::grpc_proxy::start_mainstay_proxy;

/// More revisions than upstream etcd sends to a lagging watcher at a time.
const WRITE_COUNT: usize = 1_500;

fn start_member(kind: EtcdKind, directory: &TestDirectory) -> StandaloneMember {
    LaunchSpec::new(kind, &directory.path().join("m.etcd"))
        .flag("--watch-progress-notify-interval=100ms")
        .run()
}

/// Runs a load until a compaction has canceled a watcher, and verifies it.
fn check_compacting_load(endpoint: &str) -> LoadReport {
    let load = Load::new(LoadOptions::background(1, 1, true));
    load.add_member(0, endpoint);
    for kind in [ResponseKind::Events, ResponseKind::Progress, ResponseKind::WatchCompacted] {
        until(&format!("the load receives {kind:?} three times"), || {
            load.speed_up(None);
            load.response_count(None, kind) >= 3
        });
    }
    load.verify(&[(0, endpoint.to_owned())]).unwrap_or_else(|error| panic!("{error}"))
}

/// Writes a long history, which the verification then watches from its start.
fn check_long_history(member: &StandaloneMember) {
    let load = Load::new(LoadOptions::bursts(1, 8));
    member.run_load(&load, WRITE_COUNT);
    let report = member.verify_load(&load, "after the load");
    assert!(report.revisions > 1_000, "{report:?}");
}

#[test]
fn member_follows_watch_protocol_under_compaction() {
    let directory = TestDirectory::new("watch-protocol");
    let member = start_member(EtcdKind::Mainstay, &directory);
    let report = check_compacting_load(&member.endpoint());
    assert_eq!(report.upstream_watch_streams, 0, "Mainstay must have no exemptions");
}

#[test]
fn member_follows_watch_protocol_for_long_history() {
    let directory = TestDirectory::new("watch-protocol-long");
    check_long_history(&start_member(EtcdKind::Mainstay, &directory));
}

#[test]
fn grpc_proxy_follows_watch_protocol_under_compaction() {
    let directory = TestDirectory::new("watch-protocol-proxy");
    let member = start_member(EtcdKind::Mainstay, &directory);
    let proxy = start_mainstay_proxy(&member.endpoint(), &[]);
    let report = check_compacting_load(&proxy.address);
    assert_eq!(report.upstream_watch_streams, 0, "the proxy must have no exemptions");
}

#[test]
#[ignore = "needs upstream etcd"]
fn upstream_follows_watch_protocol_under_compaction() {
    let directory = TestDirectory::new("watch-protocol-upstream");
    let member = start_member(EtcdKind::Upstream, &directory);
    let report = check_compacting_load(&member.endpoint());
    assert_eq!(report.upstream_watch_streams, report.watch_streams);
}

#[test]
#[ignore = "needs upstream etcd"]
fn upstream_follows_watch_protocol_for_long_history() {
    let directory = TestDirectory::new("watch-protocol-upstream-long");
    check_long_history(&start_member(EtcdKind::Upstream, &directory));
}
