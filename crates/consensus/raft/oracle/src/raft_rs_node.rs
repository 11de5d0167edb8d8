//! A raft-rs node with a simulated disk that loses unsynced writes in a crash.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use mainstay_raft::{ConfState, Entry, Message, RaftConfig, ReadState, Role, Snapshot};
use mainstay_types::{Index, MemberId, Term};
use raft::eraftpb::{self, HardState};
use raft::storage::GetEntriesContext;
use raft::{RaftState, RawNode, SnapshotStatus, StateRole, Storage, StorageError};

use crate::{
    conf_to_raft_rs, entry_from_raft_rs, message_from_raft_rs, message_to_raft_rs,
    snapshot_from_raft_rs, snapshot_to_raft_rs,
};

/// The contents of the simulated disk.
#[derive(Clone, Default)]
struct DiskContents {
    hard_state: HardState,
    snapshot: Snapshot,
    entries: Vec<eraftpb::Entry>,
}

impl DiskContents {
    fn write(&mut self, write: &PendingWrite) {
        if let Some(snapshot) = &write.snapshot {
            self.snapshot = snapshot.clone();
            self.entries.clear();
        }
        if let Some(first_entry) = write.entries.first() {
            self.entries.retain(|entry| entry.index < first_entry.index);
            self.entries.extend(write.entries.iter().cloned());
        }
        if let Some(hard_state) = &write.hard_state {
            self.hard_state = hard_state.clone();
        }
    }

    fn last_index(&self) -> u64 {
        self.entries.last().map_or(self.snapshot.index.0, |entry| entry.index)
    }

    fn term(&self, index: u64) -> Option<u64> {
        if index == self.snapshot.index.0 {
            return Some(self.snapshot.term.0);
        }
        self.entries.iter().find(|entry| entry.index == index).map(|entry| entry.term)
    }
}

struct PendingWrite {
    ready_number: u64,
    hard_state: Option<HardState>,
    entries: Vec<eraftpb::Entry>,
    snapshot: Option<Snapshot>,
    after_persist: Vec<Message>,
}

#[derive(Default)]
struct StorageState {
    /// Everything that has been written, whether or not it is durable.
    contents: DiskContents,
    /// The current state of the state machine.
    applied_snapshot: Snapshot,
}

/// The storage that raft-rs reads from, shared with the [`RaftRsNode`] that writes to it.
#[derive(Clone, Default)]
pub struct RaftRsStorage(Arc<Mutex<StorageState>>);

impl RaftRsStorage {
    fn lock(&self) -> MutexGuard<'_, StorageState> {
        self.0.lock().expect("the storage lock is not poisoned")
    }
}

impl Storage for RaftRsStorage {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let storage = self.lock();
        let conf_state = conf_to_raft_rs(&storage.contents.snapshot.conf_state);
        Ok(RaftState { hard_state: storage.contents.hard_state.clone(), conf_state })
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<eraftpb::Entry>> {
        let storage = self.lock();
        if low <= storage.contents.snapshot.index.0 {
            return Err(StorageError::Compacted.into());
        }
        let mut entries: Vec<_> = storage
            .contents
            .entries
            .iter()
            .filter(|entry| entry.index >= low && entry.index < high)
            .cloned()
            .collect();
        raft::util::limit_size(&mut entries, max_size.into());
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        let storage = self.lock();
        if index < storage.contents.snapshot.index.0 {
            return Err(StorageError::Compacted.into());
        }
        storage.contents.term(index).ok_or(StorageError::Unavailable.into())
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.lock().contents.snapshot.index.0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.lock().contents.last_index())
    }

    fn snapshot(&self, request_index: u64, _to: u64) -> raft::Result<eraftpb::Snapshot> {
        let snapshot = &self.lock().applied_snapshot;
        if snapshot.index.0 < request_index {
            return Err(StorageError::SnapshotTemporarilyUnavailable.into());
        }
        Ok(snapshot_to_raft_rs(snapshot))
    }
}

/// The entries that one call to [`RaftRsNode::process_output`] appended and applied.
pub struct RaftRsProcessedEntries {
    /// Entries that were written to storage.
    pub appended: Vec<Entry>,
    /// Entries that were applied.
    pub applied: Vec<Entry>,
}

