//! The keys that `--prefix`, `--match` and `--namespace` select.

use std::os::unix::ffi::OsStrExt as _;

use anyhow::ensure;
use bytes::Bytes;
use mainstay_cli::archive::KeySelectionArgs;
use mainstay_cli::quote::quote;
use mainstay_proto::etcdserverpb as pb;
use regex::bytes::RegexSet;

/// Matches the directory of a Kubernetes resource under `/registry/`. It has two components if the
/// API group contains a dot, and for `services/specs` and `services/endpoints`.
const RESOURCE_DIR_REGEX: &str = r"(?:[^/]*\.[^/]*/[^/]+|services/[^/]+|[^/.]+)";

/// Selects keys by exact match, by prefix or by wildcard pattern.
#[derive(Clone, Debug, Default)]
pub struct KeySelector {
    keys: Vec<Vec<u8>>,
    prefixes: Vec<Vec<u8>>,
    patterns: RegexSet,
    /// The literal part of each pattern before its first `*`.
    pattern_prefixes: Vec<Vec<u8>>,
}

impl KeySelector {
    /// Builds a selector from the command-line flags. Returns `None` if none of them is set.
    ///
    /// # Errors
    /// Fails if the namespace is not a valid name or a pattern is too long.
    pub fn new(selection: &KeySelectionArgs) -> anyhow::Result<Option<KeySelector>> {
        let to_bytes = |values: &[std::ffi::OsString]| -> Vec<Vec<u8>> {
            values.iter().map(|value| value.as_bytes().to_vec()).collect()
        };
        let prefixes = to_bytes(&selection.prefix);
        let mut patterns = to_bytes(&selection.patterns);

        if let Some(name) = &selection.namespace {
            let has_valid_chars =
                name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
            ensure!(
                has_valid_chars && !name.is_empty(),
                "--namespace requires the name of one namespace"
            );
            let namespace_patterns =
                [format!("/registry/*/{name}/*"), format!("/registry/namespaces/{name}")];
            patterns.extend(namespace_patterns.map(String::into_bytes));
        }

        let literal_prefix =
            |pattern: &Vec<u8>| pattern.iter().copied().take_while(|byte| *byte != b'*').collect();
        let pattern_prefixes: Vec<_> = patterns.iter().map(literal_prefix).collect();
        let patterns = RegexSet::new(patterns.iter().map(|pattern| pattern_to_regex(pattern)))?;
        let has_selection = !pattern_prefixes.is_empty() || !prefixes.is_empty();
        Ok(has_selection.then_some(KeySelector {
            keys: Vec::new(),
            prefixes,
            patterns,
            pattern_prefixes,
        }))
    }

    /// Selects exactly `key` or, if `is_prefix` is set, all keys that start with it.
    pub fn from_key(key: &[u8], is_prefix: bool) -> KeySelector {
        if is_prefix {
            KeySelector { prefixes: vec![key.to_vec()], ..KeySelector::default() }
        } else {
            KeySelector { keys: vec![key.to_vec()], ..KeySelector::default() }
        }
    }

    /// Returns whether a key is selected.
    pub fn matches(&self, key: &[u8]) -> bool {
        self.keys.iter().any(|exact_key| exact_key == key)
            || self.prefixes.iter().any(|prefix| key.starts_with(prefix))
            || self.patterns.is_match(key)
    }

    /// Returns sorted, non-overlapping ranges that cover all selected keys, and possibly others.
    pub fn ranges(&self) -> Vec<pb::RangeRequest> {
        let mut prefixes: Vec<&[u8]> = self
            .keys
            .iter()
            .chain(&self.prefixes)
            .chain(&self.pattern_prefixes)
            .map(Vec::as_slice)
            .collect();
        prefixes.sort_unstable();
        prefixes.dedup_by(|later, earlier| later.starts_with(earlier));

        let prefix_to_range = |prefix: &[u8]| {
            // A single zero byte means "unbounded", both as the key and as the range end.
            let end = match prefix.iter().rposition(|byte| *byte < 0xff) {
                Some(index) => [&prefix[..index], &[prefix[index] + 1]].concat(),
                None => vec![0],
            };
            let key = Bytes::copy_from_slice(if prefix.is_empty() { &[0] } else { prefix });
            pb::RangeRequest { key, range_end: end.into(), ..Default::default() }
        };
        prefixes.into_iter().map(prefix_to_range).collect()
    }
}

/// Converts a wildcard pattern to a regular expression. `**` matches slashes, but `*` does not.
fn pattern_to_regex(pattern: &[u8]) -> String {
    let (mut regex, mut rest) = match pattern.strip_prefix(b"/registry/*/") {
        Some(rest) => (format!("/registry/{RESOURCE_DIR_REGEX}/"), rest),
        None => (String::new(), pattern),
    };

    loop {
        let (fragment, tail) = match rest {
            [] => return format!("(?s-u)^{regex}$"),
            [b'*', b'*', tail @ ..] => (".*".to_owned(), tail),
            [b'*', tail @ ..] => ("[^/]*".to_owned(), tail),
            [byte, tail @ ..] => (format!("\\x{byte:02x}"), tail),
        };
        regex.push_str(&fragment);
        rest = tail;
    }
}

/// Formats a key for a terminal, quoting it if it contains anything but visible ASCII.
pub fn format_key(key: &[u8]) -> String {
    let is_plain = key.iter().all(u8::is_ascii_graphic) && !key.starts_with(b"\"");
    if is_plain { String::from_utf8_lossy(key).into_owned() } else { quote(key) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_selects(
        selection: &KeySelectionArgs,
        matching_keys: &[&str],
        other_keys: &[&str],
    ) -> KeySelector {
        let selector = KeySelector::new(selection).unwrap().unwrap();
        for key in matching_keys {
            assert!(selector.matches(key.as_bytes()), "{key}");
        }
        for key in other_keys {
            assert!(!selector.matches(key.as_bytes()), "{key}");
        }
        selector
    }

    /// Also checks that the ranges of overlapping patterns are merged.
    #[test]
    fn single_star_in_key_pattern_does_not_match_slash() {
        let patterns = ["/r/*/shop/*", "/r/deep/**", "aa*aa"].map(Into::into).to_vec();
        let selector = assert_selects(
            &KeySelectionArgs { prefix: vec!["z*".into()], patterns, namespace: None },
            &["/r/a/shop/x", "/r/deep/a/b\n", "aaaa", "z*1"],
            &["/r/shop/x", "/r/a/b/shop/x", "/r/a/shop/x/y", "aaa", "z1"],
        );

        let range_ends: Vec<_> =
            selector.ranges().into_iter().map(|range| range.range_end).collect();
        assert_eq!(range_ends, ["/r0", "ab", "z+"]);
    }

    #[test]
    fn format_key_escapes_control_characters() {
        assert_eq!(format_key(b"a\x1b[2J"), r#""a\x1b[2J""#);
    }

    #[test]
    fn namespace_selector_ignores_resource_with_same_name() {
        let namespace = Some("flows".to_owned());
        assert_selects(
            &KeySelectionArgs { prefix: Vec::new(), patterns: Vec::new(), namespace },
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
