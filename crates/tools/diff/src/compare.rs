//! Walks two states in the order of their keys.

use std::cmp::Ordering;
use std::collections::{BTreeSet, VecDeque};

use anyhow::Result;
use bytes::Bytes;
use indicatif::ProgressBar;
use mainstay_kube_objects::StoredObject;
use mainstay_proto::etcdserverpb::RangeRequest;

use crate::consequences::{Consequence, RelatedObjects};
use crate::state::{Entry, State};
use crate::{ConsequenceKind, Difference, Summary};

/// Compares all keys of two states.
pub async fn summarize(
    current: &State,
    restored: &State,
    progress: &ProgressBar,
) -> Result<Summary> {
    let (key, range_end) = mainstay_insight::prefix_range(b"");
    let range = RangeRequest { key, range_end, ..Default::default() };
    let mut summary = Summary::default();
    compare(current, restored, &range, progress, |difference| summary.add(difference)).await?;
    Ok(summary)
}

/// Calls `visit` for each key in `range` whose value or lease differs, in ascending order.
pub async fn compare(
    current: &State,
    restored: &State,
    range: &RangeRequest,
    progress: &ProgressBar,
    mut visit: impl FnMut(Difference),
) -> Result<()> {
    let mut key_count = 0;
    for state in [current, restored] {
        key_count += state.count(range.key.clone(), range.range_end.clone()).await?;
    }
    progress.reset();
    progress.set_length(key_count);

    let mut current_scan = Scan::new(current, range);
    let mut restored_scan = Scan::new(restored, range);
    loop {
        let order = match (current_scan.peek().await?, restored_scan.peek().await?) {
            (None, None) => return Ok(()),
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (Some(current_entry), Some(restored_entry)) => {
                current_entry.key.cmp(&restored_entry.key)
            }
        };
        let current_entry = current_scan.entries.pop_front_if(|_| order.is_le());
        let restored_entry = restored_scan.entries.pop_front_if(|_| order.is_ge());
        progress.inc(if order.is_eq() { 2 } else { 1 });

        let key = match (&current_entry, &restored_entry) {
            (Some(left), Some(right)) if left.fingerprint == right.fingerprint => continue,
            (Some(entry), _) | (_, Some(entry)) => entry.key.clone(),
            (None, None) => unreachable!("one scan has an entry"),
        };
        let current_value = current_entry.map(|entry| current.load_value(&entry)).transpose()?;
        let restored_value = restored_entry.map(|entry| restored.load_value(&entry)).transpose()?;
        let mut difference =
            Difference::new(&key, current_value.as_deref(), restored_value.as_deref());
        for consequence in std::mem::take(&mut difference.consequences) {
            difference.consequences.extend(look_up_related(consequence, current, restored).await?);
        }
        visit(difference);
    }
}

/// Completes a consequence that depends on other objects. Returns `None` if they prevent it.
async fn look_up_related(
    mut consequence: Consequence,
    current: &State,
    restored: &State,
) -> Result<Option<Consequence>> {
    match consequence.related_objects.take() {
        Some(RelatedObjects::Volume(key)) => {
            let is_lost = consequence.kind == ConsequenceKind::StorageDisappears;
            let state = if is_lost { current } else { restored };
            let volume = state.get(key.as_bytes()).await?;
            consequence
                .set_reclaim_policy(volume.as_deref().and_then(StoredObject::parse).as_ref());
        }
        Some(RelatedObjects::JobPods(prefix)) => {
            let restored_pods = list_keys(restored, &prefix).await?;
            let current_pods = list_keys(current, &prefix).await?;
            if !restored_pods.is_empty() && restored_pods.is_subset(&current_pods) {
                return Ok(None);
            }
        }
        None => {}
    }
    Ok(Some(consequence))
}

async fn list_keys(state: &State, prefix: &str) -> Result<BTreeSet<Vec<u8>>> {
    let (key, range_end) = mainstay_insight::prefix_range(prefix.as_bytes());
    let mut scan = Scan::new(state, &RangeRequest { key, range_end, ..Default::default() });
    let mut keys = BTreeSet::new();
    while let Some(entry) = scan.peek().await? {
        keys.insert(entry.key.to_vec());
        scan.entries.pop_front();
    }
    Ok(keys)
}

/// The entries of a range that have not been compared yet.
struct Scan<'a> {
    state: &'a State,
    entries: VecDeque<Entry>,
    /// Where the next page starts, if there is one.
    next_key: Option<Bytes>,
    range_end: Bytes,
}

impl<'a> Scan<'a> {
    fn new(state: &'a State, range: &RangeRequest) -> Scan<'a> {
        let next_key = Some(range.key.clone());
        Scan { state, entries: VecDeque::new(), next_key, range_end: range.range_end.clone() }
    }

    async fn peek(&mut self) -> Result<Option<&Entry>> {
        if self.entries.is_empty()
            && let Some(key) = self.next_key.take()
        {
            let page = self.state.read_page(key, self.range_end.clone()).await?;
            let last_entry = page.entries.last().filter(|_| page.has_more);
            self.next_key = last_entry.map(|entry| [&entry.key[..], &[0]].concat().into());
            self.entries = page.entries.into();
        }
        Ok(self.entries.front())
    }
}
