//! Loads the files that a member's flags name.
//!
//! The member calls these functions at startup, and `etcdctl trial` calls them through
//! [`check_files`]. Any file that can prevent a startup belongs in both.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::anyhow;
use mainstay_audit::Policy;
use mainstay_bootstrap::{dialing_tls, tls_settings};
use mainstay_client_api::HANDSHAKES;
use mainstay_config::{Config, TlsFiles, Url, number};
use mainstay_credentials::{Jwt, TokenKind, TokenOptionError};
use mainstay_encryption::Keys;
use mainstay_grpc::method::METHODS;
use mainstay_tls::ServerTls;

/// Returns the directory of the self-signed certificate for `side`, which is `client` or `peer`.
pub fn auto_tls_dir(config: &Config, side: &str) -> PathBuf {
    config.data_dir.join("fixtures").join(side)
}

/// Returns the paths of the self-signed certificate and its key in `dir`.
pub fn auto_tls_paths(dir: &Path) -> (PathBuf, PathBuf) {
    (dir.join("cert.pem"), dir.join("key.pem"))
}

/// Reads the file of `--audit-policy-file`.
///
/// # Errors
/// The file cannot be read or is invalid.
pub fn audit_policy(path: &Path) -> anyhow::Result<Policy> {
    let wrong = |why: String| anyhow!("--audit-policy-file {}: {why}", path.display());
    let text = std::fs::read_to_string(path).map_err(|error| wrong(error.to_string()))?;
    let calls = METHODS.iter().map(|method| &method.path[1..]);
    let calls: Vec<&str> = calls.chain(HANDSHAKES).collect();
    Policy::read(&text, &calls).map_err(|error| wrong(error.to_string()))
}

/// Parses `--auth-token`, and also returns the names of its unknown options.
///
/// # Errors
/// The value is invalid.
pub fn token_kind(config: &Config) -> Result<(TokenKind, Vec<String>), TokenOptionError> {
    TokenKind::parse(&config.auth.token, |text| number::parse_duration(text).ok())
}

/// Why a check did not pass.
#[derive(Debug)]
pub enum CheckError {
    /// The caller has no access to a file, so the result is unknown.
    Inaccessible(anyhow::Error),
    /// The member would not start.
    Invalid(anyhow::Error),
}

/// Translates a path of the member into one that the caller can read.
pub type Locate<'a> = &'a dyn Fn(&Path) -> anyhow::Result<PathBuf>;

/// Loads what a member loads before it opens its data directory, without writing or listening.
/// Returns the name and the result of each check.
pub fn check_files(
    config: &Config,
    locate: Locate<'_>,
) -> [(&'static str, Result<(), CheckError>); 5] {
    [
        ("certificates", check_client_tls(config, locate)),
        ("peer-certificates", check_peer_tls(config, locate)),
        ("--auth-token", check_tokens(config, locate)),
        ("--audit-policy-file", check_audit_policy(config, locate)),
        ("--archive-url", check_archive_url(config)),
    ]
}

fn invalid(error: impl Into<anyhow::Error>) -> CheckError {
    CheckError::Invalid(error.into())
}

fn relocate<'a>(
    paths: impl IntoIterator<Item = &'a mut PathBuf>,
    locate: Locate<'_>,
) -> Result<(), CheckError> {
    for path in paths {
        *path = locate(path).map_err(CheckError::Inaccessible)?;
    }
    Ok(())
}

/// Returns `files` with the caller's paths, and with the certificate of auto TLS if that is enabled.
fn locate_tls(
    config: &Config,
    mut files: TlsFiles,
    side: &str,
    locate: Locate<'_>,
) -> Result<TlsFiles, CheckError> {
    if files.auto {
        let (cert, key) = auto_tls_paths(&auto_tls_dir(config, side));
        files.cert = Some(cert);
        files.key = Some(key);
    }
    let TlsFiles { cert, key, trusted_ca, crl, client_cert, client_key, .. } = &mut files;
    relocate([cert, key, trusted_ca, crl, client_cert, client_key].into_iter().flatten(), locate)?;
    Ok(files)
}

fn check_client_tls(config: &Config, locate: Locate<'_>) -> Result<(), CheckError> {
    let urls =
        [&config.listen_client_urls, &config.listen_client_http_urls, &config.listen_metrics_urls];
    if urls.into_iter().flatten().any(Url::is_tls) {
        let files = locate_tls(config, config.client_tls.clone(), "client", locate)?;
        tls_settings(config, &files, "", &Arc::default())
            .map(ServerTls::load)
            .transpose()
            .map_err(invalid)?;
    }
    Ok(())
}

fn check_peer_tls(config: &Config, locate: Locate<'_>) -> Result<(), CheckError> {
    let peer_tls = locate_tls(config, config.peer_tls.clone(), "peer", locate)?;
    let config = Config { peer_tls, ..config.clone() };
    if config.listen_peer_urls.iter().any(Url::is_tls) {
        let settings = tls_settings(&config, &config.peer_tls, "peer-", &Arc::default());
        settings.map(ServerTls::load).transpose().map_err(invalid)?;
    }
    dialing_tls(&config, &Arc::default()).map(drop).map_err(invalid)
}

fn check_tokens(config: &Config, locate: Locate<'_>) -> Result<(), CheckError> {
    let with_detail = |error: TokenOptionError| match error.detail() {
        Some(detail) => invalid(anyhow!("{error}: {detail}")),
        None => invalid(error),
    };
    if let (TokenKind::Jwt(mut options), _) = token_kind(config).map_err(with_detail)? {
        relocate(options.paths_mut(), locate)?;
        Jwt::load(options).map_err(with_detail)?;
    }
    Ok(())
}

fn check_audit_policy(config: &Config, locate: Locate<'_>) -> Result<(), CheckError> {
    if let Some(path) = config.audit.as_ref().and_then(|audit| audit.policy.as_ref()) {
        audit_policy(&locate(path).map_err(CheckError::Inaccessible)?).map_err(invalid)?;
    }
    Ok(())
}

/// Checks only the URL, because a member starts even if the store or the keys are missing.
fn check_archive_url(config: &Config) -> Result<(), CheckError> {
    if let Some(archive) = &config.archive {
        mainstay_archive_store::open(&archive.url, None, Arc::new(Keys::new(None)), None)
            .map_err(invalid)?;
    }
    Ok(())
}
