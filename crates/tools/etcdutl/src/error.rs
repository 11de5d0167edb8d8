//! Exit codes of etcdutl, and the errors that carry them.

use mainstay_cli::args::UsageError;

/// Exit code for errors that have no more specific code.
pub(crate) const EXIT_ERROR: u8 = 1;
/// Exit code for an unsupported output format.
pub(crate) const EXIT_BAD_FEATURE: u8 = 4;
/// Exit code for invalid arguments.
pub(crate) const EXIT_BAD_ARGS: u8 = 128;

/// An error that makes `etcdutl` exit with a non-zero code.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EtcdutlFailure {
    /// The exit code: 1, 4 or 128.
    pub code: u8,
    /// The message to print after `Error: `. Nothing is printed if it is empty.
    pub message: String,
    /// Usage text to print verbatim after the message.
    pub usage: String,
}

impl EtcdutlFailure {
    /// Returns an error with an exit code and a message.
    pub fn new(code: u8, message: impl Into<String>) -> EtcdutlFailure {
        EtcdutlFailure { code, message: message.into(), usage: String::new() }
    }

    /// Returns a general error, with exit code 1.
    pub fn error(message: impl Into<String>) -> EtcdutlFailure {
        EtcdutlFailure::new(EXIT_ERROR, message)
    }

    /// Returns an error for invalid arguments, with exit code 128.
    pub fn bad_args(message: impl Into<String>) -> EtcdutlFailure {
        EtcdutlFailure::new(EXIT_BAD_ARGS, message)
    }
}

impl From<UsageError> for EtcdutlFailure {
    fn from(error: UsageError) -> EtcdutlFailure {
        EtcdutlFailure { code: EXIT_ERROR, message: error.message, usage: error.usage }
    }
}

impl From<anyhow::Error> for EtcdutlFailure {
    fn from(error: anyhow::Error) -> EtcdutlFailure {
        EtcdutlFailure::error(format!("{error:#}"))
    }
}

impl From<mainstay_backend::bolt::Error> for EtcdutlFailure {
    fn from(error: mainstay_backend::bolt::Error) -> EtcdutlFailure {
        EtcdutlFailure::error(error.to_string())
    }
}
