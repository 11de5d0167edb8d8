//! The `dump-logs` command, whose output matches upstream's `etcd-dump-logs`.

mod content;
mod decoder;
mod raw;

use std::fmt::Write as _;
use std::path::Path;

use mainstay_cli::etcdutl::DumpLogsArgs;
use mainstay_cli::json::{Json, JsonObjectBuilder};
use mainstay_cli::quote::quote;
use mainstay_proto::{Message as _, etcdserverpb as pb, raftpb};
use mainstay_raft::{ConfState, Snapshot};
use mainstay_types::MemberId;
use mainstay_wal::{WalError, snap};

use crate::data_dir::{DataDir, path_error, path_exists, to_failure};
use crate::protobuf_text;
use crate::{EtcdutlContext, EtcdutlFailure};
use content::{LogContent, LogGap};
use decoder::StreamDecoder;

/// Maps values of `--entry-type` to field numbers of `InternalRaftRequest`.
const REQUEST_KINDS: &[(&str, u64)] = &[
    ("IRRRange", 3),
    ("IRRPut", 4),
    ("IRRDeleteRange", 5),
    ("IRRTxn", 6),
    ("IRRCompaction", 7),
    ("IRRLeaseGrant", 8),
    ("IRRLeaseRevoke", 9),
    ("IRRLeaseCheckpoint", 11),
];
/// The text that introduces a password change in a formatted `InternalRaftRequest`.
const CHANGE_PASSWORD_PREFIX: &str = "auth_user_change_password:<";

/// Prints the entries of a log.
pub(crate) fn run(
    args: &DumpLogsArgs,
    context: &mut EtcdutlContext<'_>,
) -> Result<(), EtcdutlFailure> {
    let [data_dir] = args.args.as_slice() else {
        let actual_args = args.args.join(" ".as_ref());
        let actual_args = actual_args.display();
        return Err(EtcdutlFailure::error(format!(
            "Must provide data-dir argument (got [{actual_args}])"
        )));
    };
    let dir = DataDir::with_wal_dir(Path::new(data_dir), &args.wal_dir);
    let has_start_index = args.start_index.is_some();
    if args.start_snap.as_ref().is_some_and(|name| !name.is_empty()) && args.start_index > Some(0) {
        return Err(EtcdutlFailure::error(
            "start-snap and start-index flags cannot be used together.",
        ));
    }

    if args.raw {
        if args.start_snap.is_some() || args.entry_type.is_some() || args.stream_decoder.is_some() {
            return Err(EtcdutlFailure::error(
                "Flags --entry-type, --stream-decoder, --start-snap not supported in the RAW mode.",
            ));
        }
        return raw::run(context, &dir.wal, args.start_index);
    }

    let preceding_index = match args.start_index {
        Some(first_index) => {
            context.print_line(&format!("Start dumping log entries from index {first_index}."));
            first_index.saturating_sub(1)
        }
        None => print_start_snapshot(args, context, &dir)?,
    };
    let content = LogContent::read(context, &dir.wal, preceding_index)?;
    let end_index = args.end_index.unwrap_or(u64::MAX);

    print_wal_metadata(context, &content);
    let entries: Vec<&raftpb::Entry> =
        content.entries.iter().filter(|entry| entry.index.unwrap_or(0) < end_index).collect();
    context.print_line(&format!("WAL entries: {}", entries.len()));
    if let Some(last_entry) = entries.last() {
        context.print_line(&format!("lastIndex={}", last_entry.index.unwrap_or(0)));
    }
    print_entries(args, context, &entries)?;
    check_log_complete(&content, preceding_index, has_start_index, end_index)
}

/// Returns an error if the log was damaged or incomplete.
fn check_log_complete(
    content: &LogContent,
    preceding_index: u64,
    has_start_index: bool,
    end_index: u64,
) -> Result<(), EtcdutlFailure> {
    if let Some(damage) = &content.damage {
        return Err(EtcdutlFailure::error(format!(
            "Failed reading WAL: {damage}; the output ends before the damage"
        )));
    }

    if !has_start_index && preceding_index > 0 && !content.snapshots.contains(&preceding_index) {
        return Err(EtcdutlFailure::error("Failed reading WAL: wal: snapshot not found"));
    }

    match content.gap {
        Some(LogGap { previous_index, next_index }) if end_index == u64::MAX => {
            Err(EtcdutlFailure::error(format!(
                "Failed reading WAL: entries between index {previous_index} and {next_index} are missing"
            )))
        }
        _ => Ok(()),
    }
}

