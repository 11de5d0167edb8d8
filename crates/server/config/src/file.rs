//! Parser for the configuration file, YAML or JSON (which is a subset of YAML).
//!
//! As in etcd, the case of keys does not matter, and unknown keys are ignored.

use serde_json::Value as Json;
use serde_saphyr::DuplicateKeyPolicy;

use crate::Url;
use crate::renamed_flags::{REMOVED, RENAMED};
use crate::settings::{Settings, Value, ValueError, kind_of_old, word_set};
use crate::table::{self, Flag, Kind};
use crate::{Gates, Invalid, Notice};

/// Parses the text of the file.
///
/// # Errors
///
/// The text is not YAML, not a map, or a key has a value of the wrong type.
pub(crate) fn read(document: &str, notices: &mut Vec<Notice>) -> Result<Settings, Invalid> {
    let tree = parse(document)
        .map_err(|e| Invalid(format!("error parsing the configuration file: {e}")))?;
    let root = match tree {
        Json::Null => Json::Object(serde_json::Map::new()),
        Json::Object(_) => tree,
        _ => return Err(Invalid("the configuration file is not a map of keys".to_owned())),
    };
    let mut settings = Settings::default();
    for flag in table::all() {
        let Some(path) = flag.yaml else { continue };
        let Some(json) = look_up(&root, path)? else { continue };
        if keeps_default(flag, json) {
            continue;
        }
        // etcd reads both lists from a single text.
        let value = match flag.name {
            "cors" | "host-whitelist" => {
                text(json).and_then(|words| Ok(Value::parse(flag.kind, &words)?))
            }
            _ => value_of(flag.kind, json),
        }
        .map_err(|why| Invalid(format!("configuration file: {path}: {why}")))?;
        settings.set(flag, value);
    }
    for row in RENAMED {
        let Some(json) = look_up(&root, row.old)? else { continue };
        let value = value_of(kind_of_old(row), json)
            .map_err(|why| Invalid(format!("configuration file: {}: {why}", row.old)))?;
        settings.set_old(row, value);
    }
    for row in REMOVED {
        // etcd's sample file still contains removed keys, with empty values or "off".
        if let Some(json) = look_up(&root, row.name)?
            && !matches!(json.as_str(), Some("" | "off"))
            && json.as_bool() != Some(false)
        {
            // YAML reads an unquoted `on` as true.
            row.check(json.as_str().unwrap_or("on"))?;
            notices.push(Notice::warn(format!(
                "{} in the configuration file is not used: {}",
                row.name, row.advice
            )));
        }
    }
    Ok(settings)
}

/// Parses YAML as etcd does.
fn parse(document: &str) -> Result<Json, serde_saphyr::Error> {
    let mut document = document.trim_start_matches('\u{feff}').to_owned();
    loop {
        // Errors contain no part of the file, because it may hold secrets that must not be logged.
        let options = serde_saphyr::options! {
            duplicate_keys: DuplicateKeyPolicy::LastWins,
            legacy_octal_numbers: true,
            with_snippet: false,
        };
        // The first document counts; templates put more `---` into a file than one.
        let tree = serde_saphyr::read_with_options(&mut document.as_bytes(), options).next();
        // A word such as the token `5e871234` is too large for a float, so etcd takes it as a text.
        let Some(Err(serde_saphyr::Error::NonFiniteFloat { value, location })) = &tree else {
            return tree.unwrap_or(Ok(Json::Null));
        };
        let start = document.char_indices().nth(location.span().offset() as usize);
        let Some((at, _)) = start.filter(|(at, _)| document[*at..].starts_with(value)) else {
            return tree.unwrap_or(Ok(Json::Null));
        };
        document.replace_range(at..at + value.len(), &format!("'{value}'"));
    }
}

/// Returns whether an empty value means the default. That applies to URLs, and to the lists that
/// etcd reads from a single text.
fn keeps_default(flag: &Flag, json: &Json) -> bool {
    let from_text = flag.kind == Kind::Urls || matches!(flag.name, "cors" | "host-whitelist");
    from_text && json.as_str() == Some("")
}

/// Returns the value at a dotted path. Returns `None` if the value is missing or null.
fn look_up<'a>(root: &'a Json, path: &str) -> Result<Option<&'a Json>, Invalid> {
    let mut here = root;
    let mut walked = "";
    for part in path.split('.') {
        let map = match here {
            Json::Object(map) => map,
            Json::Null => return Ok(None),
            _ => return Err(Invalid(format!("invalid {walked}"))),
        };
        let exact = map.get(part);
        let folded = || map.iter().find(|(key, _)| key.eq_ignore_ascii_case(part)).map(|(_, v)| v);
        let Some(next) = exact.or_else(folded) else { return Ok(None) };
        here = next;
        walked = part;
    }
    Ok(if here.is_null() { None } else { Some(here) })
}

