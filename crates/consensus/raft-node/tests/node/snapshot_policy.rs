//! Tests of when a node takes snapshots and compacts its log.

use mainstay_raft_node::{Effect, RaftInput};
use mainstay_types::Index;

use crate::{new_leader, payload, persist_and_apply};

#[test]
fn snapshots_are_taken_one_at_a_time_at_configured_interval() {
    let mut member = new_leader(|config| {
        config.snapshot_count = 10;
        config.catchup_entries = 5;
    });

    let mut snapshot_indexes = Vec::new();
    for id in 0..400 {
        member.feed(RaftInput::Propose { id, data: payload("x"), patience_ticks: None });
        for effect in persist_and_apply(&mut member) {
            match effect {
                Effect::TakeSnapshot { index } => snapshot_indexes.push(index),
                other => panic!("{other:?}"),
            }
        }

        // The first snapshot is reported late.
        if snapshot_indexes.len() > 1 || id == 30 {
            let index = *snapshot_indexes.last().expect("a snapshot was requested");
            member.feed(RaftInput::SnapshotTaken { index });
            let effects = persist_and_apply(&mut member);
            assert!(effects.is_empty(), "{effects:?}");
        }
    }

    assert_eq!(snapshot_indexes[0], Index(11));
    assert!(snapshot_indexes[1] > Index(31), "snapshots overlapped: {snapshot_indexes:?}");
    assert!(
        snapshot_indexes.windows(2).all(|pair| pair[1].0 >= pair[0].0 + 11),
        "{snapshot_indexes:?}"
    );
    let status = member.status();
    assert!(status.first > Index(250) && status.last.0 - status.first.0 >= 5, "{status:?}");
}

#[test]
fn log_is_compacted_at_least_as_often_as_snapshots_are_taken() {
    let mut member = new_leader(|config| {
        config.snapshot_count = 10;
        config.catchup_entries = 5;
    });

    for id in 0..30 {
        member.feed(RaftInput::Propose { id, data: payload("x"), patience_ticks: None });
        persist_and_apply(&mut member);
    }

    let status = member.status();
    assert!(status.last.0 - status.first.0 < 15, "{status:?}");
}
