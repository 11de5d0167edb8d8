//! `etcdctl top`: fetches the lists once per second, and follows the keyboard.

mod screen;

use std::io::IsTerminal as _;
use std::time::Duration;

use bytes::Bytes;
use mainstay_cli::insight::Top;
use mainstay_diagnostics::history::History;
use mainstay_diagnostics::storage::Storage;
use mainstay_diagnostics::{Error, Report, Source, Span, View, all_requests};
use mainstay_env_os::StopSignals;
use mainstay_kube_objects::printable_json;
use ratatui::crossterm::event::{self, Event};

use crate::error::Failure;
use crate::output::print_line;
use crate::session::Session;
use screen::{Data, Screen};

const REFRESH: Duration = Duration::from_secs(1);
/// Slow requests and events are listed for this long.
const EVENT_SECONDS: u32 = 86_400;
/// Seconds that the line of requests shows.
const TREND_SECONDS: u32 = 60;

/// What the screen wants to show.
#[derive(Clone, Debug, PartialEq)]
struct Question {
    view: View,
    span: Span,
    /// What Enter has opened, the newest last.
    opened: Vec<Opened>,
}

#[derive(Clone, Debug, PartialEq)]
enum Opened {
    Key(Bytes),
    Prefix(Bytes),
}

pub(super) async fn run(session: &Session, line: &Top) -> Result<(), Failure> {
    let chosen =
        View::ALL.iter().find(|(_, name)| line.view.as_deref() == Some(name)).map(|it| it.0);
    let seconds =
        line.window.map_or(if line.at.is_some() { 60 } else { 10 }, super::seconds).max(1);
    let span =
        Span { until: super::until(line.at), seconds, periods: 10, event_seconds: EVENT_SECONDS };
    if !std::io::stdout().is_terminal()
        || !std::io::stdin().is_terminal()
        || super::wants_json(session)
    {
        return print_once(session, line, chosen, span).await;
    }
    let (source, _copy) = super::open_quietly(session, &line.offline).await?;
    let question = Question { view: chosen.unwrap_or(View::Prefixes), span, opened: Vec::new() };
    // An error of the first attempt goes to the shell.
    let first = fetch(&source, &question).await?;
    let result = follow(&source, Screen::new(question, first, super::has_colors())).await;
    ratatui::restore();
    result.map_err(|why| Failure::error(format!("terminal error: {why}")))
}

async fn print_once(
    session: &Session,
    line: &Top,
    chosen: Option<View>,
    span: Span,
) -> Result<(), Failure> {
    let (source, _copy) = super::open(session, &line.offline).await?;
    let state = source.state(span).await?;
    let mut reports = vec![("members", state.members_report(0))];
    for (view, name) in
        View::ALL.into_iter().filter(|(view, _)| chosen.is_none_or(|it| it == *view))
    {
        reports.push((name, view.report(&source, &state).await.limit(line.limit as usize)));
    }
    if chosen.is_some() {
        super::print_report(session, &reports[1].1);
    } else if super::wants_json(session) {
        print_line(&printable_json(
            &reports.iter().map(|(name, report)| (*name, report.json())).collect(),
        ));
    } else {
        let section = |(name, report): &(&str, Report)| format!("== {name} ==\n{}", report.text());
        print_line(&reports.iter().map(section).collect::<Vec<_>>().join("\n\n"));
    }
    Ok(())
}

async fn fetch(source: &Source, question: &Question) -> Result<Data, Error> {
    let state = source.state(question.span).await?;
    let list = match question.opened.last().cloned() {
        None => Ok(question.view.report(source, &state).await),
        Some(Opened::Key(key)) => {
            History::fetch(source, key, 30, false).await.map(|it| it.report())
        }
        Some(Opened::Prefix(prefix)) => Storage::fetch(source, prefix).await.map(|it| it.report()),
    };
    let recent = source
        .state(Span {
            seconds: TREND_SECONDS,
            periods: TREND_SECONDS / 2,
            event_seconds: 0,
            ..question.span
        })
        .await?;
    let end = recent.members.iter().map(|it| it.activity.until).max().unwrap_or_default();
    let rate_at = |time: i64| {
        let periods = recent.members.iter().filter_map(|it| {
            it.activity.periods.iter().find(|it| (it.start..it.end).contains(&time))
        });
        periods.map(|it| all_requests(it).requests * 1000 / it.end.abs_diff(it.start)).sum()
    };
    let trend =
        (1..=TREND_SECONDS / 2).rev().map(|ago| rate_at(end - 2000 * i64::from(ago))).collect();
    Ok(Data {
        members: state.members_report(0),
        list: list.unwrap_or_else(|why| Report::new(format!("Cannot read the data: {why}."))),
        trend,
    })
}

async fn follow(source: &Source, mut screen: Screen) -> std::io::Result<()> {
    let mut terminal = ratatui::try_init()?;
    let mut signals = StopSignals::listen()?;
    let (sender, mut events) = tokio::sync::mpsc::channel(16);
    std::thread::spawn(move || {
        while event::read().is_ok_and(|event| sender.blocking_send(event).is_ok()) {}
    });
    let mut pause = REFRESH;
    loop {
        let question = screen.question.clone();
        let mut next = Box::pin(async {
            tokio::time::sleep(pause).await;
            fetch(source, &question).await
        });
        // Keys work while a member lets the call wait.
        let is_answered = loop {
            terminal.draw(|frame| screen.draw(frame))?;
            tokio::select! {
                data = &mut next, if !screen.is_paused || pause.is_zero() => {
                    screen.update(data);
                    break true;
                }
                event = events.recv() => match event {
                    Some(Event::Key(key)) if !screen.press(key) => return Ok(()),
                    Some(_) if screen.question != question => break false,
                    Some(_) => {}
                    None => return Ok(()),
                },
                _ = signals.recv() => return Ok(()),
            }
        };
        drop(next);
        pause = if is_answered { REFRESH } else { Duration::ZERO };
    }
}
