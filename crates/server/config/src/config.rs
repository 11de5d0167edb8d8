//! The typed configuration of a member.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use mainstay_types::{TlsVersion, Version};

use crate::{Gates, Url};

/// The complete, validated configuration. Zeros that etcd replaces are already replaced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// Name of this member.
    pub name: String,
    /// Data directory, never empty.
    pub data_dir: PathBuf,
    /// Separate directory for the WAL. By default, the WAL is in the data directory.
    pub wal_dir: Option<PathBuf>,
    /// Number of applied entries between raft snapshots, at least 1.
    pub snapshot_count: u64,
    /// Number of entries that are kept after a snapshot, for followers that lag. At least 1.
    pub snapshot_catchup_entries: u64,
    /// Duration of a raft tick.
    pub heartbeat_interval: Duration,
    /// Election timeout, at least five heartbeats.
    pub election_timeout: Duration,
    /// Whether the first election may start early.
    pub initial_election_tick_advance: bool,
    /// Listen URLs for other members.
    pub listen_peer_urls: Vec<Url>,
    /// Listen URLs for clients.
    pub listen_client_urls: Vec<Url>,
    /// Listen URLs for clients that use HTTP only. If set, [`Config::listen_client_urls`] serve
    /// only gRPC.
    pub listen_client_http_urls: Vec<Url>,
    /// Listen URLs for metrics and health only.
    pub listen_metrics_urls: Vec<Url>,
    /// Peer URLs written to the membership at bootstrap.
    pub initial_advertise_peer_urls: Vec<Url>,
    /// Client URLs published to the cluster.
    pub advertise_client_urls: Vec<Url>,
    /// Initial members as `name=url,...`. Used only by a member without a log. Empty if discovery
    /// provides the members.
    pub initial_cluster: String,
    /// Whether a member without a log bootstraps a cluster or joins one.
    pub initial_cluster_state: ClusterState,
    /// The v3 discovery service.
    pub discovery: DiscoveryConfig,
    /// URL of the cluster at a v2 discovery service. Empty if unused.
    pub discovery_url: String,
    /// Proxy for [`Config::discovery_url`]. Empty if unused.
    pub discovery_proxy: String,
    /// Domain whose SRV records contain the members. Empty if unused.
    pub discovery_srv: String,
    /// Suffix of the service names in SRV queries.
    pub discovery_srv_name: String,
    /// Whether a member with a log becomes the only member of its cluster.
    pub force_new_cluster: bool,
    /// Token that is part of the hash for cluster and member ids.
    pub initial_cluster_token: String,
    /// Cluster version at bootstrap (not in etcd, default 3.7).
    pub initial_cluster_version: Version,
    /// Whether the cluster version stays until an operator raises it (not in etcd, default true).
    /// Otherwise the leader raises it to the highest version that all members support, as in etcd.
    pub hold_cluster_version: bool,
    /// Read timeout for connections between members, at least 5 s.
    pub peer_read_timeout: Duration,
    /// Write timeout for connections between members, at least 5 s.
    pub peer_write_timeout: Duration,
    /// Number of `.snap` files to keep. 0 keeps all.
    pub max_snapshots: u64,
    /// Number of WAL files to keep. 0 keeps all.
    pub max_wals: u64,
    /// Settings of the database.
    pub backend: BackendConfig,
    /// Maximum number of operations in one list of a transaction.
    pub max_txn_ops: u64,
    /// Maximum size of a proposed request.
    pub max_request_bytes: u64,
    /// Maximum number of HTTP/2 streams per client connection.
    pub max_concurrent_streams: u32,
    /// Keepalive settings of client connections.
    pub keepalive: KeepaliveConfig,
    /// Settings that concern the operating system.
    pub system: SystemConfig,
    /// Whether the JSON gateway is served.
    pub enable_grpc_gateway: bool,
    /// Whether the v2 API is served.
    pub enable_v2: bool,
    /// Feature gates.
    pub gates: Gates,
    /// Whether raft runs a pre-vote before an election.
    pub pre_vote: bool,
    /// Whether membership changes that would lose the quorum are refused.
    pub strict_reconfig_check: bool,
    /// Maximum number of learners.
    pub max_learners: u64,
    /// Settings for the compaction of old revisions.
    pub compaction: CompactionConfig,
    /// Interval of progress notifications for watchers.
    pub watch_progress_notify_interval: Duration,
    /// Interval of corruption checks with other members. Zero disables them.
    pub corrupt_check_time: Duration,
    /// Interval of comparisons of compaction hashes.
    pub compact_hash_check_time: Duration,
    /// Interval of checks for a downgrade. Zero disables them.
    pub downgrade_check_time: Duration,
    /// Whether this member accepts older members while authentication is on, which apply some
    /// requests differently than 3.7.1 (not in etcd).
    pub old_members_with_auth: bool,
    /// Whether a start repairs damaged or missing files from another member (not in etcd, default
    /// true).
    pub repair_from_peers: bool,
    /// Longest time for which a leader keeps a write for its next round. Zero sends it at once.
    pub max_round_interval: Duration,
    /// The continuous backup, if there is one.
    pub archive: Option<ArchiveConfig>,
    /// Checks of the pages of the db.
    pub scrub: ScrubConfig,
    /// Interval of lease checkpoints, at least 1 s. Used with the feature gate `LeaseCheckpoint`.
    pub lease_checkpoint_interval: Duration,
    /// Applying an entry is logged if it takes longer.
    pub warning_apply_duration: Duration,
    /// Unary calls are logged if they take longer.
    pub warning_unary_request_duration: Duration,
    /// TLS for client connections.
    pub client_tls: TlsFiles,
    /// TLS for connections between members.
    pub peer_tls: TlsFiles,
    /// Validity of self-signed certificates in years, at least 1.
    pub self_signed_cert_validity: u64,
    /// Origins that browsers may send requests from. `*` allows all.
    pub cors: Vec<String>,
    /// Host names that HTTP requests without TLS may use. `*` allows all. Never empty: an empty
    /// text becomes a list with an empty name, which matches no host.
    pub host_whitelist: Vec<String>,
    /// Minimum TLS version for all connections.
    pub tls_min_version: TlsVersion,
    /// Maximum TLS version. `None` allows the newest.
    pub tls_max_version: Option<TlsVersion>,
    /// Allowed suites for TLS 1.2, by IANA's names. `None` allows all supported suites. Suites of
    /// TLS 1.3 cannot be chosen. A list with only those leaves none for TLS 1.2.
    pub cipher_suites: Option<Vec<String>>,
    /// Settings for logins.
    pub auth: AuthConfig,
    /// Settings of the log.
    pub log: LogConfig,
    /// Settings of the audit log (not in etcd). `None` disables it.
    pub audit: Option<AuditConfig>,
    /// Whether the durations of gRPC calls are exported as histograms.
    pub metrics_extensive: bool,
    /// Whether requests are counted by client and key.
    pub insight: bool,
    /// A valid text for [`crate::PrefixQuota::parse_list`].
    pub prefix_quota: String,
    /// Whether `/debug/pprof/` is answered.
    pub enable_pprof: bool,
    /// The export of traces, if it is on.
    pub tracing: Option<TracingConfig>,
    /// Whether no setting was configured. See [`crate::greeting`].
    pub all_defaults: bool,
}

