//! The pages about what the members do.

use mainstay_diagnostics::doctor::{self, Diagnosis, Finding};
use mainstay_diagnostics::{
    Cell, Error, Report, Source, State, View, all_requests, events, one_line,
};
use mainstay_events::EventKind::{Alarm, Compaction, Defragmentation, Election};
use mainstay_insight::percentile;
use maud::{Markup, html};

use crate::charts::{Axis, Measure, STAGES};
use crate::parts::{Page, card, command, tab, table};
use crate::query::Query;

fn bytes(value: f64) -> Cell {
    Cell::Bytes(value as u64)
}

fn micros(value: f64) -> Cell {
    Cell::Micros(value as u64)
}

fn p99(buckets: &[u64]) -> Option<f64> {
    percentile(buckets, 0.99).map(|micros| micros as f64)
}

const REQUESTS: Measure = Measure {
    title: "Requests per second",
    value: |it, seconds| Some(all_requests(it).requests as f64 / seconds),
    unit: Cell::Rate,
};
const WRITES: Measure = Measure {
    title: "Writes per second",
    value: |it, seconds| Some(it.writes.as_ref()?.requests as f64 / seconds),
    unit: Cell::Rate,
};
const SENT: Measure = Measure {
    title: "Responses, bytes per second",
    value: |it, seconds| Some(all_requests(it).response_bytes as f64 / seconds),
    unit: bytes,
};
const LATENCY: Measure =
    Measure { title: "Latency, p99", value: |it, _| p99(&all_requests(it).latency), unit: micros };
const SYNCS: Measure =
    Measure { title: "Log syncs, p99", value: |it, _| p99(&it.syncs), unit: micros };
const DB: Measure =
    Measure { title: "Database size", value: |it, _| Some(it.db_bytes as f64), unit: bytes };
const MEMORY: Measure =
    Measure { title: "Memory", value: |it, _| Some(it.resident_bytes as f64), unit: bytes };
const CPU: Measure = Measure {
    title: "CPU",
    value: |it, seconds| Some(it.cpu_micros as f64 / 1e6 / seconds),
    unit: Cell::Percent,
};
const WATCHERS: Measure = Measure {
    title: "Watchers",
    value: |it, _| Some(it.watchers as f64),
    unit: |it| Cell::Count(it as u64),
};

fn charts(state: &State, measures: &[Measure]) -> Markup {
    let axis = Axis::of(state);
    let mut events = events::entries(state);
    events.retain(|it| matches!(it.kind, Election | Compaction | Defragmentation | Alarm));
    html! { @if state.snapshot.is_none() { div.charts { @for measure in measures { (axis.chart(state, measure, &events)) } } } }
}

pub(crate) async fn overview(source: &Source, query: &Query) -> Result<Page, Error> {
    let state = source.state(query.span()).await?;
    let diagnosis = doctor::examine(source, false).await;
    let verdict = match diagnosis.as_ref().map(|it| it.findings.len()) {
        Ok(0) if diagnosis.as_ref().is_ok_and(|diagnosis| !diagnosis.unknown.is_empty()) => {
            "Some checks could not be completed.".to_owned()
        }
        Ok(0) => "Nothing needs attention.".to_owned(),
        Ok(1) => "One finding needs attention.".to_owned(),
        Ok(findings) => format!("{findings} findings need attention."),
        Err(error) => format!("The checks cannot run: {error}."),
    };
    let diagnosis = diagnosis.unwrap_or_default();
    let end = state.members.iter().map(|it| it.activity.until).max().unwrap_or_default();
    let first_rows = |mut report: Report, columns: usize| {
        report.table.rows.truncate(5);
        report.table.columns = &report.table.columns[..columns.min(report.table.columns.len())];
        table(query, report)
    };
    let body = html! {
        @for it in &diagnosis.findings { (finding(query, it)) }
        @if state.snapshot.is_none() {
            (card("Members", None, &table(query, state.members_report(end - 10_000))))
            (charts(&state, &[REQUESTS, LATENCY, DB, MEMORY]))
            @if state.members.iter().any(|it| it.is_mainstay) {
                (card("Memory budget", None, &table(query, state.memory_report())))
            }
            div.charts {
                (card("Busiest prefixes", Some(tab(&query.link("traffic", &[]), "Traffic", false)), &first_rows(View::Prefixes.report(source, &state).await, 3)))
                (card("Latest events", Some(tab(&query.link("events", &[]), "All events", false)), &first_rows(events::report(&state), 4)))
            }
        }
        (checks(&diagnosis))
    };
    Ok(Page {
        sentence: format!("{} {verdict}", state.summary()),
        command: "etcdctl doctor".into(),
        body,
    })
}

