//! Load on a whole cluster, and the check of its results.
//!
//! Each member has writers and a reader, and one watcher moves from member to member.
//! [`Load::finish`] checks that
//!
//! * each acknowledged write is in the history exactly once and completely, at its revision;
//! * each write without a reply is there once or not at all, and the load has no other changes;
//! * no reply is older than any acknowledgement before its request, and every read matches the
//!   history at its revision;
//! * the watcher saw every revision once and in order, and all members have equal histories at the
//!   end;
//! * a request fails only through a member that is being stopped (see [`Load::allow_failures`]) or during
//!   an election.

mod check;
mod drive;
mod record;
mod watcher;

use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::anyhow;
use tokio::sync::mpsc;

use super::{Cluster, TIMEOUT};
use crate::load::observe::History;
use record::{Record, ReplyTimes};

pub use check::Report;

/// Prefix of all keys of the load.
const PREFIX: &str = "load/";
/// Number of keys of a writer.
const KEYS: u64 = 16;
/// Number of writers through each member.
const WRITERS: usize = 2;
/// Pause of a writer between two writes, which leaves CPU time for the members.
const WRITE_PAUSE: Duration = Duration::from_millis(4);
/// Pause of a reader between two reads.
const READ_PAUSE: Duration = Duration::from_millis(10);
/// Pause of writers and readers while the test waits for something else than writes. A soak run
/// never slows down.
const SLOW_PAUSE: Duration = Duration::from_millis(150);
/// Time of full speed after a wait for writes, in which the test usually injects its next fault.
const FULL_SPEED_TIME: Duration = Duration::from_millis(300);
/// Timeout of a request.
const REPLY_TIMEOUT: Duration = Duration::from_secs(15);

/// Duration from which a failed request counts as hung.
const STUCK: Duration = Duration::from_millis(500);
/// A member that is told to end still replies to requests that are younger than this.
const DRAIN_TIME: Duration = Duration::from_millis(200);

/// Returns whether the connection broke before the reply.
fn is_lost(message: &str) -> bool {
    message.contains("transport") || message.contains("http2")
}

/// Records each member's term, so that an election before the first or after the last reply shows.
fn record_terms(record: &Mutex<Record>, cluster: &mut Cluster) {
    for n in cluster.running() {
        let term = cluster.eventually("a status", |cluster| cluster.status(n).ok()).term;
        let mut record = record.lock().expect("no thread panics with the lock");
        let at = record.now();
        record.replies.entry(n).or_default().push(ReplyTimes { sent: at, at, term });
    }
}

/// Command for the running load.
enum LoadCommand {
    /// Adds writers and a reader for this member.
    Member(usize, String),
    /// Ends the writers and readers.
    Quit,
    /// Ends the watcher once it has seen this revision.
    Until(i64),
}

/// Running load.
pub struct Load {
    record: Arc<Mutex<Record>>,
    commands: mpsc::UnboundedSender<LoadCommand>,
    thread: JoinHandle<anyhow::Result<History>>,
    quiet: mpsc::UnboundedReceiver<()>,
}

