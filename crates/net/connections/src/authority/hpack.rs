//! Rewrites compressed headers (HPACK, RFC 7541) without references to earlier ones.

use std::collections::VecDeque;

use bytes::Bytes;
use http::uri::Authority;
use mainstay_limits::Limit;

use super::Malformed;

/// Size of a client's dynamic table. The server announces no other size (RFC 9113, 6.5.2).
const TABLE_BYTES_MAX: usize = 4_096;
/// Overhead of an entry besides its text (RFC 7541, 4.1).
const ENTRY_BYTES: usize = 32;
const AUTHORITY: &[u8] = b":authority";
/// Index in the static table.
const AUTHORITY_INDEX: usize = 1;
/// The field `:authority: unnamed`, as a literal.
pub(super) const UNNAMED_FIELD: &[u8] = b"\x01\x07unnamed";

/// Lengths of the names in the static table, in its order (RFC 7541, appendix A).
const STATIC_NAMES: [u8; 61] = [
    10, 7, 7, 5, 5, 7, 7, 7, 7, 7, 7, 7, 7, 7, 14, 15, 15, 13, 6, 27, 3, 5, 13, 13, 19, 16, 16, 14,
    16, 13, 12, 6, 4, 4, 6, 7, 4, 4, 8, 17, 13, 8, 19, 13, 4, 8, 12, 18, 19, 5, 7, 7, 11, 6, 10,
    25, 17, 10, 4, 3, 16,
];

/// Dynamic table: earlier headers that a client may refer to.
#[derive(Default)]
pub(super) struct Table {
    /// Entries and their sizes, newest first.
    entries: VecDeque<(Field, usize)>,
    bytes: usize,
    /// Table size that the client has announced.
    max: Option<usize>,
}

/// A header block without references to the dynamic table.
pub(super) struct Rewritten {
    pub(super) block: Vec<u8>,
    /// Whether h2 accepts the `:authority`, or there is none. An invalid one is
    /// [`UNNAMED_FIELD`] in `block`.
    pub(super) has_valid_authority: bool,
}

impl Rewritten {
    /// Writes [`UNNAMED_FIELD`] for an invalid `:authority`.
    fn replace_authority(&mut self) -> Result<(), Malformed> {
        // A second invalid `:authority` is an error. Otherwise a client could send many, and each
        // takes time to check.
        if !std::mem::replace(&mut self.has_valid_authority, false) {
            return Err(Malformed);
        }
        self.block.extend_from_slice(UNNAMED_FIELD);
        Ok(())
    }
}

#[derive(Clone)]
struct Field {
    name: Name,
    value: Text,
}

#[derive(Clone)]
enum Name {
    /// Index in the static table.
    Static(usize),
    Text(Text),
}

/// A string, encoded as the client has sent it.
#[derive(Clone)]
struct Text {
    bytes: Bytes,
    huffman: bool,
}

impl Table {
    /// Rewrites a header block.
    ///
    /// # Errors
    /// The block is not HPACK, or longer than [`Limit::HeaderBytes`] without references.
    pub(super) fn rewrite(&mut self, block: &[u8]) -> Result<Rewritten, Malformed> {
        let mut rest = block;
        let mut rewritten = Rewritten { block: Vec::new(), has_valid_authority: true };
        while let Some(&first) = rest.first() {
            let field = match first.leading_zeros() {
                0 => match integer(&mut rest, 7)? {
                    index @ 2..=61 => {
                        write_integer(0x80, 7, index, &mut rewritten.block);
                        continue;
                    }
                    AUTHORITY_INDEX => {
                        rewritten.replace_authority()?;
                        continue;
                    }
                    index => self.entry(index)?.clone(),
                },
                1 => {
                    let field = self.literal(&mut rest, 6)?;
                    self.insert(field.clone())?;
                    field
                }
                2 => {
                    let max = integer(&mut rest, 5)?;
                    self.resize(Some(max).filter(|max| *max <= TABLE_BYTES_MAX).ok_or(Malformed)?);
                    continue;
                }
                _ => self.literal(&mut rest, 4)?,
            };
            if field.name.is_ca() && !field.value.is_host() {
                rewritten.replace_authority()?;
                continue;
            }
            field.write(&mut rewritten.block);
            if rewritten.block.len() > Limit::HeaderBytes.size() {
                return Err(Malformed);
            }
        }
        Ok(rewritten)
    }

