//! Tests the rate at which a compaction deletes rows, in simulated time.

use std::time::Duration;

use mainstay_member_runtime::{RequestField, RuntimeOptions};
use mainstay_proto::etcdserverpb as pb;

use super::cluster::SteppedCluster;

/// Overwrites one key with 20 concurrent puts.
fn overwrite_key(cluster: &mut SteppedCluster) {
    let mut puts: Vec<_> = (0..20).map(|_| Box::pin(cluster.propose_put(0, 10))).collect();
    cluster.run_until("all puts complete", |cluster| {
        puts.retain_mut(|put| cluster.poll(put.as_mut()).is_none());
        puts.is_empty()
    });
}

#[test]
fn compaction_outpaces_writes_despite_long_pause_setting() {
    let options =
        RuntimeOptions { compaction_pause: Duration::from_secs(2), ..RuntimeOptions::default() };
    let (mut cluster, _) = SteppedCluster::start_and_wait_ready(1, &options);
    for _ in 0..100 {
        overwrite_key(&mut cluster);
    }

    let handle = cluster.handle(0);
    let request = pb::CompactionRequest { revision: handle.revision(), physical: false };
    cluster
        .block_on(handle.propose(RequestField::Compaction, &request))
        .expect("compaction succeeds");

    for _ in 0..80 {
        overwrite_key(&mut cluster);
    }
    assert!(handle.stats().compaction_keys.get() > 0, "the compaction should have finished");
}
