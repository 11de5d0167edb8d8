//! Charts as SVG. The content security policy allows no style attribute, so sizes are attributes of
//! shapes, and colours are classes.

use std::fmt::Write as _;

use mainstay_diagnostics::events::Entry;
use mainstay_diagnostics::{Cell, State, one_line, slow, time, traffic};
use mainstay_events::EventKind;
use mainstay_proto::mainstaypb as pb;
use maud::{Markup, html};

use crate::parts::link_of;
use crate::query::Query;

/// Moments at which the cursor shows values.
const STEPS: usize = 100;
/// Number of the colours `s0`, `s1` and so on.
const COLORS: usize = 6;
/// Width of a treemap in its heights, by which tiles are made square.
const TREEMAP_ASPECT: f64 = 3.0;

/// What a chart shows of a period with a length in seconds, and its unit.
pub(crate) struct Measure {
    pub(crate) title: &'static str,
    pub(crate) value: fn(&pb::Period, f64) -> Option<f64>,
    pub(crate) unit: fn(f64) -> Cell,
}

/// The time that all charts of a page show.
pub(crate) struct Axis {
    start: i64,
    end: i64,
}

fn percent(part: f64) -> String {
    format!("{:.2}%", part * 100.0)
}

impl Axis {
    /// Begins with the first period, so that a young cluster fills its charts.
    pub(crate) fn of(state: &State) -> Axis {
        let activities = || state.members.iter().map(|it| &it.activity);
        let end = activities().map(|it| it.until).max().unwrap_or_default();
        let first = activities()
            .filter_map(|it| it.periods.first())
            .map(|it| it.start)
            .min()
            .unwrap_or(end);
        Axis { start: first.clamp(end - i64::from(state.span.seconds) * 1000, end - 1000), end }
    }

    fn part(&self, time: i64) -> f64 {
        (time.saturating_sub(self.start) as f64 / (self.end - self.start) as f64).clamp(0.0, 1.0)
    }

    fn labels(&self) -> Markup {
        html! { div.times { span { (time(self.start)) } span { (time(self.start.midpoint(self.end))) } span { (time(self.end)) } } }
    }

    /// Returns a line for each member, with a mark at each of `events`.
    pub(crate) fn chart(&self, state: &State, measure: &Measure, events: &[Entry]) -> Markup {
        let points = |periods: &[pb::Period]| -> Vec<Point> {
            // The period that has just begun has no rates yet.
            let whole = periods.iter().filter(|it| it.end.abs_diff(it.start) >= 900);
            whole
                .map(|it| {
                    (
                        self.part(it.start),
                        self.part(it.end),
                        (measure.value)(it, it.end.abs_diff(it.start) as f64 / 1000.0),
                    )
                })
                .collect()
        };
        let lines: Vec<_> =
            state.members.iter().map(|member| (member, points(&member.activity.periods))).collect();
        let highest = lines.iter().flat_map(|it| &it.1).filter_map(|it| it.2).reduce(f64::max);
        let top = round_up(highest.unwrap_or_default());
        let text = |value: Option<f64>| Cell::from(value.map(measure.unit)).text();
        let at_step = |points: &[Point], step: usize| {
            points
                .iter()
                .find(|it| (it.0..=it.1).contains(&((step as f64 + 0.5) / STEPS as f64)))?
                .2
        };
        html! {
            figure.card.chart {
                div.head { h2 { (measure.title) } span.moment.faint {} }
                @if highest.is_none() { p.empty { "No data for this period." } } @else {
                    div.plot {
                        div.scale { span { (text(Some(top))) } span { (text(Some(top / 2.0))) } span { "0" } }
                        svg viewBox="0 0 1000 100" preserveAspectRatio="none" data-start=(self.start) data-end=(self.end) role="img" aria-label=(measure.title) {
                            path.grid d="M0 0H1000M0 50H1000M0 100H1000" {}
                            @for event in events.iter().filter(|it| it.time > self.start) {
                                path.event d={ "M" (self.part(event.time) * 1000.0) " 0V100" } { title { (time(event.time)) " " (one_line(&event.text)) } }
                            }
                            @for (number, (_, points)) in lines.iter().enumerate() {
                                @let (line, area) = paths(points, top);
                                g class={ "s" (number % COLORS) } { path.area d=(area) {} path.line d=(line) {} }
                            }
                            rect.cursor y="0" height="100" width="0" {}
                        }
                        (self.labels())
                    }
                    ul.legend { @for (number, (member, points)) in lines.iter().enumerate() {
                        @let last = text(points.last().and_then(|it| it.2));
                        li class={ "s" (number % COLORS) } {
                            (one_line(&member.name)) " "
                            b data-last=(last) data-values=((0..STEPS).map(|step| text(at_step(points, step))).collect::<Vec<_>>().join("|")) { (last) }
                        }
                    } }
                }
            }
        }
    }

