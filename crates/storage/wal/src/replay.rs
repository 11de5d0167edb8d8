//! Reading of a whole log.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use mainstay_env::{Disk, File, LockKind, OpenMode};
use mainstay_raft::{Entry, HardState};
use mainstay_types::{Index, Term};

use crate::error::{IoContext, WalError};
use crate::name::{SegmentName, check_sequence, segments, segments_from};
use crate::record::{Content, Metadata, SnapshotMark};
use crate::segment::{
    RecordPosition, RecordVisitor, Segment, SegmentEnd, TornTail, read_growing, read_head,
    read_segment,
};

/// The content of a log after a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replay {
    /// The owner of the log.
    pub metadata: Metadata,
    /// The last hard state; empty if there is none.
    pub hard_state: HardState,
    /// The entries after the snapshot, without gaps. Entries above `hard_state.commit` may still be
    /// replaced.
    pub entries: Vec<Entry>,
    /// The incomplete last save, if a crash interrupted it. None of it was acknowledged. Opening
    /// the log for writing removes it.
    pub torn_tail: Option<TornTail>,
    /// Number of records with missing bytes that could be completed. If not zero, a crash or the
    /// disk has lost single bytes.
    pub completed_records: u64,
}

/// Reads a log without locking or changing it. For the log of a running member, use [`scan_live`].
///
/// # Errors
/// When the log is damaged or incomplete, or does not contain the snapshot `from`.
pub fn read(disk: &dyn Disk, dir: &Path, from: &SnapshotMark) -> Result<Replay, WalError> {
    let names = segments_from(disk, dir, from.index)?;
    let segments = open_segments(disk, dir, &names, OpenMode::Read)?;
    let mut collector = Collector::new(from);
    let end = read_all(&segments, &mut |position: &RecordPosition<'_>, content| {
        collector.add_content(position, content)
    })?;
    collector.finish(dir, &end)
}

/// Returns the committed snapshots that the log records, the lowest index first. A `.snap` file is
/// valid only if it is among them.
///
/// # Errors
/// When the log is damaged or incomplete.
pub fn valid_snapshots(disk: &dyn Disk, dir: &Path) -> Result<Vec<SnapshotMark>, WalError> {
    collect_snapshots(disk, dir, |segments, visit| read_all(segments, visit).map(drop))
}

/// Like [`valid_snapshots`], for a log that a member may be appending to. Also passes every entry
/// to `on_entry` in the order written, without keeping any in memory.
///
/// # Errors
/// When the log is damaged or incomplete.
pub fn scan_live(
    disk: &dyn Disk,
    dir: &Path,
    on_entry: &mut dyn FnMut(&Entry),
) -> Result<Vec<SnapshotMark>, WalError> {
    collect_snapshots(disk, dir, |segments, visit| {
        let result = read_all(segments, &mut |position: &RecordPosition<'_>, content| {
            if let Content::Entry(entry) = &content {
                on_entry(entry);
            }
            visit.on_content(position, content)
        });

        // Records that are appended while the end is examined look like data after a hole. Unlike
        // real damage, that hole is gone when the segment is read again.
        if let Err(WalError::Corrupt { file, offset: offset @ 1.., .. }) = &result
            && let Some(last) = segments.last().filter(|last| last.path == *file)
        {
            let mut end = (0, None);
            read_growing(last, &mut end, &mut |_| Ok(true))?;
            if end.0 > *offset {
                return Ok(());
            }
        }
        result.map(drop)
    })
}

