//! Command `dump-logs`, with the output of `etcd-dump-logs`.

mod content;
mod decoder;
mod raw;

use std::fmt::Write as _;
use std::path::Path;

use mainstay_cli::etcdutl::DumpLogs;
use mainstay_cli::json::{Json, Object};
use mainstay_cli::quote::quote;
use mainstay_proto::{Message as _, etcdserverpb as pb, raftpb};
use mainstay_raft::{ConfState, Snapshot};
use mainstay_types::MemberId;
use mainstay_wal::{WalError, snap};

use crate::data_dir::{DataDir, path_error, to_failure};
use crate::protobuf_text;
use crate::{Context, Failure};
use content::LogContent;
use decoder::Decoder;

/// Values of `--entry-type`, each with its field in an InternalRaftRequest.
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
/// Field of an InternalRaftRequest whose password is hidden.
const CHANGE_PASSWORD: &str = "auth_user_change_password:<";

/// Prints the entries of a log.
pub(crate) fn run(line: &DumpLogs, run: &mut Context<'_>) -> Result<(), Failure> {
    let [root] = line.args.as_slice() else {
        let args = line.args.join(" ".as_ref());
        let args = args.display();
        return Err(Failure::error(format!("Must provide data-dir argument (got [{args}])")));
    };
    let dir = DataDir::at(Path::new(root), &line.wal_dir);
    let from_index = line.start_index.is_some();
    if line.start_snap.as_ref().is_some_and(|name| !name.is_empty()) && line.start_index > Some(0) {
        return Err(Failure::error("start-snap and start-index flags cannot be used together."));
    }
    if line.raw {
        if line.start_snap.is_some() || line.entry_type.is_some() || line.stream_decoder.is_some() {
            return Err(Failure::error(
                "Flags --entry-type, --stream-decoder, --start-snap not supported in the RAW mode.",
            ));
        }
        return raw::run(run, &dir.wal, line.start_index);
    }
    let behind = match line.start_index {
        Some(first) => {
            run.print_line(&format!("Start dumping log entries from index {first}."));
            first.saturating_sub(1)
        }
        None => start_snapshot(line, run, &dir)?,
    };
    let content = LogContent::read(run, &dir.wal, behind)?;
    let end = line.end_index.unwrap_or(u64::MAX);
    print_heading(run, &content);
    let entries: Vec<&raftpb::Entry> =
        content.entries.iter().filter(|entry| entry.index.unwrap_or(0) < end).collect();
    run.print_line(&format!("WAL entries: {}", entries.len()));
    if let Some(last) = entries.last() {
        run.print_line(&format!("lastIndex={}", last.index.unwrap_or(0)));
    }
    list(line, run, &entries)?;
    check_complete(&content, behind, from_index, end)
}

/// Returns an error if the log was damaged or incomplete.
fn check_complete(
    content: &LogContent,
    behind: u64,
    from_index: bool,
    end: u64,
) -> Result<(), Failure> {
    if let Some(damage) = &content.damage {
        return Err(Failure::error(format!(
            "Failed reading WAL: {damage}; the output ends before the damage"
        )));
    }
    if !from_index && behind > 0 && !content.snapshots.contains(&behind) {
        return Err(Failure::error("Failed reading WAL: wal: snapshot not found"));
    }
    match content.gap {
        Some((before, next)) if end == u64::MAX => Err(Failure::error(format!(
            "Failed reading WAL: entries between index {before} and {next} are missing"
        ))),
        _ => Ok(()),
    }
}

/// Prints the snapshot that precedes the entries, and returns its index.
fn start_snapshot(line: &DumpLogs, run: &mut Context<'_>, dir: &DataDir) -> Result<u64, Failure> {
    let named = line.start_snap.as_deref().unwrap_or_default();
    let snapshot = match named.is_empty() {
        true => newest_snapshot(run, dir)?,
        false => {
            let names = snap::list(&*run.disk, &dir.snap).map_err(to_failure)?;
            let name = names.into_iter().find(|name| name.to_string() == named);
            let missing =
                || path_error("open", &dir.snap.join(named), &std::io::ErrorKind::NotFound.into());
            let name = name.ok_or_else(missing)?;
            let loaded = snap::load(&*run.disk, &dir.snap, name);
            Some(loaded.map_err(|e| to_failure(format!("Failed loading snapshot: {e}")))?)
        }
    };
    run.print_line("Snapshot:");
    let index = match &snapshot {
        None => {
            run.print_line("empty");
            0
        }
        Some(Snapshot { index, term, conf_state, .. }) => {
            let nodes: Vec<String> = conf_state.voters.iter().map(MemberId::to_string).collect();
            run.print_line(&format!(
                "term={term} index={index} nodes=[{}] confstate={}",
                nodes.join(" "),
                conf_state_json(conf_state).line()
            ));
            index.0
        }
    };
    run.print_line("Start dumping log entries from snapshot.");
    Ok(index)
}

