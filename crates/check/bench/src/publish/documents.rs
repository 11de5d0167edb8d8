//! Writes the results into the README and the performance page of the current directory.
//!
//! Only the blocks between `<!-- bench report: NAME -->` and `<!-- end -->` are replaced.

use std::fs;
use std::ops::Range;
use std::path::Path;

use anyhow::Context as _;
use clap::ValueEnum as _;

use super::charts::{Scale, render_chart};
use super::results::{Provenance, SectionResult};
use super::sections::{Chart, EXCERPT_CHARTS, ExcerptChart, Headline, SECTIONS};
use crate::measure::conditions::limits::Conditions;
use crate::measure::figures::{Figures, format_number, parse_markdown_cell};
use crate::measure::report::print_line;
use crate::measure::stats::Side;

const README_PATH: &str = "README.md";
const PAGE_PATH: &str = "docs/reference/performance.md";
const CHARTS_DIR: &str = "docs/reference/performance";

const HEADLINES_BLOCK: &str = "headlines";
const PROVENANCE_BLOCK: &str = "provenance";
const CONDITIONS_BLOCK: &str = "conditions";
const END_MARKER: &str = "<!-- end -->";

/// Fails if [`write()`] would not find a document or one of its blocks.
pub(super) fn check_markers() -> anyhow::Result<()> {
    replace_block(&mut read_document(README_PATH)?, HEADLINES_BLOCK, "").context(README_PATH)?;

    let mut page = read_document(PAGE_PATH)?;
    let section_names = SECTIONS.iter().map(|section| section.name);
    for name in section_names.chain([PROVENANCE_BLOCK, CONDITIONS_BLOCK]) {
        replace_block(&mut page, name, "").context(PAGE_PATH)?;
    }
    Ok(())
}

/// Writes the documents and charts below `output_dir`. `results` has the order of [`SECTIONS`].
pub(super) fn write(
    output_dir: &Path,
    provenance: &Provenance,
    results: &[SectionResult],
) -> anyhow::Result<()> {
    let mut readme = read_document(README_PATH)?;
    replace_block(&mut readme, HEADLINES_BLOCK, &format_headlines(provenance, results)?)?;

    let mut page = read_document(PAGE_PATH)?;
    replace_block(&mut page, PROVENANCE_BLOCK, &format_provenance(provenance))?;
    replace_block(&mut page, CONDITIONS_BLOCK, &format_conditions())?;

    let charts_dir = output_dir.join(CHARTS_DIR);
    fs::create_dir_all(&charts_dir).with_context(|| charts_dir.display().to_string())?;
    for (section, SectionResult { command_line, figures }) in SECTIONS.iter().zip(results) {
        let mut paragraphs = Vec::new();
        for Chart { file_name, title, measure } in section.charts {
            let svg = render_chart(title, figures, *measure, Scale::PerRow)?;
            write_file(&charts_dir.join(file_name), &svg)?;
            paragraphs.push(format!("![{title}](performance/{file_name})"));
        }
        paragraphs.push(format!("```sh\n{command_line}\n```"));
        paragraphs.push(figures.to_markdown());
        replace_block(&mut page, section.name, &paragraphs.join("\n\n"))?;
    }

    for excerpt in &EXCERPT_CHARTS {
        write_file(&charts_dir.join(excerpt.chart.file_name), &render_excerpt(excerpt, &page)?)?;
    }
    write_file(&output_dir.join(PAGE_PATH), &page)?;
    write_file(&output_dir.join(README_PATH), &readme)
}

/// Draws a chart from its table on the performance page. The repository keeps no
/// other results, so this lets a test compare the two, and redraw the chart without measuring.
fn render_excerpt(excerpt: &ExcerptChart, page: &str) -> anyhow::Result<String> {
    let Chart { title, measure, .. } = excerpt.chart;
    let table = &page[find_block(page, excerpt.section)?];

    let mut figures = Figures::default();
    for (row, label) in excerpt.rows {
        // A smoke run measures only some faults.
        let Some(values) = parse_markdown_cell(table, row, measure) else { continue };
        figures.add_run(label, Side::Mainstay, &[(measure, values.mainstay)]);
        figures.add_run(label, Side::Reference, &[(measure, values.reference)]);
    }
    render_chart(title, &figures, measure, Scale::Shared)
}

fn format_provenance(provenance: &Provenance) -> String {
    let Provenance { commit, date, mainstay_version, etcd_version, cpu_count, cpu_model } =
        provenance;
    format!(
        "This page compares Mainstay {mainstay_version} (commit `{commit}`) with **etcd \
         {etcd_version}**. It was measured on {date}, on {cpu_count} cores ({cpu_model}) that the \
         servers share with the load generator."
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

fn format_headlines(provenance: &Provenance, results: &[SectionResult]) -> anyhow::Result<String> {
    let Provenance { cpu_count, etcd_version, .. } = provenance;
    let mut lines = vec![
        format!("| On the same {cpu_count} cores | Mainstay | etcd {etcd_version} |"),
        "| --- | --- | --- |".to_owned(),
    ];
    for (section, result) in SECTIONS.iter().zip(results) {
        for Headline { label, row, measure } in section.headlines {
            let figure =
                result.figures.column(*measure).find(|figure| figure.row == *row).with_context(
                    || format!("section {} has no figure for {label:?}", section.name),
                )?;
            let cells = figure.summarize().map(|value| measure.format_with_unit(*value));
            lines.push(format!("| {label} | {} | {} |", cells.mainstay, cells.reference));
        }
    }
    Ok(lines.join("\n"))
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

fn read_document(path: &str) -> anyhow::Result<String> {
    fs::read_to_string(path)
        .with_context(|| format!("cannot read {path}; run the report in the repository's root"))
}

fn write_file(path: &Path, contents: &str) -> anyhow::Result<()> {
    print_line(&format!("# writing {}", path.display()));
    fs::write(path, contents).with_context(|| path.display().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excerpt_charts_match_published_tables() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
        let page = fs::read_to_string(root.join(PAGE_PATH)).unwrap();
        for excerpt in &EXCERPT_CHARTS {
            let svg = render_excerpt(excerpt, &page).unwrap();
            for (row, label) in excerpt.rows {
                let escaped_label = label.replace('\'', "&apos;");
                assert!(svg.contains(&escaped_label), "the table has no row {row}");
            }

            let path = root.join(CHARTS_DIR).join(excerpt.chart.file_name);
            if std::env::var_os("UPDATE").is_some() {
                fs::write(&path, &svg).unwrap();
            }
            assert_eq!(fs::read_to_string(path).unwrap(), svg, "run this test with UPDATE=1");
        }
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
