//! The commands and flags for archives. `etcdutl` takes those that need no cluster too.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

/// The commands of `etcdctl archive`.
#[derive(Debug, Subcommand)]
pub enum Archive {
    /// List the time range that each timeline can restore, and check the newest one.
    Status(Source),
    /// Export the state at a point in time as a snapshot file.
    Export(Export),
    /// List changes to keys, including those that the cluster has compacted.
    Changes(Changes),
    /// Read keys as they were at a point in time.
    Get(Get),
    /// Run a test restore, compare the bases, and report how long a restore takes.
    Verify(Verify),
    /// Show the size of a timeline; with --apply, delete it.
    Prune(Prune),
    /// Turn the running standby of this host into a member. Stop the old cluster first.
    Promote(Promote),
    /// Show which keys would be reverted to an earlier state; with --apply, revert them.
    Undo(Undo),
}

impl Archive {
    /// Takes the only argument of `export` and `get` for their file or key, and not for the URL.
    pub fn allow_missing_url(&mut self) {
        match self {
            Archive::Export(Export { source, file: file @ None, .. }) => {
                *file = source.url.take().map(Into::into)
            }
            Archive::Get(Get { source, key: key @ None, .. }) => {
                *key = source.url.take().map(Into::into)
            }
            _ => {}
        }
    }

    /// Returns the archive that the command reads.
    pub fn source_mut(&mut self) -> Option<&mut Source> {
        match self {
            Archive::Status(source)
            | Archive::Export(Export { source, .. })
            | Archive::Changes(Changes { source, .. })
            | Archive::Get(Get { source, .. })
            | Archive::Verify(Verify { source, .. })
            | Archive::Prune(Prune { source, .. })
            | Archive::Undo(Undo { source, .. }) => Some(source),
            Archive::Promote(_) => None,
        }
    }
}

/// An archive, with what opens it.
#[derive(Args, Clone, Debug)]
pub struct Source {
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

/// A past moment.
#[derive(Args, Clone, Copy, Debug)]
#[group(multiple = false)]
pub struct Moment {
    /// Just before the first change after this time: 2026-12-22T10:14:59Z, or -15m for 15 minutes
    /// ago.
    #[arg(long, value_name = "TIME", value_parser = time, allow_hyphen_values = true)]
    pub to_time: Option<Time>,
    /// At this revision.
    #[arg(long, value_name = "N")]
    pub to_revision: Option<i64>,
    /// At the end of the archive.
    #[arg(long)]
    pub latest: bool,
}

/// A place for the db that a replay builds.
#[derive(Args, Clone, Debug)]
pub struct Scratch {
    /// Directory with space for an unencrypted copy of the database (default: TMPDIR).
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
}

/// Keys, by their beginning or by patterns.
#[derive(Args, Clone, Debug)]
pub struct Selection {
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
pub struct Export {
    /// The archive.
    #[command(flatten)]
    pub source: Source,
    /// The snapshot file to write, which must not exist.
    pub file: Option<PathBuf>,
    /// The moment.
    #[command(flatten)]
    pub moment: Moment,
    /// Increase the revision by N; 0 keeps the history (default: above every revision that was
    /// issued).
    #[arg(long, value_name = "N")]
    pub bump_revision: Option<u64>,
}

/// Arguments of `archive changes`.
#[derive(Args, Debug)]
pub struct Changes {
    /// The archive.
    #[command(flatten)]
    pub source: Source,
    /// Changes after this time (default: since the first base).
    #[arg(long, value_name = "TIME", value_parser = time, allow_hyphen_values = true)]
    pub since: Option<Time>,
    /// Changes up to this time (default: to the end).
    #[arg(long, value_name = "TIME", value_parser = time, allow_hyphen_values = true)]
    pub until: Option<Time>,
    /// The keys (default: all).
    #[command(flatten)]
    pub selection: Selection,
    /// Count the changes by minute and directory.
    #[arg(long)]
    pub summary: bool,
    /// The place for the db.
    #[command(flatten)]
    pub scratch: Scratch,
}

/// Arguments of `archive get`.
#[derive(Args, Debug)]
#[command(override_usage = "etcdctl archive get [OPTIONS] [URL] <KEY>")]
pub struct Get {
    /// The archive.
    #[command(flatten)]
    pub source: Source,
    /// The key.
    #[arg(id = "stored_key", value_name = "KEY")]
    pub key: Option<OsString>,
    /// The moment.
    #[command(flatten)]
    pub moment: Moment,
    /// All keys with this prefix.
    #[arg(long)]
    pub prefix: bool,
    /// Return only the keys.
    #[arg(long)]
    pub keys_only: bool,
    /// Print only values.
    #[arg(long)]
    pub print_value_only: bool,
    /// The place for the db.
    #[command(flatten)]
    pub scratch: Scratch,
}

/// Arguments of `archive verify`.
#[derive(Args, Debug)]
pub struct Verify {
    /// The archive.
    #[command(flatten)]
    pub source: Source,
    /// Replay from every base, not only from the most recently verified one.
    #[arg(long)]
    pub all: bool,
    /// Trust the newest base. Use this after a mismatch between bases, if the members agree with
    /// each other.
    #[arg(long, conflicts_with = "all")]
    pub accept: bool,
    /// Fail if the latest restorable time is older than this; 0 accepts any age (default: 1m, or 0
    /// with --timeline).
    #[arg(long, value_name = "DURATION", value_parser = crate::args::duration)]
    pub max_age: Option<Duration>,
    /// The place for the db.
    #[command(flatten)]
    pub scratch: Scratch,
}

/// Arguments of `archive prune`.
#[derive(Args, Debug)]
pub struct Prune {
    /// The archive, and the timeline to delete.
    #[command(flatten)]
    pub source: Source,
    /// Delete the objects.
    #[arg(long)]
    pub apply: bool,
    /// Delete the timeline even if it is the last one written to, or was written to recently.
    #[arg(long)]
    pub force: bool,
}

/// Arguments of `archive promote`.
#[derive(Args, Debug)]
pub struct Promote {
    /// The data directory of the standby.
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Promote immediately, even if the archive is still growing or cannot be read.
    #[arg(long)]
    pub force: bool,
}

/// Arguments of `archive undo`.
#[derive(Args, Clone, Debug)]
pub struct Undo {
    /// The archive.
    #[command(flatten)]
    pub source: Source,
    /// The moment (default: just before the last deletion of --namespace).
    #[command(flatten)]
    pub moment: Moment,
    /// The keys.
    #[command(flatten)]
    pub selection: Selection,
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
    /// The place for the db.
    #[command(flatten)]
    pub scratch: Scratch,
}

/// A text is no time.
#[derive(Debug, thiserror::Error)]
#[error(
    "expected a time with a time zone, such as 2026-12-22T10:14:59Z, or -15m for 15 minutes ago"
)]
pub struct TimeError;

/// Milliseconds since 1970.
#[derive(Clone, Copy, Debug)]
pub struct Time(pub u64);

pub(crate) fn time(text: &str) -> Result<Time, TimeError> {
    let ago = |text: &str| match text.strip_suffix('d') {
        Some(days) => crate::duration::parse(&format!("{days}h"))?.checked_mul(24),
        None => crate::duration::parse(text),
    };
    let time = match text.strip_prefix('-').map(ago) {
        Some(ago) => jiff::Timestamp::now().checked_sub(ago.ok_or(TimeError)?),
        None => text.parse(),
    };
    time.ok().and_then(|time| time.as_millisecond().try_into().ok()).map(Time).ok_or(TimeError)
}
