//! Reads messages from JSON bodies, with limits on the memory that unfinished bodies use.

use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body::Body;
use mainstay_grpc::method::Method;
use mainstay_grpc::{Code, Status};
use mainstay_json::{NextObject, ObjectSplitter, ReadError, read};
use mainstay_proto::shape::Shape;

use crate::api::{ByteBudget, RequestMessages, Reservation};
use crate::metrics::grpc::GrpcCounters;

/// Longest wait for the next part of a body that must be complete. etcd has no such limit.
const BODY_READ_TIMEOUT: Duration = Duration::from_secs(30);

/// Limits for request bodies.
#[derive(Clone)]
pub(crate) struct BodyLimits {
    /// Maximum length of a message in bytes.
    pub(crate) message: usize,
    /// Maximum length of its JSON in bytes.
    pub(crate) text: usize,
    /// Memory that all unfinished bodies of the shard share.
    pub(crate) budget: ByteBudget,
}

impl BodyLimits {
    /// Makes limits for messages of up to `message` bytes. The JSON may be twice as long. Base64
    /// needs a third more than the bytes, and the rest is for field names and quotes. Larger JSON,
    /// with much white space or many escapes, must be sent over gRPC.
    pub(crate) fn new(message: usize, budget_bytes: usize) -> BodyLimits {
        let text = message.saturating_mul(2);
        BodyLimits { message, text, budget: ByteBudget::new(budget_bytes.max(text)) }
    }

    fn message(&self, shape: &'static Shape, text: &[u8]) -> Result<Bytes, Status> {
        match read(shape, text, self.message) {
            Ok(message) => Ok(message.into()),
            Err(ReadError::TooLong { .. }) => Err(too_long(text.len(), self.message)),
            Err(error) => Err(Status::new(Code::InvalidArgument, error.to_string())),
        }
    }
}

fn too_long(len: usize, max: usize) -> Status {
    let text = format!("grpc: received message larger than max ({len} vs. {max})");
    Status::new(Code::ResourceExhausted, text)
}

fn cancelled() -> Status {
    Status::new(Code::Canceled, "context canceled")
}

async fn next_chunk<B: Body<Data = Bytes> + Unpin>(body: &mut B) -> Result<Option<Bytes>, Status> {
    loop {
        let next = poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx));
        let frame = tokio::time::timeout(BODY_READ_TIMEOUT, next).await;
        match frame.map_err(|_| Status::deadline_exceeded())? {
            None => return Ok(None),
            Some(Err(_)) => return Err(cancelled()),
            Some(Ok(frame)) => {
                if let Ok(data) = frame.into_data() {
                    return Ok(Some(data));
                }
            }
        }
    }
}

/// Reads the only message of a body: its first object, or an empty message if the body is empty. If
/// `whole`, waits for the rest of the body and discards it, as etcd does.
pub(crate) async fn read_single<B: Body<Data = Bytes> + Unpin>(
    bounds: &BodyLimits,
    shape: &'static Shape,
    mut body: B,
    whole: bool,
) -> Result<Bytes, Status> {
    // A body whose announced length is too large is refused before it is read.
    let announced = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
    if announced > bounds.text {
        return Err(too_long(announced, bounds.text));
    }
    let (mut values, mut held) = (ObjectSplitter::default(), bounds.budget.reservation());
    let (mut object, mut total) = (None, 0);
    while whole || object.is_none() {
        let piece = tokio::select! {
            biased;
            piece = next_chunk(&mut body) => piece?,
            lost = held.revoked() => return Err(lost),
        };
        let Some(piece) = piece else { break };
        total += piece.len();
        if total > bounds.text {
            return Err(too_long(total, bounds.text));
        }
        if object.is_some() {
            continue;
        }
        held.resize(total)?;
        values.add(&piece);
        match values.next_object() {
            NextObject::Object(found) => object = Some(found),
            NextObject::Incomplete { .. } => {}
            NextObject::NotAnObject => {
                let text = "proto: syntax error (line 1:1): unexpected token, want an object";
                return Err(Status::new(Code::InvalidArgument, text));
            }
        }
    }
    match object {
        Some(object) => bounds.message(shape, &object),
        None if values.buffered_bytes() > 0 => {
            Err(Status::new(Code::InvalidArgument, "unexpected EOF"))
        }
        None => Ok(Bytes::new()),
    }
}

/// The messages of a stream: a sequence of JSON objects.
pub(crate) struct JsonRequests<B> {
    limits: BodyLimits,
    method: &'static Method,
    shape: &'static Shape,
    counters: Rc<GrpcCounters>,
    values: ObjectSplitter,
    reservation: Reservation,
    /// `None` once the body has ended or contained invalid JSON. After invalid JSON the call
    /// continues as if the client had closed its side, as in etcd's gateway.
    body: Option<B>,
}

impl<B> JsonRequests<B> {
    pub(crate) fn new(
        bounds: &BodyLimits,
        method: &'static Method,
        shape: &'static Shape,
        counters: &Rc<GrpcCounters>,
        body: B,
    ) -> JsonRequests<B> {
        JsonRequests {
            limits: bounds.clone(),
            method,
            shape,
            counters: Rc::clone(counters),
            values: ObjectSplitter::default(),
            reservation: bounds.budget.reservation(),
            body: Some(body),
        }
    }

    /// Returns the next message that has arrived completely.
    fn next_buffered(&mut self) -> Option<Result<Bytes, Status>> {
        self.body.as_ref()?;
        let object = match self.values.next_object() {
            NextObject::Object(object) => object,
            NextObject::Incomplete { .. } => return None,
            NextObject::NotAnObject => {
                self.body = None;
                return None;
            }
        };
        // Cannot fail, because the reservation only shrinks.
        let _ = self.reservation.resize(self.values.buffered_bytes());
        let message = self.limits.message(self.shape, &object);
        if let Ok(message) = &message {
            self.counters.received(self.method, message.len());
        }
        Some(message)
    }

    fn take(&mut self, piece: &[u8]) -> Result<(), Status> {
        let total = self.values.buffered_bytes() + piece.len();
        if total > self.limits.text {
            return Err(too_long(total, self.limits.text));
        }
        self.reservation.resize(total)?;
        self.values.add(piece);
        Ok(())
    }
}

impl<B: Body<Data = Bytes> + Unpin + 'static> RequestMessages for JsonRequests<B> {
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        loop {
            match self.next_buffered() {
                Some(Err(status)) if status.code == Code::InvalidArgument => self.body = None,
                Some(message) => return Poll::Ready(Some(message)),
                None => {}
            }
            let Some(body) = &mut self.body else { return Poll::Ready(None) };
            let frame = match Pin::new(body).poll_frame(cx) {
                Poll::Ready(frame) => frame,
                Poll::Pending => {
                    return self.reservation.poll_revoked(cx).map(|lost| Some(Err(lost)));
                }
            };
            match frame {
                None => self.body = None,
                Some(Err(_)) => return Poll::Ready(Some(Err(cancelled()))),
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data()
                        && let Err(status) = self.take(&data)
                    {
                        return Poll::Ready(Some(Err(status)));
                    }
                }
            }
        }
    }
}
