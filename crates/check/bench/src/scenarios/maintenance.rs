//! Benchmark of maintenance: the time of a snapshot, a compaction, a defragmentation and a restore,
//! and the latency of other clients meanwhile.
//!
//! Puts and reads are probed in an open loop, 1,000 per second each. Short tasks are repeated until
//! there are enough probes for a p99.9. A separate file on the same disk is probed, too, so that
//! the longest put can be compared with the disk's own pauses.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use tokio::process::Command;
use tokio::time::Instant;

use crate::measure::disk_probe::DiskProbe;
use crate::measure::figures::{Figures, ReadAndPutProbes, Span, Turns, during, seconds};
use crate::measure::fill::{Fill, fill};
use crate::measure::grpc_client::{Connection, GrpcError};
use crate::measure::probe::{latency_max, quantile};
use crate::measure::process::{self, MB};
use crate::measure::report::print_line;
use crate::measure::servers::{Recipe, Server, remove, version};
use crate::measure::stats::{Side, median, turns};
use crate::scenarios::compare::Pair;
use crate::scenarios::space::{bytes_of, compact, defragment};

/// Number of rounds without any maintenance.
const BASELINE_ROUNDS: usize = 5;
/// Duration of a quiet round, and minimum time for which a task is repeated: 20,000 probes.
const ROUND_TIME: Duration = Duration::from_secs(20);
/// Maximum number of repetitions of a task.
const REPETITIONS_MAX: usize = 12;
/// Updates of random keys, in per cent of the keys. The compaction removes as many revisions.
const UPDATES_PERCENT: u64 = 120;
/// Maximum ratio between the p99.9 of puts during a task and that of quiet rounds. The limit
/// applies only if the quiet rounds differ by less.
const P999_RATIO_MAX: f64 = 1.2;
/// Pause between two repetitions.
const REPETITION_PAUSE: Duration = Duration::from_secs(1);
/// Duration of the disk probe without a server.
const DISK_PROBE_TIME: Duration = Duration::from_secs(60);
/// Pause between filling the server and the first measurement.
const PAUSE_AFTER_FILL: Duration = Duration::from_secs(10);

/// Names of the maintenance tasks.
const TASKS: [&str; 4] = ["save", "defragment", "compaction", "restore"];

/// Selected tasks, and the number of quiet rounds before them.
pub(crate) struct Selection {
    names: Vec<&'static str>,
    baseline_rounds: usize,
}

impl Selection {
    /// Parses the selection; `None` selects all tasks. With a selection there is one quiet round,
    /// because such runs search for causes.
    pub(crate) fn read(names: Option<&str>) -> anyhow::Result<Selection> {
        let Some(names) = names else {
            return Ok(Selection { names: TASKS.to_vec(), baseline_rounds: BASELINE_ROUNDS });
        };
        let known = |name: &str| {
            let known = TASKS.iter().find(|known| **known == name).copied();
            known.with_context(|| format!("--only: {name:?} is none of {}", TASKS.join(", ")))
        };
        let names: Vec<_> = names.split(',').map(known).collect::<Result<_, _>>()?;
        if names.contains(&"restore") && !names.contains(&"save") {
            bail!("--only: restore needs the snapshot of save");
        }
        Ok(Selection { names, baseline_rounds: 1 })
    }

    fn has(&self, name: &str) -> bool {
        self.names.contains(&name)
    }
}

