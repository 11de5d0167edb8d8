//! The `archive changes` command, which replays an archive and prints the changed keys.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::Context as _;
use mainstay_archive::{ReplayTarget, Timeline, choose_timeline, format_time};
use mainstay_cli::archive::ArchiveChangesArgs;
use mainstay_cli::json::{Json, JsonObjectBuilder};
use mainstay_mvcc::MvccEvent;

use super::print_result;
use super::reader::{ArchiveReader, create_scratch_file, replay_progress, warn};
use super::selection::{KeySelector, format_key};
use crate::EtcdutlContext;
use crate::context::OutputFormat;

const CHANGE_KINDS: [&str; 3] = ["created", "changed", "deleted"];
const MINUTE_MS: u64 = 60_000;

/// The number of changes of each kind, in the order of `CHANGE_KINDS`.
type ChangeCounts = [u64; 3];

pub(super) fn run(
    args: &ArchiveChangesArgs,
    context: &mut EtcdutlContext<'_>,
) -> anyhow::Result<()> {
    let reader = ArchiveReader::new(&args.source)?;
    let scratch = create_scratch_file(&args.scratch)?;
    let timeline = select_requested_timeline(&reader, args)?;
    let first_base =
        timeline.listing.oldest_replayable_base().with_context(|| timeline.describe())?;
    let end_ms = timeline.last_object.bound.time;
    let since_ms = args.since.map(|time| time.0).filter(|time_ms| *time_ms >= first_base.time);
    let start_target = since_ms.map_or(ReplayTarget::Index(first_base.index), |time_ms| {
        ReplayTarget::Time(time_ms.min(end_ms))
    });

    // Show progress only for a summary, because the bar would garble the printed changes.
    let progress = if args.summary { replay_progress() } else { Arc::new(|_, _| {}) };
    let mut replay = reader.start_replay(timeline, start_target, &scratch.path, &progress)?;
    replay.run(start_target, &mut |_, _| {})?;

    let selector = KeySelector::new(&args.selection)?;
    let mut total_counts = ChangeCounts::default();
    let mut counts_by_minute = BTreeMap::<_, ChangeCounts>::new();
    let until_ms = args.until.map(|time| time.0).filter(|time_ms| *time_ms < end_ms);
    let end_target = until_ms.map_or(ReplayTarget::Latest, ReplayTarget::Time);
    replay.run(end_target, &mut |time_ms, event| {
        if selector.as_ref().is_some_and(|selector| !selector.matches(&event.key)) {
            return;
        }

        let kind_index = if event.deleted { 2 } else { usize::from(!event.created) };
        total_counts[kind_index] += 1;
        if args.summary {
            let minute = time_ms - time_ms % MINUTE_MS;
            let directory = key_directory(&event.key).to_vec();
            let counts = counts_by_minute.entry((minute, directory)).or_default();
            counts[kind_index] += 1;
        } else {
            print_change(context, time_ms, CHANGE_KINDS[kind_index], event);
        }
    })?;
    drop(replay);
    drop(progress);

    for ((minute, directory), counts) in counts_by_minute {
        let time = format_time(minute);
        let [created, changed, deleted] = counts;
        let mut json = JsonObjectBuilder::default()
            .text("time", &time)
            .with("directory", Json::from_bytes(&directory));
        for (kind, count) in CHANGE_KINDS.into_iter().zip(counts) {
            json = json.number(kind, count);
        }
        let summary = format!("{created:>7} created {changed:>7} changed {deleted:>7} deleted");
        print_result(context, json, &format!("{time} {summary}  {}", format_key(&directory)));
    }

    if context.format != OutputFormat::Json {
        let [created, changed, deleted] = total_counts;
        context.print_error(&format!("{created} created, {changed} changed, {deleted} deleted"));
    }
    Ok(())
}

/// Returns the newest timeline that overlaps the period from `--since` to `--until`.
fn select_requested_timeline<'a>(
    reader: &'a ArchiveReader,
    args: &ArchiveChangesArgs,
) -> anyhow::Result<&'a Timeline> {
    let overlaps_period = |timeline: &&Timeline| {
        let start_ms = timeline.listing.oldest_replayable_base().map(|base| base.time);
        args.since.is_none_or(|since| since.0 <= timeline.last_object.bound.time)
            && args.until.is_none_or(|until| start_ms <= Some(until.0))
    };
    let candidates: Vec<Timeline> =
        reader.timelines.readable.iter().filter(overlaps_period).cloned().collect();
    if args.source.timeline.is_some() || candidates.is_empty() {
        return reader.selected_timeline();
    }

    let chosen_number = choose_timeline(&candidates, ReplayTarget::Latest, None)?.listing.number;
    for other in candidates.iter().filter(|timeline| timeline.listing.number != chosen_number) {
        warn(format_args!("{}; pass --timeline to list its changes", other.describe()));
    }
    reader
        .timelines
        .readable
        .iter()
        .find(|timeline| timeline.listing.number == chosen_number)
        .context("the archive has no such timeline")
}

fn print_change(context: &mut EtcdutlContext<'_>, time_ms: u64, kind: &str, event: &MvccEvent) {
    let time = format_time(time_ms);
    let revision = event.revision.main;
    let json = JsonObjectBuilder::default()
        .text("time", &time)
        .number("revision", revision)
        .text("kind", kind);
    let text = format!("{time}  {revision:>8}  {kind}  {}", format_key(&event.key));
    print_result(context, json.with("key", Json::from_bytes(&event.key)), &text);
}

/// Returns the prefix of `key` up to and including its last slash.
fn key_directory(key: &[u8]) -> &[u8] {
    let last_slash = key.iter().rposition(|byte| *byte == b'/');
    &key[..last_slash.map_or(0, |index| index + 1)]
}
