//! The error for a rejected chain. It uses Go's wording and names the offending certificate.

use std::fmt;

/// Maximum length of a reason, which may contain names chosen by an untrusted peer.
const REASON_CHARS_MAX: usize = 1_000;

/// The category of a verification failure, which determines the TLS alert.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CertificateChainErrorKind {
    /// A certificate cannot be parsed.
    Malformed,
    /// The chain does not lead to a trusted CA.
    UnknownAuthority,
    /// A certificate of the chain has expired or is not valid yet.
    Expired,
    /// A certificate of the chain is not valid for this purpose.
    WrongPurpose,
    /// The certificate is not valid for this host.
    HostMismatch,
    /// The chain is invalid for any other reason.
    Invalid,
}

/// Why a certificate chain failed verification.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateChainError {
    kind: CertificateChainErrorKind,
    reason: String,
    /// Subject of the offending certificate, and its file if there is one.
    certificate: Option<String>,
}

impl CertificateChainError {
    pub(crate) fn new(
        kind: CertificateChainErrorKind,
        reason: impl fmt::Display,
    ) -> CertificateChainError {
        let mut reason = reason.to_string();
        if let Some((end, _)) = reason.char_indices().nth(REASON_CHARS_MAX) {
            reason.truncate(end);
            reason.push('…');
        }
        CertificateChainError { kind, reason, certificate: None }
    }

    /// Names the offending certificate, unless one is already named.
    #[must_use]
    pub(crate) fn with_certificate(
        mut self,
        describe: impl FnOnce() -> String,
    ) -> CertificateChainError {
        self.certificate.get_or_insert_with(describe);
        self
    }

    /// Returns the category of the failure.
    pub fn kind(&self) -> CertificateChainErrorKind {
        self.kind
    }
}

impl fmt::Display for CertificateChainError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "x509: {}", self.reason)?;
        match &self.certificate {
            Some(certificate) => write!(f, " (certificate {certificate})"),
            None => Ok(()),
        }
    }
}

impl std::error::Error for CertificateChainError {}
