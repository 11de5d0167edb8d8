//! Checks that malformed peer messages never make Raft panic, whatever its state.

use bytes::Bytes;
use mainstay_raft::{
    ConfState, Entry, EntryKind, HardState, InitialRaftLog, Message, MessageKind, Raft, RaftConfig,
    Snapshot,
};
use mainstay_testing::gate_or_soak;
use mainstay_types::{Index, MemberId, Term};
use proptest::prelude::*;

fn any_term_or_index() -> impl Strategy<Value = u64> {
    prop_oneof![12 => 0u64..8, 1 => Just(u64::MAX), 1 => Just(u64::MAX / 2), 1 => any::<u64>()]
}

fn any_member_id() -> impl Strategy<Value = MemberId> {
    (0u64..6).prop_map(MemberId)
}

fn any_member_ids() -> impl Strategy<Value = Vec<MemberId>> {
    prop::collection::vec(any_member_id(), 0..4)
}

fn any_entry() -> impl Strategy<Value = Entry> {
    let kind = prop_oneof![
        Just(EntryKind::Normal),
        Just(EntryKind::ConfChange),
        Just(EntryKind::ConfChangeV2)
    ];
    let data = prop::collection::vec(any::<u8>(), 0..10);
    (any_term_or_index(), any_term_or_index(), kind, data).prop_map(|(term, index, kind, data)| {
        Entry { term: Term(term), index: Index(index), kind, data: Bytes::from(data) }
    })
}

fn any_conf_state() -> impl Strategy<Value = ConfState> {
    (any_member_ids(), any_member_ids(), any_member_ids(), any_member_ids(), any::<bool>())
        .prop_map(|(voters, learners, voters_outgoing, learners_next, auto_leave)| ConfState {
            voters,
            learners,
            voters_outgoing,
            learners_next,
            auto_leave,
        })
}

fn any_snapshot() -> impl Strategy<Value = Snapshot> {
    (any_term_or_index(), any_term_or_index(), any_conf_state()).prop_map(
        |(index, term, conf_state)| Snapshot {
            data: Bytes::new(),
            index: Index(index),
            term: Term(term),
            conf_state,
        },
    )
}

prop_compose! {
    fn any_message()(
        kind in 0usize..24,
        from in any_member_id(),
        numbers in (any_term_or_index(), any_term_or_index(), any_term_or_index(), any_term_or_index(), any_term_or_index()),
        // Half of the appends have consecutive entries.
        (is_consecutive, entries) in (any::<bool>(), prop::collection::vec(any_entry(), 0..4)),
        snapshot in prop::option::of(any_snapshot()),
        reject in any::<bool>(),
        context in prop::collection::vec(0u8..4, 0..10),
    ) -> Message {
        let (term, log_term, index, commit, hint) = numbers;
        let mut entries = entries;
        if is_consecutive {
            for (offset, entry) in entries.iter_mut().enumerate() {
                entry.index = Index(index.wrapping_add(offset as u64 + 1));
                entry.term = Term(log_term);
            }
        }

        Message {
            kind: MessageKind::ALL[kind],
            to: MemberId(1),
            from,
            term: Term(term),
            log_term: Term(log_term),
            index: Index(index),
            entries,
            commit: Index(commit),
            snapshot: snapshot.map(Box::new),
            reject,
            reject_hint: Index(hint),
            context: Bytes::from(context),
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: gate_or_soak(750, 3_000),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn raft_step_does_not_panic_on_arbitrary_messages(
        steps in prop::collection::vec((0u8..10, any_message()), 1..30),
        pre_vote in any::<bool>(),
    ) {
        let conf = ConfState {
            voters: vec![MemberId(1), MemberId(2), MemberId(3)],
            learners: vec![MemberId(4)],
            ..ConfState::default()
        };
        let config = RaftConfig { pre_vote, election_tick: 3, ..RaftConfig::new(MemberId(1)) };
        let log = InitialRaftLog {
            snapshot_index: Index(2),
            snapshot_term: Term(1),
            ..InitialRaftLog::default()
        };
        let hard_state = HardState { term: Term(1), ..HardState::default() };
        let mut raft = Raft::new(config, hard_state, conf, log).expect("the state is valid");

        for (action, message) in steps {
            match action {
                0 => raft.tick(),
                1 => raft.campaign(),
                // Without a leader the proposal is rejected.
                2 => drop(raft.propose(Bytes::from_static(b"x"))),
                3 => drop(raft.read_index(1)),
                // Grant a vote, so that the member sometimes becomes the leader.
                4 => {
                    let term = raft.status().term;
                    let vote = Message {
                        kind: MessageKind::VoteResp,
                        to: MemberId(1),
                        from: MemberId(2),
                        term,
                        ..Message::default()
                    };
                    drop(raft.step(vote));
                }
                // A message in the current term.
                5..8 => {
                    let term = raft.status().term;
                    drop(raft.step(Message { term, from: MemberId(2), ..message }));
                }
                _ => drop(raft.step(message)),
            }

            let output = raft.take_output();
            // Sometimes the write is not durable yet.
            if action % 3 != 0 {
                raft.report_persisted(output.write_id);
            }
        }
    }
}
