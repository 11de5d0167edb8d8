//! One simulated HTTP/2 connection: what its client sends and reads, and what h2 does with that.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body, Frame};
use mainstay_types::limits::{FRAMES_PER_POLL_MAX, SMALL_MESSAGE_BYTES_MAX};
use tokio::time::{Instant, sleep, sleep_until};

use super::heap::{Allocation, Heap};
use super::scenario::{Client, Freeze};
use crate::admission::FramePoll;
use crate::{ConnectionAdmission, STREAM_WINDOW_BYTES};

const FRAME_BYTES: usize = 16 << 10;
/// What the kernel accepts while the member does not read.
const SOCKET_BUFFER_BYTES: usize = 256 << 10;
/// The steps in which a client's reading becomes visible.
const READ_STEP_BYTES: usize = 128 << 10;

/// Stands in for all data, so that the simulation copies none.
pub(super) static ZEROS: [u8; 2 << 20] = [0; 2 << 20];

pub(super) struct Connection {
    pub(super) admission: Rc<ConnectionAdmission>,
    pub(super) client: Client,
    heap: Heap,
    /// When the client will have sent all data that the member has read so far.
    sent_until: Cell<Instant>,
    /// Taken by each response in turn.
    output: tokio::sync::Mutex<()>,
    /// The task that reads the socket, while all requests wait for flow control.
    blocked_reader: RefCell<Option<Waker>>,
}

/// The data of one request, on its way from the client to the call.
pub(super) struct Stream {
    /// What the client has yet to send.
    unsent_bytes: usize,
    /// The lengths of the frames that h2 holds, and their memory.
    frames: VecDeque<usize>,
    buffered_bytes: usize,
    memory: Allocation,
    waiting_call: Option<Waker>,
    /// Whether the call has ended, so that h2 discards its data.
    is_reset: bool,
}

/// The member's end of a [`Stream`].
pub(super) struct RequestBody {
    stream: Rc<RefCell<Stream>>,
    connection: Rc<Connection>,
}

impl Connection {
    pub(super) fn new(admission: ConnectionAdmission, client: Client, heap: &Heap) -> Connection {
        Connection {
            admission: Rc::new(admission),
            client,
            heap: heap.clone(),
            sent_until: Cell::new(Instant::now()),
            output: tokio::sync::Mutex::new(()),
            blocked_reader: RefCell::default(),
        }
    }

    /// Reads one round of the client's requests from the socket, as `FloodGuard` and h2 do. Calls
    /// `start_call` when the headers of one arrive.
    pub(super) async fn read_requests(self: &Rc<Self>, mut start_call: impl FnMut(RequestBody)) {
        let mut streams = VecDeque::new();
        let mut unopened_count = self.client.call_count;
        let mut frames_in_poll = 0;
        loop {
            poll_fn(|cx| self.admission.poll_read_capacity(cx)).await;
            if unopened_count > 0 && (self.client.interleaves || streams.is_empty()) {
                unopened_count -= 1;
                let stream = Rc::new(RefCell::new(self.open_stream()));
                start_call(RequestBody { stream: Rc::clone(&stream), connection: Rc::clone(self) });
                streams.push_front(stream);
                yield_to_other_tasks().await;
            }

            // A client sends nothing more for a call that has been refused.
            while streams.pop_front_if(|stream| stream.borrow().is_reset).is_some() {}
            let is_open = |stream: &Rc<RefCell<Stream>>| stream.borrow().has_window();
            let Some(index) = streams.iter().position(is_open) else {
                if streams.is_empty() && unopened_count > 0 {
                    continue;
                }
                self.admission.incoming.borrow_mut().record_empty_socket();
                if streams.is_empty() {
                    return;
                }
                self.wait_for_window().await;
                continue;
            };

            let stream = streams.remove(index).expect("the index was just found");
            let len = stream.borrow().unsent_bytes.min(FRAME_BYTES);
            self.wait_for_data(len).await;
            let is_restricted = self.receive_frame(&mut stream.borrow_mut(), len);
            let has_more = stream.borrow().unsent_bytes > 0;
            streams.extend(has_more.then_some(stream));

            frames_in_poll += 1;
            if is_restricted || frames_in_poll >= FRAMES_PER_POLL_MAX {
                frames_in_poll = 0;
                yield_to_other_tasks().await;
            }
        }
    }

