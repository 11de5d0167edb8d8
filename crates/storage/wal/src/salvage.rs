//! Recovery of a log with damaged records: finds the intact entries and starts a new log from them.
//!
//! The last hard state contains the member's term and vote. If a hard state follows the damage,
//! only the entries in the damaged records are lost. The surrounding entries show which indexes
//! those can be, because entries leave no gaps and each replaces everything after it. If another
//! member supplies a committed snapshot that covers these indexes, nothing is lost.
//!
//! The new log is a single segment that continues the checksum of the last one. The segment
//! contains a record of the supplied snapshot, a hard state that commits the snapshot, and the
//! entries after it. The old segments are renamed to `NAME.wal.broken`, oldest first, only after
//! the new segment is in place. A crash in between leaves a log that can be salvaged again.
//!
//! A power cut may preserve only the middle of a write. A client can craft a value that looks like
//! records, which then seem to follow a hole. Records after such a hole are therefore trusted only
//! if the database proves that the hole was synced. Otherwise the end of the log is unknown.
//!
//! If the end of a log cannot be read, its last hard state is unknown
//! ([`SalvagedLog::open_with_lost_end`]). Such a log can also be replaced, but the member must
//! first learn from its peers which votes and acknowledgements it may have sent.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use mainstay_env::{Disk, OpenMode};
use mainstay_raft::{Entry, EntryKind, HardState};
use mainstay_types::{Index, Term};

use crate::error::WalError;
use crate::name::{SegmentName, check_segments_are_consecutive, list_segments};
use crate::record::{SnapshotRecord, WalMetadata, WalRecordContent, WalRecordKind};
use crate::replacement::{ReplacementLog, remove_old_broken_segments, set_segments_aside};
use crate::replay::{open_segments, read_segments, select_valid_snapshots};
use crate::resync::{RecordGap, ResyncPoint};
use crate::segment::{RecordPosition, RecordVisitor, Segment, read_segment_head};
use crate::wal::repair_segment_tail;

/// A damaged log, opened and locked.
pub struct SalvagedLog {
    dir: PathBuf,
    /// The segments, which stay locked while they are open.
    _segments: Vec<Segment>,
    /// The running checksum at the end of the log.
    crc: u32,
    intact_log: IntactLog,
}

/// The intact content of a damaged log.
#[derive(Default)]
struct IntactLog {
    metadata: Option<WalMetadata>,
    hard_state: HardState,
    /// Snapshot records, with the path of their segment.
    snapshot_records: Vec<(SnapshotRecord, PathBuf)>,
    /// The errors, one for each damaged position.
    damage: Vec<WalError>,
    /// The consecutive entries that follow the last possibly lost entry.
    entries: Vec<Entry>,
    /// All intact configuration changes that no later entry has replaced.
    conf_changes: Vec<Entry>,
    /// The index of the last entry, or of a later snapshot.
    last_index: Option<Index>,
    /// Damage that no intact entry has followed yet.
    pending_gap: Option<RecordGap>,
    /// Whether a hard state follows the last damage.
    has_state_after_damage: bool,
    /// The last entry that the database has applied. Entries are synced before they are applied.
    applied_index: Index,
}

impl SalvagedLog {
    /// Opens and locks the log in `dir`, and reads its intact records. Like [`crate::Wal::open`],
    /// it truncates a torn tail but changes nothing else. `applied_index` comes from the database,
    /// and is 0 if unknown.
    ///
    /// # Errors
    /// Fails like [`crate::Wal::open`], except that damage is an error only if it could hide the
    /// loss of further entries or of a vote.
    pub fn open(
        disk: &Arc<dyn Disk>,
        dir: &Path,
        applied_index: Index,
    ) -> Result<SalvagedLog, WalError> {
        let (segments, mut intact_log) = open_all_segments(disk, dir)?;
        intact_log.applied_index = applied_index;
        let end = read_segments(&segments, &mut intact_log)?;
        intact_log.finish(dir)?;

        let last_segment = segments.last().expect("a log has at least one segment");
        repair_segment_tail(&**disk, dir, last_segment, &end)?;
        intact_log.retain_valid_snapshots(&segments);
        Ok(SalvagedLog { dir: dir.to_owned(), _segments: segments, crc: end.crc, intact_log })
    }

