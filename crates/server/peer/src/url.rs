//! Parsing of peer URLs, and failover between the URLs of one peer.

use mainstay_types::url::{Scheme, UrlOrigin};
use parking_lot::Mutex;

/// Parses a URL that can be dialed: `http://host:port`, `https://`, `unix://` or `unixs://`.
pub(crate) fn parse_peer_url(url: &str) -> Option<UrlOrigin> {
    let (scheme, location) = Scheme::split(url)?;
    let has_valid_chars = location.bytes().all(|byte| byte.is_ascii_graphic() && byte != b',');
    if location.is_empty() || !has_valid_chars {
        return None;
    }

    if scheme.is_socket() {
        return Some(UrlOrigin::new(scheme, location));
    }

    let address = location.strip_suffix('/').unwrap_or(location);
    let (host, port) = address.rsplit_once(':')?;
    port.parse::<u16>().ok()?;
    (!host.is_empty()).then(|| UrlOrigin::new(scheme, address))
}

/// Selects one of a peer's URLs, and moves on to the next when it fails.
#[derive(Debug, Default)]
pub(crate) struct UrlPicker(Mutex<UrlPickerState>);

#[derive(Debug, Default)]
struct UrlPickerState {
    origins: Vec<UrlOrigin>,
    current_index: usize,
}

impl UrlPicker {
    /// Creates a picker for `urls`, ignoring any that cannot be parsed.
    pub(crate) fn new(urls: &[String]) -> UrlPicker {
        let url_picker = UrlPicker::default();
        url_picker.update(urls);
        url_picker
    }

    /// Replaces the URLs. Returns whether they have changed.
    pub(crate) fn update(&self, urls: &[String]) -> bool {
        let origins: Vec<UrlOrigin> = urls.iter().filter_map(|url| parse_peer_url(url)).collect();
        let mut state = self.0.lock();
        let has_changed = state.origins != origins;
        if has_changed {
            *state = UrlPickerState { origins, current_index: 0 };
        }
        has_changed
    }

    /// Returns the current URL, or `None` if the peer has no valid URL.
    pub(crate) fn pick(&self) -> Option<UrlOrigin> {
        let state = self.0.lock();
        state.origins.get(state.current_index).cloned()
    }

    /// Returns the number of valid URLs.
    pub(crate) fn url_count(&self) -> usize {
        self.0.lock().origins.len()
    }

    /// Returns all URLs, starting with the current one.
    pub(crate) fn origins(&self) -> Vec<UrlOrigin> {
        let state = self.0.lock();
        let mut origins = state.origins.clone();
        origins.rotate_left(state.current_index);
        origins
    }

    /// Switches to the next URL, if `origin` is still in use.
    pub(crate) fn mark_unreachable(&self, origin: &UrlOrigin) {
        let mut state = self.0.lock();
        if state.origins.get(state.current_index) == Some(origin) {
            state.current_index = (state.current_index + 1) % state.origins.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use mainstay_types::url::SocketAddress;

    use super::*;

    #[test]
    fn parse_peer_url_accepts_only_valid_tcp_and_unix_urls() {
        let tcp_origin = |tls, host_port: &str| {
            Some(UrlOrigin { tls, addr: SocketAddress::Tcp(host_port.to_owned()) })
        };
        assert_eq!(parse_peer_url("http://10.0.0.1:2380"), tcp_origin(false, "10.0.0.1:2380"));
        assert_eq!(parse_peer_url("https://m1.example:2380/"), tcp_origin(true, "m1.example:2380"));
        assert_eq!(parse_peer_url("https://[::1]:2380").expect("a valid URL").server_name(), "::1");

        let socket = parse_peer_url("unixs://run/m1.sock").expect("a valid URL");
        assert_eq!(socket.addr, SocketAddress::Unix("run/m1.sock".to_owned()));
        assert_eq!(socket.to_string(), "unixs://run/m1.sock");

        for invalid_url in
            ["", "m1:2380", "ftp://m1:2380", "http://m1", "http://:1", "http://a b:1"]
        {
            assert_eq!(parse_peer_url(invalid_url), None, "{invalid_url}");
        }
    }

    #[test]
    fn url_picker_advances_to_next_url_after_failure() {
        let urls = ["http://a:1".to_owned(), "http://b:1".to_owned()];
        let url_picker = UrlPicker::new(&urls);
        let first_origin = url_picker.pick().expect("a valid URL");
        url_picker.mark_unreachable(&first_origin);
        let second_origin = url_picker.pick().expect("a valid URL");
        assert_eq!(second_origin.to_string(), "http://b:1");

        // A stale failure report from another task must not advance the picker again.
        url_picker.mark_unreachable(&first_origin);
        assert_eq!(url_picker.pick(), Some(second_origin.clone()));
        assert_eq!(url_picker.origins()[1], first_origin);

        assert!(!url_picker.update(&urls), "the URLs are unchanged");
        assert_eq!(url_picker.pick(), Some(second_origin.clone()));

        url_picker.mark_unreachable(&second_origin);
        assert_eq!(url_picker.pick(), Some(first_origin));

        assert_eq!(UrlPicker::new(&[]).pick(), None);
    }
}
