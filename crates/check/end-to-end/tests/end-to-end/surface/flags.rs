//! Compares all commands and their flags, with shorthands and defaults.
//!
//! Upstream's come from its help. Mainstay's come from the definitions that its parsers use.

use std::collections::BTreeMap;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::LazyLock;

use clap::CommandFactory as _;
use mainstay_cli::etcd::EtcdCommand;
use mainstay_cli::etcdctl::EtcdctlArgs;
use mainstay_cli::etcdutl::EtcdutlArgs;
use mainstay_config::number;
use mainstay_end_to_end::{EtcdKind, UpstreamBinary, require_upstream_binary};
use regex::Regex;

use super::{Surface, assert_only_listed_omissions};

const SITUATION: &str = "command line";

/// Matches the first line of a flag in the help of cobra, upstream's command-line library.
static COBRA_FLAG: LazyLock<Regex> = LazyLock::new(|| {
    let pattern = r"(?x)
        ^\s+ (-(?<shorthand>\w),\s)? --(?<name>[\w-]+) (?<type>\s\S+)? \s\s
        .*? (\(default\s(?<default>\S+)\))? $";
    Regex::new(pattern).expect("the pattern is valid")
});

struct Flag<'a> {
    name: &'a str,
    shorthand: Option<char>,
    default: &'a str,
    takes_value: bool,
}

fn add_flag(surface: &mut Surface, command_name: &str, flag: &Flag<'_>) {
    let default = normalize_default(flag.default);
    let shorthand = flag.shorthand.map(String::from);
    let argument = if flag.takes_value { "required" } else { "none" };

    let mut attributes = vec![("default", default.as_str()), ("argument", argument)];
    if let Some(shorthand) = &shorthand {
        attributes.push(("shorthand", shorthand.as_str()));
    }
    surface.add(SITUATION, &format!("{command_name} --{}", flag.name), &attributes);
}

fn add_server_flag(surface: &mut Surface, name: &str, default: &str) {
    surface.add(SITUATION, &format!("etcd --{name}"), &[("default", &normalize_default(default))]);
}

/// Gives equal values the same spelling. Zero and false become empty, because cobra omits them.
fn normalize_default(default: &str) -> String {
    let default = default.trim_matches(['\'', '"', '[', ']']);
    if matches!(default, "0" | "0s" | "false") {
        return String::new();
    }
    number::parse_duration(default).map_or_else(|_| default.to_owned(), number::format_duration)
}

/// Returns the standard output and standard error of a command that must succeed.
fn read_output(command: &mut Command) -> String {
    let output = command.output().expect("the command runs");
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8([output.stdout, output.stderr].concat()).expect("the output is UTF-8")
}

fn add_upstream_server_flags(surface: &mut Surface, etcd: &Path) {
    let help = read_output(Command::new(etcd).arg("--help"));
    // See `printServerFlags` in `go-member/v37`. Its defaults replace those of the help.
    let definitions = read_output(Command::new(etcd).arg0("etcd-flags"));

    let mut defaults = BTreeMap::new();
    for line in help.lines().chain(definitions.lines()) {
        if let Some(flag) = line.strip_prefix("  --") {
            let (name, default) = flag.split_once(' ').unwrap_or((flag, ""));
            defaults.insert(name, default);
        }
    }
    assert!(defaults.contains_key("data-dir"), "the format has changed:\n{help}");
    for (name, default) in defaults {
        add_server_flag(surface, name, default);
    }
}

/// Adds a command such as `etcdctl member`, and its subcommands. `global_flags` is the help for
/// flags that every command accepts without showing them.
fn add_upstream_command(surface: &mut Surface, binary: &Path, name: &str, global_flags: &str) {
    surface.add(SITUATION, name, &[]);
    let help = read_output(Command::new(binary).args(name.split(' ').skip(1)).arg("--help"));
    let (_, usage) = help.rsplit_once("Usage:").expect("the help has a usage section");

    let subcommands = parse_subcommand_names(usage);
    for subcommand in &subcommands {
        add_upstream_command(surface, binary, &format!("{name} {subcommand}"), global_flags);
    }

    // A group of commands does nothing by itself, and its flags appear again in its subcommands.
    if subcommands.is_empty() {
        let lines = usage.lines().chain(global_flags.lines());
        for line in lines.filter(|line| line.trim_start().starts_with('-')) {
            add_flag(surface, name, &parse_cobra_flag(line));
        }
    }
}

