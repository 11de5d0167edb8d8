//! Quoting and unquoting of Go string literals (`%q`), and etcdctl's `--hex` byte format.

use std::sync::LazyLock;

/// Returns whether `character` is a control character, is invisible, or changes text direction.
pub fn is_unsafe_to_display(character: char) -> bool {
    character.is_control()
        || matches!(
            character,
            '\u{ad}' | '\u{61c}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}'
                | '\u{2060}'..='\u{2069}' | '\u{feff}'
        )
}

/// Formats bytes like Go's `%q`.
pub fn quote(bytes: &[u8]) -> String {
    let mut output = Vec::with_capacity(bytes.len() + 2);
    append_quoted(bytes, &mut output);
    String::from_utf8(output).expect("invalid UTF-8 is escaped")
}

/// Number of bytes that are copied at once if none of them needs an escape.
const BLOCK_BYTES: usize = 64;
/// Maximum length of the escapes of a block, whose last character may extend beyond it.
const ESCAPED_BLOCK_BYTES_MAX: usize = 4 * (BLOCK_BYTES + char::MAX_LEN_UTF8);

/// Appends `bytes` in the format of [`quote`].
pub fn append_quoted(bytes: &[u8], output: &mut Vec<u8>) {
    output.push(b'"');
    let mut rest = bytes;
    while !rest.is_empty() {
        let block = &rest[..rest.len().min(BLOCK_BYTES)];
        // Unlike `all`, a fold lets the compiler test many bytes at once.
        if block.iter().fold(true, |are_plain, byte| are_plain & is_plain(*byte)) {
            output.extend_from_slice(block);
            rest = &rest[block.len()..];
        } else {
            rest = append_escaped_block(rest, output);
        }
    }
    output.push(b'"');
}

/// Returns whether `byte` is an ASCII character that needs no escape.
fn is_plain(byte: u8) -> bool {
    (b' '..=b'~').contains(&byte) & (byte != b'"') & (byte != b'\\')
}

/// The padded text and its length for each byte that is not part of a longer character. In binary
/// data, a branch for each kind of byte would be mispredicted most of the time.
static BYTE_TEXTS: LazyLock<[([u8; 4], u8); 256]> = LazyLock::new(|| {
    std::array::from_fn(|index| match index as u8 {
        byte if is_plain(byte) => ([byte, 0, 0, 0], 1),
        byte @ (b'"' | b'\\') => ([b'\\', byte, 0, 0], 2),
        byte @ b'\x07'..=b'\r' => ([b'\\', b"abtnvfr"[usize::from(byte - b'\x07')], 0, 0], 2),
        byte => (hex_escape(byte), 4),
    })
});

/// Appends the characters that start in the first block of `bytes`, and returns the rest.
fn append_escaped_block<'a>(bytes: &'a [u8], output: &mut Vec<u8>) -> &'a [u8] {
    let byte_texts = &*BYTE_TEXTS;
    let mut escaped = [0; ESCAPED_BLOCK_BYTES_MAX];
    let mut escaped_len = 0;
    let mut position = 0;
    while position < bytes.len().min(BLOCK_BYTES) {
        let place = &mut escaped[escaped_len..];
        if let Some(character) = leading_multibyte_character(&bytes[position..]) {
            escaped_len += write_multibyte_character(character, place);
            position += character.len_utf8();
        } else {
            let (text, len) = byte_texts[usize::from(bytes[position])];
            place[..text.len()].copy_from_slice(&text);
            escaped_len += usize::from(len);
            position += 1;
        }
    }
    output.extend_from_slice(&escaped[..escaped_len]);
    &bytes[position..]
}

/// Returns the first character of `bytes` if it is valid UTF-8, and not ASCII.
fn leading_multibyte_character(bytes: &[u8]) -> Option<char> {
    // Such a character starts with the bits 11, and its second byte with 10.
    if u16::from_be_bytes(*bytes.first_chunk()?) & 0xc0c0 != 0xc080 {
        return None;
    }
    // Its first byte has a leading one for each of its bytes.
    let sequence = bytes.get(..bytes[0].leading_ones() as usize)?;
    str::from_utf8(sequence).ok()?.chars().next()
}

/// Writes `character` or its escape to the start of `place`, and returns the length.
fn write_multibyte_character(character: char, place: &mut [u8]) -> usize {
    if !is_unsafe_to_display(character) {
        return character.encode_utf8(place).len();
    }
    let escape = format!("\\u{:04x}", u32::from(character));
    place[..escape.len()].copy_from_slice(escape.as_bytes());
    escape.len()
}

/// Decodes a double-quoted Go string literal. Returns `None` if it is invalid.
pub fn unquote(literal: &[u8]) -> Option<Vec<u8>> {
    let mut input = literal.strip_prefix(b"\"")?.strip_suffix(b"\"")?;
    let mut output = Vec::new();
    while let [byte, tail @ ..] = input {
        input = tail;
        match byte {
            b'"' | b'\n' => return None,
            b'\\' => unescape(&mut input, &mut output)?,
            byte => output.push(*byte),
        }
    }
    Some(output)
}

