//! Names of users and roles, which are bytes in the db and text in requests.
//!
//! etcd 3.5 and 3.6 accept names that are not UTF-8. In the text of such a name, each invalid byte
//! is one of the last 128 code points, U+10FF80 to U+10FFFF, which are for private use. The bytes of
//! these code points themselves are escaped too, so a name has one text and a text one name.

use std::borrow::Cow;

/// The code point for a byte is the sum of both.
const ESCAPE_BASE: u32 = 0x10_ff00;

fn escaped_byte(letter: char) -> Option<u8> {
    u8::try_from(u32::from(letter).wrapping_sub(ESCAPE_BASE)).ok().filter(|byte| !byte.is_ascii())
}

/// Returns whether valid UTF-8 in these bytes may differ from its [`text`].
pub fn may_need_escapes(bytes: &[u8]) -> bool {
    bytes.windows(2).any(|pair| pair == [0xf4, 0x8f])
}

/// Returns the text of a stored name.
pub fn text(name: &[u8]) -> String {
    let mut text = String::with_capacity(name.len());
    let escape = |byte: &u8| char::from_u32(ESCAPE_BASE + u32::from(*byte));
    for chunk in name.utf8_chunks() {
        for letter in chunk.valid().chars() {
            match escaped_byte(letter) {
                Some(_) => text.extend(letter.to_string().as_bytes().iter().filter_map(escape)),
                None => text.push(letter),
            }
        }
        text.extend(chunk.invalid().iter().filter_map(escape));
    }
    text
}

/// Returns the stored name of a text. Escapes that [`text`] would not have made stand for themselves.
pub fn stored(given: &str) -> Cow<'_, [u8]> {
    if !may_need_escapes(given.as_bytes()) {
        return given.as_bytes().into();
    }
    let bytes = |letter: char| {
        escaped_byte(letter).map_or_else(|| letter.to_string().into_bytes(), |it| vec![it])
    };
    let name: Vec<u8> = given.chars().flat_map(bytes).collect();
    if text(&name) == given { name.into() } else { given.as_bytes().into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_comes_back() {
        for name in [
            &b"root"[..],
            "café".as_bytes(),
            b"caf\xe9",
            b"\xff\xc3",
            b"\xe2\x82r",
            "\u{10ffe9}".as_bytes(),
        ] {
            assert_eq!(stored(&text(name)), name);
        }
        assert_ne!(*stored("\u{10ff72}oot"), *b"root");
        assert_ne!(*stored("jos\u{10ffc3}\u{10ffa9}"), *"josé".as_bytes());
    }
}
