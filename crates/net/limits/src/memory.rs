//! The memory budget: decides from measured memory use who may allocate and who has to wait.
//!
//! A [`ClientBudget`] holds a [`MemoryReservation`] for whatever it keeps in memory. Its
//! [`MemoryAccount`] tells what the memory is for. Every reservation is granted at once until the
//! process is close to its limit, which is called *pressure*. Memory that is granted for a request
//! or a response is *promised* until it is allocated, and counts on top of the measurement.
//!
//! A client is *light* if it holds little memory. It is *stalled* if it stops sending or reading
//! while others wait for memory.
//!
//! The module uses no clock and no thread. `docs/design/memory.md` explains the design, including
//! why waiting cannot deadlock.
//!
//! # Invariants
//!
//! - Merged reservations have the same client and account. Otherwise their bytes would be returned
//!   to an account that was never charged for them.

mod fair_queue;
mod gauge;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Weak};
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;
use mainstay_sync::WaiterCounts;
use mainstay_types::format_bytes;
use mainstay_types::limits::{
    CALL_BYTES, CLIENT_PROGRESS_BYTES_MIN, SHRUNK_LIMIT_BYTES_MIN, SMALL_RESERVATION_BYTES_MAX,
};
use parking_lot::Mutex;

use crate::{ClientLimits, Limit};
use fair_queue::FairQueue;
pub use fair_queue::PendingReservation;
pub use gauge::MemoryMeter;
use gauge::{Gauge, Level};

/// How many times to call [`ClientBudget::tick_stall_detector`] within `stall-seconds`.
pub const STALL_TICKS: u32 = 10;
/// How much longer a client may take to read than to send. Socket buffers and flow control windows
/// open in large steps, so a reader's progress is only visible occasionally.
const READ_TIMEOUT_FACTOR: u32 = 6;
/// A client that needs no more than this for its requests or its responses is light.
pub const LIGHT_CLIENT_BYTES_MAX: usize = 256 << 10;
/// The most open calls of a light client. They fill half of the light clients' part of the proposal
/// window. kube-apiserver renews the leases of all its nodes on one connection, and those calls pile
/// up when a flood makes each of them take seconds.
const LIGHT_CLIENT_CALLS_MAX: usize = 256;
/// The memory that all clients without credentials may hold together.
const UNTRUSTED_BYTES_MAX: usize = 32 << 20;
/// The interval of [`MemoryBudget::tick`] while memory is short.
const PRESSURE_TICK_INTERVAL: Duration = Duration::from_millis(10);
/// How long a reservation that cannot fit waits for the member's own queues to drain: a second.
const TICKS_BEFORE_REFUSAL: usize = 100;
const ACCOUNT_COUNT: usize = MemoryAccount::ALL.len();

/// A category of memory use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemoryAccount {
    /// The key index, leases and users. These never wait.
    Index,
    /// Partially received messages from peers. Pressure does not affect them.
    Replication,
    /// Open connections.
    Connections,
    /// Open calls and watchers, including their small messages. Rejected rather than queued.
    Calls,
    /// Data received from clients that have not presented credentials.
    Untrusted,
    /// Requests that have not arrived completely.
    Incoming,
    /// Large requests that are being handled.
    Requests,
    /// Large responses, from before they are built until the client has read them.
    Responses,
}

impl MemoryAccount {
    /// All accounts.
    pub const ALL: [MemoryAccount; 8] = {
        use MemoryAccount::*;
        [Index, Replication, Connections, Calls, Untrusted, Incoming, Requests, Responses]
    };

    /// Returns the name used in metrics and error messages.
    pub fn name(self) -> &'static str {
        match self {
            MemoryAccount::Index => "index",
            MemoryAccount::Replication => "replication",
            MemoryAccount::Connections => "connections",
            MemoryAccount::Calls => "calls",
            MemoryAccount::Untrusted => "untrusted",
            MemoryAccount::Incoming => "incoming",
            MemoryAccount::Requests => "requests",
            MemoryAccount::Responses => "responses",
        }
    }
}

/// The error for a reservation that would not fit even if all other calls were complete.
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

