//! `bench`: load generator for one server, and comparison of two servers.

mod measure;
mod options;
mod scenarios;

use std::process::ExitCode;

use measure::loads::Space;
use measure::report::{Line, print_line};
use measure::rows::Row;
use measure::stats::Side;
use measure::{fill, grpc_client, loads, process, report, rows, runner, servers};
use options::Options;
use scenarios::compare::Pair;
use scenarios::{
    big, cluster, compare, failover, hostile, learner, leases, login, maintenance, space,
};

const HELP: &str = "bench: load for etcd, measured on the server

bench run --target HOST:PORT --pid PID [--rows ROWS] [--fill] [--ca FILE --cert FILE --key FILE] [...]
bench compare --ours BINARY --theirs BINARY --dir FOLDER [--rows ROWS] [--plain] [--tls] [--rounds N] [...]
bench big --ours BINARY --theirs BINARY --dir FOLDER [--plain] [--tls] [--rounds N] [...]
bench cluster --ours BINARY --theirs BINARY --dir FOLDER [--rows ROWS] [--plain] [--tls] [--rounds N] [...]
bench proxy --ours BINARY --theirs BINARY --dir FOLDER [--rows ROWS] [--rounds N] [...]
bench failover --ours BINARY --theirs BINARY --dir FOLDER [--times N] [--fault FAULT]
bench learner --ours BINARY --theirs BINARY --dir FOLDER [--rounds N]
bench space --ours BINARY --theirs BINARY --dir FOLDER [--rounds N]
bench chores --ours BINARY --theirs BINARY --dir FOLDER [--rounds N] [--only NAME,NAME] [--alone]
bench hostile --ours BINARY --theirs BINARY --dir FOLDER [--attacks NAME,NAME] [--rounds R] [--seconds S]
bench leases --ours BINARY --theirs BINARY --dir FOLDER [--keys N] [--rounds N] [--seconds S]
bench login --ours BINARY --theirs BINARY --dir FOLDER [--jwt] [--rounds N] [--seconds S]
all: [--seconds S] [--warm-up S] [--keys N] [--value BYTES]
compare, cluster: [--alone] (only ours runs, and --theirs may be missing)
compare, cluster, run: [--threads] (CPU and voluntary context switches by thread)
compare, cluster, failover, chores, hostile: [--ours-flags 'FLAG FLAG'] [--theirs-flags 'FLAG FLAG']

ROWS are LOAD@CLIENTS (closed loop) or LOAD@RATE/s (open loop: latency counts from the
intended start), with commas between. Loads: put range range-serializable txn page500
page1000 page500-pinned (an older revision, beside 200 puts/s, whose CPU counts with it)
count keepalive watch1000s10 (1000 watchers of one prefix on 10 streams; CPU and latency
are of delivered events) watchkeys1000s10 (each its own key) kube (the Kubernetes mix on 10000
pods with its own fill, 12 watches and at least 5 s of warm-up; kube2000 has a fifth of the
objects and of that time). The row `idle` has no @ and sends nothing. A row with errors or
missing events fails the command. --theirs may be another build of ours.
`compare` starts the two in turns (A B B A) on the same disk and prints medians and
ratios, plain and with mutual TLS unless one is named; `big` loads a million keys of 1 KB
by single puts, kills, restarts, hashes and lists. `cluster` is `compare` with three members
of each, the clients spread over them and the members' figures summed; `proxy` is `compare` with
`etcd grpc-proxy` of each before the same server of ours, and the figures are the proxy's; `failover` kills,
pauses (SIGSTOP), ends (SIGTERM) and cuts off the leader of three, N times each, and tells
how long it takes until a put is acknowledged again. FAULT is one of kill, pause, end and
partition; the last gives each member a network namespace, which only root may. `learner`
fills three members (1 GiB, unless --keys and --value say otherwise) and adds a fourth, which
gets its vote once it has caught up; ours with the `etcdctl` that lies beside it. `space`
fills one server (a million keys of 1 KB, unless --keys and --value say otherwise), deletes nine
of ten, compacts and defragments, and tells what that writes, how large the file is afterwards,
and how long puts and reads wait meanwhile. `chores` fills one server likewise, updates random
keys, and takes a snapshot, compacts, defragments and restores, each side with the `etcdctl`
beside its server; --only names some of save, defragment, compaction and restore, --alone leaves the
other server out. `hostile` attacks a fresh server of each in fifteen ways, with a healthy client
beside the attackers, and tells what that one waits and how much memory the server takes. `login` turns
authentication on, and tells how many logins a second are answered, what puts wait meanwhile, and
whether the time of a wrong login tells which users there are. `leases` grants a million of them,
each with a key, that run out in the same second, and tells what others wait while they go.";

