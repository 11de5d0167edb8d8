//! Client that sends the operations to one member.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow};
use mainstay_client::stubs::etcdserverpb as stubs;
use mainstay_client::{Client, ClientOptions, ClientTransport};
use mainstay_proto::{etcdserverpb as pb, mvccpb};
use mainstay_testing::TIMEOUT;

use super::op::{DifferentialOp, FUTURE_STREAM, STREAM_COUNT};
use super::reply::{OpOutcome, OpReply, WatchDeliveries};
use super::stream::{RecordingWatchStream, WatchStreamItem};
use crate::StandaloneMember;

/// If a short-lease operation takes longer than this, its lease (whose TTL is at least two seconds)
/// may have expired, so only the grant is compared.
const SHORT_LEASE_TIME_MAX: Duration = Duration::from_millis(1200);

/// Index of the stream that watches all keys.
const ALL_KEYS_STREAM: usize = STREAM_COUNT;

/// The gRPC clients for all services of one member.
#[derive(Clone)]
pub(crate) struct ServiceStubs {
    kv: stubs::kv_client::KvClient<ClientTransport>,
    lease: stubs::lease_client::LeaseClient<ClientTransport>,
    cluster: stubs::cluster_client::ClusterClient<ClientTransport>,
    maintenance: stubs::maintenance_client::MaintenanceClient<ClientTransport>,
    watch: stubs::watch_client::WatchClient<ClientTransport>,
}

/// A watcher that starts at a future revision. Progress requests cannot show that such a watcher
/// is synced, so the client computes how many events to wait for.
struct FutureRevisionWatcher {
    watch_id: i64,
    request: pb::WatchCreateRequest,
    expected_event_count: usize,
    /// Number of history events that `expected_event_count` already accounts for.
    scanned_history_len: usize,
}

/// Connection to one member, with its watch streams and the history observed so far.
pub(crate) struct MemberConnection {
    stubs: ServiceStubs,
    /// Highest revision in any response header so far.
    revision: i64,
    streams: [Option<RecordingWatchStream>; STREAM_COUNT],
    all_keys_stream: RecordingWatchStream,
    /// Every event from `all_keys_stream`.
    history: Vec<mvccpb::Event>,
    future_watchers: Vec<FutureRevisionWatcher>,
}

impl MemberConnection {
    /// Connects to a member, which must have no other clients.
    pub(crate) async fn connect(member: &StandaloneMember) -> anyhow::Result<MemberConnection> {
        let options = ClientOptions { send_bytes_max: 64 << 20, ..crate::long_timeouts::options() };
        let endpoint = member.endpoint();
        let client =
            Client::connect(&endpoint, &options).await.map_err(|e| anyhow!("{endpoint}: {e}"))?;
        let stubs = ServiceStubs {
            kv: client.kv(),
            lease: client.lease(),
            cluster: client.cluster(),
            maintenance: client.maintenance(),
            watch: client.watch(),
        };

        let all_keys_stream = RecordingWatchStream::open(stubs.watch.clone());
        let request = pb::WatchCreateRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            ..pb::WatchCreateRequest::default()
        };
        let response = all_keys_stream.create_watcher(request, TIMEOUT).await;
        let header = response.and_then(|response| response.header);
        let revision = header.context("failed to create the watcher for all keys")?.revision;

