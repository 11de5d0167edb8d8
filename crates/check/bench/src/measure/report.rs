//! Formats results as Markdown tables.

use std::collections::BTreeSet;
use std::io::Write as _;

use anyhow::bail;

use crate::measure::loads::Kind;
use crate::measure::rows::Row;
use crate::measure::runner::RowResult;
use crate::measure::stats::{Side, median, ratio, spread_percent};

/// Threads with a smaller share of their side's CPU time get no line.
const THREAD_SHARE_MIN: f64 = 0.001;

/// Results of one row for both sides, with a value for each turn.
pub(crate) struct Line {
    pub(crate) row: Row,
    ours: Vec<RowResult>,
    theirs: Vec<RowResult>,
}

impl Line {
    pub(crate) fn new(row: Row) -> Line {
        Line { row, ours: Vec::new(), theirs: Vec::new() }
    }

    /// Returns the results of one side.
    pub(crate) fn of(&mut self, side: Side) -> &mut Vec<RowResult> {
        match side {
            Side::Ours => &mut self.ours,
            Side::Theirs => &mut self.theirs,
        }
    }

    /// Returns the median of the turns of each side, ours first.
    pub(crate) fn medians(&self, of: fn(&RowResult) -> f64) -> [f64; 2] {
        [&self.ours, &self.theirs].map(|turns| median(turns.iter().map(of)))
    }

    fn errors(&self) -> [u64; 2] {
        [&self.ours, &self.theirs].map(|turns| turns.iter().map(|s| s.errors).sum())
    }

    /// Formats the median of the ratios within each round. The two turns of a round are neighbours,
    /// so a drift of the machine's speed cancels.
    fn paired(&self, target: Option<f64>, of: fn(&RowResult) -> f64) -> String {
        let rounds = self.ours.iter().zip(&self.theirs);
        let ratios: Vec<f64> = rounds.filter_map(|(a, b)| ratio(of(a), of(b))).collect();
        match self.errors() {
            [0, 0] if ratios.is_empty() => "-".into(),
            [0, 0] => verdict(target, [median(ratios.into_iter()), 1.0]),
            _ => "FAILED".into(),
        }
    }

    fn spreads(&self, of: fn(&RowResult) -> f64) -> [f64; 2] {
        [&self.ours, &self.theirs].map(|turns| spread_percent(turns.iter().map(of)))
    }
}

/// Returns an error that names the first row with errors.
pub(crate) fn check(lines: &[Line]) -> anyhow::Result<()> {
    for line in lines {
        if let Some(turn) = line.ours.iter().chain(&line.theirs).find(|turn| turn.errors > 0) {
            bail!("{} failed: {}", line.row, turn.last_error);
        }
    }
    Ok(())
}

/// Prints a line on standard output.
pub(crate) fn print_line(line: &str) {
    // A closed standard output does not stop the run.
    let _ = writeln!(std::io::stdout(), "{line}");
}

/// Prints the results of one run on one line.
pub(crate) fn print_result(name: &str, row: &Row, shown: &RowResult) {
    if row.kind == Kind::Idle {
        let row = row.to_string();
        let cpu = cpu_ms_per_minute(shown);
        let switches = shown.switches;
        return print_line(&format!(
            "{name:6} {row:30} CPU {cpu:.1} ms/minute, {switches:.0} switches/s"
        ));
    }
    let errors = match shown.errors {
        0 => String::new(),
        n => format!(" {n} ERRORS: {}", shown.last_error),
    };
    print_line(&format!(
        "{name:6} {:30} {:>8.0}/s p50 {:>7.3} p99 {:>7.3} p99.9 {:>7.3} max {:>7.3} ms, CPU {:>7.1} us \
         (client {:.1} us, {} conns, others {:.0}%), RSS {:.0} MB (anon {:.0}), {:.1} MB written{}{errors}",
        row.to_string(),
        shown.per_second,
        shown.p50_ms,
        shown.p99_ms,
        shown.p999_ms,
        shown.max_ms,
        shown.cpu_us,
        shown.client_cpu_us,
        row.all_connections(),
        shown.others_percent,
        shown.rss_mb,
        shown.anon_mb,
        shown.written_mb,
        shown.note,
    ));
}

