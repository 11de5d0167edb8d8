//! Decodes etcd values for display. Understands the storage formats of Kubernetes, masks Secrets,
//! and computes the differences between revisions.
//!
//! Keys and values are untrusted input. Decoding depth is limited, and [`printable`] escapes text
//! before it reaches a terminal or a web page.
//!
//! This crate works on bytes only: it performs no I/O and knows nothing about clusters or clients.
//! Start reading at [`DecodedValue::decode`].

mod cbor;
mod changes;
mod error;
mod escape;
mod key;
mod protobuf;
mod stored;
#[cfg(test)]
mod tests;
mod tree;

use serde_json::Value;

pub use changes::{CHANGES_MAX, DiffLine, DiffLineKind, FieldChange};
pub use error::KubeDecodeError;
pub use escape::{parse_printable, printable, printable_json, printable_text};
pub use key::ObjectKey;
pub use stored::StoredObject;
pub use tree::JsonTree;

// Prefixes that identify the formats in which kube-apiserver stores objects.
const PROTOBUF_MAGIC: &[u8] = b"k8s\0";
const CBOR_MAGIC: &[u8] = b"\xd9\xd9\xf7";
const ENCRYPTED_MAGIC: &[u8] = b"k8s:enc:";

/// The default of kube-apiserver's `--etcd-prefix`.
const REGISTRY_PREFIX: &[u8] = b"/registry/";

/// The content of a value, by detected format.
#[derive(Clone, Debug, PartialEq)]
enum ValueContent {
    /// A structured value: the name of its storage format, and its fields as JSON.
    Structured(&'static str, JsonTree),
    /// A value that kube-apiserver has encrypted at rest.
    Encrypted {
        provider: String,
        key_name: String,
    },
    Text(String),
    Binary,
    Undecodable(KubeDecodeError),
}

/// A decoded etcd value. The content of a Secret stays masked until [`Self::reveal`] is called.
#[derive(Clone)]
pub struct DecodedValue {
    content: ValueContent,
    stored_bytes: Vec<u8>,
    is_masked: bool,
}

impl DecodedValue {
    /// Decodes the value of `key`. `revision` is its mod revision, which becomes the
    /// `resourceVersion` of a Kubernetes object. A failure is reported by [`DecodedValue::error`].
    pub fn decode(key: &[u8], value: &[u8], revision: i64) -> DecodedValue {
        let mut content = decode_content(value, key.starts_with(REGISTRY_PREFIX))
            .unwrap_or_else(ValueContent::Undecodable);

        let mut is_masked = key
            .rsplit(|byte| *byte == b'/')
            .skip(1)
            .any(|segment| segment.eq_ignore_ascii_case(b"secrets"));
        if let ValueContent::Structured(_, tree) = &mut content {
            is_masked |= tree.get_str("kind") == Some("Secret");
            if is_kubernetes_object(tree) {
                // kube-apiserver does not store the `resourceVersion` with the object.
                if let Some(metadata) = tree.get_mut("metadata")
                    && metadata.get_str("resourceVersion").is_none_or(str::is_empty)
                {
                    metadata.set("resourceVersion", JsonTree::String(revision.to_string()));
                }
                tree.sort_fields();
            }
        }

        DecodedValue { content, stored_bytes: value.to_vec(), is_masked }
    }

    /// Returns the value exactly as it is stored, unless it is masked.
    pub fn stored_bytes(&self) -> Option<&[u8]> {
        (!self.is_masked).then_some(&self.stored_bytes)
    }

    /// Returns whether the value has fields, as JSON and Kubernetes objects do.
    pub fn has_fields(&self) -> bool {
        matches!(self.content, ValueContent::Structured(..))
    }

    /// Returns whether the value has the `apiVersion` and `kind` of a Kubernetes object.
    pub fn is_kubernetes_object(&self) -> bool {
        self.kubernetes_tree().is_some()
    }

    fn kubernetes_tree(&self) -> Option<&JsonTree> {
        let ValueContent::Structured(_, tree) = &self.content else { return None };
        is_kubernetes_object(tree).then_some(tree)
    }

    /// Unmasks a Secret if `should_reveal` is true.
    #[must_use]
    pub fn reveal(self, should_reveal: bool) -> DecodedValue {
        DecodedValue { is_masked: self.is_masked && !should_reveal, ..self }
    }

    /// Returns whether there is hidden content that [`DecodedValue::reveal`] would show.
    pub fn is_masked(&self) -> bool {
        self.is_masked && self.encryption().is_none()
    }

    /// Returns the reason why the value could not be decoded, if any.
    pub fn error(&self) -> Option<KubeDecodeError> {
        if let ValueContent::Undecodable(error) = self.content { Some(error) } else { None }
    }

    /// Returns the encryption provider and key name if kube-apiserver has encrypted the value.
    pub fn encryption(&self) -> Option<String> {
        let ValueContent::Encrypted { provider, key_name } = &self.content else { return None };
        Some(format!("{provider}, key {key_name}"))
    }

