//! Response bodies.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use http::HeaderMap;
use http_body::{Frame as HttpFrame, SizeHint};
use mainstay_connections::{InFlightGuard, RaftBody};
use mainstay_env_os::threads;
use mainstay_grpc::{PREFIX_BYTES, Status, encode_prefix, encode_trailers, errors};
use mainstay_types::limits::{
    STREAM_COALESCED_FRAME_BYTES_MAX, STREAM_COALESCED_MESSAGE_BYTES_MAX,
};
use mainstay_watch::MessageTail;
use tokio_util::task::AbortOnDropHandle;

use super::frame::ResponseFrame;
use super::unsent::{UnsentBytes, UnsentReservation};
use crate::api::{ResponseChunks, ResponseSink};
use crate::metrics::grpc::CallMetrics;

/// The body type of all responses that this server sends.
pub(crate) enum ResponseBody {
    /// No body: the headers contain everything.
    Empty,
    /// A plain HTTP body.
    Plain(Option<ResponseFrame>),
    /// One message, then trailers.
    Unary(Option<ResponseFrame>, Option<HeaderMap>),
    /// The first chunk of a large message, its remaining chunks, then trailers.
    Chunked(Option<ResponseFrame>, Option<Box<ResponseChunks>>),
    /// Messages that a handler sends while it runs, then trailers.
    Stream(Box<StreamingCall>),
    /// A streamed JSON response of the gateway or the v2 API.
    Lines(Box<dyn LineSource>),
    /// A response of the Raft HTTP handler, which counts as in flight until it is dropped.
    Raft(RaftBody, #[expect(dead_code, reason = "dropped with the body")] InFlightGuard),
}

/// A stream of lines: messages of a handler as JSON, or events of the v2 API.
pub(crate) trait LineSource {
    /// Returns the next line, including its newline, or `None` after the last.
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<ResponseFrame>>;

