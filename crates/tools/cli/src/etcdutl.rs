//! The commands and flags of `etcdutl`.
//!
//! Each command checks the number of its positional arguments itself instead of leaving it to
//! clap, because upstream etcdutl reports a wrong number with a separate exit code.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};

use crate::args::{CliDefinition, CompletionCommand, ExtraArgs, parse_duration_flag};
use crate::number::{StrconvError, parse_flag_uint};

/// The number of Raft terms in an *epoch*. Each run of `recover` starts a new epoch, so a member's
/// term shows which recovery, if any, its log descends from.
pub const TERMS_PER_EPOCH: u64 = 1_000_000;

/// Returns the first term of a recovered cluster whose survivors have seen `max_term`. The clock
/// distinguishes recoveries from different survivors of one cluster.
pub fn choose_recovery_term(max_term: u64, unix_time: std::time::Duration) -> u64 {
    let unix_minutes = unix_time.as_secs() / 60;
    let epoch = unix_minutes.max(max_term / TERMS_PER_EPOCH + 1);
    epoch.saturating_mul(TERMS_PER_EPOCH)
}

/// Operate on an etcd data directory or database file without a server.
///
/// If a server has the files open, a command fails after --timeout. etcdutl also runs the `archive`
/// commands of etcdctl, except for `archive undo`, which needs a cluster.
#[derive(Parser, Debug)]
#[command(name = "etcdutl", next_help_heading = "Global options")]
pub struct EtcdutlArgs {
    /// The selected command.
    #[command(subcommand)]
    pub command: EtcdutlCommand,
    /// Output format: fields, json, protobuf, simple or table.
    #[arg(short = 'w', long, global = true, value_name = "FORM", default_value = "simple")]
    pub write_out: String,
    /// How long to wait for a locked file (0s: forever).
    #[arg(
        long,
        global = true,
        value_name = "DURATION",
        default_value = "10s",
        value_parser = parse_duration_flag
    )]
    pub timeout: Duration,
}

impl CliDefinition for EtcdutlArgs {
    const MAINSTAY_ONLY_COMMANDS: &[&str] = &[
        "verify",
        "check",
        "repair",
        "recover",
        "dump-logs",
        "dump-db",
        "bbolt",
        "options",
        "archive",
        "encryption",
    ];
}

