//! Errors for clients rejected after the handshake, and for unusable revocation lists.

use std::net::IpAddr;

use mainstay_certificates::CertificateParseError;

/// Why a client was rejected even though its chain is valid. Most messages match etcd's.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages document the variants")]
pub enum CertificateRejection {
    #[error(transparent)]
    Malformed(#[from] CertificateParseError),
    #[error("transport: certificate serial {0} revoked")]
    Revoked(String),
    #[error("x509: certificate is valid for {valid_names}, not {remote}")]
    AddressMismatch { valid_names: String, remote: IpAddr },
    #[error("tls: \"{remote}\" does not match any of DNSNames [{valid_names}]{lookup_error}")]
    HostMismatch { valid_names: String, remote: IpAddr, lookup_error: String },
    #[error(
        "client certificate authentication failed: certificate {certificate} is a client-only \
         certificate and does not name {address}; if a member presents it, add its address to the \
         certificate, or name the certificate in --peer-cert-allowed-cn"
    )]
    ClientOnly { certificate: String, address: String },
}

/// A file of revoked certificates that cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CrlError {
    #[error(transparent)]
    Read(#[from] std::io::Error),
    #[error(transparent)]
    Pem(#[from] rustls_pki_types::pem::Error),
    #[error("the file contains no certificate revocation list")]
    Empty,
    #[error("invalid certificate revocation list: {0}")]
    Malformed(Box<dyn std::error::Error + Send + Sync>),
}
