//! Peer URLs, and the choice between the URLs of one peer.

use mainstay_types::url::{Origin, Scheme};
use parking_lot::Mutex;

/// Parses a URL that can be dialed: `http://host:port`, `https://`, `unix://` or `unixs://`.
pub(crate) fn parse_peer_url(url: &str) -> Option<Origin> {
    let (scheme, rest) = Scheme::split(url)?;
    let clean = rest.bytes().all(|byte| byte.is_ascii_graphic() && byte != b',');
    if rest.is_empty() || !clean {
        return None;
    }
    if scheme.is_socket() {
        return Some(Origin::new(scheme, rest));
    }
    let address = rest.strip_suffix('/').unwrap_or(rest);
    let (host, port) = address.rsplit_once(':')?;
    port.parse::<u16>().ok()?;
    (!host.is_empty()).then(|| Origin::new(scheme, address))
}

/// The URLs of one peer, of which one is in use. When that one fails, the next is used.
#[derive(Debug, Default)]
pub(crate) struct Picker(Mutex<PickerState>);

#[derive(Debug, Default)]
struct PickerState {
    origins: Vec<Origin>,
    current: usize,
}

impl Picker {
    /// Creates a picker of the URLs that can be parsed.
    pub(crate) fn new(urls: &[String]) -> Picker {
        let picker = Picker::default();
        picker.update(urls);
        picker
    }

    /// Replaces the URLs. Returns whether they have changed.
    pub(crate) fn update(&self, urls: &[String]) -> bool {
        let origins: Vec<Origin> = urls.iter().filter_map(|url| parse_peer_url(url)).collect();
        let mut picked = self.0.lock();
        let changed = picked.origins != origins;
        if changed {
            *picked = PickerState { origins, current: 0 };
        }
        changed
    }

    /// Returns the URL in use, or `None` without any.
    pub(crate) fn pick(&self) -> Option<Origin> {
        let picked = self.0.lock();
        picked.origins.get(picked.current).cloned()
    }

    /// Returns the number of URLs.
    pub(crate) fn count(&self) -> usize {
        self.0.lock().origins.len()
    }

    /// Returns all URLs, the one in use first.
    pub(crate) fn all(&self) -> Vec<Origin> {
        let picked = self.0.lock();
        let mut origins = picked.origins.clone();
        origins.rotate_left(picked.current);
        origins
    }

    /// Switches to the next URL, if `origin` is still in use.
    pub(crate) fn unreachable(&self, origin: &Origin) {
        let mut picked = self.0.lock();
        if picked.origins.get(picked.current) == Some(origin) {
            picked.current = (picked.current + 1) % picked.origins.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use mainstay_types::url::Address;

    use super::*;

    #[test]
    fn urls_come_apart() {
        let tcp =
            |tls, host_port: &str| Some(Origin { tls, addr: Address::Tcp(host_port.to_owned()) });
        assert_eq!(parse_peer_url("http://10.0.0.1:2380"), tcp(false, "10.0.0.1:2380"));
        assert_eq!(parse_peer_url("https://m1.example:2380/"), tcp(true, "m1.example:2380"));
        assert_eq!(parse_peer_url("https://[::1]:2380").expect("a URL").name(), "::1");
        let socket = parse_peer_url("unixs://run/m1.sock").expect("a URL");
        assert_eq!(socket.addr, Address::Unix("run/m1.sock".to_owned()));
        assert_eq!(socket.to_string(), "unixs://run/m1.sock");
        for wrong in ["", "m1:2380", "ftp://m1:2380", "http://m1", "http://:1", "http://a b:1"] {
            assert_eq!(parse_peer_url(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn the_next_url_is_tried_after_a_failure() {
        let urls = ["http://a:1".to_owned(), "http://b:1".to_owned()];
        let picker = Picker::new(&urls);
        let first = picker.pick().expect("a URL");
        picker.unreachable(&first);
        let second = picker.pick().expect("a URL");
        assert_eq!(second.to_string(), "http://b:1");
        // A late report by another task: the next URL is in use already.
        picker.unreachable(&first);
        assert_eq!(picker.pick(), Some(second.clone()));
        assert_eq!(picker.all()[1], first);
        assert!(!picker.update(&urls), "the same again");
        assert_eq!(picker.pick(), Some(second.clone()));
        picker.unreachable(&second);
        assert_eq!(picker.pick(), Some(first));
        assert_eq!(Picker::new(&[]).pick(), None);
    }
}
