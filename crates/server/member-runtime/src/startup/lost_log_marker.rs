//! Lost-log marker: records up to which term a member may have made promises that were lost with
//! the end of its log.
//!
//! The marker is durable before such a log starts anew. From then on the member takes no part in
//! elections ([`mainstay_raft::Config::lost_promises_until`]), until its log ends with an entry of
//! a later term. The first start that finds such an entry removes the marker.
//!
//! The marker is one line of text in `member/mainstay/forgotten`, see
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
use crate::{Identity, Options};

/// First word of the line: the format and its version.
const FORMAT: &str = "mainstay-forgotten-1";

#[derive(Serialize, Deserialize)]
struct MarkerJson {
    cluster: String,
    member: String,
    term: u64,
}

fn path(options: &Options) -> PathBuf {
    options.layout().lost_log_marker()
}

/// Writes the marker: the member `owner` may have made promises in all terms up to `term`.
pub(crate) fn write(
    disk: &Arc<dyn Disk>,
    options: &Options,
    owner: Identity,
    term: Term,
) -> Result<(), BootError> {
    write_lost_log_marker(&**disk, &path(options), owner, term)
}

/// Writes the marker at `path` that keeps the member `owner` from voting until it has an entry of a
/// later term than `term`.
///
/// # Errors
/// The error of the disk.
pub fn write_lost_log_marker(
    disk: &dyn Disk,
    path: &Path,
    owner: Identity,
    term: Term,
) -> Result<(), BootError> {
    let cluster = owner.cluster.to_string();
    let member = owner.member.to_string();

    // The log may have lost the term that an earlier marker recorded.
    let line =
        read_json_line(disk, path, FORMAT).map_err(disk_error("read the marker at", path))?;
    let earlier = line.and_then(|json| serde_json::from_str::<MarkerJson>(&json.ok()?).ok());
    let earlier = earlier.filter(|marker| marker.cluster == cluster && marker.member == member);
    let term = earlier.map_or(term, |marker| term.max(Term(marker.term)));

    serde_json::to_string(&MarkerJson { cluster, member, term: term.0 })
        .map_err(Into::into)
        .and_then(|json| write_json_line(disk, path, FORMAT, &json))
        .map_err(disk_error("write the marker at", path))
}

/// Reads the marker, and returns the last term with lost promises, or 0. `last` is the term of the
/// log's last entry. The hard state moves past the lost terms, so that a leader of one of them
/// steps down. Such a leader may count on entries that are lost here, and would never send them
/// again.
pub(crate) fn load(
    disk: &Arc<dyn Disk>,
    options: &Options,
    owner: Identity,
    last: Term,
    (wal, state): (&mut Wal, &mut HardState),
) -> Result<Term, BootError> {
    let path = path(options);
    let found =
        read_json_line(&**disk, &path, FORMAT).map_err(disk_error("read the marker at", &path))?;
    let Some(found) = found else { return Ok(Term(0)) };
    let found = found.and_then(|json| Ok(serde_json::from_str::<MarkerJson>(&json)?));
    let MarkerJson { cluster, member, term } = found.map_err(|why| {
        let path = path.display();
        BootError::Directory(format!(
            "{path} says that this member has lost the end of its log, and cannot be read \
             ({why}): if the other members accept writes without it, remove it from the cluster, \
             move its directory aside, and add it again. If they are lost, use `etcdutl recover`"
        ))
    })?;
    let term = Term(term);
    let is_of_another = (cluster, member) != (owner.cluster.to_string(), owner.member.to_string());
    if is_of_another || last > term || options.force_new_cluster {
        clear_marker(&**disk, &path).map_err(disk_error("remove", &path))?;
        return Ok(Term(0));
    }
    if state.term <= term {
        *state = HardState { term: Term(term.0 + 1), vote: owner.member, ..*state };
        wal.save(Some(state), &[], true)?;
    }
    tracing::warn!(
        term = term.0,
        "this member has lost the end of its log and does not take part in elections until it has \
         an entry of a later term"
    );
    Ok(term)
}
