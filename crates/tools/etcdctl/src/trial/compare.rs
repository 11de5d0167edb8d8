//! Compares the cluster with its copy, mirrors compactions, and times list requests on both sides.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use mainstay_client::Client;
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::mvccpb::KeyValue;
use mainstay_types::format_bytes;
use tonic::{Code, Status};

use super::outcome::{ComparisonSummary, ListTiming, PrefixStats, SideBySide, TrialError};
use crate::session::Session;

/// The smallest possible key. As a range end, it means that the range has no upper bound.
pub(super) const NUL_KEY: Bytes = Bytes::from_static(b"\0");
/// Number of prefixes whose list requests are timed.
const TIMED_LIST_COUNT: usize = 3;
/// Maximum number of prefixes tracked as candidates for timing.
const PREFIXES_MAX: usize = 10_000;
/// Maximum number of keys per page, matching the default of Kubernetes clients.
const PAGE_KEYS: u64 = 500;
/// Target size of a page, which lowers the key limit when values are large.
const PAGE_BYTES: u64 = 1 << 20;
/// Maximum number of pages read for one timed list.
const PAGES_MAX: usize = 100;
/// Maximum number of keys in a timed list. For every page, etcd counts all remaining keys of the
/// range while it holds a lock that writes need.
const LIST_KEYS_MAX: u64 = 10_000;
/// Maximum size of a database that is hashed. etcd commits no writes while it computes a hash.
const HASH_BYTES_MAX: u64 = 64 << 20;
/// Maximum pause between two reads.
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// How long a call to an unresponsive cluster is retried before the comparison is abandoned.
const RETRY_TIMEOUT: Duration = Duration::from_mins(1);

/// Reads from the source cluster and from its copy in order to compare them.
#[derive(Clone, Copy)]
pub(super) struct TrialComparator<'a> {
    pub(super) session: &'a Session,
    pub(super) source: &'a Client,
    pub(super) copy: &'a Client,
}

/// Returns an up-to-date response header, using a linearizable read that fetches no keys.
pub(super) async fn read_header(client: &Client) -> Result<pb::ResponseHeader, Status> {
    let request = pb::RangeRequest { key: NUL_KEY, count_only: true, ..Default::default() };
    Ok(client.kv().range(request).await?.into_inner().header.unwrap_or_default())
}

/// Fails if `HashKV` would noticeably pause the member's writes.
pub(super) fn check_db_small_enough_to_hash(status: &pb::StatusResponse) -> Result<(), TrialError> {
    let used_bytes = status.db_size_in_use.unsigned_abs();
    if used_bytes > HASH_BYTES_MAX {
        return Err(TrialError::Failed(format!(
            "hashing a database of {} would pause etcd's writes: run the trial without --hash",
            format_bytes(used_bytes)
        )));
    }
    Ok(())
}

/// Sleeps for as long as the read took, so that the trial loads the cluster only half the time.
async fn pause_after_read(start_time: Instant) {
    tokio::time::sleep(start_time.elapsed().min(PAUSE_MAX)).await;
}

