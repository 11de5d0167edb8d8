//! The clients of a workload. They return errors instead of panicking, because a member may
//! refuse them or be killed.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use mainstay_client::Client;
use mainstay_proto::etcdserverpb as pb;
use pb::request_op::Request as Op;
use pb::response_op::Response as OpResponse;
use pb::watch_request::RequestUnion;
use tokio::task::JoinSet;
use tokio_stream::StreamExt as _;
use tonic::Streaming;

use super::support::{get_request, put_request};
use super::workload::{ClientGroup, Operation};
use crate::long_timeouts;
use crate::scale::txn_request;

const LEASE_TTL_SECONDS: i64 = 10;
const LEASE_ID: i64 = 1;
const LIGHT_CLIENT_INTERVAL: Duration = Duration::from_millis(200);

async fn try_connect(endpoint: &str) -> anyhow::Result<Client> {
    Ok(Client::connect(endpoint, &long_timeouts::options()).await?)
}

impl ClientGroup {
    /// Writes every key of the group once.
    pub(super) async fn write_keys(self, member: &str) -> anyhow::Result<()> {
        let client = try_connect(member).await?;
        let put_op = |n| Op::RequestPut(put_request(self.key(n), self.value_bytes, false));
        let batch_len = (1_000_000 / self.value_bytes).min(128);
        for start in (0..self.key_count).step_by(batch_len) {
            let ops = (start..self.key_count).take(batch_len).map(put_op).collect();
            client.kv().txn(txn_request(ops)).await?;
        }
        Ok(())
    }

    /// Makes the calls through `link_endpoint`, and returns the connections, which are still open.
    /// The changes that watchers wait for go directly to `member`.
    pub(super) async fn run(
        self,
        member: &str,
        link_endpoint: &str,
    ) -> anyhow::Result<Vec<Client>> {
        let mut connections = JoinSet::new();
        let mut clients = Vec::new();
        // Connecting in batches keeps the listener's backlog from overflowing.
        while clients.len() < self.connection_count {
            for _ in (clients.len()..self.connection_count).take(100) {
                let endpoint = link_endpoint.to_owned();
                connections.spawn(async move { try_connect(&endpoint).await });
            }
            while let Some(client) = connections.join_next().await {
                clients.push(client??);
            }
        }

        let mut calls = JoinSet::new();
        let mut new_watches = JoinSet::new();
        let value = put_request(String::new(), self.value_bytes, false).value;
        for (n, client) in clients.iter().cloned().cycle().take(self.call_count).enumerate() {
            let put = pb::PutRequest {
                key: self.key(n).into(),
                value: value.clone(),
                ..Default::default()
            };
            match self.operation {
                Operation::Idle | Operation::List => calls.spawn(self.list(client)),
                Operation::Put => {
                    calls.spawn(async move { Ok(client.kv().put(put).await.map(drop)?) })
                }
                Operation::Txn | Operation::FilteredTxn => calls.spawn(self.list_in_txn(client)),
                Operation::Delete => calls.spawn(self.delete_keys(client)),
                Operation::WatchPuts | Operation::WatchDelete => {
                    new_watches.spawn(create_watch(client, self.range()))
                }
            };
        }

        while let Some(watch) = new_watches.join_next().await {
            let mut watch = watch??;
            calls.spawn(async move { receive_events(&mut watch, self.key_count).await });
        }
        match self.operation {
            Operation::WatchPuts => self.write_keys(member).await?,
            Operation::WatchDelete => self.delete_keys(try_connect(member).await?).await?,
            _ => {}
        }

        // A failed call must not cancel the others, or the load would end early.
        calls.join_all().await.into_iter().collect::<anyhow::Result<()>>()?;
        Ok(clients)
    }

    fn key(self, n: usize) -> String {
        format!("group{}/{n:07}", self.id)
    }

    fn range(self) -> pb::RangeRequest {
        let range_end = format!("group{}0", self.id).into();
        pb::RangeRequest { key: self.key(0).into(), range_end, ..Default::default() }
    }

    async fn list(self, client: Client) -> anyhow::Result<()> {
        let key_count = client.kv().range(self.range()).await?.into_inner().kvs.len();
        ensure!(key_count == self.key_count, "the list has {key_count} keys");
        Ok(())
    }

    async fn list_in_txn(self, client: Client) -> anyhow::Result<()> {
        let mut range = self.range();
        let mut expected_count = self.key_count;
        if self.operation == Operation::FilteredTxn {
            range.min_mod_revision = i64::MAX;
            expected_count = 0;
        }

        let ops =
            vec![Op::RequestPut(put_request("txn".into(), 1, false)), Op::RequestRange(range)];
        let mut responses = client.kv().txn(txn_request(ops)).await?.into_inner().responses;
        let Some(OpResponse::ResponseRange(list)) = responses.pop().and_then(|op| op.response)
        else {
            bail!("the transaction returned no list");
        };
        ensure!(list.kvs.len() == expected_count, "the list has {} keys", list.kvs.len());
        Ok(())
    }