/// Runs both servers in turns and prints the table. With `alone`, only ours runs, once.
pub(crate) async fn maintenance(
    pair: &Pair,
    chosen: &Selection,
    alone: bool,
) -> anyhow::Result<()> {
    let mut all = Turns::default();
    let order = if alone { vec![Side::Ours] } else { turns(pair.rounds) };
    for (turn, side) in order.into_iter().enumerate() {
        print_line(&format!(
            "# turn {}: {}, load {}",
            turn + 1,
            side.name(),
            process::load_average()
        ));
        all.add_turn(side, one_turn(&pair.recipe(side, None), pair, chosen).await?);
    }
    if alone {
        return Ok(());
    }
    print_line(&format!("\nours: {}; theirs: {}", version(&pair.ours)?, version(&pair.theirs)?));
    print_line(&format!(
        "{} keys of {} B and {} updates of random ones; puts and reads beside it, 1,000 per second \
         each, open loop, {BASELINE_ROUNDS} quiet rounds of {} s. Saved and restored by the \
         tools beside each server. Medians of {} turns.\n",
        pair.keys,
        pair.value_bytes,
        pair.keys * UPDATES_PERCENT / 100,
        ROUND_TIME.as_secs(),
        pair.rounds
    ));
    all.print();
    Ok(())
}

async fn one_turn(recipe: &Recipe<'_>, pair: &Pair, chosen: &Selection) -> anyhow::Result<Figures> {
    remove(&recipe.data_dir)?;
    let mut figures = Figures::default();
    probe_disk_alone(&recipe.data_dir, &mut figures).await.context("a bare file")?;
    let (mut server, _) = Server::start(recipe).await?;
    let snapshot = recipe.data_dir.with_extension("snapshot");
    let shown = measure(&server, recipe, pair, &snapshot, chosen, &mut figures).await;
    server.check()?;
    shown.with_context(|| recipe.name.to_string())?;
    server.kill();
    remove(&recipe.data_dir)?;
    if chosen.has("restore") {
        restore(recipe, &snapshot, &mut figures).await?;
    }
    if chosen.has("save") {
        std::fs::remove_file(&snapshot).with_context(|| snapshot.display().to_string())?;
    }
    Ok(figures)
}

/// Probes the disk without a server. No server can be faster than the disk.
async fn probe_disk_alone(directory: &Path, figures: &mut Figures) -> std::io::Result<()> {
    let disk_probe = DiskProbe::start(directory)?;
    let whole = during(tokio::time::sleep(DISK_PROBE_TIME)).await.1;
    add_disk_probe(figures, 0, "no server", &disk_probe.stop()?, whole);
    Ok(())
}

async fn restore(
    recipe: &Recipe<'_>,
    snapshot: &Path,
    figures: &mut Figures,
) -> anyhow::Result<()> {
    // etcdctl has no restore from 3.6 on.
    let ctl = recipe.binary.with_file_name("etcdutl");
    let restored = recipe.data_dir.with_extension("restored");
    remove(&restored)?;
    let data_dir = format!("--data-dir={}", restored.display());
    let words = ["snapshot", "restore", &snapshot.display().to_string(), &data_dir];
    let (done, span) = during(run_ctl(&ctl, &words)).await;
    done?;
    figures.add(80, "restore, s", seconds(span));
    remove(&restored)
}

