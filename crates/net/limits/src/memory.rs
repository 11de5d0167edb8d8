//! The memory budget: accounts, reservations, a fair queue, and the rule for stalled clients.
//!
//! A [`Client`] reserves bytes in an [`Account`] before it uses them, and the [`Reservation`] is
//! dropped with those bytes. A reservation that fits at once takes no lock. The module has no clock
//! and no thread. `docs/design/memory.md` has the reasons, and why waiting cannot deadlock.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use mainstay_types::format_bytes;
use mainstay_types::limits::{MEMORY_BASE_BYTES, PROGRESS_BYTES, SMALL_RESERVATION_BYTES_MAX};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::Limit;

/// Calls of [`Client::is_stalled`] in `stall-seconds`.
pub const STALL_TICKS: u32 = 10;
/// Factor by which a client has longer to read than to send. The kernel makes room in a socket in
/// steps of up to a few megabytes.
const READ_PATIENCE: u32 = 6;
const ACCOUNTS: usize = Account::ALL.len();

/// A purpose of memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Account {
    /// The key index, leases and users. They never wait, and reduce the memory for clients.
    Index,
    /// Incomplete messages of other members, which no client can take memory from.
    Replication,
    /// Open connections.
    Connections,
    /// Open calls and watchers, with their small messages. They are refused and never wait.
    Calls,
    /// Data of clients without credentials.
    Untrusted,
    /// Large requests, from their first byte until they are answered.
    Requests,
    /// Large responses, from before they are built until the client has read them.
    Responses,
}

impl Account {
    /// All accounts.
    pub const ALL: [Account; 7] = {
        use Account::*;
        [Index, Replication, Connections, Calls, Untrusted, Requests, Responses]
    };

    /// Returns the name in metrics and errors.
    pub fn name(self) -> &'static str {
        ["index", "replication", "connections", "calls", "untrusted", "requests", "responses"]
            [self as usize]
    }
}

/// A reservation is larger than its account can ever grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "mainstay: the call needs {} of memory, and the limit of {} (--limits=memory-bytes) leaves {} \
     for one call at the moment: request less data per call, or raise the limit",
    format_bytes(*.bytes as u64), format_bytes(*.limit as u64), format_bytes(*.largest as u64)
)]
pub struct TooLarge {
    bytes: usize,
    limit: usize,
    largest: usize,
}

/// The memory of a process.
#[derive(Debug)]
pub struct Budget {
    limit: usize,
    /// The part of the limit for the index and for clients.
    shared: usize,
    used: [AtomicUsize; ACCOUNTS],
    /// The lengths of the queues.
    waiting: [AtomicUsize; ACCOUNTS],
    queues: Mutex<[Queue; ACCOUNTS]>,
    /// All clients, by their address in memory.
    clients: Mutex<BTreeMap<usize, Weak<ClientState>>>,
}

/// Self-clocked fair queueing (Golestani, 1994): clients take turns by bytes, and the reservations
/// of one client are granted in their order.
#[derive(Debug, Default)]
struct Queue {
    waiters: BTreeMap<Place, Waiter>,
    /// The finish tag of the last grant.
    now: usize,
    arrivals: usize,
}

/// A finish tag, and the number of the arrival.
type Place = (usize, usize);
type Grant = Result<Reservation, TooLarge>;

#[derive(Debug)]
struct Waiter(Client, usize, oneshot::Sender<Grant>);

impl Default for Budget {
    /// Returns the budget of a large machine.
    fn default() -> Budget {
        Budget::new(16 << 30)
    }
}

impl Budget {
    /// Makes the budget for a process that may use `limit` bytes. Three eighths of them are left to
    /// replication, the queues of the member and the allocator.
    pub fn new(limit: usize) -> Budget {
        Budget::sharing(limit, (limit / 8 * 5).saturating_sub(MEMORY_BASE_BYTES).max(limit / 4))
    }

