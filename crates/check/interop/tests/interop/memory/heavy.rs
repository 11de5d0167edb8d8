//! Mixes of heavy clients against members with 256 MiB each.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use mainstay_client::Client;
use mainstay_env::Rng as _;
use mainstay_interop::cluster::{Implementation, Plan};
use mainstay_proto::{Message as _, etcdserverpb as pb};
use mainstay_testing::{TIMEOUT, gate_or_soak, http};
use pb::request_op::Request as Op;
use pb::watch_request::RequestUnion;
use tokio::task::JoinSet;

use crate::patient;
use crate::scale::{all_keys, begin_calls, txn};

const LIMIT_MIB: u64 = 256;
const VALUE_BYTES: usize = 100_000;
/// Time for which a client that reads nothing stays connected.
const UNREAD_TIME: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug)]
enum Heavy {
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
    OpenStreams,
}

impl Heavy {
    /// Each kind, with its number of connections in a soak.
    const ALL: [(Heavy, usize); 13] = {
        use Heavy::*;
        [
            (Writers, 3),
            (JsonWriters, 60),
            (Lists, 24),
            (SortedLists, 6),
            (JsonLists, 3),
            (RangeStreams, 6),
            (Transactions, 30),
            (PreviousValues, 3),
            (LateWatchers, 24),
            (Snapshots, 3),
            (UnreadLists, 3),
            (UnreadWatches, 3),
            (OpenStreams, 3),
        ]
    };
}

fn keys() -> usize {
    gate_or_soak(200, 1_000)
}

fn put(key: String, bytes: usize, prev_kv: bool) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), value: vec![7; bytes].into(), prev_kv, ..Default::default() }
}

