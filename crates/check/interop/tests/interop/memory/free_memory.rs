//! Checks that the memory budget refuses nothing while memory is free.

use std::fs;

use mainstay_client::Client;
use mainstay_interop::{EtcdKind, LaunchSpec, TestDirectory, unshare_command};
use mainstay_testing::ca::replace_file;
use mainstay_testing::{EtcdProcess, TIMEOUT, http, until};
use tokio::task::JoinSet;

use super::support::{connect, get_request, put_request, raise_descriptor_limit};
use crate::fault::SyscallFault;

const LIMIT_FLAG: &str = "--limits=memory-bytes=256MiB";

fn member_spec(directory: &TestDirectory) -> LaunchSpec {
    // The request timeout grows with the election timeout, and must outlast a stalled disk.
    LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"))
        .flag("--election-timeout=50000")
}

async fn connect_and_read(endpoint: String) -> Client {
    let client = connect(&endpoint).await;
    client.kv().range(get_request("k")).await.expect("the range succeeds");
    client
}

#[tokio::test]
async fn idle_connections_do_not_lock_out_new_clients() {
    const CONNECTION_COUNT: usize = 2_100;
    raise_descriptor_limit();
    let directory = TestDirectory::new("idle-connections");
    // The connections need more than `GOMEMLIMIT`, which never makes upstream etcd refuse a client.
    let spec = member_spec(&directory);
    for spec in [spec.clone().flag(LIMIT_FLAG), spec.env("GOMEMLIMIT", "32MiB")] {
        let member = spec.run().expect("Mainstay is built");
        let mut clients = Vec::new();
        let connect_all = async {
            while clients.len() < CONNECTION_COUNT {
                let batch: JoinSet<_> =
                    (0..100).map(|_| connect_and_read(member.endpoint())).collect();
                clients.extend(batch.join_all().await);
            }
        };
        let result = tokio::time::timeout(TIMEOUT, connect_all).await;
        assert!(result.is_ok(), "only {} connections were served", clients.len());

        let descriptors = fs::read_dir(format!("/proc/{}/fd", member.pid()));
        let descriptor_count = descriptors.expect("the member is running").count();
        assert!(descriptor_count > CONNECTION_COUNT, "idle connections were closed");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn puts_during_disk_stall_wait_and_succeed() {
    const PUT_COUNT: usize = 3_000;
    let directory = TestDirectory::new("stalled-puts");
    let member = member_spec(&directory).flag(LIMIT_FLAG).run().expect("Mainstay is built");
    let client = connect(&member.endpoint()).await;
    let Some(stall) = SyscallFault::stall_syncs(member.pid()) else { return };

    let mut puts = JoinSet::new();
    for n in 0..PUT_COUNT {
        let mut kv = client.kv();
        puts.spawn(async move { kv.put(put_request(format!("k{n}"), 8_000, false)).await });
    }
    until("the member has read every put", || {
        let result = puts.try_join_next();
        assert!(result.is_none(), "a put finished during the stall: {result:?}");
        member.http_get("/metrics").expect("the member serves metrics").lines().any(|line| {
            line.starts_with("grpc_server_msg_received_total{grpc_method=\"Put\"")
                && line.ends_with(&format!(" {PUT_COUNT}"))
        })
    });

    drop(stall);
    for result in puts.join_all().await {
        result.expect("the put succeeds");
    }
}

/// The member sees ordinary files in place of its cgroup, because containers rarely may create one.
#[test]
fn raised_cgroup_limit_takes_effect_without_restart() {
    let Some(mut command) = unshare_command(&["--mount"]) else { return };
    let directory = TestDirectory::new("raised-limit");
    let cgroup_root = directory.path().join("cgroup");
    fs::create_dir_all(cgroup_root.join("memory")).expect("the directory is writable");
    let set_limit = |bytes: u64| {
        for file in ["memory.max", "memory/memory.limit_in_bytes"] {
            replace_file(&cgroup_root, file, bytes.to_string());
        }
    };
    set_limit(96 << 20);

    let spec = member_spec(&directory);
    let member_command = spec.command().expect("Mainstay is built");
    command
        .args(["sh", "-c", r#"mount --bind "$0" /sys/fs/cgroup && exec "$@""#])
        .arg(&cgroup_root)
        .arg(member_command.get_program())
        .args(member_command.get_args());
    let member = EtcdProcess::spawn(command);
    let endpoint = format!("127.0.0.1:{}", spec.ports.client);
    member.wait_healthy(&endpoint);

    let http_client = http::TestHttpClient::tcp(&endpoint, TIMEOUT);
    let read_budget_mib = || {
        let metrics = http_client.request("GET", "/metrics", &[], b"").expect("a response").text();
        let value =
            metrics.lines().find_map(|line| line.strip_prefix("mainstay_memory_budget_bytes "));
        value.expect("the metric exists").parse::<f64>().expect("a number") as u64 >> 20
    };
    assert_eq!(read_budget_mib(), 78);

    set_limit(2 << 30);
    member.wait_until("the budget has grown", || read_budget_mib() == 1664);
}
