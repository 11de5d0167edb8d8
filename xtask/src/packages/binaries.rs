//! Builds the static, stripped binaries that go into every package.
//!
//! They link glibc, because stable Rust can link it statically with only a C compiler, and its
//! memory and string functions are faster than musl's. `crates/os/name-service` prevents the static
//! glibc from loading the host's shared libraries.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::bail;

use super::Arch;
use super::staging::{StagingDir, run_tool};

/// The binaries in the container image and in the `etcd-server` package.
pub(super) const BINARIES: [&str; 4] = ["etcd", "etcdctl", "etcdutl", "mainstay-operator"];
/// The scripts in `deploy` that are installed next to the binaries.
const SCRIPTS: [&str; 5] = [
    "cluster-backup.sh",
    "cluster-restore.sh",
    "kubeadm-backup.sh",
    "kubeadm-restore.sh",
    "etcd-processes.sh",
];
/// Names of upstream tools under which `etcdutl` behaves like them.
const ETCDUTL_LINKS: [&str; 2] = ["etcd-dump-logs", "etcd-dump-db"];
/// The Cargo flags that select the packages for [`BINARIES`].
pub(super) const CARGO_PACKAGE_FLAGS: [&str; 4] =
    ["-pmainstay-etcd", "-pmainstay-etcdctl", "-pmainstay-etcdutl", "-pmainstay-operator"];

/// Adds the scripts and links next to the binaries. `bin_dir` is empty or ends with a slash.
pub(super) fn add_scripts_and_links(staging: &StagingDir, bin_dir: &str) -> anyhow::Result<()> {
    for script in SCRIPTS {
        staging.copy(&Path::new("deploy").join(script), &format!("{bin_dir}{script}"), 0o755)?;
    }
    for link in ETCDUTL_LINKS {
        staging.create_symlink(&format!("{bin_dir}{link}"), "etcdutl")?;
    }
    Ok(())
}

/// Builds the binaries with the given Cargo profile and returns their directory. Whether they have
/// failpoints does not depend on the profile.
pub(super) fn build(
    arch: Arch,
    profile: &str,
    target_dir: &Path,
    with_failpoints: bool,
) -> anyhow::Result<PathBuf> {
    let static_dir = target_dir.join("static");
    let profile_dir = if matches!(profile, "dev" | "test") { "debug" } else { profile };
    let (mut cargo, output_dir) = if profile == "dev" && arch == Arch::HOST {
        (development_build_command(target_dir)?, static_dir.join(profile_dir))
    } else {
        let output_dir = static_dir.join(arch.rust_target()).join(profile_dir);
        (reproducible_build_command(arch, &static_dir)?, output_dir)
    };

    cargo.args(["--profile", profile]).arg("--target-dir").arg(&static_dir);
    cargo.arg("--config").arg(format!(
        "profile.{profile}.package.mainstay-failpoints.debug-assertions={with_failpoints}"
    ));
    let binaries = if with_failpoints { &["etcd"][..] } else { &BINARIES };
    cargo.args(binaries.iter().flat_map(|name| ["--bin", name]));
    run_tool(cargo.envs(cross_compile_env(arch)?))?;
    Ok(output_dir)
}

/// Returns a `cargo build` command that links statically, and reuses the third-party libraries of
/// the tests in `target_dir`. The binaries therefore have the tests' features, and local paths.
fn development_build_command(target_dir: &Path) -> anyhow::Result<Command> {
    let mut cargo = Command::new("cargo");
    cargo.args(["build", "--locked", "--workspace"]);
    cargo.env("CARGO_BUILD_BUILD_DIR", target_dir);
    // Unlike `RUSTFLAGS`, a wrapper for the workspace makes Cargo compile only our own crates again.
    cargo.env("RUSTC_WORKSPACE_WRAPPER", std::path::absolute("xtask/static-rustc")?);
    Ok(cargo)
}

