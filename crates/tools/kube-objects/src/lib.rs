//! Stored values as people read them: Kubernetes objects, masked Secrets, and differences.
//!
//! Keys and values are hostile. Decoding has limits, and [`printable`] disarms what reaches a
//! terminal or a page.

mod cbor;
mod changes;
mod error;
mod escape;
mod protobuf;
#[cfg(test)]
mod tests;

use serde_json::{Value, json};

pub use changes::{Change, Line, LineKind};
pub use error::DecodeError;
pub use escape::{printable, printable_json, printable_text};

/// First bytes of the formats in which kube-apiserver stores objects.
const PROTOBUF: &[u8] = b"k8s\0";
const CBOR: &[u8] = b"\xd9\xd9\xf7";
const ENCRYPTED: &[u8] = b"k8s:enc:";
/// The default of kube-apiserver's `--etcd-prefix`.
const REGISTRY: &[u8] = b"/registry/";
/// Longest part of a binary value that is shown, in bytes.
const BINARY_BYTES_SHOWN: usize = 4096;

/// What a value turns out to be.
#[derive(Clone, Debug, PartialEq)]
enum Content {
    /// The name of the format, and the fields.
    Tree(&'static str, Value),
    /// Provider and name of the key.
    Encrypted(String, String),
    Text(String),
    Binary(Vec<u8>),
    Undecodable(DecodeError, Vec<u8>),
}

/// A decoded value. No method shows the content of a Secret before [`Object::reveal`].
#[derive(Clone)]
pub struct Object {
    content: Content,
    bytes: usize,
    is_masked: bool,
}

impl Object {
    /// Decodes the value that a key has had since `revision`.
    pub fn decode(key: &[u8], value: &[u8], revision: i64) -> Object {
        let mut content = decode_content(value, key.starts_with(REGISTRY))
            .unwrap_or_else(|error| Content::Undecodable(error, value.to_vec()));
        let mut is_masked =
            key.rsplit(|byte| *byte == b'/').skip(1).any(|it| it.eq_ignore_ascii_case(b"secrets"));
        if let Content::Tree(_, tree) = &mut content {
            is_masked |= tree["kind"] == "Secret";
            // kube-apiserver does not store this field.
            if is_of_kubernetes(tree) && tree["metadata"].is_object() {
                tree["metadata"]["resourceVersion"] = revision.to_string().into();
            }
            tree.sort_all_objects();
        }
        Object { content, bytes: value.len(), is_masked }
    }

    /// Lifts the mask of a Secret.
    #[must_use]
    pub fn reveal(self, is_revealed: bool) -> Object {
        Object { is_masked: self.is_masked && !is_revealed, ..self }
    }

    /// Returns whether the content is hidden.
    pub fn is_masked(&self) -> bool {
        self.is_masked && self.encryption().is_none()
    }

    /// Returns why the value is not the object that it should be.
    pub fn error(&self) -> Option<DecodeError> {
        if let Content::Undecodable(error, _) = self.content { Some(error) } else { None }
    }

    /// Returns provider and name of the key with which kube-apiserver has encrypted the value.
    pub fn encryption(&self) -> Option<String> {
        let Content::Encrypted(provider, key) = &self.content else { return None };
        Some(format!("{provider}, key {key}"))
    }

    /// Returns kind and format, such as `ConfigMap v1, protobuf`.
    pub fn describe(&self) -> String {
        match &self.content {
            Content::Tree(format, tree) => {
                match (tree["kind"].as_str(), tree["apiVersion"].as_str()) {
                    (Some(kind), Some(version)) => {
                        printable(format!("{kind} {version}, {format}").as_bytes())
                    }
                    _ => (*format).to_owned(),
                }
            }
            Content::Encrypted(provider, key) => format!("encrypted: {provider}, key {key}"),
            Content::Text(_) => "text".to_owned(),
            Content::Binary(_) => "binary".to_owned(),
            Content::Undecodable(error, _) => format!("undecodable: {error}"),
        }
    }

