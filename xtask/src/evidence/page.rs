//! Renders the evidence page as Markdown.
//!
//! The page is for somebody who decides whether to trust Mainstay, so the results, the gaps and the
//! failures come first. Commands, commits and checksums are at the end.

use std::collections::{BTreeMap, BTreeSet};

use super::PLAN_PATH;
use super::checks::{CheckRow, CheckTable, Section, WorkAmount};
use super::plan::ReleasePlan;
use super::runs::{self, Cause, Culprit, Outcome, Run};

/// Returns the page, which shows the newest run of each check in `plan`, and every failure. `table`
/// provides only the text that is true of every release.
pub(super) fn render(table: &CheckTable, plan: &ReleasePlan, runs: &[Run]) -> String {
    let mut blocks = vec![
        "# Evidence".to_owned(),
        format!(
            "<!-- `cargo xtask evidence` generates this page from {PLAN_PATH} and the runs. -->"
        ),
        table.introduction.trim_end().to_owned(),
        render_summary(plan, runs),
        render_overview(plan, runs),
        "## What is not covered".to_owned(),
        plan.gaps.trim_end().to_owned(),
        "## Failures".to_owned(),
        render_failures(runs),
    ];
    for section in &plan.sections {
        let rows = section.checks.iter().map(|check| render_row(check, runs));
        blocks.push(format!("## {}", section.title));
        blocks.push(section.text.trim_end().to_owned());
        blocks.push(render_table(["What a pass shows", "How much", "Result", "Check"], rows));
    }

    blocks.push("## Repeat a check".to_owned());
    blocks.push(table.instructions.trim_end().to_owned());
    blocks.push(render_commands(plan, runs));
    blocks.join("\n\n") + "\n"
}

/// Says how many checks have passed, and which code they tested.
fn render_summary(plan: &ReleasePlan, runs: &[Run]) -> String {
    let results: Vec<_> = plan.checks().filter_map(|check| find_result(runs, check)).collect();
    let total = plan.checks().count();
    let outcomes = count_outcomes(&results, total);
    let counts = format!("**Of the {total} checks of Mainstay {}, {outcomes}.**", plan.release);

    let dates: BTreeSet<_> = results.iter().map(|run| &run.date).collect();
    let (Some(first_date), Some(last_date)) = (dates.first(), dates.last()) else {
        return counts;
    };
    let commits: BTreeSet<_> = results.iter().map(|run| &run.commit).collect();
    let commits = format_amount(commits.len() as u64, "commits");
    let versions = join_distinct(results.iter().map(|run| &run.version));
    let duration = format_duration(results.iter().map(|run| run.seconds).sum());
    let processors = join_distinct(results.iter().map(|run| run.processors));
    let shipped_count = results.iter().filter(|run| run.checksum.is_some()).count();
    format!(
        "{counts} The results are from {commits} of version {versions}, and say nothing about \
         later changes to it or its tests. The runs took {duration} on {processors} processors, \
         from {first_date} to {last_date}. Of these runs, {shipped_count} tested optimized \
         binaries like those of a release, and the others tested debug builds."
    )
}

/// Returns a table with one row for each section.
fn render_overview(plan: &ReleasePlan, runs: &[Run]) -> String {
    let render_section = |section: &Section<CheckRow>| {
        let results: Vec<_> =
            section.checks.iter().filter_map(|check| find_result(runs, check)).collect();
        let mut anchor = section.title.to_lowercase().replace(' ', "-");
        anchor.retain(|c| c.is_alphanumeric() || c == '-');
        let link = format!("[{}](#{anchor})", section.title);
        [link, section.authors.clone(), count_outcomes(&results, section.checks.len())]
    };
    render_table(["Area", "Whose tests", "Checks"], plan.sections.iter().map(render_section))
}

/// Describes `total` checks, as in "5 passed, 1 not run". Only some of them may have `results`.
fn count_outcomes(results: &[&Run], total: usize) -> String {
    let passed = results.iter().filter(|run| run.outcome == Outcome::Passed).count();
    let counts = [
        (passed, "passed"),
        (results.len() - passed, "failed"),
        (total - results.len(), "not run"),
    ];
    let parts: Vec<_> = counts
        .iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, outcome)| format!("{count} {outcome}"))
        .collect();
    parts.join(", ")
}

