//! The replicated state as readers see it. The applier publishes it, and any thread may read it.
//!
//! # Order of publication
//!
//! The values are replaced one by one, so that readers need not wait. A reader that sees one step
//! of a batch also sees the earlier steps:
//!
//! 1. The membership, the alarms and the auth state, right after each entry that changes them. A
//!    change of the auth state is preceded by a view.
//! 2. The view, and then the lease table.
//! 3. The events for watchers, which the applier queues for the watch thread.
//! 4. The applied index, which releases linearizable reads.
//! 5. The replies, which the applier sends to the waiting clients.
//!
//! A snapshot from the leader follows the same order, except that its view and its auth state
//! become visible together. While it is loaded, there is [no view](super::view_slot).
//!
//! # Invariants
//!
//! - The revision of the view never decreases. The applier stops the member instead of publishing a
//!   snapshot with a lower revision.
//! - The applied index never decreases. Raft delivers entries in order, and the applier ignores a
//!   snapshot that is not ahead of them.
//! - No event is newer than the view, so a client that has received an event can read its revision.

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::{ArcSwap, Guard};
use mainstay_apply::{Alarms, AuthStore, StateMachine};
use mainstay_lease::LeaseTable;
use mainstay_membership::Membership;
use mainstay_mvcc::{MvccError, View};
use mainstay_sync::PublishedPermissions;
use mainstay_types::{ETCD_VERSION, Index, Version};
use tokio::sync::watch;

use super::view_slot::ViewSlot;
use crate::watch::RevisionChanges;
use crate::watch::history::{HistorySource, HistoryView};

/// The latest published version of each part of the replicated state.
///
/// A returned [`Guard`] is cheaper than an `Arc`, but is meant to be held briefly.
pub(crate) struct PublishedState {
    view: ViewSlot,
    lease_table: ArcSwap<LeaseTable>,
    membership: ArcSwap<Membership>,
    alarms: ArcSwap<Alarms>,
    auth: PublishedPermissions<AuthStore>,
    /// Counts changes to `auth`, so that streams know when to recheck permissions.
    auth_changes: watch::Sender<u64>,
    applied_index: AtomicU64,
    /// Index that a snapshot must reach before an etcd of the lowered cluster version can start on
    /// this directory, or 0.
    downgrade_index: AtomicU64,
}

impl PublishedState {
    pub(crate) fn new(state_machine: &StateMachine, applied_index: Index) -> PublishedState {
        PublishedState {
            view: ViewSlot::new(state_machine.view()),
            lease_table: ArcSwap::from_pointee(state_machine.leases().clone()),
            membership: ArcSwap::new(Arc::clone(state_machine.membership())),
            alarms: ArcSwap::new(Arc::clone(state_machine.alarms())),
            auth: PublishedPermissions::new(Arc::clone(state_machine.auth())),
            auth_changes: watch::Sender::new(1),
            applied_index: AtomicU64::new(applied_index.0),
            downgrade_index: AtomicU64::new(0),
        }
    }

    pub(crate) fn view(&self) -> &ViewSlot {
        &self.view
    }

    /// Returns the revision of the newest view.
    pub(crate) fn revision(&self) -> i64 {
        self.view.summary().revision
    }

    pub(crate) fn lease_table(&self) -> Arc<LeaseTable> {
        self.lease_table.load_full()
    }

    pub(crate) fn membership(&self) -> Guard<Arc<Membership>> {
        self.membership.load()
    }

    pub(crate) fn owned_membership(&self) -> Arc<Membership> {
        self.membership.load_full()
    }

    pub(crate) fn alarms(&self) -> Guard<Arc<Alarms>> {
        self.alarms.load()
    }

    /// Returns the index of the last entry whose results have been published.
    pub(crate) fn applied_index(&self) -> Index {
        Index(self.applied_index.load(Ordering::Acquire))
    }

    /// Returns an auth state that is at least as new as any view that the caller has loaded.
    pub(crate) fn auth(&self) -> Arc<AuthStore> {
        Arc::clone(&self.auth.load())
    }

    /// Returns whether authentication is enabled in [`Self::auth`].
    pub(crate) fn is_auth_enabled(&self) -> bool {
        self.auth.load().is_enabled()
    }

    /// Returns the auth state, which may be older than the view while a snapshot is being
    /// published. It must therefore not be used to authorize a read.
    pub(crate) fn auth_without_waiting(&self) -> Arc<AuthStore> {
        Arc::clone(&self.auth.load_without_waiting())
    }

    /// Returns whether authentication is enabled in [`Self::auth_without_waiting`].
    pub(crate) fn is_auth_enabled_without_waiting(&self) -> bool {
        self.auth.load_without_waiting().is_enabled()
    }

    /// Returns a counter that changes whenever [`Self::auth`] does.
    pub(crate) fn subscribe_to_auth_changes(&self) -> watch::Receiver<u64> {
        self.auth_changes.subscribe()
    }

