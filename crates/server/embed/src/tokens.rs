//! Sets up client authentication and tokens according to `--auth-token`.

use std::sync::Arc;
use std::time::Duration;

use mainstay_client_api::LoginAuthenticator;
use mainstay_config::Config;
use mainstay_credentials::{JwtOptions, JwtProvider, TokenKind, TokenOptionError};
use mainstay_limits::ClientLimits;

use crate::error::StartError;

/// The member's authentication settings.
pub(crate) struct LoginSetup {
    /// Checks passwords and tokens.
    pub(crate) login: LoginAuthenticator,
    /// Lifetime of a simple token; `None` when tokens are JWTs.
    pub(crate) simple_token_ttl: Option<Duration>,
}

/// Reads `--auth-token` and its key files, and starts the password threads, before the member boots.
///
/// # Errors
/// Returns upstream's error if the flag or a key file is invalid, and logs the details.
pub(crate) fn set_up_login(
    config: &Config,
    limits: &Arc<ClientLimits>,
) -> Result<LoginSetup, StartError> {
    let login_setup = build_login_setup(config, limits).map_err(|error| {
        if let Some(detail) = error.detail() {
            tracing::error!(error = detail, "problem loading JWT options");
        }
        tracing::warn!(%error, "failed to create token provider");
        StartError::AuthToken(error.into())
    })?;
    login_setup.login.start_threads().map_err(std::io::Error::other)?;
    Ok(login_setup)
}

fn build_login_setup(
    config: &Config,
    limits: &Arc<ClientLimits>,
) -> Result<LoginSetup, TokenOptionError> {
    let (kind, unknown_options) = mainstay_startup_files::parse_auth_token_flag(config)?;
    let login = LoginAuthenticator::new(config.auth.bcrypt_cost, Arc::clone(limits));

    Ok(match kind {
        TokenKind::Simple => {
            tracing::warn!("simple token is not cryptographically signed");
            LoginSetup { login, simple_token_ttl: Some(config.auth.token_ttl) }
        }
        TokenKind::Jwt(options) => {
            if !unknown_options.is_empty() {
                let keys_json = mainstay_logging::json_strings(&unknown_options);
                tracing::warn!("keys.json" = %keys_json, "unknown JWT options");
            }
            LoginSetup { login: login.with_jwt(load_jwt_keys(options)?), simple_token_ttl: None }
        }
        TokenKind::None => LoginSetup { login: login.without_tokens(), simple_token_ttl: None },
    })
}

fn load_jwt_keys(options: JwtOptions) -> Result<Arc<JwtProvider>, TokenOptionError> {
    let jwt = Arc::new(JwtProvider::load(options)?);
    if let Err(error) = jwt.start_reloading() {
        tracing::error!(%error, "changes to the token keys take effect only after a restart");
    }

    if !jwt.can_sign() {
        tracing::info!(
            "without a private key this member cannot issue tokens and only accepts tokens from \
             other members"
        );
    }
    Ok(jwt)
}