fn cpu_ms_per_minute(idle: &RowResult) -> f64 {
    idle.cpu_us * 60.0 / 1e3
}

/// Formats the tables of ratios: one for loads, one for idle servers. A ratio is ours over theirs.
pub(crate) fn table(lines: &[Line]) -> Vec<String> {
    let (idle, loads): (Vec<_>, Vec<_>) = lines.iter().partition(|l| l.row.kind == Kind::Idle);
    let head = "row | CPU us/op ours / theirs | ratio | spread % | p50 ms | ratio | p99 ms | ratio | \
                spread % | p99.9 ms | ratio | ops/s | ratio | switches/op | RSS MB | anon MB | \
                written B/op | client CPU us/op | others' CPU % | errors";
    let mut table = with_head(head, loads.into_iter().map(table_line).collect());
    let head = "row | CPU ms/minute ours / theirs | ratio | spread % | switches/s | ratio | RSS MB";
    table.extend(with_head(head, idle.into_iter().map(idle_line).collect()));
    table
}

/// Formats the median costs of each group of threads. The followers are summed.
pub(crate) fn thread_table(lines: &[Line]) -> Vec<String> {
    let mut body = Vec::new();
    for line in lines {
        for (side, turns) in [(Side::Ours, &line.ours), (Side::Theirs, &line.theirs)] {
            let all = median(turns.iter().map(|turn| turn.cpu_us));
            let groups: BTreeSet<_> = turns.iter().flat_map(|turn| turn.threads.keys()).collect();
            for group in groups {
                let costs = turns.iter().map(|t| t.threads.get(group).copied().unwrap_or_default());
                let cpu = median(costs.clone().map(|cost| cost.cpu_us));
                let switches = median(costs.map(|cost| cost.switches));
                if cpu >= all * THREAD_SHARE_MIN {
                    let row = line.row;
                    let side = side.name();
                    let (role, name) = group;
                    body.push(format!(
                        "| {row} | {side} | {role} | {name} | {cpu:.1} | {switches:.2} |"
                    ));
                }
            }
        }
    }
    with_head("row | side | members | thread | CPU us/op | switches/op", body)
}

/// Returns a table and an empty line, or nothing without a body.
fn with_head(head: &str, body: Vec<String>) -> Vec<String> {
    if body.is_empty() {
        return body;
    }
    let rule = format!("|{}", " --- |".repeat(head.split('|').count()));
    [format!("| {head} |"), rule].into_iter().chain(body).chain([String::new()]).collect()
}

fn idle_line(line: &Line) -> String {
    let cells = [
        line.row.to_string(),
        format_pair(line.medians(cpu_ms_per_minute), 1),
        line.paired(None, |s| s.cpu_us),
        format_pair(line.spreads(|s| s.cpu_us), 0),
        format_pair(line.medians(|s| s.switches), 0),
        line.paired(None, |s| s.switches),
        format_pair(line.medians(|s| s.rss_mb), 0),
    ];
    format!("| {} |", cells.join(" | "))
}

fn table_line(line: &Line) -> String {
    let cpu = line.medians(|s| s.cpu_us);
    let p99 = line.medians(|s| s.p99_ms);
    let p999 = line.medians(|s| s.p999_ms);
    let written = line.medians(|s| s.written_mb * 1e6);
    let per_second = line.medians(|s| s.per_second);
    // All runs of a comparison have equal durations, so any of them can be used.
    let seconds = line.ours.first().map_or(1.0, |s| s.seconds);
    let per_op = |side: usize| written[side] / (per_second[side] * seconds).max(1.0);
    let [cpu_target, p99_target] = line.row.targets().map_or([None; 2], |t| t.map(Some));
    let errors = line.errors();
    [
        String::new(),
        line.row.to_string(),
        format_pair(cpu, 1),
        line.paired(cpu_target, |s| s.cpu_us),
        format_pair(line.spreads(|s| s.cpu_us), 0),
        format_pair(line.medians(|s| s.p50_ms), 2),
        line.paired(None, |s| s.p50_ms),
        format_pair(p99, 2),
        line.paired(p99_target, |s| s.p99_ms),
        format_pair(line.spreads(|s| s.p99_ms), 0),
        format_pair(p999, 2),
        line.paired(None, |s| s.p999_ms),
        format_pair(per_second, 0),
        line.paired(None, |s| s.per_second),
        format_pair(line.medians(|s| s.switches), 2),
        format_pair(line.medians(|s| s.rss_mb), 0),
        format_pair(line.medians(|s| s.anon_mb), 0),
        format_pair([per_op(0), per_op(1)], 0),
        format_pair(line.medians(|s| s.client_cpu_us), 1),
        format_pair(line.medians(|s| s.others_percent), 0),
        format!("{} / {}", errors[0], errors[1]),
        String::new(),
    ]
    .join(" | ")
    .trim()
    .to_owned()
}