    /// Opens a log that [`SalvagedLog::open`] rejects, without modifying it. The log may have lost
    /// entries, votes and terms after the last readable record.
    ///
    /// # Errors
    /// Fails if the head of every segment is damaged, if the log is locked, or on an I/O error.
    pub fn open_with_lost_end(disk: &Arc<dyn Disk>, dir: &Path) -> Result<SalvagedLog, WalError> {
        let (segments, mut intact_log) = open_all_segments(disk, dir)?;
        // Read up to the damage, or up to the end of the newest remaining segment.
        let damage = match read_segments(&segments, &mut intact_log) {
            Err(error) if !error.is_corrupt() => return Err(error),
            result => result.err(),
        };

        // If the first metadata record is damaged, use the copy at the start of another segment.
        let find_owner = || {
            segments.iter().rev().find_map(|segment| Some(read_segment_head(segment).ok()?.owner))
        };
        intact_log.metadata = intact_log.metadata.or_else(find_owner);
        if intact_log.metadata.is_none() {
            return Err(damage.unwrap_or_else(|| missing_owner_error(dir)));
        }

        intact_log.retain_valid_snapshots(&segments);
        // The new segment must not continue the checksum chain of the old ones, so that it cannot
        // be mistaken for their lost end while they still exist.
        let crc = 0;
        Ok(SalvagedLog { dir: dir.to_owned(), _segments: segments, crc, intact_log })
    }

    /// Returns the owner of the log.
    pub fn metadata(&self) -> WalMetadata {
        self.intact_log.metadata.expect("opening the log fails without metadata")
    }

    /// Returns the last hard state.
    pub fn hard_state(&self) -> HardState {
        self.intact_log.hard_state
    }

    /// Returns the committed snapshots that the log records, oldest first.
    pub fn snapshot_records(&self) -> Vec<SnapshotRecord> {
        self.intact_log
            .snapshot_records
            .iter()
            .map(|(snapshot_record, _)| snapshot_record.clone())
            .collect()
    }

    /// Returns the errors, one for each damaged position.
    pub fn damage_errors(&self) -> &[WalError] {
        &self.intact_log.damage
    }

    /// Returns the index that a peer's snapshot must cover, so that no entry is lost.
    ///
    /// If intact entries follow the damage, the snapshot must cover the first of them. Comparing
    /// the terms then shows whether these entries continue the snapshot. Otherwise the snapshot
    /// must reach the last index of the log, which may come from a snapshot record.
    pub fn required_snapshot_index(&self) -> Index {
        self.intact_log.entries.first().map_or(self.last_index(), |entry| entry.index)
    }

    /// Returns the index of the last entry.
    pub fn last_index(&self) -> Index {
        self.intact_log.last_index.unwrap_or_default()
    }

    /// Returns the intact entries up to the end of the log, without a gap.
    pub fn entries(&self) -> &[Entry] {
        &self.intact_log.entries
    }

    /// Returns the intact configuration changes, including those before the damage. Others may be
    /// lost, so these are only a hint as to which members to contact.
    pub fn conf_changes(&self) -> &[Entry] {
        &self.intact_log.conf_changes
    }

    /// Starts a new log after `snapshot_record`, whose `.snap` file and database are on disk.
    /// `entries` is the part of [`SalvagedLog::entries`] that follows the snapshot. `hard_state`
    /// must not be older than the damaged log's hard state.
    ///
    /// # Errors
    /// Fails on an I/O error. The log can then be salvaged again.
    pub fn restart_from_snapshot(
        self,
        disk: &Arc<dyn Disk>,
        snapshot_record: &SnapshotRecord,
        hard_state: HardState,
        entries: &[Entry],
    ) -> Result<(), WalError> {
        let metadata = self.metadata();
        let new_log = ReplacementLog {
            metadata,
            snapshot_record: snapshot_record.clone(),
            hard_state,
            entries: entries.to_vec(),
        };

        remove_old_broken_segments(&**disk, &self.dir)?;
        let old_segments = new_log.write_with_initial_crc(&**disk, &self.dir, self.crc)?;
        set_segments_aside(&**disk, &self.dir, &old_segments, "broken")
    }
}

