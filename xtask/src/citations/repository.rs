//! An index of what documents can cite. It is read from the sources, so that it needs no build.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::LazyLock;

use clap::{Arg, Command, CommandFactory as _};
use mainstay_cli::etcd::EtcdCommand;
use mainstay_cli::etcdctl::EtcdctlArgs;
use mainstay_cli::etcdutl::EtcdutlArgs;
use regex::Regex;

/// A field that clap turns into a flag. Captures the explicit name, if any, and the field's name.
static CLAP_FLAG: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r#"(?s)#\[arg\([^\]]*?long(?: = "([^"]+)")?.*?\)\]\s+(?:pub\S* )?(?:r#)?(\w+):"#)
        .expect("valid pattern")
});

/// Files that cite names without defining them, although they are not documents.
const CITING_PATHS: [&str; 3] =
    [".ci/evidence.yaml", "docs/development/evidence", "xtask/src/citations/"];

/// Something that is cited but does not exist.
pub(super) struct DeadCitation {
    /// What the name was taken for, such as "flag".
    pub(super) kind: &'static str,
    pub(super) name: String,
}

/// A test function.
pub(super) struct Test {
    /// The name with its modules, as filters see it.
    pub(super) name: String,
    /// The integration test that contains it, or `None` for a unit test.
    pub(super) target: Option<String>,
    pub(super) is_ignored: bool,
}

/// A Cargo package.
#[derive(Default)]
pub(super) struct Package {
    pub(super) name: String,
    pub(super) dir: String,
    /// The names of its binaries and examples.
    pub(super) programs: BTreeSet<String>,
    /// The names of the dependencies that it takes from the workspace.
    pub(super) dependencies: BTreeSet<String>,
    /// The flags that it defines with clap, without dashes.
    pub(super) flags: BTreeSet<String>,
    pub(super) tests: Vec<Test>,
}

/// The tracked files and what they define.
pub(super) struct Repository<'a> {
    pub(super) files: &'a BTreeMap<String, String>,
    /// The contents of all files but documents, without comment lines.
    pub(super) code: BTreeMap<&'a str, String>,
    /// The distinct words of `code` that contain an underscore, which are faster to search.
    pub(super) identifiers: String,
    pub(super) packages: Vec<Package>,
    /// The definitions of `etcd`, `etcdctl` and `etcdutl`.
    pub(super) commands: [Command; 3],
}

impl<'a> Repository<'a> {
    pub(super) fn new(files: &'a BTreeMap<String, String>) -> Self {
        let mut packages: Vec<Package> =
            files.iter().filter_map(|(path, text)| parse_manifest(path, text)).collect();
        // A file belongs to the innermost package.
        packages.sort_by_key(|package| std::cmp::Reverse(package.dir.len()));

        let mut code = BTreeMap::new();
        for (path, text) in files {
            if path.ends_with(".md") || CITING_PATHS.iter().any(|start| path.starts_with(start)) {
                continue;
            }

            let is_comment = |line: &str| line.starts_with("//") || line.starts_with("# ");
            let lines: Vec<&str> = text.lines().filter(|line| !is_comment(line.trim())).collect();
            let text = lines.join("\n");
            if let Some(stem) = path.strip_suffix(".rs")
                && let Some(package) =
                    packages.iter_mut().find(|package| path.starts_with(&package.dir))
            {
                package.add_source(&stem[package.dir.len()..], &text);
            }
            code.insert(path.as_str(), text);
        }

        let server_flags =
            mainstay_config::table::all_flags().map(|flag| Arg::new(flag.name).long(flag.name));
        let etcd = EtcdCommand::command().args(server_flags);
        let commands = [etcd, EtcdctlArgs::command(), EtcdutlArgs::command()];
        Self { files, identifiers: list_identifiers(&code), code, packages, commands }
    }

    pub(super) fn tests(&self) -> impl Iterator<Item = &Test> {
        self.packages.iter().flat_map(|package| &package.tests)
    }

    pub(super) fn package(&self, name: &str) -> Option<&Package> {
        self.packages.iter().find(|package| package.name == name)
    }

    /// Returns whether a package defines a flag (without dashes), itself or through the libraries
    /// of its own layer that it links.
    pub(super) fn has_package_flag(&self, package: &Package, flag: &str) -> bool {
        let layer = Path::new(&package.dir).parent();
        let mut libraries = package
            .dependencies
            .iter()
            .filter_map(|name| self.package(name))
            .filter(|library| Path::new(&library.dir).parent() == layer);
        package.flags.contains(flag)
            || libraries.any(|library| self.has_package_flag(library, flag))
    }
}

