//! Rules for the source that no lint checks. Each failure says what to do.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{circles, words};

/// The folders of `crates/`, lowest first. A crate may depend only on its own layer and lower ones.
const LAYERS: &[&str] =
    &["base", "consensus", "storage", "state", "edge", "tools", "operator", "check"];

/// Crates that only the layers from `edge` on may use.
const EDGE_ONLY: &[&str] = &["tokio", "tonic", "hyper", "hyper-util", "rustls", "tokio-rustls"];

const BANNED_NAMES: &[&str] =
    &["utils", "util", "common", "manager", "helpers", "core", "alloc", "std", "test"];

/// Maximum lines of a function. Longer ones are listed below, and the list may only shrink.
const FUNCTION_LINES_MAX: usize = 70;
/// Maximum lines of a file.
const FILE_LINES_MAX: usize = 1000;

/// Functions above the limit: (path suffix, function, lines). The numbers may only fall.
const LONGER_TODAY: &[(&str, &str, usize)] = &[];

/// Runs every rule. The error lists all failures.
pub(crate) fn run() -> Result<(), String> {
    let mut faults = Vec::new();
    let workspace = fs::read_to_string("Cargo.toml").map_err(|e| format!("Cargo.toml: {e}"))?;
    let sources = rust_sources();
    for path in &sources {
        let text = fs::read_to_string(path).map_err(|e| format!("{}: {e}", path.display()))?;
        check_source(path, &text, &mut faults);
        check_examples(path, &text, &mut faults);
        check_debug_assertions(path, &text, &workspace, &mut faults);
    }
    check_manifests(&mut faults);
    check_profiles(&workspace, &mut faults);
    let listed = list_files()?;
    check_names(&listed, &mut faults);
    circles::check(&sources, &mut faults);
    words::check(&sources, &words::documents(&listed), &mut faults);
    if faults.is_empty() {
        println_line(&format!("tidy: {} source files are in order", sources.len()));
        return Ok(());
    }
    faults.sort();
    Err(format!("tidy found {} faults:\n{}", faults.len(), faults.join("\n")))
}

/// Refuses a crate that `dist` would compile with the lower optimization of `release`.
fn check_profiles(manifest: &str, faults: &mut Vec<String>) {
    let crates_of = |table: &str| -> Vec<&str> {
        rows_of(manifest, table).filter_map(|row| Some(row.split_once(".opt-level")?.0)).collect()
    };
    let restored = crates_of("[profile.dist.package]");
    for name in crates_of("[profile.release.package]") {
        if !restored.contains(&name) {
            faults
                .push(format!("Cargo.toml: add `{name}.opt-level = 3` to [profile.dist.package]"));
        }
    }
}

/// Refuses a debug assertion in a crate whose test builds would leave it out.
fn check_debug_assertions(path: &Path, text: &str, manifest: &str, faults: &mut Vec<String>) {
    let folder = path.strip_prefix("crates").ok().and_then(|path| path.iter().nth(1));
    let Some(folder) = folder.filter(|_| text.contains("debug_assert")) else { return };
    let table = format!("[profile.dev.package.mainstay-{}]", folder.display());
    if !rows_of(manifest, &table).any(|row| row == "debug-assertions = true") {
        faults.push(format!("{}: needs `debug-assertions = true` in {table}", path.display()));
    }
}

/// Returns the lines of a table of `Cargo.toml`.
fn rows_of<'a>(manifest: &'a str, table: &str) -> impl Iterator<Item = &'a str> {
    let rows = manifest.lines().skip_while(move |line| *line != table).skip(1);
    rows.take_while(|line| !line.starts_with('['))
}

