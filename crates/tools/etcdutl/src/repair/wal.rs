//! Saves the valid entries of a damaged log, and plans a new log that starts at the db's applied
//! index.

use anyhow::anyhow;
use mainstay_membership::{Member, Membership, V2Snapshot};
use mainstay_proto::{Message as _, etcdserverpb, raftpb, walpb};
use mainstay_raft::{Entry, HardState, Snapshot};
use mainstay_types::{ClusterId, Index, MemberId, Term, Version};
use mainstay_wal::{Metadata, SnapshotMark, convert, snap};

use super::db::Db;
use super::{Plan, Step};
use crate::data_dir::{DataDir, to_failure};
use crate::wal_scan::{self, CRC, ENTRY, Frame, METADATA, SNAPSHOT, STATE, ScanEnd, Segment};
use crate::{Context, Failure};

/// First version whose db contains the membership.
const MEMBERS_IN_DB: Version = Version::major_minor(3, 6);

/// Content of the new log.
pub(super) struct Restart {
    pub(super) metadata: Metadata,
    pub(super) mark: SnapshotMark,
    pub(super) state: HardState,
    /// Entries behind the mark.
    pub(super) entries: Vec<Entry>,
    /// Content of the `.snap` file for the mark.
    pub(super) snapshot: Snapshot,
}

/// Entries without a gap.
#[derive(Default)]
struct EntryRun {
    entries: Vec<Entry>,
    /// Commit index in the log at the end of these entries.
    commit: u64,
}

/// The running checksum before a record.
#[derive(Clone, Copy)]
enum RunningCrc {
    /// The record before has this checksum, and its data confirms it.
    Verified(u32),
    /// Either the stored checksum of the record before is right, or the computed one.
    Doubtful { stored: u32, computed: u32 },
}

impl RunningCrc {
    fn candidates(self) -> [u32; 2] {
        match self {
            RunningCrc::Verified(crc) => [crc; 2],
            RunningCrc::Doubtful { stored, computed } => [stored, computed],
        }
    }

    /// Returns the record and its true checksum, if one flipped bit explains the mismatch.
    fn correct(self, frame: &Frame) -> Option<Frame> {
        let RunningCrc::Verified(before) = self else { return None };
        let computed = crc32c::crc32c_append(before, &frame.data);
        if (computed ^ frame.crc).is_power_of_two() {
            return Some(Frame { crc: computed, ..frame.clone() });
        }
        let data = mainstay_wal::without_flipped_bit(before, &frame.data, frame.crc)?;
        Some(Frame { data: data.into(), ..frame.clone() })
    }
}

/// Readable part of a log.
#[derive(Default)]
struct ReadableLog {
    metadata: Option<etcdserverpb::Metadata>,
    state: raftpb::HardState,
    /// Runs of entries. A new one begins behind each unreadable record that may have been an entry.
    runs: Vec<EntryRun>,
    /// Set after an unreadable record that may have been an entry. The next entry then begins a new
    /// run.
    broken: bool,
    /// Number of unreadable records.
    unreadable: u64,
    /// Number of records with one flipped bit, which was corrected.
    corrected: u64,
    newest_mark: u64,
}

