//! Fuzzes Raft by sending arbitrary peer messages to one member of a three-member cluster.

use bytes::Bytes;
use mainstay_proto::{Message as _, raftpb};
use mainstay_raft::{
    ConfChangeV2, ConfState, Entry, EntryKind, HardState, InitialRaftLog, Message, MessageKind,
    Raft, RaftConfig, Snapshot,
};
use mainstay_types::{Index, MemberId, Term};
use mainstay_wal::convert::{
    UnknownRaftKind, entry_from_pb, entry_to_pb, snapshot_from_pb, snapshot_to_pb,
};

use crate::FuzzTarget;
use crate::input::{InputReader, write_length_prefixed};
use crate::outcome::OutcomeHasher;

pub(crate) const TARGET: FuzzTarget = FuzzTarget { name: "raft", seed_inputs, run_input };

fn conf_state() -> ConfState {
    ConfState { voters: [1, 2, 3].map(MemberId).to_vec(), ..ConfState::default() }
}

fn entry(term: u64, index: u64) -> Entry {
    Entry {
        term: Term(term),
        index: Index(index),
        kind: EntryKind::Normal,
        data: Bytes::from_static(b"data"),
    }
}

fn seed_inputs() -> Vec<Vec<u8>> {
    let template = Message {
        from: MemberId(2),
        to: MemberId(1),
        term: Term(2),
        log_term: Term(1),
        index: Index(3),
        commit: Index(3),
        ..Message::default()
    };

    let mut seeds = vec![Vec::new()];
    for kind in MessageKind::ALL {
        let mut message = Message { kind, ..template.clone() };
        if kind == MessageKind::App {
            message.entries = vec![entry(2, 4), entry(2, 5)];
        }
        if kind == MessageKind::Snap {
            let index = Index(9);
            let term = Term(2);
            let conf_state = conf_state();
            let data = Bytes::from_static(b"{}");
            message.snapshot = Some(Box::new(Snapshot { data, index, term, conf_state }));
        }

        for role_selector in [0, 1] {
            let mut seed = vec![role_selector];
            write_length_prefixed(&mut seed, &message_to_pb(&message).encode_to_vec());
            seeds.push(seed.clone());
            // A second seed delivers the same message twice.
            write_length_prefixed(&mut seed, &message_to_pb(&message).encode_to_vec());
            seeds.push(seed);
        }
    }
    seeds
}

fn new_raft(is_leader: bool) -> Raft {
    let entries = (1..=3).map(|index| entry(1, index)).collect();
    let initial_log = InitialRaftLog { entries, ..InitialRaftLog::default() };
    let hard_state = HardState { term: Term(1), vote: MemberId(1), commit: Index(1) };
    let config = RaftConfig { pre_vote: false, ..RaftConfig::new(MemberId(1)) };
    let mut raft = Raft::new(config, hard_state, conf_state(), initial_log)
        .expect("the initial state is consistent");

    if is_leader {
        raft.campaign();
        process_raft_output(&mut raft, &mut OutcomeHasher::default());
        for voter in [2, 3].map(MemberId) {
            let vote_response = Message {
                kind: MessageKind::VoteResp,
                from: voter,
                to: MemberId(1),
                term: Term(2),
                ..Message::default()
            };
            let _ = raft.step(vote_response);
        }
        process_raft_output(&mut raft, &mut OutcomeHasher::default());
    }
    raft
}

/// Processes Raft's pending output, as the runtime would.
fn process_raft_output(raft: &mut Raft, outcome: &mut OutcomeHasher) {
    for _ in 0..8 {
        if !raft.has_output() {
            return;
        }

        let output = raft.take_output();
        outcome.add_magnitude(output.messages.len() + output.after_persist.len());
        outcome.add_magnitude(output.entries.len());
        for message in output.messages.iter().chain(&output.after_persist) {
            let bytes = message_to_pb(message).encode_to_vec();
            let decoded_message =
                raftpb::Message::decode(&bytes[..]).expect("an encoded message can be decoded");
            assert_eq!(message_from_pb(decoded_message).as_ref(), Ok(message));
        }

        raft.report_persisted(output.write_id);
        for entry in &output.committed {
            if let Ok(Some(change)) = ConfChangeV2::from_entry(entry) {
                // Raft rejects an invalid change and keeps running.
                outcome.add(u64::from(raft.apply_conf_change(change).is_ok()));
            }
            raft.report_applied(entry.index);
        }
    }
}

