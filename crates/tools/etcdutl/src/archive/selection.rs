//! The keys that `--prefix` and `--match` select.

use std::os::unix::ffi::OsStrExt as _;

use bytes::Bytes;
use mainstay_cli::archive::Selection;
use mainstay_cli::quote::quote;
use mainstay_proto::etcdserverpb as pb;

/// Patterns, each as the texts between its stars.
#[derive(Clone, Debug)]
pub struct Selector(Vec<Vec<Vec<u8>>>);

impl Selector {
    /// Returns `None` if neither flag is given.
    pub fn new(selection: &Selection) -> Option<Selector> {
        let prefixes = selection.prefix.iter().map(|it| vec![it.as_bytes().to_vec(), Vec::new()]);
        let split =
            |pattern: &[u8]| pattern.split(|byte| *byte == b'*').map(<[u8]>::to_vec).collect();
        let all: Vec<_> =
            prefixes.chain(selection.patterns.iter().map(|it| split(it.as_bytes()))).collect();
        (!all.is_empty()).then_some(Selector(all))
    }

    /// Selects one key, or all with this prefix.
    pub fn of_key(key: &[u8], is_prefix: bool) -> Selector {
        Selector(vec![[key.to_vec()].into_iter().chain(is_prefix.then(Vec::new)).collect()])
    }

    /// Returns whether a key is selected.
    pub fn has(&self, key: &[u8]) -> bool {
        self.0.iter().any(|parts| fits(parts, key))
    }

    /// Returns ascending ranges that do not overlap, and have all selected keys.
    pub fn ranges(&self) -> Vec<pb::RangeRequest> {
        let mut prefixes: Vec<&[u8]> = self.0.iter().map(|parts| &parts[0][..]).collect();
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

fn fits(parts: &[Vec<u8>], key: &[u8]) -> bool {
    let [first, middle @ .., last] = parts else { return parts == [key] };
    let Some(rest) = key.strip_prefix(&first[..]).and_then(|it| it.strip_suffix(&last[..])) else {
        return false;
    };
    let mut middle = middle.iter().filter(|part| !part.is_empty());
    let behind = middle.try_fold(rest, |rest, part| {
        rest.windows(part.len()).position(|bytes| bytes == part).map(|at| &rest[at + part.len()..])
    });
    behind.is_some()
}

/// Returns a key for a terminal: as it is, or quoted if it has other bytes than visible ASCII.
pub fn show_key(key: &[u8]) -> String {
    let is_plain = key.iter().all(u8::is_ascii_graphic) && !key.starts_with(b"\"");
    if is_plain { String::from_utf8_lossy(key).into_owned() } else { quote(key) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_star_is_any_text_and_ranges_do_not_overlap() {
        let patterns = ["/r/*/shop/*", "/r/namespaces/shop", "aa*aa"].map(Into::into).to_vec();
        let selector = Selector::new(&Selection { prefix: vec!["z*".into()], patterns }).unwrap();
        for key in ["/r/a.io/b/shop/x", "/r/namespaces/shop", "aaaa", "z*1"] {
            assert!(selector.has(key.as_bytes()), "{key}");
        }
        for key in ["/r/shop/x", "/r/namespaces/shop2", "aaa", "z1"] {
            assert!(!selector.has(key.as_bytes()), "{key}");
        }
        let ends: Vec<_> = selector.ranges().into_iter().map(|range| range.range_end).collect();
        assert_eq!(ends, ["/r0", "ab", "z+"]);
        assert_eq!(show_key(b"a\x1b[2J"), r#""a\x1b[2J""#);
    }
}
