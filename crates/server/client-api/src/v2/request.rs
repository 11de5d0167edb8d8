//! Parser for `/v2/keys` requests, with the rules of etcd 3.5.

use std::time::Duration;

use http::Method;
use mainstay_types::limits::V2_PATH_DEPTH_MAX;

use super::response::{Code, V2Error};

/// A valid request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Request {
    /// Path without a trailing slash. Empty for the root.
    pub(super) path: String,
    pub(super) operation: Operation,
}

/// Operation of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    Get { recursive: bool, quorum: bool },
    Wait { recursive: bool, stream: bool, since: Option<u64> },
    Put(Put),
    Delete { dir: bool, recursive: bool, previous: Precondition },
}

/// A write that creates or changes a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Put {
    pub(super) mode: PutMode,
    pub(super) value: String,
    pub(super) dir: bool,
    pub(super) ttl: Option<Duration>,
    /// Keeps the value, and does not notify watchers.
    pub(super) refresh: bool,
    /// Leaves the nodes out of the response.
    pub(super) silent: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum PutMode {
    /// Writes regardless of an existing node.
    #[default]
    Set,
    /// Only if the node does not exist.
    Create,
    /// Creates a node below the path, with a name greater than all others.
    CreateInOrder,
    /// Only if the node exists.
    Update,
    Compare(Precondition),
}

/// Conditions on a node before a change. An empty value and an index of 0 mean no condition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Precondition {
    pub(super) value: String,
    pub(super) index: u64,
}

impl Precondition {
    pub(super) fn is_any(&self) -> bool {
        self.value.is_empty() && self.index == 0
    }
}

/// Known fields.
const FIELDS: [&str; 14] = [
    "prevIndex",
    "prevValue",
    "prevExist",
    "waitIndex",
    "recursive",
    "wait",
    "dir",
    "stream",
    "quorum",
    "sorted",
    "value",
    "noValueOnSuccess",
    "ttl",
    "refresh",
];

/// Fields of a form. If a name is repeated, the first value counts.
pub(super) struct Form(Vec<(String, String)>);

impl Form {
    /// Parses the body and the query of a request, in order of precedence.
    pub(super) fn read<'a>(texts: impl IntoIterator<Item = &'a [u8]>) -> Form {
        let mut fields: Vec<(String, String)> = Vec::new();
        for (name, value) in texts.into_iter().flat_map(form_urlencoded::parse) {
            // Unknown fields are dropped to save memory.
            if FIELDS.contains(&&*name) && fields.iter().all(|(known, _)| *known != name) {
                fields.push((name.into_owned(), value.into_owned()));
            }
        }
        Form(fields)
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(field, _)| field == name).map(|(_, value)| value.as_str())
    }

    /// Parses a flag like Go's `ParseBool`. A missing flag is false.
    fn flag(&self, name: &str) -> Result<bool, V2Error> {
        match self.get(name) {
            None | Some("0" | "f" | "F" | "false" | "FALSE" | "False") => Ok(false),
            Some("1" | "t" | "T" | "true" | "TRUE" | "True") => Ok(true),
            Some(_) => Err(invalid(Code::InvalidField, name)),
        }
    }

    fn number(&self, name: &str, code: Code) -> Result<Option<u64>, V2Error> {
        let Some(text) = self.get(name) else { return Ok(None) };
        let digits = text.bytes().all(|byte| byte.is_ascii_digit());
        let number = digits.then(|| text.parse().ok()).flatten();
        number.map(Some).ok_or_else(|| invalid(code, name))
    }
}

fn invalid(code: Code, name: &str) -> V2Error {
    V2Error::new(code, format!("invalid value for \"{name}\""))
}

/// Cleans a path below `/v2/keys`: removes empty parts, dots and a trailing slash.
fn clean(path: &str) -> Result<String, V2Error> {
    let path = percent_encoding::percent_decode_str(path).decode_utf8_lossy();
    let mut parts = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    if parts.len() > V2_PATH_DEPTH_MAX {
        let text = format!("a path has at most {V2_PATH_DEPTH_MAX} parts");
        return Err(V2Error::new(Code::InvalidField, text));
    }
    Ok(parts.iter().flat_map(|part| ["/", part]).collect())
}

impl Request {
    /// Parses a request. `path` is the part after `/v2/keys`.
    pub(super) fn read(method: &Method, path: &str, form: &Form) -> Result<Request, V2Error> {
        let path = clean(path)?;
        let previous = Precondition {
            index: form.number("prevIndex", Code::IndexNaN)?.unwrap_or_default(),
            value: form.get("prevValue").unwrap_or_default().to_owned(),
        };
        let since = form.number("waitIndex", Code::IndexNaN)?.filter(|index| *index > 0);
        let recursive = form.flag("recursive")?;
        let wait = form.flag("wait")?;
        let dir = form.flag("dir")?;
        let stream = form.flag("stream")?;
        let quorum = form.flag("quorum")?;
        let _ = form.flag("sorted")?;
        let is_read = [Method::GET, Method::HEAD].contains(method);
        if wait && method != Method::GET {
            let text = "\"wait\" can only be used with GET requests";
            return Err(V2Error::new(Code::InvalidField, text));
        }
        if form.get("prevValue").is_some() && previous.value.is_empty() {
            return Err(V2Error::new(Code::PrevValueRequired, "\"prevValue\" cannot be empty"));
        }
        let mut put = Put::read(form)?;
        let operation = if wait {
            Operation::Wait { recursive, stream, since }
        } else if is_read {
            Operation::Get { recursive, quorum }
        } else if method == Method::DELETE {
            Operation::Delete { dir, recursive, previous }
        } else {
            put.dir = dir;
            put.mode = match form.get("prevExist").map(|_| form.flag("prevExist")).transpose()? {
                _ if method == Method::POST => PutMode::CreateInOrder,
                Some(false) => PutMode::Create,
                Some(true) if previous.is_any() => PutMode::Update,
                None if previous.is_any() => PutMode::Set,
                _ => PutMode::Compare(previous),
            };
            Operation::Put(put)
        };
        Ok(Request { path, operation })
    }
}

impl Put {
    fn read(form: &Form) -> Result<Put, V2Error> {
        let value = form.get("value").unwrap_or_default().to_owned();
        let silent = form.flag("noValueOnSuccess")?;
        let seconds = match form.get("ttl") {
            None | Some("") => None,
            Some(_) => form.number("ttl", Code::TtlNaN)?,
        };
        let refresh = form.flag("refresh")?;
        if refresh && !value.is_empty() {
            return Err(V2Error::new(Code::RefreshValue, "A value was provided on a refresh"));
        }
        if refresh && seconds.is_none() {
            return Err(V2Error::new(Code::RefreshTtlRequired, "No TTL value set"));
        }
        let ttl = seconds.map(Duration::from_secs);
        Ok(Put { value, ttl, refresh, silent, ..Put::default() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_and_repeated_fields_take_no_room() {
        let form = Form::read([&b"a&a&a=1&dir=true"[..], b"dir=false&value=x"]);
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        assert_eq!(form.0, [pair("dir", "true"), pair("value", "x")]);
    }
}
