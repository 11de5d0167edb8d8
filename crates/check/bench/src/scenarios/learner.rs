//! Benchmark of a learner that has much to catch up: the time until its promotion, and the latency
//! of clients meanwhile.
//!
//! Both sides keep a short log, so that the leader sends a snapshot. For Mainstay, one `etcdctl
//! member add --learner --promote-when-ready` adds the learner. etcd has no such command, so the
//! benchmark takes the steps of an operator's script.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail};
use hdrhistogram::Histogram;
use mainstay_proto::etcdserverpb as pb;

use crate::measure::fill::{Fill, fill};
use crate::measure::grpc_client::{Connection, Endpoint};
use crate::measure::loads::{Client, Kind, Requester as _, Space};
use crate::measure::process::{self, MB, Reading};
use crate::measure::report::{format_ratio, print_line};
use crate::measure::request_schedule::RequestSchedule;
use crate::measure::servers::{Recipe, Server, remove, version};
use crate::measure::stats::{Side, median, turns};
use crate::scenarios::cluster::{Cluster, MEMBERS};
use crate::scenarios::compare::Pair;

/// Puts per second over all members.
const PUTS: f64 = 200.0;
/// Number of clients that send the puts.
const CLIENTS: usize = 16;
/// Duration of the measurement before the learner is added.
const BASELINE_TIME: Duration = Duration::from_secs(10);
/// Timeout for the promotion.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(600);
/// Pause between two attempts to promote, as in `--promote-when-ready`.
const PROMOTION_RETRY: Duration = Duration::from_millis(500);
/// Interval at which the memory of leader and learner is read.
const MEMORY_INTERVAL: Duration = Duration::from_millis(50);
/// Name of the learner.
const NAME: &str = "four";

/// Position of a figure in the table, and its name.
type Name = (u8, &'static str);
/// Results of one turn.
type Figures = BTreeMap<Name, f64>;

/// Runs both sides in turns and prints the table.
pub(crate) async fn learner(pair: &Pair) -> anyhow::Result<()> {
    let mut all: BTreeMap<Name, [Vec<f64>; 2]> = BTreeMap::new();
    for (turn, side) in turns(pair.rounds).into_iter().enumerate() {
        print_line(&format!(
            "# turn {}: {}, load {}",
            turn + 1,
            side.name(),
            process::load_average()
        ));
        for (name, value) in one_turn(pair, side).await? {
            print_line(&format!("{:6} {:46} {value:>12.3}", side.name(), name.1));
            all.entry(name).or_default()[side as usize].push(value);
        }
    }
    print_line(&format!("\nours: {}; theirs: {}", version(&pair.ours)?, version(&pair.theirs)?));
    print_line(&format!(
        "Three members with {} keys of {} B, {PUTS} puts per second over all of them; a fourth \
         joins as a learner. Medians of {} turns.\n",
        pair.keys, pair.value_bytes, pair.rounds
    ));
    print_line("| figure | ours | theirs | ratio |\n| --- | --- | --- | --- |");
    for ((_, name), sides) in &all {
        let [a, b] = sides.each_ref().map(|turns| median(turns.iter().copied()));
        print_line(&format!("| {name} | {a:.2} | {b:.2} | {} |", format_ratio([a, b])));
    }
    Ok(())
}

async fn one_turn(pair: &Pair, side: Side) -> anyhow::Result<Figures> {
    let mut cluster = Cluster::start_with(pair, side, &short_log(side)).await?;
    let leader = cluster.leader().await?;
    let endpoint = cluster.members[leader].server.endpoint.clone();
    let batch = (400_000 / pair.value_bytes as u64).clamp(1, 100);
    let keys = pair.keys;
    let value_bytes = pair.value_bytes;
    let filling = Fill { keys, among: None, value_bytes, batch, clients: 8, connections: 4 };
    let failed = |e: &dyn std::fmt::Display| anyhow!("{}: {e}", side.name());
    fill(&endpoint, filling).await.map_err(|e| failed(&e))?;
    let mut figures = Figures::new();
    figures.insert((10, "db, MB"), db_bytes(&endpoint).await? as f64 / MB);
    let endpoints = cluster.members.iter().map(|member| member.server.endpoint.clone());
    let puts = Puts::start(endpoints.collect(), pair).await.map_err(|e| failed(&e))?;
    tokio::time::sleep(BASELINE_TIME).await;
    puts.record_latency(
        &mut figures,
        [(40, "puts before, p50 ms"), (41, "puts before, p99 ms"), (42, "puts before, longest ms")],
    );
    let pid = cluster.members[leader].server.pid();
    // Resets the kernel's peak value. A kernel without this function reports the peak since the
    // process started.
    let _ = std::fs::write(format!("/proc/{pid}/clear_refs"), "5");
    let before = process::read(pid);
    let new_member = learner_recipe(&cluster, pair, side)?;
    let joined = add_and_promote(pair, side, &endpoint, &new_member, pid).await?;
    puts.record_latency(
        &mut figures,
        [
            (43, "puts meanwhile, p50 ms"),
            (44, "puts meanwhile, p99 ms"),
            (45, "puts meanwhile, longest ms"),
        ],
    );
    let after = process::read(pid);
    let seconds = |since: Reading, now: Reading| (now.cpu_ns - since.cpu_ns) as f64 / 1e9;
    for (name, value) in [
        ((20, "until it has a vote, s"), joined.took.as_secs_f64()),
        ((30, "leader's RSS before, MB"), before.rss as f64 / MB),
        ((31, "leader's highest RSS meanwhile, MB"), after.rss_peak as f64 / MB),
        ((32, "leader's highest RssAnon meanwhile, MB"), joined.leader_anon as f64 / MB),
        ((33, "leader's CPU meanwhile, s"), seconds(before, after)),
        ((34, "learner's highest RSS, MB"), joined.learner.rss_peak as f64 / MB),
        ((35, "learner's highest RssAnon, MB"), joined.learner_anon as f64 / MB),
        ((36, "learner's CPU, s"), joined.learner.cpu_ns as f64 / 1e9),
        ((46, "puts that failed"), puts.failed() as f64),
    ] {
        figures.insert(name, value);
    }
    cluster.wait_ready().await?;
    joined.server.kill();
    remove(&new_member.data_dir)?;
    Ok(figures)
}

/// Returns flags for a log too short to bring a new member up to date.
fn short_log(side: Side) -> Vec<String> {
    let kept = match side {
        Side::Ours => "--snapshot-catchup-entries=200",
        // etcd 3.5's name of the flag.
        Side::Theirs => "--experimental-snapshot-catchup-entries=200",
    };
    vec!["--snapshot-count=500".to_owned(), kept.to_owned()]
}

fn learner_recipe<'a>(
    cluster: &Cluster<'a>,
    pair: &'a Pair,
    side: Side,
) -> anyhow::Result<Recipe<'a>> {
    let others = cluster.members.iter();
    let mut flags = short_log(side);
    flags.push("--initial-cluster-state=existing".to_owned());
    let recipe = Recipe {
        name: NAME,
        data_dir: pair.directory.join(format!("{}-{NAME}.etcd", side.name())),
        ports: mainstay_testing::free_ports(),
        others: others.map(|m| (m.recipe.name.to_owned(), m.recipe.peer_address())).collect(),
        flags,
        ..pair.recipe(side, None)
    };
    remove(&recipe.data_dir)?;
    Ok(recipe)
}

