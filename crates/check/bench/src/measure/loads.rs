//! Load generators: the requests of each kind of load.

use std::fmt;

use bytes::Bytes;
use mainstay_proto::etcdserverpb as pb;
use prost::Message as _;

use crate::measure::fanout::Fanout;
use crate::measure::grpc_client::{Call, Connection, Endpoint, GrpcError, frame};
use crate::measure::rng::LoadRng;

/// Kinds of load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Put of a random key.
    Put,
    /// Linearizable read of one key.
    Range,
    /// Serializable read of one key.
    RangeSerializable,
    /// Page from a random key to the end of the prefix.
    Page(i64),
    /// Page from a random key to the end of the prefix, at an older revision.
    PagePinned(i64),
    /// The same as [`Kind::Page`], through RangeStream.
    PageStream(i64),
    /// Count of the whole prefix.
    Count,
    /// Kubernetes' update: compare the mod revision, then put or read.
    Txn,
    /// Keepalives on a separate stream for each client, each with its own lease.
    KeepAlive,
    /// Events to many watchers; see [`crate::measure::watch_fanout`].
    Watch(Fanout),
    /// The Kubernetes mix with this many pods; see [`crate::measure::kube`].
    Kube(u64),
    /// No requests. An operation is one second.
    Idle,
}

/// Pods of the Kubernetes mix, unless its name has another number.
pub(crate) const KUBE_PODS: u64 = 10_000;
/// Pods for each node of the Kubernetes mix.
pub(crate) const PODS_PER_NODE: u64 = 10;

impl Kind {
    /// Parses a name from the command line.
    pub(crate) fn parse(name: &str) -> Option<Kind> {
        Some(match name {
            "put" => Kind::Put,
            "range" => Kind::Range,
            "range-serializable" => Kind::RangeSerializable,
            "page500" => Kind::Page(500),
            "page1000" => Kind::Page(1000),
            "page500-pinned" => Kind::PagePinned(500),
            "page500-stream" => Kind::PageStream(500),
            "page10000" => Kind::Page(10_000),
            "page10000-stream" => Kind::PageStream(10_000),
            "count" => Kind::Count,
            "txn" => Kind::Txn,
            "keepalive" => Kind::KeepAlive,
            "kube" => Kind::Kube(KUBE_PODS),
            _ if name.starts_with("kube") => {
                let pods = name.strip_prefix("kube")?.parse().ok();
                Kind::Kube(pods.filter(|pods| *pods >= PODS_PER_NODE)?)
            }
            _ => {
                let fanout = match name.strip_prefix("watchkeys") {
                    Some(fanout) => Fanout::parse(fanout, true),
                    None => Fanout::parse(name.strip_prefix("watch")?, false),
                };
                Kind::Watch(fanout?)
            }
        })
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Kind::Put => f.write_str("put"),
            Kind::Range => f.write_str("range"),
            Kind::RangeSerializable => f.write_str("range-serializable"),
            Kind::Page(n) => write!(f, "page{n}"),
            Kind::PagePinned(n) => write!(f, "page{n}-pinned"),
            Kind::PageStream(n) => write!(f, "page{n}-stream"),
            Kind::Count => f.write_str("count"),
            Kind::Txn => f.write_str("txn"),
            Kind::KeepAlive => f.write_str("keepalive"),
            Kind::Kube(KUBE_PODS) => f.write_str("kube"),
            Kind::Kube(pods) => write!(f, "kube{pods}"),
            Kind::Idle => f.write_str("idle"),
            Kind::Watch(fanout) => {
                let name = if fanout.own_key { "watchkeys" } else { "watch" };
                write!(f, "{name}{}s{}", fanout.watchers, fanout.streams)
            }
        }
    }
}

/// Keys and values that a load uses.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Space {
    /// Number of keys. A key is `k` and 17 digits.
    pub(crate) keys: u64,
    /// Length of a value in bytes.
    pub(crate) value_bytes: usize,
    /// Revision for pinned pages. All keys exist at this revision, and were changed later.
    pub(crate) pinned: i64,
}

