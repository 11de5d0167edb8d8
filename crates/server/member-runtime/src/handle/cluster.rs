//! Requests that come from other members, and changes of the membership.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mainstay_apply::Reply;
use mainstay_membership::{Change, Member};
use mainstay_proto::etcdserverpb::AlarmType;
use mainstay_raft::{ConfChange, ConfChangeKind, Message, MessageKind, PeerStatus};
use mainstay_types::limits::PEER_INBOX_BYTES_MAX;
use mainstay_types::{Index, MemberId, ServerVersion};
use tokio::sync::oneshot;

use super::Handle;
use crate::consensus::command::Command;
use crate::consensus::events::MemberEvent;
use crate::peers::transport::{DbExport, PeerFeatures, Transport};
use crate::peers::version_fence;
use crate::replies::pending_proposals::PendingGuard;
use crate::request::{RequestError, to_request_error};
use crate::storage::snapshot_receiver::{SnapshotReceiver, received_db_path};

/// Bytes counted in the inbox for a message without its entries.
const MESSAGE_OVERHEAD_BYTES: usize = 256;

impl Handle {
    /// Accepts a message from another member. Never blocks: a message that does not fit is dropped,
    /// as if the network had lost it. A snapshot is accepted only when its db is on the disk, see
    /// [`Handle::snapshot_receiver`].
    ///
    /// # Errors
    /// `TooManyRequests` when the message was dropped, `Stopped`, or `Storage` for a snapshot
    /// without its db.
    pub fn receive(&self, message: Message) -> Result<(), RequestError> {
        self.enqueue_message(message).inspect(|()| self.shared.consensus.wake_if_queued())
    }

    /// Accepts a message like [`Handle::receive`], but leaves it queued until
    /// [`Handle::process_enqueued`].
    ///
    /// # Errors
    /// The errors of [`Handle::receive`].
    pub fn enqueue_message(&self, message: Message) -> Result<(), RequestError> {
        if message.kind == MessageKind::Snap {
            self.check_snapshot_db(&message)?;
        }
        let of_entries: usize = message.entries.iter().map(|entry| entry.data.len() + 64).sum();
        let of_snapshot = message.snapshot.as_ref().map_or(0, |snapshot| snapshot.data.len());
        let bytes = MESSAGE_OVERHEAD_BYTES + of_entries + of_snapshot + message.context.len();
        let inbox = &self.shared.status.inbox_bytes;
        if inbox.fetch_add(bytes, Ordering::Relaxed) > PEER_INBOX_BYTES_MAX {
            inbox.fetch_sub(bytes, Ordering::Relaxed);
            return Err(RequestError::TooManyRequests);
        }
        let sent = self.shared.consensus.try_send_unannounced(Command::Peer { message, bytes });
        sent.map_err(to_request_error).inspect_err(|_| {
            inbox.fetch_sub(bytes, Ordering::Relaxed);
        })
    }

    /// Processes the messages queued by [`Handle::enqueue_message`], on the calling thread if
    /// possible.
    pub fn process_enqueued(&self) {
        self.shared.consensus.run_pending();
    }

    fn check_snapshot_db(&self, message: &Message) -> Result<(), RequestError> {
        let index = message.snapshot.as_ref().map_or(Index(0), |snapshot| snapshot.index);
        let path = received_db_path(&self.shared.options.snap_path(), index);
        match self.shared.disk.metadata(&path) {
            Ok(Some(_)) => Ok(()),
            Ok(None) => Err(RequestError::Storage(format!(
                "a snapshot at index {index} came without its db"
            ))),
            Err(error) => Err(RequestError::Storage(error.to_string())),
        }
    }

    /// Creates the file for the db of a snapshot that arrives with `message`. Once the file is
    /// finished, [`Handle::receive`] accepts the message.
    ///
    /// # Errors
    /// When the file cannot be created.
    pub fn snapshot_receiver(&self, message: &Message) -> io::Result<SnapshotReceiver> {
        static SERIAL: AtomicU64 = AtomicU64::new(0);
        let index = message.snapshot.as_ref().map_or(Index(0), |snapshot| snapshot.index);
        let disk = Arc::clone(&self.shared.disk);
        let serial = SERIAL.fetch_add(1, Ordering::Relaxed);
        let db = SnapshotReceiver::create(disk, self.shared.options.snap_path(), index, serial)?;
        let db = db.expecting(index);
        Ok(db.timed(Arc::clone(&self.shared.clock), Arc::clone(&self.shared.stats)))
    }

