//! The readable part of the log of a member under repair, and how to continue it from a database.

use std::sync::Arc;

use mainstay_backend::Bucket;
use mainstay_env::Disk;
use mainstay_membership::{Member, V2Snapshot};
use mainstay_raft::{ConfChangeKind, ConfChangeV2, Entry, HardState, Snapshot};
use mainstay_types::{Index, MemberId, Term, Version};
use mainstay_wal::salvage::SalvagedLog;
use mainstay_wal::snap::SnapName;
use mainstay_wal::{SnapshotRecord, Wal, WalError, WalMetadata, WalOptions, snap};

use super::RepairContext;
use super::replacement_db::PeerUrls;
use crate::startup::error::BootError;
use crate::startup::log::{OpenedLog, read_applied_position, to_snapshot_record};
use crate::{MemberIdentity, RuntimeOptions};

/// The readable part of a member's log, which stays open and locked during the repair.
pub(super) struct SurvivingLog {
    pub(super) identity: MemberIdentity,
    log: LogState,
    /// The snapshot from which the log continues.
    snapshot: Option<Snapshot>,
    hard_state: HardState,
    /// The last contiguous run of entries. In an intact log, it begins right after the snapshot.
    entries: Vec<Entry>,
    /// Minimum applied index of a database from which the log can continue.
    min_db_applied_index: Index,
    end: LogEnd,
}

/// How much is known about the end of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LogEnd {
    /// The last entries and the hard state are readable.
    Known,
    /// The end is unreadable and may have contained a vote. See [`super::promised_term`].
    Damaged,
    /// The newest segment is missing and may have contained a vote.
    Missing,
}

/// The open log files, either intact or damaged.
enum LogState {
    Intact(Box<Wal>),
    Damaged(Box<SalvagedLog>),
    /// The files were consumed by [`SurvivingLog::restart_from`].
    Consumed,
}

/// Reason why a database does not match the log.
#[derive(Debug, thiserror::Error)]
pub(super) enum LogMismatch {
    #[error(
        "the database ends with entry {index}, and {min_db_applied_index} is needed to cover the \
         entries that the log lacks"
    )]
    TooOld { index: Index, min_db_applied_index: Index },
    #[error(
        "the database says that entry {index} is of term {term}, and the log, which has it as \
         committed, of term {}",
        log_term.map(|term| term.to_string()).unwrap_or_default()
    )]
    TermConflict { index: Index, term: Term, log_term: Option<Term> },
}

/// What must happen to the log when a given database is installed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LogAction {
    /// Keep the log, which contains the database's last applied entry.
    Keep,
    /// Restart the log after the database's last applied entry.
    Restart,
}

impl SurvivingLog {
    /// Opens the log as a normal startup does, or salvages what is readable if it is damaged.
    ///
    /// `is_log_truncated` means that the database has applied entries beyond the end of the log.
    pub(super) fn open(
        repair: &RepairContext<'_>,
        is_log_truncated: bool,
    ) -> Result<SurvivingLog, BootError> {
        let log = SurvivingLog::open_or_salvage(repair, is_log_truncated)?;

        // Check that the log reaches the database's applied index. Startup has skipped that check
        // if it failed on other damage first.
        let (applied_index, applied_term) = read_applied_position(&**repair.disk, repair.options);
        let covers_applied_index = applied_index <= log.last_index().max(log.min_db_applied_index)
            && !mainstay_wal::has_stale_entry_at_applied_index(
                &log.entries,
                log.hard_state.commit,
                (applied_index, applied_term),
            );
        if log.has_lost_end() || covers_applied_index {
            return Ok(log);
        }

        // Release the file locks before reopening.
        drop(log);
        SurvivingLog::open_without_newest_segment(repair)
    }

    fn open_or_salvage(
        repair: &RepairContext<'_>,
        is_log_truncated: bool,
    ) -> Result<SurvivingLog, BootError> {
        match SurvivingLog::open_intact(repair) {
            Err(BootError::Wal(error)) if error.is_corrupt() => SurvivingLog::open_damaged(repair),
            Ok(SurvivingLog { log: LogState::Intact(wal), .. })
                if is_log_truncated || wal.may_have_lost_end() =>
            {
                drop(wal);
                SurvivingLog::open_without_newest_segment(repair)
            }
            Err(BootError::Wal(WalError::StartsAfterSnapshot { .. })) => {
                SurvivingLog::open_without_newest_segment(repair)
            }
            result => result,
        }
    }

