//! Finds the entries with which a log, damaged or not, continues a database.
//!
//! A database is usable if the log continues from its applied index without a gap. Damage before
//! that index loses nothing. Entries after a later gap cannot be applied, because their revisions
//! and conditions depend on the missing ones. A member without peers and `etcdutl repair` both
//! recover by this rule. A member with peers can fetch what it lacks, and uses [`crate::salvage`].
//!
//! **Forged records.** A client can store a value that looks like records. After damage of unknown
//! length, records therefore count only if they verify up to the end of their segment, and
//! - the next segment continues their checksum, or
//! - in the last segment, the database proves that the damaged position was synced.

use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;

use mainstay_env::{Disk, OpenMode};
use mainstay_raft::{ConfChangeV2, ConfState, Entry, HardState};
use mainstay_types::{Index, MemberId, Term};

use crate::error::{IoContext, WalError};
use crate::name::segments;
use crate::record::{BOOTSTRAP_TERM, Content, Kind, Metadata, SnapshotMark};
use crate::replay::open_segments;
use crate::restart::{NewLog, remove_earlier_broken, set_aside};
use crate::resync::{Gap, ResyncPoint};
use crate::segment::{RecordPosition, RecordVisitor, Segment, read_head, read_segment};
use crate::snap;

/// The state of the database that a log must continue.
#[derive(Clone, Copy, Debug)]
pub struct DbPosition {
    /// The last applied entry, or 0 for an empty database.
    pub index: Index,
    /// The term of that entry, or 0 if the database does not record it.
    pub term: Term,
    /// Whether the member is the only voter, so that no other leader replaces its entries.
    pub is_only_voter: bool,
}

/// Entries that are in neither the database nor the usable part of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Loss {
    /// The first entry that is not recovered.
    pub first: Index,
    /// The last entry that is known to have existed, if it is not recovered.
    pub last_known: Option<Index>,
    /// Whether the log has lost its end, so that further entries and a vote may have existed.
    pub is_end_unknown: bool,
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let first = self.first;
        match self.last_known {
            Some(last) if self.is_end_unknown => {
                write!(f, "entries {first} to {last} of the log, and any later ones")
            }
            Some(last) => write!(f, "entries {first} to {last} of the log"),
            None => write!(
                f,
                "the end of the log, possibly including acknowledged entries from index {first} on"
            ),
        }
    }
}

/// Why no log can be built on a database.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Mismatch {
    /// The head of every segment is damaged.
    #[error("the log no longer identifies its member")]
    UnknownOwner,
    /// The database is empty, and the log cannot fill it.
    #[error("the database is empty, and the log does not contain all writes since the first one")]
    IncompleteHistory,
    /// The two files record different terms for the same committed entry.
    #[error("the database and the log disagree about entry {0}, so they have different histories")]
    OtherHistory(Index),
}

/// What a log adds to a database. Only entries that the database lacks are kept in memory.
#[derive(Debug)]
pub struct Continuation {
    db: DbPosition,
    metadata: Option<Metadata>,
    hard_state: HardState,
    /// The entries after `db.index`, without a gap.
    entries: Vec<Entry>,
    /// The term that the log records for `db.index`.
    applied_term: Option<Term>,
    /// The last index that the log is known to have reached.
    last_known: Index,
    /// The highest index in a snapshot record.
    newest_snapshot: Index,
    /// The members in snapshots and configuration changes after `db.index`.
    later_members: BTreeSet<MemberId>,
    /// Whether the cluster may have started with data that no entry contains.
    may_be_restored: bool,
    /// Whether damage follows the last readable entry, and may hide further ones.
    may_lack_entries: bool,
    /// Whether damage follows the last readable hard state.
    may_lack_hard_state: bool,
    /// Whether the first damage after the recovered entries is of a kind that lost writes cannot
    /// cause. `None` without such damage.
    is_stopped_by_corruption: Option<bool>,
    corrected_records: u64,
    /// Whether an interrupted recovery has left old segments before its new one.
    is_resumed: bool,
}

