//! Tests clusters that mix Mainstay and raft-rs nodes. Despite lost messages and crashes, they must
//! elect at most one leader per term, apply the same entries and never serve a stale read. Once the
//! faults stop, every node must catch up.

#[path = "../../tests/raft/cluster.rs"]
#[expect(dead_code, reason = "only the tests of mainstay-raft use the rest")]
mod cluster;

use std::collections::BTreeMap;

use bytes::Bytes;
use cluster::{Disk, Node};
use mainstay_raft::{ConfState, Entry, HardState, Message, RaftConfig, ReadState, Role, Snapshot};
use mainstay_raft_oracle::RaftRsNode;
use mainstay_types::SplitMix64;
use mainstay_types::{Index, MemberId, Term};

enum MixedNode {
    Mainstay(Box<Node>),
    RaftRs(Box<RaftRsNode>),
}

/// The status of a node, independent of its implementation.
struct NodeSummary {
    term: Term,
    role: Role,
    commit: Index,
    last: Index,
    applied: Index,
}

/// The effects of processing one output of a node.
struct NodeOutput {
    appended: Vec<Entry>,
    applied: Vec<Entry>,
    /// Reads that may be served.
    reads: Vec<ReadState>,
}

impl MixedNode {
    fn summary(&self) -> NodeSummary {
        match self {
            MixedNode::Mainstay(node) => {
                let status = node.raft.status();
                NodeSummary {
                    term: status.term,
                    role: status.role,
                    commit: status.commit,
                    last: status.last,
                    applied: node.applied_index,
                }
            }
            MixedNode::RaftRs(node) => NodeSummary {
                term: Term(node.raw_node.raft.term),
                role: node.role(),
                commit: node.commit_index(),
                last: node.last_index(),
                applied: node.applied_index,
            },
        }
    }

    fn entry_term(&self, index: Index) -> Option<Term> {
        match self {
            MixedNode::Mainstay(node) => node.raft.entry_term(index),
            MixedNode::RaftRs(node) => node.entry_term(index),
        }
    }

    fn tick(&mut self) {
        match self {
            MixedNode::Mainstay(node) => node.raft.tick(),
            MixedNode::RaftRs(node) => {
                node.raw_node.tick();
            }
        }
    }

    /// Processes a message. Errors are expected in randomized runs and are ignored.
    fn step(&mut self, message: Message) {
        match self {
            MixedNode::Mainstay(node) => drop(node.raft.step(message)),
            MixedNode::RaftRs(node) => node.step(&message),
        }
    }

    fn propose(&mut self, data: Bytes) {
        match self {
            MixedNode::Mainstay(node) => drop(node.raft.propose(data)),
            MixedNode::RaftRs(node) => node.propose(data),
        }
    }

    fn read_index(&mut self, ctx: u64) {
        match self {
            MixedNode::Mainstay(node) => drop(node.raft.read_index(ctx)),
            MixedNode::RaftRs(node) => node.read_index(ctx),
        }
    }

    fn transfer_leader(&mut self, to: MemberId) {
        match self {
            MixedNode::Mainstay(node) => node.raft.transfer_leader(to),
            MixedNode::RaftRs(node) => node.raw_node.transfer_leader(to.0),
        }
    }

    fn crash(&mut self, surviving_writes: usize) {
        match self {
            MixedNode::Mainstay(node) => node.crash(surviving_writes),
            MixedNode::RaftRs(node) => node.crash(surviving_writes),
        }
    }

    fn compact(&mut self) {
        match self {
            MixedNode::Mainstay(node) => node.compact(node.applied_index),
            MixedNode::RaftRs(node) => node.compact(),
        }
    }

    fn report_snapshot(&mut self, to: MemberId, was_delivered: bool) {
        match self {
            MixedNode::Mainstay(node) => node.raft.report_snapshot(to, was_delivered),
            MixedNode::RaftRs(node) => node.report_snapshot(to, was_delivered),
        }
    }

    fn persist_next_write(&mut self, network: &mut Vec<Message>) -> bool {
        match self {
            MixedNode::Mainstay(node) => node.persist_next_write(network),
            MixedNode::RaftRs(node) => node.persist_next_write(network),
        }
    }

