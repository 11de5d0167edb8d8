//! Packages for operators: static binaries, an OCI image, two Debian packages, and a release
//! that contains them all.
//!
//! Times are those of the commit (or `SOURCE_DATE_EPOCH`). Entries are sorted and belong to root.
//! So equal programs make equal packages.

mod deb;
mod dependencies;
mod image;
mod manuals;
mod pgo;
mod programs;
mod release;
mod stage;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, anyhow, bail};
use clap::{Args, ValueEnum};
use dependencies::Dependencies;
use mainstay_types::ETCD_VERSION;
use programs::PROGRAMS;
use stage::{StagingDir, run};

/// The repository of the image in the manifests, the chart and the guides.
const DEFAULT_REPOSITORY: &str = "localhost/mainstay";

/// The flags of all commands that make packages.
#[derive(Args)]
pub(crate) struct PackageFlags {
    /// Architectures (default both for a release, otherwise that of this machine).
    #[arg(long, value_delimiter = ',')]
    arch: Vec<Arch>,
    /// Profile of Cargo: `dev` builds sooner, for tests.
    #[arg(long, default_value = "release")]
    profile: String,
    /// Take static programs from there instead of building them.
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
    /// Take this program as etcd, such as that of `cargo xtask pgo`.
    #[arg(long, value_name = "FILE")]
    etcd: Option<PathBuf>,
    /// Output directory (default target/packages). A release is in its subdirectory `release`.
    #[arg(long, value_name = "DIR")]
    to: Option<PathBuf>,
}

/// The flags of `image` and `release`.
#[derive(Args)]
pub(crate) struct ImageFlags {
    #[command(flatten)]
    package: PackageFlags,
    /// Name of the repository, as imageRepository of kubeadm.
    #[arg(long, value_name = "NAME", default_value = DEFAULT_REPOSITORY)]
    repository: String,
    /// A root directory with a static BusyBox, / for that of this machine (default Debian's
    /// current package, by apt).
    #[arg(long, value_name = "DIR")]
    root: Option<PathBuf>,
}

/// An architecture that there are packages for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Arch {
    Amd64,
    Arm64,
}

impl Arch {
    /// Architecture of this program.
    const HOST: Arch = if cfg!(target_arch = "aarch64") { Arch::Arm64 } else { Arch::Amd64 };

    /// The name that Debian, Go and OCI images have for it.
    fn debian(self) -> &'static str {
        match self {
            Arch::Amd64 => "amd64",
            Arch::Arm64 => "arm64",
        }
    }

    /// The prefix of the GNU tools for it.
    fn gnu(self) -> &'static str {
        match self {
            Arch::Amd64 => "x86_64-linux-gnu",
            Arch::Arm64 => "aarch64-linux-gnu",
        }
    }

    /// Rust's target.
    fn target(self) -> &'static str {
        match self {
            Arch::Amd64 => "x86_64-unknown-linux-gnu",
            Arch::Arm64 => "aarch64-unknown-linux-gnu",
        }
    }

    /// The name that `readelf` prints.
    fn machine(self) -> &'static str {
        match self {
            Arch::Amd64 => "Advanced Micro Devices X86-64",
            Arch::Arm64 => "AArch64",
        }
    }
}

/// The binaries of one architecture, and what their packages need to know.
struct PackageOptions {
    arch: Arch,
    /// Where the stripped programs are.
    programs: PathBuf,
    to: PathBuf,
    /// Modification time of every file, in seconds since 1970.
    time: u64,
    dependencies: Dependencies,
}

/// `cargo xtask programs`.
pub(crate) fn programs(flags: &PackageFlags) -> anyhow::Result<()> {
    for build in flags.build(&[Arch::HOST])? {
        eprintln!("{}", build.programs.display());
    }
    Ok(())
}

/// `cargo xtask image`.
pub(crate) fn image(flags: &ImageFlags) -> anyhow::Result<()> {
    let builds = flags.package.build(&[Arch::HOST])?;
    let path = image::make(&builds, flags.repository.trim_end_matches('/'), flags.root.as_deref())?;
    eprintln!("{}", path.display());
    Ok(())
}

