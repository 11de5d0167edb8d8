//! While a volume hangs or is slow, only the requests that need it wait.
//!
//! Everything that the member can keep on a volume is on the one that hangs: its data, its log, its
//! audit log and its certificate. The tests sample the threads that serve clients and peers, so they
//! also catch a blocking call that no request here happens to notice.

use std::collections::BTreeMap;
use std::fs;
use std::io::PipeReader;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use mainstay_client::Client;
use mainstay_end_to_end::cluster::ProcessCluster;
use mainstay_end_to_end::{EtcdKind, long_timeouts};
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::{NoThreadsCgroup, TIMEOUT, pause_with_backoff, until};
use mainstay_types::limits::{DISK_READS_MAX, WATCH_REPLAY_DISK_READS_MAX};
use mainstay_volume::{FileSystem, Volume};
use pb::watch_request::RequestUnion;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tokio_stream::StreamExt as _;
use tonic::Streaming;

use super::{FAULTY, HEALTHY, put, run_etcdctl, start_cluster, wait_until_unavailable};

/// The prefixes of the names of the threads that must never wait for a disk.
const SERVING_THREADS: [&str; 6] = ["accept-", "shard-", "peer", "consensus", "read-", "watch"];
const VALUE_BYTES: usize = 4_000;
const COLD_KEYS: usize = 8_000;
/// Enough for a response that is sent in chunks.
const WARM_KEYS: usize = 1_500;
/// More reads than a device's queue holds.
const COLD_READS: usize = 500;

#[test]
#[ignore = "needs root and mkfs.ext4"]
fn hung_ext4_volume_delays_only_requests_that_need_it() {
    check_hang_of_whole_volume("hung-ext4", FileSystem::Ext4);
}

#[test]
#[ignore = "needs root and mkfs.xfs"]
fn hung_xfs_volume_delays_only_requests_that_need_it() {
    check_hang_of_whole_volume("hung-xfs", FileSystem::Xfs);
}

fn check_hang_of_whole_volume(name: &'static str, file_system: FileSystem) {
    let volume = Volume::require(file_system, 2 << 30);
    let mut testbed = Testbed::start(name, &volume, &[]);
    let hang = volume.hang_until_dropped();
    put(&testbed.cluster, HEALTHY, "first");

    let mut cold_requests = testbed.start_cold_requests();
    testbed.check_serving_threads();
    testbed.check_warm_requests();
    wait_until_unavailable(&mut testbed.cluster, "disk");
    testbed.check_serving_threads();

    drop(hang);
    testbed.runtime.block_on(async {
        while let Some(result) = cold_requests.join_next().await {
            result.expect("the request succeeds once the disk is back");
        }
    });
}

/// With its WAL on another disk, the member keeps applying entries, whose previous values are cold.
#[test]
#[ignore = "needs root and mkfs.ext4"]
fn cold_previous_value_delays_only_watchers_that_need_it() {
    let volume = Volume::require(FileSystem::Ext4, 2 << 30);
    let testbed = Testbed::start("hung-database", &volume, &["wal"]);
    let hang = volume.hang_until_dropped();

    let key = cold_key(COLD_KEYS / 2);
    let client = testbed.connect();
    let request = pb::WatchCreateRequest { key: key.clone().into(), ..Default::default() };
    let request_with_previous = pb::WatchCreateRequest { prev_kv: true, ..request.clone() };
    let mut plain_watch = testbed.run(open_watch(&client, request));
    let mut watch_with_previous = testbed.run(open_watch(&client, request_with_previous));

    let put_request = pb::PutRequest { key: key.into(), ..Default::default() };
    testbed.run(client.kv().put(put_request)).expect("the log's disk works");
    testbed.run(next_event(&mut plain_watch));
    testbed.check_serving_threads();

    drop(hang);
    let event = testbed.run(next_event(&mut watch_with_previous));
    assert_eq!(event.prev_kv.expect("the key existed").value.len(), VALUE_BYTES);
}

