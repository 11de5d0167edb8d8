//! The simulated member, which uses the budget as the KV service does, and records what happens.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mainstay_grpc::Status;
use mainstay_limits::ClientLimits;
use mainstay_limits::memory::{ClientBudget, MemoryAccount, MemoryBudget};
use mainstay_limits::proposal_window::{ProposalRoute, ProposalSize, ProposalWindow};
use mainstay_types::limits::{
    CALL_BYTES, CONNECTION_BYTES, LARGE_RESPONSE_BYTES, PROPOSAL_WINDOW_BYTES,
    SMALL_MESSAGE_BYTES_MAX, STALL_SECONDS_MAX,
};
use tokio::task::{JoinSet, LocalSet, spawn_local};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::connection::{Connection, RequestBody, ZEROS};
use super::heap::{Allocation, Heap};
use super::scenario::{CallKind, Client, Scenario};
use crate::{
    AdmissionControl, ConnectionAdmission, MessageReservation, OpenRequest, too_large_status,
};

/// A scenario in which no call has ended for this long has a deadlock.
const DEADLOCK_TIMEOUT: Duration = Duration::from_secs(100);
/// The duration of a sync, apart from its data.
const SYNC_DURATION: Duration = Duration::from_millis(5);
/// How long the light client pauses between its calls.
const LIGHT_CLIENT_INTERVAL: Duration = Duration::from_millis(100);

/// What the clients and the member have experienced.
#[derive(Debug, Default, PartialEq)]
pub(super) struct History {
    pub(super) peak_bytes: usize,
    /// The state of the budget, if clients wait forever.
    pub(super) deadlock: Option<String>,
    /// Whether anything had to wait for memory.
    pub(super) had_waiters: bool,
    pub(super) served_call_count: usize,
    /// The number of refused calls, by client. The light client has number 0.
    pub(super) refusals: BTreeMap<usize, usize>,
    /// The measured use of memory at each refusal of the light client, in percent.
    pub(super) light_refusal_percents: BTreeSet<usize>,
    pub(super) closings: Vec<Closing>,
    /// The longest call of the light client, without the time for which the disk was hanging.
    pub(super) light_latency_max: Duration,
    /// The bytes that are still reserved after all clients have disconnected.
    pub(super) leaked_bytes: usize,
}

/// A connection that the member has closed.
#[derive(Debug, PartialEq)]
pub(super) struct Closing {
    pub(super) client_number: usize,
    pub(super) cause: ClosingCause,
}

#[derive(Debug, PartialEq)]
pub(super) enum ClosingCause {
    /// The `memory` thread has closed it, when the process used `used_bytes`.
    Budget { used_bytes: usize, own_bytes: usize, largest_open_bytes: usize },
    /// Its own task has closed it.
    Connection { is_frozen: bool, age: Duration },
}

struct Member {
    heap: Heap,
    budget: Arc<MemoryBudget>,
    control: Arc<AdmissionControl>,
    window: ProposalWindow,
    disk_bytes_per_second: usize,
    /// When the disk begins and ceases to hang.
    disk_stall: (Instant, Instant),
    /// When the disk will have written all admitted proposals.
    disk_busy_until: Cell<Instant>,
    /// The open connections, by client number.
    connections: RefCell<BTreeMap<usize, ClientBudget>>,
    /// The number of clients that could finish, but wait for their connection to be accepted.
    unconnected_count: Cell<usize>,
    /// When a client other than the light one has last got anywhere.
    last_progress: Cell<Instant>,
    history: RefCell<History>,
}

pub(super) fn simulate(scenario: &Scenario) -> History {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_time().start_paused(true).build().expect("build the runtime");
    let tasks = LocalSet::new();
    let member = tasks.block_on(&runtime, async {
        let member = Rc::new(Member::new(scenario));
        member.run_clients(scenario).await;
        member
    });

    // This disconnects the clients that are left.
    let _runtime_guard = runtime.enter();
    drop(tasks);
    let leaked_bytes = MemoryAccount::ALL.map(|account| member.budget.used_bytes(account));
    History {
        peak_bytes: member.heap.peak_bytes(),
        leaked_bytes: leaked_bytes.iter().sum(),
        ..member.history.take()
    }
}

