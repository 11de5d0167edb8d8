//! Compares Mainstay's `etcd grpc-proxy` with upstream's, and tests the features that it adds.

use std::io::Write as _;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use crate::ctl::{
    EtcdctlSession, EtcdctlStep, StepOutput, step, step_until_lines, step_with_input,
};
use crate::long_timeouts;
use mainstay_client::{Client, ClientOptions};
use mainstay_end_to_end::signal::Signal;
use mainstay_end_to_end::{
    EtcdKind, InteractiveProcess, LaunchSpec, StandaloneMember, TestDirectory, UpstreamBinary,
    free_ports, mainstay_binary, require_upstream_binary,
};
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::grpc::{GrpcClient, compressed_grpc_frame};
use mainstay_testing::{EtcdProcess, MemberPorts, TIMEOUT};
use pb::watch_request::RequestUnion;
use tokio::sync::mpsc::UnboundedSender;
use tokio_stream::wrappers::UnboundedReceiverStream;

/// A running `etcd grpc-proxy` and the address that it listens on.
pub(crate) struct ProxyProcess {
    process: EtcdProcess,
    pub(crate) address: String,
}

impl ProxyProcess {
    async fn connect(&self) -> Client {
        Client::connect(&self.address, &long_timeouts::options())
            .await
            .expect("the client connects")
    }
}

/// Starts a proxy and waits until it listens.
pub(crate) fn start_proxy(etcd: &Path, endpoints: &str, port: u16, flags: &[&str]) -> ProxyProcess {
    let address = format!("127.0.0.1:{port}");
    let mut command = Command::new(etcd);
    command
        .args(["grpc-proxy", "start", "--endpoints", endpoints, "--listen-addr", &address])
        .args(["--advertise-client-url", &address])
        .args(flags);

    let process = EtcdProcess::spawn(command);
    process.wait_for_log("started gRPC proxy");
    ProxyProcess { process, address }
}

pub(crate) fn start_mainstay_proxy(endpoints: &str, flags: &[&str]) -> ProxyProcess {
    start_proxy(&mainstay_binary("etcd"), endpoints, free_ports().client, flags)
}

/// Renews an existing lease. This is flaky through the upstream proxy, which drops a response that
/// arrives before it has counted the request. etcdctl then waits for a third of the TTL (see
/// `recvLoop` and `keepAliveLoop` in etcd's `grpcproxy/lease.go`).
const KEEP_ALIVE_COMMAND: &str = "lease keep-alive $LEASE --once";

/// Runs `steps` through the proxy of the binary `etcd`, in front of a new upstream member. Steps
/// whose command line is `bypass_line` go directly to the member.
fn run_through_proxy(
    etcd: &Path,
    etcdctl: &Path,
    ports: [MemberPorts; 2],
    steps: &[EtcdctlStep],
    bypass_line: Option<&str>,
) -> Vec<StepOutput> {
    let [member_ports, proxy_ports] = ports;
    let proxy_port = proxy_ports.client;
    let mut session = EtcdctlSession::new(etcdctl, EtcdKind::Upstream, member_ports);
    let proxy = start_proxy(etcd, &format!("127.0.0.1:{}", session.port()), proxy_port, &[]);
    let endpoints: &'static str = proxy.address.clone().leak();

    let mut outputs = Vec::new();
    for mut step in steps.iter().cloned() {
        if bypass_line != Some(&step.command_line) {
            step.env.push(("ETCDCTL_ENDPOINTS", endpoints));
        }
        outputs.push(session.run_step(&step));
    }
    outputs
}

