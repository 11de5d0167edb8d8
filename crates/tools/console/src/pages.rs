//! The overview page and the pages on member activity.

use futures_util::future::join;
use mainstay_diagnostics::doctor::{self, Diagnosis, Finding};
use mainstay_diagnostics::{
    DiagnosticReport, Error, InspectedCluster, InspectedMember, ReportCell, ReportSource,
    ReportSpan, TopView, events, format_local_time, format_utc_time, sanitize_line,
    total_request_counts,
};
use mainstay_events::EventKind::{Alarm, Compaction, Defragmentation, Election};
use mainstay_insight::percentile;
use maud::{Html, html};

use crate::charts::{ChartMetric, STAGE_COLORS, TimeAxis};
use crate::commands::AdvicePart;
use crate::components::{
    Page, promote_warning, render_card, render_command, render_long_table, render_tab, render_table,
};
use crate::query::PageQuery;
use crate::{ConsoleState, failure};

fn bytes_cell(value: f64) -> ReportCell {
    ReportCell::Bytes(value as u64)
}

fn micros_cell(value: f64) -> ReportCell {
    ReportCell::Micros(value as u64)
}

fn p99_micros(buckets: &[u64]) -> Option<f64> {
    percentile(buckets, 0.99).map(|micros| micros as f64)
}

const REQUEST_RATE: ChartMetric = ChartMetric {
    title: "Requests per second",
    value: |period, seconds| Some(total_request_counts(period).requests as f64 / seconds),
    unit: ReportCell::Rate,
};
const WRITE_RATE: ChartMetric = ChartMetric {
    title: "Writes per second",
    value: |period, seconds| Some(period.writes.as_ref()?.requests as f64 / seconds),
    unit: ReportCell::Rate,
};
const RESPONSE_BYTE_RATE: ChartMetric = ChartMetric {
    title: "Responses, bytes per second",
    value: |period, seconds| Some(total_request_counts(period).response_bytes as f64 / seconds),
    unit: bytes_cell,
};
const REQUEST_LATENCY: ChartMetric = ChartMetric {
    title: "Latency, p99",
    value: |period, _| p99_micros(&total_request_counts(period).latency),
    unit: micros_cell,
};
const WAL_SYNC_LATENCY: ChartMetric = ChartMetric {
    title: "Log syncs, p99",
    value: |period, _| p99_micros(&period.syncs),
    unit: micros_cell,
};
const DB_SIZE: ChartMetric = ChartMetric {
    title: "Database size",
    value: |period, _| Some(period.db_bytes as f64),
    unit: bytes_cell,
};
const RESIDENT_MEMORY: ChartMetric = ChartMetric {
    title: "Memory",
    value: |period, _| Some(period.resident_bytes as f64),
    unit: bytes_cell,
};
const CPU_USAGE: ChartMetric = ChartMetric {
    title: "CPU",
    value: |period, seconds| Some(period.cpu_micros as f64 / 1e6 / seconds),
    unit: ReportCell::Percent,
};
const WATCHER_COUNT: ChartMetric = ChartMetric {
    title: "Watchers",
    value: |period, _| Some(period.watchers as f64),
    unit: |count| ReportCell::Count(count as u64),
};
const OVERVIEW_CHARTS: [ChartMetric; 4] = [REQUEST_RATE, REQUEST_LATENCY, DB_SIZE, RESIDENT_MEMORY];

fn render_charts(cluster: &InspectedCluster, metrics: &[ChartMetric]) -> Html {
    let axis = TimeAxis::from_cluster(cluster);
    let mut events = events::collect_events(cluster);
    events.retain(|event| matches!(event.kind, Election | Compaction | Defragmentation | Alarm));

    html! {
        @if cluster.snapshot.is_none() {
            div.charts {
                @for metric in metrics { (axis.render_line_chart(cluster, metric, &events)) }
            }
        }
    }
}

/// Returns what the reader must know before trusting a page about `cluster`.
fn list_warnings(cluster: &InspectedCluster) -> Vec<String> {
    let span = cluster.span;
    if cluster.snapshot.is_some() {
        return Vec::new();
    }
    if span.until > 0 {
        return vec![format!(
            "This page shows the past, until {}. Choose a time range above to return to the \
             present.",
            format_local_time(span.until)
        )];
    }

    let silent_members = cluster.members.iter().filter(|member| !member.is_up());
    let silences = Vec::from_iter(silent_members.map(|member| match member.last_response_ms {
        Some(time_ms) => format!("{} since {}", member.name, format_local_time(time_ms)),
        None => member.name.clone(),
    }));
    let mut warnings = Vec::new();
    if !silences.is_empty() {
        warnings.push(format!(
            "No response from {}, so this page is incomplete. The overview says what to do.",
            silences.join(", or from ")
        ));
    }
    if !cluster.members.iter().any(InspectedMember::is_leader) {
        warnings.push("No member that responds is the leader.".to_owned());
    }
    warnings
}

