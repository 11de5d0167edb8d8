//! A TLS stream whose errors explain why the server rejected the connection.
//!
//! In TLS 1.3 the client completes its handshake before the server has checked the client's
//! certificate. A rejection therefore surfaces on a later read, as an alert with no description.

use std::io;
use std::path::PathBuf;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use mainstay_certificates::describe_handshake_error;
use rustls::AlertDescription;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A TLS stream, with the path of the client certificate, if any, for error messages.
pub(crate) struct EncryptedStream<S> {
    pub(crate) stream: S,
    pub(crate) cert_file: Option<PathBuf>,
}

/// Adds a hint to an I/O or handshake error if the server objected to the client certificate,
/// which was loaded from `cert_file`.
pub(crate) fn explain_tls_error(error: &io::Error, cert_file: Option<&PathBuf>) -> io::Error {
    let tls_error = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    let Some(tls_error) = tls_error else {
        return io::Error::new(error.kind(), describe_handshake_error(error));
    };

    let mut message = describe_handshake_error(error);
    if let rustls::Error::AlertReceived(alert) = tls_error
        && is_certificate_alert(*alert)
    {
        message += &match cert_file {
            Some(file) => format!(" (the server rejected the certificate in {})", file.display()),
            None => " (the server requires a certificate, and none was presented)".to_owned(),
        };
    }
    io::Error::new(error.kind(), message)
}

fn is_certificate_alert(alert: AlertDescription) -> bool {
    matches!(
        alert,
        AlertDescription::BadCertificate
            | AlertDescription::UnsupportedCertificate
            | AlertDescription::CertificateRevoked
            | AlertDescription::CertificateExpired
            | AlertDescription::CertificateUnknown
            | AlertDescription::UnknownCA
            | AlertDescription::CertificateRequired
    )
}

impl<S: AsyncRead + Unpin> AsyncRead for EncryptedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let result = ready!(Pin::new(&mut self.stream).poll_read(context, buffer));
        Poll::Ready(result.map_err(|error| explain_tls_error(&error, self.cert_file.as_ref())))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for EncryptedStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, buffers)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_alert_error_includes_cert_file_path() {
        let make_alert_error =
            |alert| io::Error::new(io::ErrorKind::InvalidData, rustls::Error::AlertReceived(alert));
        let file = PathBuf::from("client.crt");

        let message =
            explain_tls_error(&make_alert_error(AlertDescription::BadCertificate), Some(&file))
                .to_string();
        let expected = "remote error: tls: bad certificate (the server rejected the certificate in client.crt)";
        assert_eq!(message, expected);

        let message =
            explain_tls_error(&make_alert_error(AlertDescription::CertificateRequired), None)
                .to_string();
        assert!(message.ends_with("none was presented)"), "{message}");

        let message =
            explain_tls_error(&make_alert_error(AlertDescription::InternalError), None).to_string();
        assert_eq!(message, "remote error: tls: internal error");
    }
}