    fn open_intact(repair: &RepairContext<'_>) -> Result<SurvivingLog, BootError> {
        let disk = repair.disk;
        let options = repair.options;
        let wal_options = WalOptions { sync: !options.no_fsync, ..WalOptions::default() };
        let OpenedLog { snapshot, wal, replay, .. } =
            OpenedLog::open(disk, options, wal_options, &mut |_| {})?;

        Ok(SurvivingLog {
            identity: to_identity(replay.metadata),
            log: LogState::Intact(Box::new(wal)),
            min_db_applied_index: snapshot
                .as_ref()
                .map(|snapshot| snapshot.index)
                .unwrap_or_default(),
            snapshot,
            hard_state: replay.hard_state,
            entries: replay.entries,
            end: LogEnd::Known,
        })
    }

    fn open_without_newest_segment(repair: &RepairContext<'_>) -> Result<SurvivingLog, BootError> {
        tracing::warn!("the newest segment of the log may be missing");
        let salvaged_log =
            SalvagedLog::open_with_lost_end(repair.disk, &repair.options.wal_path())?;
        SurvivingLog::from_salvage(repair, salvaged_log, LogEnd::Missing)
    }

    fn open_damaged(repair: &RepairContext<'_>) -> Result<SurvivingLog, BootError> {
        let wal_dir = repair.options.wal_path();
        let (applied_index, _) = read_applied_position(&**repair.disk, repair.options);

        match SalvagedLog::open(repair.disk, &wal_dir, applied_index) {
            Err(error) if error.is_corrupt() => {
                let salvaged_log = match SalvagedLog::open_with_lost_end(repair.disk, &wal_dir) {
                    Err(error) if error.is_corrupt() => {
                        let reason = "the damaged part names the member and its cluster";
                        return Err(repair.not_repaired_error(error.to_string(), reason));
                    }
                    salvaged_log => salvaged_log?,
                };
                SurvivingLog::from_salvage(repair, salvaged_log, LogEnd::Damaged)
            }
            salvaged_log => SurvivingLog::from_salvage(repair, salvaged_log?, LogEnd::Known),
        }
    }

    fn from_salvage(
        repair: &RepairContext<'_>,
        salvaged_log: SalvagedLog,
        end: LogEnd,
    ) -> Result<SurvivingLog, BootError> {
        let is_end_known = end == LogEnd::Known;
        let snap_dir = repair.options.snap_path();

        // The record of the last snapshot may have been lost with the end of the log. Any `.snap`
        // file will do in that case, because it is only needed to find the other members.
        let snapshot_records = if is_end_known {
            salvaged_log.snapshot_records()
        } else {
            snapshot_records_from_files(&snap::list(&**repair.disk, &snap_dir)?)
        };
        let (snapshot, _) = snap::load_newest(&**repair.disk, &snap_dir, &snapshot_records)?;

        if is_end_known {
            for damage in salvaged_log.damage_errors() {
                tracing::warn!(error = %damage, "the log is intact after the damage");
            }
        }

        let snapshot_index = snapshot.as_ref().map(|snapshot| snapshot.index).unwrap_or_default();
        Ok(SurvivingLog {
            identity: to_identity(salvaged_log.metadata()),
            // If the end of the log is lost, any non-empty database will do, because the leader
            // resends all entries that follow it.
            min_db_applied_index: if is_end_known {
                snapshot_index.max(salvaged_log.required_snapshot_index())
            } else {
                Index(1)
            },
            snapshot,
            hard_state: salvaged_log.hard_state(),
            entries: salvaged_log.entries().to_vec(),
            log: LogState::Damaged(Box::new(salvaged_log)),
            end,
        })
    }

    /// Returns the highest term in the readable part of the log.
    pub(super) fn highest_term(&self) -> Term {
        let last_entry_term = self.entries.last().map(|entry| entry.term).unwrap_or_default();
        self.hard_state.term.max(last_entry_term)
    }

    /// Returns whether the end of the log is lost, and perhaps a vote or acknowledged entries too.
    pub(super) fn has_lost_end(&self) -> bool {
        self.end != LogEnd::Known
    }

    /// Returns whether this log may once have contained the entry at `index`.
    pub(super) fn may_have_contained_entry(&self, index: Index) -> bool {
        self.end == LogEnd::Damaged || index <= self.last_index()
    }

