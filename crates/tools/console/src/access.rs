//! Access control for the console. Listening on loopback is not enough, because every user of a
//! host and many of its pods can reach that address.
//!
//! A login link carries a single-use token and sets a session cookie. Browsers send cookies to
//! every port of a host, so the cookie is scoped to a random path.

use aws_lc_rs::constant_time::verify_slices_are_equal;
use axum::http::request::Parts;
use axum::http::{HeaderName, Method, header};
use parking_lot::Mutex;

use crate::LoginLinkCallback;

pub(crate) struct AccessControl {
    port: u16,
    /// The token in the current login link.
    token: Mutex<String>,
    /// The random path prefix of all pages. Starts and ends with a slash.
    base_path: String,
    /// The session cookie, as `name=value`.
    cookie: String,
    announce_link: LoginLinkCallback,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum AccessDecision<'a> {
    /// The request is forbidden. Holds the message for the user.
    Refused(&'static str),
    /// The login token was valid: set `cookie` and redirect to `location`.
    LoggedIn { cookie: String, location: String },
    /// The session cookie was valid. Holds the name of the requested page or file.
    Admitted(&'a str),
}

fn generate_secret() -> String {
    let mut bytes = [0; 16];
    aws_lc_rs::rand::fill(&mut bytes).expect("the system random number generator is available");
    hex::encode(bytes)
}

fn constant_time_eq(candidate: &str, secret: &str) -> bool {
    verify_slices_are_equal(candidate.as_bytes(), secret.as_bytes()).is_ok()
}

impl AccessControl {
    /// Generates the secrets and announces the first login link.
    pub(crate) fn new(port: u16, announce_link: LoginLinkCallback) -> AccessControl {
        let access = AccessControl {
            port,
            token: Mutex::default(),
            base_path: format!("/{}/", generate_secret()),
            cookie: format!("console={}", generate_secret()),
            announce_link,
        };
        access.renew_token(&mut access.token.lock());
        access
    }

    fn renew_token(&self, token: &mut String) {
        *token = generate_secret();
        (self.announce_link)(&format!("http://127.0.0.1:{}/?token={token}", self.port));
    }

    pub(crate) fn check<'a>(&self, request: &'a Parts) -> AccessDecision<'a> {
        let header_value = |name: HeaderName| {
            request.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
        };

        // Accept only loopback names. With DNS rebinding, an attacker's site can make its own
        // hostname resolve to loopback. The port is ignored because a tunnel may change it.
        let host = header_value(header::HOST);
        let hostname = host
            .rsplit_once(':')
            .filter(|(_, port)| port.parse::<u16>().is_ok())
            .map_or(host, |(hostname, _)| hostname);
        if !["127.0.0.1", "localhost", "[::1]"].contains(&hostname) {
            return AccessDecision::Refused(
                "The console responds only to 127.0.0.1 and localhost.\n",
            );
        }

        let is_same_origin_post = request.method == Method::POST
            && header_value(header::ORIGIN).strip_prefix("http://") == Some(host);
        if request.method != Method::GET && !is_same_origin_post {
            return AccessDecision::Refused(
                "Only the console's own pages may send this request.\n",
            );
        }

        let mut token = self.token.lock();
        let request_token = request.uri.query().and_then(|query| query.strip_prefix("token="));
        if request_token.is_some_and(|candidate| constant_time_eq(candidate, &token)) {
            self.renew_token(&mut token);
            let cookie =
                format!("{}; Path={}; HttpOnly; SameSite=Strict", self.cookie, self.base_path);
            return AccessDecision::LoggedIn { cookie, location: self.base_path.clone() };
        }

        let has_session_cookie = || {
            header_value(header::COOKIE)
                .split("; ")
                .any(|cookie| constant_time_eq(cookie, &self.cookie))
        };
        match request.uri.path().split_at_checked(self.base_path.len()) {
            Some((path, name))
                if constant_time_eq(path, &self.base_path) && has_session_cookie() =>
            {
                AccessDecision::Admitted(name)
            }
            _ => AccessDecision::Refused(
                "Open the most recent link printed by etcdctl console. Each link works only \
                 once.\n",
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn console_access_requires_unused_login_link_or_session_cookie() {
        let access = AccessControl::new(1, Box::new(|_| {}));
        let is_refused = |method: &str, uri: &str, headers: &[(&str, &str)]| {
            let mut builder = axum::http::Request::builder().method(method).uri(uri);
            for (name, value) in headers {
                builder = builder.header(*name, *value);
            }
            let (request, ()) = builder.body(()).unwrap().into_parts();
            matches!(access.check(&request), AccessDecision::Refused(_))
        };
        let host = ("host", "localhost:9");
        let cookie = ("cookie", access.cookie.as_str());
        let page = access.base_path.as_str();
        let link = format!("/?token={}", access.token.lock());

        // A login needs a loopback hostname and the current token.
        assert!(is_refused("GET", &link, &[("host", "127.0.0.1.example.com:9")]));
        assert!(is_refused("GET", "/?token=", &[host]));

        // The link works only once.
        assert!(!is_refused("GET", &link, &[host]));
        assert!(is_refused("GET", &link, &[host]));

        // A page needs both the cookie and the random path.
        assert!(!is_refused("GET", page, &[host, cookie]));
        assert!(is_refused("GET", page, &[host]));
        assert!(is_refused("GET", "/", &[host, cookie]));

        // A POST must also come from the same origin.
        assert!(is_refused("POST", page, &[host, cookie]));
        assert!(is_refused("POST", page, &[host, cookie, ("origin", "http://localhost:8")]));
        assert!(!is_refused("POST", page, &[host, cookie, ("origin", "http://localhost:9")]));
    }
}
