//! Rewrites compressed headers (HPACK, RFC 7541) so that they do not use the dynamic table.

use std::collections::VecDeque;

use bytes::Bytes;
use http::uri::Authority;

use super::MalformedHeaders;

/// Maximum size of the dynamic table: the default, which the server keeps (RFC 9113, 6.5.2).
const TABLE_BYTES_MAX: usize = 4_096;
/// Size that a table entry occupies in addition to its name and value (RFC 7541, 4.1).
const ENTRY_OVERHEAD_BYTES: usize = 32;
const AUTHORITY: &[u8] = b":authority";
/// Index of `:authority` in the static table.
const AUTHORITY_INDEX: usize = 1;
/// The field `:authority: unnamed`, as a literal.
pub(super) const UNNAMED_FIELD: &[u8] = b"\x01\x07unnamed";

/// Lengths of the names in the static table, in its order (RFC 7541, appendix A).
const STATIC_NAME_LENGTHS: [u8; 61] = [
    10, 7, 7, 5, 5, 7, 7, 7, 7, 7, 7, 7, 7, 7, 14, 15, 15, 13, 6, 27, 3, 5, 13, 13, 19, 16, 16, 14,
    16, 13, 12, 6, 4, 4, 6, 7, 4, 4, 8, 17, 13, 8, 19, 13, 4, 8, 12, 18, 19, 5, 7, 7, 11, 6, 10,
    25, 17, 10, 4, 3, 16,
];

/// A mirror of the client's table of earlier header fields, which later requests may refer to.
#[derive(Default)]
pub(super) struct DynamicTable {
    /// Entries and their sizes, newest first.
    entries: VecDeque<(HeaderField, usize)>,
    bytes: usize,
    /// Table size that the client has announced.
    max_bytes: Option<usize>,
}

/// A header block without references to the dynamic table.
pub(super) struct RewrittenHeaders {
    pub(super) block: Vec<u8>,
    /// Whether the original `:authority` was absent or acceptable to h2. If not, `block`
    /// contains [`UNNAMED_FIELD`] in its place.
    pub(super) has_valid_authority: bool,
}

impl RewrittenHeaders {
    /// Writes [`UNNAMED_FIELD`] for an invalid `:authority`.
    fn replace_authority(&mut self) -> Result<(), MalformedHeaders> {
        // Reject a second invalid `:authority`. Otherwise a client could waste CPU time by
        // sending many of them.
        if !self.has_valid_authority {
            return Err(MalformedHeaders);
        }

        self.has_valid_authority = false;
        self.block.extend_from_slice(UNNAMED_FIELD);
        Ok(())
    }
}

#[derive(Clone)]
struct HeaderField {
    name: FieldName,
    value: StringLiteral,
}

#[derive(Clone)]
enum FieldName {
    /// Index in the static table.
    Static(usize),
    StringLiteral(StringLiteral),
}

/// An HPACK string, still in the encoding that the client used (RFC 7541, 5.2).
#[derive(Clone)]
struct StringLiteral {
    bytes: Bytes,
    is_huffman_coded: bool,
}

impl DynamicTable {
    /// Rewrites a header block, replacing references to the dynamic table with literals.
    ///
    /// # Errors
    /// Fails if the block is not valid HPACK, or expands beyond `max_len` bytes.
    pub(super) fn rewrite(
        &mut self,
        block: &[u8],
        max_len: usize,
    ) -> Result<RewrittenHeaders, MalformedHeaders> {
        let mut input = block;
        let mut headers = RewrittenHeaders { block: Vec::new(), has_valid_authority: true };

        while let Some(&first_byte) = input.first() {
            // The leading bits select the representation (RFC 7541, 6).
            let field = match first_byte.leading_zeros() {
                // An indexed field. References to the static table can stay as they are.
                0 => match read_integer(&mut input, 7)? {
                    index @ 2..=61 => {
                        write_integer(0x80, 7, index, &mut headers.block);
                        continue;
                    }
                    // The static `:authority` entry has an empty value, which is invalid.
                    AUTHORITY_INDEX => {
                        headers.replace_authority()?;
                        continue;
                    }
                    index => self.entry(index)?.clone(),
                },
                // A literal field that is added to the dynamic table.
                1 => {
                    let field = self.read_literal_field(&mut input, 6)?;
                    self.insert(field.clone())?;
                    field
                }
                // A dynamic table size update.
                2 => {
                    let max_bytes = read_integer(&mut input, 5)?;
                    if max_bytes > TABLE_BYTES_MAX {
                        return Err(MalformedHeaders);
                    }
                    self.set_max_bytes(max_bytes);
                    continue;
                }
                // A literal field that is not indexed.
                _ => self.read_literal_field(&mut input, 4)?,
            };

            if field.name.is_authority() && !field.value.is_valid_authority() {
                headers.replace_authority()?;
                continue;
            }
            field.write(&mut headers.block);
            if headers.block.len() > max_len {
                return Err(MalformedHeaders);
            }
        }
        Ok(headers)
    }

