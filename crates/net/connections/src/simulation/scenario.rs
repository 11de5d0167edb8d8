//! Draws a member and its clients from a seed.

use std::time::Duration;

use mainstay_types::SplitMix64;
use mainstay_types::limits::{CALL_BYTES, CONNECTION_BYTES};

const MIB: usize = 1 << 20;

#[derive(Debug)]
pub(super) struct Scenario {
    pub(super) limit: usize,
    /// The memory of the member itself, mostly its key index.
    pub(super) base_bytes: usize,
    pub(super) disk_bytes_per_second: usize,
    /// The disk hangs for this long after [`Scenario::STALL_START`].
    pub(super) disk_stall: Duration,
    /// How late the `memory` thread is for each tick, as on a busy machine.
    pub(super) tick_delay: Duration,
    /// Memory that the member needs for a moment, every [`Scenario::SPIKE_INTERVAL`], for work that
    /// asks no budget, such as a commit.
    pub(super) spike_bytes: usize,
    /// The client that must be served promptly. It repeats its calls until the others are done.
    pub(super) light_client: Client,
    pub(super) groups: Vec<ClientGroup>,
}

/// Clients that behave alike.
#[derive(Debug)]
pub(super) struct ClientGroup {
    pub(super) client: Client,
    pub(super) connection_count: usize,
}

/// The behavior of one connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct Client {
    pub(super) start: Duration,
    pub(super) call: Call,
    /// The number of calls that it makes at once.
    pub(super) call_count: usize,
    /// Whether it sends a frame of each request in turn, as gRPC libraries do.
    pub(super) interleaves: bool,
    pub(super) bytes_per_second: usize,
    pub(super) freeze: Option<Freeze>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Call {
    pub(super) request_bytes: usize,
    pub(super) response_bytes: usize,
    pub(super) kind: CallKind,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum CallKind {
    Read,
    Write,
    /// Stays open until the end, like an idle watch stream.
    Stream,
}

/// How a client stops, for good and without closing its connection.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Freeze {
    /// It sends only the first half of each request.
    Sending,
    Reading,
}

impl Scenario {
    /// When the disk begins to hang, which is while clients are starting.
    pub(super) const STALL_START: Duration = Duration::from_millis(100);
    pub(super) const SPIKE_INTERVAL: Duration = Duration::from_millis(700);
    pub(super) const SPIKE_DURATION: Duration = Duration::from_millis(100);

    pub(super) fn generate(seed: u64) -> Scenario {
        let rng = &mut SplitMix64::new(seed);
        let limit = pick(rng, &[128, 128, 128, 256]) * MIB;
        let base_bytes = limit / 100 * pick(rng, &[15, 15, 40, 40, 70, 84]);
        let free_bytes = limit - base_bytes;

        // Every third scenario fits into the memory, and the others may exceed it severalfold.
        let group_count = 1 + rng.index(4);
        let shares = if seed.is_multiple_of(3) { &[10, 30, 40][..] } else { &[30, 100, 200, 400] };
        let generate_group = |_| {
            let demand_bytes = free_bytes / 100 * pick(rng, shares) / group_count;
            ClientGroup::generate(rng, demand_bytes)
        };
        let groups = (0..group_count).map(generate_group).collect();

        // The first is an API server that renews the leases of its nodes.
        let (request_bytes, response_bytes, call_count_max) =
            pick(rng, &[(600, 600, 100), (10_000, 10_000, 4), (100, 30_000, 4)]);
        let light_client = Client {
            start: Duration::ZERO,
            call: Call { request_bytes, response_bytes, kind: CallKind::Write },
            call_count: pick(rng, &[1, call_count_max]),
            interleaves: true,
            bytes_per_second: 100 * MIB,
            freeze: None,
        };
        Scenario {
            limit,
            base_bytes,
            disk_bytes_per_second: pick(rng, &[10, 50, 400]) * MIB,
            disk_stall: Duration::from_secs(pick(rng, &[0, 0, 0, 6, 40])),
            tick_delay: Duration::from_millis(pick(rng, &[0, 0, 30, 300])),
            spike_bytes: limit / 100 * pick(rng, &[0, 2, 5]),
            light_client,
            groups,
        }
    }

    /// Returns the memory that the member would need to serve all calls at once.
    pub(super) fn demand_bytes(&self) -> usize {
        let groups = self.groups.iter();
        let group_bytes = groups.map(|group| group.connection_count * group.client.demand_bytes());
        self.base_bytes
            + self.spike_bytes
            + self.light_client.demand_bytes()
            + group_bytes.sum::<usize>()
    }
}

impl ClientGroup {
    /// Generates a group that needs about `demand_bytes`.
    fn generate(rng: &mut SplitMix64, demand_bytes: usize) -> ClientGroup {
        use CallKind::{Read, Stream, Write};
        let large_bytes = pick(rng, &[30_000, 200_000, 1_000_000, 1_500_000]);
        let (kind, request_bytes, response_bytes, freeze) = pick(
            rng,
            &[
                (Write, large_bytes, 100, None),
                (Write, large_bytes, 100, None),
                (Write, large_bytes, large_bytes, None),
                (Write, large_bytes, 100, Some(Freeze::Sending)),
                (Write, 10_000, 100, None),
                (Read, 100, 2 * large_bytes, None),
                (Read, 100, 2 * large_bytes, Some(Freeze::Reading)),
                (Read, 100, 2 * large_bytes, Some(Freeze::Reading)),
                (Stream, 100, 0, None),
                (Stream, 100, 0, None),
            ],
        );
        let call = Call { request_bytes, response_bytes, kind };

        let total_call_count = (demand_bytes / call.demand_bytes()).max(1);
        let connection_count = pick(rng, &[1, 3, 20, 100]).min(total_call_count);
        let client = Client {
            start: Duration::from_millis(pick(rng, &[10, 10, 200, 2_000])),
            call,
            call_count: total_call_count / connection_count,
            interleaves: rng.index(4) > 0,
            bytes_per_second: pick(rng, &[200, 20, 2]) * MIB / connection_count.min(10),
            freeze,
        };
        ClientGroup { client, connection_count }
    }
}

impl Client {
    pub(super) fn can_finish(&self) -> bool {
        self.freeze.is_none() && self.call.kind != CallKind::Stream
    }

    pub(super) fn demand_bytes(&self) -> usize {
        CONNECTION_BYTES + self.call_count * self.call.demand_bytes()
    }
}

impl Call {
    /// A request is also copied into a proposal and a log entry, and a response is built from rows.
    fn demand_bytes(&self) -> usize {
        CALL_BYTES + 3 * self.request_bytes + 2 * self.response_bytes
    }
}

fn pick<T: Copy>(rng: &mut SplitMix64, choices: &[T]) -> T {
    choices[rng.index(choices.len())]
}
