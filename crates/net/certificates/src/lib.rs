//! Verification of certificates and chains, compatible with Go's `crypto/tls` and `crypto/x509`.
//!
//! Operators replace etcd's programs, which are written in Go, one by one. A certificate that works
//! with one program must work with the other. So all programs use this verifier: members on both
//! sides of a connection, `etcdctl`, `etcd grpc-proxy` and discovery.
//!
//! - [`CaPool::verify`] verifies a chain. [`ClientVerifier`] and [`ServerVerifier`] do so for
//!   rustls.
//! - [`reason`] returns the reason why a handshake failed.
//! - [`certified_key`] combines a program's own certificate and key.
//!
//! A chain that Go refuses is never accepted. Go accepts a few rare things that this crate refuses:
//! old keys (docs/design/certificates.md), surplus fields in a structure, quoted names in email
//! addresses below name constraints, and escapes in the hosts of URIs.
//! `mainstay-interop` compares both verifiers on random chains.

mod asn1;
mod ca_pool;
mod certificate;
mod certified_key;
mod constraints;
mod errors;
mod extensions;
mod handshake_error;
mod name;
mod names;
mod pem;
mod policies;
mod refusal;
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
pub use errors::{FileError, KeyError, ParseError};
pub use extensions::Purpose;
pub use handshake_error::{is_refusal, reason, refuse, with_reason};
pub use pem::{first_key_block, read_certificates, read_private_key};
pub use refusal::{Fault, Refusal};
pub use revocation::RevokedSerials;
pub use verifiers::{AcceptAnyServer, ClientVerifier, ServerVerifier};
