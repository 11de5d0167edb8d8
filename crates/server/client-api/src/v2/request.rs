//! Parser for `/v2/keys` requests, with the rules of etcd 3.5.

use std::time::Duration;

use http::Method;
use mainstay_types::limits::V2_PATH_DEPTH_MAX;

use super::response::{V2Error, V2ErrorCode};

/// A parsed and validated `/v2/keys` request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct KeysRequest {
    /// Path without a trailing slash. Empty for the root.
    pub(super) path: String,
    pub(super) operation: KeysOperation,
}

/// What a request does with the node at its path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum KeysOperation {
    Get { recursive: bool, quorum: bool },
    Wait { recursive: bool, stream: bool, since: Option<u64> },
    Put(PutOperation),
    Delete { dir: bool, recursive: bool, previous: Precondition },
}

/// A write that creates or changes a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct PutOperation {
    pub(super) mode: PutMode,
    pub(super) value: String,
    pub(super) dir: bool,
    pub(super) ttl: Option<Duration>,
    /// Whether to reset only the TTL, keeping the value and not notifying watchers.
    pub(super) refresh: bool,
    /// Whether to omit the nodes from the response (`noValueOnSuccess`).
    pub(super) omits_nodes: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum PutMode {
    /// Writes whether or not the node exists.
    #[default]
    Set,
    /// Writes only if the node does not exist.
    Create,
    /// Creates a child of the path, with a name that sorts after all earlier generated names.
    CreateInOrder,
    /// Writes only if the node exists.
    Update,
    /// Writes only if the node exists and satisfies the precondition.
    Compare(Precondition),
}

/// Conditions on a node before a change. An empty value and an index of 0 mean no condition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Precondition {
    pub(super) value: String,
    pub(super) index: u64,
}

impl Precondition {
    pub(super) fn is_unconditional(&self) -> bool {
        self.value.is_empty() && self.index == 0
    }
}

/// The form fields that the v2 API understands.
const KNOWN_FIELDS: [&str; 14] = [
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

/// The fields of a URL-encoded form. If a name is repeated, the first value wins.
pub(super) struct Form(Vec<(String, String)>);

impl Form {
    /// Parses the body and the query of a request, in order of precedence.
    pub(super) fn parse<'a>(encoded_forms: impl IntoIterator<Item = &'a [u8]>) -> Form {
        let mut fields: Vec<(String, String)> = Vec::new();
        for (name, value) in encoded_forms.into_iter().flat_map(form_urlencoded::parse) {
            // Unknown fields are dropped to save memory.
            if KNOWN_FIELDS.contains(&&*name)
                && fields.iter().all(|(existing_name, _)| *existing_name != name)
            {
                fields.push((name.into_owned(), value.into_owned()));
            }
        }
        Form(fields)
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(field, _)| field == name).map(|(_, value)| value.as_str())
    }

    /// Parses a flag like Go's `ParseBool`. A missing flag is false.
    fn parse_bool(&self, name: &str) -> Result<bool, V2Error> {
        match self.get(name) {
            None | Some("0" | "f" | "F" | "false" | "FALSE" | "False") => Ok(false),
            Some("1" | "t" | "T" | "true" | "TRUE" | "True") => Ok(true),
            Some(_) => Err(invalid_value_error(V2ErrorCode::InvalidField, name)),
        }
    }

    fn parse_u64(&self, name: &str, code: V2ErrorCode) -> Result<Option<u64>, V2Error> {
        let Some(text) = self.get(name) else { return Ok(None) };
        let is_decimal = text.bytes().all(|byte| byte.is_ascii_digit());
        match text.parse() {
            Ok(number) if is_decimal => Ok(Some(number)),
            _ => Err(invalid_value_error(code, name)),
        }
    }
}

fn invalid_value_error(code: V2ErrorCode, name: &str) -> V2Error {
    V2Error::new(code, format!("invalid value for \"{name}\""))
}

