//! Provides the binaries of upstream etcd.
//!
//! Those of 3.6 and 3.7 are Go tests in `crates/check/end-to-end/go-member`, which depend on upstream's
//! published modules and are compiled on first use. Older ones are unpacked by `.ci/peers`.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, PoisonError};

use crate::lock::lock_across_tests;
use crate::workspace_binaries::build_directory;
use crate::{require_env_path, require_tool};

/// Version of upstream etcd that tests compare Mainstay with, unless they are about a migration.
pub const UPSTREAM_TEST_VERSION: &str = "3.7.5";

const GO_MODULES_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../end-to-end/go-member");

/// A binary from an upstream etcd release.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum UpstreamBinary {
    /// `etcd` of [`UPSTREAM_TEST_VERSION`].
    Etcd,
    /// `etcdctl` of [`UPSTREAM_TEST_VERSION`].
    Etcdctl,
    /// `etcdutl` of [`UPSTREAM_TEST_VERSION`].
    Etcdutl,
    /// `etcd` 3.6. It needs a second Go build, so only soak tests use it.
    Etcd36,
    /// `etcd` 3.5.16.
    Etcd35,
    /// `etcdctl` 3.5.16.
    Etcdctl35,
    /// `etcdutl` 3.5.16.
    Etcdutl35,
    /// `etcd` 3.4.
    Etcd34,
    /// `etcdctl` 3.4.
    Etcdctl34,
}

impl UpstreamBinary {
    fn name(self) -> &'static str {
        match self {
            Self::Etcd | Self::Etcd36 | Self::Etcd35 | Self::Etcd34 => "etcd",
            Self::Etcdctl | Self::Etcdctl35 | Self::Etcdctl34 => "etcdctl",
            Self::Etcdutl | Self::Etcdutl35 => "etcdutl",
        }
    }

    /// Returns the string that the first line of the version output must contain.
    fn expected_version(self) -> &'static str {
        match self {
            Self::Etcd | Self::Etcdctl | Self::Etcdutl => UPSTREAM_TEST_VERSION,
            Self::Etcd36 => "3.6.",
            Self::Etcd35 | Self::Etcdctl35 | Self::Etcdutl35 => "3.5.16",
            Self::Etcd34 | Self::Etcdctl34 => "3.4.",
        }
    }

    fn find_or_build(self) -> io::Result<PathBuf> {
        let name = self.name();
        let find_next_to = |variable| require_env_path(variable, ".ci/peers").with_file_name(name);
        match self {
            Self::Etcd | Self::Etcdctl | Self::Etcdutl => build_go_binary("v37", name),
            Self::Etcd36 => build_go_binary("v36", name),
            Self::Etcd35 | Self::Etcdctl35 | Self::Etcdutl35 => {
                Ok(find_next_to("MAINSTAY_ETCD_3516"))
            }
            Self::Etcd34 | Self::Etcdctl34 => Ok(find_next_to("MAINSTAY_ETCDCTL_34")),
        }
    }

    fn assert_version(self, path: &Path) {
        let version_arg = if self.name() == "etcd" { "--version" } else { "version" };
        let output = Command::new(path)
            .arg(version_arg)
            .output()
            .unwrap_or_else(|error| panic!("{}: {error}", path.display()));

        let stdout = String::from_utf8_lossy(&output.stdout);
        let first_line = stdout.lines().next().unwrap_or("");
        let expected_version = self.expected_version();
        assert!(
            first_line.contains(expected_version),
            "{} reports {first_line:?}, but the tests require {expected_version}",
            path.display()
        );
    }
}

/// Returns the path of an upstream binary. It must be run under this file name, because one
/// executable may contain several programs.
///
/// # Panics
/// Panics if the binary is missing, fails to build or has an unexpected version.
pub fn require_upstream_binary(binary: UpstreamBinary) -> PathBuf {
    // Tests call this before every command, and a version check is as slow as most commands.
    static VERIFIED_PATHS: Mutex<BTreeMap<UpstreamBinary, PathBuf>> = Mutex::new(BTreeMap::new());

    let mut verified_paths = VERIFIED_PATHS.lock().unwrap_or_else(PoisonError::into_inner);
    let path = verified_paths.entry(binary).or_insert_with(|| {
        let path = binary.find_or_build().unwrap_or_else(|error| panic!("{binary:?}: {error}"));
        binary.assert_version(&path);
        path
    });
    path.clone()
}

/// Compiles the Go test of `module` unless it is up to date, and returns a link to it called `name`.
fn build_go_binary(module: &str, name: &str) -> io::Result<PathBuf> {
    const EXECUTABLE_NAME: &str = "member.test";

    let source_dir = Path::new(GO_MODULES_DIR).join(module);
    let output_name = format!("upstream-{module}");
    let output_dir = build_directory()?.join(&output_name);
    let _lock = lock_across_tests(&output_name);

    // Go's own check would inspect hundreds of packages in every test's process.
    let mut sources = Vec::new();
    for entry in fs::read_dir(&source_dir)? {
        let path = entry?.path();
        if path.is_file() {
            sources.extend(fs::read(path)?);
        }
    }
    let built_sources_path = output_dir.join("sources");
    let built_sources = fs::read(&built_sources_path).unwrap_or_default();
    if built_sources != sources {
        let output = Command::new(require_tool("go"))
            .args(["test", "-c", "-vet=off", "-o"])
            .arg(output_dir.join(EXECUTABLE_NAME))
            .current_dir(source_dir)
            .output()?;
        if !output.status.success() {
            return Err(io::Error::other(String::from_utf8_lossy(&output.stderr)));
        }
        fs::write(built_sources_path, sources)?;
    }

    let link = output_dir.join(name);
    if !link.exists() {
        symlink(EXECUTABLE_NAME, &link)?;
    }
    Ok(link)
}
