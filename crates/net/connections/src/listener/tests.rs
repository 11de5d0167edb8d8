//! Tests for binding, sharing and closing listening sockets.

use std::net::TcpStream;
use std::time::Duration;

use mainstay_types::url::SocketAddress;

use super::{ListenerKind, ServerListener};

#[test]
fn dropping_acceptor_closes_listening_socket() {
    let bind_address = SocketAddress::Tcp("127.0.0.1:0".to_owned());
    let listener =
        ServerListener::bind(ListenerKind::Client, bind_address, false).expect("bind a free port");
    let SocketAddress::Tcp(address) = &listener.addr else { panic!("expected a TCP address") };

    let acceptor = listener.take_acceptor().expect("the socket has not been taken yet");
    TcpStream::connect(address).expect("the socket is listening");
    assert!(listener.take_acceptor().is_err(), "the socket can only be taken once");

    // Simulate the accept thread exiting while the listener still exists.
    drop(acceptor);
    TcpStream::connect(address).expect_err("the socket is closed");
}

#[test]
fn port_sharing_requires_reuse_port_on_both_listeners() {
    let bind = |address: &str, reuse_port| {
        ServerListener::bind(
            ListenerKind::Client,
            SocketAddress::Tcp(address.to_owned()),
            reuse_port,
        )
    };

    for bind_address in ["127.0.0.1:0", "0.0.0.0:0"] {
        let first_listener = bind(bind_address, true).expect("bind a free port");
        let SocketAddress::Tcp(address) = &first_listener.addr else {
            panic!("expected a TCP address")
        };
        assert!(bind(address, false).is_err(), "{address}");
        let second_listener = bind(address, true).expect("bind the shared port");
        assert_eq!(second_listener.urls(), first_listener.urls());

        let exclusive_listener = bind(bind_address, false).expect("bind a free port");
        let SocketAddress::Tcp(address) = &exclusive_listener.addr else {
            panic!("expected a TCP address")
        };
        assert!(bind(address, true).is_err(), "{address}");
    }
}

/// With a backlog of only 128, the kernel would drop the SYN packets of further clients, which
/// would then wait for seconds.
#[tokio::test(flavor = "current_thread")]
async fn accept_queue_holds_burst_of_connections() {
    let somaxconn =
        std::fs::read_to_string("/proc/sys/net/core/somaxconn").expect("read somaxconn");
    let client_count = somaxconn.trim().parse::<usize>().expect("somaxconn is a number").min(300);
    let path = std::env::temp_dir().join(format!("mainstay-queue-{}", std::process::id()));
    let tcp_address = || SocketAddress::Tcp("127.0.0.1:0".to_owned());
    let cases = [
        (tcp_address(), false),
        (tcp_address(), true),
        (SocketAddress::Unix(path.display().to_string()), false),
    ];

    for (bind_address, reuse_port) in cases {
        let listener = ServerListener::bind(ListenerKind::Client, bind_address, reuse_port)
            .expect("bind a free address");
        let connect_all = async {
            let mut tcp_streams = Vec::new();
            let mut unix_streams = Vec::new();
            for _ in 0..client_count {
                match &listener.addr {
                    SocketAddress::Tcp(address) => {
                        tcp_streams.push(tokio::net::TcpStream::connect(address).await?)
                    }
                    SocketAddress::Unix(path) => {
                        unix_streams.push(tokio::net::UnixStream::connect(path).await?)
                    }
                }
            }
            std::io::Result::Ok(())
        };

        let result = tokio::time::timeout(Duration::from_secs(60), connect_all).await;
        result.expect("no packet is lost").expect("the queue is long enough");
    }

    std::fs::remove_file(&path).expect("remove the socket file");
}

#[test]
fn bind_tcp_with_empty_host_listens_on_all_addresses() {
    let socket = super::bind_tcp(":0", false).expect("bind a free port");
    assert!(socket.local_addr().expect("the socket is bound").ip().is_unspecified());
}