/// Grants memory to the clients of a group of listeners.
#[derive(Debug)]
pub struct MemoryBudget {
    client_limits: Arc<ClientLimits>,
    gauge: Arc<Gauge>,
    siblings: Mutex<Vec<Weak<MemoryBudget>>>,
    tick_count: AtomicUsize,
    /// Keeps two threads from promising the same free memory.
    promise_lock: Mutex<()>,
    used_bytes: [AtomicUsize; ACCOUNT_COUNT],
    /// The part of `used_bytes` that connections and calls have held since before memory was
    /// nearly full. It may never be released, so it does not use up their guaranteed memory.
    established_bytes: [AtomicUsize; ACCOUNT_COUNT],
    /// See [`MemoryBudget::update_expected_bytes`].
    expected_bytes: AtomicUsize,
    /// The length of each queue, readable without locking `queues`.
    queue_lengths: WaiterCounts<ACCOUNT_COUNT>,
    queues: Mutex<[FairQueue; ACCOUNT_COUNT]>,
    /// All live clients, keyed by ID and thus oldest first.
    clients: Mutex<BTreeMap<usize, Weak<ClientState>>>,
    next_client_id: AtomicUsize,
}

impl MemoryBudget {
    /// Creates the budget of a member. The caller must keep calling [`MemoryBudget::tick`].
    pub fn new(client_limits: Arc<ClientLimits>, meter: Box<dyn MemoryMeter>) -> MemoryBudget {
        let gauge = Gauge::new(meter.refresh(), Some(meter));
        MemoryBudget::with_gauge(client_limits, Arc::new(gauge))
    }

    /// Creates a budget of `limit` bytes that takes the sum of its reservations as the measurement.
    pub fn with_limit(client_limits: Arc<ClientLimits>, limit: usize) -> MemoryBudget {
        MemoryBudget::with_gauge(client_limits, Arc::new(Gauge::new(limit, None)))
    }

    /// Creates a budget of 16 GiB with [`ClientLimits::for_tests`].
    pub fn for_tests() -> Arc<MemoryBudget> {
        Arc::new(MemoryBudget::with_limit(ClientLimits::for_tests(), 16 << 30))
    }

    /// Creates a budget for other listeners of the same member. It has its own accounts, and
    /// therefore its own [guaranteed memory](MemoryBudget::guaranteed_bytes).
    pub fn new_sibling(&self) -> Arc<MemoryBudget> {
        let client_limits = Arc::clone(&self.client_limits);
        let sibling = Arc::new(MemoryBudget::with_gauge(client_limits, Arc::clone(&self.gauge)));
        self.siblings.lock().push(Arc::downgrade(&sibling));
        sibling
    }

    fn with_gauge(client_limits: Arc<ClientLimits>, gauge: Arc<Gauge>) -> MemoryBudget {
        MemoryBudget {
            client_limits,
            gauge,
            siblings: Mutex::default(),
            tick_count: AtomicUsize::default(),
            promise_lock: Mutex::default(),
            used_bytes: Default::default(),
            established_bytes: Default::default(),
            expected_bytes: AtomicUsize::default(),
            queue_lengths: Default::default(),
            queues: Mutex::default(),
            clients: Mutex::default(),
            next_client_id: AtomicUsize::default(),
        }
    }

    /// Returns the limits of the member that this budget belongs to.
    pub fn client_limits(&self) -> &Arc<ClientLimits> {
        &self.client_limits
    }

    /// Returns the current memory limit, in bytes.
    pub fn limit(&self) -> usize {
        self.gauge.limit()
    }

    /// Returns the memory use in bytes at which pressure begins.
    pub fn pressure_threshold(&self) -> usize {
        self.gauge.level_bytes(Level::Pressure)
    }

    /// Returns the bytes that the process used at the last measurement.
    pub fn measured_bytes(&self) -> usize {
        self.gauge.measured_bytes()
    }

    /// Measures the memory use now, which takes microseconds unless memory is short.
    pub fn measure(&self) {
        self.gauge.measure();
    }

    /// Records that `bytes` have moved to a new buffer. No account grows, but the process does,
    /// until the allocator has returned the old buffer to the kernel.
    pub fn record_copy(&self, bytes: usize) {
        self.gauge.record_unmeasured(bytes);
    }

    /// Returns the bytes that can be allocated before pressure begins.
    pub fn free_bytes(&self) -> usize {
        self.gauge.free_bytes(Level::Pressure)
    }

    /// Returns the size in bytes up to which a queue inside the member may grow now: half of the free
    /// memory. A growing queue lowers its own allowance, so all queues together never use that up.
    pub fn queue_allowance(&self) -> u64 {
        (self.free_bytes() as u64 / 2).max(self.min_queue_allowance())
    }

