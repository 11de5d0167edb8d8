//! Fetches keys, sizes and leases from a cluster or a snapshot.
//!
//! Mainstay's members respond to the calls of `mainstaypb.Insight`. For upstream etcd the same
//! responses are made from ordinary reads, which pause so that other clients are served.

mod members;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use mainstay_apply::Machine;
use mainstay_client::{Client, Options};
use mainstay_insight::{KeySelection, LeaseTally, Tally, prefix_range};
use mainstay_mvcc::{KeySummary, Sizes, View};
use mainstay_proto::mvccpb::KeyValue;
use mainstay_proto::{Message as _, etcdserverpb as api, mainstaypb as pb};
use parking_lot::Mutex;
use tonic::{Code, Status};

use crate::{Db, Span, State};
pub(crate) use members::within;

/// Size that a page of a scan aims at, and the range of its number of keys.
const PAGE_BYTES: usize = 4 << 20;
const PAGE_KEYS: (usize, usize) = (20, 10_000);
/// Time for which the result of a scan of upstream etcd is used again.
const SCAN_LIFETIME: Duration = Duration::from_secs(120);
/// Time after which a read no longer waits for a quorum.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a source has no answer.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A member has refused a call, or has not responded.
    #[error("{}", .0.message())]
    Call(#[from] Status),
    /// A snapshot cannot be read, or lacks the revision.
    #[error(transparent)]
    Snapshot(#[from] mainstay_mvcc::MvccError),
    /// A row of a snapshot is no key with a value.
    #[error("a key of the snapshot cannot be decoded")]
    Row,
}

/// A cluster or a snapshot.
pub struct Source {
    kind: Kind,
    /// Whether the member has turned out to be upstream etcd.
    is_etcd: AtomicBool,
    /// Whether the last read of the present has done without a quorum.
    is_stale: AtomicBool,
    /// The last scans of upstream etcd. Only one runs at a time.
    listing: tokio::sync::Mutex<Option<Listing>>,
    leases: Mutex<Option<(Instant, pb::LeaseGroupsResponse)>>,
    progress: Box<dyn Fn(u64, u64) + Send + Sync>,
}

enum Kind {
    Cluster(Box<members::Cluster>),
    Snapshot {
        view: Arc<View>,
        db: Db,
        leases: pb::LeaseGroupsResponse,
        alarms: Vec<api::AlarmMember>,
    },
}

struct Listing {
    made: Instant,
    prefix: Bytes,
    keys: Vec<(Box<[u8]>, KeySummary)>,
}

impl Source {
    /// Reads from the cluster that `client` has reached at one of `endpoints`. Each call has
    /// `timeout`.
    pub fn cluster(
        client: Client,
        endpoints: Vec<String>,
        options: Options,
        timeout: Duration,
    ) -> Source {
        Source::new(Kind::Cluster(Box::new(members::Cluster::new(
            client, endpoints, options, timeout,
        ))))
    }

    /// Reads from a snapshot that `machine` has opened.
    pub fn snapshot(machine: &Machine) -> Source {
        let view = machine.view();
        let backend = machine.backend();
        let db = Db {
            bytes: backend.size(),
            bytes_in_use: backend.size_in_use(),
            quota: None,
            revision: view.revision(),
            compact_revision: Some(view.compact_revision()),
        };
        let leases = mainstay_insight::lease_groups(machine.leases());
        let alarms = machine.alarms().list(0);
        Source::new(Kind::Snapshot { view, db, leases, alarms })
    }

    fn new(kind: Kind) -> Source {
        let (is_etcd, is_stale) = Default::default();
        Source {
            kind,
            is_etcd,
            is_stale,
            listing: None.into(),
            leases: None.into(),
            progress: Box::new(|_, _| {}),
        }
    }

    /// Has scans report how many of how many keys or leases they have read.
    #[must_use]
    pub fn with_progress(self, progress: impl Fn(u64, u64) + Send + Sync + 'static) -> Source {
        Source { progress: Box::new(progress), ..self }
    }

    /// Returns whether the source is a snapshot.
    pub fn is_snapshot(&self) -> bool {
        matches!(self.kind, Kind::Snapshot { .. })
    }

    /// Returns whether the last response about keys came from upstream etcd, which tells nothing
    /// about history and deleted keys.
    pub fn is_etcd(&self) -> bool {
        self.is_etcd.load(Ordering::Relaxed)
    }

    /// Waits until the member has all acknowledged writes, unless no quorum responds. `key` is any
    /// that the caller may read.
    async fn catch_up(&self, key: &[u8]) {
        let Kind::Cluster(cluster) = &self.kind else { return };
        let request =
            api::RangeRequest { key: prefix_range(key).0, count_only: true, ..Default::default() };
        let confirmed = within(QUORUM_TIMEOUT, cluster.client.kv().range(request)).await;
        self.is_stale.store(confirmed.is_err(), Ordering::Relaxed);
    }

    /// Returns a warning if the last read has done without a quorum.
    pub fn staleness(&self) -> Option<String> {
        let text =
            "This read was not confirmed by a quorum. The member may be missing newer writes.";
        self.is_stale.load(Ordering::Relaxed).then(|| text.to_owned())
    }

    /// Asks all members what they have done.
    ///
    /// # Errors
    /// No member lists the members.
    pub async fn state(&self, span: Span) -> Result<State, Error> {
        match &self.kind {
            Kind::Cluster(cluster) => Ok(cluster.state(span).await?),
            Kind::Snapshot { db, alarms, .. } => {
                Ok(State { span, snapshot: Some(*db), alarms: alarms.clone(), ..State::default() })
            }
        }
    }

    /// Like [`Source::state`] for one member that responds. What it refuses is missing.
    pub async fn state_of_one(&self, span: Span) -> State {
        match &self.kind {
            Kind::Cluster(cluster) => {
                State { span, members: vec![cluster.any_member(span).await], ..State::default() }
            }
            Kind::Snapshot { .. } => self.state(span).await.unwrap_or_default(),
        }
    }

    /// Returns a key as it was at a revision; 0 is the present.
    ///
    /// # Errors
    /// The caller may not read the key, or the source lacks the revision.
    pub async fn get(&self, key: &[u8], revision: i64) -> Result<Option<KeyValue>, Error> {
        let request =
            api::RangeRequest { key: Bytes::copy_from_slice(key), revision, ..Default::default() };
        Ok(self.range(request).await?.kvs.pop())
    }

    async fn range(&self, request: api::RangeRequest) -> Result<api::RangeResponse, Error> {
        let cluster = match &self.kind {
            Kind::Cluster(cluster) => cluster,
            Kind::Snapshot { view, .. } => {
                let page = view.range(&request)?;
                let kvs = page
                    .kvs
                    .into_iter()
                    .map(KeyValue::decode)
                    .collect::<Result<_, _>>()
                    .map_err(|_| Error::Row)?;
                return Ok(api::RangeResponse {
                    header: None,
                    kvs,
                    more: page.more,
                    count: page.count,
                });
            }
        };
        let mut kv = cluster.client.kv();
        if request.revision == 0 {
            let confirmed = within(QUORUM_TIMEOUT, kv.range(request.clone())).await;
            self.is_stale.store(confirmed.is_err(), Ordering::Relaxed);
            if let Ok(response) = confirmed {
                return Ok(response);
            }
        }
        Ok(within(cluster.timeout, kv.range(api::RangeRequest { serializable: true, ..request }))
            .await?)
    }

    /// Reads all keys below a prefix in pages. A compaction cannot end the scan, because each page
    /// is of the present.
    pub(crate) async fn scan(
        &self,
        prefix: &[u8],
        visit: &mut (dyn FnMut(KeyValue) + Send),
    ) -> Result<(), Error> {
        let (key, range_end) = prefix_range(prefix);
        let mut request = api::RangeRequest {
            key,
            range_end,
            limit: PAGE_KEYS.0 as i64,
            serializable: true,
            ..Default::default()
        };
        let mut done = 0;
        loop {
            let began = Instant::now();
            let page = match &self.kind {
                Kind::Cluster(cluster) => {
                    within(cluster.timeout, cluster.client.kv().range(request.clone())).await?
                }
                Kind::Snapshot { .. } => self.range(request.clone()).await?,
            };
            let took = began.elapsed();
            let keys = page.kvs.len();
            let next =
                page.kvs.last().filter(|_| page.more).map(|last| [&last.key[..], &[0]].concat());
            let fitting = PAGE_BYTES * keys / page.encoded_len().max(1);
            let total = done + page.count.unsigned_abs();
            done += keys as u64;
            page.kvs.into_iter().for_each(&mut *visit);
            (self.progress)(done, if next.is_some() { total } else { done });
            let Some(next) = next else { return Ok(()) };
            (request.key, request.limit) =
                (next.into(), fitting.min(keys * 4).clamp(PAGE_KEYS.0, PAGE_KEYS.1) as i64);
            if !self.is_snapshot() {
                tokio::time::sleep(took).await;
            }
        }
    }

    /// Visits the live keys of upstream etcd below a prefix.
    async fn list(
        &self,
        prefix: &Bytes,
        visit: &mut (dyn FnMut(&[u8], KeySummary) + Send),
    ) -> Result<(), Error> {
        let mut listing = self.listing.lock().await;
        if listing
            .as_ref()
            .is_none_or(|it| it.made.elapsed() > SCAN_LIFETIME || !prefix.starts_with(&it.prefix))
        {
            let mut keys = Vec::new();
            let mut add = |kv: KeyValue| {
                let bytes = (kv.key.len() + kv.value.len()) as u64;
                let sizes = Sizes { keys: 1, live_bytes: bytes, stored_bytes: bytes };
                keys.push((
                    kv.key[..].into(),
                    KeySummary { sizes, version: kv.version, revision: kv.mod_revision },
                ));
            };
            self.scan(prefix, &mut add).await?;
            *listing = Some(Listing { made: Instant::now(), prefix: prefix.clone(), keys });
        }
        let below =
            listing.iter().flat_map(|it| &it.keys).filter(|(key, _)| key.starts_with(prefix));
        below.for_each(|(key, summary)| visit(key, *summary));
        Ok(())
    }

    /// Returns a member's response, or `None` if it is upstream etcd.
    fn unless_etcd<T>(&self, response: Result<T, Status>) -> Result<Option<T>, Error> {
        let is_etcd = response.as_ref().is_err_and(|status| status.code() == Code::Unimplemented);
        self.is_etcd.store(is_etcd, Ordering::Relaxed);
        if is_etcd { Ok(None) } else { Ok(Some(response?)) }
    }

    /// Returns the sizes below a prefix.
    ///
    /// # Errors
    /// The caller may not read the whole prefix.
    pub async fn usage(&self, request: pb::UsageRequest) -> Result<pb::UsageResponse, Error> {
        self.catch_up(&request.prefix).await;
        let response = match &self.kind {
            Kind::Snapshot { view, .. } => {
                return Ok(mainstay_insight::usage(view.key_index(), &request));
            }
            Kind::Cluster(it) => {
                within(it.timeout, it.client.insight().usage(request.clone())).await
            }
        };
        if let Some(response) = self.unless_etcd(response)? {
            return Ok(response);
        }
        let mut tally = Tally::new(request.clone());
        self.list(&request.prefix, &mut |key, summary| tally.add(key, summary.sizes)).await?;
        Ok(tally.finish())
    }

    /// Finds keys below a prefix.
    ///
    /// # Errors
    /// The caller may not read the whole prefix.
    pub async fn keys(&self, request: pb::KeysRequest) -> Result<pb::KeysResponse, Error> {
        self.catch_up(&request.prefix).await;
        let response = match &self.kind {
            Kind::Snapshot { view, .. } => {
                return Ok(mainstay_insight::keys(view.key_index(), &request));
            }
            Kind::Cluster(it) => {
                within(it.timeout, it.client.insight().keys(request.clone())).await
            }
        };
        if let Some(response) = self.unless_etcd(response)? {
            return Ok(response);
        }
        let mut selection = KeySelection::new(request.clone());
        if request.order() != pb::keys_request::Order::Deletion {
            self.list(&request.prefix, &mut |key, summary| selection.add(key, summary)).await?;
        }
        Ok(selection.finish())
    }

    /// Lists the revisions of a key, or returns `None` for upstream etcd.
    pub(crate) async fn revisions(
        &self,
        request: pb::HistoryRequest,
    ) -> Result<Option<pb::HistoryResponse>, Error> {
        self.catch_up(&request.key).await;
        match &self.kind {
            Kind::Snapshot { view, .. } => Ok(Some(mainstay_insight::history(
                view.key_index(),
                view.compact_revision(),
                &request,
            ))),
            Kind::Cluster(it) => {
                self.unless_etcd(within(it.timeout, it.client.insight().history(request)).await)
            }
        }
    }

    /// Returns the time and the client of those revisions that some member remembers.
    pub(crate) async fn writers(&self, revisions: Vec<i64>) -> Vec<pb::Writer> {
        match &self.kind {
            Kind::Cluster(cluster) if !revisions.is_empty() => cluster.writers(revisions).await,
            _ => Vec::new(),
        }
    }

    /// Counts the leases by TTL and prefix.
    ///
    /// # Errors
    /// The caller is not root.
    pub async fn leases(&self) -> Result<pb::LeaseGroupsResponse, Error> {
        let cluster = match &self.kind {
            Kind::Snapshot { leases, .. } => return Ok(leases.clone()),
            Kind::Cluster(cluster) => cluster,
        };
        let response = within(
            cluster.timeout,
            cluster.client.insight().lease_groups(pb::LeaseGroupsRequest {}),
        )
        .await;
        let recent = || {
            self.leases
                .lock()
                .clone()
                .filter(|(made, _)| made.elapsed() < SCAN_LIFETIME)
                .map(|it| it.1)
        };
        if let Some(response) = self.unless_etcd(response)?.or_else(recent) {
            return Ok(response);
        }
        let mut client = cluster.client.lease();
        let mut tally = LeaseTally::default();
        let all =
            within(cluster.timeout, client.lease_leases(api::LeaseLeasesRequest {})).await?.leases;
        for (done, lease) in (1..).zip(&all) {
            let request = api::LeaseTimeToLiveRequest { id: lease.id, keys: true };
            let found = within(cluster.timeout, client.lease_time_to_live(request)).await?;
            // A lease that has ended meanwhile has no TTL.
            if found.granted_ttl > 0 {
                tally.add(found.granted_ttl, found.keys.iter());
            }
            (self.progress)(done, all.len() as u64);
        }
        Ok(self.leases.lock().insert((Instant::now(), tally.finish())).1.clone())
    }
}
