//! Random runs of 3 and 5 cores with message loss, reordering, duplication, partitions, and crashes
//! that lose unsynced writes. After every step the safety properties of the raft paper (figure 3)
//! are checked. At the end all faults stop and the cluster must recover.

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::{Cluster, Node, TurnResult};
use bytes::Bytes;
use mainstay_raft::ConfChangeSingle;
use mainstay_raft::{
    ConfChange, ConfChangeKind, ConfChangeTransition, ConfChangeV2, Entry, Message, Role,
};
use mainstay_types::SplitMix64;
use mainstay_types::{Index, MemberId, Term};

/// History of the run, against which the safety properties are checked.
#[derive(Default)]
struct SafetyChecker {
    /// Election safety: the leader of each term, with its number of crashes.
    leaders: BTreeMap<Term, (MemberId, u32)>,
    /// Log matching: for each index and term, the entry's data and the term of the entry before it.
    entries: BTreeMap<(Index, Term), (Bytes, Option<Term>)>,
    /// Leader completeness: the term of each committed entry, and the term in which its commit was
    /// observed.
    committed: BTreeMap<Index, (Term, Term)>,
    applied: BTreeMap<Index, Entry>,
    highest_commit: Index,
    /// For each pending read, the highest commit index when it was requested.
    asked: BTreeMap<(MemberId, u32, u64), Index>,
    reads_done: usize,
}

impl SafetyChecker {
    fn check_output(&mut self, cluster: &Cluster, id: MemberId, seen: &TurnResult) {
        let raft = &cluster.nodes[&id].raft;
        for entry in &seen.appended {
            let before = raft.entry_term(Index(entry.index.0 - 1));
            let known = self
                .entries
                .entry((entry.index, entry.term))
                .or_insert((entry.data.clone(), before));
            assert_eq!(known.0, entry.data, "log matching: {}/{} differs", entry.term, entry.index);
            if let (Some(one), Some(other)) = (known.1, before) {
                assert_eq!(
                    one, other,
                    "log matching: what is before {}/{} differs",
                    entry.term, entry.index
                );
            }
        }
        for entry in &seen.applied {
            let known = self.applied.entry(entry.index).or_insert_with(|| entry.clone());
            assert_eq!(known, entry, "state machine safety: {} differs", entry.index);
        }
    }

    fn check(&mut self, cluster: &Cluster, id: MemberId, fixed_voters: bool) {
        let node = &cluster.nodes[&id];
        let status = node.raft.status();
        if status.role == Role::Leader {
            let leader = *self.leaders.entry(status.term).or_insert((id, node.incarnation));
            assert_eq!(
                leader,
                (id, node.incarnation),
                "election safety: term {} has two leaders",
                status.term
            );
            for (index, (term, committed_in)) in self.committed.range(status.first..) {
                // An outdated leader may lack entries that a later leader committed.
                if *committed_in < status.term {
                    let found = node.raft.entry_term(*index);
                    assert_eq!(found, Some(*term), "leader completeness: {id} lacks {index}");
                }
            }
        }
        for index in (self.highest_commit.0 + 1)..=status.commit.0 {
            let index = Index(index);
            if let Some(term) = node.raft.entry_term(index) {
                self.committed.insert(index, (term, status.term));
                if fixed_voters {
                    let durable = cluster
                        .nodes
                        .values()
                        .filter(|node| has_durable(node, index, term))
                        .count();
                    assert!(
                        durable > cluster.nodes.len() / 2,
                        "{index} is committed, {durable} hold it"
                    );
                }
            }
        }
        self.highest_commit = self.highest_commit.max(status.commit);
        if let Some((index, (term, _))) = self.committed.range(..=status.commit).next_back()
            && let Some(found) = node.raft.entry_term(*index)
        {
            assert_eq!(found, *term, "state machine safety: {id} committed another {index}");
        }
    }

    fn check_reads(&mut self, cluster: &mut Cluster, id: MemberId) {
        let node = cluster.node(id);
        for read in std::mem::take(&mut node.reads) {
            if let Some(floor) = self.asked.remove(&(id, node.incarnation, read.ctx)) {
                assert!(read.index >= floor, "a read at {} misses {floor}", read.index);
                self.reads_done += 1;
            }
        }
    }
}

fn has_durable(node: &Node, index: Index, term: Term) -> bool {
    index <= node.disk.snapshot.index
        || node.disk.entries.iter().any(|entry| entry.index == index && entry.term == term)
}

struct Run {
    cluster: Cluster,
    oracle: SafetyChecker,
    rng: SplitMix64,
    /// Connections that drop all messages, as (sender, receiver).
    cut: BTreeSet<(MemberId, MemberId)>,
    changes: bool,
    fixed_voters: bool,
    count: u64,
}

