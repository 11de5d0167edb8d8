//! Writes the results page of the current directory, and the summaries that are drawn from it.
//!
//! In a page, only the blocks between `<!-- bench report: NAME -->` and `<!-- end -->` are replaced.

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::ValueEnum as _;

use super::charts::{Chart, ChartRow, render_chart};
use super::results::{Provenance, SectionResult};
use super::sections::{SECTIONS, parse_rounds};
use super::summaries::{BAD_DISKS, CHARTS, Cell, HEADLINES, LOSSES, OUTAGES, Row};
use crate::measure::conditions::limits::Conditions;
use crate::measure::figures::{Measure, format_number, parse_markdown_cell};
use crate::measure::report::print_line;
use crate::measure::stats::PerSide;

const README_PATH: &str = "README.md";
const RESULTS_PAGE_PATH: &str = "docs/reference/benchmarks.md";
const PERFORMANCE_PAGE_PATH: &str = "docs/reference/performance.md";
const CHARTS_DIR: &str = "docs/reference/performance";

const PROVENANCE_BLOCK: &str = "provenance";
const CONDITIONS_BLOCK: &str = "conditions";
const HEADLINES_BLOCK: &str = "headlines";
const BAD_DISKS_BLOCK: &str = "bad-disks";
const OUTAGES_BLOCK: &str = "outages";
const LOSSES_BLOCK: &str = "losses";
const END_MARKER: &str = "<!-- end -->";

/// A file that shows figures of the results page.
struct SummaryFile {
    path: PathBuf,
    contents: String,
}

/// Fails if a document or one of its blocks is missing, so that this shows before measuring.
pub(super) fn check_current_documents() -> anyhow::Result<()> {
    let page = read_document(Path::new(RESULTS_PAGE_PATH))?;
    let section_names = SECTIONS.iter().map(|section| section.name);
    for name in section_names.chain([PROVENANCE_BLOCK, CONDITIONS_BLOCK]) {
        find_block(&page, name).context(RESULTS_PAGE_PATH)?;
    }

    let performance_page = read_document(Path::new(PERFORMANCE_PAGE_PATH))?;
    for name in [PROVENANCE_BLOCK, BAD_DISKS_BLOCK, OUTAGES_BLOCK, LOSSES_BLOCK] {
        find_block(&performance_page, name).context(PERFORMANCE_PAGE_PATH)?;
    }
    find_block(&read_document(Path::new(README_PATH))?, HEADLINES_BLOCK).context(README_PATH)?;
    Ok(())
}

/// Returns the results page with new tables. `results` has the order of [`SECTIONS`].
pub(super) fn render_results_page(
    provenance: &Provenance,
    results: &[SectionResult],
) -> anyhow::Result<String> {
    let mut page = read_document(Path::new(RESULTS_PAGE_PATH))?;
    replace_block(&mut page, PROVENANCE_BLOCK, &format_provenance(provenance))?;
    replace_block(&mut page, CONDITIONS_BLOCK, &format_conditions())?;
    for (section, SectionResult { command_line, figures }) in SECTIONS.iter().zip(results) {
        let contents = format!("```sh\n{command_line}\n```\n\n{}", figures.to_markdown());
        replace_block(&mut page, section.name, &contents)?;
    }
    Ok(page)
}

/// Writes the results page and its summaries.
pub(super) fn publish(results_page: &str) -> anyhow::Result<()> {
    let files = render_summaries(Path::new("."), results_page)?;
    write_file(Path::new(RESULTS_PAGE_PATH), results_page)?;
    for SummaryFile { path, contents } in files {
        write_file(&path, &contents)?;
    }
    Ok(())
}

