//! Reads a whole log and reconstructs its entries, hard state and snapshots.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use mainstay_env::{Disk, File, LockKind, OpenMode};
use mainstay_raft::{Entry, HardState};
use mainstay_types::{Index, Term};

use crate::error::{IoContext, WalError};
use crate::name::{SegmentName, check_segments_are_consecutive, list_segments, list_segments_from};
use crate::record::{SnapshotRecord, WalMetadata, WalRecordContent};
use crate::segment::{
    ReadCursor, RecordPosition, RecordVisitor, Segment, SegmentEnd, TornTail, read_live_segment,
    read_segment, read_segment_head,
};

/// The content of a log after a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WalReplay {
    /// The owner of the log.
    pub metadata: WalMetadata,
    /// The last hard state; empty if there is none.
    pub hard_state: HardState,
    /// The entries after the snapshot, without gaps. Entries above `hard_state.commit` may still be
    /// replaced.
    pub entries: Vec<Entry>,
    /// The incomplete last save, if a crash interrupted it. None of it was acknowledged. Opening
    /// the log for writing removes it.
    pub torn_tail: Option<TornTail>,
    /// Number of torn records whose few missing bytes could be reconstructed. A nonzero value means
    /// that a crash or the disk has lost those bytes.
    pub completed_records: u64,
}

/// Reads a log without locking or changing it. For the log of a running member, use [`scan_live`].
///
/// # Errors
/// Fails if the log is damaged or incomplete, or has no record of the snapshot `start`.
pub fn read(disk: &dyn Disk, dir: &Path, start: &SnapshotRecord) -> Result<WalReplay, WalError> {
    let names = list_segments_from(disk, dir, start.index)?;
    let segments = open_segments(disk, dir, &names, OpenMode::Read)?;
    let mut builder = ReplayBuilder::new(start);
    let end = read_segments(&segments, &mut |position: &RecordPosition<'_>, content| {
        builder.add_record(position, content)
    })?;
    builder.finish(dir, &end)
}

/// Returns the committed snapshots that the log records, ordered by index. A `.snap` file is
/// valid only if it is among them.
///
/// # Errors
/// Fails if the log is damaged or incomplete.
pub fn valid_snapshots(disk: &dyn Disk, dir: &Path) -> Result<Vec<SnapshotRecord>, WalError> {
    collect_snapshots(disk, dir, |segments, visitor| read_segments(segments, visitor).map(drop))
}

/// Like [`valid_snapshots`], for a log that a member may be appending to. Also passes every entry
/// to `on_entry` in the order written, without keeping any in memory.
///
/// # Errors
/// Fails if the log is damaged or incomplete.
pub fn scan_live(
    disk: &dyn Disk,
    dir: &Path,
    on_entry: &mut dyn FnMut(&Entry),
) -> Result<Vec<SnapshotRecord>, WalError> {
    collect_snapshots(disk, dir, |segments, visitor| {
        let result = read_segments(segments, &mut |position: &RecordPosition<'_>, content| {
            if let WalRecordContent::Entry(entry) = &content {
                on_entry(entry);
            }
            visitor.on_record(position, content)
        });

        // A concurrent append can look like damage: zeros, followed by more records. Unlike real
        // damage, the zeros are gone when the segment is read again.
        if let Err(WalError::Corrupt { file, offset: offset @ 1.., .. }) = &result
            && let Some(segment) = segments.last().filter(|segment| segment.path == *file)
        {
            let mut cursor = ReadCursor::default();
            read_live_segment(segment, &mut cursor, &mut |_| Ok(true))?;
            if cursor.offset > *offset {
                return Ok(());
            }
        }
        result.map(drop)
    })
}

