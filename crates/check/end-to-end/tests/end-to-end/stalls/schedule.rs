//! The steps of a run: the cluster grows from one voter and shrinks back, while random threads are
//! suspended.
//!
//! Some interleavings need several specific steps during a single suspension, which rarely happens
//! by chance. Each cycle runs these scenarios explicitly, at the cluster size that they need.

use std::time::{Duration, Instant};

use mainstay_end_to_end::EtcdKind;
use mainstay_testing::{TIMEOUT, until_some};

use super::run::StallRun;
use crate::disk_slow::put_request;

/// TTL in seconds of the leases that must survive while a thread is suspended.
const RENEWED_LEASE_TTL_SECS: i64 = 10;
/// A suspension that lasts longer than [`RENEWED_LEASE_TTL_SECS`].
const LONG_SUSPENSION: Duration = Duration::from_secs(13);
/// Number of sequential writes that exceeds a leader's limit on in-flight messages.
const WRITES_TO_EXCEED_INFLIGHT: usize = 600;
/// Number of writes after which every member has compacted its log.
const WRITES_TO_COMPACT_LOG: usize = 150;

/// Parameters of a run of the stall test.
pub(super) struct StallSchedule {
    /// Whether every second member runs upstream etcd.
    pub(super) is_mixed: bool,
    /// Whether to include the steps that are slow or need an idle machine.
    pub(super) is_long: bool,
    pub(super) cycles: usize,
    pub(super) max_suspension: Duration,
}

impl StallSchedule {
    pub(super) fn run(&self, run: &mut StallRun) {
        // Force a log compaction, so that the first learner needs a snapshot.
        run.fill_log(0, WRITES_TO_COMPACT_LOG);
        for _ in 0..self.cycles {
            self.grow_to_two_voters(run);
            self.grow_cluster(run, 1);
            if self.is_long {
                for thread in ["apply", "log", "committer", "watch"] {
                    check_leases_survive_suspension(run, thread);
                }
                self.change_membership_while_applier_is_suspended(run);
                let learner_count = if self.is_mixed { 1 } else { 2 };
                self.grow_cluster(run, learner_count);
            }
            while run.members().len() > 1 {
                self.shrink_cluster(run);
            }
        }
        run.wait_until_all_serve();
    }

    /// Chooses the implementation of the next member, so that a mixed cluster stays balanced.
    fn next_kind(&self, run: &StallRun) -> EtcdKind {
        let mainstay_count = run.filter_mainstay(run.members()).len();
        let needs_upstream = self.is_mixed && 2 * mainstay_count > run.members().len();
        if needs_upstream { EtcdKind::Upstream } else { EtcdKind::Mainstay }
    }

    /// Suspends random threads, and meanwhile kills a member, moves the leader, or does nothing.
    fn inject_random_faults(&self, run: &mut StallRun) {
        let fault_count = if self.is_long { 2 } else { 0 };
        for _ in 0..fault_count {
            run.suspend_random_threads(self.max_suspension);
            let member = run.pick_random(&run.members());
            let voter = run.pick_random(&run.voters.clone());

            // The pause lets work queue up for the suspended threads.
            std::thread::sleep(self.max_suspension / 10 * run.rng.below(6) as u32);
            match run.rng.below(4) {
                0 | 1 => {
                    run.kill(member);
                    run.suspend_random_threads(self.max_suspension);
                    run.restart(member);
                }
                2 => move_leader(run, voter),
                _ => {}
            }
            run.wait_for_threads_to_resume();
        }
        run.wait_until_all_serve();
    }

    /// Adds a learner to a single-voter cluster, and promotes it while the voter's applier is
    /// suspended.
    fn grow_to_two_voters(&self, run: &mut StallRun) {
        let voter = run.voters[0];
        let learner = run.add_learner(voter, self.next_kind(run));
        run.join(learner);
        self.inject_random_faults(run);

        // The previous cycle may have left an upstream voter, whose threads have no names.
        if run.cluster.nodes[voter].kind == EtcdKind::Mainstay {
            let is_suspended = run.suspend_thread(voter, "apply", 2 * self.max_suspension);
            assert!(is_suspended, "failed to suspend apply");
        }
        // Give the learner time to apply entries that the voter has not applied.
        std::thread::sleep(self.max_suspension / 2);
        run.promote(voter, learner);
        self.inject_random_faults(run);
    }

