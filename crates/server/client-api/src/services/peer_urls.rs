//! Validation and order of the peer URLs of a new member, as in etcd (`types.NewURLs`).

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
    if !scheme.is_socket() {
        let (_, address, behind) = split_authority(rest.strip_prefix("//")?);
        let (_, port) = split_host_port(address)?;
        if behind.starts_with('/') || !port.bytes().all(|b| b.is_ascii_digit()) {
            return None;
        }
    }
    Some(format!("{}:{rest}", scheme.name()))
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
            &["http://a:1", "http://a"],
        ] {
            assert_eq!(read(bad), None, "{bad:?}");
        }
    }
}
