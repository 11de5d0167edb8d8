//! Benchmark under attack: the latency of a healthy client beside hostile ones, and the memory of
//! the server.
//!
//! Each attack runs against a new server with 100 MB of data. The healthy client sends 1,000 puts
//! and gets a second in an open loop, first without and then during the attack. Latency counts from
//! the intended start.
//!
//! Real clients run on other machines. So the attackers' thread gets only idle CPU time, and the
//! healthy client's thread has priority over all others. One of the attacks does nothing, which
//! shows the random variation of the figures.

mod attacks;
mod frames;

use std::io::{self, Write as _};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use hdrhistogram::Histogram;
use mainstay_proto::etcdserverpb as pb;
use rustls_pki_types::ServerName;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::measure::grpc_client::{Connection, Endpoint};
use crate::measure::process::{self, MB};
use crate::measure::report::print_line;
use crate::measure::servers::{Certificates, Recipe, Server, remove};
use crate::measure::stats::{Side, turns};
use crate::scenarios::compare::Pair;
use attacks::{ALL, Attack, Outcome, Plan};

/// Key that the healthy client writes.
const KEY: &str = "healthy";
/// Interval between two requests of the healthy client.
const REQUEST_INTERVAL: Duration = Duration::from_millis(1);
/// Duration of each measurement: 20,000 requests, 200 of which decide the p99. The start of an
/// attack, with its many new connections, is included.
pub(crate) const ROUND_TIME: Duration = Duration::from_secs(20);
/// Timeout of a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of values of 1 MB that the server holds.
const STORED_VALUES: usize = 100;
/// Maximum ratio of the healthy client's p99 during and before an attack.
const P99_RATIO_MAX: f64 = 2.0;
/// Maximum growth of the server's memory in MB, for attacks without a password.
const RSS_MB_MAX: f64 = 64.0 * 1024.0 * 1024.0 / MB;

/// Results of one attack, on one server or on several in sequence.
struct AttackResult {
    quiet: Histogram<u64>,
    during: Histogram<u64>,
    failed: u64,
    /// Peak of the server's memory above the value before the attack, in bytes.
    growth: u64,
    connected: u64,
    closed: u64,
}

/// Runs every attack, or the selected ones, on both servers.
pub(crate) async fn hostile(pair: &Pair, named: Option<&str>) -> anyhow::Result<()> {
    let wanted = |name: &str| named.is_none_or(|named| named.split(',').any(|one| one == name));
    // Servers and attackers do not inherit this priority.
    schedule(&["--fifo", "--reset-on-fork"], 1).map_err(|e| anyhow!("{e}: this needs root"))?;
    let certificates = Certificates::make(&pair.directory.join("certificates"))?;
    let mut table = vec![
        "| attack | p99 before, during (ratio), failed: ours | theirs | RSS growth, MB: ours | theirs |"
            .to_owned(),
        "| --- | --- | --- | --- | --- |".to_owned(),
    ];
    for (attack, name, what) in ALL.into_iter().filter(|(_, name, _)| wanted(name)) {
        let mut all: [Option<AttackResult>; 2] = [None, None];
        for side in turns(pair.rounds) {
            let tls = attack.tls().then_some(&certificates);
            let recipe = pair.recipe(side, tls);
            let shown = run_attack(pair, &recipe, attack).await;
            let shown = shown.with_context(|| format!("{name}, {}", side.name()))?;
            let [latency, growth] = shown.cells(attack);
            print_line(&format!(
                "{:6} {name:20} p99 {latency}, RSS + {growth} MB; {} connections, {} closed by it",
                side.name(),
                shown.connected,
                shown.closed,
            ));
            let all = &mut all[usize::from(side == Side::Theirs)];
            *all = Some(match all.take() {
                Some(before) => before.merge(shown),
                None => shown,
            });
        }
        let [ours, theirs] =
            all.map(|shown| shown.map_or_else(Default::default, |s| s.cells(attack)));
        let cells = [&ours[0], &theirs[0], &ours[1], &theirs[1]].map(String::as_str).join(" | ");
        table.push(format!("| {what} | {cells} |"));
    }
    print_line("");
    table.iter().for_each(|line| print_line(line));
    Ok(())
}

impl AttackResult {
    /// Joins two results: all requests, and the larger growth.
    fn merge(self, other: AttackResult) -> AttackResult {
        AttackResult {
            quiet: self.quiet + other.quiet,
            during: self.during + other.during,
            failed: self.failed + other.failed,
            growth: self.growth.max(other.growth),
            connected: self.connected + other.connected,
            closed: self.closed + other.closed,
        }
    }

    fn cells(&self, attack: Attack) -> [String; 2] {
        let p99 = |histogram: &Histogram<u64>| histogram.value_at_quantile(0.99) as f64 / 1e6;
        let quiet = p99(&self.quiet);
        let during = p99(&self.during);
        let ratio = during / quiet;
        let verdict = |met: bool| if met { "" } else { " MISSED" };
        let growth = self.growth as f64 / MB;
        let bounded = !attack.anonymous() || growth <= RSS_MB_MAX;
        let failed = match self.failed {
            0 => String::new(),
            failed => format!(", {failed} failed"),
        };
        let well = ratio <= P99_RATIO_MAX && self.failed == 0;
        [
            format!("{quiet:.2}, {during:.2} ms ({ratio:.1}{}){failed}", verdict(well)),
            format!("{growth:.0}{}", verdict(bounded)),
        ]
    }
}

