//! The memory budget: accounts, reservations, fair queueing and stall detection.
//!
//! The budget is divided into *accounts*, one for each kind of memory use. A [`ClientBudget`]
//! reserves bytes in a [`MemoryAccount`] before it allocates them, and drops the
//! [`MemoryReservation`] when it frees them. A client is *light* if it uses only a small fraction
//! of an account, and *heavy* otherwise. It is *stalled* if it stops sending or reading while
//! others wait for its memory.
//!
//! A reservation that fits immediately takes no lock. The module uses no clock and no thread.
//! `docs/design/memory.md` explains the design, including why waiting cannot deadlock.
//!
//! # Invariants
//!
//! - Merged reservations have the same client and account. Otherwise their bytes would be returned
//!   to an account that was never charged for them.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use mainstay_types::format_bytes;
use mainstay_types::limits::{
    CLIENT_PROGRESS_BYTES_MIN, MEMORY_BASE_BYTES, SMALL_RESERVATION_BYTES_MAX,
};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::{ClientLimits, Limit};

/// How many times to call [`ClientBudget::tick_stall_detector`] within `stall-seconds`.
pub const STALL_TICKS: u32 = 10;
/// How much longer a client may take to read than to send. The kernel frees socket buffer space
/// in steps of up to a few megabytes, so a reader's progress is only visible occasionally.
const READ_TIMEOUT_FACTOR: u32 = 6;
const ACCOUNT_COUNT: usize = MemoryAccount::ALL.len();

/// A category of memory use with its own share of the budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemoryAccount {
    /// The key index, leases and users. These never wait, but leave less memory for clients.
    Index,
    /// Partially received messages from peers. Clients cannot use this memory.
    Replication,
    /// Open connections.
    Connections,
    /// Open calls and watchers, including their small messages. Rejected rather than queued.
    Calls,
    /// Data received from clients that have not presented credentials.
    Untrusted,
    /// Large requests, from their first byte until they have been handled.
    Requests,
    /// Large responses, from before they are built until the client has read them.
    Responses,
}

impl MemoryAccount {
    /// All accounts.
    pub const ALL: [MemoryAccount; 7] = {
        use MemoryAccount::*;
        [Index, Replication, Connections, Calls, Untrusted, Requests, Responses]
    };

    /// Returns the name used in metrics and error messages.
    pub fn name(self) -> &'static str {
        match self {
            MemoryAccount::Index => "index",
            MemoryAccount::Replication => "replication",
            MemoryAccount::Connections => "connections",
            MemoryAccount::Calls => "calls",
            MemoryAccount::Untrusted => "untrusted",
            MemoryAccount::Requests => "requests",
            MemoryAccount::Responses => "responses",
        }
    }
}

/// The error for a reservation that exceeds the maximum that its account can currently grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "mainstay: the call needs {} of memory, and the limit of {} (--limits=memory-bytes) leaves {} \
     for one call at the moment: request less data per call, or raise the limit",
    format_bytes(*.bytes as u64), format_bytes(*.limit as u64), format_bytes(*.max_bytes as u64)
)]
pub struct ReservationTooLarge {
    bytes: usize,
    limit: usize,
    max_bytes: usize,
}

/// Divides the memory limit of a member among accounts and clients.
#[derive(Debug)]
pub struct MemoryBudget {
    client_limits: Arc<ClientLimits>,
    limit: usize,
    /// The part of the limit for the index and for clients.
    shared_bytes: usize,
    used_bytes: [AtomicUsize; ACCOUNT_COUNT],
    /// The length of each queue, readable without locking `queues`.
    queue_lengths: [AtomicUsize; ACCOUNT_COUNT],
    queues: Mutex<[FairQueue; ACCOUNT_COUNT]>,
    /// All live clients, keyed by the address of their state.
    clients: Mutex<BTreeMap<usize, Weak<ClientState>>>,
}