#[test]
#[ignore = "needs upstream etcd"]
fn grpc_proxy_responses_match_upstream() {
    let upstream_etcd = require_upstream_binary(UpstreamBinary::Etcd);
    let etcdctl = require_upstream_binary(UpstreamBinary::Etcdctl);

    const TXN_INPUT: &str = "value(\"a\") = \"2\"\n\nput b 3\nget a\n\nput b 4\n\n";
    let steps = [
        step("put a 1 -w json"),
        step("get a --consistency s"),
        step("put a 2 --prev-kv"),
        step("get a --consistency s -w json"),
        step("get a --prefix -w fields"),
        step_with_input("txn -w json", TXN_INPUT),
        step_with_input("txn", TXN_INPUT),
        step("get b --consistency s"),
        step("del a --prev-kv"),
        step("get a --consistency s -w json"),
        step_until_lines("watch a --rev 1 --prefix --prev-kv", 13),
        step_until_lines("watch a --rev 6 -w json", 1),
        step("get"),
        step_with_input("put b", "from input"),
        step("lease grant 1000"),
        step("put l x --lease=$LEASE"),
        step("lease timetolive $LEASE --keys"),
        step(KEEP_ALIVE_COMMAND),
        step("lease revoke $LEASE"),
        step("lease keep-alive --once $LEASE"),
        step("get l -w json"),
        step("member list -w json"),
        step("lock name echo held"),
        step("compact 3"),
        step("get a --rev 1"),
        step("get b --rev 1 --consistency s"),
        step("role add r"),
        step("user list"),
        step("alarm list"),
    ];

    let ports = [free_ports(), free_ports()];
    let upstream_outputs =
        run_through_proxy(&upstream_etcd, &etcdctl, ports, &steps, Some(KEEP_ALIVE_COMMAND));
    let mainstay_outputs =
        run_through_proxy(&mainstay_binary("etcd"), &etcdctl, ports, &steps, None);
    for (upstream, mainstay) in upstream_outputs.iter().zip(&mainstay_outputs) {
        assert_eq!(mainstay, upstream);
    }
}

/// Both directions of a `Watch` RPC.
struct WatchStream {
    requests: UnboundedSender<pb::WatchRequest>,
    responses: tonic::Streaming<pb::WatchResponse>,
}

impl WatchStream {
    /// Opens a stream, and waits until a watcher for `key` has been created on it.
    async fn open(client: &Client, key: &str) -> WatchStream {
        let (requests, receiver) = tokio::sync::mpsc::unbounded_channel();
        let key = key.to_owned().into();
        let create_request = pb::WatchCreateRequest { key, ..Default::default() };
        let request_union = Some(RequestUnion::CreateRequest(create_request));
        requests.send(pb::WatchRequest { request_union }).expect("the channel is open");

        let response = client.watch().watch(UnboundedReceiverStream::new(receiver)).await;
        let mut watch =
            WatchStream { requests, responses: response.expect("the stream opens").into_inner() };
        assert!(watch.next().await.created);
        watch
    }

    async fn next(&mut self) -> pb::WatchResponse {
        let response = tokio::time::timeout(TIMEOUT, self.responses.message()).await;
        response.expect("no timeout").expect("the stream has no error").expect("the stream is open")
    }
}

/// Retries a put until it succeeds, and returns its revision.
async fn put(client: &Client, key: &str) -> i64 {
    let request = pb::PutRequest { key: key.to_owned().into(), ..Default::default() };
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match client.kv().put(request.clone()).await {
            Ok(response) => {
                return response.into_inner().header.expect("responses have a header").revision;
            }
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
    }
}

async fn read_proxy_metric(proxy: &ProxyProcess, name: &str) -> u64 {
    let options = long_timeouts::options();
    let text = mainstay_client::http_get(&proxy.address, &options, "/proxy/metrics")
        .await
        .expect("the request succeeds");
    let value = text.lines().find_map(|value| value.strip_prefix(name)?.strip_prefix(' '));
    value.unwrap_or_else(|| panic!("no {name} in {text}")).parse().expect("a number")
}