/// Opens and locks all segments.
fn open_all_segments(
    disk: &Arc<dyn Disk>,
    dir: &Path,
) -> Result<(Vec<Segment>, IntactLog), WalError> {
    let names = list_segments(&**disk, dir)?;
    let Some(oldest_name) = names.first() else {
        let detail = "there is no segment (a file named SEQ-INDEX.wal)".to_owned();
        return Err(WalError::Missing { dir: dir.to_owned(), detail });
    };
    check_segments_are_consecutive(dir, &names)?;
    let segments = open_segments(&**disk, dir, &names, OpenMode::ReadWrite)?;
    Ok((segments, IntactLog::starting_at_segment(*oldest_name)))
}

fn missing_owner_error(dir: &Path) -> WalError {
    let detail = "the log does not identify its member".to_owned();
    WalError::Missing { dir: dir.to_owned(), detail }
}

impl RecordVisitor for IntactLog {
    fn on_record(
        &mut self,
        position: &RecordPosition<'_>,
        content: WalRecordContent,
    ) -> Result<(), WalError> {
        match content {
            WalRecordContent::Crc => {}
            WalRecordContent::Metadata(metadata) => {
                let owner = *self.metadata.get_or_insert(metadata);
                if owner != metadata {
                    return Err(
                        position.corruption_error("the log of one member", "that of another")
                    );
                }
            }
            WalRecordContent::State(state) => {
                self.hard_state = state;
                self.has_state_after_damage = true;
            }
            WalRecordContent::Snapshot(snapshot_record) => {
                let term = self.term_at(snapshot_record.index);
                if let Some(term) = term.filter(|term| *term != snapshot_record.term) {
                    // A leader's snapshot may have replaced the log here. Salvage does not handle
                    // this case.
                    let actual = format!("a snapshot of term {}", snapshot_record.term);
                    let expected = format!("one of term {term}, as the entry");
                    return Err(position.corruption_error(&expected, &actual));
                }

                if self.last_index.is_none_or(|last_index| snapshot_record.index > last_index) {
                    // Later entries continue the snapshot.
                    self.entries.clear();
                    self.last_index = Some(snapshot_record.index);
                    // A single damaged record hides at most one entry, which this snapshot covers.
                    // This case occurs when an earlier salvage was interrupted.
                    self.pending_gap.take_if(|gap| *gap != RecordGap::Many);
                }
                self.snapshot_records.push((snapshot_record, position.file.to_owned()));
            }
            WalRecordContent::Entry(entry) => self.add_entry(position, entry)?,
        }
        Ok(())
    }

    fn continues_after_damage(&self, is_in_segment_head: bool) -> bool {
        !is_in_segment_head
    }

    fn trusts_records_after(&self, resync_point: &ResyncPoint, may_be_torn: bool) -> bool {
        // An entry is synced before it is applied. So if the database has applied the entry with
        // which a hole begins, the hole is not a write that a power cut has torn.
        //
        // Forged records in a value can still pass, but only on a disk that loses synced data. It
        // would have to keep the forgery, and lose both sides of it: everything back to the start
        // of an applied entry, and everything that was written later.
        let was_next_entry_synced = |index: Index| index < self.applied_index;
        (!may_be_torn || self.last_index.is_some_and(was_next_entry_synced))
            && resync_point.index_before_later_gap.is_none_or(was_next_entry_synced)
    }

    fn on_corrected_record(&mut self, error: WalError) {
        self.damage.push(error);
    }