/// The subcommands of `etcdutl`.
#[derive(Debug, Subcommand)]
pub enum EtcdutlCommand {
    /// Check and restore snapshot files.
    #[command(subcommand)]
    Snapshot(OfflineSnapshotCommand),
    /// The etcdctl archive commands that do not need a cluster.
    #[command(subcommand, hide = true)]
    Archive(crate::archive::ArchiveCommand),
    /// Work with encrypted snapshot files.
    #[command(subcommand)]
    Encryption(EncryptionCommand),
    /// Defragment a database file to release unused space.
    Defrag(OfflineDefragArgs),
    /// Print the hash of the key-value history of a database file.
    Hashkv(HashKvArgs),
    /// Change the storage version of a data directory.
    Migrate(MigrateArgs),
    /// Check the log, the snapshots and the database file, and that they are consistent with each
    /// other.
    ///
    /// Without current page checksums, damaged values can pass.
    ///
    /// Example: `etcdutl verify --data-dir /var/lib/etcd`
    Verify(DataDirArgs),
    /// Look for data that newer versions reject.
    #[command(subcommand)]
    Check(OfflineCheckCommand),
    /// Report damage and what a repair would lose; with --apply, repair it.
    ///
    /// Use it for the last copy of the data, or when nothing is lost. If the other members have a
    /// quorum, replace the member whenever a repair would lose something.
    ///
    /// Without --apply, it exits with 1 if it finds damage. With --apply, it keeps the originals in
    /// `member/mainstay/damaged-TIME/`. If it is interrupted, run it again.
    ///
    /// Example: `etcdutl repair --data-dir /var/lib/etcd`
    ///
    /// # What a repair loses
    ///
    /// - A last log write that a crash has torn is truncated. Nothing that was acknowledged is
    ///   lost.
    ///
    /// - After damage to a log record or segment (etcd 3.5 and later), the log is recreated at the
    ///   applied index, with the consecutive later entries. Unapplied entries after the damage are
    ///   lost, even acknowledged ones, and possibly a vote.
    ///
    /// - A damaged `.snap` file is replaced by an older or regenerated one. Nothing is lost.
    ///
    /// - If the database is missing, too old or damaged, and the log continues from its previous
    ///   commit, its old state or the very first entry, that state is used, and the member replays
    ///   the log. Nothing is lost.
    ///
    /// - Otherwise, a damaged database is rebuilt from all readable rows. The rows on damaged pages
    ///   are lost, as are the leases and users below them.
    ///
    /// The command warns when it salvages rows from below a damaged branch page. Check the data in
    /// that case, because a client's value that resembles database pages can be mistaken for lost
    /// rows.
    ///
    /// It refuses, with advice, if the log is missing, if the database or its metadata is gone and
    /// the log cannot recreate it, or if a damage marker exists without current page checksums.
    ///
    /// If the only voting member loses anything, its revision is raised, as by `snapshot restore`.
    /// A member with peers that loses log entries does not vote until a leader has sent it newer
    /// ones. One that loses rows would answer differently from its peers, so it is marked as
    /// diverged, and does not start. In either case, use `recover` if the others cannot elect a
    /// leader.
    Repair(RepairArgs),
    /// Recover from quorum loss: compare the surviving members; with --apply, create a
    /// single-member cluster.
    ///
    /// Stop all survivors, and pass their data directories. The command selects the log that Raft
    /// would elect, and reports which entries may be missing. With --apply, it copies that
    /// directory, raises the copy's revision as `snapshot restore` does, and removes all other
    /// members from it. The originals are unchanged, and must never be started again.
    ///
    /// Unlike --force-new-cluster, it keeps the entries beyond the known commit index, because the
    /// lost members may have committed them. It also raises the Raft term to a large number, by
    /// which supervisors recognize data from before the recovery.
    ///
    /// Example: `etcdutl recover /srv/m1 /srv/m2 --to /var/lib/etcd.new`
    Recover(RecoverArgs),
    /// Print the entries of a write-ahead log.
    ///
    /// The packages also install this command as etcd-dump-logs.
    ///
    /// Example: `etcdutl dump-logs /var/lib/etcd --entry-type ConfigChange`
    DumpLogs(DumpLogsArgs),
    /// Print the rows of a database file.
    ///
    /// The packages also install this command as etcd-dump-db.
    #[command(subcommand)]
    DumpDb(DumpDbCommand),
    /// Inspect the pages of a database file, even a damaged one.
    #[command(subcommand)]
    Bbolt(BboltCommand),
    /// Print the etcdutl and API versions.
    Version,
    /// Print a script for shell completion.
    #[command(subcommand)]
    Completion(CompletionCommand),
    /// Print the flags that every command accepts.
    ///
    /// Example: `etcdutl options`
    Options,
}

/// The subcommands of `snapshot`.
#[derive(Debug, Subcommand)]
pub enum OfflineSnapshotCommand {
    /// Print the hash, revision, key count and size of a snapshot file.
    ///
    /// Then makes the checks of `snapshot restore`, and fails if the file is damaged. Unlike a
    /// restore, it accepts a database without a checksum.
    Status(SnapshotFileArgs),
    /// Create a data directory from a snapshot file.
    ///
    /// The directory may exist and be a mount point, but must not contain a member's data. The
    /// checksum, every page and every row are verified before the result is renamed into place, so
    /// an interrupted restore can be repeated. The snapshot's alarms are kept, as by upstream etcd.
    ///
    /// The new cluster's ID depends on its members, its data and its revision. It therefore rejects
    /// the old cluster's members, even with the same --initial-cluster-token, unless that cluster
    /// came from the same restore. The members' IDs are those that upstream etcd would choose.
    ///
    /// Example: `etcdutl snapshot restore etcd.db --data-dir /var/lib/etcd.new`
    ///
    /// # Restore a member's database
    ///
    /// With --skip-hash-check, FILE can be `member/snap/db`. If it is still inside its data
    /// directory, its page checksums are verified and the log in `member/wal` is applied, so the
    /// result has every write that the member had. A damaged log is applied up to its first gap,
    /// and the command names the missing entries. `archive get`, `archive undo` and the restores of
    /// mainstay-operator apply the log too, whereas `snapshot status`, `hashkv` and `dump-db`
    /// describe only the file.
    ///
    /// A copy of the file alone lacks the latest writes, and some bit flips in it go undetected.
    /// The file of a member with --wal-dir also lacks them, unless you first copy that directory to
    /// `member/wal`.
    ///
    /// # Raise the revision
    ///
    /// Clients may have seen revisions that the restored data lacks. If the cluster issued them
    /// again, watchers would miss changes, and a transaction could succeed by comparing the
    /// revision of a lost value. So this command, `recover`, a `repair` that loses data, `archive
    /// export` and the restores of mainstay-operator raise the revision, and mark all earlier ones
    /// as compacted. Watchers then list again.
    ///
    /// For one member, the new revision is 10,000 times the Unix time, and at least 10,000 above
    /// the old one. If the old one is more than ten minutes ahead of that value, one billion is
    /// added instead. For several members, one billion is always added.
    ///
    /// Pass `--bump-revision 0` to read old revisions in a copy of the data. Pass another number if
    /// the clock is wrong, if a client such as Vineyard keeps revisions in 32 bits, or if the
    /// cluster has averaged more than 10,000 writes per second since its revision was last raised.
    ///
    /// # Restore several members at once
    ///
    /// You can list several members in --initial-cluster, and restore each of them with the same
    /// data, flags and tool. Members that were restored differently have different cluster IDs, and
    /// log `cluster ID mismatch` instead of forming one cluster.
    ///
    /// Each host runs the command at its own time, so the clock cannot be used, and
    /// --bump-revision=auto is refused. The fixed amount is too small if the cluster's revision has
    /// been raised since the snapshot was saved, as by an earlier restore or recovery. Repeating a
    /// restore with the same file, amount and token also repeats the cluster ID, so that a member
    /// of the first attempt could join. Restoring one member by the clock avoids both. The amount
    /// can also put a cluster up to 28 hours ahead of the clock, and restoring an older snapshot
    /// during that time needs a --bump-revision that reaches past the current revision.
    Restore(SnapshotRestoreArgs),
}

