//! Decides what an undo does with each key that differs between the archive and the cluster.

use std::collections::BTreeMap;

use bytes::Bytes;
use mainstay_cli::archive::ArchiveUndoArgs;
use mainstay_proto::mvccpb::KeyValue;
use tonic::Status;

use super::kinds::RiskClass;
use super::metadata::ObjectMetadata;

/// What happens to a key. `is_write` and `is_put` rely on the order of the first three variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum UndoAction {
    /// Recreates a key that is missing from the cluster.
    PutBack,
    Overwrite,
    Delete,
    /// The archived or the live key is attached to a lease.
    SkipLease,
    /// The value has changed, but `--changed` was not given.
    SkipChanged,
    /// The key was created later, but `--created` was not given.
    SkipCreated,
    /// The object was already being deleted at the target revision.
    SkipDeleted,
    /// A Kubernetes controller recreates the object by itself.
    SkipControlled,
    /// The plan skips the object's owner.
    SkipOrphan,
    /// The owner is neither in the cluster nor in the plan, or cannot be identified.
    SkipOwnerMissing,
    /// Changing or deleting the live object could destroy something outside etcd.
    SkipExternal,
    /// The garbage collector would delete the dependents of the live object.
    SkipDependents,
    /// The write could stop pods, and thereby delete a PersistentVolumeClaim.
    SkipClaims,
    /// The Job or pod had not finished, and would run again.
    SkipUnfinished,
    /// The TTL controller would delete the Job again, together with its dependents.
    SkipExpiring,
    /// The object or a related one is unreadable, so the write cannot be shown to be safe.
    SkipUnknown,
    /// The key has changed between the plan and the write.
    Conflict,
    /// The user may not write the key, or its transaction is too large.
    Refused,
    /// The key was restored, but has since been deleted again.
    DeletedAgain,
}

impl UndoAction {
    pub(super) fn label(self) -> &'static str {
        match self {
            UndoAction::PutBack => "put back",
            UndoAction::Overwrite => "overwrite",
            UndoAction::Delete => "delete",
            UndoAction::SkipLease => "skip, has a lease",
            UndoAction::SkipChanged => "skip, needs --changed",
            UndoAction::SkipCreated => "skip, needs --created",
            UndoAction::SkipDeleted => "skip, was being deleted",
            UndoAction::SkipControlled => "skip, its controller creates it",
            UndoAction::SkipOrphan => "skip, its owner is not restored",
            UndoAction::SkipOwnerMissing => "skip, its owner was not found",
            UndoAction::SkipExternal => "skip, has effects outside etcd",
            UndoAction::SkipDependents => "skip, its dependents would be deleted",
            UndoAction::SkipClaims => "skip, a volume claim could be deleted",
            UndoAction::SkipUnfinished => "skip, would run again",
            UndoAction::SkipExpiring => "skip, would expire again",
            UndoAction::SkipUnknown => "skip, cannot be checked",
            UndoAction::Conflict => "conflict, changed just now",
            UndoAction::Refused => "rejected by the cluster",
            UndoAction::DeletedAgain => "deleted again",
        }
    }

    pub(super) fn is_write(self) -> bool {
        self <= UndoAction::Delete
    }

    pub(super) fn is_put(self) -> bool {
        self <= UndoAction::Overwrite
    }
}

/// The planned action for one key, and its result once the plan is applied.
pub(super) struct UndoStep {
    pub(super) action: UndoAction,
    /// The archived key-value pair, or the live one if the key was created later.
    pub(super) kv: KeyValue,
    /// The metadata of the archived value, if it is a Kubernetes object.
    pub(super) old_object: Option<ObjectMetadata>,
    /// The metadata of the live value, if it is a Kubernetes object.
    pub(super) live_object: Option<ObjectMetadata>,
    /// The value in the cluster, which is empty if the key is missing there.
    pub(super) live_value: Bytes,
    /// The mod revision in the cluster, or 0 if the key is missing there.
    pub(super) live_mod_revision: i64,
    /// Stages are written in ascending order, with a pause between them.
    pub(super) stage: u32,
    /// The revision at which the step was applied, once it has succeeded.
    pub(super) write_revision: Option<i64>,
    /// The error with which the cluster rejected the write.
    pub(super) rejection: Option<Status>,
}

/// Returns a step for each key that differs. Older keys come first.
pub(super) fn build_steps(
    mut old_kvs: Vec<KeyValue>,
    mut live_kvs: BTreeMap<Bytes, KeyValue>,
    args: &ArchiveUndoArgs,
) -> Vec<UndoStep> {
    // Kubernetes Events have leases, and would flood the plan with skipped steps.
    let is_event = |kv: &KeyValue| kv.lease != 0 && kv.key.starts_with(b"/registry/events/");
    old_kvs.retain(|kv| !is_event(kv));
    live_kvs.retain(|_, kv| !is_event(kv));
    old_kvs.sort_by_key(|kv| kv.create_revision);

    let mut steps = Vec::new();
    for kv in old_kvs {
        let live_kv = live_kvs.remove(&kv.key);
        let action = match &live_kv {
            Some(live_kv) if live_kv.value == kv.value => continue,
            // Skip keys with a lease: a lock restored without its lease would never expire.
            _ if kv.lease != 0 || live_kv.as_ref().is_some_and(|live_kv| live_kv.lease != 0) => {
                UndoAction::SkipLease
            }
            None => UndoAction::PutBack,
            Some(_) if args.changed => UndoAction::Overwrite,
            Some(_) => UndoAction::SkipChanged,
        };
        steps.push(UndoStep::new(action, kv, live_kv.as_ref()));
    }

    // The remaining live keys did not exist at the target revision.
    for kv in live_kvs.into_values() {
        let action = match (kv.lease, args.created) {
            (0, true) => UndoAction::Delete,
            (_, true) => UndoAction::SkipLease,
            (_, false) => UndoAction::SkipCreated,
        };
        steps.push(UndoStep { old_object: None, ..UndoStep::new(action, kv.clone(), Some(&kv)) });
    }
    steps
}

impl UndoStep {
    /// Returns what Kubernetes does as a result of the step.
    pub(super) fn effect(&self) -> Option<&'static str> {
        match self.action {
            UndoAction::Delete if self.live_object.as_ref()?.kind.class == RiskClass::Workload => {
                Some("its pods are deleted too")
            }
            UndoAction::PutBack | UndoAction::Overwrite => self.old_object.as_ref()?.kind.effect,
            _ => None,
        }
    }

    pub(super) fn new(action: UndoAction, kv: KeyValue, live_kv: Option<&KeyValue>) -> UndoStep {
        let mut old_object = ObjectMetadata::decode(&kv.key, &kv.value);
        let mut live_object =
            live_kv.and_then(|live_kv| ObjectMetadata::decode(&live_kv.key, &live_kv.value));

        // If only one of the two values is a Kubernetes object, treat the other as damaged.
        if live_kv.is_some() && old_object.is_some() != live_object.is_some() {
            old_object.get_or_insert_with(|| ObjectMetadata::from_key(&kv.key));
            live_object.get_or_insert_with(|| ObjectMetadata::from_key(&kv.key));
        }

        UndoStep {
            action,
            old_object,
            live_object,
            live_value: live_kv.map(|live_kv| live_kv.value.clone()).unwrap_or_default(),
            live_mod_revision: live_kv.map_or(0, |live_kv| live_kv.mod_revision),
            kv,
            stage: 0,
            write_revision: None,
            rejection: None,
        }
    }
}