fn check_source(path: &Path, text: &str, faults: &mut Vec<String>) {
    let shown = path.display();
    if !text.starts_with("//!") {
        faults.push(format!("{shown}: must open with `//!` and say what the file is"));
    }
    let lines = text.lines().count();
    if lines > FILE_LINES_MAX {
        faults.push(format!("{shown}: {lines} lines; split it by story (cap {FILE_LINES_MAX})"));
    }
    for (name, length) in functions(text) {
        let cap = LONGER_TODAY
            .iter()
            .find(|(file, function, _)| path.ends_with(file) && *function == name)
            .map_or(FUNCTION_LINES_MAX, |(_, _, lines)| *lines);
        if length > cap {
            faults.push(format!("{shown}: fn {name} has {length} lines (cap {cap})"));
        }
    }
}

/// Refuses an example in a crate without doctests. Crates without examples turn doctests off,
/// because rustdoc takes a second to find none.
fn check_examples(path: &Path, text: &str, faults: &mut Vec<String>) {
    let docs = text.lines().map(str::trim_start);
    let fences = docs.filter_map(|l| l.strip_prefix("/// ```").or(l.strip_prefix("//! ```")));
    if fences.step_by(2).all(|language| language == "text") {
        return;
    }
    let manifest = path.ancestors().find_map(|dir| fs::read_to_string(dir.join("Cargo.toml")).ok());
    if manifest.is_some_and(|manifest| manifest.contains("doctest = false")) {
        faults
            .push(format!("{}: the example never runs; remove `doctest = false`", path.display()));
    }
}

/// Returns every function with its number of lines. By rustfmt's indentation, a function ends at
/// the first line with its own indentation and a brace.
fn functions(text: &str) -> Vec<(String, usize)> {
    let lines: Vec<&str> = text.lines().collect();
    let mut found = Vec::new();
    for (at, line) in lines.iter().enumerate() {
        let body = line.trim_start();
        let indent = &line[..line.len() - body.len()];
        let Some(name) = function_name(body) else { continue };
        let end = format!("{indent}}}");
        if let Some(length) = lines[at..].iter().position(|l| *l == end) {
            found.push((name.to_owned(), length + 1));
        }
    }
    found
}

fn function_name(line: &str) -> Option<&str> {
    let mut rest = line;
    for prefix in ["pub(crate) ", "pub(super) ", "pub ", "const ", "async ", "unsafe "] {
        rest = rest.strip_prefix(prefix).unwrap_or(rest);
    }
    let rest = rest.strip_prefix("fn ")?;
    // A declaration or a one-liner has no body to measure.
    if line.ends_with(';') || line.ends_with('}') {
        return None;
    }
    rest.split(['(', '<']).next()
}

fn check_manifests(faults: &mut Vec<String>) {
    for (layer_at, layer) in LAYERS.iter().enumerate() {
        for manifest in manifests(layer) {
            let Ok(text) = fs::read_to_string(&manifest) else { continue };
            let shown = manifest.display();
            for name in dependencies(&text) {
                check_dependency(&shown.to_string(), layer_at, &name, faults);
            }
        }
    }
}

fn check_dependency(shown: &str, layer_at: usize, name: &str, faults: &mut Vec<String>) {
    if layer_at < 4 && EDGE_ONLY.contains(&name) {
        faults.push(format!("{shown}: {name} is for the edge and outside it"));
    }
    let Some(ours) = name.strip_prefix("mainstay-") else { return };
    let Some(theirs) = LAYERS.iter().position(|r| Path::new("crates").join(r).join(ours).is_dir())
    else {
        faults.push(format!("{shown}: {name} lies in no layer"));
        return;
    };
    if theirs > layer_at {
        faults.push(format!("{shown}: dependencies point down, {name} lies above"));
    }
}

/// Returns the names under `[dependencies]`. Test dependencies have no restrictions.
fn dependencies(manifest: &str) -> Vec<String> {
    let mut inside = false;
    let mut names = Vec::new();
    for line in manifest.lines() {
        if line.starts_with('[') {
            inside = line == "[dependencies]";
        } else if inside
            && let Some(name) = line.split(['.', '=', ' ']).next()
            && !name.is_empty()
            && !name.starts_with('#')
        {
            names.push(name.to_owned());
        }
    }
    names
}

