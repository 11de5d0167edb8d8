//! State shared by all tasks of the transport.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use mainstay_limits::memory::{Account, Client, Reservation};
use mainstay_member_runtime::peer_stats::NetworkStats;
use mainstay_raft::{Message, MessageKind};
use mainstay_types::{ClusterId, MemberId};
use parking_lot::Mutex;

use crate::local_raft::{LocalRaft, ReceiveError};
use crate::options::Options;
use crate::peer::Peer;
use crate::requests::client::Dialer;
use crate::thread::TransportThread;

/// The peers that this member talks to.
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

pub(crate) struct Shared {
    pub(crate) options: Options,
    pub(crate) dialer: Dialer,
    pub(crate) stats: Arc<NetworkStats>,
    pub(crate) table: ArcSwap<PeerTable>,
    /// Held while the table is replaced.
    pub(crate) table_lock: Mutex<()>,
    pub(crate) thread: TransportThread,
    pub(crate) local: OnceLock<Arc<dyn LocalRaft>>,
    pub(crate) stopping: AtomicBool,
    /// Number of snapshots that are being received.
    pub(crate) incoming_snapshots: AtomicUsize,
    /// Number of dbs that are being sent.
    pub(crate) db_exports: AtomicUsize,
    /// Holds the incomplete messages of all peers.
    pub(crate) memory: Client,
}

impl Shared {
    /// Returns an empty reservation for the incomplete message of one connection.
    pub(crate) fn unfinished(&self) -> Reservation {
        self.memory.count(Account::Replication, 0)
    }

    /// Returns the member. Tasks, peers and responses start only after it was attached.
    pub(crate) fn local(&self) -> &Arc<dyn LocalRaft> {
        self.local.get().expect("nothing begins before `attach`")
    }

    /// Returns the ids of the cluster and of this member.
    pub(crate) fn me(&self) -> (ClusterId, MemberId) {
        let local = self.local();
        (local.cluster(), local.member())
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    pub(crate) fn peer(&self, member: MemberId) -> Option<Arc<Peer>> {
        self.table.load().peers.get(&member).cloned()
    }

    /// Reports to raft that a message to `member` was lost.
    pub(crate) fn unreachable(&self, member: MemberId) {
        if let Some(local) = self.local.get()
            && !self.is_stopping()
        {
            local.unreachable(member);
        }
    }

    /// Returns unsent proposals to the member. Other unsent messages are dropped.
    pub(crate) fn return_unsent(&self, messages: impl IntoIterator<Item = Message>) {
        let Some(local) = self.local.get() else { return };
        let proposals = messages.into_iter().filter(|message| message.kind == MessageKind::Prop);
        proposals.for_each(|message| local.return_unsent(message));
    }

    /// Passes a message to the member, if it is meant for this member.
    pub(crate) fn receive(&self, message: Message) -> Result<(), Rejected> {
        self.check_message(&message)?;
        self.local().receive(message).map_err(Rejected::Refused)
    }

    /// Checks that a message is for this member, and that its sender was not removed.
    pub(crate) fn check_message(&self, message: &Message) -> Result<(), Rejected> {
        let local = self.local();
        let me = local.member();
        let from = message.from;
        let to = message.to;
        if local.is_removed(from) {
            tracing::warn!(
                "local-member-id" = %me,
                "removed-member-id" = %from,
                "rejected Raft message from removed member"
            );
            return Err(Rejected::Removed);
        }
        if to != me {
            tracing::warn!(
                "local-member-id" = %me,
                "mismatch-member-id" = %to,
                "rejected Raft message to mismatch member"
            );
            return Err(Rejected::Mismatch);
        }
        Ok(())
    }
}

/// Why a message did not reach raft. The texts are etcd's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Rejected {
    #[error("cannot process message from removed member")]
    Removed,
    #[error("cannot process message to mismatch member")]
    Mismatch,
    #[error(transparent)]
    Refused(ReceiveError),
}