    fn process_output(&mut self, network: &mut Vec<Message>) -> NodeOutput {
        match self {
            MixedNode::Mainstay(node) => {
                let entries = node.process_output(network);
                while let Some(to) = node.snapshot_requests.pop() {
                    let snapshot = node.snapshot();
                    node.raft.send_snapshot(to, snapshot);
                }
                let reads = std::mem::take(&mut node.reads);
                NodeOutput { appended: entries.appended, applied: entries.applied, reads }
            }
            MixedNode::RaftRs(node) => {
                let entries = node.process_output(network);
                let reads = std::mem::take(&mut node.reads);
                NodeOutput { appended: entries.appended, applied: entries.applied, reads }
            }
        }
    }

    fn incarnation(&self) -> u32 {
        match self {
            MixedNode::Mainstay(node) => node.incarnation,
            MixedNode::RaftRs(node) => node.incarnation,
        }
    }
}

/// Identifies a read request across members and restarts.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ReadId {
    member: MemberId,
    incarnation: u32,
    ctx: u64,
}

/// Checks Raft's safety properties (Raft paper, figure 3) across all nodes.
#[derive(Default)]
struct SafetyChecker {
    leaders: BTreeMap<Term, MemberId>,
    /// The data of every appended entry, for checking the log matching property.
    appended: BTreeMap<(Index, Term), Bytes>,
    applied: BTreeMap<Index, (Term, Bytes)>,
    /// For each pending read, the highest applied index when it was requested.
    pending_reads: BTreeMap<ReadId, Index>,
    served_reads: usize,
    terms_led_by_mainstay: usize,
    terms_led_by_raft_rs: usize,
}

impl SafetyChecker {
    fn check_appended_entries(&mut self, entries: &[Entry]) {
        for entry in entries {
            let recorded_data = self
                .appended
                .entry((entry.index, entry.term))
                .or_insert_with(|| entry.data.clone());
            assert_eq!(*recorded_data, entry.data, "log matching at {}", entry.index);
        }
    }

    fn check_applied_entries(&mut self, entries: &[Entry]) {
        for entry in entries {
            let content = (entry.term, entry.data.clone());
            let recorded_content =
                self.applied.entry(entry.index).or_insert_with(|| content.clone());
            assert_eq!(*recorded_content, content, "state machine safety at {}", entry.index);
        }
    }

    fn check_leader(&mut self, id: MemberId, node: &MixedNode) {
        let summary = node.summary();
        if summary.role != Role::Leader {
            return;
        }

        if !self.leaders.contains_key(&summary.term) {
            match node {
                MixedNode::Mainstay(_) => self.terms_led_by_mainstay += 1,
                MixedNode::RaftRs(_) => self.terms_led_by_raft_rs += 1,
            }
            for (index, (term, _)) in &self.applied {
                let local_term = node.entry_term(*index);
                let is_compacted = local_term.is_none() && *index < summary.last;
                assert!(
                    is_compacted || local_term == Some(*term),
                    "leader completeness at {index}"
                );
            }
        }

        let leader = *self.leaders.entry(summary.term).or_insert(id);
        assert_eq!(leader, id, "election safety in term {}", summary.term);
    }

    fn check_reads(&mut self, member: MemberId, incarnation: u32, reads: &[ReadState]) {
        for read in reads {
            let read_id = ReadId { member, incarnation, ctx: read.ctx };
            let Some(min_read_index) = self.pending_reads.remove(&read_id) else { continue };
            assert!(
                read.index >= min_read_index,
                "a read at {} misses {min_read_index}",
                read.index
            );
            self.served_reads += 1;
        }
    }

    fn highest_applied_index(&self) -> Index {
        self.applied.last_key_value().map_or(Index(1), |(index, _)| *index)
    }
}

struct Simulation {
    nodes: BTreeMap<MemberId, MixedNode>,
    network: Vec<Message>,
    checker: SafetyChecker,
    rng: SplitMix64,
    /// Bitmap of the members on one side of the network partition.
    partition_mask: u64,
    step_count: u64,
}

fn random_config(id: u64, seed: u64, rng: &mut SplitMix64) -> RaftConfig {
    let mut config = RaftConfig::new(MemberId(id));
    config.seed = seed.wrapping_mul(31).wrapping_add(id);
    config.election_tick = 6;
    config.max_inflight_messages = 1 + rng.index(4);
    config.max_size_per_message = if rng.index(2) == 0 { 40 } else { 1 << 20 };
    config
}

