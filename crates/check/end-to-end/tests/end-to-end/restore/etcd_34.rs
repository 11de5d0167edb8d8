//! Restores snapshots that were saved by etcd 3.4, or with its etcdctl.

use std::process::Command;

use mainstay_end_to_end::{
    EtcdKind, LaunchSpec, TestDirectory, UpstreamBinary, UpstreamVersion, free_ports,
    mainstay_binary, require_upstream_binary,
};
use mainstay_testing::{EtcdProcess, MemberFlags, MemberPorts, until};

use crate::restore::files::assert_data_dirs_match;
use crate::restore::support::{MemberProcess, restore, run, run_ok};

#[test]
#[ignore = "needs upstream etcd"]
fn restore_accepts_etcd_3_4_snapshot() {
    let etcd_34 = require_upstream_binary(UpstreamBinary::Etcd34);
    let etcdctl_34 = require_upstream_binary(UpstreamBinary::Etcdctl34);
    let upstream_etcdutl = require_upstream_binary(UpstreamBinary::Etcdutl35);

    let directory = TestDirectory::new("restore-34");
    let ports = free_ports();
    let endpoint_flag = format!("--endpoints=127.0.0.1:{}", ports.client);
    let snapshot_file = directory.path().join("s.db");
    {
        let _member =
            MemberProcess::start_single(&etcd_34, &directory.path().join("34.etcd"), ports, &[]);
        for n in 1..30 {
            run_ok(&etcdctl_34, &["put", &format!("k{}", n % 7), &format!("v{n}"), &endpoint_flag]);
        }
        run_ok(&etcdctl_34, &["del", "k3", &endpoint_flag]);
        run_ok(&etcdctl_34, &["compaction", "9", &endpoint_flag]);
        run_ok(
            &etcdctl_34,
            &["snapshot", "save", &snapshot_file.display().to_string(), &endpoint_flag],
        );
    }

    let mut results = Vec::new();
    for kind in [EtcdKind::Mainstay, EtcdKind::Upstream] {
        let spec = LaunchSpec::new(kind, &directory.path().join(format!("{kind:?}")))
            .with_upstream(UpstreamVersion::V3516);
        restore(&mainstay_binary("etcdutl"), &snapshot_file, &spec, &[]);
        let reference_spec =
            LaunchSpec { data_dir: directory.path().join(format!("{kind:?}-ref")), ..spec.clone() };
        restore(&upstream_etcdutl, &snapshot_file, &reference_spec, &[]);

        let member = spec.run();
        let endpoint_flag = format!("--endpoints={}", member.endpoint());
        let key_values =
            run_ok(&mainstay_binary("etcdctl"), &["get", "--prefix", "k", &endpoint_flag]).stdout;
        let hash_json = run_ok(
            &mainstay_binary("etcdctl"),
            &["endpoint", "hashkv", "-w", "json", &endpoint_flag],
        )
        .stdout;
        let hash: serde_json::Value = serde_json::from_str(&hash_json).expect("valid JSON");
        let version = member.http_get("/version").expect("the member responds");
        assert!(version.contains("\"etcdcluster\":\"3.5.0\""), "{kind:?}: {version}");
        run_ok(&mainstay_binary("etcdctl"), &["put", "new", "value", &endpoint_flag]);
        results.push((key_values, hash[0]["HashKV"]["hash"].clone()));
        member.stop();

        // The restored database must differ from upstream's in the cluster version. Mainstay's
        // etcdutl does not restore a version below 3.5, because a Mainstay member would keep it.
        let converted_spec = LaunchSpec {
            data_dir: directory.path().join(format!("{kind:?}-again")),
            ..spec.clone()
        };
        restore(
            &mainstay_binary("etcdutl"),
            &snapshot_file,
            &converted_spec,
            &["--target-version=3.5"],
        );
        let comparison = std::panic::catch_unwind(|| {
            assert_data_dirs_match(&converted_spec.data_dir, &reference_spec.data_dir, "3.4")
        });
        let panic_payload = comparison.expect_err("the cluster versions differ");
        let message =
            panic_payload.downcast_ref::<String>().map(String::as_str).unwrap_or_default();
        assert!(message.contains("clusterVersion"), "{message}");
    }

    assert_eq!(results[0], results[1], "Mainstay and etcd 3.5.16 differ");
    let (key_values, _) = &results[0];
    assert!(key_values.contains("k6\n"), "{results:?}");
}

/// etcdctl 3.4 leaves the old cluster's members in the database.
#[test]
#[ignore = "needs upstream etcd"]
fn directory_restored_by_etcdctl_3_4_is_served_at_every_cluster_version() {
    let etcdctl_34 = require_upstream_binary(UpstreamBinary::Etcdctl34);
    let etcdctl = mainstay_binary("etcdctl");
    for version in ["3.5", "3.6", "3.7"] {
        let directory = TestDirectory::new("restored-by-34");
        let snapshot = directory.path().join("s.db").display().to_string();
        let mut spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("old"));
        spec.flags.push(format!("--initial-cluster-version={version}"));
        let member = spec.run();
        let endpoint_flag = format!("--endpoints={}", member.endpoint());
        run_ok(&etcdctl, &["put", "saved", "yes", &endpoint_flag]);
        until("the cluster has its version", || {
            member
                .http_get("/version")
                .is_ok_and(|json| json.contains(&format!(r#"cluster":"{version}"#)))
        });
        run_ok(&etcdctl_34, &["snapshot", "save", &snapshot, &endpoint_flag]);
        member.stop();

        for member_count in [1, 3] {
            let ports: Vec<MemberPorts> = (0..member_count).map(|_| free_ports()).collect();
            let peer_url = |index: usize| format!("http://127.0.0.1:{}", ports[index].peer);
            let data_dir = |index| directory.path().join(format!("{member_count}-{index}"));
            let entries = (0..member_count).map(|index| format!("m{index}={}", peer_url(index)));
            let cluster_flag = format!("--initial-cluster={}", Vec::from_iter(entries).join(","));
            for index in 0..member_count {
                let name_flag = format!("--name=m{index}");
                let dir_flag = format!("--data-dir={}", data_dir(index).display());
                let url_flag = format!("--initial-advertise-peer-urls={}", peer_url(index));
                let flags = [&name_flag, &dir_flag, &url_flag, &cluster_flag].map(String::as_str);
                run_ok(&etcdctl_34, &[&["snapshot", "restore", &snapshot], &flags[..]].concat());
            }

            for _restart in 0..2 {
                let start = |index: usize| {
                    let flags =
                        MemberFlags::loopback(&format!("m{index}"), &data_dir(index), ports[index]);
                    let mut command = Command::new(mainstay_binary("etcd"));
                    command.args(flags.to_args()).arg(&cluster_flag);
                    EtcdProcess::spawn(command)
                };
                let _members: Vec<EtcdProcess> = (0..member_count).map(start).collect();
                for member_ports in &ports {
                    let endpoint_flag = format!("--endpoints=127.0.0.1:{}", member_ports.client);
                    let query = |args: &[&str]| run(&etcdctl, &[args, &[&endpoint_flag]].concat());
                    until("a write succeeds", || query(&["put", "new", "yes"]).code == Some(0));
                    assert_eq!(query(&["get", "saved"]).stdout, "saved\nyes\n");
                    assert_eq!(query(&["member", "list"]).stdout.lines().count(), member_count);
                }
            }
        }
    }
}
