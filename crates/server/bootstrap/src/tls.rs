//! TLS configuration for outgoing connections to peers and discovery services.

use std::path::Path;
use std::sync::Arc;

use mainstay_certificates::{AcceptAnyServer, CaPool, ServerVerifier, read_trusted_certificates};
use mainstay_config::{Config, TlsFiles, TlsVersion};
use mainstay_startup_files::load_peer_client_tls;
use rustls::client::Resumption;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::aws_lc_rs;
use rustls::{ClientConfig, SupportedProtocolVersion};
use rustls_pki_types::CertificateDer;

use crate::Error;

/// Loads the TLS configuration for querying peers during bootstrap. The peer transport uses the
/// same one, so the same allowed names, revocations and cipher suites apply.
///
/// # Errors
/// Fails if a TLS file is unreadable or invalid.
pub(crate) fn peer_client_config(config: &Config) -> Result<Arc<ClientConfig>, Error> {
    match load_peer_client_tls(config, &Arc::default())
        .map_err(|error| Error::Tls(error.to_string()))?
    {
        Some(tls) => Ok(tls.current()),
        None => anonymous_client_config(
            &config.peer_tls,
            config.tls_min_version,
            config.tls_max_version,
        ),
    }
}

/// Returns the configuration of a member that has no peer certificate.
fn anonymous_client_config(
    files: &TlsFiles,
    min_version: TlsVersion,
    max_version: Option<TlsVersion>,
) -> Result<Arc<ClientConfig>, Error> {
    let verifier: Arc<dyn ServerCertVerifier> = match &files.trusted_ca {
        // Certificates from `--peer-auto-tls` are self-signed, so they cannot be verified.
        _ if files.auto => Arc::new(AcceptAnyServer),
        None => ServerVerifier::with_system_cas(),
        Some(path) => {
            let ca_pool = CaPool::new(path, &load_certificates(path)?)
                .map_err(|error| file_error(path, &error))?;
            ServerVerifier::new(ca_pool)
        }
    };

    let versions: Vec<&'static SupportedProtocolVersion> = [
        (TlsVersion::Tls12, &rustls::version::TLS12),
        (TlsVersion::Tls13, &rustls::version::TLS13),
    ]
    .into_iter()
    .filter(|(version, _)| {
        *version >= min_version && max_version.is_none_or(|max_version| *version <= max_version)
    })
    .map(|(_, protocol)| protocol)
    .collect();

    let mut config = build_client_config(&versions, verifier);
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

/// Returns the TLS configuration for v2 discovery: the system's CAs and no client certificate.
pub(crate) fn discovery_client_config() -> Arc<ClientConfig> {
    Arc::new(build_client_config(rustls::DEFAULT_VERSIONS, ServerVerifier::with_system_cas()))
}

fn build_client_config(
    versions: &[&'static SupportedProtocolVersion],
    verifier: Arc<dyn ServerCertVerifier>,
) -> ClientConfig {
    ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_protocol_versions(versions)
        .expect("the flags allow a version that the provider supports")
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth()
}

/// Reads the trusted certificates in a file, and adds the path to any error.
fn load_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    read_trusted_certificates(path).map_err(|error| file_error(path, &error))
}

fn file_error(path: &Path, error: &dyn std::fmt::Display) -> Error {
    Error::Tls(format!("{}: {error}", path.display()))
}
