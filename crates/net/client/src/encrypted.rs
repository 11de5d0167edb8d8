//! Encrypted connection that explains why the server refused it.
//!
//! In TLS 1.3 the client completes its handshake before the server has checked the client's
//! certificate. So the refusal arrives later, as an alert without a text.

use std::io;
use std::path::PathBuf;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use mainstay_certificates::reason;
use rustls::AlertDescription;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Connection over `S`, with the file of the certificate that the client sent, if any.
pub(crate) struct Encrypted<S> {
    pub(crate) stream: S,
    pub(crate) cert_file: Option<PathBuf>,
}

/// Returns the error of a connection or a handshake with an explanation. `shown` is the file of our
/// certificate.
pub(crate) fn explain(error: &io::Error, shown: Option<&PathBuf>) -> io::Error {
    let tls = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    let Some(tls) = tls else { return io::Error::new(error.kind(), reason(error)) };
    let mut text = reason(error);
    if let rustls::Error::AlertReceived(alert) = tls
        && is_about_certificate(*alert)
    {
        text += &match shown {
            Some(file) => format!(" (the server rejected the certificate in {})", file.display()),
            None => " (the server requires a certificate, and none was presented)".to_owned(),
        };
    }
    io::Error::new(error.kind(), text)
}

fn is_about_certificate(alert: AlertDescription) -> bool {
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

impl<S: AsyncRead + Unpin> AsyncRead for Encrypted<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = ready!(Pin::new(&mut self.stream).poll_read(context, buffer));
        Poll::Ready(read.map_err(|error| explain(&error, self.cert_file.as_ref())))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Encrypted<S> {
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
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, parts)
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
    fn an_alert_about_our_certificate_names_its_file() {
        let alert =
            |alert| io::Error::new(io::ErrorKind::InvalidData, rustls::Error::AlertReceived(alert));
        let file = PathBuf::from("client.crt");
        let told = explain(&alert(AlertDescription::BadCertificate), Some(&file)).to_string();
        let wanted = "remote error: tls: bad certificate (the server rejected the certificate in client.crt)";
        assert_eq!(told, wanted);
        let told = explain(&alert(AlertDescription::CertificateRequired), None).to_string();
        assert!(told.ends_with("none was presented)"), "{told}");
        let told = explain(&alert(AlertDescription::InternalError), None).to_string();
        assert_eq!(told, "remote error: tls: internal error");
    }
}
