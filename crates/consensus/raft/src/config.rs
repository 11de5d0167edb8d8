//! The settings of a Raft member, and its startup errors.

use mainstay_types::SplitMix64;
use mainstay_types::{Index, MemberId, Term};

/// The settings of one member. Ticks are the caller's unit of time.
#[derive(Clone, Debug, Hash)]
pub struct RaftConfig {
    /// The member's id; never [`MemberId::NONE`].
    pub id: MemberId,
    /// The election timeout in ticks; must exceed `heartbeat_tick`. The actual timeout is chosen
    /// randomly between this number and twice this number.
    pub election_tick: u32,
    /// Ticks between heartbeats, at least 1.
    pub heartbeat_tick: u32,
    /// The last index that the state machine has applied. Entries up to this index are not returned
    /// as committed again.
    pub applied: Index,
    /// Maximum size of the entries in one append, in bytes. A single entry may exceed it.
    pub max_size_per_message: u64,
    /// Maximum number of unacknowledged appends to one follower, at least 1.
    pub max_inflight_messages: usize,
    /// Maximum number of unacknowledged bytes of entries to one follower.
    pub max_inflight_bytes: u64,
    /// Maximum number of uncommitted payload bytes before a leader refuses proposals.
    pub max_uncommitted_bytes: u64,
    /// Size of the unapplied entries, in bytes, above which a follower silently drops appends. A
    /// slow disk or state machine therefore throttles the leader if a quorum needs that follower.
    pub max_unapplied_bytes: u64,
    /// Whether a leader steps down if it has not heard from a quorum for an election timeout.
    pub check_quorum: bool,
    /// Whether an election requires pre-votes from a quorum first (Raft thesis, 9.6).
    pub pre_vote: bool,
    /// Whether a leader steps down when it applies its own removal or demotion to learner.
    /// Otherwise it remains the leader until it is stopped, without counting itself in quorums.
    /// etcd does the latter, because the other members need time to learn the new configuration.
    pub step_down_on_removal: bool,
    /// Whether a leader responds to a forwarded read immediately if it forms a quorum with the
    /// requesting voter. etcd first sends a heartbeat to every member. See docs/design/reads.md for
    /// the proof.
    pub count_reader_in_quorum: bool,
    /// Whether failed elections are retried within a few ticks. etcd waits for another election
    /// timeout, during which the cluster has no leader.
    ///
    /// - If a pre-vote gets no majority, the member retries after as many ticks as there are
    ///   voters.
    /// - After a lost election, a member retries after one tick, plus one for each voter with a
    ///   smaller id.
    /// - A member that gets a pre-vote request from a member with a shorter log starts its own
    ///   pre-vote at the next tick.
    /// - The election timeout is shorter. To compensate, it is paused while the member persists its
    ///   vote, and a candidate doubles it after each election that times out.
    /// - A member whose vote was slow to persist extends its election timeout by a multiple of the
    ///   time that this took. If it is a candidate, it does not retry early.
    ///
    /// Except for the rules about persisting the vote, these require `pre_vote`: pre-votes do not
    /// change the term, and members with an active leader ignore them.
    pub retry_elections_early: bool,
    /// Whether the commit index of a configuration change is synced before the change is applied,
    /// and before a leader announces that index to its followers.
    ///
    /// Without the sync, a member could forget in a crash that a removal was committed. It would
    /// then wait for a quorum of the old configuration, although the removed member has stopped.
    pub sync_conf_change_commits: bool,
    /// The last term in which this member may have lost votes or acknowledged entries, because its
    /// log was damaged; 0 if nothing was lost. The member neither votes nor campaigns until its log
    /// ends with an entry of a later term. The leader of that term was elected without this member.
    /// See [`Raft::has_lost_promises`](crate::Raft::has_lost_promises).
    pub lost_promises_until: Term,
    /// Seed of the random election timeouts, combined with the id.
    pub seed: u64,
}

impl RaftConfig {
    /// Returns etcd's settings (server/etcdserver/raft.go): 10 ticks, 1 MiB, 512 messages, PreVote
    /// and CheckQuorum.
    pub fn new(id: MemberId) -> RaftConfig {
        RaftConfig {
            id,
            election_tick: 10,
            heartbeat_tick: 1,
            applied: Index(0),
            max_size_per_message: 1 << 20,
            max_inflight_messages: 512,
            max_inflight_bytes: u64::MAX,
            max_uncommitted_bytes: u64::MAX,
            max_unapplied_bytes: u64::MAX,
            check_quorum: true,
            pre_vote: true,
            step_down_on_removal: false,
            count_reader_in_quorum: false,
            retry_elections_early: false,
            sync_conf_change_commits: false,
            lost_promises_until: Term(0),
            seed: 0,
        }
    }

    pub(crate) fn validate(&self) -> Result<(), RaftStartError> {
        let invalid_config = |reason| Err(RaftStartError::Config(reason));

        if self.id == MemberId::NONE {
            return invalid_config("a member needs an id");
        }
        if self.heartbeat_tick == 0 {
            return invalid_config("the heartbeat interval is at least one tick");
        }
        if self.election_tick <= self.heartbeat_tick {
            return invalid_config("the election timeout exceeds the heartbeat interval");
        }
        if self.max_inflight_messages == 0 {
            return invalid_config("at least one message must be allowed in flight");
        }
        Ok(())
    }
}

/// An error returned when a member's settings or stored state are invalid at startup.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RaftStartError {
    /// The settings contradict each other.
    #[error("invalid raft configuration: {0}")]
    Config(&'static str),
    /// The log is damaged: entries are missing or their terms decrease.
    #[error("the log has entry {found} after entry {after}")]
    Gap {
        /// The index of the last valid entry.
        after: Index,
        /// The index of the entry after the gap.
        found: Index,
    },
    /// Committed or applied entries are missing because the log was truncated or lost.
    #[error("entries up to {commit} are committed, but the log ends at {last}")]
    CommitBeyondLog {
        /// The commit or applied index.
        commit: Index,
        /// The end of the log.
        last: Index,
    },
    /// The log is damaged: a term or index is about to overflow.
    #[error(
        "the log has the impossibly high term or index {0}: replace this member, or restore a \
         snapshot"
    )]
    OutOfRange(u64),
    /// The set of voters and learners is invalid.
    #[error("invalid configuration: {0}")]
    Conf(&'static str),
}

impl RaftConfig {
    /// Returns a random election timeout. It is at least `election_tick`, because peers withhold
    /// their votes for that long after they last heard from a leader.
    ///
    /// With pre-vote, simultaneous campaigns do not waste a term. The random range can therefore be
    /// half as wide as in the Raft paper (section 9.3), which shortens the wait for a new leader.
    /// If failed elections are retried early, the range is only a quarter as wide.
    pub(crate) fn random_election_timeout(&self, rng: &mut SplitMix64) -> u32 {
        let mut random_below = |bound: u32| rng.below(u64::from(bound)) as u32;
        let timeout = self.election_tick;
        if self.pre_vote {
            let jitter_divisor = if self.retry_elections_early { 4 } else { 2 };
            timeout + 1 + random_below(timeout.div_ceil(jitter_divisor))
        } else {
            timeout + random_below(timeout)
        }
    }
}
