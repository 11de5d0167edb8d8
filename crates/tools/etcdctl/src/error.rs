//! Exit codes of etcdctl, and the errors that carry them.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;

use mainstay_cli::args::{NoCommand, UsageError};
use mainstay_cli::number::NumberError;
use mainstay_cli::quote::quote;

pub(crate) use mainstay_cli::number::parse_int;

/// Exit code for server errors, and for any error without a more specific code.
// RENAME ERROR=EXIT_ERROR
pub(crate) const ERROR: u8 = 1;
/// Exit code for a failure to connect.
// RENAME BAD_CONNECTION=EXIT_BAD_CONNECTION
pub(crate) const BAD_CONNECTION: u8 = 2;
/// Exit code for unreadable or malformed input.
// RENAME INVALID_INPUT=EXIT_INVALID_INPUT
pub(crate) const INVALID_INPUT: u8 = 3;
/// Exit code for an unsupported flag value or output format.
// RENAME BAD_FEATURE=EXIT_BAD_FEATURE
pub(crate) const BAD_FEATURE: u8 = 4;
/// Exit code for an interrupted operation, such as a canceled watch or a failed download.
// RENAME INTERRUPTED=EXIT_INTERRUPTED
pub(crate) const INTERRUPTED: u8 = 5;
/// Exit code for invalid arguments.
// RENAME BAD_ARGS=EXIT_BAD_ARGS
pub(crate) const BAD_ARGS: u8 = 128;

/// An error that makes etcdctl exit with a non-zero code.
#[derive(Debug)]
// RENAME Failure=EtcdctlError
pub(crate) struct Failure {
    // RENAME code=exit_code
    pub(crate) code: u8,
    /// The message printed after `Error: `. If it is empty, the whole line is omitted.
    pub(crate) message: String,
    /// A usage hint, printed verbatim after the message.
    pub(crate) usage: String,
}

impl Failure {
    pub(crate) fn new(code: u8, message: impl Into<String>) -> Failure {
        Failure { code, message: message.into(), usage: String::new() }
    }

    /// Creates an error with the general exit code, 1.
    // RENAME error=general
    pub(crate) fn error(message: impl Into<String>) -> Failure {
        Failure::new(ERROR, message)
    }

    pub(crate) fn bad_args(message: impl Into<String>) -> Failure {
        Failure::new(BAD_ARGS, message)
    }
}

impl From<UsageError> for Failure {
    fn from(error: UsageError) -> Failure {
        Failure { code: ERROR, message: error.message, usage: error.usage }
    }
}

impl From<NoCommand> for Failure {
    /// Treats a help request as an error too, for contexts in which a command is required.
    fn from(parse_error: NoCommand) -> Failure {
        match parse_error {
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
    /// Formats the status like the Go client, and uses the general exit code.
    fn from(status: tonic::Status) -> Failure {
        Failure::error(status_text(&status))
    }
}

/// Converts an argument to `&str` for a protobuf string field. Fails if it is not valid UTF-8.
// RENAME text=require_utf8
pub(crate) fn text(arg: &OsStr) -> Result<&str, Failure> {
    arg.to_str()
        .ok_or_else(|| Failure::bad_args(format!("{} is not valid UTF-8", quote(arg.as_bytes()))))
}

/// Server error messages that the Go client does not recognize, and so prints with the gRPC code.
const MESSAGES_UNKNOWN_TO_GO_CLIENT: &[&str] = &[
    "etcdserver: invalid client api version",
    "etcdserver: watch canceled",
    "etcdserver: permission not given",
    "etcdserver: request timed out, waiting for the applied index took too long",
    "etcdserver: request timed out, leader transfer took too long",
    "etcdserver: request canceled",
    "etcdserver: context deadline exceeded",
    "etcdserver: unknown method",
];

/// Formats a status like the Go client, which omits the gRPC code for errors that it recognizes.
// RENAME status_text=format_grpc_status
pub(crate) fn status_text(status: &tonic::Status) -> String {
    use tonic::Code;

    let message = status.message();
    if status.code() == Code::DeadlineExceeded && !message.starts_with("etcdserver") {
        return "context deadline exceeded".to_owned();
    }
    if message.starts_with("etcdserver:") && !MESSAGES_UNKNOWN_TO_GO_CLIENT.contains(&message) {
        return message.to_owned();
    }
    // Mainstay's own messages are self-explanatory without the gRPC code.
    if message.starts_with("mainstay:") {
        return message.to_owned();
    }

    format!("rpc error: code = {:?} desc = {message}", status.code())
}
