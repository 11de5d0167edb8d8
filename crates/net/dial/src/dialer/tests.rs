//! Tests with addresses on loopback that accept, refuse, or stay silent.

use tokio::net::TcpListener;

use super::*;

/// Timeout for tests that hang. No test waits for it to pass.
const HANG_TIMEOUT: Duration = Duration::from_secs(240);

/// Returns a bound socket, whose address refuses connections.
fn refusing() -> (TcpSocket, SocketAddr) {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind((Ipv4Addr::LOCALHOST, 0).into()).expect("a port");
    let address = socket.local_addr().expect("bound");
    (socket, address)
}

fn accepting(queue: u32) -> (TcpListener, SocketAddr) {
    let (socket, address) = refusing();
    (socket.listen(queue).expect("it listens"), address)
}

/// Returns an address that drops packets, because its accept queue is full.
async fn silent() -> (impl Sized, SocketAddr) {
    let (listener, address) = accepting(0);
    let queued = TcpStream::connect(address).await.expect("room for one");
    ((listener, queued), address)
}

#[tokio::test]
async fn silent_and_refusing_addresses_give_way_to_the_next() {
    let first = silent().await;
    let second = refusing();
    let third = silent().await;
    let (_listener, live) = accepting(8);
    let dialer = TcpDialer::default();
    let deadline = deadline_after(HANG_TIMEOUT);
    let socket = dialer.race(vec![first.1, second.1, third.1, live], deadline).await;
    let socket = socket.expect("the last address");
    assert_eq!(socket.peer_addr().expect("connected"), live);
    assert!(socket.nodelay().expect("an option"));
    assert_eq!(sockopt::socket_keepalive(&socket), Ok(true));
    assert_eq!(sockopt::tcp_keepidle(&socket), Ok(TCP_KEEPALIVE));
    assert_eq!(sockopt::tcp_keepintvl(&socket), Ok(TCP_KEEPALIVE));
}

#[tokio::test]
async fn the_error_names_every_address_and_silence_is_no_refusal() {
    let (_closed, closed) = refusing();
    let (_full, silent) = silent().await;
    let dialer = TcpDialer::default();
    let refused = dialer.race(vec![closed], deadline_after(HANG_TIMEOUT)).await.expect_err("none");
    assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
    assert_eq!(refused.to_string(), format!("dial tcp {closed}: connect: connection refused"));
    let expected = format!("{refused}, dial tcp {silent}: i/o timeout");
    // On a busy machine the time may pass before the second attempt begins.
    let mut patience = Duration::from_millis(50);
    loop {
        let error = dialer.race(vec![closed, silent], deadline_after(patience)).await;
        let error = error.expect_err("none");
        if error.to_string() == expected {
            return assert_eq!(error.kind(), ErrorKind::TimedOut);
        }
        patience *= 2;
        assert!(patience < HANG_TIMEOUT, "{error}");
    }
}

#[tokio::test]
async fn unspecified_hosts_are_this_machine() {
    let (_listener, live) = accepting(8);
    for host in ["", "0.0.0.0", "::", "localhost"] {
        let dialer = TcpDialer::default();
        let deadline = deadline_after(HANG_TIMEOUT);
        let socket = dialer.dial(host, live.port(), deadline).await.expect(host);
        assert_eq!(socket.peer_addr().expect("connected"), live);
    }
}

#[tokio::test]
async fn a_socket_that_reached_itself_is_refused_and_frees_its_port() {
    let (socket, address) = refusing();
    let socket = socket.connect(address).await.expect("both ends open at once");
    let error = refuse_itself(socket).expect_err("no server");
    assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
    TcpListener::bind(address).await.expect("the server starts");
}

#[test]
fn families_take_turns() {
    let parse = |text: &str| text.split(' ').map(|one| one.parse().expect(one)).collect::<Vec<_>>();
    let ordered = alternate_families(parse("[::1]:1 [::2]:1 [::3]:1 10.0.0.1:1 10.0.0.2:1"));
    assert_eq!(ordered, parse("[::1]:1 10.0.0.1:1 [::2]:1 10.0.0.2:1 [::3]:1"));
}