/// Arguments that specify a snapshot file and its encryption keys.
#[derive(Args, Debug)]
pub struct SnapshotFileArgs {
    /// The snapshot file.
    #[arg(value_name = "FILE")]
    pub args: Vec<OsString>,
    /// Key file of an encrypted snapshot file.
    #[arg(long, value_name = "FILE")]
    pub encryption_provider_config: Option<PathBuf>,
}

/// The subcommands of `encryption`.
#[derive(Debug, Subcommand)]
pub enum EncryptionCommand {
    /// Decrypt a snapshot file, so that upstream etcdutl can restore it too.
    ///
    /// Example: `etcdutl encryption decrypt etcd.db plain.db --encryption-provider-config
    /// keys.yaml`
    Decrypt {
        /// The encrypted file.
        from: PathBuf,
        /// The file to write, which must not exist.
        to: PathBuf,
        /// The key file.
        #[arg(long, value_name = "FILE")]
        encryption_provider_config: PathBuf,
    },
}

/// Arguments of `snapshot restore`.
#[derive(Args, Debug)]
pub struct SnapshotRestoreArgs {
    /// The file to restore.
    #[command(flatten)]
    pub file: SnapshotFileArgs,
    /// Directory to create (default NAME.etcd).
    #[arg(long, value_name = "DIR", default_value = "")]
    pub data_dir: PathBuf,
    /// Directory to create for the write-ahead log (default: inside the data directory).
    #[arg(long, value_name = "DIR", default_value = "")]
    pub wal_dir: PathBuf,
    /// Members of the new cluster.
    #[arg(long, value_name = "MEMBERS", default_value = "default=http://localhost:2380")]
    pub initial_cluster: String,
    /// Token of the new cluster.
    #[arg(long, value_name = "TOKEN", default_value = "etcd-cluster")]
    pub initial_cluster_token: String,
    /// Peer URLs of this member.
    #[arg(long, value_name = "URLS", default_value = "http://localhost:2380")]
    pub initial_advertise_peer_urls: String,
    /// Name of this member.
    #[arg(long, value_name = "NAME", default_value = "default")]
    pub name: String,
    /// Accept a file without its checksum (a copied database file).
    #[arg(long)]
    pub skip_hash_check: bool,
    /// Ignored, because the database is not mapped into memory.
    #[arg(long, value_name = "N", default_value = "10737418240")]
    pub initial_memory_map_size: u64,
    /// Increase the revision by N, or with "auto" above every revision that was issued; requires
    /// --mark-compacted, unless it is 0, which keeps the revision and the history (default: auto for
    /// one member, and 1000000000 for several).
    #[arg(long, value_name = "N", value_parser = parse_revision_bump)]
    pub bump_revision: Option<RevisionBump>,
    /// Mark everything below the increased revision as compacted.
    #[arg(long)]
    pub mark_compacted: bool,
    /// Storage version to write, from 3.5 to 3.7 (default: that of the snapshot).
    #[arg(long, value_name = "X.Y", default_value = "")]
    pub target_version: String,
}

/// The value of `--bump-revision`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RevisionBump {
    /// Derive the new revision from the clock.
    Auto,
    /// Add this amount. Zero keeps the revision and the history.
    Amount(u64),
}