/// Self-clocked fair queueing (Golestani, 1994): waiting clients receive equal shares of bytes, and
/// each client's reservations are granted in order.
#[derive(Debug, Default)]
struct FairQueue {
    waiters: BTreeMap<QueuePosition, MemoryWaiter>,
    /// The [`QueuePosition::finish_tag`] of the most recently served waiter.
    virtual_time: usize,
    arrival_count: usize,
}

/// The sort key of a waiter. The field order matters: arrival only breaks ties.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct QueuePosition {
    /// The virtual time, measured in bytes, at which the waiter is due to be served.
    finish_tag: usize,
    arrival_number: usize,
}

type GrantResult = Result<MemoryReservation, ReservationTooLarge>;

#[derive(Debug)]
struct MemoryWaiter {
    client: ClientBudget,
    bytes: usize,
    sender: oneshot::Sender<GrantResult>,
}

impl MemoryBudget {
    /// Creates the budget of a member, whose size is [`Limit::Memory`].
    pub fn new(client_limits: Arc<ClientLimits>) -> MemoryBudget {
        let limit = client_limits.get_usize(Limit::Memory);
        MemoryBudget::with_limit(client_limits, limit)
    }

    /// Creates a budget of 16 GiB with [`ClientLimits::for_tests`].
    pub fn for_tests() -> Arc<MemoryBudget> {
        Arc::new(MemoryBudget::new(ClientLimits::for_tests()))
    }

    /// Creates another budget of `limit` bytes for the same member. The two budgets share their
    /// [`ClientLimits`], but no memory.
    pub fn new_sibling(&self, limit: usize) -> MemoryBudget {
        MemoryBudget::with_limit(Arc::clone(&self.client_limits), limit)
    }

    /// Creates a budget of `limit` bytes. Three eighths of them are set aside for replication, the
    /// member's queues and allocator overhead.
    pub fn with_limit(client_limits: Arc<ClientLimits>, limit: usize) -> MemoryBudget {
        let shared_bytes = (limit / 8 * 5).saturating_sub(MEMORY_BASE_BYTES).max(limit / 4);
        MemoryBudget::with_shared_bytes(client_limits, limit, shared_bytes)
    }

    /// Creates a budget in which the index and clients together may use `shared_bytes`.
    pub fn with_shared_bytes(
        client_limits: Arc<ClientLimits>,
        limit: usize,
        shared_bytes: usize,
    ) -> MemoryBudget {
        MemoryBudget {
            client_limits,
            limit,
            shared_bytes,
            used_bytes: Default::default(),
            queue_lengths: Default::default(),
            queues: Mutex::default(),
            clients: Mutex::default(),
        }
    }

    /// Returns the limits of the member that this budget belongs to.
    pub fn client_limits(&self) -> &Arc<ClientLimits> {
        &self.client_limits
    }

    /// Returns the memory limit, in bytes.
    pub fn limit(&self) -> usize {
        self.limit
    }

    /// Returns the part of the limit that the index and clients share.
    pub fn shared_bytes(&self) -> usize {
        self.shared_bytes
    }

    /// Returns the number of bytes currently reserved in `account`.
    pub fn used_bytes(&self, account: MemoryAccount) -> usize {
        self.used_bytes[account as usize].load(SeqCst)
    }

    /// Returns the number of reservations queued for `account`.
    pub fn waiter_count(&self, account: MemoryAccount) -> usize {
        self.queue_lengths[account as usize].load(SeqCst)
    }

    /// Returns the size of the largest reservation that the account can grant now.
    pub fn max_reservation_bytes(&self, account: MemoryAccount) -> usize {
        self.capacity(account) / 8 * 6
    }

    /// Returns whether `account` is so full that clients are queued or heavy clients rejected.
    pub fn is_under_pressure(&self, account: MemoryAccount) -> bool {
        self.waiter_count(account) > 0
            || (account == MemoryAccount::Calls
                && self.used_bytes(account) > self.max_reservation_bytes(account))
    }

