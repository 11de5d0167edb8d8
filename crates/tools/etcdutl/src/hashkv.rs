//! The `hashkv` command, which computes the hash of the key-value history (disk.md 7.2) directly
//! from a database file.

use std::collections::HashMap;
use std::path::Path;

use mainstay_backend::bolt::BoltReader;
use mainstay_backend::{Bucket, KeyValueRef, decode_revision, meta};
use mainstay_cli::etcdutl;
use mainstay_cli::json::JsonObjectBuilder;
use mainstay_cli::table::format_table;
use mainstay_types::{Crc32cHasher, Revision};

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
    let scheduled_revision = read_compact_revision(reader, meta::SCHEDULED_COMPACT_REV)?;
    let compact_revision =
        read_compact_revision(reader, meta::FINISHED_COMPACT_REV)?.max(scheduled_revision);
    let last_revision = if requested_revision == 0 { i64::MAX } else { requested_revision };
    let (mut kept_revisions, newest_revision) = read_live_revisions(reader, last_revision)?;

    let current_revision = newest_revision.max(compact_revision).max(1);
    if requested_revision > 0 && requested_revision < compact_revision {
        return Err(EtcdutlFailure::error("mvcc: required revision has been compacted"));
    }
    if requested_revision > current_revision {
        return Err(EtcdutlFailure::error("mvcc: required revision is a future revision"));
    }

    let hash_revision = last_revision.min(current_revision);
    if kept_revisions.is_empty() {
        // If no key exists at `hash_revision`, the old rows in the file may differ between
        // members. The rows that survive a compaction are the same on all members.
        (kept_revisions, _) = read_live_revisions(reader, compact_revision)?;
    }

    let mut hasher = Crc32cHasher::default();
    hasher.update(Bucket::Key.name());
    visit_key_rows(reader, |revision, is_tombstone, key, value| {
        let is_compacted =
            revision.main <= compact_revision && kept_revisions.binary_search(&revision).is_err();
        let is_compacted_tombstone = revision.main == compact_revision && is_tombstone;
        if revision.main <= hash_revision && !is_compacted && !is_compacted_tombstone {
            hasher.update(key);
            hasher.update(value);
        }
        Ok(())
    })?;
    Ok(KvHash { hash: hasher.checksum(), revision: hash_revision, compact_revision })
}

/// Returns the sorted revisions up to `last_revision` that a compaction at that revision would keep,
/// and the newest revision in the file.
fn read_live_revisions(
    reader: &BoltReader,
    last_revision: i64,
) -> Result<(Vec<Revision>, i64), EtcdutlFailure> {
    let mut live_keys: HashMap<Box<[u8]>, Revision> = HashMap::new();
    let mut newest_revision = 0;
    visit_key_rows(reader, |revision, is_tombstone, _, value| {
        let kv = KeyValueRef::decode(value).ok_or_else(|| {
            to_failure(format!("the row of revision {revision} is not a key-value pair"))
        })?;
        newest_revision = newest_revision.max(revision.main);
        if revision.main > last_revision {
            return Ok(());
        }

        if is_tombstone {
            live_keys.remove(kv.key);
        } else {
            live_keys.insert(kv.key.into(), revision);
        }
        Ok(())
    })?;

    let mut live_revisions: Vec<Revision> = live_keys.into_values().collect();
    live_revisions.sort_unstable();
    Ok((live_revisions, newest_revision))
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
    let visit_row = |key: &[u8], value: &[u8]| {
        let (revision, is_tombstone) = decode_revision(key).map_err(to_failure)?;
        visit(revision, is_tombstone, key, value)
    };
    reader.try_for_each_row(Bucket::Key.name(), visit_row).map_err(to_failure)?
}
