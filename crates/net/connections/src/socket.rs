//! Common type for TCP and unix sockets.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};

/// Interval between TCP keepalive probes on an idle connection, as in etcd.
const TCP_KEEPALIVE: Duration = Duration::from_secs(30);

/// A connected socket that is not registered with a runtime.
pub enum DetachedSocket {
    Tcp(std::net::TcpStream),
    Unix(std::os::unix::net::UnixStream),
}

/// A connected socket that can move between tokio runtimes.
// RENAME Socket=AcceptedSocket
pub enum Socket {
    /// A TCP socket that is registered with a runtime.
    Tcp(TcpStream),
    /// A unix socket that is registered with a runtime.
    Unix(UnixStream),
    /// Not registered, while the socket moves to another thread.
    Detached(DetachedSocket),
    /// The socket was closed because registering or deregistering it failed.
    // RENAME Lost=Closed
    Lost,
}

impl From<DetachedSocket> for Socket {
    fn from(socket: DetachedSocket) -> Socket {
        Socket::Detached(socket)
    }
}

impl Socket {
    /// Registers the socket with the runtime of the current thread.
    ///
    /// # Errors
    /// Fails if the runtime's I/O driver rejects the socket, which is then closed.
    pub(crate) fn register(&mut self) -> io::Result<()> {
        *self = match std::mem::replace(self, Socket::Lost) {
            Socket::Detached(DetachedSocket::Tcp(stream)) => {
                mainstay_dial::set_tcp_options(&stream, TCP_KEEPALIVE);
                Socket::Tcp(TcpStream::from_std(stream)?)
            }
            Socket::Detached(DetachedSocket::Unix(stream)) => {
                Socket::Unix(UnixStream::from_std(stream)?)
            }
            socket => socket,
        };
        Ok(())
    }

    /// Deregisters the socket from its runtime.
    ///
    /// # Errors
    /// Fails if the runtime cannot release the socket, which is then closed.
    pub(crate) fn deregister(&mut self) -> io::Result<()> {
        *self = match std::mem::replace(self, Socket::Lost) {
            Socket::Tcp(stream) => Socket::Detached(DetachedSocket::Tcp(stream.into_std()?)),
            Socket::Unix(stream) => Socket::Detached(DetachedSocket::Unix(stream.into_std()?)),
            socket => socket,
        };
        Ok(())
    }

    /// Makes the kernel close the connection if written data is not acknowledged within `timeout`.
    /// Errors are ignored.
    pub(crate) fn set_write_timeout(&self, timeout: Duration) {
        if let Socket::Tcp(stream) = self {
            let timeout_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
            let _ = rustix::net::sockopt::set_tcp_user_timeout(stream, timeout_ms);
        }
    }
}

fn not_connected_error<T>() -> Poll<io::Result<T>> {
    Poll::Ready(Err(io::ErrorKind::NotConnected.into()))
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Socket::Tcp(stream) => Pin::new(stream).poll_read(cx, buf),
            Socket::Unix(stream) => Pin::new(stream).poll_read(cx, buf),
            Socket::Detached(_) | Socket::Lost => not_connected_error(),
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Socket::Tcp(stream) => Pin::new(stream).poll_write(cx, buf),
            Socket::Unix(stream) => Pin::new(stream).poll_write(cx, buf),
            Socket::Detached(_) | Socket::Lost => not_connected_error(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Socket::Tcp(stream) => Pin::new(stream).poll_flush(cx),
            Socket::Unix(stream) => Pin::new(stream).poll_flush(cx),
            Socket::Detached(_) | Socket::Lost => not_connected_error(),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Socket::Tcp(stream) => Pin::new(stream).poll_shutdown(cx),
            Socket::Unix(stream) => Pin::new(stream).poll_shutdown(cx),
            Socket::Detached(_) | Socket::Lost => not_connected_error(),
        }
    }
}