    /// Returns whether the last line has been consumed.
    fn is_finished(&self) -> bool;
}

impl http_body::Body for ResponseBody {
    type Data = ResponseFrame;
    type Error = !;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<HttpFrame<ResponseFrame>, !>>> {
        let frame = match &mut *self {
            ResponseBody::Empty => None,
            ResponseBody::Plain(data) => data.take().map(HttpFrame::data),
            ResponseBody::Unary(message, trailers) => match message.take() {
                Some(message) => Some(HttpFrame::data(message)),
                None => trailers.take().map(HttpFrame::trailers),
            },
            ResponseBody::Chunked(first_chunk, chunks) => match first_chunk.take() {
                Some(first_chunk) => Some(HttpFrame::data(first_chunk)),
                None => std::task::ready!(poll_chunk(chunks, cx)),
            },
            ResponseBody::Stream(streaming) => {
                return streaming.poll_frame(cx).map(|frame| frame.map(Ok));
            }
            ResponseBody::Lines(lines) => {
                std::task::ready!(lines.poll_next(cx)).map(HttpFrame::data)
            }
            ResponseBody::Raft(body, _) => {
                let frame = std::task::ready!(body.as_mut().poll_frame(cx));
                frame.map(|Ok(frame)| frame.map_data(ResponseFrame::plain))
            }
        };
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        match self {
            ResponseBody::Empty => true,
            ResponseBody::Plain(data) => data.is_none(),
            ResponseBody::Unary(message, trailers) => message.is_none() && trailers.is_none(),
            ResponseBody::Chunked(_, chunks) => chunks.is_none(),
            ResponseBody::Stream(streaming) => streaming.phase == StreamPhase::Finished,
            ResponseBody::Lines(lines) => lines.is_finished(),
            ResponseBody::Raft(body, _) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            ResponseBody::Plain(Some(data)) => SizeHint::with_exact(data.remaining() as u64),
            ResponseBody::Empty | ResponseBody::Plain(None) => SizeHint::with_exact(0),
            ResponseBody::Unary(..)
            | ResponseBody::Chunked(..)
            | ResponseBody::Stream(_)
            | ResponseBody::Lines(_) => SizeHint::default(),
            ResponseBody::Raft(body, _) => body.size_hint(),
        }
    }
}

/// Returns the next chunk of a message. After the last one, returns trailers and clears `chunks`.
fn poll_chunk(
    chunks: &mut Option<Box<ResponseChunks>>,
    cx: &mut Context<'_>,
) -> Poll<Option<HttpFrame<ResponseFrame>>> {
    let Some(unsent_chunks) = chunks else { return Poll::Ready(None) };
    let result = match std::task::ready!(unsent_chunks.poll_next(cx)) {
        Ok(Some(chunk)) => return Poll::Ready(Some(HttpFrame::data(ResponseFrame::plain(chunk)))),
        Ok(None) => Ok(()),
        Err(status) => Err(status),
    };

    *chunks = None;
    Poll::Ready(Some(HttpFrame::trailers(encode_trailers(&result))))
}

type HandlerFuture = Pin<Box<dyn Future<Output = Result<(), Status>>>>;

/// The handler of a streaming call, together with its unsent messages.
///
/// The handler is polled only when the connection is ready to send more data. The handler therefore
/// needs no task or channel, and pauses while the flow control window is exhausted. A handler that
/// waits for a resource shared with other calls must use [`StreamingCall::detach`].
pub(crate) struct StreamingCall {
    handler: HandlerFuture,
    queue: Rc<RefCell<ResponseQueue>>,
    metrics: CallMetrics,
    phase: StreamPhase,
    /// Counts the response as in flight until it is dropped.
    in_flight: Option<InFlightGuard>,
}

/// Output of a handler.
pub(crate) enum HandlerOutput {
    /// A length-prefixed gRPC message, or several if coalescing is enabled.
    Message(ResponseFrame),
    /// The result of the call.
    End(Result<(), Status>),
}

#[derive(PartialEq, Eq)]
enum StreamPhase {
    Running,
    /// The handler has returned, but some of its messages may still be queued.
    Draining(Result<(), Status>),
    Finished,
}

/// Response messages that the connection has not consumed yet.
#[derive(Default)]
struct ResponseQueue {
    frames: VecDeque<ResponseFrame>,
    /// Small messages that were queued after those in `frames`. They will be sent as one frame.
    coalesced: Option<(BytesMut, UnsentReservation)>,
    /// Whether a frame may contain several messages.
    is_coalescing: bool,
    /// Number of messages pushed since the metrics were last updated.
    unreported_messages: u64,
    /// Wakes the connection when a detached handler pushes a message.
    reader_waker: Option<Waker>,
}

impl ResponseQueue {
    fn is_empty(&self) -> bool {
        self.frames.is_empty() && self.coalesced.is_none()
    }

    fn push(&mut self, head: Bytes, tail: MessageTail, unsent_bytes: &UnsentBytes) {
        self.unreported_messages += 1;
        if let Some(waker) = self.reader_waker.take() {
            waker.wake();
        }

        let message_len = head.len() + tail.remaining();
        let reservation = unsent_bytes.reserve(PREFIX_BYTES + message_len);
        if !self.is_coalescing || message_len > STREAM_COALESCED_MESSAGE_BYTES_MAX {
            self.flush_coalesced();
            self.frames
                .push_back(ResponseFrame::message(head, tail).with_unsent_reservation(reservation));
            return;
        }

        if let Some((buffer, _)) = &self.coalesced
            && buffer.len() >= STREAM_COALESCED_FRAME_BYTES_MAX
        {
            self.flush_coalesced();
        }
        let buffer = match &mut self.coalesced {
            Some((buffer, frame_reservation)) => {
                frame_reservation.merge(reservation);
                buffer
            }
            empty_slot => {
                // Most frames hold a single message, so allocate only enough for this one.
                let new_buffer = BytesMut::with_capacity(PREFIX_BYTES + message_len);
                let (buffer, _) = empty_slot.insert((new_buffer, reservation));
                buffer
            }
        };

        buffer.reserve(PREFIX_BYTES + message_len);
        buffer.put_slice(&encode_prefix(message_len));
        buffer.put_slice(&head);
        buffer.put(tail);
    }

