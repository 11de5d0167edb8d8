//! Turns the bytes of a file into text.

use std::io;
use std::path::Path;

/// A file that is not text in a supported encoding.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line} is not UTF-8 text; save the file as UTF-8")]
pub struct NotText {
    line: usize,
}

impl From<NotText> for io::Error {
    fn from(error: NotText) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, error)
    }
}

/// Reads a file, and [decodes](decode) it.
///
/// # Errors
///
/// Fails if the file cannot be read, or is not text. The error does not name the file.
pub fn read(path: impl AsRef<Path>) -> io::Result<String> {
    Ok(decode(&std::fs::read(path)?)?)
}

/// Decodes UTF-8, or UTF-16 with a byte order mark. All line endings become `\n`. The mark is
/// removed from the start of any line, because files are also concatenated.
///
/// # Errors
///
/// Fails on any other encoding, and on a NUL, which is a sign of UTF-16 without a mark.
pub fn decode(bytes: &[u8]) -> Result<String, NotText> {
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    let text = normalize_lines(&text);

    let is_invalid = |c| c == '\0' || (is_malformed && c == char::REPLACEMENT_CHARACTER);
    match text.lines().position(|line| line.contains(is_invalid)) {
        Some(index) => Err(NotText { line: index + 1 }),
        None => Ok(text),
    }
}

/// Like [`decode`], but replaces invalid bytes. This suits a format whose values are ASCII, and
/// which should not fail because of a comment.
pub fn decode_lossy(bytes: &[u8]) -> String {
    let (text, ..) = encoding_rs::UTF_8.decode(bytes);
    normalize_lines(&text)
}

fn normalize_lines(text: &str) -> String {
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    text.split_inclusive('\n').map(|line| line.trim_start_matches('\u{feff}')).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn every_saved_form_decodes_to_same_text(
            text in "[^\0\r\u{feff}]{0,40}",
            line_ending in "\n|\r\n|\r",
        ) {
            let text = format!("{text}\n{text}\n");
            let saved = text.replace('\n', &line_ending);
            let marked = format!("\u{feff}{saved}");
            let little_endian = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big_endian = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();

            for bytes in [saved.into_bytes(), marked.into_bytes(), little_endian, big_endian] {
                prop_assert_eq!(&decode(&bytes)?, &text);
            }
        }
    }

    #[test]
    fn concatenated_files_lose_each_byte_order_mark() {
        assert_eq!(decode("\u{feff}a\r\n\u{feff}b".as_bytes()).unwrap(), "a\nb");
    }

    #[test]
    fn other_encodings_are_refused_with_line() {
        assert_eq!(decode(b"name: a\r\n# gr\xf6\xdfe\n"), Err(NotText { line: 2 }));
        assert_eq!(decode(b"a\0b\0"), Err(NotText { line: 1 }));
    }
}
