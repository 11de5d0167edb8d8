//! The audit record of a single call, and its JSON encoding.

use std::fmt::Write as _;

use mainstay_logging::{json_string, push_timestamp};
use mainstay_types::limits::{AUDIT_KEY_BYTES_MAX, AUDIT_KEYS_BYTES_MAX, AUDIT_TEXT_BYTES_MAX};

/// How a caller authenticated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AuthMethod {
    /// The caller sent no credentials, or authentication is disabled.
    #[default]
    None,
    /// An auth token sent with the call.
    Token,
    /// The common name in a client certificate.
    Certificate,
}

impl AuthMethod {
    fn as_str(self) -> &'static str {
        match self {
            AuthMethod::None => "nothing",
            AuthMethod::Token => "token",
            AuthMethod::Certificate => "certificate",
        }
    }
}

/// The protocol over which a call arrived.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CallProtocol {
    /// A native gRPC call.
    #[default]
    Grpc,
    /// JSON over HTTP.
    Gateway,
    /// A TLS handshake in which the client was rejected.
    Tls,
}

impl CallProtocol {
    fn as_str(self) -> &'static str {
        match self {
            CallProtocol::Grpc => "grpc",
            CallProtocol::Gateway => "gateway",
            CallProtocol::Tls => "tls",
        }
    }
}

/// An operation on a key or a key range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditedOperation {
    /// Name of the operation: `put`, `range`, `delete_range`, `compare`, `watch`, ...
    pub op: &'static str,
    /// The key, escaped with [`escape_key`].
    pub key: String,
    /// End of the range. Empty for a single key.
    pub range_end: String,
}

/// The contents of a request, excluding values and secrets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequestSummary {
    /// The operations on keys, in request order.
    pub items: Vec<AuditedOperation>,
    /// The number of operations omitted because the list reached its size limit.
    pub omitted_items: usize,
    /// The user that the request refers to, who need not be the caller.
    pub user: Option<String>,
    /// The role that the request refers to.
    pub role: Option<String>,
    /// The ID of the lease that the request refers to.
    pub lease: Option<i64>,
    /// The ID of the member that the request refers to.
    pub member: Option<u64>,
    /// Additional details, such as a permission type or a member's URLs.
    pub detail: Option<String>,
    /// Total size of the unescaped keys and operation names in `items`.
    items_bytes: usize,
}

impl RequestSummary {
    /// Summarizes a request that has a single operation on a key or range.
    pub fn for_range(op: &'static str, key: &[u8], range_end: &[u8]) -> RequestSummary {
        let mut summary = RequestSummary::default();
        summary.push_item(op, key, range_end);
        summary
    }

    /// Summarizes a request that refers to a lease.
    pub fn for_lease(id: i64) -> RequestSummary {
        RequestSummary { lease: Some(id), ..RequestSummary::default() }
    }

    /// Adds an operation, or counts it in `omitted_items` if it would exceed the size limit.
    pub fn push_item(&mut self, op: &'static str, key: &[u8], range_end: &[u8]) {
        let key_bytes =
            key.len().min(AUDIT_KEY_BYTES_MAX) + range_end.len().min(AUDIT_KEY_BYTES_MAX);
        // Counting the operation's name bounds the list even if all keys are empty.
        let added_bytes = key_bytes + op.len();
        if self.items_bytes + added_bytes > AUDIT_KEYS_BYTES_MAX {
            self.omitted_items += 1;
            return;
        }

        self.items_bytes += added_bytes;
        let key = escape_key(key);
        let range_end = escape_key(range_end);
        self.items.push(AuditedOperation { op, key, range_end });
    }
}

/// Formats a key as text. Control characters and invalid UTF-8 become `\xNN`, and a backslash
/// becomes `\\`. Keys longer than [`AUDIT_KEY_BYTES_MAX`] are truncated and end in `...`. Up to
/// that length, distinct keys produce distinct strings.
pub fn escape_key(key: &[u8]) -> String {
    let is_truncated = key.len() > AUDIT_KEY_BYTES_MAX;
    let key = &key[..key.len().min(AUDIT_KEY_BYTES_MAX)];

    let mut escaped_key = String::with_capacity(key.len());
    for chunk in key.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '\\' => escaped_key.push_str("\\\\"),
                c if c.is_control() => push_hex_escapes(&mut escaped_key, c.to_string().as_bytes()),
                c => escaped_key.push(c),
            }
        }
        push_hex_escapes(&mut escaped_key, chunk.invalid());
    }

    if is_truncated {
        escaped_key.push_str("...");
    }
    escaped_key
}