    /// Returns the [`MemoryBudget::queue_allowance`] of a member that has no free memory.
    pub fn min_queue_allowance(&self) -> u64 {
        (self.guaranteed_bytes() as u64).max(SHRUNK_LIMIT_BYTES_MIN)
    }

    /// Returns whether large requests and responses have to wait.
    pub fn is_under_pressure(&self) -> bool {
        self.free_bytes() == 0
    }

    /// Returns whether more request data fits without a reservation.
    pub fn has_room_for_requests(&self) -> bool {
        self.expected_bytes.load(Relaxed) < self.free_bytes()
    }

    /// Changes how much data of a partly received request is still expected. That data is in no
    /// measurement yet, and the request frees nothing until it has arrived.
    pub fn update_expected_bytes(&self, old_bytes: usize, new_bytes: usize) {
        if new_bytes != old_bytes {
            self.expected_bytes.fetch_add(new_bytes.wrapping_sub(old_bytes), Relaxed);
        }
    }

    /// Returns whether even small reservations are granted only to light clients.
    pub fn is_nearly_full(&self) -> bool {
        self.gauge.free_bytes(Level::High) == 0
    }

    /// Returns whether memory has kept growing although connections are being closed.
    pub fn is_full(&self) -> bool {
        self.measured_bytes() >= self.gauge.level_bytes(Level::Full)
    }

    /// Returns whether memory is full, and incomplete requests hold more than their guarantee.
    pub fn is_filled_by_requests(&self) -> bool {
        self.is_full() && !self.is_guaranteed(MemoryAccount::Incoming, 0)
    }

    /// Returns the bytes that each account may hold regardless of pressure. They keep calls
    /// moving, including the compaction or deletion that would end the pressure.
    pub fn guaranteed_bytes(&self) -> usize {
        self.gauge.tolerance_bytes()
    }

    /// Returns whether `account` can grow by `bytes` within its guaranteed memory.
    fn is_guaranteed(&self, account: MemoryAccount, bytes: usize) -> bool {
        let guaranteed_bytes = self.guaranteed_bytes();
        let established_bytes = self.established_bytes[account as usize].load(Relaxed);
        // The two accounts that have established memory share one guarantee on top of it.
        let max_bytes = guaranteed_bytes.max(established_bytes + guaranteed_bytes / 2);
        self.used_bytes(account).saturating_add(bytes) <= max_bytes
    }

    fn update_established_bytes(&self) {
        for account in [MemoryAccount::Connections, MemoryAccount::Calls] {
            let established_bytes = &self.established_bytes[account as usize];
            if self.is_nearly_full() {
                established_bytes.fetch_min(self.used_bytes(account), Relaxed);
            } else {
                established_bytes.store(self.used_bytes(account), Relaxed);
            }
        }
    }

    /// Returns whether the key index takes most of the memory, and clients use only what is
    /// guaranteed to them. Closing one could then prevent the compaction that frees the memory.
    fn is_filled_by_index(&self) -> bool {
        use MemoryAccount::*;

        let client_accounts = [Connections, Calls, Untrusted, Incoming, Requests, Responses];
        self.used_bytes(Index) > self.limit() / 2
            && client_accounts.into_iter().all(|account| self.is_guaranteed(account, 0))
    }

    /// Returns the bytes that all clients without credentials may hold together.
    pub fn max_untrusted_bytes(&self) -> usize {
        UNTRUSTED_BYTES_MAX.min(self.limit() / 8)
    }

    /// Returns the size of the largest reservation that fits once all current calls are complete.
    pub fn max_reservation_bytes(&self) -> usize {
        use MemoryAccount::*;

        let transient_bytes = self.total_bytes(&[Untrusted, Incoming, Requests, Responses]);
        let lasting_bytes = self.gauge.committed_bytes().saturating_sub(transient_bytes);
        self.pressure_threshold().saturating_sub(lasting_bytes).max(self.guaranteed_bytes())
    }

    /// Returns the number of bytes currently reserved in `account`.
    pub fn used_bytes(&self, account: MemoryAccount) -> usize {
        self.used_bytes[account as usize].load(SeqCst)
    }

    fn total_bytes(&self, accounts: &[MemoryAccount]) -> usize {
        accounts.iter().map(|account| self.used_bytes(*account)).sum()
    }

    /// Returns the number of reservations queued for `account`.
    pub fn waiter_count(&self, account: MemoryAccount) -> usize {
        self.queue_lengths.get(account as usize)
    }

