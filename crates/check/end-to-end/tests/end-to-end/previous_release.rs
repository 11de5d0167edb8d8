//! The release from which this build must be able to upgrade (docs/reference/stability.md).

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Updated after each release, as docs/development/releasing.md describes.
pub(crate) const PREVIOUS_RELEASE: Release = Release { version: "0.3.0", commit: "44e65092" };

/// A release of Mainstay.
pub(crate) struct Release {
    pub(crate) version: &'static str,
    /// Its hash or tag in this repository.
    commit: &'static str,
}

impl Release {
    /// Builds `etcd` from the history of this repository, in a directory that later runs reuse.
    /// Checks that the binary reports the version of this release.
    pub(crate) fn build_etcd(&self) -> PathBuf {
        let commit = self.commit;
        let source_dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("mainstay-{commit}"));
        // Unpacking replaces every source file, which would break another test's running build.
        let lock =
            File::create(source_dir.with_extension("lock")).expect("Cargo's directory is writable");
        lock.lock().expect("the file system supports locks");

        let script = r#"mkdir -p "$1"; git archive "$0" | tar -xC "$1"; cd "$1"
                    cargo build --locked --quiet --package mainstay-etcd --target-dir target"#;
        let mut build = Command::new("bash");
        build.args(["-eo", "pipefail", "-c", script, commit]).arg(&source_dir);
        build.current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../.."));
        assert!(build.status().expect("bash runs").success(), "{commit} does not build");

        let binary = source_dir.join("target/debug/etcd");
        let output = Command::new(&binary).arg("--version").output().expect("etcd runs");
        let versions = String::from_utf8_lossy(&output.stdout);
        let expected_line = format!("Mainstay Version: {}", self.version);
        assert!(versions.lines().any(|line| line == expected_line), "{commit} is:\n{versions}");
        binary
    }
}
