//! Checks that members stay within their memory limit while one large key is rewritten, and under
//! mixes of heavy clients.

mod heavy;

use mainstay_client::Client;
use mainstay_interop::{EtcdKind, LaunchSpec, TestDirectory};
use mainstay_proto::etcdserverpb as pb;

use crate::long_timeouts;

const MEMORY_LIMIT_MIB: u64 = 192;
/// Number of 1 MiB puts. Their Raft entries alone would exceed the limit if they stayed in memory.
const PUT_COUNT: u64 = 200;

fn peak_rss_mib(pid: u32) -> u64 {
    let status =
        std::fs::read_to_string(format!("/proc/{pid}/status")).expect("the member is running");
    let field = status.split_once("VmHWM:").and_then(|(_, rest)| rest.split_whitespace().next());
    let peak_kib: u64 = field.and_then(|field| field.parse().ok()).expect("Linux reports VmHWM");
    peak_kib >> 10
}

#[tokio::test]
async fn member_stays_within_gomemlimit_during_large_puts_and_restart() {
    let directory = TestDirectory::new("memory-limit");
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"))
        .env("GOMEMLIMIT", &format!("{MEMORY_LIMIT_MIB}MiB"));
    let member = spec.run().expect("the Mainstay binary exists");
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
    let member = spec.run().expect("the Mainstay binary exists");
    let peak_mib = peak_rss_mib(member.pid());
    assert!(peak_mib < MEMORY_LIMIT_MIB, "{peak_mib} MiB after the restart");
}
