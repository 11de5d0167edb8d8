//! Parser for the command line, with the rules of Go's `flag` package.

use crate::renamed_flags::{self, Removed, Renamed};
use crate::settings::{Settings, Value, kind_of_old};
use crate::table::{self, Flag, Kind, Status};

/// Result of parsing a command line.
#[derive(Debug, Default)]
pub(crate) struct Args {
    pub(crate) settings: Settings,
    /// The first word that belongs to no flag. Parsing stops there.
    pub(crate) leftover: Option<String>,
    /// Names as given, including old ones, for the check against the environment.
    pub(crate) given: Vec<String>,
    /// Flags of 3.5 that no longer have an effect.
    pub(crate) without_effect: Vec<(&'static Removed, Value)>,
}

/// Reasons to stop without [`Args`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ParseExit {
    /// `-h` or `--help` was given.
    Help,
    /// A flag is invalid. The program prints this line and the usage, and exits with 2.
    Usage(String),
}

/// A flag name that the command line accepts.
enum KnownFlag {
    Flag(&'static Flag),
    Renamed(&'static Renamed),
    /// A removed flag, and the type of its value.
    Removed(&'static Removed, Kind),
}

/// Parses `args`, which do not include the program's name.
pub(crate) fn read(args: &[String]) -> Result<Args, ParseExit> {
    let mut out = Args::default();
    let mut rest = args.iter();
    while let Some(arg) = rest.next() {
        let Some(body) = arg.strip_prefix('-').filter(|body| !body.is_empty()) else {
            out.leftover = Some(arg.clone());
            break;
        };
        let body = body.strip_prefix('-').unwrap_or(body);
        if arg == "--" {
            out.leftover = rest.next().cloned();
            break;
        }
        if body.is_empty() || body.starts_with(['-', '=']) {
            return Err(ParseExit::Usage(format!("bad flag syntax: {arg}")));
        }
        let (name, inline) = match body.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (body, None),
        };
        let known = look_up(name)?;
        let kind = known.kind();
        let value = match inline {
            Some(value) => value,
            None if kind == Kind::Bool => "true",
            None => rest
                .next()
                .ok_or_else(|| ParseExit::Usage(format!("flag needs an argument: -{name}")))?,
        };
        out.take(known, name, kind, value)?;
    }
    Ok(out)
}

impl Args {
    fn take(
        &mut self,
        known: KnownFlag,
        name: &str,
        kind: Kind,
        text: &str,
    ) -> Result<(), ParseExit> {
        if let KnownFlag::Flag(flag) = &known
            && flag.status == Status::Ignored
        {
            return Ok(());
        }
        let value = Value::parse(kind, text).map_err(|why| {
            ParseExit::Usage(match kind {
                Kind::Bool => format!("invalid boolean value {text:?} for -{name}: {why}"),
                _ => format!("invalid value {text:?} for flag -{name}: {why}"),
            })
        })?;
        if let KnownFlag::Removed(row, _) = known {
            self.without_effect.push((row, value));
            return Ok(());
        }
        self.given.push(name.to_owned());
        match known {
            // As in etcd, an empty list of URLs keeps the previous value, but counts as given.
            KnownFlag::Flag(flag) if kind == Kind::Urls && text.is_empty() => {
                let kept = self.settings.value(flag);
                self.settings.set(flag, kept);
            }
            KnownFlag::Flag(flag) => self.settings.set(flag, value),
            KnownFlag::Renamed(row) => self.settings.set_old(row, value),
            KnownFlag::Removed(..) => {}
        }
        Ok(())
    }
}

impl KnownFlag {
    fn kind(&self) -> Kind {
        match self {
            KnownFlag::Flag(flag) => flag.kind,
            KnownFlag::Renamed(row) => kind_of_old(row),
            KnownFlag::Removed(_, kind) => *kind,
        }
    }
}

fn look_up(name: &str) -> Result<KnownFlag, ParseExit> {
    if let Some(flag) = table::find(name) {
        return Ok(KnownFlag::Flag(flag));
    }
    if let Some(row) = renamed_flags::renamed(name) {
        return Ok(KnownFlag::Renamed(row));
    }
    if matches!(name, "h" | "help") {
        return Err(ParseExit::Help);
    }
    let removed = renamed_flags::removed(name);
    if let Some((row, kind)) = removed.and_then(|row| Some((row, row.kind?))) {
        return Ok(KnownFlag::Removed(row, kind));
    }
    let hint = removed.map(|row| format!("\n--{name} was removed: {}", row.advice));
    Err(ParseExit::Usage(format!(
        "flag provided but not defined: -{name}{}",
        hint.unwrap_or_default()
    )))
}
