//! Finds the revision to which `--namespace` returns if the user names none.

use std::collections::BTreeSet;

use bytes::Bytes;
use mainstay_cli::archive::Undo;
use mainstay_etcdutl::archive::{History, KeyChange, Selector, show_key};
use mainstay_proto::mvccpb::KeyValue;

use super::metadata::{Metadata, NAMESPACES};

/// Deletions within this many milliseconds before a namespace's may be part of the same mistake.
const RELATED_MILLIS: u64 = 10 * 60 * 1000;
/// How far to look for an earlier namespace of the same name, in milliseconds.
const LOOKBACK_MILLIS: u64 = 24 * 60 * 60 * 1000;

/// The start of an object's deletion.
struct Deletion {
    time: u64,
    /// The last revision at which the object was intact.
    intact_at: i64,
    key: Bytes,
    uid: Option<String>,
}

impl Deletion {
    /// Ignores objects with a lease or an owner, which are deleted routinely.
    fn of(change: &KeyChange<'_>) -> Option<Deletion> {
        let KeyValue { key, value, lease, .. } = change.previous;
        let is_namespace = key.starts_with(NAMESPACES.as_bytes());
        let is_deleted = |object: Metadata| object.is_deleted || is_namespace && object.is_opaque;
        if *lease != 0
            || change.value.is_some_and(|new| !Metadata::of(key, new).is_some_and(is_deleted))
        {
            return None;
        }

        let old = Metadata::of(key, value).unwrap_or_else(|| Metadata::of_key(key));
        (!old.is_deleted && (is_namespace || old.owners.is_empty())).then(|| Deletion {
            time: change.time,
            intact_at: change.revision - 1,
            key: Bytes::copy_from_slice(key),
            uid: (!old.is_opaque).then_some(old.uid),
        })
    }
}

/// The last deletion of a namespace, and the deletions that preceded it.
pub(super) struct Deletions {
    last: Deletion,
    /// Oldest first.
    earlier: Vec<Deletion>,
}

impl Deletions {
    /// Searches the archive, which must reach `revision`. Returns `None` for a snapshot file.
    pub(super) fn find(
        args: &Undo,
        selector: &Selector,
        key: &[u8],
        revision: i64,
    ) -> anyhow::Result<Option<Deletions>> {
        let Some(mut history) = History::open(&args.source, &args.scratch, revision)? else {
            return Ok(None);
        };

        let mut all: Vec<Deletion> = Vec::new();
        let mut last = None;
        loop {
            let period = history.visit_older(selector, |change| all.extend(Deletion::of(&change)));
            let start = match (period, last) {
                (Err(error), Some(index)) => {
                    let Deletion { intact_at, .. } = all[index];
                    anyhow::bail!(
                        "cannot check for earlier deletions: {error:#}. Pass --to-revision \
                         {intact_at} for the state before the namespace's last deletion"
                    );
                }
                (period, _) => period?,
            };

            all.sort_by_key(|deletion| deletion.intact_at);
            last = all.iter().rposition(|deletion| deletion.key == key);
            let needed_from = last.map(|index| all[index].time.saturating_sub(LOOKBACK_MILLIS));
            if start.is_none() || start <= needed_from {
                break;
            }
        }

        let Some(index) = last else {
            anyhow::bail!(
                "the archive has no deletion of {}: pass --to-time or --to-revision",
                show_key(key)
            );
        };
        let last = all.remove(index);
        all.retain(|deletion| {
            deletion.intact_at < last.intact_at
                && last.time.saturating_sub(deletion.time) <= LOOKBACK_MILLIS
        });
        Ok(Some(Deletions { last, earlier: all }))
    }

    /// Returns the revision just before the namespace's last deletion.
    pub(super) fn revision(&self) -> i64 {
        self.last.intact_at
    }

    /// Returns why that revision, at which the keys were `state`, may not be what the user means.
    pub(super) fn doubt(&self, state: &[KeyValue]) -> Option<String> {
        // Objects that an earlier undo has put back are not lost.
        let objects = state.iter().filter_map(|kv| Metadata::of(&kv.key, &kv.value));
        let alive: BTreeSet<_> =
            objects.filter(|object| !object.is_deleted).map(|object| object.uid).collect();
        let is_lost =
            |deletion: &&Deletion| deletion.uid.as_ref().is_none_or(|uid| !alive.contains(uid));
        let lost: Vec<_> = self.earlier.iter().filter(is_lost).collect();
        let is_empty = state.iter().all(is_automatic);

        // Each mistake is offered with the deletions that led up to it.
        let mut mistakes: Vec<_> =
            lost.iter().copied().filter(|deletion| deletion.key == self.last.key).collect();
        mistakes.extend(lost.last().filter(|_| is_empty && mistakes.is_empty()));
        mistakes.push(&self.last);
        let mut choices = mistakes.clone();
        for mistake in mistakes {
            choices.extend(
                lost.iter()
                    .find(|deletion| mistake.time.saturating_sub(deletion.time) <= RELATED_MILLIS),
            );
        }
        choices.sort_by_key(|deletion| deletion.intact_at);
        choices.dedup_by_key(|deletion| deletion.intact_at);
        if choices.len() == 1 && !is_empty {
            return None;
        }

        let problem = if is_empty { "was already empty" } else { "had already lost objects" };
        let offer = |deletion: &&Deletion| {
            format!(
                "--to-revision {} (before {} was deleted)",
                deletion.intact_at,
                show_key(&deletion.key)
            )
        };
        let offers: Vec<_> = choices.iter().map(offer).collect();
        Some(format!(
            "the namespace {problem} when it was last deleted: pass {}, or find another revision \
             with archive changes",
            offers.join(" or ")
        ))
    }
}

/// Returns whether even an unused namespace has such a key.
fn is_automatic(kv: &KeyValue) -> bool {
    let object = Metadata::of_key(&kv.key);
    kv.lease != 0
        || object.namespace.is_none()
        || matches!(
            (&*object.resource, &*object.name),
            ("serviceaccounts", "default") | ("configmaps", "kube-root-ca.crt")
        )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doubt_offers_revision_before_related_deletions() {
        let deletion = |minute: u32, path: &str| Deletion {
            time: u64::from(minute) * 60_000,
            intact_at: minute.into(),
            key: format!("/registry/{path}").into(),
            uid: Some(minute.to_string()),
        };
        let doubt = |minute, path, state: &[KeyValue]| {
            let earlier = vec![deletion(minute, path)];
            Deletions { last: deletion(100, "namespaces/shop"), earlier }.doubt(state)
        };
        let state = [KeyValue {
            key: "/registry/secrets/shop/restored".into(),
            value: r#"{"metadata":{"uid":"98"}}"#.into(),
            ..KeyValue::default()
        }];

        assert_eq!(doubt(5, "secrets/shop/old", &state), None);
        assert_eq!(doubt(98, "secrets/shop/restored", &state), None);
        assert!(doubt(99, "secrets/shop/db", &state).unwrap().contains("pass --to-revision 99 "));
        assert!(doubt(5, "namespaces/shop", &state).unwrap().contains("pass --to-revision 5 "));
        assert!(doubt(5, "secrets/shop/old", &[]).unwrap().contains("pass --to-revision 5 "));
    }
}