impl Member {
    fn new(scenario: &Scenario) -> Member {
        let heap = Heap::new(scenario.limit, scenario.base_bytes);
        let budget = Arc::new(MemoryBudget::new(ClientLimits::for_tests(), Box::new(heap.clone())));
        let stall_timeout = Duration::from_secs(STALL_SECONDS_MAX);
        let start = Instant::now();
        let stall_start = start + Scenario::STALL_START;
        Member {
            heap,
            control: Arc::new(AdmissionControl::new(Arc::clone(&budget), 100_000, stall_timeout)),
            window: ProposalWindow::new(PROPOSAL_WINDOW_BYTES, 0, Arc::clone(&budget)),
            budget,
            disk_bytes_per_second: scenario.disk_bytes_per_second,
            disk_stall: (stall_start, stall_start + scenario.disk_stall),
            disk_busy_until: Cell::new(start),
            connections: RefCell::default(),
            unconnected_count: Cell::new(0),
            last_progress: Cell::new(start),
            history: RefCell::default(),
        }
    }

    /// Returns when every client that can finish has, or at a deadlock.
    async fn run_clients(self: &Rc<Self>, scenario: &Scenario) {
        // The member reports its index from time to time, and that is most of its own memory.
        let index_bytes = scenario.base_bytes - scenario.limit / 10;
        let _index =
            ClientBudget::new(&self.budget, "").force_reserve(MemoryAccount::Index, index_bytes);
        spawn_local(Rc::clone(self).run_memory_thread(scenario.tick_delay));
        spawn_local(Rc::clone(self).cause_spikes(scenario.spike_bytes));
        spawn_local(Rc::clone(self).serve_connection(0, scenario.light_client));

        let mut finishing_clients = JoinSet::new();
        let groups = scenario.groups.iter();
        let clients =
            groups.flat_map(|group| std::iter::repeat_n(group.client, group.connection_count));
        for (number, client) in (1..).zip(clients) {
            let connection = Rc::clone(self).serve_connection(number, client);
            if client.can_finish() {
                self.unconnected_count.update(|count| count + 1);
                finishing_clients.spawn_local(connection);
            } else {
                spawn_local(connection);
            }
        }

        // Clients that never finish get the time to take their memory.
        sleep(Duration::from_secs(5)).await;
        while !finishing_clients.is_empty() {
            if let Ok(Some(result)) = timeout(DEADLOCK_TIMEOUT, finishing_clients.join_next()).await
            {
                result.expect("a connection does not panic");
            } else if self.last_progress.get().elapsed() >= DEADLOCK_TIMEOUT {
                // Memory that connections and streams hold for good leaves none for new connections.
                let is_only_full = self.budget.is_under_pressure()
                    && self.unconnected_count.get() == finishing_clients.len();
                self.history.borrow_mut().deadlock =
                    (!is_only_full).then(|| self.describe_budget());
                return;
            }
        }
        sleep(LIGHT_CLIENT_INTERVAL * 2).await;
    }

    fn describe_budget(&self) -> String {
        let mut text = format!("{}% used", self.measured_percent());
        for account in MemoryAccount::ALL {
            let kib = self.budget.used_bytes(account) >> 10;
            let waiter_count = self.budget.waiter_count(account);
            if kib > 0 || waiter_count > 0 {
                text += &format!(", {} {kib} KiB ({waiter_count} wait)", account.name());
            }
        }
        text
    }

    async fn run_memory_thread(self: Rc<Self>, delay: Duration) {
        loop {
            sleep(self.tick() + delay).await;
        }
    }