/// `cargo xtask deb`.
pub(crate) fn deb(flags: &PackageFlags) -> anyhow::Result<()> {
    for build in flags.build(&[Arch::HOST])? {
        for package in [deb::Package::Server, deb::Package::Client] {
            eprintln!("{}", deb::make(&build, package)?.display());
        }
    }
    Ok(())
}

/// `cargo xtask release`.
pub(crate) fn release(flags: &ImageFlags) -> anyhow::Result<()> {
    if flags.package.profile == "release" {
        release::check_committed()?;
    }
    let builds = flags.package.build(&[Arch::Amd64, Arch::Arm64])?;
    let to = builds[0].to.join("release");
    release::make(&builds, flags.repository.trim_end_matches('/'), flags.root.as_deref(), &to)?;
    eprintln!("{}", to.display());
    Ok(())
}

/// Builds the programs of `--profile dev`.
pub(crate) fn build_for_tests() -> anyhow::Result<()> {
    programs::build(Arch::HOST, "dev", &target_directory()?).map(drop)
}

/// `cargo xtask pgo`.
pub(crate) fn pgo() -> anyhow::Result<()> {
    let program = pgo::build(&target_directory()?)?;
    eprintln!("{}", program.display());
    Ok(())
}

impl PackageFlags {
    /// Prepares the binaries for each chosen architecture, or else for each of `default`.
    fn build(&self, default: &[Arch]) -> anyhow::Result<Vec<PackageOptions>> {
        let chosen = if self.arch.is_empty() { default } else { &self.arch };
        // A missing cross compiler is reported before the first build, which takes long.
        for arch in chosen.iter().filter(|_| self.programs.is_none()) {
            programs::cross_tools(*arch)?;
        }
        chosen.iter().map(|arch| PackageOptions::new(self, *arch)).collect()
    }
}

impl PackageOptions {
    /// Builds the programs unless they are given, and strips them into `TO/ARCH`.
    fn new(flags: &PackageFlags, arch: Arch) -> anyhow::Result<PackageOptions> {
        let target = target_directory()?;
        let time = time()?;
        let build = || programs::build(arch, &flags.profile, &target);
        let built = flags.programs.clone().map_or_else(build, Ok)?;
        let to = flags.to.clone().unwrap_or_else(|| target.join("packages"));
        let programs = to.join(arch.debian());
        if fs::canonicalize(&programs).is_ok_and(|it| fs::canonicalize(&built).ok() == Some(it)) {
            bail!("{} is replaced by the stripped programs: give another --to", built.display());
        }
        let new = StagingDir::new(programs.clone())?;
        for name in PROGRAMS {
            let given = flags.etcd.clone().filter(|_| name == "etcd");
            programs::strip(&given.unwrap_or_else(|| built.join(name)), name, arch, &new)?;
        }
        Ok(PackageOptions { arch, programs, to, time, dependencies: Dependencies::find(arch)? })
    }

    /// Returns the path of a program.
    fn program(&self, name: &str) -> PathBuf {
        self.programs.join(name)
    }

    /// Formats the time as `strftime` does.
    fn date(&self, format: &str) -> anyhow::Result<String> {
        Ok(jiff::Timestamp::from_second(self.time.try_into()?)?.strftime(format).to_string())
    }
}

/// The version of etcd whose interfaces the programs have, and their own behind it.
fn version(between: &str) -> String {
    format!("{ETCD_VERSION}{between}mainstay{}", env!("CARGO_PKG_VERSION"))
}

/// Cargo's target directory: this program is in `target/PROFILE`.
fn target_directory() -> anyhow::Result<PathBuf> {
    let program = std::env::current_exe().context("this program")?;
    let target = program.parent().and_then(Path::parent);
    target.map(Path::to_owned).context("this program lies in no target directory")
}

fn time() -> anyhow::Result<u64> {
    let output = match std::env::var("SOURCE_DATE_EPOCH") {
        Ok(output) => output,
        Err(_) => run(Command::new("git").args(["log", "-1", "--format=%ct"]))
            .map_err(|e| anyhow!("{e}; without a commit, SOURCE_DATE_EPOCH gives the time"))?,
    };
    output
        .trim()
        .parse()
        .map_err(|_| anyhow!("SOURCE_DATE_EPOCH is not a number of seconds: {output}"))
}
