//! Members leave no thread or file descriptor behind. Each test runs in a process of its own.

use std::assert_matches;
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Instant;

use mainstay_archive::{NoEncryption, choose_newest_timeline};
use mainstay_embed::{Etcd, StartError};
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::{
    TIMEOUT, TestDirectory, free_ports, gate_or_soak, pause_with_backoff, until,
};
use rustix::process::{Resource, Rlimit, setrlimit};

use crate::cancellation::cancel_when;
use crate::support::{call, config, connect, has_key, new_runtime, put, start, start_cluster};

/// Set in the child process that runs a single test.
const CHILD_ENV: &str = "MAINSTAY_TEST_LEAKS";

#[test]
fn restarting_three_members_repeatedly_leaks_nothing() {
    check_for_leaks(|dir| {
        let mut configs = Vec::new();
        for name in ["a", "b", "c"] {
            // The kernel could give a port that it has assigned to another test between two rounds.
            let ports = free_ports();
            configs.push(config(
                dir,
                name,
                &[
                    &format!("--listen-client-urls=http://127.0.0.1:{}", ports.client),
                    &format!("--advertise-client-urls=http://127.0.0.1:{}", ports.client),
                    &format!("--listen-peer-urls=https://127.0.0.1:{}", ports.peer),
                    &format!("--initial-advertise-peer-urls=https://127.0.0.1:{}", ports.peer),
                    "--peer-auto-tls",
                    "--snapshot-count=5",
                    "--snapshot-catchup-entries=1",
                ],
            ));
        }

        for round in 0..gate_or_soak(3, 50) {
            let mut members = start_cluster(configs.clone());
            let member = members.remove(round % 3);
            let member_config = member.config();
            member.shutdown_blocking().unwrap();

            for index in 0..20 {
                put(&members[0], &format!("{round}/{index}"));
            }
            let member = start(member_config);
            assert!(has_key(&member, "0/0") && has_key(&member, &format!("{round}/19")));

            drop(member);
            drop(members);
            assert_no_open_files_in(dir);
        }
    });
}

#[test]
fn member_with_optional_features_and_open_connections_leaks_nothing() {
    check_for_leaks(|dir| {
        let silent_collector = TcpListener::bind("127.0.0.1:0").unwrap();
        fs::write(dir.join("jwt-key"), "k".repeat(32)).unwrap();
        let path = dir.display();
        let etcd = start(config(
            dir,
            "a",
            &[
                &format!("--archive-url=file://{path}/archive"),
                &format!("--audit-log-path={path}/audit.log"),
                &format!("--auth-token=jwt,priv-key={path}/jwt-key,sign-method=HS256"),
                &format!(
                    "--distributed-tracing-address={}",
                    silent_collector.local_addr().unwrap()
                ),
                &format!("--enable-distributed-tracing={}", cfg!(feature = "trace-export")),
                "--distributed-tracing-sampling-rate=1000000",
                "--corrupt-check-time=1h",
                "--listen-metrics-urls=http://127.0.0.1:0",
                "--listen-client-http-urls=http://127.0.0.1:0",
            ],
        ));

        put(&etcd, "key");
        let maintenance = call(&etcd, async |client| {
            let user = pb::AuthUserAddRequest {
                name: "user".into(),
                password: "password".into(),
                ..Default::default()
            };
            client.auth().user_add(user).await?;
            client.kv().compact(pb::CompactionRequest { revision: 2, physical: true }).await?;
            client.maintenance().defragment(pb::DefragmentRequest {}).await
        });
        assert!(maintenance.is_some());

        let _idle_connections = [etcd.metrics_urls(), etcd.client_http_urls(), etcd.peer_urls()]
            .map(|urls| TcpStream::connect(urls[0].trim_start_matches("http://")).unwrap());
        let runtime = new_runtime();
        let _unread_streams = runtime.block_on(async {
            let client = connect(&etcd).await.unwrap();
            let create_request = pb::WatchCreateRequest { key: "key".into(), ..Default::default() };
            let request_union =
                Some(pb::watch_request::RequestUnion::CreateRequest(create_request));
            let requests = futures_util::stream::iter([pb::WatchRequest { request_union }]);
            let watch = client.watch().watch(requests).await.unwrap();
            let snapshot = client.maintenance().snapshot(pb::SnapshotRequest {}).await.unwrap();
            (watch, snapshot)
        });
        assert_eq!(etcd.shutdown_blocking(), Ok(()));
    });
}

#[test]
fn failed_startup_returns_typed_error_and_leaks_nothing() {
    check_for_leaks(|dir| {
        let running_member = start(config(dir, "running", &[]));
        let audit_flag = format!("--audit-log-path={}/audit.log", dir.display());
        let start_error = |name, arg: &str| {
            Etcd::start_blocking(config(dir, name, &[&audit_flag, arg])).unwrap_err()
        };

        let used_url = format!("--listen-peer-urls={}", running_member.peer_urls()[0]);
        assert_matches!(start_error("a", &used_url), StartError::AddressInUse(_));
        assert!(!dir.join("a").exists());
        assert_matches!(start_error("running", "--name=b"), StartError::DataDirInUse(_));
        assert_matches!(start_error("a", "--auth-token=unknown"), StartError::AuthToken(_));
        assert_matches!(start_error("a", "--audit-policy-file=/missing"), StartError::Audit(_));
        let other_cluster = "--initial-cluster=b=http://127.0.0.1:1";
        assert_matches!(start_error("a", other_cluster), StartError::Bootstrap(_));

        let result =
            Etcd::start_cluster_blocking([config(dir, "b", &[]), config(dir, "c", &[&used_url])]);
        assert_matches!(result, Err(StartError::AddressInUse(_)));

        put(&running_member, "key");
        running_member.shutdown_blocking().unwrap();
        let segment = dir.join("running/member/wal/0000000000000000-0000000000000000.wal");
        fs::remove_file(&segment).unwrap();
        fs::create_dir(&segment).unwrap();
        assert_matches!(start_error("running", "--name=running"), StartError::Storage(_));
    });
}

