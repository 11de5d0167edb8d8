//! Tests for the order in which connections wait, and for which of them are closed.

use std::pin::{Pin, pin};
use std::rc::Rc;
use std::time::Duration;

use http_body::Body as _;
use mainstay_protection::Limit;

use super::*;
use crate::flood_guard::Frames;

const MEMORY: usize = 1 << 20;
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Each fills the memory for new requests, or for large messages, alone.
const LARGE: usize = 700 << 10;

fn connections<const N: usize>() -> [Rc<Admission>; N] {
    let control = Arc::new(AdmissionControl::with_memory(N, STALL_TIMEOUT, MEMORY));
    std::array::from_fn(|_| Rc::new(Admission::new(&control, "")))
}

fn cx() -> Context<'static> {
    Context::from_waker(Waker::noop())
}

fn has_request_memory(admission: &Admission) -> bool {
    admission.poll_reserve(LARGE, &cx()).is_ready()
}

/// Polls a call, then the task of its connection, and then the call again.
fn has_message_memory(admission: &Admission, message: &mut MessageReservation) -> bool {
    let _ = message.poll_reserve(LARGE, &cx());
    admission.poll_first_message(&cx());
    message.poll_reserve(LARGE, &cx()) == Poll::Ready(Ok(()))
}

fn message_of(admission: &Rc<Admission>) -> MessageReservation {
    MessageReservation::new(Rc::clone(admission))
}

/// Returns whether the connection is closed within many stall timeouts of tokio's paused clock.
/// `each` runs more often than the connection's ticks.
async fn is_closed(admission: &Admission, each: impl Fn()) -> bool {
    let work = pin!(async {
        let mut interval = tokio::time::interval(STALL_TIMEOUT / 20);
        for _ in 0..200 {
            each();
            interval.tick().await;
        }
    });
    admission.run(work).await.is_none()
}

#[test]
fn the_oldest_and_the_newest_take_turns() {
    let all: [_; 5] = connections();
    assert_eq!(
        all.each_ref().map(|one| has_request_memory(one)),
        [true, false, false, false, false]
    );
    let mut last = &all[0];
    for next in [1, 4, 2, 3].map(|at| &all[at]) {
        assert!(!has_request_memory(next));
        last.mark_trusted();
        assert!(has_request_memory(next));
        last = next;
    }
    let control = Arc::clone(&last.control);
    drop(all);
    assert_eq!(control.requests.lock().line.taken, 0);
}

#[test]
fn idle_connections_and_waiting_logins_hold_no_memory() {
    let [idle, login, next] = connections();
    assert!(has_request_memory(&idle));
    idle.mark_silent();
    assert!(has_request_memory(&login));
    login.mark_request();
    assert!(!has_request_memory(&next));
    message_of(&login).finish();
    assert!(has_request_memory(&next) && !login.is_trusted());
    login.count_received(100);
    assert_eq!(login.excess.get(), 0, "its credit covers a second login");
}

#[test]
fn a_client_that_pauses_within_a_request_keeps_nobody_out() {
    let [slow, next] = connections();
    assert!(has_request_memory(&slow));
    slow.mark_request();
    slow.count_received(1_000);
    slow.mark_silent();
    assert!(has_request_memory(&next) && slow.poll_read(&cx()).is_ready());
    assert_eq!(slow.credit.get(), UNTRUSTED_GUARANTEED_BYTES - 1_000);
}

#[test]
fn a_long_cookie_counts_with_its_real_size() {
    let [login] = connections();
    assert!(login.poll_read(&cx()).is_ready());
    login.count_headers(2_500);
    assert!(login.excess.get() > 0);
    let cookie = "c".repeat(2_500).parse().expect("a value");
    login.settle_headers(&[(http::header::COOKIE, cookie)].into_iter().collect());
    assert_eq!(login.excess.get(), 0);
    assert_eq!(login.control.requests.lock().line.taken, UNTRUSTED_GUARANTEED_BYTES);
}

#[test]
fn calls_count_that_begin_after_an_earlier_one_of_their_read_has_ended() {
    let [client] = connections();
    assert!(client.poll_read(&cx()).is_ready());
    (0..200).for_each(|_| client.count_headers(5));
    drop(OpenRequest::begin(&client));
    (1..200).for_each(|_| client.settle_headers(&HeaderMap::new()));
    assert!(client.poll_read(&cx()).is_pending());
}

#[test]
fn a_response_counts_until_its_data_is_written() {
    let [client] = connections();
    assert!(client.poll_read(&cx()).is_ready());
    let mut body = Counted::new("x".repeat(MEMORY), OpenRequest::begin(&client));
    let data = Pin::new(&mut body).poll_frame(&mut cx());
    drop(body);
    assert!(client.poll_read(&cx()).is_pending());
    drop(data);
    assert_eq!(client.control.requests.lock().line.taken, 0);
}

#[test]
fn a_probe_passes_the_line() {
    let [holder, waiter, probe] = connections();
    assert!(has_request_memory(&holder) && !has_request_memory(&waiter));
    assert!(pin!(probe.reserve(FIRST_REQUEST_BYTES, true)).poll(&mut cx()).is_ready());
}

