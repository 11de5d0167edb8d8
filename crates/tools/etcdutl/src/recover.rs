//! Command `recover`: restores a cluster that has lost its majority. The command finds the best log
//! among the survivors, reports possible losses, and makes a new cluster of one member from this
//! log.
//!
//! Raft would elect the member with the highest last term, and among those the longest log. So this
//! log has all committed entries of older terms, and the most entries of its own term. Entries that
//! only other survivors have were never committed.
//!
//! All entries of the log are kept, also those not known to be committed, because a lost member may
//! have committed them. (etcd's `--force-new-cluster` drops such entries.) Committed changes that
//! remove all other members are appended.

mod build;
mod report;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use mainstay_cli::etcdutl::Recover;
use mainstay_raft::{Entry, EntryKind, HardState};
use mainstay_types::{ClusterId, MemberId};
use mainstay_wal::SnapshotMark;

use crate::configuration::Configuration;
use crate::data_dir::{
    DataDir, is_db_behind, lock_db, lock_wal, newest_mark, open_member_db, to_failure,
};
use crate::repair::describe;
use crate::{Context, Failure, hashkv};

/// State of a survivor, read from its directory.
struct Survivor {
    root: PathBuf,
    member: MemberId,
    /// Name of the member; empty if its db lacks it.
    name: String,
    cluster: ClusterId,
    state: HardState,
    mark: SnapshotMark,
    entries: Vec<Entry>,
    configuration: Configuration,
    applied: u64,
    revision: i64,
    /// Whether the member has lost the end of its log, and may not have caught up since.
    may_lack_entries: bool,
}

impl Survivor {
    /// Returns term and index of the last entry.
    fn last(&self) -> (u64, u64) {
        let last = self.entries.last().map(|entry| (entry.term.0, entry.index.0));
        last.unwrap_or((self.mark.term.0, self.mark.index.0))
    }

    fn committed(&self) -> u64 {
        self.state.commit.0.max(self.applied)
    }

    /// Returns whether the log has a change of the membership, or a snapshot that may hide one. The
    /// changes of term 1 found the cluster.
    fn may_have_changed_voters(&self) -> bool {
        let is_change = |entry: &Entry| entry.kind != EntryKind::Normal && entry.term.0 > 1;
        self.mark.index.0 > 0 || self.entries.iter().any(is_change)
    }

    /// Returns voters and learners after the entries up to index `last` are applied.
    fn members(&self, last: u64) -> Result<(BTreeSet<MemberId>, BTreeSet<MemberId>), Failure> {
        self.configuration.after(&self.entries, last)
    }
}

/// Compares the directories and, with `--apply`, makes a new one.
pub(crate) fn run(line: &Recover, run: &mut Context<'_>) -> Result<(), Failure> {
    if line.args.is_empty() {
        return Err(Failure::bad_args(
            "recover requires the data directories of the surviving members",
        ));
    }
    run.refuse_protobuf()?;
    let to = line.to.as_os_str();
    if line.apply && to.is_empty() {
        return Err(Failure::bad_args("--apply requires --to, the directory to create"));
    }
    let mut locks = Vec::new();
    let mut survivors = Vec::new();
    for root in &line.args {
        let dir = DataDir::new(Path::new(root));
        locks.extend(lock_db(run, &dir.db)?);
        locks.extend(lock_wal(run, &dir.wal)?);
        survivors.push(read(run, Path::new(root), &dir)?);
    }
    check(&survivors)?;
    report::survivors(run, &survivors);
    let best = survivors.iter().max_by_key(|survivor| survivor.last());
    let best = best.ok_or_else(|| Failure::bad_args("no directory"))?;
    let (voters, learners) = best.members(u64::MAX)?;
    if !voters.contains(&best.member) {
        return Err(to_failure(format!(
            "{}: the longest log belongs to member {}, which is not a voting member; omit \
             this directory",
            best.root.display(),
            best.member
        )));
    }
    // The others may have replaced a change that is not committed.
    let (committed_voters, _) = best.members(best.committed())?;
    let mut conclusions = report::Conclusions::of(best, &survivors, [&voters, &committed_voters]);
    conclusions.print(run);
    let made = match line.apply {
        false => Err(Failure::error(
            "nothing was changed (pass --to DIR --apply to create the new cluster)",
        )),
        true => {
            let others: Vec<MemberId> =
                voters.union(&learners).copied().filter(|id| *id != best.member).collect();
            let newest = survivors.iter().map(|s| s.state.term.0.max(s.last().0)).max();
            build::cluster_of_one(run, best, &others, newest.unwrap_or(0) + 1, Path::new(to))
        }
    };
    if made.is_ok() {
        conclusions.new_dir = Some(to.display().to_string());
    }
    conclusions.print_next_steps(run, &survivors);
    made
}

fn read(run: &mut Context<'_>, root: &Path, dir: &DataDir) -> Result<Survivor, Failure> {
    let damaged = |why: String| {
        to_failure(format!(
            "{why}; run etcdutl repair --data-dir {} to see what can be done",
            root.display()
        ))
    };
    run.start_progress("reading the log of a surviving member", &dir.wal, 2);
    let mark = newest_mark(run, dir).map_err(|failure| damaged(failure.message))?;
    let replay = mainstay_wal::read(&*run.disk, &dir.wal, &mark);
    let replay = replay.map_err(|error| damaged(error.to_string()))?;
    run.start_progress("checking the database of a surviving member", &dir.db, 4);
    let reader = open_member_db(run, &dir.db)?;
    if let Some(problem) = reader.check().map_err(to_failure)?.first() {
        let page = problem.page;
        let what = &problem.what;
        return Err(damaged(format!("{}: page {page}: {what}", dir.db.display())));
    }
    let db = describe(run, dir)?;
    if db.contradicts(&replay.entries, replay.hard_state.commit) {
        return Err(damaged(format!("{}: the end of the log is missing", root.display())));
    }
    if is_db_behind(run, dir, db.applied.0, &mark) {
        return Err(damaged(format!("{}: the database is older than its log", root.display())));
    }
    let hash = hashkv::of(&reader, 0)?;
    let member = replay.metadata.member;
    let named = db.membership.member(member).map(|member| member.name.clone());
    let survivor = Survivor {
        root: root.to_owned(),
        member,
        name: named.unwrap_or_default(),
        cluster: replay.metadata.cluster,
        state: replay.hard_state,
        configuration: Configuration::read(run, dir, &db, &mark, &replay.entries)?,
        entries: replay.entries,
        applied: db.applied.0,
        revision: hash.revision,
        may_lack_entries: !matches!(run.disk.metadata(&dir.lost_log_marker()), Ok(None)),
        mark,
    };
    let last = survivor.last().1;
    if survivor.applied > last {
        return Err(damaged(format!(
            "{}: the database has applied index {}, but the log ends at {last}",
            root.display(),
            survivor.applied
        )));
    }
    Ok(survivor)
}

/// Checks that the directories belong to different members of one cluster.
fn check(survivors: &[Survivor]) -> Result<(), Failure> {
    let mut seen: Vec<&Survivor> = Vec::new();
    for survivor in survivors {
        for before in &seen {
            let a = before.root.display();
            let b = survivor.root.display();
            if before.cluster != survivor.cluster {
                return Err(to_failure(format!("{a} and {b} belong to different clusters")));
            }
            if before.member == survivor.member {
                return Err(to_failure(format!("{a} and {b} belong to the same member")));
            }
        }
        seen.push(survivor);
    }
    Ok(())
}