/// A running raft-rs instance with its disk and state machine.
pub struct RaftRsNode {
    /// The raft-rs state machine under test.
    pub raw_node: RawNode<RaftRsStorage>,
    config: RaftConfig,
    storage: RaftRsStorage,
    durable_contents: DiskContents,
    pending_writes: VecDeque<PendingWrite>,
    /// Applied entries since the last snapshot.
    pub applied: Vec<Entry>,
    /// The index of the last applied entry.
    pub applied_index: Index,
    /// The configuration, which is constant in these tests.
    pub conf: ConfState,
    /// Reads that may be served.
    pub reads: Vec<ReadState>,
    /// Number of crashes so far.
    pub incarnation: u32,
}

fn start_raw_node(
    config: &RaftConfig,
    storage: RaftRsStorage,
    applied_index: Index,
) -> RawNode<RaftRsStorage> {
    let config = raft::Config {
        id: config.id.0,
        election_tick: config.election_tick as usize,
        heartbeat_tick: config.heartbeat_tick as usize,
        applied: applied_index.0,
        max_size_per_msg: config.max_size_per_message,
        max_inflight_msgs: config.max_inflight_messages,
        check_quorum: config.check_quorum,
        pre_vote: config.pre_vote,
        ..raft::Config::default()
    };
    let logger = slog::Logger::root(slog::Discard, slog::o!());
    RawNode::new(&config, storage, &logger).expect("the stored state is valid")
}

impl RaftRsNode {
    /// Creates a node that starts from `snapshot`, with settings equivalent to `config`.
    pub fn new(config: RaftConfig, snapshot: Snapshot) -> RaftRsNode {
        let hard_state =
            HardState { term: snapshot.term.0, commit: snapshot.index.0, ..Default::default() };
        let durable_contents =
            DiskContents { hard_state, snapshot: snapshot.clone(), entries: Vec::new() };
        let state =
            StorageState { contents: durable_contents.clone(), applied_snapshot: snapshot.clone() };
        let storage = RaftRsStorage(Arc::new(Mutex::new(state)));

        RaftRsNode {
            raw_node: start_raw_node(&config, storage.clone(), snapshot.index),
            config,
            storage,
            durable_contents,
            pending_writes: VecDeque::new(),
            applied: Vec::new(),
            applied_index: snapshot.index,
            conf: snapshot.conf_state,
            reads: Vec::new(),
            incarnation: 0,
        }
    }

    /// Restarts the node from its disk. Only the first `surviving_writes` pending writes are kept.
    pub fn crash(&mut self, surviving_writes: usize) {
        for write in self.pending_writes.drain(..).take(surviving_writes) {
            self.durable_contents.write(&write);
        }

        self.incarnation += 1;
        let snapshot = self.durable_contents.snapshot.clone();
        *self.storage.lock() = StorageState {
            contents: self.durable_contents.clone(),
            applied_snapshot: snapshot.clone(),
        };
        self.raw_node = start_raw_node(&self.config, self.storage.clone(), snapshot.index);

        self.applied.clear();
        self.applied_index = snapshot.index;
        self.reads.clear();
    }

    /// Overrides the durable commit index, because Mainstay stores it later than raft-rs does.
    pub fn set_durable_commit(&mut self, commit: Index) {
        self.durable_contents.hard_state.commit =
            commit.max(self.durable_contents.snapshot.index).0;
    }

    /// Processes a message from a peer. Errors are expected in randomized runs and are ignored.
    pub fn step(&mut self, message: &Message) {
        let _ = self.raw_node.step(message_to_raft_rs(message));
    }

    /// Proposes an entry. Without a leader the proposal is dropped.
    pub fn propose(&mut self, data: Bytes) {
        let _ = self.raw_node.propose(Vec::new(), data.to_vec());
    }

    /// Requests a read index.
    pub fn read_index(&mut self, ctx: u64) {
        self.raw_node.read_index(ctx.to_be_bytes().to_vec());
    }

