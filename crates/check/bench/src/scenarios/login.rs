//! Benchmarks the login rate, and the latency of puts during a flood of logins.
//!
//! A client sends puts at a steady rate, in an open loop. Meanwhile other clients log in as fast as
//! possible: with correct passwords, with wrong ones, and as unknown users. Finally, a few failed
//! logins are timed to check whether the response time reveals which users exist.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use hdrhistogram::Histogram;
use mainstay_proto::etcdserverpb as pb;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::measure::grpc_client::{Connection, Endpoint, GrpcError};
use crate::measure::metrics::{MetricsTable, RunMetrics};
use crate::measure::process;
use crate::measure::report::print_line;
use crate::measure::servers::{ServerProcess, ServerSpec, binary_version, remove_data_dir};
use crate::measure::stats::{median, run_order};
use crate::scenarios::compare::ComparisonConfig;

/// Number of clients that log in concurrently.
const CLIENT_COUNT: usize = 64;
/// Number of users in addition to root.
const USER_COUNT: usize = 8;
/// Interval between two puts.
const PUT_INTERVAL: Duration = Duration::from_millis(5);
/// Number of failed logins that are timed, both for an existing and for an unknown user.
const TIMED_LOGINS: usize = 24;
/// Upper limit for a recorded latency, in microseconds.
const LATENCY_MAX_MICROS: u64 = 600_000_000;
/// Pause between phases, which lets the requests of the previous phase finish.
const PHASE_PAUSE: Duration = Duration::from_secs(3);

const USER_ADD_PATH: &str = "/etcdserverpb.Auth/UserAdd";
const GRANT_ROLE_PATH: &str = "/etcdserverpb.Auth/UserGrantRole";
const AUTH_ENABLE_PATH: &str = "/etcdserverpb.Auth/AuthEnable";
const AUTHENTICATE_PATH: &str = "/etcdserverpb.Auth/Authenticate";
const PUT_PATH: &str = "/etcdserverpb.KV/Put";

/// Benchmarks Mainstay and the reference, and prints the table.
pub(crate) async fn run_benchmark(config: &ComparisonConfig, use_jwt: bool) -> anyhow::Result<()> {
    let mut table = MetricsTable::default();
    for (run_index, side) in run_order(config.rounds).into_iter().enumerate() {
        print_line(&format!(
            "# run {}: {}, load {}",
            run_index + 1,
            side.name(),
            process::load_average()
        ));

        let mut spec = config.server_spec(side, None);
        if use_jwt {
            let key_path = config.directory.join("login.key");
            std::fs::write(&key_path, "a secret of the benchmark, and nobody else's")
                .with_context(|| key_path.display().to_string())?;
            let jwt_flag =
                format!("--auth-token=jwt,sign-method=HS256,priv-key={}", key_path.display());
            spec.flags.push(jwt_flag);
        }
        table.add_run(side, benchmark_server(&spec, config.duration).await?);
    }

    print_line(&format!(
        "\nours: {}; theirs: {}",
        binary_version(&config.mainstay_binary)?,
        binary_version(&config.reference_binary)?
    ));
    print_line(&format!(
        "{CLIENT_COUNT} clients log in without a pause for {} s each time, {USER_COUNT} users, \
         bcrypt cost 10, {} tokens; concurrently {} puts/s, open loop. Medians of {} runs.\n",
        config.duration.as_secs(),
        if use_jwt { "signed" } else { "simple" },
        1000 / PUT_INTERVAL.as_millis(),
        config.rounds
    ));
    table.print();
    Ok(())
}

async fn benchmark_server(spec: &ServerSpec<'_>, duration: Duration) -> anyhow::Result<RunMetrics> {
    remove_data_dir(&spec.data_dir)?;
    let (server, _) = ServerProcess::start(spec).await?;

    let mut metrics = RunMetrics::default();
    let result = collect_metrics(&server, duration, &mut metrics).await;
    server.ensure_running()?;
    result.with_context(|| spec.name.to_string())?;

    server.kill();
    remove_data_dir(&spec.data_dir)?;
    Ok(metrics)
}

