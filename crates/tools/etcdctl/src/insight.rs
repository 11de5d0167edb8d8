//! The commands that show what a cluster holds and does (docs/insight.md).

mod settings;
mod top;

use std::ffi::OsStr;
use std::io::IsTerminal as _;
use std::os::unix::ffi::OsStrExt as _;
use std::time::Duration;

use bytes::Bytes;
use mainstay_cli::archive::Time;
use mainstay_cli::insight::{Console, Doctor, Du, Events, History, Insight, Offline, Show};
use mainstay_diagnostics::storage::{self, Storage};
use mainstay_diagnostics::{
    Report, Source, Span, State, doctor, events, history, one_line, shell_word, slow,
};
use mainstay_etcdutl::archive::SnapshotCopy;
use mainstay_kube_objects::{LineKind, Object, printable, printable_json};
use mainstay_proto::mainstaypb::{KeysRequest, keys_request::Order};
use ratatui::crossterm::style::Stylize as _;
use serde_json::{Value, json};

use crate::error::{BAD_FEATURE, Failure, status_text};
use crate::output::{OutputFormat, print_error, print_line};
use crate::session::Session;

impl From<mainstay_diagnostics::Error> for Failure {
    fn from(error: mainstay_diagnostics::Error) -> Failure {
        Failure::error(one_line(&match error {
            mainstay_diagnostics::Error::Call(status) => status_text(&status),
            other => other.to_string(),
        }))
    }
}

pub(crate) async fn run(session: &Session, command: &Insight) -> Result<(), Failure> {
    if matches!(session.printer.format, OutputFormat::Fields | OutputFormat::Protobuf) {
        return Err(Failure::new(
            BAD_FEATURE,
            "this command supports only the simple and json output formats",
        ));
    }
    match command {
        Insight::Show(line) => show(session, line).await,
        Insight::History(line) => history(session, line).await,
        Insight::Du(line) => du(session, line).await,
        Insight::Top(line) => top::run(session, line).await,
        Insight::Slow(line) => list_recent(session, line, slow::report).await,
        Insight::Events(line) => list_recent(session, line, events::report).await,
        Insight::Doctor(line) => match examine(session, line).await {
            Ok(0) => Ok(()),
            Ok(code) => Err(Failure::new(code, "")),
            Err(failure) => Err(Failure { code: doctor::UNKNOWN_EXIT_CODE, ..failure }),
        },
        Insight::Console(line) => console(session, line).await,
        Insight::Settings(line) => settings::run(session, line).await,
    }
}

/// Returns the source, and the copy of a snapshot, which must live as long.
async fn open_quietly(
    session: &Session,
    offline: &Offline,
) -> Result<(Source, Option<SnapshotCopy>), Failure> {
    let Some(path) = &offline.snapshot else {
        let client = session.client().await?;
        let timeout = session.flags.command_timeout;
        return Ok((
            Source::cluster(client, session.endpoints(), session.options(), timeout),
            None,
        ));
    };
    let _waiting = mainstay_cli::progress::wait("opening the snapshot");
    let copy = SnapshotCopy::open(path, offline.archive_keys.as_ref())
        .map_err(|why| Failure::error(format!("{why:#}")))?;
    Ok((Source::snapshot(&copy.machine), Some(copy)))
}

/// Like [`open_quietly`], and a scan shows its progress on a terminal.
async fn open(
    session: &Session,
    offline: &Offline,
) -> Result<(Source, Option<SnapshotCopy>), Failure> {
    let (source, copy) = open_quietly(session, offline).await?;
    let bar = std::sync::Mutex::new(None);
    let progress = move |done: u64, total: u64| {
        let Ok(mut bar) = bar.lock() else { return };
        if done < total {
            bar.get_or_insert_with(mainstay_cli::progress::percent)
                .set_position(done * 100 / total);
        } else {
            *bar = None;
        }
    };
    Ok((source.with_progress(progress), copy))
}

fn wants_json(session: &Session) -> bool {
    session.printer.format == OutputFormat::Json
}

fn print_report(session: &Session, report: &Report) {
    print_line(&if wants_json(session) { printable_json(&report.json()) } else { report.text() });
}

fn bytes(argument: &OsStr) -> Bytes {
    Bytes::copy_from_slice(argument.as_bytes())
}

fn seconds(duration: Duration) -> u32 {
    duration.as_secs().try_into().unwrap_or(u32::MAX)
}

fn until(at: Option<Time>) -> i64 {
    at.map_or(0, |time| time.0.cast_signed())
}

async fn show(session: &Session, line: &Show) -> Result<(), Failure> {
    let (source, _copy) = open(session, &line.offline).await?;
    let key = line.key.as_bytes();
    let Some(kv) = source.get(key, line.rev).await? else {
        let hint = format!("for a deleted key try: etcdctl history {}", shell_word(key));
        return Err(Failure::error(format!("{} does not exist; {hint}", printable(key))));
    };
    let object = match Object::decode(key, &kv.value, kv.mod_revision).reveal(line.reveal) {
        // The masks would replace the Secret's data.
        object if line.for_apply && object.is_masked() => {
            return Err(Failure::bad_args("--for-apply requires --reveal for a Secret"));
        }
        object if line.for_apply => object.for_apply(),
        object if line.show_managed_fields => object,
        object => object.without_managed_fields(),
    };
    let described = || json!({ "key": printable(key), "revision": kv.mod_revision, "type": object.describe(), "masked": object.is_masked(), "value": object.json() });
    match wants_json(session) {
        true if line.for_apply => print_line(&printable_json(&object.json())),
        true => print_line(&printable_json(&described())),
        false if line.for_apply => {
            let why =
                || format!("{} is not a Kubernetes object: {}", printable(key), object.describe());
            print_line(object.json_text().ok_or_else(|| Failure::error(why()))?.trim_end())
        }
        false => print_line(object.text().trim_end_matches('\n')),
    }
    let masked = object
        .is_masked()
        .then(|| "The content of this Secret is hidden. Pass --reveal to print it.".to_owned());
    source.staleness().into_iter().chain(masked).for_each(|note| print_error(&note));
    Ok(())
}

