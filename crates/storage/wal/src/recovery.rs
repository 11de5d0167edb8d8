//! Recovers the entries that follow a database's applied index from a possibly damaged log.
//!
//! A database is usable if the log continues from its applied index without a gap. Damage before
//! that index loses nothing. Entries after a later gap cannot be applied, because their revisions
//! and conditions depend on the missing ones. A member without peers and `etcdutl repair` both
//! recover by this rule. A member with peers can fetch what it lacks, and uses [`crate::salvage`].
//!
//! **Forged records.** A client can store a value that looks like records. After damage of unknown
//! length, records are therefore trusted only if they verify up to the end of their segment, and
//! - the next segment continues their checksum, or
//! - in the last segment, the database proves that the damaged position was synced.

use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;

use mainstay_env::{Disk, OpenMode};
use mainstay_raft::{ConfChangeV2, ConfState, Entry, HardState};
use mainstay_types::limits::WAL_SEGMENT_BYTES;
use mainstay_types::{Index, MemberId, Term};

use crate::error::WalError;
use crate::lost_end::may_have_lost_end;
use crate::name::list_segments;
use crate::record::{BOOTSTRAP_TERM, SnapshotRecord, WalMetadata, WalRecordContent, WalRecordKind};
use crate::replacement::{ReplacementLog, remove_old_broken_segments, set_segments_aside};
use crate::replay::open_segments;
use crate::resync::{RecordGap, ResyncPoint};
use crate::segment::{RecordPosition, RecordVisitor, Segment, read_segment, read_segment_head};
use crate::snap;

/// The position in the Raft log up to which a database has applied entries.
#[derive(Clone, Copy, Debug)]
pub struct DbPosition {
    /// The last applied entry, or 0 for an empty database.
    pub index: Index,
    /// The term of the last applied entry, or 0 if the database does not record it.
    pub term: Term,
    /// Whether the member is the only voter, so that no other leader replaces its entries.
    pub is_only_voter: bool,
}

/// Entries that are in neither the database nor the usable part of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LostEntries {
    /// The first entry that is not recovered.
    pub first_index: Index,
    /// The last entry that is known to have existed, if it is not recovered.
    pub last_known_index: Option<Index>,
    /// Whether the log has lost its end, so that further entries and a vote may have existed.
    pub is_end_unknown: bool,
}

impl fmt::Display for LostEntries {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let first_index = self.first_index;
        match self.last_known_index {
            Some(last_index) if self.is_end_unknown => {
                write!(f, "entries {first_index} to {last_index} of the log, and any later ones")
            }
            Some(last_index) => write!(f, "entries {first_index} to {last_index} of the log"),
            None => write!(
                f,
                "the end of the log, possibly including acknowledged entries from index \
                 {first_index} on"
            ),
        }
    }
}

/// The reason why a database and a log cannot be combined into a new log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LogDbMismatch {
    /// The head of every segment is damaged.
    #[error("the log no longer identifies its member")]
    UnknownOwner,
    /// The database is empty, and the log lacks some of the writes needed to rebuild it.
    #[error("the database is empty, and the log does not contain all writes since the first one")]
    IncompleteHistory,
    /// The two files record different terms for the same committed entry.
    #[error("the database and the log disagree about entry {0}, so they have different histories")]
    DivergedHistory(Index),
}

/// The part of a log that follows a database's applied index. Earlier entries are not kept.
#[derive(Debug)]
pub struct RecoverableLog {
    db: DbPosition,
    metadata: Option<WalMetadata>,
    hard_state: HardState,
    /// The entries after `db.index`, without a gap.
    entries: Vec<Entry>,
    /// The term that the log records for `db.index`.
    applied_term: Option<Term>,
    /// The last index that the log is known to have reached.
    last_known_index: Index,
    /// The highest index in a snapshot record.
    newest_snapshot_index: Index,
    /// The members in snapshots and configuration changes after `db.index`.
    later_members: BTreeSet<MemberId>,
    /// Whether the cluster may have been restored from a backup, whose data is not in any entry.
    may_be_restored_cluster: bool,
    /// Whether damage follows the last readable entry, and may hide further ones.
    may_lack_entries: bool,
    /// Whether damage follows the last readable hard state.
    may_lack_hard_state: bool,
    /// The cause of the first damage after the recovered entries: `true` for corruption, `false`
    /// if dropped writes can explain it, and `None` if there is no such damage.
    is_stopped_by_corruption: Option<bool>,
    corrected_records: u64,
    /// Whether an earlier recovery wrote its new segment, but crashed before renaming the old ones.
    is_resumed_recovery: bool,
}

