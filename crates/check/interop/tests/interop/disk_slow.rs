//! Members on a disk whose syncs take seconds, or never end.
//!
//! The tests of this module mostly wait. Tests start in the order of their names, so others run
//! meanwhile.

use std::time::{Duration, Instant};

use crate::fault::Injection;
use crate::patient;
use mainstay_client::Client;
use mainstay_interop::cluster::{Cluster, Implementation, Plan};
use mainstay_interop::{Directory, Kind, Load, Member, Start};
use mainstay_proto::etcdserverpb as pb;
use tokio::runtime::Runtime;

pub(crate) fn event_loop() -> Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("an event loop")
}

pub(crate) fn put(n: usize) -> pb::PutRequest {
    let value = n.to_string().into();
    pb::PutRequest { key: "k".into(), value, ..Default::default() }
}

/// Returns a transaction that adds a log entry without any change: a put whose condition is never
/// true.
fn entry() -> pb::TxnRequest {
    let put = pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put(0))) };
    let never = pb::Compare {
        result: pb::compare::CompareResult::Greater as i32,
        target: pb::compare::CompareTarget::Version as i32,
        key: "k".into(),
        target_union: Some(pb::compare::TargetUnion::Version(0)),
        ..Default::default()
    };
    pb::TxnRequest { compare: vec![never], success: vec![put], failure: Vec::new() }
}

pub(crate) async fn get(client: &Client, serializable: bool) -> pb::RangeResponse {
    let range = pb::RangeRequest { key: "k".into(), serializable, ..Default::default() };
    client.kv().range(range).await.expect("it reads").into_inner()
}

/// With a slow disk, a write is acknowledged only after its sync, and reads do not wait for the
/// disk.
#[test]
fn a_log_whose_syncs_take_seconds_loses_nothing_and_reads_as_ever() {
    const SYNC: Duration = Duration::from_secs(5);
    let directory = Directory::new("slow-log");
    // The timeout of requests grows with the election timeout, and must be far above a sync.
    let start =
        Start::new(Kind::Ours, &directory.path().join("m.etcd")).flag("--election-timeout=10000");
    let member = start.run().expect("ours is there");
    let runtime = event_loop();
    let mut load = Load::new(13, 8);
    let mut write = |member: &Member, count, when: &str| {
        let ran = runtime.block_on(load.run(&member.endpoint(), count, || {}));
        ran.unwrap_or_else(|why| panic!("{when}: {why}; it logged:\n{}", member.log()));
        // Writes that have timed out may still wait for the disk, and the check needs a quiet
        // store.
        mainstay_testing::until("a later entry is applied", || {
            runtime.block_on(async {
                let client = Client::connect(&member.endpoint(), &patient::options()).await;
                client.expect("it serves").kv().txn(entry()).await.is_ok()
            })
        });
        let verified = runtime.block_on(load.verify(&member.endpoint()));
        verified.unwrap_or_else(|why| panic!("{when}: {why}; it logged:\n{}", member.log()))
    };
    write(&member, 100, "before");
    let log = start.data_dir.join("member/wal/0000000000000000-0000000000000000.wal");
    let delay = format!("delay_exit={}", SYNC.as_micros());
    let path = log.display().to_string();
    let Some(injection) = Injection::of(member.pid(), "fdatasync", &delay, &path) else { return };
    runtime.block_on(async {
        let client = Client::connect(&member.endpoint(), &patient::options()).await;
        let client = client.expect("it serves");
        let begun = Instant::now();
        client.kv().txn(entry()).await.expect("it writes");
        assert!(begun.elapsed() >= SYNC, "acknowledged after {:?}", begun.elapsed());
        let unsynced = client.kv();
        let writing = tokio::spawn(async move { unsynced.clone().txn(entry()).await.map(drop) });
        // A read that waited for the sync would be answered with the write, and the next after it.
        for serializable in [true, false, true, false] {
            assert!(get(&client, serializable).await.kvs.is_empty());
        }
        assert!(!writing.is_finished(), "reads wait for the disk");
        writing.await.expect("no panic").expect("it writes");
    });
    write(&member, 16, "while every sync takes five seconds");
    member.kill();
    drop(injection);
    let member = start.run().expect("ours is there");
    write(&member, 100, "in its next life");
}

/// A leader whose disk hangs loses its leadership to a member with a working disk.
#[test]
fn a_leader_whose_log_is_stuck_hands_over() {
    let Some(mut cluster) = Plan::new("stuck-log", &[Implementation::Ours; 3]).start() else {
        return;
    };
    let leader = cluster.leader();
    let node = &cluster.nodes[leader];
    let log = node.dir().join("member/wal/0000000000000000-0000000000000000.wal");
    let pid = node.pid().expect("it runs");
    let path = log.display().to_string();
    let Some(injection) = Injection::of(pid, "fdatasync", "delay_exit=600000000", &path) else {
        return;
    };
    let other = (leader + 1) % 3;
    let write = |cluster: &Cluster| {
        cluster.query(other, |client| async move { client.kv().put(put(1)).await.map(drop) })
    };
    cluster.eventually("a quorum has it without the leader's disk", |cluster| {
        let written = write(cluster);
        // After a stall the write may time out, or meet the change of the leader.
        assert!(written.is_ok() || !mainstay_testing::is_soak(), "{written:?}");
        written.ok()
    });
    cluster.eventually("another leads", |cluster| {
        let leads = cluster.status(other).ok()?.leader;
        (leads != 0 && leads != cluster.nodes[leader].id).then_some(())
    });
    cluster.eventually("the next leader writes", |cluster| write(cluster).ok());
    drop(injection);
}
