//! Reads of keys that are not in the page cache, which must wait while the member's disk hangs.

use std::time::Duration;

use anyhow::ensure;
use mainstay_proto::etcdserverpb as pb;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::measure::fill::{FillPlan, fill_keys};
use crate::measure::grpc_client::{Connection, Endpoint, GrpcError, encode_message};
use crate::measure::loads::numbered_key;

const KEY_COUNT: u64 = 20_000;
/// Each read has its own connection, so that they reach several threads of the member.
const READ_COUNT: u64 = 8;
/// Time within which both servers move a write from their memory to the database.
const COMMIT_TIME: Duration = Duration::from_secs(4);

/// Stores the keys that [`ColdReads`] asks for.
pub(super) async fn store_keys(endpoint: &Endpoint) -> anyhow::Result<()> {
    let plan = FillPlan {
        key_count: KEY_COUNT,
        random_key_bound: None,
        value_bytes: 1_000,
        batch_size: 100,
        clients: 1,
        connections: 1,
    };
    fill_keys(endpoint, plan).await?;
    sleep(COMMIT_TIME).await;
    Ok(())
}

/// Reads in progress. Dropping this cancels them.
#[derive(Default)]
pub(super) struct ColdReads(JoinSet<Result<(), GrpcError>>);

impl ColdReads {
    /// Starts serializable reads of keys that are far apart.
    pub(super) fn start(&mut self, endpoint: &Endpoint) {
        for index in 0..READ_COUNT {
            let key = numbered_key(index * KEY_COUNT / READ_COUNT);
            let request = pb::RangeRequest { key, serializable: true, ..Default::default() };
            let endpoint = endpoint.clone();
            self.0.spawn(async move {
                let connection = Connection::open(&endpoint).await?;
                connection.unary_bytes("/etcdserverpb.KV/Range", encode_message(&request)).await?;
                Ok(())
            });
        }
    }

    /// Fails if all reads have succeeded by now, which means that none of them needed the disk.
    pub(super) fn ensure_disk_was_needed(mut self) -> anyhow::Result<()> {
        let results = std::iter::from_fn(|| self.0.try_join_next());
        let success_count = results.filter(|result| matches!(result, Ok(Ok(())))).count() as u64;
        ensure!(success_count < READ_COUNT, "the keys were still in memory");
        Ok(())
    }
}
