//! Formats results as Markdown tables.

use std::collections::BTreeSet;
use std::io::Write as _;

use anyhow::bail;

use crate::measure::loads::LoadKind;
use crate::measure::rows::BenchRow;
use crate::measure::runner::RowResult;
use crate::measure::stats::{Side, median, ratio, spread_percent};

/// Threads that use less than this fraction of their side's CPU time are omitted from the report.
const THREAD_SHARE_MIN: f64 = 0.001;

/// The results of one row on both sides, one result per turn.
pub(crate) struct RowComparison {
    pub(crate) row: BenchRow,
    mainstay_results: Vec<RowResult>,
    reference_results: Vec<RowResult>,
}

impl RowComparison {
    pub(crate) fn new(row: BenchRow) -> RowComparison {
        RowComparison { row, mainstay_results: Vec::new(), reference_results: Vec::new() }
    }

    pub(crate) fn results_mut(&mut self, side: Side) -> &mut Vec<RowResult> {
        match side {
            Side::Mainstay => &mut self.mainstay_results,
            Side::Reference => &mut self.reference_results,
        }
    }

    /// Returns the median of `metric` over all turns, for Mainstay and for the reference.
    pub(crate) fn medians(&self, metric: fn(&RowResult) -> f64) -> [f64; 2] {
        [&self.mainstay_results, &self.reference_results]
            .map(|results| median(results.iter().map(metric)))
    }

    fn errors(&self) -> [u64; 2] {
        [&self.mainstay_results, &self.reference_results]
            .map(|results| results.iter().map(|result| result.errors).sum())
    }

    /// Formats the median of the per-round ratios. The two turns of a round run back to back, so
    /// any drift in the machine's speed cancels out.
    fn format_paired_ratio(&self, target: Option<f64>, metric: fn(&RowResult) -> f64) -> String {
        let rounds = self.mainstay_results.iter().zip(&self.reference_results);
        let ratios: Vec<f64> = rounds
            .filter_map(|(mainstay, reference)| ratio(metric(mainstay), metric(reference)))
            .collect();

        match self.errors() {
            [0, 0] if ratios.is_empty() => "-".into(),
            [0, 0] => format_verdict(target, [median(ratios.into_iter()), 1.0]),
            _ => "FAILED".into(),
        }
    }

    fn spreads(&self, metric: fn(&RowResult) -> f64) -> [f64; 2] {
        [&self.mainstay_results, &self.reference_results]
            .map(|results| spread_percent(results.iter().map(metric)))
    }
}

/// Fails if any row had errors, naming the first such row.
pub(crate) fn ensure_no_errors(comparisons: &[RowComparison]) -> anyhow::Result<()> {
    for comparison in comparisons {
        let mut results = comparison.mainstay_results.iter().chain(&comparison.reference_results);
        if let Some(failed_result) = results.find(|result| result.errors > 0) {
            bail!("{} failed: {}", comparison.row, failed_result.last_error);
        }
    }
    Ok(())
}

/// Prints a line to stdout. Unlike `println!`, this does not panic if stdout is closed.
pub(crate) fn print_line(line: &str) {
    // A closed stdout must not abort the benchmark.
    let _ = writeln!(std::io::stdout(), "{line}");
}

/// Prints the results of one run on one line.
pub(crate) fn print_result(name: &str, row: &BenchRow, result: &RowResult) {
    if row.kind == LoadKind::Idle {
        let row = row.to_string();
        let cpu_ms = cpu_ms_per_minute(result);
        let switches = result.switches;
        print_line(&format!(
            "{name:6} {row:30} CPU {cpu_ms:.1} ms/minute, {switches:.0} switches/s"
        ));
        return;
    }

    let error_suffix = match result.errors {
        0 => String::new(),
        error_count => format!(" {error_count} ERRORS: {}", result.last_error),
    };
    print_line(&format!(
        "{name:6} {:30} {:>8.0}/s p50 {:>7.3} p99 {:>7.3} p99.9 {:>7.3} max {:>7.3} ms, CPU \
         {:>7.1} us (client {:.1} us, {} conns, others {:.0}%), RSS {:.0} MB (anon {:.0}), {:.1} \
         MB written{}{error_suffix}",
        row.to_string(),
        result.ops_per_second,
        result.p50_ms,
        result.p99_ms,
        result.p999_ms,
        result.max_ms,
        result.cpu_us,
        result.client_cpu_us,
        row.total_connections(),
        result.other_cpu_percent,
        result.rss_mb,
        result.anon_mb,
        result.written_mb,
        result.note,
    ));
}