/// Returns the README, the performance page and the charts of the repository at `root`.
fn render_summaries(root: &Path, results_page: &str) -> anyhow::Result<Vec<SummaryFile>> {
    let readme_path = root.join(README_PATH);
    let mut readme = read_document(&readme_path)?;
    replace_block(&mut readme, HEADLINES_BLOCK, &format_table(results_page, HEADLINES)?)?;

    let page_path = root.join(PERFORMANCE_PAGE_PATH);
    let mut page = read_document(&page_path)?;
    replace_block(&mut page, PROVENANCE_BLOCK, read_block(results_page, PROVENANCE_BLOCK)?)?;
    replace_block(&mut page, BAD_DISKS_BLOCK, &format_table(results_page, BAD_DISKS)?)?;
    replace_block(&mut page, OUTAGES_BLOCK, &format_table(results_page, OUTAGES)?)?;
    let losses = select_losses(results_page, LOSSES)?;
    replace_block(&mut page, LOSSES_BLOCK, &format_table(results_page, &losses)?)?;

    let mut files = vec![
        SummaryFile { path: readme_path, contents: readme },
        SummaryFile { path: page_path, contents: page },
    ];
    for (chart, rows) in &CHARTS {
        let path = root.join(CHARTS_DIR).join(chart.file_name);
        files.push(SummaryFile { path, contents: render_rows(results_page, chart, rows)? });
    }
    Ok(files)
}

/// Draws `rows` of the results page as a chart.
fn render_rows(results_page: &str, chart: &Chart, rows: &[Row]) -> anyhow::Result<String> {
    let mut chart_rows = Vec::new();
    let mut fewest_rounds = u16::MAX;
    for &(label, section, row) in rows {
        let values =
            chart.panels.iter().map(|panel| read_values(results_page, section, row, panel.measure));
        chart_rows.push(ChartRow { label, values: values.collect::<Result<_, _>>()? });

        let rounds = parse_rounds(read_block(results_page, section)?)
            .with_context(|| format!("the command of section {section} has no --rounds"))?;
        fewest_rounds = fewest_rounds.min(rounds);
    }

    let note = match fewest_rounds {
        1 => "Shorter is better. Measured once.".to_owned(),
        rounds => format!("Shorter is better. Measured in {rounds} rounds."),
    };
    render_chart(chart, &chart_rows, &note)
}

/// Formats `cells` of the results page as a table, with a column for each server.
fn format_table(results_page: &str, cells: &[Cell]) -> anyhow::Result<String> {
    let mut lines =
        vec!["| Less is better | Mainstay | etcd |".to_owned(), "| --- | ---: | ---: |".to_owned()];
    for &(label, section, row, measure) in cells {
        let values = read_values(results_page, section, row, measure)?;
        let texts = values.map(|value| measure.format_with_unit(*value));
        lines.push(format!("| {label} | {} | {} |", texts.mainstay, texts.reference));
    }
    Ok(lines.join("\n"))
}

/// Returns the `cells` in which Mainstay has the higher cost.
fn select_losses(results_page: &str, cells: &[Cell]) -> anyhow::Result<Vec<Cell>> {
    let mut losses = Vec::new();
    for &cell in cells {
        let (_, section, row, measure) = cell;
        let costs = read_values(results_page, section, row, measure)?;
        if costs.mainstay > costs.reference {
            losses.push(cell);
        }
    }
    Ok(losses)
}

fn read_values(
    results_page: &str,
    section: &str,
    row: &str,
    measure: Measure,
) -> anyhow::Result<PerSide<f64>> {
    parse_markdown_cell(read_block(results_page, section)?, row, measure)
        .with_context(|| format!("section {section} has no {measure:?} in a row {row:?}"))
}

fn format_provenance(provenance: &Provenance) -> String {
    let Provenance { commit, date, mainstay_version, etcd_version, cpu_count, cpu_model } =
        provenance;
    format!(
        "The figures compare Mainstay {mainstay_version} (commit `{commit}`) with **etcd \
         {etcd_version}**. They were measured on {date}, on {cpu_count} cores ({cpu_model}) that \
         the servers share with the load generator."
    )
}

