//! Checks links, and the words that look like a path, a variable or a Rust name.

use super::markdown;
use super::repository::{DeadCitation, Repository, contains_word, is_placeholder};

/// A file with one of these extensions is taken for ours, whatever its directory.
const SOURCE_EXTENSIONS: &[&str] = &[".rs", ".md"];
/// The lists of exported and omitted metrics, which tests compare with running members.
const METRIC_PAGES: &[&str] = &["docs/reference/metrics.md", "docs/reference/omissions.md"];

/// Returns the dead names in inline code or a command line.
pub(super) fn check(repository: &Repository, code: &str) -> Vec<DeadCitation> {
    let mut dead_citations = Vec::new();
    for word in split_words(code) {
        let kind = if is_dead_path(repository, word) {
            "path"
        } else if is_dead_variable(repository, word.trim_matches(['$', '{', '}'])) {
            "variable"
        } else if is_dead_rust_path(repository, word) || is_dead_identifier(repository, word) {
            "test or item"
        } else if word == code && is_dead_package(repository, word) {
            "package"
        } else {
            continue;
        };
        dead_citations.push(DeadCitation { kind, name: word.to_owned() });
    }
    dead_citations
}

/// Returns the dead names in a line of a Rust comment. Comments often cite upstream's source, so
/// only the words that are clearly ours count.
pub(super) fn check_comment(repository: &Repository, comment: &str) -> Vec<DeadCitation> {
    let mut dead_citations = Vec::new();
    for word in split_words(comment).map(|word| word.trim_end_matches(['.', ':'])) {
        let is_path = is_source_file(word)
            || ["crates/", "docs/", "deploy/", ".ci/"].iter().any(|dir| word.starts_with(dir));
        if is_path && is_dead_path(repository, word) {
            dead_citations.push(DeadCitation { kind: "path", name: word.to_owned() });
        } else if word.matches('_').count() >= 4 && is_dead_identifier(repository, word) {
            dead_citations.push(DeadCitation { kind: "test or item", name: word.to_owned() });
        }
    }
    dead_citations
}

/// Returns whether the file and the heading that `document` links to exist. URLs are not checked.
pub(super) fn link_exists(repository: &Repository, document: &str, link: &str) -> bool {
    if link.contains(':') {
        return true;
    }

    let (relative_path, anchor) = link.split_once('#').unwrap_or((link, ""));
    let mut components: Vec<&str> = document.split('/').collect();
    if !relative_path.is_empty() {
        components.pop();
    }
    for component in relative_path.split('/').filter(|name| !["", "."].contains(name)) {
        if component != ".." {
            components.push(component);
        } else if components.pop().is_none() {
            return false;
        }
    }

    let path = components.join("/");
    match repository.files.get(&path) {
        Some(_) if anchor.is_empty() || !path.ends_with(".md") => true,
        Some(text) => markdown::parse(text).anchors.iter().any(|heading| heading == anchor),
        None => is_directory(repository, &path),
    }
}

fn split_words(text: &str) -> impl Iterator<Item = &str> {
    text.split([' ', '`', '"', '\'', '(', ')', '[', ']', '=', ',', ';', '|', '#', '!'])
}

fn is_source_file(word: &str) -> bool {
    SOURCE_EXTENSIONS.iter().any(|extension| word.ends_with(extension) && word != *extension)
}

fn is_directory(repository: &Repository, path: &str) -> bool {
    let prefix = format!("{path}/");
    let next_file = repository.files.range(prefix.clone()..).next();
    next_file.is_some_and(|(path, _)| path.starts_with(&prefix))
}

/// A path is ours if it names a source file, or starts in the root, a layer or a crate. It may
/// omit leading directories, and is checked up to its first placeholder.
fn is_dead_path(repository: &Repository, word: &str) -> bool {
    let word = match word.rsplit_once(':') {
        Some((file, line)) if line.parse::<u32>().is_ok() => file,
        _ => word,
    };
    let path = word.trim_start_matches("./").trim_start_matches("../");
    let starts_in_repository = path.split_once('/').is_some_and(|(dir, _)| {
        ["src", "tests"].contains(&dir)
            || is_directory(repository, dir)
            || is_directory(repository, &format!("crates/{dir}"))
    });
    if path.starts_with('/')
        || path.contains(':')
        || !(starts_in_repository || is_source_file(path))
    {
        return false;
    }

    let is_literal = |name: &&str| {
        // Capitals are common in the names of documents and manifests.
        let may_have_capitals = name.ends_with(".md") || name.ends_with(".toml");
        !is_placeholder(name) || (may_have_capitals && !name.contains('*'))
    };
    let components: Vec<&str> = path.split_terminator('/').take_while(is_literal).collect();
    let infix = format!("/{}/", components.join("/"));
    !components.is_empty()
        && !repository.files.keys().any(|file| format!("/{file}/").contains(&infix))
}

fn is_dead_variable(repository: &Repository, word: &str) -> bool {
    let name = word.split(['/', ':', '}']).next().unwrap_or(word);
    name.starts_with("MAINSTAY_")
        && !name.ends_with('*')
        && !contains_word(&repository.identifiers, name)
}

/// Other things share the prefix of our packages, so any use in the code counts.
fn is_dead_package(repository: &Repository, word: &str) -> bool {
    word.starts_with("mainstay-")
        && !is_placeholder(word)
        && repository.package(word).is_none()
        && !repository.code.values().any(|text| contains_word(text, word))
}

/// `parent::name` must select a test, occur in the code, or name something in a file that belongs
/// to the module or mentions the type.
fn is_dead_rust_path(repository: &Repository, word: &str) -> bool {
    let word = word.trim_end_matches('*');
    let Some((parents, name)) = word.rsplit_once("::") else { return false };
    let is_ipv6_address = word.chars().all(|c| c.is_ascii_hexdigit() || c == ':');
    let is_rust_path = word.chars().all(|c| c.is_alphanumeric() || "_:".contains(c))
        && parents.contains(char::is_lowercase)
        && !is_ipv6_address;
    if !is_rust_path || repository.tests().any(|test| test.name.contains(word)) {
        return false;
    }

    let is_in_file = repository.code.iter().any(|(path, text)| {
        let is_in_parent = |parent: &str| {
            if parent.starts_with(char::is_uppercase) {
                contains_word(text, parent)
            } else {
                contains_word(&path.replace('-', "_"), parent.trim_start_matches("mainstay_"))
            }
        };
        !name.is_empty() && parents.split("::").all(is_in_parent) && contains_word(text, name)
    });
    !is_in_file && !repository.code.values().any(|text| contains_word(text, word))
}

/// A name of three or more words in snake case must occur in the code, if only as a part of a
/// longer one. The names of metrics are composed at run time, so they must be in [`METRIC_PAGES`].
fn is_dead_identifier(repository: &Repository, word: &str) -> bool {
    let name = word.trim_matches('*');
    let mut metric_pages = METRIC_PAGES.iter().filter_map(|path| repository.files.get(*path));
    name.matches('_').count() >= 2
        && name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_')
        && !repository.identifiers.contains(name)
        && !metric_pages.any(|page| page.contains(name.trim_end_matches("_bucket")))
}
