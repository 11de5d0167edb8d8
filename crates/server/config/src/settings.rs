//! Parsed flag values, keyed by flag name, before they are converted to a [`crate::Config`].

use std::collections::BTreeMap;

use crate::Url;
use crate::UrlError;
use crate::gates::GateError;
use crate::gates::Gates;
use crate::number;
use crate::renamed_flags::{Renamed, Replacement};
use crate::table::{self, Flag, Kind};
use crate::{Invalid, Notice};

/// Failure to parse the value of a flag.
#[derive(Debug, thiserror::Error)]
// RENAME ValueError=FlagValueError
pub(crate) enum ValueError {
    #[error(transparent)]
    Number(#[from] number::NumberError),
    #[error(transparent)]
    Url(#[from] UrlError),
    #[error(transparent)]
    Gates(#[from] GateError),
    #[error("invalid value, one of {}", .0.join(", "))]
    Choice(&'static [&'static str]),
}

/// The parsed value of a flag.
#[derive(Debug, Clone, PartialEq, Eq)]
// RENAME Value=FlagValue
pub(crate) enum Value {
    Bool(bool),
    Text(String),
    // RENAME Words=List
    Words(Vec<String>),
    Urls(Vec<Url>),
    Uint(u64),
    Int(i64),
    /// A duration in nanoseconds. May be negative, as in Go.
    Duration(i64),
    Gates(Gates),
}

impl Value {
    /// Parses a value from the command line or the environment. Error messages match Go's.
    pub(crate) fn parse(kind: Kind, text: &str) -> Result<Value, ValueError> {
        Ok(match kind {
            Kind::Bool => Value::Bool(number::parse_bool(text)?),
            Kind::Text => Value::Text(text.to_owned()),
            Kind::Words => Value::Words(split_list(text)),
            Kind::WordSet => Value::Words(word_set(split_list(text))),
            Kind::Origins => Value::Words(parse_origins(text)?),
            Kind::Urls => Value::Urls(Url::parse_list(text)?),
            Kind::Uint => Value::Uint(number::parse_uint(text)?),
            Kind::Uint32 => {
                let value = number::parse_uint(text)?;
                if value > u64::from(u32::MAX) {
                    return Err(number::NumberError::Range.into());
                }
                Value::Uint(value)
            }
            Kind::Int => Value::Int(number::parse_int(text)?),
            Kind::Duration => Value::Duration(number::parse_duration(text)?),
            Kind::Choice(choices) => {
                if !choices.contains(&text) {
                    return Err(ValueError::Choice(choices));
                }
                Value::Text(text.to_owned())
            }
            Kind::Gates => Value::Gates(Gates::parse(text)?),
        })
    }
}

impl std::fmt::Display for Value {
    /// Writes the value as on the command line.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Value::Bool(value) => value.fmt(f),
            Value::Text(text) => f.write_str(text),
            Value::Words(items) => f.write_str(&items.join(",")),
            Value::Urls(urls) => {
                f.write_str(&urls.iter().map(Url::as_str).collect::<Vec<_>>().join(","))
            }
            Value::Uint(value) => value.fmt(f),
            Value::Int(value) => value.fmt(f),
            Value::Duration(nanos) => f.write_str(&number::format_duration(*nanos)),
            Value::Gates(gates) => gates.fmt(f),
        }
    }
}

/// The values of all explicitly set flags. Other flags have their default.
#[derive(Debug, Default)]
// RENAME Settings=FlagValues
pub(crate) struct Settings {
    values: BTreeMap<&'static str, Value>,
    /// Values set under an old flag name, which have not been moved to `values` yet.
    // RENAME old=renamed_values
    old: Vec<(&'static Renamed, Value)>,
}

impl Settings {
    pub(crate) fn set(&mut self, flag: &'static Flag, value: Value) {
        self.values.insert(flag.name, value);
    }

    /// Stores a value that was set under an old name, until [`Self::rename`] is called.
    // RENAME set_old=set_renamed
    pub(crate) fn set_old(&mut self, renamed_flag: &'static Renamed, value: Value) {
        self.old.retain(|(other_flag, _)| other_flag.old != renamed_flag.old);
        self.old.push((renamed_flag, value));
    }