#[test]
#[ignore = "needs root and mkfs.ext4"]
fn cold_replays_delay_neither_live_watcher_nor_probes() {
    let volume = Volume::require(FileSystem::Ext4, 2 << 30);
    let testbed = Testbed::start("cold-replays", &volume, &["wal"]);
    let client = testbed.connect();
    let watch_with_previous = |request| {
        testbed.run(open_watch(&client, pb::WatchCreateRequest { prev_kv: true, ..request }))
    };

    // A revision cannot be divided, so each of these watchers keeps a thread busy.
    let deletion = pb::DeleteRangeRequest {
        key: cold_key(1).into(),
        range_end: "cold0".into(),
        prev_kv: false,
    };
    let response = testbed.run(client.kv().delete_range(deletion)).expect("the keys are deleted");
    let revision = response.into_inner().header.expect("a header").revision;
    testbed.wait_for_database_commit();
    volume.evict_cached_pages().expect("the cache is dropped");
    volume.set_latency(Duration::from_secs(1));
    let operations_at_start = volume.operation_count();
    let mut replays = Vec::new();
    for _ in 0..=WATCH_REPLAY_DISK_READS_MAX {
        replays.push(watch_with_previous(watch_prefix("cold", revision)));
        until("a replay reads the disk", || volume.pending_operation_count() > 0);
    }

    let key = cold_key(0);
    let mut live_watch = watch_with_previous(pb::WatchCreateRequest {
        key: key.clone().into(),
        ..Default::default()
    });
    let put_request = pb::PutRequest { key: key.into(), ..Default::default() };
    testbed.run(client.kv().put(put_request)).expect("the log's disk works");
    let event = testbed.run(next_event(&mut live_watch));
    assert_eq!(event.prev_kv.expect("the key existed").value.len(), VALUE_BYTES);
    let operations_at_event = volume.operation_count();
    testbed.cluster.http_get(FAULTY, "/livez").expect("the member is alive");

    volume.set_latency(Duration::ZERO);
    testbed.run(next_event(&mut replays[0]));
    let earlier_operations = operations_at_event - operations_at_start;
    let later_operations = volume.operation_count() - operations_at_event;
    eprintln!("{earlier_operations} operations before the live event, {later_operations} after it");
    assert!(
        later_operations > earlier_operations,
        "the live event came after {earlier_operations} operations, and {later_operations} followed"
    );
}

#[test]
#[ignore = "needs root and mkfs.ext4"]
fn member_that_cannot_start_threads_serves_cold_requests() {
    let cgroup = NoThreadsCgroup::new("cold-requests").expect("a cgroup is created");
    let volume = Volume::require(FileSystem::Ext4, 2 << 30);
    let mut testbed = Testbed::start("no-threads", &volume, &[]);
    let pid = testbed.cluster.nodes[FAULTY].pid().expect("the member runs");
    cgroup.add_process(pid).expect("the member is moved");

    let hang = volume.hang_until_dropped();
    let cold_requests = testbed.start_cold_requests();
    drop(hang);
    testbed.runtime.block_on(cold_requests.join_all());
    testbed.check_warm_requests();

    let snapshot_path = testbed.cluster.directory().join("snapshot.db");
    let endpoint = testbed.cluster.nodes[FAULTY].endpoint();
    run_etcdctl(&endpoint, &["snapshot", "save", &snapshot_path.to_string_lossy()]);
    run_etcdctl(&endpoint, &["user", "add", "root:secret"]);
    run_etcdctl(&endpoint, &["defrag"]);
    testbed.cluster.stop(FAULTY);
}

/// A cluster whose faulty member has only the warm keys in its page cache.
struct Testbed {
    cluster: ProcessCluster,
    runtime: Runtime,
    tls_endpoint: String,
    first_warm_revision: i64,
    _pinned_pages: Vec<PipeReader>,
}