/// Prefix of all keys.
pub(crate) const PREFIX: &[u8] = b"k";
/// Range end of the prefix.
pub(crate) const PREFIX_END: &[u8] = b"l";

const PUT: &str = "/etcdserverpb.KV/Put";
pub(crate) const RANGE: &str = "/etcdserverpb.KV/Range";
pub(crate) const TXN: &str = "/etcdserverpb.KV/Txn";
pub(crate) const GRANT: &str = "/etcdserverpb.Lease/LeaseGrant";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";

/// Returns the key with number `n`: 18 bytes.
pub(crate) fn key(n: u64) -> Bytes {
    Bytes::from(format!("k{n:017}"))
}

/// Source of the requests of one client.
pub(crate) trait Requester: Send + 'static {
    /// Sends one request, and waits for the reply.
    fn send_request(&mut self) -> impl Future<Output = Result<(), GrpcError>> + Send;
}

/// Client with its own state.
pub(crate) struct Client {
    connection: Connection,
    kind: Kind,
    space: Space,
    rng: LoadRng,
    value: Vec<u8>,
    /// Keys that only this client updates, with their last known mod revision.
    own_keys: Vec<(u64, i64)>,
    turn: usize,
    /// Open keepalive stream and its lease.
    lease: Option<(Call, i64)>,
}

/// Time to live of a lease in the keepalive load, in seconds. Longer than a run.
const LEASE_SECONDS: i64 = 600;

impl Requester for Client {
    async fn send_request(&mut self) -> Result<(), GrpcError> {
        match self.kind {
            Kind::Put => self.put().await,
            Kind::Range => self.range(false).await,
            Kind::RangeSerializable => self.range(true).await,
            Kind::Page(limit) | Kind::PageStream(limit) => self.page(limit, 0).await,
            Kind::PagePinned(limit) => self.page(limit, self.space.pinned).await,
            Kind::Count => self.count().await,
            Kind::Txn => self.txn().await,
            Kind::KeepAlive => self.keep_alive().await,
            Kind::Watch(_) | Kind::Kube(_) | Kind::Idle => {
                Err(GrpcError::Malformed(format!("{} is no single request", self.kind)))
            }
        }
    }
}

impl Client {
    /// Returns client `number` of `of`.
    pub(crate) fn new(
        connection: Connection,
        kind: Kind,
        space: Space,
        number: u64,
        of: u64,
    ) -> Client {
        let mut rng = LoadRng::new(number + 1);
        let value = (0..space.value_bytes).map(|_| rng.next_u64() as u8).collect();
        let own = (0..64).map(|i| ((number + i * of) % space.keys, 0)).collect();
        Client { connection, kind, space, rng, value, own_keys: own, turn: 0, lease: None }
    }

    async fn put(&mut self) -> Result<(), GrpcError> {
        let n = self.rng.below(self.space.keys);
        let request = pb::PutRequest { key: key(n), value: self.new_value(), ..Default::default() };
        self.connection.unary_bytes(PUT, frame(&request)).await.map(drop)
    }

    async fn range(&mut self, serializable: bool) -> Result<(), GrpcError> {
        let n = self.rng.below(self.space.keys);
        let request = pb::RangeRequest { key: key(n), serializable, ..Default::default() };
        self.connection.unary_bytes(RANGE, frame(&request)).await.map(drop)
    }

    async fn page(&mut self, limit: i64, revision: i64) -> Result<(), GrpcError> {
        // Reads like a client that lists all keys page by page: from any key to the end of the
        // prefix.
        let n = self.rng.below(self.space.keys);
        let request = pb::RangeRequest {
            key: key(n),
            range_end: Bytes::from_static(PREFIX_END),
            limit,
            revision,
            ..Default::default()
        };
        if !matches!(self.kind, Kind::PageStream(_)) {
            return self.connection.unary_bytes(RANGE, frame(&request)).await.map(drop);
        }
        let mut call = self.connection.stream("/etcdserverpb.KV/RangeStream").await?;
        call.send(frame(&request), true)?;
        while call.next().await?.is_some() {}
        Ok(())
    }

