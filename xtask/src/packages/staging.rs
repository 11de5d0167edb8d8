//! Staging directories for reproducible archives, and helpers for running external tools.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, anyhow, bail};

/// A directory in which a package's files are assembled. File modes are set explicitly, so they
/// do not depend on the umask.
pub(super) struct StagingDir {
    root: PathBuf,
}

impl StagingDir {
    /// Creates an empty directory at `root`, deleting any existing one.
    pub(super) fn new(root: PathBuf) -> anyhow::Result<StagingDir> {
        if root.exists() {
            fs::remove_dir_all(&root).map_err(|e| io_error(&root, &e))?;
        }

        let staging = StagingDir { root };
        fs::create_dir_all(&staging.root).map_err(|e| io_error(&staging.root, &e))?;
        staging.set_mode(Path::new(""), 0o755)?;
        Ok(staging)
    }

    pub(super) fn root(&self) -> &Path {
        &self.root
    }

    /// Creates a directory with `mode`. Missing parents are created with mode 0755.
    pub(super) fn create_dir(&self, path: &str, mode: u32) -> anyhow::Result<()> {
        let mut parents: Vec<&Path> = Path::new(path).ancestors().skip(1).collect();
        parents.retain(|parent| !parent.as_os_str().is_empty() && !self.root.join(parent).exists());

        fs::create_dir_all(self.root.join(path))
            .map_err(|e| io_error(&self.root.join(path), &e))?;
        for parent in parents {
            self.set_mode(parent, 0o755)?;
        }
        self.set_mode(Path::new(path), mode)
    }

    /// Writes a file, creating its parent directories as needed.
    pub(super) fn write(&self, path: &str, bytes: &[u8], mode: u32) -> anyhow::Result<()> {
        self.create_parent_dirs(path)?;
        fs::write(self.root.join(path), bytes).map_err(|e| io_error(&self.root.join(path), &e))?;
        self.set_mode(Path::new(path), mode)
    }

    /// Copies `source` into the staging directory, following symlinks.
    pub(super) fn copy(&self, source: &Path, path: &str, mode: u32) -> anyhow::Result<()> {
        self.create_parent_dirs(path)?;
        fs::copy(source, self.root.join(path)).map_err(|e| io_error(source, &e))?;
        self.set_mode(Path::new(path), mode)
    }

    pub(super) fn create_symlink(&self, path: &str, target: &str) -> anyhow::Result<()> {
        self.create_parent_dirs(path)?;
        symlink(target, self.root.join(path)).map_err(|e| io_error(&self.root.join(path), &e))
    }

    /// Writes a tar archive whose entries are sorted, owned by root and dated `mtime_secs`. Their
    /// paths start with `./`.
    pub(super) fn pack(&self, tar_path: &Path, mtime_secs: u64) -> anyhow::Result<()> {
        Self::write_tar(&self.root, OsStr::new("."), tar_path, mtime_secs)
    }

    /// Like [`StagingDir::pack`], but paths start with the directory's own name.
    pub(super) fn pack_with_name(&self, tar_path: &Path, mtime_secs: u64) -> anyhow::Result<()> {
        let name = self.root.file_name().context("the directory has no name")?;
        Self::write_tar(&self.root.join(".."), name, tar_path, mtime_secs)
    }

    fn write_tar(
        parent: &Path,
        name: &OsStr,
        tar_path: &Path,
        mtime_secs: u64,
    ) -> anyhow::Result<()> {
        let mut tar = Command::new("tar");
        tar.args(["--create", "--format=gnu", "--sort=name", "--numeric-owner"]);
        tar.args(["--owner=0", "--group=0", &format!("--mtime=@{mtime_secs}")]);
        run_tool(tar.arg("--directory").arg(parent).arg("--file").arg(tar_path).arg(name))?;
        Ok(())
    }

    fn create_parent_dirs(&self, path: &str) -> anyhow::Result<()> {
        match Path::new(path).parent().and_then(Path::to_str) {
            Some(parent) if !self.root.join(parent).exists() => self.create_dir(parent, 0o755),
            _ => Ok(()),
        }
    }

    pub(super) fn set_mode(&self, path: &Path, mode: u32) -> anyhow::Result<()> {
        let path = self.root.join(path);
        fs::set_permissions(&path, fs::Permissions::from_mode(mode))
            .map_err(|e| io_error(&path, &e))
    }
}

/// Replaces a file with its `.gz`, omitting the name and timestamp for reproducibility. Use
/// `--fast` for binaries: `--best` saves only about 10% and takes many times as long.
pub(super) fn gzip(path: &Path, level_flag: &str) -> anyhow::Result<PathBuf> {
    run_tool(Command::new("gzip").args(["--no-name", "--force", level_flag]).arg(path))?;
    let mut gz_path = path.as_os_str().to_owned();
    gz_path.push(".gz");
    Ok(gz_path.into())
}

/// Returns a file's hex checksum, computed by `tool` (`md5sum` or `sha256sum`).
pub(super) fn checksum_file(tool: &str, path: &Path) -> anyhow::Result<String> {
    let output = run_tool(Command::new(tool).arg("--binary").arg(path))?;
    let checksum = output
        .split_whitespace()
        .next()
        .with_context(|| format!("{tool} printed no checksum for {}", path.display()))?;
    // A leading backslash only indicates that the file name was escaped.
    Ok(checksum.trim_start_matches('\\').to_owned())
}

/// Runs a command in the `C` locale and returns its stdout. Its stderr is passed through.
pub(super) fn run_tool(command: &mut Command) -> anyhow::Result<String> {
    let name = command.get_program().to_string_lossy().into_owned();
    command.env("LC_ALL", "C").stdin(Stdio::null()).stderr(Stdio::inherit());
    let output = command.output().with_context(|| name.to_string())?;
    if !output.status.success() {
        bail!("{name} failed ({})", output.status);
    }
    String::from_utf8(output.stdout).map_err(|_| anyhow!("{name} printed invalid UTF-8"))
}

/// Adds the affected path to an I/O error.
pub(super) fn io_error(path: &Path, error: &std::io::Error) -> anyhow::Error {
    anyhow!("{}: {error}", path.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates two files in the given order and returns their compressed archive.
    fn pack_files(root: &Path, file_names: [&str; 2]) -> Vec<u8> {
        let staging = StagingDir::new(root.join("files")).unwrap();
        for name in file_names {
            staging.write(&format!("sub/{name}"), b"x", 0o640).unwrap();
        }

        let tar_path = root.join("files.tar");
        staging.pack(&tar_path, 1_798_015_112).unwrap();
        fs::read(gzip(&tar_path, "--fast").unwrap()).unwrap()
    }

    #[test]
    fn tarball_is_independent_of_file_creation_order() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        let first_archive = pack_files(root, ["a", "b"]);
        assert_eq!(first_archive, pack_files(root, ["b", "a"]));

        let listing =
            run_tool(Command::new("tar").arg("-tvzf").arg(root.join("files.tar.gz"))).unwrap();
        assert!(listing.contains("-rw-r----- 0/0") && listing.contains(" ./sub/a\n"), "{listing}");
    }
}
