//! Reads a file of any kind that holds a member's settings.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result, anyhow, ensure};
use mainstay_config::table::{self, FlagSpec};
use mainstay_user_files::{text, yaml};
use serde::de::IgnoredAny;

use crate::command::{is_variable_name, split_assignment};
use crate::load::is_flag;
use crate::systemd::{self, environment_file, words};
use crate::{MemberInvocation, Remark};

impl MemberInvocation {
    /// Reads a systemd unit, an environment file, a pod manifest or etcd's configuration file.
    pub fn from_file(path: &Path) -> Result<MemberInvocation> {
        let bytes = std::fs::read(path)?;
        let text = text::decode(&bytes)?;
        // Only etcd's own file may be in UTF-16. systemd, shells and the operator read no such file.
        let check_utf8 = || str::from_utf8(&bytes).map_err(|_| anyhow!("save this file as UTF-8"));

        if text.lines().any(|line| line.trim() == "[Service]") {
            return systemd::read_unit(path);
        }
        if is_environment_file(&text) {
            check_utf8()?;
            return read_environment_file(path, &text);
        }

        let keys: BTreeMap<String, IgnoredAny> = yaml::parse_leniently(&text)
            .context("this is not a systemd unit or an environment file, and not valid as YAML")?
            .value;
        if keys.contains_key("kind") {
            check_utf8()?;
            return MemberInvocation::from_manifest(&text, Path::new("/"));
        }

        let is_set = |flag: &FlagSpec| {
            let top_level_key = flag.yaml_path.and_then(|path| path.split('.').next());
            top_level_key.is_some_and(|key| keys.contains_key(key))
        };
        // A Docker Compose file can also have a top-level `name`.
        ensure!(
            table::all_flags().any(is_set) && !keys.contains_key("services"),
            "this is not an etcd pod manifest, systemd unit, environment file or configuration file"
        );
        let flag = format!("--config-file={}", std::path::absolute(path)?.display());
        Ok(MemberInvocation { args: vec![flag], ..MemberInvocation::default() })
    }
}

/// Returns whether the text starts with an assignment, or has only comments, as Debian's file does.
fn is_environment_file(text: &str) -> bool {
    let mut lines = text.lines().map(str::trim);
    let first_line = lines.find(|line| !line.is_empty() && !line.starts_with(['#', ';']));
    first_line.is_none_or(|line| {
        let assignment = line.trim_start_matches("export ").split_once('=');
        assignment.is_some_and(|(name, _)| is_variable_name(name.trim()))
    })
}

/// Reads an environment file without the unit or script that uses it.
fn read_environment_file(path: &Path, text: &str) -> Result<MemberInvocation> {
    let mut invocation = MemberInvocation::default();
    let mut variables = BTreeMap::new();
    for entry in environment_file::parse(text) {
        match read_assignments(&entry) {
            Ok(assignments) => variables.extend(assignments),
            Err(reason) => invocation.unknown.push(Remark::at_line(path, entry.line, reason)),
        }
    }

    for (name, value) in variables {
        // Debian's unit passes `DAEMON_ARGS` to etcd, and many others a variable like `ETCD_OPTS`.
        let is_for_etcd = name.starts_with("ETCD_") || name == "DAEMON_ARGS";
        let is_setting = table::all_flags().any(|flag| flag.env_var() == name);
        let args = words::split_value(&value);
        if !args.iter().any(|arg| is_flag(arg)) {
            invocation.env.push((name, value));
        } else if is_for_etcd && !is_setting {
            invocation.args.extend(args);
        } else {
            let reason = "it has flags, and only the unit shows whether etcd gets them";
            invocation.unknown.push(Remark::new(name, reason));
        }
    }

    let has_variable = invocation.env.iter().any(|(name, _)| name.starts_with("ETCD_"));
    ensure!(
        has_variable || !invocation.args.is_empty() || !invocation.unknown.is_empty(),
        "this file has no setting of etcd"
    );
    Ok(invocation)
}

/// Returns the variables that an entry sets. Its reader may be systemd or a shell.
fn read_assignments(
    entry: &environment_file::Entry<'_>,
) -> Result<Vec<(String, String)>, &'static str> {
    const NOT_AN_ASSIGNMENT: &str = "this is not an assignment of a variable";
    if let Some(doubt) = entry.doubt {
        return Err(doubt);
    }
    if entry.value.as_ref().is_some_and(|value| value.contains(['$', '`'])) {
        return Err("a shell would expand this value, and systemd would not");
    }

    let Some(exported) = entry.source.strip_prefix("export ") else {
        let value = entry.value.clone().filter(|_| is_variable_name(entry.name));
        return Ok(vec![(entry.name.to_owned(), value.ok_or(NOT_AN_ASSIGNMENT)?)]);
    };
    // Only a shell understands `export`.
    let words = shlex::split(exported).ok_or(NOT_AN_ASSIGNMENT)?;
    let to_assignment = |word: &String| {
        let (name, value) = split_assignment(word).ok_or(NOT_AN_ASSIGNMENT)?;
        Ok((name.to_owned(), value.to_owned()))
    };
    words.iter().map(to_assignment).collect()
}
