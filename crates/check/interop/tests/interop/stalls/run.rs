//! A cluster with its clients, and the individual steps that reconfigure it or inject faults.

use std::collections::BTreeMap;
use std::time::Duration;

use mainstay_interop::cluster::{Implementation, ProcessCluster};
use mainstay_interop::signal::{self, Signal};
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::SplitMix64;

use super::checker::{KEY_PREFIX, ResponseKind};
use super::clients::{WorkloadClients, put_request};
use super::hold::{ThreadHold, list_threads};

/// The threads that most holds target. A quarter of the holds choose among all threads instead.
const BUSY_THREADS: [&str; 9] =
    ["apply", "apply", "log", "committer", "watch", "consensus", "peer", "shard-0", "background"];
/// Limit on a member's peak memory, several times what this workload needs.
const MAX_MEMORY_KIB: u64 = 256 << 10;

/// The cluster, clients and statistics of one run of the stall test.
pub(super) struct StallRun {
    /// Declared first so that it is dropped first: a member cannot exit while a thread is held.
    holds: Vec<(usize, ThreadHold)>,
    pub(super) clients: WorkloadClients,
    pub(super) cluster: ProcessCluster,
    pub(super) rng: SplitMix64,
    /// Voters in the order of their promotion.
    pub(super) voters: Vec<usize>,
    pub(super) learners: Vec<usize>,
    /// Number of holds, membership changes, restarts and installed snapshots.
    pub(super) step_counts: BTreeMap<&'static str, usize>,
    pub(super) peak_memory_kib: u64,
}

impl StallRun {
    /// Starts clients on a cluster of one member.
    pub(super) fn new(
        cluster: ProcessCluster,
        mut clients: WorkloadClients,
        seed: u64,
    ) -> StallRun {
        let mut rng = SplitMix64::new(seed);
        clients.add_member(0, &cluster.nodes[0].endpoint(), rng.next_u64());

        StallRun {
            holds: Vec::new(),
            clients,
            cluster,
            rng,
            voters: vec![0],
            learners: Vec::new(),
            step_counts: BTreeMap::new(),
            peak_memory_kib: 0,
        }
    }

    /// Prints a step with the time since the start of the run.
    pub(super) fn log_step(&self, step: &str) {
        eprintln!("{:7.1?} {step}", self.clients.checker().elapsed());
    }

    fn count_steps(&mut self, step: &'static str, count: usize) {
        *self.step_counts.entry(step).or_default() += count;
    }

    pub(super) fn members(&self) -> Vec<usize> {
        [&self.voters[..], &self.learners].concat()
    }

    /// Returns the Mainstay members among `members`. Only their threads have names to select by.
    pub(super) fn filter_mainstay(&self, mut members: Vec<usize>) -> Vec<usize> {
        members.retain(|n| self.cluster.nodes[*n].implementation == Implementation::Mainstay);
        members
    }

    pub(super) fn pick_random<T: Clone>(&mut self, candidates: &[T]) -> T {
        candidates[self.rng.index(candidates.len())].clone()
    }

    /// Holds the thread `name` of member `n`. Returns false if that thread is missing or held.
    pub(super) fn hold_thread(&mut self, n: usize, name: &str, duration: Duration) -> bool {
        let threads = self.cluster.nodes[n].pid().map(list_threads).unwrap_or_default();
        let thread = threads.into_iter().find(|(thread_name, _)| thread_name == name);
        let Some(Ok(hold)) = thread.map(|(_, id)| ThreadHold::start(id, duration)) else {
            return false;
        };

        self.log_step(&format!("hold {name} of m{} for {duration:?}", n + 1));
        self.holds.push((n, hold));
        self.count_steps("holds", 1);
        self.clients.request_large_write();
        true
    }