impl RecoverableLog {
    /// Reads the log in `wal_dir` and the `.snap` files in `snap_dir` without modifying them.
    /// The caller must ensure that no other process is writing to the log.
    ///
    /// # Errors
    /// Fails on an I/O error, or if a newer version wrote the log. Damage is not an error.
    pub fn read(
        disk: &dyn Disk,
        wal_dir: &Path,
        snap_dir: &Path,
        db: DbPosition,
    ) -> Result<RecoverableLog, WalError> {
        let segments =
            open_segments(disk, wal_dir, &list_segments(disk, wal_dir)?, OpenMode::Read)?;
        let head_crcs = segments.iter().map(read_head_crc).collect::<Result<Vec<_>, _>>()?;
        // Only the first segment of a log starts with checksum 0. Skip any segments before it,
        // which an interrupted recovery has left over from the old log.
        let first_segment = head_crcs.iter().rposition(|crc| *crc == Some(0)).unwrap_or(0);

        let mut log = RecoverableLog {
            db,
            metadata: None,
            hard_state: HardState::default(),
            entries: Vec::new(),
            applied_term: None,
            last_known_index: Index(0),
            newest_snapshot_index: Index(0),
            later_members: BTreeSet::new(),
            may_be_restored_cluster: false,
            may_lack_entries: false,
            may_lack_hard_state: false,
            is_stopped_by_corruption: None,
            corrected_records: 0,
            is_resumed_recovery: first_segment > 0,
        };

        let mut crc = None;
        for (position, segment) in segments.iter().enumerate().skip(first_segment) {
            let mut visitor = SegmentVisitor {
                disk,
                dir: wal_dir,
                log: &mut log,
                is_last: position + 1 == segments.len(),
                next_head_crc: head_crcs.get(position + 1).copied().flatten(),
                looks_like_lost_write: false,
            };
            crc = visitor.read(segment, crc)?;
        }

        log.detect_lost_log_end();
        log.add_snap_files(disk, snap_dir)?;
        Ok(log)
    }

    /// Checks that the log and the database can be combined, and returns the owner of the log.
    ///
    /// # Errors
    /// Fails if the owner is unknown, the log cannot rebuild an empty database, or the two have
    /// different histories.
    pub fn check_matches_db(&self) -> Result<WalMetadata, LogDbMismatch> {
        let metadata = self.metadata.ok_or(LogDbMismatch::UnknownOwner)?;
        if self.db.index == Index(0)
            && (self.may_be_restored_cluster || self.last_term() <= BOOTSTRAP_TERM)
        {
            return Err(LogDbMismatch::IncompleteHistory);
        }
        if self.db.term != Term(0) && self.applied_term.is_some_and(|term| term != self.db.term) {
            return Err(LogDbMismatch::DivergedHistory(self.db.index));
        }

        Ok(metadata)
    }

    /// Returns the last index that can be recovered from the database and the log together.
    pub fn last_index(&self) -> Index {
        self.entries.last().map_or(self.db.index, |entry| entry.index)
    }

    /// Returns what is or may be lost, or `None` if the log is complete after the database.
    pub fn lost_entries(&self) -> Option<LostEntries> {
        let first_lost_index = self.last_index().next();
        let last_lost_index =
            Some(self.last_known_index).filter(|index| *index >= first_lost_index);
        // A lost vote is harmless for the only voter, because no other member depends on it.
        let may_lack_vote = self.may_lack_hard_state && !self.db.is_only_voter;
        let is_end_unknown = self.may_lack_entries || may_lack_vote;
        (last_lost_index.is_some() || is_end_unknown).then_some(LostEntries {
            first_index: first_lost_index,
            last_known_index: last_lost_index,
            is_end_unknown,
        })
    }

    /// Returns whether the loss can be explained by a disk that dropped the latest writes. Upstream
    /// etcd starts normally with such a log, but exits if the log has any other damage.
    pub fn is_loss_from_dropped_writes(&self) -> bool {
        self.is_stopped_by_corruption == Some(false)
    }

    /// Returns whether the log records a snapshot that is newer than the database.
    pub fn has_snapshot_after_db(&self) -> bool {
        self.newest_snapshot_index > self.db.index
    }

    /// Returns whether a snapshot or configuration change that is newer than the database
    /// mentions a member other than the log's owner.
    pub fn mentions_other_members(&self) -> bool {
        let owner = self.metadata.map(|metadata| metadata.member);
        self.later_members.iter().any(|member| Some(*member) != owner)
    }

    /// Returns the number of damaged records that were corrected using their checksums.
    pub fn corrected_record_count(&self) -> u64 {
        self.corrected_records
    }

