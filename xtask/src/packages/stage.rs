//! A directory that becomes an archive whose bytes depend on its content alone.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, anyhow, bail};

/// The directory. Modes are those that were asked for, whatever the umask is.
pub(super) struct StagingDir {
    root: PathBuf,
}

impl StagingDir {
    /// An empty directory in place of what was there.
    pub(super) fn new(root: PathBuf) -> anyhow::Result<StagingDir> {
        if root.exists() {
            fs::remove_dir_all(&root).map_err(|e| io_error(&root, &e))?;
        }
        let stage = StagingDir { root };
        fs::create_dir_all(&stage.root).map_err(|e| io_error(&stage.root, &e))?;
        stage.mode(Path::new(""), 0o755)?;
        Ok(stage)
    }

    pub(super) fn root(&self) -> &Path {
        &self.root
    }

    /// A directory, and those above it with the mode 0755 where they are new.
    pub(super) fn directory(&self, path: &str, mode: u32) -> anyhow::Result<()> {
        let mut parents: Vec<&Path> = Path::new(path).ancestors().skip(1).collect();
        parents.retain(|parent| !parent.as_os_str().is_empty() && !self.root.join(parent).exists());
        fs::create_dir_all(self.root.join(path))
            .map_err(|e| io_error(&self.root.join(path), &e))?;
        for parent in parents {
            self.mode(parent, 0o755)?;
        }
        self.mode(Path::new(path), mode)
    }

    /// A file with these bytes.
    pub(super) fn write(&self, path: &str, bytes: &[u8], mode: u32) -> anyhow::Result<()> {
        self.parent(path)?;
        fs::write(self.root.join(path), bytes).map_err(|e| io_error(&self.root.join(path), &e))?;
        self.mode(Path::new(path), mode)
    }

    /// A copy of another file; of its target, when it is a link.
    pub(super) fn copy(&self, from: &Path, path: &str, mode: u32) -> anyhow::Result<()> {
        self.parent(path)?;
        fs::copy(from, self.root.join(path)).map_err(|e| io_error(from, &e))?;
        self.mode(Path::new(path), mode)
    }

    pub(super) fn link(&self, path: &str, target: &str) -> anyhow::Result<()> {
        self.parent(path)?;
        symlink(target, self.root.join(path)).map_err(|e| io_error(&self.root.join(path), &e))
    }

    /// Packs the directory: sorted, owned by root, and with the one time. Names begin with `./`.
    pub(super) fn pack(&self, to: &Path, time: u64) -> anyhow::Result<()> {
        Self::tar(&self.root, OsStr::new("."), to, time)
    }

    /// As [`StagingDir::pack`], but names begin with the name of the directory.
    pub(super) fn pack_with_name(&self, to: &Path, time: u64) -> anyhow::Result<()> {
        let name = self.root.file_name().context("a directory without a name")?;
        Self::tar(&self.root.join(".."), name, to, time)
    }

    fn tar(parent: &Path, name: &OsStr, to: &Path, time: u64) -> anyhow::Result<()> {
        let mut tar = Command::new("tar");
        tar.args(["--create", "--format=gnu", "--sort=name", "--numeric-owner"]);
        tar.args(["--owner=0", "--group=0", &format!("--mtime=@{time}")]);
        run(tar.arg("--directory").arg(parent).arg("--file").arg(to).arg(name))?;
        Ok(())
    }

    fn parent(&self, path: &str) -> anyhow::Result<()> {
        match Path::new(path).parent().and_then(Path::to_str) {
            Some(parent) if !self.root.join(parent).exists() => self.directory(parent, 0o755),
            _ => Ok(()),
        }
    }

    pub(super) fn mode(&self, path: &Path, mode: u32) -> anyhow::Result<()> {
        let path = self.root.join(path);
        fs::set_permissions(&path, fs::Permissions::from_mode(mode))
            .map_err(|e| io_error(&path, &e))
    }
}

/// Replaces a file by its `.gz`, without the file's name and time in it. `how` is `--fast` for
/// programs, which `--best` makes a tenth smaller in many times the time.
pub(super) fn gzip(path: &Path, how: &str) -> anyhow::Result<PathBuf> {
    run(Command::new("gzip").args(["--no-name", "--force", how]).arg(path))?;
    let mut packed = path.as_os_str().to_owned();
    packed.push(".gz");
    Ok(packed.into())
}

/// The sum of a file, by `md5sum` or `sha256sum`.
pub(super) fn sum(program: &str, path: &Path) -> anyhow::Result<String> {
    let output = run(Command::new(program).arg("--binary").arg(path))?;
    let sum = output.split_whitespace().next().map(|sum| sum.trim_start_matches('\\'));
    sum.map(str::to_owned).with_context(|| format!("{program} says nothing of {}", path.display()))
}

/// Returns the output of a program in the locale `C`. Its errors go to standard error.
pub(super) fn run(command: &mut Command) -> anyhow::Result<String> {
    let name = command.get_program().to_string_lossy().into_owned();
    let output = command.env("LC_ALL", "C").stdin(Stdio::null()).stderr(Stdio::inherit()).output();
    let output = output.with_context(|| name.to_string())?;
    if !output.status.success() {
        bail!("{name} failed ({})", output.status);
    }
    String::from_utf8(output.stdout).map_err(|_| anyhow!("{name} prints no UTF-8"))
}

/// An error of the file system with the path that it is about.
pub(super) fn io_error(path: &Path, error: &std::io::Error) -> anyhow::Error {
    anyhow!("{}: {error}", path.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An archive of a file in a directory, which were made in this order.
    fn packed(root: &Path, order: [&str; 2]) -> Vec<u8> {
        let stage = StagingDir::new(root.join("files")).expect("a directory");
        for name in order {
            stage.write(&format!("sub/{name}"), b"x", 0o640).expect("a file");
        }
        let to = root.join("files.tar");
        stage.pack(&to, 1_798_015_112).expect("an archive");
        fs::read(gzip(&to, "--fast").expect("a file")).expect("a file")
    }

    #[test]
    fn an_archive_depends_on_the_content_alone() {
        let directory = tempfile::tempdir().expect("a new directory");
        let root = directory.path();
        let first = packed(root, ["a", "b"]);
        // A file of today has another time than the archive gives it.
        assert_eq!(first, packed(root, ["b", "a"]));
        let listed = run(Command::new("tar").arg("-tvzf").arg(root.join("files.tar.gz")));
        let listed = listed.expect("a list");
        assert!(listed.contains("-rw-r----- 0/0") && listed.contains(" ./sub/a\n"), "{listed}");
    }
}
