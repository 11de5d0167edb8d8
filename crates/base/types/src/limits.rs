//! All limits, with their sources.
//!
//! "etcd" means that the number is etcd's, and that clients rely on it. "ours" means that the
//! number was chosen for Mainstay.

use std::time::Duration;

/// Size of a WAL segment before it is cut: 64,000,000 bytes (etcd, `wal.SegmentSizeBytes`).
pub const WAL_SEGMENT_BYTES: u64 = 64 * 1000 * 1000;
/// Largest WAL record that is read: a whole segment plus one largest request (ours).
pub const WAL_RECORD_BYTES_MAX: u64 = 512 << 20;

/// Default of `--max-request-bytes` (etcd).
pub const REQUEST_BYTES_DEFAULT: u64 = 1_572_864;
/// Maximum overhead of gRPC beyond `--max-request-bytes` (etcd, `grpcOverheadBytes`).
pub const GRPC_OVERHEAD_BYTES: u64 = 512 * 1024;
/// Default of `--max-txn-ops` (etcd).
pub const TXN_OPS_DEFAULT: usize = 128;
/// Maximum nesting of transactions (ours). With etcd's default of 128 operations, each transaction
/// except the last one contains one nested transaction.
pub const TXN_DEPTH_MAX: usize = TXN_OPS_DEFAULT + 1;

/// Largest lease TTL in seconds (etcd).
pub const LEASE_TTL_SECONDS_MAX: i64 = 9_000_000_000;
/// Leases that are revoked together, by etcd twice per second (etcd, `leaseRevokeRate` / 2).
pub const LEASE_REVOKES_PER_RUN: usize = 500;
/// Lease checkpoints in one log entry (etcd, `maxLeaseCheckpointBatchSize`).
pub const LEASE_CHECKPOINTS_PER_ENTRY: usize = 1000;
/// Checkpoint entries that a leader proposes in one run of its timer, every half a second. etcd
/// allows 500 (`leaseCheckpointRate`), but waits for each of them. Here the leader does not wait,
/// and proposes 1 MiB at most.
pub const LEASE_CHECKPOINT_ENTRIES_PER_RUN: usize = 50;

/// Largest revision that is accepted from a db (ours). Counting never reaches this number, so a
/// larger one means damage. A larger number would also leave none for later writes.
pub const REVISION_MAX: i64 = 1 << 62;
/// The same for the version of a key (ours): a million puts per second for a thousand years.
pub const KEY_VERSION_MAX: i64 = 1 << 55;

/// Default quota of the backend in bytes (etcd).
pub const QUOTA_BYTES_DEFAULT: i64 = 2 * 1024 * 1024 * 1024;

/// Applied entries between raft snapshots (etcd 3.6).
pub const SNAPSHOT_COUNT_DEFAULT: u64 = 10_000;
/// Applied entries between raft snapshots, in bytes (ours). A start holds them in memory.
pub const SNAPSHOT_BYTES: u64 = 256 << 20;
/// Entries that are kept after a snapshot, for slow followers (etcd).
pub const SNAPSHOT_CATCHUP_ENTRIES_DEFAULT: u64 = 5_000;

/// Committed entries that may wait to be applied before proposals are refused (etcd,
/// `maxGapBetweenApplyAndCommitIndex`).
pub const APPLY_BACKLOG_ENTRIES_MAX: u64 = 5_000;
/// Read rounds that a leader may hold unconfirmed before it drops new ones (ours).
pub const READS_UNCONFIRMED_MAX: usize = 65_536;
/// Proposals that may wait for the consensus thread (ours).
pub const PROPOSALS_WAITING_MAX: usize = 16_384;

