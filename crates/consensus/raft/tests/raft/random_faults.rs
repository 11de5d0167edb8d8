//! Randomized runs of 3 and 5 nodes with message loss, reordering, duplication, partitions, and
//! crashes that lose unsynced writes. The safety properties of the Raft paper (figure 3) are
//! checked after every step. At the end, all faults stop and the cluster must recover.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mainstay_raft::{
    ConfChange, ConfChangeKind, ConfChangeSingle, ConfChangeTransition, ConfChangeV2, Entry,
    Message, Role,
};
use mainstay_types::{Index, MemberId, SplitMix64, Term};

use crate::cluster::{Cluster, Node, ProcessedEntries};

/// Identifies a read request across members and restarts.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ReadId {
    member: MemberId,
    incarnation: u32,
    ctx: u64,
}

/// A member between two crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct MemberIncarnation {
    id: MemberId,
    incarnation: u32,
}

/// What all copies of an entry with the same index and term must agree on.
struct AppendedEntry {
    data: Bytes,
    /// The term of the preceding entry, if it is known.
    prev_term: Option<Term>,
}

struct CommittedEntry {
    term: Term,
    /// The term in which the entry was first seen to be committed.
    commit_term: Term,
}

/// History of the run, against which the safety properties are checked.
#[derive(Default)]
struct SafetyChecker {
    /// The leader of each term, for checking election safety.
    leaders: BTreeMap<Term, MemberIncarnation>,
    /// Every appended entry, for checking the log matching property.
    entries: BTreeMap<(Index, Term), AppendedEntry>,
    /// Every committed entry, for checking leader completeness.
    committed: BTreeMap<Index, CommittedEntry>,
    applied: BTreeMap<Index, Entry>,
    highest_commit: Index,
    /// For each pending read, the highest commit index when it was requested.
    pending_reads: BTreeMap<ReadId, Index>,
    served_reads: usize,
}

impl SafetyChecker {
    fn check_output(&mut self, cluster: &Cluster, id: MemberId, output: &ProcessedEntries) {
        let raft = &cluster.nodes[&id].raft;
        for entry in &output.appended {
            let prev_term = raft.entry_term(Index(entry.index.0 - 1));
            let recorded_entry = self
                .entries
                .entry((entry.index, entry.term))
                .or_insert(AppendedEntry { data: entry.data.clone(), prev_term });
            assert_eq!(
                recorded_entry.data, entry.data,
                "log matching: {}/{} differs",
                entry.term, entry.index
            );
            if let (Some(expected_term), Some(actual_term)) = (recorded_entry.prev_term, prev_term)
            {
                assert_eq!(
                    expected_term, actual_term,
                    "log matching: the entry before {}/{} differs",
                    entry.term, entry.index
                );
            }
        }

        for entry in &output.applied {
            let recorded_entry = self.applied.entry(entry.index).or_insert_with(|| entry.clone());
            assert_eq!(recorded_entry, entry, "state machine safety: {} differs", entry.index);
        }
    }

    fn check_node_state(&mut self, cluster: &Cluster, id: MemberId, has_fixed_voters: bool) {
        let node = &cluster.nodes[&id];
        let status = node.raft.status();

        if status.role == Role::Leader {
            let leader = MemberIncarnation { id, incarnation: node.incarnation };
            let recorded_leader = *self.leaders.entry(status.term).or_insert(leader);
            assert_eq!(
                recorded_leader, leader,
                "election safety: term {} has two leaders",
                status.term
            );

            for (index, CommittedEntry { term, commit_term }) in
                self.committed.range(status.first..)
            {
                // An outdated leader may lack entries that a later leader committed.
                if *commit_term < status.term {
                    let local_term = node.raft.entry_term(*index);
                    assert_eq!(local_term, Some(*term), "leader completeness: {id} lacks {index}");
                }
            }
        }

        for index in (self.highest_commit.0 + 1)..=status.commit.0 {
            let index = Index(index);
            if let Some(term) = node.raft.entry_term(index) {
                self.committed.insert(index, CommittedEntry { term, commit_term: status.term });
                if has_fixed_voters {
                    let replica_count = cluster
                        .nodes
                        .values()
                        .filter(|node| has_durable_entry(node, index, term))
                        .count();
                    assert!(
                        replica_count > cluster.nodes.len() / 2,
                        "{index} is committed, but durable on only {replica_count} nodes"
                    );
                }
            }
        }
        self.highest_commit = self.highest_commit.max(status.commit);

        if let Some((index, CommittedEntry { term, .. })) =
            self.committed.range(..=status.commit).next_back()
            && let Some(local_term) = node.raft.entry_term(*index)
        {
            assert_eq!(local_term, *term, "state machine safety: {id} committed another {index}");
        }
    }

