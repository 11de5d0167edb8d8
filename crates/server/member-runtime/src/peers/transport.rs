//! Interface between the driver and the network to other members.
//!
//! The driver decides what is sent. An implementation of [`Transport`] (the `peer` crate) decides
//! how. Incoming messages arrive through the [`Handle`](crate::Handle).

use std::sync::Arc;
use std::time::Duration;

use mainstay_membership::{Member, Membership};
use mainstay_raft::Message;
use mainstay_types::{Index, LeaseId, MemberId, Term, Version};
use tokio::sync::oneshot;

use crate::request::Identity;

/// A db file as one read transaction sees it. The bytes follow the message of a snapshot on its way
/// to a follower (http.md 3.3, `/raft/snapshot`).
pub trait DbCopy: Send + Sync {
    /// Returns the length in bytes.
    fn len(&self) -> u64;

    /// Returns whether the length is 0.
    fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Fills `out` from offset `at`.
    ///
    /// # Errors
    /// The disk failed, or the range lies past the end.
    fn read_at(&self, at: u64, out: &mut [u8]) -> std::io::Result<()>;
}

/// Receives the response to [`Transport::call`]. A transport that ends drops the sender.
pub type PendingAnswer = oneshot::Receiver<Result<PeerAnswer, CallError>>;

/// Carries messages and queries to other members. Only [`Transport::fetch_db`] and
/// [`Transport::query_terms`] block.
pub trait Transport: Send + Sync + 'static {
    /// Sends each message to its `to`. A message is dropped if the member is unknown or away, or if
    /// its queue is full. Each drop is reported with
    /// [`Handle::unreachable`](crate::Handle::unreachable). Called by the threads that work on
    /// raft, and by the log thread.
    fn send(&self, messages: Vec<Message>);

    /// Sends a snapshot: `message` is a `Snap` whose snapshot holds the v2 store, and `db` is the
    /// file that belongs to it. The outcome is reported with one call of
    /// [`Handle::snapshot_sent`](crate::Handle::snapshot_sent).
    fn send_snapshot(&self, message: Message, db: Arc<dyn DbCopy>);

    /// Sets the members and their peer URLs, as of the last applied entry. The transport connects
    /// to all of them but this member, and disconnects from all others. Called at the start and
    /// whenever the membership has changed.
    fn update_members(&self, membership: &Arc<Membership>);

    /// Returns for how long both directions to a member have worked, or `None` while one of them
    /// does not.
    fn connected_for(&self, member: MemberId) -> Option<Duration>;

    /// Sends a member a query outside raft, at one of its peer URLs.
    fn call(&self, to: MemberId, call: PeerCall) -> PendingAnswer;

    /// Fetches the db of another Mainstay member, for a member that does not start without it. The
    /// leader is preferred, then the member that has applied most. The bytes go to `sink`, in
    /// order. Blocks, and is called before all other methods.
    ///
    /// # Errors
    /// Why no member gives its db. Bytes that `sink` has received are worthless then.
    fn fetch_db(
        &self,
        ask: &DbRequest,
        sink: &mut dyn FnMut(&[u8]) -> std::io::Result<()>,
    ) -> Result<FetchedDb, FetchError> {
        let _ = ask;
        let _ = sink;
        Err(unsupported())
    }

    /// Asks other Mainstay members for their terms, for a member that has lost the end of its log.
    /// Each member answers only for itself. Blocks, and is called before the member starts.
    fn query_terms(&self, ask: &TermQuery) -> Vec<(MemberId, Result<TermReport, FetchError>)> {
        ask.others.iter().map(|(id, _)| (*id, Err(unsupported()))).collect()
    }
}

fn unsupported() -> FetchError {
    FetchError::Never("this member has no peer transport".to_owned())
}

/// Query for the terms of other members, by a member that has lost the end of its log.
#[derive(Clone, Debug)]
pub struct TermQuery {
    /// The querying member.
    pub identity: Identity,
    /// The other members that it remembers, with their peer URLs.
    pub others: Vec<(MemberId, Vec<String>)>,
}

/// Answer to a [`TermQuery`]. Before answering, a member applies everything that was committed when
/// the query came.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TermReport {
    /// The member's term, which is at least that of any message that it has sent.
    pub term: Term,
    /// All members of the cluster.
    pub members: Vec<Member>,
}

/// Query for a db, by a member that has lost its own.
#[derive(Clone, Debug)]
pub struct DbRequest {
    /// The querying member.
    pub identity: Identity,
    /// The other members that it remembers, with their peer URLs.
    pub others: Vec<(MemberId, Vec<String>)>,
    /// Lowest raft index that the db must contain.
    pub min_index: Index,
    /// Members whose db was unusable, asked only when no other member has one.
    pub unusable: Vec<MemberId>,
}