/// Lists each cause of failures once, including those of checks that have since been changed.
fn render_failures(runs: &[Run]) -> String {
    let mut counts = BTreeMap::new();
    for run in runs.iter().filter(|run| run.outcome.is_failure()) {
        let culprit = run.cause.as_ref().map(|cause| cause.culprit);
        *counts.entry((culprit, &run.name, &run.cause)).or_insert(0) += 1;
    }
    if counts.is_empty() {
        return "No recorded run has failed.".to_owned();
    }

    let rows = counts.iter().map(|((_, name, cause), count)| {
        let [culprit, sentence] = describe_cause(cause.as_ref());
        [culprit.to_owned(), sentence.to_owned(), count.to_string(), (*name).clone()]
    });
    let table = render_table(["Bug in", "What happened", "Failed runs", "Check"], rows);
    format!("These are all failures in the runs for this release.\n\n{table}")
}

fn describe_cause(cause: Option<&Cause>) -> [&str; 2] {
    let Some(cause) = cause else { return ["**Not explained yet**", ""] };
    let culprit = match cause.culprit {
        Culprit::Product => "**Mainstay**",
        Culprit::Unknown => "Unknown",
        Culprit::Test => "The test",
    };
    [culprit, &cause.sentence]
}

fn render_row(check: &CheckRow, runs: &[Run]) -> [String; 4] {
    let Some(run) = runs::find_newest(runs, check) else {
        return [check.claim.clone(), String::new(), "**Not run**".to_owned(), check.name.clone()];
    };

    let has_failed = runs.iter().any(|run| run.name == check.name && run.outcome.is_failure());
    let result = match &run.outcome {
        Outcome::Passed if run.reused_for.is_some() => {
            format!("Passed with {}; not repeated", run.version)
        }
        Outcome::Passed if has_failed => "Passed, [after failing](#failures)".to_owned(),
        Outcome::Passed => "Passed".to_owned(),
        outcome => format!("**{outcome}**"),
    };
    let amounts: Vec<_> =
        run.work.iter().map(|WorkAmount { count, unit }| format_amount(*count, unit)).collect();
    [check.claim.clone(), amounts.join(", "), result, check.name.clone()]
}

/// Returns a folded shell block with the command of each check, and where its result comes from.
fn render_commands(plan: &ReleasePlan, runs: &[Run]) -> String {
    let render_command = |check: &CheckRow| {
        let origin = find_result(runs, check).map_or("not run".to_owned(), describe_origin);
        format!("# {}: {origin}\n{}", check.name, check.command)
    };
    let commands: Vec<_> = plan.checks().map(render_command).collect();
    format!(
        "<details>\n<summary>The command, commit and duration of each check</summary>\n\n\
         ```sh\n{}\n```\n\n</details>",
        commands.join("\n\n")
    )
}

fn describe_origin(run: &Run) -> String {
    let origin = format!("{} at commit {}", format_duration(run.seconds), run.commit);
    match &run.checksum {
        Some(checksum) => format!("{origin}, binaries with checksum {checksum}"),
        None => origin,
    }
}

/// Returns the newest run of `check` that could start.
fn find_result<'a>(runs: &'a [Run], check: &CheckRow) -> Option<&'a Run> {
    runs::find_newest(runs, check).filter(|run| !matches!(run.outcome, Outcome::Needs(_)))
}

fn render_table<const N: usize>(
    headings: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> String {
    let mut lines = vec![headings.join(" | "), ["---"; N].join(" | ")];
    lines.extend(rows.map(|cells| cells.map(|cell| cell.replace('|', "\\|")).join(" | ")));
    format!("| {} |", lines.join(" |\n| "))
}

fn join_distinct<T: Ord + ToString>(values: impl Iterator<Item = T>) -> String {
    let values: BTreeSet<_> = values.collect();
    let texts: Vec<_> = values.iter().map(ToString::to_string).collect();
    texts.join(" and ")
}

fn format_duration(seconds: u64) -> String {
    let minutes = (seconds + 30) / 60;
    match minutes {
        0..2 => format!("{seconds} s"),
        2..120 => format!("{minutes} min"),
        _ => format!("{} h {} min", minutes / 60, minutes % 60),
    }
}

/// Formats a count with its unit, which is given in the plural.
fn format_amount(count: u64, unit: &str) -> String {
    let singular = unit.strip_suffix('s').filter(|_| count == 1);
    format!("{} {}", format_count(count), singular.unwrap_or(unit))
}

/// Formats a number with commas between its thousands.
fn format_count(count: u64) -> String {
    if count < 1000 {
        count.to_string()
    } else {
        format!("{},{:03}", format_count(count / 1000), count % 1000)
    }
}