fn collect_snapshots(
    disk: &dyn Disk,
    dir: &Path,
    read: impl FnOnce(&[Segment], &mut dyn RecordVisitor) -> Result<(), WalError>,
) -> Result<Vec<SnapshotMark>, WalError> {
    // Reading starts at the oldest segment, whatever its first index is.
    let names = segments(disk, dir)?;
    if names.is_empty() {
        return segments_from(disk, dir, Index(0)).map(|_| Vec::new());
    }
    check_sequence(dir, &names)?;
    let segments = open_segments(disk, dir, &names, OpenMode::Read)?;
    let mut marks = Vec::new();
    let mut commit = Index(0);
    // Terms of the entries that were written at the index of a snapshot, behind its record.
    let mut later_terms = BTreeMap::new();
    read(&segments, &mut |position: &RecordPosition<'_>, content| {
        match content {
            Content::Snapshot(mark) => {
                later_terms.insert(mark.index, mark.term);
                marks.push((
                    mark,
                    segments.iter().position(|segment| segment.path == position.file),
                ));
            }
            Content::State(state) => commit = state.commit,
            Content::Entry(entry) => {
                later_terms.entry(entry.index).and_modify(|term| *term = entry.term);
            }
            Content::Metadata(_) | Content::Crc => {}
        }
        Ok(())
    })?;
    // A forced new cluster can commit another entry in the place of a snapshot that never counted.
    marks.retain(|(mark, _)| later_terms.get(&mark.index) == Some(&mark.term));
    Ok(keep_valid(marks, &names, commit))
}

/// Returns the valid snapshot records. `marks` has each with the position of its segment in
/// `names`.
pub(crate) fn keep_valid(
    mut marks: Vec<(SnapshotMark, Option<usize>)>,
    names: &[SegmentName],
    commit: Index,
) -> Vec<SnapshotMark> {
    // The record must not lie before the segment where reading from the snapshot starts. Otherwise
    // the snapshot never took effect, and the log has reached its index by itself since (sim seed
    // 201794).
    marks.retain(|(mark, at)| {
        let start = names.iter().rposition(|name| name.first <= mark.index);
        mark.index <= commit && (start.is_none() || start <= *at)
    });
    // A late own snapshot may be recorded after a newer one of the leader.
    marks.sort_by_key(|(mark, _)| mark.index);
    marks.into_iter().map(|(mark, _)| mark).collect()
}

/// Whether the directory contains a log, which has at least one segment.
///
/// # Errors
/// When the disk fails.
pub fn exists(disk: &dyn Disk, dir: &Path) -> Result<bool, WalError> {
    match disk.metadata(dir).context("look at", dir)? {
        Some(found) if found.is_dir => Ok(!segments(disk, dir)?.is_empty()),
        _ => Ok(false),
    }
}

/// Returns the owner of a log from the head of its newest segment. Nothing else is read.
///
/// # Errors
/// When there is no log, or the head of that segment is damaged.
pub fn owner(disk: &dyn Disk, dir: &Path) -> Result<Metadata, WalError> {
    let Some(last) = segments(disk, dir)?.pop() else {
        let what = "there is no segment (a file named SEQ-INDEX.wal)".to_owned();
        return Err(WalError::Missing { dir: dir.to_owned(), what });
    };
    Ok(read_head(&Segment::open(disk, dir, last, OpenMode::Read)?)?.owner)
}

/// Locks all segments, so that no member can open the log until the result is dropped.
///
/// # Errors
/// [`WalError::Locked`] when another process uses the log, or an error of the disk.
pub fn lock_segments(disk: &dyn Disk, dir: &Path) -> Result<Vec<Box<dyn File>>, WalError> {
    let locked = open_segments(disk, dir, &segments(disk, dir)?, OpenMode::ReadWrite)?;
    Ok(locked.into_iter().map(|segment| segment.file).collect())
}

/// Opens segments. For writing, locks them as well.
pub(crate) fn open_segments(
    disk: &dyn Disk,
    dir: &Path,
    names: &[SegmentName],
    mode: OpenMode,
) -> Result<Vec<Segment>, WalError> {
    let mut open = Vec::with_capacity(names.len());
    for name in names {
        let segment = Segment::open(disk, dir, *name, mode)?;
        if mode == OpenMode::ReadWrite {
            let locked = segment.file.try_lock(LockKind::OpenFileDescription);
            if !locked.context("lock", &segment.path)? {
                return Err(WalError::Locked { file: segment.path });
            }
        }
        open.push(segment);
    }
    Ok(open)
}

