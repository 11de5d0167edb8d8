//! What all HTTP/1.1 clients share, once they have a socket. hyper speaks the protocol.

use std::error::Error;
use std::io;
use std::pin::pin;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Body;
use hyper::client::conn::http1;
use hyper::header::PROXY_AUTHORIZATION;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};

/// A TCP or Unix socket, with or without TLS.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for T {}

/// Sends one request, reads the whole response, and closes the connection.
///
/// # Errors
/// Fails if the connection breaks, the response is not HTTP, or its body exceeds `body_bytes_max`.
pub async fn send_once(
    socket: impl ByteStream,
    request: Request<Bytes>,
    body_bytes_max: usize,
) -> io::Result<Response<Bytes>> {
    let handshake = http1::handshake(TokioIo::new(socket)).await;
    let (mut sender, connection) = handshake.map_err(io::Error::other)?;
    let mut exchange = pin!(async {
        let response = sender.send_request(request.map(Full::new)).await;
        read_body(response.map_err(io::Error::other)?, body_bytes_max).await
    });

    // The connection makes progress only while it is polled.
    tokio::select! {
        response = &mut exchange => response,
        result = connection => {
            result.map_err(io::Error::other)?;
            exchange.await
        }
    }
}

/// Reads the body of a response into memory.
///
/// # Errors
/// Fails if the connection breaks or the body exceeds `body_bytes_max`.
pub async fn read_body<B>(
    response: Response<B>,
    body_bytes_max: usize,
) -> io::Result<Response<Bytes>>
where
    B: Body<Data = Bytes>,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    let (head, body) = response.into_parts();
    let body = Limited::new(body, body_bytes_max).collect().await.map_err(io::Error::other)?;
    Ok(Response::from_parts(head, body.to_bytes()))
}

/// Prepares a request for a proxy that forwards it to `authority`, which is how a server without TLS
/// is reached. An invalid URL or credential is left out, so that the proxy rejects the request.
pub fn address_to_proxy<B>(request: &mut Request<B>, authority: &str, authorization: Option<&str>) {
    if let Ok(url) = format!("http://{authority}{}", request.uri()).parse() {
        *request.uri_mut() = url;
    }
    if let Some(Ok(value)) = authorization.map(str::parse) {
        request.headers_mut().insert(PROXY_AUTHORIZATION, value);
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    /// Returns the request as the server has received it, and the client's result.
    async fn exchange(request: Request<Bytes>, response: &str) -> (String, io::Result<Bytes>) {
        let (client_socket, mut server_socket) = duplex(1 << 16);
        let serve = async move {
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                head.push(server_socket.read_u8().await.unwrap());
            }
            server_socket.write_all(response.as_bytes()).await.unwrap();
            String::from_utf8(head).unwrap()
        };
        let (head, result) = tokio::join!(serve, send_once(client_socket, request, 4));
        (head, result.map(Response::into_body))
    }

    #[tokio::test]
    async fn send_once_returns_body_only_if_it_is_complete_and_within_limit() {
        for (response, expected_body) in [
            ("HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nbody", Some("body")),
            ("HTTP/1.0 200 OK\r\n\r\nbody", Some("body")),
            ("HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nbo", None),
            ("HTTP/1.0 200 OK\r\n\r\nbodies", None),
            ("SSH-2.0-nothing\r\n\r\n", None),
        ] {
            let (_, result) = exchange(Request::default(), response).await;
            assert_eq!(result.ok(), expected_body.map(Bytes::from), "{response}");
        }
    }

    #[tokio::test]
    async fn request_to_proxy_has_absolute_url_and_credentials() {
        let mut request = Request::get("/members?a=b").body(Bytes::new()).unwrap();
        address_to_proxy(&mut request, "[::1]:2380", Some("Basic bWU6"));
        let (head, _) = exchange(request, "HTTP/1.0 200 OK\r\n\r\n").await;
        let expected_head = "GET http://[::1]:2380/members?a=b HTTP/1.1\r\n\
                             proxy-authorization: Basic bWU6\r\n\r\n";
        assert_eq!(head, expected_head);
    }
}
