//! Checks that Mainstay logs the upstream messages that alerts and runbooks search for.
//! `surface` compares those of startup, elections and shutdown.

use mainstay_end_to_end::EtcdKind;
use mainstay_end_to_end::cluster::{ClusterSpec, ProcessCluster};
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::until;
use pb::alarm_request::AlarmAction;

fn wait_for_log(cluster: &ProcessCluster, index: usize, message: &str) {
    until(message, || cluster.nodes[index].log().contains(message));
}

#[test]
fn log_messages_for_alarms_lost_quorum_and_slow_reads_match_upstream() {
    let cluster_spec = ClusterSpec::new("log-texts", &[EtcdKind::Mainstay; 2])
        .flag("--quota-backend-bytes=1000000");
    let mut cluster = cluster_spec.start();

    let leader = cluster.wait_for_leader();
    let follower = 1 - leader;
    let leader_id = cluster.nodes[leader].id;

    let put =
        pb::PutRequest { key: "k".into(), value: vec![0; 1_000_000].into(), ..Default::default() };
    let put_result = cluster.query(leader, |client| async move { client.kv().put(put).await });
    put_result.expect_err("the value is larger than the quota");
    wait_for_log(&cluster, leader, "message exceeded backend quota; raising alarm");
    wait_for_log(
        &cluster,
        follower,
        &format!(r#""alarm raised","alarm":"NOSPACE","from":"{leader_id:x}""#),
    );

    // `/health` returns an error during an alarm. Only its log line matters here.
    let _ = cluster.http_get(follower, "/health");
    wait_for_log(&cluster, follower, "serving /health false due to an alarm");

    let action = AlarmAction::Deactivate.into();
    let alarm = pb::AlarmType::Nospace.into();
    let disarm_request = pb::AlarmRequest { action, member_id: leader_id, alarm };
    let disarm_result = cluster
        .query(leader, |client| async move { client.maintenance().alarm(disarm_request).await });
    disarm_result.expect("the alarm is disarmed");
    wait_for_log(&cluster, follower, "alarm disarmed");

    // On a busy machine, the leader may have changed in the meantime.
    let leader = cluster.wait_for_leader();
    cluster.nodes[1 - leader].pause();
    wait_for_log(&cluster, leader, "stepped down to follower since quorum is not active");

    let endpoint = cluster.nodes[leader].endpoint();
    let mut command =
        crate::long_timeouts::etcdctl(mainstay_end_to_end::mainstay_binary("etcdctl"));
    command.args(["--endpoints", &endpoint, "get", "k"]);
    let _pending_read = mainstay_end_to_end::InteractiveProcess::start(&mut command);
    wait_for_log(&cluster, leader, "waiting for ReadIndex response took too long, retrying");
}
