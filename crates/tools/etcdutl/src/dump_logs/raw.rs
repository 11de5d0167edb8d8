//! Option `dump-logs --raw`: prints every record of every segment.

use std::path::Path;

use mainstay_proto::{etcdserverpb as pb, raftpb};
use mainstay_raft::{Entry, EntryKind};
use mainstay_wal::{Content, Kind, RawRecord, SegmentName};

use super::content::describe_damage;
use crate::data_dir::path_error;
use crate::{Context, Failure, protobuf_text};

/// Prints all records, but entries only from index `from` on.
pub(super) fn run(run: &mut Context<'_>, wal: &Path, from: Option<u64>) -> Result<(), Failure> {
    let disk = run.disk.clone();
    let mut names = Vec::new();
    for file in disk.list(wal).map_err(|error| path_error("open", wal, &error))? {
        match SegmentName::parse(&file) {
            Some(name) => names.push(name),
            None => run.print_error(&format!("Warning: Ignoring not .wal file: {file}")),
        }
    }

    for (number, name) in names.iter().enumerate() {
        let result = mainstay_wal::read_raw(&*disk, wal, *name, &mut |record| {
            print_record(run, record, from.unwrap_or(0));
            Ok(())
        });
        let Err(error) = result else { continue };

        let damage = describe_damage(error)?;
        run.print_line(&format!(
            "ErrUnexpectedEOF: The last record might be corrupted, error: {damage}."
        ));
        return Err(Failure::error(match names.len() - number - 1 {
            0 => damage,
            remaining => format!("{damage}; {remaining} segments follow"),
        }));
    }
    run.print_line("EOF: All entries were processed.");
    Ok(())
}

fn print_record(run: &mut Context<'_>, record: &RawRecord<'_>, from: u64) {
    let RawRecord { offset, stored_crc, computed_crc, data, .. } = *record;
    if stored_crc != computed_crc {
        run.print_error(&format!(
            "Error: Reading entry failed with CRC error: offset {offset}: crc {stored_crc} stored, \
             {computed_crc} computed"
        ));
    }

    let text = match record.content() {
        Some(Content::Entry(entry)) if entry.index.0 < from => return,
        Some(Content::Snapshot(mark)) if mark.index.0 < from => return,
        Some(Content::State(hard_state)) if hard_state.commit.0 < from => return,
        Some(Content::Entry(entry)) => Some(format_entry(&entry)),
        Some(Content::Snapshot(mark)) => Some(format!("index:{} term:{}", mark.index, mark.term)),
        Some(Content::State(_)) => protobuf_text::text::<raftpb::HardState>(data),
        Some(Content::Metadata(_)) => protobuf_text::text::<pb::Metadata>(data),
        Some(Content::Crc) => Some(stored_crc.to_string()),
        None => None,
    };
    let label = match record.kind {
        Kind::Metadata => "Metadata",
        Kind::Entry => "Entry",
        Kind::State => "HardState",
        Kind::Crc => "CRC",
        Kind::Snapshot => "Snapshot",
    };
    let text = text.unwrap_or_else(|| format!("??? at offset {offset}"));
    run.print_line(&format!("{label}: {text}"));
}

fn format_entry(entry: &Entry) -> String {
    let kind = match entry.kind {
        EntryKind::Normal => "",
        EntryKind::ConfChange => " Type:EntryConfChange",
        EntryKind::ConfChangeV2 => " Type:EntryConfChangeV2",
    };
    let data = match &entry.data[..] {
        [] => String::new(),
        data => format!(" Data:{} ", protobuf_text::escaped(data)),
    };
    format!("Term:{} Index:{}{kind}{data}", entry.term, entry.index)
}
