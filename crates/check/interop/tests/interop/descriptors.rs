//! A member without free file descriptors.

use std::fs::OpenOptions;
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};

use crate::disk_slow::{event_loop, get, put};
use crate::patient;
use mainstay_client::Client;
use mainstay_interop::{Directory, Kind, Start, our_program};
use mainstay_testing::until;

/// Starts a member with few descriptors, some of which it reserves for its files.
fn start_with(descriptors: u32, start: &Start) -> Child {
    let command = start.command().expect("ours is there");
    let log = start.data_dir.with_extension("log");
    let log = OpenOptions::new().create(true).append(true).open(log).expect("a log file");
    Command::new("sh")
        .args(["-c", &format!("ulimit -n {descriptors}; exec \"$0\" \"$@\"")])
        .arg(our_program("etcd"))
        .args(command.get_args())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(log)
        .spawn()
        .expect("a shell starts it")
}

/// Process that is killed on drop.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        // The process may have ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// More clients connect than there are descriptors. Connected clients are served, the member can
/// still open files, and waiting clients are served when others disconnect.
#[test]
fn a_crowd_of_connections_takes_no_descriptor_that_the_member_needs() {
    let directory = Directory::new("crowd");
    let start = Start::new(Kind::Ours, &directory.path().join("m.etcd")).flag("--snapshot-count=5");
    let _running = Running(start_with(300, &start));
    let address = ("127.0.0.1", start.ports.0);
    let endpoint = format!("http://{}:{}", address.0, address.1);
    let runtime = event_loop();
    until("it serves", || TcpStream::connect(address).is_ok());
    let client = runtime.block_on(async {
        let client = Client::connect(&endpoint, &patient::options()).await.expect("it serves");
        client.kv().put(put(0)).await.expect("it writes");
        client
    });
    let crowd: Vec<TcpStream> = (0..400).map_while(|_| TcpStream::connect(address).ok()).collect();
    assert!(crowd.len() > 200, "{} connections are no crowd", crowd.len());
    runtime.block_on(async {
        for n in 1..=100 {
            client.kv().put(put(n)).await.expect("it writes, and takes snapshots");
        }
        assert_eq!(get(&client, false).await.kvs[0].version, 101);
    });
    drop(crowd);
    runtime.block_on(async {
        let other = Client::connect(&endpoint, &patient::options()).await.expect("it serves");
        assert_eq!(get(&other, false).await.kvs[0].version, 101);
    });
}
