//! Reads `docs/reference/omissions.md`, whose introduction explains the notation.

use std::collections::BTreeSet;

use regex::Regex;

use super::{Observation, Surface};

const PAGE_PATH: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference/omissions.md");

/// Qualifier of entries that apply in every situation, but need not occur in any.
const OPTIONAL_QUALIFIER: &str = "depends on timing";

/// One listed name, or one listed attribute of a name.
struct Omission {
    description: String,
    name: Regex,
    /// `None` if the whole name is omitted.
    attribute: Option<Regex>,
    /// Part of a situation, [`OPTIONAL_QUALIFIER`], or empty.
    qualifier: String,
}

impl Omission {
    fn new(name: &str, attribute: Option<&str>, qualifier: &str) -> Omission {
        Omission {
            description: describe(name, attribute.unwrap_or_default()),
            name: compile_wildcards(name),
            attribute: attribute.map(compile_wildcards),
            qualifier: qualifier.to_owned(),
        }
    }

    fn is_optional(&self) -> bool {
        self.qualifier == OPTIONAL_QUALIFIER
    }

    fn covers(&self, observation: &Observation) -> bool {
        let covers_attribute = match &self.attribute {
            Some(pattern) => pattern.is_match(&observation.attribute),
            None => observation.attribute.is_empty() || self.is_optional(),
        };
        let covers_situation =
            self.is_optional() || observation.situation.contains(&self.qualifier);
        covers_attribute && covers_situation && self.name.is_match(&observation.name)
    }
}

/// The entries of one section of the page.
pub(super) struct Omissions {
    entries: Vec<Omission>,
}

impl Omissions {
    pub(super) fn read(heading: &str) -> Omissions {
        let page = std::fs::read_to_string(PAGE_PATH).expect("the page is readable");
        let section = page.split("\n## ").find(|section| section.lines().next() == Some(heading));
        Omissions::parse(section.expect("the page has the heading"))
    }

    fn parse(section: &str) -> Omissions {
        let mut entries = Vec::new();
        for row in section.lines().filter(|line| line.starts_with("| `")) {
            let (first_cell, reason) = row.split_once(" | ").expect("a row has two cells");
            assert!(reason.contains(char::is_alphabetic), "the reason is missing: {row}");
            let (_, qualifier) = first_cell.rsplit_once('`').expect("the cell has a code span");
            let qualifier = qualifier.trim_matches([' ', '(', ')']);

            for code_span in first_cell.split('`').skip(1).step_by(2) {
                let Some((name, attributes)) = code_span.split_once(" {") else {
                    entries.push(Omission::new(code_span, None, qualifier));
                    continue;
                };
                for attribute in attributes.trim_end_matches('}').split(", ") {
                    entries.push(Omission::new(name, Some(attribute), qualifier));
                }
            }
        }
        Omissions { entries }
    }

    /// Describes each of `missing` that is not listed, and each entry that covers none of them.
    pub(super) fn find_mismatches(&self, missing: &[Observation]) -> BTreeSet<String> {
        let mut mismatches = BTreeSet::new();
        for observation in missing {
            if !self.entries.iter().any(|entry| entry.covers(observation)) {
                let Observation { name, attribute, value, situation } = observation;
                let description = describe(name, attribute);
                let value =
                    if attribute.is_empty() { String::new() } else { format!(" = {value}") };
                mismatches.insert(format!("only upstream has {description}{value} ({situation})"));
            }
        }

        for entry in self.entries.iter().filter(|entry| !entry.is_optional()) {
            if !missing.iter().any(|observation| entry.covers(observation)) {
                mismatches.insert(format!("stale entry {}", entry.description));
            }
        }
        mismatches
    }
}

fn describe(name: &str, attribute: &str) -> String {
    if attribute.is_empty() { format!("`{name}`") } else { format!("`{name} {{{attribute}}}`") }
}

fn compile_wildcards(pattern: &str) -> Regex {
    let literals: Vec<String> = pattern.split('*').map(regex::escape).collect();
    Regex::new(&format!("^{}$", literals.join(".+"))).expect("the literals are escaped")
}

#[test]
fn comparison_reports_unlisted_differences_and_stale_entries() {
    let mut upstream = Surface::default();
    upstream.add("start", "ready", &[("level", "info"), ("go-os", "string")]);
    upstream.add("start", "opened", &[("level", "info")]);
    upstream.add("shutdown", "opened", &[("level", "info")]);
    upstream.add("shutdown", "closed", &[("took", "string")]);
    let mut mainstay = Surface::default();
    mainstay.add("start", "ready", &[("level", "warn")]);

    let omissions = Omissions::parse(
        "| `ready`, `ready {go-*}`, `closed {took}` | A reason |\n\
         | `opened` (start) | A reason |\n\
         | `slow` (depends on timing) | A reason |",
    );
    let mismatches = omissions.find_mismatches(&upstream.missing_from(&mainstay));
    let expected = [
        "only upstream has `closed` (shutdown)",
        "only upstream has `opened` (shutdown)",
        "only upstream has `ready {level}` = info (start)",
        "stale entry `closed {took}`",
        "stale entry `ready`",
    ];
    assert_eq!(Vec::from_iter(mismatches), expected);
}
