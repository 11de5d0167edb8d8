//! The command `archive status`.

use std::time::Duration;

use mainstay_archive::{Archive, Cause, Timeline, format_time};
use mainstay_cli::archive::Source;
use mainstay_cli::json::{Json, Object};
use mainstay_cli::table::table;
use mainstay_env::Clock as _;
use mainstay_types::format_duration;
use mainstay_types::limits::ARCHIVE_LAG_SECONDS_MAX;

use super::past::{Opened, warn};
use crate::Context;
use crate::context::OutputFormat;

const HEAD: [&str; 8] =
    ["TIMELINE", "CLUSTER", "BEGAN", "FROM", "RESTORABLE TO", "REVISIONS", "BASES", "VERIFIED"];

pub(super) fn run(source: &Source, run: &mut Context<'_>) -> anyhow::Result<()> {
    let Opened { archive, timelines: mut all, .. } = Opened::new(source)?;
    all.retain(|timeline| source.timeline.is_none_or(|number| number == timeline.listing.number));
    let keys: Vec<Keys> = all.iter().map(|timeline| keys(&archive, timeline)).collect();
    if run.format == OutputFormat::Json {
        run.print_line(&Json::List(all.iter().zip(&keys).map(json).collect()).line());
    } else {
        run.print_line(&table(&HEAD, &all.iter().map(row).collect::<Vec<_>>()));
        let is_encrypted = keys.iter().flatten().any(|(_, names)| !names.is_empty());
        for (timeline, keys) in all.iter().zip(&keys).filter(|_| is_encrypted) {
            for (from, names) in keys {
                let needs =
                    if names.is_empty() { "identity".to_owned() } else { names.join(" or ") };
                let (number, from) = (timeline.listing.number, format_time(*from));
                run.print_line(&format!("timeline {number} from {from} needs {needs}"));
            }
        }
    }
    let until = all.iter().map(Timeline::restorable_until).max().unwrap_or(0);
    if run.clock.wall().as_secs().saturating_sub(until / 1000) > ARCHIVE_LAG_SECONDS_MAX {
        warn(match until {
            0 => "nothing is known to be restorable".to_owned(),
            _ => format!("writes since {} are not known to be restorable", format_time(until)),
        });
    }
    for timeline in &all {
        if let Some(missing) = timeline.listing.missing() {
            warn(format_args!(
                "{missing} is missing; `archive verify --all` lists the times that can be restored"
            ));
        }
    }
    Ok(())
}

/// Times from which on a restore needs one of these keys.
type Keys = Vec<(u64, Vec<String>)>;

fn keys(archive: &Archive, timeline: &Timeline) -> Keys {
    let mut all = Keys::new();
    for (base, _) in &timeline.listing.bases {
        match archive.keys_of(&base.in_timeline(timeline.listing.number)) {
            Ok(names) if all.last().is_some_and(|(_, before)| *before == names) => {}
            Ok(names) => all.push((base.time, names)),
            Err(error) => warn(error),
        }
    }
    all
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
        format!("{}, in {}", format_time(it.time), format_duration(Duration::from_millis(it.took)))
    });
    let failed = listing.failure.map(|it| format!("FAILED at {}", format_time(it.time)));
    let until = timeline.restorable_until();
    vec![
        listing.number.to_string(),
        format!("{:x}", timeline.last.cluster),
        cause(timeline).to_owned(),
        first.map_or_else(|| "no base yet".to_owned(), |base| format_time(base.time)),
        if until > 0 { format_time(until) } else { "unknown".to_owned() },
        first.map(|base| format!("{} to {}", base.revision, end.revision)).unwrap_or_default(),
        listing.bases.len().to_string(),
        failed.or(verified).unwrap_or_else(|| "never".to_owned()),
    ]
}

fn json((timeline, keys): (&Timeline, &Keys)) -> Json {
    let (listing, end) = (&timeline.listing, timeline.last.bound);
    let (first, time) = (listing.first_base(), |time| Json::Text(format_time(time)));
    let span = |(from, names): &(u64, Vec<String>)| {
        let names = Json::List(names.iter().cloned().map(Json::Text).collect());
        Object::default().with("from", time(*from)).with("anyOf", names).end()
    };
    Object::default()
        .number("timeline", listing.number)
        .text("cluster", &format!("{:x}", timeline.last.cluster))
        .text("began", cause(timeline))
        .opt("from", first.map(|base| time(base.time)))
        .with("to", time(end.time))
        .opt("restorableUntil", Some(timeline.restorable_until()).filter(|it| *it > 0).map(time))
        .opt_number("firstRevision", first.map_or(0, |base| base.revision))
        .number("lastRevision", end.revision)
        .number("bases", listing.bases.len() as u64)
        .opt("verified", listing.verified.map(|it| time(it.time)))
        .opt_number("restoreMilliseconds", listing.verified.map_or(0, |it| it.took))
        .opt("verificationFailed", listing.failure.map(|it| time(it.time)))
        .with("keys", Json::List(keys.iter().map(span).collect()))
        .opt("missing", listing.missing().map(Json::Text))
        .end()
}