fn parse_revision_bump(text: &str) -> Result<RevisionBump, StrconvError> {
    match text {
        "auto" => Ok(RevisionBump::Auto),
        _ => parse_flag_uint(text).map(RevisionBump::Amount),
    }
}

/// Arguments of `defrag`.
#[derive(Args, Debug)]
pub struct OfflineDefragArgs {
    /// Data directory, which must not be in use by a server.
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// This command accepts no arguments.
    #[command(flatten)]
    pub extra: ExtraArgs,
}

/// Arguments of `hashkv`.
#[derive(Args, Debug)]
pub struct HashKvArgs {
    /// The database file.
    #[arg(value_name = "FILE")]
    pub args: Vec<OsString>,
    /// Up to this revision (0: the latest).
    #[arg(long, value_name = "N", default_value = "0")]
    pub rev: i64,
}

/// Arguments of `migrate`.
#[derive(Args, Debug)]
pub struct MigrateArgs {
    /// Data directory, which must not be in use by a server.
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Target storage version, from 3.5 to 3.7.
    #[arg(long, value_name = "X.Y")]
    pub target_version: String,
    /// Write the version even if the log contains incompatible entries.
    #[arg(long)]
    pub force: bool,
    /// This command accepts no arguments.
    #[command(flatten)]
    pub extra: ExtraArgs,
}

/// Flags that specify a member's data and WAL directories.
#[derive(Args, Debug)]
pub struct DataDirArgs {
    /// Data directory, which must not be in use by a server.
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Directory of the write-ahead log, if it is not in the data directory.
    #[arg(long, value_name = "DIR", default_value = "")]
    pub wal_dir: PathBuf,
    /// This command accepts no arguments.
    #[command(flatten)]
    pub extra: ExtraArgs,
}

/// The subcommands of `check`.
#[derive(Debug, Subcommand)]
pub enum OfflineCheckCommand {
    /// Check for v2 data that newer versions reject.
    ///
    /// Example: `etcdutl check v2store --data-dir /var/lib/etcd`
    V2store(DataDirArgs),
}

/// Arguments of `repair`.
#[derive(Args, Debug)]
pub struct RepairArgs {
    /// The member to repair.
    #[command(flatten)]
    pub directories: DataDirArgs,
    /// Perform the repair; the damaged originals are kept.
    #[arg(long)]
    pub apply: bool,
    /// If the only voting member loses data, increase the revision by N; 0 keeps it (default: above every
    /// revision that was issued).
    #[arg(long, value_name = "N")]
    pub bump_revision: Option<u64>,
}

/// Arguments of `recover`.
#[derive(Args, Debug)]
pub struct RecoverArgs {
    /// The data directories of the surviving members.
    #[arg(value_name = "DATA_DIR")]
    pub args: Vec<OsString>,
    /// Directory to create; the directories of the surviving members are not modified.
    #[arg(long, value_name = "DIR", default_value = "")]
    pub to: PathBuf,
    /// Create the directory.
    #[arg(long)]
    pub apply: bool,
    /// Increase the revision by N; 0 keeps it (default: above every revision that was issued).
    #[arg(long, value_name = "N")]
    pub bump_revision: Option<u64>,
}

/// Arguments of `dump-logs`. Flags may have a single dash, as with Go's flag package.
#[derive(Args, Debug)]
pub struct DumpLogsArgs {
    /// The data directory.
    #[arg(value_name = "DATA_DIR")]
    pub args: Vec<OsString>,
    /// Base name of the .snap file to start from.
    #[arg(long, value_name = "NAME")]
    pub start_snap: Option<String>,
    /// First index to show (default: after the latest snapshot).
    #[arg(long, value_name = "N")]
    pub start_index: Option<u64>,
    /// Index to stop before.
    #[arg(long, value_name = "N")]
    pub end_index: Option<u64>,
    /// Directory of the write-ahead log, if it is not in the data directory.
    #[arg(long, value_name = "DIR", default_value = "")]
    pub wal_dir: PathBuf,
    /// Types of entries to show, separated by commas (default Normal,ConfigChange).
    #[arg(long, value_name = "TYPES")]
    pub entry_type: Option<String>,
    /// Program that decodes the entries: it reads a hex line and writes a STATUS|hex line.
    #[arg(long, value_name = "PROGRAM")]
    pub stream_decoder: Option<PathBuf>,
    /// Print every record of the log as it is stored.
    #[arg(long)]
    pub raw: bool,
}

