//! Tests of well-formed messages that no correct peer would send to this member.

use mainstay_raft::{
    ConfState, Entry, HardState, InitialRaftLog, Message, MessageKind, Role, Snapshot,
};
use mainstay_raft_node::{Effect, RaftInput, RaftNode, RaftNodeConfig};
use mainstay_types::{Index, MemberId, Term};

use super::{LOCAL_ID, add_learner_change, conf_with_voters, new_member, persist_and_apply};

/// Returns a message from member 2 in term 1.
fn message(kind: MessageKind) -> Message {
    Message { kind, from: MemberId(2), to: LOCAL_ID, term: Term(1), ..Message::default() }
}

fn deliver(member: &mut RaftNode, message: Message) -> Vec<Effect> {
    member.feed(RaftInput::Peer(message));
    persist_and_apply(member)
}

#[test]
fn read_is_confirmed_only_by_leader_response_to_own_request() {
    const EPOCH: u64 = 5 << 32;
    let mut member = new_member(3, |config| config.read_epoch = EPOCH);
    deliver(&mut member, message(MessageKind::Heartbeat));
    member.feed(RaftInput::ReadIndex(1));

    let mut confirms_read = |from, wire_ctx: u64| {
        let data = wire_ctx.to_be_bytes().to_vec().into();
        let response = Message {
            from: MemberId(from),
            index: Index(1),
            entries: vec![Entry { data, ..Entry::default() }],
            ..message(MessageKind::ReadIndexResp)
        };
        let effects = deliver(&mut member, response);
        effects.iter().any(|effect| matches!(effect, Effect::ReadReady { .. }))
    };

    let contexts_before_restart = [(4 << 32) + 1, (6 << 32) + 1];
    for wire_ctx in [0, 1, EPOCH, EPOCH + 2, u64::MAX].into_iter().chain(contexts_before_restart) {
        assert!(!confirms_read(2, wire_ctx), "{wire_ctx:#x} was not issued");
    }
    assert!(!confirms_read(3, EPOCH + 1), "member 3 is not the leader");
    assert!(confirms_read(2, EPOCH + 1));
    assert!(!confirms_read(2, EPOCH + 1), "the response is a duplicate");
}

#[test]
fn conf_change_after_snapshot_with_wrong_configuration_halts_node() {
    let mut member = new_member(3, |_| {});
    let conf_state = ConfState { voters_outgoing: vec![MemberId(2)], ..conf_with_voters(3) };
    let snapshot = Snapshot { index: Index(50), term: Term(1), conf_state, ..Snapshot::default() };
    let snapshot = Some(Box::new(snapshot));
    deliver(&mut member, Message { snapshot, ..message(MessageKind::Snap) });

    let change = add_learner_change(MemberId(4));
    member.feed(RaftInput::ConfChangeApplied { index: Index(51), change });
    let effects = deliver(&mut member, message(MessageKind::Heartbeat));
    assert!(
        matches!(effects.as_slice(), [Effect::ConfChangeFailed { index: Index(51), .. }]),
        "{effects:?}"
    );
}

#[test]
fn votes_do_not_elect_candidate_in_term_before_its_last_entry() {
    // A power failure has preserved the entry, but not the hard state with its term.
    let entries = vec![Entry { index: Index(1), term: Term(5), ..Entry::default() }];
    let log = InitialRaftLog { entries, ..InitialRaftLog::default() };
    let config = RaftNodeConfig::new(LOCAL_ID);
    let mut member = RaftNode::new(config, HardState::default(), conf_with_voters(3), log)
        .expect("the initial state is accepted");

    deliver(&mut member, message(MessageKind::TimeoutNow));
    assert_eq!(member.status().role, Role::Candidate);
    deliver(&mut member, Message { term: Term(2), ..message(MessageKind::VoteResp) });
    assert_eq!(member.status().role, Role::Follower);
    assert_eq!(member.status().term, Term(5));
}
