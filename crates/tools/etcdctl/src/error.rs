//! Exit codes of etcdctl, and the errors that carry them.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;

use mainstay_cli::args::{ParseArgsError, UsageError};
use mainstay_cli::number::StrconvError;
use mainstay_cli::quote::quote;

pub(crate) use mainstay_cli::number::parse_int;

/// Exit code for server errors, and for any error without a more specific code.
pub(crate) const EXIT_ERROR: u8 = 1;
/// Exit code for a failure to connect.
pub(crate) const EXIT_BAD_CONNECTION: u8 = 2;
/// Exit code for unreadable or malformed input.
pub(crate) const EXIT_INVALID_INPUT: u8 = 3;
/// Exit code for an unsupported flag value or output format.
pub(crate) const EXIT_BAD_FEATURE: u8 = 4;
/// Exit code for an interrupted operation, such as a canceled watch or a failed download.
pub(crate) const EXIT_INTERRUPTED: u8 = 5;
/// Exit code for invalid arguments.
pub(crate) const EXIT_BAD_ARGS: u8 = 128;

/// An error that makes etcdctl exit with a non-zero code.
#[derive(Debug)]
pub(crate) struct EtcdctlError {
    pub(crate) exit_code: u8,
    /// The message printed after `Error: `. If it is empty, the whole line is omitted.
    pub(crate) message: String,
    /// A usage hint, printed verbatim after the message.
    pub(crate) usage: String,
}

impl EtcdctlError {
    pub(crate) fn new(exit_code: u8, message: impl Into<String>) -> EtcdctlError {
        EtcdctlError { exit_code, message: message.into(), usage: String::new() }
    }

    /// Creates an error with the general exit code, 1.
    pub(crate) fn general(message: impl Into<String>) -> EtcdctlError {
        EtcdctlError::new(EXIT_ERROR, message)
    }

    pub(crate) fn bad_args(message: impl Into<String>) -> EtcdctlError {
        EtcdctlError::new(EXIT_BAD_ARGS, message)
    }
}

impl From<UsageError> for EtcdctlError {
    fn from(error: UsageError) -> EtcdctlError {
        EtcdctlError { exit_code: EXIT_ERROR, message: error.message, usage: error.usage }
    }
}

impl From<ParseArgsError> for EtcdctlError {
    /// Treats a help request as an error too, for contexts in which a command is required.
    fn from(parse_error: ParseArgsError) -> EtcdctlError {
        match parse_error {
            ParseArgsError::Usage(error) => error.into(),
            ParseArgsError::Help(usage) => {
                EtcdctlError { usage, ..EtcdctlError::general("pflag: help requested") }
            }
        }
    }
}

impl From<StrconvError> for EtcdctlError {
    fn from(error: StrconvError) -> EtcdctlError {
        EtcdctlError::general(error.to_string())
    }
}

impl From<tonic::Status> for EtcdctlError {
    /// Formats the status like the Go client, and uses the general exit code.
    fn from(status: tonic::Status) -> EtcdctlError {
        EtcdctlError::general(format_grpc_status(&status))
    }
}

/// Converts an argument to `&str` for a protobuf string field. Fails if it is not valid UTF-8.
pub(crate) fn require_utf8(arg: &OsStr) -> Result<&str, EtcdctlError> {
    arg.to_str().ok_or_else(|| {
        EtcdctlError::bad_args(format!("{} is not valid UTF-8", quote(arg.as_bytes())))
    })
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
pub(crate) fn format_grpc_status(status: &tonic::Status) -> String {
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
