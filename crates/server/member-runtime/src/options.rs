//! Options of a member.

use std::path::PathBuf;
use std::time::Duration;

use mainstay_membership::Member;
use mainstay_types::{ClusterId, DataDir, MemberId, Version, limits};

/// Everything that decides how a member boots and runs. The binary fills it from the flag table,
/// which checks times and sizes.
#[derive(Clone, Debug)]
pub struct Options {
    /// `--name`.
    pub name: String,
    /// `--data-dir`.
    pub data_dir: PathBuf,
    /// `--wal-dir`, or `member/wal` of the data directory.
    pub wal_dir: Option<PathBuf>,
    /// How to create the member in a directory without a log; ignored when there is one.
    pub bootstrap: Bootstrap,
    /// `--force-new-cluster`: remove the other members of a directory's cluster.
    pub force_new_cluster: bool,
    /// `--advertise-client-urls`, sorted.
    pub client_urls: Vec<String>,
    /// `--initial-cluster-version`: the version of a new cluster.
    pub initial_cluster_version: Version,
    /// `--hold-cluster-version`: only `etcdctl upgrade finalize` raises the version of a
    /// cluster that has one.
    pub hold_cluster_version: bool,
    /// `--max-learners`.
    pub learners_max: usize,
    /// `--heartbeat-interval`: one raft tick.
    pub tick: Duration,
    /// `--election-timeout`.
    pub election_timeout: Duration,
    /// `--max-round-interval`: how long a leader may keep a proposal for its next round.
    pub round_interval_max: Duration,
    /// `--pre-vote`.
    pub pre_vote: bool,
    /// `--initial-election-tick-advance`: the first election comes earlier once another member is
    /// connected.
    pub initial_election_tick_advance: bool,
    /// `--snapshot-count`: applied entries between raft snapshots.
    pub snapshot_count: u64,
    /// `--snapshot-catchup-entries`: entries kept behind a snapshot.
    pub snapshot_catchup_entries: u64,
    /// `--max-snapshots`; 0 keeps all.
    pub max_snapshots: usize,
    /// `--max-wals`; 0 keeps all.
    pub max_wals: usize,
    /// `--quota-backend-bytes` as given: 0 is etcd's default, negative no quota.
    pub quota_bytes: i64,
    /// `--backend-batch-interval`.
    pub backend_batch_interval: Duration,
    /// Time between two commits of a member with few but steady writes.
    pub backend_batch_interval_max: Duration,
    /// `--backend-batch-limit`: operations.
    pub backend_batch_ops: usize,
    /// `--max-txn-ops`.
    pub max_txn_ops: usize,
    /// `--max-request-bytes`.
    pub max_request_bytes: u64,
    /// `--compaction-batch-limit`: revisions deleted between two pauses. Both are split into
    /// smaller parts.
    pub compaction_batch: usize,
    /// `--compaction-sleep-interval`.
    pub compaction_pause: Duration,
    /// `--auto-compaction-mode` and `-retention`; `None` is off.
    pub auto_compaction: Option<AutoCompaction>,
    /// `--corrupt-check-time`: how often a leader compares the hashes of all members.
    pub corrupt_check_every: Option<Duration>,
    /// Gate `CompactHashCheck` and `--compact-hash-check-time`: how often a leader compares the
    /// members' hashes of past compactions.
    pub compact_hash_check_every: Option<Duration>,
    /// Gate `InitialCorruptCheck`: compare with the others before serving.
    pub initial_corrupt_check: bool,
    /// Whether leases count down only from `Handle::start_lease_countdown` on, and not as soon as
    /// the member is ready.
    pub defers_lease_countdown: bool,
    /// `--downgrade-check-time`: how often a leader checks whether a downgrade is complete.
    pub downgrade_check_every: Option<Duration>,
    /// Gate `LeaseCheckpoint` and `--lease-checkpoint-interval`: how often the remaining time of a
    /// long lease is written to the log.
    pub lease_checkpoint_every: Option<Duration>,
    /// Gate `LeaseCheckpointPersist`: lease checkpoints are stored below cluster version 3.6, too.
    pub persist_lease_checkpoints: bool,
    /// `--unsafe-old-members-with-auth`: with authentication on, accept members that apply some
    /// entries differently from 3.7.1.
    pub old_members_with_auth: bool,
    /// `--auth-token simple` and `--auth-token-ttl`: lifetime of an unused simple token; `None`
    /// when clients use another kind of tokens.
    pub simple_token_ttl: Option<Duration>,
    /// `--quota-auto-disarm-percent`: this member clears its NOSPACE alarm once its db has at most
    /// this percentage of the quota; 0 never.
    pub quota_auto_disarm_percent: u64,
    /// `--disk-reserve-megabytes`: MiB kept in reserve for a full disk; 0 none.
    pub disk_reserve_mib: u64,
    /// `--bootstrap-defrag-threshold-megabytes`: a start rewrites the db when that frees at least
    /// this many MiB; 0 never.
    pub bootstrap_defrag_threshold_mib: u64,
    /// `--watch-progress-notify-interval`.
    pub watch_progress_interval: Duration,
    /// `--warning-apply-duration`.
    pub warning_apply: Duration,
    /// `--repair-from-peers`: a start that finds its db damaged, missing or behind its log fetches
    /// that of another member. A running member gives its own db to others.
    pub repair_from_peers: bool,
    /// Receives the member's events.
    pub events: mainstay_events::Events,
    /// Set with `--archive-url`.
    pub archive: Option<std::sync::Arc<crate::archive::ArchiveLink>>,
    /// `--scrub-period`: how often every page of the db is checked; zero is never.
    pub scrub_period: Duration,
    /// `--scrub-rate`: bytes checked per second.
    pub scrub_bytes_per_second: u64,
    /// How long a repair keeps asking the other members.
    pub repair_timeout: Duration,
    /// The members of `--initial-cluster`. A repair asks them when the directory may not name all
    /// members.
    pub initial_cluster: Vec<Member>,
    /// `--unsafe-no-fsync`.
    pub no_fsync: bool,
    /// Limits of memory, see [`ByteLimits::for_memory`].
    pub limits: ByteLimits,
}

