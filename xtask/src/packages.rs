//! Packages for operators: an OCI image and two Debian packages, from release builds.
//!
//! The programs are linked against glibc. A static glibc still loads libraries when
//! it resolves names, and musl's resolver answers differently from the one that users of etcd know.
//! Times are those of the commit (or `SOURCE_DATE_EPOCH`). Entries are sorted and belong to root.
//! So equal programs make equal packages.

mod deb;
mod image;
mod manuals;
mod pgo;
mod shared_libraries;
mod stage;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, anyhow, bail};
use clap::{Args, ValueEnum};
use mainstay_types::ETCD_VERSION;
use shared_libraries::SharedLibraries;
use stage::run;

/// The programs of the image and of `etcd-server`.
const PROGRAMS: [&str; 4] = ["etcd", "etcdctl", "etcdutl", "mainstay-operator"];

/// The flags of `image` and `deb`.
#[derive(Args)]
pub(crate) struct PackageFlags {
    /// Architecture (default that of this machine).
    #[arg(long)]
    arch: Option<Arch>,
    /// Take the programs from there instead of building them.
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
    /// Take this program as etcd, such as that of `cargo xtask pgo`.
    #[arg(long, value_name = "FILE")]
    etcd: Option<PathBuf>,
    /// Where the package is written (default target/packages).
    #[arg(long, value_name = "DIR")]
    to: Option<PathBuf>,
}

/// The flags of `image`.
#[derive(Args)]
pub(crate) struct ImageFlags {
    #[command(flatten)]
    package: PackageFlags,
    /// Name of the repository, as imageRepository of kubeadm.
    #[arg(long, value_name = "NAME", default_value = "localhost/mainstay")]
    repository: String,
    /// A root directory with glibc and BusyBox, / for that of this machine (default Debian's
    /// current packages, by apt).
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

    /// The name of the GNU tools for it, which is also that of Debian's library directories.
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

/// The options of `image` and `deb`.
struct PackageOptions {
    arch: Arch,
    /// Where the programs are.
    programs: PathBuf,
    /// Replaces the `etcd` of that directory.
    etcd: Option<PathBuf>,
    to: PathBuf,
    /// Modification time of every file, in seconds since 1970.
    time: u64,
}

/// `cargo xtask image`.
pub(crate) fn image(flags: ImageFlags) -> anyhow::Result<()> {
    let (options, repository) = (PackageOptions::new(flags.package)?, &flags.repository);
    let path = image::make(&options, repository.trim_end_matches('/'), flags.root)?;
    eprintln!("{}", path.display());
    Ok(())
}

/// `cargo xtask deb`.
pub(crate) fn deb(flags: PackageFlags) -> anyhow::Result<()> {
    let options = PackageOptions::new(flags)?;
    for package in [deb::Package::Server, deb::Package::Client] {
        eprintln!("{}", deb::make(&options, package)?.display());
    }
    Ok(())
}

/// `cargo xtask pgo`.
pub(crate) fn pgo() -> anyhow::Result<()> {
    let program = pgo::build(&target_directory()?)?;
    eprintln!("{}", program.display());
    Ok(())
}

impl PackageOptions {
    /// Builds the programs unless they are given.
    fn new(flags: PackageFlags) -> anyhow::Result<PackageOptions> {
        let (target, arch, time) = (target_directory()?, flags.arch.unwrap_or(Arch::HOST), time()?);
        let programs = flags.programs.map_or_else(|| build(arch, &target), Ok)?;
        let to = flags.to.unwrap_or_else(|| target.join("packages"));
        fs::create_dir_all(&to).map_err(|e| stage::io_error(&to, &e))?;
        Ok(PackageOptions { arch, programs, etcd: flags.etcd, to, time })
    }

    /// Returns the path of a program.
    fn program(&self, name: &str) -> PathBuf {
        let given = self.etcd.clone().filter(|_| name == "etcd");
        given.unwrap_or_else(|| self.programs.join(name))
    }

    /// Returns the libraries that the programs need together.
    fn shared_libraries(&self) -> anyhow::Result<SharedLibraries> {
        let mut all = SharedLibraries::default();
        for program in PROGRAMS {
            all.add(SharedLibraries::of(&self.program(program), self.arch)?);
        }
        Ok(all)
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
        .map_err(|_| anyhow!("SOURCE_DATE_EPOCH is no number of seconds: {output}"))
}

/// Builds the programs, and returns their directory.
fn build(arch: Arch, target: &Path) -> anyhow::Result<PathBuf> {
    let mut cargo = Command::new("cargo");
    cargo.args(["build", "--locked", "--release"]).arg("--target-dir").arg(target);
    cargo.args(["-p", "mainstay-etcd", "-p", "mainstay-etcdctl", "-p", "mainstay-etcdutl"]);
    cargo.args(["-p", "mainstay-operator"]);
    let mut directory = target.to_owned();
    if arch != Arch::HOST {
        cross(&mut cargo, arch)?;
        directory.push(arch.target());
    }
    run(&mut cargo)?;
    Ok(directory.join("release"))
}

/// Names the compilers for another architecture, where the environment names none.
fn cross(cargo: &mut Command, arch: Arch) -> anyhow::Result<()> {
    let (target, gnu, debian) = (arch.target(), arch.gnu(), arch.debian());
    let library =
        run(Command::new("rustc").args(["--print", "target-libdir", "--target", target]))?;
    if !Path::new(library.trim_end()).is_dir() {
        bail!("Rust has no standard library for {debian}: rustup target add {target}");
    }
    let under = target.replace('-', "_");
    let linker = format!("CARGO_TARGET_{}_LINKER", under.to_uppercase());
    let tools = [(linker, "gcc"), (format!("CC_{under}"), "gcc"), (format!("AR_{under}"), "ar")];
    for (variable, tool) in tools {
        if std::env::var_os(&variable).is_some() {
            continue;
        }
        let tool = format!("{gnu}-{tool}");
        if !Command::new(&tool)
            .arg("--version")
            .output()
            .is_ok_and(|output| output.status.success())
        {
            let package = format!("gcc-{}", gnu.replace('_', "-"));
            bail!("{tool} is missing: apt-get install {package}, or set {variable}");
        }
        cargo.env(variable, tool);
    }
    cargo.args(["--target", target]);
    Ok(())
}