fn main() -> ExitCode {
    mainstay_env_os::prepare_process();
    let args: Vec<String> = std::env::args().skip(1).collect();
    let result = Options::read(&args).and_then(|(command, options)| {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|e| e.to_string())?;
        runtime.block_on(dispatch(&command, &options))
    });
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(message) => {
            eprintln!("bench: {message}");
            ExitCode::FAILURE
        }
    }
}

async fn dispatch(command: &str, options: &Options) -> Result<(), String> {
    const COMPARISON_OPTIONS: [&str; 10] =
        ["ours", "theirs", "dir", "plain", "tls", "rounds", "seconds", "keys", "value", "warm-up"];
    const MEMBER_OPTIONS: [&str; 2] = ["ours-flags", "theirs-flags"];
    const ROW_OPTIONS: [&str; 3] = ["rows", "threads", "alone"];
    match command {
        "run" => run(options).await,
        "compare" => {
            options.only(&[&COMPARISON_OPTIONS[..], &ROW_OPTIONS, &MEMBER_OPTIONS].concat())?;
            compare(options).await
        }
        "proxy" => {
            let own =
                ["ours", "theirs", "dir", "rows", "rounds", "seconds", "keys", "value", "warm-up"];
            options.only(&own)?;
            proxies(options).await
        }
        "cluster" => {
            options.only(&[&COMPARISON_OPTIONS[..], &ROW_OPTIONS, &MEMBER_OPTIONS].concat())?;
            cluster(options).await
        }
        "failover" => {
            let own = ["ours", "theirs", "dir", "times", "fault"];
            options.only(&[&own[..], &MEMBER_OPTIONS].concat())?;
            let pair = pair(options, 1, 1, 1)?;
            failover::failover(&pair, options.number("times", 30)?, options.text("fault")).await
        }
        "learner" => {
            options.only(&["ours", "theirs", "dir", "rounds", "keys", "value"])?;
            learner::learner(&pair(options, 1, 262_144, 4_096)?).await
        }
        "space" => {
            options.only(&["ours", "theirs", "dir", "rounds", "keys", "value"])?;
            space::space(&pair(options, 1, 1_000_000, 1_024)?).await
        }
        "chores" => {
            let own = ["ours", "theirs", "dir", "rounds", "keys", "value", "only", "alone"];
            options.only(&[&own[..], &MEMBER_OPTIONS].concat())?;
            let chosen = maintenance::Selection::read(options.text("only"))?;
            let pair = pair(options, 1, 1_000_000, 1_024)?;
            maintenance::maintenance(&pair, &chosen, pair.alone).await
        }
        "hostile" => {
            let own = ["ours", "theirs", "dir", "attacks", "rounds", "seconds", "warm-up"];
            options.only(&[&own[..], &MEMBER_OPTIONS].concat())?;
            let time = options.seconds("seconds", hostile::ROUND_TIME.as_secs_f64())?;
            let pair = Pair { time, ..pair(options, 1, 1, 1)? };
            hostile::hostile(&pair, options.text("attacks")).await
        }
        "leases" => {
            options.only(&["ours", "theirs", "dir", "keys", "rounds", "seconds"])?;
            let time = options.seconds("seconds", 60.0)?;
            leases::leases(&Pair { time, ..pair(options, 1, 1_000_000, 1)? }).await
        }
        "login" => {
            options.only(&["ours", "theirs", "dir", "rounds", "seconds", "jwt"])?;
            login::login(&pair(options, 2, 1, 1)?, options.has("jwt")).await
        }
        "big" => {
            options.only(&COMPARISON_OPTIONS)?;
            big(options).await
        }
        "help" | "--help" | "-h" | "" => {
            print_line(HELP);
            Ok(())
        }
        _ => Err(format!("no command is named {command:?}; see bench help")),
    }
}

