//! Tests for the order in which untrusted connections are paused and closed.

use std::future::poll_fn;
use std::task::Poll;
use std::time::{Duration, Instant};

use super::*;

fn is_ended(ticket: &Admission) -> bool {
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
    let once = poll_fn(|_| Poll::Ready(()));
    runtime.block_on(ticket.cancel_token().run_until_cancelled(once)).is_none()
}

fn age(lobby: &AdmissionControl, by: Duration) {
    for guest in lobby.state.lock().connections.values_mut() {
        guest.since = Instant::now().checked_sub(by).expect("the machine runs for longer");
    }
}

#[test]
fn the_oldest_makes_room_but_not_at_once() {
    let lobby = Arc::new(AdmissionControl::new(2, usize::MAX / 2));
    let (first, second) = (lobby.admit(), lobby.admit());
    // A time in the future keeps the age at zero while the test stalls.
    for guest in lobby.state.lock().connections.values_mut() {
        guest.since += Duration::from_secs(3_600);
    }
    assert!(lobby.check_capacity().is_err(), "nobody has stood there for long");
    assert!(!is_ended(&first));
    age(&lobby, EVICTION_AGE_MIN);
    assert!(lobby.check_capacity().is_err(), "it is not gone yet");
    assert!(is_ended(&first));
    assert!(lobby.check_capacity().is_err());
    assert!(!is_ended(&second), "one closed connection is enough, however late it is dropped");
    drop(first);
    assert_eq!(lobby.check_capacity(), Ok(()));
    let third = lobby.admit();
    age(&lobby, EVICTION_AGE_MIN);
    third.mark_trusted();
    assert_eq!(lobby.check_capacity(), Ok(()), "who is known stands elsewhere");
    assert!(!is_ended(&second));
    assert!(!is_ended(&third));
}

fn may_be_read(ticket: &Admission) -> bool {
    ticket.poll_read(&Context::from_waker(Waker::noop())).is_ready()
}

/// Simulates that all connections have waited longer.
fn wait(lobby: &AdmissionControl, by: Duration) {
    for guest in lobby.state.lock().connections.values_mut() {
        let waits = guest.waiting_since.and_then(|waits| waits.checked_sub(by));
        guest.waiting_since = waits.or(guest.waiting_since);
    }
}

const LARGE_BYTES: usize = UNTRUSTED_GUARANTEED_BYTES + 1;

#[test]
fn connection_with_most_data_is_paused_and_then_closed() {
    let lobby = Arc::new(AdmissionControl::new(10, 8 * LARGE_BYTES));
    let (first, second, third) = (lobby.admit(), lobby.admit(), lobby.admit());
    second.count_received(6 * LARGE_BYTES);
    assert!(may_be_read(&first));
    first.count_received(LARGE_BYTES + 1);
    third.count_received(LARGE_BYTES);
    assert!(!may_be_read(&first), "it has much itself, and waits");
    assert!(!is_ended(&second));
    wait(&lobby, EVICTION_AGE_MIN);
    assert!(!may_be_read(&first), "what was held is not free yet");
    assert!(is_ended(&second));
    assert!(!is_ended(&first) && !is_ended(&third));
    drop(second);
    assert!(may_be_read(&first));
    first.count_received(4 * LARGE_BYTES);
    first.reset_received();
    first.count_received(4 * LARGE_BYTES);
    assert!(may_be_read(&first), "what it had sent was gone");
    third.add_fixed_bytes(1);
    third.mark_trusted();
    third.count_received(usize::MAX / 2);
    assert!(may_be_read(&third) && !is_ended(&third));
    drop((first, third));
    let state = lobby.state.lock();
    assert_eq!((state.connections.len(), state.bytes, state.closing_bytes), (0, 0, 0));
}

/// Simulates a controller that begins with thousands of calls, whose responses take a moment.
#[test]
fn eager_connection_stays_open_while_no_other_needs_memory() {
    let lobby = Arc::new(AdmissionControl::new(10, 16 * LARGE_BYTES));
    let eager = lobby.admit();
    while may_be_read(&eager) {
        eager.count_received(LARGE_BYTES / 2);
    }
    wait(&lobby, 5 * EVICTION_AGE_MIN);
    assert!(!may_be_read(&eager) && !is_ended(&eager), "it waits for its answers");
    // There is still memory for connections with little data.
    let other = lobby.admit();
    other.count_received(UNTRUSTED_GUARANTEED_BYTES);
    assert!(may_be_read(&other) && !is_ended(&eager));
    eager.mark_trusted();
    assert!(may_be_read(&eager));
    // A connection without a response is closed when another one needs the memory, or after the
    // time limit.
    for needed in [true, false] {
        let silent = lobby.admit();
        silent.count_received(16 * LARGE_BYTES);
        assert!(!may_be_read(&silent) && !is_ended(&silent));
        if needed {
            assert!(!may_be_read(&other));
        } else {
            wait(&lobby, LARGEST_WAIT_MAX);
            assert!(!may_be_read(&silent));
        }
        assert!(is_ended(&silent) && !is_ended(&other), "{needed}");
    }
}

#[test]
fn data_limited_elsewhere_is_not_counted() {
    let lobby = Arc::new(AdmissionControl::new(10, 8 * LARGE_BYTES));
    let member = lobby.admit();
    member.set_exempt(true);
    member.count_received(100 * LARGE_BYTES);
    assert!(may_be_read(&member) && !is_ended(&member), "a snapshot may be as long as it is");
    member.set_exempt(false);
    member.count_received(9 * LARGE_BYTES);
    assert!(!may_be_read(&member));
}
