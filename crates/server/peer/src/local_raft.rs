//! Interface through which the transport uses its own member.

use std::io;

use mainstay_member_runtime::{DbExport, PeerFeatures, RequestError, TermReport};
use mainstay_raft::Message;
use mainstay_types::{ClusterId, Index, MemberId, ServerVersion};

/// Reason why a member does not give its db or its term to another member.
#[derive(Debug, thiserror::Error)]
pub enum Unavailable {
    /// The member has no db.
    #[error("the member has no database to give")]
    NoDb,
    /// The member has no term.
    #[error("the member knows no term")]
    NoTerm,
    /// The member failed or refused.
    #[error(transparent)]
    Request(#[from] RequestError),
}

/// Future of a db for another member, or of the reason why there is none.
pub type DbExportFuture = std::pin::Pin<Box<dyn Future<Output = Result<DbExport, Unavailable>>>>;

/// Future of the member's term and the list of members, or of the reason why they are unknown.
pub type TermReportFuture =
    std::pin::Pin<Box<dyn Future<Output = Result<TermReport, Unavailable>>>>;

/// The member that the transport works for. Only [`LocalRaft::incoming_snapshot`] and
/// [`IncomingSnapshot`] block.
pub trait LocalRaft: Send + Sync + 'static {
    /// Returns the member's id.
    fn member(&self) -> MemberId;

    /// Returns the cluster's id.
    fn cluster(&self) -> ClusterId;

    /// Returns the features that other Mainstay members may ask for.
    fn features(&self) -> PeerFeatures {
        PeerFeatures::default()
    }

    /// Returns the leader, as far as the member knows, and the last applied entry.
    fn leader_and_applied(&self) -> (MemberId, Index) {
        (MemberId::NONE, Index(0))
    }

    /// Returns the member's db, for another member that has lost its own.
    fn export_db(&self) -> DbExportFuture {
        Box::pin(std::future::ready(Err(Unavailable::NoDb)))
    }

    /// Returns the member's term and all members of the cluster, once everything is applied that is
    /// committed now.
    fn term_report(&self) -> TermReportFuture {
        Box::pin(std::future::ready(Err(Unavailable::NoTerm)))
    }

    /// Returns why this member must not talk to a member of this version, or `None` if it may.
    fn version_refusal(&self, member: MemberId, version: ServerVersion) -> Option<String> {
        let _ = member;
        let _ = version;
        None
    }

    /// Accepts a message from a peer. The transport has checked only that the message is for this
    /// member, and that its sender was not removed.
    ///
    /// # Errors
    /// When the message is dropped, because too many wait or the member stops.
    fn receive(&self, message: Message) -> Result<(), ReceiveError>;

    /// Processes the messages of the preceding calls of [`LocalRaft::receive`], on the transport's
    /// thread.
    fn process_enqueued(&self) {}

    /// Returns whether `member` was removed from the cluster.
    fn is_removed(&self, member: MemberId) -> bool;

    /// Returns proposals that were meant for another member. No part of them was sent, so the
    /// member may propose them again.
    fn return_unsent(&self, message: Message) {
        let _ = message;
    }

    /// Reports that a message to `member` was lost.
    fn unreachable(&self, member: MemberId);

    /// Reports that the process of `member` has ended: its streams have closed, and its host
    /// refuses new ones.
    fn peer_exited(&self, member: MemberId);

    /// Reports whether a snapshot has reached `member`.
    fn snapshot_sent(&self, member: MemberId, ok: bool);

    /// Creates the file for the db that follows `message` (a `Snap`). Called on a thread that may
    /// block.
    ///
    /// # Errors
    /// The error of the disk, or the member does not want the snapshot.
    fn incoming_snapshot(&self, message: &Message) -> io::Result<Box<dyn IncomingSnapshot>>;

    /// Stops the member, because a peer has reported that it was removed for ever.
    fn report_removed(&self);
}

/// A db file that is being received. If dropped unfinished, the file is removed. Used on a thread
/// that may block.
pub trait IncomingSnapshot: Send {
    /// Appends bytes.
    ///
    /// # Errors
    /// The error of the disk.
    fn write(&mut self, bytes: &[u8]) -> io::Result<()>;

    /// Makes the file durable and gives it its final name.
    ///
    /// # Errors
    /// The error of the disk.
    fn finish(self: Box<Self>) -> io::Result<()>;
}

/// Why a message was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReceiveError {
    /// Too many messages wait.
    #[error("receiving buffer is full")]
    Full,
    /// The member stops.
    #[error("etcdserver: server stopped")]
    Stopped,
}
