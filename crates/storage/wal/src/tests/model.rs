//! Compares the log after random operations with a simple model: entries and a hard state.

use mainstay_env_sim::SimDisk;
use mainstay_raft::{Entry, EntryKind, HardState};
use mainstay_types::{Index, MemberId, Term};
use proptest::collection::vec;
use proptest::prelude::*;

use super::support::{create_wal, open_wal, segment_size_options, snapshot_record};
use crate::{SnapshotRecord, Wal};

#[derive(Clone, Debug)]
struct EntrySpec {
    is_conf_change: bool,
    data: Vec<u8>,
}

#[derive(Clone, Debug)]
enum WalOperation {
    /// Replaces the last `replaced_count` entries with new ones.
    SaveEntries {
        replaced_count: usize,
        specs: Vec<EntrySpec>,
    },
    SaveState(HardState),
    SaveSnapshot(prop::sample::Index),
    PrepareSegment,
    Reopen,
}

fn operations_strategy() -> impl Strategy<Value = Vec<WalOperation>> {
    let data = prop_oneof![vec(any::<u8>(), 0..40), vec(any::<u8>(), 0..3000)];
    let spec =
        (any::<bool>(), data).prop_map(|(is_conf_change, data)| EntrySpec { is_conf_change, data });
    let save_entries = (0..4_usize, vec(spec, 0..6))
        .prop_map(|(replaced_count, specs)| WalOperation::SaveEntries { replaced_count, specs });
    let state = (1..5_u64, any::<u64>(), any::<u64>()).prop_map(|(term, vote, commit)| HardState {
        term: Term(term),
        vote: MemberId(vote),
        commit: Index(commit),
    });

    let operation = prop_oneof![
        6 => save_entries,
        2 => state.prop_map(WalOperation::SaveState),
        1 => any::<prop::sample::Index>().prop_map(WalOperation::SaveSnapshot),
        1 => Just(WalOperation::PrepareSegment),
        1 => Just(WalOperation::Reopen),
    ];
    vec(operation, 0..40)
}

fn build_entries(last_index: u64, term: u64, specs: &[EntrySpec]) -> Vec<Entry> {
    specs
        .iter()
        .zip(last_index + 1..)
        .map(|(spec, index)| {
            // The log rejects a configuration change without data.
            let is_conf_change = spec.is_conf_change && !spec.data.is_empty();
            let kind = if is_conf_change { EntryKind::ConfChange } else { EntryKind::Normal };
            Entry { term: Term(term), index: Index(index), kind, data: spec.data.clone().into() }
        })
        .collect()
}

fn check_against_model(operations: &[WalOperation]) {
    let disk = SimDisk::new(1);
    let options = segment_size_options(3000);
    let mut wal: Wal = create_wal(&disk, options);
    let mut expected_entries = Vec::<Entry>::new();
    let mut expected_state = HardState::default();
    let mut snapshot = SnapshotRecord::default();

    for (term, operation) in (1..).zip(operations) {
        match operation {
            WalOperation::SaveEntries { replaced_count, specs } => {
                let retained_count = expected_entries
                    .len()
                    .saturating_sub(*replaced_count)
                    .max(snapshot.index.0 as usize);
                let new_entries = build_entries(retained_count as u64, term, specs);
                if !new_entries.is_empty() {
                    expected_entries.truncate(retained_count);
                    expected_entries.extend(new_entries.iter().cloned());
                }
                wal.save(None, &new_entries, true).unwrap();
            }
            WalOperation::SaveState(new_state) => {
                expected_state = *new_state;
                wal.save(Some(new_state), &[], false).unwrap();
            }
            WalOperation::SaveSnapshot(choice)
                if expected_entries.len() as u64 > snapshot.index.0 =>
            {
                let previous_index = snapshot.index.0 as usize;
                let new_index =
                    previous_index + 1 + choice.index(expected_entries.len() - previous_index);
                snapshot =
                    snapshot_record(expected_entries[new_index - 1].term.0, new_index as u64);
                wal.save_snapshot(&snapshot).unwrap();
                wal.release_segments_before(snapshot.index).unwrap();
                wal.purge(1).unwrap();
            }
            WalOperation::SaveSnapshot(_) => {}
            WalOperation::PrepareSegment => wal.prepare_next_segment().unwrap(),
            WalOperation::Reopen => {
                wal.close().unwrap();
                let (reopened_wal, replay) = open_wal(&disk, &snapshot, options).unwrap();
                assert_eq!(replay.entries, expected_entries[snapshot.index.0 as usize..]);
                assert_eq!(replay.hard_state, expected_state);
                assert_eq!((replay.torn_tail, replay.completed_records), (None, 0));
                wal = reopened_wal;
            }
        }
    }

    wal.close().unwrap();
    let (_, replay) = open_wal(&disk, &snapshot, options).unwrap();
    assert_eq!(replay.entries, expected_entries[snapshot.index.0 as usize..]);
    assert_eq!(replay.hard_state, expected_state);
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 300,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn replay_matches_model_after_random_operations(operations in operations_strategy()) {
        check_against_model(&operations);
    }
}
