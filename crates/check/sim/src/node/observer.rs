//! The hooks and transport of a simulated member. Both record what the runtime does during an
//! event, and the node handles those observations afterwards.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mainstay_apply::{AppliedEntry, MemberChange, StateMachine};
use mainstay_backend::Batch;
use mainstay_env::Rng as _;
use mainstay_env_sim::SimRng;
use mainstay_member_runtime::simulation::{PartName, RuntimeHooks, SafetyStep, Tunable};
use mainstay_member_runtime::{
    DbCopy, MemberHandle, NoPeers, PeerCall, PeerCallResponse, PeerFeatures, PendingPeerResponse,
    Transport,
};
use mainstay_membership::{Member, Membership};
use mainstay_mvcc::MvccError;
use mainstay_raft::{ConfState, Entry, Message, StepError};
use mainstay_raft_node::{Effect, RaftInput, RaftNode};
use mainstay_types::{Index, MemberId, Term, crc32c, crc32c_append};
use mainstay_watch::{HistoryChunk, HistoryError};
use parking_lot::Mutex;

use super::maintenance::MaintenanceChecker;
use super::planted::PlantedBug;

/// Number of applied entries between two checks of the whole state.
const DIGEST_INTERVAL_ENTRIES: u64 = 64;

/// Maximum size of the events queued for the watch thread.
pub(super) const WATCH_QUEUE_BYTES: u64 = 4 << 10;

/// Something that the runtime did during an event.
pub(super) enum Observation {
    Sent(Vec<Message>),
    SentSnapshot(Box<Message>, Arc<dyn DbCopy>),
    /// The runtime passed a new membership to the transport.
    Connected(Arc<Membership>),
    /// Raft received the proposal with this ID.
    Proposed {
        id: u64,
        has_leader: bool,
    },
    /// Raft found a leader while proposals were waiting for one.
    LeaderKnown,
    /// Raft received maintenance while other proposals were waiting.
    MaintenanceUnderOverload,
    Ticked,
    /// Entries were passed to the log. The term belongs to the entry that precedes them.
    Logged(Option<Term>, Vec<Entry>),
    /// A snapshot from the leader of this term was passed to the log.
    ReceivedSnapshot(Index, Term),
    /// Raft was notified that a configuration change has been applied. The change is late if Raft
    /// already has a newer snapshot.
    Reconfigured {
        is_late: bool,
    },
    /// Raft requested a local snapshot at this index or later.
    SnapshotRequested(Index),
    SnapshotTaken,
    /// Raft received entries that were read from the WAL for a lagging follower.
    LogRead,
    /// A history read for watchers has missed the page cache.
    HistoryNotCached,
    Ignored(MemberId, StepError),
    Applied(Entry, Option<Batch>),
    MemberAdded(Box<Member>),
    /// The state machine has this configuration after the change at this index.
    Configured(Index, ConfState),
    Digest(Index, Result<u64, MvccError>),
}

/// The revisions of a state machine right after an entry changed users or roles.
pub(super) struct AuthChangeRevisions {
    auth_revision: u64,
    key_revision: i64,
}

/// Connects one member's runtime to the simulator by implementing its hooks and its transport.
pub(super) struct RuntimeObserver {
    pub(super) observations: Mutex<Vec<Observation>>,
    pub(super) planted_bug: Option<Mutex<PlantedBug>>,
    pub(super) rng: Mutex<SimRng>,
    /// The features that each running member advertises to its peers.
    pub(super) features: Arc<Mutex<BTreeMap<MemberId, PeerFeatures>>>,
    /// The member list that each running member reports to its peers.
    pub(super) memberships: Arc<Mutex<BTreeMap<MemberId, Arc<Membership>>>>,
    /// The threads that are stalled while holding their locks.
    pub(super) threads_holding_locks: Mutex<Vec<PartName>>,
    /// The member's handle, used to read its published state between two applied entries.
    pub(super) handle: Mutex<Option<MemberHandle>>,
    /// Set if the previous entry changed users or roles.
    pub(super) last_auth_change: Mutex<Option<AuthChangeRevisions>>,
    /// Whether Raft has received a proposal since it last had a leader.
    pub(super) awaits_leader: AtomicBool,
    pub(super) maintenance: Option<Mutex<MaintenanceChecker>>,
}

