//! Parses and builds console URLs: a page name, and parameters whose values may be any bytes.
//!
//! A value is written as the console displays keys, so that a form accepts what a page shows.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use mainstay_diagnostics::ReportSpan;
use mainstay_kube_objects::{parse_printable, printable};
use mainstay_proto::mainstaypb::ListPosition;
use maud::{Html, html};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

use crate::long_values::LongValues;

const ESCAPED_CHARS: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'.').remove(b'_');
/// The parameters that are preserved in links to other pages.
const TIME_PARAMETERS: [&str; 2] = ["range", "until"];
/// The parameters that select a page of a list. They mean nothing in any other list.
const PAGING_PARAMETERS: [&str; 3] = ["skip", "rank", "after"];
/// The longest time range. Members keep activity data for one day.
const RANGE_SECONDS_MAX: i64 = 86_400;
/// The longest value that a URL spells out. A URL may have 64 KiB, and a byte takes up to six.
const INLINE_BYTES_MAX: usize = 2048;
/// Precedes the hash of a longer value. No displayed key starts like this.
const HASH_MARKER: &str = "\\#";

#[derive(Clone)]
pub(crate) struct PageQuery {
    /// The page name, which is empty for the overview.
    pub(crate) page: String,
    /// Whether the user submitted the form that reveals the content of a Secret.
    pub(crate) reveals_secret: bool,
    /// Whether the URL has the hash of a value that is no longer remembered.
    pub(crate) has_expired: bool,
    parameters: BTreeMap<String, Bytes>,
    long_values: Arc<LongValues>,
}

impl PageQuery {
    pub(crate) fn parse(
        page: &str,
        query: &str,
        reveals_secret: bool,
        long_values: Arc<LongValues>,
    ) -> PageQuery {
        let mut parameters = BTreeMap::new();
        let mut has_expired = false;
        for (name, encoded_value) in query.split('&').filter_map(|pair| pair.split_once('=')) {
            let text: Vec<u8> = percent_decode_str(&encoded_value.replace('+', " ")).collect();
            let value = match text.strip_prefix(HASH_MARKER.as_bytes()) {
                Some(hash) => long_values.get(hash),
                None => Some(parse_printable(&text).into()),
            };
            has_expired |= value.is_none();
            parameters.insert(name.to_owned(), value.unwrap_or_default());
        }
        PageQuery { page: page.to_owned(), reveals_secret, has_expired, parameters, long_values }
    }

    /// Returns the value of a parameter, or empty bytes if it is missing.
    pub(crate) fn get(&self, name: &str) -> Bytes {
        self.parameters.get(name).cloned().unwrap_or_default()
    }

    /// Returns the value of a parameter for a field of a form.
    pub(crate) fn get_text(&self, name: &str) -> String {
        self.format_value(&self.get(name))
    }

    fn get_integer(&self, name: &str) -> Option<i64> {
        str::from_utf8(&self.get(name)).ok()?.parse().ok()
    }

    /// Returns the value of a parameter if it is a positive integer.
    pub(crate) fn get_number(&self, name: &str) -> Option<i64> {
        self.get_integer(name).filter(|number| *number > 0)
    }

    /// Returns the position in a list after which the page starts.
    pub(crate) fn list_position(&self) -> Option<ListPosition> {
        Some(ListPosition { rank: self.get_integer("rank")?, name: self.get("after") })
    }

    pub(crate) fn span(&self) -> ReportSpan {
        let default_seconds = if self.page == "events" { RANGE_SECONDS_MAX } else { 300 };
        let seconds = self.get_number("range").unwrap_or(default_seconds);
        ReportSpan {
            until: self.get_number("until").filter(|until| *until < 1 << 53).unwrap_or_default(),
            ..ReportSpan::ending_now(seconds.clamp(10, RANGE_SECONDS_MAX) as u32, 100)
        }
    }

    /// Returns the URL of `page` with the current time range and the parameters in `overrides`.
    pub(crate) fn link_to(&self, page: &str, overrides: &[(&str, &[u8])]) -> String {
        let mut target = PageQuery { page: page.to_owned(), ..self.clone() };
        target.parameters.retain(|name, _| TIME_PARAMETERS.contains(&name.as_str()));
        target.link_with(overrides)
    }

    /// Returns the URL of the first page of the current list, with `overrides` applied. An empty
    /// value removes a parameter.
    pub(crate) fn link_with(&self, overrides: &[(&str, &[u8])]) -> String {
        let mut parameters: BTreeMap<&str, &[u8]> =
            self.parameters.iter().map(|(name, value)| (name.as_str(), &value[..])).collect();
        parameters.retain(|name, _| !PAGING_PARAMETERS.contains(name));
        parameters.extend(overrides.iter().copied());

        let format_pair = |(name, value): (&str, &[u8])| {
            format!("{name}={}", utf8_percent_encode(&self.format_value(value), ESCAPED_CHARS))
        };
        let pairs = parameters.into_iter().filter(|(_, value)| !value.is_empty());
        let pairs = Vec::from_iter(pairs.map(format_pair));
        format!("./{}{}{}", self.page, if pairs.is_empty() { "" } else { "?" }, pairs.join("&"))
    }

    /// Returns the URL of the page of the current list that follows `position`.
    pub(crate) fn link_after(&self, position: &ListPosition) -> String {
        let rank = position.rank.to_string();
        self.link_with(&[("rank", rank.as_bytes()), ("after", &position.name)])
    }

    /// Renders the hidden fields with which a form keeps the time range and the given parameters.
    pub(crate) fn render_hidden_fields(&self, names: &[&str]) -> Html {
        let names = names.iter().chain(&TIME_PARAMETERS).filter(|name| !self.get(name).is_empty());
        html! { @for name in names { input type="hidden" name=(name) value=(self.get_text(name)); } }
    }

    fn format_value(&self, value: &[u8]) -> String {
        if value.len() <= INLINE_BYTES_MAX {
            printable(value)
        } else {
            format!("{HASH_MARKER}{}", self.long_values.remember(value))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_carries_any_key_in_a_short_url() {
        let long_values = Arc::<LongValues>::default();
        let parse = |query: &str| PageQuery::parse("key", query, false, Arc::clone(&long_values));

        for key in [&b" a+b&c=\\#\\x41\xff\0 "[..], b"\\#", &[0xff; 2048], &[b'k'; 100_000]] {
            let link = parse("").link_with(&[("key", key)]);
            assert!(link.len() < 16_000);
            assert_eq!(parse(link.trim_start_matches("./key?")).get("key"), key);
        }
        assert!(parse("key=%5C%2300").has_expired);
    }
}
