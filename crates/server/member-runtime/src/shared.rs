//! State shared by the member's threads and every [`MemberHandle`](crate::MemberHandle).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering, fence};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use mainstay_apply::{Alarms, AuthStore, IndexCheckpoint, TokenChange};
use mainstay_backend::Backend;
use mainstay_credentials::SimpleTokens;
use mainstay_env::{Clock, Disk};
use mainstay_lease::LeaseTable;
use mainstay_membership::{Member, Membership};
use mainstay_mvcc::View;
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::etcdserverpb::alarm_request::AlarmAction;
use mainstay_proto::prost::Message as _;
use mainstay_raft::LogRead;
use mainstay_types::{MemberId, Term};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::RuntimeOptions;
use crate::apply::compaction_hashes::CompactionHashes;
use crate::apply::handle::ApplyHandle;
use crate::consensus::command::{Command, PendingRead, ReadReplySender};
use crate::consensus::events::{EventQueue, MemberEvent};
use crate::consensus::raft_lock::RaftLock;
use crate::hooks::RuntimeHooks;
use crate::incompatible_peer::IncompatiblePeer;
use crate::leader::leases::LeaseTimers;
use crate::peers::transport::Transport;
use crate::proposal_window::ProposalWindow;
use crate::replies::pending_proposals::PendingProposals;
use crate::request::{DiskState, MemberIdentity, RequestError, to_request_error};
use crate::stats::Stats;
use crate::storage::committer_handle::CommitterHandle;
use crate::storage::log_thread::LogHandle;
use crate::storage::space_monitor::SpaceMonitor;
use crate::threads::queue::Sender;
use crate::threads::read_pool::ReadPool;
use crate::threads::stop::StopSignal;
use crate::threads::watchdog::WatchedThreads;
use crate::watch::WatchHandle;

/// The published state of a member, and the handles through which its threads reach each other.
pub(crate) struct Shared {
    pub(crate) identity: MemberIdentity,
    pub(crate) options: RuntimeOptions,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) status: AtomicStatus,
    pub(crate) view: Arc<ArcSwap<View>>,
    /// The leases and their keys, as of the published view.
    pub(crate) lease_table: ArcSwap<LeaseTable>,
    pub(crate) membership: ArcSwap<Membership>,
    pub(crate) alarms: ArcSwap<Alarms>,
    pub(crate) auth: ArcSwap<AuthStore>,
    /// Held while the auth state and the view of an installed snapshot are being published.
    pub(crate) snapshot_install_lock: Mutex<()>,
    /// The simple tokens issued by applied entries; `None` if simple tokens are not in use.
    pub(crate) tokens: Option<SimpleTokens>,
    /// Counts changes to [`Shared::auth`], so that streams know when to recheck permissions.
    pub(crate) auth_changes: watch::Sender<u64>,
    pub(crate) backend: Backend,
    pub(crate) pending_proposals: PendingProposals,
    pub(crate) proposal_window: ProposalWindow,
    /// Keeps linearizable reads from filling the queue of the consensus thread. Further reads wait.
    pub(crate) read_permits: tokio::sync::Semaphore,
    pub(crate) consensus: Arc<RaftLock>,
    pub(crate) log: LogHandle,
    pub(crate) apply: ApplyHandle,
    pub(crate) committer: CommitterHandle,
    /// Pending WAL reads, at most one per follower.
    pub(crate) log_reads: Sender<LogRead>,
    pub(crate) leases: LeaseTimers,
    pub(crate) read_pool: ReadPool,
    pub(crate) watch: WatchHandle,
    pub(crate) stats: Arc<Stats>,
    pub(crate) watched_threads: Arc<WatchedThreads>,
    pub(crate) stop: StopSignal,
    pub(crate) space: SpaceMonitor,
    /// The result of `RaftNode::quorum_depends_on_full_disk` at the last tick.
    pub(crate) quorum_depends_on_full_disk: Mutex<Option<bool>>,
    pub(crate) request_ids: RequestIdGenerator,
    pub(crate) events: EventQueue,
    pub(crate) hashes: CompactionHashes,
    /// An index checkpoint that the applier has taken and the index writer has not yet collected.
    pub(crate) index_checkpoint: Mutex<Option<IndexCheckpoint>>,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) hooks: Arc<dyn RuntimeHooks>,
    /// Members that this one refuses to talk to, with the reasons.
    pub(crate) incompatible_peers: Mutex<BTreeMap<MemberId, IncompatiblePeer>>,
    /// Peers that this member would refuse if authentication were on.
    pub(crate) outdated_peers: Mutex<BTreeSet<MemberId>>,
    /// Peers whose version has already been logged in a warning.
    pub(crate) warned_peers: Mutex<BTreeSet<MemberId>>,
    /// Initial members of a new cluster. The transport connects to them until the log has added
    /// them to the membership.
    pub(crate) initial_members: Vec<Member>,
}

