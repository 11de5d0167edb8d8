//! `--bump-revision` and `--mark-compacted`: watchers of the lost cluster learn that their
//! revisions are compacted, and no revision is used twice.

use mainstay_end_to_end::{EtcdKind, StandaloneMember, mainstay_binary};

use crate::member_state::read_current_keys;
use crate::restore::support::{restore, run, run_ok, save_snapshot};

const REVISION_BUMP: i64 = 1_000_000;

#[test]
#[ignore = "needs upstream etcd"]
fn restore_with_bump_revision_reports_old_revisions_as_compacted() {
    let snapshot = save_snapshot(EtcdKind::Upstream, "bump");

    let bump_flag = format!("--bump-revision={REVISION_BUMP}");
    let mut hashes = Vec::new();
    for kind in [EtcdKind::Mainstay, EtcdKind::Upstream] {
        let spec = snapshot.launch_spec(kind, &format!("bump-{kind:?}"));
        restore(
            &mainstay_binary("etcdutl"),
            &snapshot.file,
            &spec,
            &[&bump_flag, "--mark-compacted"],
        );
        let member = spec.run();

        // The history is compacted, but every key must keep its value, revisions and lease.
        let restored_keys =
            snapshot.runtime.block_on(read_current_keys(&member)).expect("the range succeeds");
        assert_eq!(restored_keys, snapshot.state.rows[&snapshot.state.revision], "{kind:?}");
        check_bumped_revision(&member, snapshot.state.revision, &format!("{kind:?}"));

        let endpoint_flag = format!("--endpoints={}", member.endpoint());
        let output = run_ok(
            &mainstay_binary("etcdctl"),
            &["endpoint", "hashkv", "-w", "json", &endpoint_flag],
        );
        let hash: serde_json::Value = serde_json::from_str(&output.stdout).expect("valid JSON");
        hashes.push(hash[0]["HashKV"]["hash"].clone());
        member.stop();
    }
    assert_eq!(hashes[0], hashes[1], "the hashes of Mainstay and upstream differ");
}

fn check_bumped_revision(member: &StandaloneMember, old_revision: i64, context: &str) {
    let etcdctl = mainstay_binary("etcdctl");
    let endpoint_flag = format!("--endpoints={}", member.endpoint());
    for revision in [2, old_revision, old_revision + 1, old_revision + REVISION_BUMP - 1] {
        let revision_flag = format!("--rev={revision}");
        let output = run(&etcdctl, &["watch", "--prefix", "", &revision_flag, &endpoint_flag]);
        assert_ne!(output.code, Some(0), "{context}: {output:?}");
        let expected_error = "required revision has been compacted";
        assert!(
            output.stderr.contains(expected_error) || output.stdout.contains(expected_error),
            "{context}: {output:?}"
        );
    }

    let output = run_ok(&etcdctl, &["put", "after", "x", "-w", "json", &endpoint_flag]);
    let response: serde_json::Value = serde_json::from_str(&output.stdout).expect("valid JSON");
    assert_eq!(response["header"]["revision"], old_revision + REVISION_BUMP + 1, "{context}");

    let listing = run_ok(&etcdctl, &["get", "--prefix", "", "--keys-only", &endpoint_flag]);
    assert!(listing.stdout.lines().count() > 2, "{context}: {listing:?}");
}