    pub(crate) fn is_set(&self, name: &str) -> bool {
        self.values.contains_key(name)
    }

    /// Returns whether no value is set.
    pub(crate) fn is_empty(&self) -> bool {
        self.values.is_empty() && self.old.is_empty()
    }

    /// Returns the configured value of `flag`, or its default.
    pub(crate) fn value(&self, flag: &Flag) -> Value {
        self.values.get(flag.name).cloned().unwrap_or_else(|| default_of(flag))
    }

    /// Moves the values of renamed flags to their replacements, with a warning for each.
    ///
    /// # Errors
    ///
    /// Fails with etcd 3.6's message if both a flag and its replacement are set.
    // RENAME rename=resolve_renamed_flags
    pub(crate) fn rename(&mut self, notices: &mut Vec<Notice>) -> Result<(), Invalid> {
        let renamed_values = std::mem::take(&mut self.old);
        for (renamed_flag, value) in renamed_values {
            notices.push(Notice::Renamed {
                old: renamed_flag.old,
                replacement: renamed_flag.advice(),
            });
            match renamed_flag.new {
                Replacement::Flag(name) => {
                    let flag = table::find(name).expect("replacement flag is in the table");
                    if let Some(new_value) = self.values.get(name) {
                        return Err(conflicting_flags_error(
                            renamed_flag.old,
                            &value,
                            &format!("{name}={new_value}"),
                        ));
                    }
                    self.set(flag, value);
                }
                Replacement::Gate(gate) => {
                    let Value::Bool(is_enabled) = value else { continue };
                    let flag = table::find("feature-gates").expect("flag is in the table");
                    let Value::Gates(mut gates) = self.value(flag) else { continue };
                    if let Some(new_value) = gates.named(gate) {
                        let new_setting = format!("feature-gates={}={new_value}", gate.name());
                        return Err(conflicting_flags_error(
                            renamed_flag.old,
                            &value,
                            &new_setting,
                        ));
                    }

                    gates.set(gate, is_enabled);
                    self.set(flag, Value::Gates(gates));
                }
            }
        }
        Ok(())
    }
}

/// Parses the default that the flag table specifies for `flag`.
// RENAME default_of=default_value
pub(crate) fn default_of(flag: &Flag) -> Value {
    match (flag.kind, flag.default) {
        (Kind::Bool, "") => Value::Bool(false),
        (kind, text) => Value::parse(kind, text).expect("defaults in the flag table are valid"),
    }
}

/// Returns the type of value that a renamed flag accepts.
// RENAME kind_of_old=renamed_flag_type
pub(crate) fn kind_of_old(renamed_flag: &Renamed) -> Kind {
    match renamed_flag.new {
        Replacement::Flag(name) => {
            table::find(name).expect("replacement flag is in the table").kind
        }
        Replacement::Gate(_) => Kind::Bool,
    }
}

/// Parses `*` or a list of CORS origins. As in etcd, each origin must be a URL with a port.
fn parse_origins(text: &str) -> Result<Vec<String>, UrlError> {
    if text == "*" {
        return Ok(vec![text.to_owned()]);
    }
    let parse_origin = |url: &str| Url::parse(url).map(|url| url.to_string());
    text.split(',').map(parse_origin).collect::<Result<_, _>>().map(word_set)
}

fn split_list(text: &str) -> Vec<String> {
    if text.is_empty() {
        return Vec::new();
    }
    text.split(',').map(|item| item.trim().to_owned()).collect()
}

// RENAME word_set=sort_and_dedup
pub(crate) fn word_set(mut items: Vec<String>) -> Vec<String> {
    items.sort();
    items.dedup();
    items
}

fn conflicting_flags_error(old_name: &str, value: &Value, new_setting: &str) -> Invalid {
    Invalid(format!(
        "cannot specify both flags: --{old_name}={value} and --{new_setting} at the same time, \
         please just use --{new_setting}"
    ))
}
