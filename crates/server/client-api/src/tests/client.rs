//! Minimal gRPC and HTTP/1 clients for tests, which can also send invalid requests.

use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use h2::client::SendRequest;
use h2::{RecvStream, SendStream};
use http::{HeaderMap, Request, StatusCode};
use mainstay_grpc::Code;
use mainstay_proto::{Message, etcdserverpb as pb};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;

pub(super) use mainstay_testing::TIMEOUT;

/// Runs a test on one thread, with a time limit.
pub(super) fn run<T>(test: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime starts");
    runtime.block_on(async {
        tokio::time::timeout(TIMEOUT, test).await.expect("the test ends in time")
    })
}

/// Polls until `condition` returns true. The time limit of [`run`] bounds the wait.
pub(super) async fn wait_until(mut condition: impl FnMut() -> bool) {
    while !condition() {
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

pub(super) fn put_request(key: &str, value: &str) -> pb::PutRequest {
    let key = Bytes::from(key.to_owned());
    let value = Bytes::from(value.to_owned());
    pb::PutRequest { key, value, ..Default::default() }
}

pub(super) fn range_all_request() -> pb::RangeRequest {
    pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() }
}

/// Returns a framed request that creates a watcher for the key `k`.
pub(super) fn create_watcher_frame() -> Bytes {
    let create_request = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
    let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create_request));
    grpc_frame(&pb::WatchRequest { request_union }.encode_to_vec())
}

/// The complete response to a gRPC call.
#[derive(Debug)]
pub(super) struct GrpcResponse {
    pub(super) http_status: StatusCode,
    pub(super) headers: HeaderMap,
    pub(super) messages: Vec<Bytes>,
    /// The value of `grpc-status`, or 255 if it is missing.
    pub(super) code: u8,
    /// The value of `grpc-message`, which is empty on success.
    pub(super) text: String,
}

impl GrpcResponse {
    /// Asserts that the call succeeded with exactly one message, and decodes that message.
    pub(super) fn ok<T: Message + Default>(&self) -> T {
        assert_eq!((self.code, self.text.as_str()), (0, ""), "the call succeeds");
        assert_eq!(self.messages.len(), 1, "one message");
        T::decode(self.messages[0].clone()).expect("a message of that type")
    }

    #[track_caller]
    pub(super) fn assert_status(&self, code: Code, text: &str) {
        assert_eq!((self.code, self.text.as_str()), (code as u8, text));
    }
}

/// An HTTP/2 connection for making gRPC calls. Clones share the connection.
#[derive(Clone)]
pub(super) struct GrpcClient {
    sender: SendRequest<Bytes>,
    scheme: &'static str,
}

impl GrpcClient {
    pub(super) async fn connect(address: &str) -> GrpcClient {
        let socket = TcpStream::connect(address).await.expect("the server listens");
        GrpcClient::handshake(socket, "http").await
    }

    pub(super) async fn handshake<IO>(io: IO, scheme: &'static str) -> GrpcClient
    where
        IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let (sender, connection) =
            h2::client::handshake(io).await.expect("the HTTP/2 handshake succeeds");
        tokio::spawn(connection);
        GrpcClient { sender, scheme }
    }

    /// Builds the head of a valid gRPC request for `path`.
    pub(super) fn request(&self, path: &str) -> Request<()> {
        Request::post(format!("{}://member{path}", self.scheme))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(())
            .expect("a request")
    }

    /// Opens a call without sending a message.
    pub(super) async fn open(
        &self,
        request: Request<()>,
    ) -> (h2::client::ResponseFuture, SendStream<Bytes>) {
        let mut sender = self.sender.clone().ready().await.expect("the connection is open");
        sender.send_request(request, false).expect("the request is sent")
    }

    /// Makes a unary call.
    pub(super) async fn call(&self, path: &str, message: &impl Message) -> GrpcResponse {
        self.send(self.request(path), grpc_frame(&message.encode_to_vec())).await
    }

    /// Makes a unary call with a short deadline, and asserts that the deadline expires.
    pub(super) async fn assert_call_waits(&self, path: &str, message: &impl Message) {
        let mut request = self.request(path);
        request.headers_mut().insert("grpc-timeout", "100m".parse().expect("a value"));
        let response = self.send(request, grpc_frame(&message.encode_to_vec())).await;
        response.assert_status(Code::DeadlineExceeded, "context deadline exceeded");
    }

