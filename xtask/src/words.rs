//! Rules about the words of comments, test names and documents.
//!
//! A sentence that opens with a pronoun hides its subject. A citation of a document that is not
//! in the repository helps only the people who have that document.

use std::fs;
use std::path::{Path, PathBuf};

/// Words that may not open a comment or a test's name.
const PRONOUNS: &[&str] = &[
    "what", "whatever", "who", "whoever", "whom", "whomever", "whose", "nobody", "somebody", "it",
    "its", "that", "this", "these", "those", "they",
];

/// Words that may not open any sentence of a comment or a document.
const SENTENCE_PRONOUNS: &[&str] = &["Who", "Whoever", "What", "Nobody", "It", "Those"];

/// The record of test runs. Its dated rows are never rewritten.
const EVIDENCE: &str = "docs/evidence.md";

/// The rules. [`offences`] returns their places in this list.
const RULES: [&str; 4] = [
    "the comment opens with a pronoun: name the subject",
    "the name of the test opens with a pronoun: name the setup and the expectation",
    "the cited document is not in the repository",
    "a sentence opens with a pronoun: name the subject",
];

/// Adds a fault for each offence.
pub(crate) fn check(sources: &[PathBuf], documents: &[String], faults: &mut Vec<String>) {
    for path in sources {
        let text = fs::read_to_string(path).unwrap_or_default();
        let fault = |(rule, line): (usize, usize)| {
            format!("{}:{}: {}", path.display(), line + 1, RULES[rule])
        };
        faults.extend(offences(&text, documents).into_iter().map(fault));
    }
    for path in documents {
        let text = fs::read_to_string(path).unwrap_or_default();
        let fault = |line: usize| format!("{path}:{}: {}", line + 1, RULES[3]);
        faults.extend(document_offences(path, &text).into_iter().map(fault));
    }
}

/// Returns the offences in a file, each as an index in [`RULES`] with its line.
fn offences(text: &str, documents: &[String]) -> Vec<(usize, usize)> {
    let mut found = Vec::new();
    let (mut in_comment, mut in_test) = (false, false);
    for (at, line) in text.lines().enumerate() {
        let line = line.trim_start();
        let comment = line.strip_prefix("//").map(|rest| rest.trim_start_matches(['/', '!']));
        if let Some(comment) = comment {
            if !in_comment && opens_with_pronoun(comment.trim_start(), ' ') {
                found.push((0, at));
            } else if has_pronoun_sentence(comment) {
                found.push((3, at));
            }
            found.extend((0..missing_documents(comment, documents)).map(|_| (2, at)));
        } else if let Some(name) = line.split("fn ").nth(1) {
            if in_test && opens_with_pronoun(name, '_') {
                found.push((1, at));
            }
            in_test = false;
        } else if line.starts_with("#[") && line.contains("test") {
            in_test = true;
        }
        in_comment = comment.is_some();
    }
    found
}

/// Returns the lines of a Markdown document in which a sentence opens with a pronoun.
fn document_offences(path: &str, text: &str) -> Vec<usize> {
    let mut found = Vec::new();
    let mut in_code = false;
    for (at, line) in text.lines().enumerate() {
        in_code ^= line.trim_start().starts_with("```");
        let is_dated_row = path == EVIDENCE && line.starts_with("| 20");
        if !in_code && !is_dated_row && has_pronoun_sentence(line) {
            found.push(at);
        }
    }
    found
}

/// Returns whether a sentence in the line opens with one of [`SENTENCE_PRONOUNS`].
///
/// These words have a capital only at the start of a sentence, a heading or a table cell. Text in
/// backticks is code and does not count.
fn has_pronoun_sentence(line: &str) -> bool {
    let prose = line.split('`').step_by(2);
    let mut words = prose.flat_map(|text| text.split(|c: char| !c.is_alphanumeric()));
    words.any(|word| SENTENCE_PRONOUNS.contains(&word))
}

fn opens_with_pronoun(text: &str, separator: char) -> bool {
    let first = text.split(|c: char| c == separator || !c.is_alphanumeric()).next();
    first.is_some_and(|word| PRONOUNS.contains(&word.to_lowercase().as_str()))
}

/// How many documents a line cites that the repository does not have: Markdown files by their
/// names, and `semantics.md` by the numbers of its rules.
fn missing_documents(comment: &str, documents: &[String]) -> usize {
    let is_name = |c: char| c.is_alphanumeric() || "-_./".contains(c);
    let words = comment.split(|c: char| !is_name(c)).map(|word| word.trim_matches(['.', '/']));
    let here =
        |word: &str| documents.iter().any(|path| format!("/{path}").ends_with(&format!("/{word}")));
    let cited = words.filter(|word| word.ends_with(".md") && !here(word)).count();
    let rules = comment.match_indices("semantics").filter(|(at, word)| {
        let next = comment[at + word.len()..].trim_start_matches([',', ' ']);
        next.starts_with(|c: char| c.is_ascii_digit()) || next.starts_with("section")
    });
    if here("semantics.md") { cited } else { cited + rules.count() }
}

/// The paths of all documents of the repository.
pub(crate) fn documents(listed: &str) -> Vec<String> {
    let is_document = |path: &&str| Path::new(path).extension().is_some_and(|e| e == "md");
    listed.lines().filter(is_document).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pronouns_and_absent_documents_are_found() {
        let text = "//! What a file is.\n//! It goes on.\n\n// The log (disk.md, docs/here.md).\n\
                    #[test]\nfn who_waits() {}\nfn what_helps() {}\n/// Rules (semantics 4.1).\n\
                    #[test]\nfn whole_words_count() {}\n// Whole words.\n";
        let documents = documents("docs/here.md\nsrc/lib.rs\n");
        assert_eq!(offences(text, &documents), [(0, 0), (3, 1), (2, 3), (1, 5), (2, 7)]);
    }

    #[test]
    fn documents_are_checked_without_code_and_dated_rows() {
        let text = "# What works\nA log. **It** grows.\nItems, `It`, and\nwhat follows.\n\
                    ```\nWho\n```\n| 2026-12-20 | Nobody ran |\n";
        assert_eq!(document_offences("README.md", text), [0, 1, 7]);
        assert_eq!(document_offences(EVIDENCE, text), [0, 1]);
    }
}