/// Value of `--initial-cluster-state`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClusterState {
    /// The member bootstraps a new cluster.
    New,
    /// The member joins an existing cluster.
    Existing,
}

impl fmt::Display for ClusterState {
    /// Writes the value of the flag.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ClusterState::New => "new",
            ClusterState::Existing => "existing",
        })
    }
}

/// Settings of the v3 discovery service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiscoveryConfig {
    /// Endpoints of the service. Empty if unused.
    pub endpoints: Vec<String>,
    /// Token of the cluster at the service. Empty if and only if there are no endpoints.
    pub token: String,
    /// Timeout for connecting.
    pub dial_timeout: Duration,
    /// Timeout for a request.
    pub request_timeout: Duration,
    /// Idle time after which the connection is probed.
    pub keepalive_time: Duration,
    /// Timeout for the response to a probe.
    pub keepalive_timeout: Duration,
    /// Whether the connection is unencrypted if no TLS files are configured.
    pub insecure_transport: bool,
    /// Whether the service's certificate is accepted without verification.
    pub insecure_skip_verify: bool,
    /// Client certificate, PEM.
    pub cert: Option<PathBuf>,
    /// Private key of the client certificate, PEM.
    pub key: Option<PathBuf>,
    /// CAs for the service's certificate, PEM.
    pub ca: Option<PathBuf>,
    /// User name at the service. Empty for none.
    pub user: String,
    /// Password of the user.
    pub password: Password,
}

