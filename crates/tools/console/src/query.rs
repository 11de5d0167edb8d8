//! The address of a view: its page and its parameters, which may be any bytes.

use std::collections::BTreeMap;

use bytes::Bytes;
use mainstay_diagnostics::Span;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'.').remove(b'_');
/// The parameters that stay when another page is opened.
const TIME: [&str; 2] = ["range", "until"];
/// Members remember no more.
const SECONDS_MAX: i64 = 86_400;

#[derive(Clone)]
pub(crate) struct Query {
    /// Empty for the overview.
    pub(crate) page: String,
    /// Whether the form of a Secret has asked for its content.
    pub(crate) is_revealed: bool,
    parameters: BTreeMap<String, Bytes>,
}

impl Query {
    pub(crate) fn parse(page: &str, query: &str, is_revealed: bool) -> Query {
        let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
        let parameters = pairs
            .map(|(name, value)| {
                (name.to_owned(), percent_decode_str(&value.replace('+', " ")).collect())
            })
            .collect();
        Query { page: page.to_owned(), is_revealed, parameters }
    }

    pub(crate) fn get(&self, name: &str) -> Bytes {
        self.parameters.get(name).cloned().unwrap_or_default()
    }

    pub(crate) fn number(&self, name: &str) -> Option<i64> {
        str::from_utf8(&self.get(name))
            .ok()?
            .parse()
            .ok()
            .filter(|number| (1..1 << 53).contains(number))
    }

    pub(crate) fn span(&self) -> Span {
        let seconds =
            self.number("range").unwrap_or(if self.page == "events" { SECONDS_MAX } else { 300 });
        Span {
            until: self.number("until").unwrap_or_default(),
            ..Span::last(seconds.clamp(10, SECONDS_MAX) as u32, 100)
        }
    }

    /// Returns the address of another page for the same time.
    pub(crate) fn link(&self, page: &str, changes: &[(&str, &[u8])]) -> String {
        let mut other = Query { page: page.to_owned(), ..self.clone() };
        other.parameters.retain(|name, _| TIME.contains(&name.as_str()));
        other.with(changes)
    }

    /// Returns the address of this view with changed parameters. An empty value removes one.
    pub(crate) fn with(&self, changes: &[(&str, &[u8])]) -> String {
        let mut all: BTreeMap<&str, &[u8]> =
            self.parameters.iter().map(|(name, value)| (name.as_str(), &value[..])).collect();
        all.extend(changes.iter().copied());
        let pairs: Vec<_> = all
            .iter()
            .filter(|it| !it.1.is_empty())
            .map(|(name, value)| format!("{name}={}", percent_encode(value, ESCAPED)))
            .collect();
        format!("./{}{}{}", self.page, if pairs.is_empty() { "" } else { "?" }, pairs.join("&"))
    }
}
