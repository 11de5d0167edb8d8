//! Runs memory-hungry clients of every kind against members that are limited to 256 MiB each.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use mainstay_client::Client;
use mainstay_end_to_end::cluster::ClusterSpec;
use mainstay_end_to_end::{EtcdKind, TestDirectory, development_binary};
use mainstay_proto::{Message as _, etcdserverpb as pb};
use mainstay_testing::grpc::{GrpcClient, grpc_frame};
use mainstay_testing::{TIMEOUT, gate_or_soak, http};
use pb::request_op::Request as Op;
use pb::watch_request::RequestUnion;
use tokio::task::JoinSet;

use super::support::{
    connect, peak_anonymous_mib, preload_for_16_shards, put_request, reset_peak_rss,
};
use crate::scale::{all_keys_request, start_grpc_calls, txn_request};

const MEMORY_LIMIT_MIB: u64 = 256;
const VALUE_BYTES: usize = 100_000;
/// How long a client stays connected without reading its responses.
const STALL_DURATION: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug)]
enum HeavyWorkload {
    Writers,
    JsonWriters,
    Lists,
    SortedLists,
    JsonLists,
    RangeStreams,
    Transactions,
    PreviousValues,
    LateWatchers,
    Snapshots,
    UnreadLists,
    UnreadWatches,
    /// Opens 10,000 streams in a soak test. Those take half of the memory, and cannot be made to
    /// wait, so they may be refused or disconnected.
    OpenStreams,
    /// Interleaves puts that take half of the memory, and may therefore be refused or disconnected.
    ExcessiveWriters,
    /// Interleaves more puts with previous values than fit into the memory. It may then be
    /// disconnected (docs/design/memory.md).
    ExcessivePreviousValues,
    /// Sends more incomplete requests than fit into the memory, and must be disconnected.
    IncompleteRequests,
}

impl HeavyWorkload {
    /// The workloads that are mixed, with their numbers of connections in a soak test.
    const MIXED: [(HeavyWorkload, usize); 13] = {
        use HeavyWorkload::*;
        [
            (Writers, 48),
            (JsonWriters, 60),
            (Lists, 24),
            (SortedLists, 6),
            (JsonLists, 3),
            (RangeStreams, 6),
            (Transactions, 30),
            (PreviousValues, 30),
            (LateWatchers, 24),
            (Snapshots, 3),
            (UnreadLists, 3),
            (UnreadWatches, 3),
            (OpenStreams, 3),
        ]
    };

    /// Returns whether the workload's own puts may fail.
    fn is_excessive(self) -> bool {
        use HeavyWorkload::*;
        matches!(self, ExcessiveWriters | ExcessivePreviousValues | IncompleteRequests)
    }
}

fn key_count() -> usize {
    gate_or_soak(200, 1_000)
}

fn watch_all_request() -> pb::WatchRequest {
    let key = "k".into();
    let range_end = "l".into();
    let create = pb::WatchCreateRequest { key, range_end, start_revision: 2, ..Default::default() };
    pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

/// Sends a POST to the JSON gateway, and returns the length of the response body.
async fn post_to_gateway(endpoint: String, path: &'static str, body: String) -> usize {
    let send_request = move || {
        let client = http::TestHttpClient::tcp(&endpoint.replace("http://", ""), TIMEOUT);
        let response = client.request_once("POST", path, &[], body.as_bytes()).expect(path);
        assert_eq!(response.status, 200, "{}", response.text());
        response.body.len()
    };
    tokio::task::spawn_blocking(send_request).await.expect("the request succeeds")
}

/// Sends `count` interleaved puts on one connection, and returns their errors.
async fn put_concurrently(
    client: &Client,
    count: usize,
    request: pb::PutRequest,
) -> Vec<tonic::Status> {
    let mut puts = JoinSet::new();
    for _ in 0..count {
        let mut kv = client.kv();
        let request = request.clone();
        puts.spawn(async move { kv.put(request).await.err() });
    }
    puts.join_all().await.into_iter().flatten().collect()
}

/// Returns the number of errors, each of which must be a refusal.
fn count_refusals(errors: &[tonic::Status]) -> usize {
    for error in errors {
        assert_eq!(error.code(), tonic::Code::ResourceExhausted, "{error:?}");
    }
    errors.len()
}

/// Returns the number of errors, each of which must be a refusal or a closed connection.
fn count_failures(errors: &[tonic::Status]) -> usize {
    for error in errors {
        // Only an error of the connection has a source.
        let is_disconnected = std::error::Error::source(error).is_some();
        assert!(is_disconnected || error.code() == tonic::Code::ResourceExhausted, "{error:?}");
    }
    errors.len()
}

async fn send_without_reading(endpoint: &str, method: &str, request: Vec<u8>, count: usize) {
    let endpoint = endpoint.to_owned();
    let method = method.to_owned();
    let client = async move {
        let _calls = start_grpc_calls(&endpoint, &method, &request, count).await;
        tokio::time::sleep(STALL_DURATION).await;
    };

    // Opening thousands of calls blocks a runtime for seconds. If the other clients shared it, they
    // would stop sending, and the member would rightly close them as stalled.
    let run_client = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("build the runtime").block_on(client);
    };
    tokio::task::spawn_blocking(run_client).await.expect("the calls start");
}

