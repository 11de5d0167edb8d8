//! Tests that `doctor` reports an expiring certificate of another client.

use std::time::{Duration, UNIX_EPOCH};

use mainstay_testing::ca::{TestCa, replace_file};
use mainstay_testing::{EtcdProcess, MemberFlags, TestDirectory, free_ports};
use rcgen::{DnType, date_time_ymd};

use super::*;

#[test]
fn doctor_reports_expiring_client_certificate_after_its_use() {
    let temp_dir = TestDirectory::new("client-expiry");
    let directory = temp_dir.path();
    let ca = TestCa::new();
    replace_file(directory, "ca.crt", ca.pem());
    ca.issue_cert().write_files(directory, "member");
    let now = date_time_ymd(1970, 1, 1) + UNIX_EPOCH.elapsed().expect("the clock is set");
    let expiring_cert = ca.issue_cert_with(|params| {
        params.distinguished_name.push(DnType::CommonName, "patroni");
        params.not_after = now + Duration::from_secs(5 * 86_400);
    });
    expiring_cert.write_files(directory, "patroni");

    let ports = free_ports();
    let client_url = format!("https://127.0.0.1:{}", ports.client);
    let peer_url = format!("http://127.0.0.1:{}", ports.peer);
    let flags = MemberFlags::new("m1", &directory.join("data"), &client_url, &peer_url);
    let mut command = Command::new(mainstay_binary("etcd"));
    command.current_dir(directory).args(flags.to_single_member_args());
    command.args(["--cert-file=member.crt", "--key-file=member.key", "--trusted-ca-file=ca.crt"]);
    let member = EtcdProcess::spawn(command);

    let run_as = |name: &str, args: &[&str]| {
        long_timeouts::etcdctl(mainstay_binary("etcdctl"))
            .current_dir(directory)
            .args(["--endpoints", &client_url, "--cacert=ca.crt"])
            .args([format!("--cert={name}.crt"), format!("--key={name}.key")])
            .args(args)
            .output()
            .expect("etcdctl runs")
    };
    let run_doctor = || String::from_utf8(run_as("member", &["doctor"]).stdout).expect("UTF-8");
    member.wait_until("a read", || run_as("member", &["get", "key"]).status.success());
    assert!(!run_doctor().contains("client-certificate"));

    assert!(run_as("patroni", &["get", "key"]).status.success());
    assert_contains(&run_doctor(), "A client certificate for patroni expires in");
}