impl Continuation {
    /// Reads the log in `wal_dir` and the `.snap` files in `snap_dir`, and changes nothing. The
    /// caller must keep other writers out.
    ///
    /// # Errors
    /// When the disk fails, or a newer version wrote the log. Damage is not an error.
    pub fn read(
        disk: &dyn Disk,
        wal_dir: &Path,
        snap_dir: &Path,
        db: DbPosition,
    ) -> Result<Continuation, WalError> {
        let segments = open_segments(disk, wal_dir, &segments(disk, wal_dir)?, OpenMode::Read)?;
        let head_crcs = segments.iter().map(head_crc).collect::<Result<Vec<_>, _>>()?;
        // Only the first segment of a log starts with checksum 0.
        let first = head_crcs.iter().rposition(|crc| *crc == Some(0)).unwrap_or(0);

        let mut log = Continuation {
            db,
            metadata: None,
            hard_state: HardState::default(),
            entries: Vec::new(),
            applied_term: None,
            last_known: Index(0),
            newest_snapshot: Index(0),
            later_members: BTreeSet::new(),
            may_be_restored: false,
            may_lack_entries: false,
            may_lack_hard_state: false,
            is_stopped_by_corruption: None,
            corrected_records: 0,
            is_resumed: first > 0,
        };
        let mut crc = None;
        for (number, segment) in segments.iter().enumerate().skip(first) {
            let mut visitor = SegmentVisitor {
                log: &mut log,
                is_last: number + 1 == segments.len(),
                next_head_crc: head_crcs.get(number + 1).copied().flatten(),
                looks_like_lost_write: false,
            };
            crc = visitor.read(segment, crc)?;
        }

        log.compare_with_db();
        log.add_snap_files(disk, snap_dir)?;
        Ok(log)
    }

    /// Returns the owner of the log, if a new log can be built on the database.
    ///
    /// # Errors
    /// Why it cannot.
    pub fn check(&self) -> Result<Metadata, Mismatch> {
        let metadata = self.metadata.ok_or(Mismatch::UnknownOwner)?;
        if self.db.index == Index(0) && (self.may_be_restored || self.last_term() <= BOOTSTRAP_TERM)
        {
            return Err(Mismatch::IncompleteHistory);
        }
        if self.db.term != Term(0) && self.applied_term.is_some_and(|term| term != self.db.term) {
            return Err(Mismatch::OtherHistory(self.db.index));
        }
        Ok(metadata)
    }

    /// Returns the last entry that the database and the log recover together.
    pub fn last_index(&self) -> Index {
        self.entries.last().map_or(self.db.index, |entry| entry.index)
    }

    /// Returns what is or may be lost, or `None` if the log is complete after the database.
    pub fn loss(&self) -> Option<Loss> {
        let first = self.last_index().next();
        let last_known = Some(self.last_known).filter(|last| *last >= first);
        // Nobody relies on the vote of the only voter.
        let may_lack_vote = self.may_lack_hard_state && !self.db.is_only_voter;
        let is_end_unknown = self.may_lack_entries || may_lack_vote;
        (last_known.is_some() || is_end_unknown).then_some(Loss {
            first,
            last_known,
            is_end_unknown,
        })
    }

    /// Returns whether a disk that dropped the latest writes to the log explains the loss. Upstream
    /// etcd starts on such a log, and exits on other damage.
    pub fn is_loss_from_dropped_writes(&self) -> bool {
        self.is_stopped_by_corruption == Some(false)
    }

    /// Returns whether the log records a snapshot that is newer than the database.
    pub fn has_snapshot_after_db(&self) -> bool {
        self.newest_snapshot > self.db.index
    }

    /// Returns whether anything newer than the database names a member other than the log's owner.
    pub fn names_other_members(&self) -> bool {
        let owner = self.metadata.map(|metadata| metadata.member);
        self.later_members.iter().any(|member| Some(*member) != owner)
    }

    /// Returns the number of records whose checksum allowed a correction.
    pub fn corrected_records(&self) -> u64 {
        self.corrected_records
    }

    /// Returns a log that starts at the database, whose configuration is `conf_state`.
    ///
    /// # Errors
    /// As [`Continuation::check`].
    pub fn new_log(&self, conf_state: ConfState) -> Result<NewLog, Mismatch> {
        let metadata = self.check()?;
        let mark = if self.db.index == Index(0) {
            SnapshotMark::default()
        } else {
            let term = self.term_of_db();
            SnapshotMark { index: self.db.index, term, conf_state: Some(conf_state) }
        };

        let mut hard_state = self.hard_state;
        hard_state.commit = hard_state.commit.clamp(self.db.index, self.last_index());
        let last_term = self.last_term().max(mark.term);
        if hard_state.term < last_term {
            hard_state.term = last_term;
            hard_state.vote = MemberId::NONE;
        }
        Ok(NewLog { metadata, mark, hard_state, entries: self.entries.clone() })
    }

