//! Reads of a trial on both sides: comparisons, compactions, and the time of lists.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use mainstay_client::Client;
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::mvccpb::KeyValue;
use mainstay_types::format_bytes;
use tonic::{Code, Status};

use super::outcome::{End, Equal, List, ListTime};
use crate::session::Session;

/// The first of all keys. As the end of a range it means that there is none.
pub(super) const ALL: Bytes = Bytes::from_static(b"\0");
/// Number of lists that are timed, and of prefixes that are candidates.
const LISTS: usize = 3;
const PREFIXES_MAX: usize = 10_000;
/// Keys of a page, as Kubernetes' clients ask for them; its size; pages of a timed list.
const PAGE_KEYS: u64 = 500;
const PAGE_BYTES: u64 = 1 << 20;
const PAGES_MAX: usize = 100;
/// Maximum number of keys in a timed list. For every page, etcd counts all remaining keys of the
/// range while it holds a lock that writes need.
const LIST_KEYS_MAX: u64 = 10_000;
/// Maximum size of a database that is hashed. etcd commits no writes while it computes a hash.
const HASH_BYTES_MAX: u64 = 64 << 20;
/// Maximum pause between two reads.
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// Time after which a comparison is given up while the cluster does not answer.
const PATIENCE: Duration = Duration::from_secs(60);

/// The cluster and its copy.
#[derive(Clone, Copy)]
pub(super) struct Sides<'a> {
    pub(super) session: &'a Session,
    pub(super) source: &'a Client,
    pub(super) copy: &'a Client,
}

/// Returns the header of a linearizable read of no key.
pub(super) async fn revision(client: &Client) -> Result<pb::ResponseHeader, Status> {
    let request = pb::RangeRequest { key: ALL, count_only: true, ..Default::default() };
    Ok(client.kv().range(request).await?.into_inner().header.unwrap_or_default())
}

/// Fails if `HashKV` would noticeably pause the member's writes.
pub(super) fn check_hash_cost(status: &pb::StatusResponse) -> Result<(), End> {
    let bytes = status.db_size_in_use.unsigned_abs();
    if bytes > HASH_BYTES_MAX {
        return Err(End::Failed(format!(
            "hashing a database of {} would pause etcd's writes: run the trial without --hash",
            format_bytes(bytes)
        )));
    }
    Ok(())
}

/// Waits as long as the read since `start` took, so that the cluster is idle half of the time.
async fn pause_after_read(start: Instant) {
    tokio::time::sleep(start.elapsed().min(PAUSE_MAX)).await;
}

