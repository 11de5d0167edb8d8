//! An HTTP request, as the endpoints get it.

use std::rc::Rc;

use http::Request;
use mainstay_connections::{ListenerKind, RequestBody};

use super::upgrade::Upgrade;
use crate::api::ClientConn;

/// An HTTP request. Its body is read only by endpoints for other members, and by the gateway and
/// the v2 API.
pub(crate) struct HttpRequest {
    pub(crate) listener: ListenerKind,
    /// The client that sent the request.
    pub(crate) client: Rc<ClientConn>,
    pub(crate) request: Request<()>,
    /// The unread body. `None` once taken.
    pub(crate) body: Option<RequestBody>,
    /// Slot for a task that takes the connection over, to speak another protocol than HTTP.
    pub(crate) upgrade: Option<Upgrade>,
}

impl HttpRequest {
    /// Returns the path of the URL.
    pub(crate) fn path(&self) -> &str {
        self.request.uri().path()
    }

    /// Returns the values of a query key, in order. A key without `=` has the value "".
    pub(crate) fn query<'a>(&'a self, key: &'a str) -> impl Iterator<Item = String> + 'a {
        let query = self.request.uri().query().unwrap_or_default();
        let pairs = form_urlencoded::parse(query.as_bytes());
        pairs.filter(move |(name, _)| name == key).map(|(_, value)| value.into_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_request(uri: &str) -> HttpRequest {
        let request = Request::builder().uri(uri).body(()).expect("a request");
        HttpRequest {
            listener: ListenerKind::Client,
            client: Rc::default(),
            request,
            body: None,
            upgrade: None,
        }
    }

    #[test]
    fn query_keys_repeat_and_may_be_escaped() {
        let asked = test_request("/health?exclude=A&x=1&exclude=%42%2B+c&verbose&ex%63lude=%zz");
        let excluded: Vec<String> = asked.query("exclude").collect();
        assert_eq!(excluded, ["A", "B+ c", "%zz"]);
        assert_eq!(asked.query("verbose").count(), 1);
        assert_eq!(asked.query("none").count(), 0);
    }
}