/// Prints the snapshot that precedes the entries, and returns its index.
fn print_start_snapshot(
    args: &DumpLogsArgs,
    context: &mut EtcdutlContext<'_>,
    dir: &DataDir,
) -> Result<u64, EtcdutlFailure> {
    let requested_name = args.start_snap.as_deref().unwrap_or_default();
    let snapshot = if requested_name.is_empty() {
        load_newest_snapshot(context, dir)?
    } else {
        Some(load_named_snapshot(context, dir, requested_name)?)
    };

    context.print_line("Snapshot:");
    let index = match &snapshot {
        None => {
            context.print_line("empty");
            0
        }
        Some(Snapshot { index, term, conf_state, .. }) => {
            let nodes: Vec<String> = conf_state.voters.iter().map(MemberId::to_string).collect();
            context.print_line(&format!(
                "term={term} index={index} nodes=[{}] confstate={}",
                nodes.join(" "),
                conf_state_to_json(conf_state).to_compact_string()
            ));
            index.0
        }
    };
    context.print_line("Start dumping log entries from snapshot.");
    Ok(index)
}

fn load_named_snapshot(
    context: &EtcdutlContext<'_>,
    dir: &DataDir,
    file_name: &str,
) -> Result<Snapshot, EtcdutlFailure> {
    let names = snap::list(&*context.disk, &dir.snap).map_err(to_failure)?;
    let Some(name) = names.into_iter().find(|name| name.to_string() == file_name) else {
        return Err(path_error(
            "open",
            &dir.snap.join(file_name),
            &std::io::ErrorKind::NotFound.into(),
        ));
    };

    snap::load(&*context.disk, &dir.snap, name)
        .map_err(|error| to_failure(format!("Failed loading snapshot: {error}")))
}

/// Loads the newest valid `.snap` file. Damaged files are skipped but not renamed.
fn load_newest_snapshot(
    context: &mut EtcdutlContext<'_>,
    dir: &DataDir,
) -> Result<Option<Snapshot>, EtcdutlFailure> {
    if !path_exists(context, &dir.snap)? {
        return Ok(None);
    }

    for name in snap::list(&*context.disk, &dir.snap).map_err(to_failure)?.into_iter().rev() {
        match snap::load(&*context.disk, &dir.snap, name) {
            Ok(snapshot) => return Ok(Some(snapshot)),
            Err(error @ WalError::Corrupt { .. }) => {
                let fields = JsonObjectBuilder::default().text("error", &error.to_string());
                context.warn("a snapshot file is damaged; using an older one", fields);
            }
            Err(error) => return Err(to_failure(error)),
        }
    }
    Ok(None)
}

/// Converts a Raft configuration to the same JSON as upstream.
fn conf_state_to_json(state: &ConfState) -> Json {
    let ids_to_json =
        |ids: &[MemberId]| ids.iter().map(|id| Json::Number(i128::from(id.0))).collect();
    JsonObjectBuilder::default()
        .opt_list("voters", ids_to_json(&state.voters))
        .opt_list("learners", ids_to_json(&state.learners))
        .opt_list("voters_outgoing", ids_to_json(&state.voters_outgoing))
        .opt_list("learners_next", ids_to_json(&state.learners_next))
        .with("auto_leave", Json::Bool(state.auto_leave))
        .build()
}

fn print_wal_metadata(context: &mut EtcdutlContext<'_>, content: &LogContent) {
    let LogContent { metadata, hard_state, .. } = content;
    context.print_line("WAL metadata:");
    context.print_line(&format!(
        "nodeID={:x} clusterID={:x} term={} commitIndex={} vote={:x}",
        metadata.map_or(0, |metadata| metadata.member.0),
        metadata.map_or(0, |metadata| metadata.cluster.0),
        hard_state.term.0,
        hard_state.commit.0,
        hard_state.vote.0
    ));
}