/// Plans a log that starts at the db's applied index.
pub(super) fn restart(
    run: &mut Context<'_>,
    dir: &DataDir,
    db: &Db,
    plan: &mut Plan,
) -> Result<(), Failure> {
    let mut refuse = |what: &str| {
        plan.refused.push(format!(
            "{what}. Remove this member from the cluster and add it again; for a \
             single-member cluster, create a new one from the database: etcdutl snapshot \
             restore {} --skip-hash-check --data-dir NEW",
            dir.db.display()
        ));
        Ok(())
    };
    let readable = ReadableLog::read(run, dir)?;
    let (applied, term) = db.applied;
    let ids = readable.metadata.as_ref().and_then(|m| m.node_id.zip(m.cluster_id));
    let Some((member, cluster)) = ids else {
        return refuse("the log no longer identifies its member");
    };
    let Some(conf_state) = db.conf_state.clone().filter(|_| applied > 0 && term > 0) else {
        return refuse(
            "the database does not record its applied entry and configuration (etcd before 3.5)",
        );
    };
    if readable.newest_mark > applied {
        return refuse("the database is older than the snapshot from which the log continues");
    }
    let membership = match membership(run, dir, db, applied)? {
        Ok(membership) => membership,
        Err(what) => return refuse(&what.to_string()),
    };
    let (mut entries, lost) = readable.entries_after(applied, db.voters() <= 1);
    if readable.ends_before(db) {
        entries.clear();
        plan.lost.push(format!(
            "the end of the log, possibly including acknowledged entries after index \
             {applied} and a vote"
        ));
    }
    report_losses(&readable, applied, lost, db.voters(), plan);
    let state = readable.hard_state(&entries, (applied, term));
    let mark = SnapshotMark {
        index: Index(applied),
        term: Term(term),
        conf_state: Some(conf_state.clone()),
    };
    let snapshot = Snapshot {
        data: membership.to_v2_json().into(),
        index: Index(applied),
        term: Term(term),
        conf_state,
    };
    plan.steps.push(Step::RestartLog(Box::new(Restart {
        metadata: Metadata { member: MemberId(member), cluster: ClusterId(cluster) },
        mark,
        state,
        entries,
        snapshot,
    })));
    Ok(())
}

/// Reports the entries that are lost, and those that may be.
fn report_losses(
    readable: &ReadableLog,
    applied: u64,
    lost: Option<(u64, u64)>,
    voters: usize,
    plan: &mut Plan,
) {
    if let Some((first, last)) = lost {
        plan.lost.push(format!(
            "entries {first} to {last} of the log, or the unreadable ones among them; the \
             database contains everything up to index {applied}"
        ));
    }
    if readable.corrected > 0 {
        plan.warnings.push(format!(
            "{} records of the log have one flipped bit, which is corrected from their checksums",
            readable.corrected
        ));
    }
    if readable.unreadable > 0 && voters > 1 && lost.is_none() {
        plan.warnings.push(
            "a vote may have been in the unreadable part: before this member starts, make sure \
             that its cluster has a leader"
                .to_owned(),
        );
    }
}

/// Returns the membership at the db's applied index, or why it is unknown. Up to 3.5 it is in the
/// newest `.snap`, from 3.6 on in the db.
fn membership(
    run: &mut Context<'_>,
    dir: &DataDir,
    db: &Db,
    applied: u64,
) -> Result<anyhow::Result<Membership>, Failure> {
    let mut known = db.membership.clone();
    if db.storage.is_none_or(|version| version < MEMBERS_IN_DB) {
        for name in snap::list(&*run.disk, &dir.snap).map_err(to_failure)?.into_iter().rev() {
            let loaded = snap::load(&*run.disk, &dir.snap, name).ok();
            let Some(snapshot) = loaded.filter(|snapshot| snapshot.index.0 <= applied) else {
                continue;
            };
            if let Ok(store) = V2Snapshot::parse(&snapshot.data) {
                known = store.membership;
                break;
            }
        }
    }
    let is_same = db.conf_state.as_ref().is_some_and(|state| {
        let mut wanted: Vec<MemberId> =
            state.voters.iter().chain(&state.learners).copied().collect();
        wanted.sort_unstable();
        let mut have: Vec<MemberId> = known.members().map(|member| member.id).collect();
        have.sort_unstable();
        wanted == have
    });
    Ok(match is_same {
        true => Ok(with_roles(&known, db)),
        false => Err(anyhow!(
            "the cluster membership was changed in the damaged part of the log, or by a restore"
        )),
    })
}

/// Corrects the roles of the members by the db's configuration. In a `.snap` and in the rows of
/// 3.5, a member that was promoted later is still a learner.
fn with_roles(known: &Membership, db: &Db) -> Membership {
    let learns = |id| db.conf_state.as_ref().is_some_and(|state| state.learners.contains(&id));
    let members = known.members().cloned();
    let mut membership =
        Membership::new(members.map(|one| Member { is_learner: learns(one.id), ..one }));
    for id in known.removed() {
        // The id as text is the key of its row.
        let _ = membership.load_removed(id.to_string().as_bytes());
    }
    if let Some(version) = known.version() {
        membership.set_version(version);
    }
    membership
}

