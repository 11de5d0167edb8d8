//! Parses and builds console URLs: a page name, and parameters whose values may be any bytes.

use std::collections::BTreeMap;

use bytes::Bytes;
use mainstay_diagnostics::ReportSpan;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};

const ESCAPED_CHARS: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'.').remove(b'_');
/// The parameters that are preserved in links to other pages.
const TIME_PARAMETERS: [&str; 2] = ["range", "until"];
/// The longest time range. Members keep activity data for one day.
const RANGE_SECONDS_MAX: i64 = 86_400;

#[derive(Clone)]
pub(crate) struct PageQuery {
    /// The page name, which is empty for the overview.
    pub(crate) page: String,
    /// Whether the user submitted the form that reveals the content of a Secret.
    pub(crate) reveals_secret: bool,
    parameters: BTreeMap<String, Bytes>,
}

impl PageQuery {
    pub(crate) fn parse(page: &str, query: &str, reveals_secret: bool) -> PageQuery {
        let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
        let parameters = pairs
            .map(|(name, value)| {
                (name.to_owned(), percent_decode_str(&value.replace('+', " ")).collect())
            })
            .collect();
        PageQuery { page: page.to_owned(), reveals_secret, parameters }
    }

    /// Returns the value of a parameter, or empty bytes if it is missing.
    pub(crate) fn get(&self, name: &str) -> Bytes {
        self.parameters.get(name).cloned().unwrap_or_default()
    }

    /// Returns the value of a parameter if it is a positive integer below 2^53.
    pub(crate) fn get_number(&self, name: &str) -> Option<i64> {
        str::from_utf8(&self.get(name))
            .ok()?
            .parse()
            .ok()
            .filter(|number| (1..1 << 53).contains(number))
    }

    pub(crate) fn span(&self) -> ReportSpan {
        let default_seconds = if self.page == "events" { RANGE_SECONDS_MAX } else { 300 };
        let seconds = self.get_number("range").unwrap_or(default_seconds);
        ReportSpan {
            until: self.get_number("until").unwrap_or_default(),
            ..ReportSpan::ending_now(seconds.clamp(10, RANGE_SECONDS_MAX) as u32, 100)
        }
    }

    /// Returns the URL of `page` with the current time range and the parameters in `overrides`.
    pub(crate) fn link_to(&self, page: &str, overrides: &[(&str, &[u8])]) -> String {
        let mut target = PageQuery { page: page.to_owned(), ..self.clone() };
        target.parameters.retain(|name, _| TIME_PARAMETERS.contains(&name.as_str()));
        target.link_with(overrides)
    }

    /// Returns the current URL with `overrides` applied. An empty value removes a parameter.
    pub(crate) fn link_with(&self, overrides: &[(&str, &[u8])]) -> String {
        let mut parameters: BTreeMap<&str, &[u8]> =
            self.parameters.iter().map(|(name, value)| (name.as_str(), &value[..])).collect();
        parameters.extend(overrides.iter().copied());

        let pairs: Vec<_> = parameters
            .iter()
            .filter(|(_, value)| !value.is_empty())
            .map(|(name, value)| format!("{name}={}", percent_encode(value, ESCAPED_CHARS)))
            .collect();
        format!("./{}{}{}", self.page, if pairs.is_empty() { "" } else { "?" }, pairs.join("&"))
    }
}