/// Reason why a value in the file does not fit its flag.
#[derive(Debug, thiserror::Error)]
enum JsonError {
    /// The value is of another type than the named one.
    #[error("expected {0}")]
    Expected(&'static str),
    #[error("unexpected clusterState {0:?}")]
    ClusterState(String),
    #[error(transparent)]
    Value(#[from] ValueError),
}

/// Converts a value to the type of its flag. The error describes the expected type.
fn value_of(kind: Kind, json: &Json) -> Result<Value, JsonError> {
    Ok(match kind {
        Kind::Bool => Value::Bool(boolean(json).ok_or(JsonError::Expected("true or false"))?),
        Kind::Text => Value::Text(text(json)?),
        Kind::Words => Value::Words(list(json)?),
        Kind::WordSet => Value::Words(word_set(list(json)?)),
        Kind::Origins => Value::parse(kind, &text(json)?)?,
        Kind::Urls => match json.as_str() {
            Some(urls) => Value::Urls(Url::parse_list(urls).map_err(ValueError::Url)?),
            None => return Err(JsonError::Expected("a string of comma-separated URLs")),
        },
        Kind::Uint => {
            Value::Uint(whole(json).ok_or(JsonError::Expected("a whole number, 0 or more"))?)
        }
        Kind::Uint32 => Value::Uint(
            whole::<u32>(json)
                .ok_or(JsonError::Expected("a whole number of at most 4294967295"))?
                .into(),
        ),
        Kind::Int => Value::Int(whole(json).ok_or(JsonError::Expected("a whole number"))?),
        Kind::Duration => Value::Duration(
            whole(json)
                .ok_or(JsonError::Expected("a duration as a whole number of nanoseconds"))?,
        ),
        Kind::Choice(choices) => {
            let word = text(json)?;
            match (word.as_str(), choices) {
                // In etcd, an empty state means `new`.
                ("", [first, ..]) => Value::Text((*first).to_owned()),
                (_, ["new", "existing"]) if !choices.contains(&word.as_str()) => {
                    return Err(JsonError::ClusterState(word));
                }
                _ => Value::parse(kind, &word)?,
            }
        }
        Kind::Gates => Value::Gates(Gates::parse(&text(json)?).map_err(ValueError::Gates)?),
    })
}

/// Parses a whole number. Helm's templates write large ones as floats: `8.589934592e+09`.
fn whole<T: TryFrom<i128>>(json: &Json) -> Option<T> {
    /// Up to this value, every whole number has a float of its own.
    const EXACT_MAX: f64 = 9_007_199_254_740_992.0;
    let integer = json.as_i64().map(i128::from).or_else(|| json.as_u64().map(i128::from));
    let float = || json.as_f64().filter(|n| n.fract() == 0.0 && n.abs() <= EXACT_MAX);
    T::try_from(integer.or_else(|| float().map(|n| n as i128))?).ok()
}

/// Parses a boolean. etcd's YAML parser also accepts the words of YAML 1.1. A quoted `true` is a
/// text.
fn boolean(json: &Json) -> Option<bool> {
    match json {
        Json::Bool(on) => Some(*on),
        Json::String(word) => match word.to_ascii_lowercase().as_str() {
            "yes" | "on" | "y" => Some(true),
            "no" | "off" | "n" => Some(false),
            _ => None,
        },
        _ => None,
    }
}

/// Returns a text. As in etcd, numbers are refused, because an unquoted number may have lost digits
/// (`name: 010`). A changed name or token would change the member's identity.
fn text(json: &Json) -> Result<String, JsonError> {
    match json {
        Json::String(text) => Ok(text.clone()),
        Json::Number(_) | Json::Bool(_) => Err(JsonError::Expected("a string; put it in quotes")),
        _ => Err(JsonError::Expected("a string")),
    }
}

/// Returns a list of texts. As in etcd, one text with commas is not a list.
fn list(json: &Json) -> Result<Vec<String>, JsonError> {
    match json {
        Json::Array(items) => items.iter().map(text).collect(),
        _ => Err(JsonError::Expected("a list of strings")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scalars_have_the_types_of_etcds_parser() {
        let text = "\u{feff}# é\r\na: 5e871234\r\nb: [1e999, 0100, 1e3] # 1e999\nc: x5e871234\n";
        let wanted =
            serde_json::json!({"a": "5e871234", "b": ["1e999", 64, 1e3], "c": "x5e871234"});
        assert_eq!(parse(text).expect("valid"), wanted);
    }
}