    /// Returns the db for a member of the cluster that has lost its own. The db contains everything
    /// applied so far.
    ///
    /// # Errors
    /// `Storage` when the db cannot be read or is damaged, `TooManyRequests`, `Stopped`.
    pub async fn export_db(&self) -> Result<DbExport, RequestError> {
        if !self.options().repair_from_peers {
            let why = "this member does not send its database to peers (--repair-from-peers=false)";
            return Err(RequestError::Storage(why.to_owned()));
        }
        let me = self.shared.identity.member.0;
        let corrupt = self.alarms().list(AlarmType::Corrupt as i32);
        if corrupt.iter().any(|alarm| alarm.member_id == me) {
            return Err(RequestError::Storage("an alarm says that this db is corrupt".to_owned()));
        }
        self.shared.committer.export_db().await
    }

    /// Returns proposals to raft that the transport could not send to the leader. Raft sends them
    /// to the next leader, or to the current one a little later.
    pub fn return_unsent(&self, message: Message) {
        // If the queue is full, the proposals are lost as if the network had dropped them.
        let _ = self.send(Command::ReturnUnsent(message));
    }

    /// Reports that a message to `peer` was lost, or the connection to it.
    pub fn unreachable(&self, peer: MemberId) {
        // If the queue is full, the next loss is reported again.
        let _ = self.send(Command::Unreachable(peer));
    }

    /// Reports that the process of `peer` has ended: its host refuses connections, and its streams
    /// have closed. If `peer` led, another member soon does.
    pub fn peer_exited(&self, peer: MemberId) {
        // If the queue is full, the election timeout detects the loss as well.
        let _ = self.send(Command::PeerExited(peer));
    }

    /// Reports whether a snapshot has arrived at `to`.
    pub fn snapshot_sent(&self, to: MemberId, ok: bool) {
        // A lost report would keep raft from ever sending to this member again.
        self.shared.report_event(MemberEvent::SnapshotSent { to, ok });
    }

    /// Returns why this member must not talk to a member of this version, or `None` if it may. A
    /// member that cannot serve without that peer stops with the returned reason.
    pub fn version_refusal(&self, member: MemberId, version: ServerVersion) -> Option<String> {
        version_fence::version_refusal(&self.shared, member, version)
    }

    /// Returns what this member tells other Mainstay members about itself.
    pub fn features(&self) -> PeerFeatures {
        PeerFeatures { lease_checkpoints: self.options().lease_checkpoint_every.is_some() }
    }

    /// Returns whether this id belonged to a removed member. Such an id may never join again.
    pub fn is_removed(&self, member: MemberId) -> bool {
        self.shared.membership.load().is_removed(member)
    }

    /// Stops this member, because a peer reported that it was removed from the cluster.
    pub fn stop_removed(&self) {
        self.shared.stop.fail_removed();
    }

    /// Returns the transport, for queries to other members.
    pub fn transport(&self) -> &Arc<dyn Transport> {
        &self.shared.transport
    }

    /// Whether this member leads, as far as it knows.
    pub fn leads(&self) -> bool {
        self.shared.leads()
    }

    /// Proposes a change of the membership, waits until it is applied here, and returns the new
    /// list of members. The caller checks whether the change is allowed.
    ///
    /// # Errors
    /// The error of the state machine, or why there is no reply.
    pub async fn change_membership(&self, change: &Change) -> Result<Vec<Member>, RequestError> {
        let started = self.shared.clock.now();
        let mut learns = false;
        match change {
            // Whether the new member supports lease checkpoints is unknown.
            Change::Add(_) => self.clear_checkpoints().await?,
            Change::UpdatePeerUrls(of, _) => {
                self.linearizable().await?;
                learns = self.membership().member(*of).is_some_and(|member| member.is_learner);
            }
            Change::Promote(_) | Change::Remove(_) => {}
        }
        let id = self.shared.next_request_id();
        let answer = self.shared.pending_proposals.register(id);
        let guard = PendingGuard::new(&self.shared.pending_proposals, id);
        self.send(Command::ProposeChange { id, change: to_conf_change(change, id, learns) })?;
        match self.within_timeout(started, answer).await?? {
            Reply::Members(members) => {
                guard.disarm();
                Ok(members)
            }
            other => Err(RequestError::Storage(format!("unexpected reply {other:?}"))),
        }
    }

    /// Returns the leader's progress table of all members. On other members the table is empty.
    ///
    /// # Errors
    /// `TooManyRequests` or `Stopped`.
    pub async fn progress(&self) -> Result<Vec<PeerStatus>, RequestError> {
        let (slot, answer) = oneshot::channel();
        self.send(Command::Peers { slot })?;
        answer.await.map_err(|_| RequestError::Stopped)
    }