/// Opens all segments, reads them with `scan_segments`, and returns the valid snapshot records.
fn collect_snapshots(
    disk: &dyn Disk,
    dir: &Path,
    scan_segments: impl FnOnce(&[Segment], &mut dyn RecordVisitor) -> Result<(), WalError>,
) -> Result<Vec<SnapshotRecord>, WalError> {
    // Reading starts at the oldest segment, whatever its first index is.
    let names = list_segments(disk, dir)?;
    if names.is_empty() {
        // This returns the error for a directory without segments.
        return list_segments_from(disk, dir, Index(0)).map(|_| Vec::new());
    }
    check_segments_are_consecutive(dir, &names)?;
    let segments = open_segments(disk, dir, &names, OpenMode::Read)?;

    let mut snapshot_records = Vec::new();
    let mut commit_index = Index(0);
    // For each snapshot index, the term in the latest entry or snapshot record at that index.
    let mut latest_term_by_index = BTreeMap::new();
    scan_segments(&segments, &mut |position: &RecordPosition<'_>, content| {
        match content {
            WalRecordContent::Snapshot(snapshot_record) => {
                latest_term_by_index.insert(snapshot_record.index, snapshot_record.term);
                let segment_position =
                    segments.iter().position(|segment| segment.path == position.file);
                snapshot_records.push((snapshot_record, segment_position));
            }
            WalRecordContent::State(state) => commit_index = state.commit,
            WalRecordContent::Entry(entry) => {
                latest_term_by_index.entry(entry.index).and_modify(|term| *term = entry.term);
            }
            WalRecordContent::Metadata(_) | WalRecordContent::Crc => {}
        }
        Ok(())
    })?;

    // Drop snapshots whose index later got a different term. `--force-new-cluster` causes this
    // when it commits a new entry at the index of an uncommitted snapshot.
    snapshot_records.retain(|(snapshot_record, _)| {
        latest_term_by_index.get(&snapshot_record.index) == Some(&snapshot_record.term)
    });
    Ok(select_valid_snapshots(snapshot_records, &names, commit_index))
}

/// Returns the snapshot records that took effect, ordered by index. Each of `snapshot_records` is
/// paired with the position of its segment in `names`.
pub(crate) fn select_valid_snapshots(
    mut snapshot_records: Vec<(SnapshotRecord, Option<usize>)>,
    names: &[SegmentName],
    commit: Index,
) -> Vec<SnapshotRecord> {
    // The record must not precede the segment where a replay from the snapshot would start. If it
    // does, the snapshot never took effect, and the log later reached its index through ordinary
    // appends (sim seed 201794).
    snapshot_records.retain(|(snapshot_record, record_segment)| {
        let start_segment =
            names.iter().rposition(|name| name.first_index <= snapshot_record.index);
        snapshot_record.index <= commit
            && (start_segment.is_none() || start_segment <= *record_segment)
    });

    // Sort, because a delayed local snapshot may be recorded after a newer one from the leader.
    snapshot_records.sort_by_key(|(snapshot_record, _)| snapshot_record.index);
    snapshot_records.into_iter().map(|(snapshot_record, _)| snapshot_record).collect()
}

/// Returns whether `dir` contains at least one log segment.
///
/// # Errors
/// Fails on an I/O error.
pub fn exists(disk: &dyn Disk, dir: &Path) -> Result<bool, WalError> {
    match disk.metadata(dir).context("look at", dir)? {
        Some(metadata) if metadata.is_dir => Ok(!list_segments(disk, dir)?.is_empty()),
        _ => Ok(false),
    }
}

/// Returns the owner of a log from the head of its newest segment. Nothing else is read.
///
/// # Errors
/// Fails if there is no log, or the head of that segment is damaged.
pub fn read_owner(disk: &dyn Disk, dir: &Path) -> Result<WalMetadata, WalError> {
    let Some(newest_name) = list_segments(disk, dir)?.pop() else {
        let detail = "there is no segment (a file named SEQ-INDEX.wal)".to_owned();
        return Err(WalError::Missing { dir: dir.to_owned(), detail });
    };
    let segment = Segment::open(disk, dir, newest_name, OpenMode::Read)?;
    Ok(read_segment_head(&segment)?.owner)
}

