//! Splits raw fuzz input into structured values.

/// Reads numbers and byte strings from a fuzz input. Reads past the end return zeros, so every
/// input is valid.
pub struct InputReader<'a> {
    rest: &'a [u8],
}

impl<'a> InputReader<'a> {
    /// Returns a reader for `input`.
    pub fn new(input: &'a [u8]) -> InputReader<'a> {
        InputReader { rest: input }
    }

    /// Returns whether the entire input has been consumed.
    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// Reads one byte, or returns 0 at the end of the input.
    pub fn read_u8(&mut self) -> u8 {
        let Some((first_byte, rest)) = self.rest.split_first() else { return 0 };
        self.rest = rest;
        *first_byte
    }

    /// Reads eight bytes as a little-endian number.
    pub fn read_u64(&mut self) -> u64 {
        let mut bytes = [0; 8];
        bytes.fill_with(|| self.read_u8());
        u64::from_le_bytes(bytes)
    }

    /// Reads a byte string with a little-endian `u16` length prefix. The string is cut short if
    /// the input ends first.
    pub fn read_length_prefixed(&mut self) -> &'a [u8] {
        let len = usize::from(u16::from_le_bytes([self.read_u8(), self.read_u8()]));
        let (bytes, rest) = self.rest.split_at(len.min(self.rest.len()));
        self.rest = rest;
        bytes
    }

    /// Consumes and returns all remaining bytes.
    pub fn read_to_end(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.rest)
    }
}

/// Appends `bytes` in the format that [`InputReader::read_length_prefixed`] reads.
///
/// # Panics
/// Panics if `bytes` is longer than `u16::MAX`.
pub fn write_length_prefixed(out: &mut Vec<u8>, bytes: &[u8]) {
    let len = u16::try_from(bytes.len()).expect("seeds are small");
    out.extend_from_slice(&len.to_le_bytes());
    out.extend_from_slice(bytes);
}