/// Member that was promoted.
struct PromotedMember {
    server: Server,
    took: Duration,
    learner: Reading,
    learner_anon: u64,
    leader_anon: u64,
}

/// Adds the learner, starts it, and promotes it.
async fn add_and_promote(
    pair: &Pair,
    side: Side,
    leader: &Endpoint,
    recipe: &Recipe<'_>,
    leader_pid: u32,
) -> anyhow::Result<PromotedMember> {
    let peer_url = format!("http://{}", recipe.peer_address());
    let begun = Instant::now();
    let adding = match side {
        Side::Ours => PromotionMethod::begin(pair, leader, &peer_url)?,
        Side::Theirs => PromotionMethod::Manual(add(leader, &peer_url).await?),
    };
    wait_for_list(leader, begun).await?;
    let server = Server::spawn(recipe)?;
    let mut learner_anon = 0;
    let mut leader_anon = 0;
    let mut sampling = tokio::time::interval(MEMORY_INTERVAL);
    let voting = adding.end(leader);
    tokio::pin!(voting);
    loop {
        tokio::select! {
            ended = &mut voting => break ended?,
            _ = sampling.tick() => {
                learner_anon = process::read(server.pid()).rss_anon.max(learner_anon);
                leader_anon = process::read(leader_pid).rss_anon.max(leader_anon);
                if begun.elapsed() > PROMOTION_TIMEOUT {
                    bail!("no vote within {PROMOTION_TIMEOUT:?}; see {}", recipe.log().display());
                }
            }
        }
    }
    let took = begun.elapsed();
    let learner = process::read(server.pid());
    Ok(PromotedMember { server, took, learner, learner_anon, leader_anon })
}

/// Method that adds and promotes the learner.
enum PromotionMethod {
    /// Running `etcdctl` of Mainstay.
    Command(tokio::process::Child),
    /// Steps of a script, with the learner's id.
    Manual(u64),
}