    /// Makes a budget in which the index and clients share `shared` bytes.
    pub fn sharing(limit: usize, shared: usize) -> Budget {
        let (used, waiting, queues, clients) = Default::default();
        Budget { limit, shared, used, waiting, queues, clients }
    }

    /// Returns the bytes that the process may use.
    pub fn limit(&self) -> usize {
        self.limit
    }

    /// Returns the part of the limit that the index and clients share.
    pub fn shared(&self) -> usize {
        self.shared
    }

    /// Returns the reserved bytes of an account.
    pub fn used(&self, account: Account) -> usize {
        self.used[account as usize].load(SeqCst)
    }

    /// Returns the number of reservations that wait for an account.
    pub fn waiting(&self, account: Account) -> usize {
        self.waiting[account as usize].load(SeqCst)
    }

    /// Returns the size of the largest reservation that the account can grant now.
    pub fn largest(&self, account: Account) -> usize {
        self.capacity(account) / 8 * 6
    }

    /// Returns whether clients wait for an account, or heavy ones are refused.
    pub fn is_short(&self, account: Account) -> bool {
        self.waiting(account) > 0
            || account == Account::Calls && self.used(account) > self.largest(account)
    }

    /// Returns the name and the bytes of the client that holds most of an account.
    pub fn largest_holder(&self, account: Account) -> Option<(String, usize)> {
        let clients: Vec<_> = self.clients.lock().values().filter_map(Weak::upgrade).collect();
        let most = clients.into_iter().map(Client).max_by_key(|client| client.held(account))?;
        Some((most.name().to_owned(), most.held(account)))
    }

    /// Returns the bytes that each account of clients can always have: an eighth of their memory.
    /// An index that does not fit still leaves them a quarter of the shared memory.
    fn share(&self) -> usize {
        self.shared.saturating_sub(self.used(Account::Index)).max(self.shared / 4) / 8
    }

    /// Returns how far an account may grow: by what the others neither use nor have as their share.
    fn capacity(&self, account: Account) -> usize {
        use Account::*;
        let share = self.share();
        match account {
            // A follower has to take any entry that its leader has accepted.
            Index | Replication => (self.limit / 2).min(1 << 30),
            Untrusted => share.min(64 << 20),
            Connections | Calls | Requests | Responses => {
                let others = [Connections, Calls, Requests, Responses].into_iter();
                let others = others.filter(|it| *it != account).map(|it| self.used(it).max(share));
                (8 * share).saturating_sub(others.sum::<usize>() + self.used(Untrusted)).max(share)
            }
        }
    }

    /// Takes `bytes` if they fit into so many eighths of the account.
    fn take(&self, account: Account, bytes: usize, eighths: usize) -> bool {
        // More of these would serve no client sooner. One reservation may still exceed them.
        let useful = match account {
            Account::Requests => self.share().min(256 << 20),
            Account::Responses => 1 << 30,
            _ => usize::MAX,
        };
        let [useful, max] = [useful, self.capacity(account)].map(|it| it / 8 * eighths);
        let add = |used: usize| used.checked_add(bytes).filter(|sum| used < useful && *sum <= max);
        self.used[account as usize].fetch_update(SeqCst, SeqCst, add).is_ok()
    }

    /// Returns whether a reservation waits for memory that an account with `used` bytes has.
    fn is_wanted(&self, account: Account, used: usize) -> bool {
        self.waiting(account) > 0
            || Account::ALL.iter().any(|it| self.waiting(*it) > 0) && used > self.share()
    }

