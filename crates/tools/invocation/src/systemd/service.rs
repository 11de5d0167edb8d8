//! Derives the arguments and the environment of a service from its files.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};

use super::unit_file::{Setting, UnitFile, read_as_systemd};
use super::{DIRECTORY_VARIABLES, ISOLATING_SETTINGS, environment_file, words};
use crate::command::{follow_command, is_variable_name, split_assignment};
use crate::{MemberInvocation, Remark};

/// Variables that systemd sets according to `User=`, or for every service.
const IMPLICIT_VARIABLES: [&str; 6] = ["HOME", "LANG", "LOGNAME", "PATH", "SHELL", "USER"];
/// Characters before the program, which change how systemd runs it.
const COMMAND_PREFIXES: [char; 5] = ['@', '-', ':', '+', '!'];

pub(super) fn read_invocation(path: &Path) -> Result<MemberInvocation> {
    let unit = UnitFile::read(path)?;
    let mut service = Service {
        unit: &unit,
        env: BTreeMap::new(),
        unknown: Vec::new(),
        ignored: unit.ignored.clone(),
    };

    for key in ISOLATING_SETTINGS.into_iter().chain(["PassEnvironment"]) {
        let text = format!("the effect of {key} cannot be seen in the unit");
        service.unknown.extend(unit.settings(key).first().map(|setting| setting.remark(text)));
    }
    service.read_environment()?;
    let command = service.expand_command()?;
    let args = follow_command(&command, "etcd", &mut service.env)?;

    let is_garbled = |text: &String| text.contains(char::REPLACEMENT_CHARACTER);
    ensure!(!args.iter().chain(service.env.values()).any(is_garbled), "a value is not UTF-8");
    Ok(MemberInvocation {
        binary: None,
        args,
        working_dir: read_working_dir(&unit)?,
        env: service.env.into_iter().collect(),
        mounts: None,
        unknown: service.unknown,
        ignored: service.ignored,
    })
}

fn read_working_dir(unit: &UnitFile) -> Result<Option<PathBuf>> {
    let Some(setting) = unit.settings("WorkingDirectory").last() else {
        return Ok(Some("/".into()));
    };
    let path = PathBuf::from(unit.text(setting)?.trim_start_matches('-'));
    // It can also be `~`.
    Ok(path.is_absolute().then_some(path))
}

struct Service<'a> {
    unit: &'a UnitFile,
    env: BTreeMap<String, String>,
    unknown: Vec<Remark>,
    ignored: Vec<Remark>,
}

impl Service<'_> {
    fn read_environment(&mut self) -> Result<()> {
        let unit = self.unit;
        for setting in unit.settings("Environment") {
            for word in unit.words(setting)? {
                if let Some((name, value)) = split_assignment(&word) {
                    self.env.insert(name.to_owned(), value.to_owned());
                } else {
                    let text = "systemd ignores a word that is no assignment. Are quotes missing?";
                    self.ignored.push(setting.remark(text));
                }
            }
        }
        self.ignored.dedup();

        for setting in unit.settings("EnvironmentFile") {
            self.read_environment_file(setting)?;
        }
        for setting in unit.settings("UnsetEnvironment") {
            for word in unit.words(setting)? {
                self.env.retain(|name, value| word != *name && word != format!("{name}={value}"));
            }
        }
        Ok(())
    }

    fn read_environment_file(&mut self, setting: &Setting) -> Result<()> {
        let value = self.unit.text(setting)?;
        let is_optional = value.starts_with('-');
        let name = value.strip_prefix('-').unwrap_or(&value);
        let path = Path::new(name);
        if !path.is_absolute() {
            self.ignored.push(setting.remark("systemd ignores a path that is not absolute"));
            return Ok(());
        }
        if name.contains(['*', '?', '[']) {
            bail!(setting.remark(format!("{name} is a pattern")));
        }

        let text = match read_as_systemd(path) {
            Err(error) if is_optional && error.kind() == ErrorKind::NotFound => {
                self.ignored.push(setting.remark(format!("{name} does not exist on this host")));
                return Ok(());
            }
            result => result.with_context(|| name.to_owned())?,
        };
        for entry in environment_file::parse(&text) {
            let remark = |text| Remark::at_line(path, entry.line, text);
            self.unknown.extend(entry.doubt.map(remark));
            match entry.value {
                Some(value) if is_variable_name(entry.name) => {
                    self.env.insert(entry.name.to_owned(), value);
                }
                _ if entry.name.starts_with('\u{feff}') => self
                    .ignored
                    .push(remark("systemd ignores this line, because it has a byte order mark")),
                _ => self.ignored.push(remark("systemd ignores this line, which is no NAME=value")),
            }
        }
        Ok(())
    }

    /// Returns the program and its arguments.
    fn expand_command(&mut self) -> Result<Vec<String>> {
        let words = self.unit.command()?;
        let (first_word, args) = words.split_first().context("ExecStart is empty")?;
        ensure!(!args.iter().any(|arg| arg == ";"), "ExecStart has several commands");
        let program = first_word.trim_start_matches(COMMAND_PREFIXES);
        let prefixes = &first_word[..first_word.len() - program.len()];

        let mut look_up = |name: &str| {
            let value = self.env.get(name).cloned();
            let is_implicit =
                IMPLICIT_VARIABLES.contains(&name) || DIRECTORY_VARIABLES.contains(&name);
            if value.is_none() && is_implicit {
                self.unknown.push(Remark::new(name, "only systemd knows its value"));
            }
            value.unwrap_or_default()
        };

        let mut command = vec![program.to_owned()];
        // With `@`, the first argument is the name under which the program runs.
        for arg in args.iter().skip(usize::from(prefixes.contains('@'))) {
            if prefixes.contains(':') {
                command.push(arg.clone());
            } else {
                command.extend(words::expand_variables(arg, &mut look_up));
            }
        }
        Ok(command)
    }
}
