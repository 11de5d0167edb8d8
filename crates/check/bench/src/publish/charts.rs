//! Draws the results of a comparison as bar charts in SVG.

use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use crate::measure::figures::{Figure, Figures, Measure};

const CHART_WIDTH: u32 = 760;
/// Height in pixels of a pair of bars, including the gap to the next pair.
const ROW_HEIGHT: u32 = 46;
/// Label and color of each side. Color-blind readers can distinguish these colors.
const SIDE_STYLES: [(&str, RGBColor); 2] =
    [("Mainstay", RGBColor(0, 114, 178)), ("etcd", RGBColor(170, 170, 170))];

/// Which value has the longest bar.
#[derive(Clone, Copy)]
pub(super) enum Scale {
    /// The larger one of each pair, for rows that can differ by a factor of a thousand.
    PerRow,
    /// The largest one of the chart, so that rows can be compared with each other.
    Shared,
}

/// Renders one column of `figures`, with a pair of bars for each row.
pub(super) fn render_chart(
    title: &str,
    figures: &Figures,
    measure: Measure,
    scale: Scale,
) -> anyhow::Result<String> {
    let rows: Vec<_> = figures.column(measure).collect();
    let larger_value = |figure: &Figure| {
        let values = figure.summarize();
        values.mainstay.max(values.reference).max(f64::MIN_POSITIVE)
    };
    let largest_value = figures.column(measure).map(larger_value).fold(0.0, f64::max);

    let mut svg = String::new();
    let size = (CHART_WIDTH, ROW_HEIGHT * (rows.len() as u32 + 1));
    let area = SVGBackend::with_string(&mut svg, size).into_drawing_area();
    area.fill(&WHITE)?;
    let mut chart = ChartBuilder::on(&area)
        .caption(title, ("sans-serif", 20))
        .margin(8)
        .build_cartesian_2d(-0.5..1.35, -(rows.len() as f64)..0.0)?;

    let text_style =
        |alignment| TextStyle::from(("sans-serif", 16)).pos(Pos::new(alignment, VPos::Center));
    for (row_index, figure) in rows.iter().enumerate() {
        let values = figure.summarize();
        let row_top = -(row_index as f64) - 0.1;
        chart.draw_series([Text::new(
            figure.row.clone(),
            (-0.02, row_top - 0.4),
            text_style(HPos::Right),
        )])?;

        let max_value = match scale {
            Scale::PerRow => larger_value(figure),
            Scale::Shared => largest_value,
        };
        let bar_values = [values.mainstay, values.reference];
        let bar_tops = [row_top, row_top - 0.4];
        for ((value, (side, color)), bar_top) in bar_values.iter().zip(SIDE_STYLES).zip(bar_tops) {
            let bar_end = value / max_value;
            let label = format!("{side} {}", measure.format_with_unit(*value));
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
    use super::*;
    use crate::measure::stats::Side;

    #[test]
    fn bar_chart_labels_bars_with_side_value_and_unit() {
        let mut figures = Figures::default();
        figures.add_run("put c64", Side::Mainstay, &[(Measure::Cpu, 21.04)]);
        figures.add_run("put c64", Side::Reference, &[(Measure::Cpu, 84.0)]);

        let svg = render_chart("CPU", &figures, Measure::Cpu, Scale::PerRow).unwrap();
        for label in ["put c64", "Mainstay 21 µs", "etcd 84 µs"] {
            assert!(svg.contains(label), "{label} is not in {svg}");
        }
    }
}