/// Memory of a process without clients and keys, in bytes (measured, rounded up).
pub const MEMORY_BASE_BYTES: usize = 16 << 20;
/// Memory of a connection with a few small calls, in bytes (measured, rounded up).
pub const CONNECTION_BYTES: usize = 48 << 10;
/// Memory of a call with small messages, in bytes (measured with watch streams that are not read).
pub const CALL_BYTES: usize = 12 << 10;
/// Memory of a watcher without its keys, in bytes (measured, rounded up).
pub const WATCHER_BYTES: usize = 512;
/// Length in bytes up to which a message is part of its call, and needs no reservation (ours).
pub const SMALL_MESSAGE_BYTES_MAX: usize = 4 << 10;
/// Most bytes that are reserved for a message of unknown length (ours). A longer one counts once it
/// is complete.
pub const UNKNOWN_LENGTH_BYTES_MAX: usize = 8 << 20;
/// Size in bytes up to which a reservation passes the queue of larger ones (ours).
pub const SMALL_RESERVATION_BYTES_MAX: usize = 64 << 10;
/// Bytes that an untrusted connection may send without a reservation until it is idle (ours).
pub const UNTRUSTED_GUARANTEED_BYTES: usize = 32 << 10;
/// Calls of a connection that may be reset before the server has seen them (ours). A pause of the
/// server makes honest clients reset many calls.
pub const RESET_CALLS_MAX: usize = 32_768;

/// Memory of a log entry or a row beside its own bytes (ours). Counted in the limits below.
pub const ITEM_OVERHEAD_BYTES: u64 = 128;
/// Unanswered proposals of a member's clients, in bytes (ours). Further clients wait. Proposals of
/// clients that gave up may wait for raft as well, up to twice as many bytes.
pub const PROPOSAL_WINDOW_BYTES: u64 = 64 << 20;
/// Entries of raft's log that are not applied yet, in bytes, give or take a message (ours). Beyond
/// that, proposals wait and a follower takes no further entries.
pub const RAFT_BACKLOG_BYTES_MAX: u64 = 64 << 20;
/// Applied entries that are kept in memory for slow followers, in bytes (ours). Older ones are read
/// from the log files.
pub const CATCHUP_BYTES_MAX: u64 = 16 << 20;
/// Free bytes of the disk below which no segment of the log is kept for a follower or the archive.
pub const KEPT_LOG_FREE_BYTES_MIN: u64 = 8 * WAL_SEGMENT_BYTES;
/// Rows that are applied but not in the db file, in bytes, give or take an entry (ours). Beyond
/// that, the applier waits. More may wait for a full disk, so that alarms and deletions are applied.
pub const OVERLAY_BYTES_MAX: u64 = 64 << 20;

/// Memory of a member from which [`SNAPSHOT_BYTES`], [`PROPOSAL_WINDOW_BYTES`],
/// [`RAFT_BACKLOG_BYTES_MAX`], [`CATCHUP_BYTES_MAX`], [`OVERLAY_BYTES_MAX`], [`WATCH_QUEUE_BYTES_MAX`]
/// and [`WATCH_OUTBOXES_BYTES_MAX`] apply in full (ours). With less memory they shrink in proportion.
pub const MEMORY_FOR_FULL_LIMITS_BYTES: u64 = 4 << 30;
/// Smallest value of these limits, in bytes (ours). Two requests of the default size fit.
pub const SHRUNK_LIMIT_BYTES_MIN: u64 = 4 << 20;

/// Responses that may wait in one watch stream before its watchers switch to reading history (ours;
/// etcd 128).
pub const WATCH_OUTBOX_RESPONSES_MAX: usize = 256;
/// Bytes that may wait in one watch stream (ours).
pub const WATCH_OUTBOX_BYTES_MAX: usize = 8 << 20;
/// Bytes that may wait in all watch streams together (ours). Beyond that, streams with waiting
/// responses switch to reading history. An event counts for each stream in which it waits, although
/// the streams share it.
pub const WATCH_OUTBOXES_BYTES_MAX: usize = 64 << 20;
/// Watch streams whose tasks are woken in one go (ours). Responses of other calls may have to wait
/// for them.
pub const WATCH_WAKES_PER_BATCH: usize = 16;
/// Distinct revisions in one catch-up response (etcd, `watchBatchMaxRevs`).
pub const WATCH_CATCHUP_REVISIONS_MAX: usize = 1_000;

/// Bytes of one blob of a snapshot stream (etcd, `snapshotSendBufferSize`).
pub const SNAPSHOT_BLOB_BYTES: usize = 32 * 1024;

