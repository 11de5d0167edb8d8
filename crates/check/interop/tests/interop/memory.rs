//! The memory of members with a limit: under one large key, and under mixes of heavy clients.

mod heavy;

use mainstay_client::Client;
use mainstay_interop::{Directory, Kind, Start};
use mainstay_proto::etcdserverpb as pb;

use crate::patient;

const LIMIT_MIB: u64 = 192;
/// Puts of 1 MiB. Their entries alone would exceed the limit.
const PUTS: u64 = 200;

fn peak_mib(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("it runs");
    let kib = status.split_once("VmHWM:").and_then(|(_, rest)| rest.split_whitespace().next());
    kib.and_then(|kib| kib.parse::<u64>().ok()).expect("Linux tells it") >> 10
}

#[tokio::test]
async fn a_member_stays_within_its_limit_and_starts_again_within_it() {
    let directory = Directory::new("memory-limit");
    let start = Start::new(Kind::Ours, &directory.path().join("m.etcd"));
    let start = start.variable("GOMEMLIMIT", &format!("{LIMIT_MIB}MiB"));
    let member = start.run().expect("ours is there");
    let client = Client::connect(&member.endpoint(), &patient::options()).await.expect("connects");
    let put =
        pb::PutRequest { key: "k".into(), value: vec![7; 1 << 20].into(), ..Default::default() };
    for n in 1..=PUTS {
        let header = client.kv().put(put.clone()).await.expect("put").into_inner().header;
        if n % 20 == 0 {
            let revision = header.expect("a header").revision;
            let compaction = pb::CompactionRequest { revision, physical: true };
            client.kv().compact(compaction).await.expect("compacted");
        }
    }
    assert!(peak_mib(member.pid()) < LIMIT_MIB, "{} MiB", peak_mib(member.pid()));
    member.kill();
    let member = start.run().expect("ours is there");
    assert!(peak_mib(member.pid()) < LIMIT_MIB, "{} MiB after the start", peak_mib(member.pid()));
}
