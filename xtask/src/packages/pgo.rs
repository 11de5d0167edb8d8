//! Builds `etcd` with profile-guided optimization (docs/performance.md).
//!
//! The code of a request is spread over many libraries, and a lone request finds little of it in
//! the processor's caches. With a profile, the compiler puts that code together.
//!
//! The steps are those of the rustc book: build a program that counts its branches, run `bench`
//! against it, and build again with the counts.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::bail;

use super::Arch;
use super::programs::static_build;
use super::stage::{StagingDir, io_error, run};

/// Arguments of `bench` for each training run. Code that no run reaches is optimized for size.
const TRAINING: [&str; 3] = [
    "compare --alone --keys 5000 --rows put@1,put@64,txn@2000/s,range@64,page500@4,keepalive@64,\
     watch1000s100@50/s,kube2000@1000/s",
    "cluster --alone --keys 5000 --rows put@1000/s,put@64,range@64,kube2000@1000/s",
    "big --plain --keys 20000",
];
/// Arguments that all training runs share.
const SHORT_RUN: &str = "--rounds 1 --seconds 1 --warm-up 0.1";

/// `bench` kills its servers, so the counters have to be in a mapped file (`%c`). That mode needs
/// relocated counters, and cannot store profiles of values.
const PROFILE_FILE: &str = "%c%p.profraw";
const RELOCATE_COUNTERS: &str = "-Cllvm-args=-runtime-counter-relocation";
const NO_VALUE_PROFILES: &str = "-Cllvm-args=-disable-vp";

/// Returns LLVM's `llvm-profdata` in the version of the compiler.
fn profdata_program() -> anyhow::Result<PathBuf> {
    let libraries = run(Command::new("rustc").args(["--print", "target-libdir"]))?;
    let program = Path::new(libraries.trim_end()).with_file_name("bin").join("llvm-profdata");
    if !program.is_file() {
        bail!("llvm-profdata is missing: rustup component add llvm-tools");
    }
    Ok(program)
}

/// Builds `etcd` for this machine's architecture below the target directory, and returns its path.
pub(super) fn build(target: &Path) -> anyhow::Result<PathBuf> {
    let profdata = profdata_program()?;
    let work = StagingDir::new(target.join("pgo"))?;
    let counts = work.root().join("counts");
    let merged = work.root().join("etcd.profdata");

    eprintln!("1/3: building a program that counts its branches");
    let counting = build_etcd(target, &["-Cprofile-generate", RELOCATE_COUNTERS])?;

    eprintln!("2/3: running bench against that program");
    for arguments in TRAINING {
        let mut bench = Command::new("cargo");
        bench.args(["run", "--quiet", "--locked", "--package", "mainstay-bench", "--"]);
        bench.args(arguments.split(' ').chain(SHORT_RUN.split(' ')));
        bench.arg("--ours").arg(&counting).arg("--theirs").arg(&counting);
        bench.arg("--dir").arg(work.root().join("data"));
        run(bench.env("LLVM_PROFILE_FILE", counts.join(PROFILE_FILE)))?;
    }
    run(Command::new(profdata).arg("merge").arg("-o").arg(&merged).arg(&counts))?;
    fs::remove_dir_all(&counts).map_err(|e| io_error(&counts, &e))?;

    eprintln!("3/3: building with the counts");
    let optimized = build_etcd(target, &[&format!("-Cprofile-use={}", merged.display())])?;
    let program = work.root().join("etcd");
    fs::copy(&optimized, &program).map_err(|e| io_error(&program, &e))?;
    Ok(program)
}

/// Builds a static `etcd` with further flags for rustc, and returns its path.
fn build_etcd(target: &Path, flags: &[&str]) -> anyhow::Result<PathBuf> {
    let mut cargo = static_build(Arch::HOST, target, &[flags, &[NO_VALUE_PROFILES]].concat())?;
    run(cargo.args(["--release", "--package", "mainstay-etcd"]))?;
    Ok(target.join(Arch::HOST.target()).join("release/etcd"))
}
