//! Remembers keys that are too long for a URL, so that a link can name them by their hash.

use std::collections::VecDeque;

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use parking_lot::Mutex;

/// The total size of the values that are kept. This is enough for the links of many pages.
const TOTAL_BYTES_MAX: usize = 64 << 20;

/// The values of the latest links with their hashes, oldest first.
#[derive(Default)]
pub(crate) struct LongValues(Mutex<VecDeque<(String, Bytes)>>);

impl LongValues {
    /// Keeps `value`, and returns its hash.
    pub(crate) fn remember(&self, value: &[u8]) -> String {
        let hash = hex::encode(digest(&SHA256, value));
        let mut values = self.0.lock();
        values.retain(|(known_hash, _)| *known_hash != hash);

        let mut total_bytes = values.iter().map(|(_, value)| value.len()).sum::<usize>();
        while total_bytes + value.len() > TOTAL_BYTES_MAX
            && let Some((_, oldest_value)) = values.pop_front()
        {
            total_bytes -= oldest_value.len();
        }
        values.push_back((hash.clone(), Bytes::copy_from_slice(value)));
        hash
    }

    pub(crate) fn get(&self, hash: &[u8]) -> Option<Bytes> {
        let values = self.0.lock();
        let (_, value) = values.iter().find(|(known_hash, _)| known_hash.as_bytes() == hash)?;
        Some(value.clone())
    }
}
