//! Names of users and roles, which are bytes in the db and text in requests.
//!
//! etcd 3.5 and 3.6 accept names that are not UTF-8. In the text of such a name, each invalid byte
//! is one of the last 128 code points, U+10FF80 to U+10FFFF, which are for private use.

use std::borrow::Cow;

/// The code point for a byte is the sum of both.
const ESCAPE_BASE: u32 = 0x10_ff00;

/// Returns the text of a stored name.
pub fn text(name: &[u8]) -> String {
    let mut text = String::with_capacity(name.len());
    for chunk in name.utf8_chunks() {
        text.push_str(chunk.valid());
        let escape = |byte: &u8| char::from_u32(ESCAPE_BASE + u32::from(*byte));
        text.extend(chunk.invalid().iter().filter_map(escape));
    }
    text
}

/// Returns the stored name of a text.
pub fn stored(text: &str) -> Cow<'_, [u8]> {
    if text.is_ascii() {
        return text.as_bytes().into();
    }
    let mut name = Vec::with_capacity(text.len());
    for letter in text.chars() {
        match u8::try_from(u32::from(letter).wrapping_sub(ESCAPE_BASE)) {
            Ok(byte) if !byte.is_ascii() => name.push(byte),
            _ => name.extend(letter.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
    name.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_comes_back() {
        for name in [&b"root"[..], "café".as_bytes(), b"caf\xe9", b"\xff\xc3", b"\xe2\x82r"] {
            assert_eq!(stored(&text(name)), name);
        }
        assert_ne!(*stored("\u{10ff72}oot"), *b"root");
    }
}