    fn check_reads(&mut self, cluster: &mut Cluster, id: MemberId) {
        let node = cluster.node(id);
        for read in std::mem::take(&mut node.reads) {
            let read_id = ReadId { member: id, incarnation: node.incarnation, ctx: read.ctx };
            if let Some(min_read_index) = self.pending_reads.remove(&read_id) {
                assert!(
                    read.index >= min_read_index,
                    "a read at {} misses {min_read_index}",
                    read.index
                );
                self.served_reads += 1;
            }
        }
    }
}

fn has_durable_entry(node: &Node, index: Index, term: Term) -> bool {
    index <= node.disk.snapshot.index
        || node.disk.entries.iter().any(|entry| entry.index == index && entry.term == term)
}

struct Simulation {
    cluster: Cluster,
    checker: SafetyChecker,
    rng: SplitMix64,
    /// Connections that drop all messages, as (sender, receiver).
    blocked_links: BTreeSet<(MemberId, MemberId)>,
    has_fixed_voters: bool,
    /// Makes each proposal and read context unique.
    request_count: u64,
}

impl Simulation {
    fn new(seed: u64, node_count: u64, voter_count: u64) -> Simulation {
        let mut rng = SplitMix64::new(seed);
        let pre_vote = rng.index(4) != 0;
        let check_quorum = rng.index(4) != 0;
        let max_inflight_messages = 1 + rng.index(4);
        let use_small_messages = rng.index(2) == 0;
        let step_down_on_removal = rng.index(2) == 0;

        let cluster = Cluster::new(node_count, voter_count, |config| {
            config.seed = seed.wrapping_mul(31).wrapping_add(config.id.0);
            config.pre_vote = pre_vote;
            config.check_quorum = check_quorum;
            config.count_reader_in_quorum = !seed.is_multiple_of(5);
            config.retry_elections_early = seed.is_multiple_of(3);
            config.step_down_on_removal = step_down_on_removal;
            config.election_tick = 4;
            config.max_inflight_messages = max_inflight_messages;
            if use_small_messages {
                config.max_size_per_message = 20;
            }
        });

        Simulation {
            cluster,
            checker: SafetyChecker::default(),
            rng,
            blocked_links: BTreeSet::new(),
            has_fixed_voters: node_count == voter_count,
            request_count: 0,
        }
    }

    fn random_member(&mut self) -> MemberId {
        MemberId(1 + self.rng.index(self.cluster.nodes.len()) as u64)
    }

    /// Performs one random action and checks the safety properties.
    fn step(&mut self) {
        let id = self.random_member();
        match self.rng.index(1000) {
            0..150 => self.cluster.node(id).raft.tick(),
            150..600 => return self.deliver_random_message(),
            600..850 => {
                let Cluster { nodes, network } = &mut self.cluster;
                nodes.get_mut(&id).expect("the node exists").persist_next_write(network);
            }
            850..930 => self.propose(id),
            930..950 => self.request_read(id),
            950..955 => {
                let surviving_writes = self.rng.index(3);
                self.cluster.node(id).crash(surviving_writes);
            }
            955..965 => self.repartition_network(),
            965..975 => {
                let retained_entries = self.rng.index(4) as u64;
                let node = self.cluster.node(id);
                node.compact(Index(node.applied_index.0.saturating_sub(retained_entries)));
            }
            975..985 => {
                let transferee = self.random_member();
                self.cluster.node(id).raft.transfer_leader(transferee);
            }
            985..990 if !self.has_fixed_voters => self.propose_random_conf_change(id),
            _ => self.send_requested_snapshot(id),
        }

        self.process_output(id);
    }