    /// Returns the cluster version, or the version above it while a downgrade is waiting for its
    /// snapshot. Returns `None` for version 3.5, which has no storage version.
    pub(crate) fn storage_version(&self) -> Option<Version> {
        let mut version = self.membership().version()?;
        let is_downgrading = self.downgrade_index.load(Ordering::Acquire) != 0;
        if is_downgrading && version < ETCD_VERSION.without_patch() {
            version.minor = version.minor.saturating_add(1);
        }
        (version >= Version::major_minor(3, 6)).then_some(version)
    }

    /// Lets a downgrade lower the storage version, if the snapshot at `index` is new enough.
    pub(crate) fn record_saved_snapshot(&self, index: Index) {
        let clear_if_covered = |required_index| (required_index <= index.0).then_some(0);
        let _ =
            self.downgrade_index.try_update(Ordering::AcqRel, Ordering::Acquire, clear_if_covered);
    }
}

/// Publication, in the order of the steps above. Only the applier can call these methods.
impl PublishedState {
    /// Keeps the storage version from being lowered until a snapshot covers `index`. Must be called
    /// before the membership with the lower cluster version is published.
    pub(super) fn hold_storage_version_until_snapshot(&self, index: Index) {
        self.downgrade_index.store(index.0, Ordering::Release);
    }

    /// Publishes the membership, and returns the previous one.
    pub(super) fn publish_membership(&self, state_machine: &StateMachine) -> Arc<Membership> {
        self.membership.swap(Arc::clone(state_machine.membership()))
    }

    /// Publishes the alarms, and returns the previous ones.
    pub(super) fn publish_alarms(&self, state_machine: &StateMachine) -> Arc<Alarms> {
        self.alarms.swap(Arc::clone(state_machine.alarms()))
    }

    /// Publishes users and roles, and returns whether authentication was switched on or off. Must
    /// be called before publishing a view that contains data that the change is meant to hide.
    pub(super) fn publish_auth(&self, state_machine: &StateMachine) -> bool {
        let was_enabled = self.is_auth_enabled_without_waiting();
        let auth = state_machine.auth();
        self.auth.store(Arc::clone(auth), || self.announce_auth_change());
        auth.is_enabled() != was_enabled
    }

    fn announce_auth_change(&self) {
        self.auth_changes.send_modify(|changes| *changes += 1);
    }

    /// Publishes a view. Every view reaches its readers through this method.
    pub(super) fn publish_view(&self, view: Arc<View>) {
        let old_revision = self.revision();
        let new_revision = view.revision();
        assert!(
            new_revision >= old_revision,
            "the published revision never decreases, but {new_revision} follows {old_revision}"
        );
        self.view.store(view);
    }

    /// Publishes the view and the lease table after a batch of entries or a compaction step.
    pub(super) fn publish_batch(&self, state_machine: &StateMachine) {
        self.publish_view(state_machine.view());

        let leases = state_machine.leases();
        if leases.change_count() != self.lease_table.load().change_count() {
            self.lease_table.store(Arc::new(leases.clone()));
        }
    }

    /// Publishes the view, the auth state and the lease table of an installed snapshot. The first
    /// two change together, so that each view is only read under its own permissions.
    pub(super) fn publish_snapshot(&self, state_machine: &StateMachine) {
        let view = state_machine.view();
        let auth = Arc::clone(state_machine.auth());
        self.auth.store_with_view(auth, || self.announce_auth_change(), || self.publish_view(view));

        self.lease_table.store(Arc::new(state_machine.leases().clone()));
    }

    /// Passes `batches`, which are in order of revision, to `send`. Their view must be published.
    pub(super) fn publish_events(
        &self,
        batches: Vec<RevisionChanges>,
        send: impl Fn(RevisionChanges),
    ) {
        let Some(newest_batch) = batches.last() else { return };
        let event_revision = newest_batch.revision();
        let view_revision = self.revision();
        assert!(
            event_revision <= view_revision,
            "no event is newer than the view, but revision {event_revision} exceeds {view_revision}"
        );

        for batch in batches {
            send(batch);
        }
    }

    /// Announces that the results of all entries up to `index` have been published.
    pub(super) fn publish_applied_index(&self, index: Index) {
        let old_index = self.applied_index();
        assert!(
            index >= old_index,
            "the applied index never decreases, but {index} follows {old_index}"
        );
        self.applied_index.store(index.0, Ordering::Release);
    }
}

impl HistorySource for PublishedState {
    fn revision(&self) -> i64 {
        self.view.summary().revision
    }

    fn compact_revision(&self) -> i64 {
        self.view.summary().compact_revision
    }

    fn load_view(&self) -> Result<Arc<dyn HistoryView>, MvccError> {
        Ok(self.view.blocking_load()?)
    }
}
