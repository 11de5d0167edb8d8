//! Commands that inspect the contents and activity of a cluster (docs/insight.md).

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
        let message = match error {
            mainstay_diagnostics::Error::Call(status) => status_text(&status),
            error => error.to_string(),
        };
        Failure::error(one_line(&message))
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
        Insight::Show(args) => run_show(session, args).await,
        Insight::History(args) => run_history(session, args).await,
        Insight::Du(args) => run_du(session, args).await,
        Insight::Top(args) => top::run(session, args).await,
        Insight::Slow(args) => print_recent_events(session, args, slow::report).await,
        Insight::Events(args) => print_recent_events(session, args, events::report).await,
        Insight::Doctor(args) => match run_doctor(session, args).await {
            Ok(0) => Ok(()),
            Ok(code) => Err(Failure::new(code, "")),
            Err(failure) => Err(Failure { code: doctor::UNKNOWN_EXIT_CODE, ..failure }),
        },
        Insight::Console(args) => run_console(session, args).await,
        Insight::Settings(args) => settings::run(session, args).await,
    }
}

/// Connects to the cluster or opens a snapshot. A returned snapshot copy must outlive the source.
async fn open_source_quietly(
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

    let _spinner = mainstay_cli::progress::wait("opening the snapshot");
    let snapshot_copy = SnapshotCopy::open(path, offline.archive_keys.as_ref())
        .map_err(|error| Failure::error(format!("{error:#}")))?;
    Ok((Source::snapshot(&snapshot_copy.machine), Some(snapshot_copy)))
}

/// Like [`open_source_quietly`], but scans show a progress bar on a terminal.
async fn open_source(
    session: &Session,
    offline: &Offline,
) -> Result<(Source, Option<SnapshotCopy>), Failure> {
    let (source, snapshot_copy) = open_source_quietly(session, offline).await?;

    let progress_bar = std::sync::Mutex::new(None);
    let report_progress = move |scanned_count: u64, total_count: u64| {
        let Ok(mut progress_bar) = progress_bar.lock() else { return };
        if scanned_count < total_count {
            progress_bar
                .get_or_insert_with(mainstay_cli::progress::percent)
                .set_position(scanned_count * 100 / total_count);
        } else {
            *progress_bar = None;
        }
    };
    Ok((source.with_progress(report_progress), snapshot_copy))
}

fn is_json_output(session: &Session) -> bool {
    session.printer.format == OutputFormat::Json
}

fn print_report(session: &Session, report: &Report) {
    let output =
        if is_json_output(session) { printable_json(&report.json()) } else { report.text() };
    print_line(&output);
}

fn argument_to_bytes(argument: &OsStr) -> Bytes {
    Bytes::copy_from_slice(argument.as_bytes())
}

fn saturating_seconds(duration: Duration) -> u32 {
    duration.as_secs().try_into().unwrap_or(u32::MAX)
}

/// Converts `--at` to the end of a span in Unix milliseconds, where 0 means now.
fn span_end_ms(end_time: Option<Time>) -> i64 {
    end_time.map_or(0, |time| time.0.cast_signed())
}

async fn run_show(session: &Session, args: &Show) -> Result<(), Failure> {
    let (source, _snapshot_copy) = open_source(session, &args.offline).await?;
    let key = args.key.as_bytes();
    let Some(kv) = source.get(key, args.rev).await? else {
        let hint = format!("for a deleted key try: etcdctl history {}", shell_word(key));
        return Err(Failure::error(format!("{} does not exist; {hint}", printable(key))));
    };

    let object = match Object::decode(key, &kv.value, kv.mod_revision).reveal(args.reveal) {
        // Applying a masked Secret would overwrite its data with the placeholders.
        object if args.for_apply && object.is_masked() => {
            return Err(Failure::bad_args("--for-apply requires --reveal for a Secret"));
        }
        object if args.for_apply => object.for_apply(),
        object if args.show_managed_fields => object,
        object => object.without_managed_fields(),
    };

    if is_json_output(session) {
        let document = if args.for_apply {
            object.json()
        } else {
            json!({
                "key": printable(key),
                "revision": kv.mod_revision,
                "type": object.describe(),
                "masked": object.is_masked(),
                "value": object.json(),
            })
        };
        print_line(&printable_json(&document));
    } else if args.for_apply {
        let Some(manifest) = object.json_text() else {
            let message =
                format!("{} is not a Kubernetes object: {}", printable(key), object.describe());
            return Err(Failure::error(message));
        };
        print_line(manifest.trim_end());
    } else {
        print_line(object.text().trim_end_matches('\n'));
    }

    if let Some(warning) = source.staleness() {
        print_error(&warning);
    }
    if object.is_masked() {
        print_error("The content of this Secret is hidden. Pass --reveal to print it.");
    }
    Ok(())
}