impl ReadableLog {
    fn read(run: &mut Context<'_>, dir: &DataDir) -> Result<ReadableLog, Failure> {
        let (names, _) = wal_scan::names(run, &dir.wal)?;
        let mut readable =
            ReadableLog { runs: vec![EntryRun::default()], ..ReadableLog::default() };
        // A log whose first segment still exists begins with the checksum 0.
        let has_first = names.first().is_some_and(|name| name.starts_with("0000000000000000-"));
        let mut crc = has_first.then_some(RunningCrc::Verified(0));
        for name in names {
            let segment = wal_scan::load(run, &dir.wal, &name)?;
            readable.segment(&segment, &mut crc);
        }
        Ok(readable)
    }

    fn segment(&mut self, segment: &Segment, crc: &mut Option<RunningCrc>) {
        let mut offset = 0;
        loop {
            match segment.frame(offset) {
                Ok(frame) => {
                    offset = frame.end;
                    self.frame(&frame, crc);
                }
                Err(ScanEnd::End) if !has_more(segment, offset) => return,
                Err(_) => {
                    // Resume at the next plausible record whose successor has a matching checksum.
                    self.unreadable += 1;
                    self.broken = true;
                    let Some(next) = anchor(segment, offset + 8) else { return };
                    *crc = Some(RunningCrc::Verified(next.crc));
                    offset = next.end;
                }
            }
        }
    }

    fn frame(&mut self, frame: &Frame, crc: &mut Option<RunningCrc>) {
        let before = *crc;
        let computed = |before| crc32c::crc32c_append(before, &frame.data);
        let candidates = before.map_or([frame.crc; 2], |it| it.candidates().map(computed));
        let fits = before.is_some() && candidates.contains(&frame.crc);
        *crc = Some(match fits {
            true => RunningCrc::Verified(frame.crc),
            false => RunningCrc::Doubtful { stored: frame.crc, computed: candidates[0] },
        });
        if frame.kind == CRC {
            self.broken |= before.is_some() && !fits;
            return;
        }
        if let Some(corrected) = before.filter(|_| !fits).and_then(|it| it.correct(frame))
            && self.record(&corrected).is_some()
        {
            *crc = Some(RunningCrc::Verified(corrected.crc));
            self.corrected += 1;
            return;
        }
        self.corrected += u64::from(fits && frame.true_kind() != frame.kind);
        if !fits || self.record(frame).is_none() {
            self.unreadable += 1;
            // If only the kind is wrong, the checksum still matches. So a record of another kind
            // with a wrong checksum was no entry, unless both are damaged and its data is an entry's.
            let entry = raftpb::Entry::decode(frame.data.clone());
            self.broken |= !matches!(frame.kind, STATE | SNAPSHOT | METADATA)
                || entry.is_ok_and(|entry| entry.index.is_some() && entry.data.is_some());
        }
    }

    fn record(&mut self, frame: &Frame) -> Option<()> {
        let data = frame.data.clone();
        match frame.true_kind() {
            METADATA => self.metadata = Some(etcdserverpb::Metadata::decode(data).ok()?),
            STATE => {
                self.state = raftpb::HardState::decode(data).ok()?;
                let commit = self.state.commit.unwrap_or(0);
                let last = self.runs.last_mut().expect("there is always one");
                last.commit = last.commit.max(commit);
            }
            SNAPSHOT => {
                let mark = walpb::Snapshot::decode(data).ok()?.index.unwrap_or(0);
                self.newest_mark = self.newest_mark.max(mark);
            }
            ENTRY => {
                let entry = raftpb::Entry::decode(data).ok()?;
                self.entry(convert::entry_from_pb(entry).ok()?);
            }
            _ => return None,
        }
        Some(())
    }

