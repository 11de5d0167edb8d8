//! Minimal gRPC client on h2 streams, with its own framing.
//!
//! Client and server share the machine's cores, so a cheap client leaves more CPU time for the
//! server.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use h2::client::SendRequest;
use http::Request;
use prost::Message;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;

/// Error of a request.
#[derive(Debug, thiserror::Error)]
pub(crate) enum GrpcError {
    #[error("connection: {0}")]
    Io(#[from] std::io::Error),
    #[error("http2: {0}")]
    H2(#[from] h2::Error),
    #[error("malformed response: {0}")]
    Malformed(String),
    #[error("grpc status {code}: {message}")]
    Status { code: String, message: String },
}

/// Address and TLS configuration of a server.
#[derive(Clone)]
pub(crate) struct Endpoint {
    /// `host:port`.
    pub(crate) address: String,
    /// TLS configuration; `None` for plain text.
    pub(crate) tls: Option<Arc<ClientConfig>>,
}

/// HTTP/2 connection, which clones share.
#[derive(Clone)]
pub(crate) struct Connection {
    sender: SendRequest<Bytes>,
    scheme: &'static str,
    authority: Arc<str>,
    /// A header that every call sends.
    metadata: Option<(&'static str, Arc<str>)>,
}

impl Connection {
    /// Connects, and drives the connection in a task of this runtime.
    pub(crate) async fn open(endpoint: &Endpoint) -> Result<Connection, GrpcError> {
        let socket = TcpStream::connect(&endpoint.address).await?;
        socket.set_nodelay(true)?;
        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(4 << 20).initial_connection_window_size(64 << 20);
        let authority = endpoint.address.as_str().into();
        let (sender, scheme) = match &endpoint.tls {
            None => {
                let (sender, work) = builder.handshake::<_, Bytes>(socket).await?;
                tokio::spawn(work);
                (sender, "http")
            }
            Some(config) => {
                let name = ServerName::try_from("localhost").expect("a legal name");
                let stream = tokio_rustls::TlsConnector::from(Arc::clone(config))
                    .connect(name, socket)
                    .await?;
                let (sender, work) = builder.handshake::<_, Bytes>(stream).await?;
                tokio::spawn(work);
                (sender, "https")
            }
        };
        Ok(Connection { sender, scheme, authority, metadata: None })
    }

    /// Returns a handle to this connection whose calls send a token.
    pub(crate) fn with_token(&self, token: &str) -> Connection {
        Connection { metadata: Some(("token", token.into())), ..self.clone() }
    }

    /// Returns a handle to this connection whose streams end while the member has no leader, as
    /// those of kube-apiserver do.
    pub(crate) fn requiring_leader(&self) -> Connection {
        Connection { metadata: Some(("hasleader", "true".into())), ..self.clone() }
    }

    /// Sends a unary call.
    pub(crate) async fn unary<Q: Message, A: Message + Default>(
        &self,
        path: &str,
        request: &Q,
    ) -> Result<A, GrpcError> {
        let body = self.unary_bytes(path, frame(request)).await?;
        A::decode(body).map_err(|e| GrpcError::Malformed(e.to_string()))
    }

    /// Sends a unary call with an encoded request, and returns the encoded reply.
    pub(crate) async fn unary_bytes(&self, path: &str, framed: Bytes) -> Result<Bytes, GrpcError> {
        let mut stream = self.open_call(path).await?;
        stream.send(framed, true)?;
        let Some(message) = stream.next().await? else {
            return Err(GrpcError::Malformed("no message and no status".into()));
        };
        if stream.next().await?.is_some() {
            return Err(GrpcError::Malformed("two messages from a unary call".into()));
        }
        Ok(message)
    }

    /// Opens a streaming call; see [`Call::send`].
    pub(crate) async fn stream(&self, path: &str) -> Result<Call, GrpcError> {
        self.open_call(path).await
    }

    async fn open_call(&self, path: &str) -> Result<Call, GrpcError> {
        let mut sender = self.sender.clone().ready().await?;
        let mut request = Request::builder()
            .method("POST")
            .uri(format!("{}://{}{path}", self.scheme, self.authority))
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        if let Some((name, value)) = &self.metadata {
            request = request.header(*name, &**value);
        }
        let request = request.body(()).map_err(|e| GrpcError::Malformed(e.to_string()))?;
        let (response, send) = sender.send_request(request, false)?;
        Ok(Call {
            response: Some(response),
            send,
            receive: None,
            chunk: Bytes::new(),
            partial: BytesMut::new(),
        })
    }
}

/// Call in progress. Dropping it cancels the call.
pub(crate) struct Call {
    response: Option<h2::client::ResponseFuture>,
    send: h2::SendStream<Bytes>,
    receive: Option<h2::RecvStream>,
    /// Last received data that is not split into messages yet.
    chunk: Bytes,
    /// Beginning of a message that spans several chunks.
    partial: BytesMut,
}

impl Call {
    /// Sends one message; `last` closes the sending side.
    pub(crate) fn send(&mut self, framed: Bytes, last: bool) -> Result<(), GrpcError> {
        Ok(self.send.send_data(framed, last)?)
    }

    /// Returns the next message, or `None` after a successful end.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, GrpcError> {
        if let Some(response) = self.response.take() {
            let response = response.await?;
            check_status(response.headers())?;
            self.receive = Some(response.into_body());
        }
        let Some(receive) = self.receive.as_mut() else {
            return Err(GrpcError::Malformed("the call has failed before".into()));
        };
        loop {
            if let Some(message) = split_message(&mut self.partial, &mut self.chunk) {
                return Ok(Some(message));
            }
            match receive.data().await {
                Some(chunk) => {
                    self.chunk = chunk?;
                    receive.flow_control().release_capacity(self.chunk.len())?;
                }
                None => {
                    if let Some(trailers) = receive.trailers().await? {
                        check_status(&trailers)?;
                    }
                    return Ok(None);
                }
            }
        }
    }
}

/// Encodes a message with gRPC's prefix of five bytes: not compressed, and its length.
pub(crate) fn frame<Q: Message>(request: &Q) -> Bytes {
    let length = request.encoded_len();
    let mut framed = BytesMut::with_capacity(length + 5);
    framed.put_u8(0);
    framed.put_u32(length as u32);
    request.encode(&mut framed).expect("the buffer grows");
    framed.freeze()
}

/// Splits off the next complete message. A message within one chunk is not copied.
///
/// When the result is `None`, the chunk is consumed and may be replaced by the next one.
fn split_message(partial: &mut BytesMut, chunk: &mut Bytes) -> Option<Bytes> {
    if partial.is_empty()
        && let Some(end) = message_end(chunk)
    {
        return Some(chunk.split_to(end).slice(PREFIX_BYTES..));
    }
    partial.extend_from_slice(chunk);
    *chunk = Bytes::new();
    let end = message_end(partial)?;
    let message = partial.split_to(end).freeze().slice(PREFIX_BYTES..);
    // Continue with the rest as a chunk, so that its messages need no copy.
    *chunk = std::mem::take(partial).freeze();
    Some(message)
}

/// Length of gRPC's prefix: the compression flag, and the message's length.
const PREFIX_BYTES: usize = 5;

fn message_end(bytes: &[u8]) -> Option<usize> {
    let head: [u8; PREFIX_BYTES] = bytes.get(..PREFIX_BYTES)?.try_into().ok()?;
    let end = PREFIX_BYTES + u32::from_be_bytes([head[1], head[2], head[3], head[4]]) as usize;
    (bytes.len() >= end).then_some(end)
}

fn check_status(headers: &http::HeaderMap) -> Result<(), GrpcError> {
    let text = |name| headers.get(name).and_then(|v| v.to_str().ok()).unwrap_or_default();
    match text("grpc-status") {
        "" | "0" => Ok(()),
        code => Err(GrpcError::Status { code: code.into(), message: text("grpc-message").into() }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn framed(text: &str) -> Vec<u8> {
        let mut bytes = vec![0];
        bytes.extend((text.len() as u32).to_be_bytes());
        bytes.extend(text.as_bytes());
        bytes
    }

    #[test]
    fn cuts_messages_wherever_chunks_end() {
        let whole = [framed("one"), framed(""), framed("three")].concat();
        for at in 0..whole.len() {
            let mut partial = BytesMut::new();
            let mut found = Vec::new();
            for part in [&whole[..at], &whole[at..]] {
                let mut chunk = Bytes::copy_from_slice(part);
                while let Some(message) = split_message(&mut partial, &mut chunk) {
                    found.push(message);
                }
                assert!(chunk.is_empty());
            }
            assert_eq!(found, ["one", "", "three"], "cut at {at}");
            assert!(partial.is_empty());
        }
    }

    #[test]
    fn frames_a_message() {
        let request =
            mainstay_proto::etcdserverpb::PutRequest { key: "k".into(), ..Default::default() };
        let bytes = frame(&request);
        assert_eq!(&bytes[..PREFIX_BYTES], [0, 0, 0, 0, 3]);
        assert_eq!(message_end(&bytes), Some(bytes.len()));
    }
}
