//! Commands that inspect the contents and activity of a cluster (docs/guides/insight.md).

mod console;
mod settings;
mod top;

use std::ffi::OsStr;
use std::io::IsTerminal as _;
use std::os::unix::ffi::OsStrExt as _;
use std::time::Duration;

use bytes::Bytes;
use mainstay_cli::archive::TimestampArg;
use mainstay_cli::insight::{
    DiskUsageArgs, DoctorArgs, EventsArgs, HistoryArgs, InsightCommand, KeyFilterArgs,
    OfflineSnapshotArgs, ShowArgs,
};
use mainstay_diagnostics::history::{DecodedKeyHistory, HistoryQuery};
use mainstay_diagnostics::keys::KeyList;
use mainstay_diagnostics::storage::StorageUsage;
use mainstay_diagnostics::{
    DiagnosticReport, InspectedCluster, ReportSource, ReportSpan, doctor, events, sanitize_line,
    slow,
};
use mainstay_etcdutl::archive::SnapshotCopy;
use mainstay_kube_objects::{
    DecodedValue, DiffLine, DiffLineKind, JsonTree, printable, printable_json,
};
use mainstay_proto::mainstaypb::{KeysRequest, keys_request::Order};
use mainstay_types::shell_quote_key;
use ratatui::crossterm::style::Stylize as _;
use serde_json::{Value, json};

use crate::error::{EXIT_BAD_FEATURE, EtcdctlError, format_grpc_status};
use crate::output::{OutputFormat, print_error, print_line};
use crate::session::Session;

impl From<mainstay_diagnostics::Error> for EtcdctlError {
    fn from(error: mainstay_diagnostics::Error) -> EtcdctlError {
        let message = match error {
            mainstay_diagnostics::Error::Call(status) => format_grpc_status(&status),
            error => error.to_string(),
        };
        EtcdctlError::general(sanitize_line(&message))
    }
}

pub(crate) async fn run(session: &Session, command: &InsightCommand) -> Result<(), EtcdctlError> {
    check_output_format(session)?;
    match command {
        InsightCommand::Show(args) => run_show(session, args).await,
        InsightCommand::History(args) => run_history(session, args).await,
        InsightCommand::Du(args) => run_du(session, args).await,
        InsightCommand::Top(args) => top::run(session, args).await,
        InsightCommand::Slow(args) => print_recent_events(session, args, slow::report).await,
        InsightCommand::Events(args) => print_recent_events(session, args, events::report).await,
        InsightCommand::Doctor(args) => match run_doctor(session, args).await {
            Ok(0) => Ok(()),
            Ok(code) => Err(EtcdctlError::new(code, "")),
            Err(error) => Err(EtcdctlError { exit_code: doctor::UNKNOWN_EXIT_CODE, ..error }),
        },
        InsightCommand::Console(args) => console::run(session, args).await,
        InsightCommand::Settings(args) => settings::run(session, args).await,
    }
}

pub(crate) fn check_output_format(session: &Session) -> Result<(), EtcdctlError> {
    if matches!(session.printer.format, OutputFormat::Fields | OutputFormat::Protobuf) {
        return Err(EtcdctlError::new(
            EXIT_BAD_FEATURE,
            "this command supports only the simple and json output formats",
        ));
    }
    Ok(())
}

/// Connects to the cluster or opens a snapshot. A returned snapshot copy must outlive the source.
async fn open_source_quietly(
    session: &Session,
    offline: &OfflineSnapshotArgs,
) -> Result<(ReportSource, Option<SnapshotCopy>), EtcdctlError> {
    let Some(path) = &offline.snapshot else {
        let client = session.connect_to_cluster().await?;
        let timeout = session.flags.command_timeout;
        return Ok((
            ReportSource::from_cluster(
                client,
                session.endpoints(),
                session.client_options(),
                timeout,
            ),
            None,
        ));
    };

    let _spinner = mainstay_cli::progress::start_spinner("opening the snapshot");
    let snapshot_copy = SnapshotCopy::open(path, offline.archive_keys.as_ref())
        .map_err(|error| EtcdctlError::general(format!("{error:#}")))?;
    Ok((ReportSource::from_snapshot(&snapshot_copy.machine), Some(snapshot_copy)))
}

