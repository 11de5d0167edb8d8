//! The `etcdctl` commands for inspecting a cluster's contents and activity
//! (docs/guides/insight.md).

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use crate::archive::TimestampArg;
use crate::args::parse_duration_flag;

/// The inspection commands, none of which exist in upstream `etcdctl`.
#[derive(Debug, Subcommand)]
pub enum InsightCommand {
    /// Print a value in readable form, such as a Kubernetes object as YAML.
    ///
    /// Example: `etcdctl --kubeadm show /registry/configmaps/kube-system/kubeadm-config`
    Show(ShowArgs),
    /// List the revisions of a key, or the latest changes under a prefix.
    ///
    /// Example: `etcdctl --kubeadm history /registry/deployments/prod/web --diff`
    History(HistoryArgs),
    /// Show what uses space in the database.
    ///
    /// Example: `etcdctl du /registry/ --keys`
    Du(DiskUsageArgs),
    /// Monitor members, requests, watchers and leases. If the output is piped, print them once.
    ///
    /// Example: `etcdctl top --view clients --at 03:10`
    Top(TopArgs),
    /// List slow requests with their causes.
    ///
    /// Example: `etcdctl slow --since 1h`
    Slow(EventsArgs),
    /// List elections, stalls, compactions and other events.
    ///
    /// Example: `etcdctl events --at 03:10 --since 30m`
    Events(EventsArgs),
    /// Check for problems. Exit code 0: none, 1: warning, 2: critical, 3: could not check.
    ///
    /// Example: `etcdctl doctor --values`
    Doctor(DoctorArgs),
    /// Serve a read-only web console for a browser on this machine.
    ///
    /// Example: `etcdctl console --snapshot etcd.db`
    Console(ConsoleArgs),
    /// List and change settings of running members.
    #[command(subcommand)]
    Settings(SettingsCommand),
}

/// Flags for inspecting a snapshot file instead of a running cluster.
#[derive(Args, Debug, Default)]
pub struct OfflineSnapshotArgs {
    /// Read this snapshot file instead of a cluster. Requires space for a copy in TMPDIR.
    #[arg(long, value_name = "FILE")]
    pub snapshot: Option<PathBuf>,
    /// The key file of an encrypted snapshot (default: ETCD_ARCHIVE_KEYS).
    #[arg(long, value_name = "FILE", requires = "snapshot")]
    pub archive_keys: Option<PathBuf>,
}

/// Flags that narrow a list of keys.
#[derive(Args, Debug, Default, PartialEq, Eq)]
pub struct KeyFilterArgs {
    /// In a list of keys, include only those that contain this text.
    #[arg(long, value_name = "TEXT")]
    pub contains: Option<OsString>,
    /// In a list of keys, include only those without a slash after the prefix.
    #[arg(long)]
    pub top_level: bool,
}

/// Arguments of `show`.
#[derive(Args, Debug)]
pub struct ShowArgs {
    /// The key.
    #[arg(id = "stored_key", value_name = "KEY")]
    pub key: OsString,
    /// Read at this revision.
    #[arg(long, value_name = "N", default_value = "0")]
    pub rev: i64,
    /// Print the content of a Secret.
    #[arg(long)]
    pub reveal: bool,
    /// Omit status, uid and similar fields, so that kubectl apply accepts the object.
    #[arg(long)]
    pub for_apply: bool,
    /// Also print metadata.managedFields.
    #[arg(long)]
    pub show_managed_fields: bool,
    /// An optional snapshot file to read instead of the cluster.
    #[command(flatten)]
    pub offline: OfflineSnapshotArgs,
}

/// Arguments of `history`.
#[derive(Args, Debug)]
pub struct HistoryArgs {
    /// The key, or a key prefix with --prefix.
    #[arg(id = "stored_key", value_name = "KEY")]
    pub key: OsString,
    /// Also print the changed lines of each revision.
    #[arg(long, conflicts_with = "prefix")]
    pub diff: bool,
    /// List the last change of each key with this prefix.
    #[arg(long)]
    pub prefix: bool,
    /// With --prefix, list only deleted keys.
    #[arg(long)]
    pub deleted: bool,
    /// Print the content of a Secret.
    #[arg(long)]
    pub reveal: bool,
    /// Start at this revision, and omit newer ones.
    #[arg(
        long,
        value_name = "N",
        conflicts_with = "prefix",
        value_parser = clap::value_parser!(i64).range(1..)
    )]
    pub rev: Option<i64>,
    /// With --prefix, the conditions for a key to be listed.
    #[command(flatten)]
    pub filter: KeyFilterArgs,
    /// Print at most this many rows (0: all).
    #[arg(long, value_name = "N", default_value = "20")]
    pub limit: u32,
    /// An optional snapshot file to read instead of the cluster.
    #[command(flatten)]
    pub offline: OfflineSnapshotArgs,
}