    fn entry(&mut self, entry: Entry) {
        let last = self.runs.last_mut().expect("there is always one");
        let next = last.entries.last().map(|before| before.index.0 + 1);
        let is_new = self.broken || next.is_some_and(|next| entry.index.0 > next);
        if is_new && next.is_some() {
            self.runs.push(EntryRun::default());
        }
        self.broken = false;
        let last = self.runs.last_mut().expect("there is always one");
        let keep = last.entries.partition_point(|before| before.index < entry.index);
        last.entries.truncate(keep);
        last.entries.push(entry);
    }

    /// Returns whether the log ends before the last entry that the db has applied.
    fn ends_before(&self, db: &Db) -> bool {
        let commit = self.state.commit.unwrap_or(0);
        let entries = self.runs.last().map_or(&[][..], |run| &run.entries);
        let last = entries.last().map_or(0, |entry| entry.index.0);
        last.max(commit).max(self.newest_mark) < db.applied.0
            || db.contradicts(entries, Index(commit))
    }

    /// Returns term, vote and commit index for the new log, from the kept entries and the db's
    /// index and term. The vote of an older term is dropped.
    fn hard_state(&self, kept: &[Entry], db: (u64, u64)) -> HardState {
        let (last, of) = kept.last().map_or(db, |entry| (entry.index.0, entry.term.0));
        let stored_term = self.state.term.unwrap_or(0);
        let vote = if stored_term >= of { self.state.vote.unwrap_or(0) } else { 0 };
        let commit = self.state.commit.unwrap_or(0).min(last).max(db.0);
        HardState { term: Term(stored_term.max(of)), vote: MemberId(vote), commit: Index(commit) }
    }

    /// Returns the entries behind the index `applied` that can be kept, and the range of lost
    /// entries.
    ///
    /// Entries of a sole voter are never overwritten. In a larger cluster, unreadable records may
    /// have overwritten entries that were not committed, so these are dropped.
    fn entries_after(&self, applied: u64, alone: bool) -> (Vec<Entry>, Option<(u64, u64)>) {
        let ends =
            |entry_run: &&EntryRun| entry_run.entries.last().map_or(0, |entry| entry.index.0);
        let seen = self.runs.iter().map(|entry_run| ends(&entry_run)).max().unwrap_or(0);
        // Last run of entries that continues the db.
        let joins = |entry_run: &EntryRun| {
            entry_run.entries.first().is_some_and(|first| first.index.0 <= applied + 1)
                && ends(&entry_run) > applied
        };
        let at = self.runs.iter().rposition(joins);
        let mut kept: Vec<Entry> = Vec::new();
        if let Some(at) = at {
            let entry_run = &self.runs[at];
            let is_last = at + 1 == self.runs.len() && !self.broken;
            let until = if is_last || alone { u64::MAX } else { entry_run.commit };
            let wanted = |entry: &&Entry| entry.index.0 > applied && entry.index.0 <= until;
            let mut term = 0;
            // Terms never decrease, so an entry with a lower term does not belong to this log.
            let rises = |entry: &&Entry| {
                let rises = entry.term.0 >= term;
                term = entry.term.0;
                rises
            };
            kept.extend(entry_run.entries.iter().filter(wanted).take_while(rises).cloned());
        }
        let last = kept.last().map_or(applied, |entry| entry.index.0);
        let gone = seen.max(self.state.commit.unwrap_or(0));
        // If the end is unreadable, at least one more entry is lost.
        let gone = if self.broken { gone.max(last + 1) } else { gone };
        (kept, (gone > last).then_some((last + 1, gone)))
    }
}

/// Returns whether the rest has any bytes other than zeros.
fn has_more(segment: &Segment, offset: usize) -> bool {
    mainstay_wal::used_len(&segment.bytes) > offset
}

/// Returns the next plausible record whose successor has a matching checksum.
fn anchor(segment: &Segment, from: usize) -> Option<Frame> {
    let mut at = from.next_multiple_of(8);
    while at < segment.bytes.len() {
        if let Some(frame) = segment.plausible(at)
            && let Ok(next) = segment.frame(frame.end)
            && next.kind != CRC
            && crc32c::crc32c_append(frame.crc, &next.data) == next.crc
        {
            return Some(frame);
        }
        at += 8;
    }
    None
}