impl Testbed {
    /// Moves the faulty member to `volume`, except for the subdirectories `kept_directories`.
    fn start(name: &'static str, volume: &Volume, kept_directories: &[&str]) -> Testbed {
        let mut cluster = start_cluster(name, EtcdKind::Mainstay);
        put_keys(&cluster, "cold", COLD_KEYS);
        let first_warm_revision = cluster.read_linearizable_revision(HEALTHY).expect("a read") + 1;
        put_keys(&cluster, "warm", WARM_KEYS);
        cluster.wait_healthy(FAULTY);

        cluster.stop(FAULTY);
        move_to_volume(cluster.nodes[FAULTY].data_dir(), volume, kept_directories);
        let tls_endpoint = format!("https://127.0.0.1:{}", mainstay_testing::free_ports().client);
        let root = volume.path().display();
        let flags = [
            format!(
                "--listen-client-urls=http://{},{tls_endpoint}",
                cluster.nodes[FAULTY].endpoint()
            ),
            "--auto-tls".to_owned(),
            "--log-level=debug".to_owned(),
            format!("--log-outputs=stderr,{root}/member.log"),
            format!("--audit-log-path={root}/audit.log"),
        ];
        cluster.spawn(FAULTY, &flags);
        cluster.wait_healthy(FAULTY);

        let runtime = Runtime::new().expect("the runtime starts");
        let _pinned_pages = pin_warm_pages(&volume.path().join("data/member/snap/db"));
        let testbed =
            Testbed { cluster, runtime, tls_endpoint, first_warm_revision, _pinned_pages };
        until("the member has preloaded its database", || {
            testbed.sample_threads().values().all(|thread| thread.name != "preload")
        });
        volume.evict_cached_pages().expect("the cache is dropped");
        testbed.check_warm_requests();
        testbed
    }

    fn connect(&self) -> Client {
        let endpoint = self.cluster.nodes[FAULTY].endpoint();
        self.run(Client::connect(&endpoint, &long_timeouts::options())).expect("the member accepts")
    }

    fn wait_for_database_commit(&self) {
        let mut maintenance = self.connect().maintenance();
        self.run(maintenance.hash(pb::HashRequest {})).expect("a hash begins with a commit");
    }

    /// Runs a request that must not wait for the disk.
    #[track_caller]
    fn run<T>(&self, request: impl Future<Output = T>) -> T {
        let result = self.runtime.block_on(async { tokio::time::timeout(TIMEOUT, request).await });
        let Ok(output) = result else {
            panic!("a request is waiting\n{}", describe_threads(self.sample_threads().values()));
        };
        output
    }

    /// Sends every kind of request that reads the database, and waits until they use all threads.
    fn start_cold_requests(&self) -> JoinSet<()> {
        let clients: Vec<Client> = (0..4).map(|_| self.connect()).collect();
        let mut requests = JoinSet::new();
        let _runtime_guard = self.runtime.enter();

        let client = clients[0].clone();
        requests.spawn(async move {
            let request = watch_prefix("cold", 1);
            next_event(&mut open_watch(&client, request).await).await;
        });
        let client = clients[1].clone();
        requests.spawn(async move {
            let request = pb::HashKvRequest::default();
            client.maintenance().hash_kv(request).await.expect("the hash succeeds");
        });
        for limit in [10, 500, 2_000] {
            let client = clients[2].clone();
            requests.spawn(async move { read_prefix(&client, "cold", limit).await });
        }
        for number in 0..COLD_READS {
            let client = clients[number % clients.len()].clone();
            let key = cold_key(number * COLD_KEYS / COLD_READS);
            requests.spawn(read_key(client, key, number % 2 == 0));
        }

        until("all disk threads wait", || {
            let threads = self.sample_threads();
            let is_waiting =
                |thread: &&ThreadSample| thread.name == "disk" && thread.is_in_disk_wait;
            threads.values().filter(is_waiting).count() >= DISK_READS_MAX
                || threads.values().any(|thread| thread.is_serving() && thread.is_in_disk_wait)
        });
        requests
    }