    /// Moves the coalesced messages to the queue as one frame.
    fn flush_coalesced(&mut self) {
        if let Some((buffer, reservation)) = self.coalesced.take() {
            self.frames.push_back(
                ResponseFrame::plain(buffer.freeze()).with_unsent_reservation(reservation),
            );
        }
    }

    fn pop(&mut self) -> Option<ResponseFrame> {
        if self.frames.is_empty() {
            self.flush_coalesced();
        }
        self.frames.pop_front()
    }
}

/// The response sink of one call.
pub(crate) struct QueueSink {
    queue: Rc<RefCell<ResponseQueue>>,
    unsent_bytes: UnsentBytes,
}

/// The receiving end of a [`QueueSink`].
pub(crate) struct ResponseReceiver(Rc<RefCell<ResponseQueue>>);

impl ResponseReceiver {
    pub(crate) fn new() -> (QueueSink, ResponseReceiver) {
        let queue = Rc::new(RefCell::new(ResponseQueue::default()));
        let sink = QueueSink { queue: Rc::clone(&queue), unsent_bytes: UnsentBytes::default() };
        (sink, ResponseReceiver(queue))
    }
}

impl ResponseSink for QueueSink {
    async fn send_parts(&mut self, head: Bytes, tail: MessageTail) {
        poll_fn(|cx| self.unsent_bytes.poll_capacity(cx)).await;
        self.queue.borrow_mut().push(head, tail, &self.unsent_bytes);
    }
}

impl StreamingCall {
    pub(crate) fn new(
        handler: HandlerFuture,
        receiver: ResponseReceiver,
        call_metrics: CallMetrics,
    ) -> StreamingCall {
        StreamingCall {
            handler,
            queue: receiver.0,
            metrics: call_metrics,
            phase: StreamPhase::Running,
            in_flight: None,
        }
    }

    /// Moves the handler to its own task, where it runs until its sink is full. Otherwise a client
    /// that stops reading would leave the handler suspended while it holds shared permits or is
    /// queued for them.
    pub(crate) fn detach(mut self) -> StreamingCall {
        let mut task = AbortOnDropHandle::new(threads::spawn_local(self.handler));
        let queue = Rc::clone(&self.queue);
        self.handler = Box::pin(poll_fn(move |cx| {
            queue.borrow_mut().reader_waker = Some(cx.waker().clone());
            let join_result = std::task::ready!(Pin::new(&mut task).poll(cx));
            Poll::Ready(join_result.unwrap_or_else(|_| Err(errors::STOPPED.status())))
        }));
        self
    }

    /// Counts the response as in flight until the stream is dropped.
    pub(crate) fn count_in_flight(&mut self, guard: InFlightGuard) {
        self.in_flight = Some(guard);
    }

    /// Sends consecutive small messages in the queue as one frame. An HTTP/2 frame costs more than
    /// a small message does, and frame boundaries have no meaning in gRPC.
    pub(crate) fn enable_coalescing(&mut self) {
        self.queue.borrow_mut().is_coalescing = true;
    }

    /// Runs the handler until it has sent a message or returned. If it returned without sending a
    /// message, yields its status for a trailers-only response.
    pub(crate) async fn wait_for_first_output(&mut self) -> Option<Result<(), Status>> {
        poll_fn(|cx| self.poll_first_output(cx)).await
    }