        Ok(MemberConnection {
            stubs,
            revision,
            streams: [const { None }; STREAM_COUNT],
            all_keys_stream,
            history: Vec::new(),
            future_watchers: Vec::new(),
        })
    }

    /// Executes `ops` in order and returns their outcomes. Consecutive reads run concurrently.
    pub(crate) async fn execute_all(&mut self, ops: &[DifferentialOp]) -> Vec<OpOutcome> {
        let mut outcomes = Vec::with_capacity(ops.len());
        let mut remaining_ops = ops;
        while let Some(op) = remaining_ops.first() {
            let read_count = remaining_ops.iter().take(32).take_while(|op| op.is_read()).count();
            if read_count > 1 {
                let (reads, later_ops) = remaining_ops.split_at(read_count);
                outcomes.extend(self.read_concurrently(reads).await);
                remaining_ops = later_ops;
                continue;
            }

            outcomes.push(self.execute(op).await);
            remaining_ops = &remaining_ops[1..];
        }
        outcomes
    }

    async fn read_concurrently(&mut self, ops: &[DifferentialOp]) -> Vec<OpOutcome> {
        let current_revision = self.revision;
        let tasks: Vec<_> = ops
            .iter()
            .map(|op| {
                tokio::spawn(send_with_timeout(
                    self.stubs.clone(),
                    op.resolve_revisions(current_revision),
                ))
            })
            .collect();

        let mut outcomes = Vec::with_capacity(ops.len());
        for task in tasks {
            let reply = task.await.unwrap_or_else(|e| OpReply::Missing(e.to_string()));
            outcomes.push(OpOutcome {
                reply,
                deliveries: WatchDeliveries::new(),
                current_revision,
            });
        }
        outcomes
    }

    async fn execute(&mut self, op: &DifferentialOp) -> OpOutcome {
        let current_revision = self.revision;
        let deliveries = if op.needs_synced_watchers() {
            self.wait_for_watchers().await
        } else {
            WatchDeliveries::new()
        };

        let resolved_op = op.resolve_revisions(current_revision);
        let mut reply = match resolved_op {
            DifferentialOp::Watch(stream, request) => self.create_watcher(stream, request).await,
            DifferentialOp::CancelWatch(stream, watch_id) => {
                self.cancel_watcher(stream, watch_id).await
            }
            DifferentialOp::CloseStream(stream) => {
                self.streams[stream] = None;
                if stream == FUTURE_STREAM {
                    self.future_watchers.clear();
                }
                OpReply::Done
            }
            DifferentialOp::WaitForWatchers => OpReply::Done,
            DifferentialOp::ShortLease(request) => self.grant_query_and_revoke_lease(request).await,
            DifferentialOp::Compact(request) => self.compact(request).await,
            stateless_op => send_with_timeout(self.stubs.clone(), stateless_op).await,
        };

        for single_reply in reply.individual_replies_mut() {
            if let Some(header) = single_reply.header_mut() {
                self.revision = self.revision.max(header.revision);
            }
        }
        OpOutcome { reply, deliveries, current_revision }
    }

    async fn create_watcher(
        &mut self,
        stream_index: usize,
        request: pb::WatchCreateRequest,
    ) -> OpReply {
        let client = &self.stubs.watch;
        let stream = self.streams[stream_index]
            .get_or_insert_with(|| RecordingWatchStream::open(client.clone()));
        let Some(response) = stream.create_watcher(request.clone(), TIMEOUT).await else {
            return OpReply::Missing(format!(
                "the watcher was not created; stream close reason: {:?}",
                stream.close_reason()
            ));
        };

        if stream_index == FUTURE_STREAM && !response.canceled {
            let watch_id = response.watch_id;
            self.future_watchers.retain(|watcher| watcher.watch_id != watch_id);
            self.future_watchers.push(FutureRevisionWatcher {
                watch_id,
                request,
                expected_event_count: 0,
                scanned_history_len: self.history.len(),
            });
        }
        OpReply::Done
    }

    async fn cancel_watcher(&mut self, stream_index: usize, watch_id: i64) -> OpReply {
        let Some(stream) = &self.streams[stream_index] else { return OpReply::Done };
        let is_confirmed = stream.cancel_watcher(watch_id, TIMEOUT).await;
        if stream_index == FUTURE_STREAM {
            self.future_watchers.retain(|watcher| watcher.watch_id != watch_id);
        }
        if is_confirmed {
            OpReply::Done
        } else {
            OpReply::Missing("the cancellation was not confirmed".to_owned())
        }
    }

    /// Compacts and waits until the old revisions are deleted, because upstream's `HashKV` can
    /// include them until then (known difference `hash-while-compacting`).
    async fn compact(&mut self, request: pb::CompactionRequest) -> OpReply {
        let reply = send_with_timeout(self.stubs.clone(), DifferentialOp::Compact(request)).await;
        if matches!(reply, OpReply::Compact(_)) && !request.physical {
            let physical_request = pb::CompactionRequest { physical: true, ..request };
            // The member rejects this as already compacted, but only once the deletion is complete.
            send_with_timeout(self.stubs.clone(), DifferentialOp::Compact(physical_request)).await;
        }
        reply
    }

    async fn grant_query_and_revoke_lease(&mut self, request: pb::LeaseGrantRequest) -> OpReply {
        let start = Instant::now();
        let grant_reply =
            send_with_timeout(self.stubs.clone(), DifferentialOp::Grant(request)).await;
        let id = if let OpReply::Grant(grant) = &grant_reply { grant.id } else { request.id };

        let ttl_request = pb::LeaseTimeToLiveRequest { id, keys: true };
        let ttl_reply =
            send_with_timeout(self.stubs.clone(), DifferentialOp::TimeToLive(ttl_request)).await;
        let revoke_op = DifferentialOp::Revoke(pb::LeaseRevokeRequest { id });
        let revoke_reply = send_with_timeout(self.stubs.clone(), revoke_op).await;

        if start.elapsed() > SHORT_LEASE_TIME_MAX {
            return OpReply::Multiple(vec![
                grant_reply,
                OpReply::Missing(SHORT_LEASE_EXPIRED.to_owned()),
            ]);
        }
        OpReply::Multiple(vec![grant_reply, ttl_reply, revoke_reply])
    }

    /// Waits until every watcher has received all of its events, and returns the responses.
    async fn wait_for_watchers(&mut self) -> WatchDeliveries {
        let mut deliveries = WatchDeliveries::new();
        // Pairs of stream index and watch ID, where -1 stands for the whole stream.
        let mut lagging_watchers = Vec::new();

        // At revision 1 nothing has been written yet, so there is no event to wait for.
        if self.revision > 1
            && !self.all_keys_stream.wait_for_revision(self.revision, TIMEOUT).await
        {
            lagging_watchers.push((ALL_KEYS_STREAM, 0));
        }
        for (stream_index, stream) in self.streams.iter().enumerate() {
            let Some(stream) = stream else { continue };
            if stream_index != FUTURE_STREAM
                && !stream.wait_until_synced(self.revision, TIMEOUT).await
            {
                lagging_watchers.push((stream_index, -1));
            }
        }

        add_watch_deliveries(&mut deliveries, ALL_KEYS_STREAM, self.all_keys_stream.drain());
        self.extend_history(&deliveries);

        if let Some(stream) = &self.streams[FUTURE_STREAM] {
            for watcher in &mut self.future_watchers {
                let new_events = &self.history[watcher.scanned_history_len..];
                watcher.expected_event_count += new_events
                    .iter()
                    .filter(|event| event_matches_watch(&watcher.request, event))
                    .count();
                watcher.scanned_history_len = self.history.len();

                let is_live = stream.is_live(watcher.watch_id);
                if is_live
                    && !stream
                        .wait_for_events(watcher.watch_id, watcher.expected_event_count, TIMEOUT)
                        .await
                {
                    lagging_watchers.push((FUTURE_STREAM, watcher.watch_id));
                }
            }
        }

        for (stream_index, stream) in self.streams.iter().enumerate() {
            let Some(stream) = stream else { continue };
            add_watch_deliveries(&mut deliveries, stream_index, stream.drain());
            if let Some(reason) = stream.close_reason() {
                let violation = WatchStreamItem::Violation(format!("the stream ended: {reason}"));
                deliveries.entry((stream_index, -1)).or_default().push(violation);
            }
        }

        for watcher_key in lagging_watchers {
            let violation =
                WatchStreamItem::Violation("the watcher did not sync in time".to_owned());
            deliveries.entry(watcher_key).or_default().push(violation);
        }
        deliveries
    }

    fn extend_history(&mut self, deliveries: &WatchDeliveries) {
        for item in deliveries.values().flatten() {
            if let WatchStreamItem::Event(event) = item {
                self.history.push(event.clone());
            }
        }
    }
}