    /// Grants the reservations at the heads of the queues that fit, and fails those that cannot.
    fn grant(&self) {
        let (mut queues, mut granted) = (self.queues.lock(), Vec::new());
        for (account, queue) in Account::ALL.into_iter().zip(&mut *queues) {
            while let Some(head) = queue.waiters.first_entry() {
                let client = &head.get().0;
                let bytes = head.get().1;
                let largest = self.largest(account);
                let grant = if self.take(account, bytes, client.eighths(account, bytes)) {
                    Ok(client.taken(account, bytes))
                } else if bytes > largest {
                    Err(TooLarge { bytes, limit: self.limit, largest })
                } else {
                    break;
                };
                queue.now = head.key().0;
                granted.push((head.remove(), grant));
            }
            self.waiting[account as usize].store(queue.waiters.len(), SeqCst);
        }
        // A grant whose receiver has left is dropped here, which takes the lock again.
        drop(queues);
        granted.into_iter().for_each(|(waiter, grant)| drop(waiter.2.send(grant)));
    }
}

/// A holder of memory, which usually is a connection. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Client(Arc<ClientState>);

#[derive(Debug)]
struct ClientState {
    budget: Arc<Budget>,
    name: String,
    holdings: [Holding; ACCOUNTS],
    is_closed: AtomicBool,
    /// The task of the connection.
    task: Mutex<Option<Waker>>,
}

/// The part of a client in one account.
#[derive(Debug, Default)]
struct Holding {
    bytes: AtomicUsize,
    reservations: AtomicUsize,
    /// Number of reservations that last until the client sends or reads.
    awaited: AtomicUsize,
    /// Bytes that the client has moved, and ticks that have passed, since it last made progress.
    moved: AtomicUsize,
    ticks: AtomicUsize,
    /// The finish tag of its last place in the queue.
    tag: AtomicUsize,
}

impl Default for Client {
    /// Returns the only client of a large budget.
    fn default() -> Client {
        Client::new(&Arc::default(), "")
    }
}

impl Client {
    /// Makes a client. `name` is its remote address, if it has one.
    pub fn new(budget: &Arc<Budget>, name: &str) -> Client {
        let (holdings, is_closed, task) = Default::default();
        let budget = Arc::clone(budget);
        let name = name.to_owned();
        let state = Arc::new(ClientState { budget, name, holdings, is_closed, task });
        state.budget.clients.lock().insert(Arc::as_ptr(&state).addr(), Arc::downgrade(&state));
        Client(state)
    }

    /// Returns the budget.
    pub fn budget(&self) -> &Arc<Budget> {
        &self.0.budget
    }

    /// Returns the name.
    pub fn name(&self) -> &str {
        &self.0.name
    }

    fn holding(&self, account: Account) -> &Holding {
        &self.0.holdings[account as usize]
    }

    /// Returns the bytes that the client has reserved in an account.
    pub fn held(&self, account: Account) -> usize {
        self.holding(account).bytes.load(Relaxed)
    }

    /// Returns how many eighths of an account a reservation may fill. The last two are for small
    /// reservations and for clients that hold little, so that neither waits behind heavy clients.
    fn eighths(&self, account: Account, bytes: usize) -> usize {
        let is_light = self.held(account).saturating_add(bytes) <= self.budget().share() / 32;
        if is_light { 8 } else { 6 + usize::from(bytes <= SMALL_RESERVATION_BYTES_MAX) }
    }

    fn taken(&self, account: Account, bytes: usize) -> Reservation {
        self.holding(account).bytes.fetch_add(bytes, Relaxed);
        self.holding(account).reservations.fetch_add(1, Relaxed);
        Reservation {
            client: self.clone(),
            account,
            bytes,
            is_awaited: AtomicBool::new(false),
            is_shared: false,
        }
    }

    /// Reserves `bytes` if they fit, and no other reservation comes first.
    pub fn try_reserve(&self, account: Account, bytes: usize) -> Option<Reservation> {
        let budget = self.budget();
        let eighths = self.eighths(account, bytes);
        let is_next = eighths > 6 || budget.waiting(account) == 0;
        (is_next && budget.take(account, bytes, eighths)).then(|| self.taken(account, bytes))
    }

