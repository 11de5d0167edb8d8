//! SVG charts. The content security policy forbids `style` attributes, so sizes are set with shape
//! attributes and colors with CSS classes.
//!
//! Each data point comes from a [`pb::Period`], a member's activity during one sampling interval.

use std::fmt::Write as _;

use mainstay_diagnostics::events::ReportedEvent;
use mainstay_diagnostics::{
    InspectedCluster, ReportCell, format_local_time, sanitize_line, slow, traffic,
};
use mainstay_events::EventKind;
use mainstay_proto::mainstaypb as pb;
use maud::{Html, html};

use crate::components::cell_link;
use crate::query::PageQuery;

/// Number of intervals on the time axis, for the cursor's values and for heatmap cells.
const TIME_STEPS: usize = 100;
/// Number of color classes in the stylesheet: `s0`, `s1` and so on.
const COLOR_COUNT: usize = 6;
/// Width of a treemap divided by its height. The layout needs it to make tiles nearly square.
const TREEMAP_ASPECT_RATIO: f64 = 3.0;

/// A quantity that a line chart plots over time.
pub(crate) struct ChartMetric {
    pub(crate) title: &'static str,
    /// Computes the value from the activity in a sampling interval and its length in seconds.
    pub(crate) value: fn(&pb::Period, f64) -> Option<f64>,
    /// Attaches the unit to a value for display.
    pub(crate) unit: fn(f64) -> ReportCell,
}

/// The time range shared by all charts of a page, in milliseconds since the Unix epoch.
pub(crate) struct TimeAxis {
    start_ms: i64,
    end_ms: i64,
}

fn format_percent(fraction: f64) -> String {
    format!("{:.2}%", fraction * 100.0)
}

impl TimeAxis {
    /// Starts the axis at the first recorded activity, so that a new cluster fills its charts.
    pub(crate) fn from_cluster(cluster: &InspectedCluster) -> TimeAxis {
        let activities = || cluster.members.iter().map(|member| &member.activity);
        let end_ms = activities().map(|activity| activity.until).max().unwrap_or_default();
        let first_period_ms = activities()
            .filter_map(|activity| activity.periods.first())
            .map(|period| period.start)
            .min()
            .unwrap_or(end_ms);

        let span_ms = i64::from(cluster.span.seconds) * 1000;
        TimeAxis { start_ms: first_period_ms.clamp(end_ms - span_ms, end_ms - 1000), end_ms }
    }

    /// Returns the position of `time_ms` on the axis, from 0 to 1.
    fn position(&self, time_ms: i64) -> f64 {
        let offset_ms = time_ms.saturating_sub(self.start_ms);
        (offset_ms as f64 / (self.end_ms - self.start_ms) as f64).clamp(0.0, 1.0)
    }

    fn render_labels(&self) -> Html {
        html! {
            div.times {
                span { (format_local_time(self.start_ms)) }
                span { (format_local_time(self.start_ms.midpoint(self.end_ms))) }
                span { (format_local_time(self.end_ms)) }
            }
        }
    }

    fn compute_points(&self, periods: &[pb::Period], metric: &ChartMetric) -> Vec<ChartPoint> {
        periods
            .iter()
            // An interval that has only just started is too short for a meaningful rate.
            .filter(|period| period.end.abs_diff(period.start) >= 900)
            .map(|period| ChartPoint {
                start: self.position(period.start),
                end: self.position(period.end),
                value: (metric.value)(period, period.end.abs_diff(period.start) as f64 / 1000.0),
            })
            .collect()
    }