    async fn count(&mut self) -> Result<(), GrpcError> {
        let request = pb::RangeRequest {
            key: Bytes::from_static(PREFIX),
            range_end: Bytes::from_static(PREFIX_END),
            count_only: true,
            ..Default::default()
        };
        self.connection.unary_bytes(RANGE, frame(&request)).await.map(drop)
    }

    async fn txn(&mut self) -> Result<(), GrpcError> {
        self.turn = (self.turn + 1) % self.own_keys.len();
        let (n, known) = self.own_keys[self.turn];
        let put = pb::PutRequest { key: key(n), value: self.new_value(), ..Default::default() };
        let request =
            if_unchanged(put.key.clone(), known, pb::request_op::Request::RequestPut(put));
        let answer = self.connection.unary_bytes(TXN, frame(&request)).await?;
        let answer =
            pb::TxnResponse::decode(answer).map_err(|e| GrpcError::Malformed(e.to_string()))?;
        self.own_keys[self.turn].1 = mod_revision_after(&answer);
        Ok(())
    }

    async fn keep_alive(&mut self) -> Result<(), GrpcError> {
        // After an error, the next request opens a new stream with a new lease.
        let (mut call, id) = match self.lease.take() {
            Some(open) => open,
            None => {
                let grant = pb::LeaseGrantRequest { ttl: LEASE_SECONDS, ..Default::default() };
                let granted: pb::LeaseGrantResponse = self.connection.unary(GRANT, &grant).await?;
                (self.connection.stream(KEEP_ALIVE).await?, granted.id)
            }
        };
        call.send(frame(&pb::LeaseKeepAliveRequest { id }), false)?;
        let answer = call.next().await?;
        let answer = answer.ok_or_else(|| GrpcError::Malformed("the stream ended".into()))?;
        let answer = pb::LeaseKeepAliveResponse::decode(answer)
            .map_err(|e| GrpcError::Malformed(e.to_string()))?;
        if answer.ttl <= 0 {
            return Err(GrpcError::Malformed(format!("lease {id:x} is gone")));
        }
        self.lease = Some((call, id));
        Ok(())
    }

    fn new_value(&mut self) -> Bytes {
        let fresh = self.rng.next_u64().to_be_bytes();
        let n = fresh.len().min(self.value.len());
        self.value[..n].copy_from_slice(&fresh[..n]);
        Bytes::copy_from_slice(&self.value)
    }
}

/// Returns the server's current revision.
pub(crate) async fn revision(endpoint: &Endpoint) -> Result<i64, GrpcError> {
    let connection = Connection::open(endpoint).await?;
    let request = pb::RangeRequest { key: key(0), ..Default::default() };
    let answer: pb::RangeResponse = connection.unary(RANGE, &request).await?;
    Ok(answer.header.map_or(0, |h| h.revision))
}

/// Returns kube-apiserver's transaction: `change` if the key has mod revision `known`, else a read.
pub(crate) fn if_unchanged(
    key: Bytes,
    known: i64,
    change: pb::request_op::Request,
) -> pb::TxnRequest {
    use pb::{compare, request_op};
    let compare = pb::Compare {
        result: compare::CompareResult::Equal as i32,
        target: compare::CompareTarget::Mod as i32,
        key: key.clone(),
        target_union: Some(compare::TargetUnion::ModRevision(known)),
        ..Default::default()
    };
    let get = pb::RangeRequest { key, ..Default::default() };
    pb::TxnRequest {
        compare: vec![compare],
        success: vec![pb::RequestOp { request: Some(change) }],
        failure: vec![pb::RequestOp { request: Some(request_op::Request::RequestRange(get)) }],
    }
}

/// Returns the key's mod revision after a transaction of [`if_unchanged`].
pub(crate) fn mod_revision_after(answer: &pb::TxnResponse) -> i64 {
    if answer.succeeded {
        return answer.header.as_ref().map_or(0, |h| h.revision);
    }
    let read = answer.responses.first().and_then(|r| r.response.as_ref());
    match read {
        Some(pb::response_op::Response::ResponseRange(range)) => {
            range.kvs.first().map_or(0, |kv| kv.mod_revision)
        }
        _ => 0,
    }
}
