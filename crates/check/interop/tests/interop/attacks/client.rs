//! A gRPC client that can send any token to any path, and returns the raw result.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use h2::RecvStream;
use h2::client::SendRequest;
use http::Request;
use mainstay_proto::Message;
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::TIMEOUT;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

/// Runs a future on a new runtime, and panics if it does not finish within [`TIMEOUT`].
pub(crate) fn block_on_with_timeout<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("the runtime starts");
    runtime.block_on(async {
        tokio::time::timeout(TIMEOUT, future).await.expect("the future finishes in time")
    })
}

/// The status and undecoded body of a gRPC response.
#[derive(Debug, Default)]
pub(crate) struct RawResponse {
    /// gRPC status; `None` when the call was reset without one.
    pub(crate) code: Option<u32>,
    /// Status message, percent-encoded, for the output of a failed test.
    #[expect(dead_code, reason = "only read by the Debug implementation")]
    status_message: String,
    /// Received data, including the message prefixes.
    pub(crate) body: Vec<u8>,
}

impl RawResponse {
    pub(crate) fn is_ok(&self) -> bool {
        self.code == Some(0)
    }

    /// Decodes the response message. Panics if the call failed.
    pub(crate) fn decode_message<M: Message + Default>(&self) -> M {
        assert!(self.is_ok(), "{self:?}");
        M::decode(&self.body[5..]).expect("the response has the expected type")
    }

    /// Returns whether the response body contains `secret`.
    pub(crate) fn body_contains(&self, secret: &[u8]) -> bool {
        self.body.windows(secret.len()).any(|window| window == secret)
    }
}

/// An HTTP/2 connection, and the auth token that is sent with each call.
#[derive(Clone)]
pub(crate) struct AttackClient {
    sender: SendRequest<Bytes>,
    token: String,
}

/// Adds the five-byte gRPC prefix to an uncompressed message.
pub(crate) fn frame_message(message: &[u8]) -> Vec<u8> {
    let len = u32::try_from(message.len()).expect("the length fits in u32");
    [&[0], &len.to_be_bytes()[..], message].concat()
}

impl AttackClient {
    pub(crate) async fn connect(endpoint: &str) -> AttackClient {
        AttackClient::handshake(
            TcpStream::connect(endpoint).await.expect("the member accepts connections"),
        )
        .await
    }

    pub(crate) async fn handshake<IO>(io: IO) -> AttackClient
    where
        IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let (sender, connection) =
            h2::client::handshake(io).await.expect("the HTTP/2 handshake succeeds");
        // The task exits when the connection closes. Its errors also surface in the calls.
        tokio::spawn(connection);
        AttackClient { sender, token: String::new() }
    }

    /// Returns a client on this connection with another token.
    pub(crate) fn with_token(&self, token: &str) -> AttackClient {
        AttackClient { sender: self.sender.clone(), token: token.to_owned() }
    }

    pub(crate) fn token(&self) -> &str {
        &self.token
    }

    fn build_request(&self, path: &str) -> Request<()> {
        let mut request = Request::post(format!("http://member{path}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(())
            .expect("a request");
        if !self.token.is_empty() {
            let token = self.token.parse().expect("a header");
            request.headers_mut().insert("token", token);
        }
        request
    }

    /// Calls `path` with exactly these bytes as the body.
    pub(crate) async fn send(&self, path: &str, body: Vec<u8>) -> RawResponse {
        self.send_request(self.build_request(path), body).await
    }

    pub(crate) async fn send_request(&self, request: Request<()>, body: Vec<u8>) -> RawResponse {
        let Ok(mut sender) = self.sender.clone().ready().await else {
            return RawResponse::default();
        };
        let Ok((response, mut stream)) = sender.send_request(request, false) else {
            return RawResponse::default();
        };
        // The member may refuse the call before the body is sent.
        let _ = stream.send_data(Bytes::from(body), true);

        let Ok(response) = response.await else { return RawResponse::default() };
        let mut headers = response.headers().clone();
        let mut recv_stream = response.into_body();
        let mut body = Vec::new();
        while let Some(Ok(data)) = recv_stream.data().await {
            // An error only means that the stream is closed.
            let _ = recv_stream.flow_control().release_capacity(data.len());
            body.extend_from_slice(&data);
        }
        if let Ok(Some(trailers)) = recv_stream.trailers().await {
            headers.extend(trailers);
        }

        let read_header = |name| {
            let value = headers.get(name).map(|value| String::from_utf8_lossy(value.as_bytes()));
            value.unwrap_or_default().into_owned()
        };
        RawResponse {
            code: read_header("grpc-status").parse().ok(),
            status_message: read_header("grpc-message"),
            body,
        }
    }

    /// Makes a unary call, and returns the response even if it is an error.
    pub(crate) async fn call(&self, path: &str, message: &impl Message) -> RawResponse {
        self.send(path, frame_message(&message.encode_to_vec())).await
    }

    /// Makes a unary call, and decodes the response. Panics if the call fails.
    pub(crate) async fn call_and_decode<M: Message + Default>(
        &self,
        path: &str,
        message: &impl Message,
    ) -> M {
        let response = self.call(path, message).await;
        assert!(response.is_ok(), "{path}: {response:?}");
        response.decode_message()
    }

    /// Opens a streaming call, and sends `message` as its first request.
    pub(crate) async fn open_stream(&self, path: &str, message: &impl Message) -> GrpcStream {
        let mut sender = self.sender.clone().ready().await.expect("the connection is open");
        let (response, mut send_stream) =
            sender.send_request(self.build_request(path), false).expect("the connection is open");
        send_stream
            .send_data(frame_message(&message.encode_to_vec()).into(), false)
            .expect("the stream is open");

        let response = response.await.expect("the member responds");
        let body = response.into_body();
        GrpcStream { send_stream, body, read_buffer: BytesMut::new() }
    }

    pub(crate) async fn put(&self, key: &str, value: &str) -> RawResponse {
        self.call("/etcdserverpb.KV/Put", &put_request(key, value)).await
    }

    pub(crate) async fn get(&self, key: &str) -> RawResponse {
        let range = pb::RangeRequest { key: key.to_owned().into(), ..Default::default() };
        self.call("/etcdserverpb.KV/Range", &range).await
    }
}

/// Both directions of an open streaming call.
pub(crate) struct GrpcStream {
    pub(crate) send_stream: h2::SendStream<Bytes>,
    body: RecvStream,
    read_buffer: BytesMut,
}

impl GrpcStream {
    /// Returns the next message, or `None` if the timeout expires or the stream closes.
    pub(crate) async fn next(&mut self, timeout: Duration) -> Option<Bytes> {
        tokio::time::timeout(timeout, self.read_message()).await.ok().flatten()
    }

    async fn read_message(&mut self) -> Option<Bytes> {
        loop {
            if let Some([_, len @ ..]) = self.read_buffer.first_chunk::<5>() {
                let len = u32::from_be_bytes(*len) as usize;
                if self.read_buffer.len() >= 5 + len {
                    return Some(self.read_buffer.split_to(5 + len).freeze().slice(5..));
                }
            }

            let data = self.body.data().await?.ok()?;
            // An error only means that the stream is closed.
            let _ = self.body.flow_control().release_capacity(data.len());
            self.read_buffer.extend_from_slice(&data);
        }
    }
}

pub(crate) fn put_request(key: &str, value: &str) -> pb::PutRequest {
    let key = key.to_owned().into();
    let value = value.to_owned().into();
    pb::PutRequest { key, value, ..Default::default() }
}
