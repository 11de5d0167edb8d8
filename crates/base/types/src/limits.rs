//! All resource limits, and where each value comes from.
//!
//! "(etcd)" marks a value taken from upstream, on which clients rely. "(Mainstay)" marks a value
//! chosen for this project. The name of a size or time limit includes its unit.
//!
//! The comments use these terms (see docs/glossary.md):
//! - A *call* is one gRPC or HTTP request, and a *shard* is a thread that serves client calls.
//! - A *memory reservation* is a portion of the memory budget that all clients share.
//! - A connection is *untrusted* until its client has authenticated or, if authentication is
//!   disabled, has sent one complete request.
//! - The *disk reserve* is a preallocated file whose space is released when the disk is full.
//! - The *archive* is the continuous backup, which stores Raft entries in *log objects*.
//! - *Insight* collects the statistics for reports on traffic, slow requests and cluster events.

use std::time::Duration;

/// Size of a WAL segment, after which a new one is started (etcd, `wal.SegmentSizeBytes`).
pub const WAL_SEGMENT_BYTES: u64 = 64 * 1000 * 1000;
/// Maximum size of a WAL record when reading, enough for a whole segment plus the
/// largest request (Mainstay).
pub const WAL_RECORD_BYTES_MAX: u64 = 512 << 20;

/// Default of `--max-request-bytes` (etcd).
pub const REQUEST_BYTES_DEFAULT: u64 = 1_572_864;
/// Maximum overhead of gRPC beyond `--max-request-bytes` (etcd, `grpcOverheadBytes`).
pub const GRPC_OVERHEAD_BYTES: u64 = 512 * 1024;
/// Default of `--max-txn-ops` (etcd).
pub const TXN_OPS_DEFAULT: usize = 128;
/// Maximum nesting depth of transactions (Mainstay). This allows each of etcd's default 128
/// operations to be a transaction nested in the previous one.
pub const TXN_DEPTH_MAX: usize = TXN_OPS_DEFAULT + 1;

/// Maximum lease TTL in seconds (etcd).
pub const LEASE_TTL_SECONDS_MAX: i64 = 9_000_000_000;
/// Maximum number of expired leases revoked per expiry check. Upstream checks twice per second
/// (etcd, `leaseRevokeRate` / 2).
pub const LEASE_REVOKES_PER_RUN: usize = 500;
/// Maximum number of lease checkpoints in one log entry (etcd, `maxLeaseCheckpointBatchSize`).
pub const LEASE_CHECKPOINTS_PER_ENTRY: usize = 1000;
/// Maximum number of lease checkpoint entries that a leader proposes every half second. Upstream
/// allows 500 (`leaseCheckpointRate`), but waits for each one. Mainstay does not wait, so it uses a
/// lower limit that amounts to at most 1 MiB.
pub const LEASE_CHECKPOINT_ENTRIES_PER_RUN: usize = 50;

/// Maximum revision accepted from a database (Mainstay). Normal operation never reaches it, so a
/// larger revision indicates corruption, and could overflow on later writes.
pub const REVISION_MAX: i64 = 1 << 62;
/// Maximum key version accepted from a database (Mainstay). Reaching it would take a million puts
/// per second for a thousand years.
pub const KEY_VERSION_MAX: i64 = 1 << 55;

/// Default quota of the backend in bytes (etcd).
pub const QUOTA_BYTES_DEFAULT: i64 = 2 * 1024 * 1024 * 1024;

/// Default number of applied entries between Raft snapshots (etcd 3.6).
pub const SNAPSHOT_COUNT_DEFAULT: u64 = 10_000;
/// Maximum bytes of applied entries between Raft snapshots (Mainstay). Startup must hold
/// these entries in memory.
pub const SNAPSHOT_BYTES: u64 = 256 << 20;
/// Default number of entries retained for slow followers after a snapshot (etcd).
pub const SNAPSHOT_CATCHUP_ENTRIES_DEFAULT: u64 = 5_000;

