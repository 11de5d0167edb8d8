//! Allow lists for verified certificates: `--peer-cert-allowed-cn`, `--peer-cert-allowed-hostname`
//! and `--client-cert-allowed-hostname`.
//!
//! As in etcd, the lists apply to both ends of a connection between members.

use std::sync::Arc;

use mainstay_certificates::{Certificate, ClientVerifier, ServerVerifier, reject_certificate};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use super::crl::RevocationList;

/// The names that are allowed to connect. A certificate must have at least one of them. An empty
/// list accepts every verified certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CertificateAllowList {
    /// Common names, compared exactly.
    pub common_names: Vec<String>,
    /// Hosts and IP addresses for which the certificate must be valid.
    pub hosts: Vec<String>,
}

impl CertificateAllowList {
    /// Returns whether every verified certificate is accepted.
    pub fn allows_all(&self) -> bool {
        self.common_names.is_empty() && self.hosts.is_empty()
    }

    fn allows(&self, cert: &Certificate) -> bool {
        if !self.common_names.is_empty() {
            return cert.common_name().is_some_and(|name| self.common_names.contains(&name));
        }
        self.hosts.iter().any(|host| cert.is_valid_for_host(host))
    }

    fn check(&self, cert: &CertificateDer<'_>) -> Result<(), Error> {
        if self.allows_all() {
            return Ok(());
        }

        let cert =
            Certificate::from_der(cert).map_err(|error| reject_certificate(error.to_string()))?;
        if self.allows(&cert) {
            return Ok(());
        }

        let allowed_names =
            if self.common_names.is_empty() { &self.hosts } else { &self.common_names };
        let name_list = allowed_names.join(", ");
        // The part before the colon matches etcd's message.
        Err(reject_certificate(format!(
            "client certificate authentication failed: certificate {cert} has none of the allowed names {name_list}"
        )))
    }
}

/// Returns the common name of a certificate. If there are several, returns the last.
pub fn common_name(cert: &CertificateDer<'_>) -> Option<String> {
    Certificate::from_der(cert).ok()?.common_name()
}

/// Accepts the client certificates that `inner` accepts and the allow list contains.
#[derive(Debug)]
pub(super) struct AllowListClientVerifier {
    pub(super) allowlist: CertificateAllowList,
    pub(super) inner: ClientVerifier,
}

impl ClientCertVerifier for AllowListClientVerifier {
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
        let verification = self.inner.verify_client_cert(end_entity, intermediates, now)?;
        self.allowlist.check(end_entity)?;
        Ok(verification)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls12_signature(message, cert, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls13_signature(message, cert, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

/// Accepts the server certificates that `inner` accepts and the allow list contains, unless they
/// are revoked.
#[derive(Debug)]
pub(super) struct AllowListServerVerifier {
    pub(super) allowlist: CertificateAllowList,
    pub(super) crl: Option<Arc<RevocationList>>,
    pub(super) inner: Arc<ServerVerifier>,
}

impl ServerCertVerifier for AllowListServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verification = self.inner.verify_server_cert(
            end_entity,
            intermediates,
            server_name,
            ocsp_response,
            now,
        )?;

        self.allowlist.check(end_entity)?;
        if let Some(crl) = &self.crl {
            let chain: Vec<_> = [end_entity].into_iter().chain(intermediates).collect();
            crl.check(&chain).map_err(|error| reject_certificate(error.to_string()))?;
        }
        Ok(verification)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls12_signature(message, cert, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls13_signature(message, cert, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}
