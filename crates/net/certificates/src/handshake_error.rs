//! Error messages for failed handshakes. They match upstream's, which operators search logs for.
//!
//! The rustls errors that map to the right alerts cannot carry a message, so the message is stored
//! in a thread-local variable from which [`describe_handshake_error`] retrieves it. This works
//! because the verifier and the task that awaits the handshake run in the same poll.

use std::cell::RefCell;
use std::io;

use rustls::{AlertDescription, CertificateError, Error};

use crate::chain_error::{CertificateChainError, CertificateChainErrorKind};

thread_local! {
    /// The reason for the most recent certificate rejection on this thread.
    static LAST_REJECTION_REASON: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Returns the error for a rejected client, with the alert that Go's server sends.
pub(crate) fn reject_client(error: &CertificateChainError) -> Error {
    let alert = match error.kind() {
        CertificateChainErrorKind::UnknownAuthority => CertificateError::UnknownIssuer,
        CertificateChainErrorKind::Expired => CertificateError::Expired,
        _ => CertificateError::NotValidForName,
    };
    reject_with_stored_reason(format_chain_error(error), alert)
}

/// Returns the error for a rejected server. Go's client sends the same alert for every reason.
pub(crate) fn reject_server(error: &CertificateChainError) -> Error {
    reject_certificate(format_chain_error(error))
}

/// Returns an error with the alert `bad certificate`, for valid certificates that are not allowed.
/// [`describe_handshake_error`] will report `message` for this error.
pub fn reject_certificate(message: String) -> Error {
    reject_with_stored_reason(message, CertificateError::NotValidForName)
}

/// Returns the error for a handshake whose signature does not match the key of the certificate.
pub(crate) fn reject_signature(cause: &str) -> Error {
    let message = format!("tls: the handshake's signature does not match the certificate: {cause}");
    reject_with_stored_reason(message, CertificateError::BadSignature)
}

fn format_chain_error(error: &CertificateChainError) -> String {
    match error.kind() {
        CertificateChainErrorKind::Malformed => {
            format!("tls: failed to parse certificate: {error}")
        }
        _ => format!("tls: failed to verify certificate: {error}"),
    }
}

fn reject_with_stored_reason(message: String, alert: CertificateError) -> Error {
    LAST_REJECTION_REASON.set(Some(message));
    Error::InvalidCertificate(alert)
}

/// Returns the message for a handshake error, using Go's wording where it exists. Must be called
/// immediately after awaiting the handshake, with no other `await` in between.
pub fn describe_handshake_error(error: &io::Error) -> String {
    let Some(tls_error) = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) else {
        return match error.kind() {
            io::ErrorKind::UnexpectedEof => "EOF".to_owned(),
            _ => error.to_string(),
        };
    };

    match tls_error {
        Error::NoCertificatesPresented => "tls: client didn't provide a certificate".to_owned(),
        Error::InvalidCertificate(cause) => {
            let stored_reason = LAST_REJECTION_REASON.take();
            stored_reason.unwrap_or_else(|| format!("tls: failed to verify certificate: {cause}"))
        }
        Error::AlertReceived(alert) => format!("remote error: tls: {}", describe_alert(*alert)),
        Error::InvalidMessage(_) => {
            "tls: first record does not look like a TLS handshake".to_owned()
        }
        Error::PeerIncompatible(cause) => {
            format!("tls: client offered only unsupported versions or ciphers: {cause:?}")
        }
        other => other.to_string(),
    }
}

/// Replaces the message of `error` using [`describe_handshake_error`], and keeps its kind.
pub fn with_handshake_reason(error: io::Error) -> io::Error {
    io::Error::new(error.kind(), describe_handshake_error(&error))
}

/// Returns whether the peer was rejected because its certificate was invalid or missing. Other
/// errors, such as a disconnect or a rejection by the peer, do not count.
pub fn is_certificate_rejection(error: &io::Error) -> bool {
    let tls_error = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>());
    matches!(tls_error, Some(Error::NoCertificatesPresented | Error::InvalidCertificate(_)))
}

fn describe_alert(alert: AlertDescription) -> String {
    match alert {
        AlertDescription::BadCertificate => "bad certificate".to_owned(),
        AlertDescription::UnknownCA => "unknown certificate authority".to_owned(),
        AlertDescription::CertificateExpired => "expired certificate".to_owned(),
        AlertDescription::CertificateUnknown => "unknown certificate".to_owned(),
        AlertDescription::ProtocolVersion => "protocol version not supported".to_owned(),
        AlertDescription::HandshakeFailure => "handshake failure".to_owned(),
        AlertDescription::CertificateRequired => "certificate required".to_owned(),
        AlertDescription::CertificateRevoked => "revoked certificate".to_owned(),
        AlertDescription::UnsupportedCertificate => "unsupported certificate".to_owned(),
        AlertDescription::AccessDenied => "access denied".to_owned(),
        AlertDescription::DecryptError => "error decrypting message".to_owned(),
        AlertDescription::InternalError => "internal error".to_owned(),
        AlertDescription::UnrecognisedName => "unrecognized name".to_owned(),
        other => format!("{other:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// External tools search for these messages.
    #[test]
    fn handshake_error_messages_match_go() {
        let describe = |error: Error| {
            describe_handshake_error(&io::Error::new(io::ErrorKind::InvalidData, error))
        };
        let describe_received_alert = |alert| describe(Error::AlertReceived(alert));
        assert_eq!(
            describe_received_alert(AlertDescription::BadCertificate),
            "remote error: tls: bad certificate"
        );
        let expected = "remote error: tls: unknown certificate authority";
        assert_eq!(describe_received_alert(AlertDescription::UnknownCA), expected);

        let error = CertificateChainError::new(
            CertificateChainErrorKind::Expired,
            "certificate has expired",
        );
        let expected = "tls: failed to verify certificate: x509: certificate has expired";
        assert_eq!(describe(reject_client(&error)), expected);
        assert_eq!(describe(reject_certificate("no".to_owned())), "no");
        assert_eq!(describe_handshake_error(&io::ErrorKind::UnexpectedEof.into()), "EOF");
    }
}