    /// Returns whether any reservation waits for the memory that is held in `account`. Clients
    /// without credentials mostly wait for their own limit, and only count for their own account.
    pub fn is_contended(&self, account: MemoryAccount) -> bool {
        let is_competitor = |other| other == account || other != MemoryAccount::Untrusted;
        self.queue_lengths
            .has_waiters_after_release(|index| is_competitor(MemoryAccount::ALL[index]))
    }

    /// Returns the name of the client with the most memory in `account`, and its usage in bytes.
    pub fn largest_consumer(&self, account: MemoryAccount) -> Option<(String, usize)> {
        let top_client =
            self.live_clients().into_iter().max_by_key(|client| client.reserved_bytes(account))?;
        Some((top_client.name().to_owned(), top_client.reserved_bytes(account)))
    }

    fn live_clients(&self) -> Vec<ClientBudget> {
        self.clients.lock().values().filter_map(Weak::upgrade).map(ClientBudget).collect()
    }

    /// Updates the limit and the measurement, and acts on them. Returns the time until the next
    /// call, in which the process is unlikely to use up its free memory.
    pub fn tick(&self) -> Duration {
        const GROWTH_BYTES_PER_MILLISECOND_MAX: usize = 2 << 20;

        self.gauge.refresh();
        self.client_limits.set_memory_limit(self.limit());

        let siblings: Vec<_> = self.siblings.lock().iter().filter_map(Weak::upgrade).collect();
        let mut is_memory_short = self.is_nearly_full();
        for budget in siblings.iter().map(Arc::as_ref).chain([self]) {
            let tick = budget.tick_count.fetch_add(1, Relaxed);
            budget.update_established_bytes();
            budget.close_largest_connections();
            budget.serve_light_clients();
            budget.serve_queues(|arrival_tick| tick >= arrival_tick + TICKS_BEFORE_REFUSAL);
            is_memory_short |= budget.is_contended(MemoryAccount::Responses);
        }

        if is_memory_short {
            return PRESSURE_TICK_INTERVAL;
        }
        let milliseconds = self.free_bytes() / GROWTH_BYTES_PER_MILLISECOND_MAX;
        Duration::from_millis(milliseconds.clamp(30, 1_000) as u64)
    }

    /// Closes the connections that hold the most memory, if the process is about to be killed.
    fn close_largest_connections(&self) {
        let critical_bytes = self.gauge.level_bytes(Level::Critical);
        let mut excess_bytes = self.measured_bytes().saturating_sub(critical_bytes);
        if excess_bytes == 0 || self.is_filled_by_index() {
            return;
        }

        let mut connections = self.live_clients();
        connections.retain(|client| client.0.task.lock().waker.is_some());
        // Connections that are already closing come first, because they are about to free their
        // memory, which can take a busy shard several ticks. Among equals, the newest is closed.
        connections.sort_by_cached_key(|client| {
            Reverse((client.is_closed(), client.total_bytes(), client.0.id))
        });

        let mut held_bytes: usize = connections.iter().map(ClientBudget::total_bytes).sum();
        let mut incoming_bytes = self.used_bytes(MemoryAccount::Incoming);
        for connection in connections {
            // If the member's own data fills the memory, closing its last clients would not help,
            // unless their incomplete requests keep all others waiting.
            let blocks_requests = self.is_full() && incoming_bytes > self.guaranteed_bytes();
            let is_futile = held_bytes <= 3 * self.guaranteed_bytes() && !blocks_requests;
            if excess_bytes == 0 || is_futile {
                break;
            }

            let own_incoming_bytes = connection.reserved_bytes(MemoryAccount::Incoming);
            incoming_bytes = incoming_bytes.saturating_sub(own_incoming_bytes);
            held_bytes = held_bytes.saturating_sub(connection.total_bytes());
            excess_bytes = excess_bytes.saturating_sub(connection.total_bytes());
            if !connection.is_closed() {
                connection.close(Limit::Memory);
            }
        }
    }

    /// Returns whether `account` may grow by `bytes`, if memory may fill up to `level`.
    fn has_room(&self, account: MemoryAccount, bytes: usize, level: Level) -> bool {
        let account_bytes = self.used_bytes(account).saturating_add(bytes);
        match account {
            // A follower must be able to receive any entry that its leader has accepted.
            MemoryAccount::Replication => account_bytes <= (self.limit() / 2).min(1 << 30),
            MemoryAccount::Untrusted if account_bytes > self.max_untrusted_bytes() => false,
            // The next tick ends this state without any request's help: it returns freed memory to
            // the kernel, and closes connections if that is not enough.
            MemoryAccount::Incoming | MemoryAccount::Requests if self.is_filled_by_requests() => {
                false
            }
            _ if self.is_guaranteed(account, bytes) => true,
            MemoryAccount::Requests => {
                bytes.saturating_add(self.expected_bytes.load(Relaxed))
                    <= self.gauge.free_bytes(level)
            }
            _ => bytes <= self.gauge.free_bytes(level),
        }
    }

