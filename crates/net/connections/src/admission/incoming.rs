//! Bounds the memory of a connection's requests by not reading its socket under memory pressure.
//!
//! Incomplete requests could fill the memory, and then none would ever complete. Paused connections
//! therefore take *turns*: each reads until one of its requests is complete. A turn is a
//! reservation in [`MemoryAccount::Requests`], so it is granted at the latest when the member has
//! no complete requests left to work on.
//!
//! HTTP/2 clients interleave their requests, so none of them is complete until nearly all are. Such
//! a connection therefore gets several turns in a row. Otherwise, all connections would grow at
//! once without freeing anything.

use std::pin::Pin;
use std::task::{Context, Poll};

use mainstay_limits::memory::{
    ClientBudget, LIGHT_CLIENT_BYTES_MAX, MemoryAccount, MemoryReservation, PendingReservation,
};
use mainstay_types::limits::{CLIENT_PROGRESS_BYTES_MIN, SMALL_MESSAGE_BYTES_MAX};

/// Maximum bytes that a connection reads in one turn: a request of etcd's default maximum size.
const TURN_BYTES_MAX: usize = 2 << 20;
/// Memory that a frame uses in h2's queue in addition to its payload.
pub(crate) const FRAME_OVERHEAD_BYTES: usize = 256;

/// The data that a connection has received for requests that are not complete yet.
pub(crate) struct IncomingData {
    client: ClientBudget,
    /// Bytes in h2's buffers, which no call has read yet.
    buffered_bytes: usize,
    /// Bytes of incomplete messages that calls have read.
    partial_bytes: usize,
    /// Attributes both amounts to the client, in whole frames.
    memory: MemoryReservation,
    /// Bytes that the incomplete messages still lack, according to their announced lengths.
    pub(crate) missing_bytes: usize,
    /// Whether request data has arrived since reading was last allowed. Other frames never pause a
    /// connection, because window updates are what frees the memory of its responses.
    has_new_data: bool,
    state: ReadState,
    consecutive_turns: ConsecutiveTurns,
}

/// The turns that a connection has had since it last waited behind other connections.
#[derive(Default)]
struct ConsecutiveTurns {
    read_bytes: usize,
    peak_incomplete_bytes: usize,
}

enum ReadState {
    Reading,
    Paused(PendingReservation),
    Turn { reservation: MemoryReservation, read_bytes: usize, bytes_due_by_next_tick: usize },
}

impl IncomingData {
    pub(super) fn new(client: &ClientBudget) -> IncomingData {
        IncomingData {
            client: client.clone(),
            buffered_bytes: 0,
            partial_bytes: 0,
            missing_bytes: 0,
            memory: client.force_reserve(MemoryAccount::Incoming, 0),
            has_new_data: false,
            state: ReadState::Reading,
            consecutive_turns: ConsecutiveTurns::default(),
        }
    }

    /// Returns `Ready` if the socket may be read.
    pub(super) fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if !self.has_new_data {
            self.poll_turn(cx);
            return Poll::Ready(());
        }

        if self.has_room() {
            self.state = ReadState::Reading;
        } else {
            if self.client.budget().is_filled_by_requests() {
                // Nothing more may arrive until the closed connections have freed their memory.
                self.end_turn();
            }
            if matches!(self.state, ReadState::Reading) {
                self.queue_for_turn();
            }
        }
        self.poll_turn(cx);
        self.update_memory();

