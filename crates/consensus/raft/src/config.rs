//! Settings of a raft member, and the errors of a start.

use mainstay_types::SplitMix64;
use mainstay_types::{Index, MemberId, Term};

/// The settings of one member. Ticks are the caller's unit of time.
#[derive(Clone, Debug)]
pub struct Config {
    /// The member's id; never [`MemberId::NONE`].
    pub id: MemberId,
    /// The election timeout in ticks; must exceed `heartbeat_tick`. The actual timeout is drawn
    /// between this number and twice this number.
    pub election_tick: u32,
    /// Ticks between heartbeats, at least 1.
    pub heartbeat_tick: u32,
    /// The last index that the state machine has applied. Entries up to here are not handed out
    /// again.
    pub applied: Index,
    /// Maximum number of bytes of entries in one append. One entry always fits.
    pub max_size_per_message: u64,
    /// Maximum number of unacknowledged appends to one follower, at least 1.
    pub max_inflight_messages: usize,
    /// Maximum number of unacknowledged bytes of entries to one follower.
    pub max_inflight_bytes: u64,
    /// Maximum number of uncommitted payload bytes before a leader refuses proposals.
    pub max_uncommitted_bytes: u64,
    /// Bytes of unapplied entries beyond which a follower drops appends, as if they were lost. So
    /// a slow disk or state machine slows the leader down, if a quorum needs that follower.
    pub max_unapplied_bytes: u64,
    /// A leader that does not hear a quorum for an election timeout steps down.
    pub check_quorum: bool,
    /// A member starts an election only after a quorum has granted pre-votes (raft thesis, 9.6).
    pub pre_vote: bool,
    /// A leader that is removed or made a learner steps down when the change is applied. Without
    /// this setting it leads on until it is stopped, and does not count itself in quorums. etcd
    /// does so, because the other members need time to learn their new configuration.
    pub step_down_on_removal: bool,
    /// A leader answers a forwarded read at once if it forms a quorum with the voter that reads.
    /// etcd first sends a heartbeat to every member. docs/design/reads.md has the proof.
    pub count_reading_voter: bool,
    /// Failed elections are retried within ticks. etcd waits for another election timeout, and the
    /// cluster has no leader meanwhile.
    ///
    /// - After pre-votes without a majority, a member retries after as many ticks as there are
    ///   voters.
    /// - After a lost election, a member retries after one tick, plus one for each voter with a
    ///   smaller id.
    /// - A member that gets a pre-vote request from a member with a shorter log starts its own
    ///   pre-vote at the next tick.
    /// - The timeout is shorter. In return it does not run while the own vote is written, and a
    ///   candidate doubles it after each election that has timed out.
    /// - A member whose own vote was slow waits several times as long for a leader. A candidate
    ///   then does not retry early.
    ///
    /// All but the rules for the own vote need `pre_vote`: pre-votes change no term, and members
    /// that hear a leader ignore them.
    pub retry_elections_early: bool,
    /// The commit of a configuration change is synced before the change is applied, and before a
    /// leader tells its followers. A removed member stops, so a member that forgot the commit in a
    /// crash might never get the votes of the old configuration.
    pub sync_change_commits: bool,
    /// The last term in which this member may have lost votes or acknowledged entries, because its
    /// log was damaged; 0 if nothing was lost. The member neither votes nor campaigns until its log
    /// ends with an entry of a later term. The leader of that term was elected without this member.
    /// See [`Raft::has_lost_promises`](crate::Raft::has_lost_promises).
    pub lost_promises_until: Term,
    /// Seed of the random election timeouts, combined with the id.
    pub seed: u64,
}

impl Config {
    /// Returns etcd's settings (server/etcdserver/raft.go): 10 ticks, 1 MiB, 512 messages, PreVote
    /// and CheckQuorum.
    pub fn new(id: MemberId) -> Config {
        Config {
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
            count_reading_voter: false,
            retry_elections_early: false,
            sync_change_commits: false,
            lost_promises_until: Term(0),
            seed: 0,
        }
    }

    pub(crate) fn check(&self) -> Result<(), StartError> {
        let wrong = |what| Err(StartError::Config(what));
        if self.id == MemberId::NONE {
            return wrong("a member needs an id");
        }
        if self.heartbeat_tick == 0 {
            return wrong("the heartbeat interval is at least one tick");
        }
        if self.election_tick <= self.heartbeat_tick {
            return wrong("the election timeout exceeds the heartbeat interval");
        }
        if self.max_inflight_messages == 0 {
            return wrong("at least one message must be allowed in flight");
        }
        Ok(())
    }
}

/// Error of a member that cannot start from its settings or its stored state.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StartError {
    /// The settings contradict each other.
    #[error("invalid raft configuration: {0}")]
    Config(&'static str),
    /// Entries are missing or their terms fall: the log is damaged.
    #[error("the log has entry {found} after entry {after}")]
    Gap {
        /// The last good index.
        after: Index,
        /// The index of the entry after the gap.
        found: Index,
    },
    /// Committed or applied entries are missing in the log, which was cut or lost.
    #[error("entries up to {commit} are committed, but the log ends at {last}")]
    CommitBeyondLog {
        /// The commit or applied index.
        commit: Index,
        /// The end of the log.
        last: Index,
    },
    /// The configuration contradicts itself.
    #[error("invalid configuration: {0}")]
    Conf(&'static str),
}

impl Config {
    /// Draws an election timeout of at least `election_tick`, because peers refuse their vote for
    /// so long after they heard a leader.
    ///
    /// With pre-vote, two elections at the same time cost no term. Therefore half the spread of the
    /// raft paper (9.3) is enough, and clients wait less for a new leader. A quarter is enough if
    /// failed elections are retried within ticks.
    pub(crate) fn draw_election_timeout(&self, rng: &mut SplitMix64) -> u32 {
        let mut below = |bound: u32| rng.below(u64::from(bound)) as u32;
        let timeout = self.election_tick;
        if self.pre_vote {
            timeout + 1 + below(timeout.div_ceil(if self.retry_elections_early { 4 } else { 2 }))
        } else {
            timeout + below(timeout)
        }
    }
}
