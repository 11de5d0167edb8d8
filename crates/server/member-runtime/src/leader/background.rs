//! Periodic tasks of a member.
//!
//! Every member publishes its name and URLs, and watches its disk and its log. A leader also
//! revokes expired leases, makes lease checkpoints, and compacts if the flags say so.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mainstay_apply::quota::Quota;
use mainstay_failpoints::fail_point;
use mainstay_proto::{etcdserverpb as pb, membershippb};
use tokio::sync::{oneshot, watch};

use crate::consensus::command::PendingRead;
use crate::incompatible_peer::IncompatiblePeer;
use crate::leader::auto_compaction::AutoCompactor;
use crate::leader::corruption::{CorruptionChecker, InitialCheckError};
use crate::leader::full_disk::FullDisk;
use crate::leader::lease_checkpoints::LeaseCheckpoints;
use crate::leader::lease_expiry::LeaseExpiry;
use crate::shared::Shared;
use crate::storage::log_thread::warn_of_slow_sync;
use crate::threads::part::{NextTurn, Part};
use crate::threads::queue::{Inbox, Receiver};

/// Time between two runs of the tasks.
const TASK_INTERVAL: Duration = Duration::from_millis(500);
/// How long a member waits for its own attributes before it proposes them again.
const PUBLISH_RETRY: Duration = Duration::from_secs(2);
/// Time between two checks whether the start is complete.
const START_CHECK_INTERVAL: Duration = Duration::from_millis(2);
/// How long a start waits for the cluster while this member refuses to talk to some members. After
/// that the member stops, with the reason for the refusal.
const INCOMPATIBLE_PEER_TIMEOUT: Duration = Duration::from_secs(5);

/// Reason why a starting member stops before it serves.
#[derive(Debug, thiserror::Error)]
enum StartError {
    #[error(transparent)]
    Corruption(#[from] InitialCheckError),
    #[error(transparent)]
    Peer(Box<IncompatiblePeer>),
}

/// The part of the background thread.
pub(crate) struct BackgroundTasks {
    shared: Arc<Shared>,
    /// Closes when the member stops.
    stop: Receiver<()>,
    /// Set once the member has published itself and serves.
    ready: watch::Sender<bool>,
    started_at: Duration,
    /// When this member last proposed its attributes.
    published_at: Option<Duration>,
    /// Answer to the read that ends the start.
    first_read: Option<PendingRead>,
    compactor: Option<AutoCompactor>,
    full_disk: FullDisk,
    checkpoints: LeaseCheckpoints,
    expiry: LeaseExpiry,
    next_tasks: Duration,
}

impl Part for BackgroundTasks {
    fn turn(&mut self) -> NextTurn {
        let is_ready = *self.ready.borrow();
        if is_ready {
            return NextTurn::OnInput(Some(self.run_when_due()));
        }
        if let Err(reason) = self.continue_start() {
            tracing::error!("{reason}");
            self.shared.stop.fail(reason.to_string());
            return NextTurn::Never;
        }
        let now = self.shared.clock.now();
        if now >= self.next_tasks {
            self.full_disk.run(&self.shared, false);
            self.next_tasks = now + TASK_INTERVAL;
        }
        NextTurn::OnInput(Some(now + START_CHECK_INTERVAL))
    }

    fn inbox(&self) -> &dyn Inbox {
        &self.stop
    }
}

impl BackgroundTasks {
    pub(crate) fn new(
        shared: Arc<Shared>,
        stop: Receiver<()>,
        ready: watch::Sender<bool>,
    ) -> BackgroundTasks {
        let now = shared.clock.now();
        // A member may lead long before it accepts clients, such as during the corruption check.
        shared.leases.set_starting(true);
        BackgroundTasks {
            stop,
            ready,
            started_at: now,
            published_at: None,
            first_read: None,
            compactor: shared.options.auto_compaction.map(AutoCompactor::new),
            full_disk: FullDisk::default(),
            checkpoints: LeaseCheckpoints::default(),
            expiry: LeaseExpiry::default(),
            next_tasks: now,
            shared,
        }
    }

    /// Does the work that is due, and returns the time of the next turn.
    fn run_when_due(&mut self) -> Duration {
        let now = self.shared.clock.now();
        if now >= self.next_tasks {
            self.run_tasks();
            self.next_tasks = now + TASK_INTERVAL;
        }
        self.expiry.run(&self.shared, now).min(self.next_tasks)
    }

    fn run_tasks(&mut self) {
        self.full_disk.run(&self.shared, true);
        self.disarm_quota_alarm();
        self.warn_of_slow_log();
        if let Some(tokens) = &self.shared.tokens {
            tokens.remove_expired(self.shared.clock.now());
        }
        let leads = self.shared.leads();
        self.compact(leads);
        if leads {
            self.checkpoints.run(&self.shared);
        } else {
            self.checkpoints.reset(&self.shared);
        }
    }