/// Maximum number of committed but unapplied entries before proposals have to wait (etcd,
/// `maxGapBetweenApplyAndCommitIndex`).
pub const APPLY_BACKLOG_ENTRIES_MAX: u64 = 5_000;
/// Maximum number of unconfirmed ReadIndex requests before a leader drops new ones (Mainstay).
pub const READS_UNCONFIRMED_MAX: usize = 65_536;
/// Maximum number of proposals queued for the consensus thread (Mainstay).
pub const PROPOSALS_WAITING_MAX: usize = 16_384;

/// Memory used by an idle connection (measured). Like the next two sizes, it serves to tell which
/// client uses the memory, and not how much is free.
pub const CONNECTION_BYTES: usize = 24 << 10;
/// Memory used by a call with small messages (measured with unread watch streams).
pub const CALL_BYTES: usize = 12 << 10;
/// Memory used by a watcher, excluding its keys (measured, rounded up).
pub const WATCHER_BYTES: usize = 512;
/// Messages up to this size are covered by [`CALL_BYTES`] and reserve no extra memory (Mainstay).
pub const SMALL_MESSAGE_BYTES_MAX: usize = 4 << 10;
/// Maximum memory reserved for a message of unknown length (Mainstay). A longer message is
/// accounted for once it is complete.
pub const UNKNOWN_LENGTH_BYTES_MAX: usize = 8 << 20;
/// Memory reservations up to this size may overtake larger ones in the queue (Mainstay).
pub const SMALL_RESERVATION_BYTES_MAX: usize = 64 << 10;
/// Bytes that a client may send before it has authenticated, without having to reserve memory for
/// them. They are counted until the connection becomes idle (Mainstay).
pub const UNTRUSTED_GUARANTEED_BYTES: usize = 32 << 10;
/// Maximum number of calls per connection that may be reset before the server has seen them
/// (Mainstay). Even well-behaved clients reset many calls when the server pauses.
pub const RESET_CALLS_MAX: usize = 32_768;

/// Memory overhead per log entry or database row, which counts toward the limits below (Mainstay).
pub const ITEM_OVERHEAD_BYTES: u64 = 128;
/// Maximum bytes of in-flight client proposals per member, beyond which clients wait (Mainstay).
/// Including abandoned proposals, up to twice as many bytes may be queued for Raft.
pub const PROPOSAL_WINDOW_BYTES: u64 = 64 << 20;
/// Maximum bytes of unapplied Raft entries, which one message may overshoot (Mainstay). At the
/// limit, proposals are queued and a follower stops accepting entries.
pub const RAFT_BACKLOG_BYTES_MAX: u64 = 64 << 20;
/// Maximum bytes of applied entries kept in memory for slow followers (Mainstay). Older entries
/// are read from the WAL.
pub const CATCHUP_BYTES_MAX: u64 = 16 << 20;
/// Minimum free disk space required to retain WAL segments for a follower or the archive.
pub const KEPT_LOG_FREE_BYTES_MIN: u64 = 8 * WAL_SEGMENT_BYTES;
/// Maximum bytes of applied rows not yet written to the database, which one entry may overshoot
/// (Mainstay). At the limit, the applier waits. More is allowed while the disk is full, so that
/// alarms and deletions can still be applied.
pub const OVERLAY_BYTES_MAX: u64 = 64 << 20;

/// Lower bound for the limits that shrink when memory is short (Mainstay). It fits two requests of
/// the default maximum size.
pub const SHRUNK_LIMIT_BYTES_MIN: u64 = 4 << 20;

/// Maximum number of responses queued in a watch stream before its watchers switch to reading
/// history (Mainstay; etcd uses 128).
pub const WATCH_OUTBOX_RESPONSES_MAX: usize = 256;
/// Maximum bytes queued in one watch stream (Mainstay).
pub const WATCH_OUTBOX_BYTES_MAX: usize = 8 << 20;
/// Maximum bytes queued across all watch streams of a gRPC proxy (Mainstay). A shared event counts
/// once for each stream that queues it.
pub const WATCH_OUTBOXES_BYTES_MAX: usize = 64 << 20;
/// Number of watch stream tasks woken in one batch (Mainstay). Responses to other calls may have to
/// wait for a whole batch.
pub const WATCH_WAKES_PER_BATCH: usize = 16;
/// Maximum number of distinct revisions in one catch-up response (etcd, `watchBatchMaxRevs`).
pub const WATCH_CATCHUP_REVISIONS_MAX: usize = 1_000;