async fn measure(
    server: &Server,
    recipe: &Recipe<'_>,
    pair: &Pair,
    snapshot: &Path,
    chosen: &Selection,
    figures: &mut Figures,
) -> Result<(), GrpcError> {
    let keys = pair.keys;
    let value_bytes = pair.value_bytes;
    let once = Fill { keys, among: None, value_bytes, batch: 20, clients: 8, connections: 4 };
    fill(&server.endpoint, once).await?;
    let updates = Fill { keys: keys * UPDATES_PERCENT / 100, among: Some(keys), ..once };
    fill(&server.endpoint, updates).await?;
    tokio::time::sleep(PAUSE_AFTER_FILL).await;
    let quiet = run_baseline_rounds(server, &recipe.data_dir, chosen.baseline_rounds).await?;
    figures.add(1, "quiet: p99.9 of puts, ms", quiet.p999);
    figures.add(2, "quiet: largest ratio of two rounds", quiet.worst_ratio);
    figures.add(2, "quiet: longest put, ms", quiet.longest);
    figures.add(2, "quiet: longest write of a bare file, ms", quiet.disk_probe);
    figures.add(
        3,
        "p99.9 of puts that is borne, ms",
        quiet.p999 * quiet.worst_ratio.max(P999_RATIO_MAX),
    );
    figures.add(4, "RSS, MB", process::read(server.pid()).rss as f64 / MB);

    let file = recipe.data_dir.join("member/snap/db");
    let connection = Connection::open(&server.endpoint).await?;
    figures.add(10, "file, MB", bytes_of(&file) / MB);
    let on = (server, recipe.data_dir.as_path());
    let ctl = recipe.binary.with_file_name("etcdctl");
    let endpoint = format!("--endpoints={}", server.endpoint.address);
    if chosen.has("save") {
        let mut saved = Vec::new();
        let save = async || {
            let path = snapshot.with_extension(format!("snapshot{}", saved.len()));
            let words = ["snapshot", "save", &path.display().to_string(), &endpoint];
            saved.push(path);
            run_ctl(&ctl, &words).await.map_err(|e| GrpcError::Malformed(format!("{e:#}")))
        };
        repeat_task(on, 20, "save", save, figures).await?;
        keep_last_snapshot(&saved, snapshot).map_err(|e| GrpcError::Malformed(format!("{e:#}")))?;
        tokio::time::sleep(PAUSE_AFTER_FILL).await;
    }
    let defragmenting = async || defragment(&connection).await;
    if chosen.has("defragment") {
        repeat_task(on, 30, "defragment", defragmenting, figures).await?;
    }
    if chosen.has("compaction") {
        compaction(server, &connection, (&recipe.data_dir, quiet.written), figures).await?;
        figures.add(50, "file after it, MB", bytes_of(&file) / MB);
    }
    if chosen.has("defragment") {
        repeat_task(on, 60, "defragment again", defragmenting, figures).await?;
        figures.add(70, "file after that, MB", bytes_of(&file) / MB);
    }
    Ok(())
}

/// Measures a compaction. The probes write `quiet` bytes per second, which are subtracted from the
/// bytes written.
async fn compaction(
    server: &Server,
    connection: &Connection,
    (directory, quiet): (&Path, f64),
    figures: &mut Figures,
) -> Result<(), GrpcError> {
    let probes = ReadAndPutProbes::start(&server.endpoint).await?;
    let disk_probe = DiskProbe::start(directory)?;
    let before = process::disk_bytes_written(directory);
    let (compacted, span) = during(compact(&server.endpoint, connection)).await;
    compacted?;
    let written = (process::disk_bytes_written(directory) - before) as f64 - quiet * seconds(span);
    // The space that the compaction frees is reused or released in the following seconds.
    tokio::time::sleep(ROUND_TIME).await;
    let whole = (process::disk_bytes_written(directory) - before) as f64;
    let whole = whole - quiet * (seconds(span) + ROUND_TIME.as_secs_f64());
    let seen = probes.stop().await?;
    let disk_probe = disk_probe.stop()?;
    figures.add(40, "compaction, s", seconds(span));
    figures.add(41, "compaction: written meanwhile, MB", written / MB);
    figures.add(42, "compaction: written until 20 s later, MB", whole / MB);
    let name = "compaction and 20 s after";
    let whole = (span.0, Instant::now());
    figures.add_latencies(43, name, &seen, whole);
    add_disk_probe(figures, 47, name, &disk_probe, whole);
    Ok(())
}

/// Results of the rounds without maintenance.
struct Baseline {
    /// Median p99.9 of puts, in ms.
    p999: f64,
    /// Ratio of the largest p99.9 of a round to the smallest.
    worst_ratio: f64,
    /// Longest put, in ms. No task can be expected to cause less.
    longest: f64,
    /// Longest synced write of the disk probe, in ms.
    disk_probe: f64,
    /// Bytes written to the disk per second.
    written: f64,
}

