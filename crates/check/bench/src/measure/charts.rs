//! Draws the results of a comparison as bar charts in SVG.

use std::path::Path;

use anyhow::Context as _;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use crate::measure::loads::Kind;
use crate::measure::report::Line;
use crate::measure::runner::RowResult;

const WIDTH: u32 = 760;
/// Height of the two bars of a row, with the gap to the next row.
const ROW_HEIGHT: u32 = 46;
/// Names and colours of the sides. The colours differ for colour-blind readers too.
const SIDES: [(&str, RGBColor); 2] =
    [("Mainstay", RGBColor(0, 114, 178)), ("etcd", RGBColor(170, 170, 170))];

struct Chart {
    file: &'static str,
    title: &'static str,
    unit: &'static str,
    value: fn(&RowResult) -> f64,
}

const CHARTS: [Chart; 2] = [
    Chart { file: "cpu.svg", title: "CPU time of a request", unit: "us", value: |r| r.cpu_us },
    Chart { file: "latency.svg", title: "99th percentile", unit: "ms", value: |r| r.p99_ms },
];

/// Writes `cpu.svg` and `latency.svg` into `directory`. `setting` completes the titles.
pub(crate) fn draw(directory: &Path, setting: &str, lines: &[Line]) -> anyhow::Result<()> {
    std::fs::create_dir_all(directory).with_context(|| directory.display().to_string())?;
    for chart in &CHARTS {
        let loads = lines.iter().filter(|line| line.row.kind != Kind::Idle);
        let rows: Vec<_> = loads.map(|l| (l.row.to_string(), l.medians(chart.value))).collect();
        let path = directory.join(chart.file);
        let svg = bars(&format!("{}, {setting}", chart.title), chart.unit, &rows)?;
        std::fs::write(&path, svg).with_context(|| path.display().to_string())?;
    }
    Ok(())
}

/// Returns a chart with a pair of bars for each row. Each pair has its own scale, because rows
/// differ by factors of a thousand.
fn bars(title: &str, unit: &str, rows: &[(String, [f64; 2])]) -> anyhow::Result<String> {
    let mut svg = String::new();
    let size = (WIDTH, ROW_HEIGHT * (rows.len() as u32 + 1));
    let area = SVGBackend::with_string(&mut svg, size).into_drawing_area();
    area.fill(&WHITE)?;
    let mut chart = ChartBuilder::on(&area)
        .caption(title, ("sans-serif", 20))
        .margin(8)
        .build_cartesian_2d(-0.5..1.35, -(rows.len() as f64)..0.0)?;
    let text = |side| TextStyle::from(("sans-serif", 16)).pos(Pos::new(side, VPos::Center));
    for (row, (name, values)) in rows.iter().enumerate() {
        let top = -(row as f64) - 0.1;
        chart.draw_series([Text::new(name.clone(), (-0.02, top - 0.4), text(HPos::Right))])?;
        let longest = values[0].max(values[1]).max(f64::MIN_POSITIVE);
        for ((value, (side, colour)), top) in values.iter().zip(SIDES).zip([top, top - 0.4]) {
            let end = value / longest;
            let label = format!("{side} {value:.1} {unit}");
            chart
                .draw_series([Rectangle::new([(0.0, top), (end, top - 0.36)], colour.filled())])?;
            chart.draw_series([Text::new(label, (end + 0.02, top - 0.18), text(HPos::Left))])?;
        }
    }
    area.present()?;
    drop((chart, area));
    Ok(svg)
}

#[cfg(test)]
mod tests {
    #[test]
    fn labels_each_bar_with_its_value() {
        let svg = super::bars("CPU", "us", &[("put c64".into(), [21.04, 84.0])]).unwrap();
        for text in ["put c64", "Mainstay 21.0 us", "etcd 84.0 us"] {
            assert!(svg.contains(text), "{text} is not in {svg}");
        }
    }
}