/// A password, which is hidden in debug output.
#[derive(Clone, PartialEq, Eq)]
pub struct Password(String);

impl Password {
    /// Wraps a password.
    pub fn new(text: String) -> Password {
        Password(text)
    }

    /// Returns the password in plain text.
    pub fn text(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_empty() { "none" } else { "..." })
    }
}

/// Settings for the size of the database and its commits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackendConfig {
    /// Percentage of the quota below which this member clears its NOSPACE alarm, at most 95. 0
    /// disables that (not in etcd).
    pub quota_auto_disarm_percent: u64,
    /// MiB to reserve for a full disk, at most 1/16 of the disk. 0 disables the reserve (not in
    /// etcd).
    pub disk_reserve_megabytes: u64,
    /// The db is defragmented at startup if that frees at least this many MiB. 0 disables that.
    pub bootstrap_defrag_threshold_megabytes: u64,
    /// Maximum size of the database in bytes. `None` means no limit.
    pub quota_bytes: Option<u64>,
    /// Maximum time between commits.
    pub batch_interval: Duration,
    /// The same flag, for a member with few but steady writes.
    pub batch_interval_max: Duration,
    /// Maximum number of operations between commits.
    pub batch_limit: u64,
}

/// Settings that concern the operating system.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SystemConfig {
    /// Other values for the limits that can turn a client away (not in etcd).
    pub limits: mainstay_limits::Overrides,
    /// Locks the process's memory, so that it is not swapped out.
    pub memory_mlock: bool,
    /// Lets other processes listen on the same ports.
    pub reuse_port: bool,
    /// Does not wait until written data is on disk.
    pub no_fsync: bool,
}

/// Checks of the pages of the db against their checksums.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScrubConfig {
    /// Period in which every page of the db is checked once (not in etcd, default 24 h). Zero
    /// disables the checks.
    pub period: Duration,
    /// Maximum rate of these checks in MB/s (not in etcd, default 16).
    pub rate_megabytes: u64,
}

/// Keepalive settings of client connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeepaliveConfig {
    /// Minimum time between a client's pings. Faster clients are disconnected.
    pub min_time: Duration,
    /// Interval of the server's pings. Zero disables them.
    pub interval: Duration,
    /// Timeout for the response to a ping. Zero means no timeout.
    pub timeout: Duration,
}

/// Settings for the compaction of old revisions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CompactionConfig {
    /// Automatic compaction.
    pub auto: AutoCompaction,
    /// Number of revisions that are deleted in one step, at least 1.
    pub batch_limit: u64,
    /// Pause between two steps.
    pub sleep_interval: Duration,
}

/// TLS files for client connections, or for connections between members.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TlsFiles {
    /// Certificate chain, PEM. Set if and only if the key is.
    pub cert: Option<PathBuf>,
    /// Private key, PEM.
    pub key: Option<PathBuf>,
    /// CAs for the certificates of clients, PEM.
    pub trusted_ca: Option<PathBuf>,
    /// Whether client certificates are required explicitly.
    pub cert_auth: bool,
    /// Revocation list, DER or PEM.
    pub crl: Option<PathBuf>,
    /// Whether this member makes a self-signed certificate, because none is configured. Members
    /// then accept any certificate of each other.
    pub auto: bool,
    /// Certificate chain for outgoing connections, PEM, if it differs. Set if and only if its key
    /// is. Only between members.
    pub client_cert: Option<PathBuf>,
    /// Private key for `client_cert`, PEM.
    pub client_key: Option<PathBuf>,
    /// Allowed common names of client certificates. Empty allows all. Only between members.
    pub allowed_cns: Vec<String>,
    /// Allowed host names of client certificates. Empty allows all. Never set together with
    /// [`TlsFiles::allowed_cns`].
    pub allowed_hostnames: Vec<String>,
    /// Whether a client's address may differ from its certificate. Only between members.
    pub skip_client_san_verification: bool,
}