    /// Returns the name of the client with the most memory in `account`, and its usage in bytes.
    pub fn largest_consumer(&self, account: MemoryAccount) -> Option<(String, usize)> {
        let clients: Vec<_> = self.clients.lock().values().filter_map(Weak::upgrade).collect();
        let top_client = clients
            .into_iter()
            .map(ClientBudget)
            .max_by_key(|client| client.reserved_bytes(account))?;
        Some((top_client.name().to_owned(), top_client.reserved_bytes(account)))
    }

    /// Returns the bytes guaranteed to each client account: an eighth of the memory for clients.
    /// However large the index grows, clients keep at least a quarter of the shared memory.
    fn guaranteed_account_bytes(&self) -> usize {
        let client_bytes = self.shared_bytes.saturating_sub(self.used_bytes(MemoryAccount::Index));
        client_bytes.max(self.shared_bytes / 4) / 8
    }

    /// Returns the maximum size of `account` in bytes. A client account may borrow any memory
    /// that is neither used by nor guaranteed to the other accounts.
    fn capacity(&self, account: MemoryAccount) -> usize {
        use MemoryAccount::*;

        let guaranteed_bytes = self.guaranteed_account_bytes();
        match account {
            // A follower must be able to receive any entry that its leader has accepted.
            Index | Replication => (self.limit / 2).min(1 << 30),
            Untrusted => guaranteed_bytes.min(64 << 20),
            Connections | Calls | Requests | Responses => {
                let other_accounts_bytes: usize = [Connections, Calls, Requests, Responses]
                    .into_iter()
                    .filter(|other| *other != account)
                    .map(|other| self.used_bytes(other).max(guaranteed_bytes))
                    .sum();
                (8 * guaranteed_bytes)
                    .saturating_sub(other_accounts_bytes + self.used_bytes(Untrusted))
                    .max(guaranteed_bytes)
            }
        }
    }

    /// Charges `bytes` to `account`, unless that fills it beyond `max_fill_eighths` of its
    /// capacity.
    fn try_charge(&self, account: MemoryAccount, bytes: usize, max_fill_eighths: usize) -> bool {
        // Beyond this amount, more memory would not serve clients any faster. It is a soft limit,
        // which the last reservation may cross.
        let max_useful_bytes = match account {
            MemoryAccount::Requests => self.guaranteed_account_bytes().min(256 << 20),
            MemoryAccount::Responses => 1 << 30,
            _ => usize::MAX,
        };
        let soft_limit = max_useful_bytes / 8 * max_fill_eighths;
        let hard_limit = self.capacity(account) / 8 * max_fill_eighths;

        let try_add = |used_bytes: usize| {
            let total_bytes = used_bytes.checked_add(bytes)?;
            (used_bytes < soft_limit && total_bytes <= hard_limit).then_some(total_bytes)
        };
        self.used_bytes[account as usize].fetch_update(SeqCst, SeqCst, try_add).is_ok()
    }

    /// Returns whether freeing memory in `account` could help a waiter. That is so if the account
    /// has waiters, or if it uses more than its guaranteed share while any account has waiters.
    fn is_contended(&self, account: MemoryAccount, used_bytes: usize) -> bool {
        if self.waiter_count(account) > 0 {
            return true;
        }
        let has_waiters = MemoryAccount::ALL.iter().any(|other| self.waiter_count(*other) > 0);
        has_waiters && used_bytes > self.guaranteed_account_bytes()
    }

    /// Grants queued reservations in order while they fit, and fails any that are now too large.
    fn grant_queued_reservations(&self) {
        let mut queues = self.queues.lock();
        let mut results = Vec::new();

        for (account, queue) in MemoryAccount::ALL.into_iter().zip(&mut *queues) {
            while let Some(head) = queue.waiters.first_entry() {
                let client = &head.get().client;
                let bytes = head.get().bytes;
                let max_bytes = self.max_reservation_bytes(account);
                let max_fill_eighths = client.max_fill_eighths(account, bytes);
                let result = if self.try_charge(account, bytes, max_fill_eighths) {
                    Ok(client.create_reservation(account, bytes))
                } else if bytes > max_bytes {
                    Err(ReservationTooLarge { bytes, limit: self.limit, max_bytes })
                } else {
                    break;
                };

                queue.virtual_time = head.key().finish_tag;
                results.push((head.remove(), result));
            }
            self.queue_lengths[account as usize].store(queue.waiters.len(), SeqCst);
        }

        // Unlock first: if a receiver is gone, dropping its reservation takes the lock again.
        drop(queues);
        for (waiter, result) in results {
            let _ = waiter.sender.send(result);
        }
    }
}