/// Locks all segments, so that no member can open the log until the result is dropped.
///
/// # Errors
/// Returns [`WalError::Locked`] if another process is using the log. Also fails on an I/O error.
pub fn lock_segments(disk: &dyn Disk, dir: &Path) -> Result<Vec<Box<dyn File>>, WalError> {
    let locked_segments =
        open_segments(disk, dir, &list_segments(disk, dir)?, OpenMode::ReadWrite)?;
    Ok(locked_segments.into_iter().map(|segment| segment.file).collect())
}

/// Opens the named segments, and locks them if they are opened for writing.
pub(crate) fn open_segments(
    disk: &dyn Disk,
    dir: &Path,
    names: &[SegmentName],
    mode: OpenMode,
) -> Result<Vec<Segment>, WalError> {
    let mut opened_segments = Vec::with_capacity(names.len());
    for name in names {
        let segment = Segment::open(disk, dir, *name, mode)?;
        if mode == OpenMode::ReadWrite {
            let lock_result = segment.file.try_lock(LockKind::OpenFileDescription);
            if !lock_result.context("lock", &segment.path)? {
                return Err(WalError::Locked { file: segment.path });
            }
        }
        opened_segments.push(segment);
    }
    Ok(opened_segments)
}

/// Reads consecutive segments. Returns the end of the last one.
pub(crate) fn read_segments(
    segments: &[Segment],
    visitor: &mut dyn RecordVisitor,
) -> Result<SegmentEnd, WalError> {
    let mut ends = read_segment_ends(segments, visitor)?;
    Ok(ends.pop().expect("a log has at least one segment"))
}

/// Like [`read_segments`], but returns the end of every segment.
fn read_segment_ends(
    segments: &[Segment],
    visitor: &mut dyn RecordVisitor,
) -> Result<Vec<SegmentEnd>, WalError> {
    let mut ends: Vec<SegmentEnd> = Vec::with_capacity(segments.len());
    for segment in segments {
        let previous_crc = ends.last().map(|end| end.crc);
        let is_last = ends.len() + 1 == segments.len();
        ends.push(read_segment(segment, previous_crc, is_last, visitor)?);
    }
    Ok(ends)
}

/// How the records read so far relate to the snapshot from which the replay starts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StartSnapshotRelation {
    /// The log contains the snapshot's entry, or a valid record of the snapshot. Later entries
    /// continue the snapshot.
    Linked,
    /// The entries so far do not lead to the snapshot.
    Unlinked,
    /// The entries so far do not lead to the snapshot, but its record was just read, so it came
    /// from a leader. Once a hard state commits its index, all entries read before are obsolete.
    /// (Upstream keeps the entries after that index, despite their older term.)
    Received,
}

/// A snapshot that does not match the log's entries, and therefore came from a leader.
#[derive(Clone, Copy)]
struct LeaderSnapshot {
    index: Index,
    term: Term,
    is_committed: bool,
}

/// Builds a [`WalReplay`] from the records of a log.
pub(crate) struct ReplayBuilder {
    /// The snapshot from which the replay starts.
    start: SnapshotRecord,
    has_start_record: bool,
    /// Set if a snapshot record has the index of `start` but a different term. The error is
    /// returned only if no record matches.
    term_mismatch_error: Option<WalError>,
    start_relation: StartSnapshotRelation,
    /// A leader's snapshot that is newer than `start`. Once it is committed, `entries` is obsolete
    /// and the replay fails. (Upstream uses the obsolete entries anyway.)
    leader_snapshot: Option<LeaderSnapshot>,
    metadata: Option<WalMetadata>,
    hard_state: HardState,
    entries: Vec<Entry>,
    /// The index of the last entry, or of a later snapshot.
    pub(crate) last_index: Index,
}

impl ReplayBuilder {
    pub(crate) fn new(start: &SnapshotRecord) -> ReplayBuilder {
        ReplayBuilder {
            start: start.clone(),
            has_start_record: false,
            term_mismatch_error: None,
            start_relation: if start.index == Index(0) {
                StartSnapshotRelation::Linked
            } else {
                StartSnapshotRelation::Unlinked
            },
            leader_snapshot: None,
            metadata: None,
            hard_state: HardState::default(),
            entries: Vec::new(),
            last_index: start.index,
        }
    }

