//! The commands `archive`, which read a continuous backup (docs/archive.md).

mod changes;
mod past;
mod selection;
mod status;

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use mainstay_archive::{Scope, Timeline, format_time, free_revision, is_superseded};
use mainstay_cli::archive::{Archive, Export, Get, Promote, Prune, Verify};
use mainstay_cli::json::{Object, message_fields};
use mainstay_cli::standby;
use mainstay_env::Clock as _;
use mainstay_kube_objects::printable_text;
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::format_bytes;
use mainstay_types::format_duration;
use mainstay_types::limits::ARCHIVE_LAG_SECONDS_MAX;

use crate::context::OutputFormat;
use crate::scratch::ScratchFile;
use crate::{Context, Failure};
use past::{Opened, scratch_file, warn};

pub use past::{History, KeyChange, Past, SnapshotCopy};
pub use selection::{Selector, show_key};

/// Runs a command that needs no cluster.
///
/// # Errors
/// The archive cannot be read, or does not have what is asked for.
pub fn run(command: &Archive, run: &mut Context<'_>) -> Result<(), Failure> {
    run.refuse_protobuf()?;
    let result = match command {
        Archive::Status(source) => status::run(source, run),
        Archive::Export(line) => export(line, run),
        Archive::Changes(line) => changes::run(line, run),
        Archive::Get(line) => get(line, run),
        Archive::Verify(line) => verify(line, run),
        Archive::Prune(line) => prune(line, run),
        Archive::Promote(line) => promote(line, run),
        Archive::Undo(_) => Err(anyhow!("undo writes to a cluster: run etcdctl archive undo")),
    };
    // An error may quote a response of the store.
    result.map_err(|error| Failure::error(printable_text(&format!("{error:#}"))))
}

/// Prints a result as JSON, or else as text.
fn print(run: &mut Context<'_>, json: Object, text: &str) {
    let json = json.end().line();
    run.print_line(if run.format == OutputFormat::Json { &json } else { text });
}

fn export(line: &Export, run: &mut Context<'_>) -> anyhow::Result<()> {
    let file = line.file.as_deref().context("specify the name of the file to write")?;
    let target = past::target(line.moment)?;
    let opened = Opened::new(&line.source)?;
    let part = ScratchFile::for_name(file)?;
    let replay = opened.replay(target, &part.path)?;
    past::doubt(&replay, target).into_iter().for_each(warn);
    let reached = replay.reached();
    let has_alarms = !replay.machine().alarms().list(0).is_empty();
    let highest = opened.timelines.iter().map(|it| it.last.bound.revision).max().unwrap_or(0);
    let revision = match line.bump_revision {
        Some(by) => reached.revision.saturating_add_unsigned(by),
        None => free_revision(highest, run.clock.wall()),
    };
    replay.into_snapshot(revision)?;
    part.give_name(file)?;
    let time = format_time(reached.time);
    let file = file.display();
    let mut text = format!("exported revision {} of {time} to {file}", reached.revision);
    if has_alarms {
        text.push_str("; its alarms are dropped");
    }
    if revision > reached.revision {
        text += &format!(
            "\nnew revisions start after {revision}; older ones are marked as compacted, so \
             every watcher must list again"
        );
    }
    let json = Object::default().number("revision", reached.revision).text("time", &time);
    print(run, json.number("newRevision", revision), &text);
    Ok(())
}

fn get(line: &Get, run: &mut Context<'_>) -> anyhow::Result<()> {
    let key = line.key.as_deref().context("specify a key")?;
    let past = Past::open(&line.source, line.moment, &line.scratch)?;
    past.doubt.iter().for_each(warn);
    let mut kvs = past.read(&Selector::of_key(key.as_bytes(), line.prefix))?;
    if line.keys_only {
        kvs.iter_mut().for_each(|kv| kv.value.clear());
    }
    if run.format == OutputFormat::Json {
        let header = Some(pb::ResponseHeader { revision: past.revision(), ..Default::default() });
        let response = pb::RangeResponse { header, count: kvs.len() as i64, kvs, more: false };
        run.print_line(&message_fields(&response, false).end().line());
        return Ok(());
    }
    for kv in kvs {
        if !line.print_value_only {
            run.print_bytes(&kv.key);
        }
        run.print_bytes(&kv.value);
    }
    Ok(())
}

