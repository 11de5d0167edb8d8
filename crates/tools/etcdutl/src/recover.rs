//! The `recover` command, which restores a cluster that has lost its quorum. It picks the most
//! up-to-date log among the surviving members, reports what may have been lost, and creates a
//! single-member cluster from that log.
//!
//! The log is chosen as in a Raft election: by the highest last term, then by length. It therefore
//! has all committed entries of older terms, and more entries of its last term than any other
//! survivor. Entries that only other survivors have were never committed.
//!
//! All entries are kept, even those not known to be committed, because a lost member may have
//! committed them. (Upstream's `--force-new-cluster` drops such entries.) Clients may still have
//! seen writes that only the lost members had, so the revision is raised. Finally, committed
//! configuration changes that remove all other members are appended.

mod build;
mod report;

use std::path::{Path, PathBuf};

use mainstay_cli::etcdutl::{RecoverArgs, choose_recovery_term};
use mainstay_env::Clock as _;
use mainstay_raft::{Entry, EntryKind, HardState};
use mainstay_types::{ClusterId, MemberId, Term, shell_quote};
use mainstay_wal::SnapshotRecord;

use crate::configuration::{MembersByRole, RaftConfiguration};
use crate::data_dir::{
    DataDir, is_db_older_than_log, lock_db, lock_wal, open_member_db, read_newest_snapshot_record,
    to_failure,
};
use crate::repair::read_db_state;
use crate::{EtcdutlContext, EtcdutlFailure, hashkv};

/// The state of a surviving member, read from its data directory.
struct Survivor {
    root: PathBuf,
    member: MemberId,
    /// The member's name, or an empty string if the database does not record it.
    name: String,
    cluster: ClusterId,
    hard_state: HardState,
    /// The newest snapshot record in the log. `entries` follow it.
    snapshot_record: SnapshotRecord,
    entries: Vec<Entry>,
    configuration: RaftConfiguration,
    applied_index: u64,
    revision: i64,
    /// Whether the member has lost the end of its log, and may not have caught up since.
    may_lack_entries: bool,
}

impl Survivor {
    fn last_term(&self) -> u64 {
        self.entries.last().map_or(self.snapshot_record.term, |entry| entry.term).0
    }

    fn last_index(&self) -> u64 {
        self.entries.last().map_or(self.snapshot_record.index, |entry| entry.index).0
    }

    fn commit_index(&self) -> u64 {
        self.hard_state.commit.0.max(self.applied_index)
    }

    /// Returns whether the log has a membership change, or a snapshot that may hide one.
    /// Changes in term 1 do not count, because they bootstrap the cluster.
    fn may_have_changed_voters(&self) -> bool {
        let is_membership_change =
            |entry: &Entry| entry.kind != EntryKind::Normal && entry.term.0 > 1;
        self.snapshot_record.index.0 > 0 || self.entries.iter().any(is_membership_change)
    }

    /// Returns the voters and the learners after applying the entries up to `last_index`.
    fn members_at(&self, last_index: u64) -> Result<MembersByRole, EtcdutlFailure> {
        self.configuration.members_after(&self.entries, last_index)
    }
}

/// Compares the survivors' data directories and, with `--apply`, creates the new one.
pub(crate) fn run(
    args: &RecoverArgs,
    context: &mut EtcdutlContext<'_>,
) -> Result<(), EtcdutlFailure> {
    if args.args.is_empty() {
        return Err(EtcdutlFailure::bad_args(
            "recover requires the data directories of the surviving members",
        ));
    }
    context.reject_protobuf_format()?;
    let target_dir = args.to.as_os_str();
    if args.apply && target_dir.is_empty() {
        return Err(EtcdutlFailure::bad_args("--apply requires --to, the directory to create"));
    }

    let mut locks = Vec::new();
    let mut survivors = Vec::new();
    for root in &args.args {
        let dir = DataDir::new(Path::new(root));
        locks.extend(lock_db(context, &dir.db)?);
        locks.extend(lock_wal(context, &dir.wal)?);
        survivors.push(read_survivor(context, Path::new(root), &dir)?);
    }
    check_distinct_members(&survivors)?;
    report::print_survivors(context, &survivors);

    let best_survivor = survivors
        .iter()
        .max_by_key(|survivor| (survivor.last_term(), survivor.last_index()))
        .ok_or_else(|| EtcdutlFailure::bad_args("no directory"))?;
    let MembersByRole { voters, learners } = best_survivor.members_at(u64::MAX)?;
    if !voters.contains(&best_survivor.member) {
        return Err(to_failure(format!(
            "{}: the longest log belongs to member {}, which is not a voting member; omit \
             this directory",
            best_survivor.root.display(),
            best_survivor.member
        )));
    }

    // The lost members may have overwritten an uncommitted membership change, so the report
    // considers the voters both with and without the uncommitted changes.
    let committed_voters = best_survivor.members_at(best_survivor.commit_index())?.voters;
    let mut findings =
        report::RecoveryReport::new(best_survivor, &survivors, [&voters, &committed_voters]);
    findings.print(context);

    let result = if args.apply {
        let other_members: Vec<MemberId> =
            voters.union(&learners).copied().filter(|id| *id != best_survivor.member).collect();
        let max_term = survivors
            .iter()
            .map(|survivor| survivor.hard_state.term.0.max(survivor.last_term()))
            .max()
            .unwrap_or(0);
        let cluster = build::NewCluster {
            survivor: best_survivor,
            other_members: &other_members,
            term: Term(choose_recovery_term(max_term, context.clock.wall())),
            bump_revision: args.bump_revision,
        };
        build::create_single_member_cluster(context, &cluster, Path::new(target_dir))
    } else {
        Err(EtcdutlFailure::error(
            "nothing was changed (pass --to DIR --apply to create the new cluster)",
        ))
    };

    if result.is_ok() {
        findings.new_dir = Some(target_dir.display().to_string());
    }
    findings.print_next_steps(context, &survivors);
    result
}

