//! Checks the source conventions that no lint covers. Each message explains how to comply.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, anyhow};

use crate::type_names::PublicTypeIndex;
use crate::{citations, import_cycles, syntax_rules};

/// The directories of `crates/`, lowest first. A crate may depend only on its own layer and lower
/// ones.
const LAYERS: &[&str] =
    &["base", "consensus", "storage", "state", "os", "net", "server", "tools", "operator", "check"];
/// Number of leading [`LAYERS`] that run in the simulator and so use no clock, thread or socket.
const PURE_LAYER_COUNT: usize = 4;

/// I/O crates, which the layers that run in the simulator must not depend on.
const IO_CRATES: &[&str] = &["tokio", "tonic", "hyper", "hyper-util", "rustls", "tokio-rustls"];

/// File names that say nothing about the contents, or that clash with a built-in crate.
const BANNED_FILE_NAMES: &[&str] =
    &["utils", "util", "common", "manager", "helpers", "core", "alloc", "std", "test"];

/// The directories whose code runs inside a member.
const MEMBER_DIRS: &[&str] = &["crates/server", "crates/net/connections", "crates/net/tls"];
/// Ways to start a thread or task whose panic would not stop an embedded member.
const UNTRACKED_SPAWN_CALLS: &[&str] =
    &["thread::spawn", "thread::Builder::new().name", "task::spawn", "tokio::spawn"];

const FILE_LINES_MAX: usize = 1000;
/// A line with this prefix and a reason exempts its file from [`FILE_LINES_MAX`].
const LONG_FILE_WAIVER: &str = "// tidy: long file:";

/// Checks every rule. The error lists all violations.
pub(crate) fn run() -> anyhow::Result<()> {
    let mut violations = Vec::new();
    let mut public_types = PublicTypeIndex::default();
    let sources = find_rust_sources();
    for path in &sources {
        let text = fs::read_to_string(path).with_context(|| path.display().to_string())?;
        check_source(path, &text, &mut violations);
        check_spawn_calls(path, &text, &mut violations);
        check_doctests_enabled(path, &text, &mut violations);

        match syn::parse_file(&text) {
            Ok(file) => {
                syntax_rules::check(path, &file, &mut violations);
                public_types.add_file(path, &file);
            }
            Err(error) => {
                let line = error.span().start().line;
                violations.push(format!("{}:{line}: syntax error: {error}", path.display()));
            }
        }
    }
    public_types.report_duplicates(&mut violations);
    check_manifests(&mut violations);

    let tracked_files = list_tracked_files()?;
    check_file_names(&tracked_files, &mut violations);
    // Binary files, such as images and test data, are treated as empty.
    let contents: BTreeMap<String, String> = tracked_files
        .lines()
        .map(|path| (path.to_owned(), fs::read_to_string(path).unwrap_or_default()))
        .collect();

    import_cycles::check(&sources, &mut violations);
    citations::check(&contents, &mut violations);

    if violations.is_empty() {
        print_line(&format!("tidy: checked {} source files", sources.len()));
        return Ok(());
    }
    violations.sort();
    Err(anyhow!("tidy found {} violations:\n{}", violations.len(), violations.join("\n")))
}

fn check_source(path: &Path, text: &str, violations: &mut Vec<String>) {
    let path = path.display();
    if !text.starts_with("//!") {
        violations.push(format!("{path}: start the file with a `//!` comment that describes it"));
    }

    let line_count = text.lines().count();
    if line_count > FILE_LINES_MAX && !has_long_file_waiver(text) {
        violations.push(format!(
            "{path}: {line_count} lines (limit {FILE_LINES_MAX}); split the file, or add \
             `{LONG_FILE_WAIVER} REASON` after its module comment"
        ));
    }
}

fn has_long_file_waiver(text: &str) -> bool {
    text.lines()
        .filter_map(|line| line.strip_prefix(LONG_FILE_WAIVER))
        .any(|reason| !reason.trim().is_empty())
}

