//! Response bodies.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use http::HeaderMap;
use http_body::{Frame as HttpFrame, SizeHint};
use mainstay_connections::{InFlightGuard, RaftBody};
use mainstay_grpc::{PREFIX_BYTES, Status, errors, prefix, trailers};
use mainstay_types::limits::{
    STREAM_COALESCED_FRAME_BYTES_MAX, STREAM_COALESCED_MESSAGE_BYTES_MAX,
};
use mainstay_watch::Tail;
use tokio_util::task::AbortOnDropHandle;

use super::frame::Frame;
use super::unsent::{UnsentBytes, UnsentReservation};
use crate::api::{ResponsePieces, ResponseSink};
use crate::metrics::grpc::CallMetrics;

/// The body of any response that this server gives.
pub(crate) enum Body {
    /// No body: the headers contain everything.
    Empty,
    /// A plain HTTP body.
    Plain(Option<Frame>),
    /// One message, then trailers.
    Unary(Option<Frame>, Option<HeaderMap>),
    /// The start of one message, its other pieces, then trailers.
    Pieces(Option<Frame>, Option<Box<ResponsePieces>>),
    /// Messages that a handler sends while it runs, then trailers.
    Stream(Box<Streaming>),
    /// Lines of another protocol than gRPC.
    Lines(Box<dyn Lines>),
    /// A response of the raft handler, outside gRPC. Counted while it is open.
    Raft(RaftBody, #[expect(dead_code, reason = "dropped with the body")] InFlightGuard),
}

/// A stream of lines: messages of a handler as JSON, or events of the v2 API.
pub(crate) trait Lines {
    /// Returns the next line, including its newline, or `None` after the last.
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Frame>>;

    /// Returns whether the last line was taken.
    fn has_ended(&self) -> bool;
}

impl http_body::Body for Body {
    type Data = Frame;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<HttpFrame<Frame>, Infallible>>> {
        let frame = match &mut *self {
            Body::Empty => None,
            Body::Plain(data) => data.take().map(HttpFrame::data),
            Body::Unary(message, trailers) => match message.take() {
                Some(message) => Some(HttpFrame::data(message)),
                None => trailers.take().map(HttpFrame::trailers),
            },
            Body::Pieces(start, pieces) => match start.take() {
                Some(start) => Some(HttpFrame::data(start)),
                None => std::task::ready!(poll_piece(pieces, cx)),
            },
            Body::Stream(streaming) => return streaming.poll_frame(cx).map(|frame| frame.map(Ok)),
            Body::Lines(lines) => std::task::ready!(lines.poll_next(cx)).map(HttpFrame::data),
            Body::Raft(body, _) => {
                let frame = std::task::ready!(body.as_mut().poll_frame(cx));
                frame.map(|Ok(frame)| frame.map_data(Frame::plain))
            }
        };
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Body::Empty => true,
            Body::Plain(data) => data.is_none(),
            Body::Unary(message, trailers) => message.is_none() && trailers.is_none(),
            Body::Pieces(_, pieces) => pieces.is_none(),
            Body::Stream(streaming) => streaming.phase == Phase::Finished,
            Body::Lines(lines) => lines.has_ended(),
            Body::Raft(body, _) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Body::Plain(Some(data)) => SizeHint::with_exact(data.remaining() as u64),
            Body::Empty | Body::Plain(None) => SizeHint::with_exact(0),
            Body::Unary(..) | Body::Pieces(..) | Body::Stream(_) | Body::Lines(_) => {
                SizeHint::default()
            }
            Body::Raft(body, _) => body.size_hint(),
        }
    }
}

/// Returns the next piece of a message, or the trailers. Then `pieces` becomes `None`.
fn poll_piece(
    pieces: &mut Option<Box<ResponsePieces>>,
    cx: &mut Context<'_>,
) -> Poll<Option<HttpFrame<Frame>>> {
    let Some(unsent) = pieces else { return Poll::Ready(None) };
    Poll::Ready(Some(match std::task::ready!(unsent.poll_next(cx)) {
        Ok(Some(bytes)) => HttpFrame::data(Frame::plain(bytes)),
        end => {
            *pieces = None;
            HttpFrame::trailers(trailers(&end.map(drop)))
        }
    }))
}

type Handler = Pin<Box<dyn Future<Output = Result<(), Status>>>>;

/// A handler and its unsent messages. The handler is polled when the connection asks for more of
/// the response. So it needs no task and no channel, and a closed flow control window stops it.
/// A handler that waits for anything that other calls share needs [`Streaming::detach`].
pub(crate) struct Streaming {
    handler: Handler,
    queue: Rc<RefCell<ResponseQueue>>,
    metrics: CallMetrics,
    phase: Phase,
    /// Counts the response as open until this is dropped.
    in_flight: Option<InFlightGuard>,
}