fn run_input(input: &[u8]) -> u64 {
    let mut reader = InputReader::new(input);
    let is_leader = reader.read_u8() % 2 == 1;
    let mut raft = new_raft(is_leader);
    let mut outcome = OutcomeHasher::default();

    for _ in 0..12 {
        if reader.is_empty() {
            break;
        }
        let bytes = reader.read_length_prefixed();
        let Ok(proto_message) = raftpb::Message::decode(bytes) else {
            raft.tick();
            process_raft_output(&mut raft, &mut outcome);
            continue;
        };

        match message_from_pb(proto_message) {
            Ok(message) => match raft.step(message) {
                Ok(()) => outcome.add(1),
                Err(error) => outcome.add_text(&error.to_string()),
            },
            Err(error) => outcome.add_text(&error.to_string()),
        }
        process_raft_output(&mut raft, &mut outcome);
    }

    outcome.add(raft.status().term.0.min(8));
    outcome.finish()
}

/// Converts a message to its protobuf form without copying the payloads.
fn message_to_pb(message: &Message) -> raftpb::Message {
    raftpb::Message {
        r#type: Some(message.kind.number()),
        to: Some(message.to.0),
        from: Some(message.from.0),
        term: Some(message.term.0),
        log_term: Some(message.log_term.0),
        index: Some(message.index.0),
        entries: message.entries.iter().map(entry_to_pb).collect(),
        commit: Some(message.commit.0),
        snapshot: message.snapshot.as_deref().map(snapshot_to_pb),
        reject: Some(message.reject),
        reject_hint: Some(message.reject_hint.0),
        context: (!message.context.is_empty()).then(|| message.context.clone()),
        // Upstream etcd uses the last two fields only internally, never between members.
        vote: None,
        responses: Vec::new(),
    }
}

/// Converts a message from its protobuf form. Upstream etcd before 3.7 sends an empty snapshot
/// with every message, which is treated as absent.
///
/// # Errors
/// Fails if the type of the message or of one of its entries is unknown.
fn message_from_pb(message: raftpb::Message) -> Result<Message, UnknownRaftKind> {
    let type_number = message.r#type.unwrap_or_default();
    let entries: Result<Vec<Entry>, UnknownRaftKind> =
        message.entries.into_iter().map(entry_from_pb).collect();
    let snapshot = message.snapshot.map(snapshot_from_pb);

    Ok(Message {
        kind: MessageKind::from_number(type_number)
            .ok_or(UnknownRaftKind { type_name: "message", number: type_number })?,
        to: MemberId(message.to.unwrap_or_default()),
        from: MemberId(message.from.unwrap_or_default()),
        term: Term(message.term.unwrap_or_default()),
        log_term: Term(message.log_term.unwrap_or_default()),
        index: Index(message.index.unwrap_or_default()),
        entries: entries?,
        commit: Index(message.commit.unwrap_or_default()),
        snapshot: snapshot.filter(|snapshot| snapshot.index.0 > 0).map(Box::new),
        reject: message.reject.unwrap_or_default(),
        reject_hint: Index(message.reject_hint.unwrap_or_default()),
        context: message.context.unwrap_or_default(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raft_message_round_trips_through_protobuf() {
        for kind in MessageKind::ALL {
            let entry = Entry {
                term: Term(3),
                index: Index(9),
                kind: EntryKind::ConfChange,
                data: "data".into(),
            };
            let conf_state = ConfState { learners: vec![MemberId(7)], ..ConfState::default() };
            let snapshot =
                Snapshot { data: "s".into(), index: Index(8), term: Term(2), conf_state };
            let message = Message {
                kind,
                to: MemberId(u64::MAX),
                from: MemberId(2),
                term: Term(3),
                log_term: Term(2),
                index: Index(8),
                entries: vec![entry, Entry::default()],
                commit: Index(5),
                snapshot: Some(Box::new(snapshot)),
                reject: true,
                reject_hint: Index(4),
                context: "context".into(),
            };
            assert_eq!(message_from_pb(message_to_pb(&message)), Ok(message));
        }
    }

    #[test]
    fn raft_message_with_unknown_type_is_rejected() {
        let unknown_message = raftpb::Message { r#type: Some(99), ..raftpb::Message::default() };
        assert_eq!(
            message_from_pb(unknown_message),
            Err(UnknownRaftKind { type_name: "message", number: 99 })
        );
    }

    #[test]
    fn empty_raft_message_encoding_matches_upstream() {
        let bytes = message_to_pb(&Message::default()).encode_to_vec();
        let expected = [8, 0, 16, 0, 24, 0, 32, 0, 40, 0, 48, 0, 64, 0, 80, 0, 88, 0];
        assert_eq!(bytes, expected);

        // etcd 3.5 sends the same bytes, plus an empty snapshot before the last two fields.
        let empty_snapshot = [74, 10, 18, 8, 10, 2, 40, 0, 16, 0, 24, 0];
        let upstream_bytes = [&expected[..14], &empty_snapshot, &expected[14..]].concat();
        let upstream_message =
            raftpb::Message::decode(&upstream_bytes[..]).expect("the message is valid");
        assert_eq!(message_from_pb(upstream_message), Ok(Message::default()));
    }
}
