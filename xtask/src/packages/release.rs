//! Assembles the release artifacts, which `docs/install.md` describes for users.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};
use mainstay_types::ETCD_VERSION;

use super::staging::{StagingDir, gzip, io_error, run_tool};
use super::{ArchBuild, BINARIES, DEFAULT_REPOSITORY, deb, image, package_version};

/// The repository files that a tarball contains in addition to the binaries.
const TARBALL_PATHSPECS: [&str; 5] = ["LICENSE", "NOTICE", ":(glob)*.md", "docs", "deploy"];

/// Fails if there are uncommitted changes, since a release must be reproducible from its commit.
pub(super) fn check_committed() -> anyhow::Result<()> {
    let changes =
        run_tool(Command::new("git").args(["status", "--short", "--untracked-files=no"]))?;
    ensure!(changes.is_empty(), "a release is built from a commit; commit or stash:\n{changes}");
    Ok(())
}

/// Writes all artifacts to `release_dir`, replacing it. `builds` has one element per architecture.
pub(super) fn write_release(
    builds: &[ArchBuild],
    repository: &str,
    busybox_root: Option<&Path>,
    release_dir: &Path,
) -> anyhow::Result<()> {
    let mut artifacts = vec![
        image::write_image(builds, repository, busybox_root)?,
        build_helm_chart(&builds[0], repository)?,
    ];
    for build in builds {
        let name = format!("etcd-v{ETCD_VERSION}-linux-{}", build.arch.debian_name());
        artifacts.push(build_tarball(build, &name, repository)?);
        artifacts.push(build_debug_tarball(build, &name)?);
        artifacts.push(deb::build_package(build, deb::DebPackage::Server)?);
        artifacts.push(deb::build_package(build, deb::DebPackage::Client)?);

        let sbom_path = build.output_dir.join(format!("{name}.cdx.json"));
        let sbom = build.dependencies.to_cyclonedx(&package_version());
        fs::write(&sbom_path, sbom).map_err(|e| io_error(&sbom_path, &e))?;
        artifacts.push(sbom_path);
    }

    let release = StagingDir::new(release_dir.to_owned())?;
    let mut names = Vec::new();
    for artifact in &artifacts {
        let name = artifact.file_name().context("the file has no name")?;
        fs::rename(artifact, release_dir.join(name)).map_err(|e| io_error(artifact, &e))?;
        names.push(name);
    }

    names.sort_unstable();
    let checksums = run_tool(Command::new("sha256sum").args(names).current_dir(release_dir))?;
    release.write("SHA256SUMS", checksums.as_bytes(), 0o644)
}

/// Builds the tarball of binaries. It and its top-level directory are named like upstream's,
/// because installers such as Kubespray derive both names from the etcd version.
fn build_tarball(build: &ArchBuild, name: &str, repository: &str) -> anyhow::Result<PathBuf> {
    let staging = StagingDir::new(build.output_dir.join("tarball").join(name))?;
    for binary in BINARIES {
        staging.copy(&build.binary_path(binary), binary, 0o755)?;
    }
    super::binaries::add_scripts_and_links(&staging, "")?;
    copy_tracked_files(Path::new("."), &TARBALL_PATHSPECS, repository, &staging)?;
    build.dependencies.write_licenses(&staging, ".")?;
    pack_and_compress(staging, &build.output_dir.join(format!("{name}.tar")), build.mtime_secs)
}

/// Builds the tarball of debug symbols. It unpacks into the same directory as the binaries, where
/// backtraces and debuggers look for them.
fn build_debug_tarball(build: &ArchBuild, name: &str) -> anyhow::Result<PathBuf> {
    let staging = StagingDir::new(build.output_dir.join("tarball").join(name))?;
    for file in BINARIES.map(|binary| format!("{binary}.debug")) {
        staging.copy(&build.binary_path(&file), &file, 0o644)?;
    }
    pack_and_compress(
        staging,
        &build.output_dir.join(format!("{name}-debug.tar")),
        build.mtime_secs,
    )
}

/// Packages the Helm chart: a gzipped tarball named after the name and version in `Chart.yaml`.
fn build_helm_chart(build: &ArchBuild, repository: &str) -> anyhow::Result<PathBuf> {
    let staging = StagingDir::new(build.output_dir.join("tarball").join("etcd"))?;
    copy_tracked_files(Path::new("deploy/chart"), &["."], repository, &staging)?;
    let archive_path =
        pack_and_compress(staging, &build.output_dir.join("chart.tar"), build.mtime_secs)?;
    let path = build.output_dir.join(format!("etcd-{}.tgz", env!("CARGO_PKG_VERSION")));
    fs::rename(&archive_path, &path).map_err(|e| io_error(&archive_path, &e))?;
    Ok(path)
}

/// Copies the Git-tracked files that match `patterns`, rewriting image references in them to
/// point to `repository`.
fn copy_tracked_files(
    source_dir: &Path,
    patterns: &[&str],
    repository: &str,
    staging: &StagingDir,
) -> anyhow::Result<()> {
    let tracked_files = run_tool(
        Command::new("git").args(["ls-files", "--"]).args(patterns).current_dir(source_dir),
    )?;
    for name in tracked_files.lines() {
        let bytes =
            fs::read(source_dir.join(name)).map_err(|e| io_error(&source_dir.join(name), &e))?;
        let bytes = match String::from_utf8(bytes) {
            Ok(text) => text.replace(DEFAULT_REPOSITORY, repository).into_bytes(),
            Err(not_utf8) => not_utf8.into_bytes(),
        };
        let mode = if bytes.starts_with(b"#!") { 0o755 } else { 0o644 };
        staging.write(name, &bytes, mode)?;
    }
    Ok(())
}

/// Archives the staging directory, removes it, and returns the path of the `.tar.gz` file.
fn pack_and_compress(
    staging: StagingDir,
    tar_path: &Path,
    mtime_secs: u64,
) -> anyhow::Result<PathBuf> {
    staging.pack_with_name(tar_path, mtime_secs)?;
    fs::remove_dir_all(staging.root()).map_err(|e| io_error(staging.root(), &e))?;
    gzip(tar_path, "--fast")
}