impl TrialComparator<'_> {
    pub(super) async fn source_header(&self) -> Result<pb::ResponseHeader, TrialError> {
        Ok(self.session.retry(self.source, async || read_header(self.source).await).await?)
    }

    /// Calls the cluster with retries. Returns `None` if the requested revision is unavailable
    /// or the cluster does not respond within `RETRY_TIMEOUT`.
    async fn call_source<T>(
        &self,
        call: impl AsyncFn() -> Result<tonic::Response<T>, Status>,
    ) -> Result<Option<T>, TrialError> {
        let try_call = async || match call().await {
            Err(status) if status.code() == Code::OutOfRange => Ok(None),
            result => result.map(|response| Some(response.into_inner())),
        };
        let retrying_call = self.session.retry(self.source, try_call);
        Ok(tokio::time::timeout(RETRY_TIMEOUT, retrying_call).await.unwrap_or(Ok(None))?)
    }

    async fn read_source_range(
        &self,
        request: &pb::RangeRequest,
    ) -> Result<Option<pb::RangeResponse>, TrialError> {
        self.call_source(async || self.source.kv().range(request.clone()).await).await
    }

    /// Returns whether the cluster can still read a past revision.
    async fn source_has_revision(&self, revision: i64) -> Result<bool, TrialError> {
        let request =
            pb::RangeRequest { key: NUL_KEY, revision, count_only: true, ..Default::default() };
        let try_read = async || match self.source.kv().range(request.clone()).await {
            Err(status) if status.code() == Code::OutOfRange => Ok(false),
            result => result.map(|_| true),
        };
        Ok(self.session.retry(self.source, try_read).await?)
    }

    /// Compacts the copy if the cluster has compacted beyond `compact_revision`, and returns the
    /// new compaction revision in that case.
    pub(super) async fn mirror_compaction(
        &self,
        compact_revision: i64,
        applied_revision: i64,
    ) -> Result<Option<i64>, TrialError> {
        let mut unreadable_revision = compact_revision.max(1);
        if self.source_has_revision(unreadable_revision).await?
            || !self.source_has_revision(applied_revision).await?
        {
            return Ok(None);
        }

        // Find the compaction revision by binary search, with reads of one key. A watch from an old
        // revision would report it directly, but a member that has not compacted yet would read
        // its whole history to serve that watch.
        let mut revision = applied_revision;
        while revision - unreadable_revision > 1 {
            let middle_revision = unreadable_revision.midpoint(revision);
            if self.source_has_revision(middle_revision).await? {
                revision = middle_revision;
            } else {
                unreadable_revision = middle_revision;
            }
        }

        match self.copy.kv().compact(pb::CompactionRequest { revision, physical: false }).await {
            // `OutOfRange` is harmless: the snapshot may already include this compaction.
            Err(status) if status.code() != Code::OutOfRange => Err(status.into()),
            _ => Ok(Some(revision)),
        }
    }

    /// Compares all keys at `revision`. Returns `None` if a compaction or an outage interrupts.
    pub(super) async fn compare(
        &self,
        revision: i64,
        should_compare_hashes: bool,
    ) -> Result<Option<ComparisonSummary>, TrialError> {
        let mut request =
            pb::RangeRequest { key: NUL_KEY, range_end: NUL_KEY, revision, ..Default::default() };
        let mut chunks = self.copy.kv().range_stream(request.clone()).await?.into_inner();
        let mut key_count = 0;
        let mut prefix_counter = PrefixCounter::default();

        loop {
            let chunk = chunks.message().await?.and_then(|chunk| chunk.range_response);
            let is_last_chunk = chunk.is_none();
            let mainstay_kvs = chunk.unwrap_or_default().kvs;
            if mainstay_kvs.is_empty() && !is_last_chunk {
                continue;
            }

            // etcd counts every key in a range regardless of the limit. To keep the read cheap, end
            // the range after the chunk's last key. The limit allows one extra key, to detect a
            // key that the copy lacks.
            request.range_end = mainstay_kvs.last().map_or(NUL_KEY, |kv| successor_key(&kv.key));
            request.limit = mainstay_kvs.len() as i64 + 1;
            let start_time = Instant::now();
            let Some(upstream_response) = self.read_source_range(&request).await? else {
                return Ok(None);
            };
            if let Some((key, description)) =
                first_difference(&upstream_response.kvs, &mainstay_kvs)
            {
                return Err(TrialError::KeyMismatch { key, revision, description });
            }
            if is_last_chunk {
                break;
            }

            for kv in &mainstay_kvs {
                prefix_counter.add(kv);
            }
            key_count += mainstay_kvs.len() as u64;
            request.key = request.range_end.clone();
            pause_after_read(start_time).await;
        }

        if should_compare_hashes && !self.compare_hashes(revision).await? {
            return Ok(None);
        }
        Ok(Some(ComparisonSummary {
            revision,
            key_count,
            has_equal_history: should_compare_hashes,
            largest_prefixes: prefix_counter.into_largest(),
        }))
    }

    /// Fails if the histories differ. Returns `false` if a compaction or an outage prevents the
    /// comparison.
    async fn compare_hashes(&self, revision: i64) -> Result<bool, TrialError> {
        let request = pb::HashKvRequest { revision };
        let mainstay_response = match self.copy.maintenance().hash_kv(request).await {
            // Nothing was written since the last compaction, so there is no history.
            Err(status) if status.code() == Code::OutOfRange => return Ok(true),
            result => result?.into_inner(),
        };
        if mainstay_response.compact_revision >= revision {
            return Ok(true);
        }

        let fetch_status = async || self.source.maintenance().status(pb::StatusRequest {}).await;
        let Some(status) = self.call_source(fetch_status).await? else { return Ok(false) };
        check_db_small_enough_to_hash(&status)?;

        let fetch_hash = async || self.source.maintenance().hash_kv(request).await;
        let Some(upstream_response) = self.call_source(fetch_hash).await? else { return Ok(false) };
        if upstream_response.compact_revision == mainstay_response.compact_revision
            && upstream_response.hash != mainstay_response.hash
        {
            let upstream_hash = upstream_response.hash;
            let mainstay_hash = mainstay_response.hash;
            let message = format!(
                "the keys are equal at revision {revision}, but their histories are not: \
                 HashKV returns {upstream_hash} in etcd and {mainstay_hash} in Mainstay"
            );
            return Err(TrialError::Failed(message));
        }
        Ok(upstream_response.hash == mainstay_response.hash)
    }

    /// Times listing the largest prefixes on both sides. Skips a list that fails on the cluster,
    /// for example because of a compaction.
    pub(super) async fn measure_list_durations(
        &self,
        summary: &ComparisonSummary,
    ) -> Result<Vec<ListTiming>, TrialError> {
        let mut timings = Vec::new();
        for (prefix, stats) in &summary.largest_prefixes {
            let request = pb::RangeRequest {
                key: stats.start.clone(),
                range_end: stats.end.clone(),
                limit: (PAGE_BYTES / stats.max_kv_bytes.max(1)).clamp(1, PAGE_KEYS) as i64,
                serializable: true,
                revision: summary.revision,
                ..Default::default()
            };
            if let Ok(upstream_duration) = measure_list_duration(self.source, request.clone()).await
            {
                let mainstay_duration = measure_list_duration(self.copy, request).await?;
                timings.push(ListTiming {
                    prefix: prefix.clone(),
                    durations: SideBySide {
                        upstream: upstream_duration,
                        mainstay: mainstay_duration,
                    },
                });
            }
        }
        Ok(timings)
    }
}