/// Reads the options that `compare`, `big` and others share. Their defaults differ.
fn pair(options: &Options, rounds: usize, keys: u64, value_bytes: usize) -> Result<Pair, String> {
    let alone = options.has("alone");
    let pair = Pair {
        ours: options.path("ours")?,
        theirs: options.path(if alone && !options.has("theirs") { "ours" } else { "theirs" })?,
        flags: [options.words("ours-flags"), options.words("theirs-flags")],
        alone,
        folder: options.path("dir")?,
        ports: mainstay_testing::free_ports(),
        rounds: options.number("rounds", rounds)?,
        keys: options.number("keys", keys)?,
        value_bytes: options.number("value", value_bytes)?,
        warm_up: options.seconds("warm-up", 1.0)?,
        time: options.seconds("seconds", 4.0)?,
    };
    if pair.keys == 0 || pair.rounds == 0 {
        return Err("--keys and --rounds are at least 1".into());
    }
    std::fs::create_dir_all(&pair.folder).map_err(|e| format!("{}: {e}", pair.folder.display()))?;
    Ok(pair)
}

async fn compare(options: &Options) -> Result<(), String> {
    let pair = pair(options, 2, 100_000, 256)?;
    let rows = Row::parse_list(options.text("rows").unwrap_or(rows::DEFAULT))?;
    let mut tables = Vec::new();
    for tls in options.transports() {
        print_line(&format!("# {}", transport(tls)));
        let lines = compare::compare(&pair, &rows, tls).await?;
        tables.push((tls, lines));
    }
    let how = "Closed loops have 1 connection for 1 client, 4 for 4, 9 for 64 and 30 for 1000; open loops 9; \
               watch streams share at most 10 and the puts have 1 of their own.";
    print_rows(options, &pair, how, &tables)
}

async fn proxies(options: &Options) -> Result<(), String> {
    let pair = pair(options, 2, 10_000, 256)?;
    let rows = Row::parse_list(options.text("rows").unwrap_or(rows::PROXY))?;
    let lines = compare::proxies(&pair, &rows).await?;
    let how =
        "Each proxy before a fresh server of ours; CPU, memory and bytes are the proxy's alone.";
    print_rows(options, &pair, how, &[(false, lines)])
}

async fn cluster(options: &Options) -> Result<(), String> {
    let pair = pair(options, 2, 10_000, 256)?;
    let rows = Row::parse_list(options.text("rows").unwrap_or(rows::CLUSTER))?;
    let mut tables = Vec::new();
    for tls in options.transports() {
        print_line(&format!("# {}", transport(tls)));
        let lines = cluster::compare(&pair, &rows, tls).await?;
        tables.push((tls, lines));
    }
    let how = "Three members of each on one disk; connections are spread over the members, CPU, memory \
               and bytes are summed over them.";
    print_rows(options, &pair, how, &tables)
}

async fn big(options: &Options) -> Result<(), String> {
    let pair = pair(options, 1, 1_000_000, 1024)?;
    let mut tables = Vec::new();
    for tls in options.transports() {
        print_line(&format!("# {}", transport(tls)));
        tables.push((tls, big::big(&pair, tls).await?));
    }
    let how = "Loading: 256 clients on 16 connections. c64: 64 clients on 9 connections. Pages and counts: 4 \
               clients on 4 connections. Ready: from starting the process to the first linearizable answer, \
               median of 3 kills. HashKV: 1000 reads and 1000 puts a second beside it, open loop.";
    print_tables(&pair, how, &tables)
}

