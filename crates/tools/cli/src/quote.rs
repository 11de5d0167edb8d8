//! Quoting and unquoting of Go string literals (`%q`), and etcdctl's `--hex` byte format.

use std::fmt::Write as _;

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
    let mut output = String::from("\"");
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '"' => output.push_str("\\\""),
                '\\' => output.push_str("\\\\"),
                '\x07' => output.push_str("\\a"),
                '\x08' => output.push_str("\\b"),
                '\x0c' => output.push_str("\\f"),
                '\n' => output.push_str("\\n"),
                '\r' => output.push_str("\\r"),
                '\t' => output.push_str("\\t"),
                '\x0b' => output.push_str("\\v"),
                character if character.is_ascii_control() => {
                    // Writing to a String cannot fail.
                    let _ = write!(output, "\\x{:02x}", u32::from(character));
                }
                character if is_unsafe_to_display(character) => {
                    let _ = write!(output, "\\u{:04x}", u32::from(character));
                }
                character => output.push(character),
            }
        }

        for byte in chunk.invalid() {
            let _ = write!(output, "\\x{byte:02x}");
        }
    }

    output.push('"');
    output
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

/// Formats each byte as `\xHH` if `use_hex` is set, and otherwise returns the bytes unchanged.
pub fn display_bytes(bytes: &[u8], use_hex: bool) -> Vec<u8> {
    if !use_hex {
        return bytes.to_vec();
    }

    let mut output = String::with_capacity(bytes.len() * 4);
    for byte in bytes {
        // Writing to a String cannot fail.
        let _ = write!(output, "\\x{byte:02x}");
    }
    output.into_bytes()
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
        assert_eq!(display_bytes(b"a\n", true), br"\x61\x0a");
    }
}
