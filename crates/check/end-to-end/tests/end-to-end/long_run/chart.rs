//! Draws the samples of the long run, with a panel for each quantity.

use plotters::prelude::*;

use super::samples::{QUANTITIES, Sample};

/// Label and color of each member. The palette is safe for color-blind readers.
const MEMBER_STYLES: [(&str, RGBColor); 3] = [
    ("m1, never killed", RGBColor(0, 114, 178)),
    ("m2", RGBColor(230, 159, 0)),
    ("m3", RGBColor(170, 170, 170)),
];

pub(super) fn render_svg(samples: &[Sample]) -> anyhow::Result<String> {
    let mut svg = String::new();
    let area = SVGBackend::with_string(&mut svg, (900, 690)).into_drawing_area();
    area.fill(&WHITE)?;

    let last_minute = samples.last().map_or(1.0, |sample| sample.minute);
    for (index, panel) in area.split_evenly((3, 2)).iter().enumerate() {
        let max_value = samples.iter().map(|sample| sample.values[index]).fold(1.0, f64::max);
        let mut chart = ChartBuilder::on(panel)
            .caption(QUANTITIES[index], ("sans-serif", 18))
            .margin(10)
            .x_label_area_size(36)
            .y_label_area_size(44)
            .build_cartesian_2d(0.0..last_minute, 0.0..max_value * 1.1)?;

        let format_integer = |value: &f64| format!("{value:.0}");
        let mut mesh = chart.configure_mesh();
        mesh.max_light_lines(0).x_desc("minutes").x_labels(7).y_labels(6);
        mesh.x_label_formatter(&format_integer).y_label_formatter(&format_integer).draw()?;

        for (member, (label, color)) in MEMBER_STYLES.into_iter().enumerate().rev() {
            let member_samples = samples.iter().filter(|sample| sample.member == member);
            let points: Vec<_> =
                member_samples.map(|sample| (sample.minute, sample.values[index])).collect();
            let legend = move |(x, y)| PathElement::new([(x, y), (x + 16, y)], color);
            chart.draw_series([PathElement::new(points, color)])?.label(label).legend(legend);
        }

        if QUANTITIES[index] == "threads" {
            let mut labels = chart.configure_series_labels();
            labels.position(SeriesLabelPosition::LowerRight).background_style(WHITE).draw()?;
        }
    }

    area.present()?;
    drop(area);
    Ok(svg)
}
