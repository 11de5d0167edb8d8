//! Helpers for tests that drive a single member and play the part of its peers.

use bytes::Bytes;
use mainstay_raft::{
    ConfState, Entry, HardState, InitialRaftLog, Message, MessageKind, Raft, RaftConfig, Role,
};
use mainstay_types::{Index, MemberId, Term};

pub(crate) const LOCAL_ID: MemberId = MemberId(1);
pub(crate) const PEER_2: MemberId = MemberId(2);
pub(crate) const PEER_3: MemberId = MemberId(3);

/// Creates a follower at `term` in a cluster of three. Its log has one entry for each of `terms`.
pub(crate) fn new_follower(term: u64, terms: &[u64]) -> Raft {
    let config = RaftConfig { pre_vote: false, check_quorum: false, ..RaftConfig::new(LOCAL_ID) };
    new_follower_with_config(config, term, terms)
}

pub(crate) fn new_follower_with_config(config: RaftConfig, term: u64, terms: &[u64]) -> Raft {
    let make_entry = |(offset, term): (usize, &u64)| Entry {
        term: Term(*term),
        index: Index(offset as u64 + 1),
        data: Bytes::from(format!("{term}/{}", offset + 1)),
        ..Entry::default()
    };
    let initial_log = InitialRaftLog {
        entries: terms.iter().enumerate().map(make_entry).collect(),
        ..InitialRaftLog::default()
    };
    let conf = ConfState { voters: vec![LOCAL_ID, PEER_2, PEER_3], ..ConfState::default() };
    let hard_state = HardState { term: Term(term), ..HardState::default() };

    let mut raft =
        Raft::new(config, hard_state, conf, initial_log).expect("the initial state is valid");
    raft.take_output();
    raft
}

pub(crate) fn message_from(from: MemberId, kind: MessageKind, term: u64) -> Message {
    Message { kind, from, to: LOCAL_ID, term: Term(term), ..Message::default() }
}

/// The position of the entry that precedes the entries of an append.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PrevEntry {
    pub(crate) term: u64,
    pub(crate) index: u64,
}

/// Builds an append from `PEER_2` with one entry for each of `terms`.
pub(crate) fn append_message(
    term: u64,
    prev_entry: PrevEntry,
    terms: &[u64],
    commit: u64,
) -> Message {
    let PrevEntry { term: prev_term, index: prev_index } = prev_entry;
    let make_entry = |(offset, term): (usize, &u64)| Entry {
        term: Term(*term),
        index: Index(prev_index + offset as u64 + 1),
        data: Bytes::from(format!("{term}/{}", prev_index + offset as u64 + 1)),
        ..Entry::default()
    };

    Message {
        log_term: Term(prev_term),
        index: Index(prev_index),
        entries: terms.iter().enumerate().map(make_entry).collect(),
        commit: Index(commit),
        ..message_from(PEER_2, MessageKind::App, term)
    }
}

/// Persists all pending writes and returns every message that `raft` sends.
pub(crate) fn drain_messages(raft: &mut Raft) -> Vec<Message> {
    let mut messages = Vec::new();
    while raft.has_output() {
        let output = raft.take_output();
        messages.extend(output.messages);
        messages.extend(output.after_persist);
        raft.report_persisted(output.write_id);
    }
    messages
}

/// Delivers `message` to `raft` and returns its only response.
pub(crate) fn step_and_take_response(raft: &mut Raft, message: Message) -> Message {
    let kind = message.kind;
    raft.step(message).expect("valid message");
    let mut responses = drain_messages(raft);
    assert_eq!(responses.len(), 1, "expected exactly one response to {kind:?}");
    responses.remove(0)
}

pub(crate) fn win_election(raft: &mut Raft) {
    raft.campaign();
    drain_messages(raft);
    let term = raft.status().term.0;
    raft.step(message_from(PEER_2, MessageKind::VoteResp, term)).expect("valid message");
    assert_eq!(raft.role(), Role::Leader);
}

/// Returns the terms of every possible log with up to three entries of terms 1 to 3.
pub(crate) fn enumerate_logs() -> Vec<Vec<u64>> {
    let mut logs = vec![Vec::new()];
    for term in 1..=3 {
        for mut log in logs.clone() {
            while log.len() < 3 {
                log.push(term);
                logs.push(log.clone());
            }
        }
    }
    logs
}

pub(crate) fn last_position(terms: &[u64]) -> PrevEntry {
    PrevEntry { term: terms.last().copied().unwrap_or(0), index: terms.len() as u64 }
}