/// Revisions that are deleted in one step of a compaction (etcd, `--compaction-batch-limit`).
pub const COMPACTION_BATCH_DEFAULT: usize = 1_000;
/// Operations between commits of the backend (etcd, `--backend-batch-limit`).
pub const BACKEND_BATCH_OPS_DEFAULT: usize = 10_000;

/// Key size limit of the bolt format in bytes (bbolt, `MaxKeySize`).
pub const BOLT_KEY_BYTES_MAX: usize = 32_768;
/// Value size limit of the bolt format in bytes (bbolt, `MaxValueSize`).
pub const BOLT_VALUE_BYTES_MAX: usize = (1 << 31) - 2;

/// Default of `--max-learners` (etcd).
pub const LEARNERS_DEFAULT: usize = 1;

/// Unread response bytes of one streaming call, including the overhead for storing them. Beyond
/// that, the handler of the call has to wait (ours).
pub const STREAM_UNSENT_BYTES_MAX: usize = 512 * 1024;
/// Unread response bytes of all streaming calls of a thread. Beyond that, the limit for each call
/// is [`STREAM_UNSENT_BYTES_MAX_UNDER_LOAD`] (ours).
pub const STREAMS_UNSENT_BYTES_THRESHOLD: usize = 4 << 20;
/// Lower limit for the unread response bytes of one streaming call. See
/// [`STREAMS_UNSENT_BYTES_THRESHOLD`] (ours).
pub const STREAM_UNSENT_BYTES_MAX_UNDER_LOAD: usize = 1024;
/// Maximum length of stream messages that are combined in one frame (ours).
pub const STREAM_COALESCED_MESSAGE_BYTES_MAX: usize = 2 * 1024;
/// Size at which a frame of combined messages is sent. Close to the default frame size of HTTP/2,
/// give or take a message (ours).
pub const STREAM_COALESCED_FRAME_BYTES_MAX: usize = 14 * 1024;
/// Output that a connection buffers within one poll before it writes to the socket (ours).
pub const CONNECTION_WRITE_BUFFER_BYTES_MAX: usize = 128 * 1024;
/// Maximum length of a response in bytes (etcd, `maxSendBytes`).
pub const RESPONSE_BYTES_MAX: usize = i32::MAX as usize;
/// Time for which a client may hold memory without progress while others wait for it (ours).
pub const STALL_SECONDS_MAX: u64 = 5;
/// Bytes that a client must send in that time (ours): one frame of HTTP/2.
pub const PROGRESS_BYTES: usize = 16 << 10;
/// Time limit for a TLS handshake in seconds (etcd 3.7.1, CVE-2026-73500).
pub const HANDSHAKE_SECONDS_MAX: u64 = 10;
/// Time limit for the first bytes of a client and for the head of an HTTP/1 request (etcd).
pub const HEADER_SECONDS_MAX: u64 = 300;
/// Fields in the head of an HTTP/1 request (ours; Go limits only the bytes).
pub const HEADER_FIELDS_MAX: usize = 1_024;
/// Connections that a listener accepts beyond its limit (ours). Probes among them are answered, and
/// the others wait.
pub const SPARE_CONNECTIONS: usize = 16;
/// Connections of the metrics listeners if there are few file descriptors (ours).
pub const METRICS_CONNECTIONS_MIN: u64 = 16;
/// Largest header block of a request in bytes (ours; Go: 1 MiB for HTTP, 16 MiB for gRPC).
pub const HEADER_BYTES_MAX: usize = 64 * 1024;
/// Unread part of a request body that is read after the response, so that the connection can stay
/// open, in bytes (Go's `net/http`, `maxPostHandlerReadBytes`).
pub const REQUEST_DRAIN_BYTES_MAX: usize = 256 << 10;
/// Parts of a path in the v2 API (ours). Each may need a key, and a transaction has up to 128
/// operations.
pub const V2_PATH_DEPTH_MAX: usize = 60;
/// Different values of `client-api-version` that are counted. Further ones count as `other` (ours).
pub const CLIENT_API_VERSIONS_MAX: usize = 64;
/// Length of a request from another member in bytes: for `/leases`, `/leases/internal` (etcd,
/// `maxLeaseHTTPRequestSize`) and `/members/hashkv` (ours).
pub const PEER_REQUEST_BYTES_MAX: usize = 64 * 1024;
/// File descriptors that client connections must not use (etcd, `reservedInternalFDNum`). They are
/// for the log, the db, connections to other members, and [`PEER_CONNECTIONS_MIN`] from them.
pub const RESERVED_FDS: u64 = 150;
/// Connections from other members if there are few file descriptors (ours; etcd has no limit).
/// Enough for six members, with three connections each for streams and requests, and four for
/// POSTs. The rest is for connections whose end was not detected yet.
pub const PEER_CONNECTIONS_MIN: u64 = 64;
/// Connections from other members if there are many file descriptors (ours). Each member of etcd
/// keeps up to 1,024 for the renewals that it forwards.
pub const PEER_CONNECTIONS_MAX: u64 = 8_192;
/// Most shards, of which there is one for each processor (ours).
pub const SHARDS_MAX: usize = 16;
/// Most threads for the TLS handshakes of clients (ours).
pub const ACCEPT_THREADS_MAX: usize = 8;
/// File descriptors of the event loop of a shard or an accept thread.
pub const EVENT_LOOP_FDS: usize = 4;

