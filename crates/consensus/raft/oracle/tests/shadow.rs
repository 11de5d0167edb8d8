//! Shadows each Mainstay node with a raft-rs node that gets the same ticks, messages and proposals.
//! After each input, both must be in the same state and must have sent the same responses.

#[path = "../../tests/raft/cluster.rs"]
#[expect(dead_code, reason = "only the tests of mainstay-raft use the rest")]
mod cluster;

use std::collections::BTreeMap;

use bytes::Bytes;
use cluster::{Disk, Node};
use mainstay_raft::{
    ConfState, HardState, Message, MessageKind, RaftConfig, RaftNodeStatus, Role, Snapshot,
};
use mainstay_raft_oracle::RaftRsNode;
use mainstay_types::SplitMix64;
use mainstay_types::{Index, MemberId, Term};

/// The state on which both implementations must agree.
#[derive(Debug, PartialEq, Eq)]
struct ComparedState {
    term: Term,
    vote: MemberId,
    role: Role,
    leader: MemberId,
    commit: Index,
    /// The index and term of each entry since the last compaction.
    log: Vec<(Index, Term)>,
    /// On a leader, the matched index of each member.
    matched: Vec<(MemberId, Index)>,
    /// Responses and vote requests, sorted. Appends are compared only by their effects, because the
    /// implementations may batch them differently.
    messages: Vec<Message>,
}

/// A Mainstay node and the raft-rs node that shadows it.
struct ShadowedNode {
    mainstay: Node,
    raft_rs: RaftRsNode,
}

fn is_comparable_message(message: &Message) -> bool {
    matches!(
        message.kind,
        MessageKind::Vote
            | MessageKind::PreVote
            | MessageKind::VoteResp
            | MessageKind::PreVoteResp
            | MessageKind::AppResp
            | MessageKind::HeartbeatResp
            | MessageKind::TimeoutNow
    )
}

fn comparable_messages(mut messages: Vec<Message>) -> Vec<Message> {
    messages.retain(is_comparable_message);
    messages.sort_by_key(|message| (message.kind.number(), message.to, message.index));
    messages
}

impl ShadowedNode {
    /// Lets both nodes finish all pending work and asserts that they agree. Returns the messages
    /// that the Mainstay node sent.
    fn run_until_idle_and_compare(&mut self) -> Vec<Message> {
        let mut messages = Vec::new();
        let mut shadow_messages = Vec::new();

        loop {
            while self.mainstay.raft.has_output() || !self.mainstay.pending_writes.is_empty() {
                self.mainstay.process_output(&mut messages);
                while self.mainstay.persist_next_write(&mut messages) {}
            }
            let Some(follower) = self.mainstay.snapshot_requests.pop() else { break };
            let snapshot = self.mainstay.snapshot();
            self.mainstay.raft.send_snapshot(follower, snapshot);
        }

        loop {
            self.raft_rs.process_output(&mut shadow_messages);
            let has_persisted = self.raft_rs.persist_next_write(&mut shadow_messages);
            if !has_persisted && !self.raft_rs.raw_node.has_ready() {
                break;
            }
        }
        // The timeouts are random, so copy Mainstay's to make both nodes campaign at the same tick.
        let election_timeout = self.mainstay.raft.election_timeout() as usize;
        self.raft_rs.raw_node.raft.set_randomized_election_timeout(election_timeout);

        let mainstay_state = self.mainstay_state(comparable_messages(messages.clone()));
        let raft_rs_state =
            self.raft_rs_state(&mainstay_state, comparable_messages(shadow_messages));
        assert_eq!(mainstay_state, raft_rs_state, "Mainstay (left) differs from raft-rs (right)");
        messages
    }

