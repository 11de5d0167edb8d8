//! Tests for what a connection and its messages reserve, and for which connections are closed.

use std::pin::pin;
use std::rc::Rc;
use std::task::Waker;

use bytes::Bytes;
use http_body::Body as _;

use super::*;
use crate::MessageReservation;

const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The memory guaranteed to each account.
const ACCOUNT_SHARE_BYTES: usize = 2 << 20;
/// One message of this size fills the untrusted account, and two fill the requests account.
const LARGE_MESSAGE_BYTES: usize = 700 << 10;

fn new_connections<const N: usize>() -> [Rc<ConnectionAdmission>; N] {
    let budget = Arc::new(MemoryBudget::with_shared_bytes(
        16 * ACCOUNT_SHARE_BYTES,
        8 * ACCOUNT_SHARE_BYTES,
    ));
    let control = Arc::new(AdmissionControl::new(budget, N, STALL_TIMEOUT));
    std::array::from_fn(|_| Rc::new(ConnectionAdmission::new(&control, "")))
}

fn noop_context() -> Context<'static> {
    Context::from_waker(Waker::noop())
}

fn try_reserve_large(message: &mut MessageReservation) -> bool {
    message.poll_reserve(LARGE_MESSAGE_BYTES, &mut noop_context()) == Poll::Ready(Ok(()))
}

fn open_request(admission: &Rc<ConnectionAdmission>) -> Option<Rc<OpenRequest>> {
    let request = http::Request::builder().version(http::Version::HTTP_2).body(()).unwrap();
    OpenRequest::begin(admission, &request).ok()
}