fn list_identifiers(code: &BTreeMap<&str, String>) -> String {
    let identifiers: BTreeSet<&str> = code
        .values()
        .flat_map(|text| text.lines())
        .filter(|line| line.contains('_'))
        .flat_map(|line| line.split(|c: char| !c.is_ascii_alphanumeric() && c != '_'))
        .filter(|word| word.contains('_'))
        .collect();
    Vec::from_iter(identifiers).join(" ")
}

fn parse_manifest(path: &str, text: &str) -> Option<Package> {
    let dir = path.strip_suffix("Cargo.toml")?.to_owned();
    let mut names = text
        .lines()
        .filter_map(|line| line.strip_prefix("name = "))
        .map(|name| name.trim_matches('"').to_owned());
    let name = names.next()?;
    let dependencies = text
        .lines()
        .take_while(|line| *line != "[dev-dependencies]")
        .filter_map(|line| line.strip_suffix(".workspace = true"))
        .map(str::to_owned)
        .collect();
    Some(Package { name, dir, programs: names.collect(), dependencies, ..Package::default() })
}

impl Package {
    /// Indexes a Rust file. `stem` is its path in the package, without the extension.
    fn add_source(&mut self, stem: &str, text: &str) {
        if text.contains("#[arg(") {
            for field in CLAP_FLAG.captures_iter(text) {
                let name = field.get(1).map_or(&field[2], |name| name.as_str());
                self.flags.insert(name.replace('_', "-"));
            }
        }

        let mut components: Vec<&str> = stem.split('/').collect();
        if stem == "src/main" && self.programs.is_empty() {
            self.programs.insert(self.name.clone());
        }
        components.pop_if(|name| ["lib", "main", "mod"].contains(name));
        match components.as_slice() {
            ["src", "bin", program, modules @ ..] | ["examples", program, modules @ ..] => {
                self.programs.insert((*program).to_owned());
                self.add_tests(None, modules, text);
            }
            ["tests", target, modules @ ..] => self.add_tests(Some(target), modules, text),
            ["src", modules @ ..] => self.add_tests(None, modules, text),
            _ => {}
        }
    }

    /// Finds tests by rustfmt's layout, because a parser would miss those inside macros.
    fn add_tests(&mut self, target: Option<&str>, file_modules: &[&str], text: &str) {
        let mut modules = file_modules.to_vec();
        let mut is_after_attribute = false;
        let mut is_ignored = false;
        // A macro that generates tests is followed by a table, whose rows start with `NAME:`.
        let mut is_after_macro = false;
        for line in text.lines() {
            let code = line.trim_start();
            let depth = file_modules.len() + (line.len() - code.len()) / 4;
            let mut name = code.strip_suffix(':').filter(|_| is_after_macro);

            if code == "}" {
                modules.truncate(depth);
            } else if code == "#[test]" || code.starts_with("#[tokio::test") {
                is_after_attribute = true;
                is_ignored = false;
            } else if code.starts_with("#[ignore") {
                is_ignored = true;
            } else if let Some(start) = code.strip_suffix(" {")
                && let Some((_, module)) = start.split_once("mod ")
            {
                modules.push(module);
            } else if is_after_attribute && let Some((_, signature)) = code.split_once("fn ") {
                is_after_attribute = false;
                is_after_macro |= signature.starts_with('$');
                name = signature.split('(').next();
            }

            if let Some(name) = name {
                let name = [&modules[..], &[name]].concat().join("::");
                self.tests.push(Test { name, target: target.map(str::to_owned), is_ignored });
            }
        }
    }
}

/// Returns whether `text` contains `word`, and not only as a part of a longer identifier.
pub(super) fn contains_word(text: &str, word: &str) -> bool {
    let is_word_char = |c: char| c.is_alphanumeric() || c == '_';
    text.contains(word)
        && text.match_indices(word).any(|(offset, _)| {
            !text[..offset].ends_with(is_word_char)
                && !text[offset + word.len()..].starts_with(is_word_char)
        })
}

/// Returns whether a word stands for something else, like `FILTER`, `$dir` and `*.sh`.
pub(super) fn is_placeholder(word: &str) -> bool {
    word.contains(|c: char| c.is_uppercase() || "$*{<…".contains(c)) || word.contains("...")
}
