//! Listening sockets.

#[cfg(test)]
mod tests;

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::{Arc, Mutex, PoisonError};

use mainstay_dial::{host_and_port, resolve_blocking};
use mainstay_tls::ServerTls;
use mainstay_types::url::{Address, Origin};
use rustix::net::{self, AddressFamily, SocketFlags, SocketType, sockopt};

use super::socket::DetachedSocket;

/// Service behind a listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListenerKind {
    /// gRPC and HTTP for clients.
    Client,
    /// gRPC only, because HTTP has its own listeners.
    ClientGrpc,
    /// HTTP for clients only.
    ClientHttp,
    /// Metrics and health (`--listen-metrics-urls`).
    Metrics,
    /// Requests of other members.
    Peer,
}

impl ListenerKind {
    /// Returns whether clients send requests here. Most of them need a leader.
    pub(crate) fn serves_clients(self) -> bool {
        match self {
            ListenerKind::Client | ListenerKind::ClientGrpc | ListenerKind::ClientHttp => true,
            ListenerKind::Metrics | ListenerKind::Peer => false,
        }
    }
}

/// A bound listener. One socket may serve both plain and encrypted connections.
pub struct Listener {
    /// Service behind the listener.
    pub kind: ListenerKind,
    /// Whether connections without TLS are accepted.
    pub plain: bool,
    /// TLS configuration, if encrypted connections are accepted.
    pub tls: Option<Arc<ServerTls>>,
    /// The bound address.
    pub addr: Address,
    /// The socket. `None` once an accept thread has taken it.
    socket: Mutex<Option<BoundSocket>>,
}

enum BoundSocket {
    Tcp(TcpListener),
    Unix(UnixListener),
}

impl Listener {
    /// Binds a socket. With `reuse_port`, other processes may listen on the port, if they set the
    /// option too. The file of a unix socket is replaced if no process listens on it, because an
    /// earlier run left it behind.
    ///
    /// # Errors
    /// The error of the operating system, with the address in the text.
    pub fn bind(kind: ListenerKind, addr: Address, reuse_port: bool) -> io::Result<Listener> {
        // Operators search logs for these texts of Go.
        let named = |error: io::Error, what: &str| {
            let why = match error.kind() {
                io::ErrorKind::AddrInUse => "bind: address already in use".to_owned(),
                io::ErrorKind::PermissionDenied => "bind: permission denied".to_owned(),
                _ => error.to_string(),
            };
            io::Error::new(error.kind(), format!("listen {what}: {why}"))
        };
        let (socket, addr) = match addr {
            Address::Tcp(host) => {
                let listener = bind_tcp(&host, reuse_port);
                let listener = listener.map_err(|e| named(e, &format!("tcp {host}")))?;
                listener.set_nonblocking(true)?;
                let addr = Address::Tcp(listener.local_addr()?.to_string());
                (BoundSocket::Tcp(listener), addr)
            }
            Address::Unix(path) => {
                let named = |error| named(error, &format!("unix {path}"));
                // A connection succeeds if another member is running. Replacing its socket would
                // cut off its clients.
                if UnixStream::connect(&path).is_ok() {
                    return Err(named(io::ErrorKind::AddrInUse.into()));
                }
                match std::fs::remove_file(&path) {
                    Ok(()) => {}
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    Err(error) => return Err(named(error)),
                }
                let listener = UnixListener::bind(&path).map_err(named)?;
                set_accept_queue(&listener)?;
                listener.set_nonblocking(true)?;
                (BoundSocket::Unix(listener), Address::Unix(path))
            }
        };
        Ok(Listener { kind, plain: false, tls: None, addr, socket: Mutex::new(Some(socket)) })
    }

    /// Returns the URLs of the listener.
    pub fn urls(&self) -> Vec<String> {
        let url = |tls| Origin { addr: self.addr.clone(), tls }.to_string();
        let plain = self.plain.then(|| url(false));
        plain.into_iter().chain(self.tls.is_some().then(|| url(true))).collect()
    }

