//! Runs the long checks of `.ci/evidence.yaml`, and generates the evidence page from their results.
//!
//! Each finished run is appended to [`RUNS_PATH`], so an interruption loses only the current check,
//! and a later pass does not hide a failure or the output that explains it. After such a pass, the
//! command keeps failing until a maintainer has recorded the cause.
//!
//! The page describes the latest release, from the [`ReleasePlan`] and the runs of that release.
//! Neither changes while the version ends in `-dev`, so the table is free to move on.

mod checks;
mod page;
mod plan;
mod runs;
#[cfg(test)]
mod tests;

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context as _, ensure};
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use regex::{NoExpand, Regex};

use checks::{Check, CheckTable};
use plan::ReleasePlan;
use runs::{Cause, Culprit, Outcome, Run};

const TABLE_PATH: &str = ".ci/evidence.yaml";
const RUNS_PATH: &str = "docs/development/evidence.jsonl";
const PLAN_PATH: &str = "docs/development/evidence-plan.json";
const PAGE_PATH: &str = "docs/development/evidence.md";
const LOG_DIR: &str = "target/evidence";
/// Start of the line in which `.ci/shipped` prints the checksum of the binaries.
const CHECKSUM_PREFIX: &str = "checksum of the binaries: ";
/// Number of lines that are kept from the end of a failed check's output.
const LAST_LINES_KEPT: usize = 30;
/// Number of lines that are kept of the first panic in that output.
const PANIC_LINES_KEPT: usize = 5;
/// Number of characters that are kept of each line.
const LINE_CHARS_KEPT: usize = 400;
/// Variables that name directories of this machine. One that may be inside another comes first.
const DIRECTORY_VARIABLES: [&str; 6] =
    ["CARGO_TARGET_DIR", "MAINSTAY_PEERS", "CARGO_HOME", "RUSTUP_HOME", "TMPDIR", "HOME"];

/// The arguments of `evidence`.
#[derive(Args, Default)]
pub(crate) struct EvidenceArgs {
    /// Checks to run even if they have passed (default: all that have not passed with this version).
    #[arg(value_name = "CHECK")]
    names: Vec<String>,
    /// Only generate the page.
    #[arg(long, conflicts_with = "names")]
    no_run: bool,
    /// Only print the checks that this machine can run, as a JSON array.
    #[arg(long, conflicts_with_all = ["names", "no_run"])]
    list: bool,
    /// Run nothing, but record what had the bug in the unexplained failures of the named checks.
    #[arg(long, requires_all = ["names", "cause"])]
    bug_in: Option<Culprit>,
    /// One sentence for the page that says what happened in those failures.
    #[arg(long, value_name = "SENTENCE", requires = "bug_in")]
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    cause: Option<String>,
}

/// Implements `cargo xtask evidence` for the repository at `root`, which has `version`.
///
/// Fails unless every selected check passes, but first runs all of them. Also fails if a check has
/// passed after a failure that nobody has explained.
pub(crate) fn run(root: &Path, version: &str, args: &EvidenceArgs) -> anyhow::Result<()> {
    let table = CheckTable::load(&root.join(TABLE_PATH))?;
    if args.list {
        let names = list_runnable_checks(root, &table)?;
        writeln!(io::stdout(), "{}", serde_json::to_string(&names)?)?;
        return Ok(());
    }

    if !version.ends_with("-dev") {
        ReleasePlan::new(version, &table).save(&root.join(PLAN_PATH))?;
    }

    let runs_path = root.join(RUNS_PATH);
    if let (Some(culprit), Some(sentence)) = (args.bug_in, &args.cause) {
        let cause = Cause { culprit, sentence: sentence.clone() };
        for name in &args.names {
            runs::explain_failures(&runs_path, version, name, &cause)?;
        }
        return write_page(root, &table);
    }

    write_page(root, &table)?;
    if !args.no_run {
        run_checks(root, version, &table, &args.names)?;
    }
    runs::require_causes(&runs::load_version(&runs_path, version)?)
}

