//! One call: its method, its metadata, and the client that made it.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use mainstay_connections::{Admission, MessageReservation, too_large, too_many_calls};
use mainstay_grpc::method::{Kind, Method, Rpc};
use mainstay_grpc::{Status, errors};
use mainstay_insight::Insight;
use mainstay_limits::memory::{Account, Client, Reservation};
use mainstay_member_runtime::WatchClient;
use mainstay_types::limits::SMALL_MESSAGE_BYTES_MAX;

use super::pieces::ResponsePieces;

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
    /// The memory and the trust of the connection.
    pub(crate) admission: Rc<Admission>,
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

    /// Returns an empty reservation for the messages of one call.
    pub(crate) fn reservation(&self) -> MessageReservation {
        MessageReservation::new(&self.admission)
    }

    /// Returns the holder of the connection's memory.
    pub(crate) fn memory(&self) -> &Client {
        self.admission.client()
    }

    /// Returns a response that is built, and stays counted until the client has read it. Its
    /// `reservation` gets the real size.
    pub(crate) fn unread(&self, response: Bytes, reservation: Option<Reservation>) -> Bytes {
        if response.len() <= SMALL_MESSAGE_BYTES_MAX {
            return response;
        }
        let mut reservation =
            reservation.unwrap_or_else(|| self.memory().count(Account::Responses, 0));
        reservation.resize(response.len());
        reservation.set_awaited(true);
        reservation.attach(response)
    }
}

/// The form in which a client gets its responses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    Grpc,
    /// JSON in a body of HTTP.
    Json,
    /// Whole messages that are converted: for a websocket, the v2 API, locks and elections.
    Converted,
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
    pub(crate) protocol: Protocol,
    /// Memory reserved for the response.
    pub(crate) reservation: Cell<Option<Reservation>>,
    /// Takes the rest of a large response.
    pub(crate) pieces: RefCell<Option<ResponsePieces>>,
}

impl Call {
    /// Makes a call without a timeout.
    pub(crate) fn new(
        method: &'static Method,
        metadata: HeaderMap,
        client: &Rc<ClientConn>,
        protocol: Protocol,
    ) -> Call {
        let client = Rc::clone(client);
        let (reservation, pieces) = Default::default();
        Call {
            method,
            metadata,
            client,
            timeout: None,
            is_urgent: false,
            protocol,
            reservation,
            pieces,
        }
    }

    /// Returns the client of a watch stream, with its `name` for reports.
    pub(crate) fn watch_client(&self, name: Arc<str>) -> WatchClient {
        let memory = self.client.memory().clone();
        let needs_copies = self.protocol != Protocol::Grpc;
        WatchClient { name: Some(name), memory, needs_copies }
    }

    /// Returns the only request of the call. That of a call which may last for days moves to the
    /// account of open calls, so that no other request waits for it.
    ///
    /// # Errors
    /// That account is full.
    pub(crate) fn keep(&self, request: Bytes) -> Result<Bytes, Status> {
        let lasts =
            self.method.kind != Kind::Unary || matches!(self.method.rpc, Rpc::Lock | Rpc::Campaign);
        if !lasts || request.len() <= SMALL_MESSAGE_BYTES_MAX {
            return Ok(request);
        }
        let memory = self.client.memory();
        let reservation = memory.try_reserve(Account::Calls, 2 * request.len());
        Ok(reservation
            .ok_or_else(|| too_many_calls(memory))?
            .attach(Bytes::copy_from_slice(&request)))
    }

    /// Returns the memory in which a response is built from rows of `bytes`: the rows, the message,
    /// and its conversion.
    pub(crate) fn memory_for(&self, bytes: usize) -> usize {
        bytes.saturating_mul(if self.protocol == Protocol::Grpc { 2 } else { 4 })
    }

    /// Waits until `bytes` are reserved for the response, instead of earlier ones. A small response
    /// needs none.
    ///
    /// # Errors
    /// They can never fit.
    pub(crate) async fn reserve(&self, bytes: usize) -> Result<(), Status> {
        if !self.try_reserve(bytes) {
            // Boxed, because the future of every call would have this size.
            let wait = Box::pin(self.client.memory().reserve(Account::Responses, bytes));
            self.reservation.set(Some(wait.await.map_err(too_large)?));
        }
        Ok(())
    }

    /// Like [`Call::reserve`], but returns `false` instead of waiting.
    pub(crate) fn try_reserve(&self, bytes: usize) -> bool {
        self.reservation.take();
        if bytes <= self.memory_for(SMALL_MESSAGE_BYTES_MAX) {
            return true;
        }
        let reservation = self.client.memory().try_reserve(Account::Responses, bytes);
        reservation.map(|it| self.reservation.set(Some(it))).is_some()
    }

    /// Returns whether a response of `bytes`, which may be larger than its estimate, has room.
    pub(crate) fn has_room_for(&self, bytes: usize) -> bool {
        if bytes <= SMALL_MESSAGE_BYTES_MAX {
            return true;
        }
        let empty = || self.client.memory().count(Account::Responses, 0);
        let mut reservation = self.reservation.take().unwrap_or_else(empty);
        let has_room = bytes <= reservation.bytes() || reservation.try_resize(bytes);
        self.reservation.set(Some(reservation));
        has_room
    }

    /// Returns the length of the pieces that follow the response.
    pub(crate) fn bytes_in_pieces(&self) -> usize {
        self.pieces.borrow().as_ref().map_or(0, ResponsePieces::bytes_left)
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
