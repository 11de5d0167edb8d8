//! Benchmark with a million keys of 1 KB: loading, memory, restart, HashKV, pages and counts.

use std::collections::BTreeMap;

use anyhow::{Context as _, anyhow, bail};

use crate::measure::fill::{Fill, fill};
use crate::measure::loads::{Kind, Space, revision};
use crate::measure::probe::probe_hash_kv;
use crate::measure::process::{self, MB};
use crate::measure::report::{format_ratio, print_line, print_result, verdict};
use crate::measure::rows::{Loop, Row};
use crate::measure::runner::{Plan, run};
use crate::measure::servers::{Recipe, Server, remove};
use crate::measure::stats::{median, turns};
use crate::scenarios::compare::Pair;

/// Position of a figure in the table, and its name.
type Name = (u8, &'static str);
/// Results of one turn.
type Figures = BTreeMap<Name, f64>;

/// Number of kills and restarts in a turn, whose median is reported.
const RESTARTS: usize = 3;

/// Upper limits for our figures, as a ratio to etcd's or as absolute values.
const TARGETS: &[(&str, Target)] = &[
    ("RssAnon after loading, MB", Target::Ratio(0.5)),
    ("RSS after loading, MB", Target::Ratio(0.5)),
    ("ready after a kill, s", Target::Ratio(0.5)),
    ("RssAnon after restart and HashKV, MB", Target::Ratio(0.5)),
    ("RSS after restart and HashKV, MB", Target::Ratio(0.5)),
    ("longest wait of a read during HashKV, ms", Target::Absolute(50.0)),
    ("longest wait of a put during HashKV, ms", Target::Absolute(50.0)),
    ("page of 500, CPU us", Target::Ratio(0.1)),
    ("pinned page of 500 under writes, CPU us", Target::Ratio(0.1)),
    ("count, CPU us", Target::Ratio(0.05)),
    ("range of one key c64, CPU us", Target::Ratio(0.5)),
    ("put c64, CPU us", Target::Ratio(0.5)),
];

#[derive(Clone, Copy)]
enum Target {
    Ratio(f64),
    Absolute(f64),
}

/// Runs both servers in turns, and returns the table.
pub(crate) async fn big(pair: &Pair, tls: bool) -> anyhow::Result<Vec<String>> {
    let certificates = pair.certificates(tls)?;
    let mut all: BTreeMap<Name, [Vec<f64>; 2]> = BTreeMap::new();
    for (turn, side) in turns(pair.rounds).into_iter().enumerate() {
        print_line(&format!(
            "# turn {}: {}, load {}",
            turn + 1,
            side.name(),
            process::load_average()
        ));
        let figures = one_turn(pair, &pair.recipe(side, certificates.as_ref())).await?;
        for (name, value) in figures {
            all.entry(name).or_default()[side as usize].push(value);
        }
    }
    let mut table = vec!["| figure | ours | theirs | ratio |".to_owned()];
    table.push("| --- | --- | --- | --- |".to_owned());
    for ((_, name), sides) in &all {
        let [a, b] = sides.each_ref().map(|turns| median(turns.iter().copied()));
        table.push(format!("| {name} | {a:.2} | {b:.2} | {} |", with_verdict(name, [a, b])));
    }
    Ok(table)
}

fn with_verdict(name: &str, [a, b]: [f64; 2]) -> String {
    let target = TARGETS.iter().find(|(of, _)| *of == name).map(|(_, target)| *target);
    let ratio = format_ratio([a, b]);
    match target {
        Some(Target::Ratio(most)) => verdict(Some(most), [a, b]),
        Some(Target::Absolute(most)) if a <= most => format!("{ratio} (at most {most}: met)"),
        Some(Target::Absolute(most)) => format!("{ratio} (at most {most}: MISSED)"),
        None => ratio,
    }
}

async fn one_turn(pair: &Pair, recipe: &Recipe<'_>) -> anyhow::Result<Figures> {
    let mut figures = Figures::new();
    remove(&recipe.data_dir)?;
    let space = load(pair, recipe, &mut figures).await?;
    let mut server = restart(recipe, &mut figures).await?;
    let hash = |e| anyhow!("{}: HashKV: {e}", recipe.name);
    let gap = probe_hash_kv(&server.endpoint).await.map_err(hash)?;
    let after = process::read(server.pid());
    figures.insert((30, "RssAnon after restart and HashKV, MB"), after.rss_anon as f64 / MB);
    figures.insert((31, "RSS after restart and HashKV, MB"), after.rss as f64 / MB);
    figures.insert((32, "HashKV, s"), gap.hash.as_secs_f64());
    for (name, wait) in [
        ((33, "longest wait of a read before HashKV, ms"), gap.quiet[0]),
        ((34, "longest wait of a read during HashKV, ms"), gap.during[0]),
        ((35, "longest wait of a put before HashKV, ms"), gap.quiet[1]),
        ((36, "longest wait of a put during HashKV, ms"), gap.during[1]),
    ] {
        figures.insert(name, wait.as_secs_f64() * 1e3);
    }
    reads(pair, recipe, &mut server, space, &mut figures).await?;
    let last = process::read(server.pid());
    figures.insert((70, "highest RSS after the restart, MB"), last.rss_peak as f64 / MB);
    server.kill();
    remove(&recipe.data_dir)?;
    for ((_, figure), value) in &figures {
        print_line(&format!("{:6} {figure:46} {value:>12.3}", recipe.name));
    }
    Ok(figures)
}

/// Loads the keys by single puts, and kills the server.
async fn load(pair: &Pair, recipe: &Recipe<'_>, figures: &mut Figures) -> anyhow::Result<Space> {
    let (mut server, _) = Server::start(recipe).await?;
    let before = process::read(server.pid());
    let begun = std::time::Instant::now();
    let filling = Fill {
        keys: pair.keys,
        among: None,
        value_bytes: pair.value_bytes,
        batch: 1,
        clients: 256,
        connections: 16,
    };
    let failed = |e| anyhow!("{}: loading: {e}", recipe.name);
    fill(&server.endpoint, filling).await.map_err(failed)?;
    let after = process::read(server.pid());
    server.check()?;
    let pinned = revision(&server.endpoint).await.map_err(failed)?;
    let cpu = (after.cpu_ns - before.cpu_ns) as f64 / 1e3 / pair.keys as f64;
    figures.insert((10, "loading by single puts c256, s"), begun.elapsed().as_secs_f64());
    figures.insert((11, "loading, CPU us a put"), cpu);
    figures.insert((12, "RssAnon after loading, MB"), after.rss_anon as f64 / MB);
    figures.insert((13, "RSS after loading, MB"), after.rss as f64 / MB);
    figures.insert((14, "highest RSS while loading, MB"), after.rss_peak as f64 / MB);
    let written = after.written.saturating_sub(before.written);
    figures.insert((15, "written while loading, MB"), written as f64 / MB);
    server.kill();
    Ok(Space { keys: pair.keys, value_bytes: pair.value_bytes, pinned })
}

/// Restarts the server after a kill several times, and returns the last one.
async fn restart(recipe: &Recipe<'_>, figures: &mut Figures) -> anyhow::Result<Server> {
    let mut times = Vec::new();
    loop {
        let (server, ready) = Server::start(recipe).await?;
        times.push(ready.as_secs_f64());
        if times.len() == RESTARTS {
            figures.insert((20, "ready after a kill, s"), median(times.into_iter()));
            return Ok(server);
        }
        server.kill();
    }
}

async fn reads(
    pair: &Pair,
    recipe: &Recipe<'_>,
    server: &mut Server,
    space: Space,
    figures: &mut Figures,
) -> anyhow::Result<()> {
    let rows: [(Kind, usize, Name, Name); 5] = [
        (Kind::Page(500), 4, (40, "page of 500, CPU us"), (41, "page of 500, p99 ms")),
        (Kind::Count, 4, (44, "count, CPU us"), (45, "count, p99 ms")),
        (
            Kind::Range,
            64,
            (46, "range of one key c64, CPU us"),
            (47, "range of one key c64, p99 ms"),
        ),
        (Kind::Put, 64, (48, "put c64, CPU us"), (49, "put c64, p99 ms")),
        (
            Kind::PagePinned(500),
            4,
            (42, "pinned page of 500 under writes, CPU us"),
            (43, "pinned page of 500 under writes, p99 ms"),
        ),
    ];
    for (kind, clients, cpu, p99) in rows {
        let row = Row { kind, loop_: Loop::Closed(clients) };
        let plan = Plan { row, space, warm_up: pair.warm_up, time: pair.time };
        let shown = run(&server.target(), &plan).await;
        server.check().with_context(|| format!("{}: {row}", recipe.name))?;
        let shown = shown.with_context(|| format!("{}: {row}", recipe.name))?;
        print_result(recipe.name, &row, &shown);
        if shown.errors > 0 {
            bail!("{}: {row}: {}", recipe.name, shown.last_error);
        }
        figures.insert(cpu, shown.cpu_us);
        figures.insert(p99, shown.p99_ms);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn judges_ratios_and_bounds() {
        assert_eq!(with_verdict("count, CPU us", [5.0, 100.0]), "0.05 (target 0.05: met)");
        assert_eq!(with_verdict("count, CPU us", [6.0, 100.0]), "0.06 (target 0.05: MISSED)");
        let wait = "longest wait of a put during HashKV, ms";
        assert_eq!(with_verdict(wait, [49.0, 98.0]), "0.50 (at most 50: met)");
        assert_eq!(with_verdict(wait, [51.0, 102.0]), "0.50 (at most 50: MISSED)");
        assert_eq!(with_verdict("HashKV, s", [5.0, 1.0]), "5.00");
    }

    #[test]
    fn every_target_names_a_figure() {
        let source = include_str!("big.rs");
        for (name, _) in TARGETS {
            let named = format!(", \"{name}\")");
            assert!(source.contains(&named), "{name}");
        }
    }
}