/// Decodes one escape sequence from the start of `input`, whose backslash is already consumed.
fn unescape(input: &mut &[u8], output: &mut Vec<u8>) -> Option<()> {
    let (escape_char, tail) = input.split_first()?;
    // An octal escape has no prefix letter, so its first character is already a digit.
    let is_octal = escape_char.is_ascii_digit();
    if !is_octal {
        *input = tail;
    }

    let radix = if is_octal { 8 } else { 16 };
    let mut read_number = |digit_count: usize| {
        let (text, tail) = input.split_at_checked(digit_count)?;
        *input = tail;
        // `from_str_radix` accepts a leading plus sign, but Go allows only digits.
        if text.starts_with(b"+") {
            return None;
        }
        u32::from_str_radix(std::str::from_utf8(text).ok()?, radix).ok()
    };

    match escape_char {
        b'a' => output.push(7),
        b'b' => output.push(8),
        b'f' => output.push(12),
        b'n' => output.push(b'\n'),
        b'r' => output.push(b'\r'),
        b't' => output.push(b'\t'),
        b'v' => output.push(11),
        b'\\' => output.push(b'\\'),
        b'"' => output.push(b'"'),
        b'x' => output.push(u8::try_from(read_number(2)?).ok()?),
        b'0'..=b'7' => output.push(u8::try_from(read_number(3)?).ok()?),
        b'u' | b'U' => {
            let digit_count = if *escape_char == b'u' { 4 } else { 8 };
            let character = char::from_u32(read_number(digit_count)?)?;
            output.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
        }
        _ => return None,
    }
    Some(())
}

/// Appends each byte as `\xHH`.
pub fn append_hex_escapes(bytes: &[u8], output: &mut Vec<u8>) {
    output.extend(bytes.iter().flat_map(|byte| hex_escape(*byte)));
}

fn hex_escape(byte: u8) -> [u8; 4] {
    // Unlike a table, arithmetic lets the compiler convert many bytes at once.
    let to_digit = |nibble: u8| if nibble < 10 { b'0' + nibble } else { b'a' - 10 + nibble };
    [b'\\', b'x', to_digit(byte >> 4), to_digit(byte & 0xf)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quote_and_unquote_round_trip() {
        for bytes in [&b"plain"[..], b"a\"b\\c\n", "\u{e9}\u{1f600}".as_bytes(), b"\xff\x00\x7f"] {
            let literal = quote(bytes);
            assert_eq!(unquote(literal.as_bytes()).as_deref(), Some(bytes), "{literal}");
        }
    }

    #[test]
    fn quote_escapes_invalid_utf8_and_unprintable_characters() {
        assert_eq!(quote(b"\xff\x01"), r#""\xff\x01""#);
        assert_eq!(quote("a\u{202e}".as_bytes()), r#""a\u202e""#);
    }

    #[test]
    fn quote_uses_letters_for_control_characters_that_have_one() {
        assert_eq!(quote(b"\x06\x07\x08\t\n\x0b\x0c\r\x0e"), r#""\x06\a\b\t\n\v\f\r\x0e""#);
    }

    #[test]
    fn quote_resumes_after_each_byte_of_broken_sequence() {
        assert_eq!(quote(b"\xe2\x82\xc3\xa9\x80"), r#""\xe2\x82é\x80""#);
        assert_eq!(quote(b"\xed\xa0\x80\xf0\x9f"), r#""\xed\xa0\x80\xf0\x9f""#);
        assert_eq!(quote(b"\xfcabcde"), r#""\xfcabcde""#);
    }

    /// The text of a character must not depend on the block in which it starts or ends.
    #[test]
    fn quote_of_any_sequence_consists_of_quotes_of_its_parts() {
        let parts: [(&[u8], &str); 8] = [
            (b"plain text of some length ", "plain text of some length "),
            (b"a", "a"),
            (b"\"", r#"\""#),
            (b"\xff\0\xff\0\xff\0\xff", r"\xff\x00\xff\x00\xff\x00\xff"),
            (b"\xe2\x82", r"\xe2\x82"),
            ("é".as_bytes(), "é"),
            ("\u{1f600}".as_bytes(), "\u{1f600}"),
            ("\u{202e}".as_bytes(), r"\u202e"),
        ];
        for seed in 0..2_000 {
            let mut random = mainstay_types::SplitMix64::new(seed);
            // Few kinds of parts give blocks that are all plain, or all escapes.
            let kinds = [(); 3].map(|()| parts[random.next_u64() as usize % parts.len()]);
            let (bytes, texts): (Vec<_>, Vec<_>) =
                (0..seed % 100).map(|_| kinds[random.next_u64() as usize % kinds.len()]).unzip();
            assert_eq!(quote(&bytes.concat()), format!("\"{}\"", texts.concat()), "seed {seed}");
        }
    }

    #[test]
    fn unquote_accepts_octal_escapes_and_raw_bytes() {
        assert_eq!(unquote(br#""\303\251\000""#), Some(b"\xc3\xa9\0".to_vec()));
        assert_eq!(unquote(b"\"\xe9\""), Some(b"\xe9".to_vec()), "raw bytes should be preserved");
    }

    #[test]
    fn unquote_rejects_malformed_literals() {
        assert_eq!(unquote(br#""\400""#), None);
        assert_eq!(unquote(br#""\08""#), None);
        assert_eq!(unquote(b"\"open"), None);
        assert_eq!(unquote(br#""\q""#), None);
    }

    #[test]
    fn unquote_rejects_plus_sign_in_hex_escapes() {
        for literal in [r#""\x+1""#, r#""\u+041""#, r#""\U+0000041""#] {
            assert_eq!(unquote(literal.as_bytes()), None, "{literal}");
        }
    }

    #[test]
    fn hex_output_escapes_every_byte() {
        let mut output = Vec::new();
        append_hex_escapes(b"a\n\xf9", &mut output);
        assert_eq!(output, br"\x61\x0a\xf9");
    }
}
