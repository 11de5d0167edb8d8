//! Reads a WAL for `dump-logs`, stopping at the first damaged record.

use std::path::Path;

use mainstay_proto::raftpb;
use mainstay_raft::{Entry, HardState};
use mainstay_wal::{
    RawRecord, SegmentName, WalError, WalMetadata, WalRecordContent, WalRecordKind, convert,
};

use crate::data_dir::{path_error, to_failure};
use crate::{EtcdutlContext, EtcdutlFailure};

/// The indexes of the entries on either side of a gap in the log.
pub(super) struct LogGap {
    pub(super) previous_index: u64,
    pub(super) next_index: u64,
}

/// The readable part of a log.
#[derive(Default)]
pub(super) struct LogContent {
    pub(super) metadata: Option<WalMetadata>,
    pub(super) hard_state: HardState,
    /// The entries after `start_index`, excluding those that were later overwritten.
    pub(super) entries: Vec<raftpb::Entry>,
    /// The index of each snapshot record.
    pub(super) snapshots: Vec<u64>,
    /// Where and why reading stopped, if it did not reach the end of the log.
    pub(super) damage: Option<String>,
    /// The first gap between entries. A leader's snapshot can cause such a gap.
    pub(super) gap: Option<LogGap>,
    start_index: u64,
    /// The checksum of the previous record.
    crc: Option<u32>,
}

impl LogContent {
    /// Reads the entries after `start_index`.
    pub(super) fn read(
        context: &EtcdutlContext<'_>,
        wal: &Path,
        start_index: u64,
    ) -> Result<LogContent, EtcdutlFailure> {
        let files = context.disk.list(wal).map_err(|error| path_error("open", wal, &error))?;
        let names: Vec<_> = files.iter().filter_map(|file| SegmentName::parse(file)).collect();
        let Some(first_segment) = names.iter().rposition(|name| name.first_index.0 <= start_index)
        else {
            return Err(EtcdutlFailure::error(format!("{}: wal: file not found", wal.display())));
        };

        let mut content = LogContent { start_index, ..LogContent::default() };
        for name in &names[first_segment..] {
            let path = wal.join(name.to_string());
            let mut visit = |record: &RawRecord<'_>| content.add_record(&path, record);
            if let Err(error) = mainstay_wal::read_raw(&*context.disk, wal, *name, &mut visit) {
                content.damage = Some(describe_damage(error)?);
                break;
            }
        }
        Ok(content)
    }

    fn add_record(&mut self, path: &Path, record: &RawRecord<'_>) -> Result<(), WalError> {
        let corruption_error = |found: &str| WalError::Corrupt {
            file: path.to_owned(),
            offset: record.offset,
            expected: "a record".to_owned(),
            found: found.to_owned(),
        };
        if record.stored_crc != record.computed_crc {
            return Err(corruption_error("one whose checksum does not match"));
        }
        if record.kind == WalRecordKind::Crc && self.crc.is_some_and(|crc| crc != record.stored_crc)
        {
            return Err(corruption_error("one that does not continue the previous segment"));
        }
        self.crc = Some(record.stored_crc);

        match record.content().ok_or_else(|| corruption_error("one that cannot be decoded"))? {
            WalRecordContent::Metadata(metadata) => self.metadata = Some(metadata),
            WalRecordContent::State(hard_state) => self.hard_state = hard_state,
            WalRecordContent::Snapshot(snapshot_record) => {
                self.snapshots.push(snapshot_record.index.0)
            }
            WalRecordContent::Entry(entry) => self.add_entry(&entry),
            WalRecordContent::Crc => {}
        }
        Ok(())
    }

    fn add_entry(&mut self, entry: &Entry) {
        let index = entry.index.0;
        if index <= self.start_index {
            return;
        }

        // An entry overwrites all earlier entries with the same or a higher index.
        let retained_count =
            self.entries.partition_point(|existing_entry| existing_entry.index() < index);
        self.entries.truncate(retained_count);
        let previous_index = self.entries.last().map_or(self.start_index, raftpb::Entry::index);
        if previous_index + 1 < index {
            self.gap.get_or_insert(LogGap { previous_index, next_index: index });
        }
        self.entries.push(convert::entry_to_pb(entry));
    }
}

/// Describes a corruption error without the usual repair advice. Propagates any other error.
pub(super) fn describe_damage(error: WalError) -> Result<String, EtcdutlFailure> {
    let WalError::Corrupt { file, offset, expected, found } = error else {
        return Err(to_failure(error));
    };
    let file = file.display();
    Ok(format!("{file} is damaged at offset {offset}: expected {expected}, found {found}"))
}
