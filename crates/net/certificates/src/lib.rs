//! Verification of certificates and chains, compatible with Go's `crypto/tls` and `crypto/x509`.
//!
//! Operators replace the upstream binaries, which are written in Go, one at a time, so a
//! certificate that works with one implementation must work with the other. This verifier is
//! therefore used everywhere: by members on both sides of a connection, `etcdctl`,
//! `etcd grpc-proxy` and discovery. The crate knows nothing about sockets or etcd's configuration.
//!
//! - [`CaPool::verify`] verifies a chain, and is the place to start reading. [`ClientVerifier`] and
//!   [`ServerVerifier`] adapt it to rustls.
//! - [`describe_handshake_error`] explains why a handshake failed.
//! - [`certified_key`] pairs the local certificate with its private key.
//!
//! A chain that Go rejects is never accepted. This crate also rejects a few rare inputs that Go
//! accepts: legacy keys (docs/design/security.md), extra fields in an ASN.1 structure, quoted
//! email addresses that are subject to name constraints, and percent-encoded URI hosts.
//! `mainstay-end-to-end` compares the two verifiers on random chains.

mod alt_names;
mod asn1;
mod ca_pool;
mod certificate;
mod certified_key;
mod chain_error;
mod constraints;
mod distinguished_name;
mod errors;
mod extensions;
#[cfg(test)]
mod golden_tests;
mod handshake_error;
mod host_match;
mod pem;
mod policies;
mod revocation;
mod signature;
mod system;
#[cfg(test)]
mod tests;
mod time;
mod uri;
mod verifiers;
mod weakness;

pub use ca_pool::CaPool;
pub use certificate::Certificate;
pub use certified_key::certified_key;
pub use chain_error::{CertificateChainError, CertificateChainErrorKind};
pub use errors::{CertificateParseError, PemFileError, PublicKeyError};
pub use extensions::CertificatePurpose;
pub use handshake_error::{
    describe_handshake_error, is_certificate_rejection, reject_certificate, with_handshake_reason,
};
pub use pem::{first_key_block, read_certificates, read_private_key, read_trusted_certificates};
pub use revocation::RevokedSerials;
pub use time::ValidityPeriod;
pub use verifiers::{AcceptAnyServer, ClientVerifier, ServerVerifier};
