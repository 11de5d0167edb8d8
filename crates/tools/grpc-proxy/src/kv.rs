//! Reads and writes: caches replies, applies the namespace, and keeps reads in order if configured.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Instant;

use bytes::Bytes;
use http::HeaderMap;
use mainstay_grpc::method::Rpc;
use mainstay_grpc::{Code, Status, errors};
use mainstay_proto::{Message, etcdserverpb as pb};
use mainstay_types::limits::TXN_OPS_DEFAULT;
use mainstay_types::{KeyRange, RangeEnd};
use pb::request_op::Request;

use crate::cache::{Cache, CacheKey};
use crate::grpc::{Refusal, read};
use crate::metrics::Metrics;
use crate::namespace::Namespace;
use crate::upstream::Upstream;

/// Error of a read when no member has reached the last seen revision (Go's `clientv3/ordering`).
const NO_GREATER_REVISION: &str = "etcdclient: no cluster members have a revision higher than the \
                                   previously received revision";

/// Calls of the service `KV`.
pub(crate) struct Kv {
    upstream: Rc<Upstream>,
    namespace: Namespace,
    counts: Rc<Metrics>,
    cache: RefCell<Cache>,
    /// `--experimental-serializable-ordering`.
    in_order: bool,
    /// Newest revision in any reply.
    newest: Cell<i64>,
    /// Newest revision that a write through this proxy has created.
    written: Cell<i64>,
}

impl Kv {
    pub(crate) fn new(
        upstream: Rc<Upstream>,
        namespace: Namespace,
        counts: Rc<Metrics>,
        in_order: bool,
    ) -> Kv {
        let (cache, newest, written) = Default::default();
        Kv { upstream, namespace, counts, cache, in_order, newest, written }
    }

    /// Returns the namespace of the keys.
    pub(crate) fn namespace(&self) -> &Namespace {
        &self.namespace
    }

    /// Sends one of the service's calls.
    ///
    /// # Errors
    /// The proxy or the cluster refuses the call.
    pub(crate) async fn call(
        &self,
        rpc: Rpc,
        headers: &HeaderMap,
        message: Bytes,
    ) -> Result<Bytes, Refusal> {
        match rpc {
            Rpc::Range => self.range(headers, message).await,
            Rpc::Put => {
                let mut request: pb::PutRequest = read(message.clone())?;
                not_empty(&request.key)?;
                request.key = self.namespace.key(&request.key);
                let written = vec![KeyRange::single(request.key.clone())];
                let answer = self
                    .write(rpc, headers, self.with_namespace(message, &request), written)
                    .await?;
                self.without_namespace(answer, |put: &mut pb::PutResponse, namespace| {
                    namespace.strip(&mut put.prev_kv);
                })
            }
            Rpc::DeleteRange => {
                let mut request: pb::DeleteRangeRequest = read(message.clone())?;
                not_empty(&request.key)?;
                self.namespace.range(&mut request.key, &mut request.range_end);
                let written =
                    vec![KeyRange::from_wire(request.key.clone(), request.range_end.clone())];
                let answer = self
                    .write(rpc, headers, self.with_namespace(message, &request), written)
                    .await?;
                self.without_namespace(
                    answer,
                    |deleted: &mut pb::DeleteRangeResponse, namespace| {
                        namespace.strip(&mut deleted.prev_kvs);
                    },
                )
            }
            Rpc::Txn => {
                let mut request: pb::TxnRequest = read(message.clone())?;
                self.namespace.txn(&mut request);
                let mut written = Vec::new();
                written_ranges(&request, &mut written);
                let answer = self
                    .write(rpc, headers, self.with_namespace(message, &request), written)
                    .await?;
                self.without_namespace(answer, |txn: &mut pb::TxnResponse, namespace| {
                    namespace.strip_txn(txn)
                })
            }
            _ => {
                let request: pb::CompactionRequest = read(message.clone())?;
                let path = rpc.method().path;
                let answer = self.upstream.unary(path, headers, &message, false).await?;
                self.cache.borrow_mut().compacted(request.revision);
                self.count_keys();
                Ok(answer)
            }
        }
    }

    async fn range(&self, headers: &HeaderMap, message: Bytes) -> Result<Bytes, Refusal> {
        let mut request: pb::RangeRequest = read(message.clone())?;
        not_empty(&request.key)?;
        // A newer client may send fields that this proxy does not know. Such a reply must not be
        // shared.
        let is_known = request.encoded_len() == message.len();
        self.namespace.range(&mut request.key, &mut request.range_end);
        let asked = self.with_namespace(message, &request);
        let is_pinned = request.revision != 0;
        let least = if self.in_order && !is_pinned { self.newest.get() } else { 0 };
        if !is_known {
            return self.read_from(least, headers, &asked).await;
        }
        let serializable = std::mem::replace(&mut request.serializable, true);
        let token = headers.get("token").or_else(|| headers.get(http::header::AUTHORIZATION));
        let question = CacheKey {
            request: request.encode_to_vec().into(),
            token: token.map(|token| Bytes::copy_from_slice(token.as_bytes())),
        };
        if serializable {
            let known = self.cache.borrow_mut().get(&question, Instant::now());
            if let Some(answer) = known.filter(|answer| least == 0 || revision(answer) >= least) {
                self.counts.cache_hits.inc();
                return Ok(answer);
            }
            self.counts.cache_misses.inc();
        }
        let copied = |key: Bytes| Bytes::copy_from_slice(&key);
        let range = KeyRange::from_wire(copied(request.key), copied(request.range_end));
        let number = self.cache.borrow_mut().begin_read(range);
        let asking = PendingReadGuard { cache: &self.cache, number };
        let answer = self.read_from(least, headers, &asked).await?;
        // Do not cache the reply of a member that lacks writes through this proxy.
        let is_new = is_pinned || revision(&answer) >= self.written.get();
        let kept = Some(&answer).filter(|_| is_new);
        let now = Instant::now();
        let pinned = request.revision;
        self.cache.borrow_mut().end_read(number, question, pinned, kept, now);
        drop(asking);
        self.count_keys();
        Ok(answer)
    }

