//! Our `etcd grpc-proxy` compared with the real one, and the functions that only ours has.

use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use crate::ctl::{Session, Step, StepOutput, step, step_until_lines, step_with_input};
use crate::patient;
use mainstay_client::{Client, Options};
use mainstay_interop::signal::Signal;
use mainstay_interop::{
    Directory, InteractiveProcess, Kind, Member, RealProgram, Start, free_ports, our_program,
    real_program,
};
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::TIMEOUT;
use pb::watch_request::RequestUnion;
use tokio::sync::mpsc::UnboundedSender;
use tokio_stream::wrappers::UnboundedReceiverStream;

/// Running proxy.
struct Proxy {
    running: InteractiveProcess,
    address: String,
}

/// Starts a proxy and waits until it listens.
fn proxy(etcd: &Path, endpoints: &str, port: u16, flags: &[&str]) -> Proxy {
    let address = format!("127.0.0.1:{port}");
    let mut command = Command::new(etcd);
    command
        .args(["grpc-proxy", "start", "--endpoints", endpoints, "--listen-addr", &address])
        .args(["--advertise-client-url", &address])
        .args(flags)
        .stdin(Stdio::null());
    let running = InteractiveProcess::start(&mut command);
    while !running.error().contains("started gRPC proxy") {}
    Proxy { running, address }
}

fn ours(endpoints: &str, flags: &[&str]) -> Proxy {
    proxy(&our_program("etcd"), endpoints, free_ports().0, flags)
}

/// Renewal of a lease that exists. The real proxy drops the response if that arrives before the
/// proxy has counted the request, and etcdctl then waits for a third of the lease's time (etcd,
/// `recvLoop` and `keepAliveLoop` of `grpcproxy/lease.go`).
const RENEWAL: &str = "lease keep-alive $LEASE --once";

/// Runs the steps through a proxy of this program, in front of a new real etcd. Steps with the line
/// `direct` go to the member.
fn run_through_proxy(
    etcd: &Path,
    ctl: &Path,
    ports: [(u16, u16); 2],
    steps: &[Step],
    direct: Option<&str>,
) -> Option<Vec<StepOutput>> {
    let mut session = Session::new(ctl, Kind::Real, ports[0])?;
    let proxy = proxy(etcd, &format!("127.0.0.1:{}", ports[0].0), ports[1].0, &[]);
    let endpoints: &'static str = proxy.address.clone().leak();
    let steps = steps.iter().cloned().map(|mut step| {
        if direct != Some(&step.line) {
            step.env.push(("ETCDCTL_ENDPOINTS", endpoints));
        }
        step
    });
    Some(steps.map(|step| session.step(&step)).collect())
}