fn cpu_ms_per_minute(idle_result: &RowResult) -> f64 {
    idle_result.cpu_us * 60.0 / 1e3
}

/// Formats one table for workloads and one for idle servers. Each ratio is Mainstay's value divided
/// by the reference's.
pub(crate) fn format_tables(comparisons: &[RowComparison]) -> Vec<String> {
    let (idle_rows, load_rows): (Vec<_>, Vec<_>) =
        comparisons.iter().partition(|comparison| comparison.row.kind == LoadKind::Idle);

    let header = "row | CPU us/op ours / theirs | ratio | spread % | p50 ms | ratio | p99 ms | \
        ratio | spread % | p99.9 ms | ratio | ops/s | ratio | switches/op | RSS MB | anon MB | \
        written B/op | client CPU us/op | others' CPU % | errors";
    let mut output =
        format_markdown_table(header, load_rows.into_iter().map(format_load_row).collect());

    let header =
        "row | CPU ms/minute ours / theirs | ratio | spread % | switches/s | ratio | RSS MB";
    output.extend(format_markdown_table(
        header,
        idle_rows.into_iter().map(format_idle_row).collect(),
    ));
    output
}

/// Formats the median cost of each thread group. The costs of all followers are added together.
pub(crate) fn format_thread_table(comparisons: &[RowComparison]) -> Vec<String> {
    let mut body = Vec::new();
    for comparison in comparisons {
        for (side, results) in [
            (Side::Mainstay, &comparison.mainstay_results),
            (Side::Reference, &comparison.reference_results),
        ] {
            let total_cpu_us = median(results.iter().map(|result| result.cpu_us));
            let groups: BTreeSet<_> =
                results.iter().flat_map(|result| result.threads.keys()).collect();

            for group in groups {
                let costs = results
                    .iter()
                    .map(|result| result.threads.get(group).copied().unwrap_or_default());
                let cpu_us = median(costs.clone().map(|cost| cost.cpu_us));
                let switches = median(costs.map(|cost| cost.switches));

                if cpu_us >= total_cpu_us * THREAD_SHARE_MIN {
                    let row = comparison.row;
                    let side = side.name();
                    let (role, name) = group;
                    body.push(format!(
                        "| {row} | {side} | {role} | {name} | {cpu_us:.1} | {switches:.2} |"
                    ));
                }
            }
        }
    }

    format_markdown_table("row | side | members | thread | CPU us/op | switches/op", body)
}

/// Returns the lines of a table followed by a blank line, or nothing if `body` is empty.
fn format_markdown_table(header: &str, body: Vec<String>) -> Vec<String> {
    if body.is_empty() {
        return body;
    }
    let separator = format!("|{}", " --- |".repeat(header.split('|').count()));
    [format!("| {header} |"), separator].into_iter().chain(body).chain([String::new()]).collect()
}

fn format_idle_row(comparison: &RowComparison) -> String {
    let cells = [
        comparison.row.to_string(),
        format_pair(comparison.medians(cpu_ms_per_minute), 1),
        comparison.format_paired_ratio(None, |result| result.cpu_us),
        format_pair(comparison.spreads(|result| result.cpu_us), 0),
        format_pair(comparison.medians(|result| result.switches), 0),
        comparison.format_paired_ratio(None, |result| result.switches),
        format_pair(comparison.medians(|result| result.rss_mb), 0),
    ];
    format!("| {} |", cells.join(" | "))
}

fn format_load_row(comparison: &RowComparison) -> String {
    let cpu_us = comparison.medians(|result| result.cpu_us);
    let p99_ms = comparison.medians(|result| result.p99_ms);
    let p999_ms = comparison.medians(|result| result.p999_ms);
    let written_bytes = comparison.medians(|result| result.written_mb * 1e6);
    let ops_per_second = comparison.medians(|result| result.ops_per_second);

    // All turns have the same duration, so the first one is representative.
    let seconds = comparison.mainstay_results.first().map_or(1.0, |result| result.seconds);
    let bytes_per_op =
        |side: usize| written_bytes[side] / (ops_per_second[side] * seconds).max(1.0);

    let [cpu_target, p99_target] =
        comparison.row.targets().map_or([None; 2], |targets| targets.map(Some));
    let errors = comparison.errors();

    [
        String::new(),
        comparison.row.to_string(),
        format_pair(cpu_us, 1),
        comparison.format_paired_ratio(cpu_target, |result| result.cpu_us),
        format_pair(comparison.spreads(|result| result.cpu_us), 0),
        format_pair(comparison.medians(|result| result.p50_ms), 2),
        comparison.format_paired_ratio(None, |result| result.p50_ms),
        format_pair(p99_ms, 2),
        comparison.format_paired_ratio(p99_target, |result| result.p99_ms),
        format_pair(comparison.spreads(|result| result.p99_ms), 0),
        format_pair(p999_ms, 2),
        comparison.format_paired_ratio(None, |result| result.p999_ms),
        format_pair(ops_per_second, 0),
        comparison.format_paired_ratio(None, |result| result.ops_per_second),
        format_pair(comparison.medians(|result| result.switches), 2),
        format_pair(comparison.medians(|result| result.rss_mb), 0),
        format_pair(comparison.medians(|result| result.anon_mb), 0),
        format_pair([bytes_per_op(0), bytes_per_op(1)], 0),
        format_pair(comparison.medians(|result| result.client_cpu_us), 1),
        format_pair(comparison.medians(|result| result.other_cpu_percent), 0),
        format!("{} / {}", errors[0], errors[1]),
        String::new(),
    ]
    .join(" | ")
    .trim()
    .to_owned()
}

