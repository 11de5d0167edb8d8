//! Certificates that a member makes for itself: `--auto-tls` and `--peer-auto-tls`.
//!
//! The files are made once, and stored where etcd stores them: in `fixtures/` of the data
//! directory.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, anyhow};
use mainstay_config::{Config, TlsFiles, Url};
use mainstay_etcd::{auto_tls_dir, auto_tls_paths};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P521_SHA512,
};
use tracing::{info, warn};

/// Length of a year in `--self-signed-cert-validity`.
pub(crate) const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);

/// Makes the missing certificates that the flags ask for, and sets their paths in the
/// configuration.
///
/// # Errors
///
/// A file cannot be written.
pub(crate) fn certificates(config: &mut Config) -> anyhow::Result<()> {
    let client_dir = auto_tls_dir(config, "client");
    let peer_dir = auto_tls_dir(config, "peer");
    let valid = YEAR.saturating_mul(u32::try_from(config.self_signed_cert_validity)?);
    let clients = [&config.listen_client_urls[..], &config.listen_client_http_urls].concat();
    ensure_certificate(&mut config.client_tls, &client_dir, &clients, valid)?;
    ensure_certificate(&mut config.peer_tls, &peer_dir, &config.listen_peer_urls, valid)
}

fn ensure_certificate(
    files: &mut TlsFiles,
    dir: &Path,
    urls: &[Url],
    valid: Duration,
) -> anyhow::Result<()> {
    if !files.auto {
        return Ok(());
    }
    let hosts = urls.iter().map(|url| url.host().to_owned()).filter(|host| !host.is_empty());
    let (cert, key) = find_or_make(dir, hosts.collect(), valid)?;
    (files.cert, files.key) = (Some(cert), Some(key));
    Ok(())
}

/// Makes a certificate for `hosts` and its key in `dir`, unless both exist.
///
/// # Errors
///
/// A file cannot be written.
pub(crate) fn find_or_make(
    dir: &Path,
    hosts: Vec<String>,
    valid: Duration,
) -> anyhow::Result<(PathBuf, PathBuf)> {
    let (cert, key) = auto_tls_paths(dir);
    if !cert.exists() || !key.exists() {
        make(dir, &cert, &key, hosts, valid).map_err(|error| {
            anyhow!("cannot generate a certificate in {}: {error}", dir.display())
        })?;
    }
    Ok((cert, key))
}

fn make(
    dir: &Path,
    cert: &Path,
    key: &Path,
    hosts: Vec<String>,
    valid: Duration,
) -> anyhow::Result<()> {
    let mut params = CertificateParams::new(hosts)?;
    let now = SystemTime::now();
    params.not_before = now.into();
    params.not_after =
        now.checked_add(valid).context("the certificate would be valid for too long")?.into();
    params.distinguished_name.push(DnType::OrganizationName, "etcd");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![
        KeyUsagePurpose::KeyEncipherment,
        KeyUsagePurpose::DigitalSignature,
        KeyUsagePurpose::CrlSign,
    ];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let pair = KeyPair::generate_for(&PKCS_ECDSA_P521_SHA512)?;
    let made = params.self_signed(&pair)?;
    warn!(
        "certificate-validity-bound-not-after" = %params.not_after,
        "automatically generate certificates"
    );
    mainstay_env_os::create_private_directory(dir)?;
    // Write the key first: a start that finds both files makes none.
    write(key, &pair.serialize_pem())?;
    info!(path = %key.display(), "created key file");
    write(cert, &made.pem())?;
    info!(path = %cert.display(), "created cert file");
    Ok(())
}

/// Writes a file in one step, readable for its owner alone. An interrupted start must not leave
/// half a file.
fn write(path: &Path, text: &str) -> std::io::Result<()> {
    let part = path.with_extension("tmp");
    let mut file = mainstay_env_os::create_private_file(&part)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    std::fs::rename(&part, path)
}