#[test]
fn etcdctl_is_told_what_the_real_proxy_tells_it() {
    let (Some(real), Some(ctl)) =
        (real_program(RealProgram::Etcd), real_program(RealProgram::Etcdctl))
    else {
        return;
    };
    const TXN: &str = "value(\"a\") = \"2\"\n\nput b 3\nget a\n\nput b 4\n\n";
    let steps = [
        step("put a 1 -w json"),
        step("get a --consistency s"),
        step("put a 2 --prev-kv"),
        step("get a --consistency s -w json"),
        step("get a --prefix -w fields"),
        step_with_input("txn -w json", TXN),
        step_with_input("txn", TXN),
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
        step(RENEWAL),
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
    let Some(wanted) = run_through_proxy(&real, &ctl, ports, &steps, Some(RENEWAL)) else { return };
    let got = run_through_proxy(&our_program("etcd"), &ctl, ports, &steps, None)
        .expect("ours is never missing");
    for (wanted, got) in wanted.iter().zip(&got) {
        assert_eq!(got, wanted);
    }
}

/// Watch stream, and the channel for its requests.
struct Watch {
    requests: UnboundedSender<pb::WatchRequest>,
    responses: tonic::Streaming<pb::WatchResponse>,
}

impl Watch {
    async fn begin(client: &Client, key: &str) -> Watch {
        let (asks, asked) = tokio::sync::mpsc::unbounded_channel();
        let key = key.to_owned().into();
        let create = pb::WatchCreateRequest { key, ..Default::default() };
        let request_union = Some(RequestUnion::CreateRequest(create));
        asks.send(pb::WatchRequest { request_union }).expect("nobody has closed it");
        let answers = client.watch().watch(UnboundedReceiverStream::new(asked)).await;
        let mut watch =
            Watch { requests: asks, responses: answers.expect("a stream").into_inner() };
        assert!(watch.next().await.created);
        watch
    }

    async fn next(&mut self) -> pb::WatchResponse {
        let answer = tokio::time::timeout(TIMEOUT, self.responses.message()).await;
        answer.expect("in time").expect("the stream goes on").expect("the stream goes on")
    }
}

async fn put(client: &Client, key: &str) -> i64 {
    let request = pb::PutRequest { key: key.to_owned().into(), ..Default::default() };
    let end = Instant::now() + TIMEOUT;
    loop {
        match client.kv().put(request.clone()).await {
            Ok(answer) => return answer.into_inner().header.expect("always").revision,
            Err(error) => assert!(Instant::now() < end, "{error}"),
        }
    }
}

async fn metric(proxy: &Proxy, name: &str) -> u64 {
    let options = patient::options();
    let text = mainstay_client::http_get(&proxy.address, &options, "/proxy/metrics").await;
    let text = text.expect("an answer");
    let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line.unwrap_or_else(|| panic!("no {name} in {text}")).parse().expect("a number")
}

#[tokio::test]
async fn watchers_share_a_watch_and_outlive_the_member_behind_it() {
    let directory = Directory::new("grpc-proxy-watch");
    let start = Start::new(Kind::Ours, &directory.path().join("m.etcd"));
    let member = start.run().expect("ours is never missing");
    let proxy = ours(&member.endpoint(), &[]);
    let client = Client::connect(&proxy.address, &patient::options()).await.expect("it listens");
    let mut watches = Vec::new();
    for _ in 0..3 {
        watches.push(Watch::begin(&client, "k").await);
    }
    assert_eq!(metric(&proxy, "etcd_grpc_proxy_watchers_coalescing_total").await, 2);
    let mut revisions = vec![put(&client, "k").await];
    member.kill();
    let member = start.run().expect("ours is never missing");
    revisions.push(put(&client, "k").await);
    revisions.push(put(&client, "k").await);
    for watch in &mut watches {
        let mut seen = Vec::new();
        while seen.len() < revisions.len() {
            let events = watch.next().await.events;
            seen.extend(events.iter().map(|event| event.kv.as_ref().expect("a key").mod_revision));
        }
        assert_eq!(seen, revisions);
    }
    // The progress response means that all events up to this revision have arrived. The cluster
    // replies only then, so the request is repeated, as Kubernetes does.
    let newest = put(&client, "other").await;
    let end = Instant::now() + TIMEOUT;
    loop {
        let request_union = Some(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
        watches[0].requests.send(pb::WatchRequest { request_union }).expect("it is open");
        let answer = tokio::time::timeout(Duration::from_millis(100), watches[0].next()).await;
        if let Ok(answer) = answer {
            assert!(answer.events.is_empty() && answer.watch_id == -1, "{answer:?}");
            if answer.header.expect("always").revision >= newest {
                break;
            }
        }
        assert!(Instant::now() < end, "it never says {newest}");
    }
    member.stop();
}

#[tokio::test]
async fn requests_that_are_sent_together_are_answered_in_their_order() {
    let directory = Directory::new("grpc-proxy-order");
    let start = Start::new(Kind::Ours, &directory.path().join("m.etcd"));
    let member = start.run().expect("ours is never missing");
    let proxy = ours(&member.endpoint(), &[]);
    let client = Client::connect(&proxy.address, &patient::options()).await.expect("it listens");
    let mut watch = Watch::begin(&client, "k").await;
    let create = pb::WatchCreateRequest { key: "a".into(), watch_id: 7, ..Default::default() };
    let create = RequestUnion::CreateRequest(create);
    let cancel = RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: 7 });
    // Only the first request needs the cluster. The second one has an id that is in use.
    for request in [create.clone(), create, cancel] {
        watch.requests.send(pb::WatchRequest { request_union: Some(request) }).expect("it is open");
    }
    for expected in [(7, true, false), (-1, true, true), (7, false, true)] {
        let answer = watch.next().await;
        assert_eq!((answer.watch_id, answer.created, answer.canceled), expected);
    }
    member.stop();
}

