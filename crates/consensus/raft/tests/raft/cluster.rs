//! A single-threaded simulation of a cluster: its network, disks and state machines. A crash loses
//! all data that is not durable.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use mainstay_raft::{
    ConfChangeV2, ConfState, Entry, EntryKind, HardState, InitialRaftLog, Message, Raft,
    RaftConfig, ReadState, Snapshot, StepError, WriteId,
};
use mainstay_types::{Index, MemberId, Term};

/// The durable state of one member.
#[derive(Clone, Debug, Default)]
pub(crate) struct Disk {
    pub(crate) hard_state: HardState,
    pub(crate) snapshot: Snapshot,
    pub(crate) entries: Vec<Entry>,
}

impl Disk {
    pub(crate) fn last_index(&self) -> Index {
        self.entries.last().map_or(self.snapshot.index, |entry| entry.index)
    }

    fn write(&mut self, write: &PendingWrite) {
        if let Some(snapshot) = &write.snapshot {
            self.snapshot = snapshot.clone();
            self.entries.clear();
        }
        for entry in &write.entries {
            self.entries.retain(|stored_entry| stored_entry.index < entry.index);
            assert_eq!(self.last_index().next(), entry.index, "stored entries must be consecutive");
            self.entries.push(entry.clone());
        }
        if let Some(hard_state) = write.hard_state {
            self.hard_state = hard_state;
        }
    }
}

/// A write that is not durable yet.
#[derive(Debug)]
pub(crate) struct PendingWrite {
    pub(crate) id: WriteId,
    pub(crate) hard_state: Option<HardState>,
    pub(crate) entries: Vec<Entry>,
    pub(crate) snapshot: Option<Snapshot>,
    pub(crate) after_persist: Vec<Message>,
}

/// A running Raft instance with its disk and state machine.
pub(crate) struct Node {
    pub(crate) raft: Raft,
    pub(crate) config: RaftConfig,
    pub(crate) disk: Disk,
    pub(crate) pending_writes: VecDeque<PendingWrite>,
    /// Entries that were applied since startup or the last snapshot.
    pub(crate) applied: Vec<Entry>,
    pub(crate) applied_index: Index,
    pub(crate) conf: ConfState,
    pub(crate) reads: Vec<ReadState>,
    pub(crate) snapshot_requests: Vec<MemberId>,
    /// Number of crashes so far.
    pub(crate) incarnation: u32,
}

/// Entries that one output of a [`Node`] appended and applied.
pub(crate) struct ProcessedEntries {
    pub(crate) appended: Vec<Entry>,
    pub(crate) applied: Vec<Entry>,
}

impl Node {
    pub(crate) fn new(config: RaftConfig, disk: Disk) -> Node {
        let mut node = Node {
            raft: Self::start_raft(&config, &disk),
            config,
            pending_writes: VecDeque::new(),
            applied: Vec::new(),
            applied_index: disk.snapshot.index,
            conf: disk.snapshot.conf_state.clone(),
            reads: Vec::new(),
            snapshot_requests: Vec::new(),
            incarnation: 0,
            disk,
        };
        node.config.applied = Index(0);
        node
    }

    fn start_raft(config: &RaftConfig, disk: &Disk) -> Raft {
        let initial_log = InitialRaftLog {
            snapshot_index: disk.snapshot.index,
            snapshot_term: disk.snapshot.term,
            entries: disk.entries.clone(),
        };
        Raft::new(config.clone(), disk.hard_state, disk.snapshot.conf_state.clone(), initial_log)
            .expect("the stored state is valid")
    }

    /// Restarts the node from its disk. The first `surviving_writes` pending writes reach the disk
    /// without having been reported as durable.
    pub(crate) fn crash(&mut self, surviving_writes: usize) {
        for write in self.pending_writes.drain(..).take(surviving_writes) {
            self.disk.write(&write);
        }

        self.incarnation += 1;
        self.config.seed = self.config.seed.wrapping_add(1);
        self.raft = Self::start_raft(&self.config, &self.disk);

        self.applied.clear();
        self.applied_index = self.disk.snapshot.index;
        self.conf = self.disk.snapshot.conf_state.clone();
        self.reads.clear();
        self.snapshot_requests.clear();
    }

    /// Queues the output's write, applies its committed entries, and adds the messages that can be
    /// sent immediately to `network`.
    pub(crate) fn process_output(&mut self, network: &mut Vec<Message>) -> ProcessedEntries {
        let output = self.raft.take_output();
        network.extend(output.messages);
        self.reads.extend(output.read_states);
        self.snapshot_requests.extend(output.snapshot_requests);

        let snapshot = output.snapshot;
        if let Some(snapshot) = &snapshot {
            self.applied.clear();
            self.applied_index = snapshot.index;
            self.conf = snapshot.conf_state.clone();
        }

        let appended_entries = output.entries.clone();
        let needs_write =
            output.hard_state.is_some() || !output.entries.is_empty() || snapshot.is_some();
        if needs_write || !output.after_persist.is_empty() {
            self.pending_writes.push_back(PendingWrite {
                id: output.write_id,
                hard_state: output.hard_state,
                entries: output.entries,
                snapshot,
                after_persist: output.after_persist,
            });
        }

        for entry in &output.committed {
            self.apply(entry);
        }
        self.raft.report_applied(self.applied_index.min(self.raft.status().commit));
        ProcessedEntries { appended: appended_entries, applied: output.committed }
    }

