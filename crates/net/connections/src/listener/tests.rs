//! Tests that a listening socket closes with its accept thread.

use std::net::TcpStream;
use std::time::Duration;

use mainstay_types::url::Address;

use super::{Listener, ListenerKind};

#[test]
fn clients_are_refused_after_the_accept_thread_ends() {
    let any = Address::Tcp("127.0.0.1:0".to_owned());
    let listener = Listener::bind(ListenerKind::Client, any, false).expect("a free port");
    let Address::Tcp(address) = &listener.addr else { panic!("it was bound as one") };
    let acceptor = listener.acceptor().expect("the first");
    TcpStream::connect(address).expect("it listens");
    assert!(listener.acceptor().is_err(), "there is one socket");
    // The accept thread ends while the server that bound the socket still exists.
    drop(acceptor);
    TcpStream::connect(address).expect_err("nobody would ever answer");
}

#[test]
fn a_port_is_shared_only_when_both_say_so() {
    let bind = |address: &str, reuse| {
        Listener::bind(ListenerKind::Client, Address::Tcp(address.to_owned()), reuse)
    };
    for any in ["127.0.0.1:0", "0.0.0.0:0"] {
        let first = bind(any, true).expect("a free port");
        let Address::Tcp(address) = &first.addr else { panic!("it was bound as one") };
        assert!(bind(address, false).is_err(), "{address}");
        let second = bind(address, true).expect("the same port");
        assert_eq!(second.urls(), first.urls());
        let alone = bind(any, false).expect("a free port");
        let Address::Tcp(address) = &alone.addr else { panic!("it was bound as one") };
        assert!(bind(address, true).is_err(), "{address}");
    }
}

/// With a queue of 128, the kernel drops the packets of further clients, which then wait for
/// seconds.
#[tokio::test(flavor = "current_thread")]
async fn many_may_connect_before_anybody_is_accepted() {
    let allowed = std::fs::read_to_string("/proc/sys/net/core/somaxconn").expect("Linux has it");
    let many = allowed.trim().parse::<usize>().expect("a number").min(300);
    let path = std::env::temp_dir().join(format!("mainstay-queue-{}", std::process::id()));
    let tcp = || Address::Tcp("127.0.0.1:0".to_owned());
    let places =
        [(tcp(), false), (tcp(), true), (Address::Unix(path.display().to_string()), false)];
    for (place, reuse_port) in places {
        let listener =
            Listener::bind(ListenerKind::Client, place, reuse_port).expect("a free address");
        let connecting = async {
            let mut tcp = Vec::new();
            let mut unix = Vec::new();
            for _ in 0..many {
                match &listener.addr {
                    Address::Tcp(address) => {
                        tcp.push(tokio::net::TcpStream::connect(address).await?)
                    }
                    Address::Unix(path) => unix.push(tokio::net::UnixStream::connect(path).await?),
                }
            }
            std::io::Result::Ok(())
        };
        let connected = tokio::time::timeout(Duration::from_secs(60), connecting).await;
        connected.expect("no packet is lost").expect("the queue is long enough");
    }
    std::fs::remove_file(&path).expect("it was bound");
}

#[test]
fn a_port_without_a_host_stands_for_all_addresses() {
    let socket = super::bind_tcp(":0", false).expect("a free port");
    assert!(socket.local_addr().expect("bound").ip().is_unspecified());
}