    /// Reports whether a snapshot was delivered.
    pub fn report_snapshot(&mut self, to: MemberId, was_delivered: bool) {
        let status = if was_delivered { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.raw_node.report_snapshot(to.0, status);
    }

    /// Returns the node's role, converted to Mainstay's type.
    pub fn role(&self) -> Role {
        match self.raw_node.raft.state {
            StateRole::Follower => Role::Follower,
            StateRole::PreCandidate => Role::PreCandidate,
            StateRole::Candidate => Role::Candidate,
            StateRole::Leader => Role::Leader,
        }
    }

    /// Returns the term of an entry, if the log contains it.
    pub fn entry_term(&self, index: Index) -> Option<Term> {
        let term = self.raw_node.raft.raft_log.term(index.0).ok()?;
        (index <= self.last_index() && index.0 + 1 >= self.first_index()).then_some(Term(term))
    }

    fn first_index(&self) -> u64 {
        self.raw_node.raft.raft_log.first_index()
    }

    /// Returns the last index of the log.
    pub fn last_index(&self) -> Index {
        Index(self.raw_node.raft.raft_log.last_index())
    }

    /// Returns the commit index.
    pub fn commit_index(&self) -> Index {
        Index(self.raw_node.raft.raft_log.committed)
    }

    /// Processes the next `Ready`: queues its write, applies its committed entries, and adds the
    /// messages that can be sent immediately to `network`.
    pub fn process_output(&mut self, network: &mut Vec<Message>) -> RaftRsProcessedEntries {
        let mut output = RaftRsProcessedEntries { appended: Vec::new(), applied: Vec::new() };
        if !self.raw_node.has_ready() {
            return output;
        }

        let mut ready = self.raw_node.ready();
        let convert_messages = |messages: Vec<eraftpb::Message>| {
            messages.iter().map(message_from_raft_rs).collect::<Vec<_>>()
        };
        network.extend(convert_messages(ready.take_messages()));
        for read in ready.take_read_states() {
            let ctx = read.request_ctx.as_slice().try_into().expect("read contexts have 8 bytes");
            self.reads.push(ReadState { ctx: u64::from_be_bytes(ctx), index: Index(read.index) });
        }

        let snapshot = Some(ready.snapshot())
            .filter(|snapshot| !snapshot.is_empty())
            .map(snapshot_from_raft_rs);
        if let Some(snapshot) = &snapshot {
            self.applied.clear();
            self.applied_index = snapshot.index;
            self.conf = snapshot.conf_state.clone();
        }

        let write = PendingWrite {
            ready_number: ready.number(),
            hard_state: ready.hs().cloned(),
            entries: ready.take_entries(),
            snapshot,
            after_persist: convert_messages(ready.take_persisted_messages()),
        };
        output.appended = write.entries.iter().map(entry_from_raft_rs).collect();
        {
            let mut storage = self.storage.lock();
            storage.contents.write(&write);
            if let Some(snapshot) = &write.snapshot {
                storage.applied_snapshot = snapshot.clone();
            }
        }

        for entry in ready.take_committed_entries() {
            self.apply(entry_from_raft_rs(&entry), &mut output);
        }

        let has_snapshot = write.snapshot.is_some();
        self.pending_writes.push_back(write);
        self.raw_node.advance_append_async(ready);
        self.report_applied();
        // raft-rs must not continue before a snapshot is stored and applied.
        if has_snapshot {
            while self.persist_next_write(network) {}
        }
        output
    }

    /// Reports the applied index to raft-rs. A snapshot counts only once it is durable.
    fn report_applied(&mut self) {
        let log = &self.raw_node.raft.raft_log;
        let applied_index = self.applied_index.0.min(log.committed).min(log.persisted);
        if applied_index > log.applied {
            self.raw_node.advance_apply_to(applied_index);
        }
    }

    fn apply(&mut self, entry: Entry, output: &mut RaftRsProcessedEntries) {
        assert_eq!(self.applied_index.next(), entry.index, "entries are applied without a gap");
        self.applied_index = entry.index;
        self.storage.lock().applied_snapshot = Snapshot {
            data: Bytes::from(format!("state at {}", entry.index)),
            index: entry.index,
            term: entry.term,
            conf_state: self.conf.clone(),
        };
        self.applied.push(entry.clone());
        output.applied.push(entry);
    }

    /// Makes the oldest pending write durable. Returns `false` if there is none.
    pub fn persist_next_write(&mut self, network: &mut Vec<Message>) -> bool {
        let Some(mut write) = self.pending_writes.pop_front() else { return false };
        self.durable_contents.write(&write);
        network.append(&mut write.after_persist);
        self.raw_node.on_persist_ready(write.ready_number);
        self.report_applied();
        true
    }

    /// Stores the applied state as a snapshot and compacts the log up to it, unless writes are
    /// pending.
    pub fn compact(&mut self) {
        let mut storage = self.storage.lock();
        let snapshot = storage.applied_snapshot.clone();
        if !self.pending_writes.is_empty() || snapshot.index <= storage.contents.snapshot.index {
            return;
        }

        for contents in [&mut storage.contents, &mut self.durable_contents] {
            contents.entries.retain(|entry| entry.index > snapshot.index.0);
            contents.snapshot = snapshot.clone();
            contents.hard_state.commit = contents.hard_state.commit.max(snapshot.index.0);
        }
    }
}
