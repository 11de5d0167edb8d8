//! Benchmark of logins: their rate, and the latency of puts meanwhile.
//!
//! A client sends puts at a steady rate, in an open loop. Meanwhile other clients log in as fast as
//! possible: with correct passwords, with wrong ones, and as unknown users. Finally the response
//! times of a few wrong logins show whether they reveal which users exist.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use hdrhistogram::Histogram;
use mainstay_proto::etcdserverpb as pb;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::measure::figures::{Figures, Turns};
use crate::measure::grpc_client::{Connection, Endpoint, GrpcError};
use crate::measure::process;
use crate::measure::report::print_line;
use crate::measure::servers::{Recipe, Server, remove, version};
use crate::measure::stats::{median, turns};
use crate::scenarios::compare::Pair;

/// Number of clients that log in concurrently.
const CLIENTS: usize = 64;
/// Number of users besides root.
const USERS: usize = 8;
/// Interval between two puts.
const PUT_INTERVAL: Duration = Duration::from_millis(5);
/// Number of timed wrong logins of each kind.
const TIMED_LOGINS: usize = 24;
/// Upper limit for a recorded latency, in microseconds.
const WAIT_MAX_MICROS: u64 = 600_000_000;
/// Pause between two phases, in which the requests of the last one finish.
const PHASE_PAUSE: Duration = Duration::from_secs(3);

const ADD: &str = "/etcdserverpb.Auth/UserAdd";
const GRANT: &str = "/etcdserverpb.Auth/UserGrantRole";
const ENABLE: &str = "/etcdserverpb.Auth/AuthEnable";
const LOGIN: &str = "/etcdserverpb.Auth/Authenticate";
const PUT: &str = "/etcdserverpb.KV/Put";

/// Runs both servers in turns and prints the table.
pub(crate) async fn login(pair: &Pair, signed: bool) -> anyhow::Result<()> {
    let mut all = Turns::default();
    for (turn, side) in turns(pair.rounds).into_iter().enumerate() {
        print_line(&format!(
            "# turn {}: {}, load {}",
            turn + 1,
            side.name(),
            process::load_average()
        ));
        let mut recipe = pair.recipe(side, None);
        if signed {
            let key = pair.directory.join("login.key");
            std::fs::write(&key, "a secret of the benchmark, and nobody else's")
                .with_context(|| key.display().to_string())?;
            let key = key.display();
            recipe.flags.push(format!("--auth-token=jwt,sign-method=HS256,priv-key={key}"));
        }
        all.add_turn(side, one_turn(&recipe, pair.time).await?);
    }
    print_line(&format!("\nours: {}; theirs: {}", version(&pair.ours)?, version(&pair.theirs)?));
    print_line(&format!(
        "{CLIENTS} clients log in without a pause for {} s each time, {USERS} users, bcrypt cost \
         10, {} tokens; beside them {} puts/s, open loop. Medians of {} turns.\n",
        pair.time.as_secs(),
        if signed { "signed" } else { "simple" },
        1000 / PUT_INTERVAL.as_millis(),
        pair.rounds
    ));
    all.print();
    Ok(())
}

async fn one_turn(recipe: &Recipe<'_>, time: Duration) -> anyhow::Result<Figures> {
    remove(&recipe.data_dir)?;
    let (mut server, _) = Server::start(recipe).await?;
    let mut figures = Figures::default();
    let shown = measure(&server, time, &mut figures).await;
    server.check()?;
    shown.with_context(|| recipe.name.to_string())?;
    server.kill();
    remove(&recipe.data_dir)?;
    Ok(figures)
}

async fn measure(server: &Server, time: Duration, figures: &mut Figures) -> Result<(), GrpcError> {
    let healthy = Connection::open(&server.endpoint).await?;
    set_up(&healthy).await?;
    let token = authenticate(&healthy, "root", "right").await?;
    let healthy = healthy.with_token(&token);
    let puts = steady_puts(&healthy, time).await?;
    figures.add(0, "alone: p99 of puts, ms", puts);
    for (position, kind) in [(10, Kind::Correct), (20, Kind::Wrong), (30, Kind::Unknown)] {
        tokio::time::sleep(PHASE_PAUSE).await;
        let before = process::read(server.pid());
        let storm = LoginLoad::begin(&server.endpoint, kind).await?;
        let begun = Instant::now();
        let puts = steady_puts(&healthy, time).await?;
        let [answered, refused] = storm.end().await?;
        let spent = process::read(server.pid()).cpu_ns.saturating_sub(before.cpu_ns);
        let seconds = begun.elapsed().as_secs_f64();
        let name = kind.name();
        figures.add(position, format!("{name}: answered per second"), answered as f64 / seconds);
        figures.add(
            position + 1,
            format!("{name}: told to wait, per second"),
            refused as f64 / seconds,
        );
        figures.add(position + 2, format!("{name}: p99 of puts, ms"), puts);
        figures.add(
            position + 3,
            format!("{name}: CPU of the server, cores"),
            spent as f64 / 1e9 / seconds,
        );
    }
    let (known, unknown) = time_wrong_logins(&server.endpoint).await?;
    figures.add(40, "a wrong password of a user, ms", known);
    figures.add(41, "a wrong password of nobody, ms", unknown);
    figures.add(42, "difference, % of the former", (known - unknown).abs() / known * 100.0);
    Ok(())
}

fn user(n: usize) -> String {
    format!("user{}", n % USERS)
}