/// Arguments of `du`.
#[derive(Args, Debug)]
pub struct DiskUsageArgs {
    /// Show only keys under this prefix.
    pub prefix: Option<OsString>,
    /// List the largest keys.
    #[arg(long)]
    pub keys: bool,
    /// With --keys, list by size (default), by number of writes or by name.
    #[arg(long, value_name = "ORDER", value_parser = ["size", "writes", "name"])]
    pub sort: Option<String>,
    /// With --keys, the conditions for a key to be listed.
    #[command(flatten)]
    pub filter: KeyFilterArgs,
    /// Print at most this many rows (0: all).
    #[arg(long, value_name = "N", default_value = "20")]
    pub limit: u32,
    /// An optional snapshot file to read instead of the cluster.
    #[command(flatten)]
    pub offline: OfflineSnapshotArgs,
}

/// Arguments of `top`.
#[derive(Args, Debug)]
pub struct TopArgs {
    /// The initial view; if the output is piped, the only one.
    #[arg(
        long,
        value_name = "LIST",
        value_parser = ["prefixes", "keys", "clients", "slow", "watches", "leases", "events", "memory"]
    )]
    pub view: Option<String>,
    /// Show this point in time within the last day: 03:10, 2026-12-22T03:10:00Z, or -15m.
    #[arg(
        long,
        value_name = "TIME",
        value_parser = parse_time_or_time_of_day,
        allow_hyphen_values = true
    )]
    pub at: Option<TimestampArg>,
    /// The interval over which rates are calculated (default: 10s, or 1m with --at).
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_flag)]
    pub window: Option<Duration>,
    /// If the output is piped, print at most this many rows per list (0: all).
    #[arg(long, value_name = "N", default_value = "10")]
    pub limit: u32,
    /// An optional snapshot file to read instead of the cluster.
    #[command(flatten)]
    pub offline: OfflineSnapshotArgs,
}

/// Arguments of `slow` and `events`.
#[derive(Args, Debug)]
pub struct EventsArgs {
    /// How far to look back.
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = parse_duration_flag)]
    pub since: Duration,
    /// End at this time: 03:10, 2026-12-22T03:10:00Z, or -15m.
    #[arg(
        long,
        value_name = "TIME",
        value_parser = parse_time_or_time_of_day,
        allow_hyphen_values = true
    )]
    pub at: Option<TimestampArg>,
    /// Print at most this many rows (0: all).
    #[arg(long, value_name = "N", default_value = "20")]
    pub limit: u32,
}

/// Arguments of `doctor`.
#[derive(Args, Debug)]
pub struct DoctorArgs {
    /// Also read every value, to find undecodable objects and old encryption keys.
    #[arg(long)]
    pub values: bool,
    /// An optional snapshot file to read instead of the cluster.
    #[command(flatten)]
    pub offline: OfflineSnapshotArgs,
}

/// Arguments of `console`.
#[derive(Args, Debug)]
pub struct ConsoleArgs {
    /// The port on 127.0.0.1 (0: any free port).
    #[arg(long, value_name = "N", default_value = "2390")]
    pub port: u16,
    /// An optional snapshot file to read instead of the cluster.
    #[command(flatten)]
    pub offline: OfflineSnapshotArgs,
}

/// The subcommands of `settings`, each of which is sent to all members.
#[derive(Debug, Subcommand)]
pub enum SettingsCommand {
    /// List the settings that can be changed at runtime.
    ///
    /// Example: `etcdctl settings list`
    List,
    /// Change settings until the members restart.
    ///
    /// Example: `etcdctl settings set log-level=debug --for 10m`
    Set {
        /// For example, log-level=debug.
        #[arg(value_name = "NAME=VALUE", required = true)]
        pairs: Vec<String>,
        /// Revert to the startup values after this duration.
        #[arg(long = "for", value_name = "DURATION", value_parser = parse_duration_flag)]
        duration: Option<Duration>,
    },
    /// Revert to the startup values.
    ///
    /// Example: `etcdctl settings reset log-level`
    Reset {
        /// For example, log-level.
        #[arg(value_name = "NAME", required = true)]
        names: Vec<String>,
    },
}

/// Parses an absolute time, a relative time, or a local time of day such as `03:10`.
fn parse_time_or_time_of_day(text: &str) -> Result<TimestampArg, crate::archive::ParseTimeError> {
    crate::archive::parse_time(text).or_else(|error| parse_time_of_day(text).ok_or(error))
}

/// Parses a local time of day and returns its most recent occurrence, today or yesterday.
fn parse_time_of_day(text: &str) -> Option<TimestampArg> {
    // Reject longer input, because jiff would accept a full date and time and ignore the date.
    if text.len() > "03:10:00".len() {
        return None;
    }

    let now = jiff::ZonedDateTime::now();
    let time_today = now.with().time(text.parse().ok()?).build().ok()?;
    let last_occurrence = if time_today > now { time_today.yesterday().ok()? } else { time_today };
    last_occurrence.timestamp().as_millisecond().try_into().ok().map(TimestampArg)
}