impl Simulation {
    fn new(seed: u64, node_count: u64) -> Simulation {
        let mut rng = SplitMix64::new(seed);
        let voters = (1..=node_count).map(MemberId).collect();
        let conf_state = ConfState { voters, ..ConfState::default() };
        let index = Index(1);
        let term = Term(1);
        let snapshot = Snapshot { index, term, conf_state, ..Snapshot::default() };

        let pre_vote = rng.index(4) != 0;
        let check_quorum = rng.index(4) != 0;
        // Each set bit makes one node run raft-rs. Both implementations are always present.
        let raft_rs_mask = 1 + rng.next_u64() % ((1 << node_count) - 2);
        let mut nodes = BTreeMap::new();
        for id in 1..=node_count {
            let mut config = random_config(id, seed, &mut rng);
            config.pre_vote = pre_vote;
            config.check_quorum = check_quorum;
            config.count_reader_in_quorum = !seed.is_multiple_of(5);
            config.retry_elections_early = seed.is_multiple_of(3);

            let node = if raft_rs_mask >> (id - 1) & 1 == 0 {
                let hard_state = HardState { term, commit: index, ..HardState::default() };
                let disk = Disk { hard_state, snapshot: snapshot.clone(), entries: Vec::new() };
                MixedNode::Mainstay(Box::new(Node::new(config, disk)))
            } else {
                MixedNode::RaftRs(Box::new(RaftRsNode::new(config, snapshot.clone())))
            };
            nodes.insert(MemberId(id), node);
        }

        Simulation {
            nodes,
            network: Vec::new(),
            checker: SafetyChecker::default(),
            rng,
            partition_mask: 0,
            step_count: 0,
        }
    }

    fn node(&mut self, id: MemberId) -> &mut MixedNode {
        self.nodes.get_mut(&id).expect("the node exists")
    }

    fn random_member(&mut self) -> MemberId {
        MemberId(1 + self.rng.index(self.nodes.len()) as u64)
    }

    fn step(&mut self) {
        let id = self.random_member();
        self.step_count += 1;
        let step_count = self.step_count;

        match self.rng.index(1000) {
            0..150 => self.node(id).tick(),
            150..600 => return self.deliver_random_message(),
            600..850 => {
                let node = self.nodes.get_mut(&id).expect("the node exists");
                node.persist_next_write(&mut self.network);
            }
            850..930 => self.node(id).propose(Bytes::from(format!("p{step_count}"))),
            930..960 => {
                let min_read_index = self.checker.highest_applied_index();
                let incarnation = self.node(id).incarnation();
                let read_id = ReadId { member: id, incarnation, ctx: step_count };
                self.checker.pending_reads.insert(read_id, min_read_index);
                self.node(id).read_index(step_count);
            }
            960..966 => {
                let surviving_writes = self.rng.index(3);
                self.node(id).crash(surviving_writes);
            }
            966..976 => {
                self.partition_mask = if self.rng.index(3) == 0 { 0 } else { self.rng.next_u64() }
            }
            976..986 => self.node(id).compact(),
            _ => {
                let transferee = self.random_member();
                self.node(id).transfer_leader(transferee);
            }
        }

        self.process_output(id);
    }

    fn process_output(&mut self, id: MemberId) {
        let node = self.nodes.get_mut(&id).expect("the node exists");
        let output = node.process_output(&mut self.network);

        self.checker.check_appended_entries(&output.appended);
        self.checker.check_leader(id, node);
        self.checker.check_applied_entries(&output.applied);
        self.checker.check_reads(id, node.incarnation(), &output.reads);
    }

    fn crosses_partition(&self, message: &Message) -> bool {
        (self.partition_mask >> message.from.0 & 1) != (self.partition_mask >> message.to.0 & 1)
    }

    /// Delivers one message, mostly in order. Some are lost, duplicated or late.
    fn deliver_random_message(&mut self) {
        if self.network.is_empty() {
            return;
        }

        let message_count = self.network.len();
        let position = if self.rng.index(4) == 0 { self.rng.index(message_count) } else { 0 };
        let message = match self.rng.index(20) {
            0 => self.network[position].clone(),
            _ => self.network.remove(position),
        };

        let is_delivered = self.rng.index(20) != 0 && !self.crosses_partition(&message);
        self.deliver_message(message, is_delivered);
    }

