//! Order of the steps: the cluster grows from one voter and shrinks to one, under random holds.
//!
//! Some interleavings need several steps during one hold, which chance rarely gives. Each cycle has
//! these at the size of the cluster that they need.

use std::time::{Duration, Instant};

use mainstay_interop::cluster::Implementation;
use mainstay_testing::{TIMEOUT, until_some};

use super::clients::put;
use super::record::PREFIX;
use super::run::Run;

/// TTL of the leases that must survive a hold, in seconds.
const KEPT_TTL: i64 = 10;
/// Duration of a hold that outlasts these leases.
const LONG_HOLD: Duration = Duration::from_secs(13);
/// Number of single writes that exceeds the messages that a leader keeps in flight.
const BEYOND_INFLIGHT: usize = 600;
/// Number of writes after which every member has compacted its log.
const BEYOND_COMPACTION: usize = 150;

/// Size of a run.
pub(super) struct Schedule {
    /// Whether every second member is one of etcd.
    pub(super) is_mixed: bool,
    /// Whether the run has the steps that take long or need an idle machine.
    pub(super) is_long: bool,
    pub(super) cycles: usize,
    pub(super) longest_hold: Duration,
}

impl Schedule {
    pub(super) fn run(&self, run: &mut Run) {
        // The first learner then needs a snapshot.
        run.fill_log(0, BEYOND_COMPACTION);
        for _ in 0..self.cycles {
            self.grow_to_two(run);
            self.grow(run, 1);
            if self.is_long {
                for thread in ["apply", "log", "committer", "watch"] {
                    keep_leases_during_a_hold(run, thread);
                }
                self.change_members_behind_a_held_applier(run);
                let learners = if self.is_mixed { 1 } else { 2 };
                self.grow(run, learners);
            }
            while run.members().len() > 1 {
                self.shrink(run);
            }
        }
        run.wait_until_all_serve();
    }

    /// Returns the implementation that fewer members have.
    fn next_implementation(&self, run: &Run) -> Implementation {
        let ours = run.ours(run.members()).len();
        let needs_go = self.is_mixed && 2 * ours > run.members().len();
        if needs_go { Implementation::Go } else { Implementation::Ours }
    }

    /// Holds random threads, and meanwhile kills a member, moves the leader, or does nothing.
    fn disturb(&self, run: &mut Run) {
        for _ in 0..if self.is_long { 2 } else { 0 } {
            run.hold_some(self.longest_hold);
            let member = run.pick(&run.members());
            let voter = run.pick(&run.voters.clone());
            // The pause lets work pile up behind the held threads.
            std::thread::sleep(self.longest_hold / 10 * run.numbers.below(6) as u32);
            match run.numbers.below(4) {
                0 | 1 => {
                    run.kill(member);
                    run.hold_some(self.longest_hold);
                    run.restart(member);
                }
                2 => move_leader(run, voter),
                _ => {}
            }
            run.wait_for_holds();
        }
        run.wait_until_all_serve();
    }

    /// Gives the only voter a learner, and promotes it while the applier of the voter is held.
    fn grow_to_two(&self, run: &mut Run) {
        let first = run.voters[0];
        let n = run.add_learner(first, self.next_implementation(run));
        run.join(n);
        self.disturb(run);
        run.hold(first, "apply", 2 * self.longest_hold);
        // The learner gets ahead of the voter meanwhile.
        std::thread::sleep(self.longest_hold / 2);
        run.promote(first, n);
        self.disturb(run);
    }

    /// Adds learners and promotes the first, each under random holds. The others stay learners.
    fn grow(&self, run: &mut Run, learners: usize) {
        for _ in 0..learners {
            run.hold_some(self.longest_hold);
            let via = run.pick(&run.voters.clone());
            let n = run.add_learner(via, self.next_implementation(run));
            run.join(n);
        }
        self.disturb(run);
        run.hold_some(self.longest_hold);
        let via = run.pick(&run.voters.clone());
        run.promote(via, run.learners[0]);
        self.disturb(run);
    }

    /// Removes a random member, learners first. Sometimes the member that answered is then killed.
    fn shrink(&self, run: &mut Run) {
        if run.learners.is_empty() {
            run.cluster.check_equal_hashes();
        }
        let mut others = run.voters.clone();
        let n = run.learners.first().copied().unwrap_or_else(|| run.pick(&others));
        others.retain(|voter| *voter != n);
        let via = run.pick(&others);
        let is_killed = run.numbers.below(2) == 0 || others.len() == 1;
        // Until its next write, etcd 3.5.16 forgets in a crash that the removal was committed. As
        // the last voter it then waits for the vote of the removed member for good.
        let may_forget = others.len() == 1 && run.ours(others.clone()).is_empty();
        let is_killed = is_killed && !may_forget;
        if others.len() == 1 && run.numbers.below(4) != 0 {
            move_leader(run, via);
        }
        if is_killed {
            // A later write or a commit of the db would hide a removal that is not durable.
            run.clients.pause_writes(true);
            run.hold(via, "committer", self.longest_hold);
        }
        run.hold_some(self.longest_hold);
        run.remove(via, n);
        if is_killed {
            run.kill(via);
        }
        run.clients.remove_member(n);
        run.kill(n);
        if is_killed {
            run.restart(via);
            run.clients.pause_writes(false);
        }
        if may_forget {
            run.wait_until_all_serve();
        }
        self.disturb(run);
    }