    /// Looks up a dynamic entry. Its `index` continues the numbering of the static table.
    fn entry(&self, index: usize) -> Result<&HeaderField, MalformedHeaders> {
        let position = index.checked_sub(STATIC_NAME_LENGTHS.len() + 1).ok_or(MalformedHeaders)?;
        self.entries.get(position).map(|(field, _)| field).ok_or(MalformedHeaders)
    }

    fn read_literal_field(
        &self,
        input: &mut &[u8],
        prefix_bits: u32,
    ) -> Result<HeaderField, MalformedHeaders> {
        let name = match read_integer(input, prefix_bits)? {
            0 => FieldName::StringLiteral(StringLiteral::read(input)?),
            index if index <= STATIC_NAME_LENGTHS.len() => FieldName::Static(index),
            index => self.entry(index)?.name.clone(),
        };
        Ok(HeaderField { name, value: StringLiteral::read(input)? })
    }

    fn insert(&mut self, field: HeaderField) -> Result<(), MalformedHeaders> {
        let size = field.size()?;
        let max_bytes = self.max_bytes.unwrap_or(TABLE_BYTES_MAX);
        self.evict_oldest_entries(max_bytes.saturating_sub(size));
        if size <= max_bytes {
            self.bytes += size;
            self.entries.push_front((field, size));
        }
        Ok(())
    }

    fn set_max_bytes(&mut self, max_bytes: usize) {
        self.max_bytes = Some(max_bytes);
        self.evict_oldest_entries(max_bytes);
    }

    /// Removes the oldest entries until at most `max_bytes` bytes are left.
    fn evict_oldest_entries(&mut self, max_bytes: usize) {
        while self.bytes > max_bytes
            && let Some((_, size)) = self.entries.pop_back()
        {
            self.bytes -= size;
        }
    }
}

impl HeaderField {
    /// Returns the size of the entry in the table.
    fn size(&self) -> Result<usize, MalformedHeaders> {
        let name_len = match &self.name {
            FieldName::Static(index) => usize::from(STATIC_NAME_LENGTHS[index - 1]),
            FieldName::StringLiteral(text) => text.decoded_len()?,
        };
        Ok(ENTRY_OVERHEAD_BYTES + name_len + self.value.decoded_len()?)
    }

    /// Writes the field as a literal that is not added to any table.
    fn write(&self, output: &mut Vec<u8>) {
        match &self.name {
            FieldName::Static(index) => write_integer(0, 4, *index, output),
            FieldName::StringLiteral(text) => {
                output.push(0);
                text.write(output);
            }
        }
        self.value.write(output);
    }
}

impl FieldName {
    fn is_authority(&self) -> bool {
        match self {
            FieldName::Static(index) => *index == AUTHORITY_INDEX,
            FieldName::StringLiteral(text) if text.is_huffman_coded => {
                decode_huffman(&text.bytes).is_some_and(|name| name == AUTHORITY)
            }
            FieldName::StringLiteral(text) => text.bytes == AUTHORITY,
        }
    }
}

impl StringLiteral {
    fn read(input: &mut &[u8]) -> Result<StringLiteral, MalformedHeaders> {
        let is_huffman_coded = input.first().is_some_and(|byte| byte & 0x80 != 0);
        let length = read_integer(input, 7)?;
        let (bytes, remainder) = input.split_at_checked(length).ok_or(MalformedHeaders)?;
        *input = remainder;
        Ok(StringLiteral { bytes: Bytes::copy_from_slice(bytes), is_huffman_coded })
    }

    fn decoded_len(&self) -> Result<usize, MalformedHeaders> {
        if self.is_huffman_coded {
            decode_huffman(&self.bytes).map(|text| text.len()).ok_or(MalformedHeaders)
        } else {
            Ok(self.bytes.len())
        }
    }

    /// Returns whether h2 accepts the text as `:authority`. h2 parses it with the same type.
    fn is_valid_authority(&self) -> bool {
        if self.is_huffman_coded {
            decode_huffman(&self.bytes).is_some_and(|text| Authority::try_from(&text[..]).is_ok())
        } else {
            Authority::try_from(&self.bytes[..]).is_ok()
        }
    }

    fn write(&self, output: &mut Vec<u8>) {
        write_integer(if self.is_huffman_coded { 0x80 } else { 0 }, 7, self.bytes.len(), output);
        output.extend_from_slice(&self.bytes);
    }
}