fn check_spawn_calls(path: &Path, text: &str, violations: &mut Vec<String>) {
    let name = path.to_string_lossy();
    let is_test_file = name.contains("tests") || name.ends_with("fakes.rs");
    if is_test_file || !MEMBER_DIRS.iter().any(|dir| path.starts_with(dir)) {
        return;
    }

    let (code, _) = text.split_once("\nmod tests {").unwrap_or((text, ""));
    for call in UNTRACKED_SPAWN_CALLS.iter().filter(|call| code.contains(**call)) {
        violations.push(format!("{name}: use `mainstay_env_os::threads` instead of `{call}`"));
    }
}

/// Reports a doc example in a crate that sets `doctest = false`. Crates without examples set it
/// because rustdoc otherwise spends a second on each of them.
fn check_doctests_enabled(path: &Path, text: &str, violations: &mut Vec<String>) {
    let fences = text
        .lines()
        .map(str::trim_start)
        .filter_map(|line| line.strip_prefix("/// ```").or(line.strip_prefix("//! ```")));
    // Code fences come in pairs, and the first of each pair names the block's language.
    if fences.step_by(2).all(|language| language == "text") {
        return;
    }

    let manifest = path.ancestors().find_map(|dir| fs::read_to_string(dir.join("Cargo.toml")).ok());
    if manifest.is_some_and(|manifest| manifest.contains("doctest = false")) {
        violations
            .push(format!("{}: the example never runs; remove `doctest = false`", path.display()));
    }
}

fn check_manifests(violations: &mut Vec<String>) {
    for (layer_index, layer) in LAYERS.iter().enumerate() {
        for manifest in find_manifests(layer) {
            let Ok(text) = fs::read_to_string(&manifest) else { continue };
            let manifest_path = manifest.display();
            for name in parse_dependency_names(&text) {
                check_dependency(&manifest_path.to_string(), layer_index, &name, violations);
            }
        }
    }
}

fn check_dependency(
    manifest_path: &str,
    layer_index: usize,
    name: &str,
    violations: &mut Vec<String>,
) {
    if layer_index < PURE_LAYER_COUNT && IO_CRATES.contains(&name) {
        violations.push(format!("{manifest_path}: a simulated crate must not depend on {name}"));
    }

    let Some(crate_dir) = name.strip_prefix("mainstay-") else { return };
    let contains_crate = |layer: &&str| Path::new("crates").join(layer).join(crate_dir).is_dir();
    let Some(dependency_layer_index) = LAYERS.iter().position(contains_crate) else {
        violations.push(format!("{manifest_path}: {name} is not in any layer"));
        return;
    };
    if dependency_layer_index > layer_index {
        violations.push(format!("{manifest_path}: must not depend on {name} in a higher layer"));
    }
}

/// Returns the names under `[dependencies]`. Test dependencies have no restrictions.
fn parse_dependency_names(manifest: &str) -> Vec<String> {
    let mut is_in_dependencies = false;
    let mut names = Vec::new();
    for line in manifest.lines() {
        if line.starts_with('[') {
            is_in_dependencies = line == "[dependencies]";
        } else if is_in_dependencies
            && let Some(name) = line.split(['.', '=', ' ']).next()
            && !name.is_empty()
            && !name.starts_with('#')
        {
            names.push(name.to_owned());
        }
    }
    names
}

/// Returns the paths of all files tracked by Git, one per line.
fn list_tracked_files() -> anyhow::Result<String> {
    let output = Command::new("git").args(["ls-files"]).output()?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn check_file_names(tracked_files: &str, violations: &mut Vec<String>) {
    for path in tracked_files.lines() {
        let stem = Path::new(path).file_stem().and_then(|stem| stem.to_str()).unwrap_or_default();
        let is_crate_source = path.starts_with("crates/") && path.ends_with(".rs");
        if is_crate_source && BANNED_FILE_NAMES.contains(&stem) {
            violations.push(format!("{path}: name the file after its contents, not {stem:?}"));
        }
    }
}

fn find_manifests(layer: &str) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(Path::new("crates").join(layer)) else { return Vec::new() };
    let mut paths: Vec<PathBuf> =
        entries.filter_map(|entry| Some(entry.ok()?.path().join("Cargo.toml"))).collect();
    paths.retain(|path| path.is_file());
    paths.sort();
    paths
}

