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

/// Formats a key or name as one line that is safe to print, and that no other key looks like.
/// Unsafe characters and invalid UTF-8 become `\xNN`, as does any white space other than a single
/// space between two visible characters. Backslashes are doubled.
pub fn printable(bytes: &[u8]) -> String {
    let mut output = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        let mut characters = chunk.valid().chars().peekable();
        let mut follows_visible = false;
        while let Some(character) = characters.next() {
            let precedes_visible = characters.peek().is_some_and(|next| !next.is_whitespace());
            match character {
                '\\' => output.push_str("\\\\"),
                ' ' if follows_visible && precedes_visible => output.push(' '),
                _ if character.is_whitespace() => {
                    push_hex_escapes(&mut output, character.encode_utf8(&mut [0; 4]).as_bytes());
                }
                _ => push_escaped_char(&mut output, character),
            }
            follows_visible = !character.is_whitespace();
        }
        push_hex_escapes(&mut output, chunk.invalid());
    }
    output
}

/// Reverses [`printable`]. A backslash that starts no escape stands for itself.
pub fn parse_printable(mut text: &[u8]) -> Vec<u8> {
    let parse_digit = |digit: &u8| char::from(*digit).to_digit(16);
    let mut bytes = Vec::with_capacity(text.len());
    loop {
        let (byte, rest) = match text {
            [b'\\', b'\\', rest @ ..] => (b'\\', rest),
            [b'\\', b'x', high, low, rest @ ..]
                if let Some((high, low)) = parse_digit(high).zip(parse_digit(low)) =>
            {
                ((high * 16 + low) as u8, rest)
            }
            [byte, rest @ ..] => (*byte, rest),
            [] => return bytes,
        };
        bytes.push(byte);
        text = rest;
    }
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
