//! TLS configuration for calls to other members and to discovery services.

use std::path::Path;
use std::sync::Arc;

use mainstay_certificates::{
    AcceptAnyServer, CaPool, ServerVerifier, certified_key, read_certificates, read_private_key,
};
use mainstay_config::{TlsFiles, TlsVersion};
use rustls::client::Resumption;
use rustls::client::danger::ServerCertVerifier;
use rustls::{ClientConfig, SupportedProtocolVersion};
use rustls_pki_types::CertificateDer;

use crate::Error;

/// Returns the configuration for calls to peers. The member sends its client certificate, or else
/// its server certificate. Peers are verified by `--peer-trusted-ca-file`, or by the machine's
/// CAs.
///
/// # Errors
/// A file cannot be used.
pub(crate) fn peer_tls(
    files: &TlsFiles,
    min: TlsVersion,
    max: Option<TlsVersion>,
) -> Result<Arc<ClientConfig>, Error> {
    let verifier: Arc<dyn ServerCertVerifier> = match &files.trusted_ca {
        // No CA has signed the certificates of `--peer-auto-tls`.
        _ if files.auto => Arc::new(AcceptAnyServer),
        None => ServerVerifier::of_system(),
        Some(path) => {
            let trusted = CaPool::new(path, &certificates(path)?);
            ServerVerifier::new(trusted.map_err(|why| file_error(path, &why))?)
        }
    };
    let versions: Vec<&'static SupportedProtocolVersion> = [
        (TlsVersion::Tls12, &rustls::version::TLS12),
        (TlsVersion::Tls13, &rustls::version::TLS13),
    ]
    .into_iter()
    .filter(|(version, _)| *version >= min && max.is_none_or(|max| *version <= max))
    .map(|(_, supported)| supported)
    .collect();
    let builder = ClientConfig::builder_with_protocol_versions(&versions);
    let provider = Arc::clone(builder.crypto_provider());
    let builder = builder.dangerous().with_custom_certificate_verifier(verifier);
    let own = files.client_cert.as_ref().zip(files.client_key.as_ref());
    let mut config = match own.or_else(|| files.cert.as_ref().zip(files.key.as_ref())) {
        None => builder.with_no_client_auth(),
        Some((cert, key)) => {
            let private = read_private_key(key).map_err(|e| file_error(key, &e))?;
            let own = certified_key(&provider, cert, certificates(cert)?, private);
            builder.with_client_cert_resolver(own.map_err(|why| file_error(cert, &why))?)
        }
    };
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

/// Returns the configuration for discovery services: the machine's CAs, and no client
/// certificate.
pub(crate) fn discovery_tls() -> Arc<ClientConfig> {
    let verifier = ServerVerifier::of_system();
    let builder = ClientConfig::builder().dangerous().with_custom_certificate_verifier(verifier);
    Arc::new(builder.with_no_client_auth())
}

/// Reads all certificates of a file.
fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    read_certificates(path).map_err(|e| file_error(path, &e))
}

fn file_error(path: &Path, why: &dyn std::fmt::Display) -> Error {
    Error::Tls(format!("{}: {why}", path.display()))
}
