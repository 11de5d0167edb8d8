//! Credentials of the client, and the tokens that the server issues for them.

use std::fmt;
use std::sync::{Arc, PoisonError, RwLock};

use http::{HeaderMap, HeaderValue};
use mainstay_grpc::failover;
use mainstay_proto::etcdserverpb::AuthenticateRequest;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::stubs::etcdserverpb::auth_client::AuthClient;

/// The error message for a login while authentication is disabled.
const AUTH_NOT_ENABLED: &str = mainstay_grpc::errors::AUTH_NOT_ENABLED.message;

/// How a client authenticates to the cluster.
#[derive(Clone, PartialEq, Eq)]
pub enum ClientCredentials {
    /// Name and password, for which the server issues a token.
    Password {
        /// The user's name.
        user: String,
        /// The user's password.
        password: String,
    },
    /// A token that was obtained elsewhere, and that the client cannot renew.
    Token(String),
}

/// Formats the credentials without the password or token.
impl fmt::Debug for ClientCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ClientCredentials::Password { user, .. } => write!(f, "Login of {user:?}"),
            ClientCredentials::Token(_) => f.write_str("Login by a token"),
        }
    }
}

/// Returns the auth token for `credentials`. For a password, requests one from the server.
/// Returns `None` if authentication is disabled, or if the user name or password is empty.
///
/// # Errors
/// Fails if the server rejects the password or does not respond. With `has_other_endpoint`, it also
/// fails if the member is unavailable.
pub(crate) async fn authenticate(
    channel: Channel,
    credentials: &ClientCredentials,
    has_other_endpoint: bool,
) -> Result<Option<String>, Status> {
    let (name, password) = match credentials {
        ClientCredentials::Token(token) => return Ok(Some(token.clone())),
        // Like Go's client, do not log in without both a name and a password.
        ClientCredentials::Password { user, password }
            if user.is_empty() || password.is_empty() =>
        {
            return Ok(None);
        }
        ClientCredentials::Password { user, password } => (user.clone(), password.clone()),
    };

    let mut request = Request::new(AuthenticateRequest { name, password });
    if has_other_endpoint {
        request.metadata_mut().insert(failover::HEADER, MetadataValue::from_static("true"));
    }
    match AuthClient::new(channel).authenticate(request).await {
        Ok(response) => Ok(Some(response.into_inner().token)),
        Err(status) if status.message() == AUTH_NOT_ENABLED => Ok(None),
        Err(status) => Err(status),
    }
}

/// The auth token that a client attaches to every call. Shared by all clones.
#[derive(Clone, Default)]
pub(crate) struct TokenCell(Arc<RwLock<Option<HeaderValue>>>);

impl fmt::Debug for TokenCell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenCell")
    }
}

impl TokenCell {
    /// Sets the token for later calls.
    ///
    /// # Errors
    /// Returns `Internal` if the token is not a valid header value.
    pub(crate) fn set(&self, token: &str) -> Result<(), Status> {
        let mut value = HeaderValue::from_str(token)
            .map_err(|_| Status::internal("the token is not a valid header value"))?;
        value.set_sensitive(true);
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = Some(value);
        Ok(())
    }

    /// Removes the token.
    pub(crate) fn clear(&self) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = None;
    }

    /// Adds the `token` header to a request, unless the caller has already set it.
    pub(crate) fn add_to(&self, headers: &mut HeaderMap) {
        let current_token = self.0.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(token) = &*current_token {
            headers.entry("token").or_insert_with(|| token.clone());
        }
    }
}
