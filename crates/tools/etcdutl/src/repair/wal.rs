//! Plans a new log that starts at the database's applied index.

use anyhow::anyhow;
use mainstay_membership::{Member, Membership, V2Snapshot};
use mainstay_raft::{ConfState, Snapshot};
use mainstay_types::{Index, MemberId, Term, Version};
use mainstay_wal::continuation::{Continuation, DbPosition};
use mainstay_wal::{NewLog, snap};

use super::db::{Db, reused_revisions_warning};
use super::{Plan, Step, restore_advice};
use crate::data_dir::{DataDir, to_failure};
use crate::{Context, Failure};

/// First version whose db contains the membership.
const MEMBERS_IN_DB: Version = Version::major_minor(3, 6);

/// The files that replace a damaged log.
pub(super) struct Restart {
    pub(super) log: NewLog,
    /// Content of the `.snap` file at which the log starts.
    pub(super) snapshot: Snapshot,
    /// Whether other voters may rely on entries or a vote that the new log lacks.
    pub(super) has_lost_promises: bool,
}

/// Reads what the log adds to a database.
pub(super) fn read_continuation(
    run: &Context<'_>,
    dir: &DataDir,
    db: &Db,
) -> Result<Continuation, Failure> {
    run.start_progress("reading the log", &dir.wal, 1);
    let (index, term) = db.applied;
    let position =
        DbPosition { index: Index(index), term: Term(term), is_only_voter: db.voters() == 1 };
    Continuation::read(&*run.disk, &dir.wal, &dir.snap, position).map_err(to_failure)
}

/// Adds the restart of the log to the plan, or the reason why it is impossible.
pub(super) fn restart(
    run: &mut Context<'_>,
    dir: &DataDir,
    db: &Db,
    plan: &mut Plan,
) -> Result<(), Failure> {
    let continuation = read_continuation(run, dir, db)?;
    let restart = membership(run, dir, db, db.applied.0)?
        .and_then(|membership| build_restart(&continuation, &membership));
    let restart = match restart {
        Ok(restart) => restart,
        Err(reason) => {
            plan.refused.push(format!("{reason}. {}", restore_advice(dir)));
            return Ok(());
        }
    };

    if let Some(loss) = continuation.loss() {
        let applied = restart.log.mark.index;
        plan.lost.push(format!("{loss}; the database contains everything up to index {applied}"));
        plan.warn(if restart.has_lost_promises {
            "this member will not vote until a leader has sent it the lost entries. If the other \
             members cannot elect one, run etcdutl recover on the remaining directories"
                .to_owned()
        } else {
            reused_revisions_warning(dir)
        });
        if !restart.has_lost_promises && !restart.snapshot.conf_state.learners.is_empty() {
            plan.warn(
                "the learners may have the lost entries, which this member will contradict. Stop \
                 them and keep their directories, then remove them and add them again"
                    .to_owned(),
            );
        }
    }
    let corrected = continuation.corrected_records();
    if corrected > 0 {
        plan.warn(format!(
            "{corrected} records of the log have one flipped bit or a damaged header, and are \
             corrected from their checksums"
        ));
    }
    plan.steps.push(Step::RestartLog(Box::new(restart)));
    Ok(())
}

/// Returns the new log, or the reason for a refusal. `membership` is the database's.
fn build_restart(continuation: &Continuation, membership: &Membership) -> anyhow::Result<Restart> {
    let conf_state = ConfState {
        voters: membership.voters(),
        learners: membership.learners(),
        ..ConfState::default()
    };
    let log = continuation.new_log(conf_state.clone())?;
    let owner = log.metadata.member;
    if log.mark.index > Index(0) && membership.member(owner).is_none() {
        return Err(anyhow!("the database does not list member {owner}, to which the log belongs"));
    }

    let has_other_voters =
        membership.voters().iter().any(|id| *id != owner) || continuation.names_other_members();
    let has_lost_promises = has_other_voters && continuation.loss().is_some();
    if has_lost_promises && continuation.has_snapshot_after_db() {
        return Err(anyhow!(
            "the database is older than the snapshot from which the log continues"
        ));
    }

    let data = membership.to_v2_json().into();
    let snapshot = Snapshot { data, index: log.mark.index, term: log.mark.term, conf_state };
    Ok(Restart { log, snapshot, has_lost_promises })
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
    if applied == 0 || db.storage.is_some_and(|version| version >= MEMBERS_IN_DB) {
        return Ok(Ok(known));
    }
    if db.conf_state.is_none() || db.applied.1 == 0 {
        return Ok(Err(anyhow!(
            "the database does not record its applied entry and configuration (etcd before 3.5)"
        )));
    }
    for name in snap::list(&*run.disk, &dir.snap).map_err(to_failure)?.into_iter().rev() {
        let loaded = snap::load(&*run.disk, &dir.snap, name).ok();
        let Some(snapshot) = loaded.filter(|snapshot| snapshot.index.0 <= applied) else {
            continue;
        };
        if let Ok(store) = V2Snapshot::parse(&snapshot.data) {
            // After a restore, the file and the member rows agree, and `confState` is outdated.
            let rows = &db.membership;
            let ConfState { voters, learners, .. } = &snapshot.conf_state;
            if db.current_conf_state().is_none()
                && *voters == rows.voters()
                && *learners == rows.learners()
            {
                return Ok(Ok(known));
            }
            known = store.membership;
            break;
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
