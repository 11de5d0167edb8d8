//! Exit codes of etcdutl, and the errors that carry them.

use mainstay_cli::args::UsageError;

/// Any error.
pub(crate) const ERROR: u8 = 1;
/// The command does not support this form of output.
pub(crate) const BAD_FEATURE: u8 = 4;
/// Wrong arguments.
pub(crate) const BAD_ARGS: u8 = 128;

/// Error that ends the program with a code other than 0.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// The exit code: 1, 4 or 128.
    pub code: u8,
    /// Text behind `Error: `; nothing is printed when it is empty.
    pub message: String,
    /// Text that follows the message unchanged.
    pub usage: String,
}

impl Failure {
    /// Returns an error with an exit code and a message.
    pub fn new(code: u8, message: impl Into<String>) -> Failure {
        Failure { code, message: message.into(), usage: String::new() }
    }

    /// Returns an error with code 1.
    pub fn error(message: impl Into<String>) -> Failure {
        Failure::new(ERROR, message)
    }

    /// Returns an error about wrong arguments, with code 128.
    pub fn bad_args(message: impl Into<String>) -> Failure {
        Failure::new(BAD_ARGS, message)
    }
}

impl From<UsageError> for Failure {
    fn from(line: UsageError) -> Failure {
        Failure { code: ERROR, message: line.message, usage: line.usage }
    }
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Failure {
        Failure::error(format!("{error:#}"))
    }
}

impl From<mainstay_backend::bolt::Error> for Failure {
    fn from(error: mainstay_backend::bolt::Error) -> Failure {
        Failure::error(error.to_string())
    }
}
