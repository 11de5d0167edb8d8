//! Output and exit codes of the commands that an administrator runs.
//!
//! Write errors are ignored, because a closed terminal must not abort a step halfway.

use std::fmt::Display;
use std::io::{self, Write as _};
use std::process::ExitCode;

use anyhow::Result;

/// Prints to standard output.
pub fn print(text: impl Display) {
    let _ = write!(io::stdout(), "{text}").and_then(|()| io::stdout().flush());
}

/// Prints a line to standard output.
pub fn print_line(line: impl Display) {
    print(format_args!("{line}\n"));
}

/// Prints a line to standard error.
pub fn report(line: impl Display) {
    let _ = writeln!(io::stderr(), "{line}");
}

/// Returns a command's exit code. After a failure, prints the error with its causes.
pub fn to_exit_code(result: Result<()>) -> ExitCode {
    let Err(error) = result else { return ExitCode::SUCCESS };
    report(format_args!("Error: {error:#}"));
    ExitCode::FAILURE
}
