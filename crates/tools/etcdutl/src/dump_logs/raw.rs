//! Option `dump-logs --raw`: prints every record of every segment.

use std::path::Path;

use mainstay_proto::{Message as _, etcdserverpb as pb, raftpb, walpb};

use crate::protobuf_text;
use crate::wal_scan::{self, CRC, ENTRY, Frame, METADATA, SNAPSHOT, STATE, ScanEnd};
use crate::{Context, Failure};

/// Prints all records, but entries only from index `from` on.
pub(super) fn run(run: &mut Context<'_>, wal: &Path, from: Option<u64>) -> Result<(), Failure> {
    let (names, others) = wal_scan::names(run, wal)?;
    for other in others {
        run.print_error(&format!("Warning: Ignoring not .wal file: {other}"));
    }
    let mut crc = None;
    for (at, name) in names.iter().enumerate() {
        let segment = wal_scan::load(run, wal, name)?;
        let mut offset = 0;
        loop {
            let frame = match segment.frame(offset) {
                Ok(frame) => frame,
                Err(ScanEnd::End) => break,
                Err(ScanEnd::Damaged(why)) => {
                    let file = segment.path.display();
                    run.print_line(&format!(
                        "ErrUnexpectedEOF: The last record might be corrupted, error: {file} at offset {offset}: {why}."
                    ));
                    let more = names.len() - at - 1;
                    let more =
                        if more > 0 { format!("; {more} segments follow") } else { String::new() };
                    let what = format!("{file} is damaged at offset {offset}: {why}{more}");
                    return Err(Failure::error(what));
                }
            };
            check(run, &frame, &mut crc);
            print_record(run, &frame, from);
            offset = frame.end;
        }
    }
    run.print_line("EOF: All entries were processed.");
    Ok(())
}

/// Prints a line for a wrong checksum. Further records are then not checked until the next checksum
/// record.
fn check(run: &mut Context<'_>, frame: &Frame, crc: &mut Option<u32>) {
    if frame.kind == CRC {
        *crc = Some(frame.crc);
        return;
    }
    if let Some(before) = *crc {
        let is = crc32c::crc32c_append(before, &frame.data);
        if is != frame.crc {
            let (at, stored) = (frame.offset, frame.crc);
            run.print_error(&format!(
                "Error: Reading entry failed with CRC error: offset {at}: crc {stored} stored, {is} computed"
            ));
            *crc = None;
        } else {
            *crc = Some(is);
        }
    }
}

fn print_record(run: &mut Context<'_>, frame: &Frame, from: Option<u64>) {
    let data = &frame.data;
    let wanted = |index: u64| from.is_none_or(|from| index >= from);
    let unreadable = |kind: &str| format!("{kind}: ??? at offset {}", frame.offset);
    match frame.kind {
        METADATA => {
            let text = protobuf_text::text::<pb::Metadata>(data);
            run.print_line(
                &text.map_or_else(|| unreadable("Metadata"), |text| format!("Metadata: {text}")),
            );
        }
        CRC => run.print_line(&format!("CRC: {}", frame.crc)),
        ENTRY => match raftpb::Entry::decode(data.clone()) {
            Ok(entry) => {
                let index = entry.index.unwrap_or(0);
                if wanted(index) {
                    run.print_line(&entry_line(&entry, index));
                }
            }
            Err(_) => run.print_line(&unreadable("Entry")),
        },
        SNAPSHOT => match walpb::Snapshot::decode(data.clone()) {
            Ok(mark) => {
                let (index, term) = (mark.index.unwrap_or(0), mark.term.unwrap_or(0));
                if wanted(index) {
                    run.print_line(&format!("Snapshot: index:{index} term:{term}"));
                }
            }
            Err(_) => run.print_line(&unreadable("Snapshot")),
        },
        STATE => {
            match (
                raftpb::HardState::decode(data.clone()),
                protobuf_text::text::<raftpb::HardState>(data),
            ) {
                (Ok(state), Some(text)) => {
                    if wanted(state.commit.unwrap_or(0)) {
                        run.print_line(&format!("HardState: {text}"));
                    }
                }
                _ => run.print_line(&unreadable("HardState")),
            }
        }
        other => run.print_error(&format!("Unexpected WAL log type: {other}")),
    }
}

fn entry_line(entry: &raftpb::Entry, index: u64) -> String {
    let kind = match entry.r#type.unwrap_or(0) {
        0 => String::new(),
        1 => " Type:EntryConfChange".to_owned(),
        2 => " Type:EntryConfChangeV2".to_owned(),
        other => format!(" Type:{other}"),
    };
    let data = match entry.data.as_deref().unwrap_or_default() {
        [] => String::new(),
        data => format!(" Data:{} ", protobuf_text::escaped(data)),
    };
    format!("Entry: Term:{} Index:{index}{kind}{data}", entry.term.unwrap_or(0))
}
