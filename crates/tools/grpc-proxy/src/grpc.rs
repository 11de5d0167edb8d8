//! gRPC framing over HTTP/2, as far as a proxy needs it: most bodies are passed on unchanged.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};
use http::header::{CONTENT_TYPE, TE};
use http::{HeaderMap, HeaderValue, Response};
use http_body::{Body as _, Frame};
use hyper::body::Incoming;
use mainstay_grpc::{Code, Encoding, PREFIX_BYTES, Status, first_message, message, trailers};
use mainstay_protection::Limit;
use mainstay_proto::Message;

use crate::metrics::CallMetrics;
use crate::outbox::{Outbox, Reader};

const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");

/// Trailers of a call that failed. If the cluster sent them, the client gets them unchanged.
#[derive(Clone, Debug)]
pub(crate) struct Refusal(pub(crate) HeaderMap);

impl From<Status> for Refusal {
    fn from(status: Status) -> Refusal {
        Refusal(trailers(&Err(status)))
    }
}

impl Refusal {
    /// Returns code and text, if they are valid.
    pub(crate) fn status(&self) -> Status {
        let text = |name| self.0.get(name).and_then(|value: &HeaderValue| value.to_str().ok());
        let number = text("grpc-status").and_then(|digits| digits.parse::<usize>().ok());
        let code = number.and_then(|number| Code::ALL.get(number).copied());
        Status::new(code.unwrap_or(Code::Unknown), text("grpc-message").unwrap_or("").to_owned())
    }
}

/// Returns an uncompressed message with its prefix.
pub(crate) fn framed(parts: &[&[u8]]) -> Bytes {
    let len: usize = parts.iter().map(|part| part.len()).sum();
    let mut out = prefix(len, len);
    parts.iter().for_each(|part| out.extend_from_slice(part));
    out.freeze()
}

/// Returns the prefix and the beginning of a message, whose other `rest` bytes follow separately.
pub(crate) fn framed_before(beginning: &[u8], rest: usize) -> Bytes {
    let mut out = prefix(beginning.len() + rest, beginning.len());
    out.extend_from_slice(beginning);
    out.freeze()
}

/// Returns the prefix in a buffer with `capacity` bytes for the message.
fn prefix(len: usize, capacity: usize) -> BytesMut {
    let mut out = BytesMut::with_capacity(PREFIX_BYTES + capacity);
    out.extend_from_slice(&mainstay_grpc::prefix(len));
    out
}

/// Body of a response to a client or of a request to the cluster.
pub(crate) enum Body {
    /// One complete message, and the trailers.
    Whole(Option<Bytes>, Option<HeaderMap>),
    /// One complete message whose bytes are reserved until it is sent.
    Reserved(
        Option<Bytes>,
        Option<HeaderMap>,
        #[expect(dead_code, reason = "dropped with it")] Reservation,
    ),
    /// Endless stream of the proxy's own requests to the cluster.
    Requests(Reader),
    /// Response of the cluster, which is passed on to a client.
    Response(Incoming, CallMetrics),
    /// Messages from an outbox.
    Outbox(Reader, CallMetrics),
}

impl http_body::Body for Body {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        match &mut *self {
            Body::Whole(data, trailers) | Body::Reserved(data, trailers, _) => {
                let data = data.take().map(Frame::data);
                Poll::Ready(data.or_else(|| trailers.take().map(Frame::trailers)).map(Ok))
            }
            Body::Requests(reader) => {
                reader.poll_next(cx).map(|next| Some(Ok(Frame::data(next?.ok()?))))
            }
            Body::Response(body, call_metrics) => {
                Pin::new(body).poll_frame(cx).map(|frame| match frame? {
                    Ok(frame) => {
                        if let Some(trailers) = frame.trailers_ref() {
                            call_metrics.end(trailers);
                        }
                        Some(Ok(frame))
                    }
                    Err(_) if call_metrics.has_ended() => None,
                    // Report a broken stream as a status, from which clients know whether to retry.
                    Err(error) => {
                        let trailers = trailers(&Err(lost(&error)));
                        call_metrics.end(&trailers);
                        Some(Ok(Frame::trailers(trailers)))
                    }
                })
            }
            Body::Outbox(reader, call_metrics) => reader.poll_next(cx).map(|next| match next {
                Some(Ok(message)) => Some(Ok(Frame::data(message))),
                Some(Err(trailers)) => {
                    call_metrics.end(&trailers);
                    Some(Ok(Frame::trailers(trailers)))
                }
                None => None,
            }),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Body::Whole(data, trailers) | Body::Reserved(data, trailers, _) => {
                data.is_none() && trailers.is_none()
            }
            Body::Requests(_) | Body::Response(..) | Body::Outbox(..) => false,
        }
    }
}

