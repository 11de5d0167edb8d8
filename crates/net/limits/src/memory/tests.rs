//! Tests for pressure, queue order and stall detection.

use std::pin::Pin;
use std::task::{Context, Poll};

use super::MemoryAccount::{Calls, Connections, Incoming, Index, Requests, Responses};
use super::fair_queue::GrantResult;
use super::*;

const MIB: usize = 1 << 20;

/// Creates clients of a budget in which pressure begins at 30 MiB.
fn new_clients<const N: usize>() -> [ClientBudget; N] {
    let limit = (30 * MIB).div_ceil(Level::Pressure as usize) * 64;
    let budget = Arc::new(MemoryBudget::with_limit(ClientLimits::for_tests(), limit));
    std::array::from_fn(|index| ClientBudget::new(&budget, &index.to_string()))
}

#[derive(Debug)]
struct TestMeter {
    used_mib: AtomicUsize,
    limit_mib: AtomicUsize,
    /// The part of `used_mib` that a purge returns to the kernel.
    freed_mib: AtomicUsize,
}

impl MemoryMeter for Arc<TestMeter> {
    fn used_bytes(&self) -> usize {
        self.used_mib.load(SeqCst) * MIB
    }

    fn purge(&self) {
        self.used_mib.fetch_sub(self.freed_mib.swap(0, SeqCst), SeqCst);
    }

    fn refresh(&self) -> usize {
        self.limit_mib.load(SeqCst) * MIB
    }
}

