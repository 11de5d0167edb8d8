//! The hash of a whole backend (`Maintenance.Hash`, disk.md 7.1).

use mainstay_bolt::BoltReader;
use mainstay_types::Crc32cHasher;

use crate::bucket::{Bucket, meta};
use crate::store::BackendError;

/// Keys of the `meta` bucket whose values legitimately differ between members.
const EXCLUDED_META_KEYS: [&[u8]; 3] = [meta::CONSISTENT_INDEX, meta::TERM, meta::STORAGE_VERSION];

/// Returns the CRC-32C over the names, keys and values of all buckets, in order.
///
/// # Errors
/// Fails on an I/O error or a damaged page.
pub fn hash_buckets(reader: &BoltReader) -> Result<u32, BackendError> {
    let mut hasher = Crc32cHasher::default();
    for bucket in reader.buckets()? {
        hasher.update(&bucket);

        let is_meta_bucket = bucket == Bucket::Meta.name();
        let Ok(()) = reader.try_for_each_row::<!>(&bucket, |key, value| {
            if !(is_meta_bucket && EXCLUDED_META_KEYS.contains(&key)) {
                hasher.update(key);
                hasher.update(value);
            }
            Ok(())
        })?;
    }
    Ok(hasher.checksum())
}
