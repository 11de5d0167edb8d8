//! Dialer tests against loopback addresses that accept, refuse or ignore connections.

use tokio::net::TcpListener;

use super::*;

/// Only expires if a test hangs.
const HANG_TIMEOUT: Duration = Duration::from_secs(240);

/// Binds a socket without listening, so that its address refuses connections.
fn bind_without_listening() -> (TcpSocket, SocketAddr) {
    let socket = TcpSocket::new_v4().expect("create socket");
    socket.bind((Ipv4Addr::LOCALHOST, 0).into()).expect("bind to a free port");
    let address = socket.local_addr().expect("socket is bound");
    (socket, address)
}

fn start_listener(backlog: u32) -> (TcpListener, SocketAddr) {
    let (socket, address) = bind_without_listening();
    (socket.listen(backlog).expect("listen on socket"), address)
}

/// Returns an address that drops packets, because its accept queue is full.
async fn start_unresponsive_listener() -> (impl Sized, SocketAddr) {
    let (listener, address) = start_listener(0);
    let queued_connection =
        TcpStream::connect(address).await.expect("the backlog holds one connection");
    ((listener, queued_connection), address)
}

#[tokio::test]
async fn dialer_skips_unresponsive_and_refusing_addresses() {
    let (_first_listener, first_address) = start_unresponsive_listener().await;
    let (_socket, second_address) = bind_without_listening();
    let (_third_listener, third_address) = start_unresponsive_listener().await;
    let (_listener, live_address) = start_listener(8);

    let dialer = TcpDialer::default();
    let deadline = deadline_after(HANG_TIMEOUT);
    let addresses = vec![first_address, second_address, third_address, live_address];
    let socket =
        dialer.race_connections(addresses, deadline).await.expect("the last address accepts");

    assert_eq!(socket.peer_addr().expect("socket is connected"), live_address);
    assert!(socket.nodelay().expect("read TCP_NODELAY"));
    assert_eq!(sockopt::socket_keepalive(&socket), Ok(true));
    assert_eq!(sockopt::tcp_keepidle(&socket), Ok(TCP_KEEPALIVE));
    assert_eq!(sockopt::tcp_keepintvl(&socket), Ok(TCP_KEEPALIVE));
}

/// If one attempt times out and another is refused, the error's kind is `TimedOut`.
#[tokio::test]
async fn dial_error_lists_all_attempted_addresses() {
    let (_socket, closed_address) = bind_without_listening();
    let (_listener, unresponsive_address) = start_unresponsive_listener().await;
    let dialer = TcpDialer::default();

    let refusal_error = dialer
        .race_connections(vec![closed_address], deadline_after(HANG_TIMEOUT))
        .await
        .expect_err("no address accepts");
    assert_eq!(refusal_error.kind(), ErrorKind::ConnectionRefused);
    assert_eq!(
        refusal_error.to_string(),
        format!("dial tcp {closed_address}: connect: connection refused")
    );

    let expected = format!("{refusal_error}, dial tcp {unresponsive_address}: i/o timeout");
    // On a busy machine, the timeout may expire before the second attempt starts.
    let mut timeout = Duration::from_millis(50);
    loop {
        let result = dialer
            .race_connections(vec![closed_address, unresponsive_address], deadline_after(timeout))
            .await;
        let error = result.expect_err("no address accepts");
        if error.to_string() == expected {
            assert_eq!(error.kind(), ErrorKind::TimedOut);
            return;
        }
        timeout *= 2;
        assert!(timeout < HANG_TIMEOUT, "{error}");
    }
}

#[tokio::test]
async fn dial_to_unspecified_host_connects_to_loopback() {
    let (_listener, live_address) = start_listener(8);
    for host in ["", "0.0.0.0", "::", "localhost"] {
        let dialer = TcpDialer::default();
        let deadline = deadline_after(HANG_TIMEOUT);
        let socket = dialer.dial(host, live_address.port(), deadline).await.expect(host);
        assert_eq!(socket.peer_addr().expect("socket is connected"), live_address);
    }
}

#[tokio::test]
async fn self_connected_socket_is_rejected_and_frees_port() {
    let (socket, address) = bind_without_listening();
    let socket = socket.connect(address).await.expect("socket connects to itself");
    let error = reject_self_connection(socket).expect_err("self-connection is rejected");
    assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
    TcpListener::bind(address).await.expect("port is free again");
}

#[test]
fn dial_order_alternates_between_ipv6_and_ipv4() {
    let parse_addresses = |text: &str| {
        text.split(' ').map(|address| address.parse().expect(address)).collect::<Vec<_>>()
    };
    let addresses =
        interleave_ip_families(parse_addresses("[::1]:1 [::2]:1 [::3]:1 10.0.0.1:1 10.0.0.2:1"));
    assert_eq!(addresses, parse_addresses("[::1]:1 10.0.0.1:1 [::2]:1 10.0.0.2:1 [::3]:1"));
}