/// Percent-decodes a key path, resolves `.` and `..`, and removes redundant slashes.
fn normalize_path(path: &str) -> Result<String, V2Error> {
    let path = percent_encoding::percent_decode_str(path).decode_utf8_lossy();
    let mut segments = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => {
                segments.pop();
            }
            segment => segments.push(segment),
        }
    }

    if segments.len() > V2_PATH_DEPTH_MAX {
        let cause = format!("a path has at most {V2_PATH_DEPTH_MAX} parts");
        return Err(V2Error::new(V2ErrorCode::InvalidField, cause));
    }
    Ok(segments.iter().flat_map(|segment| ["/", segment]).collect())
}

impl KeysRequest {
    /// Parses a request. `path` is the part after `/v2/keys`.
    pub(super) fn parse(method: &Method, path: &str, form: &Form) -> Result<KeysRequest, V2Error> {
        let path = normalize_path(path)?;
        let precondition = Precondition {
            index: form.parse_u64("prevIndex", V2ErrorCode::IndexNaN)?.unwrap_or_default(),
            value: form.get("prevValue").unwrap_or_default().to_owned(),
        };
        let wait_index =
            form.parse_u64("waitIndex", V2ErrorCode::IndexNaN)?.filter(|index| *index > 0);
        let is_recursive = form.parse_bool("recursive")?;
        let is_watch_request = form.parse_bool("wait")?;
        let is_dir = form.parse_bool("dir")?;
        let is_stream = form.parse_bool("stream")?;
        let needs_quorum = form.parse_bool("quorum")?;
        // Listings are always sorted, so this field is only validated.
        form.parse_bool("sorted")?;

        let is_read = [Method::GET, Method::HEAD].contains(method);
        if is_watch_request && method != Method::GET {
            let cause = "\"wait\" can only be used with GET requests";
            return Err(V2Error::new(V2ErrorCode::InvalidField, cause));
        }
        if form.get("prevValue").is_some() && precondition.value.is_empty() {
            return Err(V2Error::new(
                V2ErrorCode::PrevValueRequired,
                "\"prevValue\" cannot be empty",
            ));
        }

        let mut put = PutOperation::parse(form)?;
        let operation = if is_watch_request {
            KeysOperation::Wait { recursive: is_recursive, stream: is_stream, since: wait_index }
        } else if is_read {
            KeysOperation::Get { recursive: is_recursive, quorum: needs_quorum }
        } else if method == Method::DELETE {
            KeysOperation::Delete { dir: is_dir, recursive: is_recursive, previous: precondition }
        } else {
            put.dir = is_dir;
            let must_exist =
                form.get("prevExist").map(|_| form.parse_bool("prevExist")).transpose()?;
            put.mode = match must_exist {
                _ if method == Method::POST => PutMode::CreateInOrder,
                Some(false) => PutMode::Create,
                Some(true) if precondition.is_unconditional() => PutMode::Update,
                None if precondition.is_unconditional() => PutMode::Set,
                _ => PutMode::Compare(precondition),
            };
            KeysOperation::Put(put)
        };
        Ok(KeysRequest { path, operation })
    }
}

impl PutOperation {
    fn parse(form: &Form) -> Result<PutOperation, V2Error> {
        let value = form.get("value").unwrap_or_default().to_owned();
        let omits_nodes = form.parse_bool("noValueOnSuccess")?;
        let ttl_secs = match form.get("ttl") {
            None | Some("") => None,
            Some(_) => form.parse_u64("ttl", V2ErrorCode::TtlNaN)?,
        };

        let is_refresh = form.parse_bool("refresh")?;
        if is_refresh && !value.is_empty() {
            return Err(V2Error::new(
                V2ErrorCode::RefreshValue,
                "A value was provided on a refresh",
            ));
        }
        if is_refresh && ttl_secs.is_none() {
            return Err(V2Error::new(V2ErrorCode::RefreshTtlRequired, "No TTL value set"));
        }

        let ttl = ttl_secs.map(Duration::from_secs);
        Ok(PutOperation { value, ttl, refresh: is_refresh, omits_nodes, ..PutOperation::default() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn v2_form_drops_unknown_and_repeated_fields() {
        let form = Form::parse([&b"a&a&a=1&dir=true"[..], b"dir=false&value=x"]);
        let to_field = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        assert_eq!(form.0, [to_field("dir", "true"), to_field("value", "x")]);
    }
}