fn parse_subcommand_names(usage: &str) -> Vec<&str> {
    let mut names = Vec::new();
    for (heading, rows) in usage.split("\n\n").filter_map(|section| section.split_once('\n')) {
        if heading.to_lowercase().trim_end_matches(':').ends_with("commands") {
            names.extend(rows.lines().filter_map(|row| row.strip_prefix("  ")?.split(' ').next()));
        }
    }
    // Mainstay's parser handles `help` without a definition.
    names.retain(|name| *name != "help");
    names
}

fn parse_cobra_flag(line: &str) -> Flag<'_> {
    let captures = COBRA_FLAG.captures(line).unwrap_or_else(|| panic!("not a flag: {line}"));
    let group = |name: &str| captures.name(name).map_or("", |group| group.as_str());
    Flag {
        name: group("name"),
        shorthand: group("shorthand").chars().next(),
        default: group("default"),
        takes_value: !group("type").is_empty(),
    }
}

fn observe_upstream() -> Surface {
    let mut surface = Surface::default();
    let etcd = require_upstream_binary(UpstreamBinary::Etcd);
    add_upstream_server_flags(&mut surface, &etcd);
    add_upstream_command(&mut surface, &etcd, "etcd gateway", "");
    add_upstream_command(&mut surface, &etcd, "etcd grpc-proxy", "");

    let client_tool = require_upstream_binary(UpstreamBinary::Etcdctl);
    let global_flags = read_output(Command::new(&client_tool).arg("options"));
    add_upstream_command(&mut surface, &client_tool, "etcdctl", &global_flags);
    let offline_tool = require_upstream_binary(UpstreamBinary::Etcdutl);
    add_upstream_command(&mut surface, &offline_tool, "etcdutl", "");

    // A change in the format of the help must not shrink the comparison unnoticed.
    for name in [
        "etcd gateway start --endpoints",
        "etcdctl member add --endpoints",
        "etcdutl snapshot restore --name",
    ] {
        assert!(surface.observations.iter().any(|observation| observation.name == name), "{name}");
    }
    surface
}

fn add_mainstay_command(surface: &mut Surface, name: &str, command: &clap::Command) {
    surface.add(SITUATION, name, &[]);
    for argument in command.get_arguments() {
        let Some(long_name) = argument.get_long() else { continue };
        let default = argument.get_default_values().first().and_then(|value| value.to_str());
        let flag = Flag {
            name: long_name,
            shorthand: argument.get_short(),
            default: default.unwrap_or_default(),
            takes_value: argument.get_action().takes_values(),
        };
        add_flag(surface, name, &flag);
    }

    for subcommand in command.get_subcommands() {
        add_mainstay_command(surface, &format!("{name} {}", subcommand.get_name()), subcommand);
    }
}

fn observe_mainstay() -> Surface {
    let mut surface = Surface::default();
    for flag in mainstay_config::table::all_flags() {
        add_server_flag(&mut surface, flag.name, flag.default);
    }
    for mut command in [EtcdCommand::command(), EtcdctlArgs::command(), EtcdutlArgs::command()] {
        // This copies the global flags to the subcommands.
        command.build();
        add_mainstay_command(&mut surface, command.get_name(), &command);
    }
    surface
}

#[test]
#[ignore = "needs upstream etcd"]
fn commands_and_flags_match_upstream() {
    assert_only_listed_omissions("Flags", "", |kind| match kind {
        EtcdKind::Mainstay => observe_mainstay(),
        EtcdKind::Upstream => observe_upstream(),
    });
}