/// Size of each blob in a snapshot stream (etcd, `snapshotSendBufferSize`).
pub const SNAPSHOT_BLOB_BYTES: usize = 32 * 1024;

/// Default number of revisions deleted per compaction step (etcd, `--compaction-batch-limit`).
pub const COMPACTION_BATCH_DEFAULT: usize = 1_000;
/// Default number of operations between backend commits (etcd, `--backend-batch-limit`).
pub const BACKEND_BATCH_OPS_DEFAULT: usize = 10_000;

/// Key size limit of the bolt format in bytes (bbolt, `MaxKeySize`).
pub const BOLT_KEY_BYTES_MAX: usize = 32_768;
/// Value size limit of the bolt format in bytes (bbolt, `MaxValueSize`).
pub const BOLT_VALUE_BYTES_MAX: usize = (1 << 31) - 2;

/// Default of `--max-learners` (etcd).
pub const LEARNERS_DEFAULT: usize = 1;

/// Maximum bytes of unsent responses per streaming call, including storage overhead. At the limit,
/// the call's handler waits (Mainstay).
pub const STREAM_UNSENT_BYTES_MAX: usize = 512 * 1024;
/// Once all streaming calls on a thread have this many unsent bytes in total, the per-call limit
/// drops to [`STREAM_UNSENT_BYTES_MAX_UNDER_LOAD`] (Mainstay).
pub const STREAMS_UNSENT_BYTES_THRESHOLD: usize = 4 << 20;
/// The reduced per-call limit that applies above [`STREAMS_UNSENT_BYTES_THRESHOLD`] (Mainstay).
pub const STREAM_UNSENT_BYTES_MAX_UNDER_LOAD: usize = 1024;
/// Stream messages up to this size are coalesced into one frame (Mainstay).
pub const STREAM_COALESCED_MESSAGE_BYTES_MAX: usize = 2 * 1024;
/// Size at which a frame of coalesced messages is sent. One more message brings it close to the
/// default HTTP/2 frame size (Mainstay).
pub const STREAM_COALESCED_FRAME_BYTES_MAX: usize = 14 * 1024;
/// Maximum bytes that a connection buffers in one poll before writing to the socket (Mainstay).
pub const CONNECTION_WRITE_BUFFER_BYTES_MAX: usize = 128 * 1024;
/// Maximum length of a response in bytes (etcd, `maxSendBytes`).
pub const RESPONSE_BYTES_MAX: usize = i32::MAX as usize;
/// How long a stalled client may hold memory that other clients are waiting for (Mainstay).
pub const STALL_SECONDS_MAX: u64 = 5;
/// A client is stalled unless it sends this many bytes, one HTTP/2 frame, within
/// [`STALL_SECONDS_MAX`] (Mainstay).
pub const CLIENT_PROGRESS_BYTES_MIN: usize = 16 << 10;
/// Time limit for a TLS handshake in seconds (etcd 3.7.1, CVE-2026-73500).
pub const HANDSHAKE_SECONDS_MAX: u64 = 10;
/// Timeout for a client's first bytes, and for the headers of an HTTP/1 request (etcd).
pub const HEADER_SECONDS_MAX: u64 = 300;
/// Maximum number of header fields in an HTTP/1 request (Mainstay; Go limits only their size).
pub const HEADER_FIELDS_MAX: usize = 1_024;
/// Number of connections that a listener accepts beyond its limit (Mainstay). They are served if
/// they turn out to be health probes, and have to wait otherwise.
pub const SPARE_CONNECTIONS: usize = 16;
/// Connection limit of the metrics listeners when file descriptors are scarce (Mainstay).
pub const METRICS_CONNECTIONS_MIN: u64 = 16;
/// Maximum size of a request's headers (Mainstay; Go allows 1 MiB for HTTP and 16 MiB for gRPC).
pub const HEADER_BYTES_MAX: usize = 64 * 1024;
/// Maximum bytes of unread request body to drain after responding, so that the connection can stay
/// open (Go's `net/http`, `maxPostHandlerReadBytes`).
pub const REQUEST_DRAIN_BYTES_MAX: usize = 256 << 10;
/// Maximum number of path components in the v2 API (Mainstay). Each may need its own key, and a
/// transaction is limited to 128 operations.
pub const V2_PATH_DEPTH_MAX: usize = 60;
/// Maximum number of distinct `client-api-version` values that are counted separately. Any further
/// value is counted as `other` (Mainstay).
pub const CLIENT_API_VERSIONS_MAX: usize = 64;
/// Maximum size of a peer's request to `/leases`, `/leases/internal` (etcd,
/// `maxLeaseHTTPRequestSize`) or `/members/hashkv` (Mainstay).
pub const PEER_REQUEST_BYTES_MAX: usize = 64 * 1024;
/// Number of file descriptors withheld from clients (etcd, `reservedInternalFDNum`). They cover the
/// WAL, the database, outgoing peer connections and [`PEER_CONNECTIONS_MIN`] incoming ones.
pub const RESERVED_FDS: u64 = 150;
/// Limit on incoming peer connections when file descriptors are scarce (Mainstay; etcd has no
/// limit). It allows six peers three connections each for streams and requests, and four for POSTs.
/// The rest covers dead connections that have not been detected yet.
pub const PEER_CONNECTIONS_MIN: u64 = 64;
/// Limit on incoming peer connections when file descriptors are plentiful (Mainstay). Each upstream
/// member keeps up to 1,024 connections open to forward lease renewals.
pub const PEER_CONNECTIONS_MAX: u64 = 8_192;
/// Maximum number of threads that serve clients. Below this limit, there is one per CPU (Mainstay).
pub const SHARDS_MAX: usize = 16;
/// Maximum number of threads for client TLS handshakes (Mainstay).
pub const ACCEPT_THREADS_MAX: usize = 8;
/// Number of file descriptors used by the event loop of a shard or an accept thread.
pub const EVENT_LOOP_FDS: usize = 4;

