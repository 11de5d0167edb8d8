//! Recovery of a log with damaged records: finds the intact entries and starts a new log from them.
//!
//! The last hard state contains the member's term and vote. If one follows the damage, only the
//! entries of the damaged records are lost. The entries around them bound the lost indexes, because
//! entries leave no gaps and each replaces everything after it. If another member supplies a state
//! that includes the lost indexes, and all of that state is committed, nothing is lost.
//!
//! The new log is a single segment that continues the checksum of the last one. The segment
//! contains a record of the supplied snapshot, a hard state that commits the snapshot, and the
//! entries after it. The old segments are renamed to `NAME.wal.broken`, the oldest first, only
//! after the new segment has its name. A crash in between leaves a log that can be salvaged again.
//!
//! A power cut may keep only the middle of a write. A client can shape its value like records, which
//! then seem to follow a hole. So records behind such a hole count only if the db proves that the
//! hole was synced. Otherwise the end of the log is unknown.
//!
//! If the end of a log cannot be read, its last hard state is unknown
//! ([`Salvage::open_without_end`]). Such a log can also start again, but the member must first
//! learn from its peers what it may have promised.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use mainstay_env::{Disk, OpenMode};
use mainstay_raft::{Entry, EntryKind, HardState};
use mainstay_types::{Index, Term};

use crate::error::WalError;
use crate::name::{SegmentName, check_sequence, segments};
use crate::record::{Content, Kind, Metadata, SnapshotMark};
use crate::replay::{keep_valid, open_segments, read_all};
use crate::restart::{NewLog, remove_earlier_broken, set_aside};
use crate::resync::{Gap, ResyncPoint};
use crate::segment::{RecordPosition, RecordVisitor, Segment, read_head};
use crate::wal::clean_tail;

/// A damaged log, opened and locked.
pub struct Salvage {
    dir: PathBuf,
    /// The segments, which stay locked while they are open.
    _segments: Vec<Segment>,
    /// The running checksum at the end of the log.
    crc: u32,
    intact: IntactLog,
}

/// The intact content of a damaged log.
#[derive(Default)]
struct IntactLog {
    metadata: Option<Metadata>,
    hard_state: HardState,
    /// Snapshot records, with the path of their segment.
    marks: Vec<(SnapshotMark, PathBuf)>,
    /// The errors, one for each damaged position.
    damage: Vec<WalError>,
    /// The entries after the last one that may be lost, without a gap.
    entries: Vec<Entry>,
    /// All intact configuration changes that no later entry has replaced.
    conf_changes: Vec<Entry>,
    last: Option<Index>,
    /// Damage after which no entry was read yet.
    open: Option<Gap>,
    /// Whether a hard state follows the last damage.
    has_state: bool,
    /// The last entry that the db has applied. Entries are applied only after their sync.
    applied: Index,
}

impl Salvage {
    /// Opens and locks the log in `dir`, and reads its intact records. A torn tail is cut off, as
    /// by [`crate::Wal::open`]. Nothing else is changed. `applied` is the index in the db, or 0.
    ///
    /// # Errors
    /// As [`crate::Wal::open`], when the damage could hide the loss of further entries or of a
    /// vote.
    pub fn open(disk: &Arc<dyn Disk>, dir: &Path, applied: Index) -> Result<Salvage, WalError> {
        let (segments, mut intact) = all_segments(disk, dir)?;
        intact.applied = applied;
        let end = read_all(&segments, &mut intact)?;
        intact.close(dir)?;
        clean_tail(&**disk, dir, segments.last().expect("there is one"), &end)?;
        intact.keep_valid_marks(&segments);
        Ok(Salvage { dir: dir.to_owned(), _segments: segments, crc: end.crc, intact })
    }

    /// Opens a log that [`Salvage::open`] refuses. Later entries, votes and terms than those read
    /// may be lost. Nothing is changed.
    ///
    /// # Errors
    /// When the head of every segment is damaged, the log is locked, or the disk fails.
    pub fn open_without_end(disk: &Arc<dyn Disk>, dir: &Path) -> Result<Salvage, WalError> {
        let (segments, mut intact) = all_segments(disk, dir)?;
        // The damage, or a missing newest segment, ends the reading.
        let damage = match read_all(&segments, &mut intact) {
            Err(error) if !error.is_corrupt() => return Err(error),
            read => read.err(),
        };
        // Each segment begins with the metadata.
        let heads =
            || segments.iter().rev().find_map(|segment| Some(read_head(segment).ok()?.owner));
        intact.metadata = intact.metadata.or_else(heads);
        if intact.metadata.is_none() {
            return Err(damage.unwrap_or_else(|| missing_owner_error(dir)));
        }
        intact.keep_valid_marks(&segments);
        // The new segment must not continue the checksum of the old ones. While they exist, it
        // cannot be taken for their end.
        let crc = 0;
        Ok(Salvage { dir: dir.to_owned(), _segments: segments, crc, intact })
    }

