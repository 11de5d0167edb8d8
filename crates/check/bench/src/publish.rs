//! Implements `bench report`, which measures and regenerates the published performance figures.
//!
//! [`sections`] defines what is measured. Each section's result is saved under the checksums of the
//! two servers, so running the command again measures only what is missing. Once all sections have
//! a result, [`documents`] writes their tables to the results page. The [`summaries`] in the README
//! and on the performance page are drawn from that page, so they can change without measuring.

mod charts;
mod documents;
mod results;
mod sections;
mod summaries;

use std::ffi::OsString;
use std::fs;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context as _, anyhow, ensure};
use clap::Parser as _;

use crate::measure::figures::Figures;
use crate::measure::report::print_line;
use crate::options::{BenchCommand, ReportArgs};
use mainstay_types::crc32c;
use results::{Provenance, SectionResult};
use sections::{SECTIONS, Section};

/// A message of Rust's standard library that only builds with debug assertions contain.
const DEBUG_BUILD_MARKER: &[u8] = b"unsafe precondition(s) violated";

/// Runs a command of `bench` on the calling thread.
type CommandRunner = fn(&BenchCommand) -> anyhow::Result<Figures>;

/// Measures the sections that have no result yet, and writes the documents.
pub(crate) fn run_report(args: &ReportArgs, run_command: CommandRunner) -> anyhow::Result<()> {
    let all_names = SECTIONS.map(|section| section.name);
    for name in &args.only {
        ensure!(
            all_names.contains(&name.as_str()),
            "unknown section {name}; --only accepts {}",
            all_names.join(", ")
        );
    }
    let results_dir = prepare_results_dir(args)?;
    documents::check_current_documents()?;
    let provenance = Provenance::load_or_create(&results_dir, args)?;

    let mut results = Vec::new();
    let mut missing_names = Vec::new();
    for section in &SECTIONS {
        let path = results_dir.join(format!("{}.json", section.name));
        let command_line = section.command_line(args.smoke);
        let is_selected = args.only.is_empty() || args.only.iter().any(|name| name == section.name);

        let mut result = SectionResult::load(&path, &command_line);
        if result.is_none() && is_selected {
            match measure_section(section, args, run_command) {
                Ok(figures) => result = Some(SectionResult::create(&path, command_line, figures)?),
                Err(error) => eprintln!("bench: section {} failed: {error:#}", section.name),
            }
        }
        match result {
            Some(result) => results.push(result),
            None => missing_names.push(section.name),
        }
    }
    ensure!(
        missing_names.is_empty(),
        "the documents are unchanged; run the report again to measure {}",
        missing_names.join(", ")
    );

    let page = documents::render_results_page(&provenance, &results)?;
    if args.smoke {
        // It lacks rows that the summaries need.
        return documents::write_file(&results_dir.join("benchmarks.md"), &page);
    }
    documents::publish(&page)
}

/// Refuses debug builds, and creates the directory for the results of these two servers.
fn prepare_results_dir(args: &ReportArgs) -> anyhow::Result<PathBuf> {
    let remedy = "build it with --profile dist, or pass --smoke";
    let mut name = if args.smoke { "smoke" } else { "report" }.to_owned();
    for path in [&args.ours, &args.theirs] {
        let binary = fs::read(path).with_context(|| path.display().to_string())?;
        ensure!(
            args.smoke || memchr::memmem::find(&binary, DEBUG_BUILD_MARKER).is_none(),
            "{} is a debug build; {remedy}",
            path.display()
        );
        name.push_str(&format!("-{:08x}", crc32c(&binary)));
    }
    ensure!(args.smoke || !cfg!(debug_assertions), "bench is a debug build; {remedy}");

    let results_dir = args.dir.join(name);
    fs::create_dir_all(&results_dir).with_context(|| results_dir.display().to_string())?;
    print_line(&format!("# results are saved in {}", results_dir.display()));
    Ok(results_dir)
}

fn measure_section(
    section: &Section,
    args: &ReportArgs,
    run_command: CommandRunner,
) -> anyhow::Result<Figures> {
    let command_line = section.command_line(args.smoke);
    print_line(&format!("\n# section {}: {command_line}", section.name));

    let mut words: Vec<OsString> = command_line.split(' ').map(OsString::from).collect();
    for (flag, path) in [("--ours", &args.ours), ("--theirs", &args.theirs), ("--dir", &args.dir)] {
        words.extend([flag.into(), path.into()]);
    }
    let command = BenchCommand::try_parse_from(words)?;

    // A scenario may change the network namespace and the priority of its thread.
    let started_at = Instant::now();
    let thread_result = std::thread::spawn(move || run_command(&command)).join();
    print_line(&format!("# section {} took {:.0?}", section.name, started_at.elapsed()));
    thread_result.map_err(|_| anyhow!("the scenario panicked"))?
}