fn verify(line: &Verify, run: &mut Context<'_>) -> anyhow::Result<()> {
    let opened = Opened::new(&line.source)?;
    let scratch = scratch_file(&line.scratch)?;
    let timeline = opened.newest()?;
    let begun = run.clock.wall();
    // A newer timeline that cannot be read must not pass for the verification of an older one.
    ensure!(
        line.source.timeline.is_some() || opened.is_newest(timeline),
        "the newest timeline cannot be read"
    );
    let scope = match (line.all, line.accept) {
        (true, _) => Scope::All,
        (_, true) => Scope::Accept,
        _ => Scope::New,
    };
    let place = ((&opened.disk, &*scratch.path), &run.clock as _);
    let verified =
        mainstay_archive::verify(&opened.archive, timeline, scope, place, &past::progress())?;
    verified.locked.iter().for_each(|error| warn(format_args!("a base was skipped: {error}")));
    if let Some(error) = &verified.not_recorded {
        warn(format_args!("the result could not be recorded in the archive: {error}"));
    }
    let number = timeline.listing.number;
    let end = verified.end;
    let took = verified.verification.took;
    let time = format_time(end.time);
    let compared = verified.bases_compared;
    let text = format!(
        "timeline {number} restores to revision {} of {time}, in {}\nbases that match the \
         replay from the previous base: {compared}",
        end.revision,
        format_duration(Duration::from_millis(took)),
    );
    let json = Object::default().number("timeline", number).number("revision", end.revision);
    let json = json.text("time", &time).number("basesCompared", compared as u64);
    print(run, json.number("restoreMilliseconds", took), &text);
    let usual = line.source.timeline.map_or(ARCHIVE_LAG_SECONDS_MAX, |_| 0);
    let max_age = line.max_age.unwrap_or(Duration::from_secs(usual));
    let complete_until = timeline.last.complete_until();
    let age = begun.saturating_sub(Duration::from_millis(complete_until));
    ensure!(
        max_age.is_zero() || age <= max_age,
        "the archive may be missing all writes since {}: check the members' logs. If the \
         cluster is stopped, pass --max-age=0",
        format_time(complete_until)
    );
    ensure!(
        verified.locked.is_empty(),
        "the latest state can be restored, but some earlier bases could not be read and were not \
         checked: provide the keys or the access that the warnings name"
    );
    Ok(())
}

fn prune(line: &Prune, run: &mut Context<'_>) -> anyhow::Result<()> {
    let number =
        line.source.timeline.context("pass --timeline with a number from archive status")?;
    let archive = past::open(&line.source)?;
    let objects = archive.objects(number)?;
    ensure!(!objects.is_empty(), "the archive has no timeline {number}");
    ensure!(
        line.force || !line.apply || is_superseded(&archive, number)?,
        "timeline {number} is the last one written to, or was written to recently, and a \
         cluster may still need it. It may be the only copy of that cluster's data: save it with \
         `archive export --timeline {number} --latest FILE`, then pass --force"
    );
    if line.apply && !line.force {
        check_successor(&archive, number).with_context(|| {
            format!("timeline {number} may be the last usable backup, so nothing was deleted")
        })?;
    }
    let count = objects.len();
    let bytes = objects.iter().map(|object| object.bytes).sum();
    let what = format!("timeline {number}: {count} objects, {}", format_bytes(bytes));
    let text = if line.apply {
        objects.iter().try_for_each(|object| archive.delete(&object.name))?;
        format!("deleted {what}")
    } else {
        format!(
            "would delete {what}. Other timelines may not contain its data. Nothing was changed \
             (pass --apply)"
        )
    };
    let json = Object::default().number("objects", count as u64).number("bytes", bytes);
    print(run, json.opt_true("deleted", line.apply), &text);
    Ok(())
}

/// Fails unless the timeline that was written last, apart from `pruned`, can be read back.
fn check_successor(archive: &mainstay_archive::Archive, pruned: u32) -> anyhow::Result<()> {
    let others = archive.timelines()?.into_iter().filter(|number| *number != pruned);
    let readable = others.filter_map(|number| Timeline::read(archive, number).ok().flatten());
    let successor = readable.max_by_key(|timeline| timeline.last.bound.time);
    let successor = successor.context("no other timeline can be read")?;
    if let Ok(Some(timeline)) = Timeline::read(archive, pruned) {
        ensure!(
            timeline.last.bound.time <= successor.last.bound.time,
            "no later timeline can be read"
        );
    }
    Ok(successor.read_back(archive, &*past::progress())?)
}

fn promote(line: &Promote, run: &mut Context<'_>) -> anyhow::Result<()> {
    let ask = || {
        let directory = File::open(line.data_dir.join(standby::DIRECTORY))?;
        let mut socket = UnixStream::connect(standby::socket_in(&directory))?;
        socket.write_all(&[if line.force { standby::FORCE } else { standby::PROMOTE }])?;
        std::io::Result::Ok(socket)
    };
    let mut socket =
        ask().with_context(|| format!("no standby is running in {}", line.data_dir.display()))?;
    let mut response = String::new();
    socket.read_to_string(&mut response)?;
    match response.strip_prefix(standby::DONE) {
        Some(text) => print(run, Object::default().text("result", text), text),
        None if response.is_empty() => {
            bail!("the standby has exited: check its log and start it again")
        }
        None => bail!(response),
    }
    Ok(())
}
