//! A cluster with its clients, and the individual steps that reconfigure it or inject faults.

use std::collections::BTreeMap;
use std::time::Duration;

use mainstay_end_to_end::EtcdKind;
use mainstay_end_to_end::cluster::ProcessCluster;
use mainstay_end_to_end::load::{Load, ResponseKind};
use mainstay_end_to_end::signal::{self, Signal};
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::SplitMix64;

use super::suspend::{ThreadSuspension, list_threads};
use crate::disk_slow::put_request;

/// The threads that are usually suspended. One time in four, any thread may be chosen instead.
const BUSY_THREADS: [&str; 9] =
    ["apply", "apply", "log", "committer", "watch", "consensus", "peer", "shard-0", "background"];
/// Limit on a member's peak memory, several times what this workload needs.
const MAX_MEMORY_KIB: u64 = 256 << 10;

/// The cluster, clients and statistics of one run of the stall test.
pub(super) struct StallRun {
    /// Declared first so that it is dropped first: a member cannot exit while a thread is
    /// suspended.
    suspensions: Vec<(usize, ThreadSuspension)>,
    pub(super) load: Load,
    pub(super) cluster: ProcessCluster,
    pub(super) rng: SplitMix64,
    /// Voters in the order of their promotion.
    pub(super) voters: Vec<usize>,
    pub(super) learners: Vec<usize>,
    /// Number of suspensions, membership changes, restarts and installed snapshots.
    pub(super) step_counts: BTreeMap<&'static str, usize>,
    pub(super) peak_memory_kib: u64,
    /// Violations that the history does not show. They fail the test at the end of the run.
    pub(super) violations: Vec<String>,
}

impl StallRun {
    /// Starts clients on a cluster of one member.
    pub(super) fn new(cluster: ProcessCluster, load: Load, seed: u64) -> StallRun {
        load.allow_failures(0);
        load.add_member(0, &cluster.nodes[0].endpoint());

        StallRun {
            suspensions: Vec::new(),
            load,
            cluster,
            rng: SplitMix64::new(seed),
            voters: vec![0],
            learners: Vec::new(),
            step_counts: BTreeMap::new(),
            peak_memory_kib: 0,
            violations: Vec::new(),
        }
    }

    /// Prints a step with the time since the start of the run.
    pub(super) fn log_step(&self, step: &str) {
        eprintln!("{:7.1?} {step}", self.load.elapsed());
    }

    pub(super) fn record_violation(&mut self, kind: &str, example: &str) {
        let violation = format!("{kind}: {example}");
        self.log_step(&format!("VIOLATION: {violation}"));
        self.violations.push(violation);
    }

    fn count_steps(&mut self, step: &'static str, count: usize) {
        *self.step_counts.entry(step).or_default() += count;
    }

    pub(super) fn members(&self) -> Vec<usize> {
        [&self.voters[..], &self.learners].concat()
    }

    /// Returns the Mainstay members among `members`. Only their threads have names to select by.
    pub(super) fn filter_mainstay(&self, mut members: Vec<usize>) -> Vec<usize> {
        members.retain(|member_index| self.cluster.nodes[*member_index].kind == EtcdKind::Mainstay);
        members
    }

    pub(super) fn pick_random<T: Clone>(&mut self, candidates: &[T]) -> T {
        candidates[self.rng.index(candidates.len())].clone()
    }

    /// Suspends the member's thread `name`. Returns false if it is missing or already suspended.
    pub(super) fn suspend_thread(
        &mut self,
        member_index: usize,
        name: &str,
        duration: Duration,
    ) -> bool {
        let threads = self.cluster.nodes[member_index].pid().map(list_threads).unwrap_or_default();
        let thread = threads.into_iter().find(|(thread_name, _)| thread_name == name);
        let Some(Ok(suspension)) = thread.map(|(_, id)| ThreadSuspension::start(id, duration))
        else {
            return false;
        };

        self.log_step(&format!("suspend {name} of m{} for {duration:?}", member_index + 1));
        self.suspensions.push((member_index, suspension));
        self.count_steps("suspensions", 1);
        self.load.request_large_write();
        true
    }

