//! Lines of etcd's log that alerts and runbooks search for.

use mainstay_interop::cluster::{Cluster, Implementation, Plan};
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::until;
use pb::alarm_request::AlarmAction;

fn wait_for(cluster: &Cluster, n: usize, text: &str) {
    until(text, || cluster.nodes[n].log().contains(text));
}

#[test]
fn elections_alarms_and_slow_reads_are_logged_in_etcds_words() {
    let plan =
        Plan::new("log-texts", &[Implementation::Ours; 2]).flag("--quota-backend-bytes=1000000");
    let Some(mut cluster) = plan.start() else { return };
    let leader = cluster.leader();
    let follower = 1 - leader;
    let id = cluster.nodes[leader].id;
    wait_for(&cluster, leader, &format!("{id:x} is starting a new election at term "));
    for role in ["follower", "pre-candidate", "candidate", "leader"] {
        wait_for(&cluster, leader, &format!("{id:x} became {role} at term "));
    }
    wait_for(&cluster, follower, "\"starting local member");
    wait_for(&cluster, follower, "set initial cluster version");

    let put =
        pb::PutRequest { key: "k".into(), value: vec![0; 1_000_000].into(), ..Default::default() };
    let refused = cluster.query(leader, |client| async move { client.kv().put(put).await });
    refused.expect_err("the value is larger than the quota");
    wait_for(&cluster, leader, "message exceeded backend quota; raising alarm");
    wait_for(&cluster, follower, &format!(r#""alarm raised","alarm":"NOSPACE","from":"{id:x}""#));
    // The response has an error status.
    let _ = cluster.http_get(follower, "/health");
    wait_for(&cluster, follower, "serving /health false due to an alarm");
    let action = AlarmAction::Deactivate.into();
    let alarm = pb::AlarmType::Nospace.into();
    let disarm = pb::AlarmRequest { action, member_id: id, alarm };
    let disarmed =
        cluster.query(leader, |client| async move { client.maintenance().alarm(disarm).await });
    disarmed.expect("it is disarmed");
    wait_for(&cluster, follower, "alarm disarmed");

    // A busy machine may have changed the leader.
    let leader = cluster.leader();
    cluster.nodes[1 - leader].pause();
    wait_for(&cluster, leader, "stepped down to follower since quorum is not active");
    let endpoint = cluster.nodes[leader].endpoint();
    let mut get = crate::patient::etcdctl(mainstay_interop::our_program("etcdctl"));
    let _get = mainstay_interop::InteractiveProcess::start(get.args([
        "--endpoints",
        &endpoint,
        "get",
        "k",
    ]));
    wait_for(&cluster, leader, "waiting for ReadIndex response took too long, retrying");
}
