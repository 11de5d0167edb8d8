//! Connects to the first address of a host that answers (RFC 8305, "Happy Eyeballs").

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsFd;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use rustix::net::sockopt;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{Instant, sleep, timeout_at};

use crate::resolve::resolve;

/// Time without a response after which the next address is tried too (Go's `FallbackDelay`).
const ATTEMPT_DELAY: Duration = Duration::from_millis(300);

/// Go's default for the idle time after which TCP probes the other end, and between the probes.
pub const TCP_KEEPALIVE: Duration = Duration::from_secs(15);
/// Unanswered probes after which TCP closes a connection (Go).
const TCP_KEEPALIVE_PROBES: u32 = 9;

/// Sets the options that every TCP connection of Go has: no delay of small writes, and probes after
/// `keepalive`. Errors are ignored, because a socket that is closed already fails when it is used.
pub fn set_tcp_options(socket: impl AsFd, keepalive: Duration) {
    let _ = sockopt::set_tcp_nodelay(&socket, true);
    let _ = sockopt::set_socket_keepalive(&socket, true)
        .and_then(|()| sockopt::set_tcp_keepidle(&socket, keepalive))
        .and_then(|()| sockopt::set_tcp_keepintvl(&socket, keepalive))
        .and_then(|()| sockopt::set_tcp_keepcnt(&socket, TCP_KEEPALIVE_PROBES));
}

/// Returns the end of a timeout that begins now. A timeout of more than a year counts as a year.
pub fn deadline_after(timeout: Duration) -> Instant {
    Instant::now() + timeout.min(Duration::from_hours(365 * 24))
}

/// Settings for outgoing TCP connections.
#[derive(Clone, Copy, Debug)]
pub struct TcpDialer {
    /// Local address, if the system does not choose it. Addresses of the other family are skipped.
    pub local: Option<IpAddr>,
    /// See [`set_tcp_options`].
    pub keepalive: Duration,
}

impl Default for TcpDialer {
    fn default() -> TcpDialer {
        TcpDialer { local: None, keepalive: TCP_KEEPALIVE }
    }
}

impl TcpDialer {
    /// Connects to a host, which is written as for [`resolve`].
    ///
    /// # Errors
    /// No address has accepted by `deadline`. The text names each address that was tried, with its
    /// error. The kind is `ConnectionRefused` only if no address may have a silent server.
    pub async fn dial(&self, host: &str, port: u16, deadline: Instant) -> io::Result<TcpStream> {
        let late =
            |_| Err(io::Error::new(ErrorKind::TimedOut, format!("lookup {host}: {TIMEOUT}")));
        let found = timeout_at(deadline, resolve(host, port)).await.unwrap_or_else(late);
        let mut found = found.map_err(|e| io::Error::new(e.kind(), format!("dial tcp: {e}")))?;
        // Some machines can listen on `::`, but not connect to it.
        if matches!(found[..], [only] if only.ip() == Ipv6Addr::UNSPECIFIED) {
            found.push((Ipv4Addr::UNSPECIFIED, port).into());
        }
        if let Some(local) = self.local {
            found.retain(|address| address.is_ipv4() == local.is_ipv4());
            if found.is_empty() {
                let text = format!("dial tcp: {host} has no address in the family of {local}");
                return Err(io::Error::other(text));
            }
        }
        self.race(alternate_families(found), deadline).await
    }

    /// Starts an attempt whenever another has failed, or [`ATTEMPT_DELAY`] has passed. Earlier
    /// attempts go on, so each address has more time than the share that Go gives it.
    async fn race(&self, addresses: Vec<SocketAddr>, deadline: Instant) -> io::Result<TcpStream> {
        let mut waiting = addresses.into_iter();
        let mut attempts = FuturesUnordered::new();
        let mut failures = Vec::new();
        loop {
            let has_time = failures.is_empty() || Instant::now() < deadline;
            if let Some(address) = waiting.next().filter(|_| has_time) {
                let attempt = timeout_at(deadline, self.connect(address));
                attempts.push(async move { (address, attempt.await) });
            }
            let ended = tokio::select! {
                ended = attempts.next() => ended,
                () = sleep(ATTEMPT_DELAY), if waiting.len() > 0 => continue,
            };
            match ended {
                Some((_, Ok(Ok(socket)))) => return Ok(socket),
                Some((address, Ok(Err(error)))) => failures.push((address, error)),
                Some((address, Err(_))) => failures.push((address, ErrorKind::TimedOut.into())),
                None => return Err(combine(&failures)),
            }
        }
    }

    async fn connect(&self, address: SocketAddr) -> io::Result<TcpStream> {
        let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
        if let Some(local) = self.local {
            socket.bind(SocketAddr::new(local, 0))?;
        }
        let socket = refuse_itself(socket.connect(address).await?)?;
        set_tcp_options(&socket, self.keepalive);
        Ok(socket)
    }
}

const TIMEOUT: &str = "i/o timeout";

/// Refuses a socket that is connected to itself. The kernel makes one if nothing listens on a port
/// of this machine, and it picks the same port for the caller.
fn refuse_itself(socket: TcpStream) -> io::Result<TcpStream> {
    if socket.local_addr()? != socket.peer_addr()? {
        return Ok(socket);
    }
    // A reset frees the port at once, for the server that is about to start there.
    sockopt::set_socket_linger(&socket, Some(Duration::ZERO))?;
    Err(ErrorKind::ConnectionRefused.into())
}

/// Orders addresses so that the families take turns, beginning with that of the first one.
fn alternate_families(addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let first = addresses.first().map(SocketAddr::is_ipv4);
    let (preferred, others): (Vec<_>, Vec<_>) =
        addresses.into_iter().partition(|address| Some(address.is_ipv4()) == first);
    let turns = 0..preferred.len().max(others.len());
    turns.flat_map(|turn| [preferred.get(turn), others.get(turn)]).flatten().copied().collect()
}

/// Makes one error of the failures of all addresses, each in Go's words.
fn combine(failures: &[(SocketAddr, io::Error)]) -> io::Error {
    let describe = |(address, error): &(SocketAddr, io::Error)| {
        if error.kind() == ErrorKind::TimedOut {
            return format!("dial tcp {address}: {TIMEOUT}");
        }
        let text = error.to_string().to_lowercase();
        let text = text.split_once(" (os error").map_or(&*text, |(text, _)| text);
        format!("dial tcp {address}: connect: {text}")
    };
    // Followers take a refusal for the end of their leader's process (docs/design/elections.md).
    let kinds = [ErrorKind::TimedOut, ErrorKind::HostUnreachable, ErrorKind::ConnectionRefused];
    let kind = kinds.into_iter().find(|kind| failures.iter().any(|(_, e)| e.kind() == *kind));
    let texts: Vec<String> = failures.iter().map(describe).collect();
    io::Error::new(kind.unwrap_or(ErrorKind::Other), texts.join(", "))
}

#[cfg(test)]
mod tests;
