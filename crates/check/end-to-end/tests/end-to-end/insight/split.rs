//! Tests that `doctor` notices endpoints that disagree about the cluster.

use super::*;

fn cluster_spec(size: usize) -> ClusterSpec {
    ClusterSpec::new("split", &vec![EtcdKind::Mainstay; size])
}

/// Runs `doctor`, and returns `passed`, `unknown` or the severity for the rule `split`.
fn check_split(endpoints: &[&str]) -> String {
    let output = long_timeouts::etcdctl(mainstay_binary("etcdctl"))
        .args(["doctor", "-w", "json", "--endpoints", &endpoints.join(",")])
        .output()
        .expect("etcdctl runs");
    let report: Value =
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));

    let finding = &report["findings"][0];
    if finding["rule"] == "split" {
        return finding["severity"].as_str().expect("a string").to_owned();
    }
    let has_rule = |section: &&str| report[*section].to_string().contains("\"split\"");
    ["passed", "unknown"].into_iter().find(has_rule).expect("the rule is listed").to_owned()
}

#[test]
fn doctor_does_not_pass_foreign_or_unreachable_endpoint() {
    let cluster = cluster_spec(1).start();
    let mut foreign_cluster = cluster_spec(1).start();
    let endpoint = cluster.nodes[0].endpoint();
    let foreign_endpoint = foreign_cluster.nodes[0].endpoint();

    assert_eq!(check_split(&[&endpoint, &endpoint, &format!("http://{endpoint}")]), "passed");
    assert_eq!(check_split(&[&endpoint, &foreign_endpoint]), "critical");

    foreign_cluster.stop(0);
    assert_eq!(check_split(&[&endpoint, &foreign_endpoint]), "unknown");
}

#[test]
fn doctor_reports_old_members_that_serve_after_forced_recovery() {
    let mut cluster = cluster_spec(3).with_relays().start();
    let survivor = cluster.nodes[0].endpoint();
    let old_member = cluster.nodes[1].endpoint();
    assert_eq!(check_split(&[&survivor, &old_member]), "passed");

    cluster.stop(0);
    cluster.partition(&[0], &[1, 2]);
    cluster.spawn(0, &["--force-new-cluster".to_owned()]);
    cluster.wait_all_healthy();

    assert_eq!(check_split(&[&survivor, &old_member]), "critical");
    assert_eq!(check_split(&[&old_member]), "critical");
}

#[test]
fn doctor_does_not_report_lagging_member_list_as_split() {
    let spec = cluster_spec(3).with_relays().flag("--strict-reconfig-check=false");
    let mut cluster = spec.start();
    cluster.move_leader(0);
    let new_member = cluster.new_node(EtcdKind::Mainstay);
    cluster.partition(&[2], &[0, 1, new_member]);
    cluster.add_member(0, new_member, false).expect("the member is added");
    cluster.join(new_member, &[0, 1, 2]);
    cluster.wait_healthy(new_member);

    assert_eq!(check_split(&[&cluster.nodes[0].endpoint()]), "unknown");
}