    fn open_stream(&self) -> Stream {
        let divisor = if self.client.freeze == Some(Freeze::Sending) { 2 } else { 1 };
        Stream {
            unsent_bytes: self.client.call.request_bytes / divisor,
            frames: VecDeque::new(),
            buffered_bytes: 0,
            memory: self.heap.allocate(0),
            waiting_call: None,
            is_reset: false,
        }
    }

    async fn wait_for_window(&self) {
        let mut has_waited = false;
        poll_fn(|cx| {
            *self.blocked_reader.borrow_mut() = Some(cx.waker().clone());
            if std::mem::replace(&mut has_waited, true) { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    async fn wait_for_data(&self, len: usize) {
        let now = Instant::now();
        let buffer_duration = self.transfer_time(SOCKET_BUFFER_BYTES);
        let earliest = now.checked_sub(buffer_duration).unwrap_or(now);
        let arrival = self.sent_until.get().max(earliest) + self.transfer_time(len);
        self.sent_until.set(arrival);
        if arrival > now {
            self.admission.incoming.borrow_mut().record_empty_socket();
            sleep_until(arrival).await;
        }
    }

    /// Returns whether the call must run before the next frame is read.
    fn receive_frame(&self, stream: &mut Stream, len: usize) -> bool {
        self.admission.record_request_data(len, true);
        if stream.is_reset {
            // The client learns of the reset after this frame.
            stream.unsent_bytes = 0;
        } else {
            stream.unsent_bytes -= len;
            stream.buffered_bytes += len;
            stream.frames.push_back(len);
            stream.memory.grow(len);
            if let Some(call) = stream.waiting_call.take() {
                call.wake();
            }
        }
        self.admission.must_yield_after_frame(len)
    }

    /// Waits until the client has read a response, and reports each step to `on_progress`.
    pub(super) async fn write_response(&self, len: usize, on_progress: impl Fn(usize)) {
        if self.client.freeze == Some(Freeze::Reading) {
            return std::future::pending().await;
        }
        if len <= SMALL_MESSAGE_BYTES_MAX {
            return;
        }

        for start in (0..len).step_by(READ_STEP_BYTES) {
            let step_len = READ_STEP_BYTES.min(len - start);
            let _output = self.output.lock().await;
            sleep(self.transfer_time(step_len)).await;
            on_progress(step_len);
        }
    }

    fn transfer_time(&self, bytes: usize) -> Duration {
        Duration::from_nanos(bytes as u64 * 1_000_000_000 / self.client.bytes_per_second as u64)
    }

    fn wake_reader(&self) {
        if let Some(reader) = self.blocked_reader.take() {
            reader.wake();
        }
    }
}

impl Stream {
    fn has_window(&self) -> bool {
        self.buffered_bytes + FRAME_BYTES <= STREAM_WINDOW_BYTES as usize
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = ();

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> FramePoll<Self> {
        let mut stream = self.stream.borrow_mut();
        let Some(len) = stream.frames.pop_front() else {
            stream.waiting_call = Some(cx.waker().clone());
            return Poll::Pending;
        };
        stream.buffered_bytes -= len;
        stream.memory.shrink(len);
        self.connection.wake_reader();
        Poll::Ready(Some(Ok(Frame::data(Bytes::from_static(&ZEROS[..len])))))
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        let mut stream = self.stream.borrow_mut();
        let buffered_bytes = std::mem::take(&mut stream.buffered_bytes);
        stream.memory.shrink(buffered_bytes);
        stream.is_reset = true;
        self.connection.wake_reader();
    }
}

/// Unlike tokio's own, this never lets the paused clock advance.
async fn yield_to_other_tasks() {
    let mut has_yielded = false;
    poll_fn(|cx| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