    /// Builds a log that starts at the database's applied index. `conf_state` is the
    /// configuration at that index.
    ///
    /// # Errors
    /// Fails under the same conditions as [`Self::check_matches_db`].
    pub fn build_replacement_log(
        &self,
        conf_state: ConfState,
    ) -> Result<ReplacementLog, LogDbMismatch> {
        let metadata = self.check_matches_db()?;
        let snapshot_record = if self.db.index == Index(0) {
            SnapshotRecord::default()
        } else {
            let term = self.db_term();
            SnapshotRecord { index: self.db.index, term, conf_state: Some(conf_state) }
        };

        let mut hard_state = self.hard_state;
        hard_state.commit = hard_state.commit.clamp(self.db.index, self.last_index());
        let last_term = self.last_term().max(snapshot_record.term);
        if hard_state.term < last_term {
            hard_state.term = last_term;
            hard_state.vote = MemberId::NONE;
        }
        Ok(ReplacementLog { metadata, snapshot_record, hard_state, entries: self.entries.clone() })
    }

    /// Replaces the log that was read with `new_log`, and keeps its segments as `NAME.wal.broken`.
    /// If entries may have been lost, the newest segment becomes `NAME.wal.lost` instead, which no
    /// later recovery removes.
    ///
    /// # Errors
    /// Fails on an I/O error. The recovery can then be repeated.
    pub fn replace(
        self,
        disk: &dyn Disk,
        dir: &Path,
        new_log: &ReplacementLog,
    ) -> Result<(), WalError> {
        if !self.is_resumed_recovery {
            remove_old_broken_segments(disk, dir)?;
        }
        let old_segments = new_log.write(disk, dir)?;

        let lost_segment_count = usize::from(self.lost_entries().is_some());
        let (recovered_segments, lost_segments) =
            old_segments.split_at(old_segments.len().saturating_sub(lost_segment_count));
        set_segments_aside(disk, dir, recovered_segments, "broken")?;
        set_segments_aside(disk, dir, lost_segments, "lost")
    }

    /// Returns the term of the database's last entry. etcd 3.4 does not record it, so the nearest
    /// term in the log is used instead.
    fn db_term(&self) -> Term {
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
        self.last_known_index = entry.index;
        self.may_lack_entries = false;
        // An entry replaces the one at its index and all later ones.
        self.truncate_after(Index(entry.index.0 - 1));

        if entry.index <= self.db.index {
            self.applied_term = (entry.index == self.db.index).then_some(entry.term);
            self.is_stopped_by_corruption = None;
            return;
        }

        if let Ok(Some(change)) = ConfChangeV2::from_entry(&entry) {
            self.later_members.extend(change.changes.iter().map(|change| change.node));
        }
        if entry.index == self.last_index().next() && entry.term >= self.last_term() {
            self.entries.push(entry);
            self.is_stopped_by_corruption = None;
        } else {
            self.is_stopped_by_corruption.get_or_insert(true);
        }
    }

    fn add_snapshot(&mut self, snapshot_record: &SnapshotRecord) {
        self.last_known_index = self.last_known_index.max(snapshot_record.index);
        self.newest_snapshot_index = self.newest_snapshot_index.max(snapshot_record.index);
        self.may_be_restored_cluster |= snapshot_record.may_be_from_restore();
        if snapshot_record.index == self.db.index {
            self.applied_term = Some(snapshot_record.term);
        }
        if snapshot_record.index <= self.db.index {
            return;
        }

        if let Some(conf_state) = &snapshot_record.conf_state {
            self.later_members.extend(conf_state.voters.iter().chain(&conf_state.learners));
        }
        let position =
            self.entries.binary_search_by_key(&snapshot_record.index, |entry| entry.index);
        let matches_log =
            position.is_ok_and(|position| self.entries[position].term == snapshot_record.term);
        if !matches_log && !self.db.is_only_voter {
            // A leader's snapshot has replaced the uncommitted entries.
            self.truncate_after(self.hard_state.commit);
        }
    }

    /// Records that one or more records are unreadable.
    fn add_gap(&mut self, gap: RecordGap, looks_like_lost_write: bool) {
        self.may_lack_hard_state = true;
        if gap == RecordGap::One(Some(WalRecordKind::State)) {
            return;
        }

        if gap != RecordGap::Many && self.last_known_index < self.db.index {
            // One damaged record hides at most the next entry. The database has already applied
            // that index, so nothing is lost.
            self.last_known_index = self.last_known_index.next();
            return;
        }

        self.may_lack_entries = true;
        self.is_stopped_by_corruption.get_or_insert(!looks_like_lost_write);

        // The gap may hide the snapshot record of a restore. It may also hide entries of another
        // leader, which would have replaced the uncommitted entries read so far.
        self.may_be_restored_cluster |= self.last_term() <= BOOTSTRAP_TERM;
        if !self.db.is_only_voter {
            self.truncate_after(self.hard_state.commit);
        }
        if self.hard_state.commit < self.db.index {
            self.applied_term = None;
        }
    }