impl PromotionMethod {
    fn begin(pair: &Pair, leader: &Endpoint, peer_url: &str) -> anyhow::Result<PromotionMethod> {
        let ctl = pair.ours.with_file_name("etcdctl");
        let child = tokio::process::Command::new(&ctl)
            .arg(format!("--endpoints={}", leader.address))
            .args(["member", "add", NAME, "--learner", "--promote-when-ready"])
            .arg(format!("--peer-urls={peer_url}"))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::inherit())
            .kill_on_drop(true)
            .spawn();
        child.map(PromotionMethod::Command).with_context(|| ctl.display().to_string())
    }

    /// Waits until the learner is promoted.
    async fn end(self, leader: &Endpoint) -> anyhow::Result<()> {
        match self {
            PromotionMethod::Command(mut child) => match child.wait().await {
                Ok(status) if status.success() => Ok(()),
                Ok(status) => Err(anyhow!("etcdctl ended with {status}")),
                Err(e) => Err(anyhow!("etcdctl: {e}")),
            },
            PromotionMethod::Manual(id) => {
                let connection = Connection::open(leader).await?;
                let request = pb::MemberPromoteRequest { id };
                loop {
                    let promoted: Result<pb::MemberPromoteResponse, _> =
                        connection.unary("/etcdserverpb.Cluster/MemberPromote", &request).await;
                    if promoted.is_ok() {
                        return Ok(());
                    }
                    tokio::time::sleep(PROMOTION_RETRY).await;
                }
            }
        }
    }
}

async fn add(leader: &Endpoint, peer_url: &str) -> anyhow::Result<u64> {
    let connection = Connection::open(leader).await?;
    let request = pb::MemberAddRequest { peer_ur_ls: vec![peer_url.to_owned()], is_learner: true };
    let added: pb::MemberAddResponse = connection
        .unary("/etcdserverpb.Cluster/MemberAdd", &request)
        .await
        .context("member add")?;
    Ok(added.member.map_or(0, |member| member.id))
}

/// Waits until the leader's member list has the new member, which may then start.
async fn wait_for_list(leader: &Endpoint, begun: Instant) -> anyhow::Result<()> {
    let connection = Connection::open(leader).await?;
    let request = pb::MemberListRequest { linearizable: true };
    while begun.elapsed() < PROMOTION_TIMEOUT {
        let list: pb::MemberListResponse = connection
            .unary("/etcdserverpb.Cluster/MemberList", &request)
            .await
            .context("member list")?;
        if list.members.len() > MEMBERS {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    Err(anyhow!("the learner was never added"))
}

async fn db_bytes(endpoint: &Endpoint) -> anyhow::Result<i64> {
    let connection = Connection::open(endpoint).await?;
    let status: Result<pb::StatusResponse, _> =
        connection.unary("/etcdserverpb.Maintenance/Status", &pb::StatusRequest {}).await;
    status.map(|status| status.db_size).context("status")
}

/// Puts at a steady rate through all members, until this is dropped.
struct Puts {
    tasks: Vec<tokio::task::JoinHandle<()>>,
    seen: Arc<Mutex<PutStats>>,
}

struct PutStats {
    /// Latencies in nanoseconds since the last report.
    latency: Histogram<u64>,
    failed: u64,
}

impl Puts {
    async fn start(endpoints: Vec<Endpoint>, pair: &Pair) -> anyhow::Result<Puts> {
        let space = Space { keys: pair.keys, value_bytes: 256, pinned: 0 };
        let seen = PutStats { latency: new_histogram(), failed: 0 };
        let seen = Arc::new(Mutex::new(seen));
        let end = tokio::time::Instant::now() + BASELINE_TIME + 2 * PROMOTION_TIMEOUT;
        let schedule = RequestSchedule::start(PUTS, end)?;
        let mut tasks = Vec::new();
        for number in 0..CLIENTS {
            let endpoint = &endpoints[number % endpoints.len()];
            let connection = Connection::open(endpoint).await?;
            let client = Client::new(connection, Kind::Put, space, number as u64, CLIENTS as u64);
            tasks.push(tokio::spawn(put(client, Arc::clone(&schedule), Arc::clone(&seen))));
        }
        Ok(Puts { tasks, seen })
    }

    /// Records p50, p99 and maximum since the last call.
    fn record_latency(&self, figures: &mut Figures, names: [Name; 3]) {
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        let latency = std::mem::replace(&mut seen.latency, new_histogram());
        let ms = |nanos: u64| nanos as f64 / 1e6;
        let of = [latency.value_at_quantile(0.5), latency.value_at_quantile(0.99), latency.max()];
        figures.extend(names.into_iter().zip(of.map(ms)));
    }

    fn failed(&self) -> u64 {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner).failed
    }
}

impl Drop for Puts {
    fn drop(&mut self) {
        self.tasks.iter().for_each(tokio::task::JoinHandle::abort);
    }
}

fn new_histogram() -> Histogram<u64> {
    Histogram::new(3).expect("three digits are legal")
}

async fn put(mut client: Client, schedule: Arc<RequestSchedule>, seen: Arc<Mutex<PutStats>>) {
    while let Some(due) = schedule.next().await {
        let answered = client.send_request().await.is_ok();
        let mut seen = seen.lock().unwrap_or_else(PoisonError::into_inner);
        if answered {
            let nanos = due.elapsed().as_nanos() as u64;
            seen.latency.record(nanos).expect("an auto-resizing histogram");
        } else {
            seen.failed += 1;
        }
    }
}
