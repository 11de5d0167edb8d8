//! Applies committed entries to the replicated state.
//!
//! Each turn applies the committed entries in order, appends their rows to the backend, publishes
//! the view, and passes the events to the watchers. Only then the reply slots are filled. So a
//! client that has its reply finds the change in every view loaded afterwards.

mod changes;
mod compaction;
pub(crate) mod compaction_hashes;
pub(crate) mod handle;
pub(crate) mod membership;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use mainstay_apply::{
    Applied, ConfEffect, Effects, LeaseChange, Machine, MemberChange, Reply, StopError, loggable,
};
use mainstay_failpoints::fail_point;
use mainstay_proto::etcdserverpb::alarm_request::AlarmAction;
use mainstay_raft::{Entry, EntryKind, Snapshot};
use mainstay_types::{Index, Term};
use mainstay_watch::{Event, EventBatch, EventKind};
use parking_lot::Mutex;
use prost::encoding::{decode_key, decode_varint};

use crate::consensus::events::MemberEvent;
use crate::hooks::Step;
use crate::replies::mailbox;
use crate::request::{DiskState, ProposalResult, RequestError, RequestField};
use crate::shared::Shared;
use crate::storage::committer_handle::SnapshotRequest;
use crate::storage::snapshot_receiver::received_db_path;
use crate::threads::part::{NextTurn, Part};
use crate::threads::queue::{Inbox, Receiver};
use compaction::RunningCompaction;
use handle::ApplyCommand;
use membership::complete_membership;

/// Most entries of a turn, so that the first reply of many does not wait for the last.
const APPLY_BATCH_ENTRIES_MAX: usize = 256;
/// Time after which a turn takes no further entry, for the same reason.
const APPLY_BATCH_TIME_MAX: Duration = Duration::from_millis(20);
/// Time between two checks whether the committer has caught up.
const DB_RETRY: Duration = Duration::from_millis(10);

/// The state machine, with the state of a running compaction.
pub(crate) struct Applier {
    shared: Arc<Shared>,
    pub(crate) machine: Machine,
    applied: (Index, Term),
    /// When the next slice of a compaction is due.
    slice_due: Option<Duration>,
    compaction: Option<RunningCompaction>,
    /// Whether an entry could not be applied. No other entry may follow it.
    failed: bool,
    /// The compacted revision.
    compacted: i64,
}

/// Results of a turn, delivered once its view is published.
#[derive(Default)]
struct ApplyResults {
    replies: Vec<(u64, ProposalResult)>,
    events: Vec<Arc<EventBatch>>,
    compacted: Option<i64>,
    has_granted_lease: bool,
}

/// The part of the apply thread. Ends when stopped, or when an entry cannot be applied.
pub(crate) struct ApplyPart {
    pub(crate) shared: Arc<Shared>,
    /// Behind a lock, so that the simulator can look at the state between two turns.
    pub(crate) applier: Arc<Mutex<Applier>>,
    pub(crate) commands: Receiver<ApplyCommand>,
    /// Entries of the current order that are not applied yet.
    pub(crate) entries: std::vec::IntoIter<Entry>,
}

impl Part for ApplyPart {
    fn turn(&mut self) -> NextTurn {
        let ApplyPart { shared, applier, commands, entries } = self;
        if waits_for_db(shared) {
            // An older view would hold pages that the commit may need on a full disk.
            applier.lock().publish_view();
            return NextTurn::At(shared.clock.now() + DB_RETRY);
        }
        match (entries.len() == 0).then(|| commands.try_recv()).flatten() {
            Some(ApplyCommand::Apply(next)) => *entries = next.into_iter(),
            Some(ApplyCommand::InstallSnapshot(snapshot)) => {
                applier.lock().install(&snapshot);
                shared.consensus.run_pending();
            }
            Some(ApplyCommand::TakeSnapshot) => applier.lock().take_snapshot(),
            Some(ApplyCommand::TakeIndexCheckpoint) => applier.lock().take_index_checkpoint(),
            Some(ApplyCommand::PublishView) => applier.lock().publish_view(),
            None => {}
            Some(ApplyCommand::Stop) => return NextTurn::Never,
        }
        if entries.len() > 0 {
            let deadline = shared.clock.now() + APPLY_BATCH_TIME_MAX;
            let applied = applier.lock().apply(entries.as_slice(), deadline);
            entries.by_ref().take(applied).for_each(drop);
            shared.consensus.run_pending();
        }
        let mut applier = applier.lock();
        if applier.failed {
            return NextTurn::Never;
        }
        applier.compact_when_due();
        if entries.len() > 0 { NextTurn::Now } else { NextTurn::OnInput(applier.slice_due) }
    }