fn read_survivor(
    context: &mut EtcdutlContext<'_>,
    root: &Path,
    dir: &DataDir,
) -> Result<Survivor, EtcdutlFailure> {
    let damage_error = |reason: String| {
        to_failure(format!(
            "{reason}; run etcdutl repair --data-dir {} to see what can be done",
            shell_quote(root)
        ))
    };

    context.start_progress("reading the log of a surviving member", &dir.wal, 2);
    let snapshot_record = read_newest_snapshot_record(context, dir)
        .map_err(|failure| damage_error(failure.message))?;
    let replay = mainstay_wal::read(&*context.disk, &dir.wal, &snapshot_record)
        .map_err(|error| damage_error(error.to_string()))?;

    context.start_progress("checking the database of a surviving member", &dir.db, 4);
    let reader = open_member_db(context, &dir.db)?;
    if let Some(problem) = reader.check().map_err(to_failure)?.first() {
        let page = problem.page;
        let description = &problem.description;
        return Err(damage_error(format!("{}: page {page}: {description}", dir.db.display())));
    }

    let db = read_db_state(context, dir)?;
    if db.contradicts_log(&replay.entries, replay.hard_state.commit) {
        return Err(damage_error(format!("{}: the end of the log is missing", root.display())));
    }
    if is_db_older_than_log(context, dir, db.applied_index, &snapshot_record) {
        return Err(damage_error(format!(
            "{}: the database is older than its log",
            root.display()
        )));
    }

    let hash = hashkv::compute_hash(&reader, 0)?;
    let member = replay.metadata.member;
    let name = db.membership.member(member).map(|member| member.name.clone());
    let survivor = Survivor {
        root: root.to_owned(),
        member,
        name: name.unwrap_or_default(),
        cluster: replay.metadata.cluster,
        hard_state: replay.hard_state,
        configuration: RaftConfiguration::read(
            context,
            dir,
            &db,
            &snapshot_record,
            &replay.entries,
        )?,
        entries: replay.entries,
        applied_index: db.applied_index,
        revision: hash.revision,
        may_lack_entries: !matches!(context.disk.metadata(&dir.lost_log_marker()), Ok(None)),
        snapshot_record,
    };

    let last_index = survivor.last_index();
    if survivor.applied_index > last_index {
        return Err(damage_error(format!(
            "{}: the database has applied index {}, but the log ends at {last_index}",
            root.display(),
            survivor.applied_index
        )));
    }
    Ok(survivor)
}

/// Checks that the directories belong to different members of one cluster.
fn check_distinct_members(survivors: &[Survivor]) -> Result<(), EtcdutlFailure> {
    for (position, survivor) in survivors.iter().enumerate() {
        for other in &survivors[..position] {
            let first_dir = other.root.display();
            let second_dir = survivor.root.display();
            if other.cluster != survivor.cluster {
                return Err(to_failure(format!(
                    "{first_dir} and {second_dir} belong to different clusters"
                )));
            }
            if other.member == survivor.member {
                return Err(to_failure(format!(
                    "{first_dir} and {second_dir} belong to the same member"
                )));
            }
        }
    }
    Ok(())
}