/// Reads an integer that starts in the low `prefix_bits` bits of the first byte (RFC 7541, 5.1).
fn read_integer(input: &mut &[u8], prefix_bits: u32) -> Result<usize, MalformedHeaders> {
    let mut read_byte = || {
        let (byte, remainder) = input.split_first().ok_or(MalformedHeaders)?;
        *input = remainder;
        Ok(usize::from(*byte))
    };

    let prefix_max = (1 << prefix_bits) - 1;
    let mut value = read_byte()? & prefix_max;
    if value < prefix_max {
        return Ok(value);
    }

    // Three continuation bytes are enough for the length of any header block.
    for shift in [0, 7, 14] {
        let byte = read_byte()?;
        value += (byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Ok(value);
        }
    }
    Err(MalformedHeaders)
}

/// Writes an integer, with `pattern` in the high bits of its first byte (RFC 7541, 5.1).
fn write_integer(pattern: u8, prefix_bits: u32, value: usize, output: &mut Vec<u8>) {
    let prefix_max = (1 << prefix_bits) - 1;
    let low_byte = |value: usize| value.to_le_bytes()[0];
    if value < prefix_max {
        output.push(pattern | low_byte(value));
        return;
    }

    output.push(pattern | low_byte(prefix_max));
    let mut remainder = value - prefix_max;
    while remainder >= 0x80 {
        output.push(low_byte(remainder) | 0x80);
        remainder >>= 7;
    }
    output.push(low_byte(remainder));
}

/// The Huffman code as `(length in bits, number of codes)` pairs (RFC 7541, appendix B). The code
/// is canonical: codes of equal length are consecutive, and follow on from the shorter ones.
const CODE_COUNTS_BY_LENGTH: [(u32, u32); 21] = [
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
/// The symbols whose codes have at most 15 bits, in code order.
const SYMBOLS: &[u8; 95] = b"012aceiost %-./3456789=A_bdfghlmnpru:BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz\
      &*,;XZ!\"()?'+|#>\0$@[]~^}<`{";
/// Substituted for all other symbols, which never occur in hosts or header names.
const PLACEHOLDER_SYMBOL: u8 = b'\\';

/// Decodes Huffman-coded text. Returns `None` if it is invalid.
fn decode_huffman(bytes: &[u8]) -> Option<Vec<u8>> {
    let mut text = Vec::with_capacity(bytes.len() * 8 / 5);
    // Undecoded bits, beginning at the highest bit.
    let mut bits = 0_u64;
    let mut bit_count = 0;
    let mut input = bytes.iter();

    loop {
        while bit_count <= 32
            && let Some(byte) = input.next()
        {
            bits |= u64::from(*byte) << (56 - bit_count);
            bit_count += 8;
        }

        let next_symbol = decode_symbol(bits).filter(|(_, code_len)| *code_len <= bit_count);
        let Some((symbol, code_len)) = next_symbol else {
            // The last byte must be padded with ones.
            let padding = u64::MAX.checked_shl(64 - bit_count).unwrap_or_default();
            return (bit_count < 8 && bits == padding).then_some(text);
        };
        text.push(symbol);
        bits <<= code_len;
        bit_count -= code_len;
    }
}

/// Returns the symbol at the highest bits, and the length of its code.
fn decode_symbol(bits: u64) -> Option<(u8, u32)> {
    let mut first_code = 0_u64;
    let mut shorter_code_count = 0;
    let mut previous_len = 0;

    for (code_len, code_count) in CODE_COUNTS_BY_LENGTH {
        first_code <<= code_len - previous_len;
        let code = bits >> (64 - code_len);
        if code < first_code + u64::from(code_count) {
            let symbol_index = shorter_code_count + usize::try_from(code - first_code).ok()?;
            // The last code marks the end of the string and is not a symbol.
            return (symbol_index < 256)
                .then(|| (*SYMBOLS.get(symbol_index).unwrap_or(&PLACEHOLDER_SYMBOL), code_len));
        }

        first_code += u64::from(code_count);
        shorter_code_count += code_count as usize;
        previous_len = code_len;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn huffman_table_covers_entire_code_space() {
        let code_space: u64 = CODE_COUNTS_BY_LENGTH
            .iter()
            .map(|(length, count)| u64::from(*count) << (30 - length))
            .sum();
        assert_eq!(code_space, 1 << 30);
        assert_eq!(CODE_COUNTS_BY_LENGTH.iter().map(|(_, count)| count).sum::<u32>(), 257);
    }

    #[test]
    fn decode_huffman_handles_etcdctl_and_rfc_samples() {
        let cases: [(&[u8], &str); 4] = [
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

        for (bytes, text) in cases {
            assert_eq!(decode_huffman(bytes).as_deref(), Some(text.as_bytes()), "{text}");
        }
    }

    #[test]
    fn decode_huffman_rejects_invalid_padding() {
        // Padded with more than a byte, with zeros, and with the end-of-string code.
        for bytes in [&b"\xff"[..], b"\x07\xff", b"\x08", b"\xff\xff\xff\xff"] {
            assert_eq!(decode_huffman(bytes), None, "{bytes:x?}");
        }
    }
}
