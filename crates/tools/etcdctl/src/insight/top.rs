//! `etcdctl top`: refreshes the cluster's activity every second and handles keyboard input.

mod screen;

use std::io::IsTerminal as _;
use std::time::Duration;

use bytes::Bytes;
use mainstay_cli::insight::TopArgs;
use mainstay_diagnostics::history::{DecodedKeyHistory, HistoryQuery};
use mainstay_diagnostics::storage::StorageUsage;
use mainstay_diagnostics::{
    DiagnosticReport, Error, ReportSource, ReportSpan, TopView, total_request_counts,
};
use mainstay_env_os::StopSignals;
use mainstay_kube_objects::printable_json;
use ratatui::crossterm::event::{self, Event};

use crate::error::EtcdctlError;
use crate::output::print_line;
use crate::session::Session;
use screen::{ScreenData, TopScreen};

const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// How far back slow requests and events are listed.
const EVENT_SECONDS: u32 = 86_400;
/// The time covered by the request rate sparkline.
const TREND_SECONDS: u32 = 60;

/// Selects the data to fetch for the screen.
#[derive(Clone, Debug, PartialEq)]
struct ScreenQuery {
    view: TopView,
    span: ReportSpan,
    /// The keys and prefixes opened with Enter. The last one is on screen.
    detail_stack: Vec<DetailView>,
}

#[derive(Clone, Debug, PartialEq)]
enum DetailView {
    Key(Bytes),
    Prefix(Bytes),
}

pub(super) async fn run(session: &Session, args: &TopArgs) -> Result<(), EtcdctlError> {
    let selected_view = TopView::ALL
        .iter()
        .find(|(_, name)| args.view.as_deref() == Some(name))
        .map(|(view, _)| *view);
    let default_seconds = if args.at.is_some() { 60 } else { 10 };
    let span = ReportSpan {
        until: super::span_end_ms(args.at),
        seconds: args.window.map_or(default_seconds, super::saturating_seconds).max(1),
        periods: 10,
        event_seconds: EVENT_SECONDS,
    };

    let is_interactive = std::io::stdout().is_terminal() && std::io::stdin().is_terminal();
    if !is_interactive || super::is_json_output(session) {
        return print_once(session, args, selected_view, span).await;
    }

    let (source, _snapshot_copy) = super::open_source_quietly(session, &args.offline).await?;
    let query = ScreenQuery {
        view: selected_view.unwrap_or(TopView::Prefixes),
        span,
        detail_stack: Vec::new(),
    };
    // Fetch before taking over the terminal, so that a connection error is printed normally.
    let initial_data = fetch_screen_data(&source, &query).await?;
    let screen = TopScreen::new(query, initial_data, super::should_use_color());

    let result = run_event_loop(&source, screen).await;
    ratatui::restore();
    result.map_err(|error| EtcdctlError::general(format!("terminal error: {error}")))
}

async fn print_once(
    session: &Session,
    args: &TopArgs,
    selected_view: Option<TopView>,
    span: ReportSpan,
) -> Result<(), EtcdctlError> {
    let (source, _snapshot_copy) = super::open_source(session, &args.offline).await?;
    let cluster = source.fetch_state(span).await?;

    let mut reports = vec![("members", cluster.members_report(0))];
    for (view, name) in TopView::ALL {
        if selected_view.is_none_or(|selected_view| selected_view == view) {
            reports
                .push((name, view.report(&source, &cluster).await.limit_rows(args.limit as usize)));
        }
    }

    if selected_view.is_some() {
        let (_, view_report) = &reports[1];
        super::print_report(session, view_report);
    } else if super::is_json_output(session) {
        print_line(&printable_json(
            &reports.iter().map(|(name, report)| (*name, report.to_json())).collect(),
        ));
    } else {
        let format_section = |(name, report): &(&str, DiagnosticReport)| {
            format!("== {name} ==\n{}", report.to_text())
        };
        print_line(&reports.iter().map(format_section).collect::<Vec<_>>().join("\n\n"));
    }
    Ok(())
}

async fn fetch_screen_data(
    source: &ReportSource,
    query: &ScreenQuery,
) -> Result<ScreenData, Error> {
    let cluster = source.fetch_state(query.span).await?;
    let list_report = match query.detail_stack.last().cloned() {
        None => Ok(query.view.report(source, &cluster).await),
        Some(DetailView::Key(key)) => {
            let query = HistoryQuery { key, limit: 30, ..HistoryQuery::default() };
            DecodedKeyHistory::fetch(source, query).await.map(|history| history.report())
        }
        Some(DetailView::Prefix(prefix)) => {
            StorageUsage::fetch(source, prefix).await.map(|storage| storage.report().limit_rows(0))
        }
    };

    // The sparkline has one bar for every two seconds.
    let trend_span = ReportSpan {
        seconds: TREND_SECONDS,
        periods: TREND_SECONDS / 2,
        event_seconds: 0,
        ..query.span
    };
    let trend_state = source.fetch_state(trend_span).await?;
    let end_ms =
        trend_state.members.iter().map(|member| member.activity.until).max().unwrap_or_default();
    let request_rate_at = |time_ms: i64| {
        let periods = trend_state.members.iter().filter_map(|member| {
            member
                .activity
                .periods
                .iter()
                .find(|period| (period.start..period.end).contains(&time_ms))
        });
        periods
            .map(|period| {
                total_request_counts(period).requests * 1000 / period.end.abs_diff(period.start)
            })
            .sum()
    };
    let trend = (1..=TREND_SECONDS / 2)
        .rev()
        .map(|bars_ago| request_rate_at(end_ms - 2000 * i64::from(bars_ago)))
        .collect();

    Ok(ScreenData {
        members: cluster.members_report(0),
        list: list_report.unwrap_or_else(|error| {
            DiagnosticReport::new(format!("Cannot read the data: {error}."))
        }),
        trend,
    })
}

async fn run_event_loop(source: &ReportSource, mut screen: TopScreen) -> std::io::Result<()> {
    let mut terminal = ratatui::try_init()?;
    let mut signals = StopSignals::listen()?;
    let (sender, mut events) = tokio::sync::mpsc::channel(16);
    std::thread::spawn(move || {
        while let Ok(event) = event::read() {
            if sender.blocking_send(event).is_err() {
                break;
            }
        }
    });

    let mut fetch_delay = REFRESH_INTERVAL;
    loop {
        let query = screen.query.clone();
        let mut pending_fetch = Box::pin(async {
            tokio::time::sleep(fetch_delay).await;
            fetch_screen_data(source, &query).await
        });

        // Keep handling input while the fetch waits for a slow member.
        let has_fetched = loop {
            terminal.draw(|frame| screen.draw(frame))?;
            tokio::select! {
                data = &mut pending_fetch, if !screen.is_paused || fetch_delay.is_zero() => {
                    screen.update(data);
                    break true;
                }
                event = events.recv() => {
                    let Some(event) = event else { return Ok(()) };
                    if let Event::Key(key) = event {
                        let should_continue = screen.handle_key(key);
                        if !should_continue {
                            return Ok(());
                        }
                    }
                    if screen.query != query {
                        break false;
                    }
                }
                _ = signals.recv() => return Ok(()),
            }
        };

        drop(pending_fetch);
        // A changed query is fetched immediately, even while the screen is paused.
        fetch_delay = if has_fetched { REFRESH_INTERVAL } else { Duration::ZERO };
    }
}