#[tokio::test]
async fn grpc_proxy_coalesces_watchers_and_resumes_after_member_restart() {
    let directory = TestDirectory::new("grpc-proxy-watch");
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"));
    let member = spec.run();
    let proxy = start_mainstay_proxy(&member.endpoint(), &[]);
    let client = Client::connect(&proxy.address, &long_timeouts::options())
        .await
        .expect("the client connects");

    let mut watches = Vec::new();
    for _ in 0..3 {
        watches.push(WatchStream::open(&client, "k").await);
    }
    assert_eq!(read_proxy_metric(&proxy, "etcd_grpc_proxy_watchers_coalescing_total").await, 2);

    let mut revisions = vec![put(&client, "k").await];
    member.kill();
    let member = spec.run();
    revisions.push(put(&client, "k").await);
    revisions.push(put(&client, "k").await);

    for watch in &mut watches {
        let mut event_revisions = Vec::new();
        while event_revisions.len() < revisions.len() {
            let events = watch.next().await.events;
            event_revisions.extend(
                events
                    .iter()
                    .map(|event| event.kv.as_ref().expect("events have a kv").mod_revision),
            );
        }
        assert_eq!(event_revisions, revisions);
    }

    // A progress response promises that all events up to its revision were delivered. The cluster
    // ignores the request until that is true, so repeat it, as Kubernetes does.
    let latest_revision = put(&client, "other").await;
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let request_union = Some(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
        watches[0].requests.send(pb::WatchRequest { request_union }).expect("the channel is open");
        let response = tokio::time::timeout(Duration::from_millis(100), watches[0].next()).await;
        if let Ok(response) = response {
            assert!(response.events.is_empty() && response.watch_id == -1, "{response:?}");
            if response.header.expect("responses have a header").revision >= latest_revision {
                break;
            }
        }
        assert!(Instant::now() < deadline, "progress never reached revision {latest_revision}");
    }

    member.stop();
}

#[tokio::test]
async fn grpc_proxy_responds_to_pipelined_watch_requests_in_order() {
    let directory = TestDirectory::new("grpc-proxy-order");
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"));
    let member = spec.run();
    let proxy = start_mainstay_proxy(&member.endpoint(), &[]);
    let client = Client::connect(&proxy.address, &long_timeouts::options())
        .await
        .expect("the client connects");
    let mut watch = WatchStream::open(&client, "k").await;

    let create_request = RequestUnion::CreateRequest(pb::WatchCreateRequest {
        key: "a".into(),
        watch_id: 7,
        ..Default::default()
    });
    let cancel_request = RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: 7 });
    // Only the first request has to wait for the cluster. The second has a duplicate watch ID, so
    // the proxy rejects it locally, but that response must not overtake the first.
    for request in [create_request.clone(), create_request, cancel_request] {
        watch
            .requests
            .send(pb::WatchRequest { request_union: Some(request) })
            .expect("the channel is open");
    }

    for expected in [(7, true, false), (-1, true, true), (7, false, true)] {
        let response = watch.next().await;
        assert_eq!((response.watch_id, response.created, response.canceled), expected);
    }
    member.stop();
}

#[tokio::test]
async fn grpc_proxy_serves_slow_watcher_without_loss_or_blocking_others() {
    let directory = TestDirectory::new("grpc-proxy-late");
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"));
    let member = spec.run();
    let proxy = start_mainstay_proxy(&member.endpoint(), &[]);
    let client = Client::connect(&proxy.address, &long_timeouts::options())
        .await
        .expect("the client connects");
    let slow_client = Client::connect(&proxy.address, &long_timeouts::options())
        .await
        .expect("the client connects");
    let mut slow_watch = WatchStream::open(&slow_client, "k").await;
    let mut fast_watch = WatchStream::open(&client, "k").await;

    // The events overflow both the slow client's flow-control window and its queue in the proxy.
    let value = bytes::Bytes::from(vec![7; 1 << 20]);
    let mut revisions = Vec::new();
    for _ in 0..32 {
        let key = "k".into();
        let value = value.clone();
        let request = pb::PutRequest { key, value, ..Default::default() };
        let response = client.kv().put(request).await.expect("the put succeeds").into_inner();
        revisions.push(response.header.expect("responses have a header").revision);
        let event = fast_watch.next().await.events.remove(0);
        assert_eq!(
            event.kv.expect("events have a kv").mod_revision,
            revisions[revisions.len() - 1]
        );
    }

    let mut event_revisions = Vec::new();
    while event_revisions.len() < revisions.len() {
        let events = slow_watch.next().await.events;
        event_revisions.extend(
            events.iter().map(|event| event.kv.as_ref().expect("events have a kv").mod_revision),
        );
    }
    assert_eq!(event_revisions, revisions);
}

