//! Finds the zeros at the end of a segment.

/// Returns the length of `bytes` without the zeros at their end.
pub fn used_len(mut bytes: &[u8]) -> usize {
    // Every start reads up to 64 MB of zeros. `memcmp` is many times faster than a loop over bytes.
    while let Some(rest) = bytes.strip_suffix(&[0; 512]) {
        bytes = rest;
    }
    bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)
}

#[cfg(test)]
mod tests {
    use super::used_len;

    #[test]
    fn one_byte_is_found_at_every_position() {
        let mut bytes = [0; 1300];
        assert_eq!((used_len(&[]), used_len(&bytes)), (0, 0));
        for at in 0..bytes.len() {
            bytes[at] = 1;
            assert_eq!(used_len(&bytes), at + 1);
            bytes[at] = 0;
        }
    }
}