fn watch_all() -> pb::WatchRequest {
    let key = "k".into();
    let range_end = "l".into();
    let create = pb::WatchCreateRequest { key, range_end, start_revision: 2, ..Default::default() };
    pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

async fn connect(endpoint: &str) -> Client {
    Client::connect(endpoint, &patient::options()).await.expect("connects")
}

/// Returns the length of the response.
async fn post(endpoint: String, path: &'static str, body: String) -> usize {
    let post = move || {
        let client = http::Client::tcp(&endpoint.replace("http://", ""), TIMEOUT);
        let response = client.request_once("POST", path, &[], body.as_bytes()).expect(path);
        assert_eq!(response.status, 200, "{}", response.text());
        response.body.len()
    };
    tokio::task::spawn_blocking(post).await.expect("answered")
}

async fn put_at_once(client: &Client, count: usize, request: pb::PutRequest) {
    let put = |_| {
        let mut kv = client.kv();
        let request = request.clone();
        async move { drop(kv.put(request).await.expect("put")) }
    };
    (0..count).map(put).collect::<JoinSet<_>>().join_all().await;
}

async fn leave_unread(endpoint: &str, method: &str, request: Vec<u8>, count: usize) {
    let _calls = begin_calls(endpoint, method, &request, count).await;
    tokio::time::sleep(UNREAD_TIME).await;
}

/// Runs one heavy client, which must get all that it reads.
async fn run(heavy: Heavy, endpoint: String) {
    let client = connect(&endpoint).await;
    let list =
        async |request| client.kv().range(request).await.expect("a list").into_inner().kvs.len();
    let mut left = keys();
    match heavy {
        Heavy::Writers => {
            put_at_once(&client, keys() / 8, put("big".into(), 1_000_000, false)).await
        }
        Heavy::PreviousValues => {
            put_at_once(&client, keys() / 10, put("big".into(), 500_000, true)).await
        }
        Heavy::JsonWriters => {
            let body = format!(r#"{{"key":"YQ==","value":"{}"}}"#, "A".repeat(1_800_000));
            post(endpoint, "/v3/kv/put", body).await;
        }
        Heavy::Lists => assert_eq!(list(all_keys()).await, left),
        Heavy::SortedLists => assert_eq!(
            list(pb::RangeRequest { sort_order: 2, sort_target: 3, ..all_keys() }).await,
            left
        ),
        Heavy::JsonLists => {
            let body = r#"{"key":"aw==","range_end":"bA=="}"#.to_owned();
            assert!(post(endpoint, "/v3/kv/range", body).await > left * VALUE_BYTES);
        }
        Heavy::RangeStreams => {
            let mut chunks =
                client.kv().range_stream(all_keys()).await.expect("a stream").into_inner();
            while let Some(chunk) = chunks.message().await.expect("a chunk") {
                left -= chunk.range_response.expect("a range").kvs.len();
            }
            assert_eq!(left, 0);
        }
        Heavy::Transactions => {
            let page = Op::RequestRange(pb::RangeRequest { limit: 150, ..all_keys() });
            let ops = vec![Op::RequestPut(put("small".into(), 1, false)), page];
            client.kv().txn(txn(ops)).await.expect("executed");
        }
        Heavy::LateWatchers => {
            let watch = client.watch().watch(tokio_stream::iter([watch_all()])).await;
            let mut responses = watch.expect("a stream").into_inner();
            while left > 0 {
                let response = responses.message().await.expect("open").expect("open");
                assert!(!response.canceled, "{}", response.cancel_reason);
                left -= response.events.len();
            }
        }
        Heavy::Snapshots => {
            let snapshot = client.maintenance().snapshot(pb::SnapshotRequest {}).await;
            let mut blobs = snapshot.expect("a stream").into_inner();
            while blobs.message().await.expect("a blob").is_some() {}
        }
        Heavy::UnreadLists => {
            leave_unread(&endpoint, "KV/Range", all_keys().encode_to_vec(), 200).await
        }
        Heavy::UnreadWatches => {
            leave_unread(&endpoint, "Watch/Watch", watch_all().encode_to_vec(), 200).await
        }
        Heavy::OpenStreams => leave_unread(&endpoint, "Watch/Watch", Vec::new(), 10 * keys()).await,
    }
}

/// Writes and reads a small value until `is_done`. Returns the longest time that this took.
async fn run_light(endpoint: String, is_done: Arc<AtomicBool>) -> Duration {
    let client = connect(&endpoint).await;
    let mut longest = Duration::ZERO;
    while !is_done.load(Ordering::Relaxed) {
        let begun = Instant::now();
        client.kv().put(put("light".into(), 10_000, false)).await.expect("a light put");
        let get = pb::RangeRequest { key: "light".into(), ..Default::default() };
        client.kv().range(get).await.expect("a light read");
        longest = longest.max(begun.elapsed());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    longest
}

/// Runs the mixes one after the other. Fails if a member has used more memory than its limit.
#[expect(clippy::print_stdout, reason = "the figures of a soak are its result")]
fn run_mixes(members: usize, mixes: &[Vec<(Heavy, usize)>]) {
    let plan = Plan::new("heavy-clients", &vec![Implementation::Ours; members]);
    let plan = plan.flag("--quota-backend-bytes=-1").flag("--election-timeout=5000");
    let cluster =
        plan.our_flag(&format!("--limits=memory-bytes={LIMIT_MIB}MiB")).start().expect("ours");
    let endpoints: Vec<_> = cluster.nodes.iter().map(|node| node.endpoint()).collect();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let client = runtime.block_on(connect(&endpoints[0]));
    for n in 0..keys() {
        runtime
            .block_on(client.kv().put(put(format!("k{n:04}"), VALUE_BYTES, false)))
            .expect("put");
    }
    for mix in mixes {
        let is_done = Arc::new(AtomicBool::new(false));
        let begun = Instant::now();
        let light = runtime.spawn(run_light(endpoints[0].clone(), Arc::clone(&is_done)));
        let clients = mix.iter().flat_map(|(heavy, count)| std::iter::repeat_n(*heavy, *count));
        let clients =
            clients.zip(endpoints.iter().cycle()).map(|(heavy, at)| run(heavy, at.clone()));
        runtime.block_on(async { clients.collect::<JoinSet<_>>().join_all().await });
        is_done.store(true, Ordering::Relaxed);
        let longest = runtime.block_on(light).expect("the light client is served");
        let peak =
            cluster.nodes.iter().map(|node| super::peak_mib(node.pid().expect("it runs"))).max();
        println!("{mix:?}: {:.1?}, light client {longest:.1?}, peak {peak:?} MiB", begun.elapsed());
        assert!(peak < Some(LIMIT_MIB), "{peak:?} MiB with {mix:?}");
    }
    let member = http::Client::tcp(&endpoints[0].replace("http://", ""), TIMEOUT);
    mainstay_testing::until("all memory of calls is returned", || {
        let metrics = member.request("GET", "/metrics", &[], b"").expect("metrics").text();
        let is_empty = |name| metrics.contains(&format!("_bytes{{account=\"{name}\"}} 0\n"));
        ["calls", "untrusted", "requests", "responses"].into_iter().all(is_empty)
    });
}

#[test]
fn all_heavy_clients_at_once_finish_within_the_limit() {
    run_mixes(1, &[Heavy::ALL.map(|(heavy, count)| (heavy, count.div_ceil(2))).into()]);
}

#[test]
#[ignore = "soak: takes minutes"]
fn random_mixes_of_heavy_clients_finish_within_the_limit() {
    let mut rng = mainstay_env_os::OsRng::new();
    let mut pick = |_| Heavy::ALL[(rng.next_u64() % Heavy::ALL.len() as u64) as usize];
    for members in [1, 3] {
        let mixes: Vec<_> = (0..5).map(|_| (0..4).map(&mut pick).collect()).collect();
        run_mixes(members, &mixes);
    }
}