/// Returns the limit on incoming peer connections for the given file descriptor limit.
pub fn max_peer_connections(fd_limit: u64) -> u64 {
    (fd_limit / 16).clamp(PEER_CONNECTIONS_MIN, PEER_CONNECTIONS_MAX)
}

/// Returns the limit on outgoing query connections per peer for the given file descriptor limit. It
/// is low enough that six followers leave their leader spare connections for Raft streams.
pub fn max_query_connections(fd_limit: u64) -> u64 {
    max_peer_connections(fd_limit) / 8
}

/// Estimated memory per byte of compressed headers (Mainstay). One byte can refer to an HPACK table
/// entry that occupies a hundred bytes in a header map.
pub const UNTRUSTED_HEADERS_FACTOR: usize = 64;
/// Maximum number of HTTP/2 frames read from a connection before serving others (Mainstay).
pub const FRAMES_PER_POLL_MAX: usize = 128;
/// Building a response of at least this size requires the read pool and a permit (Mainstay).
pub const LARGE_RESPONSE_BYTES: usize = 1 << 20;
/// KV responses of at least this size are read and sent in chunks, which grow from
/// [`LARGE_RESPONSE_BYTES`] to this size (Mainstay).
pub const CHUNKED_RESPONSE_BYTES_MIN: usize = 4 << 20;
/// Maximum number of rows that are read together (Mainstay). Each takes about 200 bytes meanwhile.
pub const RANGE_CHUNK_KEYS_MAX: usize = 16_384;
/// The locations of rows in the database take at most the memory limit divided by this (Mainstay).
pub const ROW_LOCATIONS_MEMORY_DIVISOR: usize = 64;
/// Maximum number of keys in a range that is read on the connection's thread (Mainstay).
pub const SHARD_RANGE_KEYS_MAX: i64 = 1_000;