/// Output of a handler.
pub(crate) enum HandlerOutput {
    /// A gRPC message with its prefix. Several messages if coalescing is on.
    Message(Frame),
    /// The result of the call.
    End(Result<(), Status>),
}

#[derive(PartialEq, Eq)]
enum Phase {
    Running,
    /// The handler has ended. Some of its messages may still be unsent.
    Ended(Result<(), Status>),
    Finished,
}

/// Messages that the connection has not taken yet.
#[derive(Default)]
struct ResponseQueue {
    frames: VecDeque<Frame>,
    /// Small messages after `frames`, which will be sent as one frame.
    coalesced: Option<(BytesMut, UnsentReservation)>,
    /// Whether a frame may contain several messages.
    coalesces: bool,
    sent: u64,
    /// Waker of the connection, while it waits for a handler that has a task of its own.
    reader: Option<Waker>,
}

impl ResponseQueue {
    fn is_empty(&self) -> bool {
        self.frames.is_empty() && self.coalesced.is_none()
    }

    fn push(&mut self, head: Bytes, tail: Tail, unread: &UnsentBytes) {
        self.sent += 1;
        self.reader.take().into_iter().for_each(Waker::wake);
        let len = head.len() + tail.remaining();
        let part = unread.count(PREFIX_BYTES + len);
        if !self.coalesces || len > STREAM_COALESCED_MESSAGE_BYTES_MAX {
            self.close();
            return self.frames.push_back(Frame::message(head, tail).with_unsent(part));
        }
        if self
            .coalesced
            .as_ref()
            .is_some_and(|(all, _)| all.len() >= STREAM_COALESCED_FRAME_BYTES_MAX)
        {
            self.close();
        }
        let all = match &mut self.coalesced {
            Some((all, before)) => {
                before.merge(part);
                all
            }
            // Most messages are sent alone, so the buffer starts with room for one.
            none => &mut none.insert((BytesMut::with_capacity(PREFIX_BYTES + len), part)).0,
        };
        all.reserve(PREFIX_BYTES + len);
        all.put_slice(&prefix(len));
        all.put_slice(&head);
        all.put(tail);
    }

    /// Ends the frame of coalesced messages.
    fn close(&mut self) {
        if let Some((all, part)) = self.coalesced.take() {
            self.frames.push_back(Frame::plain(all.freeze()).with_unsent(part));
        }
    }

    fn pop(&mut self) -> Option<Frame> {
        if self.frames.is_empty() {
            self.close();
        }
        self.frames.pop_front()
    }
}

/// The response sink of one call.
pub(crate) struct Sink {
    queue: Rc<RefCell<ResponseQueue>>,
    unsent_bytes: UnsentBytes,
}

/// The receiving end of a [`Sink`].
pub(crate) struct ResponseReceiver(Rc<RefCell<ResponseQueue>>);

impl ResponseReceiver {
    pub(crate) fn new() -> (Sink, ResponseReceiver) {
        let waiting = Rc::new(RefCell::new(ResponseQueue::default()));
        (
            Sink { queue: Rc::clone(&waiting), unsent_bytes: UnsentBytes::default() },
            ResponseReceiver(waiting),
        )
    }
}

impl ResponseSink for Sink {
    async fn send_parts(&mut self, head: Bytes, tail: Tail) {
        poll_fn(|cx| self.unsent_bytes.poll_capacity(cx)).await;
        self.queue.borrow_mut().push(head, tail, &self.unsent_bytes);
    }
}

impl Streaming {
    pub(crate) fn new(
        handler: Handler,
        receiver: ResponseReceiver,
        call_metrics: CallMetrics,
    ) -> Streaming {
        Streaming {
            handler,
            queue: receiver.0,
            metrics: call_metrics,
            phase: Phase::Running,
            in_flight: None,
        }
    }

    /// Moves the handler to a task, where it runs until its sink is full. A handler that is not
    /// polled would keep its permits, and its place in the lines for them, while its client reads
    /// nothing.
    pub(crate) fn detach(mut self) -> Streaming {
        let mut task = AbortOnDropHandle::new(tokio::task::spawn_local(self.handler));
        let queue = Rc::clone(&self.queue);
        self.handler = Box::pin(poll_fn(move |cx| {
            queue.borrow_mut().reader = Some(cx.waker().clone());
            let ended = std::task::ready!(Pin::new(&mut task).poll(cx));
            Poll::Ready(ended.unwrap_or_else(|_| Err(errors::STOPPED.status())))
        }));
        self
    }

    /// Counts the response as open for as long as it lasts.
    pub(crate) fn count_in_flight(&mut self, open: InFlightGuard) {
        self.in_flight = Some(open);
    }

    /// Turns coalescing on: small messages that wait together are sent as one frame. A frame costs
    /// HTTP/2 more than a small message does, and frame boundaries mean nothing to gRPC.
    pub(crate) fn coalesce(&mut self) {
        self.queue.borrow_mut().coalesces = true;
    }