    /// Reserves `bytes` for work that cannot wait, if the account has any room for them.
    pub fn try_reserve_first(&self, account: Account, bytes: usize) -> Option<Reservation> {
        self.budget().take(account, bytes, 8).then(|| self.taken(account, bytes))
    }

    /// Counts `bytes` that are in memory already, whether or not they fit.
    pub fn count(&self, account: Account, bytes: usize) -> Reservation {
        self.budget().used[account as usize].fetch_add(bytes, SeqCst);
        self.taken(account, bytes)
    }

    /// Waits until `bytes` are reserved. The caller must hold nothing in this account that only it
    /// can release.
    pub fn reserve(&self, account: Account, bytes: usize) -> Wait {
        let budget = self.budget();
        let (sender, grant) = oneshot::channel();
        let largest = budget.largest(account);
        let mut wait = Wait { client: self.clone(), account, place: None, grant };
        match self.try_reserve(account, bytes) {
            Some(reservation) => drop(sender.send(Ok(reservation))),
            None if bytes > largest => {
                drop(sender.send(Err(TooLarge { bytes, limit: budget.limit, largest })))
            }
            None => {
                let mut queues = budget.queues.lock();
                let queue = &mut queues[account as usize];
                let tag = &self.holding(account).tag;
                tag.store(tag.load(Relaxed).max(queue.now) + bytes, Relaxed);
                queue.arrivals += 1;
                let place = *wait.place.insert((tag.load(Relaxed), queue.arrivals));
                queue.waiters.insert(place, Waiter(self.clone(), bytes, sender));
                budget.waiting[account as usize].store(queue.waiters.len(), SeqCst);
                drop(queues);
                // Memory may have been released before the queue had a waiter.
                budget.grant();
            }
        }
        wait
    }

    /// Counts bytes that the client has sent or read for its reservations in an account.
    pub fn count_moved(&self, account: Account, bytes: usize) {
        self.holding(account).moved.fetch_add(bytes, Relaxed);
    }

    /// Returns whether any reservation lasts until the client sends or reads.
    pub fn is_awaited(&self) -> bool {
        self.0.holdings.iter().any(|holding| holding.awaited.load(Relaxed) > 0)
    }

    /// Counts a tick, and returns whether the client must be closed: it holds memory that others
    /// wait for, and has made no progress. The time in which the server works for it does not count.
    pub fn is_stalled(&self) -> bool {
        let budget = self.budget();
        Account::ALL.into_iter().any(|account| {
            let Holding { reservations, awaited, moved, ticks, .. } = self.holding(account);
            let patience = if account == Account::Responses { READ_PATIENCE as usize } else { 1 };
            let awaited = awaited.load(Relaxed);
            if awaited == 0 || moved.load(Relaxed) >= PROGRESS_BYTES * patience {
                moved.store(0, Relaxed);
                ticks.store(0, Relaxed);
                return false;
            }
            awaited == reservations.load(Relaxed)
                && ticks.fetch_add(1, Relaxed) >= STALL_TICKS as usize * patience
                && budget.is_wanted(account, budget.used(account))
        })
    }

    /// Sets the task that is woken when the client is closed or becomes awaited.
    pub fn set_task(&self, task: &Waker) {
        *self.0.task.lock() = Some(task.clone());
    }

    /// Wakes that task.
    pub fn wake(&self) {
        self.0.task.lock().iter().for_each(Waker::wake_by_ref);
    }

    /// Asks the task to close the connection, and counts that as a refusal by `limit`.
    pub fn close(&self, limit: Limit) {
        limit.refuse(self.name());
        self.0.is_closed.store(true, SeqCst);
        self.wake();
    }

    /// Returns whether [`Client::close`] was called.
    pub fn is_closed(&self) -> bool {
        self.0.is_closed.load(SeqCst)
    }
}

impl Drop for ClientState {
    fn drop(&mut self) {
        self.budget.clients.lock().remove(&std::ptr::from_ref(self).addr());
    }
}

