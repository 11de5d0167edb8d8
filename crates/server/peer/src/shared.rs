//! State shared by all tasks of the transport.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use mainstay_limits::memory::{ClientBudget, MemoryAccount, MemoryReservation};
use mainstay_member_runtime::MemberIdentity;
use mainstay_member_runtime::peer_stats::NetworkStats;
use mainstay_raft::{Message, MessageKind};
use mainstay_types::{ClusterId, MemberId};
use parking_lot::Mutex;

use crate::local_raft::{LocalRaft, PeerReceiveError};
use crate::options::PeerTransportOptions;
use crate::peer::Peer;
use crate::requests::client::Dialer;
use crate::thread::TransportThread;

/// The peers that this member communicates with.
#[derive(Clone, Default)]
pub(crate) struct PeerTable {
    /// The other members of the cluster.
    pub(crate) peers: BTreeMap<MemberId, Arc<Peer>>,
    /// Senders that are not known as members yet. Replies reach them by POST.
    pub(crate) remotes: BTreeMap<MemberId, Arc<Peer>>,
}

impl PeerTable {
    pub(crate) fn find(&self, member: MemberId) -> Option<&Arc<Peer>> {
        self.peers.get(&member).or_else(|| self.remotes.get(&member))
    }
}

/// State shared by the transport's tasks and HTTP handlers.
pub(crate) struct TransportState {
    pub(crate) options: PeerTransportOptions,
    pub(crate) dialer: Dialer,
    pub(crate) stats: Arc<NetworkStats>,
    pub(crate) table: ArcSwap<PeerTable>,
    /// Held while the table is replaced.
    pub(crate) table_lock: Mutex<()>,
    pub(crate) thread: TransportThread,
    /// The local member, once it has been attached.
    pub(crate) local: OnceLock<Arc<dyn LocalRaft>>,
    pub(crate) is_stopping: AtomicBool,
    /// Number of snapshots that are being received.
    pub(crate) incoming_snapshots: AtomicUsize,
    /// Number of database copies that are being sent.
    pub(crate) db_exports: AtomicUsize,
    /// Accounts for the partially received messages of all peers.
    pub(crate) memory: ClientBudget,
}

impl TransportState {
    /// Returns an empty memory reservation for one connection's partially received message.
    pub(crate) fn new_memory_reservation(&self) -> MemoryReservation {
        self.memory.force_reserve(MemoryAccount::Replication, 0)
    }

    /// Returns the local member. Peer tasks and handlers only run once it has been attached.
    pub(crate) fn local_member(&self) -> &Arc<dyn LocalRaft> {
        self.local.get().expect("the member has been attached")
    }

    pub(crate) fn member_id(&self) -> MemberId {
        self.local_member().member_id()
    }

    pub(crate) fn cluster_id(&self) -> ClusterId {
        self.local_member().cluster_id()
    }

    pub(crate) fn identity(&self) -> MemberIdentity {
        MemberIdentity { cluster: self.cluster_id(), member: self.member_id() }
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Acquire)
    }

    pub(crate) fn peer(&self, member: MemberId) -> Option<Arc<Peer>> {
        self.table.load().peers.get(&member).cloned()
    }

    /// Reports to Raft that a message to `member` was lost.
    pub(crate) fn report_unreachable(&self, member: MemberId) {
        if let Some(local_member) = self.local.get()
            && !self.is_stopping()
        {
            local_member.report_unreachable(member);
        }
    }

    /// Returns unsent proposals to the member. Other unsent messages are dropped.
    pub(crate) fn return_unsent_proposals(&self, messages: impl IntoIterator<Item = Message>) {
        let Some(local_member) = self.local.get() else { return };
        let proposals = messages.into_iter().filter(|message| message.kind == MessageKind::Prop);
        for proposal in proposals {
            local_member.return_unsent_proposal(proposal);
        }
    }

    /// Validates a message's sender and recipient, then delivers it to the local member.
    pub(crate) fn receive(&self, message: Message) -> Result<(), DeliveryError> {
        self.check_message(&message)?;
        // The member would look for the snapshot's database, and thus make this thread use the disk.
        if message.kind == MessageKind::Snap {
            return Err(DeliveryError::Refused(PeerReceiveError::SnapshotWithoutDb));
        }
        self.local_member().receive(message).map_err(DeliveryError::Refused)
    }

    /// Like [`TransportState::receive`], for a snapshot whose database has been saved. Blocks on
    /// disk I/O.
    pub(crate) fn receive_snapshot(&self, message: Message) -> Result<(), DeliveryError> {
        self.check_message(&message)?;
        self.local_member().receive(message).map_err(DeliveryError::Refused)
    }

    /// Checks that a message is for this member, and that its sender was not removed.
    pub(crate) fn check_message(&self, message: &Message) -> Result<(), DeliveryError> {
        let local_member = self.local_member();
        let local_id = local_member.member_id();
        let sender_id = message.from;
        let recipient_id = message.to;

        if local_member.is_removed(sender_id) {
            tracing::warn!(
                "local-member-id" = %local_id,
                "removed-member-id" = %sender_id,
                "rejected Raft message from removed member"
            );
            return Err(DeliveryError::SenderRemoved);
        }

        if recipient_id != local_id {
            tracing::warn!(
                "local-member-id" = %local_id,
                "mismatch-member-id" = %recipient_id,
                "rejected Raft message to mismatch member"
            );
            return Err(DeliveryError::WrongRecipient);
        }
        Ok(())
    }
}

/// The reason why a message did not reach Raft. The error messages match upstream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DeliveryError {
    #[error("cannot process message from removed member")]
    SenderRemoved,
    #[error("cannot process message to mismatch member")]
    WrongRecipient,
    #[error(transparent)]
    Refused(PeerReceiveError),
}
