//! Tests of a member that runs out of file descriptors.

use std::net::TcpStream;
use std::process::Command;

use crate::disk_slow::{current_thread_runtime, put_request, read_test_key};
use crate::long_timeouts;
use mainstay_client::Client;
use mainstay_end_to_end::{EtcdKind, LaunchSpec, TestDirectory, mainstay_binary};
use mainstay_testing::EtcdProcess;

/// Starts a member under `ulimit -n`. The member reserves some descriptors for its own files.
fn spawn_with_fd_limit(fd_limit: u32, spec: &LaunchSpec) -> EtcdProcess {
    let member_command = spec.command();
    let mut command = Command::new("sh");
    command
        .args(["-c", &format!("ulimit -n {fd_limit}; exec \"$0\" \"$@\"")])
        .arg(mainstay_binary("etcd"))
        .args(member_command.get_args());
    EtcdProcess::spawn_with_log_file(command, &spec.log_path())
}

/// More clients connect than there are descriptors. Connected clients are served, the member can
/// still open files, and waiting clients are served when others disconnect.
#[test]
fn connection_flood_leaves_file_descriptors_for_member_files() {
    let directory = TestDirectory::new("crowd");
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"))
        .flag("--snapshot-count=5");
    let member = spawn_with_fd_limit(300, &spec);
    let address = ("127.0.0.1", spec.ports.client);
    let endpoint = format!("http://{}:{}", address.0, address.1);

    let runtime = current_thread_runtime();
    member.wait_until("the client port is open", || TcpStream::connect(address).is_ok());
    let client = runtime.block_on(async {
        let client = Client::connect(&endpoint, &long_timeouts::options())
            .await
            .expect("the member accepts connections");
        client.kv().put(put_request(0)).await.expect("the write succeeds");
        client
    });

    let idle_connections: Vec<TcpStream> =
        (0..400).map_while(|_| TcpStream::connect(address).ok()).collect();
    assert!(idle_connections.len() > 200, "only {} connections opened", idle_connections.len());
    runtime.block_on(async {
        // These puts trigger snapshots, for which the member must open files.
        for n in 1..=100 {
            client.kv().put(put_request(n)).await.expect("the write succeeds");
        }
        assert_eq!(read_test_key(&client, false).await.kvs[0].version, 101);
    });

    drop(idle_connections);
    runtime.block_on(async {
        let new_client = Client::connect(&endpoint, &long_timeouts::options())
            .await
            .expect("the member accepts connections");
        assert_eq!(read_test_key(&new_client, false).await.kvs[0].version, 101);
    });
}