/// Returns the duration of a paginated list, minus the network round-trip time of each page.
async fn measure_list_duration(
    client: &Client,
    mut request: pb::RangeRequest,
) -> Result<Duration, Status> {
    let mut kv_client = client.kv();
    let mut min_round_trip = Duration::MAX;
    for _ in 0..3 {
        let start_time = Instant::now();
        kv_client
            .range(pb::RangeRequest { key: NUL_KEY, serializable: true, ..Default::default() })
            .await?;
        min_round_trip = min_round_trip.min(start_time.elapsed());
    }

    let mut total_time = Duration::ZERO;
    for _ in 0..PAGES_MAX {
        let start_time = Instant::now();
        let page = kv_client.range(request.clone()).await?.into_inner();
        total_time += start_time.elapsed().saturating_sub(min_round_trip);
        pause_after_read(start_time).await;

        let Some(last_kv) = page.kvs.last().filter(|_| page.more) else { break };
        request.key = successor_key(&last_kv.key);
    }
    Ok(total_time)
}

fn successor_key(key: &[u8]) -> Bytes {
    [key, b"\0"].concat().into()
}

/// Groups sorted keys by their first two directories, such as `/registry/pods/`.
#[derive(Default)]
struct PrefixCounter {
    by_prefix: BTreeMap<Bytes, PrefixStats>,
    /// The key that directly follows the last one added.
    end: Bytes,
}

impl PrefixCounter {
    fn add(&mut self, kv: &KeyValue) {
        let previous_end = std::mem::replace(&mut self.end, successor_key(&kv.key));
        let slashes = kv.key.iter().enumerate().skip(1).filter(|(_, byte)| **byte == b'/');
        let prefix_len = slashes.take(2).last().map_or(kv.key.len().min(1), |(index, _)| index + 1);
        let prefix = &kv.key[..prefix_len];
        if self.by_prefix.len() >= PREFIXES_MAX && !self.by_prefix.contains_key(prefix) {
            return;
        }

        let stats =
            self.by_prefix.entry(Bytes::copy_from_slice(prefix)).or_insert_with(|| PrefixStats {
                start: Bytes::copy_from_slice(&kv.key),
                end: previous_end.clone(),
                ..PrefixStats::default()
            });
        let kv_bytes = (kv.key.len() + kv.value.len()) as u64;
        stats.total_bytes += kv_bytes;
        // Extend the timed range only while this prefix's keys are contiguous. Otherwise the range
        // would include the keys of a nested prefix, which `key_count` does not cover.
        if stats.end == previous_end && stats.key_count < LIST_KEYS_MAX {
            stats.end = self.end.clone();
            stats.key_count += 1;
            stats.max_kv_bytes = stats.max_kv_bytes.max(kv_bytes);
        }
    }

