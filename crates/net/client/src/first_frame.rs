//! Detects the arrival of the server's first HTTP/2 frame, which must be SETTINGS.
//!
//! The kernel accepts connections on behalf of a frozen process, and load balancers do so for dead
//! members. A member therefore only counts as connected once it has sent a frame (RFC 9113, 3.4).

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::oneshot;

/// Offset of the type field in an HTTP/2 frame header.
const FRAME_TYPE_OFFSET: usize = 3;
/// The type of a SETTINGS frame.
const SETTINGS: u8 = 4;

/// `Ok` once the SETTINGS frame has arrived, or the reason why it never will.
pub(crate) type SettingsResult = io::Result<()>;

/// A socket wrapper that checks the first bytes received from the server.
pub(crate) struct SettingsDetector<S> {
    socket: S,
    /// The bytes received so far, up to and including the type of the first frame.
    first_bytes: Vec<u8>,
    result_sender: Option<oneshot::Sender<SettingsResult>>,
}

impl<S> SettingsDetector<S> {
    /// Wraps a socket. The result is sent to `result_sender` once.
    pub(crate) fn new(
        socket: S,
        result_sender: oneshot::Sender<SettingsResult>,
    ) -> SettingsDetector<S> {
        SettingsDetector { socket, first_bytes: Vec::new(), result_sender: Some(result_sender) }
    }

    /// Processes one read, and sends the result once it is clear whether SETTINGS arrived.
    fn inspect_read(&mut self, read_result: &io::Result<()>, bytes: &[u8]) {
        let result = match read_result {
            Err(error) => Err(io::Error::new(error.kind(), format_error_chain(error))),
            Ok(()) if bytes.is_empty() => {
                let message = "the server closed the connection without a response";
                Err(io::Error::new(io::ErrorKind::UnexpectedEof, message))
            }
            Ok(()) => {
                let copy_len = bytes.len().min(FRAME_TYPE_OFFSET + 1 - self.first_bytes.len());
                self.first_bytes.extend_from_slice(&bytes[..copy_len]);
                match check_first_bytes(&self.first_bytes) {
                    Some(result) => result,
                    None => return,
                }
            }
        };

        if let Some(result_sender) = self.result_sender.take() {
            // The receiver is dropped when the dial timed out.
            let _ = result_sender.send(result);
        }
    }
}

/// Checks that the bytes start a SETTINGS frame. Returns `None` if more bytes are needed.
fn check_first_bytes(first_bytes: &[u8]) -> Option<SettingsResult> {
    let reject = |message: &str| Some(Err(io::Error::new(io::ErrorKind::InvalidData, message)));
    match first_bytes {
        // The header of a TLS alert record.
        [0x15, 3, ..] => reject("the server speaks TLS: the endpoint needs https://"),
        _ if first_bytes.len() <= FRAME_TYPE_OFFSET => None,
        b"HTTP" => reject("the server answers with HTTP/1 instead of gRPC"),
        [.., SETTINGS] => Some(Ok(())),
        _ => reject("the server does not speak HTTP/2"),
    }
}

/// Formats an error and its sources, omitting duplicates and wording OS errors as Go does.
pub(crate) fn format_error_chain(error: &(dyn std::error::Error + 'static)) -> String {
    let mut message = to_go_error_message(&error.to_string());
    let mut source = error.source();
    while let Some(cause) = source {
        let cause_message = to_go_error_message(&cause.to_string());
        if !message.contains(&cause_message) {
            message = format!("{message}: {cause_message}");
        }
        source = cause.source();
    }
    message
}

/// Turns `Connection refused (os error 111)` into `connection refused`.
fn to_go_error_message(message: &str) -> String {
    let Some((message, _)) = message.split_once(" (os error ") else { return message.to_owned() };
    let (prefix, os_message) = message.split_at(message.rfind(": ").map_or(0, |index| index + 2));
    let mut chars = os_message.chars();
    let first_char = chars.next().map(|c| c.to_ascii_lowercase().to_string()).unwrap_or_default();
    format!("{prefix}{first_char}{}", chars.as_str())
}

impl<S: AsyncRead + Unpin> AsyncRead for SettingsDetector<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let previous_len = buffer.filled().len();
        let has_capacity = buffer.remaining() > 0;
        let read_result = std::task::ready!(Pin::new(&mut self.socket).poll_read(context, buffer));

        if has_capacity && self.result_sender.is_some() {
            self.inspect_read(&read_result, &buffer.filled()[previous_len..]);
        }
        Poll::Ready(read_result)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for SettingsDetector<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(context, buffers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_error_chain_uses_go_wording_for_os_errors() {
        let os_error = io::Error::from_raw_os_error(111);
        assert_eq!(format_error_chain(&os_error), "connection refused");
        let wrapped_error = io::Error::other(format!("through a proxy: {os_error}"));
        assert_eq!(format_error_chain(&wrapped_error), "through a proxy: connection refused");
    }

    #[test]
    fn first_frame_from_server_must_be_http2_settings() {
        let check_bytes = |bytes: &[u8]| {
            check_first_bytes(bytes).map(|result| result.map_err(|error| error.to_string()))
        };
        assert_eq!(check_bytes(&[0, 0, 0]), None, "the frame type has not arrived yet");
        assert_eq!(check_bytes(&[0, 0, 0, 4]), Some(Ok(())));

        for (bytes, expected_hint) in [
            (&[0x15, 3, 3][..], "https://"),
            (b"HTTP", "HTTP/1"),
            (b"SSH-", "does not speak"),
            (&[0, 0, 8, 6], "does not speak"),
        ] {
            let error = check_bytes(bytes).expect("enough bytes").expect_err("not SETTINGS");
            assert!(error.contains(expected_hint), "{error}");
        }
    }
}