    pub(crate) fn add_record(
        &mut self,
        position: &RecordPosition<'_>,
        content: WalRecordContent,
    ) -> Result<(), WalError> {
        match content {
            WalRecordContent::Crc => {}
            WalRecordContent::Metadata(metadata) => {
                let owner = *self.metadata.get_or_insert(metadata);
                if owner != metadata {
                    let expected = describe_owner(owner);
                    let actual = describe_owner(metadata);
                    return Err(position.corruption_error(&expected, &actual));
                }
            }
            WalRecordContent::State(state) => self.add_hard_state(state),
            WalRecordContent::Snapshot(snapshot_record) => {
                self.add_snapshot(position, &snapshot_record)
            }
            WalRecordContent::Entry(entry) => self.add_entry(position, entry)?,
        }
        Ok(())
    }

    fn add_hard_state(&mut self, state: HardState) {
        if self.start_relation == StartSnapshotRelation::Received
            && state.commit >= self.start.index
        {
            self.entries.clear();
            self.last_index = self.start.index;
            self.start_relation = StartSnapshotRelation::Linked;
        }
        if let Some(snapshot) = &mut self.leader_snapshot {
            snapshot.is_committed |= state.commit >= snapshot.index;
        }
        self.hard_state = state;
    }

    fn add_snapshot(&mut self, position: &RecordPosition<'_>, snapshot_record: &SnapshotRecord) {
        if snapshot_record.index == self.start.index && snapshot_record.term != self.start.term {
            let expected = format!("a snapshot of term {}", self.start.term);
            let actual =
                format!("term {} at index {}", snapshot_record.term, snapshot_record.index);
            self.term_mismatch_error = Some(position.corruption_error(&expected, &actual));
        } else if snapshot_record.index == self.start.index {
            self.has_start_record = true;
            if self.start_relation == StartSnapshotRelation::Unlinked {
                self.start_relation = StartSnapshotRelation::Received;
            }
        }

        let is_log_replaced = self.leader_snapshot.is_some_and(|snapshot| snapshot.is_committed);
        let is_after_start = snapshot_record.index > self.start.index;
        if is_after_start
            && !is_log_replaced
            && self.term_at(snapshot_record.index) != Some(snapshot_record.term)
        {
            self.leader_snapshot = Some(LeaderSnapshot {
                index: snapshot_record.index,
                term: snapshot_record.term,
                is_committed: false,
            });
        }
        self.last_index = self.last_index.max(snapshot_record.index);
    }

    fn add_entry(&mut self, position: &RecordPosition<'_>, entry: Entry) -> Result<(), WalError> {
        match self.leader_snapshot {
            // This entry follows the leader's snapshot, not the entries collected here.
            Some(snapshot) if snapshot.is_committed => return Ok(()),
            // The snapshot was never committed, and the old log continued.
            Some(snapshot) if entry.index <= snapshot.index => self.leader_snapshot = None,
            _ => {}
        }

        self.last_index = entry.index;
        self.start_relation = self.start_relation_after(&entry);
        if entry.index > self.start.index {
            self.truncate_and_append(position, entry)?;
        } else {
            // An entry replaces all later ones, including those after the snapshot. (Upstream
            // keeps them, despite their older term.)
            self.entries.clear();
        }
        Ok(())
    }

    /// Returns the term of an entry after `start`.
    fn term_at(&self, index: Index) -> Option<Term> {
        let position = index.0.checked_sub(self.start.index.0)?.checked_sub(1)?;
        self.entries.get(usize::try_from(position).ok()?).map(|entry| entry.term)
    }

