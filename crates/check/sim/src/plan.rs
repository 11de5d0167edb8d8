//! Parameters of a run, drawn from its seed, so that runs differ as much as possible.

use mainstay_env::Rng;
use mainstay_env_sim::SimRng;
use mainstay_member_runtime::ByteLimits;
use mainstay_member_runtime::simulation::PartName;
use mainstay_membership::Member;
use mainstay_types::MemberId;

/// Simulated time in microseconds since the start of the run.
pub(crate) type Time = u64;

/// One millisecond.
pub(crate) const MS: Time = 1_000;
/// One second.
pub(crate) const SECOND: Time = 1_000 * MS;

/// Kind of a fault, apart from the stall of a thread. `faults.rs` injects each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    Kill,
    PowerOff,
    /// The power fails at one of the next steps of the disk.
    PowerCut,
    PowerOffEverywhere,
    Pause,
    Isolate,
    OneWay,
    Split,
    SlowLinks,
    SlowDisk,
    FailSync,
    FillDisk,
    FillAllDisks,
    /// A bit of the log or of a `.snap` file flips, or the log loses its end.
    FlipBit,
    FlipMeta,
    FlipRow,
    Transfer,
    Figure8,
    ShiftClocks,
    /// The rows of the membership become as etcd 3.5 or a restore leaves them.
    OutdateRows,
}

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
    /// Limits of the queues, most of them so small that they are reached.
    pub(crate) limits: ByteLimits,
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
    /// Maximum time to live of a lease, in seconds.
    pub(crate) lease_ttl_max: u64,
    /// Clients that keep a lease alive.
    pub(crate) lease_holders: usize,
    /// Whether leaders write checkpoints of leases.
    pub(crate) checkpoints: bool,
    /// Whether authentication is turned on. A user who is not root then renews the leases.
    pub(crate) auth: bool,
    /// Average time between faults.
    pub(crate) fault_every: Time,
    /// Faults of this run. A fault that is listed twice is twice as likely.
    pub(crate) faults: Vec<Fault>,
    /// Average time between two stalls of threads.
    pub(crate) stall_every: Time,
    /// Maximum duration of a stall.
    pub(crate) stall_max: Time,
    /// Parts whose threads may stall; none in some runs.
    pub(crate) stalling_parts: Vec<PartName>,
    /// Probability that a new leader is isolated or killed soon: one in this number.
    pub(crate) new_leader_fault_one_in: u64,
    /// Maximum bytes of entries in a message.
    pub(crate) message_bytes: u64,
    /// Maximum time between two changes of the membership; `None` without changes.
    pub(crate) change_every: Option<Time>,
    /// Number of voters below which the operator removes none.
    pub(crate) voters_min: usize,
    /// Number of voters beyond which the operator only adds learners.
    pub(crate) voters_max: usize,
    /// Whether the cluster has the version 3.5, whose rows of members may be outdated.
    pub(crate) is_version_3_5: bool,
    /// Whether the faults end with an election during which every sync outlasts the timeout.
    pub(crate) has_slow_election: bool,
    /// Time of the last fault.
    pub(crate) end: Time,
}

impl Plan {
    pub(crate) fn draw(rng: &mut SimRng, minutes: u64) -> Plan {
        let tick = pick(rng, &[100 * MS, 100 * MS, 250 * MS]);
        let calm = rng.one_in(3);
        let loss = if calm { 0 } else { pick(rng, &[2, 10, 50, 150]) };
        let is_small = rng.one_in(3);
        let changes = rng.one_in(2) || is_small && !rng.one_in(3);
        let is_version_3_5 = rng.one_in(8);
        let pre_vote = !rng.one_in(5);
        // Without pre-vote, a slow voter prevents elections (docs/design/elections.md).
        let has_slow_election = pre_vote && rng.one_in(4);
        Plan {
            initial_members: pick(rng, if is_small { &[1, 1, 2, 3] } else { &[3, 3, 3, 5] }),
            tick,
            election_ticks: pick(rng, &[4, 10, 10]),
            loss,
            duplicates: if calm { 0 } else { rng.below(30) },
            stragglers: if calm { 2 } else { rng.below(60) },
            delay: pick(rng, &[2 * MS, 5 * MS, 30 * MS]),
            sync: pick(rng, &[MS, 4 * MS, 20 * MS]),
            apply: pick(rng, &[MS / 2, MS, 20 * MS]),
            commit: pick(rng, &[100 * MS, SECOND, 5 * SECOND]),
            round_interval: pick(rng, &[0, 50 * MS, SECOND]),
            limits: draw_limits(rng, has_slow_election),
            snapshot_count: pick(rng, &[10, 30, 100]),
            catchup_entries: pick(rng, &[1, 10, 60]),
            segment_bytes: pick(rng, &[4096, 16_384, 65_536]),
            max_snapshots: 1 + rng.below(4) as usize,
            max_wals: 1 + rng.below(4) as usize,
            pre_vote,
            clients: 3 + rng.below(4) as usize,
            client_pause_max: pick(rng, &[2, 4]) * SECOND,
            keys: pick(rng, &[2, 6, 20]),
            watchers: 1 + rng.below(3) as usize,
            fault_every: pick(rng, &[8, 15, 30]) * SECOND,
            new_leader_fault_one_in: pick(rng, &[20, 8, 2]),
            message_bytes: pick(rng, &[1 << 20, 1 << 20, 16]),
            change_every: changes.then(|| pick(rng, &[4, 20]) * SECOND),
            voters_min: if is_small { 1 } else { 3 },
            voters_max: if is_small { pick(rng, &[1, 2, 4]) } else { 6 },
            lease_ttl_max: pick(rng, &[5, 30]),
            lease_holders: rng.below(3) as usize,
            // A cluster of 3.5 stores no checkpoints.
            checkpoints: !is_version_3_5 && rng.one_in(4),
            auth: rng.one_in(3),
            faults: draw_faults(rng, is_small, is_version_3_5),
            stall_every: pick(rng, &[3, 10, 30]) * SECOND,
            stall_max: pick(rng, &[2, 20, 150]) * SECOND,
            stalling_parts: draw_stalling_parts(rng),
            is_version_3_5,
            has_slow_election,
            end: minutes * 60 * SECOND,
        }
    }