    /// Returns the kind and storage format, such as `ConfigMap v1, protobuf`.
    pub fn describe(&self) -> String {
        match &self.content {
            ValueContent::Structured(format, tree) => {
                match (tree.get_str("kind"), tree.get_str("apiVersion")) {
                    (Some(kind), Some(version)) => {
                        printable(format!("{kind} {version}, {format}").as_bytes())
                    }
                    _ => (*format).to_owned(),
                }
            }
            ValueContent::Encrypted { provider, key_name } => {
                format!("encrypted: {provider}, key {key_name}")
            }
            ValueContent::Text(_) => "text".to_owned(),
            ValueContent::Binary => "binary".to_owned(),
            ValueContent::Undecodable(error) => format!("undecodable: {error}"),
        }
    }

    /// Returns the field manager that most recently wrote the object.
    pub fn last_field_manager(&self) -> Option<String> {
        let JsonTree::Array(managers) = self.managed_fields()? else { return None };
        let newest_entry = managers.iter().max_by_key(|entry| entry.get_str("time"))?;
        Some(printable(newest_entry.get_str("manager")?.as_bytes()))
    }

    fn managed_fields(&self) -> Option<&JsonTree> {
        self.kubernetes_tree()?.get("metadata")?.get("managedFields")
    }

    /// Removes the fields that the API server sets, so that `kubectl apply` accepts the object.
    #[must_use]
    pub fn without_server_fields(mut self) -> DecodedValue {
        if let Some(tree) = self.kubernetes_tree_mut() {
            tree.remove(&["status"]);
        }
        self.remove_metadata(&["uid", "resourceVersion", "generation", "creationTimestamp"]);
        self.without_managed_fields()
    }

    /// Removes the field managers, as `kubectl get` does.
    #[must_use]
    pub fn without_managed_fields(mut self) -> DecodedValue {
        self.remove_metadata(&["managedFields"]);
        self
    }

    fn kubernetes_tree_mut(&mut self) -> Option<&mut JsonTree> {
        let ValueContent::Structured(_, tree) = &mut self.content else { return None };
        is_kubernetes_object(tree).then_some(tree)
    }

    fn remove_metadata(&mut self, names: &[&str]) {
        if let Some(metadata) = self.kubernetes_tree_mut().and_then(|tree| tree.get_mut("metadata"))
        {
            metadata.remove(names);
        }
    }

    /// Returns the value as JSON: an object if it is structured, a string for text, base64 for
    /// binary data, and null if it is encrypted.
    pub fn to_tree(&self) -> JsonTree {
        match &self.content {
            ValueContent::Structured(_, tree) if self.is_masked => mask_secret(tree),
            ValueContent::Structured(_, tree) => tree.clone(),
            ValueContent::Encrypted { .. } => Value::Null.into(),
            _ if self.is_masked => size_placeholder(self.stored_bytes.len()),
            ValueContent::Text(text) => JsonTree::String(text.clone()),
            ValueContent::Binary | ValueContent::Undecodable(_) => {
                JsonTree::String(mainstay_types::base64::encode(&self.stored_bytes))
            }
        }
    }

    /// Like [`DecodedValue::to_tree`], for looking up fields. Long numbers are rounded, so the
    /// result is not for display or comparison.
    pub fn to_json(&self) -> Value {
        self.to_tree().to_rounded_value()
    }

    /// Returns pretty-printed JSON, or `None` if the value is not structured. Unlike YAML, JSON
    /// has no unquoted strings that kubectl could interpret differently.
    pub fn to_pretty_json(&self) -> Option<String> {
        self.has_fields().then(|| self.to_tree().to_printable_lines())
    }

    /// Returns a Kubernetes object as YAML, if that shows exactly what is stored.
    fn to_yaml(&self) -> Option<String> {
        self.kubernetes_tree()?;
        let tree = self.to_tree();
        let value = tree.to_rounded_value();
        let yaml = serde_saphyr::to_string(&value).ok()?;
        // A YAML parser would take the escapes of `printable_text` literally.
        (JsonTree::from(value) == tree && printable_text(&yaml) == yaml).then_some(yaml)
    }

