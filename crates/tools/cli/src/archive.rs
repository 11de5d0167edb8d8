//! The commands and flags for archives. `etcdutl` takes those that need no cluster too.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

/// The commands of `etcdctl archive`.
#[derive(Debug, Subcommand)]
pub enum Archive {
    /// List the timelines, and the times that each can restore.
    Status(Source),
    /// Write the state of a past moment as a snapshot file.
    Export(Export),
    /// List the changes of keys, also those that the cluster has compacted.
    Changes(Changes),
    /// Read keys as they were at a past moment.
    Get(Get),
    /// Restore for a trial, compare the bases, and say how long a restore takes.
    Verify(Verify),
    /// Show the size of a timeline; with --apply, delete it.
    Prune(Prune),
    /// Turn the running standby of this host into a member. Stop the old cluster first.
    Promote(Promote),
    /// Show which keys would return to a past state; with --apply, put them back.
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
    /// The archive: file:///DIR, s3://, gs:// or az://. get and undo also take a snapshot file
    /// (default: ETCD_ARCHIVE_URL, or with --kubeadm that of this host's member).
    pub url: Option<String>,
    /// File with settings of the store (default: ETCD_ARCHIVE_CONFIG).
    #[arg(long, value_name = "FILE")]
    pub archive_config: Option<PathBuf>,
    /// The key file (default: ETCD_ARCHIVE_KEYS).
    #[arg(long, value_name = "FILE")]
    pub archive_keys: Option<PathBuf>,
    /// The timeline, where several have the wanted moment.
    #[arg(long, value_name = "N")]
    pub timeline: Option<u32>,
}

/// A past moment.
#[derive(Args, Clone, Copy, Debug)]
#[group(multiple = false)]
pub struct Moment {
    /// Before the first change after this time: 2026-12-22T10:14:59Z, or -15m for so long ago.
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
    /// Directory with room for a plain copy of the db (default: TMPDIR).
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
}

/// Keys, by their beginning or by patterns.
#[derive(Args, Clone, Debug)]
pub struct Selection {
    /// Keys that begin like this; may be repeated.
    #[arg(long, value_name = "KEY")]
    pub prefix: Vec<OsString>,
    /// Keys that fit this pattern, in which * is any text without a slash, and ** any text; may be
    /// repeated.
    #[arg(long = "match", value_name = "PATTERN")]
    pub patterns: Vec<OsString>,
    /// A namespace of Kubernetes, and all objects in it.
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
    /// Raise the revision by N; 0 keeps the history (default: above every revision given out).
    #[arg(long, value_name = "N")]
    pub bump_revision: Option<u64>,
}

/// Arguments of `archive changes`.
#[derive(Args, Debug)]
pub struct Changes {
    /// The archive.
    #[command(flatten)]
    pub source: Source,
    /// Changes after this time (default: from the first base on).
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
    /// Return no values.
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
    /// Replay from every base, and not only from the one that was verified last.
    #[arg(long)]
    pub all: bool,
    /// Take the newest base for right, after bases have differed and the members agree.
    #[arg(long, conflicts_with = "all")]
    pub accept: bool,
    /// Fail if the restorable time is older; 0 accepts any age (default: 1m, or 0 with --timeline).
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
    /// Also delete a timeline that was written last or lately.
    #[arg(long)]
    pub force: bool,
}

/// Arguments of `archive promote`.
#[derive(Args, Debug)]
pub struct Promote {
    /// The data directory of the standby.
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Promote at once, even if the archive still grows or cannot be read.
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
    /// Also overwrite keys that have another value now.
    #[arg(long)]
    pub changed: bool,
    /// Also delete keys that did not exist then.
    #[arg(long)]
    pub created: bool,
    /// Write to the cluster.
    #[arg(long)]
    pub apply: bool,
    /// Accept another cluster's archive, values whose encryption key may be gone, and objects that
    /// need a restart of kube-controller-manager first.
    #[arg(long)]
    pub force: bool,
    /// The place for the db.
    #[command(flatten)]
    pub scratch: Scratch,
}

/// A text is no time.
#[derive(Debug, thiserror::Error)]
#[error("give a time with its zone, such as 2026-12-22T10:14:59Z, or -15m for so long ago")]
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
