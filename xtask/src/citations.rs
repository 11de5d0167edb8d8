//! Checks that comments cite only documents of this repository. Any other citation helps only the
//! people who have that document.

use std::fs;
use std::path::{Path, PathBuf};

/// Adds a fault for each comment that cites an absent document.
pub(crate) fn check(sources: &[PathBuf], documents: &[String], faults: &mut Vec<String>) {
    for path in sources {
        let text = fs::read_to_string(path).unwrap_or_default();
        let fault = |line: usize| {
            format!("{}:{}: the cited document is not in the repository", path.display(), line + 1)
        };
        faults.extend(lines_with_absent_documents(&text, documents).map(fault));
    }
}

fn lines_with_absent_documents(text: &str, documents: &[String]) -> impl Iterator<Item = usize> {
    text.lines().enumerate().filter_map(|(at, line)| {
        let comment = line.trim_start().strip_prefix("//")?;
        (missing_documents(comment, documents) > 0).then_some(at)
    })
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
    fn absent_documents_are_found() {
        let text = "//! A file (here.md).\n// The log (disk.md).\n/// Rules (semantics 4.1).\n";
        let documents = documents("docs/here.md\nsrc/lib.rs\n");
        assert_eq!(lines_with_absent_documents(text, &documents).collect::<Vec<_>>(), [1, 2]);
    }
}
