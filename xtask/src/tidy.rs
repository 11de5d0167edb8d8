//! Rules for the source that no lint checks. Each failure says what to do.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, anyhow};

use crate::{circles, citations};

/// The directories of `crates/`, lowest first. A crate may depend only on its own layer and lower
/// ones.
const LAYERS: &[&str] =
    &["base", "consensus", "storage", "state", "os", "net", "server", "tools", "operator", "check"];
/// Number of layers that the simulator runs. They have no clock, thread or socket.
const PURE_LAYERS: usize = 4;

/// Crates that the pure layers must not use.
const IO_CRATES: &[&str] = &["tokio", "tonic", "hyper", "hyper-util", "rustls", "tokio-rustls"];

const BANNED_NAMES: &[&str] =
    &["utils", "util", "common", "manager", "helpers", "core", "alloc", "std", "test"];

/// Phrases that etcd's documents do not use, and what they say instead.
const WORDING: &[(&str, &str)] = &[
    ("Go's etcd", "upstream etcd"),
    ("member of Go", "upstream member"),
    ("Go member", "upstream member"),
    (" mended", "fixed"),
    ("once a second", "once per second"),
    ("puts a second", "puts per second"),
    ("requests a second", "requests per second"),
    ("writes a second", "writes per second"),
];

/// Maximum lines of a file.
const FILE_LINES_MAX: usize = 1000;

/// Runs every rule. The error lists all failures.
pub(crate) fn run() -> anyhow::Result<()> {
    let mut faults = Vec::new();
    let sources = rust_sources();
    for path in &sources {
        let text = fs::read_to_string(path).with_context(|| path.display().to_string())?;
        check_source(path, &text, &mut faults);
        check_examples(path, &text, &mut faults);
    }
    check_manifests(&mut faults);
    let listed = list_files()?;
    check_names(&listed, &mut faults);
    for path in listed.lines().filter(|path| *path != file!()) {
        // Pictures and test data are not text.
        check_wording(path, &fs::read_to_string(path).unwrap_or_default(), &mut faults);
    }
    circles::check(&sources, &mut faults);
    citations::check(&sources, &citations::documents(&listed), &mut faults);
    if faults.is_empty() {
        println_line(&format!("tidy: {} source files are in order", sources.len()));
        return Ok(());
    }
    faults.sort();
    Err(anyhow!("tidy found {} faults:\n{}", faults.len(), faults.join("\n")))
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
}

fn check_wording(path: &str, text: &str, faults: &mut Vec<String>) {
    for (phrase, usual) in WORDING.iter().filter(|(phrase, _)| text.contains(phrase)) {
        faults.push(format!("{path}: write {usual:?}, not {:?}", phrase.trim()));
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
    if layer_at < PURE_LAYERS && IO_CRATES.contains(&name) {
        faults.push(format!("{shown}: the simulator runs this crate, and cannot run {name}"));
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
fn list_files() -> anyhow::Result<String> {
    let listed = Command::new("git").args(["ls-files"]).output()?;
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
    fn dependencies_stop_at_the_next_table() {
        let text = "[dependencies]\nbytes.workspace = true\ntokio = { workspace = true }\n\n[dev-dependencies]\nproptest.workspace = true\n";
        assert_eq!(dependencies(text), vec!["bytes", "tokio"]);
    }

    #[test]
    fn a_dependency_that_points_up_is_a_fault() {
        // Tests run in xtask's directory; the rule looks at crates/ from the root.
        std::env::set_current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/..")).expect("the root");
        let mut faults = Vec::new();
        check_dependency("base/types", 0, "mainstay-client-api", &mut faults);
        check_dependency("state/mvcc", 3, "tokio", &mut faults);
        check_dependency("server/client-api", 6, "mainstay-types", &mut faults);
        assert_eq!(faults.len(), 2, "{faults:?}");
    }
}
