//! The libraries in the binaries: a software bill of materials, and the texts of their licenses.
//!
//! `cargo tree` decides what is linked. Scanners of `Cargo.lock` would add the dependencies of the
//! tests, and put random serial numbers or paths of the build machine into their output.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context as _;
use serde_json::{Value, json};

use super::Arch;
use super::programs::PACKAGES;
use super::stage::{StagingDir, io_error, run};

/// Beginnings of the names of files that a license asks us to pass on.
const NOTICES: [&str; 4] = ["LICENSE", "LICENCE", "COPYING", "NOTICE"];

struct Library {
    name: String,
    version: String,
    /// An SPDX expression.
    license: String,
    /// The sources of a crate. The libraries of the toolchain have none.
    directory: Option<PathBuf>,
}

/// The libraries of one architecture.
pub(super) struct Dependencies(Vec<Library>);

impl Dependencies {
    pub(super) fn find(arch: Arch) -> anyhow::Result<Dependencies> {
        let mut tree = Command::new("cargo");
        tree.args(["tree", "--locked", "--edges=normal,no-proc-macro", "--prefix=none"]);
        let tree = run(tree.args(["--target", arch.target()]).args(PACKAGES))?;
        let linked: BTreeSet<Vec<&str>> =
            tree.lines().map(|line| line.split(' ').take(2).collect()).collect();
        let mut metadata = Command::new("cargo");
        metadata.args(["metadata", "--locked", "--format-version=1", "--filter-platform"]);
        let metadata: Value = serde_json::from_str(&run(metadata.arg(arch.target()))?)?;

        let mut libraries = toolchain()?;
        for package in metadata["packages"].as_array().context("cargo lists no packages")? {
            let field = |name: &str| package[name].as_str().unwrap_or_default();
            let name = field("name");
            let version = field("version");
            if !field("source").is_empty() && linked.contains(&vec![name, &format!("v{version}")]) {
                libraries.push(Library {
                    name: name.to_owned(),
                    version: version.to_owned(),
                    // Old crates separate alternatives with a slash.
                    license: field("license").replace(" / ", "/").replace('/', " OR "),
                    directory: Path::new(field("manifest_path")).parent().map(Path::to_owned),
                });
            }
        }
        Ok(Dependencies(libraries))
    }

    /// Returns the list in the JSON format of CycloneDX 1.5.
    pub(super) fn cyclonedx(&self, version: &str) -> String {
        let component = |Library { name, version, license, directory }: &Library| {
            let kind = if directory.is_some() { "cargo" } else { "generic" };
            json!({
                "type": "library",
                "name": name,
                "version": version,
                "purl": format!("pkg:{kind}/{name}@{}", version.replace('+', "%2B")),
                "licenses": [{ "expression": license }],
            })
        };
        let list = json!({
            "bomFormat": "CycloneDX",
            "specVersion": "1.5",
            "version": 1,
            "metadata": {
                "component": { "type": "application", "name": "mainstay", "version": version },
            },
            "components": self.0.iter().map(component).collect::<Vec<_>>(),
        });
        format!("{list:#}\n")
    }

    /// Writes `THIRD-PARTY-LICENSES` into `directory`: all libraries, then each distinct text once.
    pub(super) fn write_licenses(&self, to: &StagingDir, directory: &str) -> anyhow::Result<()> {
        let mut out = String::from("The binaries contain these libraries.\n\n");
        let mut users_by_text: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();
        for library in &self.0 {
            out += &format!("{} {}: {}\n", library.name, library.version, library.license);
            let Some(sources) = &library.directory else { continue };
            for file in fs::read_dir(sources).map_err(|e| io_error(sources, &e))?.flatten() {
                let name = file.file_name().to_string_lossy().to_uppercase();
                let path = file.path();
                if NOTICES.iter().any(|notice| name.starts_with(notice)) && path.is_file() {
                    let text = fs::read(&path).map_err(|e| io_error(&path, &e))?;
                    let text = String::from_utf8_lossy(&text).into_owned();
                    users_by_text.entry(text).or_default().insert(&library.name);
                }
            }
        }
        for (text, users) in users_by_text {
            out += &format!("\n======== {}\n\n{text}", Vec::from_iter(users).join(", "));
        }
        to.write(&format!("{directory}/THIRD-PARTY-LICENSES"), out.as_bytes(), 0o644)
    }
}

/// Returns the libraries that the toolchain links. Debian's cross compilers have the same glibc as
/// their host.
fn toolchain() -> anyhow::Result<Vec<Library>> {
    let library = |name: &str, license: &str, command: [&str; 2]| {
        let printed = run(Command::new(command[0]).arg(command[1]))?;
        let version = printed.split_whitespace().nth(1).context("no version")?.to_owned();
        anyhow::Ok(Library { name: name.into(), version, license: license.into(), directory: None })
    };
    Ok(vec![
        library("glibc", "LGPL-2.1-or-later", ["getconf", "GNU_LIBC_VERSION"])?,
        library("rust", "MIT OR Apache-2.0", ["rustc", "--version"])?,
    ])
}
