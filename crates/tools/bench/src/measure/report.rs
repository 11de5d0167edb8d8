//! Formats results as Markdown tables.

use std::io::Write as _;

use crate::measure::rows::Row;
use crate::measure::runner::RowResult;
use crate::measure::stats::{Side, median, ratio, spread_percent};

/// Results of one row for both sides, with a value for each turn.
pub(crate) struct Line {
    row: Row,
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

    fn medians(&self, of: fn(&RowResult) -> f64) -> [f64; 2] {
        [&self.ours, &self.theirs].map(|turns| median(turns.iter().map(of)))
    }

    fn spreads(&self, of: fn(&RowResult) -> f64) -> [f64; 2] {
        [&self.ours, &self.theirs].map(|turns| spread_percent(turns.iter().map(of)))
    }
}

/// Prints a line on standard output.
pub(crate) fn print_line(line: &str) {
    // A closed standard output does not stop the run.
    let _ = writeln!(std::io::stdout(), "{line}");
}

/// Prints the results of one run on one line.
pub(crate) fn print_result(name: &str, row: &Row, shown: &RowResult) {
    let errors = match shown.errors {
        0 => String::new(),
        n => format!(" {n} ERRORS: {}", shown.last_error),
    };
    print_line(&format!(
        "{name:6} {:30} {:>8.0}/s p50 {:>7.3} p99 {:>7.3} p99.9 {:>7.3} max {:>7.3} ms, CPU {:>7.1} us \
         (client {:.1} us, {} conns, others {:.0}%), RSS {:.0} MB (anon {:.0}), {:.1} MB written{errors}",
        row.to_string(),
        shown.per_second,
        shown.p50_ms,
        shown.p99_ms,
        shown.p999_ms,
        shown.max_ms,
        shown.cpu_us,
        shown.client_cpu_us,
        row.connections(),
        shown.others_percent,
        shown.rss_mb,
        shown.anon_mb,
        shown.written_mb,
    ));
}

/// Formats the table of ratios. Below 1, ours needs less.
pub(crate) fn table(lines: &[Line]) -> Vec<String> {
    let mut table = vec![
        "| row | CPU us/op ours / theirs | ratio | spread % | p50 ms | p99 ms | ratio | \
         spread % | p99.9 ms | ratio | ops/s | RSS MB | anon MB | written B/op | client CPU us/op | \
         others' CPU % | errors |"
            .to_owned(),
        format!("|{}", " --- |".repeat(17)),
    ];
    table.extend(lines.iter().map(table_line));
    table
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
    let errors: [u64; 2] =
        [&line.ours, &line.theirs].map(|turns| turns.iter().map(|s| s.errors).sum());
    [
        String::new(),
        line.row.to_string(),
        format_pair(cpu, 1),
        verdict(cpu_target, cpu),
        format_pair(line.spreads(|s| s.cpu_us), 0),
        format_pair(line.medians(|s| s.p50_ms), 2),
        format_pair(p99, 2),
        verdict(p99_target, p99),
        format_pair(line.spreads(|s| s.p99_ms), 0),
        format_pair(p999, 2),
        format_ratio(p999),
        format_pair(per_second, 0),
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
        let start = "| put c64 | 20.0 / 60.0 | 0.33 (target 0.5: met) | 100 / 1600 | 0.00 / 0.00 | \
                     2.00 / 1.00 | 2.00 (target 1: MISSED) | 100 / 0 |";
        assert!(rows[2].starts_with(start), "{}", rows[2]);
        assert!(rows[2].contains("| 100 / 100 |"), "bytes for an operation: {}", rows[2]);
    }

    #[test]
    fn a_verdict_needs_a_target() {
        assert_eq!(verdict(Some(0.5), [1.0, 2.0]), "0.50 (target 0.5: met)");
        assert_eq!(verdict(Some(0.5), [1.01, 2.0]), "0.51 (target 0.5: MISSED)");
        assert_eq!(verdict(Some(0.5), [1.1, 0.0]), "-");
        assert_eq!(verdict(None, [1.0, 4.0]), "0.25");
    }
}
