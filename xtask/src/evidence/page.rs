//! Renders the evidence page as Markdown.

use std::collections::BTreeSet;

use super::TABLE_PATH;
use super::checks::{Check, CheckTable};
use super::runs::{self, Outcome, Run};

const TABLE_HEADER: &str = "| Check and command | Commit | Duration | Work | Result |\n\
                            | --- | --- | --- | --- | --- |";

/// Returns the page, which shows the newest run of each check.
pub(super) fn render(table: &CheckTable, runs: &[Run]) -> String {
    let mut blocks = vec![
        "# Evidence".to_owned(),
        format!("<!-- `cargo xtask evidence` generates this page from {TABLE_PATH}. -->"),
        render_summary(table, runs),
        table.introduction.trim_end().to_owned(),
    ];
    for section in &table.sections {
        let rows: Vec<_> = section.checks.iter().map(|check| render_row(check, runs)).collect();
        blocks.push(format!("## {}", section.title));
        blocks.push(section.text.trim_end().to_owned());
        blocks.push(format!("{TABLE_HEADER}\n{}", rows.join("\n")));
    }
    blocks.join("\n\n") + "\n"
}

fn render_summary(table: &CheckTable, runs: &[Run]) -> String {
    let newest_runs: Vec<_> =
        table.checks().filter_map(|check| runs::find_newest(runs, check)).collect();
    let total = table.checks().count();
    let passed = newest_runs.iter().filter(|run| run.outcome == Outcome::Passed).count();
    let failed = newest_runs.iter().filter(|run| run.outcome.is_failure()).count();
    let not_run = total - passed - failed;
    let counts = format!(
        "**Of {total} long checks, {passed} passed, {failed} failed and {not_run} did not run.**"
    );

    let Some(last_date) = newest_runs.iter().map(|run| &run.date).max() else {
        return counts;
    };
    let duration = format_duration(newest_runs.iter().map(|run| run.seconds).sum());
    let processor_counts: BTreeSet<_> = newest_runs.iter().map(|run| run.processors).collect();
    let processor_counts: Vec<_> = processor_counts.iter().map(ToString::to_string).collect();
    format!(
        "{counts} The runs add up to {duration} on {} processors. The last was on {last_date}.",
        processor_counts.join(" or ")
    )
}

fn render_row(check: &Check, runs: &[Run]) -> String {
    let description = format!("**{}**: {}<br>`{}`", check.name, check.claim, check.command);
    let Some(run) = runs::find_newest(runs, check) else {
        return format!("| {description} | | | | **Not run** |");
    };
    if matches!(run.outcome, Outcome::Needs(_)) {
        return format!("| {description} | | | | **{}** |", run.outcome);
    }

    let commit = match &run.checksum {
        Some(checksum) => format!("`{}`, binaries `{checksum}`", run.commit),
        None => format!("`{}`", run.commit),
    };
    let duration = format_duration(run.seconds);
    let amounts: Vec<_> = run
        .work
        .iter()
        .map(|amount| format!("{}: {}", amount.unit, format_count(amount.count)))
        .collect();
    let result = render_result(run, runs);
    format!("| {description} | {commit} | {duration} | {} | {result} |", amounts.join("<br>"))
}

fn render_result(newest_run: &Run, runs: &[Run]) -> String {
    if newest_run.outcome != Outcome::Passed {
        return format!("**{}**", newest_run.outcome);
    }

    let failed_commits: Vec<_> = runs
        .iter()
        .filter(|run| run.name == newest_run.name && run.outcome.is_failure())
        .map(|run| format!("`{}`", run.commit))
        .collect();
    if failed_commits.is_empty() {
        "Passed".to_owned()
    } else {
        format!("Passed, after failing on {}", failed_commits.join(", "))
    }
}

fn format_duration(seconds: u64) -> String {
    let minutes = (seconds + 30) / 60;
    match minutes {
        0..2 => format!("{seconds} s"),
        2..120 => format!("{minutes} min"),
        _ => format!("{} h {} min", minutes / 60, minutes % 60),
    }
}

/// Formats a number with commas between its thousands.
fn format_count(count: u64) -> String {
    if count < 1000 {
        count.to_string()
    } else {
        format!("{},{:03}", format_count(count / 1000), count % 1000)
    }
}