    /// Holds one to three random threads of random members, each for up to `max_duration`.
    pub(super) fn hold_random_threads(&mut self, max_duration: Duration) {
        let mainstay_members = self.filter_mainstay(self.members());
        for _ in 0..=self.rng.below(3) {
            let Some(&n) = mainstay_members.get(self.rng.index(mainstay_members.len().max(1)))
            else {
                return;
            };
            let duration = max_duration / 10 * (1 + self.rng.below(10) as u32);
            let busy_thread = self.pick_random(&BUSY_THREADS);
            let draw = self.rng.index(1_000);
            let threads = self.cluster.nodes[n].pid().map(list_threads).unwrap_or_default();
            let arbitrary_thread = threads.get(draw % threads.len().max(1)).filter(|_| draw < 250);
            self.hold_thread(n, arbitrary_thread.map_or(busy_thread, |(name, _)| name), duration);
        }
    }

    /// Resumes all held threads of member `n`.
    pub(super) fn release_holds(&mut self, n: usize) {
        self.holds.retain(|(member, _)| *member != n);
    }

    /// Waits until every hold has expired.
    pub(super) fn wait_for_holds(&mut self) {
        mainstay_testing::until("all holds expire", || {
            self.holds.iter().all(|(_, hold)| hold.is_released())
        });
        self.holds.clear();
    }

    /// Waits until all holds have expired and every member has responded to its clients again.
    pub(super) fn wait_until_all_serve(&mut self) {
        self.wait_for_holds();

        let voter_kinds = [
            ResponseKind::Write,
            ResponseKind::LinearizableRead,
            ResponseKind::Event,
            ResponseKind::Progress,
        ];
        let voter_responses = self.voters.iter().flat_map(|n| voter_kinds.map(|kind| (*n, kind)));
        let learner_responses = self.learners.iter().map(|n| (*n, ResponseKind::LearnerRead));
        let response_count = |n, kind| self.clients.checker().response_count(n, kind);
        let baselines: Vec<_> = voter_responses
            .chain(learner_responses)
            .map(|(n, kind)| (n, kind, response_count(n, kind)))
            .collect();

        for (n, kind, count_before) in baselines {
            self.cluster.eventually(
                &format!("m{} responds to another {kind:?}", n + 1),
                |cluster| {
                    for member in self.voters.iter().chain(&self.learners) {
                        assert_running(cluster, *member);
                    }
                    (response_count(n, kind) > count_before).then_some(())
                },
            );
        }
    }

    /// Writes `count` entries sequentially through `via_member`.
    pub(super) fn fill_log(&mut self, via_member: usize, count: usize) {
        let mut remaining_writes = count;
        self.cluster.eventually("the log is filled", |cluster| {
            let remaining_writes = &mut remaining_writes;
            let result = cluster.query(via_member, |client| async move {
                while *remaining_writes > 0 {
                    client.kv().put(put_request(&format!("{KEY_PREFIX}filler"), "")).await?;
                    *remaining_writes -= 1;
                }
                Ok(())
            });
            result.ok()
        });
    }

    /// Retries a membership change of member `n` until it succeeds. A failed request may still have
    /// taken effect, so `is_done` then decides from the member's entry in the member list.
    fn change_membership(
        &mut self,
        via_member: usize,
        n: usize,
        request: impl Fn(&mut ProcessCluster) -> anyhow::Result<()>,
        is_done: fn(Option<&pb::Member>) -> bool,
    ) {
        let url = self.cluster.nodes[n].peer_url();
        let description = format!("m{} changes the membership of m{}", via_member + 1, n + 1);
        self.cluster.eventually(&description, |cluster| {
            if request(cluster).is_ok() {
                return Some(());
            }

            assert_running(cluster, via_member);
            let list = cluster.list_members(via_member).ok()?;
            let member = list.iter().find(|member| member.peer_ur_ls.contains(&url));
            if let Some(member) = member {
                cluster.nodes[n].id = member.id;
            }
            is_done(member).then_some(())
        });
        self.count_steps("changes", 1);
    }

    /// Adds a learner through `via_member` without starting it, and returns its index.
    pub(super) fn add_learner(
        &mut self,
        via_member: usize,
        implementation: Implementation,
    ) -> usize {
        let n = self.cluster.new_node(implementation);
        self.log_step(&format!("add m{} ({implementation:?}) through m{}", n + 1, via_member + 1));
        self.change_membership(
            via_member,
            n,
            |cluster| cluster.add_member(via_member, n, true),
            |member| member.is_some(),
        );
        n
    }