fn read_member_gauge(member: &StandaloneMember, name: &str) -> u64 {
    let text = member.http_get("/metrics").expect("fetch the metrics");
    let value = text.lines().find_map(|value| value.strip_prefix(name)?.strip_prefix(' '));
    value.unwrap_or_else(|| panic!("no {name}")).parse().expect("a number")
}

/// Also checks that closing the stream cancels all of its watchers on the member.
#[tokio::test]
async fn grpc_proxy_restores_5000_watchers_after_member_restart() {
    const WATCHER_COUNT: usize = 5_000;
    let directory = TestDirectory::new("grpc-proxy-many");
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"));
    let member = spec.run();
    let proxy = start_mainstay_proxy(&member.endpoint(), &[]);
    let client = Client::connect(&proxy.address, &long_timeouts::options())
        .await
        .expect("the client connects");

    let mut watch = WatchStream::open(&client, "0").await;
    for n in 1..WATCHER_COUNT {
        let create_request =
            pb::WatchCreateRequest { key: n.to_string().into(), ..Default::default() };
        let request_union = Some(RequestUnion::CreateRequest(create_request));
        watch.requests.send(pb::WatchRequest { request_union }).expect("the channel is open");
    }
    for _ in 1..WATCHER_COUNT {
        assert!(watch.next().await.created);
    }

    member.kill();
    let member = spec.run();
    for n in [0, 1, WATCHER_COUNT / 2, WATCHER_COUNT - 1] {
        let revision = put(&client, &n.to_string()).await;
        let kv = watch.next().await.events.remove(0).kv.expect("events have a kv");
        assert_eq!((&kv.key[..], kv.mod_revision), (n.to_string().as_bytes(), revision));
    }

    let deadline = Instant::now() + TIMEOUT;
    while read_member_gauge(&member, "etcd_debugging_mvcc_watcher_total") != WATCHER_COUNT as u64 {
        assert!(Instant::now() < deadline, "the member never has {WATCHER_COUNT} watchers");
        tokio::time::sleep(Duration::from_millis(3)).await;
    }

    drop(watch);
    for name in ["etcd_debugging_mvcc_watcher_total", "etcd_debugging_mvcc_watch_stream_total"] {
        while read_member_gauge(&member, name) > 0 {
            assert!(Instant::now() < deadline, "{name} did not drop to zero");
            // The client's connection is driven by this thread, too, so yield to it.
            tokio::time::sleep(Duration::from_millis(3)).await;
        }
    }
    member.stop();
}

