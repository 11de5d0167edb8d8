//! Implementations of etcd that a test can run.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{UpstreamBinary, mainstay_binary, require_upstream_binary};

/// Environment variable that selects the upstream version; see [`UpstreamVersion`].
const VERSION_VARIABLE: &str = "MAINSTAY_MIXED_WITH";
/// Environment variable with the path of the newest etcd 3.5 that the tests support.
const NEWEST_35_PATH_VARIABLE: &str = "MAINSTAY_ETCD_35";

/// Which etcd implementation a member runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EtcdKind {
    /// Mainstay, built from this workspace.
    Mainstay,
    /// Upstream etcd, by default in the version selected by [`UpstreamVersion::from_env`].
    Upstream,
}

impl EtcdKind {
    /// Returns the path of the `etcd` binary.
    ///
    /// # Panics
    /// Panics if the binary is missing or has the wrong version.
    pub fn binary(self) -> PathBuf {
        self.binary_for(UpstreamVersion::from_env())
    }

    pub(crate) fn binary_for(self, upstream_version: UpstreamVersion) -> PathBuf {
        match self {
            EtcdKind::Mainstay => mainstay_binary("etcd"),
            EtcdKind::Upstream => upstream_version.binary(),
        }
    }

    /// Returns the other implementation.
    #[must_use]
    pub fn other(self) -> EtcdKind {
        match self {
            EtcdKind::Mainstay => EtcdKind::Upstream,
            EtcdKind::Upstream => EtcdKind::Mainstay,
        }
    }
}

/// Version of upstream etcd to test against, selected by `MAINSTAY_MIXED_WITH`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum UpstreamVersion {
    /// `3.5`: etcd 3.5.16.
    V3516,
    /// `newest`: the etcd 3.5 binary that `MAINSTAY_ETCD_35` points to.
    Newest35,
    /// `3.6`: etcd 3.6.
    V36,
    /// `3.7`: the version that Mainstay implements, and the default.
    #[default]
    V37,
}

impl UpstreamVersion {
    /// Reads the version from `MAINSTAY_MIXED_WITH`.
    ///
    /// # Panics
    /// Panics if the variable has an unknown value.
    pub fn from_env() -> UpstreamVersion {
        match std::env::var(VERSION_VARIABLE).as_deref() {
            Ok("3.5") => UpstreamVersion::V3516,
            Ok("newest") => UpstreamVersion::Newest35,
            Ok("3.6") => UpstreamVersion::V36,
            Ok("3.7") | Err(_) => UpstreamVersion::V37,
            Ok(other) => {
                panic!("{VERSION_VARIABLE} is {other:?}, expected 3.5, newest, 3.6 or 3.7")
            }
        }
    }

    /// Returns the cluster version as `major.minor`.
    pub fn cluster_version(self) -> &'static str {
        match self {
            UpstreamVersion::V3516 | UpstreamVersion::Newest35 => "3.5",
            UpstreamVersion::V36 => "3.6",
            UpstreamVersion::V37 => "3.7",
        }
    }

    /// Returns the cluster version as members report it, such as `3.5.0`.
    pub fn reported_cluster_version(self) -> String {
        format!("{}.0", self.cluster_version())
    }

    /// Returns the flag with which Mainstay creates a cluster that this version can take over.
    pub fn initial_cluster_version_flag(self) -> String {
        format!("--initial-cluster-version={}", self.cluster_version())
    }

    /// Returns whether this version is too old to run beside Mainstay while authentication is
    /// enabled (docs/design/mixed-clusters.md).
    pub fn has_legacy_auth_apply(self) -> bool {
        matches!(self, UpstreamVersion::V3516 | UpstreamVersion::Newest35)
    }

    /// Returns the path of the `etcd` binary.
    ///
    /// # Panics
    /// Panics under the same conditions as [`EtcdKind::binary`].
    pub fn binary(self) -> PathBuf {
        match self {
            UpstreamVersion::V3516 => require_upstream_binary(UpstreamBinary::Etcd35),
            UpstreamVersion::Newest35 => require_newest_etcd_3_5(),
            UpstreamVersion::V36 => require_upstream_binary(UpstreamBinary::Etcd36),
            UpstreamVersion::V37 => require_upstream_binary(UpstreamBinary::Etcd),
        }
    }
}

fn require_newest_etcd_3_5() -> PathBuf {
    let path =
        std::env::var_os(NEWEST_35_PATH_VARIABLE).map(PathBuf::from).filter(|path| path.is_file());
    let Some(path) = path else {
        panic!("set {NEWEST_35_PATH_VARIABLE} to the path of the newest etcd 3.5");
    };
    assert_version(&path, "3.5.");
    path
}

fn assert_version(path: &Path, expected_version: &str) {
    let output = Command::new(path)
        .arg("--version")
        .output()
        .unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    let first_line =
        String::from_utf8_lossy(&output.stdout).lines().next().unwrap_or("").to_owned();
    eprintln!("upstream version in mixed clusters: {first_line}");
    assert!(
        first_line.contains(expected_version),
        "{} reports {first_line:?}, expected {expected_version}",
        path.display()
    );
}