/// Returns the newest valid `.snap` file. Invalid ones keep their names.
fn newest_snapshot(run: &mut Context<'_>, dir: &DataDir) -> Result<Option<Snapshot>, Failure> {
    if run.disk.metadata(&dir.snap).map_err(|e| path_error("stat", &dir.snap, &e))?.is_none() {
        return Ok(None);
    }
    for name in snap::list(&*run.disk, &dir.snap).map_err(to_failure)?.into_iter().rev() {
        match snap::load(&*run.disk, &dir.snap, name) {
            Ok(snapshot) => return Ok(Some(snapshot)),
            Err(error @ WalError::Corrupt { .. }) => {
                let fields = Object::default().text("error", &error.to_string());
                run.warn("a snapshot file is damaged; using an older one", fields);
            }
            Err(error) => return Err(to_failure(error)),
        }
    }
    Ok(None)
}

/// Formats a configuration as Go does.
fn conf_state_json(state: &ConfState) -> Json {
    let ids = |ids: &[MemberId]| ids.iter().map(|id| Json::Number(i128::from(id.0))).collect();
    Object::default()
        .opt_list("voters", ids(&state.voters))
        .opt_list("learners", ids(&state.learners))
        .opt_list("voters_outgoing", ids(&state.voters_outgoing))
        .opt_list("learners_next", ids(&state.learners_next))
        .with("auto_leave", Json::Bool(state.auto_leave))
        .end()
}

fn print_heading(run: &mut Context<'_>, content: &LogContent) {
    let LogContent { metadata, hard_state, .. } = content;
    run.print_line("WAL metadata:");
    run.print_line(&format!(
        "nodeID={:x} clusterID={:x} term={} commitIndex={} vote={:x}",
        metadata.map_or(0, |metadata| metadata.member.0),
        metadata.map_or(0, |metadata| metadata.cluster.0),
        hard_state.term.0,
        hard_state.commit.0,
        hard_state.vote.0
    ));
}

fn list(line: &DumpLogs, run: &mut Context<'_>, entries: &[&raftpb::Entry]) -> Result<(), Failure> {
    let types = line.entry_type.as_deref().unwrap_or("Normal,ConfigChange");
    let wanted = EntryFilter::read(types, run);
    let command =
        line.stream_decoder.as_deref().map(Path::as_os_str).filter(|path| !path.is_empty());
    let mut decoder = command.map(Decoder::start).transpose()?;
    let more = if decoder.is_some() { "\tdecoder_status\tdecoded_data" } else { "" };
    run.print_line(&format!("term\t     index\ttype\tdata{more}"));
    let mut count = 0;
    for entry in entries {
        let what = EntryType::of(entry);
        if !wanted.matches(&what) {
            continue;
        }
        count += 1;
        let term = entry.term.unwrap_or(0);
        let index = entry.index.unwrap_or(0);
        let mut row = format!("{term:4}\t{index:10}\t{}", format_entry(entry, &what));
        if let Some(decoder) = &mut decoder {
            let (status, decoded) = decoder.decode(entry.data.as_deref().unwrap_or_default())?;
            // Writing to a String cannot fail.
            let _ = write!(row, "\t{status}\t{decoded}");
        }
        run.print_line(&row);
    }
    if let Some(decoder) = decoder {
        decoder.end(run)?;
    }
    run.print_line(&format!("\nEntry types ({types}) count is : {count}"));
    Ok(())
}

/// Kind of an entry.
enum EntryType {
    ConfChange,
    ConfChangeV2,
    /// InternalRaftRequest with these fields.
    Internal(Vec<u64>),
    /// Request of the v2 API.
    V2,
    Unknown,
}

impl EntryType {
    fn of(entry: &raftpb::Entry) -> EntryType {
        let data = entry.data.as_deref().unwrap_or_default();
        match entry.r#type.unwrap_or(0) {
            1 => EntryType::ConfChange,
            2 => EntryType::ConfChangeV2,
            0 => match protobuf_text::has::<pb::InternalRaftRequest>(data) {
                Some(fields) => EntryType::Internal(fields),
                None if protobuf_text::has::<pb::Request>(data).is_some() => EntryType::V2,
                None => EntryType::Unknown,
            },
            _ => EntryType::Unknown,
        }
    }
}

/// Filter from `--entry-type`.
#[derive(Default)]
struct EntryFilter {
    conf: bool,
    internal: bool,
    v2: bool,
    unknown: bool,
    fields: Vec<u64>,
}

