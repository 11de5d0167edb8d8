//! Test oracle: the published `raft` crate (raft-rs), driven like our core. Messages and entries
//! are converted in both directions.
//!
//! Rules in which raft-rs 0.7.0 differs from etcd and from our core:
//! - **An acknowledgment without news** does not end a probe. In etcd and in our core it does
//!   (`heartbeat_resp_recovers_from_probing`).
//! - **A full window** grows by one message per heartbeat response. Our core sends one append per
//!   response, empty if the window is full, as etcd does since 3.6.
//! - **The commit index** also travels in responses and votes, and receivers use it. etcd's
//!   messages do not carry it, so the conversion leaves it out.
//! - **Snapshots** are read from storage at once, and a follower has caught up when it acknowledges
//!   the snapshot's index. In our core the caller supplies the snapshot later, and any
//!   acknowledgment that our log continues is enough.
//! - **Reads before the first commit of a term** are dropped. Our core queues them until that
//!   commit.
//! - **Read rounds** are identified by the context of the first read, in our core by a number.
//! - **`ForgetLeader`** and the messages to local storage do not exist.
//! - **Configuration changes** number learners differently and cannot update a node.
//! - **Malformed messages** may panic. In our core they are errors.

mod theirs;

use bytes::Bytes;
use mainstay_raft::{ConfState, Entry, EntryKind, Message, MessageKind, Snapshot};
use mainstay_types::{Index, MemberId, Term};
use raft::eraftpb;

pub use theirs::{Theirs, TurnOutput};

/// Converts an entry from raft-rs to our type.
pub fn entry_of(entry: &eraftpb::Entry) -> Entry {
    Entry {
        term: Term(entry.term),
        index: Index(entry.index),
        kind: match entry.entry_type {
            0 => EntryKind::Normal,
            1 => EntryKind::ConfChange,
            _ => EntryKind::ConfChangeV2,
        },
        data: Bytes::copy_from_slice(&entry.data),
    }
}

/// Converts an entry to raft-rs's type.
pub fn entry_to(entry: &Entry) -> eraftpb::Entry {
    eraftpb::Entry {
        entry_type: match entry.kind {
            EntryKind::Normal => 0,
            EntryKind::ConfChange => 1,
            EntryKind::ConfChangeV2 => 2,
        },
        term: entry.term.0,
        index: entry.index.0,
        data: entry.data.to_vec().into(),
        ..Default::default()
    }
}

fn conf_of(conf: &eraftpb::ConfState) -> ConfState {
    let ids = |ids: &[u64]| ids.iter().copied().map(MemberId).collect();
    ConfState {
        voters: ids(&conf.voters),
        learners: ids(&conf.learners),
        voters_outgoing: ids(&conf.voters_outgoing),
        learners_next: ids(&conf.learners_next),
        auto_leave: conf.auto_leave,
    }
}

/// Converts a configuration to raft-rs's type.
pub fn conf_to(conf: &ConfState) -> eraftpb::ConfState {
    let ids = |ids: &[MemberId]| ids.iter().map(|id| id.0).collect();
    eraftpb::ConfState {
        voters: ids(&conf.voters),
        learners: ids(&conf.learners),
        voters_outgoing: ids(&conf.voters_outgoing),
        learners_next: ids(&conf.learners_next),
        auto_leave: conf.auto_leave,
    }
}

/// Converts a snapshot from raft-rs to our type.
pub fn snapshot_of(snapshot: &eraftpb::Snapshot) -> Snapshot {
    let meta = snapshot.get_metadata();
    Snapshot {
        data: Bytes::copy_from_slice(&snapshot.data),
        index: Index(meta.index),
        term: Term(meta.term),
        conf_state: conf_of(meta.get_conf_state()),
    }
}

/// Converts a snapshot to raft-rs's type.
pub fn snapshot_to(snapshot: &Snapshot) -> eraftpb::Snapshot {
    let metadata = eraftpb::SnapshotMetadata {
        conf_state: Some(conf_to(&snapshot.conf_state)),
        index: snapshot.index.0,
        term: snapshot.term.0,
    };
    eraftpb::Snapshot { data: snapshot.data.to_vec().into(), metadata: Some(metadata) }
}

/// Converts a message from raft-rs to our type. Both number the kinds alike.
pub fn message_of(message: &eraftpb::Message) -> Message {
    let kind = MessageKind::from_number(message.msg_type).expect("a kind that we know");
    // raft-rs sends its commit index in every message, etcd only in those of a leader.
    let leads = matches!(kind, MessageKind::App | MessageKind::Heartbeat | MessageKind::Snap);
    let snapshot =
        (kind == MessageKind::Snap).then(|| Box::new(snapshot_of(message.get_snapshot())));
    Message {
        kind,
        to: MemberId(message.to),
        from: MemberId(message.from),
        term: Term(message.term),
        log_term: Term(message.log_term),
        index: Index(message.index),
        entries: message.entries.iter().map(entry_of).collect(),
        commit: Index(if leads { message.commit } else { 0 }),
        snapshot,
        reject: message.reject,
        reject_hint: Index(message.reject_hint),
        context: Bytes::copy_from_slice(&message.context),
    }
}

/// Converts a message to raft-rs's type.
pub fn message_to(message: &Message) -> eraftpb::Message {
    eraftpb::Message {
        msg_type: message.kind.number(),
        to: message.to.0,
        from: message.from.0,
        term: message.term.0,
        log_term: message.log_term.0,
        index: message.index.0,
        entries: message.entries.iter().map(entry_to).collect::<Vec<_>>().into(),
        commit: message.commit.0,
        snapshot: message.snapshot.as_deref().map(snapshot_to),
        reject: message.reject,
        reject_hint: message.reject_hint.0,
        context: message.context.to_vec().into(),
        ..Default::default()
    }
}