    fn process_output(&mut self, id: MemberId) {
        let Cluster { nodes, network } = &mut self.cluster;
        let output = nodes.get_mut(&id).expect("the node exists").process_output(network);
        self.checker.check_output(&self.cluster, id, &output);
        self.checker.check_node_state(&self.cluster, id, self.has_fixed_voters);
        self.checker.check_reads(&mut self.cluster, id);
    }

    fn deliver_random_message(&mut self) {
        if self.cluster.network.is_empty() {
            return;
        }

        // Deliver mostly in order, and occasionally leave a duplicate in the network.
        let message_count = self.cluster.network.len();
        let position = if self.rng.index(4) == 0 { self.rng.index(message_count) } else { 0 };
        let message = match self.rng.index(20) {
            0 => self.cluster.network[position].clone(),
            _ => self.cluster.network.remove(position),
        };

        if self.rng.index(20) == 0 || self.blocked_links.contains(&(message.from, message.to)) {
            self.report_lost_message(&message);
        } else {
            self.deliver_message(message);
        }
    }

    fn report_lost_message(&mut self, message: &Message) {
        if message.snapshot.is_some() {
            self.cluster.node(message.from).raft.report_snapshot(message.to, false);
            self.process_output(message.from);
        }
    }

    fn deliver_message(&mut self, message: Message) {
        let receiver = message.to;
        let is_snapshot = message.snapshot.is_some();
        let sender = message.from;

        // Errors are expected, such as proposals without a leader.
        let _ = self.cluster.node(receiver).raft.step(message);
        self.process_output(receiver);

        if is_snapshot {
            self.cluster.node(sender).raft.report_snapshot(receiver, true);
            self.process_output(sender);
        }
    }

    fn propose(&mut self, id: MemberId) {
        self.request_count += 1;
        let data = Bytes::from(format!("p{}", self.request_count));
        // Without a leader the proposal is rejected.
        let _ = self.cluster.node(id).raft.propose(data);
    }

    fn request_read(&mut self, id: MemberId) {
        self.request_count += 1;
        let ctx = self.request_count;
        let incarnation = self.cluster.node(id).incarnation;
        if self.cluster.node(id).raft.read_index(ctx).is_ok() {
            let read_id = ReadId { member: id, incarnation, ctx };
            self.checker.pending_reads.insert(read_id, self.checker.highest_commit);
        }
    }

    fn repartition_network(&mut self) {
        self.blocked_links.clear();
        let random_bits = self.rng.next_u64();
        for from in self.cluster.nodes.keys() {
            for to in self.cluster.nodes.keys() {
                // In one of three cases the network heals. Otherwise it is split, sometimes in one
                // direction only.
                let crosses_partition = (random_bits >> from.0) & 1 != (random_bits >> to.0) & 1;
                let is_unblocked_direction = (random_bits >> 40) & 1 == 1 && from > to;
                if !random_bits.is_multiple_of(3) && crosses_partition && !is_unblocked_direction {
                    self.blocked_links.insert((*from, *to));
                }
            }
        }
    }

    fn propose_random_conf_change(&mut self, id: MemberId) {
        let kinds =
            [ConfChangeKind::AddNode, ConfChangeKind::RemoveNode, ConfChangeKind::AddLearnerNode];
        let mut random_change = || ConfChangeSingle {
            kind: kinds[self.rng.index(3)],
            node: MemberId(1 + self.rng.index(5) as u64),
        };
        let first_change = random_change();
        let second_change = random_change();

        // The random member id also selects the form of the proposal. Errors are ignored, because
        // there may be no leader.
        let raft = &mut self.cluster.node(id).raft;
        let _ = match first_change.node.0 {
            1 | 2 => raft.propose_conf_change(&ConfChange {
                kind: first_change.kind,
                node: first_change.node,
                ..ConfChange::default()
            }),
            3 | 4 => raft.propose_conf_change_v2(&ConfChangeV2 {
                transition: if first_change.node.0 == 3 {
                    ConfChangeTransition::Auto
                } else {
                    ConfChangeTransition::JointExplicit
                },
                changes: vec![first_change, second_change],
                context: Bytes::new(),
            }),
            _ => raft.propose_conf_change_v2(&ConfChangeV2::default()),
        };
    }

    fn send_requested_snapshot(&mut self, id: MemberId) {
        let node = self.cluster.node(id);
        let Some(follower) = node.snapshot_requests.pop() else { return };
        let snapshot = node.snapshot();
        node.raft.send_snapshot(follower, snapshot);
    }

