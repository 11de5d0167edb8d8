//! The log of a member under repair: its readable content, and how it continues from another db.

use std::sync::Arc;

use mainstay_backend::Bucket;
use mainstay_env::Disk;
use mainstay_membership::{Member, V2Snapshot};
use mainstay_raft::{ConfChangeKind, ConfChangeV2, Entry, HardState, Snapshot};
use mainstay_types::{Index, MemberId, Term, Version};
use mainstay_wal::salvage::Salvage;
use mainstay_wal::snap::SnapName;
use mainstay_wal::{Metadata, SnapshotMark, Wal, WalError, WalOptions, snap};

use super::Repair;
use super::replacement_db::PeerUrls;
use crate::startup::error::BootError;
use crate::startup::log::{OpenedLog, applied_in_db, mark_of};
use crate::{Identity, Options};

/// The surviving log, open and locked during the repair.
pub(super) struct SurvivingLog {
    pub(super) identity: Identity,
    log: LogState,
    /// The snapshot from which the log continues.
    snapshot: Option<Snapshot>,
    hard_state: HardState,
    /// Entries up to the end, without a gap. In an undamaged log they begin after the snapshot.
    entries: Vec<Entry>,
    /// Lowest index that a db must contain.
    min_index: Index,
    end: LogEnd,
}

/// How much is known about the end of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LogEnd {
    /// Everything that matters is known.
    Known,
    /// The end cannot be read, and may have held the vote, see `recall`.
    Damaged,
    /// The newest segment is missing, and may have held the vote.
    Missing,
}

/// The log as it was found.
enum LogState {
    Intact(Box<Wal>),
    Damaged(Box<Salvage>),
    /// The log was passed on to be started anew.
    Taken,
}

/// Reason why a db does not fit the log.
#[derive(Debug, thiserror::Error)]
pub(super) enum Misfit {
    #[error(
        "the database ends with entry {index}, and {least} is needed to cover the entries that \
         the log lacks"
    )]
    TooOld { index: Index, least: Index },
    #[error(
        "the database says that entry {index} is of term {term}, and the log, which has it as \
         committed, of term {}",
        has.map(|term| term.to_string()).unwrap_or_default()
    )]
    OtherTerm { index: Index, term: Term, has: Option<Term> },
}

/// How a db fits the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LogFit {
    /// The log contains the db's last entry, and continues after it.
    Continues,
    /// The log starts anew after the db's last entry.
    StartsAnew,
}

impl SurvivingLog {
    /// Opens the log like a normal start. A damaged log is opened as far as it is readable.
    /// `is_cut` means that the db contains entries beyond the end of the log.
    pub(super) fn open(repair: &Repair<'_>, is_cut: bool) -> Result<SurvivingLog, BootError> {
        let log = SurvivingLog::open_readable(repair, is_cut)?;
        // A start that has met other damage first has not compared the db with the log.
        let applied = applied_in_db(&**repair.disk, repair.options);
        let has_applied = applied.0 <= log.last().max(log.min_index)
            && !mainstay_wal::has_replaced_entry(&log.entries, log.hard_state.commit, applied);
        if log.lacks_end() || has_applied {
            return Ok(log);
        }
        drop(log);
        SurvivingLog::open_without_newest(repair)
    }

    fn open_readable(repair: &Repair<'_>, is_cut: bool) -> Result<SurvivingLog, BootError> {
        match SurvivingLog::open_intact(repair) {
            Err(BootError::Wal(error)) if error.is_corrupt() => SurvivingLog::open_damaged(repair),
            Ok(SurvivingLog { log: LogState::Intact(wal), .. }) if is_cut || wal.may_lack_end() => {
                drop(wal);
                SurvivingLog::open_without_newest(repair)
            }
            Err(BootError::Wal(WalError::BeginsLate { .. })) => {
                SurvivingLog::open_without_newest(repair)
            }
            opened => opened,
        }
    }

    fn open_intact(repair: &Repair<'_>) -> Result<SurvivingLog, BootError> {
        let disk = repair.disk;
        let options = repair.options;
        let file = WalOptions { sync: !options.no_fsync, ..WalOptions::default() };
        let OpenedLog { snapshot, wal, replay, .. } =
            OpenedLog::open(disk, options, file, &mut |_| {})?;
        Ok(SurvivingLog {
            identity: identity_of(replay.metadata),
            log: LogState::Intact(Box::new(wal)),
            min_index: snapshot.as_ref().map(|snapshot| snapshot.index).unwrap_or_default(),
            snapshot,
            hard_state: replay.hard_state,
            entries: replay.entries,
            end: LogEnd::Known,
        })
    }

    fn open_without_newest(repair: &Repair<'_>) -> Result<SurvivingLog, BootError> {
        tracing::warn!("the newest segment of the log may be missing");
        let salvage = Salvage::open_without_end(repair.disk, &repair.options.wal_path())?;
        SurvivingLog::from_salvage(repair, salvage, LogEnd::Missing)
    }

