//! The arguments, environment and view of the file system with which a member starts.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};

/// The host's path for each mount point of a container, or `None` for other kinds of volumes.
pub(crate) type Mounts = BTreeMap<PathBuf, Option<PathBuf>>;

/// How a member is started. A restore stores this while it is unfinished.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct MemberInvocation {
    /// The `etcd` binary, if it is on this host and may be run.
    pub binary: Option<PathBuf>,
    /// The arguments after the binary.
    pub args: Vec<String>,
    /// The environment.
    pub env: Vec<(String, String)>,
    /// The directory that relative paths refer to, if it is known.
    pub working_dir: Option<PathBuf>,
    /// The mounts, if the member runs in a container.
    pub mounts: Option<Mounts>,
    /// What could not be followed. Unless this is empty, the other fields may be wrong.
    #[serde(skip)]
    pub unknown: Vec<Remark>,
    /// Text in the sources that does not reach the member.
    #[serde(skip)]
    pub ignored: Vec<Remark>,
}

/// Something that a user should know about a flag, a variable or a line.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{subject}: {text}")]
pub struct Remark {
    /// The flag, variable or line.
    pub subject: String,
    /// What is the matter with it.
    pub text: String,
}

impl Remark {
    pub(crate) fn new(subject: impl Into<String>, text: impl Into<String>) -> Remark {
        Remark { subject: subject.into(), text: text.into() }
    }

    pub(crate) fn at_line(path: &Path, line: usize, text: impl Into<String>) -> Remark {
        Remark::new(format!("{}, line {line}", path.display()), text)
    }
}

impl MemberInvocation {
    /// Translates a path as the member sees it into one on this host.
    pub fn resolve(&self, path: &Path) -> Result<PathBuf> {
        resolve_path(path, self.working_dir.as_deref(), self.mounts.as_ref())
    }
}

pub(crate) fn resolve_path(
    path: &Path,
    working_dir: Option<&Path>,
    mounts: Option<&Mounts>,
) -> Result<PathBuf> {
    let path = working_dir.unwrap_or(Path::new("")).join(path);
    ensure!(path.is_absolute(), "{} is relative to an unknown working directory", path.display());
    let Some(mounts) = mounts else { return Ok(path) };

    // Of nested mount points, the innermost one sorts last.
    let mount = mounts.iter().rev().find_map(|(mount_point, host_path)| {
        Some((host_path.as_ref(), path.strip_prefix(mount_point).ok()?))
    });
    let host_path = mount.and_then(|(host_path, rest)| Some(host_path?.join(rest)));
    let host_path =
        host_path.with_context(|| format!("{} is not on a volume of the host", path.display()))?;
    // This removes a trailing slash, with which a mounted file could not be opened.
    Ok(host_path.components().collect())
}
