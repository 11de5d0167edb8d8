//! Tests of the memory accounting for connections and messages, and of closing stalled connections.

use std::assert_matches;
use std::pin::pin;
use std::rc::Rc;
use std::task::Waker;

use bytes::Bytes;
use http_body::Body as _;
use mainstay_limits::memory::MemoryMeter;

use super::*;
use crate::MessageReservation;

const STALL_TIMEOUT: Duration = Duration::from_secs(5);
const MEMORY_LIMIT_BYTES: usize = 32 << 20;
/// The memory for all clients without credentials.
const UNTRUSTED_BYTES: usize = MEMORY_LIMIT_BYTES / 8;
const LARGE_MESSAGE_BYTES: usize = 1400 << 10;
const FRAME_BYTES: usize = 16 << 10;

fn new_connections<const N: usize>() -> [Rc<ConnectionAdmission>; N] {
    let limits = mainstay_limits::ClientLimits::for_tests();
    connections_with_budget(MemoryBudget::with_limit(limits, MEMORY_LIMIT_BYTES))
}

fn connections_with_budget<const N: usize>(budget: MemoryBudget) -> [Rc<ConnectionAdmission>; N] {
    let control = Arc::new(AdmissionControl::new(Arc::new(budget), N, STALL_TIMEOUT));
    std::array::from_fn(|_| Rc::new(ConnectionAdmission::new(&control, "")))
}

fn noop_context() -> Context<'static> {
    Context::from_waker(Waker::noop())
}

fn try_reserve_large_message(message: &mut MessageReservation) -> bool {
    message.poll_reserve(LARGE_MESSAGE_BYTES, &mut noop_context()) == Poll::Ready(Ok(()))
}

/// Leaves room for one large message from a client without credentials.
fn occupy_half_of_untrusted_memory(connection: &ConnectionAdmission) -> MemoryReservation {
    let other_client = ClientBudget::new(connection.client.budget(), "");
    other_client.force_reserve(MemoryAccount::Untrusted, UNTRUSTED_BYTES / 2)
}

/// Returns trusted connections, and a reservation that uses all free memory.
fn connections_under_pressure<const N: usize>() -> ([Rc<ConnectionAdmission>; N], MemoryReservation)
{
    let connections = new_connections();
    for connection in &connections {
        connection.mark_trusted();
    }
    let budget = connections[0].client.budget();
    let index =
        ClientBudget::new(budget, "").force_reserve(MemoryAccount::Index, budget.free_bytes());
    (connections, index)
}

fn is_readable(connection: &ConnectionAdmission) -> bool {
    connection.poll_read_capacity(&mut noop_context()).is_ready()
}

/// Receives up to `frame_count` frames of a message, for as long as the connection is readable.
fn receive_frames(connection: &Rc<ConnectionAdmission>, frame_count: usize) -> MessageReservation {
    let mut message = MessageReservation::new(connection);
    for _ in (0..frame_count).take_while(|_| is_readable(connection)) {
        connection.record_request_data(FRAME_BYTES, true);
        message.record_received_bytes(FRAME_BYTES);
    }
    message
}

fn open_request(admission: &Rc<ConnectionAdmission>) -> Option<Rc<OpenRequest>> {
    let request = http::Request::builder().version(http::Version::HTTP_2).body(()).unwrap();
    OpenRequest::begin(admission, &request).ok()
}

/// Runs the connection for ten stall timeouts on tokio's paused clock, calling `on_tick`
/// periodically. Returns whether the connection was closed.
async fn is_closed_as_stalled(admission: &ConnectionAdmission, mut on_tick: impl FnMut()) -> bool {
    let work = pin!(async {
        let mut interval = tokio::time::interval(STALL_TIMEOUT / 20);
        for _ in 0..200 {
            on_tick();
            interval.tick().await;
        }
    });
    admission.run(work).await.is_none()
}

#[test]
fn login_request_is_read_during_unauthenticated_flood() {
    let [flooding_connection, login_connection] = new_connections();
    flooding_connection.charge_buffered_bytes(2 * UNTRUSTED_BYTES);
    assert!(flooding_connection.poll_read_capacity(&mut noop_context()).is_pending());

    login_connection.charge_buffered_bytes(UNTRUSTED_GUARANTEED_BYTES);
    assert!(login_connection.poll_read_capacity(&mut noop_context()).is_ready());

    flooding_connection.mark_trusted();
    assert_eq!(flooding_connection.client.budget().used_bytes(MemoryAccount::Untrusted), 0);
}

#[test]
fn calls_count_against_memory_budget_after_connection_was_idle() {
    let [connection] = new_connections();
    drop(open_request(&connection));
    let _calls: Vec<_> = (0..400).map(|_| open_request(&connection)).collect();
    assert!(connection.poll_read_capacity(&mut noop_context()).is_pending());
}