    fn open_damaged(repair: &Repair<'_>) -> Result<SurvivingLog, BootError> {
        let path = repair.options.wal_path();
        match Salvage::open(repair.disk, &path, applied_in_db(&**repair.disk, repair.options).0) {
            Err(error) if error.is_corrupt() => {
                let salvage = match Salvage::open_without_end(repair.disk, &path) {
                    Err(error) if error.is_corrupt() => {
                        let why = "the damaged part names the member and its cluster";
                        return Err(repair.not_repaired(error.to_string(), why));
                    }
                    salvage => salvage?,
                };
                SurvivingLog::from_salvage(repair, salvage, LogEnd::Damaged)
            }
            salvage => SurvivingLog::from_salvage(repair, salvage?, LogEnd::Known),
        }
    }

    fn from_salvage(
        repair: &Repair<'_>,
        salvage: Salvage,
        end: LogEnd,
    ) -> Result<SurvivingLog, BootError> {
        let is_known = end == LogEnd::Known;
        let snaps = repair.options.snap_path();
        // A log without its end may have lost the record of the last snapshot. Then all `.snap`
        // files count, because only the names of the other members are needed.
        let marks = match is_known {
            true => salvage.marks(),
            false => marks_of_all(&snap::list(&**repair.disk, &snaps)?),
        };
        let (snapshot, _) = snap::load_newest(&**repair.disk, &snaps, &marks)?;
        for damage in salvage.damage().iter().filter(|_| is_known) {
            tracing::warn!(error = %damage, "the log is intact after the damage");
        }
        let base = snapshot.as_ref().map(|snapshot| snapshot.index).unwrap_or_default();
        Ok(SurvivingLog {
            identity: identity_of(salvage.metadata()),
            // Any committed state is enough if the leader sends everything after it.
            min_index: if is_known { base.max(salvage.min_index()) } else { Index(1) },
            snapshot,
            hard_state: salvage.hard_state(),
            entries: salvage.entries().to_vec(),
            log: LogState::Damaged(Box::new(salvage)),
            end,
        })
    }

    /// Returns the newest term that is left in the log.
    pub(super) fn term(&self) -> Term {
        let entries = self.entries.last().map(|entry| entry.term).unwrap_or_default();
        self.hard_state.term.max(entries)
    }

    /// Returns whether this member may have made promises that were lost with the end of the log.
    pub(super) fn lacks_end(&self) -> bool {
        self.end != LogEnd::Known
    }

    /// Returns whether a db that ends with `index` may belong to this log.
    pub(super) fn may_reach(&self, index: Index) -> bool {
        self.end == LogEnd::Damaged || index <= self.last()
    }

    /// Returns whether the term in the snapshot of a db is right. etcd 3.4 leaves it missing or
    /// outdated, and no leader could continue a log that starts with such a term.
    pub(super) fn trusts_term(&self, db: &Snapshot) -> bool {
        let version = V2Snapshot::parse(&db.data).ok().and_then(|it| it.membership.version());
        let is_old = db.term.0 == 0 || version.is_some_and(|it| it < Version::major_minor(3, 5));
        let is_newest = !self.lacks_end() && db.term == self.hard_state.term;
        !is_old || is_newest || self.term_at(db.index) == Some(db.term)
    }

    /// Returns whether the log itself has to be repaired.
    pub(super) fn is_damaged(&self) -> bool {
        matches!(self.log, LogState::Damaged(_))
    }

    /// Returns the last entry that the log has had.
    pub(super) fn last(&self) -> Index {
        match &self.log {
            LogState::Damaged(salvage) => salvage.last(),
            LogState::Intact(wal) => wal.last_index(),
            LogState::Taken => Index(0),
        }
    }

    fn base(&self) -> (Index, Term) {
        self.snapshot.as_ref().map(|snapshot| (snapshot.index, snapshot.term)).unwrap_or_default()
    }

    /// Returns the lowest index that a db must contain.
    pub(super) fn min_index(&self) -> Index {
        self.min_index
    }

    fn term_at(&self, index: Index) -> Option<Term> {
        let (base, term) = self.base();
        if index == base {
            return Some(term);
        }
        let first = self.entries.first()?;
        let at = usize::try_from(index.0.checked_sub(first.index.0)?).ok()?;
        self.entries.get(at).map(|entry| entry.term)
    }

    /// Returns how a db fits this log. `index` and `term` are those of the db's last entry, which
    /// is committed.
    ///
    /// # Errors
    /// When the log contradicts the db, with the reason.
    pub(super) fn fit(&self, index: Index, term: Term) -> Result<LogFit, Misfit> {
        let least = self.min_index;
        let commit = self.hard_state.commit;
        if index < least {
            return Err(Misfit::TooOld { index, least });
        }
        if self.lacks_end() {
            return Ok(LogFit::StartsAnew);
        }
        let has = self.term_at(index);
        if has == Some(term) {
            return Ok(if self.is_damaged() { LogFit::StartsAnew } else { LogFit::Continues });
        }
        let is_lost = has.is_none() && index <= self.last();
        if index <= commit && !is_lost {
            return Err(Misfit::OtherTerm { index, term, has });
        }
        Ok(LogFit::StartsAnew)
    }

