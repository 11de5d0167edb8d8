//! The command `archive status`.

use std::time::Duration;

use mainstay_archive::{Cause, Timeline, format_time};
use mainstay_cli::archive::Source;
use mainstay_cli::duration;
use mainstay_cli::json::{Json, Object};
use mainstay_cli::table::table;

use super::past::{Opened, warn};
use crate::Context;
use crate::context::OutputFormat;

const HEAD: [&str; 8] =
    ["TIMELINE", "CLUSTER", "BEGAN", "FROM", "TO", "REVISIONS", "BASES", "VERIFIED"];

pub(super) fn run(source: &Source, run: &mut Context<'_>) -> anyhow::Result<()> {
    let mut all = Opened::new(source)?.timelines;
    all.retain(|timeline| source.timeline.is_none_or(|number| number == timeline.listing.number));
    let text = match run.format {
        OutputFormat::Json => Json::List(all.iter().map(json).collect()).line(),
        _ => table(&HEAD, &all.iter().map(row).collect::<Vec<_>>()),
    };
    run.print_line(&text);
    for timeline in &all {
        if let Some(missing) = timeline.listing.missing() {
            warn(format_args!(
                "{missing} is missing; `archive verify --all` names the times that work"
            ));
        }
    }
    Ok(())
}

fn cause(timeline: &Timeline) -> &'static str {
    match timeline.last.cause() {
        Cause::First => "first",
        Cause::OtherHistory => "new history",
        Cause::Gap => "after a gap",
    }
}

fn row(timeline: &Timeline) -> Vec<String> {
    let (listing, end) = (&timeline.listing, timeline.last.bound);
    let first = listing.first_base();
    let verified = listing.verified.map(|it| {
        format!("{}, in {}", format_time(it.time), duration::format(Duration::from_millis(it.took)))
    });
    vec![
        listing.number.to_string(),
        format!("{:x}", timeline.last.cluster),
        cause(timeline).to_owned(),
        first.map_or_else(|| "no base yet".to_owned(), |base| format_time(base.time)),
        format_time(end.time),
        first.map(|base| format!("{} to {}", base.revision, end.revision)).unwrap_or_default(),
        listing.bases.len().to_string(),
        verified.unwrap_or_else(|| "never".to_owned()),
    ]
}

fn json(timeline: &Timeline) -> Json {
    let (listing, end) = (&timeline.listing, timeline.last.bound);
    let (first, time) = (listing.first_base(), |time| Json::Text(format_time(time)));
    Object::default()
        .number("timeline", listing.number)
        .text("cluster", &format!("{:x}", timeline.last.cluster))
        .text("began", cause(timeline))
        .opt("from", first.map(|base| time(base.time)))
        .with("to", time(end.time))
        .opt_number("firstRevision", first.map_or(0, |base| base.revision))
        .number("lastRevision", end.revision)
        .number("bases", listing.bases.len() as u64)
        .opt("verified", listing.verified.map(|it| time(it.time)))
        .opt_number("restoreMilliseconds", listing.verified.map_or(0, |it| it.took))
        .opt("missing", listing.missing().map(Json::Text))
        .end()
}