    /// Renders a chart with one line per member and a vertical marker for each of `events`.
    pub(crate) fn render_line_chart(
        &self,
        cluster: &InspectedCluster,
        metric: &ChartMetric,
        events: &[ReportedEvent],
    ) -> Html {
        let points_by_member: Vec<_> = cluster
            .members
            .iter()
            .map(|member| (member, self.compute_points(&member.activity.periods, metric)))
            .collect();
        let max_value = points_by_member
            .iter()
            .flat_map(|(_, points)| points)
            .filter_map(|point| point.value)
            .reduce(f64::max);
        let axis_max = round_up_axis_max(max_value.unwrap_or_default());
        let format_value = |value: Option<f64>| ReportCell::from(value.map(metric.unit)).to_text();

        html! {
            figure.card.chart {
                div.head { h2 { (metric.title) } span.moment.faint {} }
                @if max_value.is_none() {
                    p.empty { "No data for this period." }
                } @else {
                    div.plot {
                        div.scale {
                            span { (format_value(Some(axis_max))) }
                            span { (format_value(Some(axis_max / 2.0))) }
                            span { "0" }
                        }
                        svg viewBox="0 0 1000 100" preserveAspectRatio="none"
                            data-start=(self.start_ms) data-end=(self.end_ms)
                            role="img" aria-label=(metric.title)
                        {
                            path.grid d="M0 0H1000M0 50H1000M0 100H1000" {}
                            (self.render_event_markers(events))
                            @for (index, (_, points)) in points_by_member.iter().enumerate() {
                                @let SvgPaths { line, area } = build_svg_paths(points, axis_max);
                                g class={ "s" (index % COLOR_COUNT) } {
                                    path.area d=(area) {}
                                    path.line d=(line) {}
                                }
                            }
                            rect.cursor y="0" height="100" width="0" {}
                        }
                        (self.render_labels())
                    }
                    ul.legend {
                        @for (index, (member, points)) in points_by_member.iter().enumerate() {
                            @let last_value = points.last().and_then(|point| point.value);
                            @let label = format_value(last_value);
                            @let cursor_labels = (0..TIME_STEPS)
                                .map(|step| format_value(value_at_step(points, step)))
                                .collect::<Vec<_>>()
                                .join("|");
                            li class={ "s" (index % COLOR_COUNT) } {
                                (sanitize_line(&member.name)) " "
                                b data-last=(label) data-values=(cursor_labels) { (label) }
                            }
                        }
                    }
                }
            }
        }
    }

    fn render_event_markers(&self, events: &[ReportedEvent]) -> Html {
        html! {
            @for event in events.iter().filter(|event| event.time > self.start_ms) {
                path.event d={ "M" (self.position(event.time) * 1000.0) " 0V100" } {
                    title { (format_local_time(event.time)) " " (sanitize_line(&event.text)) }
                }
            }
        }
    }

    /// Renders one row for each of the busiest prefixes. Darker cells mean more requests.
    pub(crate) fn render_heatmap(&self, query: &PageQuery, cluster: &InspectedCluster) -> Html {
        let mut rows = traffic::request_heat_map(cluster, self.start_ms, self.end_ms, TIME_STEPS);
        rows.truncate(10);
        let max_rate = rows.iter().flat_map(|(_, rates)| rates).copied().fold(1.0, f64::max);

        html! {
            @if rows.is_empty() {
                p.empty { "No data for this period." }
            } @else {
                div.lanes {
                    @for (prefix, rates) in rows {
                        @let name = ReportCell::Prefix(prefix);
                        @let busy_steps = rates.iter().enumerate().filter(|(_, rate)| **rate > 0.0);
                        @let mean_rate = rates.iter().sum::<f64>() / TIME_STEPS as f64;
                        a.name href=[cell_link(query, &name)] { (name.to_text()) }
                        svg.s0 data-start=(self.start_ms) data-end=(self.end_ms)
                            viewBox="0 0 1000 10" preserveAspectRatio="none"
                        {
                            @for (step, rate) in busy_steps {
                                @let opacity = 0.08 + 0.92 * (rate / max_rate).sqrt();
                                rect x=(step * 10) width="10" height="10"
                                    opacity=(format!("{opacity:.2}"))
                                {
                                    title { (ReportCell::Rate(*rate).to_text()) " per second" }
                                }
                            }
                            rect.cursor y="0" height="10" width="0" {}
                        }
                        span.number { (ReportCell::Rate(mean_rate).to_text()) "/s" }
                    }
                    span {}
                    (self.render_labels())
                }
            }
        }
    }

    /// Renders one timeline per member, showing its events and when it was the leader.
    pub(crate) fn render_member_timelines(
        &self,
        cluster: &InspectedCluster,
        events: &[ReportedEvent],
    ) -> Html {
        let elections: Vec<_> =
            events.iter().filter(|event| event.kind == EventKind::Election).collect();

        html! {
            div.lanes {
                @for member in &cluster.members {
                    @let is_initial_leader = member.activity.periods.first().is_some_and(|period| {
                        period.is_leader
                            && elections.first().is_none_or(|election| election.time > period.end)
                    });
                    b { (sanitize_line(&member.name)) }
                    svg {
                        (self.render_leader_terms(&member.name, is_initial_leader, &elections))
                        @for event in events.iter().filter(|event| event.member == member.name) {
                            circle class=(event_color(event.kind))
                                cx=(format_percent(self.position(event.time))) cy="50%" r="5"
                            {
                                title {
                                    (format_local_time(event.time)) " " (sanitize_line(&event.text))
                                }
                            }
                        }
                    }
                    span.faint { @if cluster.span.until == 0 { (member.role()) } }
                }
                span {}
                (self.render_labels())
            }
            ul.legend {
                li.s0 { "leader, election" }
                li.s3 { "delay, stall, lost peer" }
                li.s1 { "other event" }
            }
        }
    }

