//! Tests for the shares of accounts, the order of the queue, and the rule for stalled clients.

use super::Account::{Calls, Index, Requests, Responses};
use super::*;

const MIB: usize = 1 << 20;

/// Returns clients of a budget whose shares have 8 MiB. Large responses may fill 30 MiB.
fn clients<const N: usize>() -> [Client; N] {
    let budget = Arc::new(Budget::sharing(128 * MIB, 64 * MIB));
    std::array::from_fn(|n| Client::new(&budget, &n.to_string()))
}

fn poll(wait: &mut Wait) -> Option<Grant> {
    match Pin::new(wait).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(grant) => Some(grant),
        Poll::Pending => None,
    }
}

fn fill(client: &Client, account: Account, bytes: usize) -> Vec<Reservation> {
    std::iter::from_fn(|| client.try_reserve(account, bytes)).collect()
}

#[test]
fn an_account_borrows_unused_memory_and_leaves_the_others_their_shares() {
    let [one, other] = clients();
    let responses = fill(&one, Responses, MIB);
    assert_eq!(responses.len(), 30);
    let calls = fill(&one, Calls, MIB);
    assert_eq!((calls.len(), fill(&other, Requests, MIB).len()), (13, 6));
    assert_eq!(one.budget().largest_holder(Responses), Some(("0".to_owned(), 30 * MIB)));
    drop((responses, calls));
    let _index = other.count(Index, 32 * MIB);
    assert_eq!(fill(&one, Responses, MIB).len(), 15);
}

#[test]
fn small_reservations_and_light_clients_pass_a_full_queue() {
    let [heavy, light] = clients();
    let _large = fill(&heavy, Responses, MIB);
    let mut waiting = heavy.reserve(Responses, MIB);
    let small = fill(&heavy, Responses, SMALL_RESERVATION_BYTES_MAX);
    assert_eq!(small.len() * SMALL_RESERVATION_BYTES_MAX, 5 * MIB);
    assert!(light.try_reserve(Responses, 200 << 10).is_some());
    assert!(light.try_reserve(Responses, MIB).is_none() && poll(&mut waiting).is_none());
}

#[test]
fn clients_take_turns_and_each_keeps_its_order() {
    let [many, few] = clients();
    let mut held = many.try_reserve(Responses, 30 * MIB).unwrap();
    let mut waits = [&many, &many, &many, &few].map(|client| client.reserve(Responses, 20 * MIB));
    for next in [0, 3, 1, 2] {
        assert!(poll(&mut waits[next]).is_none());
        drop(held);
        held = poll(&mut waits[next]).unwrap().unwrap();
    }
    drop(held);
    assert_eq!((many.budget().used(Responses), many.budget().waiting(Responses)), (0, 0));
}

#[test]
fn a_waiter_that_leaves_holds_up_nobody_and_returns_its_grant() {
    let [one, other] = clients();
    let _held = one.try_reserve(Responses, 20 * MIB).unwrap();
    let large = one.reserve(Responses, 20 * MIB);
    let next = one.reserve(Responses, 5 * MIB);
    assert!(other.try_reserve(Responses, 5 * MIB).is_none(), "it fits, but came later");
    drop(large);
    assert_eq!(one.held(Responses), 25 * MIB);
    drop(next);
    assert_eq!(one.held(Responses), 20 * MIB);
}

#[test]
fn a_reservation_that_can_no_longer_fit_fails_and_names_the_limit() {
    let [client] = clients();
    let error = poll(&mut client.reserve(Responses, 31 * MIB)).unwrap().unwrap_err();
    assert!(error.to_string().contains("--limits=memory-bytes"), "{error}");
    let held = client.try_reserve(Responses, MIB).unwrap();
    let mut wait = client.reserve(Responses, 30 * MIB);
    let _index = client.count(Index, 8 * MIB);
    drop(held);
    assert!(poll(&mut wait).unwrap().is_err());
}

#[test]
fn only_a_client_that_keeps_others_waiting_without_progress_is_stalled() {
    let [client, other] = clients();
    let is_stalled = |moved| {
        (0..100).any(|_| {
            client.count_moved(Responses, moved);
            client.is_stalled()
        })
    };
    let unread = client.try_reserve(Responses, 30 * MIB).unwrap();
    unread.set_awaited(true);
    assert!(!is_stalled(0), "nobody waits");
    client.count_moved(Responses, MIB);
    let _wait = other.reserve(Responses, MIB);
    assert!(!is_stalled(2 << 10), "a slow link");
    let unbuilt = client.count(Responses, 1);
    assert!(!is_stalled(0), "it may be waiting for the server");
    drop(unbuilt);
    client.count_moved(Requests, MIB);
    assert!(is_stalled(100));
}

#[test]
fn threads_never_exceed_the_account_and_none_waits_for_ever() {
    let all: [_; 4] = clients();
    std::thread::scope(|scope| {
        for (n, client) in all.iter().enumerate() {
            scope.spawn(move || {
                for _ in 0..2_000 {
                    let mut wait = client.reserve(Responses, (9 + 4 * n) * MIB);
                    let _held = loop {
                        match poll(&mut wait) {
                            Some(grant) => break grant.unwrap(),
                            None => std::thread::yield_now(),
                        }
                    };
                    assert!(client.budget().used(Responses) <= 30 * MIB);
                }
            });
        }
    });
    assert_eq!(all[0].budget().used(Responses), 0);
}
