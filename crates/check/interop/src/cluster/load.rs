//! Generates load on a whole cluster and verifies the results.
//!
//! Each member has writers and a reader, and one watcher moves from member to member.
//! [`ClusterLoad::finish`] checks that
//!
//! * each acknowledged write appears in the history exactly once, in full, at its revision;
//! * each unacknowledged write appears at most once, and nothing else changed the load's keys;
//! * no reply has a revision below one that was acknowledged before its request was sent;
//! * every read matches the history at its revision;
//! * the watcher saw every revision once and in order, and all members end with the same history;
//! * requests fail only during an election or on a member that is being disrupted (see
//!   [`ClusterLoad::allow_failures`]).

mod check;
mod clients;
mod record;
mod watcher;

use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::anyhow;
use tokio::sync::mpsc;

use super::{ProcessCluster, TIMEOUT};
use crate::load::observe::ChangeHistory;
use record::{LoadRecord, ReplyTimes};

pub use check::ClusterLoadReport;

/// Prefix of every key that the load writes.
const PREFIX: &str = "load/";
const KEYS_PER_WRITER: u64 = 16;
const WRITERS_PER_MEMBER: usize = 2;
/// Delay between a writer's requests, which leaves CPU time for the members.
const WRITE_PAUSE: Duration = Duration::from_millis(4);
/// Delay between a reader's requests.
const READ_PAUSE: Duration = Duration::from_millis(10);
/// Delay between requests while the test is not waiting for writes. Soak runs never slow down.
const SLOW_PAUSE: Duration = Duration::from_millis(150);
/// How long the load stays at full speed after a wait for writes. Tests usually inject their next
/// fault within this time.
const FULL_SPEED_TIME: Duration = Duration::from_millis(300);
/// How long a client waits for each reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(15);

/// A request that takes longer than this to fail counts as hung.
const HUNG_THRESHOLD: Duration = Duration::from_millis(500);
/// A member must still reply to requests that were sent at most this long before its shutdown.
const DRAIN_TIME: Duration = Duration::from_millis(200);

/// Returns whether the connection broke before the reply.
fn is_connection_lost(message: &str) -> bool {
    message.contains("transport") || message.contains("http2")
}

/// Records each member's current term, to detect elections before the first or after the last
/// reply.
fn record_raft_terms(record: &Mutex<LoadRecord>, cluster: &mut ProcessCluster) {
    for member in cluster.running_members() {
        let term = cluster
            .eventually("the member reports its status", |cluster| cluster.status(member).ok())
            .term;
        let mut record = record.lock().expect("the lock is not poisoned");
        let now = record.elapsed();
        record.replies.entry(member).or_default().push(ReplyTimes {
            sent_at: now,
            received_at: now,
            term,
        });
    }
}

/// A member that the load sends requests to.
#[derive(Clone)]
struct LoadTarget {
    member: usize,
    endpoint: String,
}

impl LoadTarget {
    fn new(cluster: &ProcessCluster, member: usize) -> LoadTarget {
        LoadTarget { member, endpoint: cluster.nodes[member].endpoint() }
    }
}

/// Command from the test to the load thread.
enum LoadCommand {
    /// Starts writers and a reader for this member.
    AddMember(LoadTarget),
    /// Stops the writers, the readers and the compaction task.
    StopClients,
    /// Stops the watcher once it has seen this revision.
    StopWatcherAt(i64),
}

/// Handle to a workload that runs against a cluster on a background thread.
pub struct ClusterLoad {
    record: Arc<Mutex<LoadRecord>>,
    commands: mpsc::UnboundedSender<LoadCommand>,
    thread: JoinHandle<anyhow::Result<ChangeHistory>>,
    /// Signaled when the load thread has completed [`LoadCommand::StopClients`].
    clients_stopped: mpsc::UnboundedReceiver<()>,
}

