//! Development tasks: source checks, code generation, long checks and packaging.
//!
//! Start at [`Task`], which lists the subcommands. CI runs `verify`, which never modifies the
//! source. No shipping crate may depend on this one.

mod citations;
mod evidence;
mod import_cycles;
mod packages;
mod syntax_rules;
mod tidy;
mod type_names;

use std::path::Path;
use std::process::{Command, ExitCode};

use anyhow::{Context as _, anyhow, ensure};
use clap::Parser;

use evidence::EvidenceArgs;
use packages::{ImageFlags, PackageFlags};

/// Check and package Mainstay.
#[derive(Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
enum Task {
    /// Run all read-only checks: formatting, lints, tidy, generated code and rustdoc.
    Verify,
    /// Regenerate the protobuf code and format the workspace.
    Fix,
    /// Check the source conventions that no lint covers.
    Tidy,
    /// Generate protobuf types from the .proto files.
    Codegen {
        /// Fail if the checked-in code is out of date, instead of updating it.
        #[arg(long)]
        check: bool,
    },
    /// Run the long checks, and generate docs/development/evidence.md. Can be interrupted and resumed.
    Evidence(EvidenceArgs),
    /// Build static Linux binaries, with debug symbols in separate files.
    Programs {
        #[command(flatten)]
        flags: PackageFlags,
        /// Add failpoints to etcd, for upstream's test suites. Never deploy the result.
        #[arg(long, conflicts_with = "programs")]
        failpoints: bool,
    },
    /// Build an OCI image with etcd, etcdctl, etcdutl and the operator.
    Image(ImageFlags),
    /// Build the Debian packages etcd-server (all binaries, systemd unit) and etcd-client (tools).
    Deb(PackageFlags),
    /// Build a release: tarballs, Debian packages, image, Helm chart, SBOMs and checksums.
    Release(ImageFlags),
}

fn main() -> ExitCode {
    let result = match Task::parse() {
        Task::Codegen { check } => run_codegen(if check { &["--check"] } else { &[] }),
        Task::Tidy => tidy::run(),
        Task::Verify => verify(),
        Task::Evidence(args) => evidence::run(Path::new("."), env!("CARGO_PKG_VERSION"), &args),
        Task::Programs { flags, failpoints } => packages::build_binaries(&flags, failpoints),
        Task::Image(flags) => packages::build_image(&flags),
        Task::Deb(flags) => packages::build_debs(&flags),
        Task::Release(flags) => packages::build_release(&flags),
        Task::Fix => run_codegen(&[]).and_then(|()| run_cargo(&["fmt", "--all"])),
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
    run_cargo(&["fmt", "--all", "--check"])?;
    tidy::run()?;
    run_codegen(&["--check"])?;

    let clippy_args =
        ["clippy", "--workspace", "--all-targets", "--features", "codegen/generators"];
    run_cargo(&[&clippy_args[..], &["--locked", "--", "-D", "warnings"]].concat())?;
    check_rustdoc()
}

/// Builds the API documentation, treating warnings such as broken links as errors.
fn check_rustdoc() -> anyhow::Result<()> {
    let args = ["doc", "--workspace", "--no-deps", "--locked"];
    let inherited_flags = std::env::var("RUSTDOCFLAGS").unwrap_or_default();
    let status = Command::new("cargo")
        .args(args)
        .env("RUSTDOCFLAGS", format!("{inherited_flags} -D warnings"))
        .status()
        .context("cargo")?;
    ensure!(status.success(), "`cargo {}` failed", args.join(" "));
    Ok(())
}

/// Builds and runs the code generator in `xtask/codegen`.
fn run_codegen(options: &[&str]) -> anyhow::Result<()> {
    let cargo_args = ["run", "--quiet", "--package", "codegen", "--features", "generators", "--"];
    run_cargo(&[&cargo_args, options].concat())
}

fn run_cargo(args: &[&str]) -> anyhow::Result<()> {
    let status = Command::new("cargo").args(args).status().context("cargo")?;
    if status.success() { Ok(()) } else { Err(anyhow!("`cargo {}` failed", args.join(" "))) }
}
