//! Requests to a running member.
//!
//! A [`Handle`] is a reference-counted reference to the member's threads. Reads at the current view
//! run on the caller's thread. Every other request is a message to the thread that owns the state,
//! which replies through a channel.

mod archive;
mod auth;
mod cluster;
mod leases;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use mainstay_apply::{Alarms, AuthInfo, Reply};
use mainstay_backend::Backend;
use mainstay_limits::Limit;
use mainstay_membership::Membership;
use mainstay_mvcc::{HashKv, MvccError, View};
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::{ETCD_VERSION, Index, MemberId, Term, Version};
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use crate::consensus::command::{Command, ReadReplySender};
use crate::replies::mailbox;
use crate::replies::pending_proposals::PendingGuard;
use crate::request::{
    DiskState, Identity, ProposalResult, RequestError, RequestField, to_request_error,
};
use crate::shared::Shared;
use crate::threads::read_pool::with_reply;
use crate::threads::stop::StopReason;
use crate::threads::watchdog::SAMPLE_INTERVAL;
use crate::watch::{WatchClient, WatchStream, Watchers};

/// The field of `InternalRaftRequest` that names the requesting user.
const HEADER: u32 = 100;

/// Encodes an `InternalRaftRequest` with one field, in the name of `auth_info`. Written by hand,
/// because the generated message has thirty fields that would be moved for every put.
fn encode_request<M: Message>(
    id: u64,
    auth_info: &AuthInfo,
    field: RequestField,
    message: &M,
) -> Bytes {
    let length = message.encoded_len();
    let mut out = BytesMut::with_capacity(length + 56 + auth_info.user.len());
    prost::encoding::uint64::encode(1, &id, &mut out);
    let field = field as u32;
    if field < HEADER {
        prost::encoding::message::encode(field, message, &mut out);
    }
    if auth_info.revision != 0 {
        let username = auth_info.user.clone();
        let auth_revision = auth_info.revision;
        let header = pb::RequestHeader { id, username, auth_revision };
        prost::encoding::message::encode(HEADER, &header, &mut out);
    }
    if field > HEADER {
        prost::encoding::message::encode(field, message, &mut out);
    }
    out.freeze()
}

/// A proposal that is queued for raft.
struct QueuedProposal {
    id: u64,
    answer: oneshot::Receiver<ProposalResult>,
    /// Room in the window, which is free again when the caller has its response or gives up.
    _room: OwnedSemaphorePermit,
}

/// A proposal that was just encoded.
enum NewProposal {
    Queued(QueuedProposal),
    /// The window has no room for the entry with this id.
    Blocked(u64, Bytes),
}

/// Raft status of a member, as `Status` reports it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RaftStatus {
    /// Current term.
    pub term: Term,
    /// Known leader, or [`MemberId::NONE`].
    pub leader: MemberId,
    /// Last committed entry.
    pub committed: Index,
    /// Last applied entry.
    pub applied: Index,
}

/// Reference to a running member; cheap to clone.
#[derive(Clone)]
pub struct Handle {
    pub(crate) shared: Arc<Shared>,
}

impl Handle {
    /// Returns the ids of this member and its cluster.
    pub fn identity(&self) -> Identity {
        self.shared.identity
    }

    /// Returns the newest published view of the key space. Views are published before replies are
    /// sent, so the view contains everything acknowledged before the call.
    pub fn view(&self) -> Arc<View> {
        self.shared.view.load_full()
    }

    /// Term, leader, committed and applied index.
    pub fn raft_status(&self) -> RaftStatus {
        let atomics = &self.shared.status;
        RaftStatus {
            term: Term(atomics.term.load(Ordering::Acquire)),
            leader: MemberId(atomics.leader.load(Ordering::Acquire)),
            committed: Index(atomics.committed.load(Ordering::Acquire)),
            applied: Index(atomics.applied.load(Ordering::Acquire)),
        }
    }

    /// Returns whether the disk is full, and what follows from that.
    pub fn disk_state(&self) -> DiskState {
        self.shared.disk_state()
    }

    /// Returns the free bytes of the disk, half a second old at most, and the bytes that this
    /// member holds in reserve.
    pub fn disk_space(&self) -> (u64, u64) {
        (self.shared.space.free(), self.shared.space.reserved_bytes())
    }

    /// The store, for sizes, hashes and snapshots.
    pub fn backend(&self) -> &Backend {
        &self.shared.backend
    }

