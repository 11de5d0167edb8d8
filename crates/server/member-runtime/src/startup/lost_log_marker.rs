//! Lost-log marker: records the last term in which a member may have made promises (votes and
//! acknowledgments of entries) that were lost with the end of its log.
//!
//! The marker is made durable before the damaged log is replaced. From then on, the member takes no
//! part in elections ([`mainstay_raft::RaftConfig::lost_promises_until`]) until its log ends with
//! an entry of a later term. The first startup that finds such an entry removes the marker.
//!
//! The marker is one line of text in `member/mainstay/forgotten`, with the layout described in
//! [`mainstay_wal::marker`].

use std::path::PathBuf;
use std::sync::Arc;

use mainstay_env::Disk;
use mainstay_raft::HardState;
use mainstay_types::Term;
use mainstay_wal::marker::{LostLogMarker, read_lost_log_marker, write_lost_log_marker};
use mainstay_wal::{Wal, WalMetadata};

use crate::startup::damage_marker::clear_marker;
use crate::startup::error::{BootError, disk_error};
use crate::{MemberIdentity, RuntimeOptions};

fn to_metadata(owner: MemberIdentity) -> WalMetadata {
    WalMetadata { member: owner.member, cluster: owner.cluster }
}

fn marker_path(options: &RuntimeOptions) -> PathBuf {
    options.layout().lost_log_marker()
}

/// Records that `owner` may have voted or acknowledged entries in any term up to `term`.
pub(crate) fn write_marker(
    disk: &Arc<dyn Disk>,
    options: &RuntimeOptions,
    owner: MemberIdentity,
    term: Term,
) -> Result<(), BootError> {
    let path = marker_path(options);
    write_lost_log_marker(&**disk, &path, to_metadata(owner), term)
        .map_err(disk_error("write the marker at", &path))
}

/// Returns the last term whose votes and acknowledgments may have been lost, or 0 if there is no
/// marker. An obsolete marker is removed.
///
/// Also advances `hard_state` past that term, so that any leader of an affected term steps down.
/// Such a leader may believe that this member has the lost entries, and would never resend them.
pub(crate) fn apply_marker(
    disk: &Arc<dyn Disk>,
    options: &RuntimeOptions,
    owner: MemberIdentity,
    last_entry_term: Term,
    wal: &mut Wal,
    hard_state: &mut HardState,
) -> Result<Term, BootError> {
    let path = marker_path(options);
    let parse_result = read_lost_log_marker(&**disk, &path, to_metadata(owner))
        .map_err(disk_error("read the marker at", &path))?;
    let Some(parse_result) = parse_result else { return Ok(Term(0)) };
    let marker = parse_result.map_err(|error| {
        let path = path.display();
        BootError::Directory(format!(
            "{path} says that this member has lost the end of its log, and cannot be read \
             ({error}): if the other members accept writes without it, remove it from the cluster, \
             move its directory aside, and add it again. If they are lost, use `etcdutl recover`"
        ))
    })?;
    let term = match marker {
        LostLogMarker::Term(term) if last_entry_term <= term && !options.force_new_cluster => term,
        _ => {
            clear_marker(&**disk, &path).map_err(disk_error("remove", &path))?;
            return Ok(Term(0));
        }
    };

    let new_hard_state = hard_state.after_lost_promises(owner.member, term);
    if new_hard_state != *hard_state {
        *hard_state = new_hard_state;
        wal.save(Some(hard_state), &[], true)?;
    }
    tracing::warn!(
        term = term.0,
        "this member has lost the end of its log and does not take part in elections until it has \
         an entry of a later term"
    );
    Ok(term)
}
