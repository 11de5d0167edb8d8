//! An unavailable member whose audit log hangs too, as it does on the same disk as the data.

use std::fs::File;

use tokio::task::JoinSet;

use super::*;

/// Sends many puts and reads at once, and checks that the member turns each of them away.
async fn assert_calls_are_turned_away(client: Client) -> Result<(), tonic::Status> {
    fn with_failover<T>(message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        request.metadata_mut().insert("mainstay-failover", "true".parse().expect("ASCII"));
        request
    }

    let mut calls = JoinSet::new();
    for _ in 0..250 {
        let mut kv = client.kv();
        calls.spawn(async move {
            let put = pb::PutRequest { key: "key".into(), ..Default::default() };
            let range = pb::RangeRequest { key: "key".into(), ..Default::default() };
            [
                kv.put(with_failover(put)).await.expect_err("the member has no leader"),
                kv.range(with_failover(range)).await.expect_err("the member has no leader"),
            ]
        });
    }
    for status in calls.join_all().await.concat() {
        assert!(status.message().contains("has not executed the request"), "{status}");
    }
    Ok(())
}

#[test]
fn unavailable_member_turns_calls_away_while_audit_log_is_full() {
    let mut cluster = start_cluster("audit-hangs", EtcdKind::Mainstay);
    let path = cluster.directory().join("audit.log");
    assert!(Command::new("mkfifo").arg(&path).status().expect("mkfifo runs").success());
    let _unread_pipe = File::options().read(true).write(true).open(&path).expect("the pipe opens");
    cluster.stop(FAULTY);
    cluster.spawn(FAULTY, &[format!("--audit-log-path={}", path.display())]);
    cluster.wait_healthy(FAULTY);
    isolate_faulty_member(&mut cluster);

    // The last round starts when the queue is already full.
    let mut has_lost_records = false;
    while !has_lost_records {
        let metrics = cluster.http_get(FAULTY, "/metrics").expect("the member serves metrics");
        has_lost_records = !metrics.contains("\nmainstay_audit_lost_total 0\n");
        cluster.query(FAULTY, assert_calls_are_turned_away).expect("no call waits");
    }
}
