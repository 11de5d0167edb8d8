//! Client that sends the operations to one member.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow};
use mainstay_client::stubs::etcdserverpb as stubs;
use mainstay_client::{Client, ClientTransport, Options};
use mainstay_proto::{etcdserverpb as pb, mvccpb};
use mainstay_testing::TIMEOUT;

use super::answer::{Delivered, Outcome, Reply};
use super::op::{FUTURE_STREAM, Op, STREAMS};
use super::stream::{Item, Stream};
use crate::{Kind, Member};

/// Maximum duration of an operation with a short lease. The shortest lease lasts for two seconds,
/// so it might expire during a longer operation.
const SHORT_LEASE_TIME_MAX: Duration = Duration::from_millis(1200);

/// Index of the stream that watches all keys.
const ALL_KEYS_STREAM: usize = STREAMS;

#[derive(Clone)]
pub(crate) struct Stubs {
    kv: stubs::kv_client::KvClient<ClientTransport>,
    lease: stubs::lease_client::LeaseClient<ClientTransport>,
    cluster: stubs::cluster_client::ClusterClient<ClientTransport>,
    maintenance: stubs::maintenance_client::MaintenanceClient<ClientTransport>,
    watch: stubs::watch_client::WatchClient<ClientTransport>,
}

/// Watcher on [`FUTURE_STREAM`], where progress requests do not help.
struct FutureWatcher {
    watch_id: i64,
    request: pb::WatchCreateRequest,
    events_received: usize,
    events_seen: usize,
}

/// Connection to a member, with the state that the client knows.
pub(crate) struct MemberConnection {
    kind: Kind,
    stubs: Stubs,
    revision: i64,
    streams: [Option<Stream>; STREAMS],
    all_keys: Stream,
    history: Vec<(i64, mvccpb::Event)>,
    future: Vec<FutureWatcher>,
}

