//! Checks the memory for a large key index, and the warning if that memory is not available.

use mainstay_end_to_end::{EtcdKind, LaunchSpec, TestDirectory};
use mainstay_proto::etcdserverpb as pb;

use super::support::{connect, peak_anonymous_mib, put_request};
use crate::long_timeouts::LONG_ELECTION_TIMEOUT_FLAG;

#[tokio::test]
async fn startup_names_required_memory_before_index_exceeds_limit() {
    const LIMIT_MIB: u64 = 32;
    let directory = TestDirectory::new("memory-warning");
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"))
        .flag(LONG_ELECTION_TIMEOUT_FLAG);
    let member = spec.run();
    let client = connect(&member.endpoint()).await;
    for n in 0..100 {
        let long_key = format!("{n:04}").repeat(100_000);
        client.kv().put(put_request(long_key, 1, false)).await.expect("the put succeeds");
    }
    assert!(!member.startup_log().contains("estimated-need-mib"));
    drop(client);
    member.stop();

    let spec = spec.flag(&format!("--limits=memory-bytes={LIMIT_MIB}MiB"));
    let process = spec.spawn();
    process.wait_for_log("ready to serve client requests");
    let log = process.log();
    let line = log.lines().find(|line| line.contains("estimated-need-mib")).expect("a warning");
    let warning: serde_json::Value = serde_json::from_str(line).expect("the log is JSON");
    let field = |name: &str| warning[name].as_u64().expect("the field is a number");

    assert!(field("index-bytes") < LIMIT_MIB << 20, "{warning}");
    let peak_mib = peak_anonymous_mib(process.pid());
    let plausible_mib = peak_mib..3 * peak_mib;
    assert!(plausible_mib.contains(&field("estimated-need-mib")), "{peak_mib} MiB: {warning}");
}

/// Upstream etcd 3.7 needs about 160 MiB to start with this history.
#[tokio::test]
#[ignore = "soak: writes 4.2 million changes"]
async fn soak_member_starts_with_months_of_history_in_little_memory() {
    let directory = TestDirectory::new("memory-history");
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"))
        .flag("--snapshot-count=500");
    let member = spec.run();
    let client = connect(&member.endpoint()).await;

    let puts = (0..128).map(|n| put_request(format!("key-{n}"), 1, false));
    let to_op = |put| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) };
    let txn = pb::TxnRequest { success: puts.map(to_op).collect(), ..Default::default() };
    for _ in 0..4_200_000 / 128 {
        client.kv().txn(txn.clone()).await.expect("the transaction succeeds");
    }
    member.kill();

    std::fs::remove_dir_all(spec.data_dir.join("member/mainstay")).expect("the directory exists");
    let member = spec.run();
    let peak_mib = peak_anonymous_mib(member.pid());
    assert!(peak_mib < 80, "{peak_mib} MiB");
}
