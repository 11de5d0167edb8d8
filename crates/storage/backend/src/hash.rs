//! The hash of a whole backend (`Maintenance.Hash`, disk.md 7.1).

use mainstay_bolt::BoltReader;
use mainstay_types::crc32c_append;

use crate::bucket::{Bucket, meta};
use crate::store::BackendError;

/// Keys of the `meta` bucket whose values legitimately differ between members.
const EXCLUDED_META_KEYS: [&[u8]; 3] = [meta::CONSISTENT_INDEX, meta::TERM, meta::STORAGE_VERSION];

/// Returns the CRC-32C over the names, keys and values of all buckets, in order.
///
/// # Errors
/// Fails on an I/O error or a damaged page.
pub fn hash_buckets(reader: &BoltReader) -> Result<u32, BackendError> {
    let mut crc = 0;
    for bucket in reader.buckets()? {
        crc = crc32c_append(crc, &bucket);

        let is_meta_bucket = bucket == Bucket::Meta.name();
        let Ok(()) = reader.try_for_each_row::<!>(&bucket, |key, value| {
            if !(is_meta_bucket && EXCLUDED_META_KEYS.contains(&key)) {
                crc = crc32c_append(crc, key);
                crc = crc32c_append(crc, value);
            }
            Ok(())
        })?;
    }
    Ok(crc)
}