fn print_entries(
    args: &DumpLogsArgs,
    context: &mut EtcdutlContext<'_>,
    entries: &[&raftpb::Entry],
) -> Result<(), EtcdutlFailure> {
    let entry_types = args.entry_type.as_deref().unwrap_or("Normal,ConfigChange");
    let filter = EntryFilter::parse(entry_types, context);
    let decoder_command =
        args.stream_decoder.as_deref().map(Path::as_os_str).filter(|path| !path.is_empty());
    let mut decoder = decoder_command.map(StreamDecoder::start).transpose()?;

    let decoder_columns = if decoder.is_some() { "\tdecoder_status\tdecoded_data" } else { "" };
    context.print_line(&format!("term\t     index\ttype\tdata{decoder_columns}"));

    let mut printed_count = 0;
    for entry in entries {
        let entry_type = EntryType::from_entry(entry);
        if !filter.matches(&entry_type) {
            continue;
        }

        printed_count += 1;
        let term = entry.term.unwrap_or(0);
        let index = entry.index.unwrap_or(0);
        let mut row = format!("{term:4}\t{index:10}\t{}", format_entry(entry, &entry_type));
        if let Some(decoder) = &mut decoder {
            let (status, decoded_data) =
                decoder.decode(entry.data.as_deref().unwrap_or_default())?;
            // Writing to a String cannot fail.
            let _ = write!(row, "\t{status}\t{decoded_data}");
        }
        context.print_line(&row);
    }

    if let Some(decoder) = decoder {
        decoder.finish(context)?;
    }
    context.print_line(&format!("\nEntry types ({entry_types}) count is : {printed_count}"));
    Ok(())
}

/// The classification of a log entry that `--entry-type` filters on.
enum EntryType {
    ConfChange,
    ConfChangeV2,
    /// An `InternalRaftRequest`, with the numbers of the fields that are set.
    Internal(Vec<u64>),
    /// A v2 API request.
    V2,
    Unknown,
}

impl EntryType {
    fn from_entry(entry: &raftpb::Entry) -> EntryType {
        let data = entry.data.as_deref().unwrap_or_default();
        match entry.r#type.unwrap_or(0) {
            1 => EntryType::ConfChange,
            2 => EntryType::ConfChangeV2,
            0 => match protobuf_text::field_numbers::<pb::InternalRaftRequest>(data) {
                Some(fields) => EntryType::Internal(fields),
                None if protobuf_text::field_numbers::<pb::Request>(data).is_some() => {
                    EntryType::V2
                }
                None => EntryType::Unknown,
            },
            _ => EntryType::Unknown,
        }
    }
}

/// The entry types selected with `--entry-type`.
#[derive(Default)]
struct EntryFilter {
    includes_conf_changes: bool,
    includes_internal_requests: bool,
    includes_v2_requests: bool,
    includes_unknown: bool,
    /// An `InternalRaftRequest` also matches if it has one of these field numbers.
    fields: Vec<u64>,
}

impl EntryFilter {
    fn parse(types: &str, context: &mut EtcdutlContext<'_>) -> EntryFilter {
        let mut filter = EntryFilter::default();
        for name in types.split(',').filter(|name| !name.is_empty()) {
            match name {
                "ConfigChange" => filter.includes_conf_changes = true,
                "Normal" => {
                    filter.includes_internal_requests = true;
                    filter.includes_v2_requests = true;
                    filter.includes_unknown = true;
                }
                "Request" => filter.includes_v2_requests = true,
                "InternalRaftRequest" => filter.includes_internal_requests = true,
                other => match REQUEST_KINDS.iter().find(|(kind, _)| *kind == other) {
                    Some((_, field)) => filter.fields.push(*field),
                    None => {
                        let kinds: Vec<&str> =
                            REQUEST_KINDS.iter().map(|(kind, _)| *kind).collect();
                        context.print_error(&format!(
                            "[{other}] is not a valid entry-type, ignored.\nPlease set entry-type to one or more of the following:\nConfigChange, Normal, Request, InternalRaftRequest, {}",
                            kinds.join(", ")
                        ));
                    }
                },
            }
        }
        filter
    }

    fn matches(&self, entry_type: &EntryType) -> bool {
        match entry_type {
            EntryType::ConfChange | EntryType::ConfChangeV2 => self.includes_conf_changes,
            EntryType::Internal(fields) => {
                self.includes_internal_requests
                    || fields.iter().any(|field| self.fields.contains(field))
            }
            EntryType::V2 => self.includes_v2_requests,
            EntryType::Unknown => self.includes_unknown,
        }
    }
}