    async fn cause_spikes(self: Rc<Self>, bytes: usize) {
        loop {
            sleep(Scenario::SPIKE_INTERVAL).await;
            let _memory = self.heap.allocate(bytes);
            sleep(Scenario::SPIKE_DURATION).await;
        }
    }

    /// Ticks the budget, and records which connections that has closed.
    fn tick(&self) -> Duration {
        let used_bytes = self.heap.live_bytes();
        let mut open_connections = Vec::new();
        // Looking at all connections is slow, and no close is right with this much room.
        if used_bytes > self.budget.pressure_threshold() {
            open_connections.extend(self.connections.borrow().clone());
            open_connections.retain(|(_, client)| !client.is_closed());
        }
        let held_bytes =
            Vec::from_iter(open_connections.iter().map(|(_, client)| client.total_bytes()));
        let interval = self.budget.tick();

        let mut history = self.history.borrow_mut();
        history.had_waiters |= self.budget.is_contended(MemoryAccount::Requests);
        let connections = || open_connections.iter().zip(&held_bytes);
        let kept_connections = connections().filter(|((_, client), _)| !client.is_closed());
        let largest_open_bytes = kept_connections.map(|(_, bytes)| *bytes).max().unwrap_or(0);
        for ((number, _), own_bytes) in connections().filter(|((_, client), _)| client.is_closed())
        {
            let cause =
                ClosingCause::Budget { used_bytes, own_bytes: *own_bytes, largest_open_bytes };
            history.closings.push(Closing { client_number: *number, cause });
        }
        interval
    }

    async fn serve_connection(self: Rc<Self>, number: usize, client: Client) {
        sleep(client.start).await;
        let admission = ConnectionAdmission::new(&self.control, "");
        admission.mark_trusted();
        let _slot = admission.acquire_slot().await;
        let _memory = self.heap.allocate(CONNECTION_BYTES);
        if number > 0 && client.can_finish() {
            self.unconnected_count.update(|count| count - 1);
        }
        self.connections.borrow_mut().insert(number, admission.client().clone());
        let connection = Rc::new(Connection::new(admission, client, &self.heap));

        let opened_at = Instant::now();
        let work = pin!(async {
            loop {
                self.serve_calls(number, &connection).await;
                if number > 0 {
                    break;
                }
                sleep(LIGHT_CLIENT_INTERVAL).await;
            }
        });
        let is_closed = connection.admission.run(work).await.is_none();

        self.connections.borrow_mut().remove(&number);
        self.last_progress.set(Instant::now());
        let closings = &mut self.history.borrow_mut().closings;
        if is_closed && closings.iter().all(|closing| closing.client_number != number) {
            let is_frozen = client.freeze.is_some();
            let cause = ClosingCause::Connection { is_frozen, age: opened_at.elapsed() };
            closings.push(Closing { client_number: number, cause });
        }
    }

    /// Serves one round of a client's calls. Dropping this cancels them.
    async fn serve_calls(self: &Rc<Self>, number: usize, connection: &Rc<Connection>) {
        let _latency = (number == 0).then(|| LatencyGuard { member: self, start: Instant::now() });
        let mut calls = JoinSet::new();
        let start_call = |body| {
            let member = Rc::clone(self);
            let connection = Rc::clone(connection);
            calls.spawn_local(async move {
                let result = member.serve_call(&connection, body).await;
                member.record_result(number, result.is_ok());
            });
        };
        connection.read_requests(start_call).await;
        while let Some(result) = calls.join_next().await {
            result.expect("a call does not panic");
        }
    }

    fn record_result(&self, number: usize, is_served: bool) {
        let mut history = self.history.borrow_mut();
        if is_served {
            history.served_call_count += 1;
        } else {
            *history.refusals.entry(number).or_default() += 1;
        }
        if number > 0 {
            self.last_progress.set(Instant::now());
        } else if !is_served {
            history.light_refusal_percents.insert(self.measured_percent());
        }
    }