/// Returns the status for a connection that broke during a call.
pub(crate) fn lost(error: &dyn std::error::Error) -> Status {
    let why = error.source().map_or_else(|| error.to_string(), ToString::to_string);
    Status::new(Code::Unavailable, format!("the connection to the member was lost: {why}"))
}

/// Returns a response with one message.
pub(crate) fn respond(
    message: &[u8],
    mut call_metrics: CallMetrics,
    budget: &ByteBudget,
) -> Response<Body> {
    let mut held = budget.reserve();
    if let Err(status) = held.resize(message.len()) {
        return refuse(&status.into(), Some(call_metrics));
    }
    let trailers = trailers(&Ok(()));
    call_metrics.end(&trailers);
    with_type(Body::Reserved(Some(framed(&[message])), Some(trailers), held))
}

/// Returns the response of a failed call: HTTP headers that contain the trailers, without a body.
pub(crate) fn refuse(refusal: &Refusal, call_metrics: Option<CallMetrics>) -> Response<Body> {
    if let Some(mut call_metrics) = call_metrics {
        call_metrics.end(&refusal.0);
    }
    let mut response = with_type(Body::Whole(None, None));
    for (name, value) in &refusal.0 {
        response.headers_mut().append(name, value.clone());
    }
    response
}

/// Returns a response with the messages of `outbox`.
pub(crate) fn stream(outbox: &Rc<Outbox>, call_metrics: CallMetrics) -> Response<Body> {
    with_type(Body::Outbox(Reader::new(outbox), call_metrics))
}

fn with_type(body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, GRPC);
    response
}

/// Bytes that one client may always reserve, whatever others hold.
const GUARANTEED_BYTES: usize = 64 << 10;

/// Byte budget for the messages of all clients.
#[derive(Clone)]
pub(crate) struct ByteBudget {
    max: usize,
    used: Rc<Cell<usize>>,
}

/// Reservation in a [`ByteBudget`], released when dropped.
pub(crate) struct Reservation {
    budget: ByteBudget,
    bytes: usize,
}

impl ByteBudget {
    /// Returns a budget of `max` bytes.
    pub(crate) fn new(max: usize) -> ByteBudget {
        ByteBudget { max, used: Rc::default() }
    }

    fn free_bytes(&self) -> usize {
        self.max.saturating_sub(self.used.get()).max(GUARANTEED_BYTES)
    }

    /// Returns an empty reservation.
    pub(crate) fn reserve(&self) -> Reservation {
        Reservation { budget: self.clone(), bytes: 0 }
    }
}

impl Reservation {
    /// Changes the size of the reservation.
    ///
    /// # Errors
    /// The budget is used up.
    pub(crate) fn resize(&mut self, bytes: usize) -> Result<(), Status> {
        let all = self.budget.used.get() - self.bytes + bytes;
        if all > self.budget.max && bytes > self.bytes.max(GUARANTEED_BYTES) {
            Limit::ProxyBytes.refuse("");
            let text = "the proxy holds too much for its clients; try again later";
            return Err(Status::new(Code::ResourceExhausted, text));
        }
        self.budget.used.set(all);
        self.bytes = bytes;
        Ok(())
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.budget.used.set(self.budget.used.get() - self.bytes);
    }
}

/// Reader for the messages of a body, in order.
pub(crate) struct Messages {
    body: Incoming,
    encoding: Encoding,
    bytes_max: usize,
    /// Reservation for received bytes, if they have a limit.
    reservation: Option<Reservation>,
    partial_bytes: BytesMut,
    trailers: Option<HeaderMap>,
}

impl Messages {
    /// Returns a reader for uncompressed messages of up to `bytes_max`.
    pub(crate) fn new(body: Incoming, bytes_max: usize) -> Messages {
        Messages {
            body,
            encoding: Encoding::Identity,
            bytes_max,
            reservation: None,
            partial_bytes: BytesMut::new(),
            trailers: None,
        }
    }