fn add_watch_deliveries(
    deliveries: &mut WatchDeliveries,
    stream_index: usize,
    items: BTreeMap<i64, Vec<WatchStreamItem>>,
) {
    deliveries.extend(items.into_iter().map(|(id, items)| ((stream_index, id), items)));
}

/// Reason in [`OpReply::Missing`] when a short lease may have expired before it was revoked.
pub(crate) const SHORT_LEASE_EXPIRED: &str = "the lease may have expired";

/// Returns whether a watcher created by `request` must receive this event.
fn event_matches_watch(request: &pb::WatchCreateRequest, event: &mvccpb::Event) -> bool {
    let Some(kv) = &event.kv else { return false };
    let key = if request.key.is_empty() { &b"\0"[..] } else { &request.key[..] };
    let is_in_range = match &request.range_end[..] {
        b"" => kv.key == key,
        b"\0" => &kv.key[..] >= key,
        end => &kv.key[..] >= key && &kv.key[..] < end,
    };
    is_in_range
        && kv.mod_revision >= request.start_revision
        && !request.filters.contains(&event.r#type)
}

/// Sends a request that does not need the watch streams.
pub(crate) async fn send_with_timeout(stubs: ServiceStubs, op: DifferentialOp) -> OpReply {
    match tokio::time::timeout(TIMEOUT, send_request(stubs, op)).await {
        Ok(Ok(reply)) => reply,
        Ok(Err(status)) => OpReply::from_status(&status),
        Err(_) => OpReply::Missing(format!("no response within {TIMEOUT:?}")),
    }
}

async fn send_request(
    mut stubs: ServiceStubs,
    op: DifferentialOp,
) -> Result<OpReply, tonic::Status> {
    Ok(match op {
        DifferentialOp::Range(request) => {
            OpReply::Range(stubs.kv.range(request).await?.into_inner())
        }
        DifferentialOp::RangeStream(request) => {
            merge_range_chunks(stubs.kv.range_stream(request).await?.into_inner()).await?
        }
        DifferentialOp::Put(request) => OpReply::Put(stubs.kv.put(request).await?.into_inner()),
        DifferentialOp::Delete(request) => {
            OpReply::Delete(stubs.kv.delete_range(request).await?.into_inner())
        }
        DifferentialOp::Txn(request) => OpReply::Txn(stubs.kv.txn(request).await?.into_inner()),
        DifferentialOp::Compact(request) => {
            OpReply::Compact(stubs.kv.compact(request).await?.into_inner())
        }
        DifferentialOp::Grant(request) => {
            OpReply::Grant(stubs.lease.lease_grant(request).await?.into_inner())
        }
        DifferentialOp::Revoke(request) => {
            OpReply::Revoke(stubs.lease.lease_revoke(request).await?.into_inner())
        }
        DifferentialOp::TimeToLive(request) => {
            OpReply::TimeToLive(stubs.lease.lease_time_to_live(request).await?.into_inner())
        }
        DifferentialOp::Leases => {
            let request = pb::LeaseLeasesRequest {};
            OpReply::Leases(stubs.lease.lease_leases(request).await?.into_inner())
        }
        DifferentialOp::KeepAlive(request) => {
            let mut responses = stubs.lease.lease_keep_alive(tokio_stream::once(request)).await?;
            OpReply::KeepAlive(responses.get_mut().message().await?)
        }
        DifferentialOp::HashKv(request) => {
            OpReply::HashKv(stubs.maintenance.hash_kv(request).await?.into_inner())
        }
        DifferentialOp::Members(request) => {
            OpReply::Members(stubs.cluster.member_list(request).await?.into_inner())
        }
        DifferentialOp::Alarm(request) => {
            OpReply::Alarm(stubs.maintenance.alarm(request).await?.into_inner())
        }
        other => OpReply::Missing(format!("{other} cannot be sent as a single request")),
    })
}

/// Merges the chunks of a `RangeStream` (known difference `range-chunks`). All but the last must
/// contain only key-value pairs (semantics 2.17).
async fn merge_range_chunks(
    mut chunks: tonic::Streaming<pb::RangeStreamResponse>,
) -> Result<OpReply, tonic::Status> {
    let mut kvs = Vec::new();
    let mut last_chunk = pb::RangeResponse::default();
    while let Some(message) = chunks.message().await? {
        if last_chunk != pb::RangeResponse::default() {
            return Ok(OpReply::Missing(format!("the stream continued after {last_chunk:?}")));
        }
        last_chunk = message.range_response.unwrap_or_default();
        kvs.append(&mut last_chunk.kvs);
    }
    Ok(OpReply::Range(pb::RangeResponse { kvs, ..last_chunk }))
}