    fn poll_first_output(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<(), Status>>> {
        self.poll_handler(cx);
        if !self.queue.borrow().is_empty() {
            return Poll::Ready(None);
        }

        match &self.phase {
            StreamPhase::Running => Poll::Pending,
            StreamPhase::Draining(result) => Poll::Ready(Some(result.clone())),
            StreamPhase::Finished => Poll::Ready(None),
        }
    }

    fn poll_handler(&mut self, cx: &mut Context<'_>) {
        if self.phase != StreamPhase::Running {
            return;
        }
        if let Poll::Ready(result) = self.handler.as_mut().poll(cx) {
            self.metrics.record_result(&result);
            self.phase = StreamPhase::Draining(result);
        }
    }

    fn pop_frame(&mut self) -> Option<ResponseFrame> {
        let frame = self.queue.borrow_mut().pop()?;
        let message_count = std::mem::take(&mut self.queue.borrow_mut().unreported_messages);
        self.metrics.record_sent_messages(message_count);
        self.metrics.record_sent_bytes(frame.remaining() as u64);
        Some(frame)
    }

    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<HttpFrame<ResponseFrame>>> {
        let output = std::task::ready!(self.poll_next(cx));
        Poll::Ready(output.map(|output| match output {
            HandlerOutput::Message(frame) => HttpFrame::data(frame),
            HandlerOutput::End(result) => HttpFrame::trailers(encode_trailers(&result)),
        }))
    }

    /// Returns the next output of the handler, or `None` after [`HandlerOutput::End`].
    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<HandlerOutput>> {
        if self.queue.borrow().is_empty() {
            self.poll_handler(cx);
        }
        if let Some(frame) = self.pop_frame() {
            return Poll::Ready(Some(HandlerOutput::Message(frame)));
        }

        match std::mem::replace(&mut self.phase, StreamPhase::Finished) {
            StreamPhase::Running => {
                self.phase = StreamPhase::Running;
                Poll::Pending
            }
            StreamPhase::Draining(result) => Poll::Ready(Some(HandlerOutput::End(result))),
            StreamPhase::Finished => Poll::Ready(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use mainstay_grpc::method::Rpc;

    use super::*;
    use crate::metrics::grpc::{GrpcCounters, ShardCounters};

    /// Queues messages of the given lengths and returns the resulting frames.
    fn encode_frames(is_coalescing: bool, lengths: &[usize]) -> Vec<Vec<u8>> {
        let mut queue = ResponseQueue { is_coalescing, ..ResponseQueue::default() };
        let unsent_bytes = UnsentBytes::default();
        for (index, len) in lengths.iter().enumerate() {
            let head = vec![index as u8; len / 3];
            let tail = vec![index as u8; len - len / 3];
            queue.push(head.into(), Bytes::from(tail).into(), &unsent_bytes);
        }
        assert_eq!(queue.unreported_messages, lengths.len() as u64);

        let frames = std::iter::from_fn(|| queue.pop());
        frames.map(|mut frame| frame.copy_to_bytes(frame.remaining()).into()).collect()
    }

    #[test]
    fn response_queue_coalesces_small_messages_into_one_frame() {
        let lengths = [10, 0, 2_000, STREAM_COALESCED_MESSAGE_BYTES_MAX + 1, 7, 8];
        let coalesced_frames = encode_frames(true, &lengths);
        let separate_frames = encode_frames(false, &lengths);

        assert_eq!(coalesced_frames.iter().map(Vec::len).collect::<Vec<_>>(), [2_025, 2_054, 25]);
        assert_eq!(separate_frames.len(), lengths.len());
        assert_eq!(coalesced_frames.concat(), separate_frames.concat());
    }

    #[tokio::test]
    async fn detached_handler_keeps_running_while_responses_are_unread() {
        let (mut sink, receiver) = ResponseReceiver::new();
        let (completion_tx, completion_rx) = tokio::sync::oneshot::channel();
        let handler = Box::pin(async move {
            sink.send(Bytes::new()).await;
            tokio::task::yield_now().await;
            completion_tx.send(()).map_err(|()| Status::internal("the receiver was dropped"))
        });
        let counters = GrpcCounters::new(ShardCounters::new(false).into());
        let metrics = CallMetrics::start(&counters, Rpc::Observe.method());

        let scenario = async {
            let mut streaming_call = StreamingCall::new(handler, receiver, metrics).detach();
            assert_eq!(streaming_call.wait_for_first_output().await, None);
            tokio::time::timeout(mainstay_testing::TIMEOUT, completion_rx).await.unwrap().unwrap();
        };
        tokio::task::LocalSet::new().run_until(scenario).await;
    }

    #[test]
    fn response_queue_splits_coalesced_frames_at_size_limit() {
        let frames = encode_frames(true, &[1_000; 100]);
        assert_eq!(frames.concat().len(), 100 * 1_005);
        assert!(frames.iter().all(|frame| frame.len() < STREAM_COALESCED_FRAME_BYTES_MAX + 1_005));
        assert_eq!(frames.len(), 7);
    }
}