    /// Checks that requests succeed which need only memory and the page cache.
    fn check_warm_requests(&self) {
        // New connections go to the shards in turn.
        for _ in 0..4 {
            let client = self.connect();
            self.run(read_key(client.clone(), "warm/00007".to_owned(), false));
            self.run(read_key(client.clone(), "warm/00007".to_owned(), true));
            for limit in [10, 500, WARM_KEYS] {
                self.run(read_prefix(&client, "warm", limit));
            }

            let request = watch_prefix("warm", self.first_warm_revision);
            let mut watch = self.run(open_watch(&client, request));
            self.run(next_event(&mut watch));
        }

        for path in ["/version", "/metrics", "/livez", "/debug/vars"] {
            self.cluster.http_get(FAULTY, path).expect("the member responds");
        }
        run_etcdctl(&self.tls_endpoint, &["--insecure-skip-tls-verify", "endpoint", "status"]);
    }

    /// Waits until each thread that serves clients or peers has been seen outside a wait for a disk.
    /// A thread that waits for the hung one never is.
    fn check_serving_threads(&self) {
        let mut suspects = self.sample_threads();
        suspects.retain(|_, thread| thread.is_serving());
        for prefix in SERVING_THREADS {
            let has_thread = suspects.values().any(|thread| thread.name.starts_with(prefix));
            assert!(has_thread, "the member has no thread named {prefix}");
        }

        let start = Instant::now();
        while !suspects.is_empty() {
            let samples = self.sample_threads();
            suspects
                .retain(|path, _| samples.get(path).is_some_and(|thread| thread.is_in_disk_wait));
            assert!(start.elapsed() < TIMEOUT, "{}", describe_threads(suspects.values()));
            pause_with_backoff(start);
        }
    }

    fn sample_threads(&self) -> BTreeMap<PathBuf, ThreadSample> {
        let pid = self.cluster.nodes[FAULTY].pid().expect("the member runs");
        let entries = fs::read_dir(format!("/proc/{pid}/task")).expect("the member runs");
        let paths = entries.flatten().map(|entry| entry.path());
        paths.filter_map(|path| Some((path.clone(), ThreadSample::read(path)?))).collect()
    }
}

struct ThreadSample {
    path: PathBuf,
    name: String,
    is_in_disk_wait: bool,
}

impl ThreadSample {
    /// Returns `None` if the thread has exited.
    fn read(path: PathBuf) -> Option<ThreadSample> {
        let stat = fs::read_to_string(path.join("stat")).ok()?;
        let (name, fields) = stat.split_once('(')?.1.rsplit_once(") ")?;
        Some(ThreadSample { path, name: name.to_owned(), is_in_disk_wait: fields.starts_with('D') })
    }

    fn is_serving(&self) -> bool {
        SERVING_THREADS.iter().any(|prefix| self.name.starts_with(prefix))
    }
}

/// Returns the kernel's stacks of the serving threads that wait for a disk.
fn describe_threads<'a>(threads: impl Iterator<Item = &'a ThreadSample>) -> String {
    let describe = |thread: &ThreadSample| {
        let stack = fs::read_to_string(thread.path.join("stack")).unwrap_or_default();
        format!("{} waits for a disk:\n{stack}", thread.name)
    };
    threads.filter(|thread| thread.is_serving() && thread.is_in_disk_wait).map(describe).collect()
}

fn move_to_volume(data_dir: &Path, volume: &Volume, kept_directories: &[&str]) {
    let target = volume.path().join("data");
    let status = Command::new("cp").arg("-a").arg(data_dir).arg(&target).status();
    assert!(status.expect("cp runs").success());

    let original = data_dir.with_extension("original");
    fs::rename(data_dir, &original).expect("the directory is renamed");
    std::os::unix::fs::symlink(&target, data_dir).expect("the link is created");
    for name in kept_directories {
        let link = target.join("member").join(name);
        fs::remove_dir_all(&link).expect("the copy is removed");
        std::os::unix::fs::symlink(original.join("member").join(name), link).expect("a link");
    }
}

