//! Configuration of a member, driven by one table of flags.
//!
//! [`table`] lists every flag with its type, default, file key, status and help. The command line,
//! the environment, the YAML or JSON file, `--help`, `docs/flags.md` and all error messages use
//! this table. [`load`] builds a typed [`Config`] and validates it with etcd's rules.
//!
//! The crate does no I/O. Arguments, variables and files are passed in with [`Input`].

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

/// Sources of the configuration, provided by the program.
pub struct Input<'a> {
    /// Arguments without the program's name.
    pub args: &'a [String],
    /// The environment.
    pub env: &'a [(String, String)],
    /// Reads a file, for `--config-file`.
    pub read_file: &'a dyn Fn(&str) -> io::Result<String>,
    /// Returns the source address of this machine's default route. Called only if a member that
    /// listens on all addresses must advertise one.
    pub default_host: &'a dyn Fn() -> Option<IpAddr>,
}

/// Next step of the program after the configuration was read.
#[derive(Debug)]
pub enum Loaded {
    /// Start the member.
    Run {
        /// The complete, validated configuration.
        config: Box<Config>,
        /// Messages to log first.
        notices: Vec<Notice>,
    },
    /// Print the texts and exit with `code`.
    Print {
        /// 0 for help and version, 2 for an invalid command line.
        code: u8,
        /// Text for standard output.
        stdout: String,
        /// Text for standard error.
        stderr: String,
    },
    /// Log the error and exit with 1.
    Refused {
        /// The error.
        invalid: Invalid,
        /// Messages to log first.
        notices: Vec<Notice>,
    },
}

/// An invalid configuration. If tools or people know etcd's message, the text is the same.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Invalid(pub String);

/// A message about the configuration, for the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Notice {
    /// Information.
    Info(String),
    /// Warning.
    Warn(String),
    /// Warning about a flag that was given by its name in etcd 3.5.
    Renamed {
        /// The name given, without dashes.
        old: &'static str,
        /// The flag that replaces it in etcd 3.6.
        replacement: String,
    },
    /// A variable that was used.
    UsedVariable {
        /// Name of the variable.
        name: String,
        /// Value of the variable.
        value: String,
    },
    /// Warning about an `ETCD_` variable that does not exist.
    UnknownVariable {
        /// Name of the variable.
        name: String,
        /// The replacement, if earlier versions of etcd had the variable.
        advice: Option<&'static str>,
    },
    /// A configuration file that was used, so that arguments and variables were ignored.
    UsedFile {
        /// Path as given.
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
        Err(args::ParseExit::Usage(line)) => {
            return Loaded::Print {
                code: 2,
                stdout: String::new(),
                stderr: format!("{line}\n{}", usage()),
            };
        }
    };
    let mut notices = Vec::new();
    match finish(args, input, &mut notices) {
        Ok(Some(config)) => Loaded::Run { config: Box::new(config), notices },
        Ok(None) => Loaded::Print { code: 0, stdout: version_lines(), stderr: String::new() },
        Err(invalid) => Loaded::Refused { invalid, notices },
    }
}

/// Returns the configuration, or `None` if the command line asks for the version.
fn finish(
    mut args: args::Args,
    input: &Input<'_>,
    notices: &mut Vec<Notice>,
) -> Result<Option<Config>, Invalid> {
    if let Some(word) = args.leftover {
        return Err(Invalid(format!("{word:?} is not a valid flag")));
    }
    let flag = |name| table::find(name).expect("both have their rows");
    if args.settings.value(flag("version")) == settings::Value::Bool(true) {
        return Ok(None);
    }
    let given = match args.settings.value(flag("config-file")) {
        settings::Value::Text(path) if !path.is_empty() => Some(path),
        _ => input.env.iter().find(|(name, _)| name == "ETCD_CONFIG_FILE").map(|(_, v)| v.clone()),
    };
    let mut settings = match given.filter(|path| !path.is_empty()) {
        Some(path) => {
            let text =
                (input.read_file)(&path).map_err(|e| Invalid(format!("open {path}: {e}")))?;
            let settings = file::read(&text, notices)?;
            notices.push(Notice::UsedFile { path });
            typed::Source { settings, is_file: true }
        }
        None => {
            for (row, value) in &args.without_effect {
                notices.push(row.given(value)?);
            }
            variables::apply(&mut args, input.env, notices)?;
            typed::Source { settings: args.settings, is_file: false }
        }
    };
    settings.settings.rename(notices)?;
    let config = typed::build(&settings, input.default_host, notices)?;
    validate::check(&config, &settings, notices)?;
    Ok(Some(config))
}

#[cfg(test)]
mod tests;
