//! Tests for account shares, queue order and stall detection.

use super::MemoryAccount::{Calls, Index, Requests, Responses};
use super::*;

const MIB: usize = 1 << 20;

/// Creates clients of a budget that guarantees 8 MiB per account. Large responses may use 30 MiB.
fn new_clients<const N: usize>() -> [ClientBudget; N] {
    let budget =
        Arc::new(MemoryBudget::with_shared_bytes(ClientLimits::for_tests(), 128 * MIB, 64 * MIB));
    std::array::from_fn(|index| ClientBudget::new(&budget, &index.to_string()))
}

fn poll_once(waiter: &mut PendingReservation) -> Option<GrantResult> {
    match Pin::new(waiter).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(grant) => Some(grant),
        Poll::Pending => None,
    }
}

fn fill_account(
    client: &ClientBudget,
    account: MemoryAccount,
    bytes: usize,
) -> Vec<MemoryReservation> {
    std::iter::from_fn(|| client.try_reserve(account, bytes)).collect()
}

#[test]
fn memory_account_cannot_borrow_memory_guaranteed_to_other_accounts() {
    let [client, other_client] = new_clients();
    let responses = fill_account(&client, Responses, MIB);
    assert_eq!(responses.len(), 30);

    let calls = fill_account(&client, Calls, MIB);
    assert_eq!(calls.len(), 13);
    assert_eq!(fill_account(&other_client, Requests, MIB).len(), 6);
    assert_eq!(client.budget().largest_consumer(Responses), Some(("0".to_owned(), 30 * MIB)));

    drop(responses);
    drop(calls);
    let _index_memory = other_client.force_reserve(Index, 32 * MIB);
    assert_eq!(fill_account(&client, Responses, MIB).len(), 15);
}

#[test]
#[should_panic(expected = "merged reservations must have the same client and account")]
fn merging_reservations_of_two_clients_panics() {
    let [client, other_client] = new_clients();
    client.force_reserve(Requests, 1).merge(other_client.force_reserve(Requests, 1));
}

#[test]
#[should_panic(expected = "merged reservations must have the same client and account")]
fn merging_reservations_of_two_accounts_panics() {
    let [client] = new_clients();
    client.force_reserve(Requests, 1).merge(client.force_reserve(Responses, 1));
}

#[test]
fn small_memory_reservations_bypass_wait_queue() {
    let [heavy_client, light_client] = new_clients();
    let _large_reservations = fill_account(&heavy_client, Responses, MIB);
    let mut waiter = heavy_client.reserve(Responses, MIB);

    let small_reservations = fill_account(&heavy_client, Responses, SMALL_RESERVATION_BYTES_MAX);
    assert_eq!(small_reservations.len() * SMALL_RESERVATION_BYTES_MAX, 5 * MIB);
    assert!(light_client.try_reserve(Responses, 200 << 10).is_some());
    assert!(light_client.try_reserve(Responses, MIB).is_none());
    assert!(poll_once(&mut waiter).is_none());
}

#[test]
fn memory_queue_is_fair_across_clients_and_fifo_per_client() {
    let [busy_client, quiet_client] = new_clients();
    let mut reservation = busy_client.try_reserve(Responses, 30 * MIB).unwrap();
    let mut waiters = [&busy_client, &busy_client, &busy_client, &quiet_client]
        .map(|client| client.reserve(Responses, 20 * MIB));

    for index in [0, 3, 1, 2] {
        assert!(poll_once(&mut waiters[index]).is_none());
        drop(reservation);
        reservation = poll_once(&mut waiters[index]).unwrap().unwrap();
    }

    drop(reservation);
    assert_eq!(busy_client.budget().used_bytes(Responses), 0);
    assert_eq!(busy_client.budget().waiter_count(Responses), 0);
}

#[test]
fn canceled_memory_reservation_unblocks_wait_queue() {
    let [client, other_client] = new_clients();
    let _reservation = client.try_reserve(Responses, 20 * MIB).unwrap();
    let large_waiter = client.reserve(Responses, 20 * MIB);
    let small_waiter = client.reserve(Responses, 5 * MIB);
    assert!(other_client.try_reserve(Responses, 5 * MIB).is_none(), "must not bypass the queue");

    drop(large_waiter);
    assert_eq!(client.reserved_bytes(Responses), 25 * MIB);
    drop(small_waiter);
    assert_eq!(client.reserved_bytes(Responses), 20 * MIB);
}

/// The reservation fails immediately, or while it is queued if its account shrinks.
#[test]
fn memory_reservation_larger_than_budget_fails() {
    let [client] = new_clients();
    let error = poll_once(&mut client.reserve(Responses, 31 * MIB)).unwrap().unwrap_err();
    assert!(error.to_string().contains("--limits=memory-bytes"), "{error}");

    let reservation = client.try_reserve(Responses, MIB).unwrap();
    let mut waiter = client.reserve(Responses, 30 * MIB);
    let _index_memory = client.force_reserve(Index, 8 * MIB);
    drop(reservation);
    assert!(poll_once(&mut waiter).unwrap().is_err());
}

#[test]
fn client_counts_as_stalled_only_if_others_wait_for_its_memory() {
    let [client, other_client] = new_clients();
    let stalls_at_rate = |bytes_per_tick| {
        (0..100).any(|_| {
            client.record_progress(Responses, bytes_per_tick);
            client.tick_stall_detector()
        })
    };

    let unread_response = client.try_reserve(Responses, 30 * MIB).unwrap();
    unread_response.set_awaiting_client(true);
    assert!(!stalls_at_rate(0), "no other client is waiting");

    client.record_progress(Responses, MIB);
    let _waiter = other_client.reserve(Responses, MIB);
    assert!(!stalls_at_rate(2 << 10), "a slow link is not a stall");

    let unbuilt_response = client.force_reserve(Responses, 1);
    assert!(!stalls_at_rate(0), "the client may be waiting for the server");

    drop(unbuilt_response);
    // Progress in another account does not count.
    client.record_progress(Requests, MIB);
    assert!(stalls_at_rate(100));
}

#[test]
fn concurrent_memory_reservations_never_exceed_capacity() {
    let clients: [_; 4] = new_clients();
    std::thread::scope(|scope| {
        for (index, client) in clients.iter().enumerate() {
            scope.spawn(move || {
                for _ in 0..2_000 {
                    let mut waiter = client.reserve(Responses, (9 + 4 * index) * MIB);
                    let _reservation = loop {
                        match poll_once(&mut waiter) {
                            Some(grant) => break grant.unwrap(),
                            None => std::thread::yield_now(),
                        }
                    };
                    assert!(client.budget().used_bytes(Responses) <= 30 * MIB);
                }
            });
        }
    });

    assert_eq!(clients[0].budget().used_bytes(Responses), 0);
}

#[test]
fn sibling_budget_shares_refusal_counters_but_not_memory() {
    let budget = MemoryBudget::for_tests();
    let client = ClientBudget::new(&Arc::new(budget.new_sibling(64 * MIB)), "");

    let _reservation = client.force_reserve(MemoryAccount::Calls, MIB);
    client.close(Limit::StallSeconds);
    assert_eq!(budget.used_bytes(MemoryAccount::Calls), 0);
    assert_eq!(budget.client_limits().refusals(Limit::StallSeconds), 1);
}