impl EntryFilter {
    fn read(types: &str, run: &mut Context<'_>) -> EntryFilter {
        let mut wanted = EntryFilter::default();
        for name in types.split(',').filter(|name| !name.is_empty()) {
            match name {
                "ConfigChange" => wanted.conf = true,
                "Normal" => {
                    (wanted.internal, wanted.v2, wanted.unknown) = (true, true, true);
                }
                "Request" => wanted.v2 = true,
                "InternalRaftRequest" => wanted.internal = true,
                other => match REQUEST_KINDS.iter().find(|(kind, _)| *kind == other) {
                    Some((_, field)) => wanted.fields.push(*field),
                    None => {
                        let kinds: Vec<&str> =
                            REQUEST_KINDS.iter().map(|(kind, _)| *kind).collect();
                        run.print_error(&format!(
                            "[{other}] is not a valid entry-type, ignored.\nPlease set entry-type to one or more of the following:\nConfigChange, Normal, Request, InternalRaftRequest, {}",
                            kinds.join(", ")
                        ));
                    }
                },
            }
        }
        wanted
    }

    fn matches(&self, what: &EntryType) -> bool {
        match what {
            EntryType::ConfChange | EntryType::ConfChangeV2 => self.conf,
            EntryType::Internal(fields) => {
                self.internal || fields.iter().any(|field| self.fields.contains(field))
            }
            EntryType::V2 => self.v2,
            EntryType::Unknown => self.unknown,
        }
    }
}

/// Formats type and data of an entry.
fn format_entry(entry: &raftpb::Entry, what: &EntryType) -> String {
    let data = entry.data.as_deref().unwrap_or_default();
    match what {
        EntryType::ConfChange => format!("conf\t{}", conf_change(data)),
        EntryType::ConfChangeV2 => {
            let text = protobuf_text::text::<raftpb::ConfChangeV2>(data);
            format!("conf\t{}", text.as_deref().map_or("???", str::trim_end))
        }
        EntryType::Internal(_) => {
            let text = protobuf_text::text::<pb::InternalRaftRequest>(data).unwrap_or_default();
            format!("norm\t{}", without_password(&text))
        }
        EntryType::V2 => format!("norm\t{}", v2_request(data)),
        EntryType::Unknown => "norm\t???".to_owned(),
    }
}

fn conf_change(data: &[u8]) -> String {
    let Some(text) = protobuf_text::text::<raftpb::ConfChange>(data) else {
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

/// Hides the password in a request that changes one.
fn without_password(text: &str) -> String {
    const PASSWORD: &str = "password:\"";
    let change = text.find(CHANGE_PASSWORD).map(|at| at + CHANGE_PASSWORD.len());
    let start = change.and_then(|at| text[at..].find(PASSWORD).map(|to| at + to + PASSWORD.len()));
    let Some(start) = start else { return text.to_owned() };
    // The password ends at the first quotation mark that is not escaped.
    let mut escaped = false;
    let end = text[start..].find(|c| {
        let ends = c == '"' && !escaped;
        escaped = c == '\\' && !escaped;
        ends
    });
    match end {
        Some(0) | None => text.to_owned(),
        Some(end) => format!("{}<value removed>{}", &text[..start], &text[start + end..]),
    }
}

/// Formats a request of the v2 API as 3.4 and 3.5 do.
fn v2_request(data: &[u8]) -> String {
    let Ok(request) = mainstay_proto::etcdserverpb::Request::decode(data) else {
        return "???".to_owned();
    };
    let path = request.path.unwrap_or_default();
    let value = request.val.unwrap_or_default();
    match request.method.as_deref().unwrap_or_default() {
        "" => "noop".to_owned(),
        "SYNC" => {
            let nanos = request.time.unwrap_or(0).max(0).unsigned_abs();
            let time =
                crate::context::rfc3339(nanos / 1_000_000_000).replace('T', " ").replace('Z', "");
            let mut fraction = format!(".{:09}", nanos % 1_000_000_000);
            fraction.truncate(fraction.trim_end_matches(['0', '.']).len());
            format!("method=SYNC time=\"{time}{fraction} +0000 UTC\"")
        }
        method @ ("QGET" | "DELETE") => format!("method={method} path={}", excerpt(&path, 64, 64)),
        method => {
            format!(
                "method={method} path={} val={}",
                excerpt(&path, 64, 64),
                excerpt(&value, 128, 0)
            )
        }
    }
}

/// Returns the beginning and the end of a long text.
fn excerpt(text: &str, head: usize, tail: usize) -> String {
    let bytes = text.as_bytes();
    if bytes.len() <= head + tail {
        return quote(bytes);
    }
    let mut out = format!("{}...", quote(&bytes[..head]));
    if tail > 0 {
        out.push_str(&quote(&bytes[bytes.len() - tail..]));
    }
    out
}

#[cfg(test)]
mod tests;
