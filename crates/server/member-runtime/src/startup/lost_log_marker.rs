//! Lost-log marker: records the last term in which a member may have made promises (votes and
//! acknowledgments of entries) that were lost with the end of its log.
//!
//! The marker is made durable before the damaged log is replaced. From then on, the member takes no
//! part in elections ([`mainstay_raft::RaftConfig::lost_promises_until`]) until its log ends with
//! an entry of a later term. The first startup that finds such an entry removes the marker.
//!
//! The marker is one line of text in `member/mainstay/forgotten`, with the layout described in
//! [`crate::startup::damage_marker`].

use std::path::{Path, PathBuf};
use std::sync::Arc;

use mainstay_env::Disk;
use mainstay_raft::HardState;
use mainstay_types::Term;
use mainstay_wal::Wal;
use serde::{Deserialize, Serialize};

use crate::startup::damage_marker::{clear_marker, read_json_line, write_json_line};
use crate::startup::error::{BootError, disk_error};
use crate::{MemberIdentity, RuntimeOptions};

/// Name and version of the file format, written as the first word of the marker.
const FORMAT: &str = "mainstay-forgotten-1";

#[derive(Serialize, Deserialize)]
struct MarkerJson {
    cluster: String,
    member: String,
    term: u64,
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
    write_lost_log_marker(&**disk, &marker_path(options), owner, term)
}

/// Writes a marker to `path` that keeps the member `owner` from voting until its log has an entry
/// from a term after `term`.
///
/// # Errors
/// Returns [`BootError::Disk`] on an I/O error.
pub fn write_lost_log_marker(
    disk: &dyn Disk,
    path: &Path,
    owner: MemberIdentity,
    term: Term,
) -> Result<(), BootError> {
    let cluster_id = owner.cluster.to_string();
    let member_id = owner.member.to_string();

    // Never lower the term of an existing marker, because the log may have lost that term too.
    let stored_json =
        read_json_line(disk, path, FORMAT).map_err(disk_error("read the marker at", path))?;
    let existing_marker = stored_json
        .and_then(|json| serde_json::from_str::<MarkerJson>(&json.ok()?).ok())
        .filter(|marker| marker.cluster == cluster_id && marker.member == member_id);
    let term = existing_marker.map_or(term, |marker| term.max(Term(marker.term)));

    serde_json::to_string(&MarkerJson { cluster: cluster_id, member: member_id, term: term.0 })
        .map_err(Into::into)
        .and_then(|json| write_json_line(disk, path, FORMAT, &json))
        .map_err(disk_error("write the marker at", path))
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
    let stored_json =
        read_json_line(&**disk, &path, FORMAT).map_err(disk_error("read the marker at", &path))?;
    let Some(stored_json) = stored_json else { return Ok(Term(0)) };
    let parse_result = stored_json.and_then(|json| Ok(serde_json::from_str::<MarkerJson>(&json)?));
    let MarkerJson { cluster, member, term } = parse_result.map_err(|error| {
        let path = path.display();
        BootError::Directory(format!(
            "{path} says that this member has lost the end of its log, and cannot be read \
             ({error}): if the other members accept writes without it, remove it from the cluster, \
             move its directory aside, and add it again. If they are lost, use `etcdutl recover`"
        ))
    })?;
    let term = Term(term);

    let has_other_owner =
        cluster != owner.cluster.to_string() || member != owner.member.to_string();
    if has_other_owner || last_entry_term > term || options.force_new_cluster {
        clear_marker(&**disk, &path).map_err(disk_error("remove", &path))?;
        return Ok(Term(0));
    }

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
