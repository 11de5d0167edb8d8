//! A clustered member that finds a damaged page stops, and writes the damage marker.

use std::os::unix::fs::FileExt as _;

use mainstay_env_os::OsDisk;
use mainstay_member_runtime::damage_marker::{Marker, marker_path, read_marker};
use mainstay_testing::until;

use crate::cluster::harness::{Cluster, put};
use crate::support::block_on;

#[test]
fn a_member_that_finds_a_damaged_page_stops_and_leaves_a_marker() {
    let cluster = Cluster::start_new("damaged", 3);
    let leader = cluster.index_of(cluster.leader());
    let value = |n: usize| format!("value {n:0>1018}");
    block_on(async {
        for n in 0..100 {
            put(&cluster.handle(leader), &format!("k{n}"), &value(n)).await.expect("put");
        }
    });
    cluster.check_equal();
    let wrong = (leader + 1) % 3;
    let handle = cluster.handle(wrong);
    block_on(handle.commit_backend()).expect("committed");
    // The view that this put publishes reads the earlier rows from the file.
    block_on(put(&handle, "last", "v")).expect("put");
    block_on(handle.commit_backend()).expect("committed");
    let db = cluster.db_of(wrong);
    let bytes = std::fs::read(&db).expect("the db");
    let wanted = value(50).into_bytes();
    let file = std::fs::OpenOptions::new().write(true).open(&db).expect("the db");
    // Free pages may have further copies, before or behind the one in use.
    for at in (0..bytes.len()).filter(|at| bytes[*at..].starts_with(&wanted)) {
        file.write_all_at(&[bytes[at + 500] ^ 4], at as u64 + 500).expect("written");
    }
    until("it is met", || handle.view().get(b"k50").is_err());
    let reason = block_on(handle.stopped()).to_string();
    assert!(reason.contains("is damaged: page"), "{reason}");
    let member_dir = db.ancestors().nth(2).expect("member/snap/db");
    let note = read_marker(&OsDisk, &marker_path(member_dir)).expect("readable");
    let Marker::Damage(damage) = note else { panic!("{note:?}") };
    assert_eq!((damage.member, damage.offset % 4096), (handle.identity().member, 0));
    assert!(damage.what.contains("checksum"), "{}", damage.what);
    // The other members continue.
    block_on(put(&cluster.handle(leader), "more", "v")).expect("put");
}
