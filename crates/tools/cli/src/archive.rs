//! The `etcdctl archive` commands. `etcdutl` also accepts the ones that do not need a cluster.
//!
//! An archive is a continuous backup (docs/guides/archive.md). It consists of base snapshots, which
//! the help text calls bases, and of the changes that follow them.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

/// The subcommands of `etcdctl archive`.
#[derive(Debug, Subcommand)]
pub enum ArchiveCommand {
    /// List the time range that each timeline can restore, and check the one that --latest uses.
    ///
    /// Example: `etcdctl archive status s3://backup/etcd`
    Status(ArchiveSourceArgs),
    /// Export the state at a point in time as a snapshot file.
    ///
    /// The export raises the revision, as `etcdutl snapshot restore` does. It drops a NOSPACE
    /// alarm, but keeps a CORRUPT one. The field `alarm` of its JSON output names the most severe
    /// one that it found: `CORRUPT`, `NOSPACE`, or an empty string.
    ///
    /// Example: `etcdctl archive export s3://backup/etcd etcd.db --to-time -10m`
    Export(ArchiveExportArgs),
    /// List changes to keys, including those that the cluster has compacted.
    ///
    /// Example: `etcdctl archive changes s3://backup/etcd --since -30m --prefix /jobs/`
    Changes(ArchiveChangesArgs),
    /// Read keys as they were at a point in time.
    ///
    /// Example: `etcdctl archive get s3://backup/etcd /jobs/nightly --to-time -1h`
    Get(ArchiveGetArgs),
    /// Run a test restore, compare the bases, and report how long a restore takes.
    ///
    /// Example: `etcdctl archive verify s3://backup/etcd --dir /var/tmp`
    Verify(ArchiveVerifyArgs),
    /// Show the size of expired objects or of a timeline; with --apply, delete them.
    ///
    /// Example: `etcdctl archive prune s3://backup/etcd --retention 168h`
    Prune(ArchivePruneArgs),
    /// Turn the running standby of this host into a member. Stop the old cluster first.
    ///
    /// Waits until the archive has been quiet for 20 seconds, plus one --archive-interval. Needs
    /// --force while another timeline may have later writes.
    ///
    /// Example: `etcdctl archive promote --data-dir /var/lib/etcd`
    Promote(ArchivePromoteArgs),
    /// Show which keys would be reverted to an earlier state; with --apply, revert them.
    ///
    /// Exits with 1 if a write fails, or if it skips a Kubernetes object that it cannot decode. The
    /// writes that succeeded remain, and a second run continues with the other keys.
    ///
    /// Example: `etcdctl archive undo s3://backup/etcd --to-time -10m --prefix /jobs/`
    Undo(ArchiveUndoArgs),
}

impl ArchiveCommand {
    /// Treats a lone positional argument of `export` or `get` as the file or key.
    ///
    /// clap assigns a lone argument to the optional URL, which is declared first.
    pub fn allow_missing_url(&mut self) {
        match self {
            ArchiveCommand::Export(ArchiveExportArgs { source, file: file @ None, .. }) => {
                *file = source.url.take().map(Into::into)
            }
            ArchiveCommand::Get(ArchiveGetArgs { source, key: key @ None, .. }) => {
                *key = source.url.take().map(Into::into)
            }
            _ => {}
        }
    }

    /// Returns the arguments that select the archive, or `None` for `promote`, which has none.
    pub fn source_mut(&mut self) -> Option<&mut ArchiveSourceArgs> {
        match self {
            ArchiveCommand::Status(source)
            | ArchiveCommand::Export(ArchiveExportArgs { source, .. })
            | ArchiveCommand::Changes(ArchiveChangesArgs { source, .. })
            | ArchiveCommand::Get(ArchiveGetArgs { source, .. })
            | ArchiveCommand::Verify(ArchiveVerifyArgs { source, .. })
            | ArchiveCommand::Prune(ArchivePruneArgs { source, .. })
            | ArchiveCommand::Undo(ArchiveUndoArgs { source, .. }) => Some(source),
            ArchiveCommand::Promote(_) => None,
        }
    }
}

