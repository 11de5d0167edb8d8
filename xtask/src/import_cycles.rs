//! Detects import cycles among the modules of a crate, since such modules can only be understood
//! together.
//!
//! Only top-level `use crate::…;` statements count as imports. Re-exports are followed to the
//! module that defines the item, so importing through the crate root does not hide a cycle. Tests
//! are exempt.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// Maximum number of modules in one import cycle.
const CYCLE_MODULES_MAX: usize = 3;

/// Maximum length of a chain of re-exports to follow.
const REEXPORT_DEPTH_MAX: usize = 8;

/// A crate's source code by module path, such as `storage::committer`. The root's path is empty.
type ModuleSources = BTreeMap<String, String>;

/// Reports each import cycle that involves too many modules.
pub(crate) fn check(sources: &[PathBuf], violations: &mut Vec<String>) {
    let mut crates: BTreeMap<String, ModuleSources> = BTreeMap::new();
    for path in sources {
        if let Some((crate_dir, module)) = split_module_path(path) {
            let source = fs::read_to_string(path).unwrap_or_default();
            crates.entry(crate_dir).or_default().insert(module, source);
        }
    }

    for (crate_dir, modules) in &crates {
        for cycle in find_cycles(modules) {
            violations.push(format!(
                "{crate_dir}: more than {CYCLE_MODULES_MAX} modules form an import cycle. \
                 Move the types that they share into a file of their own: {}",
                cycle.join(", ")
            ));
        }
    }
}

/// Splits a file path into the crate directory and the module path. Returns `None` for tests.
fn split_module_path(path: &Path) -> Option<(String, String)> {
    let path = path.to_str()?.strip_suffix(".rs")?;
    let (crate_dir, module) = path.split_once("/src/")?;
    let mut names: Vec<&str> = module.split('/').collect();
    if names.contains(&"tests") {
        return None;
    }

    if let Some(&("lib" | "main" | "mod")) = names.last() {
        names.pop();
    }
    Some((crate_dir.to_owned(), names.join("::")))
}

/// Returns the strongly connected components of the import graph that have more than
/// [`CYCLE_MODULES_MAX`] modules.
fn find_cycles(modules: &ModuleSources) -> Vec<Vec<&str>> {
    let uses: BTreeMap<&str, Vec<Import>> =
        modules.iter().map(|(module, source)| (module.as_str(), parse_imports(source))).collect();

    let mut reexports = BTreeMap::new();
    for (module, uses) in &uses {
        for Import { path, name, .. } in uses.iter().filter(|import| import.is_public) {
            let target = match path.strip_prefix("crate::") {
                Some(target) => target.to_owned(),
                None => join_module_path(module, path.trim_start_matches("self::")),
            };
            reexports.insert(join_module_path(module, name), target);
        }
    }

    let mut imports: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (module, uses) in &uses {
        let paths = uses.iter().filter_map(|import| import.path.strip_prefix("crate::"));
        let targets = paths.map(|path| find_defining_module(modules, &reexports, path));
        imports.insert(module, targets.filter(|target| target != module).collect());
    }

    let reachable_by_module: BTreeMap<&str, BTreeSet<&str>> =
        imports.keys().map(|module| (*module, transitive_imports(&imports, module))).collect();
    let mut cycles = BTreeSet::new();
    for (module, reachable_modules) in &reachable_by_module {
        let cycle = reachable_modules
            .iter()
            .copied()
            .filter(|other_module| reachable_by_module[other_module].contains(module));
        cycles.insert(cycle.collect::<Vec<&str>>());
    }
    cycles.into_iter().filter(|cycle| cycle.len() > CYCLE_MODULES_MAX).collect()
}

/// Returns all modules that `start_module` imports, directly or indirectly.
fn transitive_imports<'a>(
    imports: &BTreeMap<&'a str, BTreeSet<&'a str>>,
    start_module: &str,
) -> BTreeSet<&'a str> {
    let mut visited_modules = BTreeSet::new();
    let mut pending_modules: Vec<&str> = imports[start_module].iter().copied().collect();
    while let Some(module) = pending_modules.pop() {
        if visited_modules.insert(module) {
            pending_modules.extend(&imports[module]);
        }
    }
    visited_modules
}

/// Follows re-exports to the module that defines the item at `path`.
fn find_defining_module<'a>(
    modules: &'a ModuleSources,
    reexports: &BTreeMap<String, String>,
    path: &str,
) -> &'a str {
    let mut path = path.to_owned();
    for _ in 0..REEXPORT_DEPTH_MAX {
        let mut prefixes =
            path.match_indices("::").map(|(offset, _)| &path[..offset]).collect::<Vec<_>>();
        prefixes.push(&path);
        let reexport = prefixes.iter().find_map(|prefix| {
            let target = reexports.get(*prefix).filter(|target| target != prefix)?;
            (!modules.contains_key(*prefix)).then_some((*prefix, target))
        });
        let Some((prefix, target)) = reexport else { break };
        path = format!("{target}{}", &path[prefix.len()..]);
    }

    // The item belongs to the longest prefix of its path that is a module.
    let mut module = path.as_str();
    loop {
        if let Some((module_path, _)) = modules.get_key_value(module) {
            return module_path;
        }
        module = module.rsplit_once("::").map_or("", |(parent, _)| parent);
        if module.is_empty() {
            return "";
        }
    }
}

