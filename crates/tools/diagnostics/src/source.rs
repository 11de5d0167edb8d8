//! Fetches keys, sizes and leases from a cluster or a snapshot.
//!
//! Mainstay members serve this data through the `mainstaypb.Insight` service. For upstream etcd,
//! the same responses are built from ordinary range reads, with pauses between pages to leave
//! capacity for other clients.

mod agreement;
mod failover;
mod members;
mod permissions;
mod writers;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use mainstay_apply::StateMachine;
use mainstay_client::{Client, ClientOptions};
use mainstay_insight::{KeySelection, LeaseTally, PrefixUsageTally, prefix_range};
use mainstay_mvcc::{KeySizes, KeySummary, View};
use mainstay_proto::mvccpb::KeyValue;
use mainstay_proto::{Message as _, etcdserverpb as api, mainstaypb as pb};
use parking_lot::Mutex;
use tonic::{Code, Status};

use crate::report::format_micros;
use crate::{DatabaseOverview, InspectedCluster, InspectedMember, ReportCell, ReportSpan};
pub(crate) use agreement::EndpointAgreement;
pub use failover::{Outage, SilentEndpoint};
pub(crate) use members::call_with_timeout;
use writers::Writers;

/// The response size that a scan aims for when it chooses the limit of the next page.
const TARGET_PAGE_BYTES: usize = 4 << 20;
const PAGE_KEYS_MIN: usize = 20;
const PAGE_KEYS_MAX: usize = 10_000;
/// How long the result of scanning upstream etcd is reused.
const SCAN_CACHE_TTL: Duration = Duration::from_mins(2);
/// The age from which a report says that it reuses a scan.
const SCAN_WARNING_AGE: Duration = Duration::from_secs(2);
/// How long a read waits for a quorum before it falls back to the member's local state.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(2);

