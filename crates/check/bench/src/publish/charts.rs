//! Draws comparisons as bar charts in SVG.
//!
//! A chart has a pair of bars for each row, and a panel for each measure. All bars of a panel share
//! its axis.

use plotters::coord::Shift;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use crate::measure::figures::{Measure, format_number};
use crate::measure::stats::{PerSide, Side};

// Sizes in pixels. The width fits a README on GitHub without scaling.
const CHART_WIDTH: i32 = 820;
const MARGIN: i32 = 16;
const TITLE_HEIGHT: i32 = 68;
const HEADING_HEIGHT: i32 = 38;
const ROW_HEIGHT: i32 = 42;
const AXIS_HEIGHT: i32 = 48;
const LABELS_WIDTH: i32 = 240;
/// Room to the right of an axis, for the value of a bar that reaches its end.
const VALUE_WIDTH: i32 = 50;
const LINE_HEIGHT: i32 = 16;

/// The SVG backend divides font sizes by 1.24, so these are 13 and 18 pixels.
const TEXT_SIZE: f64 = 16.12;
const TITLE_SIZE: f64 = 22.32;
const FONT_FAMILY: &str = "Helvetica, Arial, sans-serif";

/// The height of a bar, as a share of its row.
const BAR_HEIGHT: f64 = 0.36;
const TEXT_COLOR: RGBColor = RGBColor(32, 32, 32);
/// Name and color of each side. Color-blind readers can distinguish these colors.
const SIDE_STYLES: [(Side, &str, RGBColor); 2] = [
    (Side::Mainstay, "Mainstay", RGBColor(0, 114, 178)),
    (Side::Reference, "etcd", RGBColor(190, 90, 0)),
];

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;

/// The texts and the panels of a chart.
pub(super) struct Chart {
    pub(super) file_name: &'static str,
    pub(super) title: &'static str,
    pub(super) panels: &'static [Panel],
}

/// The bars of one measure, in which less must be better.
pub(super) struct Panel {
    pub(super) heading: &'static str,
    pub(super) measure: Measure,
    /// The unit, and the total if there is one.
    pub(super) axis_title: &'static str,
    /// Where the axis ends, unless a bar is longer.
    pub(super) axis_end: Option<f64>,
}

/// A label of one or two lines, and a pair of values for each panel.
pub(super) struct ChartRow {
    pub(super) label: &'static str,
    pub(super) values: Vec<PerSide<f64>>,
}

/// Returns the SVG of a chart, with `note` beside its legend.
pub(super) fn render_chart(chart: &Chart, rows: &[ChartRow], note: &str) -> anyhow::Result<String> {
    let bars_height = ROW_HEIGHT * rows.len() as i32;
    let height = TITLE_HEIGHT + HEADING_HEIGHT + bars_height + AXIS_HEIGHT + MARGIN / 2;
    let mut svg = String::new();
    let backend = SVGBackend::with_string(&mut svg, (CHART_WIDTH as u32, height as u32));
    draw_chart(&backend.into_drawing_area(), chart, rows, note)?;
    Ok(svg)
}

fn draw_chart(area: &Area, chart: &Chart, rows: &[ChartRow], note: &str) -> anyhow::Result<()> {
    // An opaque background keeps the text readable on a dark page.
    area.fill(&WHITE)?;
    let (title_area, body_area) = area.split_vertically(TITLE_HEIGHT);
    draw_title(&title_area, chart.title, note)?;

    let (labels_area, panels_area) = body_area.split_horizontally(LABELS_WIDTH);
    for (row_index, row) in (0..).zip(rows) {
        let center = HEADING_HEIGHT + ROW_HEIGHT * row_index + ROW_HEIGHT / 2;
        draw_lines(&labels_area, row.label, &text_style(HPos::Right), (LABELS_WIDTH, center))?;
    }

    let panel_areas = panels_area.split_evenly((1, chart.panels.len()));
    for (panel_index, (panel, panel_area)) in chart.panels.iter().zip(&panel_areas).enumerate() {
        let values: Vec<_> = rows.iter().map(|row| row.values[panel_index]).collect();
        draw_panel(panel_area, panel, &values)?;
    }
    Ok(area.present()?)
}

