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

const USAGE: &str = "usage: cargo xtask COMMAND
  verify            every read-only gate: formatting, lints, tidy, generated code
  test              every test but the soak tests
  test --missed     the tests that did not run in the last `cargo test --workspace`
  test --soak       every test at its full size, with etcd 3.5, 3.6 and 3.7
  test --operator   every scenario of the operator, on three hosts; more words choose some
  fix               format and regenerate
  tidy              rules about the source that no lint checks
  codegen [--check] protobuf types from the .proto files
  pgo               the fastest `etcd`, for servers and benchmarks: profile-guided optimization
  image [OPTION]... an OCI image with etcd, etcdctl, etcdutl and the operator
  deb [OPTION]...   Debian packages: etcd-server with all programs and a unit; etcd-client with the tools";

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let result = match args.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
        ["codegen"] => codegen(&[]),
        ["codegen", "--check"] => codegen(&["--check"]),
        ["tidy"] => tidy::run(),
        ["verify"] => verify(),
        ["test"] => suites::run_all(),
        ["test", "--missed"] => suites::missed(),
        ["test", "--soak"] => suites::soak(),
        ["pgo"] => packages::pgo(),
        ["image", options @ ..] => packages::image(options),
        ["deb", options @ ..] => packages::deb(options),
        ["test", "--operator", chosen @ ..] => suites::operator(chosen),
        ["fix"] => codegen(&[]).and_then(|()| cargo(&["fmt", "--all"])),
        _ => Err(USAGE.to_owned()),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(message) => {
            eprintln!("xtask: {message}");
            ExitCode::FAILURE
        }
    }
}

fn verify() -> Result<(), String> {
    cargo(&["fmt", "--all", "--check"])?;
    tidy::run()?;
    codegen(&["--check"])?;
    let targets = ["clippy", "--workspace", "--all-targets", "--features", "codegen/generators"];
    cargo(&[&targets[..], &["--locked", "--", "-D", "warnings"]].concat())
}

/// Builds and runs the program in `xtask/codegen`.
fn codegen(options: &[&str]) -> Result<(), String> {
    let run = ["run", "--quiet", "--package", "codegen", "--features", "generators", "--"];
    cargo(&[&run, options].concat())
}

fn cargo(args: &[&str]) -> Result<(), String> {
    let status = Command::new("cargo").args(args).status().map_err(|e| format!("cargo: {e}"))?;
    if status.success() { Ok(()) } else { Err(format!("`cargo {}` failed", args.join(" "))) }
}
