//! Packages for operators: an OCI image and two Debian packages, from release builds.
//!
//! The programs are linked against glibc. A static glibc still loads libraries when
//! it resolves names, and musl's resolver answers differently from the one that users of etcd know.
//! Times are those of the commit (or `SOURCE_DATE_EPOCH`). Entries are sorted and belong to root.
//! So equal programs make equal packages.

mod deb;
mod image;
mod man;
mod pgo;
mod shared_libraries;
mod stage;
mod tables;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use mainstay_types::ETCD_VERSION;
use shared_libraries::SharedLibraries;
use stage::run;

/// The programs of the image and of `etcd-server`.
const PROGRAMS: [&str; 3] = ["etcd", "etcdctl", "etcdutl"];
/// The operator runs as a static pod, so only the image has this program.
const OPERATOR: &str = "mainstay-operator";

/// The options of both commands.
const USAGE: &str = "\
options:
  --arch amd64|arm64    architecture (that of this machine)
  --programs FOLDER     take the programs from there instead of building them
  --etcd FILE           take this program as etcd, such as that of `cargo xtask pgo`
  --to FOLDER           where the package is written (target/packages)
  --repository NAME     image only: as imageRepository of kubeadm (localhost/mainstay)
  --root FOLDER         image only: a root folder with glibc and BusyBox, / for that of this
                        machine (Debian's current packages, by apt)";

/// An architecture that there are packages for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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

    /// The name of the GNU tools for it, which is also that of Debian's library folders.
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
    /// Replaces the `etcd` of that folder.
    etcd: Option<PathBuf>,
    to: PathBuf,
    repository: String,
    root: Option<PathBuf>,
    /// Modification time of every file, in seconds since 1970.
    time: u64,
}

/// `cargo xtask image`.
pub(crate) fn image(args: &[&str]) -> Result<(), String> {
    image::make(&PackageOptions::read(args)?).map(|path| eprintln!("{}", path.display()))
}

/// `cargo xtask deb`.
pub(crate) fn deb(args: &[&str]) -> Result<(), String> {
    let options = PackageOptions::read(args)?;
    for package in [deb::Package::Server, deb::Package::Client] {
        eprintln!("{}", deb::make(&options, package)?.display());
    }
    Ok(())
}

/// `cargo xtask pgo`.
pub(crate) fn pgo() -> Result<(), String> {
    let program = pgo::build(&target_folder()?)?;
    eprintln!("{}", program.display());
    Ok(())
}

impl PackageOptions {
    /// Reads the options, and builds the programs unless they are given.
    fn read(args: &[&str]) -> Result<PackageOptions, String> {
        let target = target_folder()?;
        let mut options = PackageOptions {
            arch: Arch::HOST,
            programs: PathBuf::new(),
            etcd: None,
            to: target.join("packages"),
            repository: "localhost/mainstay".to_owned(),
            root: None,
            time: time()?,
        };
        let mut rest = args.iter();
        while let Some(option) = rest.next() {
            let value = rest.next().ok_or_else(|| format!("{option} needs a value\n{USAGE}"))?;
            match (*option, *value) {
                ("--arch", "amd64") => options.arch = Arch::Amd64,
                ("--arch", "arm64") => options.arch = Arch::Arm64,
                ("--programs", folder) => options.programs = folder.into(),
                ("--etcd", file) => options.etcd = Some(file.into()),
                ("--to", folder) => options.to = folder.into(),
                ("--repository", name) => {
                    options.repository = name.trim_end_matches('/').to_owned()
                }
                ("--root", folder) => options.root = Some(folder.into()),
                _ => return Err(format!("{option} {value} is no option\n{USAGE}")),
            }
        }
        if options.programs.as_os_str().is_empty() {
            options.programs = build(options.arch, &target)?;
        }
        fs::create_dir_all(&options.to).map_err(|e| stage::io_error(&options.to, &e))?;
        Ok(options)
    }

    /// Returns the path of a program.
    fn program(&self, name: &str) -> PathBuf {
        let given = self.etcd.clone().filter(|_| name == "etcd");
        given.unwrap_or_else(|| self.programs.join(name))
    }

    /// Returns the libraries that the programs need together.
    fn shared_libraries(&self) -> Result<SharedLibraries, String> {
        let mut all = SharedLibraries::default();
        for program in PROGRAMS {
            all.add(SharedLibraries::of(&self.program(program), self.arch)?);
        }
        Ok(all)
    }

    /// The time in a format of `date`.
    fn date(&self, format: &str) -> Result<String, String> {
        let at = format!("--date=@{}", self.time);
        let date = run(Command::new("date").args(["--utc", &at, format]))?;
        Ok(date.trim_end().to_owned())
    }
}

/// The version of etcd whose interfaces the programs have, and their own behind it.
fn version(between: &str) -> String {
    format!("{ETCD_VERSION}{between}mainstay{}", env!("CARGO_PKG_VERSION"))
}

/// Cargo's target folder: this program is in `target/PROFILE`.
fn target_folder() -> Result<PathBuf, String> {
    let program = std::env::current_exe().map_err(|e| format!("this program: {e}"))?;
    let target = program.parent().and_then(Path::parent);
    target.map(Path::to_owned).ok_or_else(|| "this program lies in no target folder".to_owned())
}

fn time() -> Result<u64, String> {
    let output = match std::env::var("SOURCE_DATE_EPOCH") {
        Ok(output) => output,
        Err(_) => run(Command::new("git").args(["log", "-1", "--format=%ct"]))
            .map_err(|e| format!("{e}; without a commit, SOURCE_DATE_EPOCH gives the time"))?,
    };
    output
        .trim()
        .parse()
        .map_err(|_| format!("SOURCE_DATE_EPOCH is no number of seconds: {output}"))
}

/// Builds the programs, and returns their folder.
fn build(arch: Arch, target: &Path) -> Result<PathBuf, String> {
    let mut cargo = Command::new("cargo");
    cargo.args(["build", "--locked", "--release"]).arg("--target-dir").arg(target);
    cargo.args(["-p", "mainstay-etcd", "-p", "mainstay-etcdctl", "-p", "mainstay-etcdutl"]);
    cargo.args(["-p", OPERATOR]);
    let mut folder = target.to_owned();
    if arch != Arch::HOST {
        cross(&mut cargo, arch)?;
        folder.push(arch.target());
    }
    run(&mut cargo)?;
    Ok(folder.join("release"))
}

/// Names the compilers for another architecture, where the environment names none.
fn cross(cargo: &mut Command, arch: Arch) -> Result<(), String> {
    let (target, gnu, debian) = (arch.target(), arch.gnu(), arch.debian());
    let library =
        run(Command::new("rustc").args(["--print", "target-libdir", "--target", target]))?;
    if !Path::new(library.trim_end()).is_dir() {
        return Err(format!(
            "Rust has no standard library for {debian}: rustup target add {target}"
        ));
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
            return Err(format!("{tool} is missing: apt-get install {package}, or set {variable}"));
        }
        cargo.env(variable, tool);
    }
    cargo.args(["--target", target]);
    Ok(())
}
