//! A gRPC client that sends any headers and bytes to any path, and leaves responses undecoded.
//!
//! [`GrpcClient::call`] makes a valid call, [`GrpcClient::send`] one with an arbitrary head and
//! body, and [`GrpcClient::open`] leaves both directions to the test. For input that is not even
//! valid HTTP/2, write the frames of [`crate::http2`] to a socket.
//!
//! A reset stream or a closed connection causes a panic, unless the client comes from
//! [`GrpcClient::tolerating_resets`].

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use h2::client::{Builder, ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use http::{HeaderMap, Request, Response, StatusCode};
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;

use crate::wait::TIMEOUT;

/// Length of the prefix of a message: the compression flag and the length.
const PREFIX_BYTES: usize = 5;
const DEADLINE_EXCEEDED: u8 = 4;
const UNAVAILABLE: u8 = 14;

/// Runs a future on this thread, and panics if it does not finish within [`TIMEOUT`].
pub fn block_on_with_timeout<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("the runtime starts");
    runtime.block_on(async {
        tokio::time::timeout(TIMEOUT, future).await.expect("the future finishes in time")
    })
}

/// Prepends the gRPC prefix to an encoded message.
pub fn grpc_frame(message: &[u8]) -> Bytes {
    prepend_prefix(0, message)
}

/// Prepends the gRPC prefix to a message that the caller has compressed.
pub fn compressed_grpc_frame(compressed_message: &[u8]) -> Bytes {
    prepend_prefix(1, compressed_message)
}

fn prepend_prefix(compression_flag: u8, message: &[u8]) -> Bytes {
    let len = u32::try_from(message.len()).expect("the length fits in u32");
    [&[compression_flag], &len.to_be_bytes()[..], message].concat().into()
}

/// An HTTP/2 connection for making gRPC calls. Clones share the connection.
#[derive(Clone)]
pub struct GrpcClient {
    sender: SendRequest<Bytes>,
    scheme: &'static str,
    token: String,
    tolerates_resets: bool,
}

impl GrpcClient {
    /// Connects to `host:port` without TLS.
    pub async fn connect(address: &str) -> GrpcClient {
        let (client, _) = GrpcClient::connect_with(address, &Builder::new()).await;
        client
    }

    /// Connects with these HTTP/2 settings. The returned task exits when the connection closes.
    pub async fn connect_with(
        address: &str,
        settings: &Builder,
    ) -> (GrpcClient, JoinHandle<Result<(), h2::Error>>) {
        let socket = TcpStream::connect(address).await.expect("the server listens");
        let (sender, connection) =
            settings.handshake(socket).await.expect("the HTTP/2 handshake succeeds");
        (GrpcClient::new(sender, "http"), tokio::spawn(connection))
    }

    /// Starts HTTP/2 on an open connection, such as a TLS stream or a Unix socket.
    pub async fn handshake<IO>(io: IO, scheme: &'static str) -> GrpcClient
    where
        IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let (sender, connection) =
            h2::client::handshake(io).await.expect("the HTTP/2 handshake succeeds");
        // The errors of the connection also surface in the calls.
        tokio::spawn(connection);
        GrpcClient::new(sender, scheme)
    }

    fn new(sender: SendRequest<Bytes>, scheme: &'static str) -> GrpcClient {
        GrpcClient { sender, scheme, token: String::new(), tolerates_resets: false }
    }

    /// Returns a client on this connection that sends `token` with each call, unless it is empty.
    #[must_use]
    pub fn with_token(&self, token: &str) -> GrpcClient {
        GrpcClient { token: token.to_owned(), ..self.clone() }
    }

    /// Returns a client on this connection for which a reset stream or a closed connection only
    /// cuts the response short.
    #[must_use]
    pub fn tolerating_resets(&self) -> GrpcClient {
        GrpcClient { tolerates_resets: true, ..self.clone() }
    }

    /// Returns the auth token, which is empty by default.
    pub fn token(&self) -> &str {
        &self.token
    }

    /// Builds the head of a valid gRPC request for `path`.
    pub fn request(&self, path: &str) -> Request<()> {
        let mut request = Request::post(format!("{}://member{path}", self.scheme))
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        if !self.token.is_empty() {
            request = request.header("token", self.token.as_bytes());
        }
        request.body(()).expect("the path and the token are valid in HTTP")
    }

    /// Makes a unary call, and returns the response even if it is an error.
    pub async fn call(&self, path: &str, message: &impl Message) -> GrpcResponse {
        self.call_with_body(path, grpc_frame(&message.encode_to_vec())).await
    }