    fn inbox(&self) -> &dyn Inbox {
        &self.commands
    }

    fn is_blocked(&self) -> bool {
        waits_for_db(&self.shared)
    }
}

/// Returns whether so many rows are not in the db file that the applier has to wait. Raft's backlog
/// then fills up, which slows the writers. A full disk gets more, so that alarm and deletions pass.
pub(crate) fn waits_for_db(shared: &Shared) -> bool {
    let pending = shared.backend.pending_bytes();
    let limits = shared.options.limits;
    pending >= limits.overlay
        && (pending >= limits.overlay_on_full_disk() || !shared.space.is_db_full())
        && !shared.apply.is_stopping()
        && !shared.hooks.skips(Step::WaitForDb)
}

impl Applier {
    pub(crate) fn new(shared: Arc<Shared>, machine: Machine) -> Applier {
        let applied = machine.applied();
        let compacted = machine.view().compact_revision();
        let mut applier = Applier {
            compacted,
            shared,
            machine,
            applied,
            slice_due: None,
            compaction: None,
            failed: false,
        };
        if applier.machine.is_compacting() {
            applier.begin_compaction(None);
        }
        let membership = applier.machine.membership();
        let target = &membership.downgrade().target;
        if applied.0 > Index(0) && membership.version().is_some_and(|it| it.to_string() == *target)
        {
            // A crash may have come between the commit of the lower version and its snapshot.
            applier.snapshot_for_downgrade();
        }
        applier.publish_checkpoint();
        applier.report_corrected_rows();
        applier
    }

    /// Tells the committer of the rows that a start or a snapshot has corrected. The next entry
    /// would do that too, but an idle cluster has none, and a full overlay lets none be applied.
    fn report_corrected_rows(&self) {
        let Shared { backend, committer, hooks, .. } = &*self.shared;
        if backend.pending_ops() > 0 && !hooks.skips(Step::ReportCorrectedRows) {
            committer.report_pending(backend);
        }
    }

    /// Applies the first entries, until `deadline` or a limit is reached. Publishes the results and
    /// returns their number. An entry that cannot be applied stops the member, and no later entry
    /// is applied.
    fn apply(&mut self, entries: &[Entry], deadline: Duration) -> usize {
        if self.failed {
            return 0;
        }
        let mut turn = ApplyResults::default();
        let mut count = 0;
        for entry in entries.iter().take(APPLY_BATCH_ENTRIES_MAX) {
            // A new lease counts down already, so its reply must not wait for a slow entry.
            if turn.has_granted_lease && may_be_slow(entry) {
                break;
            }
            if let Err(reason) = self.apply_one(entry, &mut turn) {
                tracing::error!(%reason, "failed to apply");
                self.shared.stop.fail(reason.to_string());
                self.failed = true;
                return count;
            }
            count += 1;
            if self.shared.clock.now() >= deadline || waits_for_db(&self.shared) {
                break;
            }
        }
        mailbox::with_one_wakeup(|| self.publish(turn));
        count
    }