/// The future of a reservation. Dropping it leaves the queue.
#[derive(Debug)]
pub struct Wait {
    client: Client,
    account: Account,
    place: Option<Place>,
    grant: oneshot::Receiver<Grant>,
}

impl Future for Wait {
    type Output = Grant;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Grant> {
        let grant = std::task::ready!(Pin::new(&mut self.grant).poll(cx));
        self.place = None;
        let grant = grant.expect("a waiter is answered or has left");
        Poll::Ready(grant.inspect_err(|_| Limit::Memory.refuse(self.client.name())))
    }
}

impl Drop for Wait {
    fn drop(&mut self) {
        if let Some(place) = self.place {
            let budget = self.client.budget();
            let waiter = budget.queues.lock()[self.account as usize].waiters.remove(&place);
            drop(waiter);
            budget.grant();
        }
    }
}

/// Reserved bytes, which return to their account on drop.
#[derive(Debug)]
pub struct Reservation {
    client: Client,
    account: Account,
    bytes: usize,
    is_awaited: AtomicBool,
    is_shared: bool,
}

impl Reservation {
    /// Returns the size.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Corrects the size to that of memory in use, whether or not it fits.
    pub fn resize(&mut self, bytes: usize) {
        let budget = self.client.budget();
        let account = self.account;
        let before = std::mem::replace(&mut self.bytes, bytes);
        let change = bytes.wrapping_sub(before);
        self.client.holding(account).bytes.fetch_add(change, Relaxed);
        let used = budget.used[account as usize].fetch_add(change, SeqCst);
        if bytes < before && budget.is_wanted(account, used) {
            budget.grant();
        }
    }

    /// Changes the size, unless the account has no room for more.
    pub fn try_resize(&mut self, bytes: usize) -> bool {
        let more = bytes.saturating_sub(self.bytes);
        if more > 0 {
            let Some(more) = self.client.try_reserve_first(self.account, more) else {
                return false;
            };
            self.merge(more);
        }
        self.resize(bytes);
        true
    }

    /// Takes over the bytes of another reservation of the same client and account.
    pub fn merge(&mut self, mut other: Reservation) {
        self.bytes += std::mem::take(&mut other.bytes);
    }

    /// Sets whether the reservation lasts until the client sends or reads.
    pub fn set_awaited(&self, is_awaited: bool) {
        let holding = self.client.holding(self.account);
        match (self.is_awaited.swap(is_awaited, Relaxed), is_awaited) {
            (false, true) if holding.awaited.fetch_add(1, Relaxed) == 0 => self.client.wake(),
            (true, false) if holding.awaited.fetch_sub(1, Relaxed) == 1 => {
                self.client.count_moved(self.account, PROGRESS_BYTES * READ_PATIENCE as usize)
            }
            _ => {}
        }
    }

    /// Takes the reservation out of the rule for stalled clients, because others hold its bytes too.
    pub fn share(&mut self) {
        if !std::mem::replace(&mut self.is_shared, true) {
            self.client.holding(self.account).reservations.fetch_sub(1, Relaxed);
        }
    }

    /// Counts bytes that the client has sent or read for this reservation.
    pub fn count_moved(&self, bytes: usize) {
        self.client.count_moved(self.account, bytes);
    }

    /// Returns `bytes`, whose last slice keeps the reservation.
    pub fn attach(self, bytes: Bytes) -> Bytes {
        bytes_with_source(bytes, self)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.set_awaited(false);
        self.share();
        self.resize(0);
    }
}

/// Returns `copy` as bytes that keep `source` alive, and so its reservation.
pub fn bytes_with_source(copy: impl Into<Bytes>, source: impl Send + 'static) -> Bytes {
    struct WithSource<S>(Bytes, S);

    impl<S> AsRef<[u8]> for WithSource<S> {
        fn as_ref(&self) -> &[u8] {
            &self.0
        }
    }

    Bytes::from_owner(WithSource(copy.into(), source))
}

#[cfg(test)]
mod tests;
