//! Parser for the command line, with the rules of Go's `flag` package.

use crate::renamed_flags::{self, RemovedFlag, RenamedFlag};
use crate::settings::{FlagValue, FlagValues, renamed_flag_type};
use crate::table::{self, FlagSpec, FlagSupport, FlagType};

/// Result of parsing a command line.
#[derive(Debug, Default)]
pub(crate) struct ParsedArgs {
    pub(crate) settings: FlagValues,
    /// The first argument that is neither a flag nor a flag's value. Parsing stops there.
    pub(crate) first_positional: Option<String>,
    /// Flag names as written, including old names. Used to detect conflicts with the environment.
    pub(crate) flag_names: Vec<String>,
    /// Flags from etcd 3.5 that are still accepted but have no effect.
    pub(crate) removed_flags: Vec<(&'static RemovedFlag, FlagValue)>,
}

/// Reason to exit without parsing the rest of the command line.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ParseExit {
    /// `-h` or `--help` was given.
    Help,
    /// A flag is invalid. The process prints this message and the usage, and exits with status 2.
    Usage(String),
}

/// A flag name that the command line accepts.
enum KnownFlag {
    Flag(&'static FlagSpec),
    Renamed(&'static RenamedFlag),
    /// A removed flag, and the type of its value.
    Removed(&'static RemovedFlag, FlagType),
}

/// Parses `args`, which must not include the name of the binary.
pub(crate) fn parse_args(args: &[String]) -> Result<ParsedArgs, ParseExit> {
    let mut parsed_args = ParsedArgs::default();
    let mut remaining_args = args.iter();
    while let Some(arg) = remaining_args.next() {
        let Some(flag_text) = arg.strip_prefix('-').filter(|flag_text| !flag_text.is_empty())
        else {
            parsed_args.first_positional = Some(arg.clone());
            break;
        };
        let flag_text = flag_text.strip_prefix('-').unwrap_or(flag_text);
        if arg == "--" {
            parsed_args.first_positional = remaining_args.next().cloned();
            break;
        }
        if flag_text.is_empty() || flag_text.starts_with(['-', '=']) {
            return Err(ParseExit::Usage(format!("bad flag syntax: {arg}")));
        }

        let (name, inline_value) = match flag_text.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (flag_text, None),
        };
        let known_flag = look_up_flag(name)?;
        let kind = known_flag.kind();
        let value = match inline_value {
            Some(value) => value,
            None if kind == FlagType::Bool => "true",
            None => remaining_args
                .next()
                .ok_or_else(|| ParseExit::Usage(format!("flag needs an argument: -{name}")))?,
        };
        parsed_args.record_flag(known_flag, name, kind, value)?;
    }
    Ok(parsed_args)
}

impl ParsedArgs {
    fn record_flag(
        &mut self,
        known_flag: KnownFlag,
        name: &str,
        kind: FlagType,
        text: &str,
    ) -> Result<(), ParseExit> {
        if let KnownFlag::Flag(flag) = &known_flag
            && flag.status == FlagSupport::Ignored
        {
            return Ok(());
        }

        let value = match &known_flag {
            KnownFlag::Flag(flag) => self.settings.value(flag).update(kind, text),
            KnownFlag::Renamed(_) | KnownFlag::Removed(..) => FlagValue::parse(kind, text),
        };
        let value = value.map_err(|error| {
            ParseExit::Usage(match kind {
                FlagType::Bool => format!("invalid boolean value {text:?} for -{name}: {error}"),
                _ => format!("invalid value {text:?} for flag -{name}: {error}"),
            })
        })?;
        if let KnownFlag::Removed(flag, _) = known_flag {
            self.removed_flags.push((flag, value));
            return Ok(());
        }

        self.flag_names.push(name.to_owned());
        match known_flag {
            KnownFlag::Flag(flag) => self.settings.set(flag, value),
            KnownFlag::Renamed(flag) => self.settings.set_renamed(flag, value),
            KnownFlag::Removed(..) => {}
        }
        Ok(())
    }
}

impl KnownFlag {
    fn kind(&self) -> FlagType {
        match self {
            KnownFlag::Flag(flag) => flag.kind,
            KnownFlag::Renamed(flag) => renamed_flag_type(flag),
            KnownFlag::Removed(_, kind) => *kind,
        }
    }
}

fn look_up_flag(name: &str) -> Result<KnownFlag, ParseExit> {
    if let Some(flag) = table::find(name) {
        return Ok(KnownFlag::Flag(flag));
    }
    if let Some(flag) = renamed_flags::find_renamed(name) {
        return Ok(KnownFlag::Renamed(flag));
    }
    if matches!(name, "h" | "help") {
        return Err(ParseExit::Help);
    }

    let removed_flag = renamed_flags::find_removed(name);
    if let Some(flag) = removed_flag
        && let Some(kind) = flag.kind
    {
        return Ok(KnownFlag::Removed(flag, kind));
    }
    let hint = removed_flag.map(|flag| format!("\n--{name} was removed: {}", flag.advice));
    Err(ParseExit::Usage(format!(
        "flag provided but not defined: -{name}{}",
        hint.unwrap_or_default()
    )))
}
