//! Builds `etcd` with profile-guided optimization (docs/performance.md).
//!
//! The code that handles a request is spread across many libraries, so an isolated request suffers
//! many CPU cache misses. With a profile, the compiler places that hot code together.
//!
//! The steps follow the rustc book: build an instrumented binary, run `bench` against it, and
//! rebuild with the collected profile.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::bail;

use super::Arch;
use super::binaries::static_build_command;
use super::staging::{StagingDir, io_error, run_tool};

/// Arguments of `bench` for each training run. Code that no run reaches is optimized for size.
const TRAINING_RUNS: [&str; 3] = [
    "compare --alone --keys 5000 --rows put@1,put@64,txn@2000/s,range@64,page500@4,keepalive@64,\
     watch1000s100@50/s,kube2000@1000/s",
    "cluster --alone --keys 5000 --rows put@1000/s,put@64,range@64,kube2000@1000/s",
    "big --plain --keys 20000",
];
/// Arguments that all training runs share.
const COMMON_TRAINING_ARGS: &str = "--rounds 1 --seconds 1 --warm-up 0.1";

/// `bench` kills its servers, so they cannot write a profile on exit. `%c` keeps the counters in a
/// memory-mapped file instead, which requires counter relocation and rules out value profiling.
const PROFILE_FILE: &str = "%c%p.profraw";
const RELOCATE_COUNTERS: &str = "-Cllvm-args=-runtime-counter-relocation";
const NO_VALUE_PROFILES: &str = "-Cllvm-args=-disable-vp";

/// Returns the path of the `llvm-profdata` that matches the compiler's LLVM version.
fn find_llvm_profdata() -> anyhow::Result<PathBuf> {
    let lib_dir = run_tool(Command::new("rustc").args(["--print", "target-libdir"]))?;
    let binary = Path::new(lib_dir.trim_end()).with_file_name("bin").join("llvm-profdata");
    if !binary.is_file() {
        bail!("llvm-profdata is missing: rustup component add llvm-tools");
    }
    Ok(binary)
}

/// Builds an optimized `etcd` for the host architecture and returns its path.
pub(super) fn build(target_dir: &Path) -> anyhow::Result<PathBuf> {
    let profdata = find_llvm_profdata()?;
    let work_dir = StagingDir::new(target_dir.join("pgo"))?;
    let raw_profiles_dir = work_dir.root().join("counts");
    let merged_profile = work_dir.root().join("etcd.profdata");

    eprintln!("1/3: building an instrumented binary");
    let instrumented_binary = build_etcd(target_dir, &["-Cprofile-generate", RELOCATE_COUNTERS])?;

    eprintln!("2/3: running bench to collect a profile");
    for arguments in TRAINING_RUNS {
        let mut bench = Command::new("cargo");
        bench.args(["run", "--quiet", "--locked", "--package", "mainstay-bench", "--"]);
        bench.args(arguments.split(' ').chain(COMMON_TRAINING_ARGS.split(' ')));
        bench.arg("--ours").arg(&instrumented_binary).arg("--theirs").arg(&instrumented_binary);
        bench.arg("--dir").arg(work_dir.root().join("data"));
        run_tool(bench.env("LLVM_PROFILE_FILE", raw_profiles_dir.join(PROFILE_FILE)))?;
    }
    run_tool(
        Command::new(profdata).arg("merge").arg("-o").arg(&merged_profile).arg(&raw_profiles_dir),
    )?;
    fs::remove_dir_all(&raw_profiles_dir).map_err(|e| io_error(&raw_profiles_dir, &e))?;

    eprintln!("3/3: rebuilding with the profile");
    let optimized_binary =
        build_etcd(target_dir, &[&format!("-Cprofile-use={}", merged_profile.display())])?;
    let binary = work_dir.root().join("etcd");
    fs::copy(&optimized_binary, &binary).map_err(|e| io_error(&binary, &e))?;
    Ok(binary)
}

/// Builds a static `etcd` with additional rustc flags and returns its path.
fn build_etcd(target_dir: &Path, flags: &[&str]) -> anyhow::Result<PathBuf> {
    let mut cargo =
        static_build_command(Arch::HOST, target_dir, &[flags, &[NO_VALUE_PROFILES]].concat())?;
    run_tool(cargo.args(["--release", "--package", "mainstay-etcd"]))?;
    Ok(target_dir.join(Arch::HOST.rust_target()).join("release/etcd"))
}