    /// Adds learners and promotes the first of them, suspending random threads before each step.
    fn grow_cluster(&self, run: &mut StallRun, learner_count: usize) {
        for _ in 0..learner_count {
            run.suspend_random_threads(self.max_suspension);
            let via_member = run.pick_random(&run.voters.clone());
            let learner = run.add_learner(via_member, self.next_kind(run));
            run.join(learner);
        }
        self.inject_random_faults(run);

        run.suspend_random_threads(self.max_suspension);
        let via_member = run.pick_random(&run.voters.clone());
        run.promote(via_member, run.learners[0]);
        self.inject_random_faults(run);
    }

    /// Removes a learner, or else a random voter. Sometimes kills the member that acknowledged the
    /// removal right afterwards.
    fn shrink_cluster(&self, run: &mut StallRun) {
        if run.learners.is_empty() {
            run.cluster.check_equal_hashes();
        }

        let mut other_voters = run.voters.clone();
        let departing_member =
            run.learners.first().copied().unwrap_or_else(|| run.pick_random(&other_voters));
        other_voters.retain(|voter| *voter != departing_member);
        let via_member = run.pick_random(&other_voters);

        let wants_kill = run.rng.below(2) == 0 || other_voters.len() == 1;
        // If etcd 3.5.16 crashes before its next write, it forgets that the removal was committed.
        // As the last voter, it would then wait forever for the removed member's vote.
        let may_forget_removal =
            other_voters.len() == 1 && run.filter_mainstay(other_voters.clone()).is_empty();
        let should_kill = wants_kill && !may_forget_removal;

        if other_voters.len() == 1 && run.rng.below(4) != 0 {
            move_leader(run, via_member);
        }
        if should_kill {
            // A later write or database commit would hide a removal that is not durable.
            run.load.set_writes_paused(true);
            run.suspend_thread(via_member, "committer", self.max_suspension);
        }

        run.suspend_random_threads(self.max_suspension);
        run.remove(via_member, departing_member);
        if should_kill {
            run.kill(via_member);
        }
        run.load.remove_member(departing_member);
        run.kill(departing_member);
        if should_kill {
            run.restart(via_member);
            run.load.set_writes_paused(false);
        }

        if may_forget_removal {
            run.wait_until_all_serve();
        }
        self.inject_random_faults(run);
    }

    /// Makes a follower receive a snapshot while an older membership change awaits its applier.
    fn change_membership_while_applier_is_suspended(&self, run: &mut StallRun) {
        // The learner fetches the member list from the first peer URL. That list must be current,
        // so suspend the applier of the member with the last URL.
        let mainstay_voters = run.filter_mainstay(run.voters.clone()).into_iter();
        let lagging_member = mainstay_voters
            .max_by_key(|voter| run.cluster.nodes[*voter].peer_url())
            .expect("two voters run Mainstay");
        let other_voters: Vec<usize> =
            run.voters.iter().copied().filter(|voter| *voter != lagging_member).collect();
        move_leader(run, other_voters[0]);

        let count_snapshots = |run: &StallRun| {
            run.cluster.nodes[lagging_member].log().matches("saved a snapshot from").count()
        };
        let snapshots_before = count_snapshots(run);
        assert!(run.suspend_thread(lagging_member, "apply", TIMEOUT), "failed to suspend apply");

        // A full apply queue would block Raft before the snapshot arrives.
        run.load.set_writes_paused(true);
        let learner = run.add_learner(other_voters[0], self.next_kind(run));
        run.join(learner);

        run.cluster.nodes[lagging_member].pause();
        run.load.set_writes_paused(false);
        run.fill_log(other_voters[0], WRITES_TO_EXCEED_INFLIGHT);
        run.promote(other_voters[0], learner);
        run.fill_log(other_voters[0], WRITES_TO_COMPACT_LOG);

        // The first leader has just sent a snapshot to the learner, so it delays compacting its
        // log. Switch to a leader that can only send the lagging member a snapshot.
        move_leader(run, other_voters[1]);
        run.cluster.nodes[lagging_member].resume();
        // Bound the wait, because a member may wait for its applier before accepting the snapshot.
        let resumed_at = Instant::now();
        until_some("a snapshot arrives", || {
            (count_snapshots(run) > snapshots_before || resumed_at.elapsed() > LONG_SUSPENSION)
                .then_some(())
        });

        run.log_step(&format!(
            "release m{} after {} snapshots",
            lagging_member + 1,
            count_snapshots(run) - snapshots_before
        ));
        run.resume_threads(lagging_member);
        run.wait_until_all_serve();
        check_write_fails_without_quorum(run, lagging_member);
    }
}