    fn too_large_error(&self, bytes: usize) -> ReservationTooLarge {
        ReservationTooLarge { bytes, limit: self.limit(), max_bytes: self.max_reservation_bytes() }
    }
}

/// One client's handle to the budget. A client is usually a connection. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ClientBudget(Arc<ClientState>);

#[derive(Debug)]
struct ClientState {
    budget: Arc<MemoryBudget>,
    id: usize,
    name: String,
    usage_by_account: [AccountUsage; ACCOUNT_COUNT],
    task: Mutex<ConnectionTask>,
}

/// The task that drives a client's connection.
#[derive(Debug, Default)]
struct ConnectionTask {
    waker: Option<Waker>,
    is_closed: bool,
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
            id: budget.next_client_id.fetch_add(1, Relaxed),
            name: name.to_owned(),
            usage_by_account: Default::default(),
            task: Mutex::default(),
        });
        state.budget.clients.lock().insert(state.id, Arc::downgrade(&state));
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

    /// Returns the bytes that the client has reserved in all accounts.
    pub fn total_bytes(&self) -> usize {
        MemoryAccount::ALL.into_iter().map(|account| self.reserved_bytes(account)).sum()
    }

    /// Returns whether the client would be light in `account` with another `bytes`.
    pub fn is_light(&self, account: MemoryAccount, bytes: usize) -> bool {
        let max_bytes = match account {
            MemoryAccount::Calls => LIGHT_CLIENT_CALLS_MAX * CALL_BYTES,
            _ => LIGHT_CLIENT_BYTES_MAX,
        };
        self.reserved_bytes(account).saturating_add(bytes) <= max_bytes
    }

    /// Returns whether the client has so few and such small requests that they cannot be a backlog.
    pub fn is_light_writer(&self) -> bool {
        self.is_light(MemoryAccount::Requests, 0) && self.is_light(MemoryAccount::Calls, 0)
    }

    /// Returns how far a reservation of `bytes` may fill the memory. Heavy clients stop earlier, so
    /// that they cannot block small reservations or light clients.
    fn allowed_level(&self, account: MemoryAccount, bytes: usize) -> Level {
        let is_light = self.is_light(account, bytes);
        let is_stranger = matches!(account, MemoryAccount::Connections | MemoryAccount::Untrusted);
        if is_light && !is_stranger {
            Level::Full
        } else if bytes <= SMALL_RESERVATION_BYTES_MAX {
            Level::High
        } else {
            Level::Pressure
        }
    }

    /// Reserves `bytes` if they fit immediately. Only small reservations and light clients may
    /// bypass queued reservations.
    pub fn try_reserve(&self, account: MemoryAccount, bytes: usize) -> Option<MemoryReservation> {
        let level = self.allowed_level(account, bytes);
        if level == Level::Pressure && self.budget().waiter_count(account) > 0 {
            return None;
        }
        self.try_reserve_up_to(account, bytes, level)
    }

    /// Reserves `bytes` for work that cannot wait, with the priority of a small reservation.
    pub fn try_reserve_urgent(
        &self,
        account: MemoryAccount,
        bytes: usize,
    ) -> Option<MemoryReservation> {
        self.try_reserve_up_to(account, bytes, Level::High)
    }

    fn try_reserve_up_to(
        &self,
        account: MemoryAccount,
        bytes: usize,
        level: Level,
    ) -> Option<MemoryReservation> {
        let budget = self.budget();
        let is_promise = matches!(account, MemoryAccount::Requests | MemoryAccount::Responses);
        let _guard = is_promise.then(|| budget.promise_lock.lock());
        let has_room = budget.has_room(account, bytes, level);
        has_room.then(|| self.create_reservation(account, bytes, is_promise))
    }

    /// Records `bytes` that are already allocated, whether or not they fit.
    pub fn force_reserve(&self, account: MemoryAccount, bytes: usize) -> MemoryReservation {
        self.create_reservation(account, bytes, false)
    }

    fn create_reservation(
        &self,
        account: MemoryAccount,
        bytes: usize,
        is_promise: bool,
    ) -> MemoryReservation {
        let budget = self.budget();
        budget.used_bytes[account as usize].fetch_add(bytes, SeqCst);
        self.usage(account).bytes.fetch_add(bytes, Relaxed);
        self.usage(account).reservation_count.fetch_add(1, Relaxed);
        if is_promise {
            budget.gauge.add_promise(bytes);
        } else {
            budget.gauge.record_allocation(bytes);
        }

        MemoryReservation {
            client: self.clone(),
            account,
            bytes,
            promised_bytes: AtomicUsize::new(if is_promise { bytes } else { 0 }),
            is_awaiting_client: AtomicBool::new(false),
            is_shared: false,
        }
    }

    /// Returns a future that resolves once `bytes` are reserved. To avoid a deadlock, the caller
    /// must not hold a reservation in this account that only it can release.
    ///
    /// # Errors
    /// The future fails if `bytes` would not fit even if all other calls were complete.
    pub fn reserve(&self, account: MemoryAccount, bytes: usize) -> PendingReservation {
        self.reserve_or_queue(account, bytes, false)
    }

    /// Like [`ClientBudget::reserve`], but queues the reservation ahead of other clients. The
    /// client's later reservations wait correspondingly longer.
    pub fn reserve_first(&self, account: MemoryAccount, bytes: usize) -> PendingReservation {
        self.reserve_or_queue(account, bytes, true)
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
        stalled_ticks >= STALL_TICKS as usize * timeout_factor && budget.is_contended(account)
    }

    /// Registers the task to wake when the client is closed or stall detection must start.
    pub fn set_waker(&self, waker: &Waker) {
        self.0.task.lock().waker = Some(waker.clone());
    }

    /// Wakes the task registered with [`ClientBudget::set_waker`].
    pub fn wake(&self) {
        if let Some(waker) = &self.0.task.lock().waker {
            waker.wake_by_ref();
        }
    }

    /// Signals the connection's task to close it, and records a rejection by `limit`.
    pub fn close(&self, limit: Limit) {
        self.record_refusal(limit);
        self.0.task.lock().is_closed = true;
        self.wake();
    }

    /// Returns whether [`ClientBudget::close`] was called.
    pub fn is_closed(&self) -> bool {
        self.0.task.lock().is_closed
    }
}

