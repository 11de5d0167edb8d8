//! Lossless conversion between OS strings (arguments and environment variables) and `String`.
//!
//! Settings are strings, but a path may contain arbitrary bytes. Each byte that is not valid UTF-8
//! is escaped as a private-use character at the end of the Unicode range, and restored when the
//! string is converted to a path. Directories whose names differ only in such a byte stay distinct.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::PathBuf;

/// Byte `b` is escaped as the code point `ESCAPE_BASE + b`. Only non-ASCII bytes are escaped.
const ESCAPE_BASE: u32 = 0x10_ff00;

/// Converts an OS string to a `String`, escaping bytes that are not valid UTF-8.
pub fn escape_os_str(os_str: &OsStr) -> String {
    let mut text = String::with_capacity(os_str.len());
    for chunk in os_str.as_bytes().utf8_chunks() {
        for c in chunk.valid().chars() {
            if unescape_byte(c).is_some() {
                // The input contains a character that looks like an escape. Escape its UTF-8
                // bytes, so that the result is unambiguous.
                push_escaped_bytes(&mut text, c.encode_utf8(&mut [0; 4]).as_bytes());
            } else {
                text.push(c);
            }
        }
        push_escaped_bytes(&mut text, chunk.invalid());
    }
    text
}

/// Converts a string from [`escape_os_str`] to a path, restoring the escaped bytes.
pub fn unescape_path(text: &str) -> PathBuf {
    let mut bytes = Vec::with_capacity(text.len());
    for c in text.chars() {
        match unescape_byte(c) {
            Some(byte) => bytes.push(byte),
            None => bytes.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
    OsString::from_vec(bytes).into()
}

fn push_escaped_bytes(text: &mut String, bytes: &[u8]) {
    for &byte in bytes {
        text.extend(char::from_u32(ESCAPE_BASE + u32::from(byte)));
    }
}

/// Returns the byte that `c` stands for, or `None` if `c` is not an escape.
fn unescape_byte(c: char) -> Option<u8> {
    let byte = u32::from(c).checked_sub(ESCAPE_BASE)?;
    u8::try_from(byte).ok().filter(|byte| !byte.is_ascii())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn os_string_escaping_round_trips_arbitrary_bytes() {
        let all_bytes: Vec<u8> = (1..=u8::MAX).collect();
        for bytes in [&b"plain"[..], "\u{e9}\u{10ffe9}".as_bytes(), b"d\xe9", b"d\xe8", &all_bytes]
        {
            let text = escape_os_str(OsStr::from_bytes(bytes));
            assert_eq!(unescape_path(&text).as_os_str().as_bytes(), bytes, "{text:?}");
        }
        assert_eq!(escape_os_str(OsStr::new("\u{e9}")), "\u{e9}", "valid UTF-8 must not change");
    }
}