impl Shared {
    /// Reports an event to the consensus thread. Events are never dropped.
    pub(crate) fn report_event(&self, event: MemberEvent) {
        self.events.push(event);
        self.consensus.wake();
    }

    /// Gives the transport the list of members to connect to.
    pub(crate) fn update_transport(&self) {
        let membership = self.membership.load_full();
        let is_unknown = |member: &&Member| {
            membership.member(member.id).is_none() && !membership.is_removed(member.id)
        };
        let initial_members: Vec<Member> =
            self.initial_members.iter().filter(is_unknown).cloned().collect();
        if initial_members.is_empty() {
            self.transport.update_members(&membership);
            return;
        }

        let members = membership.members().cloned().chain(initial_members);
        self.transport.update_members(&Arc::new(Membership::new(members)));
    }

    /// Returns a request id that is unique in the cluster.
    pub(crate) fn next_request_id(&self) -> u64 {
        self.request_ids.next()
    }

    /// Returns whether this member currently believes that it is the leader.
    pub(crate) fn is_leader(&self) -> bool {
        self.status.leader.load(Ordering::Acquire) == self.identity.member.0
    }

    /// Blocks until this member has applied everything that is committed now.
    ///
    /// # Errors
    /// Returns `TooManyRequests` if Raft's queue is full, or `Stopped` if the member is stopping.
    pub(crate) fn catch_up(&self) -> Result<(), RequestError> {
        self.begin_linearizable_read()?.blocking_recv().unwrap_or(Err(RequestError::Stopped))
    }

    /// Begins a linearizable read. The response comes when this member has applied everything that
    /// is committed now.
    ///
    /// # Errors
    /// Returns `TooManyRequests` if Raft's queue is full, or `Stopped` if the member is stopping.
    pub(crate) fn begin_linearizable_read(&self) -> Result<PendingRead, RequestError> {
        let (reply_sender, reply_receiver) = ReadReplySender::new();
        self.consensus.try_send(Command::Read { reply_sender }).map_err(to_request_error)?;
        Ok(reply_receiver)
    }

    /// Proposes without waiting for the outcome. If the queue is full, the proposal is dropped.
    pub(crate) fn propose_without_waiting(&self, mut request: pb::InternalRaftRequest) {
        request.id = self.next_request_id();
        let data = Bytes::from(request.encode_to_vec());
        // Callers retry on their next tick, so a dropped proposal is harmless.
        let _ = self.consensus.try_send(Command::Propose { id: request.id, data });
    }

    /// Publishes users and roles. If authentication was switched on or off, the transport rechecks
    /// which members it may talk to. Must be called before publishing a view that contains data
    /// that the change is meant to hide.
    pub(crate) fn publish_auth(&self, auth: &Arc<AuthStore>) {
        self.auth.store(Arc::clone(auth));
        let is_enabled = auth.is_enabled();
        let was_enabled = self.status.auth_enabled.swap(is_enabled, Ordering::AcqRel);
        self.auth_changes.send_modify(|changes| *changes += 1);
        if was_enabled != is_enabled {
            self.update_transport();
        }
    }

    /// Publishes the auth state and the view of a snapshot atomically, so that each view is only
    /// read under its own permissions. The caller updates the transport.
    pub(crate) fn publish_auth_with_view(&self, auth: &Arc<AuthStore>, view: Arc<View>) {
        let _guard = self.snapshot_install_lock.lock();
        // Signal the change first, because an unsynced watcher may read the new view immediately.
        // Its stream then rechecks its permissions, which waits for the lock.
        self.auth_changes.send_modify(|changes| *changes += 1);
        self.view.store(view);
        self.auth.store(Arc::clone(auth));
        self.status.auth_enabled.store(auth.is_enabled(), Ordering::Release);
    }

    /// Waits for a concurrent [`Shared::publish_auth_with_view`] to finish. A read rechecks its
    /// permissions after loading its view, and so sees the users that belong to that view.
    pub(crate) fn wait_for_installed_auth(&self) {
        // Orders the caller's load of the view before the load of the lock state.
        fence(Ordering::Acquire);
        if self.snapshot_install_lock.is_locked() {
            drop(self.snapshot_install_lock.lock());
        }
        fence(Ordering::Acquire);
    }

    /// Applies a replicated change to this member's simple tokens.
    pub(crate) fn apply_token_change(&self, change: &TokenChange) {
        let Some(tokens) = &self.tokens else { return };
        match change {
            TokenChange::Issued { user, token } => tokens.issue(user, &token.0, self.clock.now()),
            TokenChange::InvalidatedForUser(user) => tokens.revoke_user(user),
            TokenChange::InvalidatedAll => tokens.revoke_all(),
        }
    }

    /// Revokes the tokens of users that were deleted or whose password differs in `auth`. This is
    /// needed after a snapshot, which skips the entries that would have revoked them.
    pub(crate) fn revoke_stale_tokens(&self, auth: &AuthStore) {
        let Some(tokens) = &self.tokens else { return };
        let old_auth = self.auth.load();
        for user in tokens.users() {
            if old_auth.stored_password(&user) != auth.stored_password(&user) {
                tokens.revoke_user(&user);
            }
        }

        if !auth.is_enabled() {
            tokens.revoke_all();
        }
    }