    pub(crate) fn election_timeout(&self) -> Time {
        self.tick * u64::from(self.election_ticks)
    }
}

/// Returns one of `choices`, which must not be empty.
pub(crate) fn pick<T: Copy>(rng: &mut SimRng, choices: &[T]) -> T {
    choices[rng.below(choices.len() as u64) as usize]
}

/// Returns limits for a few entries, for dozens, or the real ones.
fn draw_limits(rng: &mut SimRng, has_slow_election: bool) -> ByteLimits {
    let real = ByteLimits::default();
    // A follower whose log has a full queue is silent until its sync ends, as etcd is in every sync.
    // If all syncs are slow, each leader then loses its quorum.
    let backlog =
        if has_slow_election { real.backlog } else { pick(rng, &[1_000, 6_000, real.backlog]) };
    ByteLimits {
        proposals: pick(rng, &[400, 2_000, real.proposals]),
        backlog,
        catchup: pick(rng, &[1_000, 6_000, real.catchup]),
        overlay: pick(rng, &[1_000, 6_000, real.overlay]),
        snapshot: pick(rng, &[6_000, real.snapshot, real.snapshot]),
        ..real
    }
}

/// Returns all faults, or a random half of them. Some faults prevent others from having an effect,
/// so runs without them reach other states (Groce and others, "Swarm testing", 2012).
fn draw_faults(rng: &mut SimRng, is_small: bool, is_version_3_5: bool) -> Vec<Fault> {
    use Fault::*;
    let common = [Kill, PowerOff, PowerCut, Pause, Isolate, Transfer];
    let rare = [OneWay, Split, SlowLinks, SlowDisk, FailSync, FillDisk, FlipBit, Figure8];
    let rarest = [ShiftClocks, FlipMeta, FlipRow, PowerOffEverywhere, FillAllDisks, OutdateRows];
    let has_all = rng.one_in(2);
    let mut faults = Vec::new();
    for fault in common.into_iter().chain(rare).chain(rarest) {
        let fits = match fault {
            // A damaged member is replaced, for which the others must be a quorum.
            FlipRow => !is_small,
            // Only the log and the `.snap` files know the members of such a cluster.
            FlipBit => !is_version_3_5,
            _ => true,
        };
        if (has_all || rng.one_in(2)) && fits {
            faults.extend(std::iter::repeat_n(fault, if common.contains(&fault) { 2 } else { 1 }));
        }
    }
    faults
}

/// Returns all parts, a random half, or none. The applier is listed more often, because most
/// other parts depend on it.
fn draw_stalling_parts(rng: &mut SimRng) -> Vec<PartName> {
    use PartName::*;
    let all = [
        Apply,
        Apply,
        Apply,
        Log,
        LogRead,
        Committer,
        Consensus,
        Background,
        Watch,
        WatchRead,
        CompactHash,
        Index,
    ];
    match rng.below(5) {
        0 => Vec::new(),
        1 | 2 => all.to_vec(),
        _ => all.into_iter().filter(|_| rng.one_in(2)).collect(),
    }
}

/// Returns an initial member, as the first configuration describes it.
pub(crate) fn member(id: MemberId) -> Member {
    Member { id, peer_urls: vec![format!("http://n{id}:2380")], ..Member::default() }
}