    fn on_damaged_records(
        &mut self,
        _: &RecordPosition<'_>,
        gap: RecordGap,
        error: WalError,
    ) -> Result<(), WalError> {
        self.damage.push(error);
        self.has_state_after_damage = false;
        match (gap, self.pending_gap) {
            // A damaged hard state hides no entry, and a later hard state replaces it.
            (RecordGap::One(Some(WalRecordKind::State)), _) => {}
            (RecordGap::One(_), None) => self.pending_gap = Some(gap),
            (RecordGap::Many, _) | (RecordGap::One(_), Some(_)) => {
                self.pending_gap = Some(RecordGap::Many)
            }
        }
        Ok(())
    }
}

impl IntactLog {
    /// Creates the state for reading from the oldest segment. The last index is derived from the
    /// segment's name, so that the record of an older snapshot is not mistaken for the log's end.
    fn starting_at_segment(name: SegmentName) -> IntactLog {
        IntactLog {
            last_index: name.first_index.0.checked_sub(1).map(Index),
            ..IntactLog::default()
        }
    }

    /// Removes the records of snapshots that never took effect.
    fn retain_valid_snapshots(&mut self, segments: &[Segment]) {
        let names: Vec<SegmentName> = segments.iter().map(|segment| segment.name).collect();
        let snapshots_with_segment = std::mem::take(&mut self.snapshot_records).into_iter().map(
            |(snapshot_record, path)| {
                let segment_position = segments.iter().position(|segment| segment.path == path);
                (snapshot_record, segment_position)
            },
        );
        let snapshot_records = select_valid_snapshots(
            snapshots_with_segment.collect(),
            &names,
            self.hard_state.commit,
        );
        self.snapshot_records =
            snapshot_records.into_iter().map(|record| (record, PathBuf::new())).collect();
    }

    fn term_at(&self, index: Index) -> Option<Term> {
        let first_index = self.entries.first()?.index;
        let position = usize::try_from(index.0.checked_sub(first_index.0)?).ok()?;
        self.entries.get(position).map(|entry| entry.term)
    }

    fn add_entry(&mut self, position: &RecordPosition<'_>, entry: Entry) -> Result<(), WalError> {
        let index = entry.index;
        let gap = self.pending_gap.take();
        let next_index = self.last_index.map(Index::next);
        let max_index = match gap {
            None => next_index,
            Some(RecordGap::One(_)) => next_index.map(Index::next),
            Some(RecordGap::Many) => None,
        };
        if max_index.is_some_and(|max_index| index > max_index) {
            let expected =
                format!("an entry at index {} or before", next_index.unwrap_or_default());
            return Err(position.corruption_error(&expected, &format!("one at index {index}")));
        }

        // After a gap, keep no earlier entry, because the lost records may have replaced it.
        let retained_count = match self.entries.first() {
            Some(first) if gap.is_none() && index >= first.index => index.0 - first.index.0,
            _ => 0,
        };
        self.entries.truncate(usize::try_from(retained_count).unwrap_or(usize::MAX));

        while self.conf_changes.last().is_some_and(|change| change.index >= index) {
            self.conf_changes.pop();
        }
        if entry.kind != EntryKind::Normal {
            self.conf_changes.push(entry.clone());
        }

        self.entries.push(entry);
        self.last_index = Some(index);
        Ok(())
    }

    /// Checks at the end of the log that the extent of the loss is known.
    fn finish(&mut self, dir: &Path) -> Result<(), WalError> {
        if self.metadata.is_none() {
            return Err(missing_owner_error(dir));
        }

        let is_loss_unbounded = self.pending_gap == Some(RecordGap::Many)
            || (self.pending_gap.is_some() && self.last_index.is_none());
        if !self.damage.is_empty() && (!self.has_state_after_damage || is_loss_unbounded) {
            return Err(self.damage.swap_remove(0));
        }

        if self.pending_gap.take().is_some() {
            // No entry follows the one damaged record. That record held at most the next entry, or
            // a leader's snapshot, whose index the last hard state has committed. Allow for both.
            self.last_index =
                Some(self.last_index.unwrap_or_default().next().max(self.hard_state.commit));
            self.entries.clear();
        }
        Ok(())
    }
}
