//! Tests that `kubeadm-backup.sh` approves neither a stale nor a corrupt member.

use mainstay_end_to_end::EtcdKind;
use mainstay_end_to_end::cluster::{ClusterSpec, ProcessCluster};
use mainstay_proto::etcdserverpb as pb;

use super::*;

/// Returns the command that saves `member` as `backups/NAME`, on a host whose manifest names it.
fn backup_command(cluster: &ProcessCluster, member: usize, name: &str) -> Command {
    let root = cluster.directory().join(format!("host-{member}"));
    let manifest_path = root.join(MANIFEST_PATH);
    let backups_dir = cluster.directory().join("backups");
    for dir in [&manifest_path.with_file_name(""), &backups_dir] {
        fs::create_dir_all(dir).expect("create the directory");
    }
    let flag = format!("--listen-client-urls={}", cluster.nodes[member].endpoint());
    let manifest = format!("spec:\n  containers:\n  - command: [etcd, '{flag}']\n");
    fs::write(manifest_path, manifest).expect("write the manifest");

    let mut command = script_command("kubeadm-backup.sh", &root);
    command.arg(backups_dir.join(name));
    command
}

fn list_backups(cluster: &ProcessCluster) -> Vec<String> {
    let entries = fs::read_dir(cluster.directory().join("backups")).expect("list the directory");
    let mut names: Vec<String> =
        entries.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    names.sort();
    names
}

#[test]
fn backup_of_cut_off_member_needs_its_risk_accepted() {
    let mut cluster =
        ClusterSpec::unmixed("kubeadm-cut-off", EtcdKind::Mainstay, 3).with_relays().start();
    cluster.partition(&[0], &[1, 2]);
    cluster.eventually("the majority takes a write", |cluster| {
        let request = pb::PutRequest { key: "key".into(), ..Default::default() };
        cluster.query(1, |client| async move { client.kv().put(request).await }).ok()
    });

    assert_rejected(&mut backup_command(&cluster, 0, "refused.db"), "--accept no-quorum");
    let output = run(backup_command(&cluster, 0, "last-copy.db").args(["--accept", "no-quorum"]));
    assert!(output.status.success(), "{output:?}");
    assert!(to_string_lossy(&output.stderr).contains("writes may be missing"), "{output:?}");
    assert!(!to_string_lossy(&output.stdout).contains("(now)"), "{output:?}");

    let stdout = run_ok(&mut backup_command(&cluster, 1, "current.db"));
    assert!(stdout.contains("Keys         1\n"), "{stdout}");
    assert_eq!(list_backups(&cluster), ["current.db", "last-copy.db"]);
}

#[test]
fn backup_during_corrupt_alarm_is_never_taken_from_named_member() {
    let mut cluster = ClusterSpec::unmixed("kubeadm-corrupt", EtcdKind::Mainstay, 3)
        .flag("--repair-from-peers=false")
        .start();
    cluster.eventually("the alarm is raised", |cluster| {
        let request = pb::AlarmRequest {
            action: pb::alarm_request::AlarmAction::Activate.into(),
            member_id: cluster.nodes[0].id,
            alarm: pb::AlarmType::Corrupt.into(),
        };
        cluster.query(0, |client| async move { client.maintenance().alarm(request).await }).ok()
    });

    let accept_all = ["--accept", "corrupt-alarm,no-quorum"];
    assert_rejected(backup_command(&cluster, 0, "a.db").args(accept_all), "etcdctl snapshot save");
    assert_rejected(&mut backup_command(&cluster, 1, "b.db"), "--accept corrupt-alarm");
    run_ok(backup_command(&cluster, 1, "intact.db").args(["--accept", "corrupt-alarm"]));
    assert_eq!(list_backups(&cluster), ["intact.db"]);
}