fn format_conditions() -> String {
    let mut lines = vec![
        "| Conditions | IOPS | MB/s | Added to each sync | Peer round trip | CPUs |".to_owned(),
        "| --- | --- | --- | --- | --- | --- |".to_owned(),
    ];
    for conditions in Conditions::value_variants() {
        let Some(limits) = conditions.limits() else { continue };
        lines.push(format!(
            "| {conditions} | {} | {} | {} ms | {} ms | {} |",
            format_number(limits.iops as f64),
            limits.mb_per_second,
            limits.sync_delay.as_millis(),
            limits.peer_round_trip.as_millis(),
            limits.cpus.map_or("no limit".to_owned(), |cpus| cpus.to_string()),
        ));
    }
    lines.join("\n")
}

fn read_block<'a>(document: &'a str, name: &str) -> anyhow::Result<&'a str> {
    Ok(document[find_block(document, name)?].trim())
}

fn replace_block(document: &mut String, name: &str, contents: &str) -> anyhow::Result<()> {
    let range = find_block(document, name)?;
    document.replace_range(range, &format!("\n\n{contents}\n\n"));
    Ok(())
}

/// Returns the byte range between the markers of a block.
fn find_block(document: &str, name: &str) -> anyhow::Result<Range<usize>> {
    let marker = format!("<!-- bench report: {name} -->");
    let marker_offset = document.find(&marker).with_context(|| format!("{marker} is missing"))?;
    let start = marker_offset + marker.len();
    let block_len = document[start..]
        .find("<!--")
        .filter(|block_len| document[start + block_len..].starts_with(END_MARKER))
        .with_context(|| format!("{marker} is not followed by {END_MARKER}"))?;
    Ok(start..start + block_len)
}

fn read_document(path: &Path) -> anyhow::Result<String> {
    fs::read_to_string(path).with_context(|| {
        format!("cannot read {}; run the report in the repository's root", path.display())
    })
}

pub(super) fn write_file(path: &Path, contents: &str) -> anyhow::Result<()> {
    print_line(&format!("# writing {}", path.display()));
    fs::write(path, contents).with_context(|| path.display().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::measure::figures::Figures;
    use crate::measure::stats::Side;

    #[test]
    fn summaries_match_results_page() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
        let results_page = fs::read_to_string(root.join(RESULTS_PAGE_PATH)).unwrap();
        for SummaryFile { path, contents } in render_summaries(&root, &results_page).unwrap() {
            if std::env::var_os("UPDATE").is_some() {
                fs::write(&path, &contents).unwrap();
            }
            let is_current = fs::read_to_string(&path).unwrap() == contents;
            assert!(is_current, "{} is stale; run this test with UPDATE=1", path.display());
        }
    }

    #[test]
    fn losses_include_only_cells_in_which_etcd_is_ahead() {
        let mut figures = Figures::default();
        for (row, cost) in [("win", 1.0), ("tie", 2.0), ("loss", 3.0)] {
            figures.add_run(row, Side::Mainstay, &[(Measure::Cpu, cost)]);
            figures.add_run(row, Side::Reference, &[(Measure::Cpu, 2.0)]);
        }
        let page = format!("<!-- bench report: costs -->\n{}\n{END_MARKER}", figures.to_markdown());

        let cells = ["win", "tie", "loss"].map(|row| ("label", "costs", row, Measure::Cpu));
        assert_eq!(select_losses(&page, &cells).unwrap(), [cells[2]]);
    }

    #[test]
    fn block_is_replaced_only_between_its_own_markers() {
        let prefix = "<!-- bench report: unclosed -->text<!-- bench report: table -->";
        let mut document = format!("{prefix}old<!-- end -->text");

        assert!(replace_block(&mut document, "unclosed", "new").is_err());
        assert!(replace_block(&mut document, "absent", "new").is_err());
        replace_block(&mut document, "table", "new").unwrap();
        assert_eq!(document, format!("{prefix}\n\nnew\n\n<!-- end -->text"));
    }
}