    /// Suspends one to three random threads of random members, each for up to `max_duration`.
    pub(super) fn suspend_random_threads(&mut self, max_duration: Duration) {
        let mainstay_members = self.filter_mainstay(self.members());
        for _ in 0..=self.rng.below(3) {
            let Some(&member_index) =
                mainstay_members.get(self.rng.index(mainstay_members.len().max(1)))
            else {
                return;
            };
            let duration = max_duration / 10 * (1 + self.rng.below(10) as u32);
            let busy_thread = self.pick_random(&BUSY_THREADS);
            let random_number = self.rng.index(1_000);
            let threads =
                self.cluster.nodes[member_index].pid().map(list_threads).unwrap_or_default();
            let arbitrary_thread =
                threads.get(random_number % threads.len().max(1)).filter(|_| random_number < 250);
            self.suspend_thread(
                member_index,
                arbitrary_thread.map_or(busy_thread, |(name, _)| name),
                duration,
            );
        }
    }

    /// Resumes all suspended threads of a member.
    pub(super) fn resume_threads(&mut self, member_index: usize) {
        self.suspensions.retain(|(member, _)| *member != member_index);
    }

    /// Waits until every suspension has expired.
    pub(super) fn wait_for_threads_to_resume(&mut self) {
        mainstay_testing::until("all suspensions expire", || {
            self.suspensions.iter().all(|(_, suspension)| suspension.has_resumed())
        });
        self.suspensions.clear();
    }

