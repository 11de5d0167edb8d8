//! Connects to the first address of a host that responds (RFC 8305, "Happy Eyeballs").

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsFd;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use rustix::net::sockopt;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{Instant, sleep, timeout_at};

use crate::resolve::resolve;

/// How long to wait for a response before also trying the next address (Go's `FallbackDelay`).
const ATTEMPT_DELAY: Duration = Duration::from_millis(300);

/// Go's default for the idle time before the first keepalive probe, and between probes.
pub const TCP_KEEPALIVE: Duration = Duration::from_secs(15);
/// Number of unacknowledged probes after which TCP closes a connection (Go's default).
const TCP_KEEPALIVE_PROBES: u32 = 9;

/// Sets the options that Go sets on every TCP connection: `TCP_NODELAY`, and keepalive probes at
/// the given interval. Errors are ignored, because an already closed socket fails on first use.
pub fn set_tcp_options(socket: impl AsFd, keepalive: Duration) {
    let _ = sockopt::set_tcp_nodelay(&socket, true);
    let _ = sockopt::set_socket_keepalive(&socket, true)
        .and_then(|()| sockopt::set_tcp_keepidle(&socket, keepalive))
        .and_then(|()| sockopt::set_tcp_keepintvl(&socket, keepalive))
        .and_then(|()| sockopt::set_tcp_keepcnt(&socket, TCP_KEEPALIVE_PROBES));
}

/// Returns the deadline for a timeout that starts now. The timeout is capped at one year.
pub fn deadline_after(timeout: Duration) -> Instant {
    Instant::now() + timeout.min(Duration::from_hours(365 * 24))
}

/// Settings for outgoing TCP connections.
#[derive(Clone, Copy, Debug)]
pub struct TcpDialer {
    /// Local address to bind, or `None` to let the system choose. If set, remote addresses of the
    /// other IP family are skipped.
    pub local_address: Option<IpAddr>,
    /// Interval of TCP keepalive probes. See [`set_tcp_options`].
    pub keepalive: Duration,
}

impl Default for TcpDialer {
    fn default() -> TcpDialer {
        TcpDialer { local_address: None, keepalive: TCP_KEEPALIVE }
    }
}

impl TcpDialer {
    /// Connects to `host`, which may have any form that [`resolve`] accepts.
    ///
    /// # Errors
    /// Fails if the lookup fails or no address accepts a connection by `deadline`. The message
    /// lists each attempted address with its error. The kind is `ConnectionRefused` only if no
    /// attempt timed out or found its host unreachable, since a server may still be running there.
    pub async fn dial(&self, host: &str, port: u16, deadline: Instant) -> io::Result<TcpStream> {
        let lookup_result = match timeout_at(deadline, resolve(host, port)).await {
            Ok(result) => result,
            Err(_) => Err(io::Error::new(
                ErrorKind::TimedOut,
                format!("lookup {host}: {TIMEOUT_MESSAGE}"),
            )),
        };
        let mut addresses = lookup_result
            .map_err(|error| io::Error::new(error.kind(), format!("dial tcp: {error}")))?;

        // Some machines can listen on `::` but not connect to it, so also try 0.0.0.0.
        if matches!(addresses[..], [address] if address.ip() == Ipv6Addr::UNSPECIFIED) {
            addresses.push((Ipv4Addr::UNSPECIFIED, port).into());
        }
        if let Some(local_address) = self.local_address {
            addresses.retain(|address| address.is_ipv4() == local_address.is_ipv4());
            if addresses.is_empty() {
                let message =
                    format!("dial tcp: {host} has no address in the family of {local_address}");
                return Err(io::Error::other(message));
            }
        }

        self.race_connections(interleave_ip_families(addresses), deadline).await
    }