#[tokio::test]
async fn slow_watchers_miss_nothing_and_delay_no_others() {
    let directory = Directory::new("grpc-proxy-late");
    let start = Start::new(Kind::Ours, &directory.path().join("m.etcd"));
    let member = start.run().expect("ours is never missing");
    let proxy = ours(&member.endpoint(), &[]);
    let client = Client::connect(&proxy.address, &patient::options()).await.expect("it listens");
    let late = Client::connect(&proxy.address, &patient::options()).await.expect("it listens");
    let mut late = Watch::begin(&late, "k").await;
    let mut prompt = Watch::begin(&client, "k").await;
    // The events exceed the client's window and the proxy's queue for this client.
    let value = bytes::Bytes::from(vec![7; 1 << 20]);
    let mut revisions = Vec::new();
    for _ in 0..32 {
        let key = "k".into();
        let value = value.clone();
        let put = pb::PutRequest { key, value, ..Default::default() };
        let answer = client.kv().put(put).await.expect("put").into_inner();
        revisions.push(answer.header.expect("always").revision);
        let event = prompt.next().await.events.remove(0);
        assert_eq!(event.kv.expect("a key").mod_revision, revisions[revisions.len() - 1]);
    }
    let mut seen = Vec::new();
    while seen.len() < revisions.len() {
        let events = late.next().await.events;
        seen.extend(events.iter().map(|event| event.kv.as_ref().expect("a key").mod_revision));
    }
    assert_eq!(seen, revisions);
}

/// Returns the value of a member's gauge.
fn gauge(member: &Member, name: &str) -> u64 {
    let text = member.http_get("/metrics").expect("it answers");
    let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line.unwrap_or_else(|| panic!("no {name}")).parse().expect("a number")
}

#[tokio::test]
async fn thousands_of_watchers_come_back_with_the_member_and_leave_nothing_behind() {
    const COUNT: usize = 5_000;
    let directory = Directory::new("grpc-proxy-many");
    let start = Start::new(Kind::Ours, &directory.path().join("m.etcd"));
    let member = start.run().expect("ours is never missing");
    let proxy = ours(&member.endpoint(), &[]);
    let client = Client::connect(&proxy.address, &patient::options()).await.expect("it listens");
    let mut watch = Watch::begin(&client, "0").await;
    for n in 1..COUNT {
        let create = pb::WatchCreateRequest { key: n.to_string().into(), ..Default::default() };
        let request_union = Some(RequestUnion::CreateRequest(create));
        watch.requests.send(pb::WatchRequest { request_union }).expect("it is open");
    }
    for _ in 1..COUNT {
        assert!(watch.next().await.created);
    }
    member.kill();
    let member = start.run().expect("ours is never missing");
    for n in [0, 1, COUNT / 2, COUNT - 1] {
        let revision = put(&client, &n.to_string()).await;
        let event = watch.next().await.events.remove(0).kv.expect("a key");
        assert_eq!((&event.key[..], event.mod_revision), (n.to_string().as_bytes(), revision));
    }
    let end = Instant::now() + TIMEOUT;
    while gauge(&member, "etcd_debugging_mvcc_watcher_total") != COUNT as u64 {
        assert!(Instant::now() < end, "the member never has {COUNT} watchers");
        tokio::time::sleep(Duration::from_millis(3)).await;
    }
    drop(watch);
    for name in ["etcd_debugging_mvcc_watcher_total", "etcd_debugging_mvcc_watch_stream_total"] {
        while gauge(&member, name) > 0 {
            assert!(Instant::now() < end, "{name} stays");
            // The client's connection is driven by this thread, too, so yield to it.
            tokio::time::sleep(Duration::from_millis(3)).await;
        }
    }
    member.stop();
}

