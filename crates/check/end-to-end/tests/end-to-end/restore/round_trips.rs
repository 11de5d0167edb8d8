//! Saves and restores snapshots in both directions. The restored member must have the same keys,
//! revisions, leases and hashes as the original.

use std::fs;
use std::path::Path;

use mainstay_end_to_end::{
    EtcdKind, LaunchSpec, UpstreamBinary, UpstreamVersion, mainstay_binary, require_upstream_binary,
};

use crate::restore::support::{
    SavedSnapshot, restore, restore_args, run, run_ok, save_snapshot, save_snapshot_at_version,
};

/// Copies a restored directory, and returns the settings to run `kind` on it with the same ports.
fn copy_data_dir(spec: &LaunchSpec, kind: EtcdKind) -> LaunchSpec {
    let destination = spec.data_dir.with_extension(format!("for-{kind:?}"));
    let result =
        std::process::Command::new("cp").arg("-a").arg(&spec.data_dir).arg(&destination).status();
    assert!(result.is_ok_and(|status| status.success()));
    LaunchSpec { data_dir: destination, ..spec.with_kind(kind) }
}

/// Restores once with `program`, and starts both Mainstay and upstream on the result.
fn check_restore_with_both_servers(
    snapshot: &SavedSnapshot,
    program: &Path,
    name: &str,
    extra_flags: &[&str],
) {
    let spec = snapshot.launch_spec(EtcdKind::Mainstay, name);
    restore(program, &snapshot.file, &spec, extra_flags);
    let upstream_spec = copy_data_dir(&spec, EtcdKind::Upstream);
    snapshot.start_and_verify_member(&spec, &format!("{name}, Mainstay")).stop();
    snapshot.start_and_verify_member(&upstream_spec, &format!("{name}, upstream")).stop();

    // After Mainstay has used the directory, upstream must still accept it.
    let upstream = spec.with_kind(EtcdKind::Upstream).run();
    upstream.stop();
}

#[test]
#[ignore = "needs upstream etcd"]
fn mainstay_tools_restore_etcd_3_5_snapshot() {
    let snapshot = save_snapshot_at_version(EtcdKind::Upstream, "real", UpstreamVersion::V3516);
    check_restore_with_both_servers(&snapshot, &mainstay_binary("etcdutl"), "etcdutl", &[]);
    check_restore_with_both_servers(&snapshot, &mainstay_binary("etcdctl"), "etcdctl", &[]);

    let wal_dir = snapshot.directory.path().join("elsewhere/wal").display().to_string();
    let spec =
        snapshot.launch_spec(EtcdKind::Mainstay, "apart").flag(&format!("--wal-dir={wal_dir}"));
    restore(&mainstay_binary("etcdutl"), &snapshot.file, &spec, &[&format!("--wal-dir={wal_dir}")]);
    snapshot.start_and_verify_member(&spec, "wal elsewhere").stop();
}

#[test]
#[ignore = "needs upstream etcd"]
fn upstream_tools_restore_mainstay_snapshot_at_cluster_version_3_5() {
    let upstream_etcdutl = require_upstream_binary(UpstreamBinary::Etcdutl35);
    let upstream_etcdctl = require_upstream_binary(UpstreamBinary::Etcdctl35);
    let snapshot = save_snapshot_at_version(EtcdKind::Mainstay, "ours35", UpstreamVersion::V3516);
    check_restore_with_both_servers(&snapshot, &upstream_etcdutl, "etcdutl", &[]);
    check_restore_with_both_servers(&snapshot, &upstream_etcdctl, "etcdctl", &[]);
}

#[test]
#[ignore = "needs upstream etcd"]
fn restore_downgrades_3_7_snapshot_only_with_target_version() {
    let mut snapshot = save_snapshot(EtcdKind::Mainstay, "ours37");
    snapshot.upstream_version = UpstreamVersion::V3516;
    check_restore_with_both_servers(
        &snapshot,
        &mainstay_binary("etcdutl"),
        "target-3.5",
        &["--target-version", "3.5"],
    );

    let spec = snapshot.launch_spec(EtcdKind::Mainstay, "as it is");
    restore(&mainstay_binary("etcdutl"), &snapshot.file, &spec, &[]);
    let member = snapshot.start_and_verify_member(&spec, "3.7");
    assert_eq!(snapshot.read_state(&member).cluster_version, "3.7.0");
    member.stop();
}

fn check_restore_of_copied_database(kind: EtcdKind) {
    let snapshot = save_snapshot(kind, &format!("copy-{kind:?}"));
    let db = snapshot.directory.path().join("copy.db");
    fs::copy(snapshot.data_dir.join("member/snap/db"), &db).expect("the file is copied");

    let spec = snapshot.launch_spec(EtcdKind::Mainstay, "copy");
    let args = restore_args(&db, &spec);
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let output = run(&mainstay_binary("etcdutl"), &args);
    assert_eq!(output.code, Some(1));
    let expected_error = "Error: snapshot missing hash but --skip-hash-check=false";
    assert_eq!(output.error_line(), expected_error);
    assert!(!spec.data_dir.exists());

    restore(&mainstay_binary("etcdutl"), &db, &spec, &["--skip-hash-check"]);
    snapshot.start_and_verify_member(&spec, &format!("a copy of {kind:?}'s db")).stop();
}

#[test]
fn restore_of_copied_database_requires_skip_hash_check() {
    check_restore_of_copied_database(EtcdKind::Mainstay);
}

#[test]
#[ignore = "needs upstream etcd"]
fn restore_of_copied_upstream_database_requires_skip_hash_check() {
    check_restore_of_copied_database(EtcdKind::Upstream);
}

#[test]
#[ignore = "needs upstream etcd"]
fn snapshot_status_matches_upstream() {
    let upstream_etcdutl = require_upstream_binary(UpstreamBinary::Etcdutl);
    for kind in [EtcdKind::Mainstay, EtcdKind::Upstream] {
        let snapshot = save_snapshot(kind, &format!("status-{kind:?}"));
        let file = snapshot.file.display().to_string();
        let snapshot_status = |program: &Path| -> serde_json::Value {
            let output = run_ok(program, &["snapshot", "status", &file, "-w", "json"]);
            serde_json::from_str(&output.stdout).expect("valid JSON")
        };

        let upstream = snapshot_status(&upstream_etcdutl);
        let mainstay = snapshot_status(&mainstay_binary("etcdutl"));
        assert_eq!(mainstay, upstream);
        let live_key_count = snapshot.state.rows[&snapshot.state.revision].len();
        assert_eq!(mainstay["totalKey"], live_key_count);

        let etcdctl_output =
            run(&mainstay_binary("etcdctl"), &["snapshot", "status", &file, "-w", "json"]);
        let notice = "Deprecated: Use `etcdutl snapshot status` instead.\n\n";
        assert!(etcdctl_output.stderr.ends_with(notice), "{etcdctl_output:?}");
        assert_eq!(
            serde_json::from_str::<serde_json::Value>(&etcdctl_output.stdout).expect("valid JSON"),
            mainstay
        );
    }
}