    /// Stops injecting faults and returns whether the cluster recovers.
    ///
    /// With fixed voters it always does. With changing voters, a leader may remove itself and be
    /// cut off before the others know that the change is committed. It then has the longest log but
    /// is not eligible, and no other member can win an election. Upstream's Raft library has the
    /// same limitation.
    fn run_until_recovered(&mut self) -> bool {
        self.blocked_links.clear();
        let ids: Vec<MemberId> = self.cluster.nodes.keys().copied().collect();

        for iteration in 0..400 {
            for &id in &ids {
                if iteration % 4 == 0 {
                    self.cluster.node(id).raft.tick();
                }
                self.send_requested_snapshot(id);
                self.process_output(id);
                let Cluster { nodes, network } = &mut self.cluster;
                while nodes.get_mut(&id).expect("the node exists").persist_next_write(network) {}
                self.process_output(id);
            }

            for message in std::mem::take(&mut self.cluster.network) {
                self.deliver_message(message);
            }
            if iteration > 100 && self.has_converged() {
                return true;
            }
        }

        if !self.has_fixed_voters {
            return false;
        }

        let states: Vec<_> = self
            .cluster
            .nodes
            .values()
            .map(|node| format!("{:?} {:?}", node.raft.status(), node.raft.peers()))
            .collect();
        panic!("the cluster did not recover: {states:#?}");
    }

    /// Whether one leader exists and all members of its configuration have applied its whole log.
    fn has_converged(&mut self) -> bool {
        let leaders =
            self.cluster.nodes.values().filter(|node| node.raft.status().role == Role::Leader);
        let Some(leader) = leaders.max_by_key(|node| node.raft.status().term) else { return false };
        let status = leader.raft.status();
        let members: Vec<MemberId> =
            leader.conf.voters.iter().chain(&leader.conf.learners).copied().collect();

        status.commit == status.last
            && members.iter().all(|id| self.cluster.nodes[id].applied_index == status.last)
    }
}

struct SimulationOutcome {
    /// The number of applied entries or of served reads, whichever is smaller.
    operation_count: usize,
    has_recovered: bool,
}

fn run_seed(seed: u64, node_count: u64, voter_count: u64, steps: usize) -> SimulationOutcome {
    let mut simulation = Simulation::new(seed, node_count, voter_count);
    for _ in 0..steps {
        simulation.step();
    }

    let has_recovered = simulation.run_until_recovered();
    let operation_count = simulation.checker.applied.len().min(simulation.checker.served_reads);
    SimulationOutcome { operation_count, has_recovered }
}

/// Runs one simulation per seed. If one panics, prints its seed.
fn run_seeds(seeds: std::ops::Range<u64>, node_count: u64, voter_count: u64, steps: usize) {
    let run_count = seeds.clone().count();
    let mut operation_count = 0;
    let mut recovered_runs = 0;

    for seed in seeds {
        match std::panic::catch_unwind(|| run_seed(seed, node_count, voter_count, steps)) {
            Ok(outcome) => {
                operation_count += outcome.operation_count;
                recovered_runs += usize::from(outcome.has_recovered);
            }
            Err(panic_payload) => {
                eprintln!("failed with seed {seed} of {node_count} nodes, {steps} steps");
                std::panic::resume_unwind(panic_payload);
            }
        }
    }

    assert!(
        operation_count > run_count * 3,
        "too little progress: {operation_count} entries and reads in {run_count} runs"
    );
    assert!(
        recovered_runs * 100 >= run_count * 90,
        "only {recovered_runs} of {run_count} runs recovered"
    );
}

#[test]
fn raft_safety_holds_for_three_nodes_under_random_faults() {
    run_seeds(0..1200, 3, 3, 1_500);
}

#[test]
fn raft_safety_holds_for_five_nodes_under_random_faults() {
    run_seeds(10_000..10_500, 5, 5, 2_500);
}

#[test]
fn raft_safety_holds_under_random_conf_changes() {
    run_seeds(20_000..20_500, 5, 3, 2_500);
}

#[test]
fn raft_safety_holds_in_long_random_runs() {
    run_seeds(30_000..30_020, 3, 3, 8_000);
}
