//! Command `check v2store`: searches for keys of etcd's v2 API, with which 3.6 and later refuse to
//! start.

use mainstay_cli::etcdutl::Directories;
use mainstay_membership::V2Snapshot;
use mainstay_proto::{Message as _, etcdserverpb};
use mainstay_raft::{Entry, EntryKind};
use mainstay_wal::{SnapshotMark, WalError, snap, valid_snapshots};

use crate::data_dir::{DataDir, no_arguments, to_failure};
use crate::protobuf_text::{self, Value};
use crate::{Context, Failure};

const NOTHING: &str = "No custom content found in v2store.";
/// Directory of members and version in the v2 store (etcd, `storePrefix`).
const MEMBERSHIP: &str = "/0";
/// Field of an InternalRaftRequest that holds a request of the v2 API.
const V2: u64 = 2;

/// Reports whether the newest snapshot, or the log behind it, has v2 keys.
pub(crate) fn run(line: &Directories, run: &mut Context<'_>) -> Result<(), Failure> {
    no_arguments("check v2store", &line.surplus)?;
    let dir = DataDir::of(line);
    // Report missing files first, as etcd does.
    run.disk.list(&dir.wal).map_err(|e| crate::data_dir::path_error("open", &dir.wal, &e))?;
    if !mainstay_wal::exists(&*run.disk, &dir.wal).map_err(to_failure)? {
        run.print_line(NOTHING);
        return Ok(());
    }
    let marks = valid_snapshots(&*run.disk, &dir.wal).map_err(to_failure)?;
    let mut start = SnapshotMark::default();
    for name in snap::list(&*run.disk, &dir.snap).map_err(to_failure)?.into_iter().rev() {
        let known = marks.iter().find(|mark| (mark.index, mark.term) == (name.index, name.term));
        let Some(mark) = known else { continue };
        let snapshot = snap::load(&*run.disk, &dir.snap, name).map_err(to_failure)?;
        if V2Snapshot::parse(&snapshot.data).map_err(to_failure)?.has_v2_keys {
            return Err(found(&format!("{name}")));
        }
        start = mark.clone();
        break;
    }
    let replay = match mainstay_wal::read(&*run.disk, &dir.wal, &start) {
        // Without `.snap` files the log may continue only from its newest snapshot record.
        Err(WalError::BeginsLate { .. } | WalError::Replaced { .. }) => {
            mainstay_wal::read(&*run.disk, &dir.wal, &dir.newest_mark(run)?)
        }
        read => read,
    };
    let replay = replay.map_err(to_failure)?;
    if let Some(entry) = replay.entries.iter().find(|entry| writes_v2_key(entry)) {
        return Err(found(&format!("the log, index {}", entry.index)));
    }
    run.print_line(NOTHING);
    Ok(())
}

fn found(location: &str) -> Failure {
    Failure::error(format!(
        "detected custom content in v2store ({location}); etcd 3.6 and later will not start with it"
    ))
}

/// Returns whether an entry changes a key of the v2 API. Changes of the membership, which 3.5
/// stores there, do not count.
fn writes_v2_key(entry: &Entry) -> bool {
    if entry.kind != EntryKind::Normal || entry.data.is_empty() {
        return false;
    }
    // 3.5 writes the request itself, other versions wrap it.
    let request = match protobuf_text::has::<etcdserverpb::InternalRaftRequest>(&entry.data) {
        None => etcdserverpb::Request::decode(entry.data.clone()).ok(),
        Some(_) => {
            protobuf_text::fields(&entry.data).unwrap_or_default().iter().find_map(|field| {
                let (V2, Value::Bytes(inner)) = *field else { return None };
                etcdserverpb::Request::decode(inner).ok()
            })
        }
    };
    let Some(request) = request else { return false };
    let path = request.path.unwrap_or_default();
    let writes = matches!(request.method.as_deref(), Some("PUT" | "POST" | "DELETE"));
    let ours = path == MEMBERSHIP || path.starts_with("/0/");
    writes && !ours
}