/// Returns the flags that select `span`, where `length_flag` is the one for its length.
fn format_span_flags(length_flag: &str, span: ReportSpan) -> String {
    let end = format_utc_time(span.until).filter(|_| span.until > 0);
    let end_flag = end.map(|time| format!(" --at {time}")).unwrap_or_default();
    format!("{length_flag} {}s{end_flag}", span.seconds)
}

pub(crate) async fn overview_page(
    console: &ConsoleState,
    query: &PageQuery,
) -> Result<Page, Error> {
    let source = &console.source;
    let span = query.span();
    if span.until > 0 && !source.is_snapshot() {
        return past_overview_page(source, query).await;
    }

    let (cluster, diagnosis) =
        join(source.fetch_state(span), doctor::run_checks(source, false)).await;
    let cluster = cluster?;
    let (warnings, checks_card) = match &diagnosis {
        Ok(diagnosis) => (Vec::new(), render_checks_card(diagnosis)),
        Err(_) => (list_warnings(&cluster), html! {}),
    };
    let is_denied = diagnosis.as_ref().is_err_and(Error::is_permission_denied);
    let readable_keys = if is_denied {
        failure::render_readable_keys(console, query).await
    } else {
        html! {}
    };
    let previews = render_previews(source, query, &cluster).await;

    let end_ms =
        cluster.members.iter().map(|member| member.activity.until).max().unwrap_or_default();
    let findings = diagnosis.iter().flat_map(|diagnosis| &diagnosis.findings);
    let body = html! {
        @for finding in findings { (render_finding(console, query, finding)) }
        (readable_keys)
        @if cluster.snapshot.is_none() {
            @let members_report = cluster.members_report(end_ms - 10_000);
            (render_card("Members", None, &render_table(query, members_report)))
            (render_charts(&cluster, &OVERVIEW_CHARTS))
            @if cluster.members.iter().any(|member| member.is_mainstay) {
                (render_card("Memory budget", None, &render_table(query, cluster.memory_report())))
            }
            (previews)
        }
        (checks_card)
    };

    let headline = format!("{} {}", cluster.summary(), describe_verdict(&diagnosis));
    Ok(Page { headline, warnings, arguments: "doctor".into(), body })
}

/// Builds the overview of a past time. The status of members and the checks are only about the
/// present, so they are left out.
async fn past_overview_page(source: &ReportSource, query: &PageQuery) -> Result<Page, Error> {
    let cluster = source.fetch_state(query.span()).await?;
    let previews = render_previews(source, query, &cluster).await;
    Ok(Page {
        headline: format!("The activity {}.", cluster.span.describe_event_span()),
        warnings: list_warnings(&cluster),
        arguments: format!("top --view prefixes {}", format_span_flags("--window", cluster.span)),
        body: html! { (render_charts(&cluster, &OVERVIEW_CHARTS)) (previews) },
    })
}

fn describe_verdict(diagnosis: &Result<Diagnosis, Error>) -> String {
    let diagnosis = match diagnosis {
        Ok(diagnosis) => diagnosis,
        Err(error) => return format!("The checks cannot run: {error}."),
    };
    match diagnosis.findings.len() {
        0 if !diagnosis.unknown.is_empty() => "Some checks could not be completed.".to_owned(),
        0 => "Nothing needs attention.".to_owned(),
        1 => "One finding needs attention.".to_owned(),
        count => format!("{count} findings need attention."),
    }
}

/// Renders the first rows of the traffic and of the events.
async fn render_previews(
    source: &ReportSource,
    query: &PageQuery,
    cluster: &InspectedCluster,
) -> Html {
    let render_preview = |mut report: DiagnosticReport, max_columns: usize| {
        report.table.rows.truncate(5);
        report.table.columns = &report.table.columns[..max_columns.min(report.table.columns.len())];
        render_table(query, report)
    };
    let prefixes_report = TopView::Prefixes.report(source, cluster).await;

    html! {
        div.charts {
            (render_card(
                "Busiest prefixes",
                Some(render_tab(&query.link_to("traffic", &[]), "Traffic", false)),
                &render_preview(prefixes_report, 3),
            ))
            (render_card(
                "Latest events",
                Some(render_tab(&query.link_to("events", &[]), "All events", false)),
                &render_preview(events::report(cluster), 4),
            ))
        }
    }
}