/// A db that has arrived completely, with the checksum that its sender computed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FetchedDb {
    /// The member that sent the db.
    pub from: MemberId,
    /// The last entry that is in it.
    pub index: Index,
    /// The term of that entry.
    pub term: Term,
    /// Length in bytes.
    pub bytes: u64,
}

/// Why no db was fetched.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    /// No member gives its db now, but one may a little later.
    #[error("{0}")]
    NotYet(String),
    /// The transfer from a member broke off.
    #[error("member {from}: {why}")]
    Broken {
        /// The sending member.
        from: MemberId,
        /// The reason.
        why: String,
    },
    /// All have answered, and none of them ever will.
    #[error("{0}")]
    Never(String),
    /// The received bytes cannot be written.
    #[error("cannot write it: {0}")]
    Sink(std::io::Error),
}

/// The db of a running member, for another that has lost its own.
pub struct DbExport {
    /// The last entry that is in it.
    pub index: Index,
    /// The term of that entry.
    pub term: Term,
    /// The bytes of the db.
    pub copy: Arc<dyn DbCopy>,
}

/// Header of a [`PeerCall::Promote`] whose sender has checked the client against the newest users
/// and roles. The leader then need not know the token, which may have expired there.
pub const AUTHORIZED_HEADER: &str = "x-mainstay-authorized";

/// Query to another member (http.md 3.3).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerCall {
    /// GET `/version`.
    Version,
    /// GET `/members/hashkv`; revision 0 means the member's newest.
    HashKv {
        /// The revision that the hash shall cover.
        revision: i64,
    },
    /// POST `/leases`: keep a lease alive.
    LeaseRenew {
        /// The lease.
        lease: LeaseId,
    },
    /// POST `/leases/internal`: times and, if asked for, keys.
    LeaseTimes {
        /// The lease.
        lease: LeaseId,
        /// Whether its keys are wanted.
        keys: bool,
    },
    /// POST `/members/promote/ID`.
    Promote {
        /// The learner.
        member: MemberId,
        /// The token of the client, which a leader of etcd checks again.
        token: Option<String>,
    },
    /// GET `/raft/mainstay` (Mainstay only): features for which etcd has no query. An upstream
    /// member refuses it with status 404.
    Features,
}

/// The response to a [`PeerCall`] of the same kind.
#[derive(Clone, Debug, PartialEq)]
pub enum PeerAnswer {
    /// The versions of the member.
    Version {
        /// The version that the member runs.
        server: Version,
        /// The cluster version as the member knows it; `None` before there is one.
        cluster: Option<Version>,
    },
    /// A hash of the key space.
    HashKv(PeerHash),
    /// The TTL in seconds; 0 when there is no such lease.
    LeaseRenewed(i64),
    /// Times of a lease. A TTL of -1 means that there is no such lease.
    LeaseTimes {
        /// Whole seconds left.
        ttl: i64,
        /// Seconds it was granted with.
        granted: i64,
        /// The keys of the lease, if they were requested.
        keys: Vec<bytes::Bytes>,
    },
    /// All members after the promotion.
    Promoted(Vec<mainstay_membership::Member>),
    /// The features of a Mainstay member.
    Features(PeerFeatures),
}

/// Features that a Mainstay member reports to others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerFeatures {
    /// Gate `LeaseCheckpoint`: as leader it clears a lease's checkpoint before it renews it.
    pub lease_checkpoints: bool,
}

/// Answer to `/members/hashkv`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerHash {
    /// The hash.
    pub hash: u32,
    /// The compacted revision, whose deleted rows the hash leaves out.
    pub compact_revision: i64,
    /// The revision that it covers.
    pub hash_revision: i64,
    /// The member's newest revision.
    pub revision: i64,
}

/// Why a [`PeerCall`] has no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// No peer of this id is known.
    #[error("no peer {0} is known")]
    Unknown(MemberId),
    /// None of the member's URLs could be reached in time.
    #[error("{0}")]
    Unreachable(String),
    /// The member answered with an error: the status code and the body, without its newline.
    #[error("{body}")]
    Refused {
        /// The HTTP status code.
        status: u16,
        /// The text.
        body: String,
    },
    /// The member's answer cannot be decoded.
    #[error("cannot read the response: {0}")]
    Malformed(String),
}

/// Transport of a member without peers. Sends nothing.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoPeers;

impl Transport for NoPeers {
    fn send(&self, _messages: Vec<Message>) {}

    fn send_snapshot(&self, _message: Message, _db: Arc<dyn DbCopy>) {}

    fn update_members(&self, _membership: &Arc<Membership>) {}

    fn connected_for(&self, _member: MemberId) -> Option<Duration> {
        None
    }

    fn call(&self, to: MemberId, _call: PeerCall) -> PendingAnswer {
        let (slot, answer) = oneshot::channel();
        // The other end is still here.
        let _ = slot.send(Err(CallError::Unknown(to)));
        answer
    }
}
