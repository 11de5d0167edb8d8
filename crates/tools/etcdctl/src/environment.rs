//! The variables `ETCDCTL_*`, each of which stands for a flag that a command inherits.

use std::ffi::{OsStr, OsString};

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args as _, CommandFactory as _};
use mainstay_cli::args::{parse, parse_with_matches};
use mainstay_cli::etcdctl::{Command, Endpoints, Etcdctl};
use serde_json::json;

use crate::error::Failure;
use crate::kubeadm;
use crate::output::print_error;

const CONFLICT: &str = "conflicting environment variable is shadowed by corresponding \
                        command-line flag (either unset environment variable or disable flag))";

/// Parses the arguments again, with the flags of the environment. Also returns whether
/// `--command-timeout` was given in either way.
///
/// A variable whose flag is also set is refused, and an unknown or invalid one causes a
/// warning.
pub(crate) fn apply(
    args: &[OsString],
    command: &Command,
    matches: &ArgMatches,
) -> Result<(Etcdctl, bool), Failure> {
    let program = Etcdctl::command();
    let mut flags: Vec<_> = program.get_arguments().map(|flag| (flag, matches)).collect();
    // In etcdctl, `--cluster` belongs to the group `endpoint`. No other group has a flag.
    let group = Endpoints::augment_args(clap::Command::new("endpoint"));
    if let Some((_, inner)) =
        matches.subcommand_matches("endpoint").and_then(ArgMatches::subcommand)
    {
        flags.extend(group.get_arguments().map(|flag| (flag, inner)));
    }
    let mut all = Vec::new();
    for (name, value) in std::env::vars_os() {
        // Most variables belong to other programs, and may be any bytes.
        let Some(name) = name.to_str().filter(|name| name.starts_with("ETCDCTL_")) else {
            continue;
        };
        let Some((flag, matches)) = flags.iter().find(|(flag, _)| variable(flag) == name) else {
            let is_watch = matches!(command, Command::Watch(_))
                && matches!(name, "ETCDCTL_WATCH_KEY" | "ETCDCTL_WATCH_RANGE_END");
            // Most scripts set the API, and etcd up to 3.5 wants it or takes it without a word.
            let is_api = name == "ETCDCTL_API" && value == "3";
            if !is_watch && !is_api {
                let variable = format!("{name}={}", value.display());
                log("warn", "unrecognized environment variable", &variable);
            }
            continue;
        };
        if is_given(matches, flag.get_id().as_str()) {
            // etcdctl prints this as a log line, not as an error.
            log("fatal", CONFLICT, name);
            return Err(Failure::error(""));
        }
        if !value.is_empty() {
            all.extend(argument(flag, &value));
        }
    }
    all.extend_from_slice(args);
    let (mut line, matches) = parse_with_matches::<Etcdctl>(&all)?;
    if line.global.kubeadm {
        kubeadm::use_member(&mut line.global, is_given(&matches, "endpoints"));
    }
    if let Command::Archive(command) = &mut line.command {
        command.allow_missing_url();
        command
            .source_mut()
            .filter(|_| line.global.kubeadm)
            .map_or(Ok(()), kubeadm::use_archive)?;
    }
    if line.global.debug {
        program.get_arguments().for_each(|flag| print_flag(flag, &matches));
    }
    Ok((line, is_given(&matches, "command_timeout")))
}

/// Returns the argument that sets a flag. As in etcdctl, an invalid value is no error, and makes a
/// switch false.
fn argument(flag: &Arg, value: &OsStr) -> Option<OsString> {
    let name = format!("--{}=", flag.get_long().unwrap_or_default());
    let arg = OsString::from_iter([name.as_ref(), value]);
    if parse::<Etcdctl>(&["endpoint".into(), "health".into(), arg.clone()]).is_ok() {
        return Some(arg);
    }
    log("warn", "invalid value in environment variable", &variable(flag));
    (!flag.get_action().takes_values()).then(|| format!("{name}false").into())
}

fn is_given(matches: &ArgMatches, id: &str) -> bool {
    matches.value_source(id) == Some(ValueSource::CommandLine)
}

fn variable(flag: &Arg) -> String {
    format!("ETCDCTL_{}", flag.get_id().as_str().to_uppercase())
}

fn log(level: &str, message: &str, variable: &str) {
    let message = json!(message);
    let variable = json!(variable);
    print_error(&format!(
        r#"{{"level":"{level}","msg":{message},"environment-variable":{variable}}}"#
    ));
}

/// Prints a flag for `--debug`, without secrets.
fn print_flag(flag: &Arg, matches: &ArgMatches) {
    let id = flag.get_id().as_str();
    let values = matches.get_raw(id).into_iter().flatten().map(|value| value.to_string_lossy());
    let value = values.collect::<Vec<_>>().join(",");
    let is_secret = matches!(id, "user" | "password" | "auth_jwt_token") && !value.is_empty();
    print_error(&format!("{}={}", variable(flag), if is_secret { "..." } else { &value }));
}