    fn apply_one(&mut self, entry: &Entry, turn: &mut ApplyResults) -> Result<(), StopError> {
        match entry.kind {
            EntryKind::Normal => fail_point!("beforeApplyOneEntryNormal"),
            EntryKind::ConfChange | EntryKind::ConfChangeV2 => {
                fail_point!("beforeApplyOneConfChange");
            }
        }
        let begun = self.shared.clock.now();
        self.shared.stats.apply_delays.begin(begun);
        let waiters = &self.shared.pending_proposals;
        let is_local = |id: u64| waiters.is_pending(id);
        let applied = self.machine.apply(entry, is_local)?;
        self.applied = (entry.index, entry.term);
        self.shared.hooks.before_rows(&self.machine, entry, &applied);
        let Applied { request_id, batch, outcome, events, leases, op, counts, effects } = applied;
        let took = self.shared.clock.now().saturating_sub(begun);
        self.shared.stats.apply_delays.end(begun, took);
        self.shared.stats.record_applied(op, &outcome, counts, &leases, took);
        if took > self.shared.options.warning_apply {
            self.warn_of_slow_entry(entry, outcome.as_ref().ok(), took);
        }
        if let Some(running) = &mut self.compaction {
            running.puts += counts.puts;
        }
        let compacts = effects.compaction.is_some();
        if compacts {
            fail_point!("compactBeforeCommitScheduledCompact");
        }
        if let Some(batch) = batch {
            self.shared.backend.append(batch);
        }
        if compacts {
            fail_point!("compactAfterCommitScheduledCompact");
        }
        self.shared.hooks.after_rows(&self.machine);
        self.shared.leases.apply(&leases);
        turn.has_granted_lease |= leases.iter().any(|it| matches!(it, LeaseChange::Granted(_)));
        if let Some(batch) = event_batch(events) {
            turn.events.push(Arc::new(batch));
        }
        let answer = outcome.map_err(RequestError::from);
        match effects.compaction {
            Some(compaction) => self.compaction_applied(compaction, request_id, answer, turn),
            None => turn.replies.push((request_id, answer)),
        }
        self.apply_effects(effects);
        Ok(())
    }

    /// Passes the effects of an entry on to the other parts of the member.
    fn apply_effects(&mut self, effects: Effects) {
        let shared = &*self.shared;
        if effects.first_of_term {
            // Leases start to count down on a new leader as it applies its first entry.
            let extend = shared.options.election_timeout;
            let term = self.applied.1;
            shared.leases.promote(term, self.machine.leases().leases(), extend);
        }
        if effects.snapshot_now {
            if self.machine.membership().version() < shared.membership.load().version() {
                self.snapshot_for_downgrade();
            } else {
                // etcd 3.7 cannot replay the v2 requests that etcd 3.5 has logged.
                self.take_snapshot();
            }
        }
        if effects.membership_changed {
            let before = shared.membership.swap(Arc::clone(self.machine.membership()));
            changes::log_version(
                &shared.options.events,
                before.version(),
                self.machine.membership().version(),
            );
        }
        if let Some(change) = effects.conf_change {
            self.membership_changed(*change);
        }
        if effects.alarms_changed {
            let before = shared.alarms.swap(Arc::clone(self.machine.alarms()));
            changes::log_alarms(&shared.options.events, &before, self.machine.alarms());
            // An alarm is a risk beside some versions of etcd.
            shared.update_transport();
        }
        // The db of a member with a full disk cannot shrink like those of the others.
        if effects.raise_nospace && shared.disk_state() != DiskState::NotNeeded {
            tracing::warn!("message exceeded backend quota; raising alarm");
            shared.propose_alarm(AlarmAction::Activate, shared.quota_alarm());
        }
        if let Some(change) = effects.tokens {
            shared.change_tokens(&change);
        }
        if effects.auth_changed {
            // A new right must not open a view from before the grant, with keys deleted since.
            if !shared.hooks.skips(Step::PublishViewBeforeUsers) {
                shared.view.store(self.machine.view());
            }
            shared.publish_auth(self.machine.auth());
        }
    }