/// Keeps the regions of a database that have warm keys in the page cache. Some kernels evict pages
/// even while memory is free, but not those that a pipe refers to.
fn pin_warm_pages(db_path: &Path) -> Vec<PipeReader> {
    const PIPE_BYTES: usize = 64 << 10;
    let file = fs::File::open(db_path).expect("the database exists");
    let contents = fs::read(db_path).expect("the database is readable");
    let is_warm = |region: &[u8]| region.windows(5).any(|bytes| bytes == b"warm/");
    let regions: Vec<bool> = contents.chunks(PIPE_BYTES).map(is_warm).collect();

    let mut pipes = Vec::new();
    for index in 0..regions.len() {
        // A value may continue in the next region.
        if regions[index.saturating_sub(1)..=index].contains(&true) {
            let (reader, writer) = std::io::pipe().expect("a pipe is created");
            let mut offset = (index * PIPE_BYTES) as u64;
            rustix::fs::sendfile(&writer, &file, Some(&mut offset), PIPE_BYTES).expect("a splice");
            pipes.push(reader);
        }
    }
    pipes
}

fn cold_key(number: usize) -> String {
    format!("cold/{number:05}")
}

fn put_keys(cluster: &ProcessCluster, prefix: &str, count: usize) {
    let new_put = |number: usize| {
        let key = format!("{prefix}/{number:05}").into();
        let put = pb::PutRequest { key, value: vec![7; VALUE_BYTES].into(), ..Default::default() };
        pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
    };
    for first in (0..count).step_by(100) {
        let success = (first..first + 100).map(new_put).collect();
        let request = pb::TxnRequest { success, ..Default::default() };
        let result = cluster.query(HEALTHY, |client| async move { client.kv().txn(request).await });
        result.expect("the puts succeed");
    }
}

/// Reads a key's value, with a range request or with a transaction's comparison.
async fn read_key(client: Client, key: String, uses_comparison: bool) {
    let range = pb::RangeRequest { key: key.into(), serializable: true, ..Default::default() };
    if !uses_comparison {
        let response = client.kv().range(range).await.expect("the read succeeds").into_inner();
        assert_eq!(response.kvs[0].value.len(), VALUE_BYTES);
        return;
    }

    let comparison = pb::Compare {
        target: pb::compare::CompareTarget::Value.into(),
        key: range.key,
        target_union: Some(pb::compare::TargetUnion::Value(vec![7; VALUE_BYTES].into())),
        ..Default::default()
    };
    let request = pb::TxnRequest { compare: vec![comparison], ..Default::default() };
    let response = client.kv().txn(request).await.expect("the comparison is evaluated");
    assert!(response.into_inner().succeeded);
}

async fn read_prefix(client: &Client, prefix: &str, limit: usize) {
    let request = pb::RangeRequest {
        key: format!("{prefix}/").into(),
        range_end: format!("{prefix}0").into(),
        limit: limit as i64,
        serializable: true,
        ..Default::default()
    };
    let response = client.kv().range(request).await.expect("the list succeeds").into_inner();
    let keys = response.kvs.iter().map(|kv| String::from_utf8_lossy(&kv.key).into_owned());
    assert!(keys.eq((0..limit).map(|number| format!("{prefix}/{number:05}"))));
}

fn watch_prefix(prefix: &str, start_revision: i64) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest {
        key: format!("{prefix}/").into(),
        range_end: format!("{prefix}0").into(),
        start_revision,
        ..Default::default()
    }
}

async fn open_watch(
    client: &Client,
    request: pb::WatchCreateRequest,
) -> Streaming<pb::WatchResponse> {
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) };
    let requests = tokio_stream::once(request).chain(tokio_stream::pending());
    let mut responses = client.watch().watch(requests).await.expect("a stream").into_inner();
    let response = responses.message().await.expect("the stream stays open");
    assert!(response.is_some_and(|response| response.created && !response.canceled));
    responses
}

async fn next_event(watch: &mut Streaming<pb::WatchResponse>) -> mainstay_proto::mvccpb::Event {
    let response = watch.message().await.expect("no error").expect("the stream stays open");
    response.events.into_iter().next().expect("the response has an event")
}
