//! Import circles: modules of one crate that import each other can only be read together.
//!
//! The imports are the lines `use crate::…;`. A re-export counts as an import of the module that
//! has the item, so that a name at the root of a crate hides no circle. Tests may import anything.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// Most modules that may import each other in a circle.
const CIRCLE_MODULES_MAX: usize = 3;

/// Most re-exports that are followed for one name.
const REEXPORTS_MAX: usize = 8;

/// Source of each module of a crate, by path: `storage::committer`, and nothing for the root.
type Modules = BTreeMap<String, String>;

/// Adds a fault for each import circle that is too long.
pub(crate) fn check(sources: &[PathBuf], faults: &mut Vec<String>) {
    let mut crates: BTreeMap<String, Modules> = BTreeMap::new();
    for path in sources {
        if let Some((directory, module)) = module_of(path) {
            let text = fs::read_to_string(path).unwrap_or_default();
            crates.entry(directory).or_default().insert(module, text);
        }
    }
    for (directory, modules) in &crates {
        for circle in circles(modules) {
            faults.push(format!(
                "{directory}: more than {CIRCLE_MODULES_MAX} modules import each other in a circle. \
                 Move the types that they share into a file of their own: {}",
                circle.join(", ")
            ));
        }
    }
}

/// Returns the crate's directory and the module's path. Files with tests have none.
fn module_of(path: &Path) -> Option<(String, String)> {
    let path = path.to_str()?.strip_suffix(".rs")?;
    let (directory, module) = path.split_once("/src/")?;
    let mut names: Vec<&str> = module.split('/').collect();
    if names.contains(&"tests") {
        return None;
    }
    if let Some(&("lib" | "main" | "mod")) = names.last() {
        names.pop();
    }
    Some((directory.to_owned(), names.join("::")))
}

/// Returns the groups of more than [`CIRCLE_MODULES_MAX`] modules in which each one imports all
/// others, directly or not.
fn circles(modules: &Modules) -> Vec<Vec<&str>> {
    let uses: BTreeMap<&str, Vec<Use>> =
        modules.iter().map(|(module, text)| (module.as_str(), uses(text))).collect();
    let mut reexports = BTreeMap::new();
    for (module, uses) in &uses {
        for Use { path, name, .. } in uses.iter().filter(|one| one.is_public) {
            let target = match path.strip_prefix("crate::") {
                Some(target) => target.to_owned(),
                None => join(module, path.trim_start_matches("self::")),
            };
            reexports.insert(join(module, name), target);
        }
    }
    let mut imports: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (module, uses) in &uses {
        let paths = uses.iter().filter_map(|one| one.path.strip_prefix("crate::"));
        let targets = paths.map(|path| resolve(modules, &reexports, path));
        imports.insert(module, targets.filter(|target| target != module).collect());
    }
    let reached: BTreeMap<&str, BTreeSet<&str>> =
        imports.keys().map(|module| (*module, reachable(&imports, module))).collect();
    let mut found = BTreeSet::new();
    for (module, others) in &reached {
        let circle = others.iter().copied().filter(|other| reached[other].contains(module));
        found.insert(circle.collect::<Vec<&str>>());
    }
    found.into_iter().filter(|circle| circle.len() > CIRCLE_MODULES_MAX).collect()
}

/// Returns all modules that `from` imports, directly or not.
fn reachable<'a>(imports: &BTreeMap<&'a str, BTreeSet<&'a str>>, from: &str) -> BTreeSet<&'a str> {
    let mut found = BTreeSet::new();
    let mut todo: Vec<&str> = imports[from].iter().copied().collect();
    while let Some(module) = todo.pop() {
        if found.insert(module) {
            todo.extend(&imports[module]);
        }
    }
    found
}

/// Returns the module that has the item at `path`.
fn resolve<'a>(modules: &'a Modules, reexports: &BTreeMap<String, String>, path: &str) -> &'a str {
    let mut path = path.to_owned();
    for _ in 0..REEXPORTS_MAX {
        let mut prefixes = path.match_indices("::").map(|(at, _)| &path[..at]).collect::<Vec<_>>();
        prefixes.push(&path);
        let Some((prefix, target)) = prefixes.iter().find_map(|prefix| {
            let target = reexports.get(*prefix).filter(|target| target != prefix)?;
            (!modules.contains_key(*prefix)).then_some((*prefix, target))
        }) else {
            break;
        };
        path = format!("{target}{}", &path[prefix.len()..]);
    }
    let mut module = path.as_str();
    loop {
        if let Some((known, _)) = modules.get_key_value(module) {
            return known;
        }
        module = module.rsplit_once("::").map_or("", |(parent, _)| parent);
        if module.is_empty() {
            return "";
        }
    }
}

