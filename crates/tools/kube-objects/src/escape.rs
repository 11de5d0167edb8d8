//! Escapes characters that could control a terminal or disguise text (CVE-2021-25743).

use std::fmt::Write as _;

use mainstay_cli::quote::is_unsafe_to_display;

fn push_hex_escapes(output: &mut String, bytes: &[u8]) {
    for byte in bytes {
        write!(output, "\\x{byte:02x}").expect("writing to a String cannot fail");
    }
}

fn push_escaped_char(output: &mut String, character: char) {
    if is_unsafe_to_display(character) {
        push_hex_escapes(output, character.encode_utf8(&mut [0; 4]).as_bytes());
    } else {
        output.push(character);
    }
}

/// Formats a key or name as one line that is safe to print. Unsafe characters and invalid UTF-8
/// become `\xNN`. Backslashes are doubled, so escaping never makes two keys look the same.
pub fn printable(bytes: &[u8]) -> String {
    let mut output = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().replace('\\', "\\\\").chars() {
            push_escaped_char(&mut output, character);
        }
        push_hex_escapes(&mut output, chunk.invalid());
    }
    output
}

/// Like [`printable`], but keeps newlines, tabs and backslashes.
pub fn printable_text(text: &str) -> String {
    let mut output = String::with_capacity(text.len());
    for character in text.chars() {
        if matches!(character, '\n' | '\t') {
            output.push(character);
        } else {
            push_escaped_char(&mut output, character);
        }
    }
    output
}

/// Formats `value` as one line of JSON, with characters that are unsafe to print escaped.
pub fn printable_json(value: &serde_json::Value) -> String {
    escape_json_line(&value.to_string())
}

/// Replaces characters that are unsafe to print with JSON `\uNNNN` escapes.
pub(crate) fn escape_json_line(line: &str) -> String {
    let mut output = String::new();
    for character in line.chars() {
        if is_unsafe_to_display(character) {
            write!(output, "\\u{:04x}", u32::from(character))
                .expect("writing to a String cannot fail");
        } else {
            output.push(character);
        }
    }
    output
}
