//! A cluster with its clients, and the single steps that change or disturb it.

use std::collections::BTreeMap;
use std::time::Duration;

use mainstay_interop::cluster::{Cluster, Implementation};
use mainstay_interop::signal::{self, Signal};
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::SplitMix64;

use super::clients::{Clients, put};
use super::hold::{Hold, threads};
use super::record::{Answer, PREFIX};

/// Threads that most holds hit. The other holds hit any thread.
const BUSY_THREADS: [&str; 9] =
    ["apply", "apply", "log", "committer", "watch", "consensus", "peer", "shard-0", "background"];
/// Limit of a member's peak memory, several times what this load needs.
const MEMORY_KIB_MAX: u64 = 256 << 10;

/// State of a run. The holds come first, because a member does not end while a thread is held.
pub(super) struct Run {
    holds: Vec<(usize, Hold)>,
    pub(super) clients: Clients,
    pub(super) cluster: Cluster,
    pub(super) numbers: SplitMix64,
    /// Voters in the order of their promotion.
    pub(super) voters: Vec<usize>,
    pub(super) learners: Vec<usize>,
    /// Number of holds, changes, kills and installed snapshots.
    pub(super) counts: BTreeMap<&'static str, usize>,
    pub(super) memory_kib: u64,
}

impl Run {
    /// Starts clients on a cluster of one member.
    pub(super) fn new(cluster: Cluster, mut clients: Clients, seed: u64) -> Run {
        let mut numbers = SplitMix64::new(seed);
        clients.add_member(0, &cluster.nodes[0].endpoint(), numbers.next_u64());
        let voters = vec![0];
        let learners = Vec::new();
        let counts = BTreeMap::new();
        Run {
            holds: Vec::new(),
            clients,
            cluster,
            numbers,
            voters,
            learners,
            counts,
            memory_kib: 0,
        }
    }

    /// Prints a step with its time.
    pub(super) fn say(&self, step: &str) {
        eprintln!("{:7.1?} {step}", self.clients.record().now());
    }

    fn count(&mut self, what: &'static str, more: usize) {
        *self.counts.entry(what).or_default() += more;
    }

    pub(super) fn members(&self) -> Vec<usize> {
        [&self.voters[..], &self.learners].concat()
    }

    /// Returns the members of Mainstay among `members`. The threads of etcd have no names.
    pub(super) fn ours(&self, mut members: Vec<usize>) -> Vec<usize> {
        members.retain(|n| self.cluster.nodes[*n].implementation == Implementation::Ours);
        members
    }

    pub(super) fn pick<T: Clone>(&mut self, among: &[T]) -> T {
        among[self.numbers.index(among.len())].clone()
    }

    /// Holds the thread `name` of member `n`. Returns false if that thread is missing or held.
    pub(super) fn hold(&mut self, n: usize, name: &str, time: Duration) -> bool {
        let all = self.cluster.nodes[n].pid().map(threads).unwrap_or_default();
        let thread = all.into_iter().find(|(known, _)| known == name);
        let Some(Ok(hold)) = thread.map(|(_, id)| Hold::start(id, time)) else { return false };
        self.say(&format!("hold {name} of m{} for {time:?}", n + 1));
        self.holds.push((n, hold));
        self.count("holds", 1);
        self.clients.write_large();
        true
    }

    /// Holds one to three random threads of random members, each for up to `longest`.
    pub(super) fn hold_some(&mut self, longest: Duration) {
        let ours = self.ours(self.members());
        for _ in 0..=self.numbers.below(3) {
            let Some(&n) = ours.get(self.numbers.index(ours.len().max(1))) else { return };
            let time = longest / 10 * (1 + self.numbers.below(10) as u32);
            let busy = self.pick(&BUSY_THREADS);
            let any = self.numbers.index(1_000);
            let all = self.cluster.nodes[n].pid().map(threads).unwrap_or_default();
            let other = all.get(any % all.len().max(1)).filter(|_| any < 250);
            self.hold(n, other.map_or(busy, |(name, _)| name), time);
        }
    }

    /// Ends all holds on member `n`.
    pub(super) fn release(&mut self, n: usize) {
        self.holds.retain(|(member, _)| *member != n);
    }

    /// Waits until the time of every hold is over.
    pub(super) fn wait_for_holds(&mut self) {
        mainstay_testing::until("the holds end", || self.holds.iter().all(|(_, h)| h.is_over()));
        self.holds.clear();
    }

    /// Waits until the holds are over, and every member has answered each of its clients again.
    pub(super) fn wait_until_all_serve(&mut self) {
        self.wait_for_holds();
        let of_voters = [Answer::Write, Answer::LinearizableRead, Answer::Event, Answer::Progress];
        let voters = self.voters.iter().flat_map(|n| of_voters.map(|kind| (*n, kind)));
        let learners = self.learners.iter().map(|n| (*n, Answer::LearnerRead));
        let count = |n, kind| self.clients.record().answers(n, kind);
        let before: Vec<_> = voters.chain(learners).map(|(n, k)| (n, k, count(n, k))).collect();
        for (n, kind, before) in before {
            self.cluster.eventually(&format!("m{} gives a further {kind:?}", n + 1), |cluster| {
                let members = self.voters.iter().chain(&self.learners);
                members.for_each(|n| assert_runs(cluster, *n));
                (count(n, kind) > before).then_some(())
            });
        }
    }

