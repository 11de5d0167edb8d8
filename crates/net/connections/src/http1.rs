//! HTTP/1 connections that may idle between requests.
//!
//! hyper has one deadline for the idle time before a request and for the request's head. etcd
//! limits only the head. Clients keep idle connections in a pool, and a POST on a closed connection
//! fails. So if the deadline passes before any byte of a head has arrived, a new hyper connection
//! continues on the same socket.

use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use http_body::Body;
use hyper::body::Incoming;
use hyper::server::conn::http1::{Builder, Connection, Parts};
use hyper::service::HttpService;
use hyper_util::rt::{TokioIo, TokioTimer};
use mainstay_limits::Limit;
use mainstay_types::limits::HEADER_FIELDS_MAX;
use tokio::io::{AsyncRead, AsyncWrite};

use super::rewind::Rewind;

/// Serves `service` on `io` as long as `run` runs its connections without an error. A request head
/// may take up to `head_timeout`. The idle time between requests is unlimited if `idles`, and
/// otherwise counts as part of the head. `run` must leave the socket open.
pub async fn serve_http1<IO, S>(
    io: IO,
    mut service: S,
    head_timeout: Duration,
    idles: bool,
    mut run: impl AsyncFnMut(Pin<&mut Http1<IO, S>>) -> hyper::Result<()>,
) -> (hyper::Result<()>, IO, Bytes)
where
    IO: AsyncRead + AsyncWrite + Unpin,
    S: HttpService<Incoming> + Unpin,
    S::Future: Unpin,
    S::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    S::ResBody: 'static,
    <S::ResBody as Body>::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let mut builder = Builder::new();
    // A head that begins during an idle time may span two deadlines, so each is half as long.
    let deadline = if idles { head_timeout / 2 } else { head_timeout };
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(deadline)
        .max_buf_size(Limit::HeaderBytes.size())
        .max_headers(HEADER_FIELDS_MAX)
        // As etcd writes them. Scripts search responses for `X-Etcd-Index`.
        .title_case_headers(true);
    let mut io = TokioIo::new(Rewind::new(io));
    // Bytes of the request head that had arrived at the last deadline.
    let mut begun = Bytes::new();
    loop {
        let mut connection = builder.serve_connection(io, service);
        let outcome = run(Pin::new(&mut connection)).await;
        let parts: Parts<_, _> = connection.into_parts();
        io = parts.io;
        let is_late = outcome.as_ref().is_err_and(hyper::Error::is_timeout);
        let same_head = !begun.is_empty() && parts.read_buf.starts_with(&begun);
        if !is_late || !idles || same_head {
            if is_late && same_head {
                Limit::HeaderSeconds.refuse("");
            } else if outcome.as_ref().is_err_and(hyper::Error::is_parse_too_large) {
                Limit::HeaderBytes.refuse("");
            }
            let (io, unread) = io.into_inner().into_parts();
            debug_assert!(unread.is_empty(), "hyper reads all that there is of a head");
            return (outcome, io, parts.read_buf);
        }
        begun = parts.read_buf;
        io.inner_mut().rewind(&begun);
        service = parts.service;
    }
}

/// A hyper connection as [`serve_http1`] runs it.
pub type Http1<IO, S> = Connection<TokioIo<Rewind<IO>>, S>;
