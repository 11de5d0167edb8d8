//! Tests how a member of a multi-member cluster reacts to a damaged database page.

use std::os::unix::fs::FileExt as _;

use mainstay_env_os::{OsDisk, without_waiting_for_disk};
use mainstay_member_runtime::damage_marker::{DamageMarker, marker_path, read_marker};
use mainstay_mvcc::{MvccError, View};
use mainstay_testing::until;

use crate::cluster::harness::{ThreadedCluster, put};
use crate::support::block_on;

#[test]
fn member_with_damaged_page_stops_and_writes_damage_marker() {
    check_damage_found_by("damaged", |view| view.get(b"k50").is_err());
}

/// Nobody repeats this read on a thread that could write the marker.
#[test]
fn damage_is_handled_when_thread_that_must_not_wait_finds_it() {
    check_damage_found_by("damaged-cached", |view| {
        match without_waiting_for_disk(|| view.get(b"k50")) {
            // Some kernels evict pages even while memory is free.
            Err(MvccError::NotCached) => view.get(b"k50").is_err(),
            result => result.is_err(),
        }
    });
}

fn check_damage_found_by(name: &str, fails_to_read: impl Fn(&View) -> bool) {
    let cluster = ThreadedCluster::start_new(name, 3);
    let leader_index = cluster.member_index(cluster.wait_for_leader());
    let value_for_key = |n: usize| format!("value {n:0>1018}");
    block_on(async {
        for n in 0..100 {
            put(&cluster.handle(leader_index), &format!("k{n}"), &value_for_key(n))
                .await
                .expect("put succeeds");
        }
    });
    cluster.assert_consistent();

    let follower_index = (leader_index + 1) % 3;
    let handle = cluster.handle(follower_index);
    block_on(handle.commit_backend()).expect("commit succeeds");
    // One more put publishes a new view, which reads the earlier rows from the file, not memory.
    block_on(put(&handle, "last", "v")).expect("put succeeds");
    block_on(handle.commit_backend()).expect("commit succeeds");

    let db_path = cluster.db_path(follower_index);
    let db_bytes = std::fs::read(&db_path).expect("database file exists");
    let target_value = value_for_key(50).into_bytes();
    let file =
        std::fs::OpenOptions::new().write(true).open(&db_path).expect("database file exists");
    // Damage every occurrence, because free pages may hold stale copies of the value.
    for offset in
        (0..db_bytes.len()).filter(|offset| db_bytes[*offset..].starts_with(&target_value))
    {
        file.write_all_at(&[db_bytes[offset + 500] ^ 4], offset as u64 + 500)
            .expect("write succeeds");
    }

    until("a read hits the damaged page", || {
        fails_to_read(&handle.view().expect("view is loaded"))
    });
    let stop_reason = block_on(handle.stopped()).to_string();
    assert!(stop_reason.contains("is damaged: page"), "{stop_reason}");

    let member_dir = db_path.ancestors().nth(2).expect("path ends in member/snap/db");
    let marker = read_marker(&OsDisk, &marker_path(member_dir)).expect("marker is readable");
    let DamageMarker::Damage(damage) = marker else { panic!("{marker:?}") };
    assert_eq!(damage.member, handle.identity().member);
    assert_eq!(damage.offset % 4096, 0);
    assert!(damage.description.contains("checksum"), "{}", damage.description);

    // The remaining members still accept writes.
    block_on(put(&cluster.handle(leader_index), "more", "v")).expect("put succeeds");
}
