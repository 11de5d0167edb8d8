//! Reads the committed entries of a log while its member writes it.
//!
//! A log also has entries that were replaced, or will be. An entry is committed if a later hard
//! state says so, or if the log has an entry behind it that the member has applied (raft paper 5.3,
//! Log Matching).

use std::collections::VecDeque;
use std::path::{Path, PathBuf};

use mainstay_env::{Disk, OpenMode};
use mainstay_raft::Entry;
use mainstay_types::{Index, Term};

use crate::error::WalError;
use crate::name::{SegmentName, segments, segments_from};
use crate::record::Content;
use crate::segment::{Segment, read_growing};

/// A reader that takes no lock and keeps no file open. Consecutive reads continue where the last
/// one has stopped; any other reads one segment from its start.
pub struct TailReader {
    dir: PathBuf,
    cursor: Option<Cursor>,
}

struct Cursor {
    segment: SegmentName,
    /// Offset of the next record, and the running checksum there.
    at: (u64, Option<u32>),
    log: Suffix,
}

/// The log from one index on, as far as the records so far show it.
#[derive(Default)]
struct Suffix {
    next: Index,
    /// Consecutive entries from `next` on.
    entries: VecDeque<Entry>,
    /// Number of those that are committed, and their bytes.
    committed: (usize, usize),
    /// A leader's snapshot that does not match the entries. It replaces them once it is committed.
    received: Option<(Index, Term)>,
}

impl TailReader {
    /// Reads nothing yet.
    pub fn new(dir: &Path) -> TailReader {
        TailReader { dir: dir.to_owned(), cursor: None }
    }

    /// Returns committed entries from `from` to at most `to`, and stops after about `bytes`.
    /// `applied` is any entry that the member has applied.
    ///
    /// # Errors
    /// `BeginsLate` or `Missing` when the log will never have the entry `from`, because it was
    /// purged or a snapshot has replaced it. Others when the log is damaged or the disk fails.
    pub fn read(
        &mut self,
        disk: &dyn Disk,
        (from, to): (Index, Index),
        applied: (Index, Term),
        bytes: usize,
    ) -> Result<Vec<Entry>, WalError> {
        let start = segments_from(disk, &self.dir, from)?[0];
        // After an error, the next read begins anew.
        let usable = |it: &Cursor| it.log.next <= from && it.segment.seq + 1 >= start.seq;
        let mut cursor = self.cursor.take().filter(usable).unwrap_or_else(|| Cursor {
            segment: start,
            at: (0, None),
            log: Suffix { next: from, ..Suffix::default() },
        });
        cursor.log.skip_to(from);
        let has_enough =
            |log: &Suffix| log.committed.1 >= bytes || log.next.0 + log.committed.0 as u64 > to.0;
        cursor.log.confirm(applied);
        if cursor.segment < start && self.open(disk, cursor.segment).is_err() {
            return self.read(disk, (from, to), applied, bytes);
        }
        let read = self.read_records(disk, &mut cursor, applied, &has_enough);
        let entries = cursor.log.take(to, bytes);
        match read {
            Ok(()) => self.cursor = Some(cursor),
            Err(error) if entries.is_empty() => return Err(error),
            Err(_) => {}
        }
        Ok(entries)
    }

    fn open(&self, disk: &dyn Disk, name: SegmentName) -> Result<Segment, WalError> {
        Segment::open(disk, &self.dir, name, OpenMode::Read)
    }

    fn read_records(
        &self,
        disk: &dyn Disk,
        cursor: &mut Cursor,
        applied: (Index, Term),
        has_enough: &dyn Fn(&Suffix) -> bool,
    ) -> Result<(), WalError> {
        while !has_enough(&cursor.log) {
            // Listed first: a segment is complete once the next one has its name.
            let following = segments(disk, &self.dir)?.into_iter().find(|it| *it > cursor.segment);
            let log = &mut cursor.log;
            let is_at_end =
                read_growing(&self.open(disk, cursor.segment)?, &mut cursor.at, &mut |it| {
                    if !log.add(it) {
                        let what = format!("a snapshot has replaced entry {}", log.next);
                        return Err(WalError::Missing { dir: self.dir.clone(), what });
                    }
                    log.confirm(applied);
                    Ok(!has_enough(log))
                })?;
            match following.filter(|_| is_at_end) {
                Some(following) => (cursor.segment, cursor.at.0) = (following, 0),
                None => break,
            }
        }
        Ok(())
    }
}

impl Suffix {
    fn position(&self, index: Index) -> Option<usize> {
        usize::try_from(index.0.checked_sub(self.next.0)?).ok()
    }

    fn has(&self, (index, term): (Index, Term)) -> bool {
        self.position(index).and_then(|at| self.entries.get(at)).is_some_and(|it| it.term == term)
    }

    /// Takes the next record. Returns false if a snapshot has replaced entries that are wanted.
    fn add(&mut self, record: Content) -> bool {
        match record {
            Content::Entry(entry) => {
                let at = self.position(entry.index);
                let is_behind_snapshot = self.received.is_some_and(|(it, _)| entry.index > it);
                if is_behind_snapshot || at > Some(self.entries.len()) {
                    return false;
                }
                // The snapshot was never committed, and the old log has continued.
                self.received = None;
                // Raft never replaces a committed entry, but may write it again.
                if at.unwrap_or(0) >= self.committed.0 {
                    self.entries.truncate(at.unwrap_or(0));
                    self.entries.extend(at.map(|_| entry));
                }
            }
            Content::State(state) => {
                if self.received.is_some_and(|(index, _)| state.commit >= index) {
                    return false;
                }
                self.commit(state.commit);
            }
            Content::Snapshot(mark) => {
                if mark.index >= self.next && !self.has((mark.index, mark.term)) {
                    self.received = Some((mark.index, mark.term));
                }
            }
            Content::Metadata(_) | Content::Crc => {}
        }
        true
    }

    fn confirm(&mut self, applied: (Index, Term)) {
        if self.has(applied) {
            self.commit(applied.0);
        }
    }

    fn commit(&mut self, index: Index) {
        let count =
            self.position(index).map_or(0, |at| at.saturating_add(1)).min(self.entries.len());
        if count > self.committed.0 {
            let bytes: usize = self.entries.range(self.committed.0..count).map(size).sum();
            self.committed = (count, self.committed.1 + bytes);
        }
    }

    fn pop(&mut self) -> Option<Entry> {
        let entry = self.entries.pop_front()?;
        self.next = self.next.next();
        if let (count @ 1.., bytes) = self.committed {
            self.committed = (count - 1, bytes - size(&entry));
        }
        Some(entry)
    }

    fn skip_to(&mut self, index: Index) {
        while self.next < index && self.pop().is_some() {}
        self.next = index;
        self.received = self.received.filter(|(snapshot, _)| *snapshot >= index);
    }

    fn take(&mut self, to: Index, bytes: usize) -> Vec<Entry> {
        let mut taken = Vec::new();
        let mut sum = 0;
        while self.committed.0 > 0 && self.next <= to && sum < bytes {
            taken.extend(self.pop().inspect(|entry| sum += size(entry)));
        }
        taken
    }
}

fn size(entry: &Entry) -> usize {
    entry.memory_bytes() as usize
}