/// All clients share the proxy's connection to the member, and the member closes a connection that
/// floods it. The proxy must therefore not pass on one client's flood.
#[tokio::test]
async fn grpc_proxy_keeps_member_connection_during_client_flood() {
    const RENEWAL_COUNT: usize = 10_000;
    let directory = TestDirectory::new("grpc-proxy-manners");
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"));
    let member = spec.run();
    let ProxyProcess { process, address } = start_mainstay_proxy(&member.endpoint(), &[]);
    let canceling_client =
        Client::connect(&address, &long_timeouts::options()).await.expect("the client connects");
    let renewing_client =
        Client::connect(&address, &long_timeouts::options()).await.expect("the client connects");

    // Cancel calls after increasing delays, to catch them in every state. The proxy is allowed to
    // close this client's own connection.
    for yield_count in 0..60 {
        let mut calls = Vec::new();
        for _ in 0..200 {
            let mut kv = canceling_client.kv();
            let range = pb::RangeRequest { key: "k".into(), ..Default::default() };
            calls.push(tokio::spawn(async move { kv.range(range).await.map(drop) }));
        }
        for _ in 0..yield_count {
            tokio::task::yield_now().await;
        }
        for call in &calls {
            call.abort();
        }
    }

    // Queue thousands of renewals before reading any response.
    let grant = pb::LeaseGrantRequest { ttl: 600, id: 0 };
    let id = renewing_client
        .lease()
        .lease_grant(grant)
        .await
        .expect("the lease is granted")
        .into_inner()
        .id;
    let (requests, receiver) = tokio::sync::mpsc::unbounded_channel();
    for _ in 0..RENEWAL_COUNT {
        requests.send(pb::LeaseKeepAliveRequest { id }).expect("the channel is open");
    }
    let request_stream = UnboundedReceiverStream::new(receiver);
    let mut responses = renewing_client
        .lease()
        .lease_keep_alive(request_stream)
        .await
        .expect("the stream opens")
        .into_inner();
    for _ in 0..RENEWAL_COUNT {
        let result = tokio::time::timeout(TIMEOUT, responses.message()).await.expect("no timeout");
        let response = result.expect("the stream has no error").expect("the stream is open");
        assert_eq!(response.ttl, 600);
    }

    process.stop();
    let log = process.log();
    assert!(!log.contains("lost the connection to a member"), "{log}");
}

#[tokio::test]
async fn grpc_proxy_keeps_connection_to_paused_member_when_calls_time_out() {
    let directory = TestDirectory::new("grpc-proxy-pause");
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"));
    let member = spec.run();
    let ProxyProcess { process, address } = start_mainstay_proxy(&member.endpoint(), &[]);
    let client =
        Client::connect(&address, &long_timeouts::options()).await.expect("the client connects");
    put(&client, "k").await;

    mainstay_end_to_end::signal::send(member.pid(), Signal::STOP);
    // The proxy delays resetting the streams of canceled calls. Four batches of calls outlast that
    // delay, so some resets are sent while the member is paused.
    for _ in 0..4 {
        let mut calls = tokio::task::JoinSet::new();
        for _ in 0..15 {
            let mut kv = client.kv();
            let range = pb::RangeRequest { key: "k".into(), ..Default::default() };
            let timeout = std::time::Duration::from_millis(150);
            calls
                .spawn(async move { tokio::time::timeout(timeout, kv.range(range)).await.is_ok() });
        }
        calls.join_all().await;
    }

    mainstay_end_to_end::signal::send(member.pid(), Signal::CONT);
    put(
        &Client::connect(&address, &long_timeouts::options()).await.expect("the client connects"),
        "k",
    )
    .await;
    process.stop();
    let log = process.log();
    assert!(!log.contains("lost the connection to a member"), "{log}");
}

/// Sends one gzip-compressed request. Returns the gRPC status code if the call is rejected, or
/// `None` if a response message arrives.
async fn send_gzip_request(
    address: &str,
    path: &str,
    message: &impl mainstay_proto::Message,
) -> Option<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
    encoder.write_all(&message.encode_to_vec()).expect("writing to a Vec cannot fail");
    let payload = encoder.finish().expect("writing to a Vec cannot fail");

    let client = GrpcClient::connect(address).await;
    let mut request = client.request(path);
    request.headers_mut().insert("grpc-encoding", "gzip".parse().expect("a valid value"));
    let mut call = client.open_stream(request).await;
    call.request_stream.send_data(compressed_grpc_frame(&payload), true).expect("send the request");

    if tokio::time::timeout(TIMEOUT, call.next()).await.expect("no timeout").is_some() {
        return None;
    }
    call.read_to_end().await.code
}