/// Arguments that locate an archive and supply the settings and keys needed to open it.
#[derive(Args, Clone, Debug)]
pub struct ArchiveSourceArgs {
    /// The archive: file:///DIR, s3://, gs:// or az://. get and undo also accept a snapshot file
    /// (default: ETCD_ARCHIVE_URL, or with --kubeadm that of this host's member).
    pub url: Option<String>,
    /// File with the settings of the object store (default: ETCD_ARCHIVE_CONFIG).
    #[arg(long, value_name = "FILE")]
    pub archive_config: Option<PathBuf>,
    /// Encryption key file (default: ETCD_ARCHIVE_KEYS).
    #[arg(long, value_name = "FILE")]
    pub archive_keys: Option<PathBuf>,
    /// The timeline to use if several contain the requested point in time.
    #[arg(long, value_name = "N")]
    pub timeline: Option<u32>,
}

/// Mutually exclusive flags that select a point in the history of an archive.
#[derive(Args, Clone, Copy, Debug)]
#[group(multiple = false)]
pub struct PointInTimeArgs {
    /// Just before the first change after this time: 2026-12-22T10:14:59Z, or -15m for 15 minutes
    /// ago.
    #[arg(long, value_name = "TIME", value_parser = parse_time, allow_hyphen_values = true)]
    pub to_time: Option<TimestampArg>,
    /// At this revision.
    #[arg(long, value_name = "N")]
    pub to_revision: Option<i64>,
    /// At the end of the archive.
    #[arg(long)]
    pub latest: bool,
}

/// The flag that sets where the temporary database is built while an archive is replayed.
#[derive(Args, Clone, Debug)]
pub struct ScratchDirArgs {
    /// Directory with space for an unencrypted copy of the database (default: TMPDIR).
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
}

/// Flags that select keys by prefix, pattern or Kubernetes namespace.
#[derive(Args, Clone, Debug)]
pub struct KeySelectionArgs {
    /// Keys with this prefix; may be repeated.
    #[arg(long, value_name = "KEY")]
    pub prefix: Vec<OsString>,
    /// Keys that match this pattern, where * matches any text without a slash and ** matches any
    /// text; may be repeated.
    #[arg(long = "match", value_name = "PATTERN")]
    pub patterns: Vec<OsString>,
    /// A Kubernetes namespace and all objects in it.
    #[arg(long, value_name = "NAME")]
    pub namespace: Option<String>,
}

/// Arguments of `archive export`.
#[derive(Args, Debug)]
#[command(override_usage = "etcdctl archive export [OPTIONS] [URL] <FILE>")]
pub struct ArchiveExportArgs {
    /// The archive to export from.
    #[command(flatten)]
    pub source: ArchiveSourceArgs,
    /// The snapshot file to write, which must not exist.
    pub file: Option<PathBuf>,
    /// The point in time to export.
    #[command(flatten)]
    pub point_in_time: PointInTimeArgs,
    /// Increase the revision by N; 0 keeps the history (default: above every revision that was
    /// issued).
    #[arg(long, value_name = "N")]
    pub bump_revision: Option<u64>,
}

/// Arguments of `archive changes`.
#[derive(Args, Debug)]
pub struct ArchiveChangesArgs {
    /// The archive to read the changes from.
    #[command(flatten)]
    pub source: ArchiveSourceArgs,
    /// Changes after this time (default: since the first base).
    #[arg(long, value_name = "TIME", value_parser = parse_time, allow_hyphen_values = true)]
    pub since: Option<TimestampArg>,
    /// Changes up to this time (default: to the end).
    #[arg(long, value_name = "TIME", value_parser = parse_time, allow_hyphen_values = true)]
    pub until: Option<TimestampArg>,
    /// The keys whose changes are listed (default: all).
    #[command(flatten)]
    pub selection: KeySelectionArgs,
    /// Count the changes by minute and directory.
    #[arg(long)]
    pub summary: bool,
    /// Where to build the temporary database.
    #[command(flatten)]
    pub scratch: ScratchDirArgs,
}

/// Arguments of `archive get`.
#[derive(Args, Debug)]
#[command(override_usage = "etcdctl archive get [OPTIONS] [URL] <KEY>")]
pub struct ArchiveGetArgs {
    /// The archive to read the keys from.
    #[command(flatten)]
    pub source: ArchiveSourceArgs,
    /// The key.
    #[arg(id = "stored_key", value_name = "KEY")]
    pub key: Option<OsString>,
    /// The point in time at which the keys are read.
    #[command(flatten)]
    pub point_in_time: PointInTimeArgs,
    /// All keys with this prefix.
    #[arg(long)]
    pub prefix: bool,
    /// Return only the keys.
    #[arg(long)]
    pub keys_only: bool,
    /// Print only values.
    #[arg(long)]
    pub print_value_only: bool,
    /// Where to build the temporary database.
    #[command(flatten)]
    pub scratch: ScratchDirArgs,
}