/// One client's handle to the budget. A client is usually a connection. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ClientBudget(Arc<ClientState>);

#[derive(Debug)]
struct ClientState {
    budget: Arc<MemoryBudget>,
    name: String,
    usage_by_account: [AccountUsage; ACCOUNT_COUNT],
    is_closed: AtomicBool,
    /// Wakes the task that drives the connection.
    waker: Mutex<Option<Waker>>,
}

/// One client's use of one account.
#[derive(Debug, Default)]
struct AccountUsage {
    bytes: AtomicUsize,
    /// Number of live reservations, excluding shared ones.
    reservation_count: AtomicUsize,
    /// Number of reservations that cannot be released until the client sends or reads.
    awaiting_client_count: AtomicUsize,
    /// Bytes that the client has sent or read since it last made sufficient progress.
    transferred_bytes: AtomicUsize,
    /// Ticks spent waiting for the client since it last made sufficient progress.
    stalled_ticks: AtomicUsize,
    /// The finish tag of the client's most recently queued reservation.
    last_finish_tag: AtomicUsize,
}

impl ClientBudget {
    /// Registers a new client with `budget`. `name` is its remote address, if it has one.
    pub fn new(budget: &Arc<MemoryBudget>, name: &str) -> ClientBudget {
        let state = Arc::new(ClientState {
            budget: Arc::clone(budget),
            name: name.to_owned(),
            usage_by_account: Default::default(),
            is_closed: AtomicBool::default(),
            waker: Mutex::default(),
        });
        state.budget.clients.lock().insert(Arc::as_ptr(&state).addr(), Arc::downgrade(&state));
        ClientBudget(state)
    }

    /// Returns the budget that this client reserves memory from.
    pub fn budget(&self) -> &Arc<MemoryBudget> {
        &self.0.budget
    }

    /// Returns the limits that apply to this client.
    pub fn limits(&self) -> &ClientLimits {
        &self.0.budget.client_limits
    }

    /// Counts and logs that `limit` rejected this client.
    pub fn record_refusal(&self, limit: Limit) {
        self.limits().record_refusal(limit, self.name());
    }

    /// Returns the name that identifies the client in logs, usually its remote address.
    pub fn name(&self) -> &str {
        &self.0.name
    }

    fn usage(&self, account: MemoryAccount) -> &AccountUsage {
        &self.0.usage_by_account[account as usize]
    }

    /// Returns the bytes that the client has reserved in an account.
    pub fn reserved_bytes(&self, account: MemoryAccount) -> usize {
        self.usage(account).bytes.load(Relaxed)
    }

    /// Returns how full a reservation of `bytes` may make `account`, in eighths of its capacity.
    /// The seventh eighth is kept for small reservations and the last for light clients, so that
    /// heavy clients cannot block either of them.
    fn max_fill_eighths(&self, account: MemoryAccount, bytes: usize) -> usize {
        let total_bytes = self.reserved_bytes(account).saturating_add(bytes);
        let is_light_client = total_bytes <= self.budget().guaranteed_account_bytes() / 32;
        if is_light_client {
            8
        } else if bytes <= SMALL_RESERVATION_BYTES_MAX {
            7
        } else {
            6
        }
    }

    /// Creates the reservation for `bytes` that were already charged to `account`.
    fn create_reservation(&self, account: MemoryAccount, bytes: usize) -> MemoryReservation {
        self.usage(account).bytes.fetch_add(bytes, Relaxed);
        self.usage(account).reservation_count.fetch_add(1, Relaxed);
        MemoryReservation {
            client: self.clone(),
            account,
            bytes,
            is_awaiting_client: AtomicBool::new(false),
            is_shared: false,
        }
    }