/// Returns a `cargo build` command that links statically. This overrides `rustflags` in Cargo's
/// configuration, so any other flags must come from `RUSTFLAGS`.
///
/// The binaries contain neither local paths nor timestamps. That takes other C flags, so
/// `target_dir` must not be that of the development build: the two would take turns in recompiling
/// the macros that contain C code, and everything that uses them.
fn reproducible_build_command(arch: Arch, target_dir: &Path) -> anyhow::Result<Command> {
    let cargo_home = std::env::var_os("CARGO_HOME")
        .map(PathBuf::from)
        .or_else(|| Some(std::env::home_dir()?.join(".cargo")))
        .unwrap_or_default();
    let sysroot = run_tool(Command::new("rustc").args(["--print", "sysroot"]))?;
    // The most specific paths come last, because rustc and the C compiler use the last match.
    let path_remappings = [
        (std::env::current_dir()?, "/mainstay"),
        (cargo_home, "/cargo"),
        (sysroot.trim_end().into(), "/rust"),
        (target_dir.to_owned(), "/target"),
    ]
    .map(|(path, name)| format!("{}={name}", path.display()));

    let env_or_empty = |name: &str| std::env::var(name).unwrap_or_default();
    let mut rustflags: Vec<String> =
        env_or_empty("RUSTFLAGS").split_whitespace().map(str::to_owned).collect();
    rustflags.push("-Ctarget-feature=+crt-static".to_owned());
    rustflags
        .extend(path_remappings.iter().map(|remapping| format!("--remap-path-prefix={remapping}")));
    let c_flags =
        path_remappings.map(|remapping| format!("-ffile-prefix-map={remapping}")).join(" ");
    let cflags_variable = format!("CFLAGS_{}", arch.rust_target().replace('-', "_"));

    let mut cargo = Command::new("cargo");
    // Passing `--target` keeps Cargo from applying the rustc flags to build scripts and macros.
    cargo.args(["build", "--locked", "--target", arch.rust_target()]).args(CARGO_PACKAGE_FLAGS);
    cargo.env("CARGO_ENCODED_RUSTFLAGS", rustflags.join("\x1f"));
    cargo.env(&cflags_variable, format!("{} {c_flags}", env_or_empty(&cflags_variable)));
    // mimalloc embeds `__DATE__`, so the date must be fixed. It is 0 rather than the commit time,
    // which would recompile mimalloc on every commit.
    cargo.env("SOURCE_DATE_EPOCH", "0").env("CARGO_INCREMENTAL", "0");
    Ok(cargo)
}

/// Writes the stripped binary to `NAME` and its symbols to `NAME.debug`. Backtraces, `perf` and
/// `gdb` find the symbols as long as both files are in the same directory.
pub(super) fn strip(
    binary: &Path,
    name: &str,
    arch: Arch,
    output_dir: &Path,
) -> anyhow::Result<()> {
    check_static(binary, arch)?;
    let objcopy = if arch == Arch::HOST {
        "objcopy".to_owned()
    } else {
        format!("{}-objcopy", arch.gnu_prefix())
    };

    let debug_path = output_dir.join(format!("{name}.debug"));
    run_tool(Command::new(&objcopy).arg("--only-keep-debug").arg(binary).arg(&debug_path))?;

    let mut strip_command = Command::new(&objcopy);
    strip_command.args(["--strip-all", "--add-gnu-debuglink"]).arg(debug_path);
    run_tool(strip_command.arg(binary).arg(output_dir.join(name)))?;
    Ok(())
}

/// Fails unless `path` is a statically linked executable for `arch`.
pub(super) fn check_static(path: &Path, arch: Arch) -> anyhow::Result<()> {
    let options = ["--wide", "--file-header", "--program-headers", "--dynamic"];
    let elf_headers = run_tool(Command::new("readelf").args(options).arg(path))?;

    let elf_machine = elf_headers.lines().find_map(|line| line.trim().strip_prefix("Machine:"));
    if elf_machine.map(str::trim) != Some(arch.elf_machine()) {
        let elf_machine = elf_machine.map_or("not an ELF file", str::trim);
        bail!(
            "{}: expected a binary for {}, found: {elf_machine}",
            path.display(),
            arch.debian_name()
        );
    }

    if elf_headers.contains("(NEEDED)") || elf_headers.contains("program interpreter") {
        bail!("{} is dynamically linked, but packages require static binaries", path.display());
    }
    Ok(())
}

/// Returns the environment variables that select the cross toolchain for `arch`, omitting any that
/// are already set. Fails if part of the toolchain is not installed.
pub(super) fn cross_compile_env(arch: Arch) -> anyhow::Result<Vec<(String, String)>> {
    let mut variables = Vec::new();
    if arch == Arch::HOST {
        return Ok(variables);
    }

    let target = arch.rust_target();
    let gnu_prefix = arch.gnu_prefix();
    let arch_name = arch.debian_name();
    let lib_dir =
        run_tool(Command::new("rustc").args(["--print", "target-libdir", "--target", target]))?;
    if !Path::new(lib_dir.trim_end()).is_dir() {
        bail!("Rust has no standard library for {arch_name}: rustup target add {target}");
    }

    let env_suffix = target.replace('-', "_");
    let linker_variable = format!("CARGO_TARGET_{}_LINKER", env_suffix.to_uppercase());
    let tools = [
        (linker_variable, "gcc"),
        (format!("CC_{env_suffix}"), "gcc"),
        (format!("AR_{env_suffix}"), "ar"),
    ];
    for (variable, tool) in tools {
        if std::env::var_os(&variable).is_some() {
            continue;
        }

        let tool = format!("{gnu_prefix}-{tool}");
        let is_installed = Command::new(&tool)
            .arg("--version")
            .output()
            .is_ok_and(|output| output.status.success());
        if !is_installed {
            let package = format!("gcc-{}", gnu_prefix.replace('_', "-"));
            bail!("{tool} is missing: apt-get install {package}, or set {variable}");
        }
        variables.push((variable, tool));
    }
    Ok(variables)
}