    /// Numbers for `/metrics`.
    pub fn stats(&self) -> &crate::stats::Stats {
        &self.shared.stats
    }

    /// Returns once [`Handle::view`] reflects every write acknowledged anywhere in the cluster
    /// before this call.
    ///
    /// # Errors
    /// `TooManyRequests`, a timeout, or `Stopped`. After a change of leaders the next leader is
    /// asked. (etcd answers "leader changed" instead, and its clients retry.)
    pub async fn linearizable(&self) -> Result<(), RequestError> {
        // The only member cannot be deposed, and publishes its view before any reply. So the
        // current view is linearizable.
        if self.shared.status.only_member.load(Ordering::Acquire) {
            // Health checks of clients and load balancers are such reads. A member whose log hangs
            // must not look healthy.
            return if self.is_log_stuck() { self.log_synced().await } else { Ok(()) };
        }
        let started = self.shared.clock.now();
        let permits = &self.shared.read_permits;
        let _permit = match permits.try_acquire() {
            Ok(permit) => permit,
            // Boxed, because the future of every read would have this size.
            Err(_) => Box::pin(tokio::time::timeout(self.request_timeout(), permits.acquire()))
                .await
                .map_err(|_| self.timeout_since(started))?
                .expect("the semaphore is never closed"),
        };
        let (slot, answer) = ReadReplySender::new();
        self.send_batched(Command::Read { slot })?;
        let answer = self.within_timeout(started, answer).await;
        if answer == Err(RequestError::Timeout) {
            self.shared.stats.slow_read_indexes.inc();
            self.warn_of_read_timeout();
        }
        answer?
    }

    /// Logs etcd's warning, at most once per second. Thousands of reads may time out together.
    fn warn_of_read_timeout(&self) {
        let second = self.shared.clock.now().as_secs();
        if self.shared.status.read_timeout_logged_at.swap(second, Ordering::Relaxed) != second {
            tracing::warn!(
                timeout = ?self.request_timeout(),
                "timed out waiting for read index response (local node might have slow network)"
            );
        }
    }

    /// Returns once the log has persisted everything that raft gave it before this call. Health
    /// checks need this, because a lone voter reads without its log. A log that waits for disk
    /// space has raised an alarm, and is not waited for.
    ///
    /// # Errors
    /// `Timeout` when the log takes longer than the request timeout.
    pub async fn log_synced(&self) -> Result<(), RequestError> {
        let synced = self.shared.log.progress().synced(|| self.shared.space.is_log_waiting());
        let synced = tokio::time::timeout(self.request_timeout(), synced).await;
        synced.map_err(|_| RequestError::Timeout)
    }

    /// Returns whether a write of the log has hung for longer than a sync may take.
    fn is_log_stuck(&self) -> bool {
        let shared = &self.shared;
        shared.log.progress().is_stuck(|| shared.clock.now()) && !shared.space.is_log_waiting()
    }

    /// Proposes a request without a user: the member's own, or a client's while authentication is
    /// off.
    ///
    /// # Errors
    /// The errors of [`Handle::propose_as`].
    pub fn propose<M: Message>(
        &self,
        field: RequestField,
        message: &M,
    ) -> impl Future<Output = Result<Reply, RequestError>> + use<M> {
        self.propose_as(&AuthInfo::default(), field, message)
    }

    /// Proposes a request in the name of a user, and waits until it is applied here. Permissions
    /// are checked when the request is applied. The entry is encoded before this function returns,
    /// so that the future does not hold the request.
    ///
    /// # Errors
    /// The error of the state machine, or why there is no reply.
    pub fn propose_as<M: Message>(
        &self,
        auth_info: &AuthInfo,
        field: RequestField,
        message: &M,
    ) -> impl Future<Output = Result<Reply, RequestError>> + use<M> {
        let this = self.clone();
        let sent = self.start_proposal(auth_info, field, message);
        async move {
            let started = this.shared.clock.now();
            let QueuedProposal { id, answer, _room } = this.until_queued(sent?).await?;
            let guard = PendingGuard::new(&this.shared.pending_proposals, id);
            let reply = this.within_timeout(started, answer).await;
            match reply {
                Ok(_) => guard.disarm(),
                Err(_) => {
                    this.shared.status.proposals_failed.fetch_add(1, Ordering::Relaxed);
                }
            }
            reply?
        }
    }

