//! Converts user and role names, which are bytes in the database but strings in requests.
//!
//! etcd 3.5 and 3.6 accept names that are not UTF-8. To represent such a name as a string, each
//! invalid byte is escaped as one of the private-use code points U+10FF80 to U+10FFFF. If a name
//! contains these code points, their bytes are escaped too, so that the conversion is reversible.

use std::borrow::Cow;

/// A byte is escaped as the code point `ESCAPE_BASE + byte`.
const ESCAPE_BASE: u32 = 0x10_ff00;

/// Returns the byte that `character` represents, or `None` if it is not an escape.
fn unescape_byte(character: char) -> Option<u8> {
    u8::try_from(u32::from(character).wrapping_sub(ESCAPE_BASE))
        .ok()
        .filter(|byte| !byte.is_ascii())
}

/// Returns whether `bytes` may contain valid UTF-8 that nevertheless needs escaping.
pub fn may_need_escapes(bytes: &[u8]) -> bool {
    // The UTF-8 encoding of every escape starts with these two bytes.
    bytes.windows(2).any(|pair| pair == [0xf4, 0x8f])
}

/// Converts a stored name to a string, escaping any invalid UTF-8.
pub fn escape_name(name: &[u8]) -> String {
    let mut escaped_name = String::with_capacity(name.len());
    let escape = |byte: &u8| char::from_u32(ESCAPE_BASE + u32::from(*byte));

    for chunk in name.utf8_chunks() {
        for character in chunk.valid().chars() {
            match unescape_byte(character) {
                Some(_) => {
                    escaped_name.extend(character.to_string().as_bytes().iter().filter_map(escape))
                }
                None => escaped_name.push(character),
            }
        }
        escaped_name.extend(chunk.invalid().iter().filter_map(escape));
    }
    escaped_name
}

/// Reverses [`escape_name`]. A string that `escape_name` cannot produce is returned unchanged.
pub fn unescape_name(escaped_name: &str) -> Cow<'_, [u8]> {
    if !may_need_escapes(escaped_name.as_bytes()) {
        return escaped_name.as_bytes().into();
    }

    let unescape_char = |character: char| {
        unescape_byte(character)
            .map_or_else(|| character.to_string().into_bytes(), |byte| vec![byte])
    };
    let name: Vec<u8> = escaped_name.chars().flat_map(unescape_char).collect();
    if escape_name(&name) == escaped_name { name.into() } else { escaped_name.as_bytes().into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_escaping_round_trips_and_ignores_non_canonical_escapes() {
        for name in [
            &b"root"[..],
            "café".as_bytes(),
            b"caf\xe9",
            b"\xff\xc3",
            b"\xe2\x82r",
            "\u{10ffe9}".as_bytes(),
        ] {
            assert_eq!(unescape_name(&escape_name(name)), name);
        }

        assert_ne!(*unescape_name("\u{10ff72}oot"), *b"root");
        assert_ne!(*unescape_name("jos\u{10ffc3}\u{10ffa9}"), *"josé".as_bytes());
    }
}
