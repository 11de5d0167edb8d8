//! Quoting for the commands that messages suggest.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;

/// Quotes a path, URL or name, so that a shell reads it back as one unchanged argument.
///
/// The result has only visible characters and single spaces, so it survives being shown in a
/// terminal or on a web page.
pub fn shell_quote(word: impl AsRef<OsStr>) -> String {
    let word = word.as_ref();
    match word.to_str() {
        Some(text) if is_plain_word(text) => text.to_owned(),
        Some(text) if is_visible(text) => format!("'{}'", text.replace('\'', r"'\''")),
        _ => format!("$'{}'", String::from_iter(word.as_bytes().iter().map(escape_byte))),
    }
}

/// Quotes a key that is the last argument of a command.
pub fn shell_quote_key(key: &[u8]) -> String {
    let argument = shell_quote(OsStr::from_bytes(key));
    // Without `--`, a key that starts with a dash would be parsed as a flag.
    if key.starts_with(b"-") { format!("-- {argument}") } else { argument }
}

fn is_plain_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"/._-:+@,=".contains(&byte)
}

fn is_plain_word(text: &str) -> bool {
    // zsh replaces `=name` with the path of that program.
    !text.is_empty() && !text.starts_with('=') && text.bytes().all(is_plain_byte)
}

fn is_visible(text: &str) -> bool {
    let is_visible_char = |c: char| c == ' ' || c.is_ascii_graphic() || c.is_alphanumeric();
    text.chars().all(is_visible_char) && !text.contains("  ")
}

fn escape_byte(byte: &u8) -> String {
    if is_plain_byte(*byte) { char::from(*byte).to_string() } else { format!("\\x{byte:02x}") }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::SplitMix64;

    /// Returns random words that consist of `pieces`.
    fn generate_words(pieces: &[Vec<u8>]) -> Vec<Vec<u8>> {
        let mut random = SplitMix64::new(1);
        let mut generate_word = || {
            let len = random.index(6);
            (0..len).flat_map(|_| pieces[random.index(pieces.len())].clone()).collect()
        };
        (0..2000).map(|_| generate_word()).collect()
    }

    fn assert_shell_reads_back(shell: &str, words: &[Vec<u8>]) {
        let mut script = String::from(r"printf '%s\0'");
        for word in words {
            let quoted_word = shell_quote(OsStr::from_bytes(word));
            assert!(is_visible(&quoted_word), "{quoted_word:?}");
            script += &format!(" {quoted_word}");
        }

        let output = Command::new(shell).arg("-c").arg(script).output().unwrap();
        let arguments = Vec::from_iter(output.stdout.split(|byte| *byte == 0));
        assert_eq!(arguments.len(), words.len() + 1, "{output:?}");
        for (argument, word) in arguments.into_iter().zip(words) {
            assert_eq!(OsStr::from_bytes(argument), OsStr::from_bytes(word));
        }
    }

    #[test]
    fn bash_reads_back_any_quoted_bytes() {
        // An argument cannot contain a null byte.
        let mut pieces = Vec::from_iter((1..=u8::MAX).map(|byte| vec![byte]));
        pieces.extend(["  ", "$(id)", "{a,b}", "é", "\u{202e}", r"\'"].map(Vec::from));
        assert_shell_reads_back("bash", &generate_words(&pieces));
    }

    #[test]
    fn any_posix_shell_reads_back_quoted_visible_text() {
        let mut pieces = Vec::from_iter((b'!'..=b'~').map(|byte| vec![byte]));
        pieces.extend(["a b", "$(id)", "${HOME}", "é", "日本", "'", r"\'"].map(Vec::from));
        assert_shell_reads_back("sh", &generate_words(&pieces));
    }

    #[test]
    fn keys_are_quoted_only_as_far_as_necessary() {
        assert_eq!(shell_quote_key(b"/registry/pods/"), "/registry/pods/");
        assert_eq!(shell_quote_key(b"/a&b;c/"), "'/a&b;c/'");
        assert_eq!(shell_quote_key(b"a';$(b)\n"), r"$'a\x27\x3b\x24\x28b\x29\x0a'");
        assert_eq!(shell_quote_key(b"--reveal"), "-- --reveal");
    }
}
