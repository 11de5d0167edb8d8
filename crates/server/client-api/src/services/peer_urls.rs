//! Validation and order of the peer URLs of a new member, as in etcd (`types.NewURLs`).

use std::net::Ipv6Addr;

use mainstay_types::url::{Scheme, split_authority, split_host_port};

/// Returns the URLs trimmed and sorted. Returns `None` if one of them is not a valid peer URL, or
/// if there are none.
///
/// Valid are `http` and `https` with host and port and no path, and `unix` and `unixs`.
pub(crate) fn peer_urls(given: &[String]) -> Option<Vec<String>> {
    let urls: Option<Vec<String>> = given.iter().map(|url| peer_url(url.trim())).collect();
    let mut urls = urls.filter(|urls| !urls.is_empty())?;
    urls.sort_unstable();
    Some(urls)
}

fn peer_url(url: &str) -> Option<String> {
    // Control characters and white space are not valid in URLs.
    if url.bytes().any(|b| b.is_ascii_control() || b.is_ascii_whitespace()) {
        return None;
    }
    let (scheme, rest) = url.split_once(':')?;
    let scheme = Scheme::from_name(&scheme.to_ascii_lowercase())?;
    let (user, address, behind) = rest.strip_prefix("//").map_or((None, "", rest), split_authority);
    let has_form =
        scheme.is_socket() || split_host_port(address).is_some() && !behind.starts_with('/');
    // An upstream member ends, at every start, if its `url.Parse` refuses the URL of a peer.
    let is_parsed = has_whole_escapes(rest)
        && user.is_none_or(|user| consists_of(user, ":%@"))
        && is_host_and_port(address);
    (has_form && is_parsed).then(|| format!("{}:{rest}", scheme.name()))
}

/// Returns whether the text has only letters, digits, the marks of RFC 3986 2.2 and 2.3 that
/// separate nothing, and `more`.
fn consists_of(text: &str, more: &str) -> bool {
    text.chars()
        .all(|c| c.is_ascii_alphanumeric() || "-._~!$&'()*+,;=".contains(c) || more.contains(c))
}

fn has_whole_escapes(text: &str) -> bool {
    text.split('%')
        .skip(1)
        .all(|rest| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2)
}

/// Checks `host`, `[v6]` or `[v6%25zone]`, each with a port number or without.
fn is_host_and_port(address: &str) -> bool {
    let (host, port) = split_host_port(address).unwrap_or((address, ""));
    let is_host = if address.starts_with('[') {
        let (ip, zone) = host.split_once("%25").unwrap_or((host, "none"));
        ip.parse::<Ipv6Addr>().is_ok() && !zone.is_empty() && consists_of(zone, "")
    } else {
        consists_of(&host.replace(|c: char| !c.is_ascii(), ""), "")
    };
    is_host && port.bytes().all(|b| b.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_checked_and_sorted() {
        let read = |urls: &[&str]| {
            peer_urls(&urls.iter().map(|url| (*url).to_owned()).collect::<Vec<_>>())
        };
        let good = |urls: &[&str]| Some(urls.iter().map(|url| (*url).to_owned()).collect());
        assert_eq!(read(&["http://b:1", " http://a:2 "]), good(&["http://a:2", "http://b:1"]));
        for same in [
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
            assert_eq!(read(&[same]), good(&[same]), "{same}");
        }
        assert_eq!(read(&["HTTP://a:1"]), good(&["http://a:1"]));
        for bad in [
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
            assert_eq!(read(bad), None, "{bad:?}");
        }
    }
}