impl RuntimeObserver {
    fn record(&self, observation: Observation) {
        self.observations.lock().push(observation);
    }

    /// Reads the published auth state and view between two entries, as a request handler might. A
    /// newly granted permission must not give access to a view from before the grant.
    fn check_view_covers_auth_change(
        &self,
        state_machine: &StateMachine,
        applied_entry: &AppliedEntry,
    ) {
        let read_revisions = || AuthChangeRevisions {
            auth_revision: state_machine.auth().revision(),
            key_revision: state_machine.view().revision(),
        };
        let current_change = applied_entry.effects.auth_changed.then(read_revisions);
        let previous_change = std::mem::replace(&mut *self.last_auth_change.lock(), current_change);

        if let Some(AuthChangeRevisions { auth_revision, key_revision }) = previous_change
            && let Some(handle) = &*self.handle.lock()
            && handle.auth().revision() >= auth_revision
        {
            let id = handle.identity().member;
            let view_revision = handle.revision();
            assert!(
                view_revision >= key_revision,
                "{id} serves revision {view_revision} with the auth state of revision {key_revision}"
            );
        }
    }
}

impl RuntimeHooks for RuntimeObserver {
    fn intercept_input(&self, raft: &mut RaftNode, input: RaftInput) -> Option<RaftInput> {
        if let RaftInput::ConfChangeApplied { index, .. } = input {
            self.record(Observation::Reconfigured { is_late: index < raft.status().first });
        }

        if self.maintenance.as_ref().is_some_and(|checker| checker.lock().check_input(raft, &input))
        {
            self.record(Observation::MaintenanceUnderOverload);
        }

        let input = match &self.planted_bug {
            Some(bug) => bug.lock().intercept_input(raft, input)?,
            None => input,
        };

        match input {
            RaftInput::Propose { id, .. } | RaftInput::ProposeConfChange { id, .. } => {
                let has_leader = raft.status().leader.is_some();
                self.awaits_leader.fetch_or(!has_leader, Ordering::Relaxed);
                self.record(Observation::Proposed { id, has_leader });
            }
            // Half of the members act as if they kept no old segments, as on a nearly full disk.
            RaftInput::LogRead(read, _) if raft.status().id.0.is_multiple_of(2) => {
                return Some(RaftInput::LogRead(read, Vec::new()));
            }
            RaftInput::LogRead(..) => self.record(Observation::LogRead),
            RaftInput::Tick => self.record(Observation::Ticked),
            RaftInput::SnapshotTaken { .. } => self.record(Observation::SnapshotTaken),
            _ => {}
        }
        Some(input)
    }

    fn intercept_effects(&self, raft: &mut RaftNode, effects: &mut Vec<Effect>) {
        if self.awaits_leader.load(Ordering::Relaxed) && raft.status().leader.is_some() {
            self.awaits_leader.store(false, Ordering::Relaxed);
            self.record(Observation::LeaderKnown);
        }

        for effect in effects.iter() {
            if let Some(checker) = &self.maintenance {
                checker.lock().record_effect(effect);
            }
            match effect {
                Effect::Persist { snapshot, entries, .. } => {
                    if let Some(snapshot) = snapshot {
                        let term = raft.status().term;
                        self.record(Observation::ReceivedSnapshot(snapshot.index, term));
                    }
                    if let Some(first_entry) = entries.first() {
                        let prev_term = raft.entry_term(Index(first_entry.index.0 - 1));
                        self.record(Observation::Logged(prev_term, entries.clone()));
                    }
                }
                Effect::TakeSnapshot { index } => {
                    self.record(Observation::SnapshotRequested(*index))
                }
                Effect::Ignored { from, error } => {
                    self.record(Observation::Ignored(*from, error.clone()));
                }
                _ => {}
            }
        }

        if let Some(bug) = &self.planted_bug {
            bug.lock().intercept_effects(raft, effects);
        }
    }

