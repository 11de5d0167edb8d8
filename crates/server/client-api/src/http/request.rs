//! The request type that is passed to the HTTP endpoints.

use std::rc::Rc;

use http::Request;
use mainstay_connections::{ListenerKind, RequestBody};

use super::upgrade::UpgradeSlot;
use crate::api::ClientConn;

/// An HTTP request. Only the peer endpoints, the gateway and the v2 API read its body.
pub(crate) struct HttpRequest {
    pub(crate) listener: ListenerKind,
    /// The client that sent the request.
    pub(crate) client: Rc<ClientConn>,
    /// The method, URI and headers.
    pub(crate) head: Request<()>,
    /// The unread body. `None` once taken.
    pub(crate) body: Option<RequestBody>,
    /// Slot for a task that takes over the connection after a protocol upgrade. `None` for HTTP/2.
    pub(crate) upgrade: Option<UpgradeSlot>,
}

impl HttpRequest {
    /// Returns the path of the URL.
    pub(crate) fn path(&self) -> &str {
        self.head.uri().path()
    }

    /// Returns the values of a query key, in order. A key without `=` has the value "".
    pub(crate) fn query<'a>(&'a self, key: &'a str) -> impl Iterator<Item = String> + 'a {
        let query = self.head.uri().query().unwrap_or_default();
        let pairs = form_urlencoded::parse(query.as_bytes());
        pairs.filter(move |(name, _)| name == key).map(|(_, value)| value.into_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_request(uri: &str) -> HttpRequest {
        let head = Request::builder().uri(uri).body(()).expect("valid URI");
        HttpRequest {
            listener: ListenerKind::Client,
            client: Rc::default(),
            head,
            body: None,
            upgrade: None,
        }
    }

    #[test]
    fn http_request_decodes_repeated_and_percent_encoded_query_parameters() {
        let request = test_request("/health?exclude=A&x=1&exclude=%42%2B+c&verbose&ex%63lude=%zz");
        let exclude_values: Vec<String> = request.query("exclude").collect();
        assert_eq!(exclude_values, ["A", "B+ c", "%zz"]);
        assert_eq!(request.query("verbose").count(), 1);
        assert_eq!(request.query("none").count(), 0);
    }
}