impl Run {
    fn new(seed: u64, all: u64, voters: u64) -> Run {
        let mut rng = SplitMix64::new(seed);
        let pre_vote = rng.index(4) != 0;
        let check_quorum = rng.index(4) != 0;
        let window = 1 + rng.index(4);
        let small = rng.index(2) == 0;
        let step_down = rng.index(2) == 0;
        let cluster = Cluster::new(all, voters, |config| {
            config.seed = seed.wrapping_mul(31).wrapping_add(config.id.0);
            config.pre_vote = pre_vote;
            config.check_quorum = check_quorum;
            config.count_reading_voter = !seed.is_multiple_of(5);
            config.retry_elections_early = seed.is_multiple_of(3);
            config.step_down_on_removal = step_down;
            config.election_tick = 4;
            config.max_inflight_messages = window;
            if small {
                config.max_size_per_message = 20;
            }
        });
        Run {
            cluster,
            oracle: SafetyChecker::default(),
            rng,
            cut: BTreeSet::new(),
            changes: all != voters,
            fixed_voters: all == voters,
            count: 0,
        }
    }

    fn any(&mut self) -> MemberId {
        MemberId(1 + self.rng.index(self.cluster.nodes.len()) as u64)
    }

    fn step(&mut self) {
        let id = self.any();
        match self.rng.index(1000) {
            0..150 => self.cluster.node(id).raft.tick(),
            150..600 => return self.deliver(),
            600..850 => {
                let Cluster { nodes, wire } = &mut self.cluster;
                nodes.get_mut(&id).expect("it runs").persist_one(wire);
            }
            850..930 => self.propose(id),
            930..950 => self.request_read(id),
            950..955 => {
                let kept = self.rng.index(3);
                self.cluster.node(id).crash(kept);
            }
            955..965 => self.partition(),
            965..975 => {
                let to = Index(
                    self.cluster.node(id).applied_index.0.saturating_sub(self.rng.index(4) as u64),
                );
                self.cluster.node(id).compact(to);
            }
            975..985 => {
                let to = self.any();
                self.cluster.node(id).raft.transfer_leader(to);
            }
            985..990 if self.changes => self.change(id),
            _ => self.serve_snapshot(id),
        }
        self.turn(id);
    }

    fn turn(&mut self, id: MemberId) {
        let Cluster { nodes, wire } = &mut self.cluster;
        let seen = nodes.get_mut(&id).expect("it runs").turn(wire);
        self.oracle.check_output(&self.cluster, id, &seen);
        self.oracle.check(&self.cluster, id, self.fixed_voters);
        self.oracle.check_reads(&mut self.cluster, id);
    }

    fn deliver(&mut self) {
        if self.cluster.wire.is_empty() {
            return;
        }
        // Mostly in order.
        let len = self.cluster.wire.len();
        let at = if self.rng.index(4) == 0 { self.rng.index(len) } else { 0 };
        let message = match self.rng.index(20) {
            0 => self.cluster.wire[at].clone(),
            _ => self.cluster.wire.remove(at),
        };
        if self.rng.index(20) == 0 || self.cut.contains(&(message.from, message.to)) {
            return self.lost(&message);
        }
        self.take(message);
    }

    fn lost(&mut self, message: &Message) {
        if message.snapshot.is_some() {
            self.cluster.node(message.from).raft.report_snapshot(message.to, false);
            self.turn(message.from);
        }
    }

    fn take(&mut self, message: Message) {
        let to = message.to;
        let was_snapshot = message.snapshot.is_some();
        let from = message.from;
        // Errors are expected, such as proposals without a leader.
        let _ = self.cluster.node(to).raft.step(message);
        self.turn(to);
        if was_snapshot {
            self.cluster.node(from).raft.report_snapshot(to, true);
            self.turn(from);
        }
    }

    fn propose(&mut self, id: MemberId) {
        self.count += 1;
        let data = Bytes::from(format!("p{}", self.count));
        // Without a leader the proposal is refused.
        let _ = self.cluster.node(id).raft.propose(data);
    }

    fn request_read(&mut self, id: MemberId) {
        self.count += 1;
        let ctx = self.count;
        let life = self.cluster.node(id).incarnation;
        if self.cluster.node(id).raft.read_index(ctx).is_ok() {
            self.oracle.asked.insert((id, life, ctx), self.oracle.highest_commit);
        }
    }

    fn partition(&mut self) {
        self.cut.clear();
        let side = self.rng.next_u64();
        for from in self.cluster.nodes.keys() {
            for to in self.cluster.nodes.keys() {
                // In one of three cases the network heals. Otherwise it is split, sometimes in one
                // direction only.
                let apart = (side >> from.0) & 1 != (side >> to.0) & 1;
                let one_way = (side >> 40) & 1 == 1 && from > to;
                if !side.is_multiple_of(3) && apart && !one_way {
                    self.cut.insert((*from, *to));
                }
            }
        }
    }