async fn set_up(connection: &Connection) -> Result<(), GrpcError> {
    let names = (0..USERS).map(user).chain(["root".to_owned()]);
    for name in names {
        let add = pb::AuthUserAddRequest { name, password: "right".into(), ..Default::default() };
        let _: pb::AuthUserAddResponse = connection.unary(ADD, &add).await?;
    }
    let grant = pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
    let _: pb::AuthUserGrantRoleResponse = connection.unary(GRANT, &grant).await?;
    let _: pb::AuthEnableResponse = connection.unary(ENABLE, &pb::AuthEnableRequest {}).await?;
    Ok(())
}

async fn authenticate(
    connection: &Connection,
    name: &str,
    password: &str,
) -> Result<String, GrpcError> {
    let request = pb::AuthenticateRequest { name: name.into(), password: password.into() };
    let answer: pb::AuthenticateResponse = connection.unary(LOGIN, &request).await?;
    Ok(answer.token)
}

/// Sends puts at the fixed rate, without waiting for earlier replies. Returns the p99 of their
/// latency in milliseconds.
async fn steady_puts(connection: &Connection, time: Duration) -> Result<f64, GrpcError> {
    let begun = Instant::now();
    let mut tasks = Vec::new();
    while begun.elapsed() < time {
        let meant = begun + PUT_INTERVAL * tasks.len() as u32;
        tokio::time::sleep_until(meant).await;
        let connection = connection.clone();
        tasks.push(tokio::spawn(async move {
            let put =
                pb::PutRequest { key: "healthy".into(), value: "v".into(), ..Default::default() };
            let _: pb::PutResponse = connection.unary(PUT, &put).await?;
            Ok::<_, GrpcError>(meant.elapsed())
        }));
    }
    let waits = Histogram::<u64>::new_with_bounds(1, WAIT_MAX_MICROS, 3);
    let mut waits = waits.expect("legal bounds");
    for task in tasks {
        let wait = task.await.map_err(|e| GrpcError::Malformed(e.to_string()))??;
        waits.saturating_record(wait.as_micros() as u64);
    }
    Ok(waits.value_at_quantile(0.99) as f64 / 1e3)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Correct,
    Wrong,
    Unknown,
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Kind::Correct => "right logins",
            Kind::Wrong => "wrong logins",
            Kind::Unknown => "logins of nobody",
        }
    }

    /// Returns name and password for a client's next login.
    fn login(self, client: usize, turn: u64) -> (String, String) {
        match self {
            Kind::Correct => (user(client), "right".into()),
            Kind::Wrong => (user(client), format!("wrong {client} {turn}")),
            Kind::Unknown => (format!("nobody {client} {turn}"), "right".into()),
        }
    }
}

/// Logins in progress.
struct LoginLoad {
    /// Number of logins that succeeded or failed with `invalid user ID or password`, and of those
    /// refused by the rate limit.
    counts: Arc<[AtomicU64; 2]>,
    clients: Vec<JoinHandle<Result<(), GrpcError>>>,
}

impl LoginLoad {
    async fn begin(endpoint: &Endpoint, kind: Kind) -> Result<LoginLoad, GrpcError> {
        let counts: Arc<[AtomicU64; 2]> = Arc::default();
        let mut clients = Vec::new();
        for client in 0..CLIENTS {
            let connection = Connection::open(endpoint).await?;
            let counts = Arc::clone(&counts);
            clients.push(tokio::spawn(async move {
                let mut turn = 0;
                loop {
                    turn += 1;
                    let (name, password) = kind.login(client, turn);
                    let answer = authenticate(&connection, &name, &password).await;
                    counts[outcome(kind, answer)?].fetch_add(1, Ordering::Relaxed);
                }
            }));
        }
        Ok(LoginLoad { counts, clients })
    }

    async fn end(self) -> Result<[u64; 2], GrpcError> {
        for client in self.clients {
            // A task that has finished has failed. The others wait for a reply that is no longer
            // needed.
            if client.is_finished() {
                client.await.map_err(|e| GrpcError::Malformed(e.to_string()))??;
            } else {
                client.abort();
            }
        }
        Ok(self.counts.each_ref().map(|count| count.load(Ordering::Relaxed)))
    }
}

/// gRPC's codes `INVALID_ARGUMENT` and `RESOURCE_EXHAUSTED`.
const INVALID: &str = "3";
const TOO_MANY: &str = "8";

/// Returns the index of the counter for a login's result.
fn outcome(kind: Kind, answer: Result<String, GrpcError>) -> Result<usize, GrpcError> {
    match answer {
        Ok(_) if kind == Kind::Correct => Ok(0),
        Ok(_) => Err(GrpcError::Malformed("a token for a wrong password".into())),
        Err(GrpcError::Status { code, .. }) if code == INVALID && kind != Kind::Correct => Ok(0),
        Err(GrpcError::Status { code, .. }) if code == TOO_MANY => Ok(1),
        Err(error) => Err(error),
    }
}

/// Sends wrong logins one after another, alternately of an existing and an unknown user. Returns
/// the median latencies in milliseconds.
async fn time_wrong_logins(endpoint: &Endpoint) -> Result<(f64, f64), GrpcError> {
    let connection = Connection::open(endpoint).await?;
    let mut known = Vec::new();
    let mut unknown = Vec::new();
    for n in 0..TIMED_LOGINS {
        let wrong = format!("wrong, timed {n}");
        for (name, waits) in [("user0", &mut known), ("somebody", &mut unknown)] {
            let begun = Instant::now();
            outcome(Kind::Wrong, authenticate(&connection, name, &wrong).await)?;
            waits.push(begun.elapsed().as_secs_f64() * 1e3);
        }
    }
    Ok((median(known.into_iter()), median(unknown.into_iter())))
}
