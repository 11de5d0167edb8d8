//! Checks that comments cite only documents in this repository, so that every reader can follow
//! the citation.

use std::fs;
use std::path::{Path, PathBuf};

/// Reports each comment that cites a missing document.
pub(crate) fn check(sources: &[PathBuf], documents: &[String], violations: &mut Vec<String>) {
    for path in sources {
        let text = fs::read_to_string(path).unwrap_or_default();
        for line_index in find_broken_citations(&text, documents) {
            violations.push(format!(
                "{}:{}: the cited document is not in the repository",
                path.display(),
                line_index + 1
            ));
        }
    }
}

/// Returns the zero-based indexes of the lines that cite a missing document.
fn find_broken_citations(text: &str, documents: &[String]) -> impl Iterator<Item = usize> {
    text.lines().enumerate().filter_map(|(line_index, line)| {
        let comment = line.trim_start().strip_prefix("//")?;
        (count_broken_citations(comment, documents) > 0).then_some(line_index)
    })
}

/// Counts the citations of missing documents in one comment line. A citation is the name of a
/// Markdown file, or a rule number in `semantics.md`.
fn count_broken_citations(comment: &str, documents: &[String]) -> usize {
    let is_path_char = |c: char| c.is_alphanumeric() || "-_./".contains(c);
    let words = comment.split(|c: char| !is_path_char(c)).map(|word| word.trim_matches(['.', '/']));
    let document_exists =
        |word: &str| documents.iter().any(|path| format!("/{path}").ends_with(&format!("/{word}")));
    let missing_file_count =
        words.filter(|word| word.ends_with(".md") && !document_exists(word)).count();

    let rule_citations = comment.match_indices("semantics").filter(|(offset, word)| {
        let following_text = comment[offset + word.len()..].trim_start_matches([',', ' ']);
        following_text.starts_with(|c: char| c.is_ascii_digit())
            || following_text.starts_with("section")
    });
    if document_exists("semantics.md") {
        missing_file_count
    } else {
        missing_file_count + rule_citations.count()
    }
}

/// Selects the Markdown files from the output of `git ls-files`.
pub(crate) fn markdown_files(tracked_files: &str) -> Vec<String> {
    let is_document =
        |path: &&str| Path::new(path).extension().is_some_and(|extension| extension == "md");
    tracked_files.lines().filter(is_document).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn citations_of_missing_documents_are_reported() {
        let text = "//! A file (here.md).\n// The log (disk.md).\n/// Rules (semantics 4.1).\n";
        let documents = markdown_files("docs/here.md\nsrc/lib.rs\n");
        assert_eq!(find_broken_citations(text, &documents).collect::<Vec<_>>(), [1, 2]);
    }
}