async fn send_incomplete_requests_until_closed(endpoint: &str) {
    let address = endpoint.replace("http://", "");
    let (client, connection) = GrpcClient::connect_with(&address, &Default::default()).await;
    let message = grpc_frame(&vec![0; 1_400_000]).slice(..1 << 20);

    let mut calls = Vec::new();
    for _ in 0..2 * MEMORY_LIMIT_MIB {
        calls.push(client.open(client.request("/etcdserverpb.KV/Put")).await);
    }
    for (_, body) in &mut calls {
        // This fails if the member has already closed the connection.
        let _ = body.send_data(message.clone(), false);
    }
    assert!(tokio::time::timeout(TIMEOUT, connection).await.is_ok(), "the connection stays open");
}

/// Runs one client. If it reads its responses, they must be complete despite the memory limit.
/// Returns the number of its puts that failed.
#[expect(clippy::too_many_lines, reason = "one match arm per workload")]
async fn run_heavy_client(workload: HeavyWorkload, endpoint: String) -> usize {
    let client = connect(&endpoint).await;
    let count_keys = async |request| {
        client.kv().range(request).await.expect("the range succeeds").into_inner().kvs.len()
    };
    let mut remaining_keys = key_count();

    match workload {
        HeavyWorkload::Writers => {
            let request = put_request("big".into(), 1_000_000, false);
            return count_refusals(&put_concurrently(&client, gate_or_soak(2, 4), request).await);
        }
        HeavyWorkload::PreviousValues => {
            let request = put_request("big".into(), 500_000, true);
            return count_refusals(&put_concurrently(&client, 3, request).await);
        }
        HeavyWorkload::ExcessiveWriters => {
            let request = put_request("big".into(), 1_000_000, false);
            return count_failures(&put_concurrently(&client, 125, request).await);
        }
        HeavyWorkload::ExcessivePreviousValues => {
            let request = put_request("big".into(), 500_000, true);
            return count_failures(&put_concurrently(&client, 10, request).await);
        }
        HeavyWorkload::JsonWriters => {
            let body = format!(r#"{{"key":"YQ==","value":"{}"}}"#, "A".repeat(1_800_000));
            post_to_gateway(endpoint, "/v3/kv/put", body).await;
        }
        HeavyWorkload::Lists => assert_eq!(count_keys(all_keys_request()).await, remaining_keys),
        HeavyWorkload::SortedLists => {
            // Sort by modification revision, in descending order.
            let request = pb::RangeRequest { sort_order: 2, sort_target: 3, ..all_keys_request() };
            assert_eq!(count_keys(request).await, remaining_keys);
        }
        HeavyWorkload::JsonLists => {
            let body = r#"{"key":"aw==","range_end":"bA=="}"#.to_owned();
            assert!(
                post_to_gateway(endpoint, "/v3/kv/range", body).await
                    > remaining_keys * VALUE_BYTES
            );
        }
        HeavyWorkload::RangeStreams => {
            let mut chunks = client
                .kv()
                .range_stream(all_keys_request())
                .await
                .expect("the stream opens")
                .into_inner();
            while let Some(chunk) = chunks.message().await.expect("a chunk") {
                remaining_keys -= chunk.range_response.expect("a range").kvs.len();
            }
            assert_eq!(remaining_keys, 0);
        }
        HeavyWorkload::Transactions => {
            let range_op = Op::RequestRange(pb::RangeRequest { limit: 150, ..all_keys_request() });
            let ops = vec![Op::RequestPut(put_request("small".into(), 1, false)), range_op];
            client.kv().txn(txn_request(ops)).await.expect("the txn succeeds");
        }
        HeavyWorkload::LateWatchers => {
            let watch = client.watch().watch(tokio_stream::iter([watch_all_request()])).await;
            let mut responses = watch.expect("the stream opens").into_inner();
            while remaining_keys > 0 {
                let response = responses.message().await.expect("no error").expect("a response");
                assert!(!response.canceled, "{}", response.cancel_reason);
                remaining_keys -= response.events.len();
            }
        }
        HeavyWorkload::Snapshots => {
            let snapshot = client.maintenance().snapshot(pb::SnapshotRequest {}).await;
            let mut blobs = snapshot.expect("the stream opens").into_inner();
            while blobs.message().await.expect("a blob").is_some() {}
        }
        HeavyWorkload::UnreadLists => {
            send_without_reading(&endpoint, "KV/Range", all_keys_request().encode_to_vec(), 200)
                .await
        }
        HeavyWorkload::UnreadWatches => {
            send_without_reading(&endpoint, "Watch/Watch", watch_all_request().encode_to_vec(), 200)
                .await
        }
        HeavyWorkload::IncompleteRequests => send_incomplete_requests_until_closed(&endpoint).await,
        HeavyWorkload::OpenStreams => {
            send_without_reading(&endpoint, "Watch/Watch", Vec::new(), 10 * key_count()).await
        }
    }
    0
}

/// Writes and reads a small value until `is_done` is set. Returns the longest time that one write
/// and read took together.
async fn run_light_client(endpoint: String, is_done: Arc<AtomicBool>) -> Duration {
    let client = connect(&endpoint).await;
    let mut max_latency = Duration::ZERO;
    while !is_done.load(Ordering::Relaxed) {
        let start_time = Instant::now();
        client
            .kv()
            .put(put_request("light".into(), 10_000, false))
            .await
            .expect("the put succeeds");
        let request = pb::RangeRequest { key: "light".into(), ..Default::default() };
        client.kv().range(request).await.expect("the range succeeds");
        max_latency = max_latency.max(start_time.elapsed());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    max_latency
}

/// What the clients of one mix experienced.
#[derive(Debug)]
struct MixOutcome {
    light_client_latency: Duration,
    failed_puts: usize,
}

/// Runs each mix, and asserts that no member exceeds its memory limit. A mix lists workloads that
/// run concurrently, each with its number of clients. A soak test runs all mixes twice.
fn run_workload_mixes(
    member_count: usize,
    mixes: &[Vec<(HeavyWorkload, usize)>],
) -> Vec<MixOutcome> {
    let spec = ClusterSpec::new("heavy-clients", &vec![EtcdKind::Mainstay; member_count]);
    let mut outcomes = Vec::new();
    if mainstay_testing::is_soak() {
        outcomes.extend(run_mixes_on_cluster(spec.clone(), mixes));
    }

    let directory = TestDirectory::new("heavy-clients-preload");
    let env_vars = vec![("LD_PRELOAD".to_owned(), preload_for_16_shards(&directory))];
    let binary = Some(development_binary("etcd"));
    outcomes.extend(run_mixes_on_cluster(ClusterSpec { binary, env_vars, ..spec }, mixes));
    outcomes
}

#[expect(clippy::print_stdout, reason = "a soak test reports its measurements")]
fn run_mixes_on_cluster(
    spec: ClusterSpec,
    mixes: &[Vec<(HeavyWorkload, usize)>],
) -> Vec<MixOutcome> {
    let cluster = spec
        .flag("--quota-backend-bytes=-1")
        // The request timeout grows with this, and must outlast a queue of 100 MB on a slow disk.
        .flag("--election-timeout=20000")
        .mainstay_flag(&format!("--limits=memory-bytes={MEMORY_LIMIT_MIB}MiB"))
        .start();
    let endpoints: Vec<_> = cluster.nodes.iter().map(|node| node.endpoint()).collect();

    let runtime = tokio::runtime::Runtime::new().expect("build the runtime");
    let client = runtime.block_on(connect(&endpoints[0]));
    for n in 0..key_count() {
        runtime
            .block_on(client.kv().put(put_request(format!("k{n:04}"), VALUE_BYTES, false)))
            .expect("the put succeeds");
    }

    let pids = cluster.nodes.iter().map(|node| node.pid().expect("the member is running"));
    let mut outcomes = Vec::new();
    for mix in mixes {
        println!("{mix:?}");
        let is_done = Arc::new(AtomicBool::new(false));
        let start_time = Instant::now();
        let light_client =
            runtime.spawn(run_light_client(endpoints[0].clone(), Arc::clone(&is_done)));

        let workloads =
            mix.iter().flat_map(|(workload, count)| std::iter::repeat_n(*workload, *count));
        let clients = workloads
            .zip(endpoints.iter().cycle())
            .map(|(workload, endpoint)| run_heavy_client(workload, endpoint.clone()));
        let failure_counts =
            runtime.block_on(async { clients.collect::<JoinSet<_>>().join_all().await });

        is_done.store(true, Ordering::Relaxed);
        let outcome = MixOutcome {
            light_client_latency: runtime
                .block_on(light_client)
                .expect("the light client is served"),
            failed_puts: failure_counts.into_iter().sum(),
        };

        let peak_mib = pids.clone().map(peak_anonymous_mib).max();
        let duration = start_time.elapsed();
        println!("took {duration:.1?}, peak {peak_mib:?} MiB, {outcome:.1?}");
        assert!(peak_mib < Some(MEMORY_LIMIT_MIB), "{peak_mib:?} MiB with {mix:?}");
        let is_excessive = mix.iter().any(|(workload, _)| workload.is_excessive());
        assert!(outcome.failed_puts == 0 || is_excessive, "{outcome:?} with {mix:?}");
        outcomes.push(outcome);
        for pid in pids.clone() {
            reset_peak_rss(pid);
        }
    }

    let http_client = http::TestHttpClient::tcp(&endpoints[0].replace("http://", ""), TIMEOUT);
    mainstay_testing::until("all memory reservations are released", || {
        let metrics =
            http_client.request("GET", "/metrics", &[], b"").expect("fetch the metrics").text();
        let is_account_empty =
            |name| metrics.contains(&format!("_bytes{{account=\"{name}\"}} 0\n"));
        ["calls", "untrusted", "incoming", "requests", "responses"]
            .into_iter()
            .all(is_account_empty)
    });
    outcomes
}

#[test]
fn all_heavy_workloads_together_stay_within_memory_limit() {
    run_workload_mixes(
        1,
        &[HeavyWorkload::MIXED.map(|(workload, count)| (workload, count.div_ceil(2))).into()],
    );
}

#[test]
fn connection_whose_incomplete_requests_exceed_memory_limit_is_closed() {
    run_workload_mixes(1, &[vec![(HeavyWorkload::IncompleteRequests, 1)]]);
}

#[test]
#[ignore = "soak: sends 1.5 GB"]
fn soak_no_put_fails_while_open_streams_fill_memory() {
    use HeavyWorkload::*;
    run_workload_mixes(1, &[vec![(OpenStreams, 3), (Writers, 192), (Transactions, 30)]]);
}

/// The request timeout of a member with default flags.
const LIGHT_CLIENT_LATENCY_MAX: Duration = Duration::from_secs(7);

/// Each excessive writer needs half of the memory at once, so most of them lose their connection.
#[test]
#[ignore = "soak: sends 2 GB"]
fn soak_light_client_meets_default_timeout_beside_excessive_writers_and_member_recovers() {
    let excessive_writers = vec![(HeavyWorkload::ExcessiveWriters, 3)];
    let ordinary_writers = vec![(HeavyWorkload::Writers, 192), (HeavyWorkload::Lists, 6)];
    let outcomes = run_workload_mixes(1, &[excessive_writers, ordinary_writers]);

    // Beside ordinary writers, the latency only shows how fast the machine writes a window.
    for outcome in outcomes.iter().step_by(2) {
        assert!(outcome.light_client_latency < LIGHT_CLIENT_LATENCY_MAX, "{outcome:?}");
    }
}

#[test]
#[ignore = "soak: checks a latency"]
fn soak_most_puts_with_previous_values_succeed_and_light_client_meets_default_timeout() {
    const PUT_COUNT: usize = 600;

    let mix = vec![(HeavyWorkload::ExcessivePreviousValues, PUT_COUNT / 10)];
    for outcome in run_workload_mixes(1, &[mix]) {
        assert!(outcome.light_client_latency < LIGHT_CLIENT_LATENCY_MAX, "{outcome:?}");
        assert!(outcome.failed_puts < PUT_COUNT / 2, "{outcome:?}");
    }
}

/// Each member's clients queue more than a hundred megabytes, which the followers forward.
#[test]
#[ignore = "soak: sends 1 GB"]
fn soak_no_put_fails_while_all_three_members_have_backlog() {
    use HeavyWorkload::*;
    let mix = vec![(UnreadLists, 3), (Writers, 96), (Lists, 24), (JsonWriters, 60)];
    run_workload_mixes(3, &[mix]);
}
