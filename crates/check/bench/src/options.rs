//! The command line of `bench`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, value_parser};

const ROWS_HELP: &str = "\
ROWS are LOAD@CLIENTS (closed loop) or LOAD@RATE/s (open loop: latency counts from the intended \
start), with commas between. A row with errors or missing events fails the command. Loads:
  put, range, range-serializable, txn, page500, page1000, page10000, count, keepalive
  page500-pinned    an older revision, beside 200 puts/s, whose CPU counts with it
  page500-stream    through RangeStream, which needs etcd 3.7; also page10000-stream
  watch1000s10      1000 watchers of one prefix on 10 streams; figures are of delivered events
  watchkeys1000s10  the same, each watcher with its own key
  kube              the Kubernetes mix on 10000 pods, with 12 watches; kube2000 has a fifth
  idle              has no @, and sends nothing";

/// Load for etcd, measured on the server. Comparisons start the two servers in turns (A B B A).
#[derive(Parser)]
#[command(name = "bench", after_help = ROWS_HELP)]
pub(crate) enum BenchCommand {
    /// Load a server that runs already.
    Run(RunArgs),
    /// Compare CPU, memory and latency of single members.
    Compare(CompareArgs),
    /// Compare clusters of three, with the clients spread over the members.
    Cluster(CompareArgs),
    /// Compare `etcd grpc-proxy` of each, before the same server of ours.
    Proxy {
        #[command(flatten)]
        servers: ServerArgs,
        #[command(flatten)]
        rows: RowArgs,
    },
    /// Load a million keys of 1 KB by single puts, then kill, restart, hash and list.
    Big {
        #[command(flatten)]
        servers: ServerArgs,
        #[command(flatten)]
        transports: TransportArgs,
    },
    /// Measure the bytes that few puts write, the memory for large lists, and a start with five million keys.
    Scale(ServerArgs),
    /// Load 16 GB into a member with little memory; restart, compact, defragment, save and replace it. Needs root.
    Large {
        #[command(flatten)]
        servers: ServerArgs,
        /// Memory of each member, cached pages included.
        #[arg(long, value_name = "MB", default_value_t = 2_000)]
        memory_mb: u64,
    },
    /// Measure the time from the loss of the leader to the next acknowledged put.
    Failover {
        #[command(flatten)]
        servers: ServerArgs,
        /// Number of times for each fault.
        #[arg(long, default_value_t = 30)]
        times: usize,
        /// Only this fault: kill, pause, end, or partition, which needs root.
        #[arg(long)]
        fault: Option<String>,
    },
    /// Apply the same faults of disks, processes and links to both, and fail where ours does worse. Needs root.
    Faults {
        #[command(flatten)]
        servers: ServerArgs,
        /// Only these faults.
        #[arg(long, value_name = "NAME,NAME")]
        only: Option<String>,
    },
    /// Fill three members with 1 GiB, add a fourth, and promote it once it has caught up.
    Learner(ServerArgs),
    /// Delete nine of ten keys, compact and defragment, beside puts and reads.
    Space(ServerArgs),
    /// Measure a snapshot, a compaction, a defragmentation and a restore under load.
    Chores {
        #[command(flatten)]
        servers: ServerArgs,
        /// Only some of save, defragment, compaction and restore.
        #[arg(long, value_name = "NAME,NAME")]
        only: Option<String>,
    },
    /// Measure what --archive-url costs, loses and replays. --theirs may be our own program.
    Archive {
        #[command(flatten)]
        servers: ServerArgs,
        #[command(flatten)]
        rows: RowArgs,
        /// Number of times that all members are killed.
        #[arg(long, default_value_t = 20)]
        kills: u32,
    },
    /// Measure our program against itself with --insight=false, and time du and the console.
    Insight {
        #[command(flatten)]
        servers: ServerArgs,
        #[command(flatten)]
        rows: RowArgs,
        /// Time of the requests that fill all tables. The last ring is full after a day.
        #[arg(long, default_value_t = 300)]
        flood_seconds: u64,
    },
    /// Attack a server in fifteen ways, with a healthy client beside the attackers.
    Hostile {
        #[command(flatten)]
        servers: ServerArgs,
        /// Only these attacks.
        #[arg(long, value_name = "NAME,NAME")]
        attacks: Option<String>,
    },
    /// Let a million leases run out in the same second, beside other clients.
    Leases(ServerArgs),
    /// Measure logins, the puts beside them, and whether timing reveals the names of users.
    Login {
        #[command(flatten)]
        servers: ServerArgs,
        /// Use JWTs instead of simple tokens.
        #[arg(long)]
        jwt: bool,
    },
}

