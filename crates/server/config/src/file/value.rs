//! Converts a value of the configuration file to the type of its flag.

use mainstay_user_files::yaml::{Document, Spanned};

use super::node::Node;
use crate::settings::{FlagValue, FlagValueError, sort_and_dedup};
use crate::table::FlagType;
use crate::{Gates, Url, number};

/// A value in the configuration file that is invalid for its flag.
#[derive(Debug, thiserror::Error)]
pub(super) enum FileValueError {
    /// The value has the wrong type. Holds a description of the expected type.
    #[error("expected {0}")]
    WrongType(&'static str),
    #[error("unexpected clusterState {0:?}")]
    ClusterState(String),
    #[error(transparent)]
    Value(#[from] FlagValueError),
}

/// A value, and the file that it is part of.
#[derive(Clone, Copy)]
pub(super) struct FileValue<'a> {
    pub(super) file: &'a Document<Node>,
    pub(super) node: &'a Spanned<Node>,
}

impl FileValue<'_> {
    /// Converts the value to `kind`. The error describes the expected type.
    pub(super) fn convert(self, kind: FlagType) -> Result<FlagValue, FileValueError> {
        use FileValueError::WrongType;

        Ok(match kind {
            FlagType::Bool => FlagValue::Bool(self.to_bool().ok_or(WrongType("true or false"))?),
            FlagType::Text => FlagValue::Text(self.to_text()?),
            FlagType::List => FlagValue::List(self.to_list()?),
            FlagType::Set => FlagValue::List(sort_and_dedup(self.to_list()?)),
            FlagType::Origins => self.parse_as_flag(kind)?,
            FlagType::Urls => match &self.node.value {
                Node::Text(urls) => {
                    FlagValue::Urls(Url::parse_list(urls).map_err(FlagValueError::Url)?)
                }
                _ => return Err(WrongType("a string of comma-separated URLs")),
            },
            FlagType::Uint => {
                FlagValue::Uint(self.to_integer().ok_or(WrongType("a whole number, 0 or more"))?)
            }
            FlagType::Uint32 => FlagValue::Uint(
                self.to_integer::<u32>()
                    .ok_or(WrongType("a whole number of at most 4294967295"))?
                    .into(),
            ),
            FlagType::Int => FlagValue::Int(self.to_integer().ok_or(WrongType("a whole number"))?),
            FlagType::Duration => FlagValue::Duration(
                self.to_integer()
                    .ok_or(WrongType("a duration as a whole number of nanoseconds"))?,
            ),
            FlagType::Choice(choices) => {
                let choice = self.to_text()?;
                match (choice.as_str(), choices) {
                    // In etcd, an empty `initial-cluster-state` means `new`.
                    ("", [first_choice, ..]) => FlagValue::Text((*first_choice).to_owned()),
                    (_, ["new", "existing"]) if !choices.contains(&choice.as_str()) => {
                        return Err(FileValueError::ClusterState(choice));
                    }
                    _ => FlagValue::parse(kind, &choice)?,
                }
            }
            FlagType::Gates => {
                FlagValue::Gates(Gates::parse(&self.to_text()?).map_err(FlagValueError::Gates)?)
            }
        })
    }

    /// Parses a string with the syntax of the command line.
    pub(super) fn parse_as_flag(self, kind: FlagType) -> Result<FlagValue, FileValueError> {
        Ok(FlagValue::parse(kind, &self.to_text()?)?)
    }

    /// Reads an integer as Go does. Like etcd, it also accepts floats such as `8.589934592e+09`,
    /// which Helm templates emit, and `08`, which is not octal.
    fn to_integer<T: TryFrom<i128>>(self) -> Option<T> {
        /// 2^53. An `f64` represents every integer up to this value exactly.
        const MAX_EXACT_INTEGER: f64 = 9_007_199_254_740_992.0;

        let digits = self.to_text().ok()?.replace('_', "");
        let integer = if let Ok(value) = number::parse_int(&digits) {
            i128::from(value)
        } else if let Ok(value) = number::parse_uint(&digits) {
            i128::from(value)
        } else {
            let is_exact = |value: &f64| value.fract() == 0.0 && value.abs() <= MAX_EXACT_INTEGER;
            digits.parse().ok().filter(is_exact)? as i128
        };
        T::try_from(integer).ok()
    }

    /// Like etcd, accepts YAML 1.1 spellings such as `yes`, but not a quoted `true`.
    fn to_bool(self) -> Option<bool> {
        match &self.node.value {
            Node::Bool(value) => Some(*value),
            Node::Text(word) => match word.to_ascii_lowercase().as_str() {
                "yes" | "on" | "y" => Some(true),
                "no" | "off" | "n" => Some(false),
                _ => None,
            },
            _ => None,
        }
    }

    /// Reads a string. An unquoted number keeps its spelling. A boolean is rejected, because
    /// `wal-dir: false` does not mean a directory.
    fn to_text(self) -> Result<String, FileValueError> {
        let spelling = || self.file.spelling(self.node);
        match &self.node.value {
            Node::Text(text) => Ok(text.clone()),
            Node::Null => Ok(String::new()),
            Node::Bool(_) if !has_mixed_case(&spelling()) => {
                Err(FileValueError::WrongType("a string; put it in quotes"))
            }
            Node::Number | Node::Bool(_) => Ok(spelling()),
            Node::List(_) | Node::Map(_) => Err(FileValueError::WrongType("a string")),
        }
    }

    /// Reads a list of strings. As in etcd, a comma-separated string is not accepted.
    fn to_list(self) -> Result<Vec<String>, FileValueError> {
        let Node::List(items) = &self.node.value else {
            return Err(FileValueError::WrongType("a list of strings"));
        };
        items.iter().map(|node| FileValue { node, ..self }.to_text()).collect()
    }
}

/// Returns whether a word is spelled like `tRue`, which etcd does not take for a boolean.
fn has_mixed_case(word: &str) -> bool {
    word.chars().any(char::is_lowercase) && word.chars().skip(1).any(char::is_uppercase)
}