    /// Replaces the log that was read with `new_log`, and keeps its segments as `NAME.wal.broken`.
    /// If the newest one may have entries that were not recovered, it becomes `NAME.wal.lost`, which
    /// no later recovery removes.
    ///
    /// # Errors
    /// When the disk fails. The recovery can then be repeated.
    pub fn replace(self, disk: &dyn Disk, dir: &Path, new_log: &NewLog) -> Result<(), WalError> {
        if !self.is_resumed {
            remove_earlier_broken(disk, dir)?;
        }
        let old_segments = new_log.write(disk, dir)?;
        let lost_count = usize::from(self.loss().is_some());
        let (recovered, lost) =
            old_segments.split_at(old_segments.len().saturating_sub(lost_count));
        set_aside(disk, dir, recovered, "broken")?;
        set_aside(disk, dir, lost, "lost")
    }

    /// Returns the term of the database's last entry. etcd 3.4 does not record it, so the nearest
    /// term in the log stands in.
    fn term_of_db(&self) -> Term {
        if self.db.term != Term(0) {
            return self.db.term;
        }
        let next_term = self.entries.first().map(|entry| entry.term);
        self.applied_term.or(next_term).unwrap_or(self.hard_state.term).max(BOOTSTRAP_TERM)
    }

    fn last_term(&self) -> Term {
        self.entries.last().map_or(self.db.term, |entry| entry.term)
    }

    /// Removes the recovered entries after `index`.
    fn truncate_after(&mut self, index: Index) {
        let count = self.entries.partition_point(|entry| entry.index <= index);
        self.entries.truncate(count);
    }

    fn add_entry(&mut self, entry: Entry) {
        self.last_known = entry.index;
        self.may_lack_entries = false;
        // An entry replaces the one at its index and all later ones.
        self.truncate_after(Index(entry.index.0 - 1));

        if entry.index <= self.db.index {
            self.applied_term = (entry.index == self.db.index).then_some(entry.term);
            self.is_stopped_by_corruption = None;
            return;
        }
        if let Ok(Some(change)) = ConfChangeV2::of_entry(&entry) {
            self.later_members.extend(change.changes.iter().map(|change| change.node));
        }
        if entry.index == self.last_index().next() && entry.term >= self.last_term() {
            self.entries.push(entry);
            self.is_stopped_by_corruption = None;
        } else {
            self.is_stopped_by_corruption.get_or_insert(true);
        }
    }

    fn add_snapshot(&mut self, mark: &SnapshotMark) {
        self.last_known = self.last_known.max(mark.index);
        self.newest_snapshot = self.newest_snapshot.max(mark.index);
        self.may_be_restored |= mark.may_be_from_restore();
        if mark.index == self.db.index {
            self.applied_term = Some(mark.term);
        }
        if mark.index <= self.db.index {
            return;
        }

        if let Some(conf_state) = &mark.conf_state {
            self.later_members.extend(conf_state.voters.iter().chain(&conf_state.learners));
        }
        let position = self.entries.binary_search_by_key(&mark.index, |entry| entry.index);
        let is_own = position.is_ok_and(|position| self.entries[position].term == mark.term);
        if !is_own && !self.db.is_only_voter {
            // A leader's snapshot has replaced the uncommitted entries.
            self.truncate_after(self.hard_state.commit);
        }
    }

    /// Records that one or more records are unreadable.
    fn add_gap(&mut self, gap: Gap, looks_like_lost_write: bool) {
        self.may_lack_hard_state = true;
        if gap == Gap::One(Some(Kind::State)) {
            return;
        }

        if gap != Gap::Many && self.last_known < self.db.index {
            // One record holds at most the next entry, which the database has applied.
            self.last_known = self.last_known.next();
            return;
        }

        self.may_lack_entries = true;
        self.is_stopped_by_corruption.get_or_insert(!looks_like_lost_write);
        // The gap may hide the snapshot record of a restore, or entries of another leader.
        self.may_be_restored |= self.last_term() <= BOOTSTRAP_TERM;
        if !self.db.is_only_voter {
            self.truncate_after(self.hard_state.commit);
        }
        if self.hard_state.commit < self.db.index {
            self.applied_term = None;
        }
    }

