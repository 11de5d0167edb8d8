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
    Show(ShowArgs),
    /// List the revisions of a key, or the latest changes under a prefix.
    History(HistoryArgs),
    /// Show what uses space in the database.
    Du(DiskUsageArgs),
    /// Monitor members, requests, watchers and leases. If the output is piped, print them once.
    Top(TopArgs),
    /// List slow requests with their causes.
    Slow(EventsArgs),
    /// List elections, stalls, compactions and other events.
    Events(EventsArgs),
    /// Check for problems. Exit code 0: none, 1: warning, 2: critical, 3: could not check.
    Doctor(DoctorArgs),
    /// Serve a read-only web console for a browser on this machine.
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
    /// Print at most this many rows, up to 999.
    #[arg(
        long,
        value_name = "N",
        default_value = "20",
        value_parser = clap::value_parser!(u32).range(1..1000)
    )]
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
    /// Print at most this many rows (0: up to 1,000).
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
    List,
    /// Change settings until the members restart.
    Set {
        /// For example, log-level=debug.
        #[arg(value_name = "NAME=VALUE", required = true)]
        pairs: Vec<String>,
        /// Revert to the startup values after this duration.
        #[arg(long = "for", value_name = "DURATION", value_parser = parse_duration_flag)]
        duration: Option<Duration>,
    },
    /// Revert to the startup values.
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