    fn membership_changed(&self, change: ConfEffect) {
        let shared = &*self.shared;
        shared.report_event(MemberEvent::ConfChanged(self.applied.0, change.raft));
        match change.outcome {
            Ok(MemberChange::Removed(id)) => {
                mainstay_events::emit!(
                    shared.options.events,
                    Membership(id),
                    info,
                    "removed-remote-peer-id" = %id,
                    "removed member"
                );
                if id == shared.identity.member {
                    shared.stop.fail_removed();
                }
            }
            Ok(MemberChange::Added(member)) => mainstay_events::emit!(
                shared.options.events,
                Membership(member.id),
                info,
                "added-peer-id" = %member.id,
                "added-peer-is-learner" = member.is_learner,
                "added member"
            ),
            Ok(MemberChange::Promoted(id)) => {
                mainstay_events::emit!(
                    shared.options.events,
                    Membership(id),
                    info,
                    "promoted-member-id" = %id,
                    "promote member"
                );
            }
            Ok(MemberChange::PeerUrls(id, _)) => {
                mainstay_events::emit!(
                    shared.options.events,
                    Membership(id),
                    info,
                    "updated-remote-peer-id" = %id,
                    "updated member"
                );
            }
            Err(error) => {
                tracing::warn!(%error, "rejected a configuration change");
                return;
            }
        }
        shared.update_transport();
    }

    /// Logs etcd's warning, with its fields.
    fn warn_of_slow_entry(&self, entry: &Entry, reply: Option<&Reply>, took: Duration) {
        self.shared.stats.slow_apply.inc();
        tracing::warn!(
            took = ?took,
            "expected-duration" = ?self.shared.options.warning_apply,
            prefix = "",
            request = loggable::entry(entry),
            response = reply.map(loggable::reply).unwrap_or_default(),
            "apply request took too long"
        );
    }

    /// Publishes the results of a turn in this order: view, leases, events, applied index, replies. A
    /// client that has its reply may already rely on the others.
    fn publish(&mut self, turn: ApplyResults) {
        let shared = &*self.shared;
        shared.view.store(self.machine.view());
        let leases = self.machine.leases();
        if leases.changes() != shared.lease_table.load().changes() {
            shared.lease_table.store(Arc::new(leases.clone()));
        }
        self.publish_checkpoint();
        turn.events.into_iter().for_each(|batch| shared.watch.publish(batch));
        if let Some(revision) = turn.compacted {
            shared.watch.compacted(revision);
        }
        shared.status.applied.store(self.applied.0.0, Ordering::Release);
        shared.pending_proposals.complete_all(turn.replies);
        shared.committer.report_pending(&shared.backend);
    }

    /// Tells the archive what the published view has. Call before the applied index is published.
    fn publish_checkpoint(&self) {
        if let Some(archive) = &self.shared.options.archive {
            let revision = self.shared.view.load().revision();
            archive.publish(self.machine.applied(), revision, self.shared.clock.wall());
        }
    }

    /// Publishes the current state again, with its rows where they are in the file now.
    fn publish_view(&self) {
        if !self.failed {
            self.shared.view.store(self.machine.view());
        }
    }

    /// Replaces the whole state by that of a snapshot, as a restart from its files would.
    fn install(&mut self, snapshot: &Snapshot) {
        let shared = Arc::clone(&self.shared);
        if snapshot.index <= self.applied.0 {
            return;
        }
        tracing::info!(
            "current-applied-index" = self.applied.0.0,
            "incoming-leader-snapshot-index" = snapshot.index.0,
            "applying snapshot"
        );
        let received = received_db_path(&shared.options.snap_path(), snapshot.index);
        fail_point!("applyBeforeOpenSnapshot");
        shared.stats.snapshots_applying.inc();
        let installed = self.machine.install(&received);
        shared.stats.snapshots_applying.dec();
        fail_point!("applyAfterOpenSnapshot");
        if let Err(error) = installed {
            let file = received.display();
            let reason = format!("failed to install the leader's snapshot from {file}: {error}");
            tracing::error!("{reason}");
            shared.stop.fail(reason);
            self.failed = true;
            return;
        }
        if let Err(error) = complete_membership(&mut self.machine, Some(snapshot), &[]) {
            shared.stop.fail(format!("failed to install the leader's snapshot: {error}"));
            self.failed = true;
            return;
        }
        self.applied = self.machine.applied();
        if self.applied.0 != snapshot.index {
            let reason = format!(
                "the leader's snapshot has index {}, but its database has index {}",
                snapshot.index, self.applied.0
            );
            shared.stop.fail(reason);
            self.failed = true;
            return;
        }
        self.publish_installed();
        self.report_corrected_rows();
        mainstay_events::emit!(
            self.shared.options.events,
            Snapshot,
            info,
            "current-applied-index" = self.applied.0.0,
            "incoming-leader-snapshot-index" = snapshot.index.0,
            "applied snapshot"
        );
    }