/// Limits of the queues between a client and the db file, in bytes. `mainstay_types::limits`
/// describes each.
#[derive(Clone, Copy, Debug)]
pub struct ByteLimits {
    /// [`limits::PROPOSAL_WINDOW_BYTES`].
    pub proposals: u64,
    /// [`limits::RAFT_BACKLOG_BYTES_MAX`].
    pub backlog: u64,
    /// [`limits::CATCHUP_BYTES_MAX`].
    pub catchup: u64,
    /// [`limits::OVERLAY_BYTES_MAX`].
    pub overlay: u64,
    /// [`limits::SNAPSHOT_BYTES`].
    pub snapshot: u64,
    /// [`limits::WATCH_QUEUE_BYTES_MAX`].
    pub watch_queue: u64,
    /// [`limits::WATCH_OUTBOXES_BYTES_MAX`].
    pub watch_outboxes: u64,
    /// Previous values of one revision that watchers can get: an eighth of the memory.
    pub previous_values: u64,
}

impl ByteLimits {
    /// Returns the limits for a member that may use `memory` bytes.
    pub fn for_memory(memory: u64) -> ByteLimits {
        let full = limits::MEMORY_FOR_FULL_LIMITS_BYTES;
        let shrink =
            |limit: u64| (limit * memory.min(full) / full).max(limits::SHRUNK_LIMIT_BYTES_MIN);
        ByteLimits {
            proposals: shrink(limits::PROPOSAL_WINDOW_BYTES),
            backlog: shrink(limits::RAFT_BACKLOG_BYTES_MAX),
            catchup: shrink(limits::CATCHUP_BYTES_MAX),
            overlay: shrink(limits::OVERLAY_BYTES_MAX),
            snapshot: shrink(limits::SNAPSHOT_BYTES),
            watch_queue: shrink(limits::WATCH_QUEUE_BYTES_MAX as u64),
            watch_outboxes: shrink(limits::WATCH_OUTBOXES_BYTES_MAX as u64),
            previous_values: memory / 8,
        }
    }

    /// Returns the limit of the overlay while the cluster needs a member whose db cannot grow. The
    /// overlay has to take every write ahead of the alarm, or no deletion is ever applied.
    pub fn overlay_on_full_disk(&self) -> u64 {
        // Two windows each in raft's queue and in the member's own, and four from followers.
        2 * self.overlay + self.backlog + 8 * self.proposals
    }
}

impl Default for ByteLimits {
    fn default() -> ByteLimits {
        ByteLimits::for_memory(u64::MAX)
    }
}

/// How to create a member in a directory without a log. Made from the flags, and from the responses
/// of other members or a discovery service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Bootstrap {
    /// An initial member of a new cluster. All initial members must be given one list.
    New {
        /// The id of this member.
        me: MemberId,
        /// All of them, with ids, names and peer URLs.
        members: Vec<Member>,
    },
    /// A member that was added to a running cluster.
    Join {
        /// The cluster.
        cluster: ClusterId,
        /// The id of this member.
        me: MemberId,
        /// The members as the cluster has them.
        members: Vec<Member>,
    },
}

impl Bootstrap {
    /// Returns the settings for a new cluster of one.
    pub fn single(name: &str, peer_urls: Vec<String>, token: &str) -> Bootstrap {
        let me = mainstay_membership::member_id(&peer_urls, token, None);
        let member = Member { id: me, name: name.to_owned(), peer_urls, ..Member::default() };
        Bootstrap::New { me, members: vec![member] }
    }