/// Reads consecutive segments. Returns the end of the last one.
pub(crate) fn read_all(
    segments: &[Segment],
    visit: &mut dyn RecordVisitor,
) -> Result<SegmentEnd, WalError> {
    let (last, before) = segments.split_last().expect("a log has at least one segment");
    let mut crc = None;
    for segment in before {
        crc = Some(read_segment(segment, crc, false, visit)?.crc);
    }
    read_segment(last, crc, true, visit)
}

/// Relation between the log and the snapshot from which reading starts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SnapshotLink {
    /// The log contains the snapshot's entry, or a valid record of the snapshot. Later entries
    /// continue the snapshot.
    Linked,
    /// The entries so far do not lead to the snapshot.
    Unlinked,
    /// As `Unlinked`, and the last record is the snapshot's, which a leader sent. When a hard state
    /// commits the snapshot's index, the earlier entries are obsolete. (etcd keeps those after the
    /// index, with an older term.)
    Received,
}

/// Collects the content of a log from its records.
pub(crate) struct Collector {
    from: SnapshotMark,
    found: bool,
    /// The error for a record of another term at the index of `from`, in case it is the only one.
    other_record: Option<WalError>,
    ties: SnapshotLink,
    /// A leader's snapshot after `from`, and whether it is committed. If so, it has replaced the
    /// entries collected here. (etcd uses them all the same.)
    replaced: Option<(Index, Term, bool)>,
    metadata: Option<Metadata>,
    hard_state: HardState,
    entries: Vec<Entry>,
    /// The index of the last entry, or of a later snapshot.
    pub(crate) last_index: Index,
}

impl Collector {
    pub(crate) fn new(from: &SnapshotMark) -> Collector {
        Collector {
            from: from.clone(),
            found: false,
            other_record: None,
            ties: if from.index == Index(0) {
                SnapshotLink::Linked
            } else {
                SnapshotLink::Unlinked
            },
            replaced: None,
            metadata: None,
            hard_state: HardState::default(),
            entries: Vec::new(),
            last_index: from.index,
        }
    }

    pub(crate) fn add_content(
        &mut self,
        position: &RecordPosition<'_>,
        content: Content,
    ) -> Result<(), WalError> {
        match content {
            Content::Crc => {}
            Content::Metadata(metadata) => {
                let known = *self.metadata.get_or_insert(metadata);
                if known != metadata {
                    let expected = describe_owner(known);
                    let found = describe_owner(metadata);
                    return Err(position.corrupt(&expected, &found));
                }
            }
            Content::State(state) => {
                if self.ties == SnapshotLink::Received && state.commit >= self.from.index {
                    self.entries.clear();
                    self.last_index = self.from.index;
                    self.ties = SnapshotLink::Linked;
                }
                if let Some((index, _, counts)) = &mut self.replaced {
                    *counts |= state.commit >= *index;
                }
                self.hard_state = state;
            }
            Content::Snapshot(mark) => {
                if mark.index == self.from.index && mark.term != self.from.term {
                    let expected = format!("a snapshot of term {}", self.from.term);
                    let found = format!("term {} at index {}", mark.term, mark.index);
                    self.other_record = Some(position.corrupt(&expected, &found));
                } else if mark.index == self.from.index {
                    self.found = true;
                    if self.ties == SnapshotLink::Unlinked {
                        self.ties = SnapshotLink::Received;
                    }
                }
                let is_replaced = matches!(self.replaced, Some((_, _, true)));
                let is_behind = mark.index > self.from.index;
                if is_behind && !is_replaced && self.term_at(mark.index) != Some(mark.term) {
                    self.replaced = Some((mark.index, mark.term, false));
                }
                self.last_index = self.last_index.max(mark.index);
            }
            Content::Entry(entry) => {
                match self.replaced {
                    // Later entries continue the leader's snapshot.
                    Some((_, _, true)) => return Ok(()),
                    // The snapshot was never committed, and the old log continued.
                    Some((index, ..)) if entry.index <= index => self.replaced = None,
                    _ => {}
                }
                self.last_index = entry.index;
                self.ties = self.link_after(&entry);
                if entry.index > self.from.index {
                    self.add_entry(position, entry)?;
                } else {
                    // An entry replaces all later ones, also those after the snapshot. (etcd keeps
                    // them here, with an older term.)
                    self.entries.clear();
                }
            }
        }
        Ok(())
    }

