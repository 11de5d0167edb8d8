//! Reads messages from JSON bodies, with limits on the memory that unfinished bodies use.

use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::Body;
use mainstay_connections::MessageReservation;
use mainstay_grpc::method::Method;
use mainstay_grpc::{Code, Status};
use mainstay_limits::Limit;
use mainstay_proto::reflect::MessageDescriptor;
use mainstay_proto_json::{NextObject, ObjectSplitter, ReadError, read};
use mainstay_types::limits::UNKNOWN_LENGTH_BYTES_MAX;

use crate::api::RequestMessages;
use crate::metrics::grpc::GrpcCounters;

/// Limits for request bodies.
#[derive(Clone)]
pub(crate) struct BodyLimits {
    /// Maximum length of a message in bytes.
    pub(crate) message: usize,
    /// Maximum length of its JSON in bytes.
    pub(crate) text: usize,
}

impl BodyLimits {
    /// Makes limits for messages of up to `message` bytes. The JSON may be twice as long. Base64
    /// needs a third more than the bytes, and the rest is for field names and quotes. Larger JSON,
    /// with much white space or many escapes, must be sent over gRPC.
    pub(crate) fn new(message: usize) -> BodyLimits {
        BodyLimits { message, text: message.saturating_mul(2) }
    }

    fn message(&self, descriptor: &MessageDescriptor, text: &[u8]) -> Result<Bytes, Status> {
        match read(descriptor, text, self.message) {
            Ok(message) => Ok(message.into()),
            Err(ReadError::TooLong { .. }) => Err(too_long(text.len(), self.message)),
            Err(error) => Err(Status::new(Code::InvalidArgument, error.to_string())),
        }
    }
}

/// Returns the length to reserve for a text of unknown length, of which `received` bytes have
/// arrived. A text that is not small may be as long as `max`.
pub(crate) fn unknown_length(received: usize, max: usize) -> usize {
    const SMALL_TEXT_BYTES_MAX: usize = 16 << 10;
    if received > SMALL_TEXT_BYTES_MAX { max.min(UNKNOWN_LENGTH_BYTES_MAX) } else { 0 }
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
        let frame = tokio::time::timeout(Limit::HeaderSeconds.time(), next).await;
        let frame = frame.inspect_err(|_| Limit::HeaderSeconds.refuse(""));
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
    descriptor: &MessageDescriptor,
    mut body: B,
    whole: bool,
    mut held: MessageReservation,
) -> Result<Bytes, Status> {
    // A body whose announced length is too large is refused before it is read.
    let announced = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
    if announced > bounds.text {
        return Err(too_long(announced, bounds.text));
    }
    let mut values = ObjectSplitter::default();
    let mut object = None;
    let mut total = 0;
    while whole || object.is_none() {
        let length = if announced > 0 { announced } else { unknown_length(total, bounds.text) };
        held.reserve(length).await?;
        let Some(piece) = next_chunk(&mut body).await? else { break };
        total += piece.len();
        held.count_received(piece.len());
        if total > bounds.text {
            return Err(too_long(total, bounds.text));
        }
        if object.is_some() {
            continue;
        }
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
        Some(object) => bounds.message(descriptor, &object).map(|it| held.finish(it)),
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
    descriptor: MessageDescriptor,
    counters: Rc<GrpcCounters>,
    values: ObjectSplitter,
    reservation: MessageReservation,
    /// `None` once the body has ended or contained invalid JSON. After invalid JSON the call
    /// continues as if the client had closed its side, as in etcd's gateway.
    body: Option<B>,
}

impl<B> JsonRequests<B> {
    pub(crate) fn new(
        bounds: &BodyLimits,
        method: &'static Method,
        descriptor: MessageDescriptor,
        counters: &Rc<GrpcCounters>,
        body: B,
        reservation: MessageReservation,
    ) -> JsonRequests<B> {
        JsonRequests {
            limits: bounds.clone(),
            method,
            descriptor,
            counters: Rc::clone(counters),
            values: ObjectSplitter::default(),
            reservation,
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
        let message = self.limits.message(&self.descriptor, &object);
        let message = message.map(|it| self.reservation.finish(it));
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
        self.reservation.count_received(piece.len());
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
            let Some(body) = &mut self.body else {
                self.reservation.release();
                return Poll::Ready(None);
            };
            let length = unknown_length(self.values.buffered_bytes(), self.limits.text);
            ready!(self.reservation.poll_reserve(length, cx))?;
            match ready!(Pin::new(body).poll_frame(cx)) {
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
