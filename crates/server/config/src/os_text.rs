//! Lossless conversion between arguments or variables of the system and text.
//!
//! Settings are text, but a path may contain any bytes. Each byte that is not valid UTF-8 becomes
//! one of the last characters of Unicode, which are for private use. The conversion to a path
//! restores the bytes. So two directories whose names differ only in such a byte stay distinct.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::PathBuf;

/// Character for byte 0. Only those for 0x80 to 0xff are used.
const FIRST: u32 = 0x10_ff00;

/// Converts an argument or a variable to text.
pub fn to_text(os: &OsStr) -> String {
    let push = |text: &mut String, byte: u8| text.extend(char::from_u32(FIRST + u32::from(byte)));
    let mut text = String::with_capacity(os.len());
    for chunk in os.as_bytes().utf8_chunks() {
        for c in chunk.valid().chars() {
            match byte_of(c) {
                // The input contains one of the private characters itself. Its bytes are converted
                // one by one, so that the result is unambiguous.
                Some(_) => c.encode_utf8(&mut [0; 4]).bytes().for_each(|b| push(&mut text, b)),
                None => text.push(c),
            }
        }
        chunk.invalid().iter().for_each(|byte| push(&mut text, *byte));
    }
    text
}

/// Converts a text from [`to_text`] to the path.
pub fn to_path(text: &str) -> PathBuf {
    let mut bytes = Vec::with_capacity(text.len());
    for c in text.chars() {
        match byte_of(c) {
            Some(byte) => bytes.push(byte),
            None => bytes.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
    OsString::from_vec(bytes).into()
}

fn byte_of(c: char) -> Option<u8> {
    let byte = u32::from(c).checked_sub(FIRST)?;
    u8::try_from(byte).ok().filter(|byte| !byte.is_ascii())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_byte_comes_back() {
        let all: Vec<u8> = (1..=u8::MAX).collect();
        for bytes in [&b"plain"[..], "\u{e9}\u{10ffe9}".as_bytes(), b"d\xe9", b"d\xe8", &all] {
            let text = to_text(OsStr::from_bytes(bytes));
            assert_eq!(to_path(&text).as_os_str().as_bytes(), bytes, "{text:?}");
        }
        assert_eq!(to_text(OsStr::new("\u{e9}")), "\u{e9}", "text stays as it is");
    }
}