async fn run_attack(
    pair: &Pair,
    recipe: &Recipe<'_>,
    attack: Attack,
) -> anyhow::Result<AttackResult> {
    remove(&recipe.data_dir)?;
    let (mut server, _) = Server::start(recipe).await?;
    fill(&server.endpoint).await?;
    let healthy = Connection::open(&server.endpoint).await?;
    // Warm up, so that the server can write its data and release the memory from filling.
    let mut warm = Vec::new();
    let mut failed = 0;
    run_healthy_client(&healthy, pair.warm_up, &mut warm, &mut failed).await;
    let mut quiet = Vec::new();
    let mut during = Vec::new();
    run_healthy_client(&healthy, pair.time, &mut quiet, &mut failed).await;
    if failed > 0 {
        bail!("{failed} requests failed before the attack");
    }
    let before = process::read(server.pid()).rss;
    let outcome = Arc::new(Outcome::default());
    let plan = Plan {
        attack,
        address: server.endpoint.address.parse().context("an address")?,
        until: Instant::now() + pair.time,
        hello: hello(&server.endpoint)?,
        key: KEY,
        outcome: Arc::clone(&outcome),
    };
    let attacking = std::thread::spawn(move || {
        // Use the idle policy instead of niceness: a waking thread may have to wait for a nice
        // thread's time slice, but not for an idle thread's.
        schedule(&["--idle"], 0)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(plan.run());
        Ok::<_, io::Error>(())
    });
    let watching = watch_memory(server.pid(), pair.time);
    let ((), peak) =
        tokio::join!(run_healthy_client(&healthy, pair.time, &mut during, &mut failed), watching);
    attacking.join().map_err(|_| anyhow!("the attackers have panicked"))??;
    server.check()?;
    server.kill();
    remove(&recipe.data_dir)?;
    Ok(AttackResult {
        quiet: histogram(&quiet),
        during: histogram(&during),
        failed,
        growth: peak.saturating_sub(before),
        connected: outcome.connected.load(Ordering::Relaxed),
        closed: outcome.closed.load(Ordering::Relaxed),
    })
}

fn histogram(times: &[Duration]) -> Histogram<u64> {
    let mut histogram = Histogram::new(3).expect("three digits are legal");
    for time in times {
        histogram.record(time.as_nanos() as u64).expect("an auto-resizing histogram");
    }
    histogram
}

/// Sets the scheduling policy of this thread with `chrt`.
fn schedule(policy: &[&str], priority: u8) -> io::Result<()> {
    let thread = nix::unistd::gettid().to_string();
    let mut chrt = std::process::Command::new("chrt");
    let done = chrt.args(policy).args(["--pid", &priority.to_string(), &thread]).status();
    match done.map_err(|e| io::Error::other(format!("chrt (of util-linux): {e}")))? {
        done if done.success() => Ok(()),
        done => Err(io::Error::other(format!("chrt {}: {done}", policy.join(" ")))),
    }
}

/// Returns the highest resident memory within `time`.
async fn watch_memory(pid: u32, time: Duration) -> u64 {
    let end = Instant::now() + time;
    let mut peak = 0;
    while Instant::now() < end {
        peak = peak.max(process::read(pid).rss);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    peak
}

async fn fill(endpoint: &Endpoint) -> anyhow::Result<()> {
    let connection = Connection::open(endpoint).await?;
    for n in 0..STORED_VALUES {
        let value = vec![b'v'; 1_000_000].into();
        let put = pb::PutRequest { key: format!("bulk{n:04}").into(), value, ..Default::default() };
        let put = connection.unary::<_, pb::PutResponse>("/etcdserverpb.KV/Put", &put).await;
        put.context("filling")?;
    }
    Ok(())
}

/// Sends puts and gets at a fixed rate for `time`. Each request starts on schedule, whether or not
/// earlier ones have a reply. Otherwise one slow request would delay all later ones.
async fn run_healthy_client(
    connection: &Connection,
    time: Duration,
    times: &mut Vec<Duration>,
    failed: &mut u64,
) {
    let begin = Instant::now();
    let mut asked = JoinSet::new();
    let due =
        (0..).map(|n| (n, begin + REQUEST_INTERVAL * n)).take_while(|(_, due)| *due < begin + time);
    for (n, due) in due {
        tokio::time::sleep_until(due).await;
        let connection = connection.clone();
        asked.spawn(async move {
            let answered = tokio::time::timeout(REQUEST_TIMEOUT, request(&connection, n)).await;
            (due.elapsed(), matches!(answered, Ok(Ok(()))))
        });
    }
    for (took, well) in asked.join_all().await {
        times.push(took);
        *failed += u64::from(!well);
    }
}

async fn request(connection: &Connection, n: u32) -> anyhow::Result<()> {
    if n.is_multiple_of(2) {
        let put =
            pb::PutRequest { key: KEY.into(), value: vec![7; 256].into(), ..Default::default() };
        let put = connection.unary::<_, pb::PutResponse>("/etcdserverpb.KV/Put", &put).await;
        return put.map(drop).map_err(Into::into);
    }
    let get = pb::RangeRequest { key: KEY.into(), ..Default::default() };
    let get = connection.unary::<_, pb::RangeResponse>("/etcdserverpb.KV/Range", &get).await;
    get.map(drop).map_err(Into::into)
}

/// Returns the first message of a TLS handshake, or nothing for a plain endpoint.
fn hello(endpoint: &Endpoint) -> anyhow::Result<Vec<u8>> {
    let Some(config) = &endpoint.tls else { return Ok(Vec::new()) };
    let name = ServerName::try_from("localhost").expect("a legal name");
    let mut client =
        rustls::ClientConnection::new(Arc::clone(config), name).context("a handshake")?;
    let mut bytes = Vec::new();
    client.write_tls(&mut bytes)?;
    bytes.flush()?;
    Ok(bytes)
}