    async fn delete_keys(self, client: Client) -> anyhow::Result<()> {
        let pb::RangeRequest { key, range_end, .. } = self.range();
        let request = pb::DeleteRangeRequest { key, range_end, prev_kv: false };
        let deleted_count = client.kv().delete_range(request).await?.into_inner().deleted;
        ensure!(deleted_count == self.key_count as i64, "{deleted_count} keys were deleted");
        Ok(())
    }
}

async fn create_watch(
    client: Client,
    range: pb::RangeRequest,
) -> anyhow::Result<Streaming<pb::WatchResponse>> {
    let pb::RangeRequest { key, range_end, .. } = range;
    let create = pb::WatchCreateRequest { key, range_end, prev_kv: true, ..Default::default() };
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = tokio_stream::once(request).chain(tokio_stream::pending());

    let mut watch = client.watch().watch(requests).await?.into_inner();
    ensure!(next_response(&mut watch).await?.created, "the watch was not confirmed");
    Ok(watch)
}

async fn next_response(
    watch: &mut Streaming<pb::WatchResponse>,
) -> anyhow::Result<pb::WatchResponse> {
    let response = watch.message().await?.context("the watch stream was closed")?;
    ensure!(!response.canceled, "the watch was canceled: {}", response.cancel_reason);
    Ok(response)
}

async fn receive_events(
    watch: &mut Streaming<pb::WatchResponse>,
    count: usize,
) -> anyhow::Result<()> {
    let mut received_count = 0;
    while received_count < count {
        let events = next_response(watch).await?.events;
        ensure!(events.iter().all(|event| event.prev_kv.is_some()), "an event lacks prev_kv");
        received_count += events.len();
    }
    Ok(())
}

/// A client that needs almost no memory, and must be served whatever the others do.
pub(super) struct LightClient {
    endpoint: String,
    client: Client,
    watches: Vec<(&'static str, Streaming<pb::WatchResponse>)>,
}

impl LightClient {
    pub(super) async fn connect(endpoint: &str) -> anyhow::Result<LightClient> {
        let client = try_connect(endpoint).await?;
        let mut watches = Vec::new();
        // The keys of all groups lie between these two.
        for key in ["a", "z"] {
            client.kv().put(put_request(key.into(), 100, false)).await?;
            watches.push((key, create_watch(client.clone(), get_request(key)).await?));
        }

        let grant = pb::LeaseGrantRequest { id: LEASE_ID, ttl: LEASE_TTL_SECONDS };
        client.lease().lease_grant(grant).await?;
        Ok(LightClient { endpoint: endpoint.to_owned(), client, watches })
    }

    /// Renews the lease, probes the member, and writes and watches its keys, until one of these
    /// fails or takes longer than the lease lives.
    pub(super) async fn run(mut self) -> anyhow::Error {
        let renew = repeat(async || renew_lease(&self.client).await);
        let probe = repeat(async || {
            mainstay_client::http_get(&self.endpoint, &long_timeouts::options(), "/livez").await?;
            Ok(())
        });

        let mut turn = 0;
        let write = repeat(async || {
            turn = (turn + 1) % self.watches.len();
            let (key, watch) = &mut self.watches[turn];
            self.client.kv().put(put_request(key.to_string(), 100, false)).await?;
            receive_events(watch, 1).await
        });

        tokio::select! {
            Err(error) = renew => error.context("lease renewal"),
            Err(error) = probe => error.context("probe"),
            Err(error) = write => error.context("watched put"),
        }
    }
}

async fn renew_lease(client: &Client) -> anyhow::Result<()> {
    loop {
        let requests = tokio_stream::once(pb::LeaseKeepAliveRequest { id: LEASE_ID });
        let renew =
            async { client.lease().lease_keep_alive(requests).await?.get_mut().message().await };
        match renew.await {
            // Upstream etcd reports this whenever applying lags by a second, and its client retries.
            Err(status) if status.message().contains("waiting for the applied index") => {}
            result => {
                ensure!(result?.context("the stream was closed")?.ttl > 0, "the lease expired");
                return Ok(());
            }
        }
    }
}

async fn repeat(mut step: impl AsyncFnMut() -> anyhow::Result<()>) -> anyhow::Result<!> {
    loop {
        tokio::time::timeout(Duration::from_secs(LEASE_TTL_SECONDS as u64), step()).await??;
        tokio::time::sleep(LIGHT_CLIENT_INTERVAL).await;
    }
}

/// Writes and reads a large value on a new connection.
pub(super) async fn check_recovery(endpoint: &str) -> anyhow::Result<()> {
    let client = try_connect(endpoint).await?;
    client.kv().put(put_request("large".into(), 1_000_000, false)).await?;
    client.kv().range(get_request("large")).await?;
    Ok(())
}