    fn before_append_rows(
        &self,
        state_machine: &StateMachine,
        entry: &Entry,
        applied_entry: &AppliedEntry,
    ) {
        self.record(Observation::Applied(entry.clone(), applied_entry.batch.clone()));
        self.check_view_covers_auth_change(state_machine, applied_entry);

        if applied_entry.effects.conf_change.is_some() {
            self.record(Observation::Configured(entry.index, state_machine.conf_state()));
        }
        if let Some(change) = &applied_entry.effects.conf_change
            && let Ok(MemberChange::Added(member)) = &change.outcome
        {
            self.record(Observation::MemberAdded(Box::new(member.clone())));
        }

        if let (Some(bug), Some(batch)) = (&self.planted_bug, &applied_entry.batch) {
            bug.lock().maybe_commit_index_before_rows(state_machine, batch);
        }
    }

    fn after_append_rows(&self, state_machine: &StateMachine) {
        let (index, _) = state_machine.last_applied();
        if index.0.is_multiple_of(DIGEST_INTERVAL_ENTRIES) {
            self.record(Observation::Digest(index, state_digest(state_machine)));
        }
    }

    fn intercept_history(&self, result: &mut Result<HistoryChunk, HistoryError>) {
        if let Some(bug) = &self.planted_bug {
            bug.lock().intercept_history(result);
        }
        if matches!(result, Err(HistoryError::NeedsDisk)) {
            self.record(Observation::HistoryNotCached);
        }
    }

    fn tune(&self, setting: Tunable, default_value: u64) -> u64 {
        let mut rng = self.rng.lock();
        match setting {
            Tunable::OutboxResponses => 1,
            Tunable::WatchQueueBytes => WATCH_QUEUE_BYTES,
            Tunable::SmallWatchResponseBytes => rng.below(400),
            Tunable::WatchInputs
                if self.threads_holding_locks.lock().contains(&PartName::Watch) =>
            {
                2
            }
            Tunable::WatchInputs => default_value,
            Tunable::HistoryRevisions => 3,
            Tunable::DefragSliceBytes => [4 << 10, 16 << 10, 1 << 20][rng.below(3) as usize],
            Tunable::DefragSlackBytes => 4 << 10,
            Tunable::DefragSpareBytes => [0, u64::MAX][rng.below(2) as usize],
            Tunable::CheckpointRows => 1 + rng.below(40),
            Tunable::Revocations => [1, default_value][rng.below(2) as usize],
            Tunable::LogReadBytes => [1, 600, default_value][rng.below(3) as usize],
        }
    }

    fn omits_step(&self, step: SafetyStep) -> bool {
        self.planted_bug.as_ref().is_some_and(|bug| bug.lock().skips_safety_step(step))
    }
}

impl Transport for RuntimeObserver {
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

    fn call(&self, peer: MemberId, call: PeerCall) -> PendingPeerResponse {
        let response = match call {
            PeerCall::Features => {
                self.features.lock().get(&peer).copied().map(PeerCallResponse::Features)
            }
            PeerCall::Members => self.memberships.lock().get(&peer).map(|membership| {
                PeerCallResponse::Members(membership.members().cloned().collect())
            }),
            _ => None,
        };
        let Some(response) = response else { return NoPeers.call(peer, call) };

        let (sender, receiver) = tokio::sync::oneshot::channel();
        let _ = sender.send(Ok(response));
        receiver
    }
}

/// Computes a digest of all state that must be identical on members with the same applied index.
pub(crate) fn state_digest(state_machine: &StateMachine) -> Result<u64, MvccError> {
    let view = state_machine.view();
    let kv_hash = view.hash_kv(0)?;

    let mut checksum = crc32c(&state_machine.snapshot_v2_json());
    for lease in state_machine.leases().leases() {
        checksum = crc32c_append(checksum, &lease.id.0.to_le_bytes());
        checksum = crc32c_append(checksum, &lease.ttl.to_le_bytes());
        for key in state_machine.leases().keys(lease.id) {
            checksum = crc32c_append(checksum, key);
        }
    }
    for value in [kv_hash.revision, kv_hash.compact_revision, view.len() as i64] {
        checksum = crc32c_append(checksum, &value.to_le_bytes());
    }

    Ok(u64::from(kv_hash.hash) << 32 | u64::from(checksum))
}
