//! Builds the distributable artifacts: static binaries, an OCI image, two Debian packages, and a
//! release that contains them all.
//!
//! Packaging is reproducible. Timestamps come from the commit (or `SOURCE_DATE_EPOCH`), and archive
//! entries are sorted and owned by root.

mod binaries;
mod deb;
mod dependencies;
mod image;
mod man_pages;
mod release;
mod staging;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, anyhow, bail};
use binaries::BINARIES;
use clap::{Args, ValueEnum};
use dependencies::Dependencies;
use mainstay_types::ETCD_VERSION;
use staging::{StagingDir, run_tool};

/// The image repository that the checked-in manifests, chart and guides refer to.
const DEFAULT_REPOSITORY: &str = "localhost/mainstay";

/// Flags shared by all packaging commands.
#[derive(Args)]
pub(crate) struct PackageFlags {
    /// Target architectures (default: both for a release, otherwise the host's).
    #[arg(long, value_delimiter = ',')]
    arch: Vec<Arch>,
    /// Cargo profile; `dev` builds faster, but runs slower and is not reproducible.
    #[arg(long, default_value = "dist")]
    profile: String,
    /// Use the static binaries in this directory instead of building them.
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
    /// Output directory (default: target/packages). A release goes in its `release` subdirectory.
    #[arg(long, value_name = "DIR")]
    to: Option<PathBuf>,
}

/// The flags of `image` and `release`.
#[derive(Args)]
pub(crate) struct ImageFlags {
    #[command(flatten)]
    package: PackageFlags,
    /// Image repository, as in kubeadm's imageRepository.
    #[arg(long, value_name = "NAME", default_value = DEFAULT_REPOSITORY)]
    repository: String,
    /// Root directory that contains a static BusyBox, or / for the host's (default: download
    /// Debian's package with apt).
    #[arg(long, value_name = "DIR")]
    root: Option<PathBuf>,
}

/// A CPU architecture for which packages can be built.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Arch {
    Amd64,
    Arm64,
}

impl Arch {
    /// The architecture that xtask itself was built for.
    const HOST: Arch = if cfg!(target_arch = "aarch64") { Arch::Arm64 } else { Arch::Amd64 };

    /// Returns the architecture's name in Debian, Go and OCI images.
    fn debian_name(self) -> &'static str {
        match self {
            Arch::Amd64 => "amd64",
            Arch::Arm64 => "arm64",
        }
    }

    /// Returns the prefix of the GNU cross tools for this architecture.
    fn gnu_prefix(self) -> &'static str {
        match self {
            Arch::Amd64 => "x86_64-linux-gnu",
            Arch::Arm64 => "aarch64-linux-gnu",
        }
    }

    fn rust_target(self) -> &'static str {
        match self {
            Arch::Amd64 => "x86_64-unknown-linux-gnu",
            Arch::Arm64 => "aarch64-unknown-linux-gnu",
        }
    }

    /// Returns the `Machine` field that `readelf` prints for this architecture.
    fn elf_machine(self) -> &'static str {
        match self {
            Arch::Amd64 => "Advanced Micro Devices X86-64",
            Arch::Arm64 => "AArch64",
        }
    }
}

/// The binaries for one architecture, and the metadata needed to package them.
struct ArchBuild {
    arch: Arch,
    /// Directory of the stripped binaries and their debug symbols.
    binaries_dir: PathBuf,
    output_dir: PathBuf,
    /// Modification time for every packaged file, in seconds since the Unix epoch.
    mtime_secs: u64,
    dependencies: Dependencies,
}

/// Implements `cargo xtask programs`.
pub(crate) fn build_binaries(flags: &PackageFlags, with_failpoints: bool) -> anyhow::Result<()> {
    for build in flags.build(&[Arch::HOST])? {
        if with_failpoints {
            let target_dir = target_directory()?;
            let _lock = lock_profile(&target_dir, &flags.profile)?;
            let directory = binaries::build(build.arch, &flags.profile, &target_dir, true)?;
            binaries::strip(&directory.join("etcd"), "etcd", build.arch, &build.binaries_dir)?;
        }
        eprintln!("{}", build.binaries_dir.display());
    }
    Ok(())
}

/// Implements `cargo xtask image`.
pub(crate) fn build_image(flags: &ImageFlags) -> anyhow::Result<()> {
    let builds = flags.package.build(&[Arch::HOST])?;
    let path =
        image::write_image(&builds, flags.repository.trim_end_matches('/'), flags.root.as_deref())?;
    eprintln!("{}", path.display());
    Ok(())
}

/// Implements `cargo xtask deb`.
pub(crate) fn build_debs(flags: &PackageFlags) -> anyhow::Result<()> {
    for build in flags.build(&[Arch::HOST])? {
        for package in [deb::DebPackage::Server, deb::DebPackage::Client] {
            let path = deb::build_package(&build, package)?;
            eprintln!("{}", path.display());
        }
    }
    Ok(())
}

