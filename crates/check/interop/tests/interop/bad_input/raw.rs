//! A gRPC client that can send arbitrary bytes as a request body.

use bytes::Bytes;
use h2::client::SendRequest;
use http::Request;
use mainstay_proto::Message;
use mainstay_testing::TIMEOUT;
use tokio::net::TcpStream;

/// The status and undecoded body of a gRPC response.
#[derive(Debug)]
pub(crate) struct RawResponse {
    /// gRPC status; `None` when the call was reset without one.
    pub(crate) code: Option<u32>,
    /// Status message, percent-encoded.
    pub(crate) status_message: String,
    /// Received data, including the message prefixes.
    pub(crate) body: Vec<u8>,
}

impl RawResponse {
    /// Decodes the response message. Panics if the call failed.
    pub(crate) fn decode_message<M: Message + Default>(&self) -> M {
        assert_eq!(self.code, Some(0), "{self:?}");
        M::decode(&self.body[5..]).expect("the response has the expected type")
    }
}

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

/// An HTTP/2 connection that sends requests without validating them.
pub(crate) struct RawClient {
    sender: SendRequest<Bytes>,
}

/// Adds the five-byte gRPC prefix to an uncompressed message.
pub(crate) fn frame_message(message: &[u8]) -> Vec<u8> {
    let len = u32::try_from(message.len()).expect("the length fits in u32");
    [&[0], &len.to_be_bytes()[..], message].concat()
}

impl RawClient {
    /// Connects to `host:port`.
    pub(crate) async fn connect(endpoint: &str) -> RawClient {
        let socket = TcpStream::connect(endpoint).await.expect("the member listens");
        let (sender, connection) =
            h2::client::handshake(socket).await.expect("the HTTP/2 handshake succeeds");
        // The task exits when the connection closes. Its errors also surface in the calls.
        tokio::spawn(connection);
        RawClient { sender }
    }

    /// Calls `path` with exactly these bytes as the body.
    pub(crate) async fn call(&self, path: &str, body: Vec<u8>) -> RawResponse {
        let request = Request::post(format!("http://member{path}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(())
            .expect("a request");
        let response_from_error = |error: h2::Error| RawResponse {
            code: None,
            status_message: error.to_string(),
            body: vec![],
        };

        let mut sender = self.sender.clone().ready().await.expect("the connection is open");
        let (response, mut stream) =
            sender.send_request(request, false).expect("the connection is open");
        // The member may refuse the call before the body is sent.
        let _ = stream.send_data(Bytes::from(body), true);
        let response = match response.await {
            Ok(response) => response,
            Err(error) => return response_from_error(error),
        };

        let mut headers = response.headers().clone();
        let mut recv_stream = response.into_body();
        let mut body = Vec::new();
        while let Some(data) = recv_stream.data().await {
            match data {
                Ok(data) => {
                    // An error only means that the stream is closed.
                    let _ = recv_stream.flow_control().release_capacity(data.len());
                    body.extend_from_slice(&data);
                }
                Err(error) => return response_from_error(error),
            }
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

    /// Makes a well-formed unary call, and decodes the response. Panics if the call fails.
    pub(crate) async fn request<M: Message + Default>(
        &self,
        path: &str,
        request: &impl Message,
    ) -> M {
        self.call(path, frame_message(&request.encode_to_vec())).await.decode_message()
    }
}
