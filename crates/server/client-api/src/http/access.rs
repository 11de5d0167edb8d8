//! Access rules for HTTP requests: the host allow list and CORS.

use http::header::{HOST, ORIGIN};
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};
use mainstay_connections::{ListenerKind, web_page_origin};
use mainstay_types::shell_quote;

use super::request::HttpRequest;
use super::response::plain_text_error;
use crate::grpc::ResponseBody;

/// The hosts and origins allowed by `--host-whitelist` and `--cors`.
#[derive(Clone, Debug)]
pub struct HttpAccessPolicy {
    /// Host names that requests without TLS may use. An empty list, or `*`, allows all.
    pub hosts: Vec<String>,
    /// Origins of the web pages that may send requests. `*` allows all.
    pub origins: Vec<String>,
}

impl Default for HttpAccessPolicy {
    /// Allows every host, and no web page.
    fn default() -> HttpAccessPolicy {
        HttpAccessPolicy { hosts: vec!["*".into()], origins: Vec::new() }
    }
}

impl HttpAccessPolicy {
    /// Refuses a request without TLS whose host name is not in the list. Prevents DNS rebinding
    /// (CVE-2018-5702). With TLS, the client has verified the name already.
    pub(super) fn check_host(&self, request: &HttpRequest) -> Option<Response<ResponseBody>> {
        if request.client.is_tls || allows_any_host(&self.hosts) {
            return None;
        }
        let host = request_host(request);
        if self.hosts.iter().any(|allowed_host| allowed_host == host) {
            return None;
        }

        tracing::warn!(host, "rejecting HTTP request to prevent DNS rebinding attacks");
        let message = format!(
            "\nThe Host header of this request names {host:?}, which this member does not \
             accept.\n\nEither use TLS, which verifies the name itself,\nor list the name: etcd \
             --host-whitelist {}\n\nWithout this check a web page could reach the member \
             through a name of its own\n(DNS rebinding, CVE-2018-5702).\n",
            shell_quote(host)
        );
        Some(plain_text_error(StatusCode::MISDIRECTED_REQUEST, &message))
    }

    /// Refuses a request from a web page whose origin is not allowed.
    pub(crate) fn check_origin(
        &self,
        listener: ListenerKind,
        headers: &HeaderMap,
    ) -> Option<Response<ResponseBody>> {
        let origin = web_page_origin(headers)?;
        let message = if listener == ListenerKind::Peer {
            "the peer port does not serve web pages"
        } else if self.allows_any_origin() || self.lists_origin(origin) {
            return None;
        } else {
            "requests from web pages are refused unless --cors lists their origin, as \
             SCHEME://HOST:PORT"
        };
        Some(plain_text_error(StatusCode::FORBIDDEN, message))
    }

    fn allows_any_origin(&self) -> bool {
        self.origins.iter().any(|origin| origin == "*")
    }

    fn lists_origin(&self, origin: &HeaderValue) -> bool {
        // The flag requires a port, but browsers omit the default one.
        self.origins.iter().any(|listed_origin| {
            let default_port = if listed_origin.starts_with("https:") { ":443" } else { ":80" };
            let short_origin = listed_origin.strip_suffix(default_port).unwrap_or(listed_origin);
            origin == listed_origin || origin == short_origin
        })
    }

    /// Adds the CORS headers to a response if the request's origin is allowed.
    pub(super) fn add_cors_headers(&self, request: &HttpRequest, headers: &mut HeaderMap) {
        let allowed_origin = match request.head.headers().get(ORIGIN) {
            _ if self.allows_any_origin() => HeaderValue::from_static("*"),
            Some(origin) if self.lists_origin(origin) => origin.clone(),
            _ => return,
        };

        for (name, value) in [
            ("access-control-allow-methods", "POST, GET, OPTIONS, PUT, DELETE"),
            ("access-control-allow-headers", "accept, content-type, authorization"),
        ] {
            headers.insert(HeaderName::from_static(name), HeaderValue::from_static(value));
        }
        headers.insert(HeaderName::from_static("access-control-allow-origin"), allowed_origin);
    }
}

fn allows_any_host(hosts: &[String]) -> bool {
    hosts.is_empty() || hosts.iter().any(|host| host == "*")
}

/// Returns the host from the request's authority or `Host` header, without the port.
fn request_host(request: &HttpRequest) -> &str {
    let authority = request.head.uri().authority().map(|authority| authority.as_str());
    let host_header = request.head.headers().get(HOST).and_then(|host| host.to_str().ok());
    let host = authority.or(host_header).unwrap_or_default();
    match host.strip_prefix('[') {
        Some(rest) => rest.split(']').next().unwrap_or_default(),
        None => host.rsplit_once(':').map_or(host, |(name, _)| name),
    }
}
