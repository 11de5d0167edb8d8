//! Formats a `tracing` event as a log line.

use std::fmt::{self, Write};

use tracing::field::{Field, Visit};
use tracing::{Event, Level, Metadata};

use crate::{LogLineFormat, time};

/// Suffix of fields whose value is raw JSON. The field is written under the name without the
/// suffix.
///
/// The marker is part of the name rather than the value, because values may come from clients.
pub const JSON_SUFFIX: &str = ".json";

/// Returns `text` as a JSON string, including its quotes.
pub fn json_string(text: &str) -> String {
    let mut out = String::with_capacity(text.len() + 2);
    push_quoted(&mut out, text);
    out
}

/// Returns `items` as a JSON array of strings.
pub fn json_strings<T: AsRef<str>>(items: impl IntoIterator<Item = T>) -> String {
    let mut out = String::from("[");
    for item in items {
        if out.len() > 1 {
            out.push(',');
        }
        push_quoted(&mut out, item.as_ref());
    }
    out.push(']');
    out
}

/// Appends the log line for an event, including its newline.
pub(crate) fn render(
    out: &mut String,
    format: LogLineFormat,
    level: Level,
    caller: &str,
    fields: &EventFields,
    now_micros: i64,
) {
    match format {
        LogLineFormat::Json => {
            out.push_str("{\"level\":\"");
            out.push_str(level_name(level));
            out.push_str("\",\"ts\":\"");
            time::push_timestamp(out, now_micros);
            out.push_str("\",\"caller\":");
            push_quoted(out, caller);
            out.push_str(",\"msg\":");
            push_quoted(out, &fields.message);
            out.push_str(&fields.json_fields);
            out.push_str("}\n");
        }
        LogLineFormat::Console => {
            time::push_timestamp(out, now_micros);
            let level = level_name(level);
            let _ = write!(out, "\t{level}\t{caller}\t{}", EscapedMessage(&fields.message));
            if let Some(json_fields) = fields.json_fields.strip_prefix(',') {
                let _ = write!(out, "\t{{{json_fields}}}");
            }
            out.push('\n');
        }
    }
}

/// The formatted message and fields of an event.
#[derive(Default)]
pub(crate) struct EventFields {
    pub(crate) message: String,
    /// Contains `,"key":value` for each field other than the message.
    pub(crate) json_fields: String,
}

impl EventFields {
    pub(crate) fn from_event(event: &Event<'_>) -> EventFields {
        let mut fields = EventFields::default();
        event.record(&mut fields);
        fields
    }

    fn push_key(&mut self, name: &str) {
        self.json_fields.push(',');
        push_quoted(&mut self.json_fields, name);
        self.json_fields.push(':');
    }

    fn push_text(&mut self, name: &str, text: &str) {
        if name == "message" {
            self.message.push_str(text);
            return;
        }

        match name.strip_suffix(JSON_SUFFIX) {
            Some(name) => {
                self.push_key(name);
                // A newline would end the log line. Between JSON tokens, a space is equivalent.
                let single_line =
                    text.chars().map(|c| if c == '\n' || c == '\r' { ' ' } else { c });
                self.json_fields.extend(single_line);
            }
            None => {
                self.push_key(name);
                push_quoted(&mut self.json_fields, text);
            }
        }
    }

    fn push_unquoted(&mut self, name: &str, value: impl fmt::Display) {
        if name == "message" {
            let _ = write!(self.message, "{value}");
            return;
        }
        self.push_key(name);
        let _ = write!(self.json_fields, "{value}");
    }
}

impl Visit for EventFields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.push_text(field.name(), &format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.push_text(field.name(), value);
    }

    fn record_error(&mut self, field: &Field, value: &(dyn std::error::Error + 'static)) {
        self.push_text(field.name(), &value.to_string());
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.push_unquoted(field.name(), value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.push_unquoted(field.name(), value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.push_unquoted(field.name(), value);
    }

    fn record_i128(&mut self, field: &Field, value: i128) {
        self.push_unquoted(field.name(), value);
    }

    fn record_u128(&mut self, field: &Field, value: u128) {
        self.push_unquoted(field.name(), value);
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        if value.is_finite() {
            self.push_unquoted(field.name(), value);
        } else {
            // JSON cannot represent NaN or infinity, so write them as strings, like zap.
            self.push_text(field.name(), &value.to_string());
        }
    }
}

fn level_name(level: Level) -> &'static str {
    match level {
        Level::ERROR => "error",
        Level::WARN => "warn",
        Level::INFO => "info",
        // zap has no level below debug.
        Level::DEBUG | Level::TRACE => "debug",
    }
}

/// Returns `dir/file.rs:line`: the last two parts of the path, without `src`.
pub(crate) fn format_caller(metadata: &Metadata<'_>) -> String {
    let Some(path) = metadata.file() else { return metadata.target().to_owned() };
    let mut parts = path.rsplit(['/', '\\']).filter(|part| *part != "src");
    let file = parts.next().unwrap_or(path);
    let line = metadata.line().unwrap_or(0);
    match parts.next() {
        Some(dir) => format!("{dir}/{file}:{line}"),
        None => format!("{file}:{line}"),
    }
}

/// Appends `text` as a JSON string, copying runs of bytes that need no escaping in bulk.
fn push_quoted(out: &mut String, text: &str) {
    out.push('"');
    let mut run_start = 0;
    for (offset, byte) in text.bytes().enumerate() {
        if byte >= 0x20 && byte != b'"' && byte != b'\\' && byte != 0x7f {
            continue;
        }

        out.push_str(&text[run_start..offset]);
        run_start = offset + 1;
        match byte {
            b'"' => out.push_str("\\\""),
            b'\\' => out.push_str("\\\\"),
            b'\n' => out.push_str("\\n"),
            b'\r' => out.push_str("\\r"),
            b'\t' => out.push_str("\\t"),
            _ => {
                let _ = write!(out, "\\u{byte:04x}");
            }
        }
    }

    out.push_str(&text[run_start..]);
    out.push('"');
}

/// Displays a message with its control characters escaped, so that it stays on one line.
struct EscapedMessage<'a>(&'a str);

impl fmt::Display for EscapedMessage<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for character in self.0.chars() {
            if character.is_control() {
                write!(f, "{}", character.escape_default())?;
            } else {
                f.write_char(character)?;
            }
        }
        Ok(())
    }
}