/// All clients share the proxy's connection to the member, which closes connections that send
/// floods.
#[tokio::test]
async fn a_client_without_manners_ends_nobody_elses_calls() {
    const RENEWALS: usize = 10_000;
    let directory = Directory::new("grpc-proxy-manners");
    let start = Start::new(Kind::Ours, &directory.path().join("m.etcd"));
    let member = start.run().expect("ours is never missing");
    let Proxy { running, address } = ours(&member.endpoint(), &[]);
    let rude = Client::connect(&address, &patient::options()).await.expect("it listens");
    let other = Client::connect(&address, &patient::options()).await.expect("it listens");
    // Cancel calls soon after their start, in every possible state. The rude client's own
    // connection may be closed.
    for patience in 0..60 {
        let calls = (0..200).map(|_| {
            let mut kv = rude.kv();
            let range = pb::RangeRequest { key: "k".into(), ..Default::default() };
            tokio::spawn(async move { kv.range(range).await.map(drop) })
        });
        let calls: Vec<_> = calls.collect();
        for _ in 0..patience {
            tokio::task::yield_now().await;
        }
        calls.iter().for_each(|call| call.abort());
    }
    // Send thousands of renewals, and read no reply before the last one is sent.
    let grant = pb::LeaseGrantRequest { ttl: 600, id: 0 };
    let id = other.lease().lease_grant(grant).await.expect("a lease").into_inner().id;
    let (asks, asked) = tokio::sync::mpsc::unbounded_channel();
    for _ in 0..RENEWALS {
        asks.send(pb::LeaseKeepAliveRequest { id }).expect("it is open");
    }
    let asked = UnboundedReceiverStream::new(asked);
    let answers = other.lease().lease_keep_alive(asked).await.expect("a stream");
    let mut answers = answers.into_inner();
    let mut count = 0;
    while count < RENEWALS {
        let answer = tokio::time::timeout(TIMEOUT, answers.message()).await.expect("in time");
        assert_eq!(answer.expect("the stream goes on").expect("the stream goes on").ttl, 600);
        count += 1;
    }
    running.signal(Signal::TERM);
    let (_, log) = running.end();
    assert!(!log.contains("lost the connection to a member"), "{log}");
}

#[tokio::test]
async fn calls_that_time_out_while_the_member_pauses_keep_the_shared_connection() {
    let directory = Directory::new("grpc-proxy-pause");
    let start = Start::new(Kind::Ours, &directory.path().join("m.etcd"));
    let member = start.run().expect("ours is never missing");
    let Proxy { running, address } = ours(&member.endpoint(), &[]);
    let client = Client::connect(&address, &patient::options()).await.expect("it listens");
    put(&client, "k").await;
    mainstay_interop::signal::send(member.pid(), Signal::STOP);
    // The last batch outlasts the proxy's short delay of resets.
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
    mainstay_interop::signal::send(member.pid(), Signal::CONT);
    put(&Client::connect(&address, &patient::options()).await.expect("it listens"), "k").await;
    running.signal(Signal::TERM);
    let (_, log) = running.end();
    assert!(!log.contains("lost the connection to a member"), "{log}");
}

