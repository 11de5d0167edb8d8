//! Allow lists for verified certificates: `--peer-cert-allowed-cn`, `--peer-cert-allowed-hostname`
//! and `--client-cert-allowed-hostname`.
//!
//! As in etcd, the lists apply to both ends of a connection between members.

use std::sync::Arc;

use mainstay_certificates::{Certificate, ClientVerifier, ServerVerifier, refuse};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use super::crl::RevocationList;

/// Names of which a certificate must have one. Without any names, every verified certificate is
/// accepted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AllowList {
    /// Common names, compared exactly.
    pub names: Vec<String>,
    /// Hosts and IP addresses for which the certificate must be valid.
    pub hosts: Vec<String>,
}

impl AllowList {
    /// Returns whether every verified certificate is accepted.
    pub fn allows_all(&self) -> bool {
        self.names.is_empty() && self.hosts.is_empty()
    }

    fn admits(&self, cert: &Certificate) -> bool {
        if !self.names.is_empty() {
            return cert.common_name().is_some_and(|name| self.names.contains(&name));
        }
        self.hosts.iter().any(|host| cert.is_for(host))
    }

    fn check(&self, cert: &CertificateDer<'_>) -> Result<(), Error> {
        if self.allows_all() {
            return Ok(());
        }
        let cert = Certificate::read(cert).map_err(|why| refuse(why.to_string()))?;
        if self.admits(&cert) {
            return Ok(());
        }
        let wanted = if self.names.is_empty() { &self.hosts } else { &self.names };
        let wanted = wanted.join(", ");
        // The text begins with etcd's message.
        Err(refuse(format!(
            "client certificate authentication failed: certificate {cert} has none of the allowed names {wanted}"
        )))
    }
}

/// Returns the common name of a certificate. If there are several, returns the last.
pub fn common_name(cert: &CertificateDer<'_>) -> Option<String> {
    Certificate::read(cert).ok()?.common_name()
}

/// Accepts the client certificates that `inner` accepts and the allow list contains.
#[derive(Debug)]
pub(super) struct AllowedClients {
    pub(super) allowed: AllowList,
    pub(super) inner: ClientVerifier,
}

impl ClientCertVerifier for AllowedClients {
    fn offer_client_auth(&self) -> bool {
        self.inner.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.inner.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.inner.verify_client_cert(end_entity, intermediates, now)?;
        self.allowed.check(end_entity)?;
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

/// Accepts the server certificates that `inner` accepts and the allow list contains, unless they
/// are revoked.
#[derive(Debug)]
pub(super) struct AllowedServers {
    pub(super) allowed: AllowList,
    pub(super) revoked: Option<Arc<RevocationList>>,
    pub(super) inner: Arc<ServerVerifier>,
}

impl ServerCertVerifier for AllowedServers {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verified = self.inner.verify_server_cert(
            end_entity,
            intermediates,
            server_name,
            ocsp_response,
            now,
        )?;
        self.allowed.check(end_entity)?;
        if let Some(revoked) = &self.revoked {
            let shown: Vec<_> = [end_entity].into_iter().chain(intermediates).collect();
            revoked.check(&shown).map_err(|why| refuse(why.to_string()))?;
        }
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}
