//! Generates the tables of `docs/reference/metrics.md` from scrapes.
//!
//! Each program that exports metrics has a test that gives all of them a value, and passes a scrape
//! to [`assert_metrics_documented`]. A test in this module finds metrics that those tests forgot.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

const PAGE_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference/metrics.md");

#[derive(Default)]
struct MetricDescription<'a> {
    kind: &'a str,
    help: &'a str,
    labels: BTreeSet<&'a str>,
}

/// Checks that the page's table for `program` describes exactly the metrics in `scrape`, which is
/// in Prometheus' text format. Rewrites the table instead if the variable `UPDATE` is set.
///
/// # Panics
/// Panics if the table is missing or out of date.
pub fn assert_metrics_documented(program: &str, scrape: &str) {
    let page = fs::read_to_string(PAGE_PATH).expect("the page is readable");
    let marker = format!("<!-- metrics: {program} -->");
    let (before, rest) = page.split_once(&marker).expect("the page has a table for the program");
    let (documented, after) = rest.split_at(rest.find("<!-- end -->").expect("an end marker"));
    let actual = format!("\n\n{}\n\n", format_table(scrape));

    if std::env::var_os("UPDATE").is_some() {
        fs::write(PAGE_PATH, [before, &marker, &actual, after].concat()).expect("write the page");
        return;
    }
    let first_difference = documented.lines().zip(actual.lines()).find(|(old, new)| old != new);
    assert!(
        documented == actual,
        "{PAGE_PATH} is out of date (run with UPDATE=1 to regenerate it): {first_difference:#?}"
    );
}

fn format_table(scrape: &str) -> String {
    let mut lines =
        vec!["| Name and labels | Type | Meaning |".to_owned(), "| --- | --- | --- |".to_owned()];
    for (name, MetricDescription { kind, help, labels }) in parse_descriptions(scrape) {
        let labels = Vec::from_iter(labels).join(", ");
        let labels = if labels.is_empty() { labels } else { format!(" {{{labels}}}") };
        lines.push(format!("| `{name}`{labels} | {kind} | {help} |"));
    }
    lines.join("\n")
}

fn parse_descriptions(scrape: &str) -> BTreeMap<&str, MetricDescription<'_>> {
    let mut descriptions = BTreeMap::new();
    for family in scrape.split("# HELP ").skip(1) {
        let (first_line, rest) = family.split_once('\n').expect("a complete line");
        let (name, help) = first_line.split_once(' ').expect("a name and a help text");
        let mut description = MetricDescription { help, ..MetricDescription::default() };

        for line in rest.lines() {
            if let Some(kind) = line.strip_prefix(&format!("# TYPE {name} ")) {
                description.kind = kind;
            } else if let Some((_, labels)) = line.split_once('{') {
                let pairs = labels.split("\",").filter_map(|pair| pair.split_once('='));
                description.labels.extend(pairs.map(|(label, _)| label));
            }
        }
        // Every histogram has this label on its buckets.
        description.labels.remove("le");
        descriptions.insert(name, description);
    }
    descriptions
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    const METRIC_PREFIXES: [&str; 6] =
        ["etcd_", "grpc_server_", "mainstay_", "os_", "process_", "promhttp_"];

    /// Collects the string literals that are metric names from all users of `mainstay_metrics`.
    fn collect_metric_names(path: &Path, names: &mut BTreeSet<String>) {
        if path.is_dir() && !path.ends_with("check") {
            for entry in fs::read_dir(path).unwrap() {
                collect_metric_names(&entry.unwrap().path(), names);
            }
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let source = fs::read_to_string(path).unwrap();
            if source.contains("mainstay_metrics::") {
                let literals = source.split('"').filter(|literal| is_metric_name(literal));
                names.extend(literals.map(str::to_owned));
            }
        }
    }

    fn is_metric_name(literal: &str) -> bool {
        METRIC_PREFIXES.iter().any(|prefix| literal.starts_with(prefix))
            && literal.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
    }

    #[test]
    fn every_metric_in_the_source_is_documented() {
        let mut names = BTreeSet::new();
        collect_metric_names(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../.."), &mut names);
        assert!(names.contains("etcd_server_has_leader"), "the search is broken: {names:?}");

        let page = fs::read_to_string(PAGE_PATH).unwrap();
        names.retain(|name| !page.contains(&format!("\n| `{name}`")));
        assert!(
            names.is_empty(),
            "{names:?} are not in {PAGE_PATH}; give them a value in their program's test \
             `*_metrics_are_documented`, and run it with UPDATE=1"
        );
    }
}