/// Sends one request in gzip. Returns the status if the call ends without a response.
async fn refusal_in_gzip(
    address: &str,
    path: &str,
    message: &impl mainstay_proto::Message,
) -> Option<String> {
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
    gzip.write_all(&message.encode_to_vec()).expect("memory");
    let gzip = gzip.finish().expect("memory");
    let socket = tokio::net::TcpStream::connect(address).await.expect("it listens");
    let (mut client, connection) = h2::client::handshake(socket).await.expect("HTTP/2");
    tokio::spawn(connection);
    let request = http::Request::post(format!("http://{address}{path}"))
        .header("content-type", "application/grpc")
        .header("grpc-encoding", "gzip");
    let request = request.body(()).expect("a request");
    let (response, mut body) = client.send_request(request, false).expect("a stream");
    let framed = [&[1][..], &(gzip.len() as u32).to_be_bytes(), &gzip].concat();
    body.send_data(framed.into(), true).expect("sent");
    let (head, mut body) = response.await.expect("a response").into_parts();
    if tokio::time::timeout(TIMEOUT, body.data()).await.expect("in time").is_some() {
        return None;
    }
    let trailers = body.trailers().await.expect("the end").unwrap_or(head.headers);
    Some(trailers["grpc-status"].to_str().expect("a number").to_owned())
}

#[tokio::test]
async fn gzip_expands_as_far_as_in_a_member() {
    const WATCH: &str = "/etcdserverpb.Watch/Watch";
    let directory = Directory::new("grpc-proxy-gzip");
    let start = Start::new(Kind::Ours, &directory.path().join("m.etcd"));
    let member = start.run().expect("ours is never missing");
    let proxy = ours(&member.endpoint(), &[]);
    let watch = |bytes| {
        let create = pb::WatchCreateRequest { key: vec![1; bytes].into(), ..Default::default() };
        pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
    };
    let range = pb::RangeRequest { key: vec![1; 10_000].into(), ..Default::default() };
    let exhausted = Some("8".to_owned());
    let bomb = pb::RangeRequest { key: vec![1; 10 << 20].into(), ..Default::default() };
    for address in [&member.endpoint(), &proxy.address] {
        assert_eq!(refusal_in_gzip(address, "/etcdserverpb.KV/Range", &range).await, None);
        assert_eq!(refusal_in_gzip(address, WATCH, &watch(100)).await, None);
        assert_eq!(refusal_in_gzip(address, WATCH, &watch(10_000)).await, None);
        assert_eq!(refusal_in_gzip(address, "/etcdserverpb.KV/Range", &bomb).await, exhausted);
    }
}

#[tokio::test]
async fn large_calls_wait_in_a_small_proxy_and_a_client_with_many_streams_leaves_room_for_others() {
    let directory = Directory::new("grpc-proxy-limits");
    let start = Start::new(Kind::Ours, &directory.path().join("m.etcd"));
    let member = start.run().expect("ours is never missing");
    let proxy = ours(&member.endpoint(), &["--limits=memory-bytes=64MiB"]);
    let connect =
        async || Client::connect(&proxy.address, &patient::options()).await.expect("it listens");
    let client = connect().await;
    let other = connect().await;
    let write_and_read = |_| {
        let value = vec![0; 1 << 20].into();
        let mut kv = client.kv();
        async move {
            kv.put(pb::PutRequest { key: "k".into(), value, ..Default::default() }).await?;
            kv.range(pb::RangeRequest { key: "k".into(), ..Default::default() }).await.map(drop)
        }
    };
    let calls: tokio::task::JoinSet<_> = (0..40).map(write_and_read).collect();
    calls.join_all().await.into_iter().for_each(|result| result.expect("it waits"));

    let mut streams = Vec::new();
    let refusal = loop {
        match client.watch().watch(tokio_stream::pending::<pb::WatchRequest>()).await {
            Ok(stream) => streams.push(stream),
            Err(status) => break status,
        }
    };
    assert!(streams.len() > 500 && refusal.message().contains("memory-bytes"), "{refusal}");
    put(&other, "served").await;
    Watch::begin(&other, "a").await;
    let metrics =
        mainstay_client::http_get(&proxy.address, &patient::options(), "/proxy/metrics").await;
    let metrics = metrics.expect("an answer");
    assert!(metrics.contains("mainstay_refusals_total{reason=\"memory-bytes\"} 1\n"), "{metrics}");
}

