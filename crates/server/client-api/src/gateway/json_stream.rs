//! Streaming responses of the gateway as lines of JSON.

use std::future::poll_fn;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::StatusCode;
use mainstay_grpc::{Code, Status};
use mainstay_proto::reflect::MessageDescriptor;
use mainstay_proto_json as json;

use super::http_status;
use crate::api::{ResponsePieces, bytes_with_source};
use crate::grpc::{Frame, HandlerOutput, Lines, Streaming};

/// The lines of a streaming call: `{"result":…}` for each message, and `{"error":…}` as the last
/// line when the call fails.
pub(crate) struct JsonStream {
    streaming: Streaming,
    descriptor: MessageDescriptor,
    ended: bool,
}

impl JsonStream {
    pub(crate) fn new(streaming: Streaming, descriptor: MessageDescriptor) -> JsonStream {
        JsonStream { streaming, descriptor, ended: false }
    }

    /// Runs the call until it has sent a message or ended. If it ended without a message, returns
    /// its result, which is also sent as the last line.
    pub(crate) async fn first(&mut self) -> Option<Result<(), Status>> {
        self.streaming.first().await
    }

    /// Returns the next line, including its newline.
    pub(crate) async fn next(&mut self) -> Option<Frame> {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    fn result(&self, message: &[u8]) -> Result<Vec<u8>, Status> {
        let mut line = b"{\"result\":".to_vec();
        json::write(&self.descriptor, message, &mut line).map_err(encode_error)?;
        line.extend_from_slice(b"}\n");
        Ok(line)
    }
}

impl Lines for JsonStream {
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Frame>> {
        if self.ended {
            return Poll::Ready(None);
        }
        let line = match ready!(self.streaming.poll_next(cx)) {
            Some(HandlerOutput::Message(message)) => {
                message.convert(|it| self.result(it)).map_err(Some)
            }
            Some(HandlerOutput::End(Err(status))) => Err(Some(status)),
            Some(HandlerOutput::End(Ok(()))) | None => Err(None),
        };
        self.ended = line.is_err();
        Poll::Ready(
            line.map_or_else(
                |end| end.map(|status| Frame::plain(error_line(&status).into())),
                Some,
            ),
        )
    }

    fn has_ended(&self) -> bool {
        self.ended
    }
}

/// The JSON of a range response that is read in pieces. After an error the JSON stays incomplete.
pub(crate) struct JsonPieces {
    /// The object with the header, without its end.
    start: Option<Bytes>,
    pieces: Option<ResponsePieces>,
    descriptor: MessageDescriptor,
    has_pairs: bool,
}

impl JsonPieces {
    /// At least one of the `pieces` has pairs, and the last one has the count.
    pub(crate) fn new(
        start: Bytes,
        pieces: ResponsePieces,
        descriptor: MessageDescriptor,
    ) -> JsonPieces {
        let start = Some(start.slice(..start.len() - "}".len()));
        JsonPieces { start, pieces: Some(pieces), descriptor, has_pairs: false }
    }

    fn convert(&mut self, piece: Bytes) -> Option<Bytes> {
        const PAIRS: &[u8] = b"{\"kvs\":[";
        let mut text = Vec::with_capacity(piece.len() * 3 / 2);
        json::write(&self.descriptor, &piece, &mut text).ok()?;
        if text.starts_with(PAIRS) {
            text.truncate(text.len() - "]}".len());
            let opening =
                if std::mem::replace(&mut self.has_pairs, true) { PAIRS.len() } else { 1 };
            text.splice(..opening, *b",");
        } else {
            text.splice(..1, *b"],");
        }
        Some(bytes_with_source(text, piece))
    }
}

impl Lines for JsonPieces {
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Frame>> {
        let text = match (self.start.take(), &mut self.pieces) {
            (None, Some(pieces)) => {
                ready!(pieces.poll_next(cx)).ok().flatten().and_then(|it| self.convert(it))
            }
            (start, _) => start,
        };
        self.pieces.take_if(|_| text.is_none());
        Poll::Ready(text.map(Frame::plain))
    }

    fn has_ended(&self) -> bool {
        self.pieces.is_none()
    }
}

/// Converts a failure to encode our own response, which is caused by a bug or by damaged data.
pub(crate) fn encode_error(error: json::Malformed) -> Status {
    Status::internal(error.to_string())
}

/// Formats the last line of a failed stream: `google.rpc.Status` as etcd 3.6 sends it, and the
/// fields of etcd 3.5's `StreamError`.
pub(super) fn error_line(status: &Status) -> Vec<u8> {
    let mut line = b"{\"error\":{".to_vec();
    status_fields(status, &mut line);
    let http = http_status_before_3_6(status.code);
    let words = http.canonical_reason().unwrap_or_default();
    let older = format!(
        ",\"grpc_code\":{},\"http_code\":{},\"http_status\":\"{words}\"}}}}\n",
        status.code as u8,
        http.as_u16(),
    );
    line.extend_from_slice(older.as_bytes());
    line
}

/// Writes the body of a failed call: `google.rpc.Status` as JSON. The text is repeated as `error`,
/// which clients of etcd 3.4 and 3.5 read.
pub(super) fn write_error(status: &Status, out: &mut Vec<u8>) {
    out.push(b'{');
    status_fields(status, out);
    out.extend_from_slice(b",\"error\":");
    json::text(&status.message, out);
    out.push(b'}');
}

fn status_fields(status: &Status, out: &mut Vec<u8>) {
    out.extend_from_slice(format!("\"code\":{},\"message\":", status.code as u8).as_bytes());
    json::text(&status.message, out);
}

/// Returns the HTTP status for a gRPC code in grpc-gateway v1.
fn http_status_before_3_6(code: Code) -> StatusCode {
    if code == Code::Canceled { StatusCode::REQUEST_TIMEOUT } else { http_status(code) }
}
