//! Implementations of etcd that a test cluster can run.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;

use mainstay_testing::own_programs;

use crate::{RealProgram, missing, our_program, real_program, tool};

/// Variable that selects the version of the real etcd, see [`RealVersion`].
const VARIABLE: &str = "MAINSTAY_MIXED_WITH";
/// Variable with the path of the newest etcd 3.5 that the tests support.
const NEWEST_VARIABLE: &str = "MAINSTAY_ETCD_35";

/// Implementation of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Implementation {
    /// Mainstay.
    Ours,
    /// The real etcd, in the version of [`RealVersion::of_this_run`].
    Go,
}

impl Implementation {
    /// Returns the program, or `None` after recording that it is missing.
    ///
    /// # Panics
    /// A program is missing although `MAINSTAY_REQUIRE_PEERS` is set, or has another version.
    pub fn binary(self) -> Option<PathBuf> {
        match self {
            Implementation::Ours => Some(our_program("etcd")),
            Implementation::Go => RealVersion::of_this_run().binary(),
        }
    }

    /// Returns the other implementation.
    #[must_use]
    pub fn other(self) -> Implementation {
        match self {
            Implementation::Ours => Implementation::Go,
            Implementation::Go => Implementation::Ours,
        }
    }
}

/// Version of the real etcd in this run, selected by `MAINSTAY_MIXED_WITH`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RealVersion {
    /// 3.5.16, if the variable is not set.
    V3516,
    /// `newest`: the 3.5 in `MAINSTAY_ETCD_35`.
    Newest35,
    /// `3.6`: built from etcd's Go module of this minor version, on which a Go test depends.
    V36,
    /// `3.7`: built like 3.6.
    V37,
}

impl RealVersion {
    /// Parses the variable.
    ///
    /// # Panics
    /// The variable has an unknown value.
    pub fn of_this_run() -> RealVersion {
        match std::env::var(VARIABLE).as_deref() {
            Err(_) => RealVersion::V3516,
            Ok("newest") => RealVersion::Newest35,
            Ok("3.6") => RealVersion::V36,
            Ok("3.7") => RealVersion::V37,
            Ok(other) => panic!("{VARIABLE} is {other:?}; newest, 3.6 and 3.7 are known"),
        }
    }

    /// Returns the cluster version of this etcd: major and minor.
    pub fn cluster_version(self) -> &'static str {
        match self {
            RealVersion::V3516 | RealVersion::Newest35 => "3.5",
            RealVersion::V36 => "3.6",
            RealVersion::V37 => "3.7",
        }
    }

    /// Returns the cluster version as members report it.
    pub fn reported_cluster_version(self) -> String {
        format!("{}.0", self.cluster_version())
    }

    /// Returns whether this version applies some entries differently while authentication is on
    /// (before 3.5.33, 3.6.14 and 3.7.1).
    pub fn applies_differently(self) -> bool {
        matches!(self, RealVersion::V3516 | RealVersion::Newest35)
    }

    /// Returns the program, or `None` after recording that it is missing.
    ///
    /// # Panics
    /// As in [`Implementation::binary`].
    pub fn binary(self) -> Option<PathBuf> {
        match self {
            RealVersion::V3516 => real_program(RealProgram::Etcd),
            RealVersion::Newest35 => newest(),
            RealVersion::V36 => built("v36", "3.6.17"),
            RealVersion::V37 => built("v37", "3.7.4"),
        }
    }
}

fn newest() -> Option<PathBuf> {
    let path = std::env::var_os(NEWEST_VARIABLE).map(PathBuf::from).filter(|p| p.is_file());
    let Some(path) = path else {
        missing(NEWEST_VARIABLE, "let it name the newest etcd 3.5");
        return None;
    };
    check(&path, "3.5.");
    Some(path)
}

/// Builds the Go test that runs a member, as a program in our build directory.
fn built(module: &str, version: &str) -> Option<PathBuf> {
    static BUILT: Mutex<BTreeMap<String, PathBuf>> = Mutex::new(BTreeMap::new());
    let go = tool("go")?;
    let mut built = BUILT.lock().expect("nobody panics with it but who builds");
    let path = built.entry(version.to_owned()).or_insert_with(|| {
        let directory = own_programs::build_directory().expect("a running test has a path");
        let path = directory.join(format!("go-member-{version}"));
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("go-member").join(module);
        let mut build = Command::new(go);
        build.args(["test", "-c", "-o"]).arg(&path).current_dir(source);
        let told = build.output().expect("go starts");
        assert!(told.status.success(), "{}", String::from_utf8_lossy(&told.stderr));
        check(&path, version);
        path
    });
    Some(path.clone())
}

fn check(path: &Path, wanted: &str) {
    let told = Command::new(path).arg("--version").output();
    let told = told.unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    let first = String::from_utf8_lossy(&told.stdout).lines().next().unwrap_or("").to_owned();
    eprintln!("peer of mixed clusters: {first}");
    assert!(first.contains(wanted), "{} is {first:?}, and not {wanted}", path.display());
}
