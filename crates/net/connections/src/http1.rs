//! HTTP/1 connections that may idle between requests.
//!
//! hyper applies a single timeout to the idle time before a request and to the request head,
//! whereas etcd only limits the head. Clients keep idle connections in a pool, and a POST on a
//! closed connection fails. So if the timeout expires while the connection is idle, a new hyper
//! connection takes over the same socket.

use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use http_body::Body;
use hyper::body::Incoming;
use hyper::server::conn::http1::{Builder, Connection, Parts};
use hyper::service::HttpService;
use hyper_util::rt::{TokioIo, TokioTimer};
use mainstay_limits::{ClientLimits, Limit};
use mainstay_types::limits::HEADER_FIELDS_MAX;
use tokio::io::{AsyncRead, AsyncWrite};

use super::rewind::RewindStream;

/// Serves HTTP/1 requests from `io` with `service`.
///
/// `drive_connection` polls each hyper connection to completion, and must leave the socket open.
/// A request head must arrive within `head_timeout`. Idle time between requests counts toward that
/// timeout unless `allows_idle` is set.
///
/// Returns the result of the last hyper connection, the socket, and any bytes that were read but
/// not processed.
pub async fn serve_http1<IO, S>(
    io: IO,
    mut service: S,
    limits: &ClientLimits,
    head_timeout: Duration,
    allows_idle: bool,
    mut drive_connection: impl AsyncFnMut(Pin<&mut Http1Connection<IO, S>>) -> hyper::Result<()>,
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
    // A request head that starts on an idle connection may span two of hyper's timeouts, so
    // each must be half as long as `head_timeout`.
    let read_timeout = if allows_idle { head_timeout / 2 } else { head_timeout };
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(read_timeout)
        .max_buf_size(limits.get_usize(Limit::HeaderBytes))
        .max_headers(HEADER_FIELDS_MAX)
        // Match upstream's capitalization, because scripts search responses for `X-Etcd-Index`.
        .title_case_headers(true);

    let mut io = TokioIo::new(RewindStream::new(io));
    // The part of a request head that had arrived when the timeout last expired.
    let mut partial_head = Bytes::new();
    loop {
        let mut connection = builder.serve_connection(io, service);
        let result = drive_connection(Pin::new(&mut connection)).await;
        let parts: Parts<_, _> = connection.into_parts();
        io = parts.io;

        let is_timeout = result.as_ref().is_err_and(hyper::Error::is_timeout);
        let has_head_timed_out_before =
            !partial_head.is_empty() && parts.read_buf.starts_with(&partial_head);
        if !is_timeout || !allows_idle || has_head_timed_out_before {
            if is_timeout && has_head_timed_out_before {
                limits.record_refusal(Limit::HeaderSeconds, "");
            } else if result.as_ref().is_err_and(hyper::Error::is_parse_too_large) {
                limits.record_refusal(Limit::HeaderBytes, "");
            }
            let (io, unread_bytes) = io.into_inner().into_parts();
            debug_assert!(unread_bytes.is_empty(), "hyper consumes the entire rewound head");
            return (result, io, parts.read_buf);
        }

        partial_head = parts.read_buf;
        io.inner_mut().rewind(&partial_head);
        service = parts.service;
    }
}

/// The type of hyper connection that [`serve_http1`] creates.
pub type Http1Connection<IO, S> = Connection<TokioIo<RewindStream<IO>>, S>;