fn join_module_path(module: &str, name: &str) -> String {
    if module.is_empty() { name.to_owned() } else { format!("{module}::{name}") }
}

/// One name that a `use` statement brings into scope.
struct Import {
    path: String,
    /// The alias after `as`, or else the last segment of the path.
    name: String,
    /// Whether the statement is a re-export.
    is_public: bool,
}

/// Parses the top-level `use` statements that precede the test module.
fn parse_imports(source: &str) -> Vec<Import> {
    let source = source.split("\n#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let mut imports = Vec::new();
    let mut unparsed_source = source;
    while !unparsed_source.is_empty() {
        let line = unparsed_source.lines().next().unwrap_or_default();
        let (is_public, use_keyword_match) = match line.strip_prefix("pub") {
            Some(use_keyword_match) => (
                true,
                use_keyword_match
                    .split_once("use ")
                    .filter(|(scope, _)| is_visibility_suffix(scope)),
            ),
            None => (false, line.split_once("use ").filter(|(prefix, _)| prefix.is_empty())),
        };

        if use_keyword_match.is_some()
            && let Some((statement, remainder)) = unparsed_source.split_once(';')
            && let Some((_, tree)) = statement.split_once("use ")
        {
            let tree: String = tree.split_whitespace().collect::<Vec<_>>().join(" ");
            expand_use_tree("", &tree, &mut |path, name| {
                imports.push(Import { path: path.to_owned(), name: name.to_owned(), is_public });
            });
            unparsed_source = remainder;
        } else {
            unparsed_source =
                unparsed_source.split_once('\n').map_or("", |(_, remainder)| remainder);
        }
    }
    imports
}

/// Returns whether `text` can appear between `pub` and `use`, like `(crate) `.
fn is_visibility_suffix(text: &str) -> bool {
    text == " " || (text.starts_with('(') && text.ends_with(") "))
}

/// Calls `on_import` with the full path and local name of each leaf in a use tree such as
/// `a::{b, c::{d, e as f}}`.
fn expand_use_tree(prefix: &str, tree: &str, on_import: &mut dyn FnMut(&str, &str)) {
    let Some((common_path, subtrees)) = tree.split_once('{') else {
        let (path, alias) = tree.split_once(" as ").unwrap_or((tree, ""));
        let path = format!("{prefix}{path}");
        let path = path.trim_end_matches("::self");
        let last_segment = path.rsplit("::").next().unwrap_or_default();
        return on_import(path, if alias.is_empty() { last_segment } else { alias });
    };

    let prefix = format!("{prefix}{}", common_path.trim());
    let subtrees = subtrees.trim_end().strip_suffix('}').unwrap_or(subtrees);
    let mut depth = 0;
    let mut item_start = 0;
    for (offset, character) in subtrees.char_indices().chain([(subtrees.len(), ',')]) {
        match character {
            '{' => depth += 1,
            '}' => depth -= 1,
            ',' if depth == 0 => {
                if !subtrees[item_start..offset].trim().is_empty() {
                    expand_use_tree(&prefix, subtrees[item_start..offset].trim(), on_import);
                }
                item_start = offset + 1;
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn module_sources(files: &[(&str, &str)]) -> ModuleSources {
        files.iter().map(|(module, source)| ((*module).to_owned(), (*source).to_owned())).collect()
    }

    #[test]
    fn cycle_detection_follows_nested_imports_and_reexports() {
        let mut modules = module_sources(&[
            ("", "mod a;\npub use a::{Item, b::Other as Name};\n"),
            ("a", "use std::sync::Arc;\nuse crate::{\n    c::{self, Thing},\n};\n"),
            ("a::b", "pub(crate) use crate::Item;\n"),
            ("c", "use crate::d::Thing;\n\nfn f() {}\n"),
            ("d", "use crate::Name;\n#[cfg(test)]\nmod tests {\nuse crate::e::E;\n}\n"),
            ("e", "use crate::a::Item;\n"),
        ]);
        assert_eq!(find_cycles(&modules), [["a", "a::b", "c", "d"]]);

        modules.insert("a::b".to_owned(), String::new());
        assert!(find_cycles(&modules).is_empty());
    }

    #[test]
    fn source_paths_map_to_module_paths_except_for_tests() {
        let module_path = |path: &str| split_module_path(Path::new(path)).map(|(_, module)| module);
        assert_eq!(module_path("crates/net/x/src/a/b.rs"), Some("a::b".to_owned()));
        assert_eq!(module_path("crates/net/x/src/a/mod.rs"), Some("a".to_owned()));
        assert_eq!(module_path("crates/net/x/src/lib.rs"), Some(String::new()));
        assert_eq!(module_path("crates/net/x/src/a/tests.rs"), None);
        assert_eq!(module_path("crates/net/x/tests/a.rs"), None);
    }
}