/// Returns how many connections other members may have to a process with so many file descriptors.
pub fn peer_connections(descriptors: u64) -> u64 {
    (descriptors / 16).clamp(PEER_CONNECTIONS_MIN, PEER_CONNECTIONS_MAX)
}

/// Returns how many connections such a process opens for queries to one member. Six followers then
/// leave room for raft's streams at their leader.
pub fn query_connections(descriptors: u64) -> u64 {
    peer_connections(descriptors) / 8
}

/// Estimated memory for each byte of compressed headers (ours). One byte can refer to a table
/// entry, which takes a hundred bytes in a map of headers.
pub const UNTRUSTED_HEADERS_FACTOR: usize = 64;
/// HTTP/2 frames that a connection may send in one poll before other connections are served (ours).
pub const FRAMES_PER_POLL_MAX: usize = 128;
/// Estimated size of a range response in bytes up to which a shard reads it on its own thread
/// (ours).
pub const SHARD_RANGE_BYTES_MAX: usize = 1 << 20;
/// Size in bytes from which a response counts as large, and takes a turn to be built (ours).
pub const LARGE_RESPONSE_BYTES: usize = 1 << 20;
/// Size in bytes from which a range response is read and sent in pieces of
/// [`LARGE_RESPONSE_BYTES`] (ours).
pub const RANGE_IN_PIECES_BYTES_MIN: usize = 4 << 20;
/// Keys of such a response that are read at once (ours). Each may keep a page in memory.
pub const RANGE_PIECE_KEYS_MAX: usize = 2_048;
/// Number of keys in a range up to which a shard reads it on its own thread (ours).
pub const SHARD_RANGE_KEYS_MAX: i64 = 1_000;

/// Space in the last log segment that is left to deletions, compactions and alarms, if the log can
/// neither grow nor use the reserve (ours).
pub const LOG_RESERVE_BYTES: u64 = 16 << 20;
/// Size of an allocation whose failure makes a disk count as full, in bytes (ours).
pub const DISK_FULL_BYTES: u64 = 1 << 20;
/// Free bytes that a log without a reserve needs when its last segment is almost full, and that
/// optional files leave on the disk (ours).
pub const DISK_HEADROOM_BYTES: u64 = 16 << 20;
/// Largest part of the file system that the reserve may use: one divided by this number (ours).
pub const RESERVE_DISK_DIVISOR: u64 = 16;
/// Disk space that a member reserves, in MiB (ours). Enough for a log segment, or for a few commits
/// of the db.
pub const DISK_RESERVE_MIB_DEFAULT: u64 = 64;

const _: () = assert!(PEER_CONNECTIONS_MIN < RESERVED_FDS / 2);
const _: () = assert!(LOG_RESERVE_BYTES < WAL_SEGMENT_BYTES / 2);
const _: () = assert!(WAL_RECORD_BYTES_MAX > REQUEST_BYTES_DEFAULT);
const _: () = assert!(SNAPSHOT_BLOB_BYTES.is_multiple_of(512));