fn transport(tls: bool) -> &'static str {
    if tls { "mutual TLS" } else { "plain" }
}

/// Prints the tables of each transport. Then returns an error if a row has failed.
fn print_rows(
    options: &Options,
    pair: &Pair,
    how: &str,
    runs: &[(bool, Vec<Line>)],
) -> Result<(), String> {
    let mut tables = Vec::new();
    for (tls, lines) in runs {
        let mut table = report::table(lines);
        if options.has("threads") {
            table.extend(report::thread_table(lines));
        }
        tables.push((*tls, table));
    }
    print_tables(
        pair,
        &format!("{how} Ratios are medians of the ratios within each round."),
        &tables,
    )?;
    runs.iter().try_for_each(|(_, lines)| report::check(lines))
}

fn print_tables(pair: &Pair, how: &str, tables: &[(bool, Vec<String>)]) -> Result<(), String> {
    let cpus = std::thread::available_parallelism().map_or(1, |n| n.get());
    let describe = |side| -> Result<String, String> {
        let recipe = pair.recipe(side, None);
        Ok([vec![servers::version(recipe.binary)?], recipe.flags].concat().join(" "))
    };
    let theirs = if pair.alone { "not run".into() } else { describe(Side::Theirs)? };
    print_line(&format!("\nours: {}; theirs: {theirs}", describe(Side::Ours)?));
    print_line(&format!(
        "Medians of {} turns of each ({}), {} s a row after {} s of warm-up, {} keys with values of {} B. \
         Server and one single-threaded client share {cpus} CPUs; load average at the end {}. {how} \
         Spread: highest less lowest turn, in per cent of the median.",
        pair.rounds,
        pair.turns().iter().map(|side| side.name()).collect::<Vec<_>>().join(" "),
        pair.time.as_secs_f64(),
        pair.warm_up.as_secs_f64(),
        pair.keys,
        pair.value_bytes,
        process::load_average(),
    ));
    for (tls, table) in tables {
        print_line(&format!("\n## {}\n", transport(*tls)));
        table.iter().for_each(|line| print_line(line));
    }
    Ok(())
}

async fn run(options: &Options) -> Result<(), String> {
    options.only(&[
        "target", "pid", "rows", "seconds", "warm-up", "keys", "value", "fill", "ca", "cert",
        "key", "threads",
    ])?;
    let target = options.text("target").ok_or("--target HOST:PORT is missing")?;
    let tls = match options.text("ca") {
        Some(_) => {
            let (ca, cert) = (options.path("ca")?, options.path("cert")?);
            Some(servers::client_config(&ca, &cert, &options.path("key")?)?)
        }
        None => None,
    };
    let endpoint = grpc_client::Endpoint { address: target.to_owned(), tls };
    let rows = Row::parse_list(options.text("rows").unwrap_or("put@64"))?;
    let keys = options.number("keys", 100_000)?;
    let value_bytes = options.number("value", 256)?;
    let pid = options.number("pid", 0)?;
    if options.has("fill") {
        let plan =
            fill::Fill { keys, among: None, value_bytes, batch: 100, clients: 8, connections: 4 };
        fill::fill(&endpoint, plan).await.map_err(|e| e.to_string())?;
    }
    let pinned = loads::revision(&endpoint).await.map_err(|e| e.to_string())?;
    let goal = runner::Target { endpoints: vec![endpoint], pids: vec![pid], leader: None };
    let mut lines = Vec::new();
    for row in rows {
        let plan = runner::Plan {
            row,
            space: Space { keys, value_bytes, pinned },
            warm_up: options.seconds("warm-up", 1.0)?,
            time: options.seconds("seconds", 4.0)?,
        };
        let shown = runner::run(&goal, &plan).await.map_err(|e| format!("{row}: {e}"))?;
        report::print_result("", &row, &shown);
        let mut line = Line::new(row);
        line.of(Side::Ours).push(shown);
        lines.push(line);
    }
    if options.has("threads") {
        report::thread_table(&lines).iter().for_each(|line| print_line(line));
    }
    report::check(&lines)
}