    /// Reads from one member after another until a reply has at least this revision.
    async fn read_from(
        &self,
        least: i64,
        headers: &HeaderMap,
        asked: &Bytes,
    ) -> Result<Bytes, Refusal> {
        let path = Rpc::Range.method().path;
        for _ in 0..self.upstream.endpoints().len().max(1) * 2 {
            let answer = self.upstream.unary(path, headers, asked, true).await?;
            let revision = revision(&answer);
            if revision >= least {
                self.newest.set(self.newest.get().max(revision));
                return self.without_namespace(
                    answer,
                    |range: &mut pb::RangeResponse, namespace| {
                        namespace.strip(&mut range.kvs);
                    },
                );
            }
        }
        Err(Status::new(Code::Unknown, NO_GREATER_REVISION).into())
    }

    /// Sends a call that may write these keys.
    async fn write(
        &self,
        rpc: Rpc,
        headers: &HeaderMap,
        message: Bytes,
        keys: Vec<KeyRange>,
    ) -> Result<Bytes, Refusal> {
        let keys = match keys.len() {
            0..=TXN_OPS_DEFAULT => keys,
            // Each key costs a search of the cache. Most clusters refuse transactions of this size
            // anyway.
            _ => vec![KeyRange { start: Bytes::new(), end: RangeEnd::Unbounded }],
        };
        // Invalidate the cache before and after the write, because a read meanwhile may return
        // either state. `WriteGuard` does so again when it is dropped, also if the client cancels
        // the call.
        let written = WriteGuard { kv: self, keys };
        written.publish_cache_size();
        let answer = self.upstream.unary(rpc.method().path, headers, &message, false).await?;
        let revision = revision(&answer);
        self.newest.set(self.newest.get().max(revision));
        if !written.keys.is_empty() {
            self.written.set(self.written.get().max(revision));
        }
        Ok(answer)
    }

    /// Returns the request for the cluster: the original bytes, unless a namespace changes the
    /// keys.
    fn with_namespace(&self, message: Bytes, request: &impl Message) -> Bytes {
        if self.namespace.is_empty() { message } else { request.encode_to_vec().into() }
    }

    /// Removes the namespace from a reply.
    fn without_namespace<M: Message + Default>(
        &self,
        answer: Bytes,
        strip: impl FnOnce(&mut M, &Namespace),
    ) -> Result<Bytes, Refusal> {
        if self.namespace.is_empty() {
            return Ok(answer);
        }
        let mut message: M = read(answer)?;
        strip(&mut message, &self.namespace);
        Ok(message.encode_to_vec().into())
    }

    fn count_keys(&self) {
        self.counts.cache_keys.set(self.cache.borrow().len() as i64);
    }
}

/// Registration of a read in the cache, removed when dropped.
struct PendingReadGuard<'a> {
    cache: &'a RefCell<Cache>,
    number: u64,
}

impl Drop for PendingReadGuard<'_> {
    fn drop(&mut self) {
        self.cache.borrow_mut().cancel_read(self.number);
    }
}

/// Write in progress. Invalidates the cache when dropped.
struct WriteGuard<'a> {
    kv: &'a Kv,
    keys: Vec<KeyRange>,
}

impl WriteGuard<'_> {
    fn publish_cache_size(&self) {
        self.keys.iter().for_each(|range| self.kv.cache.borrow_mut().invalidate(range));
        self.kv.count_keys();
    }
}

impl Drop for WriteGuard<'_> {
    fn drop(&mut self) {
        self.publish_cache_size();
    }
}

/// Collects all ranges that either branch of a transaction may write.
fn written_ranges(txn: &pb::TxnRequest, written: &mut Vec<KeyRange>) {
    for op in txn.success.iter().chain(&txn.failure) {
        match &op.request {
            Some(Request::RequestPut(put)) => written.push(KeyRange::single(put.key.clone())),
            Some(Request::RequestDeleteRange(delete)) => {
                let key = delete.key.clone();
                let end = delete.range_end.clone();
                written.push(KeyRange::from_wire(key, end));
            }
            Some(Request::RequestTxn(txn)) => written_ranges(txn, written),
            Some(Request::RequestRange(_)) | None => {}
        }
    }
}

/// Refuses an empty key, which the namespace's prefix would turn into a valid one.
fn not_empty(key: &Bytes) -> Result<(), Refusal> {
    if key.is_empty() { Err(errors::EMPTY_KEY.status().into()) } else { Ok(()) }
}

/// Returns the revision in a reply's header. All replies have the header in the same field, so any
/// of their types decodes it.
fn revision(answer: &Bytes) -> i64 {
    let headed = pb::CompactionResponse::decode(answer.clone());
    headed.ok().and_then(|headed| headed.header).map_or(0, |header| header.revision)
}