    /// Takes the socket, for the accept thread. The thread is the only owner. When it ends, new
    /// clients are refused, and do not wait in the queue of a stopping member.
    ///
    /// # Errors
    /// The socket was already taken.
    pub fn acceptor(&self) -> io::Result<Acceptor> {
        let socket = self.socket.lock().unwrap_or_else(PoisonError::into_inner).take();
        socket.map(Acceptor).ok_or_else(|| io::Error::other("the listener is in use"))
    }
}

/// Binds like Go. If a name has several addresses, the first IPv4 address is used, so `localhost`
/// is 127.0.0.1 even if ::1 comes first. `0.0.0.0`, `[::]` and `:PORT` all mean every address of
/// both families.
///
/// # Errors
/// The host is unknown, or the operating system refuses the address.
pub fn bind_tcp(host: &str, reuse_port: bool) -> io::Result<TcpListener> {
    let (host, port) = host_and_port(host)?;
    let found = resolve_blocking(host, port)?;
    let Some(address) = found.iter().find(|address| address.is_ipv4()).or(found.first()) else {
        return Err(io::Error::new(io::ErrorKind::NotFound, "no such host"));
    };
    if !address.ip().is_unspecified() {
        return listen(*address, reuse_port);
    }
    match listen((Ipv6Addr::UNSPECIFIED, port).into(), reuse_port) {
        // A machine without IPv6.
        Err(e) if e.kind() != io::ErrorKind::AddrInUse => {
            listen((Ipv4Addr::UNSPECIFIED, port).into(), reuse_port)
        }
        bound => bound,
    }
}

fn listen(address: SocketAddr, reuse_port: bool) -> io::Result<TcpListener> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    // Connections of an earlier run must not keep the port.
    sockopt::set_socket_reuseaddr(&socket, true)?;
    if reuse_port {
        sockopt::set_socket_reuseport(&socket, true)?;
    }
    if address.is_ipv6() {
        // The default is `net.ipv6.bindv6only`, with which 0.0.0.0 would serve no IPv4 client.
        sockopt::set_ipv6_v6only(&socket, false)?;
    }
    net::bind(&socket, &address)?;
    set_accept_queue(&socket)?;
    Ok(socket.into())
}

/// Makes a bound socket listen with the longest possible accept queue, or changes the queue of a
/// listening socket. The kernel limits it to `net.core.somaxconn`, as for Go's listeners. With a
/// short queue, the kernel drops the first packet when many clients connect at once. Each of those
/// clients waits a second before it tries again.
///
/// # Errors
/// The error of the operating system.
fn set_accept_queue(socket: impl AsFd) -> io::Result<()> {
    // The kernel uses the smaller of this value and `net.core.somaxconn`.
    Ok(net::listen(socket, i32::MAX)?)
}

/// A listening socket that is not registered with a runtime.
pub struct Acceptor(BoundSocket);

/// A listening socket that is registered with a runtime.
pub(crate) enum TokioListener {
    Tcp(tokio::net::TcpListener),
    Unix(tokio::net::UnixListener),
}

impl Acceptor {
    /// Registers the socket with the runtime of the current thread.
    ///
    /// # Errors
    /// The runtime could not register it.
    pub(crate) fn register(self) -> io::Result<TokioListener> {
        Ok(match self.0 {
            BoundSocket::Tcp(listener) => {
                TokioListener::Tcp(tokio::net::TcpListener::from_std(listener)?)
            }
            BoundSocket::Unix(listener) => {
                TokioListener::Unix(tokio::net::UnixListener::from_std(listener)?)
            }
        })
    }
}

impl TokioListener {
    /// Accepts a connection. Returns it with its remote address for the log.
    ///
    /// # Errors
    /// The error of the operating system.
    pub(crate) async fn accept(&self) -> io::Result<(DetachedSocket, String)> {
        match self {
            TokioListener::Tcp(listener) => {
                let (stream, remote) = listener.accept().await?;
                // A socket for IPv4 and IPv6 reports IPv4 addresses in IPv6 notation.
                let remote = SocketAddr::new(remote.ip().to_canonical(), remote.port());
                Ok((DetachedSocket::Tcp(stream.into_std()?), remote.to_string()))
            }
            TokioListener::Unix(listener) => {
                let (stream, _) = listener.accept().await?;
                Ok((DetachedSocket::Unix(stream.into_std()?), String::new()))
            }
        }
    }
}
