//! Checks that the memory budget refuses nothing, and delays no light client, while memory is free.

use std::fs;

use mainstay_client::Client;
use mainstay_end_to_end::{
    EtcdKind, LaunchSpec, StandaloneMember, TestDirectory, create_data_dir_on_volume,
    unshare_command,
};
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::ca::replace_file;
use mainstay_testing::{EtcdProcess, TIMEOUT, http, until};
use mainstay_types::limits::PROPOSAL_WINDOW_BYTES;
use tokio::task::JoinSet;

use super::support::{
    anonymous_mib, connect, get_request, preload_for_16_shards, put_request, raise_descriptor_limit,
};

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
        let member = spec.run();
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
#[ignore = "needs root"]
async fn puts_during_disk_stall_wait_and_succeed() {
    const PUT_COUNT: usize = 3_000;
    let directory = TestDirectory::new("stalled-puts");
    let spec = member_spec(&directory).flag(LIMIT_FLAG);
    let volume = create_data_dir_on_volume(&spec.data_dir);
    let member = spec.run();
    let client = connect(&member.endpoint()).await;
    let hang = volume.hang_until_dropped();

    let mut puts = JoinSet::new();
    for n in 0..PUT_COUNT {
        let mut kv = client.kv();
        puts.spawn(async move { kv.put(put_request(format!("k{n}"), 8_000, false)).await });
    }
    until("the member has read every put", || {
        let result = puts.try_join_next();
        assert!(result.is_none(), "a put finished during the stall: {result:?}");
        has_received_puts(&member, PUT_COUNT)
    });

    drop(hang);
    for result in puts.join_all().await {
        result.expect("the put succeeds");
    }
}

/// Revisions show the order of the writes, whatever the speed of the machine.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn light_client_overtakes_puts_that_wait_for_proposal_window() {
    const VALUE_BYTES: usize = 1_000_000;
    const PUTS_PER_WINDOW: usize = PROPOSAL_WINDOW_BYTES as usize / VALUE_BYTES;
    const PUT_COUNT: usize = 3 * PUTS_PER_WINDOW;
    let directory = TestDirectory::new("light-client");
    let spec = member_spec(&directory);
    let volume = create_data_dir_on_volume(&spec.data_dir);
    let member = spec.run();
    let heavy_client = connect(&member.endpoint()).await;
    let light_client = connect(&member.endpoint()).await;
    let hang = volume.hang_until_dropped();

    let mut large_puts = JoinSet::new();
    for _ in 0..PUT_COUNT {
        let mut kv = heavy_client.kv();
        large_puts.spawn(async move { kv.put(put_request("k".into(), VALUE_BYTES, false)).await });
    }
    until("the member has read the large puts", || has_received_puts(&member, PUT_COUNT));
    let mut kv = light_client.kv();
    let small_put = tokio::spawn(async move { kv.put(put_request("k".into(), 600, false)).await });
    until("the member has read the small put", || has_received_puts(&member, PUT_COUNT + 1));

    drop(hang);
    let response = small_put.await.unwrap().expect("the small put succeeds").into_inner();
    let revision = response.header.expect("a header").revision;
    assert!(revision < 2 * PUTS_PER_WINDOW as i64, "the small put has revision {revision}");
}

fn has_received_puts(member: &StandaloneMember, count: usize) -> bool {
    member.http_get("/metrics").expect("the member serves metrics").lines().any(|line| {
        line.starts_with("grpc_server_msg_received_total{grpc_method=\"Put\"")
            && line.ends_with(&format!(" {count}"))
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_shards_return_freed_memory() {
    let directory = TestDirectory::new("idle-shards");
    let spec = member_spec(&directory)
        .flag(LIMIT_FLAG)
        .flag("--snapshot-catchup-entries=1")
        .with_development_binary()
        .env("LD_PRELOAD", &preload_for_16_shards(&directory));
    let member = spec.run();
    let used_mib = || anonymous_mib(member.pid()).expect("the member is running");
    let initial_mib = used_mib();

    let mut clients = Vec::new();
    for _ in 0..16 {
        clients.push(connect_and_read(member.endpoint()).await);
    }
    assert!(has_thread(member.pid(), "shard-15"), "16 shards need a dynamically linked binary");

    let mut puts = JoinSet::new();
    for client in &clients {
        for value_len in (100_000..500_000).step_by(50_000) {
            let mut kv = client.kv();
            puts.spawn(async move { kv.put(put_request("k".into(), value_len, false)).await });
        }
    }
    for result in puts.join_all().await {
        result.expect("the put succeeds");
    }
    // These push the large entries out of Raft's memory.
    for _ in 0..110 {
        clients[0].kv().put(put_request("k".into(), 1, false)).await.expect("the put succeeds");
    }

    until("the memory is returned", || used_mib() < initial_mib + 40);
}

fn has_thread(pid: u32, name: &str) -> bool {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).expect("the member is running");
    threads
        .flatten()
        .filter_map(|thread| fs::read_to_string(thread.path().join("comm")).ok())
        .any(|thread_name| thread_name.trim() == name)
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_put_leaves_no_data_on_connection_with_open_watch() {
    let directory = TestDirectory::new("refused-put");
    let member = member_spec(&directory).flag("--max-request-bytes=1000").run();
    let client = connect_and_read(member.endpoint()).await;
    let requests = tokio_stream::StreamExt::chain(
        tokio_stream::once(pb::WatchRequest {
            request_union: Some(pb::watch_request::RequestUnion::CreateRequest(
                pb::WatchCreateRequest::default(),
            )),
        }),
        tokio_stream::pending(),
    );
    let _watch = client.watch().watch(requests).await.expect("the stream opens");

    for _ in 0..20 {
        let result = client.kv().put(put_request("k".into(), 1_500_000, false)).await;
        assert_eq!(result.unwrap_err().code(), tonic::Code::ResourceExhausted);
    }
    until("no data counts as incoming", || {
        let metrics = member.http_get("/metrics").expect("the member serves metrics");
        metrics.contains("mainstay_memory_bytes{account=\"incoming\"} 0\n")
    });
}

/// The member sees ordinary files in place of its cgroup, because containers rarely may create one.
#[test]
#[ignore = "needs namespaces"]
fn raised_cgroup_limit_takes_effect_without_restart() {
    let mut command = unshare_command(&["--mount"]);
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
    let member_command = spec.command();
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