    /// Runs the handler until it has sent a message or ended. If it ended without a message,
    /// returns its status, for a response that consists of trailers only.
    pub(crate) async fn first(&mut self) -> Option<Result<(), Status>> {
        poll_fn(|cx| self.poll_first(cx)).await
    }

    fn poll_first(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<(), Status>>> {
        self.poll_handler(cx);
        if !self.queue.borrow().is_empty() {
            return Poll::Ready(None);
        }
        match &self.phase {
            Phase::Running => Poll::Pending,
            Phase::Ended(result) => Poll::Ready(Some(result.clone())),
            Phase::Finished => Poll::Ready(None),
        }
    }

    fn poll_handler(&mut self, cx: &mut Context<'_>) {
        if self.phase != Phase::Running {
            return;
        }
        if let Poll::Ready(result) = self.handler.as_mut().poll(cx) {
            self.metrics.end(&result);
            self.phase = Phase::Ended(result);
        }
    }

    fn take(&mut self) -> Option<Frame> {
        let frame = self.queue.borrow_mut().pop()?;
        self.metrics.sent(std::mem::take(&mut self.queue.borrow_mut().sent));
        self.metrics.sent_bytes(frame.remaining() as u64);
        Some(frame)
    }

    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<HttpFrame<Frame>>> {
        self.poll_next(cx).map(|sent| {
            sent.map(|sent| match sent {
                HandlerOutput::Message(frame) => HttpFrame::data(frame),
                HandlerOutput::End(result) => HttpFrame::trailers(trailers(&result)),
            })
        })
    }

    /// Returns the next output of the handler, or `None` after its end.
    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<HandlerOutput>> {
        if self.queue.borrow().is_empty() {
            self.poll_handler(cx);
        }
        if let Some(frame) = self.take() {
            return Poll::Ready(Some(HandlerOutput::Message(frame)));
        }
        match std::mem::replace(&mut self.phase, Phase::Finished) {
            Phase::Running => {
                self.phase = Phase::Running;
                Poll::Pending
            }
            Phase::Ended(result) => Poll::Ready(Some(HandlerOutput::End(result))),
            Phase::Finished => Poll::Ready(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use mainstay_grpc::method::Rpc;

    use super::*;
    use crate::metrics::grpc::{GrpcCounters, ShardCounters};

    fn frames(gathers: bool, lengths: &[usize]) -> Vec<Vec<u8>> {
        let mut waiting = ResponseQueue { coalesces: gathers, ..ResponseQueue::default() };
        let unread = UnsentBytes::default();
        for (n, len) in lengths.iter().enumerate() {
            let head = vec![n as u8; len / 3];
            let tail = vec![n as u8; len - len / 3];
            waiting.push(head.into(), Bytes::from(tail).into(), &unread);
        }
        assert_eq!(waiting.sent, lengths.len() as u64);
        let frames = std::iter::from_fn(|| waiting.pop());
        frames.map(|mut frame| frame.copy_to_bytes(frame.remaining()).into()).collect()
    }

    #[test]
    fn small_messages_that_wait_together_leave_as_one_frame() {
        let lengths = [10, 0, 2_000, STREAM_COALESCED_MESSAGE_BYTES_MAX + 1, 7, 8];
        let [all, alone] = [true, false].map(|gathers| frames(gathers, &lengths));
        assert_eq!(all.iter().map(Vec::len).collect::<Vec<_>>(), [2_025, 2_054, 25]);
        assert_eq!(alone.len(), lengths.len());
        assert_eq!(all.concat(), alone.concat());
    }

    #[tokio::test]
    async fn a_detached_handler_goes_on_while_nobody_takes_its_messages() {
        let (mut sink, receiver) = ResponseReceiver::new();
        let (done, is_done) = tokio::sync::oneshot::channel();
        let handler = Box::pin(async move {
            sink.send(Bytes::new()).await;
            tokio::task::yield_now().await;
            done.send(()).map_err(|()| Status::internal("nobody waits"))
        });
        let counters = GrpcCounters::new(ShardCounters::new(false).into());
        let metrics = CallMetrics::start(&counters, Rpc::Observe.method());
        let test = async {
            let mut streaming = Streaming::new(handler, receiver, metrics).detach();
            assert_eq!(streaming.first().await, None);
            tokio::time::timeout(mainstay_testing::TIMEOUT, is_done).await.unwrap().unwrap();
        };
        tokio::task::LocalSet::new().run_until(test).await;
    }

    #[test]
    fn a_frame_is_closed_when_it_is_long() {
        let all = frames(true, &[1_000; 100]);
        assert_eq!(all.concat().len(), 100 * 1_005);
        assert!(all.iter().all(|frame| frame.len() < STREAM_COALESCED_FRAME_BYTES_MAX + 1_005));
        assert_eq!(all.len(), 7);
    }
}