fn push_hex_escapes(out: &mut String, bytes: &[u8]) {
    for byte in bytes {
        // Writing to a String cannot fail.
        let _ = write!(out, "\\x{byte:02x}");
    }
}

/// Everything that the audit log records about a completed call.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuditRecord {
    /// Start time of the call, in microseconds since the Unix epoch.
    pub start_micros: i64,
    /// Duration of the call in microseconds.
    pub duration_micros: u64,
    /// The full method name, in the form `package.Service/Method`.
    pub call: &'static str,
    /// The protocol over which the call arrived.
    pub api: CallProtocol,
    /// The client's address. Empty for a Unix socket.
    pub remote: String,
    /// The common name in the client's certificate, if any.
    pub certificate: Option<String>,
    /// The authenticated user. Empty if the caller is not authenticated.
    pub user: String,
    /// How the caller authenticated.
    pub auth_method: AuthMethod,
    /// A summary of the request. `None` if the policy omits it.
    pub request: Option<RequestSummary>,
    /// The name of the gRPC status code. `OK` if the call succeeded.
    pub code: &'static str,
    /// The error message sent to the caller. Empty if the call succeeded.
    pub message: String,
    /// The revision in the response header.
    pub revision: Option<i64>,
}

impl AuditRecord {
    /// Truncates overlong strings, which limits the length of the record's line.
    pub(crate) fn truncate_fields(&mut self) {
        let call_fields = [&mut self.remote, &mut self.user, &mut self.message];
        for field in call_fields.into_iter().chain(&mut self.certificate) {
            truncate_field(field);
        }

        let Some(request) = &mut self.request else { return };
        let request_fields = [&mut request.user, &mut request.role, &mut request.detail];
        for field in request_fields.into_iter().flatten() {
            truncate_field(field);
        }
    }

    /// Appends the record to `out` as one line of JSON, including the newline.
    pub fn push_line(&self, out: &mut String) {
        out.push_str("{\"ts\":\"");
        push_timestamp(out, self.start_micros);
        out.push('"');

        push_field(out, "call", self.call);
        push_field(out, "api", self.api.as_str());
        push_field(out, "remote", &self.remote);
        push_optional_field(out, "certificate", self.certificate.as_deref());
        push_field(out, "user", &self.user);
        push_field(out, "by", self.auth_method.as_str());
        if let Some(request) = &self.request {
            push_request(out, request);
        }

        push_field(out, "code", self.code);
        if !self.message.is_empty() {
            push_field(out, "message", &self.message);
        }
        if let Some(revision) = self.revision {
            let _ = write!(out, ",\"revision\":{revision}");
        }
        let _ = writeln!(out, ",\"took_us\":{}}}", self.duration_micros);
    }
}

/// Truncates a string that exceeds [`AUDIT_TEXT_BYTES_MAX`], and marks it with `...`.
fn truncate_field(field: &mut String) {
    if field.len() > AUDIT_TEXT_BYTES_MAX {
        field.truncate(field.floor_char_boundary(AUDIT_TEXT_BYTES_MAX));
        field.push_str("...");
        field.shrink_to_fit();
    }
}

fn push_request(out: &mut String, request: &RequestSummary) {
    if !request.items.is_empty() {
        out.push_str(",\"items\":[");
        for (index, item) in request.items.iter().enumerate() {
            let comma = if index == 0 { "" } else { "," };
            let _ = write!(out, "{comma}{{\"op\":\"{}\"", item.op);
            push_field(out, "key", &item.key);
            if !item.range_end.is_empty() {
                push_field(out, "range_end", &item.range_end);
            }
            out.push('}');
        }
        out.push(']');
    }
    if request.omitted_items > 0 {
        let _ = write!(out, ",\"more_items\":{}", request.omitted_items);
    }

    push_optional_field(out, "about_user", request.user.as_deref());
    push_optional_field(out, "about_role", request.role.as_deref());
    // IDs are hexadecimal, as in etcdctl.
    push_optional_field(out, "lease", request.lease.map(|id| format!("{id:x}")).as_deref());
    push_optional_field(out, "member", request.member.map(|id| format!("{id:x}")).as_deref());
    push_optional_field(out, "detail", request.detail.as_deref());
}

fn push_field(out: &mut String, name: &str, value: &str) {
    let _ = write!(out, ",\"{name}\":");
    out.push_str(&json_string(value));
}

fn push_optional_field(out: &mut String, name: &str, value: Option<&str>) {
    if let Some(value) = value {
        push_field(out, name, value);
    }
}
