//! Known bugs that the simulator can plant, to verify that the checkers catch them.
//!
//! Each bug either acts through the runtime's hooks or changes what a node reads at boot. The doc
//! comment of each bug cites the upstream issue that it reproduces or the rule that it breaks.

macro_rules! bugs {
    ($($(#[$doc:meta])* $variant:ident = $name:literal, $description:literal;)*) => {
        /// A bug that can be planted. `BUGS.md` lists how many seeds it takes to catch each one.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Bug {
            $($(#[$doc])* $variant,)*
        }

        impl Bug {
            /// Every bug that can be planted, in declaration order.
            pub const ALL: &[Bug] = &[$(Bug::$variant,)*];

            /// Returns the name that `--bug` accepts.
            pub fn name(self) -> &'static str {
                match self { $(Bug::$variant => $name,)* }
            }

            /// Returns the one-line description that `--bugs` prints.
            pub fn description(self) -> &'static str {
                match self { $(Bug::$variant => $description,)* }
            }
        }
    };
}

bugs! {
    /// Reproduces etcd issue #14370.
    AckBeforeSync = "ack-before-sync",
        "the log reports entries as durable, and lets their messages go, before it writes them";
    /// Violates the Raft paper, 5.3.
    SendBeforePersist = "send-before-persist",
        "appends are acknowledged and votes given before they are stored";
    /// Reproduces etcd issue #13766, the subject of the etcd 3.5 postmortem.
    IndexBeforeRows = "index-before-rows",
        "the db commits the applied index ahead of the rows of that entry";
    /// Violates the Raft thesis, 6.4.
    ReadWithoutRound = "read-without-round",
        "a leader answers linearizable reads without asking a quorum whether it still leads";
    /// Reproduces etcd issue #20418.
    ReadAfterPause = "read-after-pause",
        "a leader answers linearizable reads for an election timeout of its own ticks after it heard a quorum";
    /// Violates the Raft thesis, 6.4 step 1.
    ReadBeforeTermCommit = "read-before-term-commit",
        "a new leader takes its commit index for a read before it has committed in its term";
    /// Violates the Raft thesis, 6.4 step 4.
    ReadUnapplied = "read-unapplied",
        "a confirmed read is answered before its index is applied";
    /// Reproduces etcd issues #15271 and #18089.
    WatchLostAtCompaction = "watch-lost-at-compaction",
        "a watcher that lags behind a compaction goes on behind it instead of being cancelled";
    /// Reproduces etcd issue #17529.
    WatchLostAtInstall = "watch-lost-at-install",
        "watchers are not told of the revisions that an installed snapshot brought";
    /// Similar to etcd issue #17780: a revision is split between two responses.
    WatchLostWhenFull = "watch-lost-when-full",
        "events for a full outbox are dropped";
    /// See docs/design/watches.md.
    WatchNeverResumed = "watch-never-resumed",
        "a stream that has waited for the memory of a response gets no further events";
    /// Follows the Raft thesis, 4.1, whereas etcd waits until the change is applied.
    ConfAtAppend = "conf-at-append",
        "a configuration change takes effect when it is appended";
    /// Has no upstream counterpart, because etcd exits when its disk is full.
    AckOnFullDisk = "ack-without-room",
        "what found no room on the disk counts as durable";
    /// Violates the Raft paper, figure 2.
    VoteForgotten = "vote-forgotten",
        "a member forgets at a restart for whom it voted";
    /// Violates the Raft paper, figure 2.
    TermForgotten = "term-forgotten",
        "terms and votes without entries are not written";
    /// See "Protocol-Aware Recovery for Consensus-Based Storage" (FAST '18).
    PromisesForgotten = "promises-forgotten",
        "a member that has lost the end of its log goes on as if it had promised nothing more";
    /// Violates the Raft paper, 5.4.2, figure 8.
    CommitOfOldTerm = "commit-of-old-term",
        "entries of an older term are committed by counting";
    /// Violates the Raft thesis, 4.2.1.
    LearnerCounts = "learner-counts",
        "what a learner has counts towards a quorum";
    /// Breaks the Raft paper's rule that a commit requires a majority.
    HalfIsEnough = "half-is-enough",
        "one less than a quorum commits";
    /// Similar to etcd issue #14571: rows are stored without the index of their entry.
    AppliedTwice = "applied-twice",
        "the applied index in the db lags behind its rows, so that a restart applies entries again";
    /// Reproduces etcd issue #20426.
    SnapshotAhead = "snapshot-ahead",
        "a snapshot names the applied index while its db copy lacks what is not committed";
    /// Violates disk.md 3.
    RecordBeforeSnap = "record-before-snap",
        "the log's snapshot record is sometimes written without the .snap file";
    /// Violates disk.md 3.
    RenameBeforeRecord = "rename-before-record",
        "a received db takes its place before the log knows of the snapshot";
    /// Violates an invariant in docs/design/online-defragmentation.md.
    TruncateBeforeCommit = "cut-before-meta",
        "a db that is made smaller is cut before a commit says that it ends there";
    /// Reproduces a bug that the simulator found in Mainstay's runtime.
    StateWithEntries = "state-with-entries",
        "the commit index that makes a received snapshot count is written together with the entries behind it";
    /// Violates invariant 4 of the design.
    UnsyncedReceive = "unsynced-receive",
        "a received db is not synced before raft hears of it";
    /// See disk.md 2.5 for how etcd reads the WAL.
    TailCut = "tail-cut",
        "the last entry of the log is cut off at a restart";
    /// Reproduces etcd issue #15247.
    RevokeByDeposed = "revoke-by-deposed",
        "what a deposed leader took for expired is revoked through its successor";
    /// Reproduces etcd issue #15247.
    RenewByDeposed = "renew-by-deposed",
        "a leader renews leases without asking a quorum whether it still leads";
    /// Violates semantics.md 7.
    LeaseNotExtended = "lease-not-extended",
        "a leader goes on with the countdown of leases from its earlier term";
    /// Violates semantics.md 7: leases must not depend on the wall clock.
    LeasesUseWallClock = "leases-by-the-day",
        "a leader counts leases by the time of day, which jumps";
    /// A lost request may be executed once or not at all, never twice.
    ProposedTwice = "proposed-twice",
        "a proposal that waits for a leader is proposed again under the same id";
    /// Breaks promise 1 of ARCHITECTURE.md.
    RespondBeforeSync = "answer-before-sync",
        "a write is answered when the log has written it, without a sync";
    /// Violates an invariant in docs/design/rounds.md.
    LostHandOver = "lost-hand-over",
        "the log thread is not told when the next round is due";
    /// Violates an invariant in docs/design/rounds.md.
    DeferredProposalLost = "kept-forgotten",
        "a deposed leader drops a proposal that it kept for the next round";
    /// Violates an invariant in docs/design/rounds.md.
    DeferredProposalDuplicated = "kept-proposed-twice",
        "a deposed leader forwards a kept proposal twice";
    /// See docs/design/full-disk.md.
    DiskAlarmStays = "disk-alarm-stays",
        "only a leader whose disk was full since its start disarms the alarm for full disks";
    /// See docs/design/departures.md on applying concurrently with Raft.
    ChangeOverSnapshot = "change-over-snapshot",
        "raft applies an old configuration change on top of the configuration of a newer snapshot";
    /// See docs/design/departures.md on reads without ReadIndex.
    ReadIgnoresLearner = "read-beside-learner",
        "a lone voter reads from its view although it has a learner, which may be ahead";
    /// See docs/design/departures.md on deferred database commits.
    ChangeCommitUnsynced = "change-commit-unsynced",
        "a configuration change takes effect before its commit is on the disk";
    /// See docs/design/departures.md on lease renewals.
    RenewAfterApplied = "renew-after-applied",
        "a renewal waits for the leader's applier, while the countdown runs on";
    /// See docs/design/departures.md on lease renewals.
    CheckRenewalAfterApplied = "check-renewal-after-applied",
        "the permission for a renewal waits for the applier, while the countdown runs on";
    /// Violates semantics.md 7.7.
    UnknownLeaseGone = "unknown-lease-gone",
        "a leader whose applier lags says that a lease which was just granted does not exist";
    /// See docs/design/lease-checkpoints.md.
    LateCheckpoint = "late-checkpoint",
        "a lease is renewed while its checkpoint is on its way, and the next leader counts from that";
    /// See docs/design/back-pressure.md.
    OverlayUnbounded = "overlay-unbounded",
        "the applier never waits for the committer";
    /// See docs/design/back-pressure.md.
    BacklogUnbounded = "backlog-unbounded",
        "a follower takes entries however many wait for its applier";
    /// See docs/design/back-pressure.md.
    ApplyQueueFlooded = "apply-queue-flooded",
        "orders to publish the view pile up in the queue of a stalled applier";
    /// See docs/design/watches.md.
    ProgressStarved = "progress-starved",
        "each progress request replaces the one before, which waits for a watch thread that lags";
    /// See docs/design/index-checkpoint.md.
    IndexDuringCompaction = "index-during-compaction",
        "a checkpoint of the key index is taken while a compaction has rows left to delete";
    /// See docs/design/departures.md on chunked responses.
    ListMixesRevisions = "pieces-of-two-revisions",
        "a list that a compaction has passed continues at the newest revision";
    /// See docs/design/departures.md on lease renewals.
    RenewAfterQuorum = "renew-after-quorum",
        "a lease is extended only after a quorum has confirmed the leader, while the countdown runs on";
    /// See docs/design/departures.md on lease renewals.
    CountdownDuringStart = "countdown-during-start",
        "leases count down on a leader that does not accept clients yet";
    /// See docs/design/departures.md on proposals that wait for a leader.
    AbandonedWithoutLeader = "abandoned-without-leader",
        "a proposal that waits for a leader outlives its caller";
    /// See docs/design/snapshots.md.
    SnapshotsRepeated = "snapshots-repeated",
        "a follower whose log hangs answers heartbeats, and gets one snapshot after another";
    /// Violates disk.md 2.5.
    LateSnapshotRecord = "late-snapshot-record",
        "a committer that lags records its snapshot behind a newer one of the leader";
    /// See docs/design/elections.md.
    ImpatientCandidate = "impatient-candidate",
        "a candidate campaigns again before voters with slow disks have answered";
    /// See docs/design/departures.md on applying concurrently with Raft.
    UsersBeforeView = "users-before-view",
        "a change of users is published before the view of the entries in front of it";
    /// See docs/design/departures.md on applying concurrently with Raft.
    LastVoterRemoved = "last-voter-removed",
        "the removal of the last voter reaches raft";
    /// See docs/design/mixed-clusters.md.
    MembersFromRows = "members-from-rows",
        "a start believes the rows of members that etcd 3.5 has left outdated";
    /// See docs/design/restore.md.
    ConfStateOutdated = "conf-state-outdated",
        "a start keeps the row confState of the cluster before a restore";
    /// See docs/design/back-pressure.md.
    CorrectionsUncommitted = "corrections-uncommitted",
        "the committer is not told of the rows that a start has corrected";
    /// See docs/design/elections.md.
    SplitVotesRepeated = "split-votes-repeated",
        "candidates with slow disks retry an election within ticks of each other";
    /// See docs/design/departures.md on deferred database commits.
    LastCommitUnsynced = "last-commit-unsynced",
        "the commit of the last write reaches the disk only with the db or with the next write";
    /// See docs/design/departures.md on slow followers.
    LogReadWithoutData = "log-read-without-data",
        "entries that a follower gets from the log files have lost their data";
    /// See docs/design/repair.md.
    DivergenceIgnored = "divergence-ignored",
        "a member keeps running although the leader contradicts its committed entries";
    /// See docs/design/repair.md.
    DivergenceOverwritten = "divergence-overwritten",
        "heartbeats lack the start of the term, so a snapshot overwrites a member that has diverged";
}

impl Bug {
    /// Looks up a bug by the name that `--bug` accepts.
    pub fn parse(name: &str) -> Option<Bug> {
        Bug::ALL.iter().copied().find(|bug| bug.name() == name)
    }
}
