//! Known bugs that the simulator can reintroduce, to test that the checkers catch them.
//!
//! Each bug acts through the hooks of the real driver, or changes what a node reads at boot.

macro_rules! bugs {
    ($($(#[$doc:meta])* $variant:ident = $name:literal, $story:literal;)*) => {
        /// Known bug. `BUGS.md` lists how many seeds each one needs to be caught.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Bug {
            $($(#[$doc])* $variant,)*
        }

        impl Bug {
            /// All bugs.
            pub const ALL: &[Bug] = &[$(Bug::$variant,)*];

            /// Returns the name on the command line.
            pub fn name(self) -> &'static str {
                match self { $(Bug::$variant => $name,)* }
            }

            /// Returns a description of the fault.
            pub fn story(self) -> &'static str {
                match self { $(Bug::$variant => $story,)* }
            }
        }
    };
}

bugs! {
    /// #14370.
    AckBeforeSync = "ack-before-sync",
        "the log reports entries as durable, and lets their messages go, before it writes them";
    /// Raft paper, 5.3.
    SendBeforePersist = "send-before-persist",
        "appends are acknowledged and votes given before they are stored";
    /// #13766 and the postmortem of 3.5.
    IndexBeforeRows = "index-before-rows",
        "the db commits the applied index ahead of the rows of that entry";
    /// Raft thesis, 6.4.
    ReadWithoutRound = "read-without-round",
        "a leader answers linearizable reads without asking a quorum whether it still leads";
    /// #20418.
    ReadAfterPause = "read-after-pause",
        "a leader answers linearizable reads for an election timeout of its own ticks after it heard a quorum";
    /// Raft thesis, 6.4 step 1.
    ReadBeforeTermCommit = "read-before-term-commit",
        "a new leader takes its commit index for a read before it has committed in its term";
    /// Raft thesis, 6.4 step 4.
    ReadUnapplied = "read-unapplied",
        "a confirmed read is answered before its index is applied";
    /// #15271, #18089.
    WatchLostAtCompaction = "watch-lost-at-compaction",
        "a watcher that lags behind a compaction goes on behind it instead of being cancelled";
    /// #17529.
    WatchLostAtInstall = "watch-lost-at-install",
        "watchers are not told of the revisions that an installed snapshot brought";
    /// #17780's kin: a revision split between two responses.
    WatchLostWhenFull = "watch-lost-when-full",
        "events for a full outbox are dropped";
    /// docs/design/watches.md.
    WatchNeverResumed = "watch-never-resumed",
        "a stream that has waited for the memory of a response gets no further events";
    /// Raft thesis, 4.1, as etcd does it.
    ConfAtAppend = "conf-at-append",
        "a configuration change takes effect when it is appended";
    /// etcd ends instead.
    AckWithoutRoom = "ack-without-room",
        "what found no room on the disk counts as durable";
    /// Raft paper, figure 2.
    VoteForgotten = "vote-forgotten",
        "a member forgets at a restart for whom it voted";
    /// Raft paper, figure 2.
    TermForgotten = "term-forgotten",
        "terms and votes without entries are not written";
    /// Protocol-aware recovery for consensus-based storage, FAST '18.
    PromisesForgotten = "promises-forgotten",
        "a member that has lost the end of its log goes on as if it had promised nothing more";
    /// Raft paper, 5.4.2, figure 8.
    CommitOfOldTerm = "commit-of-old-term",
        "entries of an older term are committed by counting";
    /// Raft thesis, 4.2.1.
    LearnerCounts = "learner-counts",
        "what a learner has counts towards a quorum";
    /// Section 1 of the raft paper's commitment rule.
    HalfIsEnough = "half-is-enough",
        "one less than a quorum commits";
    /// #14571's kind: rows without the index they came from.
    AppliedTwice = "applied-twice",
        "the applied index in the db lags behind its rows, so that a restart applies entries again";
    /// #20426.
    SnapshotAhead = "snapshot-ahead",
        "a snapshot names the applied index while its db copy lacks what is not committed";
    /// disk.md 3.
    RecordBeforeSnap = "record-before-snap",
        "the log's snapshot record is sometimes written without the .snap file";
    /// disk.md 3.
    RenameBeforeRecord = "rename-before-record",
        "a received db takes its place before the log knows of the snapshot";
    /// docs/design/online-defragmentation.md, invariants.
    CutBeforeMeta = "cut-before-meta",
        "a db that is made smaller is cut before a commit says that it ends there";
    /// Found by the simulator in our driver.
    StateWithEntries = "state-with-entries",
        "the commit index that makes a received snapshot count is written together with the entries behind it";
    /// Invariant 4 of the design.
    UnsyncedReceive = "unsynced-receive",
        "a received db is not synced before raft hears of it";
    /// The reader of etcd, disk.md 2.5.
    TailCut = "tail-cut",
        "the last entry of the log is cut off at a restart";
    /// #15247.
    RevokeByDeposed = "revoke-by-deposed",
        "what a deposed leader took for expired is revoked through its successor";
    /// #15247.
    RenewByDeposed = "renew-by-deposed",
        "a leader renews leases without asking a quorum whether it still leads";
    /// semantics.md 7.
    LeaseNotExtended = "lease-not-extended",
        "a leader goes on with the countdown of leases from its earlier term";
    /// semantics.md 7: leases must not depend on the time of day.
    LeasesByTheDay = "leases-by-the-day",
        "a leader counts leases by the time of day, which jumps";
    /// A lost request may be executed once or not at all, never twice.
    ProposedTwice = "proposed-twice",
        "a proposal that waits for a leader is proposed again under the same id";
    /// Promise 1 of ARCHITECTURE.md.
    AnswerBeforeSync = "answer-before-sync",
        "a write is answered when the log has written it, without a sync";
    /// docs/design/rounds.md, invariants.
    LostHandOver = "lost-hand-over",
        "the log thread is not told when the next round is due";
    /// docs/design/rounds.md, invariants.
    KeptForgotten = "kept-forgotten",
        "a deposed leader drops a proposal that it kept for the next round";
    /// docs/design/rounds.md, invariants.
    KeptProposedTwice = "kept-proposed-twice",
        "a deposed leader forwards a kept proposal twice";
    /// docs/design/full-disk.md.
    DiskAlarmStays = "disk-alarm-stays",
        "only a leader whose disk was full since its start disarms the alarm for full disks";
    /// docs/design/departures.md, apply beside raft.
    ChangeOverSnapshot = "change-over-snapshot",
        "raft applies an old configuration change on top of the configuration of a newer snapshot";
    /// docs/design/departures.md, reads without ReadIndex.
    ReadBesideLearner = "read-beside-learner",
        "a lone voter reads from its view although it has a learner, which may be ahead";
    /// docs/design/departures.md, the late commit of the db.
    ChangeCommitUnsynced = "change-commit-unsynced",
        "a configuration change takes effect before its commit is on the disk";
    /// docs/design/departures.md, renewals.
    RenewAfterApplied = "renew-after-applied",
        "a renewal waits for the leader's applier, while the countdown runs on";
    /// docs/design/departures.md, renewals.
    CheckRenewalAfterApplied = "check-renewal-after-applied",
        "the permission for a renewal waits for the applier, while the countdown runs on";
    /// semantics.md 7.7.
    UnknownLeaseGone = "unknown-lease-gone",
        "a leader whose applier lags says that a lease which was just granted does not exist";
    /// docs/design/lease-checkpoints.md.
    LateCheckpoint = "late-checkpoint",
        "a lease is renewed while its checkpoint is on its way, and the next leader counts from that";
    /// docs/design/back-pressure.md.
    OverlayUnbounded = "overlay-unbounded",
        "the applier never waits for the committer";
    /// docs/design/back-pressure.md.
    BacklogUnbounded = "backlog-unbounded",
        "a follower takes entries however many wait for its applier";
    /// docs/design/back-pressure.md.
    ApplyQueueFlooded = "apply-queue-flooded",
        "orders to publish the view pile up in the queue of a stalled applier";
    /// docs/design/watches.md.
    ProgressStarved = "progress-starved",
        "each progress request replaces the one before, which waits for a watch thread that lags";
    /// docs/design/index-checkpoint.md.
    IndexDuringCompaction = "index-during-compaction",
        "a checkpoint of the key index is taken while a compaction has rows left to delete";
    /// docs/design/departures.md, responses in pieces.
    PiecesOfTwoRevisions = "pieces-of-two-revisions",
        "a list that a compaction has passed continues at the newest revision";
    /// docs/design/departures.md, renewals.
    RenewAfterQuorum = "renew-after-quorum",
        "a lease is extended only after a quorum has confirmed the leader, while the countdown runs on";
    /// docs/design/departures.md, renewals.
    CountdownDuringStart = "countdown-during-start",
        "leases count down on a leader that does not accept clients yet";
    /// docs/design/departures.md, proposals wait for a leader.
    AbandonedWithoutLeader = "abandoned-without-leader",
        "a proposal that waits for a leader outlives its caller";
    /// docs/design/snapshots.md.
    SnapshotsRepeated = "snapshots-repeated",
        "a follower whose log hangs answers heartbeats, and gets one snapshot after another";
    /// disk.md 2.5.
    LateSnapshotRecord = "late-snapshot-record",
        "a committer that lags records its snapshot behind a newer one of the leader";
    /// docs/design/elections.md.
    ImpatientCandidate = "impatient-candidate",
        "a candidate campaigns again before voters with slow disks have answered";
    /// docs/design/departures.md, apply beside raft.
    UsersBeforeView = "users-before-view",
        "a change of users is published before the view of the entries in front of it";
    /// docs/design/departures.md, apply beside raft.
    LastVoterRemoved = "last-voter-removed",
        "the removal of the last voter reaches raft";
    /// docs/design/mixed-clusters.md.
    MembersFromRows = "members-from-rows",
        "a start believes the rows of members that etcd 3.5 has left outdated";
    /// docs/design/restore.md.
    ConfStateOutdated = "conf-state-outdated",
        "a start keeps the row confState of the cluster before a restore";
    /// docs/design/back-pressure.md.
    CorrectionsUncommitted = "corrections-uncommitted",
        "the committer is not told of the rows that a start has corrected";
    /// docs/design/elections.md.
    SplitVotesRepeated = "split-votes-repeated",
        "candidates with slow disks retry an election within ticks of each other";
    /// docs/design/departures.md, the late commit of the db.
    LastCommitUnsynced = "last-commit-unsynced",
        "the commit of the last write reaches the disk only with the db or with the next write";
    /// docs/design/departures.md, slow followers.
    LogReadWithoutData = "log-read-without-data",
        "entries that a follower gets from the log files have lost their data";
    /// docs/design/repair.md.
    DivergenceIgnored = "divergence-ignored",
        "a member keeps running although the leader contradicts its committed entries";
    /// docs/design/repair.md.
    DivergenceOverwritten = "divergence-overwritten",
        "heartbeats lack the start of the term, so a snapshot overwrites a member that has diverged";
}

impl Bug {
    /// Returns the bug with this name.
    pub fn parse(name: &str) -> Option<Bug> {
        Bug::ALL.iter().copied().find(|bug| bug.name() == name)
    }
}