fn run_checks(
    root: &Path,
    version: &str,
    table: &CheckTable,
    names: &[String],
) -> anyhow::Result<()> {
    let runs_path = root.join(RUNS_PATH);
    let selected_checks = select_checks(table, names, &runs::load_version(&runs_path, version)?)?;
    if selected_checks.is_empty() {
        eprintln!("All checks have passed with version {version}. To repeat them, name them.");
    }

    let mut unproven_names = Vec::new();
    for check in selected_checks {
        let run = if names.is_empty()
            && let Some(earlier_run) = find_reusable_run(root, check)?
        {
            eprintln!("{}: its code has not changed since {}", check.name, earlier_run.commit);
            Run { reused_for: Some(version.to_owned()), ..earlier_run }
        } else {
            run_check(root, version, table, check)?
        };
        runs::append(&runs_path, &run)?;
        write_page(root, table)?;

        eprintln!("{}: {}", check.name, run.outcome);
        if run.outcome != Outcome::Passed {
            unproven_names.push(check.name.as_str());
        }
    }
    ensure!(unproven_names.is_empty(), "these checks did not pass: {}", unproven_names.join(" "));
    Ok(())
}

/// Returns the names of the checks whose requirements this machine meets, and reports the others.
fn list_runnable_checks<'a>(root: &Path, table: &'a CheckTable) -> anyhow::Result<Vec<&'a str>> {
    let mut names = Vec::new();
    for check in table.checks() {
        match find_unmet_requirement(root, table, check)? {
            Some(requirement) => eprintln!("NOT RUN: {}, which needs {requirement}", check.name),
            None => names.push(check.name.as_str()),
        }
    }
    Ok(names)
}

fn find_unmet_requirement(
    root: &Path,
    table: &CheckTable,
    check: &Check,
) -> anyhow::Result<Option<String>> {
    for requirement in &check.needs {
        let probe = shell_command(root, &table.requirements[requirement]).output();
        if !probe.context("bash")?.status.success() {
            return Ok(Some(requirement.clone()));
        }
    }
    Ok(None)
}

fn select_checks<'a>(
    table: &'a CheckTable,
    names: &[String],
    runs: &[Run],
) -> anyhow::Result<Vec<&'a Check>> {
    if names.is_empty() {
        return Ok(table.checks().filter(|check| !runs::has_passed(runs, check)).collect());
    }

    let find_check = |name: &String| {
        let check = table.checks().find(|check| check.name == *name);
        check.with_context(|| format!("there is no check {name}; {TABLE_PATH} lists the names"))
    };
    names.iter().map(find_check).collect()
}

/// Returns the newest run of a check with `repeat_if_changed`, if it passed and none of those paths
/// has changed since.
fn find_reusable_run(root: &Path, check: &Check) -> anyhow::Result<Option<Run>> {
    let runs = runs::load(&root.join(RUNS_PATH))?;
    let Some(run) = runs::find_newest(&runs, &check.row()) else { return Ok(None) };
    if check.repeat_if_changed.is_empty() || run.outcome != Outcome::Passed {
        return Ok(None);
    }

    let commit = read_clean_commit(root)?;
    // Each release puts its version in the manifests, which does not change what they do.
    let version_line = "--ignore-matching-lines=image: .*-mainstay[0-9]";
    let mut diff_args = vec!["diff", version_line, &run.commit, &commit, "--"];
    diff_args.extend(check.repeat_if_changed.iter().map(String::as_str));
    // A clone that lacks the old commit cannot tell, and repeats the check.
    let is_unchanged = run_git(root, &diff_args).is_ok_and(|diff| diff.is_empty());
    Ok(is_unchanged.then(|| run.clone()))
}

fn run_check(root: &Path, version: &str, table: &CheckTable, check: &Check) -> anyhow::Result<Run> {
    let mut run = Run {
        name: check.name.clone(),
        command: check.command.clone(),
        commit: read_clean_commit(root)?,
        version: version.to_owned(),
        reused_for: None,
        date: jiff::Timestamp::now().strftime("%F").to_string(),
        processors: std::thread::available_parallelism()?.get(),
        checksum: None,
        seconds: 0,
        work: Vec::new(),
        outcome: Outcome::RanNothing,
        output: Vec::new(),
        cause: None,
    };
    if let Some(requirement) = find_unmet_requirement(root, table, check)? {
        run.outcome = Outcome::Needs(requirement);
        return Ok(run);
    }

    let log_dir = root.join(LOG_DIR);
    fs::create_dir_all(&log_dir).context(LOG_DIR)?;
    let log_path = log_dir.join(format!("{}.log", check.name));
    let log_file = create_log(&log_path).with_context(|| log_path.display().to_string())?;
    eprintln!("{}: running, with its output in {}", check.name, log_path.display());

    let started_at = Instant::now();
    let mut command = shell_command(root, &check.command);
    let status = command.stdout(log_file.try_clone()?).stderr(log_file).status().context("bash")?;
    run.seconds = started_at.elapsed().as_secs();

    let log_bytes = fs::read(&log_path).with_context(|| log_path.display().to_string())?;
    let log = String::from_utf8_lossy(&log_bytes);
    run.checksum = log.lines().find_map(|line| line.strip_prefix(CHECKSUM_PREFIX)).map(Into::into);
    run.work = check.count_work(&log)?;
    if !status.success() {
        run.outcome = Outcome::Failed;
    } else if run.work.iter().all(|amount| amount.count > 0) {
        run.outcome = Outcome::Passed;
    }
    if run.outcome.is_failure() {
        run.output = excerpt_failure(&hide_local_directories(root, &log)?);
    }
    Ok(run)
}

