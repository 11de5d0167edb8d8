//! Hashes the outcome of a fuzz input, as a cheap substitute for coverage feedback.

/// An FNV-1a hash of what happened while an input was processed. It is deliberately coarse, so
/// that inputs with similar behavior get the same hash.
#[derive(Clone, Copy)]
pub struct OutcomeHasher(u64);

impl Default for OutcomeHasher {
    fn default() -> OutcomeHasher {
        OutcomeHasher(0xcbf2_9ce4_8422_2325)
    }
}

impl OutcomeHasher {
    /// Adds a value from a small set, such as a flag or an enum discriminant.
    pub fn add(&mut self, number: u64) {
        for byte in number.to_le_bytes() {
            self.0 = (self.0 ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
        }
    }

    /// Adds an error message. Numbers and quoted input are skipped, because they would make
    /// nearly every outcome look new.
    pub fn add_text(&mut self, text: &str) {
        let mut is_quoted = false;
        for byte in text.bytes().take(160) {
            is_quoted = match byte {
                b'"' | b'`' => !is_quoted,
                b'[' => true,
                b']' => false,
                _ => is_quoted,
            };
            if !is_quoted && byte.is_ascii_alphabetic() {
                self.add(u64::from(byte));
            }
        }
    }

    /// Adds the order of magnitude of a count.
    pub fn add_magnitude(&mut self, count: usize) {
        self.add(u64::from((count as u64 + 1).ilog2()));
    }

    /// Returns the hash of everything added so far.
    pub fn finish(self) -> u64 {
        self.0
    }
}