    fn publish_installed(&mut self) {
        let shared = Arc::clone(&self.shared);
        self.slice_due = None;
        shared.committer.set_compacting(false);
        if let Some(running) = self.compaction.take() {
            // The leader's file may lack the end of the compaction, so waiting clients have to
            // retry.
            let stopped = || Err(RequestError::Timeout);
            shared
                .pending_proposals
                .complete_all(running.waiting.into_iter().map(|(id, _)| (id, stopped())).collect());
        }
        if self.machine.is_compacting() {
            self.begin_compaction(None);
        }
        shared.membership.store(Arc::clone(self.machine.membership()));
        shared.alarms.store(Arc::clone(self.machine.alarms()));
        let view = self.machine.view();
        let revision = view.revision();
        let compacted = view.compact_revision();
        self.compacted = compacted;
        shared.hashes.clear();
        shared.void_changed_tokens(self.machine.auth());
        shared.publish_auth_with_view(self.machine.auth(), view);
        shared.lease_table.store(Arc::new(self.machine.leases().clone()));
        self.publish_checkpoint();
        shared.watch.skip_to(revision);
        if compacted > 0 {
            shared.watch.compacted(compacted);
        }
        shared.status.applied.store(self.applied.0.0, Ordering::Release);
        shared.update_transport();
    }

    /// Hands a checkpoint of the key index to its writer, which asks again if there is none now.
    fn take_index_checkpoint(&self) {
        let waits = self.machine.is_compacting()
            && !self.shared.hooks.skips(Step::CheckpointAfterCompaction);
        if !waits && !self.failed {
            *self.shared.index_checkpoint.lock() = Some(self.machine.index_checkpoint());
        }
    }

    /// Requests the snapshot that keeps an older etcd from replaying entries of a newer version.
    /// Call before the lower cluster version is published.
    fn snapshot_for_downgrade(&self) {
        self.shared.status.downgrade_index.store(self.applied.0.0, Ordering::Release);
        self.take_snapshot();
    }

    /// Requests a `.snap` file, with the membership exactly at the applied index.
    fn take_snapshot(&self) {
        let (index, term) = self.applied;
        self.shared.committer.snapshot(SnapshotRequest {
            index,
            term,
            conf_state: self.machine.conf_state(),
            data: Bytes::from(self.machine.snapshot_v2_json()),
        });
    }
}

/// Returns whether an entry may be other than a put or the grant of a lease. The id comes first in
/// an encoded `InternalRaftRequest`, and the request follows.
fn may_be_slow(entry: &Entry) -> bool {
    let mut rest = &entry.data[..];
    let _id = (decode_key(&mut rest), decode_varint(&mut rest));
    let quick = [RequestField::Put as u32, RequestField::LeaseGrant as u32];
    entry.kind != EntryKind::Normal
        || !decode_key(&mut rest).is_ok_and(|(field, _)| quick.contains(&field))
}

/// Converts the events of one entry for the watchers. Returns `None` when there are none.
fn event_batch(events: Vec<mainstay_mvcc::Event>) -> Option<EventBatch> {
    let revision = events.first()?.revision.main;
    let events = events.into_iter().map(|event| Event {
        kind: if event.deleted { EventKind::Delete } else { EventKind::Put },
        key: event.key,
        kv: event.kv,
        prev: None,
    });
    Some(EventBatch { revision, events: events.collect() })
}