/// The two servers, and the size of the work. The defaults depend on the command.
#[derive(Args)]
pub(crate) struct ServerArgs {
    /// Our `etcd`, with its `etcdctl` and `etcdutl` beside it.
    #[arg(long, value_name = "PROGRAM")]
    pub(crate) ours: PathBuf,
    /// The other `etcd`, which may be another build of ours.
    #[arg(long, value_name = "PROGRAM", required_unless_present = "alone")]
    pub(crate) theirs: Option<PathBuf>,
    /// Run only our side (compare, cluster, chores, scale, large).
    #[arg(long)]
    pub(crate) alone: bool,
    /// Further flags of our members, separated by spaces.
    #[arg(long, value_name = "FLAGS", allow_hyphen_values = true)]
    pub(crate) ours_flags: Option<String>,
    /// Further flags of their members.
    #[arg(long, value_name = "FLAGS", allow_hyphen_values = true)]
    pub(crate) theirs_flags: Option<String>,
    /// Directory for the data of the servers.
    #[arg(long)]
    pub(crate) dir: PathBuf,
    /// Number of turns of each server.
    #[arg(long, value_parser = value_parser!(u16).range(1..))]
    pub(crate) rounds: Option<u16>,
    #[command(flatten)]
    pub(crate) size: SizeArgs,
}

/// Amount of data, and duration of each measurement.
#[derive(Args)]
pub(crate) struct SizeArgs {
    /// Number of keys.
    #[arg(long, value_parser = value_parser!(u64).range(1..))]
    pub(crate) keys: Option<u64>,
    /// Size of each value.
    #[arg(long, value_name = "BYTES")]
    pub(crate) value: Option<usize>,
    /// Duration of each measurement.
    #[arg(long, value_parser = parse_seconds)]
    pub(crate) seconds: Option<Duration>,
    /// Duration of the load before each measurement.
    #[arg(long, value_name = "SECONDS", default_value = "1", value_parser = parse_seconds)]
    pub(crate) warm_up: Duration,
}

#[derive(Args)]
pub(crate) struct RowArgs {
    /// The loads to measure; `bench --help` explains them.
    #[arg(long)]
    pub(crate) rows: Option<String>,
    /// Also print CPU and voluntary context switches by thread.
    #[arg(long)]
    pub(crate) threads: bool,
}

#[derive(Args)]
pub(crate) struct TransportArgs {
    /// Measure only without TLS.
    #[arg(long)]
    plain: bool,
    /// Measure only with mutual TLS.
    #[arg(long)]
    tls: bool,
}

impl TransportArgs {
    /// Returns whether each run uses TLS. Unless exactly one flag is given, there are two runs:
    /// first without TLS, then with it.
    pub(crate) fn tls_modes(&self) -> Vec<bool> {
        if self.plain == self.tls { vec![false, true] } else { vec![self.tls] }
    }
}

#[derive(Args)]
pub(crate) struct CompareArgs {
    #[command(flatten)]
    pub(crate) servers: ServerArgs,
    #[command(flatten)]
    pub(crate) rows: RowArgs,
    #[command(flatten)]
    pub(crate) transports: TransportArgs,
    /// Draw cpu.svg and latency.svg of the last table into this directory.
    #[arg(long, value_name = "DIR", conflicts_with = "alone")]
    pub(crate) charts: Option<PathBuf>,
}

#[derive(Args)]
pub(crate) struct RunArgs {
    /// Address of the server.
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) target: String,
    /// Process id of the server.
    #[arg(long, default_value_t = 0)]
    pub(crate) pid: u32,
    /// Write the keys first.
    #[arg(long)]
    pub(crate) fill: bool,
    /// The CA of the server, for mutual TLS.
    #[arg(long, value_name = "FILE", requires_all = ["cert", "key"])]
    pub(crate) ca: Option<PathBuf>,
    /// The client certificate.
    #[arg(long, value_name = "FILE", requires = "ca")]
    pub(crate) cert: Option<PathBuf>,
    /// The key of the client certificate.
    #[arg(long, value_name = "FILE", requires = "ca")]
    pub(crate) key: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) rows: RowArgs,
    #[command(flatten)]
    pub(crate) size: SizeArgs,
}

/// Parses a possibly fractional number of seconds.
fn parse_seconds(text: &str) -> anyhow::Result<Duration> {
    Ok(Duration::try_from_secs_f64(text.parse()?)?)
}
