//! Exit codes of etcdctl, and the errors that carry them.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;

use mainstay_cli::args::{NoCommand, UsageError};
use mainstay_cli::number::NumberError;
use mainstay_cli::quote::quote;

pub(crate) use mainstay_cli::number::parse_int;

/// Any server or other error.
pub(crate) const ERROR: u8 = 1;
/// No connection.
pub(crate) const BAD_CONNECTION: u8 = 2;
/// Input that cannot be read.
pub(crate) const INVALID_INPUT: u8 = 3;
/// A value or form that is not supported.
pub(crate) const BAD_FEATURE: u8 = 4;
/// Ended from outside.
pub(crate) const INTERRUPTED: u8 = 5;
/// Wrong arguments.
pub(crate) const BAD_ARGS: u8 = 128;

/// Error that ends the program with a code other than 0.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) code: u8,
    /// Text behind `Error: `; nothing is printed when it is empty.
    pub(crate) message: String,
    /// Text that follows the message unchanged.
    pub(crate) usage: String,
}

impl Failure {
    pub(crate) fn new(code: u8, message: impl Into<String>) -> Failure {
        Failure { code, message: message.into(), usage: String::new() }
    }

    pub(crate) fn error(message: impl Into<String>) -> Failure {
        Failure::new(ERROR, message)
    }

    pub(crate) fn bad_args(message: impl Into<String>) -> Failure {
        Failure::new(BAD_ARGS, message)
    }
}

impl From<UsageError> for Failure {
    fn from(line: UsageError) -> Failure {
        Failure { code: ERROR, message: line.message, usage: line.usage }
    }
}

impl From<NoCommand> for Failure {
    /// For a line that must run a command, so that a request for help is an error, too.
    fn from(line: NoCommand) -> Failure {
        match line {
            NoCommand::Usage(error) => error.into(),
            NoCommand::Help(usage) => Failure { usage, ..Failure::error("pflag: help requested") },
        }
    }
}

impl From<NumberError> for Failure {
    fn from(error: NumberError) -> Failure {
        Failure::error(error.to_string())
    }
}

impl From<tonic::Status> for Failure {
    /// Go's client turns known texts into plain errors. Others are printed with gRPC's code.
    fn from(status: tonic::Status) -> Failure {
        Failure::error(status_text(&status))
    }
}

/// Returns an argument as text, for fields that gRPC sends as UTF-8.
pub(crate) fn text(arg: &OsStr) -> Result<&str, Failure> {
    arg.to_str()
        .ok_or_else(|| Failure::bad_args(format!("{} is not valid UTF-8", quote(arg.as_bytes()))))
}

/// Texts of etcd that Go's client does not know and prints with their code.
const UNKNOWN_TO_GO_CLIENT: &[&str] = &[
    "etcdserver: invalid client api version",
    "etcdserver: watch canceled",
    "etcdserver: permission not given",
    "etcdserver: request timed out, waiting for the applied index took too long",
    "etcdserver: request timed out, leader transfer took too long",
    "etcdserver: request canceled",
    "etcdserver: context deadline exceeded",
    "etcdserver: unknown method",
];

/// Formats a status as Go's client prints it.
pub(crate) fn status_text(status: &tonic::Status) -> String {
    use tonic::Code;
    let message = status.message();
    if status.code() == Code::DeadlineExceeded && !message.starts_with("etcdserver") {
        return "context deadline exceeded".to_owned();
    }
    if message.starts_with("etcdserver:") && !UNKNOWN_TO_GO_CLIENT.contains(&message) {
        return message.to_owned();
    }
    // Mainstay's own texts are complete without gRPC's code.
    if message.starts_with("mainstay:") {
        return message.to_owned();
    }
    format!("rpc error: code = {:?} desc = {message}", status.code())
}