    /// Returns the term of an entry after `from`.
    fn term_at(&self, index: Index) -> Option<Term> {
        let position = index.0.checked_sub(self.from.index.0 + 1)?;
        self.entries.get(usize::try_from(position).ok()?).map(|entry| entry.term)
    }

    fn link_after(&self, entry: &Entry) -> SnapshotLink {
        let SnapshotMark { index, term, .. } = self.from;
        match entry.index.cmp(&index) {
            Ordering::Equal if entry.term == term => SnapshotLink::Linked,
            Ordering::Less | Ordering::Equal => SnapshotLink::Unlinked,
            // The snapshot was not committed before this entry, so it has no effect.
            Ordering::Greater if self.ties == SnapshotLink::Received => SnapshotLink::Unlinked,
            Ordering::Greater => self.ties,
        }
    }

    /// Adds an entry. Earlier entries at its index and after are replaced.
    fn add_entry(
        &mut self,
        record_position: &RecordPosition<'_>,
        entry: Entry,
    ) -> Result<(), WalError> {
        let position = entry.index.0 - self.from.index.0 - 1;
        if position > self.entries.len() as u64 {
            let next = self.from.index.0 + self.entries.len() as u64 + 1;
            let expected = format!("an entry at index {next} or before");
            return Err(
                record_position.corrupt(&expected, &format!("one at index {}", entry.index))
            );
        }
        self.entries.truncate(position as usize);
        self.entries.push(entry);
        Ok(())
    }

    pub(crate) fn finish(self, dir: &Path, end: &SegmentEnd) -> Result<Replay, WalError> {
        if !self.found {
            let SnapshotMark { index, term, .. } = self.from;
            let missing = WalError::SnapshotMissing { dir: dir.to_owned(), index, term };
            return Err(self.other_record.unwrap_or(missing));
        }
        if let Some((index, term, true)) = self.replaced {
            return Err(WalError::Replaced { dir: dir.to_owned(), index, term });
        }
        let Some(metadata) = self.metadata else {
            let what = "the log does not identify its member".to_owned();
            return Err(WalError::Missing { dir: dir.to_owned(), what });
        };
        Ok(Replay {
            metadata,
            hard_state: self.hard_state,
            entries: self.entries,
            torn_tail: end.torn.clone(),
            completed_records: end.completions.len() as u64,
        })
    }
}

fn describe_owner(metadata: Metadata) -> String {
    format!("the log of member {} in cluster {}", metadata.member, metadata.cluster)
}

/// An opened log, for [`crate::Wal`] to append to.
pub(crate) struct OpenedLog {
    pub(crate) segments: Vec<Segment>,
    pub(crate) replay: Replay,
    pub(crate) end: SegmentEnd,
    pub(crate) last_index: Index,
}

/// Opens the log for writing and reads everything after `from`.
pub(crate) fn open(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    from: &SnapshotMark,
    trim: &mut dyn FnMut(&mut Entry),
) -> Result<OpenedLog, WalError> {
    let names = segments_from(&**disk, dir, from.index)?;
    let segments = open_segments(&**disk, dir, &names, OpenMode::ReadWrite)?;
    let mut collector = Collector::new(from);
    let end = read_all(&segments, &mut |position: &RecordPosition<'_>, mut content| {
        if let Content::Entry(entry) = &mut content
            && entry.index > from.index
        {
            trim(entry);
        }
        collector.add_content(position, content)
    })?;
    let last_index = collector.last_index;
    let replay = collector.finish(dir, &end)?;
    Ok(OpenedLog { segments, replay, end, last_index })
}

/// Returns whether the log has an older entry than the one that its db has `applied` last. The log
/// has then lost the saves that replaced its uncommitted entries, although it is long enough.
///
/// A lower term in the db proves nothing, because etcd 3.4 does not write that term.
pub fn has_replaced_entry(entries: &[Entry], commit: Index, applied: (Index, Term)) -> bool {
    let (index, term) = applied;
    index > commit && entries.iter().any(|it| it.index == index && it.term < term)
}
