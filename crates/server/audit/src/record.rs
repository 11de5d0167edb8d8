//! Record of one call, and its JSON line.

use std::fmt::Write as _;

use mainstay_logging::{json_string, push_timestamp};
use mainstay_types::limits::{AUDIT_KEY_BYTES_MAX, AUDIT_KEYS_BYTES_MAX, AUDIT_TEXT_BYTES_MAX};

/// Kind of credentials of a caller.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AuthMethod {
    /// None, or authentication is off.
    #[default]
    None,
    /// A token.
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

/// Protocol of a call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Api {
    /// gRPC.
    #[default]
    Grpc,
    /// JSON over HTTP.
    Gateway,
    /// TLS: the client was refused in the handshake.
    Tls,
}

impl Api {
    fn as_str(self) -> &'static str {
        match self {
            Api::Grpc => "grpc",
            Api::Gateway => "gateway",
            Api::Tls => "tls",
        }
    }
}

/// One operation on keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Item {
    /// Name of the operation: `put`, `range`, `delete_range`, `compare`, `watch`, ...
    pub op: &'static str,
    /// The key, in the form of [`escape_key`].
    pub key: String,
    /// End of the range. Empty for a single key.
    pub range_end: String,
}

/// Content of a request, without values and secrets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequestSummary {
    /// Operations on keys, in the order of the request.
    pub items: Vec<Item>,
    /// Number of operations that are left out, because the list is too long.
    pub omitted_items: usize,
    /// User in the request.
    pub user: Option<String>,
    /// Role in the request.
    pub role: Option<String>,
    /// Lease in the request.
    pub lease: Option<i64>,
    /// Member in the request.
    pub member: Option<u64>,
    /// Further content, such as the type of a permission or the URLs of a member.
    pub detail: Option<String>,
    /// Size of the keys in `items`, in bytes.
    bytes: usize,
}

impl RequestSummary {
    /// Makes the content of a request with one operation on keys.
    pub fn of_range(op: &'static str, key: &[u8], range_end: &[u8]) -> RequestSummary {
        let mut asked = RequestSummary::default();
        asked.push_item(op, key, range_end);
        asked
    }

    /// Makes the content of a request about a lease.
    pub fn of_lease(id: i64) -> RequestSummary {
        RequestSummary { lease: Some(id), ..RequestSummary::default() }
    }

    /// Adds an operation, or counts it in `omitted_items` if the keys are too long together.
    pub fn push_item(&mut self, op: &'static str, key: &[u8], range_end: &[u8]) {
        let bytes = key.len().min(AUDIT_KEY_BYTES_MAX) + range_end.len().min(AUDIT_KEY_BYTES_MAX);
        // Operations with empty keys count too, so that the length of the list is limited.
        let bytes = bytes + op.len();
        if self.bytes + bytes > AUDIT_KEYS_BYTES_MAX {
            self.omitted_items += 1;
            return;
        }
        self.bytes += bytes;
        let key = escape_key(key);
        let range_end = escape_key(range_end);
        self.items.push(Item { op, key, range_end });
    }
}

/// Formats a key as text. Control characters and invalid UTF-8 become `\xNN`, and a backslash
/// becomes `\\`. Keys longer than [`AUDIT_KEY_BYTES_MAX`] are cut and end in `...`. Shorter keys
/// have unique texts.
pub fn escape_key(key: &[u8]) -> String {
    let cut = key.len() > AUDIT_KEY_BYTES_MAX;
    let key = &key[..key.len().min(AUDIT_KEY_BYTES_MAX)];
    let mut text = String::with_capacity(key.len());
    for chunk in key.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '\\' => text.push_str("\\\\"),
                c if c.is_control() => c.to_string().bytes().for_each(|b| push_byte(&mut text, b)),
                c => text.push(c),
            }
        }
        chunk.invalid().iter().for_each(|byte| push_byte(&mut text, *byte));
    }
    if cut {
        text.push_str("...");
    }
    text
}

fn push_byte(text: &mut String, byte: u8) {
    // Writing to a String cannot fail.
    let _ = write!(text, "\\x{byte:02x}");
}

