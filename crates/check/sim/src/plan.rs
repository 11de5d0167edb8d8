//! Parameters of a run, drawn from its seed, so that runs differ as much as possible.

use mainstay_env::Rng;
use mainstay_env_sim::SimRng;
use mainstay_membership::Member;
use mainstay_types::MemberId;

/// Simulated time in microseconds since the start of the run.
pub(crate) type Time = u64;

/// One millisecond.
pub(crate) const MS: Time = 1_000;
/// One second.
pub(crate) const SECOND: Time = 1_000 * MS;

/// Parameters of one run.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    /// Number of initial members.
    pub(crate) initial_members: usize,
    /// Interval of raft's ticks.
    pub(crate) tick: Time,
    /// Election timeout in ticks.
    pub(crate) election_ticks: u32,
    /// Messages lost, per thousand.
    pub(crate) loss: u64,
    /// Messages delivered twice, per thousand.
    pub(crate) duplicates: u64,
    /// Messages with a much longer delay than usual, per thousand.
    pub(crate) stragglers: u64,
    /// Maximum delay of a usual message.
    pub(crate) delay: Time,
    /// Maximum duration of a usual sync.
    pub(crate) sync: Time,
    /// Maximum usual time between commit and apply.
    pub(crate) apply: Time,
    /// Maximum time between commits of the db.
    pub(crate) commit: Time,
    /// Maximum interval between two rounds. Far above the real one, because clients are slow here.
    pub(crate) round_interval: Time,
    pub(crate) snapshot_count: u64,
    pub(crate) catchup_entries: u64,
    pub(crate) segment_bytes: u64,
    pub(crate) max_snapshots: usize,
    pub(crate) max_wals: usize,
    pub(crate) pre_vote: bool,
    pub(crate) clients: usize,
    /// Maximum pause of a client between two operations.
    pub(crate) client_pause_max: Time,
    pub(crate) keys: u64,
    pub(crate) watchers: usize,
    /// Average time between faults.
    pub(crate) fault_every: Time,
    /// Probability that a new leader is isolated or killed soon: one in this number.
    pub(crate) new_leader_fault_one_in: u64,
    /// Maximum bytes of entries in a message.
    pub(crate) message_bytes: u64,
    /// Whether members are added and removed.
    pub(crate) membership: bool,
    /// Time of the last fault.
    pub(crate) end: Time,
}

impl Plan {
    pub(crate) fn draw(rng: &mut SimRng, minutes: u64) -> Plan {
        let tick = [100 * MS, 100 * MS, 250 * MS][rng.below(3) as usize];
        let calm = rng.one_in(3);
        let loss = if calm { 0 } else { [2, 10, 50, 150][rng.below(4) as usize] };
        Plan {
            initial_members: [3, 3, 3, 5][rng.below(4) as usize],
            tick,
            election_ticks: [4, 10, 10][rng.below(3) as usize],
            loss,
            duplicates: if calm { 0 } else { rng.below(30) },
            stragglers: if calm { 2 } else { rng.below(60) },
            delay: [2 * MS, 5 * MS, 30 * MS][rng.below(3) as usize],
            sync: [MS, 4 * MS, 20 * MS][rng.below(3) as usize],
            apply: [MS / 2, MS, 20 * MS][rng.below(3) as usize],
            commit: [100 * MS, SECOND, 5 * SECOND][rng.below(3) as usize],
            round_interval: [0, 50 * MS, SECOND][rng.below(3) as usize],
            snapshot_count: [10, 30, 100][rng.below(3) as usize],
            catchup_entries: [1, 10, 60][rng.below(3) as usize],
            segment_bytes: [4096, 16_384, 65_536][rng.below(3) as usize],
            max_snapshots: 1 + rng.below(4) as usize,
            max_wals: 1 + rng.below(4) as usize,
            pre_vote: !rng.one_in(5),
            clients: 3 + rng.below(4) as usize,
            client_pause_max: [2, 4][rng.below(2) as usize] * SECOND,
            keys: [2, 6, 20][rng.below(3) as usize],
            watchers: 1 + rng.below(3) as usize,
            fault_every: [8, 15, 30][rng.below(3) as usize] * SECOND,
            new_leader_fault_one_in: [20, 8, 2][rng.below(3) as usize],
            message_bytes: [1 << 20, 1 << 20, 16][rng.below(3) as usize],
            membership: rng.one_in(2),
            end: minutes * 60 * SECOND,
        }
    }
}

/// Returns an initial member, as the first configuration describes it.
pub(crate) fn member(id: MemberId) -> Member {
    Member { id, peer_urls: vec![format!("http://n{id}:2380")], ..Member::default() }
}