    fn apply(&mut self, entry: &Entry) {
        assert_eq!(self.applied_index.next(), entry.index, "entries are applied without a gap");
        assert!(
            entry.index <= self.disk.last_index(),
            "only locally durable entries may be applied"
        );

        self.applied_index = entry.index;
        self.applied.push(entry.clone());

        if entry.kind != EntryKind::Normal {
            let change = ConfChangeV2::from_entry(entry)
                .expect("the change is well-formed")
                .expect("the entry is a configuration change");
            // An invalid change is rejected consistently on every member.
            if let Ok(conf) = self.raft.apply_conf_change(change) {
                self.conf = conf;
            }
        }
    }

    /// Makes the oldest pending write durable. Returns `false` if there is none.
    pub(crate) fn persist_next_write(&mut self, network: &mut Vec<Message>) -> bool {
        let Some(mut write) = self.pending_writes.pop_front() else { return false };
        self.disk.write(&write);
        network.append(&mut write.after_persist);
        self.raft.report_persisted(write.id);
        true
    }

    /// Returns the applied state as a snapshot.
    pub(crate) fn snapshot(&self) -> Snapshot {
        let term =
            self.raft.entry_term(self.applied_index).expect("the applied entry is in the log");
        let data = Bytes::from(format!("state at {}", self.applied_index));
        Snapshot { data, index: self.applied_index, term, conf_state: self.conf.clone() }
    }

    /// Stores the applied state as a snapshot and compacts the log up to `index`.
    pub(crate) fn compact(&mut self, index: Index) {
        let snapshot = self.snapshot();
        // Skip the compaction while writes are pending.
        if self.pending_writes.is_empty() && index <= snapshot.index {
            self.raft.compact(index);
            self.disk.entries.retain(|entry| entry.index > snapshot.index);
            self.disk.snapshot = snapshot;
        }
    }
}

/// The nodes and the messages in flight between them.
pub(crate) struct Cluster {
    pub(crate) nodes: BTreeMap<MemberId, Node>,
    pub(crate) network: Vec<Message>,
}

impl Cluster {
    /// Creates `node_count` nodes. The first `voter_count` are voters and start from a snapshot at
    /// index 1. `configure` may adjust each node's settings.
    pub(crate) fn new(
        node_count: u64,
        voter_count: u64,
        configure: impl Fn(&mut RaftConfig),
    ) -> Cluster {
        let conf_state =
            ConfState { voters: (1..=voter_count).map(MemberId).collect(), ..ConfState::default() };
        let nodes = (1..=node_count).map(|id| {
            let mut config = RaftConfig::new(MemberId(id));
            configure(&mut config);

            let mut disk = Disk::default();
            if id <= voter_count {
                disk.snapshot.index = Index(1);
                disk.snapshot.term = Term(1);
                disk.snapshot.conf_state = conf_state.clone();
                disk.hard_state =
                    HardState { term: Term(1), commit: Index(1), ..HardState::default() };
            }
            (MemberId(id), Node::new(config, disk))
        });
        Cluster { nodes: nodes.collect(), network: Vec::new() }
    }

    pub(crate) fn node(&mut self, id: MemberId) -> &mut Node {
        self.nodes.get_mut(&id).expect("the node exists")
    }

    pub(crate) fn raft(&mut self, id: u64) -> &mut Raft {
        &mut self.node(MemberId(id)).raft
    }

    /// Lets node `id` campaign until it leads.
    pub(crate) fn with_leader(mut self, id: u64) -> Cluster {
        self.raft(id).campaign();
        self.settle();
        assert_eq!(self.raft(id).leader(), Some(MemberId(id)));
        self
    }

    /// Runs until nothing is pending.
    pub(crate) fn settle(&mut self) {
        self.settle_without(&[]);
    }

    /// Runs until nothing is pending, and loses all messages to the nodes `ids`.
    pub(crate) fn settle_without(&mut self, ids: &[u64]) {
        self.settle_losing(|message| ids.contains(&message.to.0));
    }

    /// Runs until nothing is pending. Requested snapshots are sent, but never reported.
    pub(crate) fn settle_losing(&mut self, is_lost: impl Fn(&Message) -> bool) {
        for _ in 0..1000 {
            for node in self.nodes.values_mut() {
                node.process_output(&mut self.network);
                while node.persist_next_write(&mut self.network) {}
                for peer in std::mem::take(&mut node.snapshot_requests) {
                    node.raft.send_snapshot(peer, node.snapshot());
                }
            }

            for message in std::mem::take(&mut self.network) {
                if !is_lost(&message) {
                    let result = self.node(message.to).raft.step(message);
                    // A removed member may still respond.
                    assert!(
                        matches!(result, Ok(()) | Err(StepError::UnknownPeer(_))),
                        "{result:?}"
                    );
                }
            }
            if self.nodes.values().all(|node| !node.raft.has_output()) {
                return;
            }
        }
        panic!("the cluster does not settle");
    }
}
