//! Configuration of a member, driven by one table of flags.
//!
//! [`table`] lists every flag with its type, default, file key, status and help. The command line,
//! the environment, the YAML or JSON file, `--help`, `docs/flags.md` and all error messages use
//! this table. [`load`] builds a typed [`Config`] and validates it with etcd's rules.
//!
//! The crate must not perform I/O or know how the server uses a setting. Arguments, environment
//! variables and file contents are passed in through [`Input`].
//!
//! Start reading at [`load`]. The parsers `args`, `variables` and `file` collect values by flag
//! name, `typed` converts them to a [`Config`], and `validate` checks the result.

mod args;
mod ciphers;
mod config;
mod file;
pub mod gates;
mod greeting;
mod help;
mod os_text;
mod prefix_quota;
pub mod renamed_flags;
mod settings;
pub mod table;
mod typed;
mod validate;
mod variables;

use std::io;
use std::net::IpAddr;

pub use ciphers::tls12_suites;
pub use config::{
    ArchiveConfig, ArchiveRestore, AuditConfig, AuthConfig, AutoCompaction, BackendConfig,
    ClusterState, CompactionConfig, Config, DiscoveryConfig, KeepaliveConfig, LogConfig, LogFormat,
    LogOutput, LogRotation, Password, ScrubConfig, SystemConfig, TlsFiles, TracingConfig,
};
pub use gates::{Gate, Gates};
pub use greeting::greeting;
pub use help::{flags_markdown, help, usage, version_lines};
pub use mainstay_types::TlsVersion;
pub use mainstay_types::number;
pub use mainstay_types::url::{Scheme, Url, UrlError};
pub use os_text::{to_path, to_text};
pub use prefix_quota::PrefixQuota;
pub use typed::PEER_URL_DEFAULT;

/// The inputs from which [`load`] builds a configuration.
// RENAME Input=ConfigSources
pub struct Input<'a> {
    /// Command-line arguments, without the name of the binary.
    pub args: &'a [String],
    /// Environment variables as `(name, value)` pairs.
    pub env: &'a [(String, String)],
    /// Reads a file, for `--config-file`.
    pub read_file: &'a dyn Fn(&str) -> io::Result<String>,
    /// Returns the source address of this machine's default route. Called only if a member that
    /// listens on all addresses must advertise one.
    pub default_host: &'a dyn Fn() -> Option<IpAddr>,
}

/// What the process should do after loading the configuration.
#[derive(Debug)]
// RENAME Loaded=ConfigOutcome
pub enum Loaded {
    /// Start the member.
    Run {
        /// The complete, validated configuration.
        config: Box<Config>,
        /// Messages to log before the member starts.
        notices: Vec<Notice>,
    },
    /// Print `stdout` and `stderr`, then exit with `code`.
    Print {
        /// 0 for help and version, 2 for an invalid command line.
        code: u8,
        /// Text for standard output.
        stdout: String,
        /// Text for standard error.
        stderr: String,
    },
    /// Log the error and exit with status 1.
    Refused {
        /// The first problem found in the configuration.
        // RENAME invalid=error
        invalid: Invalid,
        /// Messages to log before the error.
        notices: Vec<Notice>,
    },
}

/// An invalid configuration. The message matches etcd's wherever tools or users may rely on it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
// RENAME Invalid=InvalidConfig
pub struct Invalid(pub String);

/// A message about the configuration, to be logged once logging has been set up.
#[derive(Debug, Clone, PartialEq, Eq)]
// RENAME Notice=ConfigNotice
pub enum Notice {
    /// A message to log at info level.
    Info(String),
    /// A message to log at warning level.
    Warn(String),
    /// Warning that a flag was set under its etcd 3.5 name.
    Renamed {
        /// The old name, without leading dashes.
        old: &'static str,
        /// The flag that replaces it in etcd 3.6.
        replacement: String,
    },
    /// An environment variable was recognized and used.
    UsedVariable {
        /// Name of the variable.
        name: String,
        /// Value of the variable, redacted if it is a password.
        value: String,
    },
    /// Warning that an `ETCD_` variable matches no flag.
    UnknownVariable {
        /// Name of the variable.
        name: String,
        /// The replacement, if earlier versions of etcd had the variable.
        advice: Option<&'static str>,
    },
    /// A configuration file was used, so other flags and environment variables were ignored.
    UsedFile {
        /// Path of the file, as the user specified it.
        path: String,
    },
}

impl Notice {
    pub(crate) fn warn(message: impl Into<String>) -> Notice {
        Notice::Warn(message.into())
    }
}

/// Reads, merges and validates all sources.
pub fn load(input: &Input<'_>) -> Loaded {
    let args = match args::read(input.args) {
        Ok(args) => args,
        Err(args::ParseExit::Help) => {
            return Loaded::Print { code: 0, stdout: help(), stderr: usage() };
        }
        Err(args::ParseExit::Usage(message)) => {
            return Loaded::Print {
                code: 2,
                stdout: String::new(),
                stderr: format!("{message}\n{}", usage()),
            };
        }
    };

    let mut notices = Vec::new();
    match build_config(args, input, &mut notices) {
        Ok(Some(config)) => Loaded::Run { config: Box::new(config), notices },
        Ok(None) => Loaded::Print { code: 0, stdout: version_lines(), stderr: String::new() },
        Err(invalid) => Loaded::Refused { invalid, notices },
    }
}

/// Returns the configuration, or `None` if the command line asks for the version.
fn build_config(
    mut args: args::Args,
    input: &Input<'_>,
    notices: &mut Vec<Notice>,
) -> Result<Option<Config>, Invalid> {
    if let Some(arg) = args.leftover {
        return Err(Invalid(format!("{arg:?} is not a valid flag")));
    }

    let find_flag = |name| table::find(name).expect("flag is in the table");
    if args.settings.value(find_flag("version")) == settings::Value::Bool(true) {
        return Ok(None);
    }

    // As in etcd, a configuration file replaces all other flags and environment variables.
    let config_path = match args.settings.value(find_flag("config-file")) {
        settings::Value::Text(path) if !path.is_empty() => Some(path),
        _ => input
            .env
            .iter()
            .find(|(name, _)| name == "ETCD_CONFIG_FILE")
            .map(|(_, path)| path.clone()),
    };
    let mut source = match config_path.filter(|path| !path.is_empty()) {
        Some(path) => {
            let contents = (input.read_file)(&path)
                .map_err(|error| Invalid(format!("open {path}: {error}")))?;
            let settings = file::read(&contents, notices)?;
            notices.push(Notice::UsedFile { path });
            typed::Source { settings, is_file: true }
        }
        None => {
            for (removed_flag, value) in &args.without_effect {
                notices.push(removed_flag.given(value)?);
            }
            variables::apply(&mut args, input.env, notices)?;
            typed::Source { settings: args.settings, is_file: false }
        }
    };
    source.settings.rename(notices)?;

    let config = typed::build(&source, input.default_host, notices)?;
    validate::check(&config, &source, notices)?;
    Ok(Some(config))
}

#[cfg(test)]
mod tests;