    /// Starts a new learner and its clients.
    pub(super) fn join(&mut self, n: usize) {
        let existing_members = self.members();
        self.cluster.join(n, &existing_members);
        self.cluster.eventually(&format!("m{} has joined", n + 1), |cluster| {
            if let Some(status) = cluster.nodes[n].try_wait() {
                // Startup fails if a held peer returns no member list or a stale one, so retry.
                let log = cluster.nodes[n].log();
                let expected_errors = ["cannot fetch cluster info", "error validating peerURLs"];
                assert!(
                    expected_errors.iter().any(|message| log.contains(message)),
                    "{status}:\n{log}"
                );
                cluster.join(n, &existing_members);
            }
            cluster.status(n).ok()
        });

        self.learners.push(n);
        let endpoint = self.cluster.nodes[n].endpoint();
        self.clients.add_member(n, &endpoint, self.rng.next_u64());
    }

    /// Promotes learner `n` through `via_member`.
    pub(super) fn promote(&mut self, via_member: usize, n: usize) {
        self.log_step(&format!("promote m{} through m{}", n + 1, via_member + 1));
        let request = pb::MemberPromoteRequest { id: self.cluster.nodes[n].id };
        let promote = |cluster: &mut ProcessCluster| {
            cluster.query(via_member, |client| async move {
                client.cluster().member_promote(request).await.map(drop)
            })
        };
        self.change_membership(via_member, n, promote, |member| {
            member.is_some_and(|member| !member.is_learner)
        });

        self.learners.retain(|learner| *learner != n);
        self.voters.push(n);
    }

    /// Removes member `n` through another member. Its process may still be running afterwards.
    pub(super) fn remove(&mut self, via_member: usize, n: usize) {
        self.log_step(&format!("remove m{} through m{}", n + 1, via_member + 1));
        self.check_memory(n);
        self.change_membership(
            via_member,
            n,
            |cluster| cluster.remove_member(via_member, n),
            |member| member.is_none(),
        );
        self.voters.retain(|voter| *voter != n);
        self.learners.retain(|learner| *learner != n);
    }

    /// Kills member `n`, while its threads are still held.
    pub(super) fn kill(&mut self, n: usize) {
        if self.members().contains(&n) {
            assert_running(&mut self.cluster, n);
        }
        self.check_memory(n);

        if let Some(pid) = self.cluster.nodes[n].pid() {
            signal::send(pid, Signal::KILL);
        }
        self.release_holds(n);
        self.cluster.nodes[n].kill();

        self.log_step(&format!("killed m{}", n + 1));
        self.count_steps(
            "snapshots",
            self.cluster.nodes[n].log().matches("applied snapshot").count(),
        );
    }

    /// Restarts a killed member.
    pub(super) fn restart(&mut self, n: usize) {
        self.cluster.spawn(n, &[]);
        self.count_steps("restarts", 1);
    }

    /// Checks the peak memory of member `n`, if it is a running Mainstay member.
    fn check_memory(&mut self, n: usize) {
        let node = &self.cluster.nodes[n];
        let pid = node.pid().filter(|_| node.implementation == Implementation::Mainstay);
        let status =
            pid.and_then(|pid| std::fs::read_to_string(format!("/proc/{pid}/status")).ok());
        let peak_kib = status
            .and_then(|status| {
                status.split_once("VmHWM:")?.1.split_ascii_whitespace().next()?.parse().ok()
            })
            .unwrap_or(0);

        self.peak_memory_kib = self.peak_memory_kib.max(peak_kib);
        if peak_kib > MAX_MEMORY_KIB {
            let example = format!("m{} had {peak_kib} KiB", n + 1);
            self.clients.checker().record_violation("a member needs too much memory", &example);
        }
    }
}

fn assert_running(cluster: &mut ProcessCluster, n: usize) {
    let node = &mut cluster.nodes[n];
    if let Some(status) = node.try_wait() {
        panic!(
            "{} ({:?}) exited with {status}:\n{}",
            node.name,
            node.implementation,
            node.log_tail()
        );
    }
}
