//! The commands and flags of `etcdutl`.
//!
//! Each command checks the number of its positional arguments itself instead of leaving it to
//! clap, because upstream etcdutl reports a wrong number with a separate exit code.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};

use crate::args::{NoArguments, Program, Shell, duration};

/// Operate on an etcd data directory or database file without a server.
#[derive(Parser, Debug)]
#[command(name = "etcdutl", next_help_heading = "Global options")]
// RENAME Etcdutl=EtcdutlArgs
pub struct Etcdutl {
    /// The selected command.
    #[command(subcommand)]
    pub command: Command,
    /// Output format: fields, json, protobuf, simple or table.
    #[arg(short = 'w', long, global = true, value_name = "FORM", default_value = "simple")]
    pub write_out: String,
    /// How long to wait for a locked file (0s: forever).
    #[arg(
        long,
        global = true,
        value_name = "DURATION",
        default_value = "10s",
        value_parser = duration
    )]
    pub timeout: Duration,
}

impl Program for Etcdutl {
    const ADDITIONS: &[&str] = &[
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
// RENAME Command=EtcdutlCommand
pub enum Command {
    /// Check and restore snapshot files.
    #[command(subcommand)]
    Snapshot(Snapshot),
    /// The etcdctl archive commands that do not need a cluster.
    #[command(subcommand, hide = true)]
    Archive(crate::archive::Archive),
    /// Work with encrypted snapshot files.
    #[command(subcommand)]
    Encryption(Encryption),
    /// Defragment a database file to release unused space.
    Defrag(Defrag),
    /// Print the hash of the key-value history of a database file.
    Hashkv(HashKv),
    /// Change the storage version of a data directory.
    Migrate(Migrate),
    /// Check the log, the snapshots and the database file, and that they are consistent with each
    /// other.
    Verify(Directories),
    /// Look for data that newer versions reject.
    #[command(subcommand)]
    Check(Check),
    /// Report damage and what a repair would lose; with --apply, repair it.
    Repair(Repair),
    /// Recover from quorum loss: compare the surviving members; with --apply, create a
    /// single-member cluster.
    Recover(Recover),
    /// Print the entries of a write-ahead log.
    DumpLogs(DumpLogs),
    /// Print the rows of a database file.
    #[command(subcommand)]
    DumpDb(DumpDb),
    /// Inspect the pages of a database file.
    #[command(subcommand)]
    Bbolt(Bbolt),
    /// Print the etcdutl and API versions.
    Version,
    /// Print a script for shell completion.
    #[command(subcommand)]
    Completion(Shell),
    /// Print the flags that every command accepts.
    Options,
}

/// The subcommands of `snapshot`.
#[derive(Debug, Subcommand)]
// RENAME Snapshot=OfflineSnapshotCommand
pub enum Snapshot {
    /// Print the hash, revision, key count and size of a snapshot file.
    Status(SnapshotFile),
    /// Create a data directory from a snapshot file.
    Restore(Restore),
}

/// Arguments that specify a snapshot file and its encryption keys.
#[derive(Args, Debug)]
// RENAME SnapshotFile=SnapshotFileArgs
pub struct SnapshotFile {
    /// The snapshot file.
    #[arg(value_name = "FILE")]
    pub args: Vec<OsString>,
    /// Key file of an encrypted snapshot file.
    #[arg(long, value_name = "FILE")]
    pub encryption_provider_config: Option<PathBuf>,
}

/// The subcommands of `encryption`.
#[derive(Debug, Subcommand)]
// RENAME Encryption=EncryptionCommand
pub enum Encryption {
    /// Decrypt a snapshot file, so that upstream etcdutl can restore it too.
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
// RENAME Restore=SnapshotRestoreArgs
pub struct Restore {
    /// The file to restore.
    #[command(flatten)]
    pub file: SnapshotFile,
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
    /// Increase the revision by this amount; requires --mark-compacted.
    #[arg(long, value_name = "N", default_value = "0")]
    pub bump_revision: u64,
    /// Mark everything below the increased revision as compacted.
    #[arg(long)]
    pub mark_compacted: bool,
    /// Storage version to write (default: that of the snapshot).
    #[arg(long, value_name = "X.Y", default_value = "")]
    pub target_version: String,
}

/// Arguments of `defrag`.
#[derive(Args, Debug)]
// RENAME Defrag=OfflineDefragArgs
pub struct Defrag {
    /// Data directory, which must not be in use by a server.
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// This command accepts no arguments.
    #[command(flatten)]
    // RENAME surplus=extra
    pub surplus: NoArguments,
}

/// Arguments of `hashkv`.
#[derive(Args, Debug)]
// RENAME HashKv=HashKvArgs
pub struct HashKv {
    /// The database file.
    #[arg(value_name = "FILE")]
    pub args: Vec<OsString>,
    /// Up to this revision (0: the latest).
    #[arg(long, value_name = "N", default_value = "0")]
    pub rev: i64,
}

/// Arguments of `migrate`.
#[derive(Args, Debug)]
// RENAME Migrate=MigrateArgs
pub struct Migrate {
    /// Data directory, which must not be in use by a server.
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Target storage version.
    #[arg(long, value_name = "X.Y")]
    pub target_version: String,
    /// Write the version even if the log contains incompatible entries.
    #[arg(long)]
    pub force: bool,
    /// This command accepts no arguments.
    #[command(flatten)]
    // RENAME surplus=extra
    pub surplus: NoArguments,
}

/// Flags that specify a member's data and WAL directories.
#[derive(Args, Debug)]
// RENAME Directories=DataDirArgs
pub struct Directories {
    /// Data directory, which must not be in use by a server.
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Directory of the write-ahead log, if it is not in the data directory.
    #[arg(long, value_name = "DIR", default_value = "")]
    pub wal_dir: PathBuf,
    /// This command accepts no arguments.
    #[command(flatten)]
    // RENAME surplus=extra
    pub surplus: NoArguments,
}

/// The subcommands of `check`.
#[derive(Debug, Subcommand)]
// RENAME Check=OfflineCheckCommand
pub enum Check {
    /// Check for v2 data that newer versions reject.
    V2store(Directories),
}

/// Arguments of `repair`.
#[derive(Args, Debug)]
// RENAME Repair=RepairArgs
pub struct Repair {
    /// The member to repair.
    #[command(flatten)]
    pub directories: Directories,
    /// Perform the repair; the damaged originals are kept.
    #[arg(long)]
    pub apply: bool,
}

/// Arguments of `recover`.
#[derive(Args, Debug)]
// RENAME Recover=RecoverArgs
pub struct Recover {
    /// The data directories of the surviving members.
    #[arg(value_name = "DATA_DIR")]
    pub args: Vec<OsString>,
    /// Directory to create; the directories of the surviving members are not modified.
    #[arg(long, value_name = "DIR", default_value = "")]
    pub to: PathBuf,
    /// Create the directory.
    #[arg(long)]
    pub apply: bool,
}

/// Arguments of `dump-logs`. Flags may have a single dash, as with Go's flag package.
#[derive(Args, Debug)]
// RENAME DumpLogs=DumpLogsArgs
pub struct DumpLogs {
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
// RENAME DumpDb=DumpDbCommand
pub enum DumpDb {
    /// List the buckets.
    ListBucket(Db),
    /// Print the rows of a bucket in reverse order.
    IterateBucket(IterateBucket),
    /// Print the revisions that are found on any page.
    ScanKeys(ScanKeys),
    /// Print the hash of all buckets.
    Hash(Db),
}

/// The positional argument with the path of a data directory or database file.
#[derive(Args, Debug)]
// RENAME Db=DbPathArgs
pub struct Db {
    /// A data directory or a database file.
    #[arg(value_name = "DB")]
    pub args: Vec<OsString>,
}

/// Arguments of `dump-db iterate-bucket`.
#[derive(Args, Debug)]
// RENAME IterateBucket=IterateBucketArgs
pub struct IterateBucket {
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
// RENAME ScanKeys=ScanKeysArgs
pub struct ScanKeys {
    /// A data directory or a database file, and the first revision.
    #[arg(value_names = ["DB", "REVISION"])]
    pub args: Vec<OsString>,
}

/// The subcommands of `bbolt`.
#[derive(Debug, Subcommand)]
// RENAME Bbolt=BboltCommand
pub enum Bbolt {
    /// Check whether the pages are intact.
    Check(DbFile),
    /// Print the page size and the meta pages.
    Info(DbFile),
    /// List the buckets.
    Buckets(DbFile),
    /// List the keys of a bucket.
    Keys(BboltKeys),
    /// Print the value of a key.
    Get(BboltGet),
    /// List every page with its type.
    Pages(DbFile),
    /// Print the contents of pages.
    Page(BboltPage),
    /// Print how full the pages are.
    Stats(DbFile),
}

/// The positional argument with the path of a database file.
#[derive(Args, Debug)]
// RENAME DbFile=DbFileArgs
pub struct DbFile {
    /// The database file.
    #[arg(value_name = "FILE")]
    pub args: Vec<OsString>,
}

/// Arguments of `bbolt keys`.
#[derive(Args, Debug)]
// RENAME BboltKeys=BboltKeysArgs
pub struct BboltKeys {
    /// The database file and the bucket.
    #[arg(value_names = ["FILE", "BUCKET"])]
    pub args: Vec<OsString>,
    /// Format of keys and values: auto, ascii-encoded, hex, bytes or redacted.
    #[arg(short = 'f', long, value_name = "FORM", default_value = "auto")]
    pub format: String,
}

/// Arguments of `bbolt get`.
#[derive(Args, Debug)]
// RENAME BboltGet=BboltGetArgs
pub struct BboltGet {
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
// RENAME BboltPage=BboltPageArgs
pub struct BboltPage {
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