/// Space in the last WAL segment that is set aside for deletions, compactions and alarms when the
/// WAL can neither grow nor use the disk reserve (Mainstay).
pub const LOG_RESERVE_BYTES: u64 = 16 << 20;
/// A disk is considered full if allocating this many bytes fails (Mainstay).
pub const DISK_FULL_BYTES: u64 = 1 << 20;
/// Disk space that must remain free after writing an optional file. A WAL without a disk reserve
/// also requires this much when its last segment is almost full (Mainstay).
pub const DISK_HEADROOM_BYTES: u64 = 16 << 20;
/// The disk reserve is at most the file system's size divided by this number (Mainstay).
pub const RESERVE_DISK_DIVISOR: u64 = 16;
/// Default size of the disk reserve: enough for a WAL segment or a few database commits (Mainstay).
pub const DISK_RESERVE_MIB_DEFAULT: u64 = 64;

const _: () = assert!(PEER_CONNECTIONS_MIN < RESERVED_FDS / 2);
const _: () = assert!(LOG_RESERVE_BYTES < WAL_SEGMENT_BYTES / 2);
const _: () = assert!(WAL_RECORD_BYTES_MAX > REQUEST_BYTES_DEFAULT);
const _: () = assert!(SNAPSHOT_BLOB_BYTES.is_multiple_of(512));

/// Maximum number of watchers served by one history read (etcd, `maxWatchersPerSync`).
pub const WATCH_CATCHUP_WATCHERS_MAX: usize = 512;
/// Maximum bytes of events per history read, which its last revision may overshoot (Mainstay).
pub const WATCH_CATCHUP_BYTES_MAX: usize = 2 << 20;
/// Maximum number of threads that wait for the disk on behalf of clients' reads (Mainstay).
pub const DISK_READS_MAX: usize = 16;
/// Maximum number of concurrent history reads from the page cache (Mainstay).
pub const WATCH_HISTORY_READS_MAX: usize = 4;
/// Maximum number of concurrent history reads from the disk for watchers that replay (Mainstay).
pub const WATCH_REPLAY_DISK_READS_MAX: usize = 2;
/// Maximum number of concurrent history reads from the disk for live watchers (Mainstay).
pub const WATCH_LIVE_DISK_READS_MAX: usize = 4;
/// Maximum number of recent revisions that the watch hub caches while a watcher lags (Mainstay).
pub const WATCH_RECENT_REVISIONS_MAX: usize = 4_096;
/// Maximum bytes of recent events that the watch hub caches while a watcher lags (Mainstay).
pub const WATCH_RECENT_BYTES_MAX: usize = 4 << 20;
/// Maximum number of requests that a watch stream queues for the hub before it stops reading
/// (etcd, `ctrlStreamBufLen`).
pub const WATCH_COMMANDS_WAITING_MAX: usize = 16;
/// Maximum bytes of events queued for the watch hub (Mainstay). The hub reads any
/// further events from history.
pub const WATCH_QUEUE_BYTES_MAX: usize = 32 << 20;