/// Implements `cargo xtask release`.
pub(crate) fn build_release(flags: &ImageFlags) -> anyhow::Result<()> {
    if !matches!(flags.package.profile.as_str(), "dev" | "test") {
        release::check_committed()?;
    }

    let builds = flags.package.build(&[Arch::Amd64, Arch::Arm64])?;
    let release_dir = builds[0].output_dir.join("release");
    release::write_release(
        &builds,
        flags.repository.trim_end_matches('/'),
        flags.root.as_deref(),
        &release_dir,
    )?;
    eprintln!("{}", release_dir.display());
    Ok(())
}

impl PackageFlags {
    /// Prepares the binaries for each `--arch`, or for `default_archs` if the flag is absent.
    fn build(&self, default_archs: &[Arch]) -> anyhow::Result<Vec<ArchBuild>> {
        let archs = if self.arch.is_empty() { default_archs } else { &self.arch };

        // Report a missing cross compiler now, rather than after the first long build.
        if self.programs.is_none() {
            for arch in archs {
                binaries::cross_compile_env(*arch)?;
            }
        }

        archs.iter().map(|arch| ArchBuild::new(self, *arch)).collect()
    }
}

impl ArchBuild {
    /// Builds the binaries unless `--programs` supplies them, and strips them into a subdirectory
    /// of the output directory.
    fn new(flags: &PackageFlags, arch: Arch) -> anyhow::Result<ArchBuild> {
        let target_dir = target_directory()?;
        let mtime_secs = source_date_epoch()?;
        let _lock;
        let unstripped_dir = if let Some(directory) = &flags.programs {
            directory.clone()
        } else {
            _lock = lock_profile(&target_dir, &flags.profile)?;
            binaries::build(arch, &flags.profile, &target_dir, false)?
        };

        let output_dir = flags.to.clone().unwrap_or_else(|| target_dir.join("packages"));
        let binaries_dir = output_dir.join(arch.debian_name());
        let overwrites_input = fs::canonicalize(&binaries_dir)
            .is_ok_and(|path| fs::canonicalize(&unstripped_dir).ok() == Some(path));
        if overwrites_input {
            bail!("the output would overwrite {}; use a different --to", unstripped_dir.display());
        }

        let staging = StagingDir::new(binaries_dir.clone())?;
        for name in BINARIES {
            binaries::strip(&unstripped_dir.join(name), name, arch, staging.root())?;
        }

        let dependencies = Dependencies::find(arch)?;
        Ok(ArchBuild { arch, binaries_dir, output_dir, mtime_secs, dependencies })
    }

    fn binary_path(&self, name: &str) -> PathBuf {
        self.binaries_dir.join(name)
    }

    /// Formats the package timestamp with a `strftime` format string.
    fn format_mtime(&self, format: &str) -> anyhow::Result<String> {
        let timestamp = jiff::Timestamp::from_second(self.mtime_secs.try_into()?)?;
        Ok(timestamp.strftime(format).to_string())
    }
}

/// Waits for other builds of `profile`, and blocks them until the file is closed. Cargo's own lock
/// ends before the binaries are copied, when a build with failpoints could replace them.
fn lock_profile(target_dir: &Path, profile: &str) -> anyhow::Result<fs::File> {
    let path = target_dir.join(format!("{profile}.lock"));
    let file = fs::File::create(&path).with_context(|| path.display().to_string())?;
    file.lock().with_context(|| path.display().to_string())?;
    Ok(file)
}

/// Returns the etcd version that Mainstay is compatible with, followed by Mainstay's own version.
fn package_version() -> String {
    format!("{ETCD_VERSION}-mainstay{}", env!("CARGO_PKG_VERSION"))
}

/// Returns Cargo's target directory, assuming that xtask runs from `target/PROFILE`.
fn target_directory() -> anyhow::Result<PathBuf> {
    let xtask_path = std::env::current_exe().context("cannot locate the xtask binary")?;
    let target_dir = xtask_path.parent().and_then(Path::parent);
    target_dir.map(Path::to_owned).context("the xtask binary is not in a target directory")
}

/// Returns `SOURCE_DATE_EPOCH`, or else the time of the last commit, in Unix seconds.
fn source_date_epoch() -> anyhow::Result<u64> {
    let timestamp = match std::env::var("SOURCE_DATE_EPOCH") {
        Ok(timestamp) => timestamp,
        Err(_) => run_tool(Command::new("git").args(["log", "-1", "--format=%ct"]))
            .map_err(|e| anyhow!("{e}; set SOURCE_DATE_EPOCH to build outside a Git checkout"))?,
    };
    timestamp
        .trim()
        .parse()
        .map_err(|_| anyhow!("SOURCE_DATE_EPOCH is not a number of seconds: {timestamp}"))
}