async fn collect_metrics(
    server: &ServerProcess,
    duration: Duration,
    metrics: &mut RunMetrics,
) -> Result<(), GrpcError> {
    let connection = Connection::open(&server.endpoint).await?;
    enable_auth(&connection).await?;
    let token = authenticate(&connection, "root", "right").await?;
    let root_connection = connection.with_token(&token);

    let put_p99_ms = measure_put_p99(&root_connection, duration).await?;
    metrics.add(0, "alone: p99 of puts, ms", put_p99_ms);

    for (position, kind) in [
        (10, LoginKind::CorrectPassword),
        (20, LoginKind::WrongPassword),
        (30, LoginKind::UnknownUser),
    ] {
        tokio::time::sleep(PHASE_PAUSE).await;
        let stats_before = process::read_stats(server.pid());
        let login_load = LoginLoad::start(&server.endpoint, kind).await?;
        let started_at = Instant::now();
        let put_p99_ms = measure_put_p99(&root_connection, duration).await?;
        let LoginCounts { processed_count, rate_limited_count } = login_load.stop().await?;
        let cpu_ns = process::read_stats(server.pid()).cpu_ns.saturating_sub(stats_before.cpu_ns);
        let seconds = started_at.elapsed().as_secs_f64();

        let name = kind.name();
        metrics.add(
            position,
            format!("{name}: processed per second"),
            processed_count as f64 / seconds,
        );
        metrics.add(
            position + 1,
            format!("{name}: rate-limited per second"),
            rate_limited_count as f64 / seconds,
        );
        metrics.add(position + 2, format!("{name}: p99 of puts, ms"), put_p99_ms);
        metrics.add(
            position + 3,
            format!("{name}: CPU of the server, cores"),
            cpu_ns as f64 / 1e9 / seconds,
        );
    }

    let FailedLoginLatencies { existing_user_ms, unknown_user_ms } =
        time_failed_logins(&server.endpoint).await?;
    metrics.add(40, "failed login of an existing user, ms", existing_user_ms);
    metrics.add(41, "failed login of an unknown user, ms", unknown_user_ms);
    metrics.add(
        42,
        "difference, % of the former",
        (existing_user_ms - unknown_user_ms).abs() / existing_user_ms * 100.0,
    );
    Ok(())
}

fn user_name(index: usize) -> String {
    format!("user{}", index % USER_COUNT)
}

/// Creates the users and enables authentication.
async fn enable_auth(connection: &Connection) -> Result<(), GrpcError> {
    let names = (0..USER_COUNT).map(user_name).chain(["root".to_owned()]);
    for name in names {
        let add_request =
            pb::AuthUserAddRequest { name, password: "right".into(), ..Default::default() };
        let _: pb::AuthUserAddResponse = connection.unary(USER_ADD_PATH, &add_request).await?;
    }

    let grant_request = pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
    let _: pb::AuthUserGrantRoleResponse =
        connection.unary(GRANT_ROLE_PATH, &grant_request).await?;
    let _: pb::AuthEnableResponse =
        connection.unary(AUTH_ENABLE_PATH, &pb::AuthEnableRequest {}).await?;
    Ok(())
}

async fn authenticate(
    connection: &Connection,
    name: &str,
    password: &str,
) -> Result<String, GrpcError> {
    let request = pb::AuthenticateRequest { name: name.into(), password: password.into() };
    let response: pb::AuthenticateResponse = connection.unary(AUTHENTICATE_PATH, &request).await?;
    Ok(response.token)
}

/// Sends puts at the fixed rate, without waiting for earlier replies. Returns the p99 of their
/// latency in milliseconds.
async fn measure_put_p99(connection: &Connection, duration: Duration) -> Result<f64, GrpcError> {
    let started_at = Instant::now();
    let mut tasks = Vec::new();
    while started_at.elapsed() < duration {
        let scheduled_at = started_at + PUT_INTERVAL * tasks.len() as u32;
        tokio::time::sleep_until(scheduled_at).await;
        let connection = connection.clone();
        tasks.push(tokio::spawn(async move {
            let put =
                pb::PutRequest { key: "healthy".into(), value: "v".into(), ..Default::default() };
            let _: pb::PutResponse = connection.unary(PUT_PATH, &put).await?;
            Ok::<_, GrpcError>(scheduled_at.elapsed())
        }));
    }

    let mut latencies = Histogram::<u64>::new_with_bounds(1, LATENCY_MAX_MICROS, 3)
        .expect("the histogram bounds are valid");
    for task in tasks {
        let latency = task.await.map_err(|error| GrpcError::Malformed(error.to_string()))??;
        latencies.saturating_record(latency.as_micros() as u64);
    }
    Ok(latencies.value_at_quantile(0.99) as f64 / 1e3)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LoginKind {
    CorrectPassword,
    WrongPassword,
    UnknownUser,
}

impl LoginKind {
    fn name(self) -> &'static str {
        match self {
            LoginKind::CorrectPassword => "correct password",
            LoginKind::WrongPassword => "wrong password",
            LoginKind::UnknownUser => "unknown user",
        }
    }

    /// Returns the user name and password for a login attempt.
    fn credentials(self, client_index: usize, attempt: u64) -> (String, String) {
        match self {
            LoginKind::CorrectPassword => (user_name(client_index), "right".into()),
            LoginKind::WrongPassword => {
                (user_name(client_index), format!("wrong {client_index} {attempt}"))
            }
            LoginKind::UnknownUser => (format!("nobody {client_index} {attempt}"), "right".into()),
        }
    }
}

