//! What an undo does with each key that differs from the past.

use std::collections::BTreeMap;

use bytes::Bytes;
use mainstay_cli::archive::Undo;
use mainstay_proto::mvccpb::KeyValue;
use tonic::Status;

use super::kinds::Class;
use super::metadata::Metadata;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Action {
    PutBack,
    Overwrite,
    Delete,
    SkipLease,
    SkipChanged,
    SkipCreated,
    SkipDeleted,
    SkipControlled,
    /// The plan skips the object's owner.
    SkipOrphan,
    /// The owner is neither in the cluster nor in the plan, or cannot be identified.
    SkipOwnerMissing,
    SkipExternal,
    SkipDependents,
    SkipClaims,
    SkipUnfinished,
    /// The TTL controller would delete the Job again, together with its dependents.
    SkipExpiring,
    SkipUnknown,
    /// The key has changed between the plan and the write.
    Conflict,
    /// The user may not write the key, or its transaction is too large.
    Refused,
    /// The key was written, and is gone.
    DeletedAgain,
}

impl Action {
    pub(super) fn words(self) -> &'static str {
        match self {
            Action::PutBack => "put back",
            Action::Overwrite => "overwrite",
            Action::Delete => "delete",
            Action::SkipLease => "skip, has a lease",
            Action::SkipChanged => "skip, needs --changed",
            Action::SkipCreated => "skip, needs --created",
            Action::SkipDeleted => "skip, was being deleted",
            Action::SkipControlled => "skip, its controller creates it",
            Action::SkipOrphan => "skip, its owner is not restored",
            Action::SkipOwnerMissing => "skip, its owner was not found",
            Action::SkipExternal => "skip, has effects outside etcd",
            Action::SkipDependents => "skip, its dependents would be deleted",
            Action::SkipClaims => "skip, a volume claim could be deleted",
            Action::SkipUnfinished => "skip, would run again",
            Action::SkipExpiring => "skip, would expire again",
            Action::SkipUnknown => "skip, cannot be checked",
            Action::Conflict => "conflict, changed just now",
            Action::Refused => "rejected by the cluster",
            Action::DeletedAgain => "deleted again",
        }
    }

    pub(super) fn writes(self) -> bool {
        self <= Action::Delete
    }

    pub(super) fn puts(self) -> bool {
        self <= Action::Overwrite
    }
}

pub(super) struct Step {
    pub(super) action: Action,
    /// The key as it was, or as it is if it did not exist.
    pub(super) kv: KeyValue,
    /// The object of Kubernetes as it was, and as it is.
    pub(super) old: Option<Metadata>,
    pub(super) live: Option<Metadata>,
    /// The value in the cluster, which is empty if the key is missing there.
    pub(super) live_value: Bytes,
    /// The mod revision in the cluster, or 0 if the key is missing there.
    pub(super) seen: i64,
    /// Stages are written in their order, with a pause between them.
    pub(super) stage: u32,
    /// The revision of the write.
    pub(super) written: Option<i64>,
    pub(super) refusal: Option<Status>,
}

/// Returns a step for each key that differs. Older keys come first.
pub(super) fn steps(
    mut old: Vec<KeyValue>,
    mut live: BTreeMap<Bytes, KeyValue>,
    line: &Undo,
) -> Vec<Step> {
    // Events of Kubernetes have leases, and would fill the plan.
    let is_event = |kv: &KeyValue| kv.lease != 0 && kv.key.starts_with(b"/registry/events/");
    old.retain(|kv| !is_event(kv));
    live.retain(|_, kv| !is_event(kv));
    old.sort_by_key(|kv| kv.create_revision);
    let mut steps = Vec::new();
    for kv in old {
        let now = live.remove(&kv.key);
        let action = match &now {
            Some(now) if now.value == kv.value => continue,
            // Without its lease a lock would never end.
            _ if kv.lease != 0 || now.as_ref().is_some_and(|now| now.lease != 0) => {
                Action::SkipLease
            }
            None => Action::PutBack,
            Some(_) if line.changed => Action::Overwrite,
            Some(_) => Action::SkipChanged,
        };
        steps.push(Step::new(action, kv, now.as_ref()));
    }
    for kv in live.into_values() {
        let action = match (kv.lease, line.created) {
            (0, true) => Action::Delete,
            (_, true) => Action::SkipLease,
            (_, false) => Action::SkipCreated,
        };
        steps.push(Step { old: None, ..Step::new(action, kv.clone(), Some(&kv)) });
    }
    steps
}

impl Step {
    /// Returns what Kubernetes does as a result of the step.
    pub(super) fn effect(&self) -> Option<&'static str> {
        match self.action {
            Action::Delete if self.live.as_ref()?.kind.class == Class::Workload => {
                Some("its pods are deleted too")
            }
            Action::PutBack | Action::Overwrite => self.old.as_ref()?.kind.effect,
            _ => None,
        }
    }

    pub(super) fn new(action: Action, kv: KeyValue, now: Option<&KeyValue>) -> Step {
        let mut old = Metadata::of(&kv.key, &kv.value);
        let mut live = now.and_then(|now| Metadata::of(&now.key, &now.value));
        // If only one of two values is an object, the other is a damaged one.
        if now.is_some() && old.is_some() != live.is_some() {
            old.get_or_insert_with(|| Metadata::of_key(&kv.key));
            live.get_or_insert_with(|| Metadata::of_key(&kv.key));
        }

        Step {
            action,
            old,
            live,
            live_value: now.map(|now| now.value.clone()).unwrap_or_default(),
            seen: now.map_or(0, |now| now.mod_revision),
            kv,
            stage: 0,
            written: None,
            refusal: None,
        }
    }
}
