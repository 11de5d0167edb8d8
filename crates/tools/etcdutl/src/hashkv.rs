//! Command `hashkv`: prints the hash of the key-value history (disk.md 7.2), computed from the file
//! alone.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use bytes::Bytes;
use mainstay_backend::bolt::Reader;
use mainstay_backend::{Bucket, KeyValueRef, decode_revision, meta};
use mainstay_cli::etcdutl;
use mainstay_cli::json::Object;
use mainstay_cli::table::table;
use mainstay_types::Revision;

use crate::context::OutputFormat;
use crate::data_dir::{lock_db, one_argument, open_member_db, to_failure};
use crate::{Context, Failure};

/// Result of `hashkv`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HashKv {
    pub(crate) hash: u32,
    pub(crate) revision: i64,
    pub(crate) compacted: i64,
}

/// Prints the hash of a file's history.
pub(crate) fn run(line: &etcdutl::HashKv, run: &mut Context<'_>) -> Result<(), Failure> {
    let path = Path::new(one_argument(&line.args)?);
    run.refuse_protobuf()?;
    let _lock = lock_db(run, path)?;
    run.start_progress("reading every revision", path, 2);
    let answer = of(&open_member_db(run, path)?, line.rev)?;
    let cells =
        [answer.hash.to_string(), answer.revision.to_string(), answer.compacted.to_string()];
    match run.format {
        OutputFormat::Simple | OutputFormat::Protobuf => run.print_line(&cells.join(", ")),
        OutputFormat::Json => {
            let object = Object::default()
                .number("hash", answer.hash)
                .number("hashRevision", answer.revision)
                .number("compactRevision", answer.compacted);
            run.print_line(&object.end().line());
        }
        OutputFormat::Fields => {
            for (name, cell) in ["Hash", "Hash revision", "Compact revision"].iter().zip(&cells) {
                run.print_line(&format!("\"{name}\" : {cell}"));
            }
        }
        OutputFormat::Table => {
            let head = ["HASH", "HASH REVISION", "COMPACT REVISION"];
            run.print_line(&table(&head, &[cells.to_vec()]));
        }
    }
    Ok(())
}

/// Computes the hash up to a revision (0: the current one).
pub(crate) fn of(reader: &Reader, revision: i64) -> Result<HashKv, Failure> {
    let history = History::read(reader)?;
    let compacted = history.compacted;
    if revision > 0 && revision < compacted {
        return Err(Failure::error("mvcc: required revision has been compacted"));
    }
    if revision > history.current {
        return Err(Failure::error("mvcc: required revision is a future revision"));
    }
    let until = if revision == 0 { history.current } else { revision };
    let mut keep = history.revisions_kept_at(until);
    if keep.is_empty() {
        // If no key exists at `until`, the old rows in the file may differ between members. The
        // rows that a compaction keeps are equal on all members.
        keep = history.revisions_kept_at(compacted);
    }
    let mut hash = crc32c::crc32c(Bucket::Key.name());
    each_row(reader, |at, tombstone, key, value| {
        let is_old = at.main <= compacted && !keep.contains(&at);
        if at.main <= until && !is_old && !(at.main == compacted && tombstone) {
            hash = crc32c::crc32c_append(crc32c::crc32c_append(hash, key), value);
        }
        Ok(())
    })?;
    Ok(HashKv { hash, revision: until, compacted })
}

/// All revisions of every key.
struct History {
    keys: BTreeMap<Bytes, Vec<(Revision, bool)>>,
    current: i64,
    compacted: i64,
}

impl History {
    fn read(reader: &Reader) -> Result<History, Failure> {
        let mut keys: BTreeMap<Bytes, Vec<(Revision, bool)>> = BTreeMap::new();
        let mut newest = 0;
        each_row(reader, |at, tombstone, _, value| {
            let kv = KeyValueRef::decode(value).ok_or_else(|| {
                to_failure(format!("the row of revision {at} is not a key-value pair"))
            })?;
            newest = newest.max(at.main);
            match keys.get_mut(kv.key) {
                Some(revisions) => revisions.push((at, tombstone)),
                None => {
                    keys.insert(Bytes::copy_from_slice(kv.key), vec![(at, tombstone)]);
                }
            }
            Ok(())
        })?;
        let scheduled = compaction(reader, meta::SCHEDULED_COMPACT_REV)?;
        let compacted = compaction(reader, meta::FINISHED_COMPACT_REV)?.max(scheduled);
        Ok(History { keys, current: newest.max(compacted).max(1), compacted })
    }

    /// Returns the revisions that a compaction at revision `at` would keep among those up to `at`.
    fn revisions_kept_at(&self, at: i64) -> BTreeSet<Revision> {
        let newest = |revisions: &Vec<(Revision, bool)>| {
            let is =
                revisions.partition_point(|(revision, _)| revision.main <= at).checked_sub(1)?;
            let (revision, tombstone) = revisions[is];
            (!tombstone).then_some(revision)
        };
        self.keys.values().filter_map(newest).collect()
    }
}

/// Reads the revision of a compaction from a row of the bucket `meta`; -1 without such a row.
pub(crate) fn compaction(reader: &Reader, key: &[u8]) -> Result<i64, Failure> {
    let Some(value) = reader.get(Bucket::Meta.name(), key).map_err(to_failure)? else {
        return Ok(-1);
    };
    Ok(decode_revision(&value).map_err(to_failure)?.0.main)
}

/// Calls `visit` for every row of the bucket `key`, with revision, tombstone, raw key and raw
/// value.
pub(crate) fn each_row(
    reader: &Reader,
    mut visit: impl FnMut(Revision, bool, &[u8], &[u8]) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut cursor = reader.cursor(Bucket::Key.name()).map_err(to_failure)?;
    let mut next = cursor.first().map_err(to_failure)?;
    while let Some((key, value)) = next {
        let (at, tombstone) = decode_revision(&key).map_err(to_failure)?;
        visit(at, tombstone, &key, &value)?;
        next = cursor.next().map_err(to_failure)?;
    }
    Ok(())
}