/// Maximum number of messages queued for a peer stream; more are dropped (etcd, `streamBufSize`).
pub const PEER_STREAM_QUEUE_MAX: usize = 4_096;
/// Maximum bytes of entries queued for a peer stream, which one message may overshoot (Mainstay).
/// The connection may hold the same amount again. Messages without entries, such as heartbeats, are
/// exempt from this limit.
pub const PEER_STREAM_QUEUE_BYTES_MAX: usize = 128 << 20;
/// Maximum number of messages queued for POSTs to a peer; more are dropped
/// (etcd, `pipelineBufSize`).
pub const PEER_PIPELINE_QUEUE_MAX: usize = 64;
/// Maximum bytes of entries in queued and in-flight POSTs to a peer, which one message
/// may overshoot (Mainstay).
pub const PEER_PIPELINE_QUEUE_BYTES_MAX: usize = 64 << 20;
/// Number of concurrent message POSTs to one peer (etcd, `connPerPipeline`).
pub const PEER_PIPELINE_POSTS: usize = 4;
/// Maximum size of a Raft message from a peer (etcd, `readBytesLimit`).
pub const PEER_MESSAGE_BYTES_MAX: usize = 512 << 20;
/// Maximum number of entries in a Raft message from a peer (Mainstay). A leader sends about
/// one megabyte per message.
pub const PEER_MESSAGE_ENTRIES_MAX: usize = 1 << 20;
/// Maximum size of the Raft message that precedes snapshot data (etcd 3.7.1, `snapshotLimitByte`).
pub const PEER_SNAPSHOT_MESSAGE_BYTES_MAX: usize = 64 << 20;
/// Maximum number of snapshots received concurrently; more are refused (Mainstay).
pub const PEER_SNAPSHOTS_RECEIVED_MAX: usize = 4;
/// Minimum average rate of a received snapshot in bytes per second, after
/// [`PEER_SNAPSHOT_GRACE_SECONDS`] (Mainstay). A slower sender would block others.
pub const PEER_SNAPSHOT_BYTES_PER_SECOND_MIN: u64 = 16 << 10;
/// Initial period of a snapshot transfer during which no minimum rate applies (Mainstay).
pub const PEER_SNAPSHOT_GRACE_SECONDS: u64 = 60;
/// Size of one read from the disk when a snapshot is sent, in bytes (Mainstay).
pub const PEER_SNAPSHOT_CHUNK_BYTES: usize = 256 << 10;
/// Maximum number of snapshot chunks buffered between the disk and the network (Mainstay).
pub const PEER_SNAPSHOT_CHUNKS_WAITING_MAX: usize = 4;
/// Target size of a write to a peer stream, which one message may overshoot (Mainstay).
pub const PEER_STREAM_WRITE_BYTES: usize = 256 << 10;
/// Maximum number of peers that this member responds to although they are not in its member list
/// (Mainstay; etcd has no limit).
pub const PEER_REMOTES_MAX: usize = 64;
/// Maximum size of a response from a peer (etcd's limit for `/leases`).
pub const PEER_RESPONSE_BYTES_MAX: usize = 100 << 20;
/// Maximum number of concurrent connection attempts for requests to one peer (Mainstay).
pub const PEER_DIALS_MAX: usize = 8;

/// Maximum length of a password in bytes (etcd). bcrypt ignores further bytes.
pub const PASSWORD_BYTES_MAX: usize = 72;
/// Default of `--bcrypt-cost` (etcd).
pub const BCRYPT_COST_DEFAULT: u32 = 10;

/// Maximum size of a member list or discovery response during bootstrap (Mainstay).
pub const BOOTSTRAP_RESPONSE_BYTES_MAX: usize = 4 << 20;
/// Maximum number of members that a discovery service may return (Mainstay).
pub const DISCOVERY_MEMBERS_MAX: usize = 1_024;
/// Maximum size of a DNS response over UDP (Mainstay). If a response is truncated, the
/// query is retried over TCP.
pub const DNS_UDP_RESPONSE_BYTES_MAX: usize = 4_096;
/// Maximum number of name servers to use (as in resolv.conf).
pub const DNS_SERVERS_MAX: usize = 3;
/// Maximum number of search domains to try (as in resolv.conf).
pub const DNS_SEARCH_MAX: usize = 6;

/// Maximum bytes of peer messages queued for the consensus thread. Further messages are dropped,
/// and Raft resends them.
pub const PEER_INBOX_BYTES_MAX: usize = 256 << 20;

/// Maximum bytes of forwarded proposals that a leader queues during a leadership
/// transfer or while too many entries are unapplied; more are dropped (Mainstay). This is enough
/// for all in-flight proposals of four followers.
pub const FORWARDED_PROPOSALS_BYTES_MAX: u64 = 4 * PROPOSAL_WINDOW_BYTES;

/// Maximum number of distinct values of one metric label (Mainstay).
pub const METRIC_REASONS_MAX: usize = 32;

/// Size of the chunks in which a restore reads a snapshot file (Mainstay).
pub const RESTORE_CHUNK_BYTES: usize = 1 << 20;