    /// Proposes a compaction. A physical compaction returns once its rows are deleted, as in etcd,
    /// which may take longer than the request timeout.
    ///
    /// # Errors
    /// The errors of [`Handle::propose`].
    pub async fn compact(
        &self,
        auth_info: &AuthInfo,
        request: &pb::CompactionRequest,
    ) -> Result<Reply, RequestError> {
        let proposal = self.start_proposal(auth_info, RequestField::Compaction, request)?;
        let QueuedProposal { id, mut answer, _room } = self.until_queued(proposal).await?;
        let guard = PendingGuard::new(&self.shared.pending_proposals, id);
        let started = self.shared.clock.now();
        let reply = loop {
            match tokio::time::timeout(self.request_timeout(), &mut answer).await {
                Ok(Ok(reply)) => break Ok(reply),
                Ok(Err(_)) => break Err(RequestError::Stopped),
                Err(_) if request.physical && self.deletes_rows_of(request.revision) => {}
                Err(_) => break Err(self.timeout_since(started)),
            }
        };
        match reply {
            Ok(_) => guard.disarm(),
            Err(_) => {
                self.shared.status.proposals_failed.fetch_add(1, Ordering::Relaxed);
            }
        }
        reply?
    }

    /// Returns whether a compaction at `revision` or later is applied, but has not deleted all its
    /// rows.
    fn deletes_rows_of(&self, revision: i64) -> bool {
        let finished = self.shared.backend.meta().ok().and_then(|meta| meta.finished_compaction);
        self.view().compact_revision() >= revision && finished.is_none_or(|at| at < revision)
    }

    fn start_proposal<M: Message>(
        &self,
        auth_info: &AuthInfo,
        field: RequestField,
        message: &M,
    ) -> Result<NewProposal, RequestError> {
        let id = self.shared.next_request_id();
        let data = encode_request(id, auth_info, field, message);
        if data.len() as u64 > self.shared.options.max_request_bytes {
            return Err(RequestError::TooLarge);
        }
        self.check_apply_backlog()?;
        match self.shared.proposal_window.try_enter(data.len()) {
            Some(room) => self.queue_proposal(id, data, room).map(NewProposal::Queued),
            None => Ok(NewProposal::Blocked(id, data)),
        }
    }

    /// Waits for room in the window if there was none, for the request timeout at most.
    async fn until_queued(&self, proposal: NewProposal) -> Result<QueuedProposal, RequestError> {
        let (id, data) = match proposal {
            NewProposal::Queued(queued) => return Ok(queued),
            NewProposal::Blocked(id, data) => (id, data),
        };
        let room = self.shared.proposal_window.enter(data.len());
        // Boxed, because the future of every write would have this size.
        let room = Box::pin(tokio::time::timeout(self.request_timeout(), room)).await;
        let room = room.map_err(|_| RequestError::Timeout).inspect_err(|_| {
            self.shared.status.proposals_failed.fetch_add(1, Ordering::Relaxed);
        })?;
        self.queue_proposal(id, data, room)
    }

    fn queue_proposal(
        &self,
        id: u64,
        data: Bytes,
        room: OwnedSemaphorePermit,
    ) -> Result<QueuedProposal, RequestError> {
        // Beyond the window, the queue holds proposals of callers that gave up while raft stalled.
        if self.shared.consensus.proposal_bytes() > 2 * self.shared.options.limits.proposals {
            Limit::Memory.refuse("");
            self.shared.status.proposals_failed.fetch_add(1, Ordering::Relaxed);
            return Err(RequestError::TooManyRequests);
        }
        let answer = self.shared.pending_proposals.register(id);
        if let Err(error) = self.send_batched(Command::Propose { id, data }) {
            self.shared.pending_proposals.remove(id);
            return Err(error);
        }
        Ok(QueuedProposal { id, answer, _room: room })
    }

    /// Batches the proposals of the calling thread's tasks, and the replies to them, so that many
    /// cost one wake-up each way. Run it as one task of a single-threaded runtime for as long as
    /// that serves. The future never resolves.
    pub async fn run_mailbox(&self) {
        mailbox::run_mailbox(|| self.shared.consensus.run_pending()).await;
    }

    /// Shows the watchdog that the calling thread runs its tasks. Run it as one task of a
    /// single-threaded runtime. The future never resolves.
    pub async fn report_progress(&self) {
        let activity = self.shared.watched_threads.add_current(Arc::default());
        loop {
            activity.begin_turn(false);
            tokio::time::sleep(2 * SAMPLE_INTERVAL).await;
        }
    }