#[tokio::test]
async fn grpc_proxy_and_member_both_reject_gzip_bombs() {
    const WATCH_PATH: &str = "/etcdserverpb.Watch/Watch";
    let directory = TestDirectory::new("grpc-proxy-gzip");
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"));
    let member = spec.run();
    let proxy = start_mainstay_proxy(&member.endpoint(), &[]);

    let watch_request = |key_len| {
        let create_request =
            pb::WatchCreateRequest { key: vec![1; key_len].into(), ..Default::default() };
        pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create_request)) }
    };
    let range = pb::RangeRequest { key: vec![1; 10_000].into(), ..Default::default() };
    let resource_exhausted = Some(8);
    let gzip_bomb = pb::RangeRequest { key: vec![1; 10 << 20].into(), ..Default::default() };

    for address in [&member.endpoint(), &proxy.address] {
        assert_eq!(send_gzip_request(address, "/etcdserverpb.KV/Range", &range).await, None);
        assert_eq!(send_gzip_request(address, WATCH_PATH, &watch_request(100)).await, None);
        assert_eq!(send_gzip_request(address, WATCH_PATH, &watch_request(10_000)).await, None);
        assert_eq!(
            send_gzip_request(address, "/etcdserverpb.KV/Range", &gzip_bomb).await,
            resource_exhausted
        );
    }
}

#[tokio::test]
async fn grpc_proxy_queues_large_puts_that_exceed_its_memory() {
    let directory = TestDirectory::new("grpc-proxy-puts");
    let member = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd")).run();

    // With a namespace, the proxy encodes each request again.
    for namespace in ["--namespace=", "--namespace=n/"] {
        let flags = ["--limits=memory-bytes=64MiB", namespace];
        let proxy = start_mainstay_proxy(&member.endpoint(), &flags);
        let client = proxy.connect().await;

        let mut puts = tokio::task::JoinSet::new();
        for _ in 0..80 {
            let mut kv = proxy.connect().await.kv();
            let value = vec![0; 1 << 20].into();
            let request = pb::PutRequest { key: "k".into(), value, ..Default::default() };
            puts.spawn(async move { kv.put(request).await });
        }
        for result in puts.join_all().await {
            assert!(result.is_ok(), "{namespace}: {result:?}\n{}", proxy.process.log());
        }

        let range = pb::RangeRequest { key: "k".into(), ..Default::default() };
        client.kv().range(range).await.expect("the large response fits");
    }
}

#[tokio::test]
async fn grpc_proxy_rejects_streams_that_exceed_its_memory_and_serves_other_clients() {
    let directory = TestDirectory::new("grpc-proxy-streams");
    let member = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd")).run();
    let proxy = start_mainstay_proxy(&member.endpoint(), &["--limits=memory-bytes=32MiB"]);
    let client = proxy.connect().await;
    let other_client = proxy.connect().await;

    let mut streams = Vec::new();
    let rejection = loop {
        match client.watch().watch(tokio_stream::pending::<pb::WatchRequest>()).await {
            Ok(stream) => streams.push(stream),
            Err(status) => break status,
        }
    };
    assert!(streams.len() > 500 && rejection.message().contains("memory-bytes"), "{rejection}");
    put(&other_client, "served").await;
    WatchStream::open(&other_client, "a").await;

    let metrics =
        mainstay_client::http_get(&proxy.address, &long_timeouts::options(), "/proxy/metrics")
            .await
            .expect("the request succeeds");
    assert!(metrics.contains("mainstay_refusals_total{reason=\"memory-bytes\"} 1\n"), "{metrics}");
}