    /// Delivers or drops `message`. For a snapshot, also reports the outcome to the sender.
    fn deliver_message(&mut self, message: Message, is_delivered: bool) {
        let sender = message.from;
        let receiver = message.to;
        let is_snapshot = message.snapshot.is_some();

        if is_delivered {
            self.node(receiver).step(message);
            self.process_output(receiver);
        }
        if is_snapshot {
            self.node(sender).report_snapshot(receiver, is_delivered);
            self.process_output(sender);
        }
    }

    /// Stops injecting faults and runs until every node has applied the leader's whole log.
    fn run_until_recovered(&mut self) {
        self.partition_mask = 0;
        let ids: Vec<MemberId> = self.nodes.keys().copied().collect();
        for iteration in 0..600 {
            for &id in &ids {
                if iteration % 4 == 0 {
                    self.node(id).tick();
                }
                self.process_output(id);
                let node = self.nodes.get_mut(&id).expect("the node exists");
                while node.persist_next_write(&mut self.network) {}
                self.process_output(id);
            }

            for message in std::mem::take(&mut self.network) {
                self.deliver_message(message, true);
            }
            if iteration > 100 && self.has_converged() {
                return;
            }
        }

        let lines = self.nodes.iter().map(|(id, node)| {
            let NodeSummary { term, role, commit, last, applied } = node.summary();
            format!("{id} {role:?} term={term} last={last} commit={commit} applied={applied}")
        });
        panic!("the cluster did not recover:\n{}", lines.collect::<Vec<_>>().join("\n"));
    }

    fn has_converged(&self) -> bool {
        let is_leader = |node: &&MixedNode| node.summary().role == Role::Leader;
        let latest_leader =
            self.nodes.values().filter(is_leader).max_by_key(|node| node.summary().term);
        let Some(leader) = latest_leader.map(MixedNode::summary) else { return false };
        leader.commit == leader.last
            && self.nodes.values().all(|node| node.summary().applied == leader.last)
    }
}

/// Runs one simulation per seed. The environment variable `ORACLE_TIMES` multiplies the seed count.
fn run_seeds(seeds: std::ops::Range<u64>, node_count: u64, steps: usize) {
    let seed_multiplier = std::env::var("ORACLE_TIMES").ok().and_then(|value| value.parse().ok());
    let seeds = seeds.start..seeds.start + (seeds.end - seeds.start) * seed_multiplier.unwrap_or(1);

    let mut terms_led_by_mainstay = 0;
    let mut terms_led_by_raft_rs = 0;
    let mut applied_entries = 0;
    let mut served_reads = 0;
    for seed in seeds {
        let result = std::panic::catch_unwind(|| {
            let mut simulation = Simulation::new(seed, node_count);
            for _ in 0..steps {
                simulation.step();
            }
            simulation.run_until_recovered();
            simulation.checker
        });
        let checker = result.unwrap_or_else(|panic_payload| {
            eprintln!("failed with seed {seed} of {node_count} nodes, {steps} steps");
            std::panic::resume_unwind(panic_payload)
        });

        terms_led_by_mainstay += checker.terms_led_by_mainstay;
        terms_led_by_raft_rs += checker.terms_led_by_raft_rs;
        applied_entries += checker.applied.len();
        served_reads += checker.served_reads;
    }

    println!(
        "Mainstay led {terms_led_by_mainstay} terms and raft-rs {terms_led_by_raft_rs}; \
         {applied_entries} entries, {served_reads} reads"
    );
    assert!(
        terms_led_by_mainstay > 50 && terms_led_by_raft_rs > 50,
        "both implementations must win elections"
    );
    assert!(applied_entries > 1000 && served_reads > 100, "the runs made too little progress");
}

#[test]
fn three_node_cluster_mixed_with_raft_rs_is_safe_and_recovers() {
    run_seeds(0..400, 3, 2_000);
}

#[test]
fn five_node_cluster_mixed_with_raft_rs_is_safe_and_recovers() {
    run_seeds(1_000_000..1_000_200, 5, 3_000);
}