#[test]
fn response_counts_against_memory_budget_until_its_data_is_dropped() {
    let [connection] = new_connections();
    let mut body = TrackedResponse::new("x".repeat(2 * UNTRUSTED_BYTES), open_request(&connection));
    let data = Pin::new(&mut body).poll_frame(&mut noop_context());
    drop(body);
    assert!(connection.poll_read_capacity(&mut noop_context()).is_pending());

    drop(data);
    assert!(connection.poll_read_capacity(&mut noop_context()).is_ready());
}

#[test]
fn client_with_many_open_calls_does_not_lock_out_other_clients() {
    let [heavy_client, light_client] = new_connections();
    heavy_client.mark_trusted();
    light_client.mark_trusted();

    let calls: Vec<_> = std::iter::from_fn(|| open_request(&heavy_client)).collect();
    assert!(calls.len() > 500);
    assert!(open_request(&light_client).is_some());
}

#[test]
fn connection_is_read_while_requests_fit() {
    let [connection] = new_connections();
    connection.mark_trusted();
    let _message = receive_frames(&connection, MEMORY_LIMIT_BYTES / 4 * 3 / FRAME_BYTES);
    assert!(is_readable(&connection) && !connection.incoming.borrow().is_taking_turns());
}

#[test]
fn connections_take_turns_to_complete_requests_under_pressure() {
    let ([first, second, light], _index) = connections_under_pressure();
    let mut first_message = receive_frames(&first, 20);
    let _second_message = receive_frames(&second, 20);
    let _light_message = receive_frames(&light, 15);
    assert!(is_readable(&first) && !is_readable(&second) && is_readable(&light));

    let slice = first_message.finish(Bytes::from(vec![0; 20 * FRAME_BYTES])).slice(..1);
    assert!(!is_readable(&second), "the member is still working on the request");

    drop(slice);
    assert!(is_readable(&second));
}

#[test]
fn connection_with_interleaved_requests_completes_them_before_others_are_read() {
    let ([first, second], _index) = connections_under_pressure();
    let mut messages = vec![receive_frames(&first, 20)];
    let _second_message = receive_frames(&second, 20);
    messages.extend((0..8).map(|_| receive_frames(&first, 20)));

    while let Some(message) = messages.pop() {
        assert!(is_readable(&first) && !is_readable(&second));
        drop(message);
    }
    assert!(is_readable(&second));
}

#[test]
fn senders_wait_while_memory_is_full_and_continue_afterward() {
    let ([sender, waiter, heavy], _index) = connections_under_pressure();
    let mut message = receive_frames(&sender, 20);
    let _waiting_message = receive_frames(&waiter, 20);

    let excess = heavy.client.force_reserve(MemoryAccount::Incoming, MEMORY_LIMIT_BYTES / 4);
    sender.record_request_data(FRAME_BYTES, true);
    message.record_received_bytes(FRAME_BYTES);
    for connection in [&sender, &waiter] {
        assert!(!is_readable(connection));
        assert!(!connection.client.is_closed());
    }

    drop(excess);
    assert!(is_readable(&sender));
    drop(message);
    assert!(is_readable(&waiter));
}

#[test]
fn large_request_is_not_completed_while_memory_is_full() {
    let ([connection], mut index) = connections_under_pressure();
    let mut message = receive_frames(&connection, 20);
    assert!(try_reserve_large_message(&mut message));

    index.resize(MEMORY_LIMIT_BYTES);
    assert!(try_reserve_large_message(&mut message), "it is within the guaranteed memory");

    message.record_received_bytes(20 * FRAME_BYTES);
    assert!(message.poll_reserve(LARGE_MESSAGE_BYTES, &mut noop_context()).is_pending());
}

#[test]
fn proxy_holds_back_one_large_response_while_memory_is_full() {
    let [backend, writer] = new_connections();
    let _requests = writer.client.force_reserve(MemoryAccount::Requests, MEMORY_LIMIT_BYTES);
    let [mut first, mut second] = [&backend; 2].map(MessageReservation::for_responses);
    assert!(first.poll_reserve(LARGE_MESSAGE_BYTES, &mut noop_context()).is_pending());

    let result = second.poll_reserve(LARGE_MESSAGE_BYTES, &mut noop_context());
    assert_matches!(result, Poll::Ready(Err(_)));
}

#[test]
fn complete_response_counts_for_shared_connection_until_call_ends() {
    let [backend] = new_connections();
    backend.mark_trusted();
    let response_bytes = || backend.client.budget().used_bytes(MemoryAccount::Responses);

    let mut reservation = MessageReservation::for_responses(&backend);
    assert!(try_reserve_large_message(&mut reservation));
    let _response = reservation.finish(vec![0; LARGE_MESSAGE_BYTES].into());
    assert_eq!(response_bytes(), LARGE_MESSAGE_BYTES);

    drop(reservation);
    assert_eq!(response_bytes(), 0, "a slow client must not make the shared connection stall");
}