fn finding(query: &Query, it: &Finding) -> Markup {
    let page = match it.rule {
        "alarm" | "quota" | "compaction" | "dominant-prefix" | "prefix-quota" | "large-value" => {
            "storage"
        }
        "rewritten-key" | "large-lists" => "traffic",
        "slow-sync" | "slow-peer" | "cpu-limit" | "member-behind" => "latency",
        "watchers" => "watches",
        "empty-leases" => "leases",
        _ => "events",
    };
    html! {
        section class={ "finding " (it.severity.name()) } {
            span.severity { (it.severity.name()) }
            div {
                h2 { (one_line(&it.problem)) }
                p { (one_line(&it.why)) }
                p { @if it.next.starts_with("etcdctl") { (command(&it.next)) } @else { (one_line(&it.next)) } }
            }
            div.tabs { (tab(&query.link(page, &[]), "Look", false)) }
        }
    }
}

fn checks(diagnosis: &Diagnosis) -> Markup {
    card(
        "Checks",
        None,
        &html! {
            p.chips { @for rule in &diagnosis.passed { span { "✓ " (rule) } } }
            @for line in diagnosis.footer() { p.note { (line) } }
        },
    )
}

/// Returns one of the pages that show a list of `etcdctl top` with its charts.
pub(crate) async fn activity(source: &Source, query: &Query) -> Result<Page, Error> {
    let state = source.state(query.span()).await?;
    let (view, heading) = match (query.page.as_str(), &query.get("by")[..]) {
        ("traffic", b"keys") => (View::Keys, "Busiest keys"),
        ("traffic", b"clients") => (View::Clients, "Clients"),
        ("traffic", _) => (View::Prefixes, "Prefixes"),
        ("latency", _) => (View::Slow, "Slow requests"),
        ("watches", _) => (View::Watches, "Watchers by client"),
        ("leases", _) => (View::Leases, "Leases by TTL and prefix"),
        _ => (View::Events, "Events"),
    };
    let report = view.report(source, &state).await;
    let axis = Axis::of(&state);
    let tabs = html! { @for (it, name) in &View::ALL[..3] { (tab(&query.with(&[("by", name.as_bytes())]), name, *it == view)) } };
    let (above, controls) = match view {
        _ if state.snapshot.is_some() => (html! {}, None),
        View::Slow => (
            charts(&state, &[LATENCY, SYNCS, CPU]),
            Some(
                html! { ul.legend { @for (color, name) in STAGES { li class=(color) { (name) } } } },
            ),
        ),
        View::Watches => (charts(&state, &[WATCHERS]), None),
        View::Leases => (html! {}, None),
        View::Events => {
            (card("Members", None, &axis.lanes(&state, &events::entries(&state))), None)
        }
        _ => (
            html! { (charts(&state, &[WRITES, SENT, MEMORY])) (card("Requests by prefix", None, &axis.heat(query, &state))) },
            Some(tabs),
        ),
    };
    let command = match view {
        View::Slow | View::Events => format!("etcdctl {}", View::ALL[view as usize].1),
        _ => format!("etcdctl top --view {}", View::ALL[view as usize].1),
    };
    Ok(Page {
        sentence: report.sentence.clone(),
        command,
        body: html! { (above) (card(heading, controls, &table(query, report))) },
    })
}