    /// Reserves `bytes` if they fit immediately. Only small reservations and light clients may
    /// bypass queued reservations.
    pub fn try_reserve(&self, account: MemoryAccount, bytes: usize) -> Option<MemoryReservation> {
        let budget = self.budget();
        let max_fill_eighths = self.max_fill_eighths(account, bytes);
        let may_proceed = max_fill_eighths > 6 || budget.waiter_count(account) == 0;
        if !may_proceed {
            return None;
        }
        self.try_reserve_with_fill_limit(account, bytes, max_fill_eighths)
    }

    /// Reserves `bytes` for work that cannot wait. Bypasses the queue, and may fill the account.
    pub fn try_reserve_urgent(
        &self,
        account: MemoryAccount,
        bytes: usize,
    ) -> Option<MemoryReservation> {
        self.try_reserve_with_fill_limit(account, bytes, 8)
    }

    fn try_reserve_with_fill_limit(
        &self,
        account: MemoryAccount,
        bytes: usize,
        max_fill_eighths: usize,
    ) -> Option<MemoryReservation> {
        if self.budget().try_charge(account, bytes, max_fill_eighths) {
            Some(self.create_reservation(account, bytes))
        } else {
            None
        }
    }

    /// Reserves `bytes` that are already allocated, even if that overdraws the account.
    pub fn force_reserve(&self, account: MemoryAccount, bytes: usize) -> MemoryReservation {
        self.budget().used_bytes[account as usize].fetch_add(bytes, SeqCst);
        self.create_reservation(account, bytes)
    }

    /// Returns a future that resolves once `bytes` are reserved. To avoid a deadlock, the caller
    /// must not hold a reservation in this account that only it can release.
    ///
    /// # Errors
    /// The future fails if `bytes` exceeds what the account can grant to one reservation.
    pub fn reserve(&self, account: MemoryAccount, bytes: usize) -> PendingReservation {
        let budget = self.budget();
        let (sender, receiver) = oneshot::channel();
        let max_bytes = budget.max_reservation_bytes(account);
        let mut future =
            PendingReservation { client: self.clone(), account, position: None, receiver };

        match self.try_reserve(account, bytes) {
            Some(reservation) => {
                let _ = sender.send(Ok(reservation));
            }
            None if bytes > max_bytes => {
                let _ =
                    sender.send(Err(ReservationTooLarge { bytes, limit: budget.limit, max_bytes }));
            }
            None => {
                let mut queues = budget.queues.lock();
                let queue = &mut queues[account as usize];
                let last_finish_tag = &self.usage(account).last_finish_tag;
                let finish_tag = last_finish_tag.load(Relaxed).max(queue.virtual_time) + bytes;
                last_finish_tag.store(finish_tag, Relaxed);

                queue.arrival_count += 1;
                let position = QueuePosition { finish_tag, arrival_number: queue.arrival_count };
                future.position = Some(position);
                queue
                    .waiters
                    .insert(position, MemoryWaiter { client: self.clone(), bytes, sender });
                budget.queue_lengths[account as usize].store(queue.waiters.len(), SeqCst);
                drop(queues);

                // Memory may have been released after `try_reserve` but before we were queued.
                budget.grant_queued_reservations();
            }
        }
        future
    }

    /// Records that the client sent or read `bytes` for its reservations in `account`.
    pub fn record_progress(&self, account: MemoryAccount, bytes: usize) {
        self.usage(account).transferred_bytes.fetch_add(bytes, Relaxed);
    }

    /// Returns whether any reservation is held until the client sends or reads more data.
    pub fn is_awaiting_client(&self) -> bool {
        self.0.usage_by_account.iter().any(|usage| usage.awaiting_client_count.load(Relaxed) > 0)
    }