/// Maximum number of clients waiting for one defragmentation (Mainstay). Further clients receive
/// an error and may retry.
pub const DEFRAGMENTS_WAITING_MAX: usize = 1024;

/// Maximum number of concurrent database transfers to members that need a repair (Mainstay).
pub const PEER_DB_TRANSFERS_MAX: usize = 2;

/// Maximum total size of users and roles before a member refuses to add more (Mainstay).
pub const AUTH_BYTES_MAX: usize = 256 << 20;

/// Maximum number of active alarms before clients can no longer activate any (Mainstay). Each
/// member has at most two.
pub const ALARMS_MAX: usize = 1024;

/// Maximum number of simple tokens per member. The least recently used are evicted (Mainstay).
pub const SIMPLE_TOKENS_MAX: usize = 100_000;

/// Maximum number of logins queued for a password check (Mainstay). At the limit, a login from the
/// origin with the most queued logins is refused. The same limit applies to passwords waiting to be
/// hashed and tokens waiting to be signed.
pub const PASSWORDS_WAITING_MAX: usize = 65_536;
/// Maximum number of password-checking threads. Below this limit, there is one per CPU (Mainstay).
pub const PASSWORD_THREADS_MAX: usize = 16;
/// A failed login is delayed to take as long as a bcrypt check of at most this cost (Mainstay).
pub const BCRYPT_PADDED_COST_MAX: u32 = 14;

/// Maximum number of users whose last successful login is cached (Mainstay). The least recently
/// used entries are evicted.
pub const LOGINS_CACHED_MAX: usize = 10_000;
/// How long a successful login is cached (Mainstay).
pub const LOGIN_CACHE_TTL: Duration = Duration::from_hours(1);
/// How long an unused entry stays in the login cache (Mainstay).
pub const LOGIN_IDLE_MAX: Duration = Duration::from_mins(10);

/// Maximum number of verified JWTs to cache. At the limit, the cache is cleared (Mainstay).
pub const JWTS_CACHED_MAX: usize = 4_096;

/// Maximum memory used by the log lines that wait for one output. Beyond it, the oldest are dropped
/// (Mainstay).
pub const LOG_LINES_QUEUE_BYTES_MAX: usize = 16 << 20;