#[test]
fn canceling_startup_that_waits_indefinitely_leaks_nothing() {
    check_for_leaks(|dir| {
        let silent_service = TcpListener::bind("127.0.0.1:0").unwrap();
        silent_service.set_nonblocking(true).unwrap();
        let discovery_flag =
            format!("--discovery-endpoints=http://{}", silent_service.local_addr().unwrap());
        let startup = Etcd::start(config(dir, "a", &[&discovery_flag, "--discovery-token=t"]));
        cancel_when(startup, || silent_service.accept().is_ok());
        put(&start(config(dir, "a", &[])), "key");

        let busy_archive = format!("--archive-url=file://{}/archive", dir.display());
        let _writer = start(config(dir, "writer", &[&busy_archive]));
        until("the archive has a timeline", || {
            let url = busy_archive.trim_start_matches("--archive-url=");
            let archive = mainstay_archive_store::open(url, None, Arc::new(NoEncryption), None);
            matches!(choose_newest_timeline(&archive.unwrap()), Ok(Some(_)))
        });
        std::os::unix::fs::symlink("loop", dir.join("loop")).unwrap();
        let broken_archive = format!("--archive-url=file://{}/loop", dir.display());

        for (name, args) in [
            ("standby", [busy_archive.as_str(), "--archive-follow"]),
            ("busy-store", [&busy_archive, "--archive-restore=required"]),
            ("broken-store", [&broken_archive, "--archive-restore=required"]),
        ] {
            let args = [&args[..], &["--archive-interval=1h"]].concat();
            let startup = Etcd::start_cluster([config(dir, name, &args)]);
            cancel_when(startup, || dir.join(name).exists());
            assert!(!dir.join(name).join("member").exists());
            put(&start(config(dir, name, &[])), "key");
        }
    });
}

#[test]
fn clients_cannot_take_last_descriptors_of_host() {
    check_for_leaks(|dir| {
        let etcd = start(config(dir, "a", &[]));
        setrlimit(Resource::Nofile, Rlimit { current: Some(512), maximum: Some(512) }).unwrap();
        let files = std::iter::repeat_with(|| fs::File::open("/").unwrap());
        let host_files: Vec<_> = files.take_while(|file| file.as_raw_fd() < 496).collect();

        let address = etcd.client_urls()[0].trim_start_matches("http://");
        // The first connections may reuse descriptors that the member has closed meanwhile.
        let mut served_connections = Vec::new();
        loop {
            let mut connection = TcpStream::connect(address).unwrap();
            let result = connection.write_all(b"GET /version HTTP/1.1\r\nhost: a\r\n\r\n");
            if result.and_then(|()| connection.read_exact(&mut [0])).is_err() {
                break;
            }
            assert!(connection.as_raw_fd() < 504, "the member served one connection too many");
            served_connections.push(connection);
        }

        drop(host_files);
        put(&etcd, "key");
    });
}

/// Runs the calling test again in a child process, and checks there that `test` leaves the threads
/// and descriptors as it found them.
fn check_for_leaks(test: impl FnOnce(&Path)) {
    if std::env::var_os(CHILD_ENV).is_none() {
        let thread = std::thread::current();
        let output = Command::new(std::env::current_exe().expect("the test binary has a path"))
            .args(["--exact", thread.name().expect("the thread is named after the test")])
            .env(CHILD_ENV, "1")
            .output()
            .expect("the child process starts");
        let stdout = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && stdout.contains("1 passed"), "{stdout}");
        return;
    }

    // On first use, tokio and the port allocator open descriptors for the rest of the process.
    drop(new_runtime());
    free_ports();
    let list_resources = || (list_threads(), list_descriptors());
    let initial_resources = list_resources();

    let dir = TestDirectory::new("embed-leaks");
    test(dir.path());
    assert_no_open_files_in(dir.path());

    // A thread remains visible for a moment after it has finished.
    let start = Instant::now();
    while list_resources() != initial_resources && start.elapsed() < TIMEOUT {
        pause_with_backoff(start);
    }
    assert_eq!(list_resources(), initial_resources);
}

fn assert_no_open_files_in(dir: &Path) {
    let descriptors = list_descriptors();
    assert!(!descriptors.iter().any(|target| target.starts_with(dir)), "{descriptors:?}");
}

fn list_threads() -> Vec<String> {
    let tasks = fs::read_dir("/proc/self/task").expect("/proc is mounted").flatten();
    tasks.filter_map(|task| fs::read_to_string(task.path().join("comm")).ok()).collect()
}

fn list_descriptors() -> Vec<PathBuf> {
    let descriptors = fs::read_dir("/proc/self/fd").expect("/proc is mounted").flatten();
    descriptors.filter_map(|descriptor| fs::read_link(descriptor.path()).ok()).collect()
}
