//! Generates the usage message, the output of `--help` and `--version`, and
//! `docs/reference/flags.md`.

use std::fmt::Write as _;

use crate::FeatureGate;
use crate::renamed_flags::{REMOVED_FLAGS, RENAMED_FLAGS};
use crate::table::{FlagSpec, FlagSupport, FlagType, SECTIONS};

/// Returns the short usage, for standard error.
pub fn usage() -> String {
    "Usage:\n\
     \n\
     \x20 etcd [flags]\n\
     \x20   Start an etcd server.\n\
     \n\
     \x20 etcd --version\n\
     \x20   Show the version.\n\
     \n\
     \x20 etcd -h | --help\n\
     \x20   Show every flag.\n\
     \n\
     \x20 etcd --config-file FILE\n\
     \x20   Start from a YAML or JSON file; other flags and variables are then ignored, and\n\
     \x20   durations are whole nanoseconds.\n"
        .to_owned()
}

/// Returns the description of every flag, for standard output.
pub fn help() -> String {
    let mut output = String::new();
    for section in SECTIONS.iter().filter(|section| has_documented_flags(section.flags)) {
        let _ = writeln!(output, "\n{}:", section.title);
        for flag in section.flags {
            let default = if flag.name == "data-dir" { "${name}.etcd" } else { flag.default };
            let _ = writeln!(output, "  --{} '{default}'\n    {}", flag.name, flag.help);
            if let Some(note) = status_note(flag.status) {
                let _ = writeln!(output, "    {note}");
            }
        }
    }
    output
}

/// Returns the output of `--version`: etcd's four lines, followed by the Mainstay version.
pub fn version_lines() -> String {
    let arch = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    let version = env!("CARGO_PKG_VERSION");

    format!(
        "etcd Version: {}\nGit SHA: mainstay-{version}\nGo Version: none (Rust)\n\
         Go OS/Arch: {}/{arch}\nMainstay Version: {version}\n",
        mainstay_types::ETCD_VERSION,
        std::env::consts::OS,
    )
}

/// Returns the content of `docs/reference/flags.md`.
pub fn flags_markdown() -> String {
    let mut output = String::from(
        "# Flags\n\nGenerated from the table in `crates/server/config/src/table/rows.rs`; do not \
         edit (`UPDATE=1 cargo test -p mainstay-config` regenerates it).\n\nEvery flag `--x-y` \
         can also be set with the environment variable `ETCD_X_Y`. With `--config-file`, all \
         other flags and variables are ignored. A flag marked *no effect yet* is accepted with a \
         warning. A flag marked *no effect* is accepted, but is not needed for the reason \
         given.\n\nIn a configuration file, keys are case-insensitive, unknown keys cause a warning, \
         or an error if they are meant to require client certificates, durations are whole \
         nanoseconds, and an empty URL selects the default.\n",
    );

    for section in SECTIONS.iter().filter(|section| has_documented_flags(section.flags)) {
        let _ = writeln!(output, "\n## {}\n", section.title);
        output.push_str(
            "| Flag | Type | Default | File key | Status | Description \
             |\n|---|---|---|---|---|---|\n",
        );
        for flag in section.flags {
            let default = if flag.default.is_empty() {
                String::new()
            } else {
                format_inline_code(flag.default)
            };
            let _ = writeln!(
                output,
                "| `--{}` | {} | {default} | {} | {} | {} |",
                flag.name,
                format_flag_type(flag.kind),
                flag.yaml_path.map_or(String::new(), format_inline_code),
                format_status(flag.status),
                flag.help,
            );
        }
    }

    output.push_str("\n## Feature gates\n\n| Gate | Default | Status |\n|---|---|---|\n");
    for gate in FeatureGate::all() {
        let status = if gate.has_effect() { "works" } else { "no effect yet" };
        let _ =
            writeln!(output, "| `{}` | {} | {status} |", gate.name(), gate.is_enabled_by_default());
    }

    output.push_str("\n## Old names that still work\n\n| Old | New |\n|---|---|\n");
    for flag in RENAMED_FLAGS {
        let _ = writeln!(output, "| `--{}` | `{}` |", flag.old_name, flag.format_replacement());
    }

    output.push_str("\n## Removed\n\n| Flag | Command line | Instead |\n|---|---|---|\n");
    for flag in REMOVED_FLAGS {
        let effect_description =
            if flag.is_accepted() { "no effect, with a warning" } else { "refused" };
        let _ = writeln!(output, "| `--{}` | {effect_description} | {} |", flag.name, flag.advice);
    }

    let ignored_flags: Vec<String> = crate::table::all_flags()
        .filter(|flag| flag.status == FlagSupport::Ignored)
        .map(|flag| format_inline_code(flag.name))
        .collect();
    let _ = writeln!(
        output,
        "\n## Accepted and ignored\n\nAs in upstream etcd: {}.",
        ignored_flags.join(", ")
    );
    output
}

fn has_documented_flags(flags: &[FlagSpec]) -> bool {
    flags.iter().any(|flag| flag.status != FlagSupport::Ignored)
}

fn status_note(status: FlagSupport) -> Option<String> {
    match status {
        FlagSupport::Works | FlagSupport::Ignored => None,
        FlagSupport::Unsupported => Some("(no effect in this release)".to_owned()),
        FlagSupport::NotNeeded(reason) => Some(format!("(no effect: {reason})")),
    }
}

fn format_status(status: FlagSupport) -> String {
    match status {
        FlagSupport::Works => "works".to_owned(),
        FlagSupport::Unsupported => "no effect yet".to_owned(),
        FlagSupport::NotNeeded(reason) => format!("no effect: {reason}"),
        FlagSupport::Ignored => "ignored".to_owned(),
    }
}

fn format_flag_type(kind: FlagType) -> String {
    match kind {
        FlagType::Bool => "bool".to_owned(),
        FlagType::Text => "text".to_owned(),
        FlagType::List | FlagType::Set => "list".to_owned(),
        FlagType::Urls => "URLs".to_owned(),
        FlagType::Origins => "`*` or URLs".to_owned(),
        FlagType::Uint => "uint".to_owned(),
        FlagType::Uint32 => "uint32".to_owned(),
        FlagType::Int => "int".to_owned(),
        FlagType::Duration => "duration".to_owned(),
        FlagType::Choice(choices) => choices.join(", "),
        FlagType::Gates => "gates".to_owned(),
    }
}

fn format_inline_code(text: &str) -> String {
    format!("`{text}`")
}