/// Measures only memory that has been freed, which a refresh returns to the kernel.
#[derive(Debug)]
struct FreedMemoryMeter(Arc<AtomicUsize>);

impl MemoryMeter for FreedMemoryMeter {
    fn used_bytes(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    /// Has no effect, as when another thread was preempted in the middle of its own purge.
    fn purge(&self) {}

    fn refresh(&self) -> usize {
        self.0.store(0, Ordering::Relaxed);
        MEMORY_LIMIT_BYTES
    }
}

#[tokio::test(start_paused = true)]
async fn large_request_waits_until_freed_memory_is_returned_to_kernel() {
    let freed_bytes = Arc::new(AtomicUsize::new(0));
    let meter = Box::new(FreedMemoryMeter(Arc::clone(&freed_bytes)));
    let limits = mainstay_limits::ClientLimits::for_tests();
    let [connection] = connections_with_budget(MemoryBudget::new(limits, meter));
    connection.mark_trusted();
    let mut message = MessageReservation::new(&connection);
    connection.record_request_data(64 * FRAME_BYTES, true);
    assert!(is_readable(&connection));

    // The call copies the frames out of h2's buffers, and the allocator keeps those.
    freed_bytes.store(MEMORY_LIMIT_BYTES, Ordering::Relaxed);
    message.record_received_bytes(64 * FRAME_BYTES);
    let mut call = pin!(message.reserve(LARGE_MESSAGE_BYTES));
    assert_eq!(call.as_mut().poll(&mut noop_context()), Poll::Pending);
    assert!(!is_closed_as_stalled(&connection, || ()).await);

    let budget = connection.client.budget();
    assert_eq!(budget.waiter_count(MemoryAccount::Incoming), 1);
    budget.tick();
    assert_eq!(budget.waiter_count(MemoryAccount::Incoming), 0, "the tick wakes the call");
    assert_eq!(call.await, Ok(()));
    assert!(!connection.client.is_closed());
}

#[test]
fn connection_that_always_has_incomplete_requests_does_not_take_all_turns() {
    let ([first, second], _index) = connections_under_pressure();
    let _incomplete_messages = [&first, &second].map(|connection| receive_frames(connection, 20));
    for _ in 0..2 {
        drop(receive_frames(&first, 20));
    }
    assert!(is_readable(&second));
}

#[tokio::test(start_paused = true)]
async fn frozen_sender_loses_its_turn_but_paused_connection_is_not_stalled() {
    let ([frozen, paused, last], _index) = connections_under_pressure();
    let _messages = [&frozen, &paused, &last].map(|connection| receive_frames(connection, 20));

    assert!(!is_closed_as_stalled(&paused, || ()).await);
    assert!(is_readable(&frozen) && !is_readable(&paused));
    assert!(is_closed_as_stalled(&frozen, || ()).await);
    assert!(is_readable(&paused));
}

#[tokio::test(start_paused = true)]
async fn paused_first_request_is_not_stalled() {
    let [connection, other] = new_connections();
    connection.set_auth_disabled(true);
    let mut message = MessageReservation::new(&connection);
    assert!(try_reserve_large_message(&mut message));

    let _requests =
        other.client.force_reserve(MemoryAccount::Requests, other.client.budget().free_bytes());
    let _data = receive_frames(&connection, 20);
    assert!(!is_readable(&connection));
    assert!(!is_closed_as_stalled(&connection, || ()).await);
}

/// A request body that never has data, and keeps the waker of its reader.
struct IdleBody(Option<Waker>);

impl http_body::Body for IdleBody {
    type Data = Bytes;
    type Error = ();

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> FramePoll<Self> {
        self.0 = Some(cx.waker().clone());
        Poll::Pending
    }
}

#[tokio::test(start_paused = true)]
async fn unread_data_counts_only_if_it_is_for_an_open_call() {
    for is_for_open_call in [false, true] {
        let ([connection, other], _index) = connections_under_pressure();
        let _turn = other.client.force_reserve(MemoryAccount::Requests, 1);
        let _waiter = other.client.reserve(MemoryAccount::Requests, MEMORY_LIMIT_BYTES / 64);
        let stream = MessageReservation::new(&connection);
        let mut body = IdleBody(None);
        assert!(stream.poll_body(&mut body, &mut noop_context()).is_pending());

        connection.record_request_data(20 * FRAME_BYTES, true);
        if is_for_open_call {
            body.0.unwrap().wake();
        }
        assert_eq!(is_closed_as_stalled(&connection, || ()).await, is_for_open_call);
        assert_eq!(connection.client.reserved_bytes(MemoryAccount::Incoming) > 0, is_for_open_call);
    }
}

#[test]
fn client_that_announces_large_request_is_not_light() {
    let ([first, second], _index) = connections_under_pressure();
    let _turn = receive_frames(&first, 20);
    let mut message = receive_frames(&second, 2);
    assert!(try_reserve_large_message(&mut message));
    assert!(!is_readable(&second));
}

#[test]
fn unauthenticated_message_is_read_once_its_memory_is_reserved() {
    let [sending_connection, waiting_connection] = new_connections();
    let _others = occupy_half_of_untrusted_memory(&sending_connection);
    let [mut first_message, mut second_message] =
        [&sending_connection, &waiting_connection].map(MessageReservation::new);
    assert!(try_reserve_large_message(&mut first_message));
    assert!(!try_reserve_large_message(&mut second_message));

    sending_connection.charge_buffered_bytes(LARGE_MESSAGE_BYTES);
    assert!(sending_connection.poll_read_capacity(&mut noop_context()).is_ready());

    drop(first_message);
    assert!(
        !try_reserve_large_message(&mut second_message),
        "the data of a reset call may still be in memory"
    );

    sending_connection.mark_idle();
    assert!(try_reserve_large_message(&mut second_message));
}

#[tokio::test(start_paused = true)]
async fn stalled_connection_is_closed_only_if_others_wait_for_memory() {
    let [sending_connection, waiting_connection] = new_connections();
    let _others = occupy_half_of_untrusted_memory(&sending_connection);
    let mut reserved_message = MessageReservation::new(&sending_connection);
    let mut waiting_message = MessageReservation::new(&waiting_connection);

    assert!(try_reserve_large_message(&mut reserved_message));
    assert!(
        !is_closed_as_stalled(&sending_connection, || ()).await,
        "no other connection is waiting"
    );

    assert!(!try_reserve_large_message(&mut waiting_message));
    assert!(
        !is_closed_as_stalled(&waiting_connection, || ()).await,
        "waiting for memory is not a stall"
    );
    assert!(is_closed_as_stalled(&sending_connection, || ()).await);
}

#[test]
fn first_requests_share_no_limit_when_auth_is_disabled() {
    let mut messages = Vec::new();
    for connection in new_connections::<10>() {
        connection.set_auth_disabled(true);
        let mut message = MessageReservation::new(&connection);
        assert!(try_reserve_large_message(&mut message));
        messages.push(message);
    }
}

#[tokio::test(start_paused = true)]
async fn slow_sender_is_not_stalled_but_trickling_sender_is() {
    let ([sender, other], _index) = connections_under_pressure();
    let mut message = receive_frames(&sender, 2);
    let _other_message = receive_frames(&other, 20);
    let _waiter = other.client.reserve(MemoryAccount::Requests, MEMORY_LIMIT_BYTES / 64);

    assert!(!is_closed_as_stalled(&sender, || message.record_received_bytes(1 << 10)).await);
    assert!(is_closed_as_stalled(&sender, || message.record_received_bytes(1)).await);
}

#[tokio::test(start_paused = true)]
async fn unauthenticated_connection_over_memory_budget_is_paused_then_closed() {
    let [flooding_connection] = new_connections();
    flooding_connection.charge_buffered_bytes(2 * UNTRUSTED_BYTES);
    assert!(flooding_connection.poll_read_capacity(&mut noop_context()).is_pending());
    assert!(is_closed_as_stalled(&flooding_connection, || ()).await);
}

#[test]
fn large_first_request_is_accepted_when_auth_is_disabled() {
    let [connection] = new_connections();
    connection.set_auth_disabled(true);
    assert_eq!(
        MessageReservation::new(&connection).poll_reserve(2 * UNTRUSTED_BYTES, &mut noop_context()),
        Poll::Ready(Ok(()))
    );
}

#[test]
fn calls_without_messages_pause_connection_only_if_auth_is_enabled() {
    for is_auth_disabled in [false, true] {
        let [connection] = new_connections();
        connection.set_auth_disabled(is_auth_disabled);
        let _calls: Vec<_> = (0..400).map(|_| open_request(&connection)).collect();
        assert_eq!(is_readable(&connection), is_auth_disabled);
    }
}

#[test]
fn connection_exempt_from_memory_accounting_is_not_throttled() {
    let [peer] = new_connections();
    peer.set_exempt_from_accounting(true);
    peer.charge_buffered_bytes(100 * UNTRUSTED_BYTES);
    assert!(
        peer.poll_read_capacity(&mut noop_context()).is_ready(),
        "a snapshot may have any size"
    );

    peer.set_exempt_from_accounting(false);
    peer.charge_buffered_bytes(2 * UNTRUSTED_BYTES);
    assert!(peer.poll_read_capacity(&mut noop_context()).is_pending());
}
