//! Draws the results of a comparison as bar charts in SVG.

use std::path::Path;

use anyhow::Context as _;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use crate::measure::loads::LoadKind;
use crate::measure::report::WorkloadComparison;
use crate::measure::runner::WorkloadResult;
use crate::measure::stats::PerSide;

const CHART_WIDTH: u32 = 760;
/// Height in pixels of a pair of bars, including the gap to the next pair.
const ROW_HEIGHT: u32 = 46;
/// Label and color of each side. Color-blind readers can distinguish these colors.
const SIDE_STYLES: [(&str, RGBColor); 2] =
    [("Mainstay", RGBColor(0, 114, 178)), ("etcd", RGBColor(170, 170, 170))];

struct ChartSpec {
    file_name: &'static str,
    title: &'static str,
    unit: &'static str,
    value: fn(&WorkloadResult) -> f64,
}

const CHARTS: [ChartSpec; 2] = [
    ChartSpec {
        file_name: "cpu.svg",
        title: "CPU time of a request",
        unit: "us",
        value: |result| result.cpu_us,
    },
    ChartSpec {
        file_name: "latency.svg",
        title: "99th percentile",
        unit: "ms",
        value: |result| result.p99_ms,
    },
];

/// Writes `cpu.svg` and `latency.svg` into `directory`, appending `title_suffix` to their titles.
pub(crate) fn write_charts(
    directory: &Path,
    title_suffix: &str,
    comparisons: &[WorkloadComparison],
) -> anyhow::Result<()> {
    std::fs::create_dir_all(directory).with_context(|| directory.display().to_string())?;

    for chart in &CHARTS {
        let workloads: Vec<_> = comparisons
            .iter()
            .filter(|comparison| comparison.workload.kind != LoadKind::Idle)
            .map(|comparison| (comparison.workload.to_string(), comparison.medians(chart.value)))
            .collect();
        let path = directory.join(chart.file_name);
        let svg =
            render_bar_chart(&format!("{}, {title_suffix}", chart.title), chart.unit, &workloads)?;
        std::fs::write(&path, svg).with_context(|| path.display().to_string())?;
    }
    Ok(())
}

/// Renders an SVG chart with a pair of bars for each workload. Each pair has its own scale, because
/// workloads can differ by a factor of a thousand.
fn render_bar_chart(
    title: &str,
    unit: &str,
    workloads: &[(String, PerSide<f64>)],
) -> anyhow::Result<String> {
    let mut svg = String::new();
    let size = (CHART_WIDTH, ROW_HEIGHT * (workloads.len() as u32 + 1));
    let area = SVGBackend::with_string(&mut svg, size).into_drawing_area();
    area.fill(&WHITE)?;
    let mut chart = ChartBuilder::on(&area)
        .caption(title, ("sans-serif", 20))
        .margin(8)
        .build_cartesian_2d(-0.5..1.35, -(workloads.len() as f64)..0.0)?;

    let text_style =
        |alignment| TextStyle::from(("sans-serif", 16)).pos(Pos::new(alignment, VPos::Center));
    for (row_index, (name, values)) in workloads.iter().enumerate() {
        let row_top = -(row_index as f64) - 0.1;
        chart.draw_series([Text::new(
            name.clone(),
            (-0.02, row_top - 0.4),
            text_style(HPos::Right),
        )])?;

        let max_value = values.mainstay.max(values.reference).max(f64::MIN_POSITIVE);
        let bar_values = [values.mainstay, values.reference];
        let bar_tops = [row_top, row_top - 0.4];
        for ((value, (side, color)), bar_top) in bar_values.iter().zip(SIDE_STYLES).zip(bar_tops) {
            let bar_end = value / max_value;
            let label = format!("{side} {value:.1} {unit}");
            chart.draw_series([Rectangle::new(
                [(0.0, bar_top), (bar_end, bar_top - 0.36)],
                color.filled(),
            )])?;
            chart.draw_series([Text::new(
                label,
                (bar_end + 0.02, bar_top - 0.18),
                text_style(HPos::Left),
            )])?;
        }
    }

    area.present()?;
    drop(chart);
    drop(area);
    Ok(svg)
}

#[cfg(test)]
mod tests {
    #[test]
    fn bar_chart_labels_bars_with_side_value_and_unit() {
        let cpu_us = super::PerSide { mainstay: 21.04, reference: 84.0 };
        let svg = super::render_bar_chart("CPU", "us", &[("put c64".into(), cpu_us)]).unwrap();
        for label in ["put c64", "Mainstay 21.0 us", "etcd 84.0 us"] {
            assert!(svg.contains(label), "{label} is not in {svg}");
        }
    }
}
