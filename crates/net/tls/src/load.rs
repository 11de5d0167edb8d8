//! Builds rustls configurations from PEM files.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mainstay_certificates::{
    AcceptAnyServer, CaPool, ClientVerifier, ServerVerifier, certified_key, read_certificates,
    read_private_key, read_trusted_certificates,
};
use rustls::client::Resumption;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::server::NoServerSessionStorage;
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, ServerConfig, SupportedCipherSuite, SupportedProtocolVersion, version};
use rustls_pki_types::CertificateDer;

use super::allowlist::{AllowListClientVerifier, AllowListServerVerifier};
use super::crl::RevocationList;
use super::expiry::{TlsFileKind, certificate_file_validity};
use super::{TlsSettings, TlsVersion};

/// Reasons why TLS cannot be configured. Each names the flag and the file.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    /// The file cannot be read or contains no PEM block of the right kind.
    #[error("--{flag} {}: {problem}", path.display())]
    File {
        /// Flag that names the file.
        flag: String,
        /// Path of the file.
        path: PathBuf,
        /// Description of the problem.
        problem: String,
    },
    /// The certificate and key do not match, or rustls rejects them.
    #[error("--{cert_flag} {} with --{key_flag} {}: {problem}", cert.display(), key.display())]
    KeyPair {
        /// Flag that names the certificate file.
        cert_flag: String,
        /// Path of the certificate.
        cert: PathBuf,
        /// Flag that names the key file.
        key_flag: String,
        /// Path of the key.
        key: PathBuf,
        /// Description of the problem.
        problem: String,
    },
    /// The thread that reloads the files cannot be started.
    #[error("failed to start the thread that reloads certificates: {0}")]
    Thread(std::io::Error),
    /// Client certificates are required, but no CA is configured to verify them.
    #[error(
        "--{0}client-cert-auth needs --{0}trusted-ca-file; to trust all of the system's CAs, as \
         upstream etcd would, specify their bundle, such as /etc/ssl/certs/ca-certificates.crt"
    )]
    MissingCaFile(&'static str),
    /// The minimum version is higher than the maximum version.
    #[error("--tls-min-version is above --tls-max-version")]
    EmptyVersionRange,
    /// The cipher suite is not supported.
    #[error("--cipher-suites: {0} is not a supported cipher suite")]
    UnsupportedCipherSuite(String),
}

/// Returns the supported TLS 1.2 cipher suites with their IANA names.
fn tls12_cipher_suites() -> impl Iterator<Item = (&'static str, SupportedCipherSuite)> {
    aws_lc_rs::ALL_CIPHER_SUITES
        .iter()
        .filter(|suite| matches!(suite, SupportedCipherSuite::Tls12(_)))
        .filter_map(|suite| suite.suite().as_str().map(|name| (name, *suite)))
}

/// Returns the cryptography provider with the configured cipher suites.
fn crypto_provider(settings: &TlsSettings) -> Result<Arc<CryptoProvider>, TlsError> {
    let mut provider = aws_lc_rs::default_provider();
    let Some(suite_names) = &settings.cipher_suites else { return Ok(Arc::new(provider)) };

    provider.cipher_suites.retain(|suite| matches!(suite, SupportedCipherSuite::Tls13(_)));
    for name in suite_names {
        let (_, suite) = tls12_cipher_suites()
            .find(|(suite_name, _)| suite_name == name)
            .ok_or_else(|| TlsError::UnsupportedCipherSuite(name.clone()))?;
        provider.cipher_suites.push(suite);
    }
    Ok(Arc::new(provider))
}

/// Warns if other users may read the private key.
pub(super) fn warn_if_key_readable_by_others(settings: &TlsSettings) {
    // If the file is inaccessible, loading the key reports the error.
    let Ok(metadata) = std::fs::metadata(&settings.key_file) else { return };
    if metadata.mode() & 0o077 != 0 {
        tracing::warn!(
            path = %settings.key_file.display(),
            mode = %format!("{:o}", metadata.mode() & 0o777),
            "private key is readable by users other than its owner"
        );
    }
}