fn format_pair([a, b]: [f64; 2], digits: usize) -> String {
    format!("{a:.digits$} / {b:.digits$}")
}

/// Formats `a / b` with two digits.
pub(crate) fn format_ratio([a, b]: [f64; 2]) -> String {
    ratio(a, b).map_or("-".into(), |r| format!("{r:.2}"))
}

/// Formats the ratio, and whether it meets its target.
pub(crate) fn verdict(target: Option<f64>, values: [f64; 2]) -> String {
    let shown = format_ratio(values);
    match (target, ratio(values[0], values[1])) {
        (Some(target), Some(r)) if r <= target => format!("{shown} (target {target}: met)"),
        (Some(target), Some(_)) => format!("{shown} (target {target}: MISSED)"),
        _ => shown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn result(cpu_us: f64, p99_ms: f64) -> RowResult {
        RowResult {
            cpu_us,
            p99_ms,
            per_second: 100.0,
            seconds: 2.0,
            written_mb: 0.02,
            ..Default::default()
        }
    }

    #[test]
    fn prints_medians_ratios_and_verdicts() {
        let mut line = Line::new(Row::parse("put@64").expect("a row"));
        *line.of(Side::Ours) = vec![result(10.0, 3.0), result(30.0, 1.0)];
        *line.of(Side::Theirs) = vec![result(40.0, 1.0), result(60.0, 1.0), result(1000.0, 1.0)];
        let rows = table(&[line]);
        let columns = |row: &str| row.matches(" | ").count();
        assert_eq!(columns(&rows[0]), columns(&rows[2]));
        assert_eq!(rows[1].matches("---").count(), columns(&rows[0]) + 1);
        let start = "| put c64 | 20.0 / 60.0 | 0.38 (target 0.5: met) | 100 / 1600 | 0.00 / 0.00 | \
                     - | 2.00 / 1.00 | 2.00 (target 1: MISSED) | 100 / 0 |";
        assert!(rows[2].starts_with(start), "{}", rows[2]);
        assert!(rows[2].contains("| 100 / 100 |"), "bytes for an operation: {}", rows[2]);
    }

    #[test]
    fn an_error_fails_its_row() {
        let mut lines = [Line::new(Row::parse("kube@9/s").expect("a row"))];
        lines[0].ours.push(result(1.0, 1.0));
        check(&lines).unwrap();
        lines[0].theirs.push(RowResult { errors: 1, last_error: "no".into(), ..result(2.0, 2.0) });
        assert_eq!(check(&lines).unwrap_err().to_string(), "kube open 9/s failed: no");
        assert!(table(&lines)[2].contains("| 1.0 / 2.0 | FAILED |"));
    }

    #[test]
    fn a_verdict_needs_a_target() {
        assert_eq!(verdict(Some(0.5), [1.0, 2.0]), "0.50 (target 0.5: met)");
        assert_eq!(verdict(Some(0.5), [1.01, 2.0]), "0.51 (target 0.5: MISSED)");
        assert_eq!(verdict(Some(0.5), [1.1, 0.0]), "-");
        assert_eq!(verdict(None, [1.0, 4.0]), "0.25");
    }
}