    fn measured_percent(&self) -> usize {
        self.budget.measured_bytes() * 100 / self.budget.limit()
    }

    async fn serve_call(&self, connection: &Connection, body: RequestBody) -> Result<(), Status> {
        let mut headers = http::Request::new(());
        *headers.version_mut() = http::Version::HTTP_2;
        let _open_request = OpenRequest::begin(&connection.admission, &headers)?;
        let _memory = self.heap.allocate(CALL_BYTES);

        let call = connection.client.call;
        let client = connection.admission.client();
        let request = self.read_message(connection, body).await?;
        match call.kind {
            CallKind::Read => {}
            CallKind::Write => self.propose(client, call.request_bytes).await,
            CallKind::Stream => std::future::pending().await,
        }
        drop(request);
        self.respond(connection, call.response_bytes).await
    }

    /// Reads a request as `GrpcMessageReader` does.
    async fn read_message(
        &self,
        connection: &Connection,
        mut body: RequestBody,
    ) -> Result<(Bytes, Allocation), Status> {
        let len = connection.client.call.request_bytes;
        let mut reservation = MessageReservation::new(&connection.admission);
        let mut memory = self.heap.allocate(0);
        let mut received_len = 0;
        while received_len < len {
            let frame = poll_fn(|cx| reservation.poll_body(&mut body, cx)).await;
            let frame_len =
                frame.and_then(|frame| frame.ok()?.into_data().ok()).map_or(0, |data| data.len());
            memory.grow(frame_len);
            received_len += frame_len;
            reservation.record_received_bytes(frame_len);
            reservation.reserve(len).await?;
        }
        Ok((reservation.finish(Bytes::from_static(&ZEROS[..len])), memory))
    }

    async fn propose(&self, client: &ClientBudget, bytes: usize) {
        let is_from_light_client = client.is_light_writer();
        let size = ProposalSize { bytes, route: ProposalRoute::Direct, is_from_light_client };
        let _permit = self.window.admit(size).await;
        let _proposal = self.heap.allocate(bytes);
        let _log_entry = self.heap.allocate(bytes);

        let (stall_start, stall_end) = self.disk_stall;
        let mut write_start = self.disk_busy_until.get().max(Instant::now());
        if (stall_start..stall_end).contains(&write_start) {
            write_start = stall_end;
        }
        let write_time = Duration::from_secs_f64(bytes as f64 / self.disk_bytes_per_second as f64);
        self.disk_busy_until.set(write_start + write_time);
        sleep_until(write_start + write_time + SYNC_DURATION).await;
    }

    /// Reserves, builds and sends a response as `ResponseBuild` does.
    async fn respond(&self, connection: &Connection, len: usize) -> Result<(), Status> {
        if len <= SMALL_MESSAGE_BYTES_MAX {
            connection.write_response(len, drop).await;
            return Ok(());
        }

        let row_bytes = len.min(LARGE_RESPONSE_BYTES);
        let pending =
            connection.admission.client().reserve(MemoryAccount::Responses, row_bytes + len);
        let mut reservation = pending.await.map_err(too_large_status)?;
        let rows = self.heap.allocate(row_bytes);
        let _memory = self.heap.allocate(len);
        drop(rows);
        reservation.resize(len);
        reservation.set_awaiting_client(true);
        connection.write_response(len, |bytes| reservation.record_progress(bytes)).await;
        Ok(())
    }
}

/// Records the duration of the light client's calls, even if they never end.
struct LatencyGuard<'a> {
    member: &'a Member,
    start: Instant,
}

impl Drop for LatencyGuard<'_> {
    fn drop(&mut self) {
        let now = Instant::now();
        let (stall_start, stall_end) = self.member.disk_stall;
        let stalled = now.min(stall_end).saturating_duration_since(self.start.max(stall_start));
        let mut history = self.member.history.borrow_mut();
        history.light_latency_max = history.light_latency_max.max(now - self.start - stalled);
    }
}