impl ClusterLoad {
    /// Starts a load on all running members, which must be voters. The same seed produces the same
    /// operations, as far as timing allows. If `should_compact` is set, the load also compacts the
    /// history periodically.
    ///
    /// # Panics
    /// Panics if the thread cannot be spawned or a member does not reply.
    pub fn start(seed: u64, cluster: &mut ProcessCluster, should_compact: bool) -> ClusterLoad {
        let members = cluster.running_members();
        let first_member = members[0];
        let initial_revision = cluster.eventually("the initial revision is readable", |cluster| {
            cluster.read_linearizable_revision(first_member).ok()
        });
        let record = Arc::new(Mutex::new(LoadRecord::new(initial_revision)));
        record_raft_terms(&record, cluster);

        let (commands, command_receiver) = mpsc::unbounded_channel();
        let (stopped_sender, clients_stopped) = mpsc::unbounded_channel();
        for member in members {
            // Sending cannot fail, because the receiver still exists.
            let _ = commands.send(LoadCommand::AddMember(LoadTarget::new(cluster, member)));
        }

        let shared_record = Arc::clone(&record);
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .expect("failed to build the Tokio runtime");
            let local_set = tokio::task::LocalSet::new();
            let workload =
                clients::run(seed, shared_record, command_receiver, stopped_sender, should_compact);
            local_set.block_on(&runtime, workload)
        });
        ClusterLoad { record, commands, thread, clients_stopped }
    }

    fn with_record<T>(&self, action: impl FnOnce(&mut LoadRecord) -> T) -> T {
        action(&mut self.record.lock().expect("the lock is not poisoned"))
    }

    /// Adds writers and a reader for `member`.
    pub fn add_member(&self, cluster: &ProcessCluster, member: usize) {
        // Sending fails only if the load has failed, in which case `finish` reports the reason.
        let _ = self.commands.send(LoadCommand::AddMember(LoadTarget::new(cluster, member)));
    }

    /// Tolerates failed requests to `member` until [`ClusterLoad::forbid_failures`] is called.
    pub fn allow_failures(&self, member: usize) {
        self.with_record(|record| record.allow_failures(member));
    }

    /// Treats failed requests to `member` as errors again.
    pub fn forbid_failures(&self, member: usize) {
        self.with_record(|record| record.forbid_failures(member));
    }

    /// Stops sending requests to `member`, which has left the cluster permanently.
    pub fn remove_member(&self, member: usize) {
        self.with_record(|record| {
            record.allow_failures(member);
            record.removed_members.insert(member);
        });
    }

    /// Returns the number of requests to `member` whose connection broke before the reply.
    pub fn lost_reply_count(&self, member: usize) -> usize {
        self.with_record(|record| {
            let failures = record.failures.iter().filter(|failure| failure.member == member);
            failures.filter(|failure| is_connection_lost(&failure.message)).count()
        })
    }

    /// Returns the number of requests to `member` that hung until it exited.
    ///
    /// Requests sent long before the shutdown do not count, because an upstream leader drops
    /// forwarded requests while it transfers leadership.
    pub fn hung_request_count(&self, member: usize) -> usize {
        self.with_record(|record| {
            let failures = record.failures.iter().filter(|failure| failure.member == member);
            let hung_requests = failures.filter(|failure| {
                failure.failed_at - failure.sent_at > HUNG_THRESHOLD
                    && is_connection_lost(&failure.message)
                    && record.was_shutting_down(member, failure.sent_at)
            });
            hung_requests.count()
        })
    }

    /// Returns the number of acknowledged writes.
    pub fn acknowledged_writes(&self) -> usize {
        self.with_record(|record| record.acknowledged_writes)
    }

    /// Waits until `count` more writes are acknowledged.
    ///
    /// # Panics
    /// Panics if the writes are not acknowledged in time.
    pub fn wait_for_writes(&self, cluster: &mut ProcessCluster, count: usize) {
        let target_count = self.acknowledged_writes() + count;
        cluster.eventually(&format!("{count} more writes are acknowledged"), |_| {
            assert!(!self.thread.is_finished(), "the load thread exited early");
            self.with_record(|record| record.speed_up(None));
            (self.acknowledged_writes() >= target_count).then_some(())
        });
    }

    /// Waits until `count` more writes are acknowledged through `member`.
    ///
    /// # Panics
    /// Panics if the writes are not acknowledged in time.
    pub fn wait_for_writes_via(&self, cluster: &mut ProcessCluster, member: usize, count: usize) {
        let count_writes = || {
            self.with_record(|record| {
                record.acknowledged_writes_by_member.get(&member).copied().unwrap_or(0)
            })
        };
        let target_count = count_writes() + count;
        cluster.eventually(&format!("{count} more writes through member {}", member + 1), |_| {
            assert!(!self.thread.is_finished(), "the load thread exited early");
            self.with_record(|record| record.speed_up(Some(member)));
            (count_writes() >= target_count).then_some(())
        });
    }

    /// Stops the load and verifies its results. All members must be running and connected.
    ///
    /// # Errors
    /// Fails if the history contradicts a reply, or a request failed without an accepted reason.
    ///
    /// # Panics
    /// Panics if the members do not catch up or their data differs.
    pub fn finish(mut self, cluster: &mut ProcessCluster) -> anyhow::Result<ClusterLoadReport> {
        // Sending fails only if the thread has exited, in which case `join` reports the reason.
        let _ = self.commands.send(LoadCommand::StopClients);
        cluster.runtime.block_on(async {
            let _ = tokio::time::timeout(TIMEOUT, self.clients_stopped.recv()).await;
        });

        let final_revision = cluster.check_equal_hashes();
        record_raft_terms(&self.record, cluster);
        for transfer_span in &cluster.failed_upstream_transfers {
            for member in 0..cluster.nodes.len() {
                self.with_record(|record| record.allow_failures_during(member, transfer_span));
            }
        }

        let _ = self.commands.send(LoadCommand::StopWatcherAt(final_revision));
        let watched_history = self.thread.join().map_err(|_| anyhow!("the load panicked"))??;
        let record = self.record.lock().map_err(|_| anyhow!("the load panicked"))?;

        for member in cluster.running_members() {
            let endpoint = cluster.nodes[member].endpoint();
            let start_revision = record.compact_revision + 1;
            let member_history = cluster
                .runtime
                .block_on(watcher::read_history(&endpoint, start_revision, final_revision))
                .map_err(|error| anyhow!("history of member {}: {error}", member + 1))?;
            check::check_histories_match(&watched_history, &member_history)
                .map_err(|error| anyhow!("history of member {}: {error}", member + 1))?;
        }

        check::verify_recorded_requests(&record, &watched_history, final_revision)
    }
}
