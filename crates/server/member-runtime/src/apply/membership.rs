//! Completes the replicated membership where etcd 3.5 or a restore has left it behind.

use mainstay_apply::Machine;
use mainstay_membership::{Membership, V2Snapshot};
use mainstay_raft::{Entry, Snapshot};
use mainstay_types::MemberId;

use crate::startup::error::BootError;

/// Corrects the rows of members and the row `confState`. A repair needs a db in which the two
/// agree. `entries` are the entries after `snapshot`.
pub(crate) fn complete_membership(
    machine: &mut Machine,
    snapshot: Option<&Snapshot>,
    entries: &[Entry],
) -> Result<(), BootError> {
    adopt_v2_store(machine, snapshot, entries)?;
    if let Some(batch) = machine.conf_state_repair()? {
        machine.backend().append(batch);
    }
    Ok(())
}

/// Completes the membership of a directory from etcd 3.5, which does not keep the members' rows up
/// to date. 3.5 boots from the v2 store in `.snap` and the log after it.
fn adopt_v2_store(
    machine: &mut Machine,
    snapshot: Option<&Snapshot>,
    entries: &[Entry],
) -> Result<(), BootError> {
    let members = match snapshot {
        // Without a v2 store the members at the beginning of `entries` are unknown, and the rows of
        // the db are used.
        Some(snapshot) if snapshot.data.is_empty() => return Ok(()),
        Some(snapshot) => {
            let mut v2 = V2Snapshot::parse(&snapshot.data).map_err(|error| {
                let text = format!("the v2 store of the snapshot cannot be read: {error}");
                BootError::Directory(text)
            })?;
            if v2.has_v2_keys {
                tracing::warn!(
                    "the data directory holds keys of etcd's v2 API, which are not served; copy \
                     them with the etcd that wrote them (docs/v2.md, etcdutl check v2store)"
                );
            }
            // After `member update`, only raft's configuration in etcd 3.5 knows a learner as one.
            v2.membership.mark_learners(&snapshot.conf_state.learners);
            v2.membership
        }
        None => Membership::default(),
    };
    let wrong = machine.adopt_v2_membership(members, entries)?;
    if let Some(batch) = machine.take_repair_batch() {
        let ids: Vec<String> = wrong.iter().map(MemberId::to_string).collect();
        tracing::info!(members = ids.join(", "), "repaired stale member rows left by etcd 3.5");
        machine.backend().append(batch);
    }
    Ok(())
}
