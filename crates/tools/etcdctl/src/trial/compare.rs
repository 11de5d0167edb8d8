//! Reads of a trial on both sides: comparisons, compactions, and the time of lists.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use mainstay_client::Client;
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::mvccpb::KeyValue;
use mainstay_types::prefix_end;
use tokio_stream::StreamExt as _;
use tonic::{Code, Status, Streaming};

use super::outcome::{End, Equal, ListTime};
use crate::session::Session;

/// The first of all keys. As the end of a range it means that there is none.
pub(super) const ALL: Bytes = Bytes::from_static(b"\0");
/// Number of lists that are timed, and of prefixes that are candidates.
const LISTS: usize = 3;
const PREFIXES_MAX: usize = 10_000;
/// Keys of a page, as Kubernetes' clients ask for them; its size; pages of a timed list.
const PAGE_KEYS: u64 = 500;
const PAGE_BYTES: u64 = 8 << 20;
const PAGES_MAX: usize = 100;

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

/// Watches all keys from a revision on. A member without a leader ends the watch. Fragments are not
/// asked for: etcd takes minutes of CPU to cut the deletion of 150,000 keys into them.
pub(super) async fn watch(
    client: &Client,
    start_revision: i64,
) -> Result<Streaming<pb::WatchResponse>, Status> {
    let create =
        pb::WatchCreateRequest { key: ALL, range_end: ALL, start_revision, ..Default::default() };
    let create = pb::WatchRequest {
        request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)),
    };
    // The watch ends when its request stream does, so the stream stays open.
    let mut request =
        tonic::Request::new(tokio_stream::once(create).chain(tokio_stream::pending()));
    request.metadata_mut().insert("hasleader", tonic::metadata::MetadataValue::from_static("true"));
    Ok(client.watch().watch(request).await?.into_inner())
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

    /// Compacts the copy if the cluster has compacted since `compacted`, and returns the revision.
    pub(super) async fn follow_compaction(
        &self,
        compacted: i64,
        applied: i64,
    ) -> Result<Option<i64>, End> {
        let oldest = pb::RangeRequest {
            key: ALL,
            revision: compacted.max(1),
            serializable: true,
            ..Default::default()
        };
        if self.read(&oldest).await?.is_some() {
            return Ok(None);
        }
        // Only a watch says where the history begins. After an error the next round tries again.
        let Ok(mut responses) = watch(self.source, oldest.revision).await else { return Ok(None) };
        let mut revision = 0;
        for _created_and_canceled in 0..2 {
            let next = tokio::time::timeout(Duration::from_secs(5), responses.message()).await;
            revision = next.ok().and_then(Result::ok).flatten().map_or(0, |it| it.compact_revision);
        }
        if revision <= compacted || revision > applied {
            return Ok(None);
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
        let (mut keys, mut sizes) = (0, BTreeMap::<Bytes, (u64, u64)>::new());
        loop {
            let chunk = chunks.message().await?.and_then(|chunk| chunk.range_response);
            let (is_last, ours) = (chunk.is_none(), chunk.unwrap_or_default().kvs);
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
            ours.iter().for_each(|kv| count_size(&mut sizes, kv));
            (keys, request.key) = (keys + ours.len() as u64, request.range_end.clone());
            // The cluster spends at most half of this time on the comparison.
            tokio::time::sleep(begun.elapsed().min(Duration::from_secs(1))).await;
        }
        let has_equal_history =
            if hashes { Some(self.compare_hashes(revision).await?) } else { None };
        let mut largest: Vec<_> =
            sizes.into_iter().map(|(prefix, (keys, bytes))| (prefix, keys, bytes)).collect();
        largest.sort_by_key(|(_, _, bytes)| std::cmp::Reverse(*bytes));
        largest.truncate(LISTS);
        Ok(Some(Equal { revision, keys, has_equal_history, largest }))
    }

    /// Fails if the histories differ. Returns false if they cannot be compared, because of a
    /// compaction.
    async fn compare_hashes(&self, revision: i64) -> Result<bool, End> {
        let request = pb::HashKvRequest { revision };
        let ours = match self.copy.maintenance().hash_kv(request).await {
            // Nothing was written since the last compaction, so there is no history.
            Err(status) if status.code() == Code::OutOfRange => return Ok(false),
            ours => ours?.into_inner(),
        };
        let theirs = self.ask(async || self.source.maintenance().hash_kv(request).await).await?;
        let Some(theirs) = theirs else { return Ok(false) };
        if theirs.compact_revision == ours.compact_revision && theirs.hash != ours.hash {
            let (theirs, ours) = (theirs.hash, ours.hash);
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
        for (prefix, keys, bytes) in &equal.largest {
            let request = pb::RangeRequest {
                key: prefix.clone(),
                range_end: prefix_end(prefix),
                limit: (PAGE_BYTES * keys / bytes.max(&1)).clamp(1, PAGE_KEYS) as i64,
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
    let (mut kv, mut round_trip, mut total) = (client.kv(), Duration::MAX, Duration::ZERO);
    for _ in 0..3 {
        let begun = Instant::now();
        kv.range(pb::RangeRequest { key: ALL, serializable: true, ..Default::default() }).await?;
        round_trip = round_trip.min(begun.elapsed());
    }
    for _ in 0..PAGES_MAX {
        let begun = Instant::now();
        let page = kv.range(request.clone()).await?.into_inner();
        total += begun.elapsed().saturating_sub(round_trip);
        let Some(last) = page.kvs.last().filter(|_| page.more) else { break };
        request.key = after(&last.key);
    }
    Ok(total)
}

fn after(key: &[u8]) -> Bytes {
    [key, b"\0"].concat().into()
}

/// Adds a pair to the keys and bytes of its list: its first two directories, such as
/// `/registry/pods/`.
fn count_size(sizes: &mut BTreeMap<Bytes, (u64, u64)>, kv: &KeyValue) {
    let slashes = kv.key.iter().enumerate().skip(1).filter(|(_, byte)| **byte == b'/');
    let prefix = &kv.key[..slashes.take(2).last().map_or(kv.key.len().min(1), |(at, _)| at + 1)];
    if sizes.len() < PREFIXES_MAX || sizes.contains_key(prefix) {
        let (keys, bytes) = sizes.entry(Bytes::copy_from_slice(prefix)).or_default();
        (*keys, *bytes) = (*keys + 1, *bytes + (kv.key.len() + kv.value.len()) as u64);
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
