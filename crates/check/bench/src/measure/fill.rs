//! Fills a server with every key once, by single puts or by transactions.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use mainstay_proto::etcdserverpb as pb;

use crate::measure::grpc_client::{Connection, Endpoint, GrpcError, frame};
use crate::measure::loads::key;
use crate::measure::rng::LoadRng;

/// Settings for filling a server.
#[derive(Clone, Copy)]
pub(crate) struct Fill {
    pub(crate) keys: u64,
    /// If set, random keys below this number are put instead, `keys` times. The puts of one request
    /// take their keys from separate parts of the range, because a transaction may not put a key
    /// twice.
    pub(crate) among: Option<u64>,
    pub(crate) value_bytes: usize,
    /// Puts per request: 1 sends a Put, more send a Txn.
    pub(crate) batch: u64,
    pub(crate) clients: usize,
    pub(crate) connections: usize,
}

/// Puts every key once.
pub(crate) async fn fill(endpoint: &Endpoint, plan: Fill) -> Result<(), GrpcError> {
    let next = Arc::new(AtomicU64::new(0));
    let mut tasks = Vec::new();
    let mut connections = Vec::new();
    for _ in 0..plan.connections {
        connections.push(Connection::open(endpoint).await?);
    }
    for number in 0..plan.clients {
        let connection = connections[number % connections.len()].clone();
        tasks.push(tokio::spawn(one_filler(connection, plan, Arc::clone(&next), number as u64)));
    }
    for task in tasks {
        task.await.map_err(|e| GrpcError::Malformed(e.to_string()))??;
    }
    Ok(())
}

async fn one_filler(
    connection: Connection,
    plan: Fill,
    next: Arc<AtomicU64>,
    seed: u64,
) -> Result<(), GrpcError> {
    let mut rng = LoadRng::new(seed);
    loop {
        let from = next.fetch_add(plan.batch, Ordering::Relaxed);
        if from >= plan.keys {
            return Ok(());
        }
        let to = (from + plan.batch).min(plan.keys);
        let mut puts = (from..to).map(|n| pb::PutRequest {
            key: key(plan.among.map_or(n, |keys| {
                let part = (keys / plan.batch).max(1);
                (n - from) * part + rng.below(part)
            })),
            value: random_value(&mut rng, plan.value_bytes),
            ..Default::default()
        });
        if plan.batch == 1 {
            let put = puts.next().expect("from is below to");
            connection.unary_bytes("/etcdserverpb.KV/Put", frame(&put)).await?;
        } else {
            put_all(&connection, puts.collect()).await?;
        }
    }
}

/// Sends puts as one transaction.
pub(crate) async fn put_all(
    connection: &Connection,
    puts: Vec<pb::PutRequest>,
) -> Result<(), GrpcError> {
    let operation = |put| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) };
    let success = puts.into_iter().map(operation).collect();
    let txn = pb::TxnRequest { success, ..Default::default() };
    connection.unary_bytes("/etcdserverpb.KV/Txn", frame(&txn)).await.map(drop)
}

pub(crate) fn random_value(rng: &mut LoadRng, bytes: usize) -> Bytes {
    let mut value = Vec::with_capacity(bytes + 8);
    while value.len() < bytes {
        value.extend_from_slice(&rng.next_u64().to_be_bytes());
    }
    value.truncate(bytes);
    Bytes::from(value)
}