fn move_leader(run: &mut StallRun, new_leader: usize) {
    run.log_step(&format!("move the leader to m{}", new_leader + 1));
    run.cluster.move_leader(new_leader);
}

/// Checks that `leader` counts the newest voters: once they are killed, it has no quorum and must
/// not acknowledge a write.
fn check_write_fails_without_quorum(run: &mut StallRun, leader: usize) {
    move_leader(run, leader);
    let newest_voters = run.voters.iter().rev().copied().filter(|voter| *voter != leader);
    let killed_voters: Vec<usize> = newest_voters.take(run.voters.len().div_ceil(2)).collect();
    for voter in &killed_voters {
        run.kill(*voter);
    }

    let write_succeeded = run.cluster.query(leader, |client| async move {
        let mut kv = client.kv();
        let request = put_request(0);
        let result = tokio::time::timeout(Duration::from_secs(2), kv.put(request)).await;
        Ok(matches!(result, Ok(Ok(_))))
    });
    if matches!(write_succeeded, Ok(true)) {
        let voter_count = run.voters.len();
        let killed_count = killed_voters.len();
        let example =
            format!("by m{}, with {killed_count} of {voter_count} voters killed", leader + 1);
        run.record_violation("a write was acknowledged without a quorum", &example);
    }

    for voter in &killed_voters {
        run.restart(*voter);
    }
    run.wait_until_all_serve();
}

/// Checks that leases survive while one thread of one member, usually the leader, is suspended. One
/// lease is renewed through all members, and another through all but the suspended member.
fn check_leases_survive_suspension(run: &mut StallRun, thread: &str) {
    let voters = run.voters.clone();
    let stalled_member = run.pick_random(&run.filter_mainstay(voters.clone()));
    let other_voters: Vec<usize> =
        voters.iter().copied().filter(|n| *n != stalled_member).collect();
    let leader = if run.rng.below(4) == 0 { other_voters[0] } else { stalled_member };
    move_leader(run, leader);

    let leases =
        [("all members", &voters), ("the other members", &other_voters)].map(|(name, members)| {
            (
                name,
                until_some("a lease is granted", || {
                    run.load.grant_and_keep_alive(RENEWED_LEASE_TTL_SECS, members)
                }),
            )
        });
    assert!(
        run.suspend_thread(stalled_member, thread, LONG_SUSPENSION),
        "a member has a thread {thread}"
    );
    run.wait_for_threads_to_resume();

    // A revocation may have waited for the suspended thread, so only a later renewal shows the
    // result.
    run.wait_until_all_serve();
    let released_at = run.load.elapsed();
    for (name, lease) in leases {
        let has_expired = run.cluster.eventually("the lease is renewed or expires", |_| {
            let times = run.load.lease_times(&lease);
            (times.expired_at.is_some() || times.renewed_at > released_at)
                .then_some(times.expired_at.is_some())
        });
        if has_expired {
            let kind = format!("a lease renewed through {name} ended while {thread} was suspended");
            let example =
                format!("suspended on m{}, with the leader m{}", stalled_member + 1, leader + 1);
            run.record_violation(&kind, &example);
        }
    }
}