    /// Starts the log anew with the content of a db. The order is that for a leader's snapshot: the
    /// db is on the disk, then `.snap`, then the log's record.
    pub(super) fn restart_from(
        &mut self,
        repair: &Repair<'_>,
        snapshot: &Snapshot,
    ) -> Result<(), BootError> {
        snap::save(&**repair.disk, &repair.options.snap_path(), snapshot)?;
        let mark = mark_of(snapshot);
        let state = with_min_term(self.hard_state, snapshot.term);
        match std::mem::replace(&mut self.log, LogState::Taken) {
            LogState::Intact(mut wal) => {
                wal.save_received(&mark, Some(state))?;
                self.log = LogState::Intact(wal);
            }
            LogState::Damaged(salvage) => {
                // Without its end, the log may hold entries that were replaced later.
                let is_ours = !self.lacks_end() && self.term_at(mark.index) == Some(mark.term);
                let kept = self.entries.iter().filter(|entry| is_ours && entry.index > mark.index);
                let kept: Vec<Entry> = kept.cloned().collect();
                let last = kept.last().map_or(mark.index, |entry| entry.index);
                let commit = state.commit.clamp(mark.index, last);
                salvage.restart(repair.disk, &mark, HardState { commit, ..state }, &kept)?;
            }
            LogState::Taken => unreachable!("it is started anew once"),
        }
        Ok(())
    }

    /// Returns the other members, as far as the directory or the flags name them.
    pub(super) fn other_members(&self, repair: &Repair<'_>) -> Vec<(MemberId, Vec<String>)> {
        let mut known = PeerUrls::default();
        let store = self.snapshot.as_ref().map(|snapshot| V2Snapshot::parse(&snapshot.data));
        if let Some(Ok(store)) = store {
            store.membership.members().for_each(|member| known.add(member));
        }
        let changes = match &self.log {
            LogState::Damaged(salvage) => salvage.conf_changes(),
            LogState::Intact(_) | LogState::Taken => &self.entries,
        };
        for entry in changes.iter().filter(|entry| entry.index > self.base().0) {
            let Ok(Some(change)) = ConfChangeV2::of_entry(entry) else { continue };
            // A change that may never take effect must not hide a member or its URLs.
            let is_committed = entry.index <= self.hard_state.commit;
            for one in &change.changes {
                match one.kind {
                    ConfChangeKind::RemoveNode if is_committed => known.remove(one.node),
                    ConfChangeKind::RemoveNode => {}
                    ConfChangeKind::AddNode
                    | ConfChangeKind::AddLearnerNode
                    | ConfChangeKind::UpdateNode => match Member::from_json(&change.context) {
                        Ok(member) if is_committed => known.add(&member),
                        Ok(member) => known.add_urls(member),
                        Err(_) => {}
                    },
                }
            }
        }
        // Without a snapshot, the entries that added members may be among the damaged ones.
        if known.is_empty() || (self.snapshot.is_none() && self.is_damaged()) {
            let in_db = members_in_db(repair).unwrap_or_default();
            let named = in_db.iter().chain(&repair.options.initial_cluster);
            named.for_each(|member| known.add_if_new(member));
        }
        known.without(self.identity.member)
    }
}

/// Returns the members that the db names, if it can be read. They are only addresses to ask at, so
/// the db need not be intact.
pub(super) fn members_in_db(repair: &Repair<'_>) -> Option<Vec<Member>> {
    let reader = mainstay_bolt::Reader::open(&**repair.disk, &repair.options.db_path()).ok()?;
    let mut rows = reader.cursor(Bucket::Members.name()).ok()?;
    let first = rows.first().ok()?;
    let rows = std::iter::successors(first, |_| rows.next().ok()?);
    Some(rows.filter_map(|(_, json)| Member::from_json(&json).ok()).collect())
}

/// Returns a hard state that can follow an entry of this term. A vote of an older term no longer
/// counts, and in a newer term this member has not voted.
fn with_min_term(state: HardState, term: Term) -> HardState {
    if state.term >= term {
        return state;
    }
    HardState { term, vote: MemberId::NONE, ..state }
}

fn marks_of_all(files: &[SnapName]) -> Vec<SnapshotMark> {
    let mark =
        |file: &SnapName| SnapshotMark { index: file.index, term: file.term, conf_state: None };
    files.iter().map(mark).collect()
}

pub(super) fn identity_of(metadata: Metadata) -> Identity {
    Identity { cluster: metadata.cluster, member: metadata.member }
}

/// Returns the owner of the log, or `None` when that cannot be read.
pub(super) fn owner(
    disk: &Arc<dyn Disk>,
    options: &Options,
) -> Result<Option<Identity>, BootError> {
    match mainstay_wal::owner(&**disk, &options.wal_path()) {
        Ok(metadata) => Ok(Some(identity_of(metadata))),
        Err(error) if error.is_corrupt() => Ok(None),
        Err(error) => Err(error.into()),
    }
}
