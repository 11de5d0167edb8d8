//! CRC-32C, the checksum of etcd's files and of our own.

use std::io::{BufWriter, Write as _};

use crc_fast::{CrcAlgorithm, Digest};

/// Returns the checksum of `bytes`.
pub fn crc32c(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes)
}

/// Given the checksum of some data, returns that of the data followed by `bytes`.
pub fn crc32c_append(checksum: u32, bytes: &[u8]) -> u32 {
    // A checksum is the inverted state of its computation.
    let mut digest = Digest::new_with_init_state(CrcAlgorithm::Crc32Iscsi, u64::from(!checksum));
    digest.update(bytes);
    digest.finalize() as u32
}

/// Computes the checksum of data that arrives in many short parts. It collects them first, because
/// each call of the library has a fixed cost, which dominates for short input.
pub struct Crc32cHasher(BufWriter<Digest>);

impl Default for Crc32cHasher {
    fn default() -> Crc32cHasher {
        Crc32cHasher(BufWriter::with_capacity(4_096, Digest::new(CrcAlgorithm::Crc32Iscsi)))
    }
}

impl Crc32cHasher {
    /// Appends `bytes` to the data.
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.write_all(bytes).expect("a digest accepts all bytes");
    }

    /// Returns the checksum of the data so far.
    pub fn checksum(&self) -> u32 {
        crc32c_append(self.0.get_ref().finalize() as u32, self.0.buffer())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SplitMix64;

    /// The definition of the checksum, bit by bit.
    fn append_slowly(checksum: u32, bytes: &[u8]) -> u32 {
        let mut state = !checksum;
        for byte in bytes {
            state ^= u32::from(*byte);
            for _ in 0..8 {
                state = (state >> 1) ^ (0x82f6_3b78 * (state & 1));
            }
        }
        !state
    }

    #[test]
    fn checksum_has_published_check_value() {
        assert_eq!(crc32c(b"123456789"), 0xe306_9283);
    }

    #[test]
    fn hasher_gives_checksum_of_all_its_parts() {
        let mut random = SplitMix64::new(1);
        let mut hasher = Crc32cHasher::default();
        let mut expected_checksum = 0;
        for _ in 0..300 {
            assert_eq!(hasher.checksum(), expected_checksum);
            let len = random.next_u64() % (1 << (random.next_u64() % 15));
            let part: Vec<u8> = (0..len).map(|_| random.next_u64() as u8).collect();
            hasher.update(&part);
            expected_checksum = append_slowly(expected_checksum, &part);
        }
    }

    /// The library chooses its instructions by the processor, the length and the alignment.
    #[test]
    fn checksum_matches_definition_at_any_length_and_alignment() {
        let mut random = SplitMix64::new(1);
        let data: Vec<u8> = (0..70_000).map(|_| random.next_u64() as u8).collect();
        for len in (0..1_100).chain([4_095, 4_096, 4_097, 65_536]) {
            let bytes = &data[random.next_u64() as usize % 64..][..len];
            let checksum = random.next_u64() as u32;
            assert_eq!(crc32c(bytes), append_slowly(0, bytes), "{len} bytes");
            assert_eq!(
                crc32c_append(checksum, bytes),
                append_slowly(checksum, bytes),
                "{len} bytes"
            );
        }
    }
}