/// Runs the connection for ten stall timeouts on tokio's paused clock, calling `on_tick`
/// periodically. Returns whether the connection was closed.
async fn is_closed_as_stalled(admission: &ConnectionAdmission, on_tick: impl Fn()) -> bool {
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
fn login_is_read_while_untrusted_account_is_full() {
    let [flooder, login_connection] = new_connections();
    flooder.count_received(ACCOUNT_SHARE_BYTES);
    assert!(flooder.poll_read(&mut noop_context()).is_pending());

    login_connection.count_received(UNTRUSTED_GUARANTEED_BYTES);
    assert!(login_connection.poll_read(&mut noop_context()).is_ready());

    flooder.mark_trusted();
    assert_eq!(flooder.client.budget().used_bytes(MemoryAccount::Untrusted), 0);
}

#[test]
fn calls_opened_after_idle_reset_are_charged() {
    let [connection] = new_connections();
    drop(open_request(&connection));
    let _calls: Vec<_> = (0..200).map(|_| open_request(&connection)).collect();
    assert!(connection.poll_read(&mut noop_context()).is_pending());
}

#[test]
fn response_is_charged_until_its_data_is_dropped() {
    let [connection] = new_connections();
    let mut body = TrackedResponse::new("x".repeat(ACCOUNT_SHARE_BYTES), open_request(&connection));
    let data = Pin::new(&mut body).poll_frame(&mut noop_context());
    drop(body);
    assert!(connection.poll_read(&mut noop_context()).is_pending());

    drop(data);
    assert!(connection.poll_read(&mut noop_context()).is_ready());
}

#[test]
fn call_limit_rejects_heavy_client_but_admits_light_client() {
    let [heavy_client, light_client] = new_connections();
    heavy_client.mark_trusted();
    light_client.mark_trusted();

    let calls: Vec<_> = std::iter::from_fn(|| open_request(&heavy_client)).collect();
    assert!(calls.len() > 500);
    assert!(open_request(&light_client).is_some());
}

#[test]
fn message_holds_reservation_until_last_slice_is_dropped() {
    let [connection] = new_connections();
    connection.mark_trusted();
    let mut first_message = MessageReservation::new(&connection);
    let mut second_message = MessageReservation::new(&connection);
    let mut third_message = MessageReservation::new(&connection);
    assert!(try_reserve_large(&mut first_message));
    assert!(try_reserve_large(&mut second_message));
    assert!(!try_reserve_large(&mut third_message));

    let slice = first_message.finish(Bytes::from(vec![0; LARGE_MESSAGE_BYTES])).slice(..1);
    assert!(!try_reserve_large(&mut third_message));
    assert!(connection.client.reserved_bytes(MemoryAccount::Calls) > 0);

    drop(slice);
    assert!(try_reserve_large(&mut third_message));
    assert_eq!(connection.client.reserved_bytes(MemoryAccount::Calls), 0);
}

#[test]
fn untrusted_message_with_reservation_is_read_while_others_wait() {
    let [holder, waiter] = new_connections();
    let [mut first_message, mut second_message] = [&holder, &waiter].map(MessageReservation::new);
    assert!(try_reserve_large(&mut first_message));
    assert!(!try_reserve_large(&mut second_message));

    holder.count_received(LARGE_MESSAGE_BYTES);
    assert!(holder.poll_read(&mut noop_context()).is_ready());

    drop(first_message);
    assert!(
        !try_reserve_large(&mut second_message),
        "the data of a reset call may still be in memory"
    );

    holder.mark_idle();
    assert!(try_reserve_large(&mut second_message));
}

#[tokio::test(start_paused = true)]
async fn stalled_connection_is_closed_only_if_others_wait_for_memory() {
    let [holder, waiter] = new_connections();
    holder.set_auth_disabled(true);
    waiter.set_auth_disabled(true);
    let mut reserved_message = MessageReservation::new(&holder);
    let mut waiting_message = MessageReservation::new(&waiter);

    assert!(try_reserve_large(&mut reserved_message));
    assert!(!is_closed_as_stalled(&holder, || ()).await, "no other connection is waiting");

    reserved_message.count_received(PROGRESS_BYTES);
    assert!(!try_reserve_large(&mut waiting_message));
    let receive_slowly = || reserved_message.count_received(1 << 10);
    assert!(!is_closed_as_stalled(&holder, receive_slowly).await, "a slow link is not a stall");
    assert!(!is_closed_as_stalled(&waiter, || ()).await, "waiting for memory is not a stall");
    assert!(is_closed_as_stalled(&holder, || reserved_message.count_received(1)).await);
}

#[tokio::test(start_paused = true)]
async fn untrusted_connection_over_budget_is_paused_then_closed() {
    let [flooder] = new_connections();
    flooder.count_received(ACCOUNT_SHARE_BYTES);
    assert!(flooder.poll_read(&mut noop_context()).is_pending());
    assert!(is_closed_as_stalled(&flooder, || ()).await);
}

#[test]
fn first_request_may_exceed_untrusted_account_when_auth_is_disabled() {
    let [connection] = new_connections();
    connection.set_auth_disabled(true);
    assert_eq!(
        MessageReservation::new(&connection).poll_reserve(ACCOUNT_SHARE_BYTES, &mut noop_context()),
        Poll::Ready(Ok(()))
    );
}

#[test]
fn large_message_lifts_call_throttling_when_auth_is_disabled() {
    let [connection] = new_connections();
    connection.set_auth_disabled(true);
    let _calls: Vec<_> = (0..200).map(|_| open_request(&connection)).collect();
    assert!(connection.poll_read(&mut noop_context()).is_pending());

    assert!(try_reserve_large(&mut MessageReservation::new(&connection)));
    assert!(connection.is_trusted());
}

#[test]
fn exempt_connection_is_not_throttled() {
    let [peer] = new_connections();
    peer.set_exempt(true);
    peer.count_received(100 * ACCOUNT_SHARE_BYTES);
    assert!(peer.poll_read(&mut noop_context()).is_ready(), "a snapshot may have any size");

    peer.set_exempt(false);
    peer.count_received(ACCOUNT_SHARE_BYTES);
    assert!(peer.poll_read(&mut noop_context()).is_pending());
}