/// Arguments of `archive verify`.
#[derive(Args, Debug)]
pub struct ArchiveVerifyArgs {
    /// The archive to verify.
    #[command(flatten)]
    pub source: ArchiveSourceArgs,
    /// Replay from every base, not only from the most recently verified one.
    #[arg(long)]
    pub all: bool,
    /// Trust the newest base. Use this after a mismatch between bases, if the members agree with
    /// each other.
    #[arg(long, conflicts_with = "all")]
    pub accept: bool,
    /// Fail if the latest restorable time is older than this; 0 accepts any age (default: 1m, or 0
    /// with --timeline).
    #[arg(long, value_name = "DURATION", value_parser = crate::args::parse_duration_flag)]
    pub max_age: Option<Duration>,
    /// Where to build the temporary database.
    #[command(flatten)]
    pub scratch: ScratchDirArgs,
}

/// Arguments of `archive prune`.
#[derive(Args, Debug)]
pub struct ArchivePruneArgs {
    /// The archive, and the timeline to delete or to apply the retention period to.
    #[command(flatten)]
    pub source: ArchiveSourceArgs,
    /// Delete what members with this --archive-retention would delete, instead of a whole timeline.
    #[arg(long, value_name = "DURATION", value_parser = crate::args::parse_duration_flag)]
    pub retention: Option<Duration>,
    /// Delete the objects.
    #[arg(long)]
    pub apply: bool,
    /// Delete the timeline even if it is the last one written to, or was written to recently.
    #[arg(long)]
    pub force: bool,
}

/// Arguments of `archive promote`.
#[derive(Args, Debug)]
pub struct ArchivePromoteArgs {
    /// The data directory of the standby.
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Promote immediately, even if the archive is still growing or cannot be read.
    #[arg(long)]
    pub force: bool,
}

/// Arguments of `archive undo`.
#[derive(Args, Clone, Debug)]
pub struct ArchiveUndoArgs {
    /// The archive that contains the earlier state.
    #[command(flatten)]
    pub source: ArchiveSourceArgs,
    /// The point in time to revert to (default: just before --namespace was last deleted).
    #[command(flatten)]
    pub point_in_time: PointInTimeArgs,
    /// The keys to revert.
    #[command(flatten)]
    pub selection: KeySelectionArgs,
    /// Also overwrite keys whose value has changed since then.
    #[arg(long)]
    pub changed: bool,
    /// Also delete keys that did not exist at that time.
    #[arg(long)]
    pub created: bool,
    /// Apply the changes to the cluster.
    #[arg(long)]
    pub apply: bool,
    /// Accept another cluster's archive, values whose encryption key may no longer exist, and
    /// objects that require restarting kube-controller-manager first.
    #[arg(long)]
    pub force: bool,
    /// Where to build the temporary database.
    #[command(flatten)]
    pub scratch: ScratchDirArgs,
}

/// The error returned when a flag value is not a valid absolute or relative time.
#[derive(Debug, thiserror::Error)]
#[error(
    "expected a time with a time zone, such as 2026-12-22T10:14:59Z, or -15m for 15 minutes ago"
)]
pub struct ParseTimeError;

/// A time given on the command line, in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug)]
pub struct TimestampArg(pub u64);

/// Parses an RFC 3339 timestamp, or a time relative to now such as `-15m` or `-2d`.
pub(crate) fn parse_time(text: &str) -> Result<TimestampArg, ParseTimeError> {
    // Go durations have no unit for days.
    let parse_age = |text: &str| match text.strip_suffix('d') {
        Some(days) => crate::duration::parse(&format!("{days}h"))?.checked_mul(24),
        None => crate::duration::parse(text),
    };
    let timestamp = match text.strip_prefix('-').map(parse_age) {
        Some(age) => jiff::Timestamp::now().checked_sub(age.ok_or(ParseTimeError)?),
        None => text.parse(),
    };

    let unix_ms = timestamp.map_err(|_| ParseTimeError)?.as_millisecond();
    u64::try_from(unix_ms).map(TimestampArg).map_err(|_| ParseTimeError)
}