    /// Also reads messages that are compressed with `encoding`.
    pub(crate) fn with_encoding(self, encoding: Encoding) -> Messages {
        Messages { encoding, ..self }
    }

    /// Reserves the bytes of incomplete messages in `budget`.
    pub(crate) fn with_budget(self, budget: &ByteBudget) -> Messages {
        Messages { reservation: Some(budget.reserve()), ..self }
    }

    /// Returns the trailers, after the last message was read.
    pub(crate) fn trailers(&mut self) -> Option<HeaderMap> {
        self.trailers.take()
    }

    /// Returns the next message, or `None` after the last. Dropping the future loses no data.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        self.next_within(None).await
    }

    /// Like [`Messages::next`], but a compressed message may also grow to the free bytes of
    /// `budget`. The caller must reserve the message there.
    pub(crate) async fn next_within(
        &mut self,
        budget: Option<&ByteBudget>,
    ) -> Result<Option<Bytes>, Status> {
        loop {
            let free_bytes = budget.map_or(0, ByteBudget::free_bytes);
            let message =
                split_message(&mut self.partial_bytes, self.encoding, self.bytes_max, free_bytes)?;
            if let Some(held) = &mut self.reservation {
                held.resize(self.partial_bytes.len())?;
            }
            if message.is_some() {
                return Ok(message);
            }
            match poll_fn(|cx| Pin::new(&mut self.body).poll_frame(cx)).await {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => self.partial_bytes.extend_from_slice(&data),
                    Err(frame) => self.trailers = frame.into_trailers().ok(),
                },
                Some(Err(error)) => return Err(lost(&error)),
                None if self.partial_bytes.is_empty() => return Ok(None),
                None => return Err(Status::internal("unexpected EOF")),
            }
        }
    }
}

/// Removes the first message from `waiting` if it is complete. A compressed message may grow by
/// [`Limit::CompressionRatio`], or to `free_bytes`.
fn split_message(
    waiting: &mut BytesMut,
    encoding: Encoding,
    bytes_max: usize,
    free_bytes: usize,
) -> Result<Option<Bytes>, Status> {
    let Some(len) = first_message(waiting, encoding, bytes_max)? else { return Ok(None) };
    let expanded_max = len.saturating_mul(Limit::CompressionRatio.size()).max(free_bytes);
    let message = message(waiting.split_to(len).freeze(), expanded_max.min(bytes_max));
    message.map(Some).inspect_err(|status| {
        if status.code == Code::ResourceExhausted && expanded_max < bytes_max {
            Limit::CompressionRatio.refuse("");
        }
    })
}

/// Returns the headers of the proxy's own calls.
pub(crate) fn own_headers() -> HeaderMap {
    let grpc = (CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    [grpc, (TE, HeaderValue::from_static("trailers"))].into_iter().collect()
}

/// Decodes a message.
pub(crate) fn read<M: Message + Default>(message: Bytes) -> Result<M, Refusal> {
    M::decode(message).map_err(|error| {
        let text = format!("grpc: failed to unmarshal the received message: {error}");
        Status::internal(text).into()
    })
}

#[cfg(test)]
mod tests {
    use bytes::BufMut as _;

    use super::*;

    #[test]
    fn messages_are_cut_where_they_end() {
        let mut waiting = BytesMut::new();
        let whole = [framed(&[b"one"]), framed(&[b"", b""]), framed(&[b"th", b"ree"])].concat();
        let mut messages = Vec::new();
        for byte in whole {
            waiting.put_u8(byte);
            messages.extend(split_message(&mut waiting, Encoding::Identity, 5, 0).expect("good"));
        }
        assert_eq!(messages, ["one", "", "three"]);
        waiting.extend_from_slice(&framed(&[b"longer"]));
        let refused = split_message(&mut waiting, Encoding::Identity, 5, 0).expect_err("too long");
        assert_eq!(refused.code, Code::ResourceExhausted);
        let refused =
            split_message(&mut BytesMut::from(&[1, 0, 0, 0, 0][..]), Encoding::Identity, 5, 0)
                .expect_err("compressed");
        assert_eq!(refused.code, Code::Internal);
    }
}
