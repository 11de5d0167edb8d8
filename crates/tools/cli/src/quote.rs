//! Go's quoted strings (`%q`) in both directions, and etcdctl's hexadecimal bytes.

use std::fmt::Write as _;

/// Returns whether a character is a control, is invisible, or changes the direction of text.
pub fn is_harmful(letter: char) -> bool {
    letter.is_control()
        || matches!(letter, '\u{ad}' | '\u{61c}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{2069}' | '\u{feff}')
}

/// Formats bytes like Go's `%q`.
pub fn quote(bytes: &[u8]) -> String {
    let mut out = String::from("\"");
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '"' => out.push_str("\\\""),
                '\\' => out.push_str("\\\\"),
                '\x07' => out.push_str("\\a"),
                '\x08' => out.push_str("\\b"),
                '\x0c' => out.push_str("\\f"),
                '\n' => out.push_str("\\n"),
                '\r' => out.push_str("\\r"),
                '\t' => out.push_str("\\t"),
                '\x0b' => out.push_str("\\v"),
                c if c.is_ascii_control() => {
                    // Writing to a String cannot fail.
                    let _ = write!(out, "\\x{:02x}", u32::from(c));
                }
                c if is_harmful(c) => {
                    let _ = write!(out, "\\u{:04x}", u32::from(c));
                }
                c => out.push(c),
            }
        }
        for byte in chunk.invalid() {
            let _ = write!(out, "\\x{byte:02x}");
        }
    }
    out.push('"');
    out
}

/// Returns the bytes of a double-quoted Go string, or `None` if it is invalid.
pub fn unquote(quoted: &[u8]) -> Option<Vec<u8>> {
    let mut rest = quoted.strip_prefix(b"\"")?.strip_suffix(b"\"")?;
    let mut out = Vec::new();
    while let [byte, after @ ..] = rest {
        rest = after;
        match byte {
            b'"' | b'\n' => return None,
            b'\\' => unescape(&mut rest, &mut out)?,
            byte => out.push(*byte),
        }
    }
    Some(out)
}

fn unescape(rest: &mut &[u8], out: &mut Vec<u8>) -> Option<()> {
    let (letter, after) = rest.split_first()?;
    // An octal escape has no letter.
    let radix = if letter.is_ascii_digit() { 8 } else { 16 };
    *rest = if radix == 8 { rest } else { after };
    let mut code = |digits: usize| {
        let (text, after) = rest.split_at_checked(digits)?;
        *rest = after;
        u32::from_str_radix(std::str::from_utf8(text).ok()?, radix).ok()
    };
    match letter {
        b'a' => out.push(7),
        b'b' => out.push(8),
        b'f' => out.push(12),
        b'n' => out.push(b'\n'),
        b'r' => out.push(b'\r'),
        b't' => out.push(b'\t'),
        b'v' => out.push(11),
        b'\\' => out.push(b'\\'),
        b'"' => out.push(b'"'),
        b'x' => out.push(u8::try_from(code(2)?).ok()?),
        b'0'..=b'7' => out.push(u8::try_from(code(3)?).ok()?),
        b'u' | b'U' => {
            let c = char::from_u32(code(if *letter == b'u' { 4 } else { 8 })?)?;
            out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
        }
        _ => return None,
    }
    Some(())
}

/// Returns bytes for display: unchanged, or each one as `\xHH`.
pub fn display_bytes(bytes: &[u8], hex: bool) -> Vec<u8> {
    if !hex {
        return bytes.to_vec();
    }
    let mut out = String::with_capacity(bytes.len() * 4);
    for byte in bytes {
        // Writing to a String cannot fail.
        let _ = write!(out, "\\x{byte:02x}");
    }
    out.into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoting_goes_both_ways() {
        for bytes in [&b"plain"[..], b"a\"b\\c\n", "\u{e9}\u{1f600}".as_bytes(), b"\xff\x00\x7f"] {
            let quoted = quote(bytes);
            assert_eq!(unquote(quoted.as_bytes()).as_deref(), Some(bytes), "{quoted}");
        }
        assert_eq!(quote(b"\xff\x01"), r#""\xff\x01""#);
        assert_eq!(quote("a\u{202e}".as_bytes()), r#""a\u202e""#);
        assert_eq!(unquote(br#""\303\251\000""#), Some(b"\xc3\xa9\0".to_vec()));
        assert_eq!((unquote(br#""\400""#), unquote(br#""\08""#)), (None, None));
        assert_eq!(unquote(b"\"open"), None);
        assert_eq!(unquote(br#""\q""#), None);
        assert_eq!(unquote(b"\"\xe9\""), Some(b"\xe9".to_vec()), "raw bytes stay");
    }

    #[test]
    fn hexadecimal_is_per_byte() {
        assert_eq!(display_bytes(b"a\n", true), br"\x61\x0a");
    }
}