    /// Detects a log that looks intact but has lost its end. The evidence is that the database has
    /// applied an entry that is not in the log.
    fn detect_lost_log_end(&mut self) {
        let was_replaced = self.hard_state.commit < self.db.index
            && self.applied_term.is_some_and(|term| term < self.db.term);
        if was_replaced || self.last_known_index < self.db.index {
            self.entries.clear();
            self.last_known_index = self.db.index;
            self.applied_term = None;
            self.may_lack_entries = true;
            self.is_stopped_by_corruption.get_or_insert(false);
        }
    }

    /// Accounts for newer `.snap` files, whose records may be in the lost part of the log.
    fn add_snap_files(&mut self, disk: &dyn Disk, dir: &Path) -> Result<(), WalError> {
        for name in snap::list(disk, dir)? {
            if name.index <= self.last_index() {
                continue;
            }
            match snap::load(disk, dir, name) {
                Ok(snapshot) => {
                    let ConfState { voters, learners, .. } = snapshot.conf_state;
                    self.later_members.extend(voters.into_iter().chain(learners));
                    self.last_known_index = self.last_known_index.max(snapshot.index);
                }
                Err(error) if error.is_corrupt() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// Returns the checksum with which a segment starts, or `None` if its head is damaged.
fn read_head_crc(segment: &Segment) -> Result<Option<u32>, WalError> {
    match read_segment_head(segment) {
        Ok(head) => Ok(Some(head.crc)),
        Err(error) if error.is_corrupt() => Ok(None),
        Err(error) => Err(error),
    }
}

/// Adds the records of one segment to a [`RecoverableLog`].
struct SegmentVisitor<'a> {
    disk: &'a dyn Disk,
    dir: &'a Path,
    log: &'a mut RecoverableLog,
    is_last: bool,
    next_head_crc: Option<u32>,
    /// Whether lost writes explain the damage at the current position.
    looks_like_lost_write: bool,
}

impl SegmentVisitor<'_> {
    /// Reads a segment, given the running checksum `crc` at the end of the previous one. Returns
    /// the checksum at the end of this segment, if known.
    fn read(&mut self, segment: &Segment, crc: Option<u32>) -> Result<Option<u32>, WalError> {
        let previous_index = Index(segment.name.first_index.0.saturating_sub(1));
        self.log.last_known_index = self.log.last_known_index.max(previous_index);

        match read_segment(segment, crc, self.is_last, self) {
            Ok(end) => {
                if self.is_last
                    && may_have_lost_end(self.disk, self.dir, segment, &end, WAL_SEGMENT_BYTES)?
                {
                    self.log.add_gap(RecordGap::Many, true);
                }
                Ok(Some(end.crc))
            }
            Err(error) if error.is_corrupt() => {
                self.log.add_gap(RecordGap::Many, self.looks_like_lost_write);
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }
}

impl RecordVisitor for SegmentVisitor<'_> {
    fn on_record(
        &mut self,
        position: &RecordPosition<'_>,
        content: WalRecordContent,
    ) -> Result<(), WalError> {
        let log = &mut *self.log;
        match content {
            WalRecordContent::Crc => {}
            WalRecordContent::Metadata(metadata) => {
                if *log.metadata.get_or_insert(metadata) != metadata {
                    return Err(
                        position.corruption_error("the log of one member", "that of another")
                    );
                }
            }
            WalRecordContent::State(hard_state) => {
                log.hard_state = hard_state;
                log.may_lack_hard_state = false;
                log.last_known_index = log.last_known_index.max(hard_state.commit);
            }
            WalRecordContent::Snapshot(snapshot_record) => log.add_snapshot(&snapshot_record),
            WalRecordContent::Entry(entry) => log.add_entry(entry),
        }
        Ok(())
    }

    fn continues_after_damage(&self, _is_in_segment_head: bool) -> bool {
        true
    }

    fn trusts_records_after(&self, resync_point: &ResyncPoint, _may_be_torn: bool) -> bool {
        if self.is_last {
            // Entries are applied only after they are synced. If the database has applied an entry
            // after the damage, the damage is not a torn write, so the records that follow it
            // cannot be the middle of a client's value.
            let index_before_later_gap = resync_point.index_before_later_gap.unwrap_or_default();
            self.log.last_known_index.max(index_before_later_gap) < self.log.db.index
        } else {
            resync_point.final_crc.is_some() && resync_point.final_crc == self.next_head_crc
        }
    }

    fn on_lost_write(&mut self) {
        self.looks_like_lost_write = true;
    }

    fn on_corrected_record(&mut self, _: WalError) {
        self.log.corrected_records += 1;
    }

    fn on_damaged_records(
        &mut self,
        _: &RecordPosition<'_>,
        gap: RecordGap,
        _: WalError,
    ) -> Result<(), WalError> {
        self.log.add_gap(gap, std::mem::take(&mut self.looks_like_lost_write));
        Ok(())
    }
}
