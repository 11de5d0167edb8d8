//! Parser for the command line, with the rules of Go's `flag` package.

use crate::renamed_flags::{self, Removed, Renamed};
use crate::settings::{Settings, Value, kind_of_old};
use crate::table::{self, Flag, Kind, Status};

/// Result of parsing a command line.
#[derive(Debug, Default)]
// RENAME Args=ParsedArgs
pub(crate) struct Args {
    pub(crate) settings: Settings,
    /// The first argument that is neither a flag nor a flag's value. Parsing stops there.
    // RENAME leftover=first_positional
    pub(crate) leftover: Option<String>,
    /// Flag names as written, including old names. Used to detect conflicts with the environment.
    // RENAME given=flag_names
    pub(crate) given: Vec<String>,
    /// Flags from etcd 3.5 that are still accepted but have no effect.
    // RENAME without_effect=removed_flags
    pub(crate) without_effect: Vec<(&'static Removed, Value)>,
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
    Flag(&'static Flag),
    Renamed(&'static Renamed),
    /// A removed flag, and the type of its value.
    Removed(&'static Removed, Kind),
}

/// Parses `args`, which must not include the name of the binary.
// RENAME read=parse_args
pub(crate) fn read(args: &[String]) -> Result<Args, ParseExit> {
    let mut parsed_args = Args::default();
    let mut remaining_args = args.iter();
    while let Some(arg) = remaining_args.next() {
        let Some(flag_text) = arg.strip_prefix('-').filter(|flag_text| !flag_text.is_empty())
        else {
            parsed_args.leftover = Some(arg.clone());
            break;
        };
        let flag_text = flag_text.strip_prefix('-').unwrap_or(flag_text);
        if arg == "--" {
            parsed_args.leftover = remaining_args.next().cloned();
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
            None if kind == Kind::Bool => "true",
            None => remaining_args
                .next()
                .ok_or_else(|| ParseExit::Usage(format!("flag needs an argument: -{name}")))?,
        };
        parsed_args.record_flag(known_flag, name, kind, value)?;
    }
    Ok(parsed_args)
}

impl Args {
    fn record_flag(
        &mut self,
        known_flag: KnownFlag,
        name: &str,
        kind: Kind,
        text: &str,
    ) -> Result<(), ParseExit> {
        if let KnownFlag::Flag(flag) = &known_flag
            && flag.status == Status::Ignored
        {
            return Ok(());
        }

        let value = Value::parse(kind, text).map_err(|error| {
            ParseExit::Usage(match kind {
                Kind::Bool => format!("invalid boolean value {text:?} for -{name}: {error}"),
                _ => format!("invalid value {text:?} for flag -{name}: {error}"),
            })
        })?;
        if let KnownFlag::Removed(flag, _) = known_flag {
            self.without_effect.push((flag, value));
            return Ok(());
        }

        self.given.push(name.to_owned());
        match known_flag {
            // As in etcd, an empty URL list keeps the previous value but marks the flag as set.
            KnownFlag::Flag(flag) if kind == Kind::Urls && text.is_empty() => {
                let previous_value = self.settings.value(flag);
                self.settings.set(flag, previous_value);
            }
            KnownFlag::Flag(flag) => self.settings.set(flag, value),
            KnownFlag::Renamed(flag) => self.settings.set_old(flag, value),
            KnownFlag::Removed(..) => {}
        }
        Ok(())
    }
}

impl KnownFlag {
    fn kind(&self) -> Kind {
        match self {
            KnownFlag::Flag(flag) => flag.kind,
            KnownFlag::Renamed(flag) => kind_of_old(flag),
            KnownFlag::Removed(_, kind) => *kind,
        }
    }
}

fn look_up_flag(name: &str) -> Result<KnownFlag, ParseExit> {
    if let Some(flag) = table::find(name) {
        return Ok(KnownFlag::Flag(flag));
    }
    if let Some(flag) = renamed_flags::renamed(name) {
        return Ok(KnownFlag::Renamed(flag));
    }
    if matches!(name, "h" | "help") {
        return Err(ParseExit::Help);
    }

    let removed_flag = renamed_flags::removed(name);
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
