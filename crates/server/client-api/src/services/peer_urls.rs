//! Validates and sorts a member's peer URLs, like etcd's `types.NewURLs`.

use std::net::Ipv6Addr;

use mainstay_types::url::{AuthorityParts, Scheme, split_authority, split_host_port};

/// Returns the URLs trimmed and sorted. Returns `None` if one of them is not a valid peer URL, or
/// if there are none.
///
/// A valid URL is either `http` or `https` with a host, a port and no path, or `unix` or `unixs`.
pub(crate) fn normalize_peer_urls(raw_urls: &[String]) -> Option<Vec<String>> {
    let urls: Option<Vec<String>> =
        raw_urls.iter().map(|url| normalize_peer_url(url.trim())).collect();
    let mut urls = urls.filter(|urls| !urls.is_empty())?;
    urls.sort_unstable();
    Some(urls)
}

fn normalize_peer_url(url: &str) -> Option<String> {
    // Control characters and white space are not valid in URLs.
    if url.bytes().any(|byte| byte.is_ascii_control() || byte.is_ascii_whitespace()) {
        return None;
    }

    let (scheme, after_scheme) = url.split_once(':')?;
    let scheme = Scheme::from_name(&scheme.to_ascii_lowercase())?;
    let empty_authority = AuthorityParts { user_info: None, host_port: "", suffix: after_scheme };
    let AuthorityParts { user_info: user, host_port: address, suffix } =
        after_scheme.strip_prefix("//").map_or(empty_authority, split_authority);

    let has_valid_form =
        scheme.is_socket() || (split_host_port(address).is_some() && !suffix.starts_with('/'));
    // An upstream member crashes at every startup if Go's `url.Parse` rejects a peer's URL.
    let is_parsable_by_go = has_valid_percent_escapes(after_scheme)
        && user.is_none_or(|user| has_only_url_chars(user, ":%@"))
        && is_host_and_port(address);
    (has_valid_form && is_parsable_by_go).then(|| format!("{}:{after_scheme}", scheme.name()))
}

/// Returns whether `text` contains only unreserved characters (RFC 3986 2.3), sub-delimiters
/// (RFC 3986 2.2) and `extra_chars`.
fn has_only_url_chars(text: &str, extra_chars: &str) -> bool {
    text.chars().all(|c| {
        c.is_ascii_alphanumeric() || "-._~!$&'()*+,;=".contains(c) || extra_chars.contains(c)
    })
}

fn has_valid_percent_escapes(text: &str) -> bool {
    text.split('%')
        .skip(1)
        .all(|rest| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2)
}

/// Returns whether `address` is `host`, `[v6]` or `[v6%25zone]`, with an optional port.
fn is_host_and_port(address: &str) -> bool {
    let (host, port) = split_host_port(address).unwrap_or((address, ""));
    let is_valid_host = if address.starts_with('[') {
        let (ip, zone) = host.split_once("%25").unwrap_or((host, "none"));
        ip.parse::<Ipv6Addr>().is_ok() && !zone.is_empty() && has_only_url_chars(zone, "")
    } else {
        has_only_url_chars(&host.replace(|c: char| !c.is_ascii(), ""), "")
    };
    is_valid_host && port.bytes().all(|byte| byte.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn normalize(urls: &[&str]) -> Option<Vec<String>> {
        normalize_peer_urls(&urls.iter().map(|url| (*url).to_owned()).collect::<Vec<_>>())
    }

    #[test]
    fn peer_urls_are_trimmed_and_sorted() {
        assert_eq!(
            normalize(&["http://b:1", " http://a:2 "]).unwrap(),
            ["http://a:2", "http://b:1"]
        );
    }

    #[test]
    fn valid_peer_urls_are_accepted_unchanged() {
        for url in [
            "https://[::1]:2380",
            "http://:2380",
            "http://a:",
            "http://user:word@a:1",
            "http://a:1?x=/y",
            "unix://localhost:1/x",
            "unixs:///tmp/s",
            "unix:localhost:m1",
            "http://[fe80::1%25eth0]:2380",
        ] {
            assert_eq!(normalize(&[url]), Some(vec![url.to_owned()]), "{url}");
        }
    }

    #[test]
    fn peer_url_scheme_is_lowercased() {
        assert_eq!(normalize(&["HTTP://a:1"]).unwrap(), ["http://a:1"]);
    }

    #[test]
    fn invalid_peer_urls_are_rejected() {
        for urls in [
            &[][..],
            &[""],
            &["127.0.0.1:2380"],
            &["localhost:2380"],
            &["http://a"],
            &["http://a:1/"],
            &["http://a:1/path"],
            &["http://a:x"],
            &["http://::1:2380"],
            &["http://[::1]"],
            &["http:a:1"],
            &["ftp://a:1"],
            &["http://a b:1"],
            &["http://${HOST}:2380"],
            &["http://[fe80::1%eth0]:2380"],
            &["http://[zz]:2380"],
            &["http://[1.2.3.4]:2380"],
            &["http://a%41:1"],
            &["http://a|b:1"],
            &["http://u^@a:1"],
            &["http://a:1#%zz"],
            &["unix://{a}:1"],
            &["unix://a:m1"],
            &["unix:///a%zz"],
            &["http://a:1", "http://a"],
        ] {
            assert_eq!(normalize(urls), None, "{urls:?}");
        }
    }
}