    /// Sends a request with an arbitrary body, and reads the whole response.
    pub(super) async fn send(&self, request: Request<()>, body: Bytes) -> GrpcResponse {
        let (response, mut stream) = self.open(request).await;

        // Sending fails if the server has already rejected the call and reset the stream.
        let _ = stream.send_data(body, true);
        read_response(response).await
    }
}

/// Reads a whole gRPC response, including its trailers.
pub(super) async fn read_response(response: h2::client::ResponseFuture) -> GrpcResponse {
    let response = response.await.expect("a response arrives");
    let (head, mut body) = response.into_parts();

    let mut body_bytes = BytesMut::new();
    while let Some(data) = body.data().await {
        let data = data.expect("the body is readable");
        body.flow_control().release_capacity(data.len()).expect("the capacity is released");
        body_bytes.extend_from_slice(&data);
    }
    // A trailers-only response carries its status in the headers.
    let trailers = body.trailers().await.expect("trailers are readable");
    let status_fields = trailers.as_ref().unwrap_or(&head.headers);
    let get_field =
        |name: &str| status_fields.get(name).map_or("", |value| value.to_str().expect("ASCII"));
    let code = get_field("grpc-status").parse().unwrap_or(255);
    let text = get_field("grpc-message").to_owned();

    let messages = split_messages(body_bytes.freeze());
    GrpcResponse { http_status: head.status, headers: head.headers, messages, code, text }
}

/// Returns the next message of a stream. `buffer` keeps the surplus bytes between calls.
pub(super) async fn next_message(body: &mut RecvStream, buffer: &mut BytesMut) -> Option<Bytes> {
    loop {
        if let Some(prefix) = buffer.first_chunk::<5>() {
            let [_, len @ ..] = *prefix;
            let len = u32::from_be_bytes(len) as usize;
            if buffer.len() >= 5 + len {
                let message = buffer.split_to(5 + len).freeze();
                return Some(message.slice(5..));
            }
        }

        let data = body.data().await?.expect("the body is readable");
        body.flow_control().release_capacity(data.len()).expect("the capacity is released");
        buffer.extend_from_slice(&data);
    }
}

/// Prepends the gRPC prefix (compression flag and length) to an encoded message.
pub(super) fn grpc_frame(message: &[u8]) -> Bytes {
    let mut buffer = BytesMut::with_capacity(message.len() + 5);
    buffer.put_u8(0);
    buffer.put_u32(message.len() as u32);
    buffer.put_slice(message);
    buffer.freeze()
}

fn split_messages(mut body: Bytes) -> Vec<Bytes> {
    let mut messages = Vec::new();
    while let Some(prefix) = body.first_chunk::<5>() {
        let [_, len @ ..] = *prefix;
        let len = u32::from_be_bytes(len) as usize;
        messages.push(body.slice(5..5 + len));
        body = body.slice(5 + len..);
    }
    messages
}

/// A complete HTTP/1 response.
#[derive(Debug)]
pub(super) struct HttpResponse<B = String> {
    pub(super) status: u16,
    /// The status line and the headers, in lower case.
    pub(super) head: String,
    pub(super) body: B,
}

/// Sends a raw HTTP/1 request, and reads the response until the server closes the connection.
pub(super) async fn send_http1<IO>(mut io: IO, request: &str) -> HttpResponse
where
    IO: AsyncRead + AsyncWrite + Unpin,
{
    io.write_all(request.as_bytes()).await.expect("the request is sent");
    let mut bytes = Vec::new();
    io.read_to_end(&mut bytes).await.expect("the server responds and closes");

    let text = String::from_utf8(bytes).expect("UTF-8");
    let (head, body) = text.split_once("\r\n\r\n").expect("a head and a body");
    let status = head.split(' ').nth(1).expect("a status").parse().expect("a number");
    HttpResponse { status, head: head.to_ascii_lowercase(), body: body.to_owned() }
}

/// Sends a GET request on a new connection, and returns the response.
pub(super) async fn http_get(address: &str, path: &str) -> HttpResponse {
    let socket = TcpStream::connect(address).await.expect("the server listens");
    send_http1(socket, &format!("GET {path} HTTP/1.1\r\nhost: member\r\nconnection: close\r\n\r\n"))
        .await
}