impl MemberConnection {
    /// Connects to a member, which must have no other clients.
    pub(crate) async fn connect(member: &Member) -> anyhow::Result<MemberConnection> {
        let options = Options { send_bytes_max: 64 << 20, ..crate::patient::options() };
        let endpoint = member.endpoint();
        let client = Client::connect(&endpoint, &options).await;
        let client = client.map_err(|e| anyhow!("{endpoint}: {e}"))?;
        let stubs = Stubs {
            kv: client.kv(),
            lease: client.lease(),
            cluster: client.cluster(),
            maintenance: client.maintenance(),
            watch: client.watch(),
        };
        let oracle = Stream::open(stubs.watch.clone());
        let everything = pb::WatchCreateRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            ..pb::WatchCreateRequest::default()
        };
        let created = oracle.create(everything, TIMEOUT).await;
        let revision = created.and_then(|c| c.header).map(|header| header.revision);
        let revision = revision.context("no watcher on everything")?;
        Ok(MemberConnection {
            kind: member.start().kind,
            stubs,
            revision,
            streams: [const { None }; STREAMS],
            all_keys: oracle,
            history: Vec::new(),
            future: Vec::new(),
        })
    }

    /// Sends the operations and returns their results. Successive reads are sent concurrently.
    pub(crate) async fn perform(&mut self, ops: &[Op]) -> Vec<Outcome> {
        let mut outcomes = Vec::with_capacity(ops.len());
        let mut rest = ops;
        while let Some(op) = rest.first() {
            let reads = rest.iter().take(32).take_while(|op| op.is_read()).count();
            if reads > 1 {
                let (together, after) = rest.split_at(reads);
                outcomes.extend(self.read_together(together).await);
                rest = after;
                continue;
            }
            outcomes.push(self.step(op).await);
            rest = &rest[1..];
        }
        outcomes
    }

    async fn read_together(&mut self, ops: &[Op]) -> Vec<Outcome> {
        let now = self.revision;
        let asked: Vec<_> = ops
            .iter()
            .map(|op| tokio::spawn(send(self.stubs.clone(), op.at(now).for_kind(self.kind))))
            .collect();
        let mut outcomes = Vec::with_capacity(ops.len());
        for answer in asked {
            let answer = answer.await.unwrap_or_else(|e| Reply::Missing(e.to_string()));
            outcomes.push(Outcome { answer, delivered: Delivered::new(), now });
        }
        outcomes
    }

    async fn step(&mut self, op: &Op) -> Outcome {
        let now = self.revision;
        let delivered = if op.needs_synced_watchers() {
            self.wait_for_watchers().await
        } else {
            Delivered::new()
        };
        let asked = op.at(now).for_kind(self.kind);
        let mut answer = match asked {
            Op::Watch(stream, request) => self.watch(stream, request).await,
            Op::WatchBeforeAll(request) => self.watch_before_all(request).await,
            Op::CancelWatch(stream, watch_id) => self.cancel(stream, watch_id).await,
            Op::CloseStream(stream) => {
                self.streams[stream] = None;
                if stream == FUTURE_STREAM {
                    self.future.clear();
                }
                Reply::Done
            }
            Op::WaitForWatchers => Reply::Done,
            Op::BriefLease(request) => self.brief_lease(request).await,
            Op::Compact(request) => self.compact(request).await,
            plain => send(self.stubs.clone(), plain).await,
        };
        for part in answer.parts_mut() {
            if let Some(header) = part.header_mut() {
                self.revision = self.revision.max(header.revision);
            }
        }
        Outcome { answer, delivered, now }
    }

    async fn watch(&mut self, at: usize, request: pb::WatchCreateRequest) -> Reply {
        let client = &self.stubs.watch;
        let stream = self.streams[at].get_or_insert_with(|| Stream::open(client.clone()));
        let Some(created) = stream.create(request.clone(), TIMEOUT).await else {
            return Reply::Missing(format!("no watcher; the stream: {:?}", stream.ended()));
        };
        if at == FUTURE_STREAM && !created.canceled {
            let watch_id = created.watch_id;
            self.future.retain(|waiting| waiting.watch_id != watch_id);
            self.future.push(FutureWatcher {
                watch_id,
                request,
                events_received: 0,
                events_seen: self.history.len(),
            });
        }
        Reply::Done
    }

    async fn watch_before_all(&mut self, request: pb::WatchCreateRequest) -> Reply {
        let refused = pb::WatchResponse {
            header: Some(pb::ResponseHeader { revision: self.revision, ..Default::default() }),
            watch_id: -1,
            created: true,
            canceled: true,
            cancel_reason: "etcdserver: mvcc: required revision has been compacted".to_owned(),
            ..pb::WatchResponse::default()
        };
        if self.kind == Kind::Real {
            return Reply::Watch(Box::new(refused));
        }
        let stream = Stream::open(self.stubs.watch.clone());
        match stream.create(request, TIMEOUT).await {
            Some(mut created) => {
                if let Some(header) = &mut created.header {
                    *header =
                        pb::ResponseHeader { revision: header.revision, ..Default::default() };
                }
                Reply::Watch(Box::new(created))
            }
            None => Reply::Missing("no answer to a negative start".to_owned()),
        }
    }

    async fn cancel(&mut self, at: usize, watch_id: i64) -> Reply {
        let Some(stream) = &self.streams[at] else { return Reply::Done };
        let answered = stream.cancel(watch_id, TIMEOUT).await;
        if at == FUTURE_STREAM {
            self.future.retain(|waiting| waiting.watch_id != watch_id);
        }
        if answered { Reply::Done } else { Reply::Missing("no end of a watcher".to_owned()) }
    }

    /// Compacts, and waits until the rows are deleted: see `hash-while-compacting`.
    async fn compact(&mut self, request: pb::CompactionRequest) -> Reply {
        let answer = send(self.stubs.clone(), Op::Compact(request)).await;
        if matches!(answer, Reply::Compact(_)) && !request.physical {
            let again = pb::CompactionRequest { physical: true, ..request };
            // The member refuses this request as already compacted, but only after the deletion.
            send(self.stubs.clone(), Op::Compact(again)).await;
        }
        answer
    }

    async fn brief_lease(&mut self, request: pb::LeaseGrantRequest) -> Reply {
        let begin = Instant::now();
        let granted = send(self.stubs.clone(), Op::Grant(request)).await;
        let id = if let Reply::Grant(grant) = &granted { grant.id } else { request.id };
        let look = pb::LeaseTimeToLiveRequest { id, keys: true };
        let looked = send(self.stubs.clone(), Op::TimeToLive(look)).await;
        let revoke = Op::Revoke(pb::LeaseRevokeRequest { id });
        let revoked = send(self.stubs.clone(), revoke).await;
        if begin.elapsed() > SHORT_LEASE_TIME_MAX {
            return Reply::Several(vec![granted, Reply::Missing(SHORT_LEASE_EXPIRED.to_owned())]);
        }
        Reply::Several(vec![granted, looked, revoked])
    }

    /// Waits until every watcher has received all of its events, and returns the responses.
    async fn wait_for_watchers(&mut self) -> Delivered {
        let mut delivered = Delivered::new();
        let mut late = Vec::new();
        // Without a write there is no first event to wait for.
        if self.revision > 1 && !self.all_keys.wait_for_revision(self.revision, TIMEOUT).await {
            late.push((ALL_KEYS_STREAM, 0));
        }
        for (at, stream) in self.streams.iter().enumerate() {
            let Some(stream) = stream else { continue };
            if at != FUTURE_STREAM && !stream.wait_until_synced(self.revision, TIMEOUT).await {
                late.push((at, -1));
            }
        }
        self.collect(ALL_KEYS_STREAM, self.all_keys.drain(), &mut delivered);
        self.remember(&delivered);
        if let Some(stream) = &self.streams[FUTURE_STREAM] {
            for waiting in &mut self.future {
                let new = &self.history[waiting.events_seen..];
                waiting.events_received +=
                    new.iter().filter(|event| must_deliver(&waiting.request, event)).count();
                waiting.events_seen = self.history.len();
                let alive = stream.is_live(waiting.watch_id);
                if alive
                    && !stream
                        .wait_for_events(waiting.watch_id, waiting.events_received, TIMEOUT)
                        .await
                {
                    late.push((FUTURE_STREAM, waiting.watch_id));
                }
            }
        }
        for (at, stream) in self.streams.iter().enumerate() {
            let Some(stream) = stream else { continue };
            self.collect(at, stream.drain(), &mut delivered);
            if let Some(end) = stream.ended() {
                let fault = Item::Fault(format!("the stream ended: {end}"));
                delivered.entry((at, -1)).or_default().push(fault);
            }
        }
        for place in late {
            let fault = Item::Fault("not in step in time".to_owned());
            delivered.entry(place).or_default().push(fault);
        }
        delivered
    }

    fn collect(&self, at: usize, items: BTreeMap<i64, Vec<Item>>, delivered: &mut Delivered) {
        delivered.extend(items.into_iter().map(|(id, items)| ((at, id), items)));
    }

    fn remember(&mut self, delivered: &Delivered) {
        for item in delivered.values().flatten() {
            if let Item::Event(event) = item {
                let revision = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
                self.history.push((revision, event.clone()));
            }
        }
    }
}