/// Like [`open_source_quietly`], but scans show a progress bar on a terminal.
async fn open_source(
    session: &Session,
    offline: &OfflineSnapshotArgs,
) -> Result<(ReportSource, Option<SnapshotCopy>), EtcdctlError> {
    let (source, snapshot_copy) = open_source_quietly(session, offline).await?;

    let progress_bar = std::sync::Mutex::new(None);
    let report_progress = move |scanned_count: u64, total_count: u64| {
        let Ok(mut progress_bar) = progress_bar.lock() else { return };
        if scanned_count < total_count {
            progress_bar
                .get_or_insert_with(mainstay_cli::progress::new_percent_bar)
                .set_position(scanned_count * 100 / total_count);
        } else {
            *progress_bar = None;
        }
    };
    Ok((source.with_progress(report_progress), snapshot_copy))
}

pub(crate) fn is_json_output(session: &Session) -> bool {
    session.printer.format == OutputFormat::Json
}

fn print_report(session: &Session, report: &DiagnosticReport) {
    let output =
        if is_json_output(session) { printable_json(&report.to_json()) } else { report.to_text() };
    print_line(&output);
}

fn argument_to_bytes(argument: &OsStr) -> Bytes {
    Bytes::copy_from_slice(argument.as_bytes())
}

fn saturating_seconds(duration: Duration) -> u32 {
    duration.as_secs().try_into().unwrap_or(u32::MAX)
}

/// Converts `--at` to the end of a span in Unix milliseconds, where 0 means now.
fn span_end_ms(end_time: Option<TimestampArg>) -> i64 {
    end_time.map_or(0, |time| time.0.cast_signed())
}

async fn run_show(session: &Session, args: &ShowArgs) -> Result<(), EtcdctlError> {
    let (source, _snapshot_copy) = open_source(session, &args.offline).await?;
    let key = args.key.as_bytes();
    let Some(kv) = source.get(key, args.rev).await? else {
        let hint = format!("for a deleted key try: etcdctl history {}", shell_quote_key(key));
        return Err(EtcdctlError::general(format!("{} does not exist; {hint}", printable(key))));
    };

    let object = match DecodedValue::decode(key, &kv.value, kv.mod_revision).reveal(args.reveal) {
        // Applying a masked Secret would overwrite its data with the placeholders.
        object if args.for_apply && object.is_masked() => {
            return Err(EtcdctlError::bad_args("--for-apply requires --reveal for a Secret"));
        }
        object if args.for_apply => object.without_server_fields(),
        object if args.show_managed_fields => object,
        object => object.without_managed_fields(),
    };

    if is_json_output(session) {
        let document = if args.for_apply {
            object.to_tree()
        } else {
            let mut document = JsonTree::from(json!({
                "key": printable(key),
                "revision": kv.mod_revision,
                "type": object.describe(),
                "masked": object.is_masked(),
            }));
            document.set("value", object.to_tree());
            document
        };
        print_line(&document.to_printable_line());
    } else if args.for_apply {
        let Some(manifest) = object.to_pretty_json() else {
            let message =
                format!("{} is not a Kubernetes object: {}", printable(key), object.describe());
            return Err(EtcdctlError::general(message));
        };
        print_line(manifest.trim_end());
    } else {
        let text = object.to_text();
        print_line(text.strip_suffix('\n').unwrap_or(&text));
    }

    if let Some(warning) = source.staleness_warning() {
        print_error(&warning);
    }
    if object.is_masked() {
        print_error("The content of this Secret is hidden. Pass --reveal to print it.");
    }
    Ok(())
}

async fn print_key_list(
    session: &Session,
    source: &ReportSource,
    request: KeysRequest,
    filter: &KeyFilterArgs,
) -> Result<(), EtcdctlError> {
    let contains = filter.contains.as_deref().map(argument_to_bytes).unwrap_or_default();
    let request = KeysRequest { contains, top_level: filter.top_level, ..request };
    let list = KeyList::fetch(source, request).await?;

    let mut report = list.report(source).await.limit_rows(0);
    report.notes.extend(list.describe_how_to_see_deleted_value(source).await);
    print_report(session, &report);
    Ok(())
}