    /// Formats the value as YAML, indented JSON, plain text or a hex dump. The result has no
    /// control characters except newline and tab.
    pub fn to_text(&self) -> String {
        let heading = format!("# {}, {} bytes\n", self.describe(), self.stored_bytes.len());
        let text = match &self.content {
            ValueContent::Structured(..) => {
                self.to_yaml().unwrap_or_else(|| self.to_tree().to_printable_lines())
            }
            ValueContent::Encrypted { .. } => heading,
            _ if self.is_masked => heading,
            ValueContent::Text(text) => text.clone(),
            ValueContent::Binary | ValueContent::Undecodable(_) => {
                heading + &format_hex_dump(&self.stored_bytes)
            }
        };
        printable_text(&text)
    }
}

/// Returns a stored object with one string or boolean field set, and all other fields preserved.
///
/// Returns `None` unless the object is JSON or protobuf of a known kind, and the field's parent
/// exists.
pub fn with_field(stored_value: &[u8], path: &[&str], value: &Value) -> Option<Vec<u8>> {
    if let Some(envelope) = stored_value.strip_prefix(PROTOBUF_MAGIC) {
        return Some([PROTOBUF_MAGIC, &protobuf::with_field(envelope, path, value)?].concat());
    }

    let mut tree = JsonTree::parse(stored_value).ok()?;
    let (name, parents) = path.split_last()?;
    let parent = parents.iter().try_fold(&mut tree, |node, name| node.get_mut(name))?;
    parent.set(name, value.clone().into()).then(|| tree.to_compact_json().into_bytes())
}

fn decode_content(value: &[u8], is_in_registry: bool) -> Result<ValueContent, KubeDecodeError> {
    if let Some(payload) = value.strip_prefix(ENCRYPTED_MAGIC) {
        // The payload has the form PROVIDER:VERSION:KEY:DATA.
        let parts: Vec<&[u8]> =
            payload[..payload.len().min(256)].splitn(4, |byte| *byte == b':').collect();
        let [provider, _, key_name, _] = parts[..] else {
            return Err(KubeDecodeError::EncryptionHeader);
        };
        return Ok(ValueContent::Encrypted {
            provider: printable(provider),
            key_name: printable(key_name),
        });
    }
    if let Some(envelope) = value.strip_prefix(PROTOBUF_MAGIC) {
        return Ok(ValueContent::Structured("protobuf", protobuf::decode(envelope)?));
    }
    if let Some(item) = value.strip_prefix(CBOR_MAGIC) {
        return Ok(ValueContent::Structured("CBOR", cbor::decode(item)?.into()));
    }

    let json = value.trim_ascii_start().starts_with(b"{").then(|| JsonTree::parse(value));
    match json {
        Some(Ok(tree)) => Ok(ValueContent::Structured("JSON", tree)),
        Some(Err(error)) if is_in_registry => Err(error),
        _ if is_in_registry => Err(KubeDecodeError::UnknownFormat),
        _ => {
            Ok(as_text(value).map_or(ValueContent::Binary, |text| ValueContent::Text(text.into())))
        }
    }
}

/// Returns the bytes as text, unless they are binary data.
pub fn as_text(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes).ok().filter(|text| !text.contains('\0'))
}

fn is_kubernetes_object(tree: &JsonTree) -> bool {
    tree.get_str("apiVersion").is_some() && tree.get_str("kind").is_some()
}

/// Replaces values with placeholders that show only their size. Field names stay visible, as do
/// the type and metadata of a Kubernetes Secret.
fn mask_secret(tree: &JsonTree) -> JsonTree {
    if tree.get_str("kind") != Some("Secret") {
        return mask_leaves(tree);
    }

    // The last-applied-configuration annotation of `kubectl apply` contains the data too.
    let mask_annotations = |name: &str, value: &JsonTree| {
        if name == "annotations" { mask_leaves(value) } else { value.clone() }
    };
    let mask_base64 = |_: &str, value: &JsonTree| match value {
        JsonTree::String(base64) => size_placeholder(base64.trim_end_matches('=').len() * 3 / 4),
        _ => mask_leaves(value),
    };
    let mask_field = |name: &str, value: &JsonTree| {
        let visible_value = match name {
            "apiVersion" | "kind" | "type" | "immutable" => Some(value.clone()),
            "metadata" => value.map_fields(mask_annotations),
            "data" => value.map_fields(mask_base64),
            _ => None,
        };
        visible_value.unwrap_or_else(|| mask_leaves(value))
    };
    tree.map_fields(mask_field).unwrap_or_else(|| mask_leaves(tree))
}

fn mask_leaves(tree: &JsonTree) -> JsonTree {
    match tree {
        JsonTree::Object(fields) => JsonTree::Object(
            fields.iter().map(|(name, value)| (name.clone(), mask_leaves(value))).collect(),
        ),
        JsonTree::Array(items) => JsonTree::Array(items.iter().map(mask_leaves).collect()),
        JsonTree::String(text) => size_placeholder(text.len()),
        JsonTree::Literal(_) => JsonTree::String("<hidden>".to_owned()),
    }
}

fn size_placeholder(byte_count: usize) -> JsonTree {
    JsonTree::String(format!("<{byte_count} bytes hidden>"))
}

/// Formats 16 bytes per line: the offset, the bytes in hexadecimal, and the bytes as ASCII.
pub fn format_hex_dump(bytes: &[u8]) -> String {
    let to_ascii = |byte: &u8| if (b' '..=b'~').contains(byte) { char::from(*byte) } else { '.' };
    let format_line = |(index, chunk): (usize, &[u8])| {
        let hex: String = chunk.iter().map(|byte| format!(" {byte:02x}")).collect();
        let ascii: String = chunk.iter().map(to_ascii).collect();
        format!("{:06x} {hex:48}  {ascii}\n", index * 16)
    };
    bytes.chunks(16).enumerate().map(format_line).collect()
}