fn join(module: &str, name: &str) -> String {
    if module.is_empty() { name.to_owned() } else { format!("{module}::{name}") }
}

/// One name that a `use` statement brings.
struct Use {
    path: String,
    /// The last part of the path, or the name behind `as`.
    name: String,
    /// Whether the statement is a re-export.
    is_public: bool,
}

/// Returns what the `use` statements outside functions and tests bring.
fn uses(text: &str) -> Vec<Use> {
    let text = text.split("\n#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let mut found = Vec::new();
    let mut rest = text;
    while !rest.is_empty() {
        let line = rest.lines().next().unwrap_or_default();
        let (is_public, body) = match line.strip_prefix("pub") {
            Some(body) => (true, body.split_once("use ").filter(|(scope, _)| is_scope(scope))),
            None => (false, line.split_once("use ").filter(|(before, _)| before.is_empty())),
        };
        if body.is_some()
            && let Some((statement, after)) = rest.split_once(';')
            && let Some((_, tree)) = statement.split_once("use ")
        {
            let tree: String = tree.split_whitespace().collect::<Vec<_>>().join(" ");
            expand("", &tree, &mut |path, name| {
                found.push(Use { path: path.to_owned(), name: name.to_owned(), is_public });
            });
            rest = after;
        } else {
            rest = rest.split_once('\n').map_or("", |(_, after)| after);
        }
    }
    found
}

/// Returns whether `text` is what may stand between `pub` and `use`.
fn is_scope(text: &str) -> bool {
    text == " " || (text.starts_with('(') && text.ends_with(") "))
}

/// Calls `found` with each path, and its name here, of a tree such as `a::{b, c::{d, e as f}}`.
fn expand(prefix: &str, tree: &str, found: &mut dyn FnMut(&str, &str)) {
    let Some((head, list)) = tree.split_once('{') else {
        let (path, alias) = tree.split_once(" as ").unwrap_or((tree, ""));
        let path = format!("{prefix}{path}");
        let path = path.trim_end_matches("::self");
        let last = path.rsplit("::").next().unwrap_or_default();
        return found(path, if alias.is_empty() { last } else { alias });
    };
    let prefix = format!("{prefix}{}", head.trim());
    let list = list.trim_end().strip_suffix('}').unwrap_or(list);
    let mut depth = 0;
    let mut from = 0;
    for (at, letter) in list.char_indices().chain([(list.len(), ',')]) {
        match letter {
            '{' => depth += 1,
            '}' => depth -= 1,
            ',' if depth == 0 => {
                if !list[from..at].trim().is_empty() {
                    expand(&prefix, list[from..at].trim(), found);
                }
                from = at + 1;
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn crate_of(files: &[(&str, &str)]) -> Modules {
        files.iter().map(|(module, text)| ((*module).to_owned(), (*text).to_owned())).collect()
    }

    #[test]
    fn a_circle_through_braces_and_reexports_is_found() {
        let mut modules = crate_of(&[
            ("", "mod a;\npub use a::{Item, b::Other as Name};\n"),
            ("a", "use std::sync::Arc;\nuse crate::{\n    c::{self, Thing},\n};\n"),
            ("a::b", "pub(crate) use crate::Item;\n"),
            ("c", "use crate::d::Thing;\n\nfn f() {}\n"),
            ("d", "use crate::Name;\n#[cfg(test)]\nmod tests {\nuse crate::e::E;\n}\n"),
            ("e", "use crate::a::Item;\n"),
        ]);
        assert_eq!(circles(&modules), [["a", "a::b", "c", "d"]]);
        modules.insert("a::b".to_owned(), String::new());
        assert!(circles(&modules).is_empty());
    }

    #[test]
    fn modules_have_the_paths_that_imports_name() {
        let of = |path: &str| module_of(Path::new(path)).map(|(_, module)| module);
        assert_eq!(of("crates/net/x/src/a/b.rs"), Some("a::b".to_owned()));
        assert_eq!(of("crates/net/x/src/a/mod.rs"), Some("a".to_owned()));
        assert_eq!(of("crates/net/x/src/lib.rs"), Some(String::new()));
        assert_eq!(of("crates/net/x/src/a/tests.rs"), None);
        assert_eq!(of("crates/net/x/tests/a.rs"), None);
    }
}
