//! Reasons to refuse a chain, in Go's terms and with the certificate at fault.

use std::fmt;

/// Maximum length of a reason, because it may contain names that the other side has chosen.
const REASON_CHARS_MAX: usize = 1_000;

/// Kind of fault, which determines the alert.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A certificate cannot be parsed.
    Malformed,
    /// The chain does not lead to a trusted CA.
    UnknownAuthority,
    /// A certificate of the chain has expired or is not valid yet.
    Expired,
    /// A certificate of the chain is not valid for this purpose.
    Purpose,
    /// The certificate is not valid for this host.
    Name,
    /// Any other fault.
    Invalid,
}

/// A chain that is not accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    fault: Fault,
    why: String,
    /// Subject of the certificate at fault, and its file if there is one.
    certificate: Option<String>,
}

impl Refusal {
    pub(crate) fn new(fault: Fault, why: impl fmt::Display) -> Refusal {
        let mut why = why.to_string();
        if let Some((end, _)) = why.char_indices().nth(REASON_CHARS_MAX) {
            why.truncate(end);
            why.push('…');
        }
        Refusal { fault, why, certificate: None }
    }

    /// Sets the certificate at fault, unless it is already set.
    #[must_use]
    pub(crate) fn of(mut self, certificate: impl FnOnce() -> String) -> Refusal {
        self.certificate.get_or_insert_with(certificate);
        self
    }

    /// Returns the kind of fault.
    pub fn fault(&self) -> Fault {
        self.fault
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "x509: {}", self.why)?;
        match &self.certificate {
            Some(certificate) => write!(f, " (certificate {certificate})"),
            None => Ok(()),
        }
    }
}

impl std::error::Error for Refusal {}