    /// Renders a bar for each interval between elections in which the member was the leader.
    fn render_leader_terms(
        &self,
        member_name: &str,
        is_initial_leader: bool,
        elections: &[&ReportedEvent],
    ) -> Html {
        let term_starts = [(self.start_ms, is_initial_leader)].into_iter().chain(
            elections.iter().map(|election| (election.time, election.member == member_name)),
        );
        let term_ends = elections.iter().map(|election| election.time).chain([self.end_ms]);

        html! {
            @for ((start_ms, is_leader), end_ms) in term_starts.zip(term_ends) {
                @if is_leader {
                    @let width = self.position(end_ms) - self.position(start_ms);
                    rect.s0.leader x=(format_percent(self.position(start_ms))) y="25%"
                        width=(format_percent(width)) height="50%"
                    {
                        title { "leader" }
                    }
                }
            }
        }
    }
}

fn event_color(kind: EventKind) -> &'static str {
    match kind {
        EventKind::Election => "s0",
        EventKind::Delay | EventKind::Stall | EventKind::Peer => "s3",
        _ => "s1",
    }
}

/// A metric's value in one sampling interval. `start` and `end` are axis positions from 0 to 1.
struct ChartPoint {
    start: f64,
    end: f64,
    value: Option<f64>,
}

/// Returns the value of the data point that covers the middle of time step `step`.
fn value_at_step(points: &[ChartPoint], step: usize) -> Option<f64> {
    let position = (step as f64 + 0.5) / TIME_STEPS as f64;
    points.iter().find(|point| (point.start..=point.end).contains(&position))?.value
}

/// The SVG path data of one member's line in a chart.
struct SvgPaths {
    line: String,
    /// The outline of the filled area below the line.
    area: String,
}

/// Connects the points to form a line. Missing values leave gaps.
fn build_svg_paths(points: &[ChartPoint], axis_max: f64) -> SvgPaths {
    let are_connected = |point: &ChartPoint, next_point: &ChartPoint| {
        point.value.is_some() && next_point.value.is_some() && next_point.start - point.end < 0.02
    };

    let mut line = String::new();
    let mut area = String::new();
    for segment in points.chunk_by(are_connected) {
        let first_point = &segment[0];
        let last_point = &segment[segment.len() - 1];
        let vertices = [(first_point.start, first_point.value)]
            .into_iter()
            .chain(segment.iter().map(|point| (point.start.midpoint(point.end), point.value)))
            .chain([(last_point.end, last_point.value)]);
        let coordinates: String = vertices
            .filter_map(|(x, value)| {
                Some(format!(" {:.1},{:.1}", x * 1000.0, 100.0 - value? / axis_max * 100.0))
            })
            .collect();

        if !coordinates.is_empty() {
            let start_x = first_point.start * 1000.0;
            let end_x = last_point.end * 1000.0;
            let _ = write!(line, "M{coordinates}");
            let _ = write!(area, "M{start_x:.1},100{coordinates} {end_x:.1},100Z");
        }
    }
    SvgPaths { line, area }
}

/// Rounds up to an even multiple of a power of ten, so that the middle axis label is round too.
fn round_up_axis_max(value: f64) -> f64 {
    if value <= 0.0 {
        return 2.0;
    }

    let magnitude = 10f64.powf(value.log10().floor());
    [2.0, 4.0, 6.0, 8.0, 10.0]
        .into_iter()
        .map(|factor| factor * magnitude)
        .find(|candidate| *candidate >= value)
        .unwrap_or(value)
}

/// Renders a stacked bar. Each segment is a color class and a fraction of the full width.
pub(crate) fn render_stacked_bar(segments: &[(&str, f64)]) -> Html {
    let mut offsets = Vec::new();
    let mut next_offset = 0.0;
    for (_, fraction) in segments {
        offsets.push(next_offset);
        next_offset += fraction;
    }

    html! {
        svg.bar {
            @for ((class, fraction), offset) in segments.iter().zip(offsets) {
                rect class=(class) x=(format_percent(offset))
                    width=(format_percent(*fraction)) height="100%" {}
            }
        }
    }
}

/// Renders a bar that shows how much of a request's latency each stage accounts for.
pub(crate) fn render_stage_bar(stages: &[pb::Stage], tooltip: &str) -> Html {
    let total_micros = stages.iter().map(|stage| stage.micros as f64).sum::<f64>().max(1.0);
    let stage_color = |stage| {
        STAGE_COLORS
            .iter()
            .find(|(_, name)| *name == slow::stage_name(stage))
            .map_or("s5", |(color, _)| *color)
    };
    let segments: Vec<_> = stages
        .iter()
        .map(|stage| (stage_color(stage), stage.micros as f64 / total_micros))
        .collect();

    html! { span.share title=(tooltip) { (render_stacked_bar(&segments)) } }
}