    /// Transfers leadership to `to` and waits until that member leads.
    ///
    /// # Errors
    /// `LeaderTransferTimeout` when `to` does not lead within the request timeout.
    pub async fn move_leader(&self, to: MemberId) -> Result<(), RequestError> {
        let me = self.shared.identity.member;
        mainstay_events::emit!(
            self.shared.options.events,
            Handover(to),
            info,
            "local-member-id" = %me,
            "transferee-member-id" = %to,
            "leadership transfer starting"
        );
        if !self.shared.status.checkpoints.load(Ordering::Acquire)
            && let Err(error) = self.clear_checkpoints().await
        {
            tracing::warn!(%error, "cannot clear lease checkpoints for the next leader");
        }
        self.send(Command::TransferLeader(to))?;
        let moved = async {
            while self.raft_status().leader != to {
                tokio::time::sleep(self.shared.options.tick / 10).await;
            }
        };
        let moved = tokio::time::timeout(self.request_timeout(), moved).await;
        moved.map_err(|_| RequestError::LeaderTransferTimeout)?;
        tracing::info!(
            "local-member-id" = %me,
            "transferee-member-id" = %to,
            "leadership transfer finished"
        );
        Ok(())
    }

    /// Transfers leadership to the voter that was connected longest, before a planned stop. Does
    /// nothing when this member does not lead, or when no other voter is connected.
    ///
    /// # Errors
    /// The errors of [`Handle::move_leader`].
    pub async fn transfer_leadership(&self) -> Result<(), RequestError> {
        if !self.leads() {
            return Ok(());
        }
        let me = self.shared.identity.member;
        let transport = &self.shared.transport;
        let voters = self.membership().voters();
        let others = voters.into_iter().filter(|id| *id != me);
        let connected =
            others.filter_map(|id| transport.connected_for(id).map(|since| (since, id)));
        match connected.max() {
            Some((_, to)) => self.move_leader(to).await,
            None => Ok(()),
        }
    }

    /// Lets leases count down. Call once the member is ready and takes renewals.
    pub fn start_lease_countdown(&self) {
        self.shared.leases.set_starting(false);
    }

    /// Keeps this member from revoking expired leases. Call before it stops taking renewals. The
    /// next leader begins the countdown anew.
    pub fn stop_lease_expiry(&self) {
        self.shared.leases.stop_expiry();
    }

    /// Members, this one included, that have been reachable for at least `least`.
    pub fn connected(&self, least: Duration) -> Vec<MemberId> {
        let me = self.shared.identity.member;
        let transport = &self.shared.transport;
        let there = |id: &MemberId| {
            *id == me || transport.connected_for(*id).is_some_and(|since| since >= least)
        };
        self.membership().members().map(|member| member.id).filter(there).collect()
    }

    /// Returns the one of etcd's timeout errors that applies (semantics 10.5). Either the leader
    /// had failed around the start of the request, or the members that would have answered were not
    /// connected.
    pub(super) fn timeout_since(&self, started: Duration) -> RequestError {
        let shared = &self.shared;
        let elected = Duration::from_millis(shared.status.leader_since_ms.load(Ordering::Acquire));
        let lost = elected.saturating_sub(2 * shared.options.election_timeout);
        if started > lost && started < elected {
            return RequestError::TimeoutLeaderFailed;
        }
        let waited = shared.clock.now().saturating_sub(started);
        let leader = self.raft_status().leader;
        let connected = if leader == MemberId::NONE {
            true
        } else if leader == shared.identity.member {
            let voters = self.membership().voters();
            let there = self.connected(waited);
            voters.iter().filter(|id| there.contains(id)).count() > voters.len() / 2
        } else {
            shared.transport.connected_for(leader).is_some_and(|since| since >= waited)
        };
        if connected { RequestError::Timeout } else { RequestError::TimeoutConnectionLost }
    }

    fn send(&self, command: Command) -> Result<(), RequestError> {
        self.shared.consensus.try_send(command).map_err(to_request_error)
    }
}

/// Converts a change for raft, with the context that the log will carry. `learns` is true for a
/// learner whose URLs change. A 3.5 member reads from the context whether the member still is a
/// learner, which its own proposals never say.
fn to_conf_change(change: &Change, id: u64, learns: bool) -> ConfChange {
    let mut encoded = change.encode(id);
    if let (Change::UpdatePeerUrls(of, urls), true) = (change, learns) {
        let same =
            Member { id: *of, peer_urls: urls.clone(), is_learner: true, ..Member::default() };
        encoded.context = Some(same.to_json().into());
    }
    let kind = match change {
        Change::Add(member) if member.is_learner => ConfChangeKind::AddLearnerNode,
        Change::Add(_) | Change::Promote(_) => ConfChangeKind::AddNode,
        Change::Remove(_) => ConfChangeKind::RemoveNode,
        Change::UpdatePeerUrls(..) => ConfChangeKind::UpdateNode,
    };
    ConfChange { id, kind, node: change.member(), context: encoded.context.unwrap_or_default() }
}