impl Load {
    /// Starts a load through all running voters. Equal seeds give equal operations, as far as
    /// timing allows. With `compacting`, the load also compacts at times.
    ///
    /// # Panics
    /// No thread can be started, or no member replies.
    pub fn start(seed: u64, cluster: &mut Cluster, compacting: bool) -> Load {
        let members: Vec<(usize, String)> =
            cluster.running().into_iter().map(|n| (n, cluster.nodes[n].endpoint())).collect();
        let first = members[0].0;
        let from = cluster.eventually("a first revision", |c| c.linearizable(first).ok());
        let record = Arc::new(Mutex::new(Record::new(from)));
        record_terms(&record, cluster);
        let (orders, told) = mpsc::unbounded_channel();
        let (say_quiet, quiet) = mpsc::unbounded_channel();
        for (n, endpoint) in members {
            // Sending cannot fail, because the receiver still exists.
            let _ = orders.send(LoadCommand::Member(n, endpoint));
        }
        let kept = Arc::clone(&record);
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let local = tokio::task::LocalSet::new();
            let all = drive::run(seed, kept, told, say_quiet, compacting);
            local.block_on(&runtime.expect("an event loop"), all)
        });
        Load { record, commands: orders, thread, quiet }
    }

    fn record<T>(&self, with: impl FnOnce(&mut Record) -> T) -> T {
        with(&mut self.record.lock().expect("nobody panics with it"))
    }

    /// Adds writers and a reader for member `n`.
    pub fn add_member(&self, cluster: &Cluster, n: usize) {
        // If the load has failed, [`Load::finish`] reports the reason.
        let _ = self.commands.send(LoadCommand::Member(n, cluster.nodes[n].endpoint()));
    }

    /// Accepts failures of requests through member `n` from now on.
    pub fn allow_failures(&self, n: usize) {
        self.record(|record| record.allow_failures(n));
    }

    /// Accepts no more failures of requests through member `n`.
    pub fn forbid_failures(&self, n: usize) {
        self.record(|record| record.forbid_failures(n));
    }

    /// Ends the load on member `n`, which has left for good.
    pub fn remove_member(&self, n: usize) {
        self.record(|record| {
            record.allow_failures(n);
            record.removed.insert(n);
        });
    }

    /// Returns the number of requests through member `n` whose connection broke before the reply.
    pub fn cut_short(&self, n: usize) -> usize {
        self.record(|record| {
            let failures = record.failures.iter().filter(|failure| failure.member == n);
            failures.filter(|failure| is_lost(&failure.message)).count()
        })
    }

    /// Returns the number of requests through member `n` that hung until the member ended. Requests
    /// long before the end do not count: a leader of the real etcd drops forwarded requests while
    /// it transfers leadership.
    pub fn stuck(&self, n: usize) -> usize {
        self.record(|record| {
            let failures = record.failures.iter().filter(|failure| failure.member == n);
            let hung = failures.filter(|failure| {
                failure.at - failure.sent > STUCK
                    && is_lost(&failure.message)
                    && record.was_ending(n, failure.sent)
            });
            hung.count()
        })
    }

    /// Returns the number of acknowledged writes.
    pub fn acknowledged(&self) -> usize {
        self.record(|record| record.acknowledged)
    }

    /// Waits until `count` more writes are acknowledged.
    ///
    /// # Panics
    /// The writes are not acknowledged in time.
    pub fn wait_for(&self, cluster: &mut Cluster, count: usize) {
        let goal = self.acknowledged() + count;
        cluster.eventually(&format!("{count} more writes are acknowledged"), |_| {
            assert!(!self.thread.is_finished(), "the load has ended");
            self.record(|record| record.speed_up(None));
            (self.acknowledged() >= goal).then_some(())
        });
    }

    /// Waits until `count` more writes are acknowledged through member `n`.
    ///
    /// # Panics
    /// The writes are not acknowledged in time.
    pub fn wait_for_member(&self, cluster: &mut Cluster, n: usize, count: usize) {
        let acknowledged = || self.record(|r| r.by_member.get(&n).copied().unwrap_or(0));
        let goal = acknowledged() + count;
        cluster.eventually(&format!("{count} more writes through member {}", n + 1), |_| {
            assert!(!self.thread.is_finished(), "the load has ended");
            self.record(|record| record.speed_up(Some(n)));
            (acknowledged() >= goal).then_some(())
        });
    }

    /// Ends the load and checks all results. All members must be running and connected.
    ///
    /// # Errors
    /// A check has failed.
    ///
    /// # Panics
    /// The members do not catch up, or their data differs.
    pub fn finish(mut self, cluster: &mut Cluster) -> anyhow::Result<Report> {
        // If sending fails, the thread has ended, and its result below has the reason.
        let _ = self.commands.send(LoadCommand::Quit);
        let rest = async {
            let _ = tokio::time::timeout(TIMEOUT, self.quiet.recv()).await;
        };
        cluster.runtime.block_on(rest);
        let revision = cluster.check_equal_hashes();
        record_terms(&self.record, cluster);
        for time in &cluster.failed_go_transfers {
            (0..cluster.nodes.len())
                .for_each(|n| self.record(|r| r.allow_failures_during(n, time)));
        }
        let _ = self.commands.send(LoadCommand::Until(revision));
        let watched = self.thread.join().map_err(|_| anyhow!("the load panicked"))??;
        let record = self.record.lock().map_err(|_| anyhow!("the load panicked"))?;
        for n in cluster.running() {
            let endpoint = cluster.nodes[n].endpoint();
            let told = watcher::read_history(&endpoint, record.compacted + 1, revision);
            let told = cluster.runtime.block_on(told);
            let told = told.map_err(|why| anyhow!("history of member {}: {why}", n + 1))?;
            check::same_history(&watched, &told)
                .map_err(|why| anyhow!("history of member {}: {why}", n + 1))?;
        }
        check::check(&record, &watched, revision)
    }
}