#[test]
fn grpc_proxy_namespace_applies_to_locks_and_elections() {
    let directory = TestDirectory::new("grpc-proxy-lock");
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"));
    let member = spec.run();
    let proxy = start_mainstay_proxy(&member.endpoint(), &["--namespace=n/"]);
    let spawn_etcdctl = |endpoint: &str, line: &str| {
        let mut command = long_timeouts::etcdctl(mainstay_binary("etcdctl"));
        InteractiveProcess::start(command.args(["--endpoints", endpoint]).args(line.split(' ')))
    };

    for line in ["lock --ttl=600 job", "elect chief me"] {
        let etcdctl_process = spawn_etcdctl(&proxy.address, line);
        let key = etcdctl_process.next_stdout_line();
        let name = key.split('/').next().expect("a name");
        assert_eq!(
            spawn_etcdctl(&proxy.address, &format!("elect --listen {name}")).next_stdout_line(),
            key
        );
        assert_eq!(
            spawn_etcdctl(&member.endpoint(), &format!("get n/{key}")).next_stdout_line(),
            format!("n/{key}")
        );
    }
}

#[tokio::test]
async fn grpc_proxy_namespace_hides_other_keys() {
    let directory = TestDirectory::new("grpc-proxy-namespace");
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"));
    let member = spec.run();
    let proxy = start_mainstay_proxy(&member.endpoint(), &["--namespace=n/"]);
    let options = long_timeouts::options();
    let proxy_client =
        Client::connect(&proxy.address, &options).await.expect("the client connects");
    let direct_client =
        Client::connect(&member.endpoint(), &options).await.expect("the client connects");

    put(&direct_client, "a").await;
    put(&direct_client, "o").await;
    let mut watch = WatchStream::open(&proxy_client, "k").await;
    put(&proxy_client, "k").await;

    let full_range =
        || pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let into_keys = |response: Result<tonic::Response<pb::RangeResponse>, tonic::Status>| {
        let kvs = response.expect("the request succeeds").into_inner().kvs;
        kvs.into_iter().map(|kv| kv.key).collect::<Vec<_>>()
    };
    assert_eq!(into_keys(direct_client.kv().range(full_range()).await), ["a", "n/k", "o"]);
    assert_eq!(into_keys(proxy_client.kv().range(full_range()).await), ["k"]);
    let event = watch.next().await.events.remove(0);
    assert_eq!(event.kv.expect("events have a kv").key, "k");

    let delete = pb::DeleteRangeRequest { key: "\0".into(), range_end: "\0".into(), prev_kv: true };
    let delete_response =
        proxy_client.kv().delete_range(delete).await.expect("the request succeeds").into_inner();
    assert_eq!((delete_response.deleted, &delete_response.prev_kvs[0].key[..]), (1, &b"k"[..]));
    assert_eq!(into_keys(direct_client.kv().range(full_range()).await), ["a", "o"]);

    let error =
        proxy_client.kv().range(pb::RangeRequest::default()).await.expect_err("the key is missing");
    assert_eq!(error.message(), "etcdserver: key is not provided");
}

/// Creates the users `root`, `alice` (who may read `a`) and `bob`, and enables authentication.
async fn set_up_users(client: &Client) {
    let mut auth = client.auth();
    for name in ["root", "alice", "bob"] {
        let name = name.to_owned();
        let password = "canary".to_owned();
        let request = pb::AuthUserAddRequest { name, password, ..Default::default() };
        auth.user_add(request).await.expect("add the user");
    }

    let role_name = "readers".to_owned();
    auth.role_add(pb::AuthRoleAddRequest { name: role_name.clone() })
        .await
        .expect("set up the role");
    let perm = Some(mainstay_proto::authpb::Permission { key: "a".into(), ..Default::default() });
    auth.role_grant_permission(pb::AuthRoleGrantPermissionRequest {
        name: role_name.clone(),
        perm,
    })
    .await
    .expect("grant the permission");
    for (user, role) in [("root", "root".to_owned()), ("alice", role_name)] {
        let user = user.to_owned();
        auth.user_grant_role(pb::AuthUserGrantRoleRequest { user, role })
            .await
            .expect("set up the role");
    }

    auth.auth_enable(pb::AuthEnableRequest {}).await.expect("enable authentication");
}