#[test]
fn locks_and_elections_of_etcdctl_lie_in_the_namespace() {
    let directory = Directory::new("grpc-proxy-lock");
    let start = Start::new(Kind::Ours, &directory.path().join("m.etcd"));
    let member = start.run().expect("ours is never missing");
    let proxy = ours(&member.endpoint(), &["--namespace=n/"]);
    let begin = |endpoint: &str, line: &str| {
        let mut command = patient::etcdctl(our_program("etcdctl"));
        InteractiveProcess::start(command.args(["--endpoints", endpoint]).args(line.split(' ')))
    };
    for line in ["lock --ttl=600 job", "elect chief me"] {
        let holder = begin(&proxy.address, line);
        let key = holder.line();
        let name = key.split('/').next().expect("a name");
        assert_eq!(begin(&proxy.address, &format!("elect --listen {name}")).line(), key);
        assert_eq!(begin(&member.endpoint(), &format!("get n/{key}")).line(), format!("n/{key}"));
    }
}

#[tokio::test]
async fn a_namespace_hides_all_other_keys() {
    let directory = Directory::new("grpc-proxy-namespace");
    let start = Start::new(Kind::Ours, &directory.path().join("m.etcd"));
    let member = start.run().expect("ours is never missing");
    let proxy = ours(&member.endpoint(), &["--namespace=n/"]);
    let options = patient::options();
    let inside = Client::connect(&proxy.address, &options).await.expect("it listens");
    let outside = Client::connect(&member.endpoint(), &options).await.expect("it listens");
    put(&outside, "a").await;
    put(&outside, "o").await;
    let mut watch = Watch::begin(&inside, "k").await;
    put(&inside, "k").await;
    let all =
        || pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let keys = |answer: Result<tonic::Response<pb::RangeResponse>, tonic::Status>| {
        let kvs = answer.expect("an answer").into_inner().kvs;
        kvs.into_iter().map(|kv| kv.key).collect::<Vec<_>>()
    };
    assert_eq!(keys(outside.kv().range(all()).await), ["a", "n/k", "o"]);
    assert_eq!(keys(inside.kv().range(all()).await), ["k"]);
    let event = watch.next().await.events.remove(0);
    assert_eq!(event.kv.expect("a key").key, "k");
    let delete = pb::DeleteRangeRequest { key: "\0".into(), range_end: "\0".into(), prev_kv: true };
    let deleted = inside.kv().delete_range(delete).await.expect("an answer").into_inner();
    assert_eq!((deleted.deleted, &deleted.prev_kvs[0].key[..]), (1, &b"k"[..]));
    assert_eq!(keys(outside.kv().range(all()).await), ["a", "o"]);
    let nothing = inside.kv().range(pb::RangeRequest::default()).await.expect_err("no key");
    assert_eq!(nothing.message(), "etcdserver: key is not provided");
}

/// Creates the users `root`, `alice`, who may read `a`, and `bob`. Enables authentication.
async fn set_up_users(client: &Client) {
    let mut auth = client.auth();
    for name in ["root", "alice", "bob"] {
        let name = name.to_owned();
        let password = "canary".to_owned();
        let request = pb::AuthUserAddRequest { name, password, ..Default::default() };
        auth.user_add(request).await.expect("a user");
    }
    let name = "readers".to_owned();
    auth.role_add(pb::AuthRoleAddRequest { name: name.clone() }).await.expect("a role");
    let perm = Some(mainstay_proto::authpb::Permission { key: "a".into(), ..Default::default() });
    auth.role_grant_permission(pb::AuthRoleGrantPermissionRequest { name: name.clone(), perm })
        .await
        .expect("a permission");
    for (user, role) in [("root", "root".to_owned()), ("alice", name)] {
        let user = user.to_owned();
        auth.user_grant_role(pb::AuthUserGrantRoleRequest { user, role }).await.expect("a role");
    }
    auth.auth_enable(pb::AuthEnableRequest {}).await.expect("on");
}

