//! Hooks and transport of a simulated member. Both record what the driver does during an event,
//! and the node handles the records afterwards.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mainstay_apply::{Applied, Machine, MemberChange};
use mainstay_backend::Batch;
use mainstay_env::Rng as _;
use mainstay_env_sim::SimRng;
use mainstay_member_runtime::simulation::{Hooks, PartName, Setting, Step};
use mainstay_member_runtime::{
    DbCopy, Handle, NoPeers, PeerAnswer, PeerCall, PeerFeatures, PendingAnswer, Transport,
};
use mainstay_membership::{Member, Membership};
use mainstay_mvcc::MvccError;
use mainstay_raft::{ConfState, Entry, Message, StepError};
use mainstay_raft_node::{Effect, Input, MemberCore};
use mainstay_types::{Index, MemberId, Term};
use mainstay_watch::{HistoryError, HistorySlice};
use parking_lot::Mutex;

use super::planted::PlantedBug;
use crate::plan::Time;

/// Number of applied entries between two checks of the whole state.
const DIGEST_EVERY: u64 = 64;

/// Limit of the events that wait for the watch thread, in bytes.
pub(super) const WATCH_QUEUE_BYTES: u64 = 4 << 10;

/// An action of the driver.
pub(super) enum Observation {
    Sent(Vec<Message>),
    SentSnapshot(Box<Message>, Arc<dyn DbCopy>),
    /// The transport got a list of members.
    Connected(Arc<Membership>),
    /// Raft got the proposal with this id.
    Proposed {
        id: u64,
        has_leader: bool,
    },
    /// Raft knows a leader, for which proposals have waited.
    LeaderKnown,
    Ticked,
    /// Entries went to the log, behind one of this term.
    Logged(Option<Term>, Vec<Entry>),
    /// A snapshot of the leader of this term went to the log.
    ReceivedSnapshot(Index, Term),
    /// Raft was told that a change of the configuration is applied. A late one is older than
    /// raft's snapshot.
    Reconfigured {
        is_late: bool,
    },
    /// The member is to take a snapshot at this index or later.
    SnapshotWanted(Index),
    SnapshotTaken,
    /// Raft got entries for a follower from the log files.
    LogRead,
    Ignored(MemberId, StepError),
    Applied(Entry, Option<Batch>),
    MemberAdded(Box<Member>),
    /// The state machine has this configuration after the change at this index.
    Configured(Index, ConfState),
    Digest(Index, Result<u64, MvccError>),
}

/// The simulator as one member's driver sees it.
pub(super) struct Observer {
    pub(super) observations: Mutex<Vec<Observation>>,
    pub(super) planted: Option<Mutex<PlantedBug>>,
    pub(super) rng: Mutex<SimRng>,
    /// The response of each running member about itself.
    pub(super) features: Arc<Mutex<BTreeMap<MemberId, PeerFeatures>>>,
    /// Parts whose stalled threads hold their locks.
    pub(super) locked_parts: Mutex<Vec<PartName>>,
    /// Longest interval between two rounds.
    pub(super) round_interval: Time,
    /// The member, for reads within a turn of its applier.
    pub(super) handle: Mutex<Option<Handle>>,
    /// Revisions of the users and of the keys, if the previous entry has changed users or roles.
    pub(super) changed_users: Mutex<Option<(u64, i64)>>,
    /// Whether raft has got a proposal since it last knew a leader.
    pub(super) awaits_leader: AtomicBool,
}

impl Observer {
    fn record(&self, observation: Observation) {
        self.observations.lock().push(observation);
    }

    /// Reads users and view between two entries, as a shard may. A new right must not open a view
    /// from before its grant.
    fn check_view_of_users(&self, machine: &Machine, applied: &Applied) {
        let revisions = || (machine.auth().revision(), machine.view().revision());
        let changed = applied.effects.auth_changed.then(revisions);
        if let Some((users, keys)) = std::mem::replace(&mut *self.changed_users.lock(), changed)
            && let Some(handle) = &*self.handle.lock()
            && handle.auth().revision() >= users
        {
            let id = handle.identity().member;
            let shown = handle.view().revision();
            assert!(shown >= keys, "{id} shows revision {shown} to the users of revision {keys}");
        }
    }
}

impl Hooks for Observer {
    fn input(&self, member: &mut MemberCore, input: Input) -> Option<Input> {
        if let Input::ConfChangeApplied { index, .. } = input {
            self.record(Observation::Reconfigured { is_late: index < member.status().first });
        }
        let input = match &self.planted {
            Some(planted) => planted.lock().input(member, input)?,
            None => input,
        };
        match input {
            Input::Propose { id, .. } | Input::ProposeConfChange { id, .. } => {
                let has_leader = member.status().leader.is_some();
                self.awaits_leader.fetch_or(!has_leader, Ordering::Relaxed);
                self.record(Observation::Proposed { id, has_leader });
            }
            // Half of the members keep no segments, as on a disk with little room.
            Input::LogRead(read, _) if member.status().id.0.is_multiple_of(2) => {
                return Some(Input::LogRead(read, Vec::new()));
            }
            Input::LogRead(..) => self.record(Observation::LogRead),
            Input::Tick => self.record(Observation::Ticked),
            Input::SnapshotTaken { .. } => self.record(Observation::SnapshotTaken),
            _ => {}
        }
        Some(input)
    }

