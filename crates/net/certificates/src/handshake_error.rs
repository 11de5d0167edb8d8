//! Error texts for failed handshakes, in the words that operators search their logs for.
//!
//! rustls has error kinds with the right alerts, but they cannot contain a text. So the text is
//! stored in a thread-local variable, from which [`reason`] takes it. That works because the
//! verifier and the task that awaits the handshake run in the same poll.

use std::cell::RefCell;
use std::io;

use rustls::{AlertDescription, CertificateError, Error};

use crate::refusal::{Fault, Refusal};

thread_local! {
    /// Reason why the last certificate on this thread was refused.
    static LAST_REFUSAL: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Returns the error for a refused client, with the alert that Go's server sends.
pub(crate) fn refuse_client(refusal: &Refusal) -> Error {
    let alert = match refusal.fault() {
        Fault::UnknownAuthority => CertificateError::UnknownIssuer,
        Fault::Expired => CertificateError::Expired,
        _ => CertificateError::NotValidForName,
    };
    store_reason(text(refusal), alert)
}

/// Returns the error for a refused server. Go's client sends one alert for all reasons.
pub(crate) fn refuse_server(refusal: &Refusal) -> Error {
    refuse(text(refusal))
}

/// Returns an error with the alert `bad certificate`, for valid certificates that are not allowed.
/// [`reason`] returns `why`.
pub fn refuse(why: String) -> Error {
    store_reason(why, CertificateError::NotValidForName)
}

/// Returns the error for a handshake whose signature does not match the key of the certificate.
pub(crate) fn refuse_signature(why: &str) -> Error {
    let text = format!("tls: the handshake's signature does not match the certificate: {why}");
    store_reason(text, CertificateError::BadSignature)
}

fn text(refusal: &Refusal) -> String {
    match refusal.fault() {
        Fault::Malformed => format!("tls: failed to parse certificate: {refusal}"),
        _ => format!("tls: failed to verify certificate: {refusal}"),
    }
}

fn store_reason(why: String, alert: CertificateError) -> Error {
    LAST_REFUSAL.set(Some(why));
    Error::InvalidCertificate(alert)
}

/// Returns the text for a handshake error, which is Go's if Go has one. Must be called directly
/// after the handshake was awaited.
pub fn reason(error: &io::Error) -> String {
    let Some(tls) = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) else {
        return match error.kind() {
            io::ErrorKind::UnexpectedEof => "EOF".to_owned(),
            _ => error.to_string(),
        };
    };
    match tls {
        Error::NoCertificatesPresented => "tls: client didn't provide a certificate".to_owned(),
        Error::InvalidCertificate(why) => {
            let kept = LAST_REFUSAL.take();
            kept.unwrap_or_else(|| format!("tls: failed to verify certificate: {why}"))
        }
        Error::AlertReceived(alert) => format!("remote error: tls: {}", alert_text(*alert)),
        Error::InvalidMessage(_) => {
            "tls: first record does not look like a TLS handshake".to_owned()
        }
        Error::PeerIncompatible(why) => {
            format!("tls: client offered only unsupported versions or ciphers: {why:?}")
        }
        other => other.to_string(),
    }
}

/// Returns an error with the text of [`reason`].
pub fn with_reason(error: io::Error) -> io::Error {
    io::Error::new(error.kind(), reason(&error))
}

/// Returns whether the other side was refused because of its certificate, or because it had none.
/// Other errors, such as a disconnect or a refusal by the other side, do not count.
pub fn is_refusal(error: &io::Error) -> bool {
    let tls = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>());
    matches!(tls, Some(Error::NoCertificatesPresented | Error::InvalidCertificate(_)))
}

fn alert_text(alert: AlertDescription) -> String {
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

    /// Tools search for these texts.
    #[test]
    fn alerts_are_told_in_gos_words() {
        let told = |error: Error| reason(&io::Error::new(io::ErrorKind::InvalidData, error));
        let alert = |alert| told(Error::AlertReceived(alert));
        assert_eq!(alert(AlertDescription::BadCertificate), "remote error: tls: bad certificate");
        let unknown = "remote error: tls: unknown certificate authority";
        assert_eq!(alert(AlertDescription::UnknownCA), unknown);
        let refusal = Refusal::new(Fault::Expired, "certificate has expired");
        let refused = "tls: failed to verify certificate: x509: certificate has expired";
        assert_eq!(told(refuse_client(&refusal)), refused);
        assert_eq!(told(refuse("no".to_owned())), "no");
        assert_eq!(reason(&io::ErrorKind::UnexpectedEof.into()), "EOF");
    }
}