#[tokio::test]
async fn cached_replies_are_not_shared_between_users() {
    let directory = Directory::new("grpc-proxy-auth");
    let start = Start::new(Kind::Ours, &directory.path().join("m.etcd")).flag("--bcrypt-cost=4");
    let member = start.run().expect("ours is never missing");
    let proxy = ours(&member.endpoint(), &[]);
    let open = Client::connect(&proxy.address, &patient::options()).await.expect("it listens");
    put(&open, "a").await;
    set_up_users(&open).await;
    let login = |user: &str| {
        let user = user.to_owned();
        let password = "canary".to_owned();
        let login = Some(mainstay_client::Login::Password { user, password });
        Options { login, ..patient::options() }
    };
    let alice = Client::connect(&proxy.address, &login("alice")).await.expect("it listens");
    let bob = Client::connect(&proxy.address, &login("bob")).await.expect("it listens");
    let read = pb::RangeRequest { key: "a".into(), serializable: true, ..Default::default() };
    let end = Instant::now() + TIMEOUT;
    while metric(&proxy, "etcd_grpc_proxy_cache_hits_total").await == 0 {
        alice.kv().range(read.clone()).await.expect("she may");
        alice.kv().range(read.clone()).await.expect("she may");
        assert!(Instant::now() < end, "nothing is ever kept");
    }
    let refused = bob.kv().range(read.clone()).await.expect_err("he may not");
    assert_eq!(refused.message(), "etcdserver: permission denied");
    let refused = open.kv().range(read).await.expect_err("nobody may not");
    assert_eq!(refused.message(), "etcdserver: user name is empty");
    let health = mainstay_client::http_get(&proxy.address, &patient::options(), "/health").await;
    assert_eq!(health.expect("an answer"), r#"{"health":"true","reason":""}"#);
}

#[tokio::test]
async fn proxies_know_of_each_other_until_they_end() {
    let directory = Directory::new("grpc-proxy-registry");
    let start = Start::new(Kind::Ours, &directory.path().join("m.etcd"));
    let member: Member = start.run().expect("ours is never missing");
    let flags = ["--resolver-prefix=___proxies", "--resolver-ttl=600"];
    let first = ours(&member.endpoint(), &flags);
    let second = ours(&member.endpoint(), &flags);
    let client = Client::connect(&first.address, &patient::options()).await.expect("it listens");
    let mut wanted = vec![first.address.clone(), second.address.clone()];
    wanted.sort();
    let knows = async |wanted: &[String]| {
        let end = Instant::now() + TIMEOUT;
        loop {
            let list = client.cluster().member_list(pb::MemberListRequest::default()).await;
            let members = list.expect("an answer").into_inner().members;
            let mut urls: Vec<String> =
                members.into_iter().flat_map(|member| member.client_ur_ls).collect();
            urls.sort();
            if urls == wanted {
                return;
            }
            assert!(Instant::now() < end, "{urls:?}, and never {wanted:?}");
            tokio::time::sleep(Duration::from_millis(3)).await;
        }
    };
    knows(&wanted).await;
    second.running.signal(Signal::TERM);
    // A proxy waits only a second for the revocation of its lease, and then says so.
    let (_, log) = second.running.end();
    if mainstay_testing::is_soak() || !log.contains("stays listed") {
        knows(std::slice::from_ref(&first.address)).await;
    }

    drop((client, member));
    first.running.signal(Signal::TERM);
    let (_, log) = first.running.end();
    let warning = log.lines().find(|line| line.contains("stays listed"));
    assert!(warning.is_some_and(|line| line.contains(r#""error":"#)), "{log}");
}