    /// Returns the owner of the log.
    pub fn metadata(&self) -> Metadata {
        self.intact.metadata.expect("it was looked for")
    }

    /// Returns the last hard state.
    pub fn hard_state(&self) -> HardState {
        self.intact.hard_state
    }

    /// Returns the committed snapshots that the log records, oldest first.
    pub fn marks(&self) -> Vec<SnapshotMark> {
        self.intact.marks.iter().map(|(mark, _)| mark.clone()).collect()
    }

    /// Returns the errors, one for each damaged position.
    pub fn damage(&self) -> &[WalError] {
        &self.intact.damage
    }

    /// Returns the index that a supplied state must include, so that no entry is lost. If intact
    /// entries follow the damage, the state must include the first of them, whose term shows
    /// whether they continue the state. Otherwise the state must reach the end of the log, which
    /// may be the record of a leader's snapshot.
    pub fn min_index(&self) -> Index {
        self.intact.entries.first().map_or(self.last(), |first| first.index)
    }

    /// Returns the index of the last entry.
    pub fn last(&self) -> Index {
        self.intact.last.unwrap_or_default()
    }

    /// Returns the intact entries up to the end of the log, without a gap.
    pub fn entries(&self) -> &[Entry] {
        &self.intact.entries
    }

    /// Returns the intact configuration changes, also from before the damage. Changes between them
    /// may be lost, so they only tell which members are worth asking.
    pub fn conf_changes(&self) -> &[Entry] {
        &self.intact.conf_changes
    }

    /// Starts a new log after the snapshot `mark`, whose `.snap` file and db are on the disk.
    /// `entries` are those of [`Salvage::entries`] that follow the snapshot. `hard_state` must not
    /// be older than that of the damaged log.
    ///
    /// # Errors
    /// When the disk fails. The log can then be salvaged again.
    pub fn restart(
        self,
        disk: &Arc<dyn Disk>,
        mark: &SnapshotMark,
        hard_state: HardState,
        entries: &[Entry],
    ) -> Result<(), WalError> {
        let metadata = self.metadata();
        let new_log =
            NewLog { metadata, mark: mark.clone(), hard_state, entries: entries.to_vec() };
        remove_earlier_broken(&**disk, &self.dir)?;
        let old_segments = new_log.write_after_crc(&**disk, &self.dir, self.crc)?;
        set_aside(&**disk, &self.dir, &old_segments, "broken")
    }
}

/// Opens and locks all segments.
fn all_segments(disk: &Arc<dyn Disk>, dir: &Path) -> Result<(Vec<Segment>, IntactLog), WalError> {
    let names = segments(&**disk, dir)?;
    let Some(first) = names.first() else {
        let what = "there is no segment (a file named SEQ-INDEX.wal)".to_owned();
        return Err(WalError::Missing { dir: dir.to_owned(), what });
    };
    check_sequence(dir, &names)?;
    let segments = open_segments(&**disk, dir, &names, OpenMode::ReadWrite)?;
    Ok((segments, IntactLog::before_segment(*first)))
}

fn missing_owner_error(dir: &Path) -> WalError {
    let what = "the log does not identify its member".to_owned();
    WalError::Missing { dir: dir.to_owned(), what }
}

impl RecordVisitor for IntactLog {
    fn on_content(
        &mut self,
        position: &RecordPosition<'_>,
        content: Content,
    ) -> Result<(), WalError> {
        match content {
            Content::Crc => {}
            Content::Metadata(metadata) => {
                let known = *self.metadata.get_or_insert(metadata);
                if known != metadata {
                    return Err(position.corrupt("the log of one member", "that of another"));
                }
            }
            Content::State(state) => {
                self.hard_state = state;
                self.has_state = true;
            }
            Content::Snapshot(mark) => {
                let term = self.term_at(mark.index);
                if let Some(term) = term.filter(|term| *term != mark.term) {
                    // A leader's snapshot may have replaced the log here. Salvage does not handle
                    // this case.
                    let found = format!("a snapshot of term {}", mark.term);
                    return Err(
                        position.corrupt(&format!("one of term {term}, as the entry"), &found)
                    );
                }
                if self.last.is_none_or(|last| mark.index > last) {
                    // Later entries continue the snapshot.
                    self.entries.clear();
                    self.last = Some(mark.index);
                    // The snapshot covers the one entry that may be lost. An interrupted restart
                    // leaves such a record.
                    self.open.take_if(|gap| *gap != Gap::Many);
                }
                self.marks.push((mark, position.file.to_owned()));
            }
            Content::Entry(entry) => self.entry(position, entry)?,
        }
        Ok(())
    }