/// Formats the `type` and `data` columns for an entry.
fn format_entry(entry: &raftpb::Entry, entry_type: &EntryType) -> String {
    let data = entry.data.as_deref().unwrap_or_default();
    match entry_type {
        EntryType::ConfChange => format!("conf\t{}", format_conf_change(data)),
        EntryType::ConfChangeV2 => {
            let text = protobuf_text::format_message::<raftpb::ConfChangeV2>(data);
            format!("conf\t{}", text.as_deref().map_or("???", str::trim_end))
        }
        EntryType::Internal(_) => {
            let text =
                protobuf_text::format_message::<pb::InternalRaftRequest>(data).unwrap_or_default();
            format!("norm\t{}", redact_password(&text))
        }
        EntryType::V2 => format!("norm\t{}", format_v2_request(data)),
        EntryType::Unknown => "norm\t???".to_owned(),
    }
}

fn format_conf_change(data: &[u8]) -> String {
    let Some(text) = protobuf_text::format_message::<raftpb::ConfChange>(data) else {
        return "???".to_owned();
    };

    let change = raftpb::ConfChange::decode(data).unwrap_or_default();
    let kind = match change.r#type.unwrap_or(0) {
        0 => "ConfChangeAddNode".to_owned(),
        1 => "ConfChangeRemoveNode".to_owned(),
        2 => "ConfChangeUpdateNode".to_owned(),
        3 => "ConfChangeAddLearnerNode".to_owned(),
        _ => text,
    };
    format!("method={kind} id={:x}", change.node_id.unwrap_or(0))
}

/// Removes the password from a formatted password change. Other requests are left unchanged.
fn redact_password(text: &str) -> String {
    const PASSWORD_PREFIX: &str = "password:\"";
    let Some((_, request)) = text.split_once(CHANGE_PASSWORD_PREFIX) else {
        return text.to_owned();
    };
    let Some((_, tail)) = request.split_once(PASSWORD_PREFIX) else { return text.to_owned() };
    let start = text.len() - tail.len();

    // The password ends at the first quotation mark that is not escaped.
    let mut is_escaped = false;
    let password_len = text[start..].find(|c| {
        let is_closing_quote = c == '"' && !is_escaped;
        is_escaped = c == '\\' && !is_escaped;
        is_closing_quote
    });

    match password_len {
        Some(0) | None => text.to_owned(),
        Some(password_len) => {
            format!("{}<value removed>{}", &text[..start], &text[start + password_len..])
        }
    }
}

/// Formats a v2 API request like `etcd-dump-logs` 3.4 and 3.5.
fn format_v2_request(data: &[u8]) -> String {
    let Ok(request) = mainstay_proto::etcdserverpb::Request::decode(data) else {
        return "???".to_owned();
    };
    let path = request.path.unwrap_or_default();
    let value = request.val.unwrap_or_default();

    match request.method.as_deref().unwrap_or_default() {
        "" => "noop".to_owned(),
        "SYNC" => {
            let nanos = request.time.unwrap_or(0).max(0).unsigned_abs();
            let time = crate::context::format_rfc3339(nanos / 1_000_000_000)
                .replace('T', " ")
                .replace('Z', "");
            let mut fraction = format!(".{:09}", nanos % 1_000_000_000);
            fraction.truncate(fraction.trim_end_matches(['0', '.']).len());
            format!("method=SYNC time=\"{time}{fraction} +0000 UTC\"")
        }
        method @ ("QGET" | "DELETE") => {
            format!("method={method} path={}", quote_abbreviated(&path, 64, 64))
        }
        method => {
            format!(
                "method={method} path={} val={}",
                quote_abbreviated(&path, 64, 64),
                quote_abbreviated(&value, 128, 0)
            )
        }
    }
}

/// Quotes `text`. If it is long, only its first `head_len` and last `tail_len` bytes are kept.
fn quote_abbreviated(text: &str, head_len: usize, tail_len: usize) -> String {
    let bytes = text.as_bytes();
    if bytes.len() <= head_len + tail_len {
        return quote(bytes);
    }

    let mut excerpt = format!("{}...", quote(&bytes[..head_len]));
    if tail_len > 0 {
        excerpt.push_str(&quote(&bytes[bytes.len() - tail_len..]));
    }
    excerpt
}

#[cfg(test)]
mod tests;
