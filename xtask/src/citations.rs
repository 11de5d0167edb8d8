//! Checks that the tests, paths, flags and variables that documents cite exist.
//!
//! [`markdown`] finds the code and the links in a document. [`commands`] and [`names`] look them up
//! in the [`Repository`]. In Rust comments, only paths and test names are checked.

mod commands;
mod markdown;
mod names;
mod repository;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use repository::{DeadCitation, Repository};

/// Starts a comment that lists what a document cites on purpose although it does not exist here,
/// such as a flag of Helm or a removed command.
const WAIVER: &str = "<!-- tidy: external:";

/// A page that is generated from the definitions of the flags, and also lists the removed ones.
const FLAGS_PAGE: &str = "docs/reference/flags.md";

/// Reports each dead citation in `files`, which maps the tracked paths to their contents.
pub(crate) fn check(files: &BTreeMap<String, String>, violations: &mut Vec<String>) {
    let repository = Repository::new(files);
    for (path, text) in files {
        if path.ends_with(".md") {
            check_document(&repository, path, text, violations);
        } else if path.ends_with(".rs") && !path.contains("/generated/") {
            check_comments(&repository, path, text, violations);
        }
    }
}

fn check_document(repository: &Repository, path: &str, text: &str, violations: &mut Vec<String>) {
    let document = markdown::parse(text);
    for link in &document.links {
        if !names::link_exists(repository, path, &link.text) {
            violations.push(format!("{path}:{}: the link to `{}` is broken", link.line, link.text));
        }
    }

    if path == FLAGS_PAGE {
        return;
    }

    let waivers: Vec<&str> = text
        .lines()
        .filter_map(|line| line.strip_prefix(WAIVER)?.strip_suffix("-->"))
        .flat_map(str::split_whitespace)
        .collect();
    let mut unused_waivers = waivers.clone();
    for code in &document.code {
        let mut dead_citations = commands::check(repository, &code.text);
        dead_citations.extend(names::check(repository, &code.text));
        dead_citations.dedup_by(|a, b| a.name == b.name);

        for DeadCitation { kind, name } in dead_citations {
            unused_waivers.retain(|waiver| *waiver != name);
            if !waivers.contains(&name.as_str()) {
                violations.push(format!(
                    "{path}:{}: there is no {kind} `{name}`; correct it, or add `{WAIVER} NAME -->`",
                    code.line
                ));
            }
        }
    }

    for name in unused_waivers {
        violations.push(format!("{path}: remove the unused waiver for `{name}`"));
    }
}

fn check_comments(repository: &Repository, path: &str, text: &str, violations: &mut Vec<String>) {
    for (line, source) in (1..).zip(text.lines()) {
        let Some(comment) = source.trim_start().strip_prefix("//") else { continue };
        for DeadCitation { kind, name } in names::check_comment(repository, comment) {
            violations.push(format!("{path}:{line}: there is no {kind} `{name}`"));
        }
    }
}
