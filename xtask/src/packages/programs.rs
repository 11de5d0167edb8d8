//! The programs of all packages: static, stripped, and with their debug information beside them.
//!
//! They contain glibc, because stable Rust can link it statically with nothing but a C compiler,
//! and its functions for memory and strings are faster than musl's. `crates/os/name-service` keeps
//! it from loading libraries of the host.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::bail;

use super::Arch;
use super::stage::{StagingDir, run};

/// The programs of the image and of `etcd-server`.
pub(super) const PROGRAMS: [&str; 4] = ["etcd", "etcdctl", "etcdutl", "mainstay-operator"];
/// The flags with which Cargo selects the packages of [`PROGRAMS`].
pub(super) const PACKAGES: [&str; 4] =
    ["-pmainstay-etcd", "-pmainstay-etcdctl", "-pmainstay-etcdutl", "-pmainstay-operator"];

/// Builds the programs with a profile of Cargo, and returns their directory.
pub(super) fn build(arch: Arch, profile: &str, target: &Path) -> anyhow::Result<PathBuf> {
    let mut cargo = static_build(arch, target, &[])?;
    run(cargo.args(["--profile", profile]).args(PACKAGES).envs(cross_tools(arch)?))?;
    Ok(target.join(arch.target()).join(if profile == "dev" { "debug" } else { profile }))
}

/// Returns a `cargo build` that links statically, with further flags for rustc. Cargo ignores the
/// `rustflags` of its configuration then, so only `RUSTFLAGS` can add more.
///
/// The binaries contain neither a directory of this machine nor the time, so that the same sources
/// and compilers produce the same bytes anywhere.
pub(super) fn static_build(arch: Arch, target: &Path, flags: &[&str]) -> anyhow::Result<Command> {
    let home = std::env::var_os("CARGO_HOME").map(PathBuf::from);
    let home = home.or_else(|| Some(std::env::home_dir()?.join(".cargo"))).unwrap_or_default();
    let sysroot = run(Command::new("rustc").args(["--print", "sysroot"]))?;
    // Both compilers take the last prefix that matches.
    let prefixes = [
        (std::env::current_dir()?, "/mainstay"),
        (home, "/cargo"),
        (sysroot.trim_end().into(), "/rust"),
        (target.to_owned(), "/target"),
    ]
    .map(|(real, name)| format!("{}={name}", real.display()));

    let given = |name: &str| std::env::var(name).unwrap_or_default();
    let mut all: Vec<String> = given("RUSTFLAGS").split_whitespace().map(str::to_owned).collect();
    all.push("-Ctarget-feature=+crt-static".to_owned());
    all.extend(flags.iter().map(|flag| (*flag).to_owned()));
    all.extend(prefixes.iter().map(|prefix| format!("--remap-path-prefix={prefix}")));
    let c_flags = prefixes.map(|prefix| format!("-ffile-prefix-map={prefix}")).join(" ");
    let c_variable = format!("CFLAGS_{}", arch.target().replace('-', "_"));

    let mut cargo = Command::new("cargo");
    // With an explicit target, build scripts and macros are compiled without the flags.
    cargo.args(["build", "--locked", "--target", arch.target()]).arg("--target-dir").arg(target);
    cargo.env("CARGO_ENCODED_RUSTFLAGS", all.join("\x1f"));
    cargo.env(&c_variable, format!("{} {c_flags}", given(&c_variable)));
    // mimalloc contains `__DATE__`. The time of the commit would recompile it for each commit.
    cargo.env("SOURCE_DATE_EPOCH", "0").env("CARGO_INCREMENTAL", "0");
    Ok(cargo)
}

/// Writes `NAME` without symbols, and `NAME.debug` with them. Backtraces, `perf` and `gdb` find the
/// second file beside the first.
pub(super) fn strip(program: &Path, name: &str, arch: Arch, to: &StagingDir) -> anyhow::Result<()> {
    check_static(program, arch)?;
    let objcopy = match arch == Arch::HOST {
        true => "objcopy".to_owned(),
        false => format!("{}-objcopy", arch.gnu()),
    };
    let debug = to.root().join(format!("{name}.debug"));
    run(Command::new(&objcopy).arg("--only-keep-debug").arg(program).arg(&debug))?;
    let mut strip = Command::new(&objcopy);
    strip.args(["--strip-all", "--add-gnu-debuglink"]).arg(debug);
    run(strip.arg(program).arg(to.root().join(name))).map(drop)
}

/// Fails unless a file is a program of this architecture that needs no library.
pub(super) fn check_static(path: &Path, arch: Arch) -> anyhow::Result<()> {
    let options = ["--wide", "--file-header", "--program-headers", "--dynamic"];
    let text = run(Command::new("readelf").args(options).arg(path))?;
    let machine = text.lines().find_map(|line| line.trim().strip_prefix("Machine:"));
    if machine.map(str::trim) != Some(arch.machine()) {
        let machine = machine.map_or("not an ELF file", str::trim);
        bail!("{}: {machine}, and not for {}", path.display(), arch.debian());
    }
    if text.contains("(NEEDED)") || text.contains("program interpreter") {
        bail!("{} needs shared libraries, and packages take only static programs", path.display());
    }
    Ok(())
}

/// Returns the variables that name the compilers for another architecture, unless they are set.
pub(super) fn cross_tools(arch: Arch) -> anyhow::Result<Vec<(String, String)>> {
    let mut variables = Vec::new();
    if arch == Arch::HOST {
        return Ok(variables);
    }
    let target = arch.target();
    let gnu = arch.gnu();
    let debian = arch.debian();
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
        variables.push((variable, tool));
    }
    Ok(variables)
}