/// Watchers that one read of history serves (etcd, `maxWatchersPerSync`).
pub const WATCH_CATCHUP_WATCHERS_MAX: usize = 512;
/// Events in one read of history in bytes, give or take its last revision (ours).
pub const WATCH_CATCHUP_BYTES_MAX: usize = 2 << 20;
/// Concurrent reads of history (ours).
pub const WATCH_HISTORY_READS_MAX: usize = 4;
/// Recent revisions that the watch hub keeps in memory while a watcher lags (ours).
pub const WATCH_RECENT_REVISIONS_MAX: usize = 4_096;
/// Events that the watch hub keeps in memory while a watcher lags, in bytes (ours).
pub const WATCH_RECENT_BYTES_MAX: usize = 4 << 20;
/// Requests of one watch stream that may wait for the hub before the stream stops reading (etcd,
/// `ctrlStreamBufLen`).
pub const WATCH_COMMANDS_WAITING_MAX: usize = 16;
/// Events that may wait for the hub, in bytes. Beyond that, the hub reads the events from history
/// (ours).
pub const WATCH_QUEUE_BYTES_MAX: usize = 32 << 20;

/// Messages that may wait for one stream to a peer; more are dropped (etcd, `streamBufSize`).
pub const PEER_STREAM_QUEUE_MAX: usize = 4_096;
/// Entries in those messages, in bytes, give or take a message (ours). The connection may have taken
/// as many. Messages without entries, such as heartbeats, pass a queue that is full of entries.
pub const PEER_STREAM_QUEUE_BYTES_MAX: usize = 128 << 20;
/// Messages that may wait for POSTs to a peer; more are dropped (etcd, `pipelineBufSize`).
pub const PEER_PIPELINE_QUEUE_MAX: usize = 64;
/// Entries in those messages and in running POSTs, in bytes, give or take a message (ours).
pub const PEER_PIPELINE_QUEUE_BYTES_MAX: usize = 64 << 20;
/// POSTs of messages to one peer at the same time (etcd, `connPerPipeline`).
pub const PEER_PIPELINE_POSTS: usize = 4;
/// Bytes of one raft message from a peer (etcd, `readBytesLimit`).
pub const PEER_MESSAGE_BYTES_MAX: usize = 512 << 20;
/// Entries in one raft message from a peer (ours). A leader sends about a megabyte at once.
pub const PEER_MESSAGE_ENTRIES_MAX: usize = 1 << 20;
/// Bytes of the message in front of a snapshot (etcd 3.7.1, `snapshotLimitByte`).
pub const PEER_SNAPSHOT_MESSAGE_BYTES_MAX: usize = 64 << 20;
/// Snapshots that are received at the same time; more are refused (ours).
pub const PEER_SNAPSHOTS_RECEIVED_MAX: usize = 4;
/// Minimum average rate of a received snapshot in bytes per second, after
/// [`PEER_SNAPSHOT_GRACE_SECONDS`] (ours). A slower sender would block others.
pub const PEER_SNAPSHOT_BYTES_PER_SECOND_MIN: u64 = 16 << 10;
/// Time in which a snapshot may arrive at any rate, in seconds (ours).
pub const PEER_SNAPSHOT_GRACE_SECONDS: u64 = 60;
/// Size of one read from the disk when a snapshot is sent, in bytes (ours).
pub const PEER_SNAPSHOT_CHUNK_BYTES: usize = 256 << 10;
/// Chunks of a snapshot that may wait between the disk and the network (ours).
pub const PEER_SNAPSHOT_CHUNKS_WAITING_MAX: usize = 4;
/// Size of one write to a peer stream in bytes, give or take a message (ours).
pub const PEER_STREAM_WRITE_BYTES: usize = 256 << 10;
/// Senders outside the known cluster that get responses (ours; etcd has no limit).
pub const PEER_REMOTES_MAX: usize = 64;
/// Length of a response from a peer in bytes (etcd's limit for `/leases`).
pub const PEER_RESPONSE_BYTES_MAX: usize = 100 << 20;
/// Connections to one peer that are being opened for requests at the same time (ours).
pub const PEER_DIALS_MAX: usize = 8;

