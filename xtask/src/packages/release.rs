//! All files of a release. `docs/install.md` describes them for users.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};
use mainstay_types::ETCD_VERSION;

use super::stage::{StagingDir, gzip, io_error, run};
use super::{DEFAULT_REPOSITORY, PROGRAMS, PackageOptions, deb, image, version};

/// The files of the repository that a tarball contains beside the binaries.
const DOCUMENTS: [&str; 4] = ["LICENSE", ":(glob)*.md", "docs", "deploy"];

/// Fails if the files would not be those of the commit whose time they carry.
pub(super) fn check_committed() -> anyhow::Result<()> {
    let changes = run(Command::new("git").args(["status", "--short", "--untracked-files=no"]))?;
    ensure!(changes.is_empty(), "a release is built from a commit; commit or stash:\n{changes}");
    Ok(())
}

/// Replaces the directory `to` with the release. `builds` has one element per architecture.
pub(super) fn make(
    builds: &[PackageOptions],
    repository: &str,
    root: Option<&Path>,
    to: &Path,
) -> anyhow::Result<()> {
    let mut files = vec![image::make(builds, repository, root)?, chart(&builds[0], repository)?];
    for build in builds {
        let name = format!("etcd-v{ETCD_VERSION}-linux-{}", build.arch.debian());
        files.push(tarball(build, &name, repository)?);
        files.push(debug_symbols(build, &name)?);
        files.push(deb::make(build, deb::Package::Server)?);
        files.push(deb::make(build, deb::Package::Client)?);
        let sbom = build.to.join(format!("{name}.cdx.json"));
        let text = build.dependencies.cyclonedx(&version("-"));
        fs::write(&sbom, text).map_err(|e| io_error(&sbom, &e))?;
        files.push(sbom);
    }
    let release = StagingDir::new(to.to_owned())?;
    let mut names = Vec::new();
    for file in &files {
        let name = file.file_name().context("a file without a name")?;
        fs::rename(file, to.join(name)).map_err(|e| io_error(file, &e))?;
        names.push(name);
    }
    names.sort_unstable();
    let sums = run(Command::new("sha256sum").args(names).current_dir(to))?;
    release.write("SHA256SUMS", sums.as_bytes(), 0o644)
}

/// The file and its directory are named as in upstream etcd, because installers such as Kubespray
/// compute both names from etcd's version.
fn tarball(build: &PackageOptions, name: &str, repository: &str) -> anyhow::Result<PathBuf> {
    let files = StagingDir::new(build.to.join("tarball").join(name))?;
    for program in PROGRAMS {
        files.copy(&build.program(program), program, 0o755)?;
    }
    copy_tracked(Path::new("."), &DOCUMENTS, repository, &files)?;
    build.dependencies.write_licenses(&files, ".")?;
    pack(files, &build.to.join(format!("{name}.tar")), build.time)
}

/// Unpacks into the directory of the tarball, where backtraces and debuggers find the symbols.
fn debug_symbols(build: &PackageOptions, name: &str) -> anyhow::Result<PathBuf> {
    let files = StagingDir::new(build.to.join("tarball").join(name))?;
    for file in PROGRAMS.map(|program| format!("{program}.debug")) {
        files.copy(&build.program(&file), &file, 0o644)?;
    }
    pack(files, &build.to.join(format!("{name}-debug.tar")), build.time)
}

/// A packaged chart is a compressed archive of its directory, named after `Chart.yaml`.
fn chart(build: &PackageOptions, repository: &str) -> anyhow::Result<PathBuf> {
    let files = StagingDir::new(build.to.join("tarball").join("etcd"))?;
    copy_tracked(Path::new("deploy/chart"), &["."], repository, &files)?;
    let packed = pack(files, &build.to.join("chart.tar"), build.time)?;
    let path = build.to.join(format!("etcd-{}.tgz", env!("CARGO_PKG_VERSION")));
    fs::rename(&packed, &path).map_err(|e| io_error(&packed, &e))?;
    Ok(path)
}

/// Copies the files of git that match `patterns`. Manifests and guides then name the image of this
/// release.
fn copy_tracked(
    from: &Path,
    patterns: &[&str],
    repository: &str,
    to: &StagingDir,
) -> anyhow::Result<()> {
    let listed =
        run(Command::new("git").args(["ls-files", "--"]).args(patterns).current_dir(from))?;
    for name in listed.lines() {
        let bytes = fs::read(from.join(name)).map_err(|e| io_error(&from.join(name), &e))?;
        let bytes = match String::from_utf8(bytes) {
            Ok(text) => text.replace(DEFAULT_REPOSITORY, repository).into_bytes(),
            Err(picture) => picture.into_bytes(),
        };
        to.write(name, &bytes, if bytes.starts_with(b"#!") { 0o755 } else { 0o644 })?;
    }
    Ok(())
}

/// Packs a directory under its own name, removes it, and returns the path of `TAR.gz`.
fn pack(files: StagingDir, tar: &Path, time: u64) -> anyhow::Result<PathBuf> {
    files.pack_with_name(tar, time)?;
    fs::remove_dir_all(files.root()).map_err(|e| io_error(files.root(), &e))?;
    gzip(tar, "--fast")
}
