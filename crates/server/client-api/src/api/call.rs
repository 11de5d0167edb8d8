//! One call: its method, its metadata, and the client that made it.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use http::HeaderMap;
use mainstay_connections::{Admission, CancelToken, MessageReservation};
use mainstay_driver::WatchClient;
use mainstay_grpc::method::Method;
use mainstay_grpc::{Status, errors};
use mainstay_insight::Insight;
use mainstay_protection::Limit;

use super::pieces::ResponsePieces;
use super::response_budget::ResponseReservation;

/// The client at the other end of a connection.
#[derive(Debug, Default)]
pub struct ClientConn {
    /// Remote address for the log. Empty on a unix socket.
    pub address: String,
    /// Whether the connection is encrypted.
    pub tls: bool,
    /// Common name of the client's certificate. `None` unless `--client-cert-auth` makes the common
    /// name a user name.
    pub common_name: Option<String>,
    /// Closes the connection.
    pub(crate) cancel: CancelToken,
    /// Limits of the connection. `None` for a client inside the server.
    pub(crate) admission: Option<Rc<Admission>>,
    /// The user of the last call, and the name under which it is counted.
    pub(crate) name: RefCell<Option<(String, Arc<str>)>>,
}

impl ClientConn {
    /// Returns the name under which a user's calls are counted. Without a user, the certificate has it.
    pub(crate) fn name(&self, user: &str, insight: &Insight) -> Arc<str> {
        let mut last = self.name.borrow_mut();
        if last.as_ref().is_none_or(|(last, _)| last != user) {
            let shown = self.common_name.as_deref().filter(|_| user.is_empty()).unwrap_or(user);
            *last = insight.client(shown, &self.address).map(|name| (user.to_owned(), name));
        }
        Arc::clone(last.as_ref().map_or(insight.other_clients(), |(_, name)| name))
    }

    /// Ends the limits for untrusted connections, because the client has proved who it is.
    pub(crate) fn mark_trusted(&self) {
        self.admission.iter().for_each(|admission| admission.mark_trusted());
    }

    pub(crate) fn is_trusted(&self) -> bool {
        self.admission.as_ref().is_none_or(|admission| admission.is_trusted())
    }

    /// Returns an empty reservation for the messages of one call.
    pub(crate) fn reservation(&self) -> MessageReservation {
        self.admission.clone().map(MessageReservation::new).unwrap_or_default()
    }
}

/// A call being served.
pub struct Call {
    /// Row in the table of methods.
    pub method: &'static Method,
    /// Metadata: the headers of the request.
    pub metadata: HeaderMap,
    /// The client that made the call.
    pub client: Rc<ClientConn>,
    /// Time that the client waits, counted from the arrival of the call.
    pub timeout: Option<Duration>,
    /// Whether a unary call is executed even while the audit log is full. Its record follows.
    pub(crate) is_urgent: bool,
    /// Memory reserved for the response, held until the response is sent.
    pub(crate) reservation: Cell<Option<ResponseReservation>>,
    /// Takes the rest of a large response. `None` if the protocol needs whole responses.
    pub(crate) pieces: Option<RefCell<Option<ResponsePieces>>>,
}

impl Call {
    /// Returns the client of a watch stream, with its `name` for reports.
    pub(crate) fn watch_client(&self, name: Arc<str>) -> Arc<dyn WatchClient> {
        // A protocol needs whole responses because it converts them.
        let needs_copies = self.pieces.is_none();
        let (address, cancel) = (self.client.address.clone(), self.client.cancel.clone());
        Arc::new(WatchConnection { name, address, cancel, needs_copies })
    }

    /// Returns the length of the pieces that follow the response.
    pub(crate) fn bytes_in_pieces(&self) -> usize {
        let bytes =
            |slot: &RefCell<Option<ResponsePieces>>| Some(slot.borrow().as_ref()?.bytes_left());
        self.pieces.as_ref().and_then(bytes).unwrap_or(0)
    }

    /// Returns whether the client prefers an error to a response while there is no leader
    /// (`hasleader: true`).
    pub fn requires_leader(&self) -> bool {
        self.metadata.get("hasleader").is_some_and(|value| value == "true")
    }

    /// Returns the auth token: `token`, else `authorization`, without a leading `Bearer `. A value
    /// that is not text counts as an empty token, which no user has.
    pub fn token(&self) -> Option<&str> {
        let value = self.metadata.get("token").or_else(|| self.metadata.get("authorization"))?;
        let text = value.to_str().unwrap_or_default();
        Some(text.strip_prefix("Bearer ").unwrap_or(text))
    }

    /// Returns the common name in the certificate of the connection. Calls over the JSON gateway
    /// have none, because the certificate may be that of a proxy (CVE-2018-16886).
    pub fn common_name(&self) -> Option<&str> {
        if self.metadata.contains_key("grpcgateway-accept") {
            return None;
        }
        self.client.common_name.as_deref()
    }

    /// Returns the client's API version (`client-api-version`), or `unknown` if the header is
    /// missing.
    ///
    /// # Errors
    /// `etcdserver: invalid client api version` when it is not UTF-8.
    pub fn client_api_version(&self) -> Result<&str, Status> {
        let Some(value) = self.metadata.get("client-api-version") else { return Ok("unknown") };
        std::str::from_utf8(value.as_bytes())
            .map_err(|_| errors::INVALID_CLIENT_API_VERSION.status())
    }
}

/// The connection of a watch stream, as the watch thread sees it.
#[derive(Debug)]
struct WatchConnection {
    name: Arc<str>,
    address: String,
    cancel: CancelToken,
    needs_copies: bool,
}

impl WatchClient for WatchConnection {
    fn name(&self) -> Arc<str> {
        Arc::clone(&self.name)
    }

    fn needs_copies(&self) -> bool {
        self.needs_copies
    }

    fn written_bytes(&self) -> u64 {
        self.cancel.written()
    }

    fn disconnect(&self) {
        if !self.cancel.is_cancelled() {
            self.cancel.cancel();
            Limit::WatchResponses.refuse(&self.address);
        }
    }
}
