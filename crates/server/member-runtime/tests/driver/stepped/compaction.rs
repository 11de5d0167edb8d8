//! The rate at which a compaction deletes rows, in the time of the members.

use std::time::Duration;

use mainstay_member_runtime::{Options, RequestField};
use mainstay_proto::etcdserverpb as pb;

use super::cluster::Cluster;

/// Overwrites one key 20 times at once.
fn overwrite(cluster: &mut Cluster) {
    let mut puts: Vec<_> = (0..20).map(|_| Box::pin(cluster.send_put(0, 10))).collect();
    cluster.run_until("the puts are answered", |cluster| {
        puts.retain_mut(|put| cluster.poll(put.as_mut()).is_none());
        puts.is_empty()
    });
}

#[test]
fn a_compaction_deletes_faster_than_clients_write_whatever_its_pauses() {
    let options = Options { compaction_pause: Duration::from_secs(2), ..Options::default() };
    let (mut cluster, _) = Cluster::serving(1, &options);
    (0..100).for_each(|_| overwrite(&mut cluster));
    let handle = cluster.handle(0);
    let request = pb::CompactionRequest { revision: handle.view().revision(), physical: false };
    cluster.block_on(handle.propose(RequestField::Compaction, &request)).expect("compacted");
    (0..80).for_each(|_| overwrite(&mut cluster));
    assert!(handle.stats().compaction_keys.get() > 0, "the compaction has ended");
}