async fn run_baseline_rounds(
    server: &Server,
    directory: &Path,
    rounds: usize,
) -> Result<Baseline, GrpcError> {
    let mut found = Vec::new();
    let mut waited = 0.0_f64;
    let before = process::disk_bytes_written(directory);
    let begun = Instant::now();
    let disk_probe = DiskProbe::start(directory)?;
    for _ in 0..rounds {
        let probes = ReadAndPutProbes::start(&server.endpoint).await?;
        let span = during(tokio::time::sleep(ROUND_TIME)).await.1;
        let [_, puts] = probes.stop().await?;
        found.push(quantile(&puts, span, 0.999).as_secs_f64() * 1e3);
        waited = waited.max(latency_max(&puts, span).as_secs_f64() * 1e3);
    }
    let written = (process::disk_bytes_written(directory) - before) as f64;
    let disk_probe = latency_max(&disk_probe.stop()?, (begun, Instant::now()));
    let largest = found.iter().copied().fold(f64::MIN, f64::max);
    let smallest = found.iter().copied().fold(f64::MAX, f64::min);
    Ok(Baseline {
        p999: median(found.iter().copied()),
        worst_ratio: largest / smallest,
        longest: waited,
        disk_probe: disk_probe.as_secs_f64() * 1e3,
        written: written / begun.elapsed().as_secs_f64(),
    })
}

/// Renames the last file to `as_one`, and removes the others. Must not run during a measurement: a
/// file system that frees gigabytes delays all logs on it.
fn keep_last_snapshot(saved: &[PathBuf], as_one: &Path) -> anyhow::Result<()> {
    let failed = |path: &Path, e: std::io::Error| anyhow!("{}: {e}", path.display());
    let Some((last, others)) = saved.split_last() else { return Ok(()) };
    for other in others {
        std::fs::remove_file(other).map_err(|e| failed(other, e))?;
    }
    std::fs::rename(last, as_one).map_err(|e| failed(last, e))
}

/// Repeats a task until there are enough probes. Records the task's duration and the latency of the
/// probes.
async fn repeat_task(
    (server, directory): (&Server, &Path),
    position: u8,
    name: &str,
    mut work: impl AsyncFnMut() -> Result<(), GrpcError>,
    figures: &mut Figures,
) -> Result<(), GrpcError> {
    let probes = ReadAndPutProbes::start(&server.endpoint).await?;
    let disk_probe = DiskProbe::start(directory)?;
    let begun = Instant::now();
    let mut spans: Vec<Span> = Vec::new();
    while begun.elapsed() < ROUND_TIME && spans.len() < REPETITIONS_MAX {
        let (done, span) = during(work()).await;
        done?;
        spans.push(span);
        // Delayed probes must finish before the next repetition.
        tokio::time::sleep(REPETITION_PAUSE).await;
    }
    let whole = (begun, Instant::now());
    let seen = probes.stop().await?;
    let disk_probe = disk_probe.stop()?;
    figures.add(position, format!("{name}, s"), median(spans.iter().map(|span| seconds(*span))));
    figures.add_latencies(position + 1, name, &seen, whole);
    add_disk_probe(figures, position + 5, name, &disk_probe, whole);
    Ok(())
}

/// Records the longest write of the disk probe in `span`.
fn add_disk_probe(
    figures: &mut Figures,
    position: u8,
    when: &str,
    disk_probe: &[Span],
    span: Span,
) {
    let longest = latency_max(disk_probe, span).as_secs_f64() * 1e3;
    figures.add(position, format!("{when}: longest write of a bare file, ms"), longest);
}

/// Runs etcdctl or etcdutl.
pub(crate) async fn run_ctl(ctl: &Path, words: &[&str]) -> anyhow::Result<()> {
    let output = Command::new(ctl).args(words).env("ETCDCTL_API", "3").output().await;
    let output = output.with_context(|| ctl.display().to_string())?;
    if output.status.success() {
        return Ok(());
    }
    Err(anyhow!("{} {}: {}", ctl.display(), words[1], String::from_utf8_lossy(&output.stderr)))
}