    /// Proposes like [`Shared::propose_without_waiting`], but only if this member still leads in
    /// `term` when Raft processes the proposal. It is never forwarded to another leader.
    pub(crate) fn propose_as_leader(&self, term: Term, mut request: pb::InternalRaftRequest) {
        request.id = self.next_request_id();
        let data = Bytes::from(request.encode_to_vec());
        // Callers retry on their next tick, so a dropped proposal is harmless.
        let _ = self.consensus.try_send(Command::ProposeAsLeader {
            id: request.id,
            term,
            data,
            on_commit: None,
        });
    }

    /// Returns the NOSPACE alarm that this member raises when it exceeds its quota.
    pub(crate) fn quota_alarm(&self) -> pb::AlarmMember {
        pb::AlarmMember { member_id: self.identity.member.0, alarm: pb::AlarmType::Nospace as i32 }
    }

    pub(crate) fn has_quota_alarm(&self) -> bool {
        self.alarms.load().contains(self.quota_alarm())
    }

    /// Proposes to raise or disarm an alarm, like [`Shared::propose_without_waiting`].
    pub(crate) fn propose_alarm(&self, action: AlarmAction, alarm: pb::AlarmMember) {
        let pb::AlarmMember { member_id, alarm } = alarm;
        self.propose_without_waiting(pb::InternalRaftRequest {
            alarm: Some(pb::AlarmRequest { action: action as i32, member_id, alarm }),
            ..Default::default()
        });
    }

    pub(crate) fn disk_state(&self) -> DiskState {
        if !self.space.is_full() {
            return DiskState::HasFreeSpace;
        }

        // A leader may not have enough space to log its own alarm, so check its local state too.
        let is_needed_as_leader = *self.quorum_depends_on_full_disk.lock() == Some(true);
        if is_needed_as_leader || self.alarms.load().has_full_disk() {
            DiskState::FullAndNeeded
        } else {
            DiskState::FullAndNotNeeded
        }
    }
}

/// Atomic status values of the member, each written by the thread that owns it and read by all.
#[derive(Default)]
pub(crate) struct AtomicStatus {
    pub(crate) term: AtomicU64,
    pub(crate) leader: AtomicU64,
    pub(crate) committed: AtomicU64,
    /// Last applied index, stored after the view that contains the entry is published.
    pub(crate) applied: AtomicU64,
    /// Whether this member is the leader and has no peers, not even learners. Its view is then
    /// always linearizable. Cleared before the first message is sent to a new member.
    pub(crate) is_only_member: AtomicBool,
    /// Whether this member leads as the only voter, so that no other member can depose it.
    pub(crate) is_lone_leader: AtomicBool,
    pub(crate) leader_changes: AtomicU64,
    /// Whether this member leads and every other member supports lease checkpoints.
    pub(crate) can_checkpoint_leases: AtomicBool,
    /// Whether authentication is on.
    pub(crate) auth_enabled: AtomicBool,
    /// When the leader was elected, in milliseconds of the member's clock.
    pub(crate) leader_since_ms: AtomicU64,
    /// Whether this leader is waiting for its next replication round. If so, proposals need no
    /// wake-up, because the log thread processes them when the round is due.
    pub(crate) is_waiting_for_round: AtomicBool,
    /// Total size of the peer messages queued for Raft.
    pub(crate) inbox_bytes: AtomicUsize,
    /// Index that a snapshot must reach before an etcd of the lowered cluster version can start on
    /// this directory, or 0. The applier sets the index, and consensus clears it.
    pub(crate) downgrade_index: AtomicU64,
    pub(crate) proposals_failed: AtomicU64,
    /// When a read timeout was last logged, in seconds on the member's clock.
    pub(crate) read_timeout_logged_at: AtomicU64,
}

/// Request ids (semantics 10.13): 2 bytes of the member id, 5 bytes of the start
/// time in milliseconds, then a counter that overflows into the time.
pub(crate) struct RequestIdGenerator {
    last_id: AtomicU64,
}

impl RequestIdGenerator {
    pub(crate) fn new(member: MemberId, wall_time: Duration) -> RequestIdGenerator {
        let member_prefix = (member.0 & 0xffff) << 48;
        let timestamp_ms = (wall_time.as_millis() as u64) & ((1 << 40) - 1);
        RequestIdGenerator { last_id: AtomicU64::new(member_prefix | (timestamp_ms << 8)) }
    }

    /// Returns the most recently issued id.
    pub(crate) fn last(&self) -> u64 {
        self.last_id.load(Ordering::Relaxed)
    }

    fn next(&self) -> u64 {
        self.last_id.fetch_add(1, Ordering::Relaxed) + 1
    }
}