async fn history(session: &Session, line: &History) -> Result<(), Failure> {
    if line.deleted && !line.prefix {
        return Err(Failure::bad_args("--deleted requires --prefix"));
    }
    let (source, _copy) = open(session, &line.offline).await?;
    let key = bytes(&line.key);
    if line.prefix {
        let order = if line.deleted { Order::Deletion } else { Order::Change }.into();
        print_report(
            session,
            &storage::keys(
                &source,
                KeysRequest { prefix: key, order, limit: line.limit, ..Default::default() },
            )
            .await?,
        );
        return Ok(());
    }
    let history = history::History::fetch(&source, key, line.limit as usize, line.reveal).await?;
    let diffs = history.revisions().map(|(it, older)| {
        (it.revision, it.object.as_ref().zip(older).map(|(new, old)| new.changed_lines(old)))
    });
    let diffs = diffs.take(if line.diff { usize::MAX } else { 0 });
    if wants_json(session) {
        let mut report = history.report().json();
        for (at, (_, lines)) in diffs.enumerate() {
            report["rows"][at]["diff"] =
                lines.map_or(Value::Null, |lines| lines.iter().map(ToString::to_string).collect());
        }
        print_line(&printable_json(&report));
        return Ok(());
    }
    print_report(session, &history.report());
    for (revision, lines) in
        diffs.filter_map(|(revision, lines)| Some((revision, lines.filter(|it| !it.is_empty())?)))
    {
        print_line(&format!("\nrevision {revision}"));
        lines.iter().for_each(|line| {
            print_line(&match line.kind {
                LineKind::Removed if has_colors() => line.to_string().red().to_string(),
                LineKind::Added if has_colors() => line.to_string().green().to_string(),
                _ => line.to_string(),
            })
        });
    }
    Ok(())
}

fn has_colors() -> bool {
    std::io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|it| it.is_empty())
}

async fn du(session: &Session, line: &Du) -> Result<(), Failure> {
    let (source, _copy) = open(session, &line.offline).await?;
    let prefix = line.prefix.as_deref().map(bytes).unwrap_or_default();
    if line.keys {
        let request = KeysRequest {
            prefix,
            order: Order::Size.into(),
            limit: line.limit,
            ..Default::default()
        };
        print_report(session, &storage::keys(&source, request).await?);
        return Ok(());
    }
    let storage = Storage::fetch(&source, prefix).await?;
    let report = storage.report().limit(line.limit as usize);
    if !wants_json(session) {
        print_line(&report.text());
        return Ok(());
    }
    let mut report = report.json();
    if let Some((db, parts)) = storage.parts() {
        report["db"] =
            parts.into_iter().map(|(name, bytes)| (name.replace(' ', "_"), bytes)).collect();
        (report["db"]["size"], report["db"]["quota"]) = (db.bytes.into(), db.quota.into());
    }
    print_line(&printable_json(&report));
    Ok(())
}

async fn list_recent(
    session: &Session,
    line: &Events,
    report: fn(&State) -> Report,
) -> Result<(), Failure> {
    let (source, _) = open(session, &Offline::default()).await?;
    let state = source
        .state(Span {
            until: until(line.at),
            event_seconds: seconds(line.since),
            ..Span::last(1, 1)
        })
        .await?;
    print_report(session, &report(&state).limit(line.limit as usize));
    Ok(())
}

async fn examine(session: &Session, line: &Doctor) -> Result<u8, Failure> {
    let (source, _copy) = open(session, &line.offline).await?;
    let diagnosis = doctor::examine(&source, line.values).await?;
    print_line(&if wants_json(session) {
        printable_json(&diagnosis.json())
    } else {
        diagnosis.text()
    });
    Ok(diagnosis.exit_code())
}

async fn console(session: &Session, line: &Console) -> Result<(), Failure> {
    let (source, _copy) = open_quietly(session, &line.offline).await?;
    let name = line
        .offline
        .snapshot
        .as_ref()
        .map_or_else(|| session.endpoints().join(", "), |path| path.display().to_string());
    let failed = |why| {
        Failure::error(format!("the console cannot listen on port {} (--port): {why}", line.port))
    };
    let listener = mainstay_console::listen(line.port).await.map_err(failed)?;
    let port = listener.local_addr().map_err(failed)?.port();
    let is_json = wants_json(session);
    if !is_json {
        print_line(&format!(
            "The console is read-only. Press Ctrl-C to stop it.\nFrom another machine, first \
             run: ssh -L {port}:127.0.0.1:{port} THIS-HOST"
        ));
    }
    let announce = move |link: &str| {
        print_line(&if is_json {
            json!({ "link": link }).to_string()
        } else {
            format!("This link works once: {link}")
        })
    };
    mainstay_console::serve(listener, source, name, Box::new(announce)).await.map_err(failed)
}