    fn mainstay_state(&self, messages: Vec<Message>) -> ComparedState {
        let RaftNodeStatus { term, vote, role, leader, commit, last, first, .. } =
            self.mainstay.raft.status();
        let compacted_index = Index(first.0 - 1);
        let index_and_term =
            |index: u64| Some((Index(index), self.mainstay.raft.entry_term(Index(index))?));
        let matched_indexes = match role {
            Role::Leader => {
                let peers = self.mainstay.raft.peers();
                peers.into_iter().map(|peer| (peer.id, peer.matched)).collect()
            }
            Role::Follower | Role::PreCandidate | Role::Candidate => Vec::new(),
        };

        ComparedState {
            term,
            vote,
            role,
            leader: leader.unwrap_or(MemberId::NONE),
            commit,
            log: (compacted_index.0..=last.0).filter_map(index_and_term).collect(),
            matched: matched_indexes,
            messages,
        }
    }

    fn raft_rs_state(
        &self,
        mainstay_state: &ComparedState,
        messages: Vec<Message>,
    ) -> ComparedState {
        let raft = &self.raft_rs.raw_node.raft;
        let compacted_index = mainstay_state.log.first().map_or(0, |(index, _)| index.0);
        let index_and_term = |index| Some((Index(index), self.raft_rs.entry_term(Index(index))?));
        let matched_indexes = match self.raft_rs.role() {
            Role::Leader => {
                let mut matched_indexes: Vec<_> = raft
                    .prs()
                    .iter()
                    .map(|(id, progress)| (MemberId(*id), Index(progress.matched)))
                    .collect();
                matched_indexes.sort();
                matched_indexes
            }
            Role::Follower | Role::PreCandidate | Role::Candidate => Vec::new(),
        };

        ComparedState {
            term: Term(raft.term),
            vote: MemberId(raft.vote),
            role: self.raft_rs.role(),
            leader: MemberId(raft.leader_id),
            commit: self.raft_rs.commit_index(),
            log: (compacted_index..=self.raft_rs.last_index().0)
                .filter_map(index_and_term)
                .collect(),
            matched: matched_indexes,
            messages,
        }
    }
}

struct Simulation {
    nodes: BTreeMap<MemberId, ShadowedNode>,
    network: Vec<Message>,
    rng: SplitMix64,
    /// Bitmap of the members on one side of the network partition.
    partition_mask: u64,
    step_count: u64,
}

impl Simulation {
    fn new(seed: u64, node_count: u64) -> Simulation {
        let mut rng = SplitMix64::new(seed);
        let voters = (1..=node_count).map(MemberId).collect();
        let conf_state = ConfState { voters, ..ConfState::default() };
        let index = Index(1);
        let term = Term(1);
        let snapshot = Snapshot { index, term, conf_state, ..Snapshot::default() };

        let pre_vote = rng.index(2) != 0;
        let check_quorum = rng.index(2) != 0;
        let use_small_messages = rng.index(2) != 0;

        let nodes = (1..=node_count).map(|id| {
            let mut config = RaftConfig::new(MemberId(id));
            config.seed = seed.wrapping_mul(31).wrapping_add(id);
            config.election_tick = 6;
            // With a limit of 20 bytes, an append may contain only entries of earlier terms.
            config.max_size_per_message = if use_small_messages { 20 } else { 1 << 20 };
            config.pre_vote = pre_vote;
            config.check_quorum = check_quorum;

            let hard_state = HardState { term, commit: index, ..HardState::default() };
            let disk = Disk { hard_state, snapshot: snapshot.clone(), entries: Vec::new() };
            let mut node = ShadowedNode {
                mainstay: Node::new(config.clone(), disk),
                raft_rs: RaftRsNode::new(config, snapshot.clone()),
            };
            assert!(node.run_until_idle_and_compare().is_empty());
            (MemberId(id), node)
        });

        Simulation {
            nodes: nodes.collect(),
            network: Vec::new(),
            rng,
            partition_mask: 0,
            step_count: 0,
        }
    }

    fn apply_input(&mut self, id: MemberId, input: impl FnOnce(&mut Node, &mut RaftRsNode)) {
        let node = self.nodes.get_mut(&id).expect("the node exists");
        input(&mut node.mainstay, &mut node.raft_rs);
        let messages = node.run_until_idle_and_compare();
        self.network.extend(messages);
    }