impl Sides<'_> {
    pub(super) async fn source_header(&self) -> Result<pb::ResponseHeader, End> {
        Ok(self.session.retry(self.source, async || revision(self.source).await).await?)
    }

    /// Calls the cluster until it answers. Returns `None` if it does not have the revision, or
    /// stays away.
    async fn ask<T>(
        &self,
        call: impl AsyncFn() -> Result<tonic::Response<T>, Status>,
    ) -> Result<Option<T>, End> {
        let ask = async || match call().await {
            Err(status) if status.code() == Code::OutOfRange => Ok(None),
            answer => answer.map(|it| Some(it.into_inner())),
        };
        Ok(tokio::time::timeout(PATIENCE, self.session.retry(self.source, ask))
            .await
            .unwrap_or(Ok(None))?)
    }

    async fn read(&self, request: &pb::RangeRequest) -> Result<Option<pb::RangeResponse>, End> {
        self.ask(async || self.source.kv().range(request.clone()).await).await
    }

    /// Returns whether the cluster can still read a past revision.
    async fn has_revision(&self, revision: i64) -> Result<bool, End> {
        let request =
            pb::RangeRequest { key: ALL, revision, count_only: true, ..Default::default() };
        let read = async || match self.source.kv().range(request.clone()).await {
            Err(status) if status.code() == Code::OutOfRange => Ok(false),
            result => result.map(|_| true),
        };
        Ok(self.session.retry(self.source, read).await?)
    }

    /// Compacts the copy if the cluster has compacted since `compacted`, and returns the revision.
    pub(super) async fn follow_compaction(
        &self,
        compacted: i64,
        applied: i64,
    ) -> Result<Option<i64>, End> {
        let mut missing = compacted.max(1);
        if self.has_revision(missing).await? || !self.has_revision(applied).await? {
            return Ok(None);
        }

        // Bisect with reads of one key. A watch would report the revision directly, but a member
        // that has not compacted yet would read its whole history for it.
        let mut revision = applied;
        while revision - missing > 1 {
            let middle = missing.midpoint(revision);
            if self.has_revision(middle).await? {
                revision = middle;
            } else {
                missing = middle;
            }
        }

        match self.copy.kv().compact(pb::CompactionRequest { revision, physical: false }).await {
            // The snapshot may already be compacted so far.
            Err(status) if status.code() != Code::OutOfRange => Err(status.into()),
            _ => Ok(Some(revision)),
        }
    }

    /// Compares all keys at a revision. Returns `None` if the cluster compacts it meanwhile.
    pub(super) async fn compare(&self, revision: i64, hashes: bool) -> Result<Option<Equal>, End> {
        let mut request =
            pb::RangeRequest { key: ALL, range_end: ALL, revision, ..Default::default() };
        let mut chunks = self.copy.kv().range_stream(request.clone()).await?.into_inner();
        let mut keys = 0;
        let mut lists = Lists::default();
        loop {
            let chunk = chunks.message().await?.and_then(|chunk| chunk.range_response);
            let is_last = chunk.is_none();
            let ours = chunk.unwrap_or_default().kvs;
            if ours.is_empty() && !is_last {
                continue;
            }
            // etcd counts all keys of a range, so the range ends where the chunk does.
            request.range_end = ours.last().map_or(ALL, |kv| after(&kv.key));
            request.limit = ours.len() as i64 + 1;
            let begun = Instant::now();
            let Some(theirs) = self.read(&request).await? else { return Ok(None) };
            if let Some((key, how)) = first_difference(&theirs.kvs, &ours) {
                return Err(End::Differs { key, revision, how });
            }
            if is_last {
                break;
            }
            for kv in &ours {
                lists.add(kv);
            }
            (keys, request.key) = (keys + ours.len() as u64, request.range_end.clone());
            pause_after_read(begun).await;
        }
        if hashes && !self.compare_hashes(revision).await? {
            return Ok(None);
        }
        Ok(Some(Equal { revision, keys, has_equal_history: hashes, largest: lists.largest() }))
    }

    /// Fails if the histories differ. Returns false if they cannot be compared, because of a
    /// compaction.
    async fn compare_hashes(&self, revision: i64) -> Result<bool, End> {
        let request = pb::HashKvRequest { revision };
        let ours = match self.copy.maintenance().hash_kv(request).await {
            // Nothing was written since the last compaction, so there is no history.
            Err(status) if status.code() == Code::OutOfRange => return Ok(true),
            ours => ours?.into_inner(),
        };
        if ours.compact_revision >= revision {
            return Ok(true);
        }

        let status = async || self.source.maintenance().status(pb::StatusRequest {}).await;
        let Some(status) = self.ask(status).await? else { return Ok(false) };
        check_hash_cost(&status)?;
        let theirs = self.ask(async || self.source.maintenance().hash_kv(request).await).await?;
        let Some(theirs) = theirs else { return Ok(false) };
        if theirs.compact_revision == ours.compact_revision && theirs.hash != ours.hash {
            let theirs = theirs.hash;
            let ours = ours.hash;
            let why = format!(
                "the keys are equal at revision {revision}, but their histories are not: \
                 HashKV returns {theirs} in etcd and {ours} in Mainstay"
            );
            return Err(End::Failed(why));
        }
        Ok(theirs.hash == ours.hash)
    }

    /// Times the largest lists on both sides. One that a compaction interrupts is left out.
    pub(super) async fn time_lists(&self, equal: &Equal) -> Result<Vec<ListTime>, End> {
        let mut times = Vec::new();
        for (prefix, list) in &equal.largest {
            let request = pb::RangeRequest {
                key: list.start.clone(),
                range_end: list.end.clone(),
                limit: (PAGE_BYTES / list.pair_bytes_max.max(1)).clamp(1, PAGE_KEYS) as i64,
                serializable: true,
                revision: equal.revision,
                ..Default::default()
            };
            if let Ok(theirs) = time_list(self.source, request.clone()).await {
                times.push((prefix.clone(), [theirs, time_list(self.copy, request).await?]));
            }
        }
        Ok(times)
    }
}

/// Returns the time of a list in pages, without the round trips, which depend on the network.
async fn time_list(client: &Client, mut request: pb::RangeRequest) -> Result<Duration, Status> {
    let mut kv = client.kv();
    let mut round_trip = Duration::MAX;
    let mut total = Duration::ZERO;
    for _ in 0..3 {
        let begun = Instant::now();
        kv.range(pb::RangeRequest { key: ALL, serializable: true, ..Default::default() }).await?;
        round_trip = round_trip.min(begun.elapsed());
    }
    for _ in 0..PAGES_MAX {
        let begun = Instant::now();
        let page = kv.range(request.clone()).await?.into_inner();
        total += begun.elapsed().saturating_sub(round_trip);
        pause_after_read(begun).await;
        let Some(last) = page.kvs.last().filter(|_| page.more) else { break };
        request.key = after(&last.key);
    }
    Ok(total)
}

