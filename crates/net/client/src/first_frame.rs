//! Socket that reports when the server's first HTTP/2 frame, SETTINGS, has arrived.
//!
//! The system accepts connections for a frozen process, and load balancers accept them for dead
//! members. So a member counts as connected only after its own first frame (RFC 9113, 3.4).

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::oneshot;

/// Length of the part of a frame header before the type.
const TYPE_AT: usize = 3;
/// The type of a SETTINGS frame.
const SETTINGS: u8 = 4;

/// Arrival of SETTINGS, or the reason why they did not arrive.
pub(crate) type SettingsResult = io::Result<()>;

/// Socket that inspects the first bytes it receives.
pub(crate) struct FirstFrame<S> {
    socket: S,
    /// First bytes, up to the type of the first frame.
    seen: Vec<u8>,
    result_sender: Option<oneshot::Sender<SettingsResult>>,
}

impl<S> FirstFrame<S> {
    /// Wraps a socket. The result is sent to `result_sender` once.
    pub(crate) fn new(socket: S, result_sender: oneshot::Sender<SettingsResult>) -> FirstFrame<S> {
        FirstFrame { socket, seen: Vec::new(), result_sender: Some(result_sender) }
    }

    /// Inspects the result of one read.
    fn inspect(&mut self, read: &io::Result<()>, bytes: &[u8]) {
        let answer = match read {
            Err(error) => Err(io::Error::new(error.kind(), causes(error))),
            Ok(()) if bytes.is_empty() => {
                let why = "the server closed the connection without a response";
                Err(io::Error::new(io::ErrorKind::UnexpectedEof, why))
            }
            Ok(()) => {
                let more = bytes.len().min(TYPE_AT + 1 - self.seen.len());
                self.seen.extend_from_slice(&bytes[..more]);
                match check_first_bytes(&self.seen) {
                    Some(answer) => answer,
                    None => return,
                }
            }
        };
        if let Some(result_sender) = self.result_sender.take() {
            // The receiver is dropped when the dial timed out.
            let _ = result_sender.send(answer);
        }
    }
}

/// Checks the first bytes. Returns `None` while more are needed.
fn check_first_bytes(seen: &[u8]) -> Option<SettingsResult> {
    let wrong = |why: &str| Some(Err(io::Error::new(io::ErrorKind::InvalidData, why)));
    match seen {
        [0x15, 3, ..] => wrong("the server speaks TLS: the endpoint needs https://"),
        _ if seen.len() <= TYPE_AT => None,
        b"HTTP" => wrong("the server answers with HTTP/1 instead of gRPC"),
        [.., SETTINGS] => Some(Ok(())),
        _ => wrong("the server does not speak HTTP/2"),
    }
}

/// Formats an error with its causes, without repetitions, and errors of the system in Go's words.
pub(crate) fn causes(error: &(dyn std::error::Error + 'static)) -> String {
    let mut text = go_text(&error.to_string());
    let mut next = error.source();
    while let Some(cause) = next {
        let more = go_text(&cause.to_string());
        if !text.contains(&more) {
            text = format!("{text}: {more}");
        }
        next = cause.source();
    }
    text
}

/// Turns `Connection refused (os error 111)` into `connection refused`.
fn go_text(text: &str) -> String {
    let Some((text, _)) = text.split_once(" (os error ") else { return text.to_owned() };
    let (before, last) = text.split_at(text.rfind(": ").map_or(0, |at| at + 2));
    let mut letters = last.chars();
    let first = letters.next().map(|first| first.to_ascii_lowercase());
    format!("{before}{}{}", first.map(String::from).unwrap_or_default(), letters.as_str())
}

impl<S: AsyncRead + Unpin> AsyncRead for FirstFrame<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let has_capacity = buffer.remaining() > 0;
        let read = std::task::ready!(Pin::new(&mut self.socket).poll_read(context, buffer));
        if has_capacity && self.result_sender.is_some() {
            self.inspect(&read, &buffer.filled()[before..]);
        }
        Poll::Ready(read)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for FirstFrame<S> {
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
    fn errors_are_told_with_their_causes() {
        let refused = io::Error::from_raw_os_error(111);
        assert_eq!(causes(&refused), "connection refused");
        let outer = io::Error::other(format!("through a proxy: {refused}"));
        assert_eq!(causes(&outer), "through a proxy: connection refused");
    }

    #[test]
    fn first_bytes_are_judged() {
        let told =
            |bytes: &[u8]| check_first_bytes(bytes).map(|answer| answer.map_err(|e| e.to_string()));
        assert_eq!(told(&[0, 0, 0]), None, "the type is still to come");
        assert_eq!(told(&[0, 0, 0, 4]), Some(Ok(())));
        for (bytes, why) in [
            (&[0x15, 3, 3][..], "https://"),
            (b"HTTP", "HTTP/1"),
            (b"SSH-", "does not speak"),
            (&[0, 0, 8, 6], "does not speak"),
        ] {
            let error = told(bytes).expect("enough bytes").expect_err("no settings");
            assert!(error.contains(why), "{error}");
        }
    }
}