        if self.is_paused() {
            return Poll::Pending;
        }
        self.has_new_data = false;
        Poll::Ready(())
    }

    fn has_room(&self) -> bool {
        let budget = self.client.budget();
        if budget.has_room_for_requests() {
            return true;
        }

        // The first frame is always read, because only it tells how large a request is.
        let received_bytes = self.buffered_bytes + self.partial_bytes;
        if received_bytes + self.client.reserved_bytes(MemoryAccount::Requests)
            <= CLIENT_PROGRESS_BYTES_MIN
        {
            return true;
        }

        // A crowd of light clients must begin to take turns before connections are closed.
        self.client.is_light(MemoryAccount::Requests, received_bytes + self.missing_bytes)
            && !budget.is_nearly_full()
    }

    fn queue_for_turn(&mut self) {
        self.consecutive_turns = ConsecutiveTurns::default();
        let turn_bytes = TURN_BYTES_MAX.min(self.client.budget().guaranteed_bytes());
        self.state = ReadState::Paused(self.client.reserve(MemoryAccount::Requests, turn_bytes));
    }

    fn poll_turn(&mut self, cx: &mut Context<'_>) {
        let ReadState::Paused(pending_turn) = &mut self.state else { return };
        self.state = match Pin::new(pending_turn).poll(cx) {
            Poll::Pending => return,
            Poll::Ready(Ok(reservation)) => {
                ReadState::Turn { reservation, read_bytes: 0, bytes_due_by_next_tick: 0 }
            }
            // The limit was lowered, so the next turn will be shorter.
            Poll::Ready(Err(_)) => ReadState::Reading,
        };
    }

    pub(super) fn is_paused(&self) -> bool {
        matches!(self.state, ReadState::Paused(_))
    }

    /// Returns whether the connection has a turn or waits for one.
    pub(crate) fn is_taking_turns(&self) -> bool {
        !matches!(self.state, ReadState::Reading)
    }

    /// Ends a turn that the client has hardly used since the previous call.
    pub(super) fn tick(&mut self, cx: &mut Context<'_>) {
        // h2 stops reading while it cannot write, and would then never collect its turn.
        self.poll_turn(cx);
        if let ReadState::Turn { read_bytes, bytes_due_by_next_tick, .. } = &mut self.state {
            let is_too_slow = *read_bytes < *bytes_due_by_next_tick;
            *bytes_due_by_next_tick = *read_bytes + CLIENT_PROGRESS_BYTES_MIN;
            if is_too_slow {
                self.state = ReadState::Reading;
            }
        }
        self.update_memory();
    }

    fn end_turn(&mut self) {
        let ReadState::Turn { reservation, read_bytes, .. } = &self.state else { return };
        let turns = &mut self.consecutive_turns;
        turns.read_bytes += read_bytes;
        turns.peak_incomplete_bytes = turns.peak_incomplete_bytes.max(self.partial_bytes);

        // The bound keeps a client that constantly starts new requests from taking all turns.
        let needs_next_turn = self.partial_bytes + self.missing_bytes > LIGHT_CLIENT_BYTES_MAX
            && turns.read_bytes < 2 * turns.peak_incomplete_bytes;
        self.state = if needs_next_turn {
            // This is queued before the current turn is released to the next waiter.
            ReadState::Paused(
                self.client.reserve_first(MemoryAccount::Requests, reservation.bytes()),
            )
        } else {
            ReadState::Reading
        };
    }

    /// Records that the socket is empty, which ends a turn unless a request is incomplete.
    pub(crate) fn record_empty_socket(&mut self) {
        if self.buffered_bytes + self.partial_bytes == 0 {
            self.end_turn();
        }
    }

    /// Records that `bytes` of request data were read from the socket.
    pub(super) fn record_read(&mut self, bytes: usize) {
        self.has_new_data = true;
        if let ReadState::Turn { reservation, read_bytes, .. } = &mut self.state {
            *read_bytes += bytes;
            if *read_bytes >= reservation.bytes() {
                self.end_turn();
            }
        }
    }

    /// Records that h2 buffers a frame of `bytes` until its call reads it.
    pub(super) fn record_buffered(&mut self, bytes: usize) {
        self.buffered_bytes += FRAME_OVERHEAD_BYTES + bytes;
    }

    /// Corrects the count of buffered bytes, because h2 silently discards data for closed calls.
    pub(super) fn cap_buffered_bytes(&mut self, max_bytes: usize) {
        self.buffered_bytes = self.buffered_bytes.min(max_bytes);
        self.update_memory();
    }

    /// Records that a call has read `bytes` of a message.
    pub(crate) fn record_delivered(&mut self, bytes: usize) {
        self.buffered_bytes = self.buffered_bytes.saturating_sub(FRAME_OVERHEAD_BYTES + bytes);
        self.partial_bytes += bytes;
        if self.memory.bytes() > 0 {
            self.memory.record_progress(bytes);
            self.client.budget().record_copy(bytes);
        }
        self.update_memory();
    }

    /// Records that a message of which `bytes` were delivered is complete or was abandoned.
    pub(crate) fn release_message(&mut self, bytes: usize) {
        self.partial_bytes -= bytes;
        if bytes > SMALL_MESSAGE_BYTES_MAX {
            self.end_turn();
        }
        self.update_memory();
    }

    fn update_memory(&mut self) {
        let total_bytes = self.buffered_bytes + self.partial_bytes;
        // Rounding keeps small requests away from the counters that all threads share.
        let rounded_bytes = total_bytes - total_bytes % CLIENT_PROGRESS_BYTES_MIN;
        if rounded_bytes == 0 && self.memory.bytes() == 0 {
            return;
        }

        self.memory.resize(rounded_bytes);
        // A stream leaves its requests in the buffer while its client reads no responses.
        let depends_on_client = self.partial_bytes >= CLIENT_PROGRESS_BYTES_MIN
            || self.buffered_bytes > LIGHT_CLIENT_BYTES_MAX;
        self.memory.set_awaiting_client(depends_on_client);
    }
}