    /// Advances stall detection by one tick, and returns whether the client must be closed
    /// because it makes no progress while holding memory that others are waiting for.
    pub fn tick_stall_detector(&self) -> bool {
        for account in MemoryAccount::ALL {
            if self.tick_stall_detector_for_account(account) {
                return true;
            }
        }
        false
    }

    /// Advances stall detection for one account, and returns whether the client is stalled in it.
    fn tick_stall_detector_for_account(&self, account: MemoryAccount) -> bool {
        let usage = self.usage(account);
        let timeout_factor =
            if account == MemoryAccount::Responses { READ_TIMEOUT_FACTOR as usize } else { 1 };

        let awaiting_client_count = usage.awaiting_client_count.load(Relaxed);
        if awaiting_client_count == 0
            || usage.transferred_bytes.load(Relaxed) >= CLIENT_PROGRESS_BYTES_MIN * timeout_factor
        {
            usage.transferred_bytes.store(0, Relaxed);
            usage.stalled_ticks.store(0, Relaxed);
            return false;
        }

        // While the server is still working on one of the client's calls, the client may be
        // waiting for that call, so this tick does not count as a stall.
        if awaiting_client_count != usage.reservation_count.load(Relaxed) {
            return false;
        }

        let budget = self.budget();
        let stalled_ticks = usage.stalled_ticks.fetch_add(1, Relaxed);
        stalled_ticks >= STALL_TICKS as usize * timeout_factor
            && budget.is_contended(account, budget.used_bytes(account))
    }

    /// Registers the task to wake when the client is closed or stall detection must start.
    pub fn set_waker(&self, waker: &Waker) {
        *self.0.waker.lock() = Some(waker.clone());
    }

    /// Wakes the task registered with [`ClientBudget::set_waker`].
    pub fn wake(&self) {
        if let Some(waker) = &*self.0.waker.lock() {
            waker.wake_by_ref();
        }
    }

    /// Signals the connection's task to close it, and records a rejection by `limit`.
    pub fn close(&self, limit: Limit) {
        self.record_refusal(limit);
        self.0.is_closed.store(true, SeqCst);
        self.wake();
    }

    /// Returns whether [`ClientBudget::close`] was called.
    pub fn is_closed(&self) -> bool {
        self.0.is_closed.load(SeqCst)
    }
}

impl Drop for ClientState {
    fn drop(&mut self) {
        self.budget.clients.lock().remove(&std::ptr::from_ref(self).addr());
    }
}

/// The future returned by [`ClientBudget::reserve`]. Dropping it cancels the reservation.
#[derive(Debug)]
pub struct PendingReservation {
    client: ClientBudget,
    account: MemoryAccount,
    position: Option<QueuePosition>,
    receiver: oneshot::Receiver<GrantResult>,
}

impl Future for PendingReservation {
    type Output = GrantResult;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<GrantResult> {
        let receive_result = std::task::ready!(Pin::new(&mut self.receiver).poll(cx));
        self.position = None;

        let result = receive_result.expect("a live waiter is never dequeued without a result");
        if result.is_err() {
            self.client.record_refusal(Limit::Memory);
        }
        Poll::Ready(result)
    }
}

impl Drop for PendingReservation {
    fn drop(&mut self) {
        if let Some(position) = self.position {
            let budget = self.client.budget();
            let waiter = budget.queues.lock()[self.account as usize].waiters.remove(&position);
            drop(waiter);
            // The reservations queued after this one may fit.
            budget.grant_queued_reservations();
        }
    }
}

/// Reserved memory, which is returned to its account when dropped.
#[derive(Debug)]
pub struct MemoryReservation {
    client: ClientBudget,
    account: MemoryAccount,
    bytes: usize,
    is_awaiting_client: AtomicBool,
    is_shared: bool,
}

impl MemoryReservation {
    /// Returns the size of the reservation in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the account that is charged for the reservation.
    pub fn account(&self) -> MemoryAccount {
        self.account
    }

