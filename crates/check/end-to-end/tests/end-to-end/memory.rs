//! Checks that members stay within their memory limit, and refuse nothing while memory is free.
//!
//! `free_memory` and `heavy` test one half each. `parity` tests both in a cgroup, with upstream
//! etcd as the control. These tests show that the meter tells the truth. The budget's rules are
//! searched with seeds in `crates/net/connections/src/simulation.rs`.

mod clients;
mod container;
mod free_memory;
mod heavy;
mod history;
mod link;
mod parity;
pub(crate) mod support;
mod vm;
mod workload;

use mainstay_client::Client;
use mainstay_end_to_end::{EtcdKind, LaunchSpec, TestDirectory};
use mainstay_proto::etcdserverpb as pb;

use self::support::peak_rss_mib;
use crate::long_timeouts;

const MEMORY_LIMIT_MIB: u64 = 192;
/// Number of 1 MiB puts. Their Raft entries alone would exceed the limit if they stayed in memory.
const PUT_COUNT: u64 = 200;

#[tokio::test]
async fn member_stays_within_memory_limit_during_large_puts_and_restart() {
    let directory = TestDirectory::new("memory-limit");
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"))
        .flag(&format!("--limits=memory-bytes={MEMORY_LIMIT_MIB}MiB"));
    let member = spec.run();
    let client = Client::connect(&member.endpoint(), &long_timeouts::options())
        .await
        .expect("the client connects");

    let request =
        pb::PutRequest { key: "k".into(), value: vec![7; 1 << 20].into(), ..Default::default() };
    for n in 1..=PUT_COUNT {
        let header =
            client.kv().put(request.clone()).await.expect("the put succeeds").into_inner().header;
        if n % 20 == 0 {
            let revision = header.expect("a header").revision;
            let compaction = pb::CompactionRequest { revision, physical: true };
            client.kv().compact(compaction).await.expect("the compaction succeeds");
        }
    }
    let peak_mib = peak_rss_mib(member.pid());
    assert!(peak_mib < MEMORY_LIMIT_MIB, "{peak_mib} MiB");

    member.kill();
    let member = spec.run();
    let peak_mib = peak_rss_mib(member.pid());
    assert!(peak_mib < MEMORY_LIMIT_MIB, "{peak_mib} MiB after the restart");
}