    /// Calls `path` with exactly these bytes as the body.
    pub async fn call_with_body(&self, path: &str, body: impl Into<Bytes>) -> GrpcResponse {
        self.send(self.request(path), body.into()).await
    }

    /// Makes a unary call with a short deadline, and asserts that the deadline expires.
    pub async fn assert_read_waits(&self, path: &str, message: &impl Message) {
        let response = self.call_with_short_deadline(path, message).await;
        response.assert_status(DEADLINE_EXCEEDED, "context deadline exceeded");
    }

    /// Like [`GrpcClient::assert_read_waits`], for a call that may still be executed afterward.
    pub async fn assert_write_waits(&self, path: &str, message: &impl Message) {
        let response = self.call_with_short_deadline(path, message).await;
        response.assert_status(UNAVAILABLE, "etcdserver: request timed out");
    }

    async fn call_with_short_deadline(&self, path: &str, message: &impl Message) -> GrpcResponse {
        let mut request = self.request(path);
        request.headers_mut().insert("grpc-timeout", "100m".parse().expect("a valid value"));
        self.send(request, grpc_frame(&message.encode_to_vec())).await
    }

    /// Sends a request with an arbitrary head and body, and reads the whole response.
    pub async fn send(&self, request: Request<()>, body: Bytes) -> GrpcResponse {
        let mut response = GrpcResponse::default();
        let call = async {
            let (pending_response, mut request_stream) = self.try_open(request).await?;
            // Sending fails if the server has already rejected the call and reset the stream.
            let _ = request_stream.send_data(body, true);
            response.read_from(&mut pending_response.await?).await
        };
        let result = call.await;
        if !self.tolerates_resets {
            response.assert_complete(result);
        }
        response
    }

    /// Opens a call without sending a message. Panics if the connection is closed.
    pub async fn open(&self, request: Request<()>) -> (ResponseFuture, SendStream<Bytes>) {
        self.try_open(request).await.expect("the connection is open")
    }

    /// Like [`GrpcClient::open`], for tests that exchange whole messages.
    pub async fn open_stream(&self, request: Request<()>) -> StreamingCall {
        let (pending_response, request_stream) = self.open(request).await;
        StreamingCall {
            request_stream,
            pending_response,
            response: None,
            buffer: BytesMut::new(),
            tolerates_resets: self.tolerates_resets,
        }
    }

    async fn try_open(
        &self,
        request: Request<()>,
    ) -> Result<(ResponseFuture, SendStream<Bytes>), h2::Error> {
        self.sender.clone().ready().await?.send_request(request, false)
    }
}

/// The response to a gRPC call. After a tolerated reset, the missing parts have default values.
#[derive(Debug, Default)]
pub struct GrpcResponse {
    /// The HTTP status, which is 200 for most gRPC errors too.
    pub http_status: StatusCode,
    /// The headers, without the trailers.
    pub headers: HeaderMap,
    /// The messages, without their prefixes.
    pub messages: Vec<Bytes>,
    /// The value of `grpc-status`.
    pub code: Option<u8>,
    /// The percent-encoded value of `grpc-message`, which is empty on success.
    pub text: String,
    /// The bytes after the last complete message.
    remainder: BytesMut,
}

impl GrpcResponse {
    /// Returns whether the call succeeded.
    pub fn is_ok(&self) -> bool {
        self.code == Some(0)
    }

    /// Asserts that the call succeeded with exactly one message, and decodes that message.
    #[track_caller]
    pub fn ok<T: Message + Default>(&self) -> T {
        self.assert_status(0, "");
        assert_eq!(self.messages.len(), 1, "the response has one message");
        T::decode(self.messages[0].clone()).expect("the message has the expected type")
    }

    /// Asserts the values of `grpc-status` and `grpc-message`.
    #[track_caller]
    pub fn assert_status(&self, code: impl Into<u8>, text: &str) {
        assert_eq!((self.code, self.text.as_str()), (Some(code.into()), text));
    }

    /// Returns whether a message contains `needle`, even an incomplete message.
    pub fn body_contains(&self, needle: &[u8]) -> bool {
        let has_needle = |bytes: &[u8]| bytes.windows(needle.len()).any(|window| window == needle);
        self.messages.iter().any(|message| has_needle(message)) || has_needle(&self.remainder)
    }