/// Maximum length of one key in the audit log (Mainstay).
pub const AUDIT_KEY_BYTES_MAX: usize = 1024;
/// Maximum total length of the keys in one audit log line (Mainstay).
pub const AUDIT_KEYS_BYTES_MAX: usize = 8 * 1024;
/// Maximum number of records queued for the audit log before calls have to wait (Mainstay).
pub const AUDIT_RECORDS_WAITING_MAX: usize = 4096;
/// Maximum memory used by queued audit records (Mainstay).
pub const AUDIT_QUEUE_BYTES_MAX: usize = 16 << 20;
/// Maximum size of an audit record, which is reserved until the actual size is known (Mainstay).
pub const AUDIT_RECORD_BYTES_MAX: usize = 256 << 10;
/// Maximum length of a name, detail or error message in the audit log (Mainstay).
pub const AUDIT_TEXT_BYTES_MAX: usize = 1024;
/// Maximum number of rejected TLS handshakes that are audited in one burst (Mainstay).
pub const AUDIT_REFUSALS_BURST: u32 = 100;
/// After a burst, one rejected handshake is audited per interval (Mainstay). This limits the log to
/// 9,000 such lines a day.
pub const AUDIT_REFUSALS_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum number of candidate issuers tried while building a certificate chain (Go,
/// `maxChainSignatureChecks`).
pub const CHAIN_SIGNATURES_MAX: usize = 100;
/// Maximum number of weak certificates to log (Mainstay).
pub const WEAK_CERTIFICATES_LOGGED_MAX: usize = 1_000;

/// Target size of the entries in an archive log object (Mainstay). A single entry may be larger.
pub const ARCHIVE_OBJECT_BYTES: usize = 4 << 20;
/// Maximum size of an archive log object when reading, both compressed and uncompressed (Mainstay).
pub const ARCHIVE_OBJECT_BYTES_MAX: u64 = WAL_RECORD_BYTES_MAX + ARCHIVE_OBJECT_BYTES as u64;
/// A member reads archive log objects of up to this size plus its `--max-request-bytes` (Mainstay).
pub const ARCHIVE_MEMBER_READ_BYTES_MAX: u64 = 64 << 20;
/// Target size of an archive object that is created by merging smaller log objects (Mainstay).
pub const ARCHIVE_MERGED_BYTES: u64 = 8 << 20;
/// An archive is lagging if the latest time that it can restore is older than this (Mainstay).
pub const ARCHIVE_LAG_SECONDS_MAX: u64 = 60;
/// Maximum number of names listed from one archive directory (Mainstay).
pub const ARCHIVE_NAMES_MAX: usize = 1_000_000;
/// Maximum number of timestamps of applied entries queued for the archiver (Mainstay). At the
/// limit, the timestamps become coarser.
pub const ARCHIVE_CHECKPOINTS_MAX: usize = 32_768;

/// Number of stripes: independent sets of tables in which threads count requests (Mainstay). If
/// there are more threads than stripes, they share.
pub const INSIGHT_STRIPES: usize = 8;
/// Maximum number of rows per traffic table (Mainstay). A new row evicts one with little traffic.
pub const INSIGHT_TABLE_ROWS: usize = 512;
/// Length to which event messages and keys in traffic reports are truncated (Mainstay).
pub const INSIGHT_NAME_BYTES_MAX: usize = 256;
/// Length to which prefixes in the report of leases are truncated (Mainstay).
pub const INSIGHT_KEY_BYTES_MAX: usize = 1_024;
/// Maximum number of rows in one report (Mainstay).
pub const INSIGHT_ROWS_MAX: usize = 1_000;
/// Maximum total length of the keys on a page of a report, unless it has only one (Mainstay).
pub const INSIGHT_PAGE_BYTES_MAX: usize = 1 << 20;
/// Maximum number of clients tracked by name (Mainstay). Further clients share one name.
pub const INSIGHT_CLIENTS_MAX: usize = 4_096;
/// Maximum number of revisions for which the writing client is recorded (Mainstay). This covers two
/// minutes at 1,000 writes per second.
pub const INSIGHT_WRITERS_MAX: usize = 1 << 17;
/// Maximum number of revisions per second for which a stripe records the writing client (Mainstay).
pub const INSIGHT_WRITERS_WAITING_MAX: usize = 1 << 12;

/// One resolution at which traffic statistics are retained.
#[derive(Clone, Copy, Debug)]
pub struct RetentionTier {
    /// The length of each time interval.
    pub interval_seconds: i64,
    /// The number of intervals that are retained.
    pub interval_count: usize,
}

/// Retention of traffic statistics (Mainstay). The tiers cover five minutes, an hour and a day.
pub const INSIGHT_TIERS: [RetentionTier; 3] = [
    RetentionTier { interval_seconds: 1, interval_count: 300 },
    RetentionTier { interval_seconds: 10, interval_count: 360 },
    RetentionTier { interval_seconds: 300, interval_count: 288 },
];
/// Maximum size of the traffic statistics stored for one time interval (Mainstay).
pub const INSIGHT_PERIOD_BYTES_MAX: usize = 10 << 10;
/// Maximum number of slow requests to retain (Mainstay).
pub const INSIGHT_SLOW_MAX: usize = 512;
/// Maximum number of slow requests recorded per second (Mainstay).
pub const INSIGHT_SLOW_PER_SECOND_MAX: usize = 8;
/// Maximum number of cluster events and delays to retain (Mainstay).
pub const INSIGHT_EVENTS_MAX: usize = 2_048;
/// Maximum number of events queued for recording (Mainstay). Further events are only logged.
pub const INSIGHT_EVENTS_WAITING_MAX: usize = 256;
/// Maximum number of traces queued for the collector; more are dropped
/// (Mainstay, as in OpenTelemetry).
pub const TRACES_WAITING_MAX: usize = 2_048;