/// How the server handled a login.
enum LoginOutcome {
    /// The login succeeded or failed with `invalid user ID or password`, as expected.
    Processed,
    RateLimited,
}

/// The number of logins with each [`LoginOutcome`].
struct LoginCounts {
    processed_count: u64,
    rate_limited_count: u64,
}

/// Clients that log in continuously.
struct LoginLoad {
    /// Number of logins, indexed by [`LoginOutcome`].
    counts: Arc<[AtomicU64; 2]>,
    clients: Vec<JoinHandle<Result<(), GrpcError>>>,
}

impl LoginLoad {
    async fn start(endpoint: &Endpoint, kind: LoginKind) -> Result<LoginLoad, GrpcError> {
        let counts: Arc<[AtomicU64; 2]> = Arc::default();
        let mut clients = Vec::new();
        for client_index in 0..CLIENT_COUNT {
            let connection = Connection::open(endpoint).await?;
            let counts = Arc::clone(&counts);
            clients.push(tokio::spawn(async move {
                let mut attempt = 0;
                loop {
                    attempt += 1;
                    let (name, password) = kind.credentials(client_index, attempt);
                    let result = authenticate(&connection, &name, &password).await;
                    let outcome = classify_login(kind, result)?;
                    counts[outcome as usize].fetch_add(1, Ordering::Relaxed);
                }
            }));
        }
        Ok(LoginLoad { counts, clients })
    }

    /// Stops the clients and returns the numbers of processed and of rate-limited logins.
    async fn stop(self) -> Result<LoginCounts, GrpcError> {
        for client in self.clients {
            // Clients loop forever, so a finished task must have failed. The others are waiting for
            // a response that is no longer needed.
            if client.is_finished() {
                client.await.map_err(|error| GrpcError::Malformed(error.to_string()))??;
            } else {
                client.abort();
            }
        }

        let load_count =
            |outcome: LoginOutcome| self.counts[outcome as usize].load(Ordering::Relaxed);
        Ok(LoginCounts {
            processed_count: load_count(LoginOutcome::Processed),
            rate_limited_count: load_count(LoginOutcome::RateLimited),
        })
    }
}

// gRPC status codes, as they appear in the `grpc-status` header.
const INVALID_ARGUMENT: &str = "3";
const RESOURCE_EXHAUSTED: &str = "8";

/// Classifies the result of a login. Fails if it is not a valid result for `kind`.
fn classify_login(
    kind: LoginKind,
    result: Result<String, GrpcError>,
) -> Result<LoginOutcome, GrpcError> {
    match result {
        Ok(_) if kind == LoginKind::CorrectPassword => Ok(LoginOutcome::Processed),
        Ok(_) => Err(GrpcError::Malformed("a token for a wrong password".into())),
        Err(GrpcError::Status { code, .. })
            if code == INVALID_ARGUMENT && kind != LoginKind::CorrectPassword =>
        {
            Ok(LoginOutcome::Processed)
        }
        Err(GrpcError::Status { code, .. }) if code == RESOURCE_EXHAUSTED => {
            Ok(LoginOutcome::RateLimited)
        }
        Err(error) => Err(error),
    }
}

/// The median time that the server takes to reject a login.
struct FailedLoginLatencies {
    existing_user_ms: f64,
    unknown_user_ms: f64,
}

/// Logs in sequentially with wrong passwords, alternating between an existing and an unknown user.
async fn time_failed_logins(endpoint: &Endpoint) -> Result<FailedLoginLatencies, GrpcError> {
    let connection = Connection::open(endpoint).await?;
    let mut existing_user_ms = Vec::new();
    let mut unknown_user_ms = Vec::new();

    for index in 0..TIMED_LOGINS {
        let wrong_password = format!("wrong, timed {index}");
        for (name, latencies) in
            [("user0", &mut existing_user_ms), ("somebody", &mut unknown_user_ms)]
        {
            let started_at = Instant::now();
            let result = authenticate(&connection, name, &wrong_password).await;
            classify_login(LoginKind::WrongPassword, result)?;
            latencies.push(started_at.elapsed().as_secs_f64() * 1e3);
        }
    }

    Ok(FailedLoginLatencies {
        existing_user_ms: median(existing_user_ms.into_iter()),
        unknown_user_ms: median(unknown_user_ms.into_iter()),
    })
}
