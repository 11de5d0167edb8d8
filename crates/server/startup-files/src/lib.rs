//! Loads and validates the files that a member's flags refer to.
//!
//! The member calls these functions at startup. `etcdctl trial` and the restore commands call them
//! through [`check_files`], which is the place to start reading. Any file that can prevent startup
//! must be checked on both paths. Those commands run next to a live member, so this crate must not
//! write files or open listeners.

mod tls;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::anyhow;
use mainstay_archive::NoEncryption;
use mainstay_audit::{AuditPolicy, HANDSHAKE_CALL_NAMES};
use mainstay_config::{Config, TlsFiles, Url, number};
use mainstay_credentials::{JwtProvider, TokenKind, TokenOptionError};
use mainstay_grpc::method::METHODS;
use mainstay_tls::ServerTls;

pub use tls::{load_peer_client_tls, tls_settings};

/// Returns the directory of the self-signed certificate for `side`, which is `client` or `peer`.
pub fn auto_tls_dir(config: &Config, side: &str) -> PathBuf {
    config.data_dir.join("fixtures").join(side)
}

/// Returns the paths of the self-signed certificate and its key in `dir`.
pub fn auto_tls_paths(dir: &Path) -> (PathBuf, PathBuf) {
    (dir.join("cert.pem"), dir.join("key.pem"))
}

/// Loads the policy from the file given by `--audit-policy-file`.
///
/// # Errors
/// Fails if the file cannot be read or is not a valid policy.
pub fn load_audit_policy(path: &Path) -> anyhow::Result<AuditPolicy> {
    let flag_error = |reason: String| anyhow!("--audit-policy-file {}: {reason}", path.display());
    let yaml =
        mainstay_user_files::text::read(path).map_err(|error| flag_error(error.to_string()))?;
    let call_names: Vec<&str> =
        METHODS.iter().map(|method| &method.path[1..]).chain(HANDSHAKE_CALL_NAMES).collect();
    AuditPolicy::parse(&yaml, &call_names).map_err(|error| flag_error(error.to_string()))
}

/// Parses `--auth-token`, and also returns the names of its unknown options.
///
/// # Errors
/// Fails if the flag's value is invalid.
pub fn parse_auth_token_flag(
    config: &Config,
) -> Result<(TokenKind, Vec<String>), TokenOptionError> {
    TokenKind::parse(&config.auth.token, |text| number::parse_duration(text).ok())
}

/// The reason why one of the checks in [`check_files`] did not pass.
#[derive(Debug)]
pub enum StartupCheckError {
    /// The caller cannot access a file, so the result is unknown.
    Inaccessible(anyhow::Error),
    /// The member would not start.
    Invalid(anyhow::Error),
}

/// Translates a path as the member sees it into one that the caller can read.
pub type PathResolver<'a> = &'a dyn Fn(&Path) -> anyhow::Result<PathBuf>;

/// Loads what a member loads before it opens its data directory, without writing or listening.
/// Returns the name and the result of each check.
pub fn check_files(
    config: &Config,
    resolve_path: PathResolver<'_>,
) -> [(&'static str, Result<(), StartupCheckError>); 5] {
    [
        ("certificates", check_client_tls(config, resolve_path)),
        ("peer-certificates", check_peer_tls(config, resolve_path)),
        ("--auth-token", check_auth_token_flag(config, resolve_path)),
        ("--audit-policy-file", check_audit_policy(config, resolve_path)),
        ("--archive-url", check_archive_url(config)),
    ]
}

fn invalid_config(error: impl Into<anyhow::Error>) -> StartupCheckError {
    StartupCheckError::Invalid(error.into())
}

fn resolve_paths<'a>(
    paths: impl IntoIterator<Item = &'a mut PathBuf>,
    resolve_path: PathResolver<'_>,
) -> Result<(), StartupCheckError> {
    for path in paths {
        *path = resolve_path(path).map_err(StartupCheckError::Inaccessible)?;
    }
    Ok(())
}

/// Returns `files` with resolved paths, using the self-signed certificate if auto TLS is enabled.
fn resolve_tls_paths(
    config: &Config,
    mut files: TlsFiles,
    side: &str,
    resolve_path: PathResolver<'_>,
) -> Result<TlsFiles, StartupCheckError> {
    if files.auto {
        let (cert, key) = auto_tls_paths(&auto_tls_dir(config, side));
        files.cert = Some(cert);
        files.key = Some(key);
    }

    let TlsFiles { cert, key, trusted_ca, crl, client_cert, client_key, .. } = &mut files;
    resolve_paths(
        [cert, key, trusted_ca, crl, client_cert, client_key].into_iter().flatten(),
        resolve_path,
    )?;
    Ok(files)
}

fn check_client_tls(
    config: &Config,
    resolve_path: PathResolver<'_>,
) -> Result<(), StartupCheckError> {
    let urls =
        [&config.listen_client_urls, &config.listen_client_http_urls, &config.listen_metrics_urls];
    if urls.into_iter().flatten().any(Url::is_tls) {
        let files = resolve_tls_paths(config, config.client_tls.clone(), "client", resolve_path)?;
        if let Some(settings) = tls_settings(config, &files, "", &Arc::default()) {
            ServerTls::load(settings).map_err(invalid_config)?;
        }
    }
    Ok(())
}

fn check_peer_tls(
    config: &Config,
    resolve_path: PathResolver<'_>,
) -> Result<(), StartupCheckError> {
    let peer_tls = resolve_tls_paths(config, config.peer_tls.clone(), "peer", resolve_path)?;
    let config = Config { peer_tls, ..config.clone() };
    if config.listen_peer_urls.iter().any(Url::is_tls)
        && let Some(settings) = tls_settings(&config, &config.peer_tls, "peer-", &Arc::default())
    {
        ServerTls::load(settings).map_err(invalid_config)?;
    }

    load_peer_client_tls(&config, &Arc::default()).map(drop).map_err(invalid_config)
}

fn check_auth_token_flag(
    config: &Config,
    resolve_path: PathResolver<'_>,
) -> Result<(), StartupCheckError> {
    let to_check_error = |error: TokenOptionError| match error.detail() {
        Some(detail) => invalid_config(anyhow!("{error}: {detail}")),
        None => invalid_config(error),
    };

    if let (TokenKind::Jwt(mut options), _) =
        parse_auth_token_flag(config).map_err(to_check_error)?
    {
        resolve_paths(options.paths_mut(), resolve_path)?;
        JwtProvider::load(options).map_err(to_check_error)?;
    }
    Ok(())
}

fn check_audit_policy(
    config: &Config,
    resolve_path: PathResolver<'_>,
) -> Result<(), StartupCheckError> {
    if let Some(path) = config.audit.as_ref().and_then(|audit| audit.policy.as_ref()) {
        let path = resolve_path(path).map_err(StartupCheckError::Inaccessible)?;
        load_audit_policy(&path).map_err(invalid_config)?;
    }
    Ok(())
}

/// Validates only the archive URL, because a member starts even if the archive's store or
/// encryption keys are unavailable.
fn check_archive_url(config: &Config) -> Result<(), StartupCheckError> {
    if let Some(archive) = &config.archive {
        mainstay_archive_store::open(&archive.url, None, Arc::new(NoEncryption), None)
            .map_err(invalid_config)?;
    }
    Ok(())
}