    /// Detects a log that has lost its end without a trace: the database has applied an entry that
    /// the log lacks.
    fn compare_with_db(&mut self) {
        let was_replaced = self.hard_state.commit < self.db.index
            && self.applied_term.is_some_and(|term| term < self.db.term);
        if was_replaced || self.last_known < self.db.index {
            self.entries.clear();
            self.last_known = self.db.index;
            self.applied_term = None;
            self.may_lack_entries = true;
            self.is_stopped_by_corruption.get_or_insert(false);
        }
    }

    /// Adds the snapshots whose records may be lost.
    fn add_snap_files(&mut self, disk: &dyn Disk, dir: &Path) -> Result<(), WalError> {
        for name in snap::list(disk, dir)? {
            if name.index <= self.last_index() {
                continue;
            }
            match snap::load(disk, dir, name) {
                Ok(snapshot) => {
                    let ConfState { voters, learners, .. } = snapshot.conf_state;
                    self.later_members.extend(voters.into_iter().chain(learners));
                    self.last_known = self.last_known.max(snapshot.index);
                }
                Err(error) if error.is_corrupt() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// Returns the checksum with which a segment starts, or `None` if its head is damaged.
fn head_crc(segment: &Segment) -> Result<Option<u32>, WalError> {
    match read_head(segment) {
        Ok(head) => Ok(Some(head.crc)),
        Err(error) if error.is_corrupt() => Ok(None),
        Err(error) => Err(error),
    }
}

/// Adds the records of one segment to a [`Continuation`].
struct SegmentVisitor<'a> {
    log: &'a mut Continuation,
    is_last: bool,
    next_head_crc: Option<u32>,
    /// Whether lost writes explain the damage at the current position.
    looks_like_lost_write: bool,
}

impl SegmentVisitor<'_> {
    /// Reads a segment that follows the checksum `crc`. Returns the checksum at its end, if known.
    fn read(&mut self, segment: &Segment, crc: Option<u32>) -> Result<Option<u32>, WalError> {
        let previous_index = Index(segment.name.first.0.saturating_sub(1));
        self.log.last_known = self.log.last_known.max(previous_index);

        match read_segment(segment, crc, self.is_last, self) {
            Ok(end) => {
                // A segment is cut after its last record when the next one starts.
                let len = segment.file.len().context("measure", &segment.path)?;
                let remaining = len.saturating_sub(end.offset);
                let is_truncated = end.torn.is_some_and(|torn| torn.reaches_end_of_file(remaining));
                if self.is_last && (remaining == 0 || is_truncated) {
                    self.log.add_gap(Gap::Many, true);
                }
                Ok(Some(end.crc))
            }
            Err(error) if error.is_corrupt() => {
                self.log.add_gap(Gap::Many, self.looks_like_lost_write);
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }
}

impl RecordVisitor for SegmentVisitor<'_> {
    fn on_content(
        &mut self,
        position: &RecordPosition<'_>,
        content: Content,
    ) -> Result<(), WalError> {
        let log = &mut *self.log;
        match content {
            Content::Crc => {}
            Content::Metadata(metadata) => {
                if *log.metadata.get_or_insert(metadata) != metadata {
                    return Err(position.corrupt("the log of one member", "that of another"));
                }
            }
            Content::State(hard_state) => {
                log.hard_state = hard_state;
                log.may_lack_hard_state = false;
                log.last_known = log.last_known.max(hard_state.commit);
            }
            Content::Snapshot(mark) => log.add_snapshot(&mark),
            Content::Entry(entry) => log.add_entry(entry),
        }
        Ok(())
    }

    fn continues_after_damage(&self, _is_in_head: bool) -> bool {
        true
    }

    fn trusts_records_after(&self, resumed: &ResyncPoint, _may_be_torn: bool) -> bool {
        if self.is_last {
            self.log.last_known.max(resumed.before_later_gap.unwrap_or_default())
                < self.log.db.index
        } else {
            resumed.final_crc.is_some() && resumed.final_crc == self.next_head_crc
        }
    }

    fn on_lost_write(&mut self) {
        self.looks_like_lost_write = true;
    }

    fn on_corrected_record(&mut self, _: WalError) {
        self.log.corrected_records += 1;
    }

    fn on_damage(&mut self, _: &RecordPosition<'_>, gap: Gap, _: WalError) -> Result<(), WalError> {
        self.log.add_gap(gap, std::mem::take(&mut self.looks_like_lost_write));
        Ok(())
    }
}