    /// Returns the field manager that has written last.
    pub fn manager(&self) -> Option<String> {
        let Content::Tree(_, tree) = &self.content else { return None };
        let managers =
            tree["metadata"]["managedFields"].as_array().filter(|_| is_of_kubernetes(tree))?;
        let newest = managers.iter().max_by_key(|entry| entry["time"].as_str())?;
        Some(printable(newest["manager"].as_str()?.as_bytes()))
    }

    /// Removes what the API server sets itself, so that `kubectl apply` takes the object.
    #[must_use]
    pub fn for_apply(mut self) -> Object {
        self.remove("", &["status"]);
        self.remove("/metadata", &["uid", "resourceVersion", "generation", "creationTimestamp"]);
        self.without_managed_fields()
    }

    /// Removes the field managers, as `kubectl get` does.
    #[must_use]
    pub fn without_managed_fields(mut self) -> Object {
        self.remove("/metadata", &["managedFields"]);
        self
    }

    fn remove(&mut self, pointer: &str, names: &[&str]) {
        if let Content::Tree(_, tree) = &mut self.content
            && is_of_kubernetes(tree)
            && let Some(Value::Object(fields)) = tree.pointer_mut(pointer)
        {
            fields.retain(|name, _| !names.contains(&name.as_str()));
        }
    }

    /// Returns the fields, a text, or bytes as base64. An encrypted value is null.
    pub fn json(&self) -> Value {
        match &self.content {
            Content::Tree(_, tree) if self.is_masked => masked(tree),
            Content::Tree(_, tree) => tree.clone(),
            Content::Encrypted(..) => Value::Null,
            _ if self.is_masked => mask_of(self.bytes),
            Content::Text(text) => json!(text),
            Content::Binary(bytes) | Content::Undecodable(_, bytes) => {
                json!(mainstay_types::base64::encode(bytes))
            }
        }
    }

    /// Returns the fields as lines of JSON, or `None` for a value without fields. Unlike YAML, JSON
    /// has no name or text that kubectl reads differently.
    pub fn json_text(&self) -> Option<String> {
        matches!(self.content, Content::Tree(..)).then(|| json_lines(&self.json()))
    }