    fn change(&mut self, id: MemberId) {
        let kinds =
            [ConfChangeKind::AddNode, ConfChangeKind::RemoveNode, ConfChangeKind::AddLearnerNode];
        let mut pick = || (kinds[self.rng.index(3)], MemberId(1 + self.rng.index(5) as u64));
        let one = pick();
        let other = pick();
        let raft = &mut self.cluster.nodes.get_mut(&id).expect("it runs").raft;
        // Without a leader the proposal is refused.
        let _ = match one.1.0 {
            1 | 2 => raft.propose_conf_change(&ConfChange {
                kind: one.0,
                node: one.1,
                ..ConfChange::default()
            }),
            3 | 4 => raft.propose_conf_change_v2(&ConfChangeV2 {
                transition: if one.1.0 == 3 {
                    ConfChangeTransition::Auto
                } else {
                    ConfChangeTransition::JointExplicit
                },
                changes: vec![
                    ConfChangeSingle { kind: one.0, node: one.1 },
                    ConfChangeSingle { kind: other.0, node: other.1 },
                ],
                context: Bytes::new(),
            }),
            _ => raft.propose_conf_change_v2(&ConfChangeV2::default()),
        };
    }

    fn serve_snapshot(&mut self, id: MemberId) {
        let node = self.cluster.node(id);
        let Some(to) = node.wants_snapshot.pop() else { return };
        let snapshot = node.snapshot();
        node.raft.send_snapshot(to, snapshot);
    }

    /// Ends all faults and returns whether the cluster recovers.
    ///
    /// With fixed voters it always does. With changing voters, a leader may remove itself and be
    /// cut off before the others know that the change is committed. The leader's log is then the
    /// longest, but the leader may not lead, and no other member can win an election. Go's raft has
    /// this limit, too.
    fn heal(&mut self) -> bool {
        self.cut.clear();
        let ids: Vec<MemberId> = self.cluster.nodes.keys().copied().collect();
        for round in 0..400 {
            for &id in &ids {
                if round % 4 == 0 {
                    self.cluster.node(id).raft.tick();
                }
                self.serve_snapshot(id);
                self.turn(id);
                let Cluster { nodes, wire } = &mut self.cluster;
                while nodes.get_mut(&id).expect("it runs").persist_one(wire) {}
                self.turn(id);
            }
            for message in std::mem::take(&mut self.cluster.wire) {
                self.take(message);
            }
            if round > 100 && self.is_whole() {
                return true;
            }
        }
        if !self.fixed_voters {
            return false;
        }
        let states: Vec<_> = self
            .cluster
            .nodes
            .values()
            .map(|node| format!("{:?} {:?}", node.raft.status(), node.raft.peers()))
            .collect();
        panic!("the cluster does not heal: {states:#?}");
    }

    /// Whether one leader exists and all members of its configuration have applied its whole log.
    fn is_whole(&mut self) -> bool {
        let newest =
            self.cluster.nodes.values().filter(|node| node.raft.status().role == Role::Leader);
        let Some(leader) = newest.max_by_key(|node| node.raft.status().term) else { return false };
        let status = leader.raft.status();
        let members: Vec<MemberId> =
            leader.conf.voters.iter().chain(&leader.conf.learners).copied().collect();
        status.commit == status.last
            && members.iter().all(|id| self.cluster.nodes[id].applied_index == status.last)
    }
}

/// Runs one seed. Returns the smaller number of applied entries and served reads, and whether the
/// cluster recovered.
fn run(seed: u64, all: u64, voters: u64, steps: usize) -> (usize, bool) {
    let mut run = Run::new(seed, all, voters);
    for _ in 0..steps {
        run.step();
    }
    let healed = run.heal();
    (run.oracle.applied.len().min(run.oracle.reads_done), healed)
}

/// Runs the seeds and prints the one that fails.
fn run_seeds(seeds: std::ops::Range<u64>, all: u64, voters: u64, steps: usize) {
    let total = seeds.clone().count();
    let mut work = 0;
    let mut healed = 0;
    for seed in seeds {
        let done = std::panic::catch_unwind(|| run(seed, all, voters, steps));
        match done {
            Ok((done, whole)) => {
                work += done;
                healed += usize::from(whole);
            }
            Err(cause) => {
                eprintln!("failed with seed {seed} of {all} cores, {steps} steps");
                std::panic::resume_unwind(cause);
            }
        }
    }
    assert!(work > total * 3, "runs do something: {work} entries and reads in {total} runs");
    assert!(healed * 100 >= total * 90, "{healed} of {total} runs healed");
}

#[test]
fn three_cores_are_safe() {
    run_seeds(0..1200, 3, 3, 1_500);
}

#[test]
fn five_cores_are_safe() {
    run_seeds(10_000..10_500, 5, 5, 2_500);
}

#[test]
fn changing_configurations_are_safe() {
    run_seeds(20_000..20_500, 5, 3, 2_500);
}

#[test]
fn long_runs_are_safe() {
    run_seeds(30_000..30_020, 3, 3, 8_000);
}