    fn step(&mut self) {
        let id = MemberId(1 + self.rng.index(self.nodes.len()) as u64);
        self.step_count += 1;

        match self.rng.index(1000) {
            0..200 => self.apply_input(id, |mainstay, raft_rs| {
                mainstay.raft.tick();
                raft_rs.raw_node.tick();
            }),
            200..850 => self.deliver_random_message(),
            850..940 => {
                let data = Bytes::from(format!("p{}", self.step_count));
                self.apply_input(id, |mainstay, raft_rs| {
                    let _ = mainstay.raft.propose(data.clone());
                    raft_rs.propose(data);
                });
            }
            940..950 => self.apply_input(id, |mainstay, raft_rs| {
                mainstay.crash(0);
                raft_rs.set_durable_commit(mainstay.disk.hard_state.commit);
                raft_rs.crash(0);
            }),
            950..965 => {
                self.partition_mask = if self.rng.index(3) == 0 { 0 } else { self.rng.next_u64() }
            }
            965..975 => self.apply_input(id, |mainstay, raft_rs| {
                mainstay.compact(mainstay.applied_index);
                raft_rs.compact();
            }),
            975..985 => self.apply_input(id, |mainstay, raft_rs| {
                mainstay.raft.campaign();
                drop(raft_rs.raw_node.campaign());
            }),
            _ => {
                let transferee = MemberId(1 + self.rng.index(self.nodes.len()) as u64);
                self.apply_input(id, |mainstay, raft_rs| {
                    mainstay.raft.transfer_leader(transferee);
                    raft_rs.raw_node.transfer_leader(transferee.0);
                });
            }
        }
    }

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

        let sender = message.from;
        let receiver = message.to;
        let crosses_partition =
            (self.partition_mask >> sender.0 & 1) != (self.partition_mask >> receiver.0 & 1);
        let is_delivered = self.rng.index(20) != 0 && !crosses_partition;
        let is_snapshot = message.snapshot.is_some();

        if is_delivered {
            self.apply_input(receiver, |mainstay, raft_rs| {
                drop(mainstay.raft.step(message.clone()));
                raft_rs.step(&message);
            });
        }
        if is_snapshot {
            self.apply_input(sender, |mainstay, raft_rs| {
                mainstay.raft.report_snapshot(receiver, is_delivered);
                raft_rs.report_snapshot(receiver, is_delivered);
            });
        }
    }
}

/// Runs one simulation per seed. The environment variable `ORACLE_TIMES` multiplies the seed count.
fn run_seeds(seeds: std::ops::Range<u64>, node_count: u64, steps: usize) {
    let seed_multiplier = std::env::var("ORACLE_TIMES").ok().and_then(|value| value.parse().ok());
    let seeds = seeds.start..seeds.start + (seeds.end - seeds.start) * seed_multiplier.unwrap_or(1);

    let mut applied_entries = 0;
    for seed in seeds {
        let result = std::panic::catch_unwind(|| {
            let mut simulation = Simulation::new(seed, node_count);
            for _ in 0..steps {
                simulation.step();
            }
            simulation.nodes.values().map(|node| node.mainstay.applied_index.0).max()
        });
        match result {
            Ok(max_applied_index) => applied_entries += max_applied_index.unwrap_or(0),
            Err(panic_payload) => {
                eprintln!("failed with seed {seed} of {node_count} nodes, {steps} steps");
                std::panic::resume_unwind(panic_payload);
            }
        }
    }

    println!("{applied_entries} entries");
    assert!(applied_entries > 1000, "the runs made too little progress");
}

#[test]
fn three_node_cluster_matches_raft_rs_after_every_input() {
    run_seeds(0..300, 3, 1_500);
}

#[test]
fn five_node_cluster_matches_raft_rs_after_every_input() {
    run_seeds(1_000_000..1_000_150, 5, 2_000);
}
