//! Common type for TCP and unix sockets.

use std::io;
use std::os::fd::AsRawFd as _;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use nix::{libc, setsockopt_impl, sockopt_impl};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};

/// Interval between TCP keepalive probes on an idle connection, as in etcd.
const TCP_KEEPALIVE: Duration = Duration::from_secs(30);

/// A connected socket that is not registered with a runtime.
pub enum DetachedSocket {
    Tcp(std::net::TcpStream),
    Unix(std::os::unix::net::UnixStream),
}

impl DetachedSocket {
    /// Returns whether the process is about to run out of file descriptors. The kernel assigns the
    /// lowest free number, so all descriptors below this socket's are in use.
    pub(crate) fn is_among_last_descriptors(&self) -> bool {
        /// Enough for the WAL, the database and a snapshot.
        const LAST_DESCRIPTORS: u64 = 24;

        let descriptor = match self {
            DetachedSocket::Tcp(stream) => stream.as_raw_fd(),
            DetachedSocket::Unix(stream) => stream.as_raw_fd(),
        };
        descriptor as u64 + LAST_DESCRIPTORS >= mainstay_env_os::descriptor_limit()
    }
}

/// A connected socket that can move between tokio runtimes.
pub enum AcceptedSocket {
    /// A TCP socket that is registered with a runtime.
    Tcp(TcpStream),
    /// A unix socket that is registered with a runtime.
    Unix(UnixStream),
    /// Not registered, while the socket moves to another thread.
    Detached(DetachedSocket),
    /// The socket was closed because registering or deregistering it failed.
    Closed,
}

impl From<DetachedSocket> for AcceptedSocket {
    fn from(socket: DetachedSocket) -> AcceptedSocket {
        AcceptedSocket::Detached(socket)
    }
}

impl AcceptedSocket {
    /// Registers the socket with the runtime of the current thread.
    ///
    /// # Errors
    /// Fails if the runtime's I/O driver rejects the socket, which is then closed.
    pub(crate) fn register(&mut self) -> io::Result<()> {
        *self = match std::mem::replace(self, AcceptedSocket::Closed) {
            AcceptedSocket::Detached(DetachedSocket::Tcp(stream)) => {
                mainstay_dial::set_tcp_options(&stream, TCP_KEEPALIVE);
                AcceptedSocket::Tcp(TcpStream::from_std(stream)?)
            }
            AcceptedSocket::Detached(DetachedSocket::Unix(stream)) => {
                AcceptedSocket::Unix(UnixStream::from_std(stream)?)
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
        *self = match std::mem::replace(self, AcceptedSocket::Closed) {
            AcceptedSocket::Tcp(stream) => {
                AcceptedSocket::Detached(DetachedSocket::Tcp(stream.into_std()?))
            }
            AcceptedSocket::Unix(stream) => {
                AcceptedSocket::Detached(DetachedSocket::Unix(stream.into_std()?))
            }
            socket => socket,
        };
        Ok(())
    }

    /// Makes the kernel close the connection if written data is not acknowledged within `timeout`.
    /// Errors are ignored.
    pub(crate) fn set_write_timeout(&self, timeout: Duration) {
        if let AcceptedSocket::Tcp(stream) = self {
            let timeout_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
            let _ = rustix::net::sockopt::set_tcp_user_timeout(stream, timeout_ms);
        }
    }
}

/// Keeps the kernel from queuing megabytes for a client that does not read, which cgroup v2 counts
/// toward the memory limit. Data in flight is not limited, so distant clients are not slowed down.
pub fn limit_unsent_data(stream: &TcpStream) {
    const UNSENT_BYTES_MAX: u32 = 128 << 10;

    // Without the option, the queued data is still measured.
    let _ = socket2::SockRef::from(stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
}

/// Lets the kernel hold `bytes` that have not been read yet. Errors are ignored.
///
/// `SO_RCVBUF` would be capped at 208 KiB on most systems, and turn off the kernel's tuning for
/// distant clients. Instead, Linux enlarges the buffer to hold a socket's low-water mark, and keeps
/// that size when the mark is lowered again.
pub(crate) fn enlarge_receive_buffer(stream: &TcpStream, bytes: usize) {
    sockopt_impl!(LowWaterMark, SetOnly, libc::SOL_SOCKET, libc::SO_RCVLOWAT, usize);

    let _ = nix::sys::socket::setsockopt(stream, LowWaterMark, &bytes);
    let _ = nix::sys::socket::setsockopt(stream, LowWaterMark, &1);
}

fn not_connected_error<T>() -> Poll<io::Result<T>> {
    Poll::Ready(Err(io::ErrorKind::NotConnected.into()))
}

impl AsyncRead for AcceptedSocket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            AcceptedSocket::Tcp(stream) => Pin::new(stream).poll_read(cx, buf),
            AcceptedSocket::Unix(stream) => Pin::new(stream).poll_read(cx, buf),
            AcceptedSocket::Detached(_) | AcceptedSocket::Closed => not_connected_error(),
        }
    }
}

impl AsyncWrite for AcceptedSocket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            AcceptedSocket::Tcp(stream) => Pin::new(stream).poll_write(cx, buf),
            AcceptedSocket::Unix(stream) => Pin::new(stream).poll_write(cx, buf),
            AcceptedSocket::Detached(_) | AcceptedSocket::Closed => not_connected_error(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            AcceptedSocket::Tcp(stream) => Pin::new(stream).poll_flush(cx),
            AcceptedSocket::Unix(stream) => Pin::new(stream).poll_flush(cx),
            AcceptedSocket::Detached(_) | AcceptedSocket::Closed => not_connected_error(),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            AcceptedSocket::Tcp(stream) => Pin::new(stream).poll_shutdown(cx),
            AcceptedSocket::Unix(stream) => Pin::new(stream).poll_shutdown(cx),
            AcceptedSocket::Detached(_) | AcceptedSocket::Closed => not_connected_error(),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test(flavor = "current_thread")]
    async fn enlarged_socket_holds_more_and_still_delivers_single_byte() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
        let address = listener.local_addr().expect("the listener is bound");
        let mut client = TcpStream::connect(address).await.expect("the client connects");
        let (mut server, _) = listener.accept().await.expect("the server accepts");

        enlarge_receive_buffer(&server, 1 << 20);
        let buffer_bytes = socket2::SockRef::from(&server).recv_buffer_size();
        assert!(buffer_bytes.expect("the size is readable") >= 1 << 20);

        client.write_u8(7).await.expect("the byte is sent");
        assert_eq!(server.read_u8().await.expect("the byte arrives"), 7);
    }
}
