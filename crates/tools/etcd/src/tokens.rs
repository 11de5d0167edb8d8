//! Login and tokens of clients, as `--auth-token` describes them.

use std::sync::Arc;
use std::time::Duration;

use mainstay_client_api::Login;
use mainstay_config::Config;
use mainstay_credentials::{Jwt, JwtOptions, TokenKind, TokenOptionError};

/// Login settings of the member.
pub(crate) struct LoginSetup {
    /// Checks passwords and tokens.
    pub(crate) login: Login,
    /// Lifetime of a simple token; `None` when tokens are JWTs.
    pub(crate) simple_ttl: Option<Duration>,
}

/// Reads `--auth-token` and its key files, before the member boots.
///
/// # Errors
/// The option is invalid, in etcd's words. Details are logged.
pub(crate) fn login(config: &Config) -> Result<LoginSetup, TokenOptionError> {
    login_setup(config).inspect_err(|error| {
        if let Some(detail) = error.detail() {
            tracing::error!(error = detail, "problem loading JWT options");
        }
        tracing::warn!(%error, "failed to create token provider");
    })
}

fn login_setup(config: &Config) -> Result<LoginSetup, TokenOptionError> {
    let (kind, unknown) = mainstay_etcd::token_kind(config)?;
    let login = Login::new(config.auth.bcrypt_cost);
    Ok(match kind {
        TokenKind::Simple => {
            tracing::warn!("simple token is not cryptographically signed");
            LoginSetup { login, simple_ttl: Some(config.auth.token_ttl) }
        }
        TokenKind::Jwt(options) => {
            if !unknown.is_empty() {
                let keys = mainstay_logging::json_strings(&unknown);
                tracing::warn!("keys.json" = %keys, "unknown JWT options");
            }
            LoginSetup { login: login.with_jwt(signed(options)?), simple_ttl: None }
        }
        TokenKind::None => LoginSetup { login: login.without_tokens(), simple_ttl: None },
    })
}

fn signed(options: JwtOptions) -> Result<Arc<Jwt>, TokenOptionError> {
    let jwt = Arc::new(Jwt::load(options)?);
    if let Err(error) = jwt.start_reloading() {
        tracing::error!(%error, "changes to the token keys take effect only after a restart");
    }
    if !jwt.signs() {
        tracing::info!(
            "without a private key this member cannot issue tokens and only accepts tokens from \
             other members"
        );
    }
    Ok(jwt)
}