#[test]
fn messages_of_one_connection_do_not_wait_for_each_other() {
    let [one, other] = connections();
    let (mut held, mut first, mut second) =
        (message_of(&one), message_of(&other), message_of(&other));
    assert!(has_message_memory(&one, &mut held));
    assert!(!has_message_memory(&other, &mut first) && !has_message_memory(&other, &mut second));
    assert!(other.awaits_message_memory());
    held.finish();
    other.set_access(true);
    assert!(has_message_memory(&other, &mut first) && has_message_memory(&other, &mut second));
    assert!(other.is_trusted() && !one.is_trusted());
    let before = Limit::InterleavedBytes.refusals();
    let refused = message_of(&other).poll_reserve(Limit::InterleavedBytes.size(), &cx());
    assert_eq!(refused, Poll::Ready(Err(TooManyMessages)));
    assert!(Limit::InterleavedBytes.refusals() > before);
    drop((first, second));
    assert_eq!(other.control.interleaved_bytes.load(Ordering::Relaxed), 0);
    assert_eq!(other.control.messages[0].lock().taken, 0);
}

#[tokio::test(start_paused = true)]
async fn only_a_stall_that_keeps_others_waiting_closes_a_connection() {
    for is_message in [false, true] {
        let [holder, waiter] = connections();
        let (mut held, mut wanted) = (message_of(&holder), message_of(&waiter));
        let has_memory = |admission, message| match is_message {
            true => has_message_memory(admission, message),
            false => has_request_memory(admission),
        };
        assert!(has_memory(&holder, &mut held));
        assert!(!is_closed(&holder, || ()).await, "nobody waits");
        assert!(!has_memory(&waiter, &mut wanted));
        assert!(!is_closed(&waiter, || ()).await, "waiting is no stall");
        assert!(!is_closed(&holder, || holder.count_progress(1 << 10)).await, "a slow link");
        assert!(!is_closed(&holder, || holder.set_held_back(true)).await, "a busy server");
        assert!(is_closed(&holder, || holder.count_progress(0)).await, "its turns find nothing");
    }
}

#[tokio::test(start_paused = true)]
async fn a_connection_beyond_its_reservation_is_paused_and_then_closed() {
    let [greedy, waiter] = connections();
    assert!(greedy.poll_read(&cx()).is_ready());
    greedy.count_received(MEMORY);
    assert!(greedy.poll_read(&cx()).is_pending() && waiter.poll_read(&cx()).is_pending());
    assert!(is_closed(&greedy, || greedy.mark_progress()).await);
    drop(greedy);
    assert!(waiter.poll_read(&cx()).is_ready());
}

#[tokio::test(start_paused = true)]
async fn a_reserved_message_does_not_excuse_a_connection_beyond_its_reservation() {
    let [greedy, waiter] = connections();
    assert!(greedy.poll_read(&cx()).is_ready());
    greedy.count_received(2 * MEMORY);
    let mut message = message_of(&greedy);
    assert!(has_message_memory(&greedy, &mut message));
    assert!(greedy.poll_read(&cx()).is_pending() && waiter.poll_read(&cx()).is_pending());
    assert!(is_closed(&greedy, || greedy.set_held_back(true)).await);
}

#[test]
fn data_that_arrived_on_the_credit_of_a_message_counts_after_its_reset() {
    let [client] = connections();
    assert!(client.poll_read(&cx()).is_ready());
    for received in [0, LARGE, LARGE] {
        let mut message = message_of(&client);
        assert!(has_message_memory(&client, &mut message));
        client.count_received(received);
    }
    assert_eq!(client.excess.get(), 2 * LARGE - UNTRUSTED_GUARANTEED_BYTES);
    assert!(client.poll_read(&cx()).is_pending());
}

#[test]
fn frames_of_no_request_count_against_the_reservation() {
    let [client] = connections();
    assert!(client.poll_read(&cx()).is_ready());
    let mut frames = Frames::new(None);
    frames.count_frames(&[0; 24], &client).expect("the preface");
    let unknown = [&[0, 0x40, 0, 0x50, 0, 0, 0, 0, 0][..], &[0; 0x4000]].concat();
    frames.count_frames(&unknown.repeat(5), &client).expect("few frames");
    assert!(client.excess.get() > 0);
}

#[test]
fn data_limited_elsewhere_is_not_counted() {
    let [member] = connections();
    member.set_exempt(true);
    member.count_received(100 * MEMORY);
    assert!(member.poll_read(&cx()).is_ready(), "a snapshot may be as long as it is");
    member.set_exempt(false);
    member.count_received(2 * MEMORY);
    assert!(member.poll_read(&cx()).is_pending());
}

#[test]
fn an_untrusted_websocket_keeps_the_memory_of_a_complete_message() {
    let [websocket] = connections();
    websocket.set_exempt(true);
    let mut message = message_of(&websocket);
    assert!(has_message_memory(&websocket, &mut message));
    message.finish();
    assert!(websocket.holds_message_memory());
    websocket.mark_trusted();
    message.finish();
    assert!(!websocket.holds_message_memory());
}

#[test]
fn a_pause_keeps_a_connection_within_its_reservations() {
    let [client] = connections();
    let pause = ReadPause::begin(&client);
    assert!(client.poll_read(&cx()).is_ready());
    client.count_received(UNTRUSTED_GUARANTEED_BYTES + 1);
    assert!(client.poll_read(&cx()).is_pending());
    drop(pause);
    assert!(client.poll_read(&cx()).is_ready());
}