fn format_pair([mainstay, reference]: [f64; 2], decimals: usize) -> String {
    format!("{mainstay:.decimals$} / {reference:.decimals$}")
}

/// Formats `mainstay / reference` with two decimal places.
pub(crate) fn format_ratio([mainstay, reference]: [f64; 2]) -> String {
    ratio(mainstay, reference).map_or("-".into(), |ratio| format!("{ratio:.2}"))
}

/// Formats the ratio, and whether it meets its target.
pub(crate) fn format_verdict(target: Option<f64>, values: [f64; 2]) -> String {
    let ratio_text = format_ratio(values);
    match (target, ratio(values[0], values[1])) {
        (Some(target), Some(ratio)) if ratio <= target => {
            format!("{ratio_text} (target {target}: met)")
        }
        (Some(target), Some(_)) => format!("{ratio_text} (target {target}: MISSED)"),
        _ => ratio_text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row_result(cpu_us: f64, p99_ms: f64) -> RowResult {
        RowResult {
            cpu_us,
            p99_ms,
            ops_per_second: 100.0,
            seconds: 2.0,
            written_mb: 0.02,
            ..Default::default()
        }
    }

    #[test]
    fn format_tables_includes_medians_ratios_and_verdicts() {
        let mut comparison =
            RowComparison::new(BenchRow::parse("put@64").expect("the row is valid"));
        *comparison.results_mut(Side::Mainstay) =
            vec![row_result(10.0, 3.0), row_result(30.0, 1.0)];
        *comparison.results_mut(Side::Reference) =
            vec![row_result(40.0, 1.0), row_result(60.0, 1.0), row_result(1000.0, 1.0)];

        let rows = format_tables(&[comparison]);
        let count_separators = |row: &str| row.matches(" | ").count();
        assert_eq!(count_separators(&rows[0]), count_separators(&rows[2]));
        assert_eq!(rows[1].matches("---").count(), count_separators(&rows[0]) + 1);

        let expected_prefix = "| put c64 | 20.0 / 60.0 | 0.38 (target 0.5: met) | 100 / 1600 | \
            0.00 / 0.00 | - | 2.00 / 1.00 | 2.00 (target 1: MISSED) | 100 / 0 |";
        assert!(rows[2].starts_with(expected_prefix), "{}", rows[2]);
        assert!(rows[2].contains("| 100 / 100 |"), "wrong bytes per operation: {}", rows[2]);
    }

    #[test]
    fn request_error_marks_row_as_failed() {
        let mut comparisons =
            [RowComparison::new(BenchRow::parse("kube@9/s").expect("the row is valid"))];
        comparisons[0].mainstay_results.push(row_result(1.0, 1.0));
        ensure_no_errors(&comparisons).unwrap();

        comparisons[0].reference_results.push(RowResult {
            errors: 1,
            last_error: "no".into(),
            ..row_result(2.0, 2.0)
        });
        assert_eq!(
            ensure_no_errors(&comparisons).unwrap_err().to_string(),
            "kube open 9/s failed: no"
        );
        assert!(format_tables(&comparisons)[2].contains("| 1.0 / 2.0 | FAILED |"));
    }

    #[test]
    fn format_verdict_reports_met_or_missed_only_with_target() {
        assert_eq!(format_verdict(Some(0.5), [1.0, 2.0]), "0.50 (target 0.5: met)");
        assert_eq!(format_verdict(Some(0.5), [1.01, 2.0]), "0.51 (target 0.5: MISSED)");
        assert_eq!(format_verdict(Some(0.5), [1.1, 0.0]), "-");
        assert_eq!(format_verdict(None, [1.0, 4.0]), "0.25");
    }
}