    /// Waits for the hash of the compaction at `revision`, if that is being computed.
    pub async fn until_compaction_hashed(&self, revision: i64) {
        self.shared.hashes.until_computed(revision).await;
    }

    /// Returns the hash of the key space up to `revision`, where 0 means the newest. The hash of a
    /// compacted revision was stored before its rows were deleted (etcd, `HashByRev`). Reads the
    /// whole history, so call it on the read pool, after [`Handle::until_compaction_hashed`].
    ///
    /// # Errors
    /// A compacted or future revision, or a disk that fails.
    pub fn hash_kv(&self, revision: i64) -> Result<HashKv, MvccError> {
        match self.shared.hashes.get(revision) {
            Some(hash) => Ok(hash),
            None => self.view().hash_kv(revision),
        }
    }

    /// Opens a watch stream. Without a client, its memory counts in a budget of the watch thread.
    pub fn watch_stream(&self, client: Option<WatchClient>) -> WatchStream {
        self.shared.watch.open_stream(client)
    }

    /// Returns the `nth` part of all watchers, or `None` behind the last one.
    ///
    /// # Errors
    /// The watch thread is too busy, does not respond in time, or has stopped.
    pub async fn watchers(&self, nth: usize) -> Result<Option<Watchers>, RequestError> {
        let answer = self.shared.watch.report(nth).ok_or(RequestError::TooManyRequests)?;
        self.within_timeout(self.shared.clock.now(), answer).await
    }

    /// Returns how much of the last `time` was spent in slow writes of the log, and in slow entries.
    pub fn delays(&self, time: Duration) -> [Duration; 2] {
        let stats = self.stats();
        let now = self.shared.clock.now();
        [&stats.log_delays, &stats.apply_delays].map(|it| it.since(now.saturating_sub(time), now))
    }

    /// Runs `work` on the read pool: disk reads and long scans, away from the shards.
    ///
    /// # Errors
    /// `Stopped` when the pool is gone.
    pub async fn on_read_pool<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, RequestError> {
        let (job, answer) = with_reply(work);
        self.shared.read_pool.run(job).await?;
        answer.await.map_err(|_| RequestError::Stopped)
    }

    /// Runs short `work` on the read pool, before all that waits there.
    ///
    /// # Errors
    /// The errors of [`Handle::on_read_pool`].
    pub async fn first_on_read_pool<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, RequestError> {
        let (job, answer) = with_reply(work);
        self.shared.read_pool.run_first(job);
        answer.await.map_err(|_| RequestError::Stopped)
    }

    /// Runs `work` on a thread of its own, for long work that must not delay reads.
    ///
    /// # Errors
    /// The errors of [`Handle::on_read_pool`].
    pub async fn on_background_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, RequestError> {
        let (job, answer) = with_reply(work);
        self.shared.read_pool.run_in_background(job).await?;
        answer.await.map_err(|_| RequestError::Stopped)
    }

    /// Makes everything applied so far durable in the backend (as Snapshot, Hash and
    /// physical compaction need).
    ///
    /// # Errors
    /// `Storage` when the commit failed, `Stopped`.
    pub async fn commit_backend(&self) -> Result<(), RequestError> {
        self.shared.committer.commit_now().await
    }

    /// Returns the free space of the db file to the file system, with that of all compactions that
    /// were acknowledged before. Completes when that is done, or when the rest waits for a snapshot
    /// that is still read. Other requests continue meanwhile.
    ///
    /// # Errors
    /// `Storage` when a page could not be read, or when the disk failed. After a disk failure the
    /// member stops.
    pub async fn defragment(&self) -> Result<(), RequestError> {
        // etcd defragments without a quorum too, and a full disk may need that to catch up.
        // After the whole request timeout, etcdctl would have given up before the work begins.
        let timeout = self.request_timeout() / 2;
        let is_current = self.raft_status().leader != MemberId::NONE
            && !self.shared.space.is_log_waiting()
            && matches!(tokio::time::timeout(timeout, self.linearizable()).await, Ok(Ok(())));
        if !is_current {
            tracing::warn!("defragmenting without the newest entries: a compaction may be missing");
        }
        // A view that lived on would hold the very pages that are to be freed.
        let compacted = self.view().compact_revision();
        self.shared.committer.defragment(compacted).await
    }

    /// Returns how long a request may take before it fails with a timeout: 5 s + 2 election
    /// timeouts (etcd, `ReqTimeout`).
    pub fn request_timeout(&self) -> Duration {
        self.shared.options.request_timeout()
    }