    /// Returns whether the term stored in a database can be trusted. etcd 3.4 leaves it missing or
    /// outdated, and no leader could continue a log that starts with a wrong term.
    pub(super) fn is_db_term_reliable(&self, db_snapshot: &Snapshot) -> bool {
        let version = V2Snapshot::parse(&db_snapshot.data)
            .ok()
            .and_then(|v2_store| v2_store.membership.version());
        let may_have_outdated_term = db_snapshot.term.0 == 0
            || version.is_some_and(|version| version < Version::major_minor(3, 5));
        let is_current_term = !self.has_lost_end() && db_snapshot.term == self.hard_state.term;
        !may_have_outdated_term
            || is_current_term
            || self.term_at(db_snapshot.index) == Some(db_snapshot.term)
    }

    /// Returns whether the log itself has to be repaired.
    pub(super) fn is_damaged(&self) -> bool {
        matches!(self.log, LogState::Damaged(_))
    }

    /// Returns the index of the last entry that the log is known to have contained.
    pub(super) fn last_index(&self) -> Index {
        match &self.log {
            LogState::Damaged(salvaged_log) => salvaged_log.last_index(),
            LogState::Intact(wal) => wal.last_index(),
            LogState::Consumed => Index(0),
        }
    }

    fn snapshot_position(&self) -> (Index, Term) {
        self.snapshot.as_ref().map(|snapshot| (snapshot.index, snapshot.term)).unwrap_or_default()
    }

    /// Returns the minimum applied index of a database from which the log can continue.
    pub(super) fn min_db_applied_index(&self) -> Index {
        self.min_db_applied_index
    }

    fn term_at(&self, index: Index) -> Option<Term> {
        let (snapshot_index, snapshot_term) = self.snapshot_position();
        if index == snapshot_index {
            return Some(snapshot_term);
        }

        let first_entry = self.entries.first()?;
        let offset = usize::try_from(index.0.checked_sub(first_entry.index.0)?).ok()?;
        self.entries.get(offset).map(|entry| entry.term)
    }

    /// Decides whether to keep or restart the log for a database whose last applied entry has the
    /// given `index` and `term`.
    ///
    /// # Errors
    /// Fails if the database is too old, or if it contradicts a committed entry.
    pub(super) fn action_for_db(&self, index: Index, term: Term) -> Result<LogAction, LogMismatch> {
        let min_db_applied_index = self.min_db_applied_index;
        let commit_index = self.hard_state.commit;
        if index < min_db_applied_index {
            return Err(LogMismatch::TooOld { index, min_db_applied_index });
        }
        if self.has_lost_end() {
            return Ok(LogAction::Restart);
        }

        let log_term = self.term_at(index);
        if log_term == Some(term) {
            return Ok(if self.is_damaged() { LogAction::Restart } else { LogAction::Keep });
        }

        let is_entry_lost = log_term.is_none() && index <= self.last_index();
        if index <= commit_index && !is_entry_lost {
            return Err(LogMismatch::TermConflict { index, term, log_term });
        }
        Ok(LogAction::Restart)
    }

    /// Restarts the log from the snapshot of a database, which must already be durable.
    ///
    /// The `.snap` file is written before the log record, just as for a leader's snapshot.
    pub(super) fn restart_from(
        &mut self,
        repair: &RepairContext<'_>,
        snapshot: &Snapshot,
    ) -> Result<(), BootError> {
        snap::save(&**repair.disk, &repair.options.snap_path(), snapshot)?;
        let snapshot_record = to_snapshot_record(snapshot);
        let hard_state = with_min_term(self.hard_state, snapshot.term);

        match std::mem::replace(&mut self.log, LogState::Consumed) {
            LogState::Intact(mut wal) => {
                wal.save_received_snapshot(&snapshot_record, Some(hard_state))?;
                self.log = LogState::Intact(wal);
            }
            LogState::Damaged(salvaged_log) => {
                // A log that has lost its end may contain entries that a leader later replaced.
                let can_keep_entries = !self.has_lost_end()
                    && self.term_at(snapshot_record.index) == Some(snapshot_record.term);
                let kept_entries: Vec<Entry> = self
                    .entries
                    .iter()
                    .filter(|entry| can_keep_entries && entry.index > snapshot_record.index)
                    .cloned()
                    .collect();
                let last_index =
                    kept_entries.last().map_or(snapshot_record.index, |entry| entry.index);
                let commit_index = hard_state.commit.clamp(snapshot_record.index, last_index);
                salvaged_log.restart_from_snapshot(
                    repair.disk,
                    &snapshot_record,
                    HardState { commit: commit_index, ..hard_state },
                    &kept_entries,
                )?;
            }
            LogState::Consumed => unreachable!("the log is restarted only once"),
        }
        Ok(())
    }