    /// Returns all given members.
    pub fn members(&self) -> &[Member] {
        match self {
            Bootstrap::New { members, .. } | Bootstrap::Join { members, .. } => members,
        }
    }
}

/// Automatic compaction of old revisions (semantics 5.7).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoCompaction {
    /// Keep what changed within this time.
    Periodic(Duration),
    /// Keep this many revisions.
    Revision(i64),
}

impl Options {
    /// Returns the timeout of a request: 5 s and two election timeouts (etcd, `ReqTimeout`).
    pub fn request_timeout(&self) -> Duration {
        Duration::from_secs(5) + 2 * self.election_timeout
    }

    /// Returns the ticks of an election timeout (etcd divides and rounds down).
    pub fn election_ticks(&self) -> usize {
        (self.election_timeout.as_millis() / self.tick.as_millis().max(1)).max(1) as usize
    }

    /// Returns the smallest lease TTL in seconds: 1.5 election timeouts, rounded up.
    pub fn min_lease_ttl(&self) -> i64 {
        let millis = self.election_timeout.as_millis() as i64 * 3 / 2;
        (millis + 999) / 1000
    }

    /// Returns the paths in the data directory.
    pub fn layout(&self) -> DataDir {
        DataDir::at(&self.data_dir, self.wal_dir.clone().unwrap_or_default())
    }

    /// Returns `member/` of the data directory.
    pub fn member_dir(&self) -> PathBuf {
        self.layout().member
    }

    /// Returns the directory of the WAL.
    pub fn wal_path(&self) -> PathBuf {
        self.layout().wal
    }

    /// Returns the directory of the `.snap` files and the db.
    pub fn snap_path(&self) -> PathBuf {
        self.layout().snap
    }

    /// Returns the path of the db file.
    pub fn db_path(&self) -> PathBuf {
        self.layout().db
    }

    /// Returns the path of the file with the checksums of the db's pages.
    pub fn checksums_path(&self) -> PathBuf {
        self.layout().checksums()
    }

    /// Returns the path of the checkpoint of the key index.
    pub fn index_path(&self) -> PathBuf {
        self.layout().index_checkpoint()
    }
}

impl Default for Options {
    /// etcd's defaults, with the data in `default.etcd`.
    fn default() -> Options {
        use mainstay_types::limits as l;
        Options {
            name: "default".into(),
            data_dir: "default.etcd".into(),
            wal_dir: None,
            bootstrap: Bootstrap::single(
                "default",
                vec!["http://localhost:2380".into()],
                "etcd-cluster",
            ),
            force_new_cluster: false,
            client_urls: vec!["http://localhost:2379".into()],
            initial_cluster_version: Version::major_minor(3, 7),
            hold_cluster_version: true,
            learners_max: l::LEARNERS_DEFAULT,
            tick: Duration::from_millis(100),
            election_timeout: Duration::from_secs(1),
            round_interval_max: Duration::from_millis(4),
            pre_vote: true,
            initial_election_tick_advance: true,
            snapshot_count: l::SNAPSHOT_COUNT_DEFAULT,
            snapshot_catchup_entries: l::SNAPSHOT_CATCHUP_ENTRIES_DEFAULT,
            max_snapshots: 5,
            max_wals: 5,
            quota_bytes: 0,
            backend_batch_interval: Duration::from_millis(100),
            backend_batch_interval_max: Duration::from_secs(3),
            backend_batch_ops: l::BACKEND_BATCH_OPS_DEFAULT,
            max_txn_ops: l::TXN_OPS_DEFAULT,
            max_request_bytes: l::REQUEST_BYTES_DEFAULT,
            compaction_batch: l::COMPACTION_BATCH_DEFAULT,
            compaction_pause: Duration::from_millis(10),
            auto_compaction: None,
            corrupt_check_every: None,
            compact_hash_check_every: None,
            initial_corrupt_check: false,
            defers_lease_countdown: false,
            downgrade_check_every: Some(Duration::from_secs(5)),
            lease_checkpoint_every: None,
            persist_lease_checkpoints: false,
            old_members_with_auth: false,
            simple_token_ttl: Some(Duration::from_secs(300)),
            quota_auto_disarm_percent: 0,
            disk_reserve_mib: l::DISK_RESERVE_MIB_DEFAULT,
            bootstrap_defrag_threshold_mib: 0,
            watch_progress_interval: Duration::from_secs(600),
            warning_apply: Duration::from_millis(100),
            repair_from_peers: true,
            events: mainstay_events::Events::default(),
            archive: None,
            repair_timeout: Duration::from_secs(60),
            scrub_period: Duration::from_secs(24 * 3600),
            scrub_bytes_per_second: 16 << 20,
            initial_cluster: Vec::new(),
            no_fsync: false,
            limits: ByteLimits::default(),
        }
    }
}