    /// Returns an entry of the dynamic table.
    fn entry(&self, index: usize) -> Result<&Field, Malformed> {
        let at = index.checked_sub(STATIC_NAMES.len() + 1).ok_or(Malformed)?;
        self.entries.get(at).map(|(field, _)| field).ok_or(Malformed)
    }

    fn literal(&self, rest: &mut &[u8], prefix: u32) -> Result<Field, Malformed> {
        let name = match integer(rest, prefix)? {
            0 => Name::Text(Text::read(rest)?),
            index if index <= STATIC_NAMES.len() => Name::Static(index),
            index => self.entry(index)?.name.clone(),
        };
        Ok(Field { name, value: Text::read(rest)? })
    }

    fn insert(&mut self, field: Field) -> Result<(), Malformed> {
        let size = field.size()?;
        let max = self.max.unwrap_or(TABLE_BYTES_MAX);
        self.evict(max.saturating_sub(size));
        if size <= max {
            self.bytes += size;
            self.entries.push_front((field, size));
        }
        Ok(())
    }

    fn resize(&mut self, max: usize) {
        self.max = Some(max);
        self.evict(max);
    }

    /// Removes the oldest entries until at most `max` bytes are left.
    fn evict(&mut self, max: usize) {
        while self.bytes > max
            && let Some((_, size)) = self.entries.pop_back()
        {
            self.bytes -= size;
        }
    }
}

impl Field {
    /// Returns the size of the entry in the table.
    fn size(&self) -> Result<usize, Malformed> {
        let name = match &self.name {
            Name::Static(index) => usize::from(STATIC_NAMES[index - 1]),
            Name::Text(text) => text.len()?,
        };
        Ok(ENTRY_BYTES + name + self.value.len()?)
    }

    /// Writes the field as a literal that is not added to any table.
    fn write(&self, out: &mut Vec<u8>) {
        match &self.name {
            Name::Static(index) => write_integer(0, 4, *index, out),
            Name::Text(text) => {
                out.push(0);
                text.write(out);
            }
        }
        self.value.write(out);
    }
}

impl Name {
    fn is_ca(&self) -> bool {
        match self {
            Name::Static(index) => *index == AUTHORITY_INDEX,
            Name::Text(text) if text.huffman => decode(&text.bytes).is_some_and(|t| t == AUTHORITY),
            Name::Text(text) => text.bytes == AUTHORITY,
        }
    }
}

impl Text {
    fn read(rest: &mut &[u8]) -> Result<Text, Malformed> {
        let huffman = rest.first().is_some_and(|first| first & 0x80 != 0);
        let length = integer(rest, 7)?;
        let (bytes, after) = rest.split_at_checked(length).ok_or(Malformed)?;
        *rest = after;
        Ok(Text { bytes: Bytes::copy_from_slice(bytes), huffman })
    }

    fn len(&self) -> Result<usize, Malformed> {
        match self.huffman {
            true => decode(&self.bytes).map(|text| text.len()).ok_or(Malformed),
            false => Ok(self.bytes.len()),
        }
    }

    /// Returns whether h2 accepts the text as `:authority`. h2 parses it with the same type.
    fn is_host(&self) -> bool {
        match self.huffman {
            true => decode(&self.bytes).is_some_and(|text| Authority::try_from(&text[..]).is_ok()),
            false => Authority::try_from(&self.bytes[..]).is_ok(),
        }
    }

    fn write(&self, out: &mut Vec<u8>) {
        write_integer(if self.huffman { 0x80 } else { 0 }, 7, self.bytes.len(), out);
        out.extend_from_slice(&self.bytes);
    }
}

/// Reads an integer whose first byte has `bits` bits for it (RFC 7541, 5.1).
fn integer(rest: &mut &[u8], bits: u32) -> Result<usize, Malformed> {
    let mut next = || {
        let (first, after) = rest.split_first().ok_or(Malformed)?;
        *rest = after;
        Ok(usize::from(*first))
    };
    let most = (1 << bits) - 1;
    let mut value = next()? & most;
    if value < most {
        return Ok(value);
    }
    // Three more bytes can express more than the length of any block.
    for shift in [0, 7, 14] {
        let byte = next()?;
        value += (byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Ok(value);
        }
    }
    Err(Malformed)
}

fn write_integer(pattern: u8, bits: u32, value: usize, out: &mut Vec<u8>) {
    let most = (1 << bits) - 1;
    let low = |value: usize| value.to_le_bytes()[0];
    if value < most {
        return out.push(pattern | low(value));
    }
    out.push(pattern | low(most));
    let mut rest = value - most;
    while rest >= 0x80 {
        out.push(low(rest) | 0x80);
        rest >>= 7;
    }
    out.push(low(rest));
}