    /// Returns a row for each busy group of keys, which is darker where it had more requests.
    pub(crate) fn heat(&self, query: &Query, state: &State) -> Markup {
        let mut rows = traffic::heat(state, (self.start, self.end), STEPS);
        rows.truncate(10);
        let highest = rows.iter().flat_map(|it| &it.1).copied().fold(1.0, f64::max);
        html! {
            @if rows.is_empty() { p.empty { "No data for this period." } } @else {
                div.lanes {
                    @for (prefix, rates) in rows {
                        @let name = Cell::Prefix(prefix);
                        a.name href=[link_of(query, &name)] { (name.text()) }
                        svg.s0 data-start=(self.start) data-end=(self.end) viewBox="0 0 1000 10" preserveAspectRatio="none" {
                            @for (step, rate) in rates.iter().enumerate().filter(|it| *it.1 > 0.0) {
                                rect x=(step * 10) width="10" height="10" opacity=(format!("{:.2}", 0.08 + 0.92 * (rate / highest).sqrt())) { title { (Cell::Rate(*rate).text()) " per second" } }
                            }
                            rect.cursor y="0" height="10" width="0" {}
                        }
                        span.number { (Cell::Rate(rates.iter().sum::<f64>() / STEPS as f64).text()) "/s" }
                    }
                    span {} (self.labels())
                }
            }
        }
    }

