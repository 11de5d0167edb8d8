//! The command `archive status`.

use std::time::Duration;

use anyhow::{anyhow, bail, ensure};
use mainstay_archive::{
    Archive, ArchiveError, Cause, Health, Target, Timeline, choose, format_time,
};
use mainstay_cli::archive::Source;
use mainstay_cli::json::{Json, Object};
use mainstay_cli::table::table;
use mainstay_env::Clock as _;
use mainstay_types::format_duration;
use mainstay_types::limits::ARCHIVE_LAG_SECONDS_MAX;

use super::past::{Opened, progress, warn};
use crate::Context;
use crate::context::OutputFormat;

const HEAD: [&str; 8] =
    ["TIMELINE", "CLUSTER", "BEGAN", "FROM", "RESTORABLE TO", "REVISIONS", "BASES", "VERIFIED"];

/// Lists the timelines, and fails unless the newest one, or that of `--timeline`, is a healthy backup.
pub(super) fn run(source: &Source, run: &mut Context<'_>) -> anyhow::Result<()> {
    // Taken first, so that a slow download does not count as lag.
    let now = run.clock.wall().as_millis() as u64;
    let opened = Opened::new(source)?;
    let checked = opened.newest()?;
    let mut shown: Vec<&Timeline> = opened.timelines.iter().collect();
    shown.retain(|timeline| source.timeline.is_none_or(|number| number == timeline.listing.number));
    let keys: Vec<Keys> = shown.iter().map(|timeline| keys(&opened.archive, timeline)).collect();

    // Somebody who is about to restore needs the table, and should not wait for the download.
    if run.format != OutputFormat::Json {
        print_table(&shown, &keys, run);
    }
    let read_back = checked.read_back(&opened.archive, &*progress());
    if run.format == OutputFormat::Json {
        let objects = shown.iter().zip(&keys).map(|(timeline, keys)| {
            let has_failed =
                read_back.is_err() && timeline.listing.number == checked.listing.number;
            json(timeline, keys, if has_failed { 0 } else { timeline.restorable_until() })
        });
        run.print_line(&Json::List(objects.collect()).line());
    }
    for missing in shown.iter().filter_map(|timeline| timeline.listing.missing()) {
        warn(format_args!(
            "{missing} is missing; `archive verify --all` lists the times that can be restored"
        ));
    }

    ensure!(
        source.timeline.is_some() || opened.is_newest(checked),
        "the newest timeline cannot be read"
    );
    if let Err(error) = read_back {
        let advice = match error {
            ArchiveError::Damaged { .. } => {
                "; run etcdctl archive verify, which requests a new base"
            }
            _ => "",
        };
        bail!("timeline {} is not known to be restorable: {error}{advice}", checked.listing.number);
    }
    check_health(&opened.timelines, checked, now)
}

fn check_health(all: &[Timeline], checked: &Timeline, now: u64) -> anyhow::Result<()> {
    let is_growing = |timeline: &Timeline| {
        now.saturating_sub(timeline.last.bound.time) <= ARCHIVE_LAG_SECONDS_MAX * 1000
    };
    // A timeline that another one has replaced is expected to be old.
    if !is_growing(checked)
        && all.iter().any(|other| other.last.bound.time > checked.last.bound.time)
    {
        return Ok(());
    }

    let growing: Vec<Timeline> =
        all.iter().filter(|timeline| is_growing(timeline)).cloned().collect();
    let health = Health {
        restorable_until: checked.restorable_until(),
        has_conflict: growing.len() > 1 && choose(&growing, Target::Latest, None).is_err(),
        ..checked.listing.health()
    };
    health.check(now).map_err(|problem| {
        anyhow!("{problem}. {} Next: {}", problem.explanation(), problem.remedy())
    })
}

fn print_table(timelines: &[&Timeline], keys: &[Keys], run: &mut Context<'_>) {
    run.print_line(&table(&HEAD, &timelines.iter().copied().map(row).collect::<Vec<_>>()));

    let is_encrypted = keys.iter().flatten().any(|(_, names)| !names.is_empty());
    for (timeline, keys) in timelines.iter().zip(keys).filter(|_| is_encrypted) {
        let number = timeline.listing.number;
        for (from, names) in keys {
            let needs = if names.is_empty() { "identity".to_owned() } else { names.join(" or ") };
            run.print_line(&format!("timeline {number} from {} needs {needs}", format_time(*from)));
        }
    }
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
    let listing = &timeline.listing;
    let end = timeline.last.bound;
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

fn json(timeline: &Timeline, keys: &Keys, restorable_until: u64) -> Json {
    let listing = &timeline.listing;
    let end = timeline.last.bound;
    let first = listing.first_base();
    let time = |time| Json::Text(format_time(time));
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
        .opt("restorableUntil", Some(restorable_until).filter(|it| *it > 0).map(time))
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