/// Lists the files of the repository, one per line.
fn list_files() -> Result<String, String> {
    let listed = Command::new("git").args(["ls-files"]).output().map_err(|e| e.to_string())?;
    Ok(String::from_utf8_lossy(&listed.stdout).into_owned())
}

fn check_names(listed: &str, faults: &mut Vec<String>) {
    for path in listed.lines() {
        let stem = Path::new(path).file_stem().and_then(|s| s.to_str()).unwrap_or_default();
        let in_crate = path.starts_with("crates/") && path.ends_with(".rs");
        if in_crate && BANNED_NAMES.contains(&stem) {
            faults.push(format!("{path}: name the noun, not {stem:?}"));
        }
    }
}

fn manifests(layer: &str) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(Path::new("crates").join(layer)) else { return Vec::new() };
    let mut found: Vec<PathBuf> =
        entries.filter_map(|e| Some(e.ok()?.path().join("Cargo.toml"))).collect();
    found.retain(|path| path.is_file());
    found.sort();
    found
}

fn rust_sources() -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut todo = vec![PathBuf::from("crates"), PathBuf::from("xtask"), PathBuf::from("fuzz")];
    while let Some(dir) = todo.pop() {
        let Ok(entries) = fs::read_dir(&dir) else { continue };
        for path in entries.filter_map(|e| Some(e.ok()?.path())) {
            let name = path.file_name().and_then(|n| n.to_str()).unwrap_or_default();
            if path.is_dir() && name != "generated" && name != "target" {
                todo.push(path);
            } else if name.ends_with(".rs") {
                found.push(path);
            }
        }
    }
    found.sort();
    found
}

fn println_line(line: &str) {
    use std::io::Write as _;
    // A closed standard output does not fail the check.
    let _ = writeln!(std::io::stdout(), "{line}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn functions_are_measured() {
        let text =
            "fn a() {\n    x();\n}\n\nimpl T {\n    pub fn b(&self) -> u8 {\n        1\n    }\n}\n";
        assert_eq!(functions(text), vec![("a".into(), 3), ("b".into(), 3)]);
    }

    #[test]
    fn an_unoptimized_crate_in_dist_is_a_fault() {
        let mut faults = Vec::new();
        let manifest = include_str!("../../Cargo.toml").replace("jiff.opt-level = 3", "");
        check_profiles(&manifest, &mut faults);
        assert_eq!(faults, ["Cargo.toml: add `jiff.opt-level = 3` to [profile.dist.package]"]);
    }

    #[test]
    fn a_debug_assertion_that_no_test_would_check_is_a_fault() {
        let manifest = include_str!("../../Cargo.toml");
        for (file, count) in [("crates/state/watch/src/a.rs", 0), ("crates/state/mvcc/src/a.rs", 1)]
        {
            let mut faults = Vec::new();
            check_debug_assertions(Path::new(file), "debug_assert!(a);", manifest, &mut faults);
            assert_eq!(faults.len(), count, "{file}");
        }
    }

    #[test]
    fn dependencies_stop_at_the_next_table() {
        let text = "[dependencies]\nbytes.workspace = true\ntokio = { workspace = true }\n\n[dev-dependencies]\nproptest.workspace = true\n";
        assert_eq!(dependencies(text), vec!["bytes", "tokio"]);
    }

    #[test]
    fn a_dependency_that_points_up_is_a_fault() {
        // Tests run in xtask's folder; the rule looks at crates/ from the root.
        std::env::set_current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/..")).expect("the root");
        let mut faults = Vec::new();
        check_dependency("base/types", 0, "mainstay-server", &mut faults);
        check_dependency("state/mvcc", 3, "tokio", &mut faults);
        check_dependency("edge/server", 4, "mainstay-types", &mut faults);
        assert_eq!(faults.len(), 2, "{faults:?}");
    }
}
