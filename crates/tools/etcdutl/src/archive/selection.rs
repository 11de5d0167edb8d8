//! The keys that `--prefix`, `--match` and `--namespace` select.

use std::os::unix::ffi::OsStrExt as _;

use anyhow::ensure;
use bytes::Bytes;
use mainstay_cli::archive::Selection;
use mainstay_cli::quote::quote;
use mainstay_proto::etcdserverpb as pb;
use regex::bytes::RegexSet;

/// The directory of a resource below `/registry/`. It has two parts for a group with a dot, and for
/// `services/specs` and `services/endpoints`.
const RESOURCE: &str = r"(?:[^/]*\.[^/]*/[^/]+|services/[^/]+|[^/.]+)";

/// A set of keys.
#[derive(Clone, Debug, Default)]
pub struct Selector {
    keys: Vec<Vec<u8>>,
    prefixes: Vec<Vec<u8>>,
    patterns: RegexSet,
    /// The text of each pattern before its first star.
    heads: Vec<Vec<u8>>,
}

impl Selector {
    /// Returns `None` if no flag is given.
    ///
    /// # Errors
    /// The namespace is no name, or a pattern is too long.
    pub fn new(selection: &Selection) -> anyhow::Result<Option<Selector>> {
        let bytes =
            |all: &[std::ffi::OsString]| all.iter().map(|it| it.as_bytes().to_vec()).collect();
        let (prefixes, mut patterns): (Vec<_>, Vec<_>) =
            (bytes(&selection.prefix), bytes(&selection.patterns));
        if let Some(name) = &selection.namespace {
            let is_name = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
            ensure!(is_name && !name.is_empty(), "--namespace requires the name of one namespace");
            let both = [format!("/registry/*/{name}/*"), format!("/registry/namespaces/{name}")];
            patterns.extend(both.map(String::into_bytes));
        }
        let head =
            |pattern: &Vec<u8>| pattern.iter().copied().take_while(|it| *it != b'*').collect();
        let heads: Vec<_> = patterns.iter().map(head).collect();
        let patterns = RegexSet::new(patterns.iter().map(|pattern| expression(pattern)))?;
        let is_given = !heads.is_empty() || !prefixes.is_empty();
        Ok(is_given.then_some(Selector { keys: Vec::new(), prefixes, patterns, heads }))
    }

    /// Selects one key, or all with this prefix.
    pub fn of_key(key: &[u8], is_prefix: bool) -> Selector {
        match is_prefix {
            true => Selector { prefixes: vec![key.to_vec()], ..Selector::default() },
            false => Selector { keys: vec![key.to_vec()], ..Selector::default() },
        }
    }

    /// Returns whether a key is selected.
    pub fn has(&self, key: &[u8]) -> bool {
        self.keys.iter().any(|it| it == key)
            || self.prefixes.iter().any(|prefix| key.starts_with(prefix))
            || self.patterns.is_match(key)
    }

    /// Returns ascending ranges that do not overlap, and have all selected keys.
    pub fn ranges(&self) -> Vec<pb::RangeRequest> {
        let all = self.keys.iter().chain(&self.prefixes).chain(&self.heads);
        let mut prefixes: Vec<&[u8]> = all.map(Vec::as_slice).collect();
        prefixes.sort_unstable();
        prefixes.dedup_by(|later, earlier| later.starts_with(earlier));
        let range = |prefix: &[u8]| {
            // A zero byte stands for the first key, and for the end of all keys.
            let end = match prefix.iter().rposition(|byte| *byte < 0xff) {
                Some(at) => [&prefix[..at], &[prefix[at] + 1]].concat(),
                None => vec![0],
            };
            let key = Bytes::copy_from_slice(if prefix.is_empty() { &[0] } else { prefix });
            pb::RangeRequest { key, range_end: end.into(), ..Default::default() }
        };
        prefixes.into_iter().map(range).collect()
    }
}

/// Returns the regular expression of a pattern.
fn expression(pattern: &[u8]) -> String {
    let (mut text, mut rest) = match pattern.strip_prefix(b"/registry/*/") {
        Some(rest) => (format!("/registry/{RESOURCE}/"), rest),
        None => (String::new(), pattern),
    };
    loop {
        let (part, after) = match rest {
            [] => return format!("(?s-u)^{text}$"),
            [b'*', b'*', after @ ..] => (".*".to_owned(), after),
            [b'*', after @ ..] => ("[^/]*".to_owned(), after),
            [byte, after @ ..] => (format!("\\x{byte:02x}"), after),
        };
        (text, rest) = (text + &part, after);
    }
}

/// Returns a key for a terminal: as it is, or quoted if it has other bytes than visible ASCII.
pub fn show_key(key: &[u8]) -> String {
    let is_plain = key.iter().all(u8::is_ascii_graphic) && !key.starts_with(b"\"");
    if is_plain { String::from_utf8_lossy(key).into_owned() } else { quote(key) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selects(selection: &Selection, wanted: &[&str], unwanted: &[&str]) -> Selector {
        let selector = Selector::new(selection).unwrap().unwrap();
        wanted.iter().for_each(|key| assert!(selector.has(key.as_bytes()), "{key}"));
        unwanted.iter().for_each(|key| assert!(!selector.has(key.as_bytes()), "{key}"));
        selector
    }

    #[test]
    fn one_star_ends_at_a_slash_and_ranges_do_not_overlap() {
        let patterns = ["/r/*/shop/*", "/r/deep/**", "aa*aa"].map(Into::into).to_vec();
        let selector = selects(
            &Selection { prefix: vec!["z*".into()], patterns, namespace: None },
            &["/r/a/shop/x", "/r/deep/a/b\n", "aaaa", "z*1"],
            &["/r/shop/x", "/r/a/b/shop/x", "/r/a/shop/x/y", "aaa", "z1"],
        );
        let ends: Vec<_> = selector.ranges().into_iter().map(|range| range.range_end).collect();
        assert_eq!(ends, ["/r0", "ab", "z+"]);
        assert_eq!(show_key(b"a\x1b[2J"), r#""a\x1b[2J""#);
    }

    #[test]
    fn a_namespace_with_the_name_of_a_resource_has_only_its_own_objects() {
        let namespace = Some("flows".to_owned());
        selects(
            &Selection { prefix: Vec::new(), patterns: Vec::new(), namespace },
            &[
                "/registry/namespaces/flows",
                "/registry/secrets/flows/a",
                "/registry/services/specs/flows/a",
                "/registry/example.org/carts/flows/a",
            ],
            &[
                "/registry/namespaces/flows2",
                "/registry/example.org/flows/other/a",
                "/registry/example.org/flows/of-the-cluster",
            ],
        );
    }
}
