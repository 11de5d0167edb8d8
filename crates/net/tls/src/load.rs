//! Builds rustls configurations from PEM files.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mainstay_certificates::{
    AcceptAnyServer, CaPool, ClientVerifier, ServerVerifier, certified_key, read_certificates,
    read_private_key,
};
use rustls::client::Resumption;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::server::NoServerSessionStorage;
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, ServerConfig, SupportedCipherSuite, SupportedProtocolVersion, version};
use rustls_pki_types::CertificateDer;

use super::allowlist::{AllowedClients, AllowedServers};
use super::crl::RevocationList;
use super::expiry::{TlsMaterial, Validity};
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
    /// Certificate and key do not match, or rustls refuses them.
    #[error("--{cert_flag} {} with --{key_flag} {}: {problem}", cert.display(), key.display())]
    Pair {
        /// Flag of the certificate.
        cert_flag: String,
        /// Path of the certificate.
        cert: PathBuf,
        /// Flag of the key.
        key_flag: String,
        /// Path of the key.
        key: PathBuf,
        /// Description of the problem.
        problem: String,
    },
    /// Client certificates are required, but there is no CA that signs them.
    #[error(
        "--{0}client-cert-auth needs --{0}trusted-ca-file; to trust all of the system's CAs, as \
         upstream etcd would, specify their bundle, such as /etc/ssl/certs/ca-certificates.crt"
    )]
    NoAuthority(&'static str),
    /// The minimum version is higher than the maximum version.
    #[error("--tls-min-version is above --tls-max-version")]
    NoVersion,
    /// The cipher suite is not supported.
    #[error("--cipher-suites: {0} is not a supported cipher suite")]
    NoCipherSuite(String),
}

/// Returns the supported cipher suites of TLS 1.2, with IANA's names.
fn suites() -> impl Iterator<Item = (&'static str, SupportedCipherSuite)> {
    let all = aws_lc_rs::ALL_CIPHER_SUITES.iter();
    let old = all.filter(|suite| matches!(suite, SupportedCipherSuite::Tls12(_)));
    old.filter_map(|suite| suite.suite().as_str().map(|name| (name, *suite)))
}

/// Returns the cryptography provider with the configured cipher suites.
fn provider(files: &TlsSettings) -> Result<Arc<CryptoProvider>, TlsError> {
    let mut provider = aws_lc_rs::default_provider();
    let Some(wanted) = &files.cipher_suites else { return Ok(Arc::new(provider)) };
    provider.cipher_suites.retain(|suite| matches!(suite, SupportedCipherSuite::Tls13(_)));
    for name in wanted {
        let found = suites().find(|(known, _)| known == name);
        let (_, suite) = found.ok_or_else(|| TlsError::NoCipherSuite(name.clone()))?;
        provider.cipher_suites.push(suite);
    }
    Ok(Arc::new(provider))
}

/// Warns if other users may read the private key.
pub(super) fn warn_of_open_key(files: &TlsSettings) {
    // If the file is inaccessible, loading the key reports the error.
    let Ok(found) = std::fs::metadata(&files.key_file) else { return };
    if found.mode() & 0o077 != 0 {
        tracing::warn!(
            path = %files.key_file.display(),
            mode = %format!("{:o}", found.mode() & 0o777),
            "private key is readable by users other than its owner"
        );
    }
}

