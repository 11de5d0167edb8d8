//! Decides who may see the pages. Every user and many pods of a host reach its loopback address.
//!
//! A link with a token works once, and sets a cookie. Browsers send cookies to every port of a
//! host, so the cookie is valid only below a random path.

use aws_lc_rs::constant_time::verify_slices_are_equal;
use axum::http::request::Parts;
use axum::http::{HeaderName, Method, header};
use parking_lot::Mutex;

use crate::Announce;

pub(crate) struct Access {
    port: u16,
    token: Mutex<String>,
    /// Begins and ends with a slash.
    path: String,
    cookie: String,
    announce: Announce,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Admission<'a> {
    Refused(&'static str),
    /// The link was good.
    Welcome {
        cookie: String,
        location: String,
    },
    /// The name of the page or the file.
    Admitted(&'a str),
}

fn secret() -> String {
    let mut bytes = [0; 16];
    aws_lc_rs::rand::fill(&mut bytes).expect("the system has random numbers");
    hex::encode(bytes)
}

fn is_same(given: &str, secret: &str) -> bool {
    verify_slices_are_equal(given.as_bytes(), secret.as_bytes()).is_ok()
}

impl Access {
    /// Announces the first link.
    pub(crate) fn new(port: u16, announce: Announce) -> Access {
        let access = Access {
            port,
            token: Mutex::default(),
            path: format!("/{}/", secret()),
            cookie: format!("console={}", secret()),
            announce,
        };
        access.renew(&mut access.token.lock());
        access
    }

    fn renew(&self, token: &mut String) {
        *token = secret();
        (self.announce)(&format!("http://127.0.0.1:{}/?token={token}", self.port));
    }

    pub(crate) fn check<'a>(&self, request: &'a Parts) -> Admission<'a> {
        let text = |name: HeaderName| {
            request.headers.get(name).and_then(|it| it.to_str().ok()).unwrap_or_default()
        };
        // Another name that resolves to loopback belongs to a foreign site. A tunnel may change the port.
        let host = text(header::HOST);
        let name = host
            .rsplit_once(':')
            .filter(|(_, port)| port.parse::<u16>().is_ok())
            .map_or(host, |(name, _)| name);
        if !["127.0.0.1", "localhost", "[::1]"].contains(&name) {
            return Admission::Refused("The console responds only to 127.0.0.1 and localhost.\n");
        }
        if request.method != Method::GET
            && (request.method != Method::POST
                || text(header::ORIGIN).strip_prefix("http://") != Some(host))
        {
            return Admission::Refused("Only the console's own pages may send this request.\n");
        }
        let mut token = self.token.lock();
        if request
            .uri
            .query()
            .and_then(|it| it.strip_prefix("token="))
            .is_some_and(|given| is_same(given, &token))
        {
            self.renew(&mut token);
            let cookie = format!("{}; Path={}; HttpOnly; SameSite=Strict", self.cookie, self.path);
            return Admission::Welcome { cookie, location: self.path.clone() };
        }
        match request.uri.path().split_at_checked(self.path.len()) {
            Some((path, name))
                if is_same(path, &self.path)
                    && text(header::COOKIE).split("; ").any(|it| is_same(it, &self.cookie)) =>
            {
                Admission::Admitted(name)
            }
            _ => Admission::Refused(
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
    fn only_the_holder_of_a_fresh_link_gets_in() {
        let access = Access::new(1, Box::new(|_| {}));
        let is_refused = |method: &str, uri: &str, headers: &[(&str, &str)]| {
            let request = headers.iter().fold(
                axum::http::Request::builder().method(method).uri(uri),
                |it, (name, value)| it.header(*name, *value),
            );
            matches!(access.check(&request.body(()).unwrap().into_parts().0), Admission::Refused(_))
        };
        let host = ("host", "localhost:9");
        let cookie = ("cookie", access.cookie.as_str());
        let page = access.path.as_str();
        let link = format!("/?token={}", access.token.lock());
        assert!(
            is_refused("GET", &link, &[("host", "127.0.0.1.example.com:9")])
                && is_refused("GET", "/?token=", &[host])
        );
        assert!(!is_refused("GET", &link, &[host]) && is_refused("GET", &link, &[host]));
        assert!(
            !is_refused("GET", page, &[host, cookie])
                && is_refused("GET", page, &[host])
                && is_refused("GET", "/", &[host, cookie])
        );
        assert!(
            is_refused("POST", page, &[host, cookie])
                && is_refused("POST", page, &[host, cookie, ("origin", "http://localhost:8")])
        );
        assert!(!is_refused("POST", page, &[host, cookie, ("origin", "http://localhost:9")]));
    }
}