/// Maximum length of a password in bytes (etcd). bcrypt ignores further bytes.
pub const PASSWORD_BYTES_MAX: usize = 72;
/// Default of `--bcrypt-cost` (etcd).
pub const BCRYPT_COST_DEFAULT: u32 = 10;

/// Length of a response in bytes that a member accepts before it has a log: a list of members, or
/// the content of a discovery service (ours).
pub const BOOTSTRAP_RESPONSE_BYTES_MAX: usize = 4 << 20;
/// Members that a discovery service may return (ours).
pub const DISCOVERY_MEMBERS_MAX: usize = 1_024;
/// Length of a DNS response over UDP in bytes. Truncated responses are requested again over TCP
/// (ours).
pub const DNS_UDP_ANSWER_BYTES_MAX: usize = 4_096;
/// Name servers that are used (as in resolv.conf).
pub const DNS_SERVERS_MAX: usize = 3;
/// Search domains that are tried (as in resolv.conf).
pub const DNS_SEARCH_MAX: usize = 6;

/// Messages from other members that may wait for the consensus thread, in bytes. Further messages
/// are dropped, and raft sends them again.
pub const PEER_INBOX_BYTES_MAX: usize = 256 << 20;

/// Proposals of followers that a leader keeps while it transfers leadership or its backlog is full,
/// in bytes (ours). Enough for the windows of four followers. Further ones are dropped.
pub const PROPOSALS_HELD_BYTES_MAX: u64 = 4 * PROPOSAL_WINDOW_BYTES;

/// Different values of one metric label (ours).
pub const METRIC_REASONS_MAX: usize = 32;

/// Part of a snapshot file that a restore keeps in memory, in bytes (ours).
pub const RESTORE_CHUNK_BYTES: usize = 1 << 20;

/// Clients that may wait for one defragmentation. Further ones get an error and may try again
/// (ours).
pub const DEFRAGMENTS_WAITING_MAX: usize = 1024;

/// Copies of the db that a member sends at the same time, to members that need a repair (ours).
pub const PEER_DB_TRANSFERS_MAX: usize = 2;

/// Bytes of users and roles, beyond which a member proposes no more of them (ours).
pub const AUTH_BYTES_MAX: usize = 256 << 20;

/// Active alarms, beyond which a client can activate no further one (ours). A member has at most
/// two.
pub const ALARMS_MAX: usize = 1024;

/// Simple tokens that a member stores. Beyond that, the least recently used ones are removed
/// (ours).
pub const SIMPLE_TOKENS_MAX: usize = 100_000;

/// Logins that may wait for a check. Beyond that, a login of the origin with the most waiting
/// logins is refused (ours). As many passwords and tokens may wait to be hashed or signed.
pub const PASSWORDS_WAITING_MAX: usize = 65_536;
/// Most threads that compare passwords, of which there is one for each processor (ours).
pub const PASSWORD_THREADS_MAX: usize = 16;
/// Highest bcrypt cost to which the time of a failed login is padded (ours).
pub const BCRYPT_PADDED_COST_MAX: u32 = 14;

/// Users whose last correct login is cached. Beyond that, the least recently used ones are removed
/// (ours).
pub const LOGINS_CACHED_MAX: usize = 10_000;
/// Time for which a correct login is cached (ours).
pub const LOGIN_CACHED_FOR: Duration = Duration::from_secs(3_600);
/// Time after which an unused entry is removed from the cache (ours).
pub const LOGIN_IDLE_MAX: Duration = Duration::from_secs(600);

/// Verified tokens that are cached. Beyond that, the cache is cleared (ours).
pub const JWTS_CACHED_MAX: usize = 4_096;

/// Length of one key in the audit log in bytes (ours).
pub const AUDIT_KEY_BYTES_MAX: usize = 1024;
/// Length of all keys in one line of the audit log in bytes (ours).
pub const AUDIT_KEYS_BYTES_MAX: usize = 8 * 1024;
/// Records that may wait to be written to the audit log before calls have to wait (ours).
pub const AUDIT_RECORDS_WAITING_MAX: usize = 4096;
/// Memory of those records in bytes (ours).
pub const AUDIT_QUEUE_BYTES_MAX: usize = 16 << 20;
/// Memory that is reserved for a record before its size is known, in bytes (ours). No record is
/// larger.
pub const AUDIT_RECORD_BYTES_MAX: usize = 256 << 10;
/// Length of a name, a detail or an error text in the audit log in bytes (ours).
pub const AUDIT_TEXT_BYTES_MAX: usize = 1024;
/// Refused TLS handshakes that are recorded at once (ours).
pub const AUDIT_REFUSALS_BURST: u32 = 100;
/// Time after which another refused handshake is recorded (ours). Limits the log to 9,000 such
/// lines a day.
pub const AUDIT_REFUSALS_INTERVAL: Duration = Duration::from_secs(10);

