//! Escapes for bytes that would command a terminal, or disguise a text (CVE-2021-25743).

use std::fmt::Write as _;

use mainstay_cli::quote::is_harmful;

fn push_bytes(out: &mut String, bytes: &[u8]) {
    bytes.iter().for_each(|byte| write!(out, "\\x{byte:02x}").expect("a string takes any text"));
}

fn push(out: &mut String, letter: char) {
    if is_harmful(letter) {
        push_bytes(out, letter.encode_utf8(&mut [0; 4]).as_bytes());
    } else {
        out.push(letter);
    }
}

/// Returns a key or a name as one harmless line. Other bytes become `\xNN`, and a backslash is
/// doubled, so two keys never look equal for that reason.
pub fn printable(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        chunk.valid().replace('\\', "\\\\").chars().for_each(|letter| push(&mut out, letter));
        push_bytes(&mut out, chunk.invalid());
    }
    out
}

/// Like [`printable`], but keeps newlines, tabs and backslashes.
pub fn printable_text(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for letter in text.chars() {
        if matches!(letter, '\n' | '\t') { out.push(letter) } else { push(&mut out, letter) }
    }
    out
}

/// Returns one line of JSON, in which harmful characters are escapes too.
pub fn printable_json(value: &serde_json::Value) -> String {
    in_json(&value.to_string())
}

/// Escapes the harmful characters of one line of JSON.
pub(crate) fn in_json(line: &str) -> String {
    let mut out = String::new();
    for letter in line.chars() {
        if is_harmful(letter) {
            write!(out, "\\u{:04x}", u32::from(letter)).expect("a string takes any text");
        } else {
            out.push(letter);
        }
    }
    out
}