/// The subcommands of `dump-db`.
#[derive(Debug, Subcommand)]
pub enum DumpDbCommand {
    /// List the buckets.
    ///
    /// Example: `etcdutl dump-db list-bucket /var/lib/etcd`
    ListBucket(DbPathArgs),
    /// Print the rows of a bucket in reverse order.
    ///
    /// Example: `etcdutl dump-db iterate-bucket /var/lib/etcd key --decode --limit 10`
    IterateBucket(IterateBucketArgs),
    /// Print the revisions that are found on any page.
    ///
    /// Example: `etcdutl dump-db scan-keys /var/lib/etcd 1000`
    ScanKeys(ScanKeysArgs),
    /// Print the hash of all buckets.
    ///
    /// Example: `etcdutl dump-db hash /var/lib/etcd`
    Hash(DbPathArgs),
}

/// The positional argument with the path of a data directory or database file.
#[derive(Args, Debug)]
pub struct DbPathArgs {
    /// A data directory or a database file.
    #[arg(value_name = "DB")]
    pub args: Vec<OsString>,
}

/// Arguments of `dump-db iterate-bucket`.
#[derive(Args, Debug)]
pub struct IterateBucketArgs {
    /// A data directory or a database file, and the bucket.
    #[arg(value_names = ["DB", "BUCKET"])]
    pub args: Vec<OsString>,
    /// Print at most this many rows (0: all).
    #[arg(long, value_name = "N", default_value = "0")]
    pub limit: u64,
    /// Decode the rows.
    #[arg(long)]
    pub decode: bool,
}

/// Arguments of `dump-db scan-keys`.
#[derive(Args, Debug)]
pub struct ScanKeysArgs {
    /// A data directory or a database file, and the first revision.
    #[arg(value_names = ["DB", "REVISION"])]
    pub args: Vec<OsString>,
}

/// The subcommands of `bbolt`.
#[derive(Debug, Subcommand)]
pub enum BboltCommand {
    /// Check whether the pages are intact.
    ///
    /// Example: `etcdutl bbolt check etcd.db`
    Check(DbFileArgs),
    /// Print the page size and the meta pages.
    ///
    /// Example: `etcdutl bbolt info etcd.db`
    Info(DbFileArgs),
    /// List the buckets.
    ///
    /// Example: `etcdutl bbolt buckets etcd.db`
    Buckets(DbFileArgs),
    /// List the keys of a bucket.
    ///
    /// Example: `etcdutl bbolt keys etcd.db members`
    Keys(BboltKeysArgs),
    /// Print the value of a key.
    ///
    /// Example: `etcdutl bbolt get etcd.db cluster clusterVersion`
    Get(BboltGetArgs),
    /// List every page with its type.
    ///
    /// Example: `etcdutl bbolt pages etcd.db`
    Pages(DbFileArgs),
    /// Print the contents of pages.
    ///
    /// Example: `etcdutl bbolt page etcd.db 0 1`
    Page(BboltPageArgs),
    /// Print how full the pages are.
    ///
    /// Example: `etcdutl bbolt stats etcd.db`
    Stats(DbFileArgs),
}

/// The positional argument with the path of a database file.
#[derive(Args, Debug)]
pub struct DbFileArgs {
    /// The database file.
    #[arg(value_name = "FILE")]
    pub args: Vec<OsString>,
}

/// Arguments of `bbolt keys`.
#[derive(Args, Debug)]
pub struct BboltKeysArgs {
    /// The database file and the bucket.
    #[arg(value_names = ["FILE", "BUCKET"])]
    pub args: Vec<OsString>,
    /// Format of keys and values: auto, ascii-encoded, hex, bytes or redacted.
    #[arg(short = 'f', long, value_name = "FORM", default_value = "auto")]
    pub format: String,
}

/// Arguments of `bbolt get`.
#[derive(Args, Debug)]
pub struct BboltGetArgs {
    /// The database file, the bucket and the key.
    #[arg(value_names = ["FILE", "BUCKET", "KEY"])]
    pub args: Vec<OsString>,
    /// Format of keys and values: auto, ascii-encoded, hex, bytes or redacted.
    #[arg(long, value_name = "FORM", default_value = "auto")]
    pub format: String,
    /// Format of the given key: ascii-encoded or hex.
    #[arg(long, value_name = "FORM", default_value = "ascii-encoded")]
    pub parse_format: String,
}

/// Arguments of `bbolt page`.
#[derive(Args, Debug)]
pub struct BboltPageArgs {
    /// The database file and the page IDs.
    #[arg(value_names = ["FILE", "PAGE"])]
    pub args: Vec<OsString>,
    /// Format of values: auto, ascii-encoded, hex, bytes or redacted.
    #[arg(long, value_name = "FORM", default_value = "auto")]
    pub format_value: String,
    /// Print every page.
    #[arg(long)]
    pub all: bool,
}