    /// Returns YAML (JSON if that needs escapes), the text, or a hexadecimal dump. The only control characters are newline and tab.
    pub fn text(&self) -> String {
        let heading = format!("# {}, {} bytes\n", self.describe(), self.bytes);
        printable_text(&match &self.content {
            // YAML would read our escapes as text.
            Content::Tree(..) => serde_saphyr::to_string(&self.json())
                .ok()
                .filter(|yaml| printable_text(yaml) == *yaml)
                .unwrap_or_else(|| json_lines(&self.json())),
            Content::Encrypted(..) => heading,
            _ if self.is_masked => heading,
            Content::Text(text) => format!("{}\n", text.strip_suffix('\n').unwrap_or(text)),
            Content::Binary(bytes) | Content::Undecodable(_, bytes) => heading + &dump(bytes),
        })
    }
}

/// Returns a stored object with one string or boolean field set, and all other fields preserved.
///
/// Returns `None` unless the object is JSON or protobuf of a known kind, and the field's parent
/// exists.
pub fn with_field(stored: &[u8], path: &[&str], value: &Value) -> Option<Vec<u8>> {
    if let Some(envelope) = stored.strip_prefix(PROTOBUF) {
        return Some([PROTOBUF, &protobuf::with_field(envelope, path, value)?].concat());
    }

    let mut tree: Value = serde_json::from_slice(stored).ok()?;
    let (name, parents) = path.split_last()?;
    let parent = parents.iter().try_fold(&mut tree, |node, name| node.get_mut(name))?;
    parent.as_object_mut()?.insert((*name).to_owned(), value.clone());
    Some(tree.to_string().into_bytes())
}

fn json_lines(tree: &Value) -> String {
    format!("{tree:#}").lines().map(|line| escape::in_json(line) + "\n").collect()
}

fn decode_content(value: &[u8], is_in_registry: bool) -> Result<Content, DecodeError> {
    if let Some(rest) = value.strip_prefix(ENCRYPTED) {
        // The form is PROVIDER:VERSION:KEY:DATA.
        let parts: Vec<&[u8]> =
            rest[..rest.len().min(256)].splitn(4, |byte| *byte == b':').collect();
        let [provider, _, key, _] = parts[..] else { return Err(DecodeError::EncryptionHeader) };
        return Ok(Content::Encrypted(printable(provider), printable(key)));
    }
    if let Some(envelope) = value.strip_prefix(PROTOBUF) {
        return Ok(Content::Tree("protobuf", protobuf::decode(envelope)?));
    }
    if let Some(item) = value.strip_prefix(CBOR) {
        return Ok(Content::Tree("CBOR", cbor::decode(item)?));
    }
    let json = value.trim_ascii_start().starts_with(b"{").then(|| serde_json::from_slice(value));
    match (json, str::from_utf8(value)) {
        (Some(Ok(tree)), _) => Ok(Content::Tree("JSON", tree)),
        // Skipping needs no recursion, and so has no limit of depth.
        (Some(Err(_)), _) if is_in_registry => match serde_json::from_slice(value) {
            Ok(serde::de::IgnoredAny) => Err(DecodeError::TooDeep),
            Err(_) => Err(DecodeError::Json),
        },
        _ if is_in_registry => Err(DecodeError::UnknownFormat),
        (_, Ok(text)) if !text.contains('\0') => Ok(Content::Text(text.to_owned())),
        _ => Ok(Content::Binary(value.to_vec())),
    }
}

fn is_of_kubernetes(tree: &Value) -> bool {
    tree["apiVersion"].is_string() && tree["kind"].is_string()
}

/// Returns a Secret with the names of its fields, and the sizes of their values.
fn masked(tree: &Value) -> Value {
    let mut shown = mask_leaves(tree);
    if tree["kind"] == "Secret" {
        for name in ["apiVersion", "kind", "type", "immutable", "metadata"] {
            tree.get(name).into_iter().for_each(|public| shown[name] = public.clone());
        }
        // The annotation of `kubectl apply` repeats the data.
        if let Some(annotations) = shown.pointer_mut("/metadata/annotations") {
            *annotations = mask_leaves(annotations);
        }
        for (name, value) in tree["data"].as_object().into_iter().flatten() {
            let digits = value.as_str().unwrap_or_default().trim_end_matches('=').len();
            shown["data"][name] = mask_of(digits * 3 / 4);
        }
    }
    shown
}

fn mask_leaves(tree: &Value) -> Value {
    match tree {
        Value::Object(fields) => fields.iter().map(|(name, it)| (name, mask_leaves(it))).collect(),
        Value::Array(items) => items.iter().map(mask_leaves).collect(),
        Value::String(text) => mask_of(text.len()),
        Value::Null | Value::Bool(_) | Value::Number(_) => json!("<hidden>"),
    }
}

fn mask_of(bytes: usize) -> Value {
    json!(format!("<{bytes} bytes hidden>"))
}

/// Returns lines of offset, hexadecimal bytes and letters.
fn dump(bytes: &[u8]) -> String {
    let line = |(number, bytes): (usize, &[u8])| {
        let digits: String = bytes.iter().map(|byte| format!(" {byte:02x}")).collect();
        let letter = |byte: &u8| if (b' '..=b'~').contains(byte) { char::from(*byte) } else { '.' };
        format!(
            "{:06x} {digits:48}  {}\n",
            number * 16,
            bytes.iter().map(letter).collect::<String>()
        )
    };
    let (shown, rest) = bytes.split_at(bytes.len().min(BINARY_BYTES_SHOWN));
    let end = (!rest.is_empty()).then(|| format!("# and {} more bytes\n", rest.len()));
    shown.chunks(16).enumerate().map(line).chain(end).collect()
}