    /// Sets the size to the memory actually in use, even if that overdraws the account.
    pub fn resize(&mut self, bytes: usize) {
        let budget = self.client.budget();
        let account = self.account;
        let old_bytes = std::mem::replace(&mut self.bytes, bytes);
        // When shrinking, the delta wraps around, so that `fetch_add` subtracts.
        let delta = bytes.wrapping_sub(old_bytes);

        self.client.usage(account).bytes.fetch_add(delta, Relaxed);
        let old_used_bytes = budget.used_bytes[account as usize].fetch_add(delta, SeqCst);
        if bytes < old_bytes && budget.is_contended(account, old_used_bytes) {
            budget.grant_queued_reservations();
        }
    }

    /// Changes the size. Returns `false`, and changes nothing, if the increase does not fit.
    pub fn try_resize(&mut self, bytes: usize) -> bool {
        let extra_bytes = bytes.saturating_sub(self.bytes);
        if extra_bytes > 0 {
            let Some(extension) = self.client.try_reserve_urgent(self.account, extra_bytes) else {
                return false;
            };
            self.merge(extension);
        }

        self.resize(bytes);
        true
    }

    /// Absorbs `other`.
    ///
    /// # Panics
    /// Panics if `other` belongs to another client or account.
    pub fn merge(&mut self, mut other: MemoryReservation) {
        assert!(
            Arc::ptr_eq(&self.client.0, &other.client.0) && self.account == other.account,
            "merged reservations must have the same client and account: {:?} of {} and {:?} of {}",
            self.account,
            self.client.name(),
            other.account,
            other.client.name()
        );
        self.bytes += std::mem::take(&mut other.bytes);
    }

    /// Sets whether the reservation is held until the client sends or reads more data. Only
    /// such reservations can make a client count as stalled.
    pub fn set_awaiting_client(&self, is_awaiting: bool) {
        let usage = self.client.usage(self.account);
        let was_awaiting = self.is_awaiting_client.swap(is_awaiting, Relaxed);

        if is_awaiting && !was_awaiting {
            let previous_count = usage.awaiting_client_count.fetch_add(1, Relaxed);
            if previous_count == 0 {
                // The connection's task has to start its stall timer.
                self.client.wake();
            }
        } else if was_awaiting && !is_awaiting {
            let previous_count = usage.awaiting_client_count.fetch_sub(1, Relaxed);
            if previous_count == 1 {
                // The client has caught up. Credit enough progress to reset the tick count.
                let progress_bytes = CLIENT_PROGRESS_BYTES_MIN * READ_TIMEOUT_FACTOR as usize;
                self.client.record_progress(self.account, progress_bytes);
            }
        }
    }

    /// Excludes the reservation from stall detection, because other clients share its data.
    pub fn mark_shared(&mut self) {
        if !self.is_shared {
            self.is_shared = true;
            self.client.usage(self.account).reservation_count.fetch_sub(1, Relaxed);
        }
    }

    /// Records that the client sent or read `bytes` for this reservation.
    pub fn record_progress(&self, bytes: usize) {
        self.client.record_progress(self.account, bytes);
    }

    /// Ties the reservation to `bytes`, so that it is released when the last slice is dropped.
    pub fn attach(self, bytes: Bytes) -> Bytes {
        bytes_with_owner(bytes, self)
    }
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        self.set_awaiting_client(false);
        // Removes this reservation from the client's count, unless that was already done.
        self.mark_shared();
        self.resize(0);
    }
}

/// Converts `data` to [`Bytes`] that keep `owner` alive, along with any memory reservation in it.
pub fn bytes_with_owner(data: impl Into<Bytes>, owner: impl Send + 'static) -> Bytes {
    struct BytesWithOwner<S> {
        bytes: Bytes,
        _owner: S,
    }

    impl<S> AsRef<[u8]> for BytesWithOwner<S> {
        fn as_ref(&self) -> &[u8] {
            &self.bytes
        }
    }

    Bytes::from_owner(BytesWithOwner { bytes: data.into(), _owner: owner })
}

#[cfg(test)]
mod tests;