    /// Reads the rest of `response`. Whatever arrives before an error is kept.
    async fn read_from(&mut self, response: &mut Response<RecvStream>) -> Result<(), h2::Error> {
        self.http_status = response.status();
        self.headers = response.headers().clone();
        // A trailers-only response carries its status in the headers.
        self.set_status(response.headers());

        let body = response.body_mut();
        while let Some(message) = try_next_message(body, &mut self.remainder).await? {
            self.messages.push(message);
        }
        if let Some(trailers) = body.trailers().await? {
            self.set_status(&trailers);
        }
        Ok(())
    }

    fn set_status(&mut self, fields: &HeaderMap) {
        let read_field = |name: &str| {
            fields.get(name).map_or("", |value| value.to_str().expect("the status is ASCII"))
        };
        self.code = read_field("grpc-status").parse().ok();
        self.text = read_field("grpc-message").to_owned();
    }

    fn assert_complete(&self, read_result: Result<(), h2::Error>) {
        read_result.expect("the whole response arrives");
        assert!(self.remainder.is_empty(), "the last message is incomplete: {self:?}");
    }
}

/// The client side of a streaming gRPC call.
pub struct StreamingCall {
    /// The sending direction, for closing or resetting it, or for sending arbitrary bytes.
    pub request_stream: SendStream<Bytes>,
    pending_response: ResponseFuture,
    /// The output of `pending_response`, once the headers have arrived.
    response: Option<Response<RecvStream>>,
    /// Received bytes that have not been returned as a message yet.
    buffer: BytesMut,
    tolerates_resets: bool,
}

impl StreamingCall {
    /// Sends an encoded message. Panics if the stream is closed.
    pub fn send(&mut self, message: &[u8]) {
        self.request_stream.send_data(grpc_frame(message), false).expect("the stream is open");
    }

    /// Waits for the response headers, which servers send with their first message. Panics if the
    /// stream is reset first.
    pub async fn wait_for_headers(&mut self) {
        if self.response.is_none() {
            self.response = Some((&mut self.pending_response).await.expect("a response arrives"));
        }
    }

    /// Returns the next message, or `None` once the call has finished.
    pub async fn next(&mut self) -> Option<Bytes> {
        self.wait_for_headers().await;
        let body = self.response.as_mut().expect("the headers have arrived").body_mut();
        match try_next_message(body, &mut self.buffer).await {
            Err(_) if self.tolerates_resets => None,
            result => result.expect("the body is readable"),
        }
    }

    /// Like [`StreamingCall::next`], but also returns `None` if `timeout` expires.
    pub async fn next_within(&mut self, timeout: Duration) -> Option<Bytes> {
        tokio::time::timeout(timeout, self.next()).await.ok().flatten()
    }

    /// Reads the remaining messages and the status. Panics if the call finishes without a status.
    pub async fn read_to_end(&mut self) -> GrpcResponse {
        self.wait_for_headers().await;
        let source = self.response.as_mut().expect("the headers have arrived");
        let mut response = GrpcResponse { remainder: self.buffer.split(), ..Default::default() };
        let result = response.read_from(source).await;
        response.assert_complete(result);
        assert!(response.code.is_some(), "the status is missing: {response:?}");
        response
    }
}

/// Reads the whole response to a call from [`GrpcClient::open`].
pub async fn read_response(pending_response: ResponseFuture) -> GrpcResponse {
    let mut response = GrpcResponse::default();
    let result = response.read_from(&mut pending_response.await.expect("a response arrives")).await;
    response.assert_complete(result);
    response
}

/// Returns the next message of a response body. `buffer` keeps the surplus bytes between calls.
pub async fn next_message(body: &mut RecvStream, buffer: &mut BytesMut) -> Option<Bytes> {
    try_next_message(body, buffer).await.expect("the body is readable")
}

async fn try_next_message(
    body: &mut RecvStream,
    buffer: &mut BytesMut,
) -> Result<Option<Bytes>, h2::Error> {
    loop {
        if let Some([_, len @ ..]) = buffer.first_chunk::<PREFIX_BYTES>() {
            let framed_len = PREFIX_BYTES + u32::from_be_bytes(*len) as usize;
            if buffer.len() >= framed_len {
                return Ok(Some(buffer.split_to(framed_len).freeze().slice(PREFIX_BYTES..)));
            }
        }

        let Some(data) = body.data().await.transpose()? else { return Ok(None) };
        buffer.extend_from_slice(&data);
        body.flow_control().release_capacity(data.len())?;
    }
}