    /// Waits until all suspensions have expired and every member has responded to its clients
    /// again.
    pub(super) fn wait_until_all_serve(&mut self) {
        self.wait_for_threads_to_resume();

        let voter_kinds = [
            ResponseKind::Write,
            ResponseKind::LinearizableRead,
            ResponseKind::Events,
            ResponseKind::Progress,
        ];
        let voter_responses = self
            .voters
            .iter()
            .flat_map(|member_index| voter_kinds.map(|kind| (*member_index, kind)));
        let learner_responses = self
            .learners
            .iter()
            .map(|member_index| (*member_index, ResponseKind::SerializableRead));
        let response_count =
            |member_index, kind| self.load.response_count(Some(member_index), kind);
        let initial_response_counts: Vec<_> = voter_responses
            .chain(learner_responses)
            .map(|(member_index, kind)| (member_index, kind, response_count(member_index, kind)))
            .collect();

        for (member_index, kind, count_before) in initial_response_counts {
            self.cluster.eventually(
                &format!("m{} responds to another {kind:?}", member_index + 1),
                |cluster| {
                    for member in self.voters.iter().chain(&self.learners) {
                        assert_running(cluster, *member);
                    }
                    (response_count(member_index, kind) > count_before).then_some(())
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
                    client.kv().put(put_request(0)).await?;
                    *remaining_writes -= 1;
                }
                Ok(())
            });
            result.ok()
        });
    }

    /// Retries a membership change until it succeeds. A failed request may still have taken effect,
    /// so `is_done` then decides from the affected member's entry in the member list.
    fn change_membership(
        &mut self,
        via_member: usize,
        member_index: usize,
        request: impl Fn(&mut ProcessCluster) -> anyhow::Result<()>,
        is_done: fn(Option<&pb::Member>) -> bool,
    ) {
        let url = self.cluster.nodes[member_index].peer_url();
        let description =
            format!("m{} changes the membership of m{}", via_member + 1, member_index + 1);
        self.cluster.eventually(&description, |cluster| {
            if request(cluster).is_ok() {
                return Some(());
            }

            assert_running(cluster, via_member);
            let member_list = cluster.list_members(via_member).ok()?;
            let member = member_list.iter().find(|member| member.peer_ur_ls.contains(&url));
            if let Some(member) = member {
                cluster.nodes[member_index].id = member.id;
            }
            is_done(member).then_some(())
        });
        self.count_steps("changes", 1);
    }

    /// Adds a learner through `via_member` without starting it, and returns its index.
    pub(super) fn add_learner(&mut self, via_member: usize, kind: EtcdKind) -> usize {
        let member_index = self.cluster.new_node(kind);
        self.log_step(&format!("add m{} ({kind:?}) through m{}", member_index + 1, via_member + 1));
        self.change_membership(
            via_member,
            member_index,
            |cluster| cluster.add_member(via_member, member_index, true),
            |member| member.is_some(),
        );
        member_index
    }

    /// Starts a new learner and its clients.
    pub(super) fn join(&mut self, member_index: usize) {
        let existing_members = self.members();
        self.cluster.join(member_index, &existing_members);
        self.cluster.eventually(&format!("m{} has joined", member_index + 1), |cluster| {
            if let Some(status) = cluster.nodes[member_index].try_wait() {
                // Startup fails if a suspended peer returns no member list or a stale one, so
                // retry.
                let log = cluster.nodes[member_index].log();
                let expected_errors = ["cannot fetch cluster info", "error validating peerURLs"];
                assert!(
                    expected_errors.iter().any(|message| log.contains(message)),
                    "{status}:\n{log}"
                );
                cluster.join(member_index, &existing_members);
            }
            cluster.status(member_index).ok()
        });

        self.learners.push(member_index);
        let endpoint = self.cluster.nodes[member_index].endpoint();
        self.load.allow_failures(member_index);
        self.load.add_member(member_index, &endpoint);
    }

    /// Promotes a learner through `via_member`.
    pub(super) fn promote(&mut self, via_member: usize, member_index: usize) {
        self.log_step(&format!("promote m{} through m{}", member_index + 1, via_member + 1));
        let request = pb::MemberPromoteRequest { id: self.cluster.nodes[member_index].id };
        let promote = |cluster: &mut ProcessCluster| {
            cluster.query(via_member, |client| async move {
                client.cluster().member_promote(request).await.map(drop)
            })
        };
        self.change_membership(via_member, member_index, promote, |member| {
            member.is_some_and(|member| !member.is_learner)
        });

        self.learners.retain(|learner| *learner != member_index);
        self.voters.push(member_index);
    }

    /// Removes a member through `via_member`. Its process may still be running afterwards.
    pub(super) fn remove(&mut self, via_member: usize, member_index: usize) {
        self.log_step(&format!("remove m{} through m{}", member_index + 1, via_member + 1));
        self.check_memory(member_index);
        self.change_membership(
            via_member,
            member_index,
            |cluster| cluster.remove_member(via_member, member_index),
            |member| member.is_none(),
        );
        self.voters.retain(|voter| *voter != member_index);
        self.learners.retain(|learner| *learner != member_index);
    }

    /// Kills a member without first resuming its suspended threads.
    pub(super) fn kill(&mut self, member_index: usize) {
        if self.members().contains(&member_index) {
            assert_running(&mut self.cluster, member_index);
        }
        self.check_memory(member_index);

        if let Some(pid) = self.cluster.nodes[member_index].pid() {
            signal::send(pid, Signal::KILL);
        }
        self.resume_threads(member_index);
        self.cluster.nodes[member_index].kill();

        self.log_step(&format!("killed m{}", member_index + 1));
        self.count_steps(
            "snapshots",
            self.cluster.nodes[member_index].log().matches("applied snapshot").count(),
        );
    }

    /// Restarts a killed member.
    pub(super) fn restart(&mut self, member_index: usize) {
        self.cluster.spawn(member_index, &[]);
        self.count_steps("restarts", 1);
    }

    /// Checks the peak memory of a member, if it is running Mainstay.
    fn check_memory(&mut self, member_index: usize) {
        let node = &self.cluster.nodes[member_index];
        let pid = node.pid().filter(|_| node.kind == EtcdKind::Mainstay);
        let status =
            pid.and_then(|pid| std::fs::read_to_string(format!("/proc/{pid}/status")).ok());
        let peak_kib = status
            .and_then(|status| {
                status.split_once("VmHWM:")?.1.split_ascii_whitespace().next()?.parse().ok()
            })
            .unwrap_or(0);

        self.peak_memory_kib = self.peak_memory_kib.max(peak_kib);
        if peak_kib > MAX_MEMORY_KIB {
            let example = format!("m{} had {peak_kib} KiB", member_index + 1);
            self.record_violation("a member needs too much memory", &example);
        }
    }
}

fn assert_running(cluster: &mut ProcessCluster, member_index: usize) {
    let node = &mut cluster.nodes[member_index];
    if let Some(status) = node.try_wait() {
        panic!("{} ({:?}) exited with {status}:\n{}", node.name, node.kind, node.log_tail());
    }
}