impl Drop for ClientState {
    fn drop(&mut self) {
        self.budget.clients.lock().remove(&self.id);
    }
}

/// Reserved memory, which is returned to its account when dropped.
#[derive(Debug)]
pub struct MemoryReservation {
    client: ClientBudget,
    account: MemoryAccount,
    bytes: usize,
    /// The part of `bytes` that has not been allocated yet.
    promised_bytes: AtomicUsize,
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

    /// Sets the size to the memory that is actually allocated, whether or not it fits.
    pub fn resize(&mut self, bytes: usize) {
        let budget = self.client.budget();
        let account = self.account;
        let old_bytes = std::mem::replace(&mut self.bytes, bytes);
        let promised_bytes = std::mem::take(self.promised_bytes.get_mut());
        let allocated_bytes = old_bytes - promised_bytes;

        if bytes > allocated_bytes {
            budget.gauge.record_allocation(bytes - allocated_bytes);
        } else {
            budget.gauge.record_deallocation(allocated_bytes - bytes);
        }
        if promised_bytes > 0 {
            budget.gauge.release_promise(promised_bytes);
        }

        // When shrinking, the delta wraps around, so that `fetch_add` subtracts.
        let delta = bytes.wrapping_sub(old_bytes);
        self.client.usage(account).bytes.fetch_add(delta, Relaxed);
        budget.used_bytes[account as usize].fetch_add(delta, SeqCst);
        if bytes < old_bytes && budget.is_contended(account) {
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
        *self.promised_bytes.get_mut() += std::mem::take(other.promised_bytes.get_mut());
    }

    /// Sets whether the reservation is held until the client sends or reads more data. Only
    /// such reservations can make a client count as stalled. Their memory must be allocated.
    pub fn set_awaiting_client(&self, is_awaiting: bool) {
        let usage = self.client.usage(self.account);
        let was_awaiting = self.is_awaiting_client.swap(is_awaiting, Relaxed);

        if is_awaiting && !was_awaiting {
            let gauge = &self.client.budget().gauge;
            let promised_bytes = self.promised_bytes.swap(0, Relaxed);
            gauge.record_allocation(promised_bytes);
            gauge.release_promise(promised_bytes);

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