/// Stores the expiry times of the loaded certificates.
fn publish_expiry(
    files: &TlsSettings,
    certs: &[CertificateDer<'_>],
    trusted: &[CertificateDer<'_>],
) {
    let side = files.side();
    let expiry = &files.expiry;
    let term = Validity::of(certs, TlsMaterial::Certificate);
    expiry.update(side, TlsMaterial::Certificate, &files.cert_file, term);
    if let Some(path) = &files.trusted_ca_file {
        expiry.update(
            side,
            TlsMaterial::Authority,
            path,
            Validity::of(trusted, TlsMaterial::Authority),
        );
    }
}

/// Own certificate with its chain and key.
struct OwnCertificate {
    chain: Vec<CertificateDer<'static>>,
    certified_key: Arc<SingleCertAndKey>,
}

/// Loads certificate and key.
fn load_own_certificate(
    files: &TlsSettings,
    provider: &CryptoProvider,
) -> Result<OwnCertificate, TlsError> {
    let flag = |name: &str| format!("{}{name}", files.flag_prefix);
    let chain = certificates(&files.cert_file, &flag("cert-file"))?;
    let key = read_private_key(&files.key_file)
        .map_err(|problem| file_error(&files.key_file, &flag("key-file"), problem))?;
    let identity = certified_key(provider, &files.cert_file, chain.clone(), key);
    let identity = identity.map_err(|problem| pair_error(files, problem.to_string()))?;
    Ok(OwnCertificate { chain, certified_key: identity })
}

fn pair_error(files: &TlsSettings, problem: String) -> TlsError {
    TlsError::Pair {
        cert_flag: format!("{}cert-file", files.flag_prefix),
        cert: files.cert_file.clone(),
        key_flag: format!("{}key-file", files.flag_prefix),
        key: files.key_file.clone(),
        problem,
    }
}

/// Loads the CAs of `--trusted-ca-file`, if it is set, and their certificates.
fn load_cas(
    files: &TlsSettings,
) -> Result<Option<(CaPool, Vec<CertificateDer<'static>>)>, TlsError> {
    let Some(path) = &files.trusted_ca_file else { return Ok(None) };
    let flag = format!("{}trusted-ca-file", files.flag_prefix);
    let all = certificates(path, &flag)?;
    let authorities = CaPool::new(path, &all);
    let wrong = |problem| TlsError::File { flag, path: path.clone(), problem };
    Ok(Some((authorities.map_err(|why| wrong(why.to_string()))?, all)))
}

/// Loads all files and builds the configuration of a listener.
pub(super) fn server_config(files: &TlsSettings) -> Result<Arc<ServerConfig>, TlsError> {
    let provider = provider(files)?;
    let own = load_own_certificate(files, &provider)?;
    let builder = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&versions(files)?)
        .map_err(|error| pair_error(files, error.to_string()))?;
    let (builder, trusted) = match load_cas(files)? {
        None if files.client_cert_auth => return Err(TlsError::NoAuthority(files.flag_prefix)),
        None => (builder.with_no_client_auth(), Vec::new()),
        Some((authorities, all)) => {
            let inner = ClientVerifier::new(authorities);
            let verifier = AllowedClients { allowed: files.allowlist.clone(), inner };
            (builder.with_client_cert_verifier(Arc::new(verifier)), all)
        }
    };
    let mut config = builder.with_cert_resolver(own.certified_key);
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    // Session resumption is off, so every connection must present its certificate. Otherwise a
    // client with a revoked or expired certificate could resume an earlier session. Go's clients do
    // not resume sessions.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    publish_expiry(files, &own.chain, &trusted);
    Ok(Arc::new(config))
}

/// Loads all files and builds the configuration for connections to other members. If
/// `trust_any_server`, accepts every server certificate.
pub(super) fn client_config(
    files: &TlsSettings,
    trust_any_server: bool,
    revoked: Option<Arc<RevocationList>>,
) -> Result<Arc<ClientConfig>, TlsError> {
    let provider = provider(files)?;
    let own = load_own_certificate(files, &provider)?;
    let builder = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&versions(files)?)
        .map_err(|error| pair_error(files, error.to_string()))?
        .dangerous();
    let (trusted, all) = match load_cas(files)? {
        Some((authorities, all)) => (Some(authorities), all),
        None => (None, Vec::new()),
    };
    let verifier: Arc<dyn ServerCertVerifier> = if trust_any_server {
        Arc::new(AcceptAnyServer)
    } else {
        let inner = trusted.map_or_else(ServerVerifier::of_system, ServerVerifier::new);
        Arc::new(AllowedServers { allowed: files.allowlist.clone(), revoked, inner })
    };
    let mut config = builder
        .with_custom_certificate_verifier(verifier)
        .with_client_cert_resolver(own.certified_key);
    config.resumption = Resumption::disabled();
    publish_expiry(files, &own.chain, &all);
    Ok(Arc::new(config))
}

fn versions(files: &TlsSettings) -> Result<Vec<&'static SupportedProtocolVersion>, TlsError> {
    let wanted = |version: TlsVersion| {
        version >= files.min_version && files.max_version.is_none_or(|max| version <= max)
    };
    let mut versions = Vec::new();
    if wanted(TlsVersion::Tls13) {
        versions.push(&version::TLS13);
    }
    if wanted(TlsVersion::Tls12) {
        versions.push(&version::TLS12);
    }
    if versions.is_empty() { Err(TlsError::NoVersion) } else { Ok(versions) }
}

fn certificates(path: &Path, flag: &str) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    read_certificates(path).map_err(|problem| file_error(path, flag, problem))
}

fn file_error(path: &Path, flag: &str, problem: impl std::fmt::Display) -> TlsError {
    TlsError::File { flag: flag.to_owned(), path: path.to_owned(), problem: problem.to_string() }
}