/// Certificates that are tried as issuers in the search for one chain (Go,
/// `maxChainSignatureChecks`).
pub const CHAIN_SIGNATURES_MAX: usize = 100;
/// Weak certificates that are logged (ours). Further ones are not logged.
pub const WEAK_CERTIFICATES_LOGGED_MAX: usize = 1_000;

/// Bytes of entries at which a log object of an archive is full (ours). One entry may be larger.
pub const ARCHIVE_OBJECT_BYTES: usize = 4 << 20;
/// Largest log object of an archive that is read, with or without compression (ours).
pub const ARCHIVE_OBJECT_BYTES_MAX: u64 = WAL_RECORD_BYTES_MAX + ARCHIVE_OBJECT_BYTES as u64;
/// The same for a member, beyond its `--max-request-bytes` (ours).
pub const ARCHIVE_MEMBER_BYTES_MAX: u64 = 64 << 20;
/// Stored bytes of log objects at which a merged object is full (ours).
pub const ARCHIVE_MERGED_BYTES: u64 = 8 << 20;
/// Seconds from which the restorable time of an archive counts as old (ours).
pub const ARCHIVE_LAG_SECONDS_MAX: u64 = 60;
/// Names that are read of one directory of an archive (ours).
pub const ARCHIVE_NAMES_MAX: usize = 1_000_000;
/// Times of applied entries that wait for the archiver (ours). With more, times get coarser.
pub const ARCHIVE_CHECKPOINTS_MAX: usize = 32_768;

/// Sets of tables in which threads count requests (ours). Further threads share them.
pub const INSIGHT_STRIPES: usize = 8;
/// Rows of each of these tables (ours). A light row gives way to a new one.
pub const INSIGHT_TABLE_ROWS: usize = 512;
/// Length at which keys in traffic and texts of events are cut, in bytes (ours).
pub const INSIGHT_NAME_BYTES_MAX: usize = 256;
/// Length at which keys in other reports are cut, in bytes (ours).
pub const INSIGHT_KEY_BYTES_MAX: usize = 1_024;
/// Rows of one report (ours).
pub const INSIGHT_ROWS_MAX: usize = 1_000;
/// Clients that have names of their own (ours). Further ones share one.
pub const INSIGHT_CLIENTS_MAX: usize = 4_096;
/// Revisions whose client is remembered (ours): two minutes at 1,000 writes per second.
pub const INSIGHT_WRITERS_MAX: usize = 1 << 17;
/// The same for one stripe and second (ours).
pub const INSIGHT_WRITERS_WAITING_MAX: usize = 1 << 12;
/// Length in seconds and number of the periods that are kept (ours): five minutes, an hour, a day.
pub const INSIGHT_TIERS: [(i64, usize); 3] = [(1, 300), (10, 360), (300, 288)];
/// Bytes of the rows of one period (ours).
pub const INSIGHT_PERIOD_BYTES_MAX: usize = 10 << 10;
/// Slow requests that are kept (ours).
pub const INSIGHT_SLOW_MAX: usize = 512;
/// The same for one second (ours).
pub const INSIGHT_SLOW_PER_SECOND_MAX: usize = 8;
/// Cluster events and delays that are kept (ours).
pub const INSIGHT_EVENTS_MAX: usize = 2_048;
/// Events that wait to be recorded (ours). Further ones are only in the log.
pub const INSIGHT_EVENTS_WAITING_MAX: usize = 256;
/// Traces that wait for the collector (ours, as in OpenTelemetry). Further ones are dropped.
pub const TRACES_WAITING_MAX: usize = 2_048;