/// Text in `None` when a short lease may have expired by itself.
pub(crate) const SHORT_LEASE_EXPIRED: &str = "too slow to say";

/// Returns whether a watcher created by `request` must receive this event.
fn must_deliver(
    request: &pb::WatchCreateRequest,
    (revision, event): &(i64, mvccpb::Event),
) -> bool {
    let Some(kv) = &event.kv else { return false };
    let key = if request.key.is_empty() { &b"\0"[..] } else { &request.key[..] };
    let inside = match &request.range_end[..] {
        b"" => kv.key == key,
        b"\0" => &kv.key[..] >= key,
        end => &kv.key[..] >= key && &kv.key[..] < end,
    };
    inside && *revision >= request.start_revision && !request.filters.contains(&event.r#type)
}

/// Sends a request that does not need the watch streams.
pub(crate) async fn send(stubs: Stubs, op: Op) -> Reply {
    match tokio::time::timeout(TIMEOUT, send_with_timeout(stubs, op)).await {
        Ok(Ok(answer)) => answer,
        Ok(Err(status)) => Reply::failed(&status),
        Err(_) => Reply::Missing(format!("no answer in {TIMEOUT:?}")),
    }
}

async fn send_with_timeout(mut to: Stubs, op: Op) -> Result<Reply, tonic::Status> {
    Ok(match op {
        Op::Range(request) => Reply::Range(to.kv.range(request).await?.into_inner()),
        Op::Put(request) => Reply::Put(to.kv.put(request).await?.into_inner()),
        Op::Delete(request) => Reply::Delete(to.kv.delete_range(request).await?.into_inner()),
        Op::Txn(request) => Reply::Txn(to.kv.txn(request).await?.into_inner()),
        Op::Compact(request) => Reply::Compact(to.kv.compact(request).await?.into_inner()),
        Op::Grant(request) => Reply::Grant(to.lease.lease_grant(request).await?.into_inner()),
        Op::Revoke(request) => Reply::Revoke(to.lease.lease_revoke(request).await?.into_inner()),
        Op::TimeToLive(request) => {
            Reply::TimeToLive(to.lease.lease_time_to_live(request).await?.into_inner())
        }
        Op::Leases => {
            let request = pb::LeaseLeasesRequest {};
            Reply::Leases(to.lease.lease_leases(request).await?.into_inner())
        }
        Op::KeepAlive(request) => {
            let mut answers = to.lease.lease_keep_alive(tokio_stream::once(request)).await?;
            Reply::KeepAlive(answers.get_mut().message().await?)
        }
        Op::HashKv(request) => Reply::HashKv(to.maintenance.hash_kv(request).await?.into_inner()),
        Op::Members(request) => Reply::Members(to.cluster.member_list(request).await?.into_inner()),
        Op::Alarm(request) => Reply::Alarm(to.maintenance.alarm(request).await?.into_inner()),
        other => Reply::Missing(format!("{other} is no plain request")),
    })
}