    /// Proposes a compaction when one is due. A member samples revisions also while it follows, so
    /// that a change of leader delays no compaction.
    fn compact(&mut self, leads: bool) {
        let Some(compactor) = &mut self.compactor else { return };
        let now = self.shared.clock.now();
        let revision = self.shared.view.load().revision();
        let Some(revision) = compactor.run(now, revision, leads) else { return };
        tracing::info!(revision, "starting auto {} compaction", compactor.mode_name());
        self.shared.propose_unacknowledged(pb::InternalRaftRequest {
            compaction: Some(pb::CompactionRequest { revision, physical: false }),
            ..Default::default()
        });
    }

    /// Publishes name and client URLs. The member is ready once that is applied and the cluster has
    /// a version, which a leader's monitor sets.
    ///
    /// # Errors
    /// Why the member must not serve.
    fn continue_start(&mut self) -> Result<(), StartError> {
        let published = self.is_published();
        let has_version = self.shared.membership.load().version().is_some();
        if published && has_version && self.is_up_to_date() {
            if self.shared.options.initial_corrupt_check {
                // Waits for the other members, but no task has to run before their responses.
                CorruptionChecker::initial_check(&self.shared)?;
            }
            self.shared.leases.set_starting(self.shared.options.defers_lease_countdown);
            self.ready.send_replace(true);
            return Ok(());
        }
        let now = self.shared.clock.now();
        if now >= self.started_at + INCOMPATIBLE_PEER_TIMEOUT
            && self.first_read.is_none()
            && let Some((_, why)) = self.shared.incompatible_peers.lock().pop_first()
        {
            return Err(StartError::Peer(Box::new(why)));
        }
        // A proposal may get lost on its way to a leader.
        let due = self.published_at.is_none_or(|at| now >= at + PUBLISH_RETRY);
        if !published && due && self.is_in_membership() {
            self.published_at = Some(now);
            fail_point!("beforePublishing");
            self.propose_attributes();
        }
        Ok(())
    }

    /// Returns whether this member's view shows everything acknowledged before its start, and
    /// begins the read that tells. A member that has just started may be far behind.
    fn is_up_to_date(&mut self) -> bool {
        let shared = &self.shared;
        if shared.status.only_member.load(Ordering::Acquire) {
            return true;
        }
        match self.first_read.as_mut().map(oneshot::Receiver::try_recv) {
            Some(Ok(Ok(()))) => return true,
            Some(Err(oneshot::error::TryRecvError::Empty)) => {}
            Some(_) => self.first_read = None,
            None if shared.status.leader.load(Ordering::Acquire) == 0 => {}
            None => self.first_read = shared.begin_read().ok(),
        }
        false
    }

    /// Returns whether there is a leader and the membership contains this member. Attributes of an
    /// unknown member stop every member that applies them.
    fn is_in_membership(&self) -> bool {
        let shared = &self.shared;
        let leader = shared.status.leader.load(Ordering::Acquire);
        leader != 0 && shared.membership.load().member(shared.identity.member).is_some()
    }

    fn is_published(&self) -> bool {
        let options = &self.shared.options;
        let membership = self.shared.membership.load();
        membership.member(self.shared.identity.member).is_some_and(|member| {
            member.name == options.name && member.client_urls == options.client_urls
        })
    }

    fn propose_attributes(&self) {
        let options = &self.shared.options;
        let attributes = membershippb::Attributes {
            name: options.name.clone(),
            client_urls: options.client_urls.clone(),
        };
        self.shared.propose_unacknowledged(pb::InternalRaftRequest {
            cluster_member_attr_set: Some(membershippb::ClusterMemberAttrSetRequest {
                member_id: self.shared.identity.member.0,
                member_attributes: Some(attributes),
            }),
            ..Default::default()
        });
    }

    /// Disarms this member's NOSPACE once the db is as small as `--quota-auto-disarm-percent` says.
    fn disarm_quota_alarm(&self) {
        let shared = &self.shared;
        if shared.has_quota_alarm() && self.is_far_below_quota() {
            tracing::info!(
                "current-db-size-bytes" = shared.backend.size(),
                "the database is well below its quota again: disarming NOSPACE"
            );
            shared.propose_alarm(pb::alarm_request::AlarmAction::Deactivate, shared.quota_alarm());
        }
    }

    /// Warns of a log write that hangs, while it hangs. etcd warns only after the write has ended.
    fn warn_of_slow_log(&self) {
        let shared = &self.shared;
        if !shared.space.is_log_waiting()
            && let Some(took) = shared.log.progress().slow_for(shared.clock.now())
        {
            warn_of_slow_sync(&shared.options.events, took, &shared.options.wal_path());
        }
    }

    /// Returns whether the db is as small as `--quota-auto-disarm-percent` says.
    fn is_far_below_quota(&self) -> bool {
        let percent = self.shared.options.quota_auto_disarm_percent;
        let quota = Quota::from_flag(self.shared.options.quota_bytes).limit();
        let size = self.shared.backend.size();
        percent > 0 && quota.is_none_or(|quota| size <= quota / 100 * percent)
    }
}
