//! Self-signed certificates for `--auto-tls` and `--peer-auto-tls`.
//!
//! The files are generated once and stored under `fixtures/` in the data directory, as in etcd.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, anyhow};
use mainstay_config::{Config, TlsFiles, Url};
use mainstay_env_os::replace_file;
use mainstay_startup_files::{auto_tls_dir, auto_tls_paths};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P521_SHA512,
};
use tracing::{info, warn};

/// Length of a year in `--self-signed-cert-validity`.
pub const YEAR: Duration = Duration::from_hours(365 * 24);

/// Generates any missing auto TLS certificates, and stores their paths in `config`.
///
/// # Errors
///
/// Fails if a certificate cannot be generated or written.
pub(crate) fn ensure_certificates(config: &mut Config) -> anyhow::Result<()> {
    let client_dir = auto_tls_dir(config, "client");
    let peer_dir = auto_tls_dir(config, "peer");
    let validity = YEAR.saturating_mul(u32::try_from(config.self_signed_cert_validity)?);
    let client_urls = [&config.listen_client_urls[..], &config.listen_client_http_urls].concat();

    ensure_certificate(&mut config.client_tls, &client_dir, &client_urls, validity)?;
    ensure_certificate(&mut config.peer_tls, &peer_dir, &config.listen_peer_urls, validity)
}

fn ensure_certificate(
    files: &mut TlsFiles,
    dir: &Path,
    urls: &[Url],
    validity: Duration,
) -> anyhow::Result<()> {
    if !files.auto {
        return Ok(());
    }

    let hosts = urls.iter().map(|url| url.host().to_owned()).filter(|host| !host.is_empty());
    let (cert_path, key_path) = find_or_generate_certificate(dir, hosts.collect(), validity)?;
    files.cert = Some(cert_path);
    files.key = Some(key_path);
    Ok(())
}

/// Returns the paths of the certificate and key in `dir`, generating both for `hosts` if either
/// is missing.
///
/// # Errors
///
/// Fails if the certificate cannot be generated or written.
pub fn find_or_generate_certificate(
    dir: &Path,
    hosts: Vec<String>,
    validity: Duration,
) -> anyhow::Result<(PathBuf, PathBuf)> {
    let (cert_path, key_path) = auto_tls_paths(dir);
    if !cert_path.exists() || !key_path.exists() {
        generate_certificate(dir, &cert_path, &key_path, hosts, validity).map_err(|error| {
            anyhow!("cannot generate a certificate in {}: {error}", dir.display())
        })?;
    }
    Ok((cert_path, key_path))
}

fn generate_certificate(
    dir: &Path,
    cert_path: &Path,
    key_path: &Path,
    hosts: Vec<String>,
    validity: Duration,
) -> anyhow::Result<()> {
    let mut params = CertificateParams::new(hosts)?;
    let now = SystemTime::now();
    params.not_before = now.into();
    params.not_after =
        now.checked_add(validity).context("the certificate would be valid for too long")?.into();
    params.distinguished_name.push(DnType::OrganizationName, "etcd");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![
        KeyUsagePurpose::KeyEncipherment,
        KeyUsagePurpose::DigitalSignature,
        KeyUsagePurpose::CrlSign,
    ];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];

    let key_pair = KeyPair::generate_for(&PKCS_ECDSA_P521_SHA512)?;
    let certificate = params.self_signed(&key_pair)?;
    warn!(
        "certificate-validity-bound-not-after" = %params.not_after,
        "automatically generate certificates"
    );

    mainstay_env_os::create_private_directory(dir)?;
    // Write the certificate last: once both files exist, later startups reuse them.
    replace_file(key_path, key_pair.serialize_pem().as_bytes())?;
    info!(path = %key_path.display(), "created key file");
    replace_file(cert_path, certificate.pem().as_bytes())?;
    info!(path = %cert_path.display(), "created cert file");
    Ok(())
}