/// A call that has ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    /// Start of the call, in microseconds since 1970.
    pub begun_micros: i64,
    /// Duration of the call in microseconds.
    pub took_micros: u64,
    /// `package.Service/Method`.
    pub call: &'static str,
    /// Protocol of the call.
    pub api: Api,
    /// Address of the client. Empty for a unix socket.
    pub remote: String,
    /// Common name in the certificate of the connection.
    pub certificate: Option<String>,
    /// Name of the user. Empty without authentication.
    pub user: String,
    /// Kind of credentials.
    pub auth_method: AuthMethod,
    /// Content of the request. `None` if the policy leaves it out.
    pub request: Option<RequestSummary>,
    /// Name of the gRPC code. `OK` if the call succeeded.
    pub code: &'static str,
    /// Error text for the caller. Empty if the call succeeded.
    pub message: String,
    /// Revision in the header of the response.
    pub revision: Option<i64>,
}

impl Record {
    /// Cuts long texts, which then end in `...`. Returns the memory of the record in bytes.
    pub(crate) fn shorten(&mut self) -> usize {
        let mut bytes = size_of::<Record>();
        let mut shorten = |text: &mut String| {
            if text.len() > AUDIT_TEXT_BYTES_MAX {
                let fits = (0..=AUDIT_TEXT_BYTES_MAX).rfind(|&end| text.is_char_boundary(end));
                *text = format!("{}...", &text[..fits.unwrap_or(0)]);
            }
            bytes += text.capacity();
        };
        [&mut self.remote, &mut self.user, &mut self.message].into_iter().for_each(&mut shorten);
        self.certificate.iter_mut().for_each(&mut shorten);
        let Some(asked) = &mut self.request else { return bytes };
        [&mut asked.user, &mut asked.role, &mut asked.detail]
            .into_iter()
            .flatten()
            .for_each(shorten);
        let keys = asked.items.iter().map(|item| item.key.capacity() + item.range_end.capacity());
        bytes + asked.items.capacity() * size_of::<Item>() + keys.sum::<usize>()
    }

    /// Appends the JSON line with its newline.
    pub fn push_line(&self, out: &mut String) {
        out.push_str("{\"ts\":\"");
        push_timestamp(out, self.begun_micros);
        out.push('"');
        text(out, "call", self.call);
        text(out, "api", self.api.as_str());
        text(out, "remote", &self.remote);
        some_text(out, "certificate", self.certificate.as_deref());
        text(out, "user", &self.user);
        text(out, "by", self.auth_method.as_str());
        if let Some(asked) = &self.request {
            push_request(out, asked);
        }
        text(out, "code", self.code);
        if !self.message.is_empty() {
            text(out, "message", &self.message);
        }
        if let Some(revision) = self.revision {
            let _ = write!(out, ",\"revision\":{revision}");
        }
        let _ = writeln!(out, ",\"took_us\":{}}}", self.took_micros);
    }
}

fn push_request(out: &mut String, asked: &RequestSummary) {
    if !asked.items.is_empty() {
        out.push_str(",\"items\":[");
        for (n, item) in asked.items.iter().enumerate() {
            let comma = if n == 0 { "" } else { "," };
            let _ = write!(out, "{comma}{{\"op\":\"{}\"", item.op);
            text(out, "key", &item.key);
            some_text(out, "range_end", Some(&*item.range_end).filter(|end| !end.is_empty()));
            out.push('}');
        }
        out.push(']');
    }
    if asked.omitted_items > 0 {
        let _ = write!(out, ",\"more_items\":{}", asked.omitted_items);
    }
    some_text(out, "about_user", asked.user.as_deref());
    some_text(out, "about_role", asked.role.as_deref());
    // In hexadecimal, like in etcdctl.
    some_text(out, "lease", asked.lease.map(|id| format!("{id:x}")).as_deref());
    some_text(out, "member", asked.member.map(|id| format!("{id:x}")).as_deref());
    some_text(out, "detail", asked.detail.as_deref());
}

fn text(out: &mut String, name: &str, value: &str) {
    let _ = write!(out, ",\"{name}\":");
    out.push_str(&json_string(value));
}

fn some_text(out: &mut String, name: &str, value: Option<&str>) {
    if let Some(value) = value {
        text(out, name, value);
    }
}
