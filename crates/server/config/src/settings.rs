//! The configured values by name, before they become a [`crate::Config`].

use std::collections::BTreeMap;

use crate::Url;
use crate::UrlError;
use crate::gates::GateError;
use crate::gates::Gates;
use crate::number;
use crate::renamed_flags::{Renamed, Replacement};
use crate::table::{self, Flag, Kind};
use crate::{Invalid, Notice};

/// Reason why a text is no value of a flag.
#[derive(Debug, thiserror::Error)]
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

/// A flag's value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Value {
    Bool(bool),
    Text(String),
    Words(Vec<String>),
    Urls(Vec<Url>),
    Uint(u64),
    Int(i64),
    /// Nanoseconds.
    Duration(i64),
    Gates(Gates),
}

impl Value {
    /// Parses a value of the command line or the environment. Errors have Go's text.
    pub(crate) fn parse(kind: Kind, text: &str) -> Result<Value, ValueError> {
        Ok(match kind {
            Kind::Bool => Value::Bool(number::parse_bool(text)?),
            Kind::Text => Value::Text(text.to_owned()),
            Kind::Words => Value::Words(words(text)),
            Kind::WordSet => Value::Words(word_set(words(text))),
            Kind::Origins => Value::Words(origins(text)?),
            Kind::Urls => Value::Urls(Url::parse_list(text)?),
            Kind::Uint => Value::Uint(number::parse_uint(text)?),
            Kind::Uint32 => {
                let wide = number::parse_uint(text)?;
                if wide > u64::from(u32::MAX) {
                    return Err(number::NumberError::Range.into());
                }
                Value::Uint(wide)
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
            Value::Bool(on) => on.fmt(f),
            Value::Text(text) => f.write_str(text),
            Value::Words(words) => f.write_str(&words.join(",")),
            Value::Urls(urls) => {
                f.write_str(&urls.iter().map(Url::as_str).collect::<Vec<_>>().join(","))
            }
            Value::Uint(n) => n.fmt(f),
            Value::Int(n) => n.fmt(f),
            Value::Duration(nanos) => f.write_str(&number::format_duration(*nanos)),
            Value::Gates(gates) => gates.fmt(f),
        }
    }
}

/// The configured values. All other flags have their default.
#[derive(Debug, Default)]
pub(crate) struct Settings {
    values: BTreeMap<&'static str, Value>,
    old: Vec<(&'static Renamed, Value)>,
}

impl Settings {
    pub(crate) fn set(&mut self, flag: &'static Flag, value: Value) {
        self.values.insert(flag.name, value);
    }

    /// Stores a value that was given under an old name, until [`Self::rename`] is called.
    pub(crate) fn set_old(&mut self, row: &'static Renamed, value: Value) {
        self.old.retain(|(other, _)| other.old != row.old);
        self.old.push((row, value));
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

    /// Moves values of old names to the new ones.
    ///
    /// # Errors
    ///
    /// Both names were given. The text is that of etcd 3.6.
    pub(crate) fn rename(&mut self, notices: &mut Vec<Notice>) -> Result<(), Invalid> {
        let old = std::mem::take(&mut self.old);
        for (row, value) in old {
            notices.push(Notice::Renamed { old: row.old, replacement: row.advice() });
            match row.new {
                Replacement::Flag(name) => {
                    let flag = table::find(name).expect("a test looks up every new name");
                    if let Some(present) = self.values.get(name) {
                        return Err(both(row.old, &value, &format!("{name}={present}")));
                    }
                    self.set(flag, value);
                }
                Replacement::Gate(gate) => {
                    let Value::Bool(on) = value else { continue };
                    let flag = table::find("feature-gates").expect("it has its row");
                    let Value::Gates(mut gates) = self.value(flag) else { continue };
                    if let Some(present) = gates.named(gate) {
                        let new = format!("feature-gates={}={present}", gate.name());
                        return Err(both(row.old, &value, &new));
                    }
                    gates.set(gate, on);
                    self.set(flag, Value::Gates(gates));
                }
            }
        }
        Ok(())
    }
}

/// Returns the default of `flag`.
pub(crate) fn default_of(flag: &Flag) -> Value {
    match (flag.kind, flag.default) {
        (Kind::Bool, "") => Value::Bool(false),
        (kind, text) => Value::parse(kind, text).expect("a test parses every default"),
    }
}

/// Returns the type of an old name's value.
pub(crate) fn kind_of_old(row: &Renamed) -> Kind {
    match row.new {
        Replacement::Flag(name) => table::find(name).expect("a test looks up every new name").kind,
        Replacement::Gate(_) => Kind::Bool,
    }
}

/// Parses `*`, or a list of origins as URLs with a port, like etcd.
fn origins(text: &str) -> Result<Vec<String>, UrlError> {
    if text == "*" {
        return Ok(vec![text.to_owned()]);
    }
    let one = |url: &str| Url::parse(url).map(|url| url.to_string());
    text.split(',').map(one).collect::<Result<_, _>>().map(word_set)
}

pub(crate) fn words(text: &str) -> Vec<String> {
    if text.is_empty() {
        return Vec::new();
    }
    text.split(',').map(|word| word.trim().to_owned()).collect()
}

pub(crate) fn word_set(mut words: Vec<String>) -> Vec<String> {
    words.sort();
    words.dedup();
    words
}

fn both(old: &str, value: &Value, new: &str) -> Invalid {
    Invalid(format!(
        "cannot specify both flags: --{old}={value} and --{new} at the same time, please just \
         use --{new}"
    ))
}
