//! Verifies a store's certificate by the same rules as a member's, which accept a trusted
//! self-signed one.

use std::io;
use std::path::Path;
use std::sync::Arc;

use mainstay_certificates::{AcceptAnyServer, CaPool, ServerVerifier, read_trusted_certificates};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, SignatureScheme};

/// Accepts a certificate that any of several sets of CAs vouches for. If none does, the error is
/// that of the last set.
#[derive(Debug, Default)]
pub(super) struct TrustedCas(Vec<Arc<ServerVerifier>>);

impl TrustedCas {
    /// Trusts the system's CAs. The host need not have any.
    pub(super) fn add_system(&mut self) {
        self.0.push(ServerVerifier::with_system_cas());
    }

    /// Trusts the certificates in a PEM file.
    pub(super) fn add_file(&mut self, path: &Path) -> io::Result<()> {
        let pool = read_trusted_certificates(path)
            .and_then(|certificates| CaPool::new(path, &certificates))
            .map_err(|error| {
                io::Error::other(format!("the CA file {}: {error}", path.display()))
            })?;
        self.0.push(ServerVerifier::new(pool));
        Ok(())
    }

    /// Trusts the certificate that is the value of the setting `name`.
    pub(super) fn add_setting(&mut self, name: &str, pem: &str) -> io::Result<()> {
        let certificate = CertificateDer::from_pem_slice(pem.as_bytes()).ok();
        let pool = certificate
            .and_then(|certificate| CaPool::new(Path::new(name), &[certificate]).ok())
            .ok_or_else(|| io::Error::other(format!("{name} is not a PEM certificate")))?;
        self.0.push(ServerVerifier::new(pool));
        Ok(())
    }
}

/// Returns the TLS settings of a client that verifies servers with `verifier`.
pub(super) fn client_config(verifier: Arc<dyn ServerCertVerifier>) -> ClientConfig {
    ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .expect("the provider supports the default versions")
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth()
}

// The signature of a handshake does not depend on the CAs, so `AcceptAnyServer` verifies it.
impl ServerCertVerifier for TrustedCas {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let mut last_error = Error::InvalidCertificate(CertificateError::UnknownIssuer);
        for verifier in &self.0 {
            match verifier.verify_server_cert(leaf, intermediates, server_name, ocsp_response, now)
            {
                Ok(verified) => return Ok(verified),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        AcceptAnyServer.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        AcceptAnyServer.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        AcceptAnyServer.supported_verify_schemes()
    }
}
