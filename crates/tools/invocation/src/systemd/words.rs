//! The quoting of systemd.syntax(7), and the variables in the command lines of systemd.service(5).

use std::convert::Infallible;
use std::str::Chars;

use anyhow::{Context as _, Result, ensure};

pub(super) const WHITESPACE: [char; 4] = [' ', '\t', '\n', '\r'];

/// Splits the value of a setting such as `ExecStart=`, which can have quotes and C's escapes.
pub(crate) fn split_setting(text: &str) -> Result<Vec<String>> {
    let (words, is_quote_open) = split(text, |chars| unescape(chars).map(Some))?;
    ensure!(!is_quote_open, "a quote is not closed");
    Ok(words)
}

/// Splits the value of a `$NAME` in a command line. A backslash protects the next character.
pub(crate) fn split_value(text: &str) -> Vec<String> {
    let Ok((words, _)) = split::<Infallible>(text, |chars| Ok(chars.next()));
    words
}

/// Returns the words, and whether the text ends within quotes.
fn split<E>(
    text: &str,
    read_escape: impl Fn(&mut Chars<'_>) -> Result<Option<char>, E>,
) -> Result<(Vec<String>, bool), E> {
    let mut words = Vec::new();
    let mut current_word = None;
    let mut open_quote = None;
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        if open_quote.is_none() && WHITESPACE.contains(&c) {
            words.extend(current_word.take());
            continue;
        }

        let word: &mut String = current_word.get_or_insert_default();
        match c {
            '\\' => word.extend(read_escape(&mut chars)?),
            '\'' | '"' if open_quote.is_none() => open_quote = Some(c),
            _ if open_quote == Some(c) => open_quote = None,
            _ => word.push(c),
        }
    }
    words.extend(current_word);
    Ok((words, open_quote.is_some()))
}

/// Reads the escape sequence after a backslash.
fn unescape(chars: &mut Chars<'_>) -> Result<char> {
    let letter = chars.next().context("a backslash is followed by spaces, or by nothing")?;
    let mut read_number = |mut digits: String, len: usize, radix: u32| {
        digits.extend(chars.by_ref().take(len - digits.len()));
        let is_valid = digits.len() == len && digits.chars().all(|c| c.is_digit(radix));
        let number = u32::from_str_radix(&digits, radix).ok().filter(|_| is_valid);
        number.filter(|number| *number != 0).and_then(char::from_u32)
    };

    let character = match letter {
        'a' => Some('\x07'),
        'b' => Some('\x08'),
        'f' => Some('\x0c'),
        'n' => Some('\n'),
        'r' => Some('\r'),
        's' => Some(' '),
        't' => Some('\t'),
        'v' => Some('\x0b'),
        '\\' | '"' | '\'' => Some(letter),
        // These two stand for a byte, which is not a character unless it is ASCII.
        'x' => read_number(String::new(), 2, 16).filter(char::is_ascii),
        '0'..='7' => read_number(letter.to_string(), 3, 8).filter(char::is_ascii),
        'u' => read_number(String::new(), 4, 16),
        'U' => read_number(String::new(), 8, 16),
        _ => None,
    };
    character.with_context(|| format!("the escape `\\{letter}` is unknown"))
}

/// Returns the arguments that a word of a command line becomes.
pub(super) fn expand_variables(
    word: &str,
    look_up: &mut impl FnMut(&str) -> String,
) -> Vec<String> {
    if let Some(name) = word.strip_prefix('$').filter(|name| !name.starts_with(['{', '$'])) {
        return split_value(&look_up(name));
    }

    let mut expanded = String::new();
    let mut text = word;
    while let Some((before, after)) = text.split_once('$') {
        expanded += before;
        let reference = after.strip_prefix('{').and_then(|after| after.split_once('}'));
        // systemd does not know a shell's `${NAME:-default}`.
        if let Some((name, rest)) = reference.filter(|(name, _)| !name.contains(':')) {
            expanded += &look_up(name);
            text = rest;
        } else {
            expanded.push('$');
            text = after.strip_prefix('$').unwrap_or(after);
        }
    }
    vec![expanded + text]
}

/// Quotes a word for `ExecStart=`, whose rules are not those of a shell.
pub fn quote_for_systemd(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        return word.to_owned();
    }

    let escape = |c: char| match c {
        '%' | '$' => format!("{c}{c}"),
        '\\' | '"' => format!("\\{c}"),
        _ if c.is_ascii_control() => format!("\\x{:02x}", u32::from(c)),
        _ => c.to_string(),
    };
    format!("\"{}\"", String::from_iter(word.chars().map(escape)))
}