    fn into_largest(self) -> Vec<(Bytes, PrefixStats)> {
        let mut prefixes: Vec<_> = self.by_prefix.into_iter().collect();
        prefixes.sort_by_key(|(_, stats)| std::cmp::Reverse(stats.total_bytes));
        prefixes.truncate(TIMED_LIST_COUNT);
        prefixes
    }
}

/// Returns the first key that differs between two sorted lists, with a description.
fn first_difference(
    upstream_kvs: &[KeyValue],
    mainstay_kvs: &[KeyValue],
) -> Option<(Bytes, &'static str)> {
    let equal_count = upstream_kvs
        .iter()
        .zip(mainstay_kvs)
        .take_while(|(upstream, mainstay)| upstream == mainstay)
        .count();
    let (kv, description) = match (upstream_kvs.get(equal_count), mainstay_kvs.get(equal_count)) {
        (None, None) => return None,
        (Some(upstream), Some(mainstay))
            if upstream.key == mainstay.key && upstream.value != mainstay.value =>
        {
            (upstream, "has a different value in Mainstay")
        }
        (Some(upstream), Some(mainstay)) if upstream.key == mainstay.key => {
            (upstream, "has a different revision, version or lease in Mainstay")
        }
        (Some(upstream), Some(mainstay)) if upstream.key < mainstay.key => {
            (upstream, "is missing in Mainstay")
        }
        (Some(upstream), None) => (upstream, "is missing in Mainstay"),
        (_, Some(mainstay)) => (mainstay, "exists only in Mainstay"),
    };
    Some((kv.key.clone(), description))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timed_list_range_ends_at_key_limit_or_nested_prefix() {
        let mut prefix_counter = PrefixCounter::default();
        let nested_keys = (0..2 * LIST_KEYS_MAX).map(|index| format!("/a/b/{index:05}"));
        for key in ["/a/a".to_owned()].into_iter().chain(nested_keys).chain(["/a/c".to_owned()]) {
            prefix_counter.add(&KeyValue { key: key.into(), ..Default::default() });
        }

        let range_ends: Vec<_> =
            prefix_counter.into_largest().into_iter().map(|(_, stats)| stats.end).collect();
        assert_eq!(range_ends, ["/a/b/09999\0", "/a/a\0"]);
    }

    #[test]
    fn trial_refuses_to_hash_large_database() {
        let status_with_size =
            |db_size_in_use| pb::StatusResponse { db_size_in_use, ..Default::default() };
        assert!(check_db_small_enough_to_hash(&status_with_size(1 << 20)).is_ok());
        assert!(check_db_small_enough_to_hash(&status_with_size(1 << 30)).is_err());
    }

    #[test]
    fn trial_comparison_reports_missing_extra_and_changed_keys() {
        let kv = |key: &'static str| KeyValue { key: key.into(), ..Default::default() };
        let upstream_kvs = [kv("a"), kv("c")];
        assert_eq!(first_difference(&upstream_kvs, &upstream_kvs), None);

        for (mainstay_kvs, expected_key, expected_phrase) in [
            (vec![kv("c")], "a", "missing"),
            (vec![kv("a")], "c", "missing"),
            (vec![kv("a"), kv("b"), kv("c")], "b", "only in"),
            (vec![kv("a"), kv("c"), kv("d")], "d", "only in"),
            (vec![kv("a"), KeyValue { value: "v".into(), ..kv("c") }], "c", "a different value"),
            (vec![KeyValue { lease: 1, ..kv("a") }], "a", "lease"),
        ] {
            let (key, description) =
                first_difference(&upstream_kvs, &mainstay_kvs).expect("the lists differ");
            assert_eq!(key, expected_key);
            assert!(description.contains(expected_phrase), "{description}");
        }
    }
}
