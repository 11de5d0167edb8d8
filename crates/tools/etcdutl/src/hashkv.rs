//! The `hashkv` command, which computes the hash of the key-value history (disk.md 7.2) directly
//! from a database file.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use bytes::Bytes;
use mainstay_backend::bolt::BoltReader;
use mainstay_backend::{Bucket, KeyValueRef, decode_revision, meta};
use mainstay_cli::etcdutl;
use mainstay_cli::json::JsonObjectBuilder;
use mainstay_cli::table::format_table;
use mainstay_types::Revision;

use crate::context::OutputFormat;
use crate::data_dir::{lock_db, open_member_db, require_one_argument, to_failure};
use crate::{EtcdutlContext, EtcdutlFailure};

/// The hash of the key-value history, and the range of revisions that it covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct KvHash {
    pub(crate) hash: u32,
    pub(crate) revision: i64,
    pub(crate) compact_revision: i64,
}

/// Prints the hash of the key-value history in a database file.
pub(crate) fn run(
    args: &etcdutl::HashKvArgs,
    context: &mut EtcdutlContext<'_>,
) -> Result<(), EtcdutlFailure> {
    let path = Path::new(require_one_argument(&args.args)?);
    context.reject_protobuf_format()?;

    let _lock = lock_db(context, path)?;
    context.start_progress("reading every revision", path, 2);
    let result = compute_hash(&open_member_db(context, path)?, args.rev)?;

    let cells =
        [result.hash.to_string(), result.revision.to_string(), result.compact_revision.to_string()];
    match context.format {
        OutputFormat::Simple | OutputFormat::Protobuf => context.print_line(&cells.join(", ")),
        OutputFormat::Json => {
            let object = JsonObjectBuilder::default()
                .number("hash", result.hash)
                .number("hashRevision", result.revision)
                .number("compactRevision", result.compact_revision);
            context.print_line(&object.build().to_compact_string());
        }
        OutputFormat::Fields => {
            for (name, cell) in ["Hash", "Hash revision", "Compact revision"].iter().zip(&cells) {
                context.print_line(&format!("\"{name}\" : {cell}"));
            }
        }
        OutputFormat::Table => {
            let header = ["HASH", "HASH REVISION", "COMPACT REVISION"];
            context.print_line(&format_table(&header, &[cells.to_vec()]));
        }
    }
    Ok(())
}

/// Computes the hash up to `requested_revision`, where 0 means the current revision.
pub(crate) fn compute_hash(
    reader: &BoltReader,
    requested_revision: i64,
) -> Result<KvHash, EtcdutlFailure> {
    let index = RevisionIndex::read(reader)?;
    let compact_revision = index.compact_revision;
    if requested_revision > 0 && requested_revision < compact_revision {
        return Err(EtcdutlFailure::error("mvcc: required revision has been compacted"));
    }
    if requested_revision > index.current_revision {
        return Err(EtcdutlFailure::error("mvcc: required revision is a future revision"));
    }

    let hash_revision =
        if requested_revision == 0 { index.current_revision } else { requested_revision };
    let mut kept_revisions = index.revisions_kept_at(hash_revision);
    if kept_revisions.is_empty() {
        // If no key exists at `hash_revision`, the old rows in the file may differ between
        // members. The rows that survive a compaction are the same on all members.
        kept_revisions = index.revisions_kept_at(compact_revision);
    }

    let mut hash = crc32c::crc32c(Bucket::Key.name());
    visit_key_rows(reader, |revision, is_tombstone, key, value| {
        let is_compacted = revision.main <= compact_revision && !kept_revisions.contains(&revision);
        let is_compacted_tombstone = revision.main == compact_revision && is_tombstone;
        if revision.main <= hash_revision && !is_compacted && !is_compacted_tombstone {
            hash = crc32c::crc32c_append(crc32c::crc32c_append(hash, key), value);
        }
        Ok(())
    })?;
    Ok(KvHash { hash, revision: hash_revision, compact_revision })
}

/// All revisions of every key.
struct RevisionIndex {
    /// Each key's revisions in ascending order, paired with whether they are tombstones.
    keys: BTreeMap<Bytes, Vec<(Revision, bool)>>,
    current_revision: i64,
    compact_revision: i64,
}

impl RevisionIndex {
    fn read(reader: &BoltReader) -> Result<RevisionIndex, EtcdutlFailure> {
        let mut keys: BTreeMap<Bytes, Vec<(Revision, bool)>> = BTreeMap::new();
        let mut newest_revision = 0;
        visit_key_rows(reader, |revision, is_tombstone, _, value| {
            let kv = KeyValueRef::decode(value).ok_or_else(|| {
                to_failure(format!("the row of revision {revision} is not a key-value pair"))
            })?;
            newest_revision = newest_revision.max(revision.main);
            match keys.get_mut(kv.key) {
                Some(revisions) => revisions.push((revision, is_tombstone)),
                None => {
                    keys.insert(Bytes::copy_from_slice(kv.key), vec![(revision, is_tombstone)]);
                }
            }
            Ok(())
        })?;

        let scheduled_revision = read_compact_revision(reader, meta::SCHEDULED_COMPACT_REV)?;
        let compact_revision =
            read_compact_revision(reader, meta::FINISHED_COMPACT_REV)?.max(scheduled_revision);
        Ok(RevisionIndex {
            keys,
            current_revision: newest_revision.max(compact_revision).max(1),
            compact_revision,
        })
    }

    /// Returns the revisions up to `main_revision` that a compaction at that revision would keep.
    fn revisions_kept_at(&self, main_revision: i64) -> BTreeSet<Revision> {
        let find_live_revision = |revisions: &Vec<(Revision, bool)>| {
            let index = revisions
                .partition_point(|(revision, _)| revision.main <= main_revision)
                .checked_sub(1)?;
            let (revision, is_tombstone) = revisions[index];
            (!is_tombstone).then_some(revision)
        };
        self.keys.values().filter_map(find_live_revision).collect()
    }
}

/// Reads a compaction revision from the `meta` bucket. Returns -1 if the row does not exist.
pub(crate) fn read_compact_revision(
    reader: &BoltReader,
    key: &[u8],
) -> Result<i64, EtcdutlFailure> {
    let Some(value) = reader.get(Bucket::Meta.name(), key).map_err(to_failure)? else {
        return Ok(-1);
    };
    let (revision, _) = decode_revision(&value).map_err(to_failure)?;
    Ok(revision.main)
}

/// Calls `visit` with the revision, tombstone flag, raw key and raw value of every row in the `key`
/// bucket.
pub(crate) fn visit_key_rows(
    reader: &BoltReader,
    mut visit: impl FnMut(Revision, bool, &[u8], &[u8]) -> Result<(), EtcdutlFailure>,
) -> Result<(), EtcdutlFailure> {
    let mut cursor = reader.cursor(Bucket::Key.name()).map_err(to_failure)?;
    let mut row = cursor.first().map_err(to_failure)?;
    while let Some((key, value)) = row {
        let (revision, is_tombstone) = decode_revision(&key).map_err(to_failure)?;
        visit(revision, is_tombstone, &key, &value)?;
        row = cursor.next().map_err(to_failure)?;
    }
    Ok(())
}