impl TlsFiles {
    /// Returns whether clients must have a certificate, explicitly or because CAs are
    /// configured.
    pub fn requires_caller_cert(&self) -> bool {
        self.cert_auth || self.trusted_ca.is_some()
    }
}

/// Kinds of automatic compaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AutoCompaction {
    /// No automatic compaction.
    Off,
    /// Compacts revisions that are older than this.
    Periodic(Duration),
    /// Keeps this many revisions.
    Revision(i64),
}

/// Settings of the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogConfig {
    /// `debug`, `info`, `warn`, `error`, `dpanic`, `panic` or `fatal`.
    pub level: String,
    /// Format of a line.
    pub format: LogFormat,
    /// Outputs, each of which gets every line.
    pub outputs: Vec<LogOutput>,
    /// Rotation of the log file. Requires exactly one file among the outputs.
    pub rotation: Option<LogRotation>,
}

/// Format of a log line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    /// A JSON object.
    Json,
    /// Text for humans.
    Console,
}

/// Destination of log lines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogOutput {
    /// Standard error.
    Stderr,
    /// systemd's journal.
    Journal,
    /// Standard output.
    Stdout,
    /// A file.
    File(PathBuf),
}

/// Rotation of a log file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogRotation {
    /// File size in bytes at which a new file begins.
    pub bytes_max: u64,
    /// Days after which old files are deleted. 0 keeps them forever.
    pub days_max: u32,
    /// Number of old files to keep. 0 keeps all.
    pub backups_max: u32,
    /// Whether old files are compressed.
    pub compress: bool,
    /// Whether the names of old files contain local time instead of UTC.
    pub local_time: bool,
}

/// Settings of the audit log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuditConfig {
    /// Path of the log file.
    pub path: PathBuf,
    /// Path of the policy file. `None` means the built-in policy.
    pub policy: Option<PathBuf>,
    /// Rotation of the log file. `None` disables it.
    pub rotation: Option<LogRotation>,
}

/// Settings for logins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuthConfig {
    /// bcrypt cost of passwords, 4 to 31.
    pub bcrypt_cost: u32,
    /// Kind of tokens and their options, as configured. The component that makes tokens parses
    /// them.
    pub token: String,
    /// Lifetime of a simple token.
    pub token_ttl: Duration,
}

/// The flags `--archive-*`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ArchiveConfig {
    /// The store.
    pub url: String,
    /// File with settings of the store.
    pub config: Option<PathBuf>,
    /// The key file.
    pub keys: Option<PathBuf>,
    /// Time between two log objects.
    pub interval: Duration,
    /// Time for which objects are kept. Zero is for ever.
    pub retention: Duration,
    /// Bytes of the log that are kept for the archive.
    pub log_bytes: u64,
    /// Whether a lone member starts from the archive.
    pub restore: Option<ArchiveRestore>,
    /// Whether a data directory without a log is a standby.
    pub follow: bool,
}

/// The values of `--archive-restore`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ArchiveRestore {
    /// With an empty archive, an empty directory founds a cluster.
    IfEmpty,
    /// An empty archive is an error.
    Required,
}

/// Settings of `--enable-distributed-tracing`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TracingConfig {
    /// `host:port` of the collector.
    pub address: String,
    /// `service.name`.
    pub service_name: String,
    /// `service.instance.id`; empty for none.
    pub instance_id: String,
    /// Traced calls of a million without a parent.
    pub sampling_rate: i64,
}