/// Replaces the directories of this machine in `log`, because the record is published.
fn hide_local_directories(root: &Path, log: &str) -> anyhow::Result<String> {
    let mut replacements = vec![(fs::canonicalize(root)?, ".".to_owned())];
    for name in DIRECTORY_VARIABLES {
        replacements.extend(std::env::var_os(name).map(|dir| (dir.into(), format!("${name}"))));
    }
    replacements.retain(|(dir, _)| dir.is_absolute() && dir.file_name().is_some());

    let mut log = log.to_owned();
    for (dir, replacement) in replacements {
        let dir = dir.components().as_path().to_string_lossy();
        let whole_path = Regex::new(&format!(r"\B{}\b", regex::escape(&dir)))?;
        log = whole_path.replace_all(&log, NoExpand(&replacement)).into_owned();
    }
    Ok(log)
}

/// Returns the last lines of `log`, preceded by its first panic. A test's message is often followed
/// by the logs of its members and by other tests.
fn excerpt_failure(log: &str) -> Vec<String> {
    let lines: Vec<&str> = log.lines().filter(|line| !line.trim().is_empty()).collect();
    let (earlier_lines, last_lines) = lines.split_at(lines.len().saturating_sub(LAST_LINES_KEPT));
    let from_panic = earlier_lines.iter().skip_while(|line| !line.contains("panicked at"));
    let kept_lines = from_panic.take(PANIC_LINES_KEPT).chain(last_lines);
    kept_lines.map(|line| line.chars().take(LINE_CHARS_KEPT).collect()).collect()
}

/// Creates an empty log with a lock, which the processes of the check inherit.
fn create_log(path: &Path) -> anyhow::Result<File> {
    let file = File::options().create(true).append(true).open(path)?;
    file.try_lock().context("an earlier run still writes to this log; end its processes")?;
    file.set_len(0)?;
    Ok(file)
}

/// Returns a command that runs `script` without the variables that change what is tested, so that
/// the text on the page is enough to repeat it.
fn shell_command(root: &Path, script: &str) -> Command {
    let mut command = Command::new("bash");
    command.args(["-eo", "pipefail", "-c", script]).current_dir(root).stdin(Stdio::null());
    command.env("CARGO_TERM_COLOR", "never").env_remove("UPDATE");
    for (name, _) in std::env::vars_os() {
        // `MAINSTAY_PEERS` only says where tools are unpacked.
        if name.to_string_lossy().starts_with("MAINSTAY_") && name != "MAINSTAY_PEERS" {
            command.env_remove(name);
        }
    }
    command
}

/// Returns the hash of the current commit. Fails if files other than the results differ from it.
fn read_clean_commit(root: &Path) -> anyhow::Result<String> {
    let exclusions = [RUNS_PATH, PLAN_PATH, PAGE_PATH].map(|path| format!(":!{path}"));
    let mut status_args = vec!["status", "--short", "--"];
    status_args.extend(exclusions.iter().map(String::as_str));
    let changes = run_git(root, &status_args)?;
    ensure!(changes.is_empty(), "evidence comes from a commit; commit or stash:\n{changes}");
    run_git(root, &["rev-parse", "--short=8", "HEAD"])
}

fn run_git(root: &Path, args: &[&str]) -> anyhow::Result<String> {
    let output = Command::new("git").args(args).current_dir(root).output().context("git")?;
    ensure!(output.status.success(), "git: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).trim_end().to_owned())
}

fn write_page(root: &Path, table: &CheckTable) -> anyhow::Result<()> {
    fs::write(root.join(PAGE_PATH), render_page(root, table)?).context(PAGE_PATH)
}

fn render_page(root: &Path, table: &CheckTable) -> anyhow::Result<String> {
    let plan = ReleasePlan::load(&root.join(PLAN_PATH))?;
    let runs = runs::load_version(&root.join(RUNS_PATH), &plan.release)?;
    Ok(page::render(table, &plan, &runs))
}