/// Stores the expiry times of the loaded certificates.
fn record_expiry_times(
    settings: &TlsSettings,
    certs: &[CertificateDer<'_>],
    ca_certs: &[CertificateDer<'_>],
) {
    let side = settings.side();
    let expiry = &settings.expiry;
    let validity = certificate_file_validity(certs, TlsFileKind::Certificate);
    expiry.update(side, TlsFileKind::Certificate, &settings.cert_file, validity);
    if let Some(path) = &settings.trusted_ca_file {
        expiry.update(
            side,
            TlsFileKind::Authority,
            path,
            certificate_file_validity(ca_certs, TlsFileKind::Authority),
        );
    }
}

/// The certificate chain and private key that this process presents.
struct LocalIdentity {
    chain: Vec<CertificateDer<'static>>,
    certified_key: Arc<SingleCertAndKey>,
}

/// Loads `--cert-file` and `--key-file`, and checks that they match.
fn load_identity(
    settings: &TlsSettings,
    provider: &CryptoProvider,
) -> Result<LocalIdentity, TlsError> {
    let prefixed_flag = |name: &str| format!("{}{name}", settings.flag_prefix);
    let chain = load_certificates(&settings.cert_file, &prefixed_flag("cert-file"))?;
    let key = read_private_key(&settings.key_file)
        .map_err(|error| file_error(&settings.key_file, &prefixed_flag("key-file"), error))?;
    let certified_key = certified_key(provider, &settings.cert_file, chain.clone(), key)
        .map_err(|error| key_pair_error(settings, error.to_string()))?;
    Ok(LocalIdentity { chain, certified_key })
}

fn key_pair_error(settings: &TlsSettings, problem: String) -> TlsError {
    TlsError::KeyPair {
        cert_flag: format!("{}cert-file", settings.flag_prefix),
        cert: settings.cert_file.clone(),
        key_flag: format!("{}key-file", settings.flag_prefix),
        key: settings.key_file.clone(),
        problem,
    }
}

/// Loads `--trusted-ca-file`, if it is set. Returns the pool and the raw certificates.
fn load_trusted_cas(
    settings: &TlsSettings,
) -> Result<Option<(CaPool, Vec<CertificateDer<'static>>)>, TlsError> {
    let Some(path) = &settings.trusted_ca_file else { return Ok(None) };
    let flag = format!("{}trusted-ca-file", settings.flag_prefix);
    let ca_certs =
        read_trusted_certificates(path).map_err(|error| file_error(path, &flag, error))?;
    let ca_pool = CaPool::new(path, &ca_certs).map_err(|error| file_error(path, &flag, error))?;
    Ok(Some((ca_pool, ca_certs)))
}

/// Loads all files and builds the configuration of a listener.
pub(super) fn server_config(settings: &TlsSettings) -> Result<Arc<ServerConfig>, TlsError> {
    let provider = crypto_provider(settings)?;
    let identity = load_identity(settings, &provider)?;
    let builder = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&protocol_versions(settings)?)
        .map_err(|error| key_pair_error(settings, error.to_string()))?;

    let (builder, ca_certs) = match load_trusted_cas(settings)? {
        None if settings.client_cert_auth => {
            return Err(TlsError::MissingCaFile(settings.flag_prefix));
        }
        None => (builder.with_no_client_auth(), Vec::new()),
        Some((ca_pool, ca_certs)) => {
            let inner = ClientVerifier::new(ca_pool);
            let verifier = AllowListClientVerifier { allowlist: settings.allowlist.clone(), inner };
            (builder.with_client_cert_verifier(Arc::new(verifier)), ca_certs)
        }
    };

    let mut config = builder.with_cert_resolver(identity.certified_key);
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    // Session resumption is off, so every connection must present its certificate. Otherwise a
    // client with a revoked or expired certificate could resume an earlier session. Go's clients do
    // not resume sessions.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;

    record_expiry_times(settings, &identity.chain, &ca_certs);
    Ok(Arc::new(config))
}

/// Loads all files and builds the configuration for connections to other members. If
/// `trust_any_server`, accepts every server certificate.
pub(super) fn client_config(
    settings: &TlsSettings,
    trust_any_server: bool,
    crl: Option<Arc<RevocationList>>,
) -> Result<Arc<ClientConfig>, TlsError> {
    let provider = crypto_provider(settings)?;
    let identity = load_identity(settings, &provider)?;
    let builder = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&protocol_versions(settings)?)
        .map_err(|error| key_pair_error(settings, error.to_string()))?
        .dangerous();

    let (ca_pool, ca_certs) = match load_trusted_cas(settings)? {
        Some((ca_pool, ca_certs)) => (Some(ca_pool), ca_certs),
        None => (None, Vec::new()),
    };
    let verifier: Arc<dyn ServerCertVerifier> = if trust_any_server {
        Arc::new(AcceptAnyServer)
    } else {
        // Read the system's CAs now, because handshakes run on a thread that must not use the disk.
        let inner = ServerVerifier::new(ca_pool.unwrap_or_else(CaPool::from_system));
        Arc::new(AllowListServerVerifier { allowlist: settings.allowlist.clone(), crl, inner })
    };

    let mut config = builder
        .with_custom_certificate_verifier(verifier)
        .with_client_cert_resolver(identity.certified_key);
    config.resumption = Resumption::disabled();

    record_expiry_times(settings, &identity.chain, &ca_certs);
    Ok(Arc::new(config))
}

fn protocol_versions(
    settings: &TlsSettings,
) -> Result<Vec<&'static SupportedProtocolVersion>, TlsError> {
    let is_enabled = |version: TlsVersion| {
        version >= settings.min_version && settings.max_version.is_none_or(|max| version <= max)
    };

    let mut versions = Vec::new();
    if is_enabled(TlsVersion::Tls13) {
        versions.push(&version::TLS13);
    }
    if is_enabled(TlsVersion::Tls12) {
        versions.push(&version::TLS12);
    }
    if versions.is_empty() { Err(TlsError::EmptyVersionRange) } else { Ok(versions) }
}

fn load_certificates(path: &Path, flag: &str) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    read_certificates(path).map_err(|error| file_error(path, flag, error))
}

fn file_error(path: &Path, flag: &str, problem: impl std::fmt::Display) -> TlsError {
    TlsError::File { flag: flag.to_owned(), path: path.to_owned(), problem: problem.to_string() }
}