/// An error from fetching data from a [`ReportSource`].
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A member rejected the call or did not respond.
    #[error("{}", .0.message())]
    Call(#[from] Status),
    /// Neither the endpoints nor any other known member responds.
    #[error(transparent)]
    Outage(#[from] Outage),
    /// The snapshot cannot be read or does not contain the requested revision.
    #[error(transparent)]
    Snapshot(#[from] mainstay_mvcc::MvccError),
    /// A row of the snapshot is not a valid `KeyValue` message.
    #[error("a key of the snapshot cannot be decoded")]
    InvalidRow,
}

impl Error {
    /// Returns whether the user lacks the permission for a call.
    pub fn is_permission_denied(&self) -> bool {
        matches!(self, Error::Call(status) if status.code() == Code::PermissionDenied)
    }
}

/// The running cluster or snapshot file from which reports get their data.
pub struct ReportSource {
    kind: SourceKind,
    /// Whether the last `Insight` call showed that the member runs upstream etcd.
    is_upstream: AtomicBool,
    /// Whether the last read at the current revision was not confirmed by a quorum.
    is_stale: AtomicBool,
    /// The last key scan of upstream etcd. The lock is held during a scan, so only one runs.
    cached_keys: tokio::sync::Mutex<Option<CachedKeyScan>>,
    /// The last lease scan of upstream etcd, and when it finished.
    cached_leases: Mutex<Option<(Instant, pb::LeaseGroupsResponse)>>,
    on_progress: Box<dyn Fn(u64, u64) + Send + Sync>,
}

enum SourceKind {
    Cluster(Box<members::ClusterConnections>),
    Snapshot {
        view: Arc<View>,
        db: DatabaseOverview,
        leases: pb::LeaseGroupsResponse,
        alarms: Vec<api::AlarmMember>,
    },
}

/// The live keys under `prefix`, without their values.
struct CachedKeyScan {
    scanned_at: Instant,
    prefix: Bytes,
    keys: Vec<(Box<[u8]>, KeySummary)>,
}

fn describe_scan_age(subject: &str, scanned_at: Instant) -> Option<String> {
    let format = |duration: Duration| format_micros(duration.as_micros() as u64);
    let age = scanned_at.elapsed();
    (age >= SCAN_WARNING_AGE).then(|| {
        format!(
            "These {subject} were read {} ago. To spare upstream etcd, they are read again only \
             after {}.",
            format(age),
            format(SCAN_CACHE_TTL)
        )
    })
}

impl ReportSource {
    /// Creates a source for the cluster at `endpoints`, to which `client` is already connected.
    /// `timeout` applies to each call.
    pub fn from_cluster(
        client: Client,
        endpoints: Vec<String>,
        options: ClientOptions,
        timeout: Duration,
    ) -> ReportSource {
        ReportSource::new(SourceKind::Cluster(Box::new(members::ClusterConnections::new(
            client, endpoints, options, timeout,
        ))))
    }

    /// Creates a source for the snapshot that `state_machine` has opened.
    pub fn from_snapshot(state_machine: &StateMachine) -> ReportSource {
        let view = state_machine.view();
        let backend = state_machine.backend();
        let db = DatabaseOverview {
            bytes: backend.size(),
            bytes_in_use: backend.size_in_use(),
            quota: None,
            revision: view.revision(),
            compact_revision: Some(view.compact_revision()),
        };

        let leases = mainstay_insight::report_lease_groups(state_machine.leases());
        let alarms = state_machine.alarms().list(0);
        ReportSource::new(SourceKind::Snapshot { view, db, leases, alarms })
    }

    fn new(kind: SourceKind) -> ReportSource {
        ReportSource {
            kind,
            is_upstream: AtomicBool::new(false),
            is_stale: AtomicBool::new(false),
            cached_keys: None.into(),
            cached_leases: None.into(),
            on_progress: Box::new(|_, _| {}),
        }
    }

    /// Sets a callback that receives the number of keys or leases scanned so far, and the total.
    #[must_use]
    pub fn with_progress(
        self,
        on_progress: impl Fn(u64, u64) + Send + Sync + 'static,
    ) -> ReportSource {
        ReportSource { on_progress: Box::new(on_progress), ..self }
    }

    /// Returns whether the source is a snapshot.
    pub fn is_snapshot(&self) -> bool {
        matches!(self.kind, SourceKind::Snapshot { .. })
    }

    /// Returns whether the last response about keys came from upstream etcd, which does not
    /// report history or deleted keys.
    pub fn is_upstream(&self) -> bool {
        self.is_upstream.load(Ordering::Relaxed)
    }

    /// Directs the following calls to a member that responds, even if the endpoints do not. A
    /// program that runs for long calls this before each report.
    ///
    /// # Errors
    /// Fails if no member responds.
    pub async fn select_member(&self) -> Result<(), Error> {
        let SourceKind::Cluster(cluster) = &self.kind else { return Ok(()) };
        Ok(cluster.select_member().await?)
    }

    /// Returns the endpoint that [`Self::select_member`] has chosen instead of the usual ones.
    pub fn substitute_endpoint(&self) -> Option<String> {
        let SourceKind::Cluster(cluster) = &self.kind else { return None };
        cluster.substitute.lock().as_ref().map(|connection| connection.endpoint.clone())
    }

    /// Returns the prefixes and single keys that the user may read, as far as they are known.
    pub async fn list_readable_keys(&self) -> Vec<ReportCell> {
        let SourceKind::Cluster(cluster) = &self.kind else { return Vec::new() };
        cluster.list_readable_keys().await.unwrap_or_default()
    }

    /// Waits until the member has applied all acknowledged writes, by making a linearizable read
    /// of `key`. Any failure marks the source as stale, so `key` must be one the user may read.
    async fn wait_until_up_to_date(&self, key: &[u8]) {
        let SourceKind::Cluster(cluster) = &self.kind else { return };
        let (key, _) = prefix_range(key);
        let request = api::RangeRequest { key, count_only: true, ..Default::default() };
        let quorum_result =
            call_with_timeout(QUORUM_TIMEOUT, cluster.client().kv().range(request)).await;
        self.is_stale.store(quorum_result.is_err(), Ordering::Relaxed);
    }

    /// Returns a warning if the last read was not confirmed by a quorum.
    pub fn staleness_warning(&self) -> Option<String> {
        let warning =
            "This read was not confirmed by a quorum. The member may be missing newer writes.";
        self.is_stale.load(Ordering::Relaxed).then(|| warning.to_owned())
    }

    /// Like [`Self::staleness_warning`] for a list of keys or sizes, which may be from an earlier
    /// scan of upstream etcd.
    pub(crate) async fn list_staleness_warning(&self) -> Option<String> {
        let cached_keys = self.cached_keys.lock().await;
        let scan = cached_keys.as_ref().filter(|_| self.is_upstream());
        let scan_warning = scan.and_then(|scan| describe_scan_age("keys", scan.scanned_at));
        self.staleness_warning().or(scan_warning)
    }

    /// Returns a warning if the leases that were last fetched are from an earlier scan.
    pub fn lease_staleness_warning(&self) -> Option<String> {
        let cached_leases = self.cached_leases.lock();
        let (scanned_at, _) = cached_leases.as_ref().filter(|_| self.is_upstream())?;
        describe_scan_age("leases", *scanned_at)
    }

    /// Checks that the endpoints and `members` belong to one cluster.
    pub(crate) async fn compare_endpoints(&self, members: &[InspectedMember]) -> EndpointAgreement {
        match &self.kind {
            SourceKind::Cluster(cluster) => EndpointAgreement::fetch(cluster, members).await,
            SourceKind::Snapshot { .. } => EndpointAgreement::default(),
        }
    }

    /// Fetches the status of all members, and their activity during `span`.
    ///
    /// # Errors
    /// Fails if the member list cannot be read or a member denies access.
    pub async fn fetch_state(&self, span: ReportSpan) -> Result<InspectedCluster, Error> {
        match &self.kind {
            SourceKind::Cluster(cluster) => Ok(cluster.fetch_state(span).await?),
            SourceKind::Snapshot { db, alarms, .. } => Ok(InspectedCluster {
                span,
                snapshot: Some(*db),
                alarms: alarms.clone(),
                ..InspectedCluster::default()
            }),
        }
    }

    /// Like [`Self::fetch_state`], but queries only one member and omits what cannot be fetched.
    pub async fn fetch_single_member_state(&self, span: ReportSpan) -> InspectedCluster {
        match &self.kind {
            SourceKind::Cluster(cluster) => InspectedCluster {
                span,
                members: vec![cluster.fetch_any_member(span).await],
                ..InspectedCluster::default()
            },
            SourceKind::Snapshot { .. } => self.fetch_state(span).await.unwrap_or_default(),
        }
    }

    /// Reads a key at `revision`, where 0 means the current revision.
    ///
    /// # Errors
    /// Fails if access to the key is denied or the revision is not available.
    pub async fn get(&self, key: &[u8], revision: i64) -> Result<Option<KeyValue>, Error> {
        let request =
            api::RangeRequest { key: Bytes::copy_from_slice(key), revision, ..Default::default() };
        Ok(self.range(request).await?.kvs.pop())
    }

    /// Reads a range. A read at the current revision is linearizable if a quorum responds in
    /// time. All other reads are serializable.
    async fn range(&self, request: api::RangeRequest) -> Result<api::RangeResponse, Error> {
        let cluster = match &self.kind {
            SourceKind::Cluster(cluster) => cluster,
            SourceKind::Snapshot { view, .. } => {
                let page = view.range(&request)?;
                let kvs = page
                    .kvs
                    .into_iter()
                    .map(KeyValue::decode)
                    .collect::<Result<_, _>>()
                    .map_err(|_| Error::InvalidRow)?;
                return Ok(api::RangeResponse {
                    header: None,
                    kvs,
                    more: page.more,
                    count: page.count,
                });
            }
        };

        let mut kv = cluster.client().kv();
        if request.revision == 0 {
            let quorum_result = call_with_timeout(QUORUM_TIMEOUT, kv.range(request.clone())).await;
            self.is_stale.store(quorum_result.is_err(), Ordering::Relaxed);
            if let Ok(response) = quorum_result {
                return Ok(response);
            }
        }

        let local_request = api::RangeRequest { serializable: true, ..request };
        Ok(call_with_timeout(cluster.timeout, kv.range(local_request)).await?)
    }

    /// Visits all keys under `prefix`, page by page. Each page is read at the current revision,
    /// so a compaction cannot interrupt the scan.
    pub(crate) async fn scan(
        &self,
        prefix: &[u8],
        visit: &mut (dyn FnMut(KeyValue) + Send),
    ) -> Result<(), Error> {
        let (key, range_end) = prefix_range(prefix);
        let mut request = api::RangeRequest {
            key,
            range_end,
            limit: PAGE_KEYS_MIN as i64,
            serializable: true,
            ..Default::default()
        };

        let mut scanned_keys = 0;
        loop {
            let started_at = Instant::now();
            let page = match &self.kind {
                SourceKind::Cluster(cluster) => {
                    call_with_timeout(cluster.timeout, cluster.client().kv().range(request.clone()))
                        .await?
                }
                SourceKind::Snapshot { .. } => self.range(request.clone()).await?,
            };
            let read_duration = started_at.elapsed();

            let key_count = page.kvs.len();
            let next_key = page
                .kvs
                .last()
                .filter(|_| page.more)
                .map(|last_kv| [&last_kv.key[..], &[0]].concat());
            let keys_per_target_page = TARGET_PAGE_BYTES * key_count / page.encoded_len().max(1);

            let total_keys = scanned_keys + page.count.unsigned_abs();
            scanned_keys += key_count as u64;
            for kv in page.kvs {
                visit(kv);
            }
            (self.on_progress)(
                scanned_keys,
                if next_key.is_some() { total_keys } else { scanned_keys },
            );

            let Some(next_key) = next_key else { return Ok(()) };
            request.key = next_key.into();
            request.limit =
                keys_per_target_page.min(key_count * 4).clamp(PAGE_KEYS_MIN, PAGE_KEYS_MAX) as i64;
            if !self.is_snapshot() {
                // Keep the member busy with this scan for at most half of the time.
                tokio::time::sleep(read_duration).await;
            }
        }
    }

    /// Visits the live keys of upstream etcd under `prefix`, reusing a recent scan if possible.
    async fn visit_live_keys(
        &self,
        prefix: &Bytes,
        visit: &mut (dyn FnMut(&[u8], KeySummary) + Send),
    ) -> Result<(), Error> {
        let mut cached_keys = self.cached_keys.lock().await;
        let needs_scan = cached_keys.as_ref().is_none_or(|scan| {
            scan.scanned_at.elapsed() > SCAN_CACHE_TTL || !prefix.starts_with(&scan.prefix)
        });
        if needs_scan {
            let mut keys = Vec::new();
            let mut add_key = |kv: KeyValue| {
                let bytes = (kv.key.len() + kv.value.len()) as u64;
                let sizes = KeySizes { keys: 1, live_bytes: bytes, stored_bytes: bytes };
                keys.push((
                    kv.key[..].into(),
                    KeySummary { sizes, version: kv.version, revision: kv.mod_revision },
                ));
            };
            self.scan(prefix, &mut add_key).await?;
            *cached_keys =
                Some(CachedKeyScan { scanned_at: Instant::now(), prefix: prefix.clone(), keys });
        }

        for (key, summary) in cached_keys.iter().flat_map(|scan| &scan.keys) {
            if key.starts_with(prefix) {
                visit(key, *summary);
            }
        }
        Ok(())
    }

    /// Records whether the result of an `Insight` call came from upstream etcd, which does not
    /// implement that service. Returns `None` if so, and the response otherwise.
    fn detect_upstream<T>(&self, response: Result<T, Status>) -> Result<Option<T>, Error> {
        let is_upstream =
            response.as_ref().is_err_and(|status| status.code() == Code::Unimplemented);
        self.is_upstream.store(is_upstream, Ordering::Relaxed);
        if is_upstream { Ok(None) } else { Ok(Some(response?)) }
    }

    /// Returns the storage used by the keys under a prefix.
    ///
    /// # Errors
    /// Fails if the member does not respond or denies access to any part of the prefix.
    pub async fn fetch_usage(&self, request: pb::UsageRequest) -> Result<pb::UsageResponse, Error> {
        self.wait_until_up_to_date(&request.prefix).await;
        let response = match &self.kind {
            SourceKind::Snapshot { view, .. } => {
                return Ok(mainstay_insight::report_usage(view.key_index(), &request));
            }
            SourceKind::Cluster(cluster) => {
                call_with_timeout(
                    cluster.timeout,
                    cluster.client().insight().usage(request.clone()),
                )
                .await
            }
        };
        if let Some(response) = self.detect_upstream(response)? {
            return Ok(response);
        }

        let mut tally = PrefixUsageTally::new(request.clone());
        self.visit_live_keys(&request.prefix, &mut |key, summary| tally.add(key, summary.sizes))
            .await?;
        Ok(tally.finish())
    }

    /// Lists the matching keys under a prefix, in the requested order.
    ///
    /// # Errors
    /// Fails if the member does not respond or denies access to any part of the prefix.
    pub async fn list_keys(&self, request: pb::KeysRequest) -> Result<pb::KeysResponse, Error> {
        self.wait_until_up_to_date(&request.prefix).await;
        let response = match &self.kind {
            SourceKind::Snapshot { view, .. } => {
                return Ok(mainstay_insight::find_keys(view.key_index(), &request));
            }
            SourceKind::Cluster(cluster) => {
                call_with_timeout(cluster.timeout, cluster.client().insight().keys(request.clone()))
                    .await
            }
        };
        if let Some(response) = self.detect_upstream(response)? {
            return Ok(response);
        }

        let mut selection = KeySelection::new(request.clone());
        if request.order() != pb::keys_request::Order::Deletion {
            self.visit_live_keys(&request.prefix, &mut |key, summary| selection.add(key, summary))
                .await?;
        }
        Ok(selection.finish())
    }

    /// Lists the revisions of a key, or returns `None` for upstream etcd.
    pub(crate) async fn list_revisions(
        &self,
        request: pb::HistoryRequest,
    ) -> Result<Option<pb::HistoryResponse>, Error> {
        self.wait_until_up_to_date(&request.key).await;
        match &self.kind {
            SourceKind::Snapshot { view, .. } => Ok(Some(mainstay_insight::list_key_history(
                view.key_index(),
                view.compact_revision(),
                &request,
            ))),
            SourceKind::Cluster(cluster) => self.detect_upstream(
                call_with_timeout(cluster.timeout, cluster.client().insight().history(request))
                    .await,
            ),
        }
    }

    /// Returns the time and client of each revision that some member still has a record of.
    pub(crate) async fn fetch_writers(&self, revisions: &[i64]) -> Writers {
        match &self.kind {
            _ if revisions.is_empty() => Writers::default(),
            SourceKind::Cluster(cluster) => cluster.fetch_writers(revisions).await,
            SourceKind::Snapshot { .. } => {
                Writers::unknown("A snapshot does not record times or clients.")
            }
        }
    }

    /// Counts the leases by TTL and prefix.
    ///
    /// # Errors
    /// Fails if the member does not respond or the user does not have the root role.
    pub async fn fetch_leases(&self) -> Result<pb::LeaseGroupsResponse, Error> {
        let cluster = match &self.kind {
            SourceKind::Snapshot { leases, .. } => return Ok(leases.clone()),
            SourceKind::Cluster(cluster) => cluster,
        };

        let response = call_with_timeout(
            cluster.timeout,
            cluster.client().insight().lease_groups(pb::LeaseGroupsRequest {}),
        )
        .await;
        let read_cache = || {
            self.cached_leases
                .lock()
                .clone()
                .filter(|(scanned_at, _)| scanned_at.elapsed() < SCAN_CACHE_TTL)
                .map(|(_, response)| response)
        };
        if let Some(response) = self.detect_upstream(response)?.or_else(read_cache) {
            return Ok(response);
        }

        // Upstream etcd needs one request per lease.
        let mut client = cluster.client().lease();
        let mut tally = LeaseTally::default();
        let leases =
            call_with_timeout(cluster.timeout, client.lease_leases(api::LeaseLeasesRequest {}))
                .await?
                .leases;
        for (scanned_leases, lease) in (1..).zip(&leases) {
            let request = api::LeaseTimeToLiveRequest { id: lease.id, keys: true };
            let ttl_response =
                call_with_timeout(cluster.timeout, client.lease_time_to_live(request)).await?;
            // A lease that has expired or been revoked since it was listed has no TTL.
            if ttl_response.granted_ttl > 0 {
                tally.add(ttl_response.granted_ttl, ttl_response.keys.iter());
            }
            (self.on_progress)(scanned_leases, leases.len() as u64);
        }

        let response = tally.finish();
        *self.cached_leases.lock() = Some((Instant::now(), response.clone()));
        Ok(response)
    }
}