    fn effects(&self, member: &mut MemberCore, effects: &mut Vec<Effect>) {
        if self.awaits_leader.load(Ordering::Relaxed) && member.status().leader.is_some() {
            self.awaits_leader.store(false, Ordering::Relaxed);
            self.record(Observation::LeaderKnown);
        }
        for effect in effects.iter() {
            match effect {
                Effect::Persist { snapshot, entries, .. } => {
                    if let Some(snapshot) = snapshot {
                        let term = member.status().term;
                        self.record(Observation::ReceivedSnapshot(snapshot.index, term));
                    }
                    if let Some(first) = entries.first() {
                        let before = member.entry_term(Index(first.index.0 - 1));
                        self.record(Observation::Logged(before, entries.clone()));
                    }
                }
                Effect::TakeSnapshot { index } => self.record(Observation::SnapshotWanted(*index)),
                Effect::Ignored { from, error } => {
                    self.record(Observation::Ignored(*from, error.clone()));
                }
                _ => {}
            }
        }
        if let Some(planted) = &self.planted {
            planted.lock().effects(member, effects);
        }
    }

    fn before_rows(&self, machine: &Machine, entry: &Entry, applied: &Applied) {
        self.record(Observation::Applied(entry.clone(), applied.batch.clone()));
        self.check_view_of_users(machine, applied);
        if applied.effects.conf_change.is_some() {
            self.record(Observation::Configured(entry.index, machine.conf_state()));
        }
        if let Some(change) = &applied.effects.conf_change
            && let Ok(MemberChange::Added(member)) = &change.outcome
        {
            self.record(Observation::MemberAdded(Box::new(member.clone())));
        }
        if let (Some(planted), Some(batch)) = (&self.planted, &applied.batch) {
            planted.lock().before_rows(machine, batch);
        }
    }

    fn after_rows(&self, machine: &Machine) {
        let (index, _) = machine.applied();
        if index.0.is_multiple_of(DIGEST_EVERY) {
            self.record(Observation::Digest(index, digest(machine)));
        }
    }

    fn history(&self, result: &mut Result<HistorySlice, HistoryError>) {
        if let Some(planted) = &self.planted {
            planted.lock().history(result);
        }
    }

    fn tune(&self, setting: Setting, usual: u64) -> u64 {
        let mut rng = self.rng.lock();
        match setting {
            Setting::RoundIntervalMicros if rng.one_in(4) => 0,
            Setting::RoundIntervalMicros => rng.below(self.round_interval + 1),
            Setting::OutboxResponses => 1,
            Setting::WatchQueueBytes => WATCH_QUEUE_BYTES,
            Setting::WatchResponseBytes => [400, 4_000, usual][rng.below(3) as usize],
            Setting::SmallWatchResponseBytes => rng.below(400),
            Setting::WatchInputs if self.locked_parts.lock().contains(&PartName::Watch) => 2,
            Setting::WatchInputs => usual,
            Setting::HistoryRevisions => 3,
            Setting::DefragSliceBytes => [4 << 10, 16 << 10, 1 << 20][rng.below(3) as usize],
            Setting::DefragSlackBytes => 4 << 10,
            Setting::CheckpointRows => 1 + rng.below(40),
            Setting::Revocations => [1, usual][rng.below(2) as usize],
            Setting::LogReadBytes => [1, 600, usual][rng.below(3) as usize],
        }
    }

    fn leaves_out(&self, step: Step) -> bool {
        self.planted.as_ref().is_some_and(|planted| planted.lock().skips(step))
    }
}

impl Transport for Observer {
    fn send(&self, messages: Vec<Message>) {
        self.record(Observation::Sent(messages));
    }

    fn send_snapshot(&self, message: Message, db: Arc<dyn DbCopy>) {
        self.record(Observation::SentSnapshot(Box::new(message), db));
    }

    fn update_members(&self, membership: &Arc<Membership>) {
        self.record(Observation::Connected(Arc::clone(membership)));
    }

    fn connected_for(&self, member: MemberId) -> Option<Duration> {
        self.features.lock().contains_key(&member).then_some(Duration::MAX)
    }

    fn call(&self, to: MemberId, call: PeerCall) -> PendingAnswer {
        let features = self.features.lock().get(&to).copied();
        let Some(features) = features.filter(|_| call == PeerCall::Features) else {
            return NoPeers.call(to, call);
        };
        let (slot, answer) = tokio::sync::oneshot::channel();
        let _ = slot.send(Ok(PeerAnswer::Features(features)));
        answer
    }
}

/// Returns a digest of all state that must be equal on members at one applied index.
pub(crate) fn digest(machine: &Machine) -> Result<u64, MvccError> {
    let view = machine.view();
    let kv = view.hash_kv(0)?;
    let mut sum = crc32c::crc32c(&machine.snapshot_v2_json());
    for lease in machine.leases().leases() {
        sum = crc32c::crc32c_append(sum, &lease.id.0.to_le_bytes());
        sum = crc32c::crc32c_append(sum, &lease.ttl.to_le_bytes());
        for key in machine.leases().keys(lease.id) {
            sum = crc32c::crc32c_append(sum, key);
        }
    }
    for number in [kv.revision, kv.compact_revision, view.len() as i64] {
        sum = crc32c::crc32c_append(sum, &number.to_le_bytes());
    }
    Ok(u64::from(kv.hash) << 32 | u64::from(sum))
}