    /// Returns the IDs and peer URLs of the other members, from the data directory or the flags.
    pub(super) fn other_members(&self, repair: &RepairContext<'_>) -> Vec<(MemberId, Vec<String>)> {
        let mut peer_urls = PeerUrls::default();
        let v2_store = self.snapshot.as_ref().map(|snapshot| V2Snapshot::parse(&snapshot.data));
        if let Some(Ok(v2_store)) = v2_store {
            for member in v2_store.membership.members() {
                peer_urls.add(member);
            }
        }

        let entries = match &self.log {
            LogState::Damaged(salvaged_log) => salvaged_log.conf_changes(),
            LogState::Intact(_) | LogState::Consumed => &self.entries,
        };
        let (snapshot_index, _) = self.snapshot_position();
        for entry in entries.iter().filter(|entry| entry.index > snapshot_index) {
            let Ok(Some(conf_change)) = ConfChangeV2::from_entry(entry) else { continue };
            // An uncommitted change may never take effect, so it can add URLs but not remove any.
            let is_committed = entry.index <= self.hard_state.commit;
            for change in &conf_change.changes {
                match change.kind {
                    ConfChangeKind::RemoveNode if is_committed => peer_urls.remove(change.node),
                    ConfChangeKind::RemoveNode => {}
                    ConfChangeKind::AddNode
                    | ConfChangeKind::AddLearnerNode
                    | ConfChangeKind::UpdateNode => match Member::from_json(&conf_change.context) {
                        Ok(member) if is_committed => peer_urls.add(&member),
                        Ok(member) => peer_urls.add_urls(member),
                        Err(_) => {}
                    },
                }
            }
        }

        // Without a snapshot, the entries that added members may be among the damaged ones.
        if peer_urls.is_empty() || (self.snapshot.is_none() && self.is_damaged()) {
            let db_members = read_members_from_db(repair).unwrap_or_default();
            for member in db_members.iter().chain(&repair.options.initial_cluster) {
                peer_urls.add_if_new(member);
            }
        }

        peer_urls.into_peers(self.identity.member)
    }
}

/// Returns the members stored in the database, if it is readable. The database need not be intact,
/// because the members are only used to find peers.
pub(super) fn read_members_from_db(repair: &RepairContext<'_>) -> Option<Vec<Member>> {
    let reader = mainstay_bolt::BoltReader::open(&**repair.disk, &repair.options.db_path()).ok()?;
    let mut cursor = reader.cursor(Bucket::Members.name()).ok()?;
    let first_row = cursor.first().ok()?;
    let rows = std::iter::successors(first_row, |_| cursor.next().ok()?);
    Some(rows.filter_map(|(_, json)| Member::from_json(&json).ok()).collect())
}

/// Raises the term of `state` to at least `term`. Raising it clears the vote, because this member
/// has not voted in the new term.
fn with_min_term(state: HardState, term: Term) -> HardState {
    if state.term >= term {
        return state;
    }
    HardState { term, vote: MemberId::NONE, ..state }
}

fn snapshot_records_from_files(files: &[SnapName]) -> Vec<SnapshotRecord> {
    let to_record =
        |file: &SnapName| SnapshotRecord { index: file.index, term: file.term, conf_state: None };
    files.iter().map(to_record).collect()
}

pub(super) fn to_identity(metadata: WalMetadata) -> MemberIdentity {
    MemberIdentity { cluster: metadata.cluster, member: metadata.member }
}

/// Returns the member that the log belongs to, or `None` if the log's metadata is corrupt.
pub(super) fn read_owner(
    disk: &Arc<dyn Disk>,
    options: &RuntimeOptions,
) -> Result<Option<MemberIdentity>, BootError> {
    match mainstay_wal::read_owner(&**disk, &options.wal_path()) {
        Ok(metadata) => Ok(Some(to_identity(metadata))),
        Err(error) if error.is_corrupt() => Ok(None),
        Err(error) => Err(error.into()),
    }
}