fn find_rust_sources() -> Vec<PathBuf> {
    let mut paths = Vec::new();
    let mut pending_dirs =
        vec![PathBuf::from("crates"), PathBuf::from("xtask"), PathBuf::from("fuzz")];
    while let Some(dir) = pending_dirs.pop() {
        let Ok(entries) = fs::read_dir(&dir) else { continue };
        for path in entries.filter_map(|entry| Some(entry.ok()?.path())) {
            let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            if path.is_dir() && name != "generated" && name != "target" {
                pending_dirs.push(path);
            } else if name.ends_with(".rs") {
                paths.push(path);
            }
        }
    }

    paths.sort();
    paths
}

fn print_line(line: &str) {
    use std::io::Write as _;
    // Unlike `println!`, do not panic if stdout is closed.
    let _ = writeln!(std::io::stdout(), "{line}");
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a file of `line_count` lines: a module comment, `second_line`, and blank lines.
    fn check_padded_file(second_line: &str, line_count: usize) -> Vec<String> {
        let text = format!("//! Example.\n{second_line}\n{}", "\n".repeat(line_count - 2));
        let mut violations = Vec::new();
        check_source(Path::new("example.rs"), &text, &mut violations);
        violations
    }

    #[test]
    fn spawn_check_rejects_untracked_tasks_only_in_member_code() {
        let mut violations = Vec::new();
        for path in ["crates/server/peer/src/a.rs", "crates/server/peer/tests/a.rs", "xtask/a.rs"] {
            check_spawn_calls(Path::new(path), "tokio::task::spawn_local(task)", &mut violations);
        }
        assert_eq!(violations.len(), 1, "{violations:?}");
    }

    #[test]
    fn file_at_line_limit_is_accepted() {
        assert!(check_padded_file("", FILE_LINES_MAX).is_empty());
    }

    #[test]
    fn long_file_error_mentions_waiver() {
        let violations = check_padded_file("", FILE_LINES_MAX + 1);
        assert_eq!(violations.len(), 1);
        assert!(violations[0].contains("`// tidy: long file: REASON`"), "{violations:?}");
    }

    #[test]
    fn long_file_with_waiver_is_accepted() {
        let waiver = "// tidy: long file: one table of flags";
        assert!(check_padded_file(waiver, FILE_LINES_MAX + 1).is_empty());
    }

    #[test]
    fn long_file_waiver_must_have_reason_and_be_on_separate_line() {
        for line in ["// tidy: long file: ", "//! See `// tidy: long file: REASON`."] {
            assert_eq!(check_padded_file(line, FILE_LINES_MAX + 1).len(), 1, "{line}");
        }
    }

    #[test]
    fn manifest_parser_ignores_dev_dependencies() {
        let text = "[dependencies]\nbytes.workspace = true\ntokio = { workspace = true }\n\n[dev-dependencies]\nproptest.workspace = true\n";
        assert_eq!(parse_dependency_names(text), vec!["bytes", "tokio"]);
    }

    #[test]
    fn layer_check_rejects_upward_dependencies_and_io_crates_in_simulated_code() {
        // Tests start in `xtask/`, but the rule looks for `crates/` in the workspace root.
        std::env::set_current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
            .expect("the workspace root exists");

        let mut violations = Vec::new();
        check_dependency("base/types", 0, "mainstay-client-api", &mut violations);
        check_dependency("state/mvcc", 3, "tokio", &mut violations);
        check_dependency("server/client-api", 6, "mainstay-types", &mut violations);
        assert_eq!(violations.len(), 2, "{violations:?}");
    }
}
