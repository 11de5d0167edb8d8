//! Parses an invocation exactly as the member will.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use anyhow::Context as _;
use mainstay_config::{Config, ConfigNotice, ConfigOutcome, ConfigSources};
use mainstay_user_files::text;

use crate::{MemberInvocation, Remark};

/// Settings with which a member starts.
#[derive(Debug)]
pub struct LoadedSettings {
    /// The settings. Their paths are those that the member sees.
    pub config: Box<Config>,
    /// The flags that are set, whether by an argument, a variable or a file.
    pub flags: BTreeMap<&'static str, String>,
}

/// The reason why there are no settings.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// They cannot be determined from here.
    #[error("{0}")]
    Unknown(String),
    /// The member would refuse them with this message.
    #[error("{0}")]
    Invalid(String),
}

impl MemberInvocation {
    /// Parses and validates the settings. Adds to `notices` what the member would log about them.
    pub fn load(&self, notices: &mut Vec<ConfigNotice>) -> Result<LoadedSettings, LoadError> {
        if let Some(remark) = self.unknown.first() {
            return Err(LoadError::Unknown(remark.to_string()));
        }

        let access_error = Cell::new(None);
        let read_file = &|path: &str| match self.read_config_file(path) {
            Ok(bytes) => Ok(text::decode(&bytes)?),
            Err(error) => {
                access_error.set(Some(LoadError::Unknown(format!("{error:#}"))));
                Err(io::ErrorKind::Other.into())
            }
        };
        let sources =
            ConfigSources { args: &self.args, env: &self.env, read_file, default_host: &|| None };

        match mainstay_config::load(&sources) {
            ConfigOutcome::Run { config, notices: new_notices } => {
                notices.extend(new_notices);
                let flags = mainstay_config::list_set_flags(&sources).unwrap_or_default();
                Ok(LoadedSettings { config, flags })
            }
            ConfigOutcome::Refused { error, notices: new_notices } => {
                notices.extend(new_notices);
                Err(access_error.take().unwrap_or(LoadError::Invalid(error.to_string())))
            }
            ConfigOutcome::Print { code, stderr, .. } => {
                Err(LoadError::Invalid(describe_exit(code, &stderr)))
            }
        }
    }

    fn read_config_file(&self, path: &str) -> anyhow::Result<Vec<u8>> {
        let path = self.resolve(Path::new(path))?;
        std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))
    }

    /// Returns the names of the flags among the arguments, without dashes.
    pub fn flag_names(&self) -> impl Iterator<Item = &str> {
        split_flags(&self.args).map(|flag| flag_name(&flag[0]))
    }

    /// Removes and returns the flags that Mainstay cannot parse, such as those of a newer etcd.
    pub fn remove_rejected_flags(&mut self) -> Vec<Remark> {
        let mut accepted_args = Vec::new();
        let mut rejected_flags = Vec::new();
        for args in split_flags(&self.args) {
            let read_file = &|_: &str| Ok(String::new());
            let sources = ConfigSources { args, env: &[], read_file, default_host: &|| None };
            if let ConfigOutcome::Print { code, stderr, .. } = mainstay_config::load(&sources) {
                let flag = format!("--{}", flag_name(&args[0]));
                rejected_flags.push(Remark::new(flag, describe_exit(code, &stderr)));
            } else {
                accepted_args.extend_from_slice(args);
            }
        }
        self.args = accepted_args;
        rejected_flags
    }
}

/// Groups each flag with the arguments after it that are not flags.
fn split_flags(args: &[String]) -> impl Iterator<Item = &[String]> {
    args.chunk_by(|_, next| !is_flag(next))
}

/// Returns whether `arg` looks like a flag, rather than like a value such as `-1`.
pub(crate) fn is_flag(arg: &str) -> bool {
    arg.starts_with('-') && arg.trim_start_matches('-').starts_with(char::is_alphabetic)
}

fn flag_name(arg: &str) -> &str {
    arg.trim_start_matches('-').split('=').next().unwrap_or_default()
}

fn describe_exit(code: u8, stderr: &str) -> String {
    match stderr.lines().next() {
        Some(error) if code != 0 => error.to_owned(),
        _ => "the member would print a message and exit".to_owned(),
    }
}
