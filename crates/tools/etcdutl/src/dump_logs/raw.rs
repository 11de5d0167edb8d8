//! The `dump-logs --raw` mode, which prints every record of every segment.

use std::path::Path;

use mainstay_proto::{etcdserverpb as pb, raftpb};
use mainstay_raft::{Entry, EntryKind};
use mainstay_wal::{RawRecord, SegmentName, WalRecordContent, WalRecordKind};

use super::content::describe_damage;
use crate::data_dir::path_error;
use crate::{EtcdutlContext, EtcdutlFailure, protobuf_text};

/// Prints all records, except for entries, snapshots and hard states before `start_index`.
pub(super) fn run(
    context: &mut EtcdutlContext<'_>,
    wal: &Path,
    start_index: Option<u64>,
) -> Result<(), EtcdutlFailure> {
    let disk = context.disk.clone();
    let mut names = Vec::new();
    for file in disk.list(wal).map_err(|error| path_error("open", wal, &error))? {
        match SegmentName::parse(&file) {
            Some(name) => names.push(name),
            None => context.print_error(&format!("Warning: Ignoring not .wal file: {file}")),
        }
    }

    for (position, name) in names.iter().enumerate() {
        let result = mainstay_wal::read_raw(&*disk, wal, *name, &mut |record| {
            print_record(context, record, start_index.unwrap_or(0));
            Ok(())
        });
        let Err(error) = result else { continue };

        let damage = describe_damage(error)?;
        context.print_line(&format!(
            "ErrUnexpectedEOF: The last record might be corrupted, error: {damage}."
        ));
        return Err(EtcdutlFailure::error(match names.len() - position - 1 {
            0 => damage,
            remaining_count => format!("{damage}; {remaining_count} segments follow"),
        }));
    }
    context.print_line("EOF: All entries were processed.");
    Ok(())
}

fn print_record(context: &mut EtcdutlContext<'_>, record: &RawRecord<'_>, start_index: u64) {
    let RawRecord { offset, stored_crc, computed_crc, data, .. } = *record;
    if stored_crc != computed_crc {
        context.print_error(&format!(
            "Error: Reading entry failed with CRC error: offset {offset}: crc {stored_crc} stored, \
             {computed_crc} computed"
        ));
    }

    let text = match record.content() {
        Some(WalRecordContent::Entry(entry)) if entry.index.0 < start_index => return,
        Some(WalRecordContent::Snapshot(snapshot_record))
            if snapshot_record.index.0 < start_index =>
        {
            return;
        }
        Some(WalRecordContent::State(hard_state)) if hard_state.commit.0 < start_index => return,
        Some(WalRecordContent::Entry(entry)) => Some(format_entry(&entry)),
        Some(WalRecordContent::Snapshot(snapshot_record)) => {
            Some(format!("index:{} term:{}", snapshot_record.index, snapshot_record.term))
        }
        Some(WalRecordContent::State(_)) => {
            protobuf_text::format_message::<raftpb::HardState>(data)
        }
        Some(WalRecordContent::Metadata(_)) => protobuf_text::format_message::<pb::Metadata>(data),
        Some(WalRecordContent::Crc) => Some(stored_crc.to_string()),
        None => None,
    };
    let label = match record.kind {
        WalRecordKind::Metadata => "Metadata",
        WalRecordKind::Entry => "Entry",
        WalRecordKind::State => "HardState",
        WalRecordKind::Crc => "CRC",
        WalRecordKind::Snapshot => "Snapshot",
    };
    let text = text.unwrap_or_else(|| format!("??? at offset {offset}"));
    context.print_line(&format!("{label}: {text}"));
}

fn format_entry(entry: &Entry) -> String {
    let kind = match entry.kind {
        EntryKind::Normal => "",
        EntryKind::ConfChange => " Type:EntryConfChange",
        EntryKind::ConfChangeV2 => " Type:EntryConfChangeV2",
    };
    let data = match &entry.data[..] {
        [] => String::new(),
        data => format!(" Data:{} ", protobuf_text::quote_bytes(data)),
    };
    format!("Term:{} Index:{}{kind}{data}", entry.term, entry.index)
}