    /// Returns how the log relates to `start` once `entry` has been appended.
    fn start_relation_after(&self, entry: &Entry) -> StartSnapshotRelation {
        let SnapshotRecord { index, term, .. } = self.start;
        match entry.index.cmp(&index) {
            Ordering::Equal if entry.term == term => StartSnapshotRelation::Linked,
            Ordering::Less | Ordering::Equal => StartSnapshotRelation::Unlinked,
            // The snapshot was not committed before this entry, so it has no effect.
            Ordering::Greater if self.start_relation == StartSnapshotRelation::Received => {
                StartSnapshotRelation::Unlinked
            }
            Ordering::Greater => self.start_relation,
        }
    }

    /// Appends an entry, replacing any entries at or after its index.
    fn truncate_and_append(
        &mut self,
        record_position: &RecordPosition<'_>,
        entry: Entry,
    ) -> Result<(), WalError> {
        let position = entry.index.0 - self.start.index.0 - 1;
        if position > self.entries.len() as u64 {
            let next_index = self.start.index.0 + self.entries.len() as u64 + 1;
            let expected = format!("an entry at index {next_index} or before");
            return Err(record_position
                .corruption_error(&expected, &format!("one at index {}", entry.index)));
        }

        self.entries.truncate(position as usize);
        self.entries.push(entry);
        Ok(())
    }

    pub(crate) fn finish(self, dir: &Path, end: &SegmentEnd) -> Result<WalReplay, WalError> {
        if !self.has_start_record {
            let SnapshotRecord { index, term, .. } = self.start;
            let missing_error = WalError::SnapshotMissing { dir: dir.to_owned(), index, term };
            return Err(self.term_mismatch_error.unwrap_or(missing_error));
        }
        if let Some(LeaderSnapshot { index, term, is_committed: true }) = self.leader_snapshot {
            return Err(WalError::ReplacedBySnapshot { dir: dir.to_owned(), index, term });
        }
        let Some(metadata) = self.metadata else {
            let detail = "the log does not identify its member".to_owned();
            return Err(WalError::Missing { dir: dir.to_owned(), detail });
        };

        Ok(WalReplay {
            metadata,
            hard_state: self.hard_state,
            entries: self.entries,
            torn_tail: end.torn_tail.clone(),
            completed_records: end.completions.len() as u64,
        })
    }
}

fn describe_owner(metadata: WalMetadata) -> String {
    format!("the log of member {} in cluster {}", metadata.member, metadata.cluster)
}

/// An opened log, for [`crate::Wal`] to append to.
pub(crate) struct OpenedLog {
    pub(crate) segments: Vec<Segment>,
    pub(crate) replay: WalReplay,
    pub(crate) end: SegmentEnd,
    /// The end of the segment before the last one, if it was read.
    pub(crate) previous_end: Option<SegmentEnd>,
    pub(crate) last_index: Index,
}

/// Opens the log for writing and reads everything after `start`.
pub(crate) fn open(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    start: &SnapshotRecord,
    trim: &mut dyn FnMut(&mut Entry),
) -> Result<OpenedLog, WalError> {
    let names = list_segments_from(&**disk, dir, start.index)?;
    let segments = open_segments(&**disk, dir, &names, OpenMode::ReadWrite)?;

    let mut builder = ReplayBuilder::new(start);
    let mut ends =
        read_segment_ends(&segments, &mut |position: &RecordPosition<'_>, mut content| {
            if let WalRecordContent::Entry(entry) = &mut content
                && entry.index > start.index
            {
                trim(entry);
            }
            builder.add_record(position, content)
        })?;

    let end = ends.pop().expect("a log has at least one segment");
    let last_index = builder.last_index;
    let replay = builder.finish(dir, &end)?;
    Ok(OpenedLog { segments, replay, end, previous_end: ends.pop(), last_index })
}

/// Returns whether the log's entry at the database's `applied` index has an older term than the
/// entry that the database applied. If so, the log is long enough, but has lost the writes that
/// replaced its uncommitted entries.
///
/// The opposite mismatch is ignored, because etcd 3.4 does not update the term in the database.
pub fn has_stale_entry_at_applied_index(
    entries: &[Entry],
    commit: Index,
    applied: (Index, Term),
) -> bool {
    let (index, term) = applied;
    index > commit && entries.iter().any(|entry| entry.index == index && entry.term < term)
}
