//! Common type for TCP and unix sockets.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};

/// Interval of the kernel's probes on an idle TCP connection (30 s, as in etcd).
const TCP_KEEPALIVE: Duration = Duration::from_secs(30);

/// A connected socket that is not registered with a runtime.
pub enum DetachedSocket {
    Tcp(std::net::TcpStream),
    Unix(std::os::unix::net::UnixStream),
}

/// A connected socket, in or outside a runtime.
pub enum Socket {
    /// TCP.
    Tcp(TcpStream),
    /// Unix socket.
    Unix(UnixStream),
    /// Not registered, while the socket moves to another thread.
    Detached(DetachedSocket),
    /// Lost, because registration failed.
    Lost,
}

impl From<DetachedSocket> for Socket {
    fn from(detached: DetachedSocket) -> Socket {
        Socket::Detached(detached)
    }
}

impl Socket {
    /// Registers the socket with the runtime of the current thread.
    ///
    /// # Errors
    /// The runtime could not register it.
    pub(crate) fn register(&mut self) -> io::Result<()> {
        *self = match std::mem::replace(self, Socket::Lost) {
            Socket::Detached(DetachedSocket::Tcp(stream)) => {
                mainstay_dial::set_tcp_options(&stream, TCP_KEEPALIVE);
                Socket::Tcp(TcpStream::from_std(stream)?)
            }
            Socket::Detached(DetachedSocket::Unix(stream)) => {
                Socket::Unix(UnixStream::from_std(stream)?)
            }
            registered => registered,
        };
        Ok(())
    }

    /// Deregisters the socket from its runtime.
    ///
    /// # Errors
    /// The runtime could not deregister it.
    pub(crate) fn deregister(&mut self) -> io::Result<()> {
        *self = match std::mem::replace(self, Socket::Lost) {
            Socket::Tcp(stream) => Socket::Detached(DetachedSocket::Tcp(stream.into_std()?)),
            Socket::Unix(stream) => Socket::Detached(DetachedSocket::Unix(stream.into_std()?)),
            detached => detached,
        };
        Ok(())
    }

    /// Makes the kernel close the connection if written data is not acknowledged within `time`.
    /// Errors are ignored.
    pub(crate) fn set_write_timeout(&self, time: Duration) {
        if let Socket::Tcp(stream) = self {
            let millis = u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
            let _ = rustix::net::sockopt::set_tcp_user_timeout(stream, millis);
        }
    }
}

fn not_registered<T>() -> Poll<io::Result<T>> {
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
            Socket::Detached(_) | Socket::Lost => not_registered(),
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
            Socket::Detached(_) | Socket::Lost => not_registered(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Socket::Tcp(stream) => Pin::new(stream).poll_flush(cx),
            Socket::Unix(stream) => Pin::new(stream).poll_flush(cx),
            Socket::Detached(_) | Socket::Lost => not_registered(),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Socket::Tcp(stream) => Pin::new(stream).poll_shutdown(cx),
            Socket::Unix(stream) => Pin::new(stream).poll_shutdown(cx),
            Socket::Detached(_) | Socket::Lost => not_registered(),
        }
    }
}