fn render_finding(console: &ConsoleState, query: &PageQuery, finding: &Finding) -> Html {
    let related_page = match finding.rule {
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
        section class={ "finding " (finding.severity.name()) } {
            span.severity { (finding.severity.name()) }
            div {
                h2 { (sanitize_line(&finding.problem)) }
                p { (sanitize_line(&finding.cause)) }
                p {
                    @for part in console.reachable_source().split_advice(&finding.next_step) {
                        @match part {
                            AdvicePart::Text(text) => { (sanitize_line(text)) }
                            AdvicePart::Command(command) => { (render_command(&command)) }
                        }
                    }
                }
            }
            div.tabs { (render_tab(&query.link_to(related_page, &[]), "Look", false)) }
        }
    }
}

fn render_checks_card(diagnosis: &Diagnosis) -> Html {
    render_card(
        "Checks",
        None,
        &html! {
            p.chips { @for rule in &diagnosis.passed { span { "✓ " (rule) } } }
            @for line in diagnosis.footer() { p.note { (line) } }
        },
    )
}

/// Builds a page that shows one view of `etcdctl top` below the related charts.
pub(crate) async fn activity_page(source: &ReportSource, query: &PageQuery) -> Result<Page, Error> {
    // Members report only their present leases.
    let span = if query.page == "leases" { ReportSpan::ending_now(300, 100) } else { query.span() };
    let cluster = source.fetch_state(span).await?;
    let (view, heading) = match (query.page.as_str(), &query.get("by")[..]) {
        ("traffic", b"keys") => (TopView::Keys, "Busiest keys"),
        ("traffic", b"clients") => (TopView::Clients, "Clients"),
        ("traffic", _) => (TopView::Prefixes, "Prefixes"),
        ("latency", _) => (TopView::Slow, "Slow requests"),
        ("watches", _) => (TopView::Watches, "Present watchers by client"),
        ("leases", _) => (TopView::Leases, "Leases by TTL and prefix"),
        _ => (TopView::Events, "Events"),
    };

    let mut report = view.report(source, &cluster).await;
    let axis = TimeAxis::from_cluster(&cluster);
    let traffic_tabs = html! {
        @for (tab_view, name) in &TopView::ALL[..3] {
            (render_tab(&query.link_with(&[("by", name.as_bytes())]), name, *tab_view == view))
        }
    };
    let (charts, controls) = match view {
        _ if cluster.snapshot.is_some() => (html! {}, None),
        TopView::Slow => {
            let legend = html! {
                ul.legend { @for (color, name) in STAGE_COLORS { li class=(color) { (name) } } }
            };
            (render_charts(&cluster, &[REQUEST_LATENCY, WAL_SYNC_LATENCY, CPU_USAGE]), Some(legend))
        }
        TopView::Watches => (render_charts(&cluster, &[WATCHER_COUNT]), None),
        TopView::Leases => (html! {}, None),
        TopView::Events => {
            let timelines =
                axis.render_member_timelines(&cluster, &events::collect_events(&cluster));
            (render_card("Members", None, &timelines), None)
        }
        _ => {
            let charts = html! {
                (render_charts(&cluster, &[WRITE_RATE, RESPONSE_BYTE_RATE, RESIDENT_MEMORY]))
                (render_card("Requests by prefix", None, &axis.render_heatmap(query, &cluster)))
            };
            (charts, Some(traffic_tabs))
        }
    };

    let mut warnings = list_warnings(&cluster);
    if view == TopView::Leases {
        warnings.extend(promote_warning(&mut report, source.lease_staleness_warning().as_deref()));
    }
    let headline = match view {
        TopView::Watches if span.until > 0 && !source.is_snapshot() => {
            format!("The number of watchers {}.", span.describe_event_span())
        }
        _ => report.summary.clone(),
    };
    Ok(Page {
        headline,
        warnings,
        arguments: format_view_arguments(view, &cluster),
        body: html! { (charts) (render_card(heading, controls, &render_long_table(query, report))) },
    })
}

fn format_view_arguments(view: TopView, cluster: &InspectedCluster) -> String {
    let (_, name) = TopView::ALL[view as usize];
    match view {
        _ if cluster.snapshot.is_some() => format!("top --view {name} --limit 0"),
        TopView::Slow | TopView::Events => {
            format!("{name} {} --limit 0", format_span_flags("--since", cluster.span))
        }
        _ => format!("top --view {name} {} --limit 0", format_span_flags("--window", cluster.span)),
    }
}
