//! Checks, tests and code generators of the project.
//!
//! `verify` only reads files, `test` runs the tests, and `fix` edits files. CI runs `verify` and
//! `test`, too.

mod circles;
mod citations;
mod packages;
mod parallel;
mod suites;
mod tidy;
mod watchdog;

use std::process::{Command, ExitCode};

use anyhow::{Context as _, anyhow};
use clap::{Args, Parser};

use packages::{ImageFlags, PackageFlags};

/// Checks, tests and generators of Mainstay.
#[derive(Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
enum Task {
    /// Run every read-only gate: formatting, lints, tidy, generated code.
    Verify,
    /// Run every test but the soak tests.
    Test(Suite),
    /// Format and regenerate.
    Fix,
    /// Check the rules about the source that no lint checks.
    Tidy,
    /// Generate protobuf types from the .proto files.
    Codegen {
        /// Only compare them with those that are checked in.
        #[arg(long)]
        check: bool,
    },
    /// Build the fastest `etcd`, with profile-guided optimization.
    Pgo,
    /// Make static programs that run on any Linux, with their debug information beside them.
    Programs(PackageFlags),
    /// Make an OCI image with etcd, etcdctl, etcdutl and the operator.
    Image(ImageFlags),
    /// Make Debian packages: etcd-server with all programs and a unit; etcd-client with the tools.
    Deb(PackageFlags),
    /// Make all files of a release: tarballs, Debian packages, image, chart, SBOMs and checksums.
    Release(ImageFlags),
}

#[derive(Args)]
#[group(multiple = false)]
struct Suite {
    /// Only the tests that did not run in the last `cargo test --workspace`.
    #[arg(long)]
    missed: bool,
    /// Every test at its full size, with etcd 3.5, 3.6 and 3.7.
    #[arg(long)]
    soak: bool,
    /// The static binaries and the files of a release.
    #[arg(long)]
    packages: bool,
    /// The scenarios of the operator whose names have one of the words, or all.
    #[arg(long, num_args = 0.., value_name = "WORD")]
    operator: Option<Vec<String>>,
}

fn main() -> ExitCode {
    let result = match Task::parse() {
        Task::Codegen { check } => codegen(if check { &["--check"] } else { &[] }),
        Task::Tidy => tidy::run(),
        Task::Verify => verify(),
        Task::Test(Suite { missed: true, .. }) => suites::missed(),
        Task::Test(Suite { soak: true, .. }) => suites::soak(),
        Task::Test(Suite { operator: Some(chosen), .. }) => suites::operator(&chosen),
        Task::Test(Suite { packages: true, .. }) => suites::packages(),
        Task::Test(_) => suites::run_all(),
        Task::Pgo => packages::pgo(),
        Task::Programs(flags) => packages::programs(&flags),
        Task::Image(flags) => packages::image(&flags),
        Task::Deb(flags) => packages::deb(&flags),
        Task::Release(flags) => packages::release(&flags),
        Task::Fix => codegen(&[]).and_then(|()| cargo(&["fmt", "--all"])),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("xtask: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn verify() -> anyhow::Result<()> {
    cargo(&["fmt", "--all", "--check"])?;
    tidy::run()?;
    codegen(&["--check"])?;
    let targets = ["clippy", "--workspace", "--all-targets", "--features", "codegen/generators"];
    cargo(&[&targets[..], &["--locked", "--", "-D", "warnings"]].concat())
}

/// Builds and runs the program in `xtask/codegen`.
fn codegen(options: &[&str]) -> anyhow::Result<()> {
    let run = ["run", "--quiet", "--package", "codegen", "--features", "generators", "--"];
    cargo(&[&run, options].concat())
}

fn cargo(args: &[&str]) -> anyhow::Result<()> {
    let status = Command::new("cargo").args(args).status().context("cargo")?;
    if status.success() { Ok(()) } else { Err(anyhow!("`cargo {}` failed", args.join(" "))) }
}
