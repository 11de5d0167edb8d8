//! Target for messages of a peer, which a member of a cluster of three decodes and handles.

use bytes::Bytes;
use mainstay_proto::{Message as _, raftpb};
use mainstay_raft::{
    ConfChangeV2, ConfState, Config, Entry, EntryKind, HardState, LogStart, Message, MessageKind,
    Raft, Snapshot,
};
use mainstay_types::{Index, MemberId, Term};
use mainstay_wal::convert::{
    UnknownKind, entry_from_pb, entry_to_pb, snapshot_from_pb, snapshot_to_pb,
};

use crate::Target;
use crate::pieces::{Kind, Pieces, put_string};

pub(crate) const TARGET: Target = Target { name: "raft", seeds, run };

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

fn seeds() -> Vec<Vec<u8>> {
    let base = Message {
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
        let mut message = Message { kind, ..base.clone() };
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
        for start in [0, 1] {
            let mut seed = vec![start];
            put_string(&mut seed, &message_to_pb(&message).encode_to_vec());
            seeds.push(seed.clone());
            // The member replies, and then receives the message a second time.
            put_string(&mut seed, &message_to_pb(&message).encode_to_vec());
            seeds.push(seed);
        }
    }
    seeds
}

fn raft(leads: bool) -> Raft {
    let entries = (1..=3).map(|index| entry(1, index)).collect();
    let start = LogStart { entries, ..LogStart::default() };
    let state = HardState { term: Term(1), vote: MemberId(1), commit: Index(1) };
    let config = Config { pre_vote: false, ..Config::new(MemberId(1)) };
    let mut raft = Raft::new(config, state, conf_state(), start).expect("it fits");
    if leads {
        raft.campaign();
        execute_output(&mut raft, &mut Kind::default());
        for voter in [2, 3].map(MemberId) {
            let vote = MessageKind::VoteResp;
            let granted = Message {
                kind: vote,
                from: voter,
                to: MemberId(1),
                term: Term(2),
                ..Message::default()
            };
            let _ = raft.step(granted);
        }
        execute_output(&mut raft, &mut Kind::default());
    }
    raft
}

/// Executes the output of raft, as a driver does.
fn execute_output(raft: &mut Raft, kind: &mut Kind) {
    for _ in 0..8 {
        if !raft.has_output() {
            return;
        }
        let output = raft.take_output();
        kind.add_size(output.messages.len() + output.after_persist.len());
        kind.add_size(output.entries.len());
        for message in output.messages.iter().chain(&output.after_persist) {
            let pb = message_to_pb(message).encode_to_vec();
            let back = raftpb::Message::decode(&pb[..]).expect("what we write we read");
            assert_eq!(message_from_pb(back).as_ref(), Ok(message));
        }
        raft.persisted(output.mark);
        for entry in &output.committed {
            if let Ok(Some(change)) = ConfChangeV2::of_entry(entry) {
                // An invalid change is refused, and the member continues.
                kind.add(u64::from(raft.apply_conf_change(change).is_ok()));
            }
            raft.applied(entry.index);
        }
    }
}

fn run(input: &[u8]) -> u64 {
    let mut pieces = Pieces::new(input);
    let mut raft = raft(pieces.byte() % 2 == 1);
    let mut kind = Kind::default();
    for _ in 0..12 {
        if pieces.is_empty() {
            break;
        }
        let bytes = pieces.string();
        let Ok(pb) = raftpb::Message::decode(bytes) else {
            raft.tick();
            execute_output(&mut raft, &mut kind);
            continue;
        };
        match message_from_pb(pb) {
            Ok(message) => match raft.step(message) {
                Ok(()) => kind.add(1),
                Err(error) => kind.add_text(&error.to_string()),
            },
            Err(error) => kind.add_text(&error.to_string()),
        }
        execute_output(&mut raft, &mut kind);
    }
    kind.add(raft.status().term.0.min(8));
    kind.end()
}

/// Encodes a message. Data is shared, not copied.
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
        // Used only between the threads of an upstream member.
        vote: None,
        responses: Vec::new(),
    }
}

/// Decodes a message. Go before 3.7 sends an empty snapshot with every message, which counts as
/// none.
///
/// # Errors
/// When its kind, or that of an entry, is unknown.
fn message_from_pb(message: raftpb::Message) -> Result<Message, UnknownKind> {
    let number = message.r#type.unwrap_or_default();
    let entries: Result<Vec<Entry>, UnknownKind> =
        message.entries.into_iter().map(entry_from_pb).collect();
    let snapshot = message.snapshot.map(snapshot_from_pb);
    Ok(Message {
        kind: MessageKind::from_number(number).ok_or(UnknownKind { of: "message", number })?,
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
    fn messages_come_back() {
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
        let unknown = raftpb::Message { r#type: Some(99), ..raftpb::Message::default() };
        assert_eq!(message_from_pb(unknown), Err(UnknownKind { of: "message", number: 99 }));
    }

    #[test]
    fn an_empty_message_has_gos_bytes() {
        // Go 3.5 sends the same bytes, with an empty snapshot before the last two fields.
        let bytes = message_to_pb(&Message::default()).encode_to_vec();
        let wanted = [8, 0, 16, 0, 24, 0, 32, 0, 40, 0, 48, 0, 64, 0, 80, 0, 88, 0];
        assert_eq!(bytes, wanted);
        let theirs = [&wanted[..14], &[74, 10, 18, 8, 10, 2, 40, 0, 16, 0, 24, 0], &wanted[14..]];
        let theirs = raftpb::Message::decode(&theirs.concat()[..]).expect("a message");
        assert_eq!(message_from_pb(theirs), Ok(Message::default()));
    }
}