    /// Returns a row for each member, with its time as the leader and its events.
    pub(crate) fn lanes(&self, state: &State, events: &[Entry]) -> Markup {
        let elections: Vec<_> = events.iter().filter(|it| it.kind == EventKind::Election).collect();
        html! {
            div.lanes {
                @for member in &state.members {
                    @let first = member.activity.periods.first().filter(|it| it.is_leader && elections.first().is_none_or(|first| first.time > it.end));
                    @let ends = elections.iter().map(|it| it.time).chain([self.end]);
                    @let starts = [(self.start, first.is_some())].into_iter().chain(elections.iter().map(|it| (it.time, it.member == member.name)));
                    b { (one_line(&member.name)) }
                    svg {
                        @for ((start, _), end) in starts.zip(ends).filter(|it| it.0.1) {
                            rect.s0.leader x=(percent(self.part(start))) y="25%" width=(percent(self.part(end) - self.part(start))) height="50%" { title { "leader" } }
                        }
                        @for event in events.iter().filter(|it| it.member == member.name) {
                            circle class=(event_color(event.kind)) cx=(percent(self.part(event.time))) cy="50%" r="5" { title { (time(event.time)) " " (one_line(&event.text)) } }
                        }
                    }
                    span.faint { (member.role()) }
                }
                span {} (self.labels())
            }
            ul.legend { li.s0 { "leader, election" } li.s3 { "delay, stall, lost peer" } li.s1 { "other event" } }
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

/// The start and the end of a period as parts of the axis, and its value.
type Point = (f64, f64, Option<f64>);

/// Returns the outlines of a line and of the area below it. Both have gaps where values are missing.
fn paths(points: &[Point], top: f64) -> (String, String) {
    let mut line = String::new();
    let mut area = String::new();
    for run in points.chunk_by(|a, b| a.2.is_some() && b.2.is_some() && b.0 - a.1 < 0.02) {
        let first = run[0];
        let last = run[run.len() - 1];
        let corners = [(first.0, first.2)]
            .into_iter()
            .chain(run.iter().map(|it| (it.0.midpoint(it.1), it.2)))
            .chain([(last.1, last.2)]);
        let corners: String = corners
            .filter_map(|(x, value)| {
                Some(format!(" {:.1},{:.1}", x * 1000.0, 100.0 - value? / top * 100.0))
            })
            .collect();
        if !corners.is_empty() {
            let _ = write!(line, "M{corners}");
            let _ =
                write!(area, "M{:.1},100{corners} {:.1},100Z", first.0 * 1000.0, last.1 * 1000.0);
        }
    }
    (line, area)
}

/// Returns the next number whose half is round too.
fn round_up(value: f64) -> f64 {
    if value <= 0.0 {
        return 2.0;
    }
    let unit = 10f64.powf(value.log10().floor());
    [2.0, 4.0, 6.0, 8.0, 10.0]
        .into_iter()
        .map(|it| it * unit)
        .find(|it| *it >= value)
        .unwrap_or(value)
}

/// Returns a bar of parts of 1, each with its class.
pub(crate) fn bar(parts: &[(&str, f64)]) -> Markup {
    let starts = parts.iter().scan(0.0, |sum, (_, part)| Some(std::mem::replace(sum, *sum + part)));
    html! { svg.bar { @for ((class, part), start) in parts.iter().zip(starts) { rect class=(class) x=(percent(start)) width=(percent(*part)) height="100%" {} } } }
}

pub(crate) fn stages(stages: &[pb::Stage], text: &str) -> Markup {
    let total = stages.iter().map(|it| it.micros as f64).sum::<f64>().max(1.0);
    let color =
        |stage| STAGES.iter().find(|it| it.1 == slow::stage_name(stage)).map_or("s5", |it| it.0);
    html! { span.share title=(text) { (bar(&stages.iter().map(|it| (color(it), it.micros as f64 / total)).collect::<Vec<_>>())) } }
}

/// The colour of each stage.
pub(crate) const STAGES: [(&str, &str); 6] = [
    ("s0", "quorum"),
    ("s3", "disk"),
    ("s2", "apply"),
    ("s4", "queue"),
    ("s1", "read"),
    ("s5", "other"),
];

/// A rectangle of a treemap.
pub(crate) struct Tile {
    pub(crate) link: Option<String>,
    pub(crate) name: String,
    pub(crate) size: Cell,
    /// The part of it that is history.
    pub(crate) history: f64,
}

/// Returns tiles whose areas are their sizes. The largest must come first.
pub(crate) fn treemap(tiles: &[Tile]) -> Markup {
    let sizes: Vec<f64> =
        tiles.iter().map_while(|it| it.size.number().filter(|size| *size > 0.0)).collect();
    html! {
        svg.treemap role="img" aria-label="Sizes as areas" {
            @for (number, (tile, [x, y, width, height])) in tiles.iter().zip(squarify(&sizes)).enumerate() {
                a href=[&tile.link] { svg x=(percent(x / TREEMAP_ASPECT)) y=(percent(y)) width=(percent(width / TREEMAP_ASPECT)) height=(percent(height)) {
                    title { (tile.name) ": " (tile.size.text()) }
                    rect class={ "tile s" (number % (COLORS - 1)) } width="100%" height="100%" {}
                    rect.past y=(percent(1.0 - tile.history)) width="100%" height=(percent(tile.history)) {}
                    rect.edge width="100%" height="100%" {}
                    @if width > 0.2 && height > 0.14 { text x="10" y="22" { (tile.name) } text.size x="10" y="40" { (tile.size.text()) } }
                } }
            }
        }
    }
}

/// Returns x, y, width and height for each size (Bruls, Huizing and van Wijk, "Squarified
/// Treemaps").
fn squarify(sizes: &[f64]) -> Vec<[f64; 4]> {
    let scale = TREEMAP_ASPECT / sizes.iter().sum::<f64>();
    let areas: Vec<f64> = sizes.iter().map(|size| size * scale).collect();
    let mut placed = Vec::new();
    let mut rest = &areas[..];
    let [mut x, mut y] = [0.0; 2];
    while !rest.is_empty() {
        let is_wide = TREEMAP_ASPECT - x >= 1.0 - y;
        let side = f64::min(TREEMAP_ASPECT - x, 1.0 - y).max(1e-9);
        let depth = |count: usize| rest[..count].iter().sum::<f64>() / side;
        let worst = |count: usize| {
            f64::max(rest[0] / depth(count).powi(2), depth(count).powi(2) / rest[count - 1])
        };
        let count =
            (1..rest.len()).find(|count| worst(count + 1) > worst(*count)).unwrap_or(rest.len());
        let depth = depth(count);
        let mut along = 0.0;
        for length in rest[..count].iter().map(|area| area / depth) {
            placed.push(if is_wide {
                [x, y + along, depth, length]
            } else {
                [x + along, y, length, depth]
            });
            along += length;
        }
        *(if is_wide { &mut x } else { &mut y }) += depth;
        rest = &rest[count..];
    }
    placed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tiles_have_their_areas_and_stay_inside() {
        let sizes = [600.0, 200.0, 100.0, 60.0, 39.0, 1.0];
        for (size, [x, y, width, height]) in sizes.iter().zip(squarify(&sizes)) {
            assert!((width * height / TREEMAP_ASPECT - size / 1000.0).abs() < 1e-9);
            assert!(x + width < TREEMAP_ASPECT + 1e-9 && y + height < 1.0 + 1e-9);
        }
    }
}