    /// Writes `count` entries through member `via`, one after another.
    pub(super) fn fill_log(&mut self, via: usize, count: usize) {
        let mut left = count;
        self.cluster.eventually("the log is filled", |cluster| {
            let left = &mut left;
            let filled = cluster.query(via, |client| async move {
                while *left > 0 {
                    client.kv().put(put(&format!("{PREFIX}filler"), "")).await?;
                    *left -= 1;
                }
                Ok(())
            });
            filled.ok()
        });
    }

    /// Repeats a membership change until the entry of member `n` in the list `is_done`. A change
    /// without a response may have happened.
    fn change(
        &mut self,
        (via, n): (usize, usize),
        request: impl Fn(&mut Cluster) -> anyhow::Result<()>,
        is_done: fn(Option<&pb::Member>) -> bool,
    ) {
        let url = self.cluster.nodes[n].peer_url();
        let what = format!("m{} changes the membership of m{}", via + 1, n + 1);
        self.cluster.eventually(&what, |cluster| {
            if request(cluster).is_ok() {
                return Some(());
            }
            assert_runs(cluster, via);
            let list = cluster.list(via).ok()?;
            let member = list.iter().find(|member| member.peer_ur_ls.contains(&url));
            if let Some(member) = member {
                cluster.nodes[n].id = member.id;
            }
            is_done(member).then_some(())
        });
        self.count("changes", 1);
    }

    /// Adds a learner through member `via`, and returns it. The learner does not run yet.
    pub(super) fn add_learner(&mut self, via: usize, implementation: Implementation) -> usize {
        let n = self.cluster.new_node(implementation);
        self.say(&format!("add m{} ({implementation:?}) through m{}", n + 1, via + 1));
        self.change((via, n), |cluster| cluster.add(via, n, true), |member| member.is_some());
        n
    }

    /// Starts a new learner and its clients.
    pub(super) fn join(&mut self, n: usize) {
        let others = self.members();
        self.cluster.join(n, &others);
        self.cluster.eventually(&format!("m{} has joined", n + 1), |cluster| {
            if let Some(status) = cluster.nodes[n].ended() {
                // A held member gives no list of members, or an old one. The start then fails.
                let log = cluster.nodes[n].log();
                let is_refused = ["cannot fetch cluster info", "error validating peerURLs"];
                assert!(is_refused.iter().any(|why| log.contains(why)), "{status}:\n{log}");
                cluster.join(n, &others);
            }
            cluster.status(n).ok()
        });
        self.learners.push(n);
        let endpoint = self.cluster.nodes[n].endpoint();
        self.clients.add_member(n, &endpoint, self.numbers.next_u64());
    }

    /// Promotes learner `n` through member `via`.
    pub(super) fn promote(&mut self, via: usize, n: usize) {
        self.say(&format!("promote m{} through m{}", n + 1, via + 1));
        let request = pb::MemberPromoteRequest { id: self.cluster.nodes[n].id };
        let promote = |cluster: &mut Cluster| {
            cluster.query(via, |client| async move {
                client.cluster().member_promote(request).await.map(drop)
            })
        };
        self.change((via, n), promote, |member| member.is_some_and(|member| !member.is_learner));
        self.learners.retain(|learner| *learner != n);
        self.voters.push(n);
    }

    /// Removes member `n` through another member. The process may still run afterwards.
    pub(super) fn remove(&mut self, via: usize, n: usize) {
        self.say(&format!("remove m{} through m{}", n + 1, via + 1));
        self.check_memory(n);
        self.change((via, n), |cluster| cluster.remove(via, n), |member| member.is_none());
        self.voters.retain(|voter| *voter != n);
        self.learners.retain(|learner| *learner != n);
    }

    /// Kills member `n`, while its threads are still held.
    pub(super) fn kill(&mut self, n: usize) {
        if self.members().contains(&n) {
            assert_runs(&mut self.cluster, n);
        }
        self.check_memory(n);
        if let Some(pid) = self.cluster.nodes[n].pid() {
            signal::send(pid, Signal::KILL);
        }
        self.release(n);
        self.cluster.nodes[n].kill();
        self.say(&format!("killed m{}", n + 1));
        self.count("snapshots", self.cluster.nodes[n].log().matches("applied snapshot").count());
    }

    /// Starts a killed member again.
    pub(super) fn restart(&mut self, n: usize) {
        self.cluster.spawn(n, &[]);
        self.count("restarts", 1);
    }

    /// Checks the peak memory of member `n`, if it is one of Mainstay and runs.
    fn check_memory(&mut self, n: usize) {
        let node = &self.cluster.nodes[n];
        let pid = node.pid().filter(|_| node.implementation == Implementation::Ours);
        let status =
            pid.and_then(|pid| std::fs::read_to_string(format!("/proc/{pid}/status")).ok());
        let peak = status.and_then(|status| {
            status.split_once("VmHWM:")?.1.split_ascii_whitespace().next()?.parse().ok()
        });
        let peak: u64 = peak.unwrap_or(0);
        self.memory_kib = self.memory_kib.max(peak);
        if peak > MEMORY_KIB_MAX {
            let example = format!("m{} had {peak} KiB", n + 1);
            self.clients.record().fault("a member needs too much memory", &example);
        }
    }
}

fn assert_runs(cluster: &mut Cluster, n: usize) {
    let node = &mut cluster.nodes[n];
    if let Some(status) = node.ended() {
        panic!(
            "{} ({:?}) ended with {status}:\n{}",
            node.name,
            node.implementation,
            node.log_tail()
        );
    }
}