async fn run_history(session: &Session, args: &HistoryArgs) -> Result<(), EtcdctlError> {
    if args.deleted && !args.prefix {
        return Err(EtcdctlError::bad_args("--deleted requires --prefix"));
    }
    if args.filter != KeyFilterArgs::default() && !args.prefix {
        return Err(EtcdctlError::bad_args("--contains and --top-level require --prefix"));
    }

    let (source, _snapshot_copy) = open_source(session, &args.offline).await?;
    let key = argument_to_bytes(&args.key);
    if args.prefix {
        let order = if args.deleted { Order::Deletion } else { Order::Change }.into();
        let request = KeysRequest { prefix: key, order, limit: args.limit, ..Default::default() };
        return print_key_list(session, &source, request, &args.filter).await;
    }

    let query = HistoryQuery {
        key,
        max_revision: args.rev.unwrap_or_default(),
        limit: args.limit as usize,
        should_reveal: args.reveal,
    };
    let history = DecodedKeyHistory::fetch(&source, query).await?;
    let max_diffs = if args.diff { usize::MAX } else { 0 };
    let diffs = history.revisions().take(max_diffs).map(|(entry, previous_object)| {
        let versions = entry.object.as_ref().zip(previous_object);
        (entry.revision, versions.map(|(new, old)| new.changed_lines(old)))
    });

    if is_json_output(session) {
        let mut report = history.report().to_json();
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
        print_diff_lines(&lines);
    }
    Ok(())
}

/// Prints the changed lines of a value, in color on a terminal.
pub(crate) fn print_diff_lines(lines: &[DiffLine]) {
    for line in lines {
        let styled_line = match line.kind {
            DiffLineKind::Removed if should_use_color() => line.to_string().red().to_string(),
            DiffLineKind::Added if should_use_color() => line.to_string().green().to_string(),
            _ => line.to_string(),
        };
        print_line(&styled_line);
    }
}

fn should_use_color() -> bool {
    std::io::stdout().is_terminal()
        && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

async fn run_du(session: &Session, args: &DiskUsageArgs) -> Result<(), EtcdctlError> {
    if (args.sort.is_some() || args.filter != KeyFilterArgs::default()) && !args.keys {
        return Err(EtcdctlError::bad_args("--sort, --contains and --top-level require --keys"));
    }

    let (source, _snapshot_copy) = open_source(session, &args.offline).await?;
    let prefix = args.prefix.as_deref().map(argument_to_bytes).unwrap_or_default();
    if args.keys {
        let order = match args.sort.as_deref() {
            Some("name") => Order::Name,
            Some("writes") => Order::Version,
            _ => Order::Size,
        };
        let request =
            KeysRequest { prefix, order: order.into(), limit: args.limit, ..Default::default() };
        return print_key_list(session, &source, request, &args.filter).await;
    }

    let mut storage = StorageUsage::fetch(&source, prefix).await?;
    storage.extend_to(&source, args.limit as usize).await?;
    let report = storage.report().limit_rows(args.limit as usize);
    if !is_json_output(session) {
        print_line(&report.to_text());
        return Ok(());
    }

    let mut document = report.to_json();
    if let Some((db, size_categories)) = storage.db_breakdown() {
        document["db"] = size_categories
            .into_iter()
            .map(|(name, bytes)| (name.replace(' ', "_"), bytes))
            .collect();
        document["db"]["size"] = db.bytes.into();
        document["db"]["quota"] = db.quota.into();
    }
    print_line(&printable_json(&document));
    Ok(())
}

async fn print_recent_events(
    session: &Session,
    args: &EventsArgs,
    build_report: fn(&InspectedCluster) -> DiagnosticReport,
) -> Result<(), EtcdctlError> {
    let (source, _) = open_source(session, &OfflineSnapshotArgs::default()).await?;
    let span = ReportSpan {
        until: span_end_ms(args.at),
        event_seconds: saturating_seconds(args.since),
        ..ReportSpan::ending_now(1, 1)
    };
    let cluster = source.fetch_state(span).await?;
    print_report(session, &build_report(&cluster).limit_rows(args.limit as usize));
    Ok(())
}

/// Prints the diagnosis and returns the exit code for it.
async fn run_doctor(session: &Session, args: &DoctorArgs) -> Result<u8, EtcdctlError> {
    let (source, _snapshot_copy) = open_source(session, &args.offline).await?;
    let diagnosis = doctor::run_checks(&source, args.values).await?;
    let output = if is_json_output(session) {
        printable_json(&diagnosis.to_json())
    } else {
        diagnosis.to_text()
    };
    print_line(&output);
    Ok(diagnosis.exit_code())
}