    /// The options the member runs with.
    pub fn options(&self) -> &crate::Options {
        &self.shared.options
    }

    /// Resolves when the member stops by itself (a failed disk), with the reason.
    pub async fn stopped(&self) -> StopReason {
        self.shared.stop.wait().await
    }

    /// Members, cluster version, downgrade job, as of the last applied entry.
    pub fn membership(&self) -> Arc<Membership> {
        self.shared.membership.load_full()
    }

    /// Returns the storage version, which etcd 3.5 does not have. It follows the cluster version,
    /// but falls only once the older etcd can start on this directory. Operators wait for that.
    pub fn storage_version(&self) -> Option<Version> {
        let mut version = self.membership().version()?;
        let is_downgrading = self.shared.status.downgrade_index.load(Ordering::Acquire) != 0;
        if is_downgrading && version < ETCD_VERSION.without_patch() {
            version.minor += 1;
        }
        (version >= Version::major_minor(3, 6)).then_some(version)
    }

    /// Raised alarms, as of the last applied entry.
    pub fn alarms(&self) -> Arc<Alarms> {
        self.shared.alarms.load_full()
    }

    /// Proposals without a response yet.
    pub fn proposals_pending(&self) -> usize {
        self.shared.pending_proposals.len()
    }

    /// Changes of the leader seen since the start.
    pub fn leader_changes(&self) -> u64 {
        self.shared.status.leader_changes.load(Ordering::Relaxed)
    }

    /// Proposals that failed here since the start.
    pub fn proposals_failed(&self) -> u64 {
        self.shared.status.proposals_failed.load(Ordering::Relaxed)
    }

    fn check_apply_backlog(&self) -> Result<(), RequestError> {
        let status = self.raft_status();
        let behind = status.committed.0.saturating_sub(status.applied.0);
        if behind > mainstay_types::limits::APPLY_BACKLOG_ENTRIES_MAX {
            return Err(RequestError::TooManyRequests);
        }
        Ok(())
    }

    /// Queues a command. If the calling thread gathers, its gathering task wakes the consensus
    /// thread.
    fn send_batched(&self, command: Command) -> Result<(), RequestError> {
        let is_proposal = matches!(command, Command::Propose { .. });
        let queued = self.shared.consensus.try_send_unannounced(command).map_err(to_request_error);
        // Only the commands of callers that gave up while raft stalled can fill the queue.
        if queued == Err(RequestError::TooManyRequests) {
            Limit::Memory.refuse("");
        }
        queued?;
        // Loaded after queuing, while a round clears the flag before it empties the queue.
        let has_timer = is_proposal && self.shared.status.awaits_round.load(Ordering::SeqCst);
        if !has_timer && !mailbox::defer_wakeup() {
            self.shared.consensus.wake_if_queued();
        }
        Ok(())
    }

    async fn within_timeout<T>(
        &self,
        started: Duration,
        answer: oneshot::Receiver<T>,
    ) -> Result<T, RequestError> {
        match tokio::time::timeout(self.request_timeout(), answer).await {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(_)) => Err(RequestError::Stopped),
            Err(_) => Err(self.timeout_since(started)),
        }
    }
}

#[cfg(test)]
mod tests {
    use mainstay_proto::etcdserverpb as pb;

    use super::*;

    #[test]
    fn an_entry_is_what_the_generated_message_would_be() {
        let put = pb::PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
        let whole =
            pb::InternalRaftRequest { id: 1 << 60, put: Some(put.clone()), ..Default::default() };
        let anonymous = AuthInfo::default();
        let encoded = encode_request(1 << 60, &anonymous, RequestField::Put, &put);
        assert_eq!(encoded, whole.encode_to_vec());
        let alice = AuthInfo { user: "alice".into(), revision: 7 };
        let header = pb::RequestHeader { id: 9, username: alice.user.clone(), auth_revision: 7 };
        let whole = pb::InternalRaftRequest { id: 9, header: Some(header), ..whole };
        let encoded = encode_request(9, &alice, RequestField::Put, &put);
        assert_eq!(encoded, whole.encode_to_vec());
        let delete = pb::AuthUserDeleteRequest { name: "bob".into() };
        let whole =
            pb::InternalRaftRequest { put: None, auth_user_delete: Some(delete.clone()), ..whole };
        let encoded = encode_request(9, &alice, RequestField::AuthUserDelete, &delete);
        assert_eq!(encoded, whole.encode_to_vec());
    }
}