    /// Lets a follower get a snapshot while an older membership change waits for its applier.
    fn change_members_behind_a_held_applier(&self, run: &mut Run) {
        // The learner asks the member with the first URL for the list, which must be up to date.
        let ours = run.ours(run.voters.clone()).into_iter();
        let late = ours.max_by_key(|n| run.cluster.nodes[*n].peer_url()).expect("two are ours");
        let others: Vec<usize> = run.voters.iter().copied().filter(|n| *n != late).collect();
        move_leader(run, others[0]);
        let snapshots =
            |run: &Run| run.cluster.nodes[late].log().matches("saved a snapshot from").count();
        let before = snapshots(run);
        run.hold(late, "apply", TIMEOUT);
        // The large write that follows each hold reaches the applier meanwhile.
        std::thread::sleep(Duration::from_secs(1));
        // A full queue of the applier would stop raft before the snapshot.
        run.clients.pause_writes(true);
        let n = run.add_learner(others[0], self.next_implementation(run));
        run.join(n);
        run.cluster.nodes[late].pause();
        run.clients.pause_writes(false);
        run.fill_log(others[0], BEYOND_INFLIGHT);
        run.promote(others[0], n);
        run.fill_log(others[0], BEYOND_COMPACTION);
        // The first leader keeps its log for a while, because it has sent a snapshot to the learner.
        move_leader(run, others[1]);
        run.cluster.nodes[late].resume();
        // A member may also wait for its applier before it takes the snapshot.
        let resumed = Instant::now();
        until_some("a snapshot", || {
            (snapshots(run) > before || resumed.elapsed() > LONG_HOLD).then_some(())
        });
        run.say(&format!("release m{} after {} snapshots", late + 1, snapshots(run) - before));
        run.release(late);
        run.wait_until_all_serve();
        write_without_a_quorum(run, late);
    }
}

fn move_leader(run: &mut Run, to: usize) {
    run.say(&format!("move the leader to m{}", to + 1));
    run.cluster.move_leader(to);
}

/// Checks that `leader` counts the newest voters: without them and a quorum, no write succeeds.
fn write_without_a_quorum(run: &mut Run, leader: usize) {
    move_leader(run, leader);
    let newest = run.voters.iter().rev().copied().filter(|n| *n != leader);
    let killed: Vec<usize> = newest.take(run.voters.len().div_ceil(2)).collect();
    killed.iter().for_each(|n| run.kill(*n));
    let written = run.cluster.query(leader, |client| async move {
        let mut kv = client.kv();
        let request = put(&format!("{PREFIX}minority"), "");
        let answer = tokio::time::timeout(Duration::from_secs(2), kv.put(request)).await;
        Ok(matches!(answer, Ok(Ok(_))))
    });
    if matches!(written, Ok(true)) {
        let all = run.voters.len();
        let down = killed.len();
        let example = format!("by m{}, with {down} of {all} voters killed", leader + 1);
        run.clients.record().fault("a write was acknowledged without a quorum", &example);
    }
    killed.iter().for_each(|n| run.restart(*n));
    run.wait_until_all_serve();
}

/// Checks that leases survive the hold of one thread of one member, mostly of the leader. One lease
/// is renewed through all members, and one through all but the held member.
fn keep_leases_during_a_hold(run: &mut Run, thread: &str) {
    let all = run.voters.clone();
    let held = run.pick(&run.ours(all.clone()));
    let others: Vec<usize> = all.iter().copied().filter(|n| *n != held).collect();
    let leader = if run.numbers.below(4) == 0 { others[0] } else { held };
    move_leader(run, leader);
    let leases = [("all members", &all), ("the other members", &others)]
        .map(|(name, via)| (name, until_some("a grant", || run.clients.keep_lease(KEPT_TTL, via))));
    assert!(run.hold(held, thread, LONG_HOLD), "a member has a thread {thread}");
    run.wait_for_holds();
    // A revocation may have waited for the held thread, so only a later renewal shows the result.
    run.wait_until_all_serve();
    let released = run.clients.record().now();
    for (name, lease) in leases {
        let has_ended = run.cluster.eventually("a renewal is answered", |_| {
            let times = run.clients.record().leases[&lease.id];
            (times.ended.is_some() || times.renewed > released).then_some(times.ended.is_some())
        });
        if has_ended {
            let kind = format!("a lease renewed through {name} ended while {thread} was held");
            let example = format!("held on m{}, with the leader m{}", held + 1, leader + 1);
            run.clients.record().fault(&kind, &example);
        }
    }
}
