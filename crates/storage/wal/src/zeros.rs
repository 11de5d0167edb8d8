//! Finds the zeros at the end of a segment.

/// Returns the length of `bytes` without trailing zeros.
pub fn used_len(mut bytes: &[u8]) -> usize {
    // Every startup scans up to 64 MB of zeros. `memcmp` is many times faster than a byte loop.
    while let Some(prefix) = bytes.strip_suffix(&[0; 512]) {
        bytes = prefix;
    }
    bytes.iter().rposition(|byte| *byte != 0).map_or(0, |position| position + 1)
}

#[cfg(test)]
mod tests {
    use super::used_len;

    #[test]
    fn used_len_finds_nonzero_byte_at_every_offset() {
        let mut bytes = [0; 1300];
        assert_eq!(used_len(&[]), 0);
        assert_eq!(used_len(&bytes), 0);

        for offset in 0..bytes.len() {
            bytes[offset] = 1;
            assert_eq!(used_len(&bytes), offset + 1);
            bytes[offset] = 0;
        }
    }
}