#[tokio::test]
async fn grpc_proxy_cache_is_not_shared_between_users() {
    let directory = TestDirectory::new("grpc-proxy-auth");
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"))
        .flag("--bcrypt-cost=4");
    let member = spec.run();
    let proxy = start_mainstay_proxy(&member.endpoint(), &[]);
    let anonymous_client = Client::connect(&proxy.address, &long_timeouts::options())
        .await
        .expect("the client connects");
    put(&anonymous_client, "a").await;
    set_up_users(&anonymous_client).await;

    let options_for = |user: &str| {
        let user = user.to_owned();
        let password = "canary".to_owned();
        let login = Some(mainstay_client::ClientCredentials::Password { user, password });
        ClientOptions { credentials: login, ..long_timeouts::options() }
    };
    let alice =
        Client::connect(&proxy.address, &options_for("alice")).await.expect("the client connects");
    let bob =
        Client::connect(&proxy.address, &options_for("bob")).await.expect("the client connects");

    let range = pb::RangeRequest { key: "a".into(), serializable: true, ..Default::default() };
    let deadline = Instant::now() + TIMEOUT;
    while read_proxy_metric(&proxy, "etcd_grpc_proxy_cache_hits_total").await == 0 {
        alice.kv().range(range.clone()).await.expect("alice has permission");
        alice.kv().range(range.clone()).await.expect("alice has permission");
        assert!(Instant::now() < deadline, "the response was never cached");
    }

    let error = bob.kv().range(range.clone()).await.expect_err("bob lacks permission");
    assert_eq!(error.message(), "etcdserver: permission denied");
    let error = anonymous_client.kv().range(range).await.expect_err("a login is required");
    assert_eq!(error.message(), "etcdserver: user name is empty");

    let health =
        mainstay_client::http_get(&proxy.address, &long_timeouts::options(), "/health").await;
    assert_eq!(health.expect("the request succeeds"), r#"{"health":"true","reason":""}"#);
}

#[tokio::test]
async fn grpc_proxy_registers_in_member_list_until_shutdown() {
    let directory = TestDirectory::new("grpc-proxy-registry");
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"));
    let member: StandaloneMember = spec.run();
    let flags = ["--resolver-prefix=___proxies", "--resolver-ttl=600"];
    let first_proxy = start_mainstay_proxy(&member.endpoint(), &flags);
    let second_proxy = start_mainstay_proxy(&member.endpoint(), &flags);
    let client = Client::connect(&first_proxy.address, &long_timeouts::options())
        .await
        .expect("the client connects");

    let mut expected_urls = vec![first_proxy.address.clone(), second_proxy.address.clone()];
    expected_urls.sort();
    let wait_for_urls = async |expected_urls: &[String]| {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let response = client.cluster().member_list(pb::MemberListRequest::default()).await;
            let members = response.expect("the request succeeds").into_inner().members;
            let mut urls: Vec<String> =
                members.into_iter().flat_map(|member| member.client_ur_ls).collect();
            urls.sort();
            if urls == expected_urls {
                return;
            }
            assert!(Instant::now() < deadline, "expected {expected_urls:?}, got {urls:?}");
            tokio::time::sleep(Duration::from_millis(3)).await;
        }
    };
    wait_for_urls(&expected_urls).await;

    second_proxy.process.stop();
    // A proxy waits only one second for its lease to be revoked, and otherwise logs a warning.
    let log = second_proxy.process.log();
    if mainstay_testing::is_soak() || !log.contains("stays listed") {
        wait_for_urls(std::slice::from_ref(&first_proxy.address)).await;
    }

    // Once the member is gone, the proxy cannot revoke its lease, and must log the error.
    drop((client, member));
    first_proxy.process.stop();
    let log = first_proxy.process.log();
    let warning = log.lines().find(|line| line.contains("stays listed"));
    assert!(warning.is_some_and(|line| line.contains(r#""error":"#)), "{log}");
}
