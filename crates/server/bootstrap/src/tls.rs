//! TLS configuration for calls to other members and to discovery services.

use std::path::Path;
use std::sync::Arc;

use mainstay_certificates::{AcceptAnyServer, CaPool, ServerVerifier, read_certificates};
use mainstay_config::{Config, TlsFiles, TlsVersion};
use mainstay_tls::{AllowList, ClientTls, Expiry, TlsError, TlsSettings};
use rustls::client::Resumption;
use rustls::client::danger::ServerCertVerifier;
use rustls::{ClientConfig, SupportedProtocolVersion};
use rustls_pki_types::CertificateDer;

use crate::Error;

/// Returns the certificates and CAs for dialing peers, or `None` without a peer certificate.
///
/// # Errors
/// A file cannot be used.
pub fn dialing_tls(config: &Config, expiry: &Arc<Expiry>) -> Result<Option<ClientTls>, TlsError> {
    let files = &config.peer_tls;
    let shown = match (&files.client_cert, &files.client_key) {
        (Some(cert), Some(key)) => {
            TlsFiles { cert: Some(cert.clone()), key: Some(key.clone()), ..files.clone() }
        }
        _ => files.clone(),
    };
    // No CA has signed the certificates of `--peer-auto-tls`.
    let load = if files.auto { ClientTls::load_trusting_any_server } else { ClientTls::load };
    tls_settings(config, &shown, "peer-", expiry).map(load).transpose()
}

/// Converts the TLS flags that start with `prefix`. Returns `None` without a certificate.
pub fn tls_settings(
    config: &Config,
    files: &TlsFiles,
    prefix: &'static str,
    expiry: &Arc<Expiry>,
) -> Option<TlsSettings> {
    let (cert, key) = files.cert.as_ref().zip(files.key.as_ref())?;
    let allowed =
        AllowList { names: files.allowed_cns.clone(), hosts: files.allowed_hostnames.clone() };
    Some(TlsSettings {
        flag_prefix: prefix,
        trusted_ca_file: files.trusted_ca.clone(),
        client_cert_auth: files.requires_caller_cert(),
        common_name_is_user: prefix.is_empty() && files.cert_auth,
        crl_file: files.crl.clone(),
        // If members dial with certificates of their own, the listener's certificate may be for
        // servers alone.
        servers_only: prefix == "peer-" && allowed.allows_all() && files.client_cert.is_none(),
        allowlist: allowed,
        check_client_san: prefix == "peer-" && !files.skip_client_san_verification,
        min_version: config.tls_min_version,
        max_version: config.tls_max_version,
        cipher_suites: config.cipher_suites.clone(),
        expiry: Arc::clone(expiry),
        ..TlsSettings::new(cert, key)
    })
}

/// Returns the configuration for calls to peers during the bootstrap. It is the transport's, so the
/// same allowed names, revocations and cipher suites apply.
///
/// # Errors
/// A file cannot be used.
pub(crate) fn peer_tls(config: &Config) -> Result<Arc<ClientConfig>, Error> {
    match dialing_tls(config, &Arc::default()).map_err(|error| Error::Tls(error.to_string()))? {
        Some(tls) => Ok(tls.current()),
        None => anonymous_tls(&config.peer_tls, config.tls_min_version, config.tls_max_version),
    }
}

/// Returns the configuration of a member that has no peer certificate.
fn anonymous_tls(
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
    let builder = builder.dangerous().with_custom_certificate_verifier(verifier);
    let mut config = builder.with_no_client_auth();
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