    /// Starts the next attempt whenever one fails or [`ATTEMPT_DELAY`] elapses. Earlier attempts
    /// keep running, so each address gets more time than in Go, which splits the timeout.
    async fn race_connections(
        &self,
        addresses: Vec<SocketAddr>,
        deadline: Instant,
    ) -> io::Result<TcpStream> {
        let mut untried_addresses = addresses.into_iter();
        let mut attempts = FuturesUnordered::new();
        let mut failures = Vec::new();

        loop {
            let may_start_attempt = failures.is_empty() || Instant::now() < deadline;
            if let Some(address) = untried_addresses.next().filter(|_| may_start_attempt) {
                let attempt = timeout_at(deadline, self.connect(address));
                attempts.push(async move { (address, attempt.await) });
            }

            let finished_attempt = tokio::select! {
                finished_attempt = attempts.next() => finished_attempt,
                () = sleep(ATTEMPT_DELAY), if untried_addresses.len() > 0 => continue,
            };
            match finished_attempt {
                Some((_, Ok(Ok(socket)))) => return Ok(socket),
                Some((address, Ok(Err(error)))) => failures.push((address, error)),
                Some((address, Err(_))) => failures.push((address, ErrorKind::TimedOut.into())),
                None => return Err(combine_errors(&failures)),
            }
        }
    }

    async fn connect(&self, address: SocketAddr) -> io::Result<TcpStream> {
        let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
        if let Some(local_address) = self.local_address {
            socket.bind(SocketAddr::new(local_address, 0))?;
        }
        let socket = reject_self_connection(socket.connect(address).await?)?;
        set_tcp_options(&socket, self.keepalive);
        Ok(socket)
    }
}

const TIMEOUT_MESSAGE: &str = "i/o timeout";

/// Rejects a socket that is connected to itself. This happens when nothing listens on a local port
/// and the kernel picks that same port as the source port.
fn reject_self_connection(socket: TcpStream) -> io::Result<TcpStream> {
    if socket.local_addr()? != socket.peer_addr()? {
        return Ok(socket);
    }
    // A reset frees the port immediately for the server that is about to listen on it.
    sockopt::set_socket_linger(&socket, Some(Duration::ZERO))?;
    Err(ErrorKind::ConnectionRefused.into())
}

/// Interleaves IPv4 and IPv6 addresses, starting with the family of the first address.
fn interleave_ip_families(addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let is_first_ipv4 = addresses.first().map(SocketAddr::is_ipv4);
    let (primaries, fallbacks): (Vec<_>, Vec<_>) =
        addresses.into_iter().partition(|address| Some(address.is_ipv4()) == is_first_ipv4);
    let indexes = 0..primaries.len().max(fallbacks.len());
    indexes
        .flat_map(|index| [primaries.get(index), fallbacks.get(index)])
        .flatten()
        .copied()
        .collect()
}

/// Combines the failures of all addresses into one error, using Go's wording for each.
fn combine_errors(failures: &[(SocketAddr, io::Error)]) -> io::Error {
    let describe = |(address, error): &(SocketAddr, io::Error)| {
        if error.kind() == ErrorKind::TimedOut {
            return format!("dial tcp {address}: {TIMEOUT_MESSAGE}");
        }
        let message = error.to_string().to_lowercase();
        let reason = message.split_once(" (os error").map_or(&*message, |(reason, _)| reason);
        format!("dial tcp {address}: connect: {reason}")
    };

    // `ConnectionRefused` has the lowest priority, because followers treat it as evidence that the
    // leader's process has exited (docs/design/elections.md).
    let kinds_by_priority =
        [ErrorKind::TimedOut, ErrorKind::HostUnreachable, ErrorKind::ConnectionRefused];
    let kind = kinds_by_priority
        .into_iter()
        .find(|kind| failures.iter().any(|(_, error)| error.kind() == *kind));

    let messages: Vec<String> = failures.iter().map(describe).collect();
    io::Error::new(kind.unwrap_or(ErrorKind::Other), messages.join(", "))
}

#[cfg(test)]
mod tests;