async fn run_history(session: &Session, args: &History) -> Result<(), Failure> {
    if args.deleted && !args.prefix {
        return Err(Failure::bad_args("--deleted requires --prefix"));
    }

    let (source, _snapshot_copy) = open_source(session, &args.offline).await?;
    let key = argument_to_bytes(&args.key);
    if args.prefix {
        let order = if args.deleted { Order::Deletion } else { Order::Change }.into();
        let request = KeysRequest { prefix: key, order, limit: args.limit, ..Default::default() };
        print_report(session, &storage::keys(&source, request).await?);
        return Ok(());
    }

    let history = history::History::fetch(&source, key, args.limit as usize, args.reveal).await?;
    let max_diffs = if args.diff { usize::MAX } else { 0 };
    let diffs = history.revisions().take(max_diffs).map(|(entry, previous_object)| {
        let versions = entry.object.as_ref().zip(previous_object);
        (entry.revision, versions.map(|(new, old)| new.changed_lines(old)))
    });

    if is_json_output(session) {
        let mut report = history.report().json();
        for (index, (_, lines)) in diffs.enumerate() {
            report["rows"][index]["diff"] =
                lines.map_or(Value::Null, |lines| lines.iter().map(ToString::to_string).collect());
        }
        print_line(&printable_json(&report));
        return Ok(());
    }

    print_report(session, &history.report());
    for (revision, lines) in diffs {
        let Some(lines) = lines.filter(|lines| !lines.is_empty()) else { continue };
        print_line(&format!("\nrevision {revision}"));
        for line in lines {
            let styled_line = match line.kind {
                LineKind::Removed if should_use_color() => line.to_string().red().to_string(),
                LineKind::Added if should_use_color() => line.to_string().green().to_string(),
                _ => line.to_string(),
            };
            print_line(&styled_line);
        }
    }
    Ok(())
}

fn should_use_color() -> bool {
    std::io::stdout().is_terminal()
        && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

async fn run_du(session: &Session, args: &Du) -> Result<(), Failure> {
    let (source, _snapshot_copy) = open_source(session, &args.offline).await?;
    let prefix = args.prefix.as_deref().map(argument_to_bytes).unwrap_or_default();
    if args.keys {
        let request = KeysRequest {
            prefix,
            order: Order::Size.into(),
            limit: args.limit,
            ..Default::default()
        };
        print_report(session, &storage::keys(&source, request).await?);
        return Ok(());
    }

    let storage = Storage::fetch(&source, prefix).await?;
    let report = storage.report().limit(args.limit as usize);
    if !is_json_output(session) {
        print_line(&report.text());
        return Ok(());
    }

    let mut document = report.json();
    if let Some((db, parts)) = storage.parts() {
        document["db"] =
            parts.into_iter().map(|(name, bytes)| (name.replace(' ', "_"), bytes)).collect();
        document["db"]["size"] = db.bytes.into();
        document["db"]["quota"] = db.quota.into();
    }
    print_line(&printable_json(&document));
    Ok(())
}

async fn print_recent_events(
    session: &Session,
    args: &Events,
    build_report: fn(&State) -> Report,
) -> Result<(), Failure> {
    let (source, _) = open_source(session, &Offline::default()).await?;
    let span = Span {
        until: span_end_ms(args.at),
        event_seconds: saturating_seconds(args.since),
        ..Span::last(1, 1)
    };
    let state = source.state(span).await?;
    print_report(session, &build_report(&state).limit(args.limit as usize));
    Ok(())
}

/// Prints the diagnosis and returns the exit code for it.
async fn run_doctor(session: &Session, args: &Doctor) -> Result<u8, Failure> {
    let (source, _snapshot_copy) = open_source(session, &args.offline).await?;
    let diagnosis = doctor::examine(&source, args.values).await?;
    let output =
        if is_json_output(session) { printable_json(&diagnosis.json()) } else { diagnosis.text() };
    print_line(&output);
    Ok(diagnosis.exit_code())
}

async fn run_console(session: &Session, args: &Console) -> Result<(), Failure> {
    let (source, _snapshot_copy) = open_source_quietly(session, &args.offline).await?;
    let source_name = args
        .offline
        .snapshot
        .as_ref()
        .map_or_else(|| session.endpoints().join(", "), |path| path.display().to_string());

    let to_failure = |error| {
        Failure::error(format!("the console cannot listen on port {} (--port): {error}", args.port))
    };
    let listener = mainstay_console::listen(args.port).await.map_err(to_failure)?;
    let port = listener.local_addr().map_err(to_failure)?.port();

    let is_json = is_json_output(session);
    if !is_json {
        print_line(&format!(
            "The console is read-only. Press Ctrl-C to stop it.\nFrom another machine, first \
             run: ssh -L {port}:127.0.0.1:{port} THIS-HOST"
        ));
    }

    let announce_link = move |link: &str| {
        print_line(&if is_json {
            json!({ "link": link }).to_string()
        } else {
            format!("This link works once: {link}")
        })
    };
    mainstay_console::serve(listener, source, source_name, Box::new(announce_link))
        .await
        .map_err(to_failure)
}