/// The color class and name of each request stage.
pub(crate) const STAGE_COLORS: [(&str, &str); 6] = [
    ("s0", "quorum"),
    ("s3", "disk"),
    ("s2", "apply"),
    ("s4", "queue"),
    ("s1", "read"),
    ("s5", "other"),
];

pub(crate) struct TreemapTile {
    pub(crate) link: Option<String>,
    pub(crate) name: String,
    pub(crate) size: ReportCell,
    /// The fraction of `size` taken up by old revisions.
    pub(crate) history_fraction: f64,
}

/// Renders tiles with areas proportional to their sizes. `tiles` must be sorted largest first.
pub(crate) fn render_treemap(tiles: &[TreemapTile]) -> Html {
    let sizes: Vec<f64> =
        tiles.iter().map_while(|tile| tile.size.as_number().filter(|size| *size > 0.0)).collect();

    html! {
        svg.treemap role="img" aria-label="Sizes as areas" {
            @for (index, (tile, bounds)) in tiles.iter().zip(lay_out_treemap(&sizes)).enumerate() {
                a href=[&tile.link] {
                    svg x=(format_percent(bounds.x / TREEMAP_ASPECT_RATIO))
                        y=(format_percent(bounds.y))
                        width=(format_percent(bounds.width / TREEMAP_ASPECT_RATIO))
                        height=(format_percent(bounds.height))
                    {
                        title { (tile.name) ": " (tile.size.to_text()) }
                        rect class={ "tile s" (index % (COLOR_COUNT - 1)) }
                            width="100%" height="100%" {}
                        rect.past y=(format_percent(1.0 - tile.history_fraction))
                            width="100%" height=(format_percent(tile.history_fraction)) {}
                        rect.edge width="100%" height="100%" {}
                        @if bounds.width > 0.2 && bounds.height > 0.14 {
                            text x="10" y="22" { (tile.name) }
                            text.size x="10" y="40" { (tile.size.to_text()) }
                        }
                    }
                }
            }
        }
    }
}

/// The position and size of a tile, in units of the treemap's height.
struct TileBounds {
    x: f64,
    y: f64,
    width: f64,
    height: f64,
}

/// Lays out one tile per size (Bruls, Huizing and van Wijk, "Squarified Treemaps").
fn lay_out_treemap(sizes: &[f64]) -> Vec<TileBounds> {
    let scale = TREEMAP_ASPECT_RATIO / sizes.iter().sum::<f64>();
    let areas: Vec<f64> = sizes.iter().map(|size| size * scale).collect();

    let mut tiles = Vec::new();
    let mut remaining_areas = &areas[..];
    let mut x = 0.0;
    let mut y = 0.0;
    while !remaining_areas.is_empty() {
        let is_wide = TREEMAP_ASPECT_RATIO - x >= 1.0 - y;
        let short_side = f64::min(TREEMAP_ASPECT_RATIO - x, 1.0 - y).max(1e-9);
        let compute_thickness =
            |tile_count: usize| remaining_areas[..tile_count].iter().sum::<f64>() / short_side;
        let worst_aspect_ratio = |tile_count: usize| {
            let thickness_squared = compute_thickness(tile_count).powi(2);
            f64::max(
                remaining_areas[0] / thickness_squared,
                thickness_squared / remaining_areas[tile_count - 1],
            )
        };

        // Fill a row along the short side until one more tile would make its tiles less square.
        let tile_count = (1..remaining_areas.len())
            .find(|tile_count| worst_aspect_ratio(tile_count + 1) > worst_aspect_ratio(*tile_count))
            .unwrap_or(remaining_areas.len());
        let row_thickness = compute_thickness(tile_count);
        let mut offset = 0.0;
        for length in remaining_areas[..tile_count].iter().map(|area| area / row_thickness) {
            tiles.push(if is_wide {
                TileBounds { x, y: y + offset, width: row_thickness, height: length }
            } else {
                TileBounds { x: x + offset, y, width: length, height: row_thickness }
            });
            offset += length;
        }

        if is_wide {
            x += row_thickness;
        } else {
            y += row_thickness;
        }
        remaining_areas = &remaining_areas[tile_count..];
    }
    tiles
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn treemap_tiles_are_proportional_and_within_bounds() {
        let sizes = [600.0, 200.0, 100.0, 60.0, 39.0, 1.0];
        for (size, TileBounds { x, y, width, height }) in sizes.iter().zip(lay_out_treemap(&sizes))
        {
            assert!((width * height / TREEMAP_ASPECT_RATIO - size / 1000.0).abs() < 1e-9);
            assert!(x + width < TREEMAP_ASPECT_RATIO + 1e-9 && y + height < 1.0 + 1e-9);
        }
    }
}