/// Creates connections of a member with 256 MiB, whose levels are at 208, 224 and 232 MiB.
fn metered_clients<const N: usize>(used_mib: usize) -> (Arc<TestMeter>, [ClientBudget; N]) {
    let meter = Arc::new(TestMeter {
        used_mib: used_mib.into(),
        limit_mib: 256.into(),
        freed_mib: 0.into(),
    });
    let budget = Arc::new(MemoryBudget::new(ClientLimits::for_tests(), Box::new(meter.clone())));
    let clients = std::array::from_fn(|_| ClientBudget::new(&budget, ""));
    for client in &clients {
        client.set_waker(Waker::noop());
    }
    (meter, clients)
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
fn any_account_may_use_all_free_memory() {
    let [client, _] = new_clients();
    for account in [Connections, Calls, Requests, Responses] {
        let _reservations = fill_account(&client, account, MIB);
        assert_eq!(client.budget().largest_consumer(account), Some(("0".to_owned(), 30 * MIB)));
    }
}

#[test]
fn received_data_counts_once_and_expected_data_on_top() {
    let (_meter, [client]) = metered_clients(160);
    let _received = client.force_reserve(Incoming, 150 * MIB);
    assert!(client.budget().has_room_for_requests());

    client.budget().update_expected_bytes(0, 50 * MIB);
    assert!(!client.budget().has_room_for_requests());
}

#[test]
fn new_client_is_served_beside_many_established_ones_when_index_fills_memory() {
    let (meter, [established, new]) = metered_clients(200);
    let budget = new.budget();
    let _index = ClientBudget::new(budget, "").force_reserve(Index, 200 * MIB);
    let _memory = [Connections, Calls].map(|account| established.force_reserve(account, 10 * MIB));
    budget.tick();

    meter.used_mib.store(240, SeqCst);
    budget.tick();
    let reservations =
        [Connections, Calls, Incoming].map(|account| fill_account(&new, account, MIB));
    budget.tick();
    assert_eq!(reservations.each_ref().map(Vec::len), [2, 2, 4]);
    assert!(!new.is_closed() && !established.is_closed() && !budget.is_filled_by_requests());
    assert!(new.try_reserve(Connections, MIB).is_none(), "the guarantee must not grow");
}

#[test]
fn measurement_overrules_estimates_without_waiting_for_tick() {
    let (meter, [client]) = metered_clients(50);
    let _overestimate = client.force_reserve(Calls, 1_000 * MIB);
    assert_eq!(client.budget().free_bytes(), 158 * MIB);

    meter.used_mib.store(210, SeqCst);
    assert_eq!(fill_account(&client, Calls, MIB).len(), 5);
}

#[test]
fn promise_counts_until_its_memory_is_measured() {
    let (meter, [client]) = metered_clients(50);
    let mut response = client.try_reserve(Responses, 100 * MIB).unwrap();
    client.budget().tick();
    assert_eq!(client.budget().free_bytes(), 58 * MIB);

    meter.used_mib.store(90, SeqCst);
    response.resize(40 * MIB);
    assert_eq!(client.budget().free_bytes(), 118 * MIB);
}

#[test]
fn raised_limit_ends_waiting_in_all_sibling_budgets() {
    let (meter, [client]) = metered_clients(210);
    let peer = ClientBudget::new(&client.budget().new_sibling(), "");
    let mut waiters = [&client, &peer].map(|client| client.reserve(Responses, 10 * MIB));
    assert!(waiters.iter_mut().all(|waiter| poll_once(waiter).is_none()));

    meter.limit_mib.store(512, SeqCst);
    client.budget().tick();
    assert!(waiters.iter_mut().all(|waiter| poll_once(waiter).unwrap().is_ok()));
    assert_eq!(client.limits().get_usize(Limit::Memory), 512 * MIB);
}

#[test]
fn reservation_is_refused_only_if_memory_stays_short() {
    let (_meter, [client]) = metered_clients(200);
    let mut waiter = client.reserve(Responses, 10 * MIB);
    for _ in 0..=TICKS_BEFORE_REFUSAL {
        assert!(poll_once(&mut waiter).is_none());
        client.budget().tick();
    }
    assert!(poll_once(&mut waiter).unwrap().is_err());
}

#[test]
fn critical_memory_closes_only_largest_connection() {
    let (meter, clients) = metered_clients(232);
    let [small, large, medium] = &clients;
    let _memory = [(small, 1), (large, 90), (medium, 50)]
        .map(|(client, mib)| client.force_reserve(Requests, mib * MIB));

    for (used_mib, is_large_closed) in [(232, false), (240, true), (240, true)] {
        meter.used_mib.store(used_mib, SeqCst);
        small.budget().tick();
        assert_eq!(
            clients.each_ref().map(ClientBudget::is_closed),
            [false, is_large_closed, false]
        );
    }
}

#[test]
fn idle_client_stays_connected_when_one_sender_blocks_requests() {
    let (_meter, clients) = metered_clients(245);
    let [sender, idle] = &clients;
    let _requests = sender.force_reserve(Incoming, 5 * MIB);
    let _connection = idle.force_reserve(Connections, 1_000);

    // The sender's memory is not released yet in the second tick.
    for _ in 0..2 {
        sender.budget().tick();
        assert_eq!(clients.each_ref().map(ClientBudget::is_closed), [true, false]);
    }
}

#[test]
fn writer_with_thousands_of_small_calls_is_not_light() {
    let (_meter, [lease_client, flooding_client]) = metered_clients(50);
    let _renewals = lease_client.force_reserve(Calls, 200 * CALL_BYTES);
    let _puts = flooding_client.force_reserve(Calls, 2_000 * CALL_BYTES);
    assert!(lease_client.is_light_writer());
    assert!(!flooding_client.is_light_writer());
}

#[test]
fn freed_memory_is_purged_between_ticks_only_if_it_would_count_as_pressure() {
    let (meter, [client]) = metered_clients(200);
    meter.freed_mib.store(40, SeqCst);
    let _memory = client.force_reserve(Incoming, 100 * MIB);
    assert_eq!(client.budget().measured_bytes(), 200 * MIB);

    meter.used_mib.store(240, SeqCst);
    let _more_memory = client.force_reserve(Incoming, 40 * MIB);
    assert_eq!(client.budget().measured_bytes(), 200 * MIB);
}

#[test]
fn clients_keep_guaranteed_memory_when_member_data_fills_the_limit() {
    let (_meter, [client]) = metered_clients(250);
    let reservations = [Connections, Calls, Requests, Responses]
        .map(|account| client.try_reserve(account, 2 * MIB));
    client.budget().tick();
    assert!(reservations.iter().all(Option::is_some) && !client.is_closed());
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
    assert_eq!(
        small_reservations.len(),
        heavy_client.budget().limit() / 16 / SMALL_RESERVATION_BYTES_MAX
    );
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

/// The reservation fails immediately, or while it is queued if the index grows.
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
    // The budget's own count briefly includes memory that has been released and granted again.
    let held_bytes = &AtomicUsize::new(0);

    std::thread::scope(|scope| {
        for (index, client) in clients.iter().enumerate() {
            scope.spawn(move || {
                for _ in 0..2_000 {
                    let mut waiter = client.reserve(Responses, (9 + 4 * index) * MIB);
                    let reservation = loop {
                        match poll_once(&mut waiter) {
                            Some(grant) => break grant.unwrap(),
                            None => std::thread::yield_now(),
                        }
                    };

                    let other_bytes = held_bytes.fetch_add(reservation.bytes(), SeqCst);
                    assert!(other_bytes + reservation.bytes() <= 30 * MIB);
                    std::thread::yield_now();
                    held_bytes.fetch_sub(reservation.bytes(), SeqCst);
                }
            });
        }
    });

    assert_eq!(clients[0].budget().used_bytes(Responses), 0);
}

#[test]
fn sibling_budget_shares_refusal_counters_but_not_accounts() {
    let budget = MemoryBudget::for_tests();
    let client = ClientBudget::new(&budget.new_sibling(), "");

    let _reservation = client.force_reserve(MemoryAccount::Calls, MIB);
    client.close(Limit::StallSeconds);
    assert_eq!(budget.used_bytes(MemoryAccount::Calls), 0);
    assert_eq!(budget.client_limits().refusals(Limit::StallSeconds), 1);
}