/// Draws the title, and below it the legend and the note.
fn draw_title(area: &Area, title: &str, note: &str) -> anyhow::Result<()> {
    area.draw_text(title, &bold_style(TITLE_SIZE), (MARGIN, 24))?;

    let center = 52;
    for (left, (_, name, color)) in [MARGIN, MARGIN + 100].into_iter().zip(SIDE_STYLES) {
        area.draw(&Rectangle::new([(left, center - 7), (left + 14, center + 7)], color.filled()))?;
        area.draw_text(name, &text_style(HPos::Left), (left + 20, center))?;
    }
    Ok(area.draw_text(note, &text_style(HPos::Right), (CHART_WIDTH - MARGIN, center))?)
}

fn draw_panel(area: &Area, panel: &Panel, values: &[PerSide<f64>]) -> anyhow::Result<()> {
    let left_margin = MARGIN * 3 / 4;
    draw_lines(area, panel.heading, &bold_style(TEXT_SIZE), (left_margin, HEADING_HEIGHT / 2))?;

    let bar_lengths = values.iter().flat_map(|pair| [pair.mainstay, pair.reference]);
    let axis_end = bar_lengths.fold(panel.axis_end.unwrap_or(1.0), f64::max);
    let mut plot = ChartBuilder::on(area)
        .margin_top(HEADING_HEIGHT)
        .margin_bottom(MARGIN / 2)
        .margin_left(left_margin)
        .margin_right(VALUE_WIDTH)
        .x_label_area_size(AXIS_HEIGHT)
        .build_cartesian_2d(0.0..axis_end, -(values.len() as f64)..0.0)?;
    // Each bar has its value beside it, which grid lines would cross.
    plot.configure_mesh()
        .disable_mesh()
        .x_labels(4)
        .x_label_formatter(&|value| format_number(*value))
        .label_style(text_style(HPos::Center))
        .x_desc(panel.axis_title)
        .draw()?;

    for (row_index, pair) in values.iter().enumerate() {
        let center = -(row_index as f64) - 0.5;
        for (top, (side, _, color)) in [center + BAR_HEIGHT, center].into_iter().zip(SIDE_STYLES) {
            let corners = [(0.0, top), (pair[side], top - BAR_HEIGHT)];
            plot.draw_series([Rectangle::new(corners, color.filled())])?;

            let style = text_style(HPos::Left).color(&color);
            let value = Text::new(format_number(pair[side]), (5, 0), style);
            plot.draw_series([EmptyElement::at((pair[side], top - BAR_HEIGHT / 2.0)) + value])?;
        }
    }
    Ok(())
}

/// Draws the lines of `text`, centered vertically on `position`.
fn draw_lines(
    area: &Area,
    text: &str,
    style: &TextStyle,
    position: (i32, i32),
) -> anyhow::Result<()> {
    let (x, center) = position;
    let first_y = center - LINE_HEIGHT * (text.lines().count() as i32 - 1) / 2;
    for (line_index, line) in (0..).zip(text.lines()) {
        area.draw_text(line, style, (x, first_y + LINE_HEIGHT * line_index))?;
    }
    Ok(())
}

fn text_style(alignment: HPos) -> TextStyle<'static> {
    (FONT_FAMILY, TEXT_SIZE).into_font().color(&TEXT_COLOR).pos(Pos::new(alignment, VPos::Center))
}

fn bold_style(size: f64) -> TextStyle<'static> {
    let font = (FONT_FAMILY, size, FontStyle::Bold).into_font();
    TextStyle { font, ..text_style(HPos::Left) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bars_of_different_rows_share_one_scale() {
        const PANEL: Panel =
            Panel { heading: "CPU", measure: Measure::Cpu, axis_title: "µs", axis_end: None };
        let chart = Chart { file_name: "cpu.svg", title: "Costs", panels: &[PANEL] };
        let rows = [20.0, 80.0].map(|mainstay| ChartRow {
            label: "put",
            values: vec![PerSide { mainstay, reference: mainstay }],
        });
        let svg = render_chart(&chart, &rows, "").unwrap();

        let parse_width =
            |line: &str| line.split("width=\"").nth(1)?.split('"').next()?.parse().ok();
        let blue_rectangles =
            svg.lines().filter(|line| line.starts_with("<rect") && line.contains("#0072B2"));
        let widths: Vec<f64> = blue_rectangles.filter_map(parse_width).collect();
        let [_legend, short_bar, long_bar] = widths[..] else { panic!("{svg}") };
        assert!((long_bar / short_bar - 4.0).abs() < 0.1, "{widths:?}");
    }
}
