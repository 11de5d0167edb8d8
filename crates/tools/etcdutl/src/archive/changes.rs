//! The command `archive changes`, which prints the events of a replay.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::Context as _;
use mainstay_archive::{Target, Timeline, choose, format_time};
use mainstay_cli::archive::Changes;
use mainstay_cli::json::{Json, Object};
use mainstay_mvcc::Event;

use super::past::{Opened, progress, scratch_file, warn};
use super::print;
use super::selection::{Selector, show_key};
use crate::Context;
use crate::context::OutputFormat;

const KINDS: [&str; 3] = ["created", "changed", "deleted"];
const MINUTE: u64 = 60_000;

/// Changes of each kind.
type Counts = [u64; 3];

pub(super) fn run(line: &Changes, run: &mut Context<'_>) -> anyhow::Result<()> {
    let opened = Opened::new(&line.source)?;
    let scratch = scratch_file(&line.scratch)?;
    let timeline = timeline(&opened, line)?;
    let first = timeline.listing.first_base().with_context(|| timeline.describe())?;
    let end = timeline.last.bound.time;
    let since = line.since.map(|it| it.0).filter(|since| *since >= first.time);
    let since = since.map_or(Target::Index(first.index), |since| Target::Time(since.min(end)));
    // A bar and the lines of changes would overwrite each other.
    let shown = if line.summary { progress() } else { Arc::new(|_, _| {}) };
    let mut replay = opened.begin(timeline, since, &scratch.path, &shown)?;
    replay.run(since, &mut |_, _| {})?;
    let selector = Selector::new(&line.selection)?;
    let mut total = Counts::default();
    let mut by_minute = BTreeMap::<_, Counts>::new();
    let until =
        line.until.map(|it| it.0).filter(|until| *until < end).map_or(Target::Latest, Target::Time);
    replay.run(until, &mut |time, event| {
        if selector.as_ref().is_some_and(|selector| !selector.has(&event.key)) {
            return;
        }
        let kind = if event.deleted { 2 } else { usize::from(event.prev.is_some()) };
        total[kind] += 1;
        if line.summary {
            by_minute.entry((time - time % MINUTE, directory(&event.key).to_vec())).or_default()
                [kind] += 1;
        } else {
            print_change(run, time, KINDS[kind], event);
        }
    })?;
    drop((replay, shown));
    for ((minute, directory), counts) in by_minute {
        let time = format_time(minute);
        let [created, changed, deleted] = counts;
        let json = Object::default().text("time", &time).with("directory", Json::bytes(&directory));
        let json = KINDS.into_iter().zip(counts).fold(json, |json, (kind, n)| json.number(kind, n));
        let counts = format!("{created:>7} created {changed:>7} changed {deleted:>7} deleted");
        print(run, json, &format!("{time} {counts}  {}", show_key(&directory)));
    }
    if run.format != OutputFormat::Json {
        let [created, changed, deleted] = total;
        run.print_error(&format!("{created} created, {changed} changed, {deleted} deleted"));
    }
    Ok(())
}

/// Returns the newest timeline that has a part of the time span.
fn timeline<'a>(opened: &'a Opened, line: &Changes) -> anyhow::Result<&'a Timeline> {
    let is_within = |timeline: &&Timeline| {
        let first = timeline.listing.first_base().map(|base| base.time);
        line.since.is_none_or(|since| since.0 <= timeline.last.bound.time)
            && line.until.is_none_or(|until| first <= Some(until.0))
    };
    let within: Vec<Timeline> = opened.timelines.iter().filter(is_within).cloned().collect();
    if line.source.timeline.is_some() || within.is_empty() {
        return opened.newest();
    }
    let chosen = choose(&within, Target::Latest, None)?.listing.number;
    for other in within.iter().filter(|it| it.listing.number != chosen) {
        warn(format_args!("{}; pass --timeline to list its changes", other.describe()));
    }
    let chosen = opened.timelines.iter().find(|it| it.listing.number == chosen);
    chosen.context("the archive has no such timeline")
}

fn print_change(run: &mut Context<'_>, time: u64, kind: &str, event: &Event) {
    let time = format_time(time);
    let revision = event.revision.main;
    let json =
        Object::default().text("time", &time).number("revision", revision).text("kind", kind);
    let text = format!("{time}  {revision:>8}  {kind}  {}", show_key(&event.key));
    print(run, json.with("key", Json::bytes(&event.key)), &text);
}

/// Returns a key up to its last slash.
fn directory(key: &[u8]) -> &[u8] {
    &key[..key.iter().rposition(|byte| *byte == b'/').map_or(0, |at| at + 1)]
}