/// Number of codes of each length in bits (RFC 7541, appendix B). Codes of one length are
/// consecutive, and continue those of the previous length.
const CODES: [(u32, u32); 21] = [
    (5, 10),
    (6, 26),
    (7, 32),
    (8, 6),
    (10, 5),
    (11, 3),
    (12, 2),
    (13, 6),
    (14, 2),
    (15, 3),
    (19, 3),
    (20, 8),
    (21, 13),
    (22, 26),
    (23, 29),
    (24, 12),
    (25, 4),
    (26, 15),
    (27, 19),
    (28, 29),
    (30, 4),
];
/// Symbols with codes of up to 15 bits.
const SYMBOLS: &[u8; 95] = b"012aceiost %-./3456789=A_bdfghlmnpru:BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz\
      &*,;XZ!\"()?'+|#>\0$@[]~^}<`{";
/// Stands for all other symbols, which do not occur in hosts and header names.
const OTHER: u8 = b'\\';

/// Decodes Huffman-coded text. Returns `None` if it is invalid.
fn decode(bytes: &[u8]) -> Option<Vec<u8>> {
    let mut text = Vec::with_capacity(bytes.len() * 8 / 5);
    // Undecoded bits, beginning at the highest bit.
    let mut bits = 0_u64;
    let mut count = 0;
    let mut rest = bytes.iter();
    loop {
        while count <= 32
            && let Some(byte) = rest.next()
        {
            bits |= u64::from(*byte) << (56 - count);
            count += 8;
        }
        let Some((symbol, length)) = symbol(bits).filter(|(_, length)| *length <= count) else {
            // The last byte must be padded with ones.
            let filling = u64::MAX.checked_shl(64 - count).unwrap_or_default();
            return (count < 8 && bits == filling).then_some(text);
        };
        text.push(symbol);
        bits <<= length;
        count -= length;
    }
}

/// Returns the symbol at the highest bits, and the length of its code.
fn symbol(bits: u64) -> Option<(u8, u32)> {
    let mut first = 0_u64;
    let mut before = 0;
    let mut length_before = 0;
    for (length, codes) in CODES {
        first <<= length - length_before;
        let code = bits >> (64 - length);
        if code < first + u64::from(codes) {
            let number = before + usize::try_from(code - first).ok()?;
            // The last code marks the end of the string and is not a symbol.
            return (number < 256).then(|| (*SYMBOLS.get(number).unwrap_or(&OTHER), length));
        }
        first += u64::from(codes);
        before += codes as usize;
        length_before = length;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_codes_leave_no_gap() {
        let capacity: u64 =
            CODES.iter().map(|(length, codes)| u64::from(*codes) << (30 - length)).sum();
        assert_eq!(capacity, 1 << 30);
        assert_eq!(CODES.iter().map(|(_, codes)| codes).sum::<u32>(), 257);
    }

    #[test]
    fn strings_of_real_clients_are_decoded() {
        let coded: [(&[u8], &str); 4] = [
            // From etcdctl 3.4.23 and the client of 3.5.0.
            (
                b"\x9d\x29\xae\xe3\x0c\x04\x4e\xae\x05\xc0\xb8\x6e\x09\x97\x5f\x07",
                "http://127.0.0.1:23790",
            ),
            (b"\x08\x9d\x5c\x0b\x81\x70\xdc\x13\x2e\xbe\x0f", "127.0.0.1:23790"),
            // From RFC 7541, C.4 and C.6.
            (b"\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff", "www.example.com"),
            (
                b"\x94\xe7\x82\x1d\xd7\xf2\xe6\xc7\xb3\x35\xdf\xdf\xcd\x5b\x39\x60\xd5\xaf\x27\x08\
                  \x7f\x36\x72\xc1\xab\x27\x0f\xb5\x29\x1f\x95\x87\x31\x60\x65\xc0\x03\xed\x4e\xe5\
                  \xb1\x06\x3d\x50\x07",
                "foo=ASDJKHQKBZXOQWEOPIUAXQWEOIU; max-age=3600; version=1",
            ),
        ];
        for (bytes, text) in coded {
            assert_eq!(decode(bytes).as_deref(), Some(text.as_bytes()), "{text}");
        }
        // Padded with more than a byte, with zeros, and with the end-of-string code.
        for wrong in [&b"\xff"[..], b"\x07\xff", b"\x08", b"\xff\xff\xff\xff"] {
            assert_eq!(decode(wrong), None, "{wrong:x?}");
        }
    }
}