fn after(key: &[u8]) -> Bytes {
    [key, b"\0"].concat().into()
}

/// Groups sorted keys by their first two directories, such as `/registry/pods/`.
#[derive(Default)]
struct Lists {
    by_prefix: BTreeMap<Bytes, List>,
    /// The key that directly follows the last one added.
    end: Bytes,
}

impl Lists {
    fn add(&mut self, kv: &KeyValue) {
        let previous_end = std::mem::replace(&mut self.end, after(&kv.key));
        let slashes = kv.key.iter().enumerate().skip(1).filter(|(_, byte)| **byte == b'/');
        let prefix =
            &kv.key[..slashes.take(2).last().map_or(kv.key.len().min(1), |(at, _)| at + 1)];
        if self.by_prefix.len() >= PREFIXES_MAX && !self.by_prefix.contains_key(prefix) {
            return;
        }

        let list = self.by_prefix.entry(Bytes::copy_from_slice(prefix)).or_insert_with(|| List {
            start: Bytes::copy_from_slice(&kv.key),
            end: previous_end.clone(),
            ..List::default()
        });
        let bytes = (kv.key.len() + kv.value.len()) as u64;
        list.total_bytes += bytes;
        // The range must not span the keys of a longer prefix, which are not counted here.
        if list.end == previous_end && list.keys < LIST_KEYS_MAX {
            list.end = self.end.clone();
            list.keys += 1;
            list.pair_bytes_max = list.pair_bytes_max.max(bytes);
        }
    }

    fn largest(self) -> Vec<(Bytes, List)> {
        let mut lists: Vec<_> = self.by_prefix.into_iter().collect();
        lists.sort_by_key(|(_, list)| std::cmp::Reverse(list.total_bytes));
        lists.truncate(LISTS);
        lists
    }
}

/// Returns the first key that is not the same in two sorted lists, and how it differs.
fn first_difference(theirs: &[KeyValue], ours: &[KeyValue]) -> Option<(Bytes, &'static str)> {
    let at = theirs.iter().zip(ours).take_while(|(theirs, ours)| theirs == ours).count();
    let (kv, how) = match (theirs.get(at), ours.get(at)) {
        (None, None) => return None,
        (Some(a), Some(b)) if a.key == b.key && a.value != b.value => {
            (a, "has a different value in Mainstay")
        }
        (Some(a), Some(b)) if a.key == b.key => {
            (a, "has a different revision, version or lease in Mainstay")
        }
        (Some(a), Some(b)) if a.key < b.key => (a, "is missing in Mainstay"),
        (Some(a), None) => (a, "is missing in Mainstay"),
        (_, Some(b)) => (b, "exists only in Mainstay"),
    };
    Some((kv.key.clone(), how))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timed_lists_cover_a_bounded_range() {
        let mut lists = Lists::default();
        let nested = (0..2 * LIST_KEYS_MAX).map(|n| format!("/a/b/{n:05}"));
        for key in ["/a/a".to_owned()].into_iter().chain(nested).chain(["/a/c".to_owned()]) {
            lists.add(&KeyValue { key: key.into(), ..Default::default() });
        }

        let ends: Vec<_> = lists.largest().into_iter().map(|(_, list)| list.end).collect();
        assert_eq!(ends, ["/a/b/09999\0", "/a/a\0"]);
    }

    #[test]
    fn large_database_is_not_hashed() {
        let status = |db_size_in_use| pb::StatusResponse { db_size_in_use, ..Default::default() };
        assert!(check_hash_cost(&status(1 << 20)).is_ok());
        assert!(check_hash_cost(&status(1 << 30)).is_err());
    }

    #[test]
    fn the_first_key_that_differs_is_named() {
        let kv = |key: &'static str| KeyValue { key: key.into(), ..Default::default() };
        let theirs = [kv("a"), kv("c")];
        assert_eq!(first_difference(&theirs, &theirs), None);
        for (ours, key, words) in [
            (vec![kv("c")], "a", "missing"),
            (vec![kv("a")], "c", "missing"),
            (vec![kv("a"), kv("b"), kv("c")], "b", "only in"),
            (vec![kv("a"), kv("c"), kv("d")], "d", "only in"),
            (vec![kv("a"), KeyValue { value: "v".into(), ..kv("c") }], "c", "a different value"),
            (vec![KeyValue { lease: 1, ..kv("a") }], "a", "lease"),
        ] {
            let found = first_difference(&theirs, &ours).expect("they differ");
            assert!(found.0 == key && found.1.contains(words), "{found:?}");
        }
    }
}