    fn continues_after_damage(&self, is_in_head: bool) -> bool {
        !is_in_head
    }

    fn trusts_records_after(&self, resumed: &ResyncPoint, may_be_torn: bool) -> bool {
        let was_next_synced = |last: Index| last < self.applied;
        (!may_be_torn || self.last.is_some_and(was_next_synced))
            && resumed.before_later_gap.is_none_or(was_next_synced)
    }

    fn on_corrected_record(&mut self, error: WalError) {
        self.damage.push(error);
    }

    fn on_damage(
        &mut self,
        _: &RecordPosition<'_>,
        gap: Gap,
        error: WalError,
    ) -> Result<(), WalError> {
        self.damage.push(error);
        self.has_state = false;
        match (gap, self.open) {
            // A later hard state replaces the damaged one.
            (Gap::One(Some(Kind::State)), _) => {}
            (Gap::One(_), None) => self.open = Some(gap),
            (Gap::Many, _) | (Gap::One(_), Some(_)) => self.open = Some(Gap::Many),
        }
        Ok(())
    }
}

impl IntactLog {
    /// Creates the state before the first record of the oldest segment. Earlier segments were
    /// released, and the segment may contain a record of an older snapshot.
    fn before_segment(name: SegmentName) -> IntactLog {
        IntactLog { last: name.first.0.checked_sub(1).map(Index), ..IntactLog::default() }
    }

    /// Removes the records of snapshots that never took effect.
    fn keep_valid_marks(&mut self, segments: &[Segment]) {
        let names: Vec<SegmentName> = segments.iter().map(|segment| segment.name).collect();
        let placed = std::mem::take(&mut self.marks).into_iter().map(|(mark, path)| {
            let at = segments.iter().position(|segment| segment.path == path);
            (mark, at)
        });
        let marks = keep_valid(placed.collect(), &names, self.hard_state.commit);
        self.marks = marks.into_iter().map(|mark| (mark, PathBuf::new())).collect();
    }

    fn term_at(&self, index: Index) -> Option<Term> {
        let first = self.entries.first()?;
        let at = index.0.checked_sub(first.index.0).and_then(|at| usize::try_from(at).ok())?;
        self.entries.get(at).map(|entry| entry.term)
    }

    fn entry(&mut self, position: &RecordPosition<'_>, entry: Entry) -> Result<(), WalError> {
        let index = entry.index;
        let gap = self.open.take();
        let next = self.last.map(Index::next);
        let most = match gap {
            None => next,
            Some(Gap::One(_)) => next.map(Index::next),
            Some(Gap::Many) => None,
        };
        if most.is_some_and(|most| index > most) {
            let expected = format!("an entry at index {} or before", next.unwrap_or_default());
            return Err(position.corrupt(&expected, &format!("one at index {index}")));
        }
        // Lost records may have replaced any earlier entry.
        let kept = match self.entries.first() {
            Some(first) if gap.is_none() && index >= first.index => index.0 - first.index.0,
            _ => 0,
        };
        self.entries.truncate(usize::try_from(kept).unwrap_or(usize::MAX));
        while self.conf_changes.pop_if(|change| change.index >= index).is_some() {}
        if entry.kind != EntryKind::Normal {
            self.conf_changes.push(entry.clone());
        }
        self.entries.push(entry);
        self.last = Some(index);
        Ok(())
    }

    /// Checks at the end of the log that the extent of the loss is known.
    fn close(&mut self, dir: &Path) -> Result<(), WalError> {
        if self.metadata.is_none() {
            return Err(missing_owner_error(dir));
        }
        let many = self.open == Some(Gap::Many) || (self.open.is_some() && self.last.is_none());
        if !self.damage.is_empty() && (!self.has_state || many) {
            return Err(self.damage.swap_remove(0));
        }
        if self.open.take().is_some() {
            // One damaged record without an entry after it: at most the next entry is lost, or a
            // leader's snapshot, which the hard state has then committed.
            self.last = Some(self.last.unwrap_or_default().next().max(self.hard_state.commit));
            self.entries.clear();
        }
        Ok(())
    }
}
