//! Tests for what a connection and its messages reserve, and for which connections are closed.

use std::pin::pin;
use std::rc::Rc;
use std::task::Waker;

use bytes::Bytes;
use http_body::Body as _;

use super::*;
use crate::MessageReservation;

const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The share of each account.
const SHARE: usize = 2 << 20;
/// One such message fills the memory for untrusted clients, and two that for requests.
const LARGE: usize = 700 << 10;

fn connections<const N: usize>() -> [Rc<Admission>; N] {
    let budget = Arc::new(Budget::sharing(16 * SHARE, 8 * SHARE));
    let control = Arc::new(AdmissionControl::new(budget, N, STALL_TIMEOUT));
    std::array::from_fn(|_| Rc::new(Admission::new(&control, "")))
}

fn cx() -> Context<'static> {
    Context::from_waker(Waker::noop())
}

fn has_memory(message: &mut MessageReservation) -> bool {
    message.poll_reserve(LARGE, &mut cx()) == Poll::Ready(Ok(()))
}

fn open(admission: &Rc<Admission>) -> Option<Rc<OpenRequest>> {
    let request = http::Request::builder().version(http::Version::HTTP_2).body(()).unwrap();
    OpenRequest::begin(admission, &request).ok()
}

/// Returns whether the connection is closed within many stall timeouts of tokio's paused clock.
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
fn a_login_is_read_while_other_strangers_fill_their_memory() {
    let [greedy, login] = connections();
    greedy.count_received(SHARE);
    assert!(greedy.poll_read(&mut cx()).is_pending());
    login.count_received(UNTRUSTED_GUARANTEED_BYTES);
    assert!(login.poll_read(&mut cx()).is_ready());
    greedy.mark_trusted();
    assert_eq!(greedy.client.budget().used(Account::Untrusted), 0);
}

#[test]
fn calls_count_that_begin_after_an_earlier_one_of_their_read_has_ended() {
    let [client] = connections();
    drop(open(&client));
    let _calls: Vec<_> = (0..200).map(|_| open(&client)).collect();
    assert!(client.poll_read(&mut cx()).is_pending());
}

#[test]
fn a_response_counts_until_its_data_is_written() {
    let [client] = connections();
    let mut body = Counted::new("x".repeat(SHARE), open(&client));
    let data = Pin::new(&mut body).poll_frame(&mut cx());
    drop(body);
    assert!(client.poll_read(&mut cx()).is_pending());
    drop(data);
    assert!(client.poll_read(&mut cx()).is_ready());
}

#[test]
fn a_client_with_many_open_calls_is_refused_before_others_are() {
    let [heavy, light] = connections();
    [&heavy, &light].iter().for_each(|it| it.mark_trusted());
    let calls: Vec<_> = std::iter::from_fn(|| open(&heavy)).collect();
    assert!(calls.len() > 500 && open(&light).is_some());
}

#[test]
fn a_message_keeps_its_memory_until_it_is_dropped_and_others_of_its_connection_wait() {
    let [client] = connections();
    client.mark_trusted();
    let [mut first, mut second, mut third] = [(); 3].map(|()| MessageReservation::new(&client));
    assert!(has_memory(&mut first) && has_memory(&mut second) && !has_memory(&mut third));
    let slice = first.finish(Bytes::from(vec![0; LARGE])).slice(..1);
    assert!(!has_memory(&mut third) && client.client.held(Account::Calls) > 0);
    drop(slice);
    assert!(has_memory(&mut third) && client.client.held(Account::Calls) == 0);
}

#[test]
fn the_reserved_message_of_a_stranger_is_read_while_others_wait() {
    let [one, other] = connections();
    let [mut first, mut second] = [&one, &other].map(MessageReservation::new);
    assert!(has_memory(&mut first) && !has_memory(&mut second));
    one.count_received(LARGE);
    assert!(one.poll_read(&mut cx()).is_ready());
    drop(first);
    assert!(!has_memory(&mut second), "the data of a reset call may still be in memory");
    one.mark_idle();
    assert!(has_memory(&mut second));
}

#[tokio::test(start_paused = true)]
async fn only_a_stall_that_keeps_others_waiting_closes_a_connection() {
    let [holder, waiter] = connections();
    [&holder, &waiter].iter().for_each(|it| it.set_access(true));
    let [mut held, mut wanted] = [&holder, &waiter].map(MessageReservation::new);
    assert!(has_memory(&mut held));
    assert!(!is_closed(&holder, || ()).await, "nobody waits");
    held.count_received(PROGRESS_BYTES);
    assert!(!has_memory(&mut wanted));
    assert!(!is_closed(&holder, || held.count_received(1 << 10)).await, "a slow link");
    assert!(!is_closed(&waiter, || ()).await, "waiting is no stall");
    assert!(is_closed(&holder, || held.count_received(1)).await);
}

#[tokio::test(start_paused = true)]
async fn a_stranger_beyond_the_memory_for_strangers_is_paused_and_then_closed() {
    let [greedy] = connections();
    greedy.count_received(SHARE);
    assert!(greedy.poll_read(&mut cx()).is_pending() && is_closed(&greedy, || ()).await);
}

#[test]
fn without_authentication_a_first_request_may_exceed_the_memory_for_strangers() {
    let [client] = connections();
    client.set_access(true);
    assert_eq!(
        MessageReservation::new(&client).poll_reserve(SHARE, &mut cx()),
        Poll::Ready(Ok(()))
    );
}

#[test]
fn without_authentication_calls_without_a_message_are_paced_until_one_has_a_large_one() {
    let [client] = connections();
    client.set_access(true);
    let _calls: Vec<_> = (0..200).map(|_| open(&client)).collect();
    assert!(client.poll_read(&mut cx()).is_pending());
    assert!(has_memory(&mut MessageReservation::new(&client)) && client.is_trusted());
}

#[test]
fn data_limited_elsewhere_is_not_counted() {
    let [member] = connections();
    member.set_exempt(true);
    member.count_received(100 * SHARE);
    assert!(member.poll_read(&mut cx()).is_ready(), "a snapshot may be as long as it is");
    member.set_exempt(false);
    member.count_received(SHARE);
    assert!(member.poll_read(&mut cx()).is_pending());
}
