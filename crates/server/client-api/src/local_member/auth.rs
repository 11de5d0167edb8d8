//! Login, token verification and auth proposals for [`LocalMember`].

use std::sync::Arc;
use std::time::{Duration, Instant};

use mainstay_apply::{ApplyReply, AuthError, AuthRequest, AuthStore, StoredPassword};
use mainstay_credentials::{
    ClientOrigin, JwtProvider, LoginAttempt, PasswordError, PasswordHasher,
    generate_simple_token_prefix, parse_bcrypt_cost, password_fingerprint, wall_clock,
};
use mainstay_grpc::{Code, Status, errors};
use mainstay_limits::ClientLimits;
use mainstay_member_runtime::{MemberHandle, RequestError, RequestField};
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::limits::{BCRYPT_COST_DEFAULT, BOLT_KEY_BYTES_MAX};
use parking_lot::Mutex;

use super::{LocalMember, unexpected_reply};
use crate::api::IntoStatus;
use crate::authz::Authorized;

/// The user to whom a token was issued.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TokenOwner {
    /// Name of the user.
    pub(crate) user: String,
    /// Auth revision at which the token was issued. `None` if the token does not contain one, in
    /// which case it is valid at every revision.
    pub(crate) revision: Option<u64>,
    /// Whether a password change is known to invalidate the token. False for upstream's JWTs.
    pub(crate) is_bound_to_password: bool,
}

/// The configuration and state for verifying passwords and issuing tokens.
#[derive(Debug)]
pub struct LoginAuthenticator {
    hasher: PasswordHasher,
    token_provider: TokenProvider,
    start_time: Instant,
    max_bcrypt_cost: Mutex<CachedBcryptCost>,
}

/// The highest bcrypt cost of any user's password, valid until users or roles change.
#[derive(Clone, Copy, Debug)]
struct CachedBcryptCost {
    /// The auth revision at which `cost` was computed.
    auth_revision: u64,
    cost: u32,
}

/// The type of token issued to clients (`--auth-token`).
#[derive(Debug)]
enum TokenProvider {
    Simple,
    Jwt(Arc<JwtProvider>),
    None,
}

impl LoginAuthenticator {
    /// Creates an authenticator that issues simple tokens and uses the given `--bcrypt-cost`.
    pub fn new(bcrypt_cost: u32, limits: Arc<ClientLimits>) -> LoginAuthenticator {
        LoginAuthenticator {
            hasher: PasswordHasher::new(bcrypt_cost, limits),
            token_provider: TokenProvider::Simple,
            start_time: Instant::now(),
            max_bcrypt_cost: Mutex::new(CachedBcryptCost { auth_revision: 0, cost: bcrypt_cost }),
        }
    }

    /// Creates an authenticator that issues simple tokens and uses etcd's default bcrypt cost.
    pub(crate) fn with_default_cost(limits: Arc<ClientLimits>) -> LoginAuthenticator {
        LoginAuthenticator::new(BCRYPT_COST_DEFAULT, limits)
    }

    /// Starts the threads that hash passwords, so that no login depends on being able to start one.
    ///
    /// # Errors
    /// Fails if no thread can be started.
    pub fn start_threads(&self) -> Result<(), PasswordError> {
        self.hasher.ensure_workers_started()
    }

    /// Issues JWTs instead of simple tokens.
    #[must_use]
    pub fn with_jwt(self, jwt: Arc<JwtProvider>) -> LoginAuthenticator {
        LoginAuthenticator { token_provider: TokenProvider::Jwt(jwt), ..self }
    }

    /// Disables tokens, so that no client can log in.
    #[must_use]
    pub fn without_tokens(self) -> LoginAuthenticator {
        LoginAuthenticator { token_provider: TokenProvider::None, ..self }
    }

    /// Returns the highest bcrypt cost of any user. Every failed login takes as long as a hash of
    /// this cost, so that timing does not reveal which users exist.
    fn max_bcrypt_cost(&self, auth: &AuthStore) -> u32 {
        let cache = *self.max_bcrypt_cost.lock();
        if cache.auth_revision == auth.revision() {
            return cache.cost;
        }

        let bcrypt_costs =
            auth.users().into_iter().filter_map(|user| match auth.stored_password(&user) {
                StoredPassword::Hash(hash) => parse_bcrypt_cost(&hash),
                StoredPassword::NoUser | StoredPassword::NoPassword => None,
            });
        let max_cost = bcrypt_costs.max().unwrap_or(BCRYPT_COST_DEFAULT);
        *self.max_bcrypt_cost.lock() =
            CachedBcryptCost { auth_revision: auth.revision(), cost: max_cost };
        max_cost
    }
}

/// Returns the user of a signed token. The signature must be valid, and the user's password must be
/// the one that the token was issued for.
fn verify_jwt_owner(jwt: &JwtProvider, handle: &MemberHandle, token: &str) -> Option<TokenOwner> {
    let claims = jwt
        .verify(token, wall_clock())
        .inspect_err(|error| tracing::warn!(%error, "failed to parse a JWT token"))
        .ok()?;

    if let Some(fingerprint) = &claims.password_fingerprint {
        let is_password_unchanged = match handle.auth().stored_password(&claims.user) {
            StoredPassword::Hash(hash) => password_fingerprint(&hash) == *fingerprint,
            StoredPassword::NoUser | StoredPassword::NoPassword => false,
        };
        if !is_password_unchanged {
            tracing::warn!(
                user = claims.user,
                "a JWT token was issued for a password that has since changed"
            );
            return None;
        }
    }

    let is_bound_to_password = claims.password_fingerprint.is_some();
    Some(TokenOwner { user: claims.user, revision: Some(claims.revision), is_bound_to_password })
}

/// Rejects an overlong user or role name, because applying it would crash every upstream member.
fn check_name_length(request: &AuthRequest) -> Result<(), Status> {
    match request {
        AuthRequest::UserAdd(pb::AuthUserAddRequest { name, .. })
        | AuthRequest::RoleAdd(pb::AuthRoleAddRequest { name })
            if name.len() > BOLT_KEY_BYTES_MAX =>
        {
            Err(AuthError::NameTooLong.into_status())
        }
        _ => Ok(()),
    }
}

fn password_error_status(error: PasswordError) -> Status {
    match error {
        PasswordError::TooManyRequests => errors::TOO_MANY_REQUESTS.status(),
        other => Status::new(Code::Unknown, other.to_string()),
    }
}

/// A login with a correct password.
struct VerifiedLogin {
    /// Auth revision at which the password was checked.
    revision: u64,
    /// The stored hash of the password.
    hash: Vec<u8>,
}

impl LocalMember {
    /// Returns the owner of a token, or `None` if this member does not know the token or it is
    /// invalid.
    pub(crate) fn token_owner(&self, token: &str) -> Option<TokenOwner> {
        match &self.login.token_provider {
            TokenProvider::Simple => {
                let user = self.handle.authenticate_simple_token(token)?.as_ref().to_owned();
                Some(TokenOwner { user, revision: None, is_bound_to_password: true })
            }
            TokenProvider::Jwt(jwt) => verify_jwt_owner(jwt, &self.handle, token),
            TokenProvider::None => None,
        }
    }

    /// Returns the auth revision of a token with a valid signature.
    pub(crate) fn jwt_auth_revision(&self, token: &str) -> Option<u64> {
        let TokenProvider::Jwt(jwt) = &self.login.token_provider else { return None };
        Some(jwt.verify(token, wall_clock()).ok()?.revision)
    }

    /// Logs a client in, in the same order as etcd: catch up with the leader, check the password,
    /// issue the token. If users or roles change meanwhile, the last two steps are repeated.
    /// `origin` identifies the client for rate limiting.
    ///
    /// # Errors
    /// Fails if authentication is disabled, or the password is wrong or could not be checked.
    pub(crate) async fn authenticate(
        &self,
        request: pb::AuthenticateRequest,
        origin: ClientOrigin,
        patience: Option<Duration>,
    ) -> Result<pb::AuthenticateResponse, Status> {
        self.read_barrier_with_patience(patience).await?;

        let pb::AuthenticateRequest { name, password } = request;
        // Reject a name that contains escape sequences. The password check would decode them but
        // the applier would not, so the token could be issued for a different user.
        if mainstay_proto::name::escape_name(name.as_bytes()) != name {
            return Err(AuthError::Failed.into_status());
        }

        loop {
            let verified_login = self
                .check_password(&name, &password, origin)
                .await
                .inspect_err(|status| log_refused_login(&name, status))?;
            let reply = match &self.login.token_provider {
                TokenProvider::Simple => self.issue_simple_token(&name).await?,
                TokenProvider::Jwt(jwt) => self.issue_jwt(jwt, &name, &verified_login).await?,
                TokenProvider::None => return Err(AuthError::Failed.into_status()),
            };

            if self.handle.auth().revision() == verified_login.revision {
                return Ok(reply);
            }
            tracing::info!("revision when password checked became stale; retrying");
        }
    }

    /// Issues a simple token through a log entry, so that every member accepts it.
    async fn issue_simple_token(&self, name: &str) -> Result<pb::AuthenticateResponse, Status> {
        let token_prefix = generate_simple_token_prefix()
            .map_err(|_| Status::new(Code::Unknown, "cannot generate random bytes for a token"))?;
        let entry = pb::InternalAuthenticateRequest {
            name: name.to_owned(),
            password: String::new(),
            simple_token: token_prefix,
        };

        let reply = self
            .handle
            .propose(RequestField::Authenticate, &entry)
            .await
            .map_err(IntoStatus::into_status)?;
        let ApplyReply::Authenticate(response) = reply else { return unexpected_reply(reply) };
        Ok(response)
    }

    /// Issues a JWT. The token is self-contained, so it needs no log entry.
    async fn issue_jwt(
        &self,
        jwt: &Arc<JwtProvider>,
        name: &str,
        verified_login: &VerifiedLogin,
    ) -> Result<pb::AuthenticateResponse, Status> {
        let jwt = Arc::clone(jwt);
        let name = name.to_owned();
        let auth_revision = verified_login.revision;
        let password_hash = verified_login.hash.clone();
        let is_signing_slow = jwt.is_signing_slow();
        let sign_token = move || jwt.sign(&name, auth_revision, &password_hash, wall_clock());

        let sign_result = if is_signing_slow {
            self.login.hasher.run(sign_token).await.map_err(password_error_status)?
        } else {
            sign_token()
        };
        let token = sign_result.map_err(|error| Status::new(Code::Unknown, error.to_string()))?;
        Ok(pb::AuthenticateResponse { header: None, token })
    }

    async fn check_password(
        &self,
        name: &str,
        password: &str,
        origin: ClientOrigin,
    ) -> Result<VerifiedLogin, Status> {
        let auth = self.handle.auth();
        if !auth.is_enabled() {
            return Err(AuthError::NotEnabled.into_status());
        }

        let stored_password = auth.stored_password(name);
        let stored_hash = match &stored_password {
            StoredPassword::Hash(hash) => Some(&hash[..]),
            StoredPassword::NoUser | StoredPassword::NoPassword => None,
        };
        let password_check = self.login.hasher.check(LoginAttempt {
            user: name,
            password,
            stored_hash,
            max_bcrypt_cost: self.login.max_bcrypt_cost(&auth),
            origin,
            now: self.login.start_time.elapsed(),
        });

        match (password_check.await.map_err(password_error_status)?, stored_password) {
            (true, StoredPassword::Hash(hash)) => {
                Ok(VerifiedLogin { revision: auth.revision(), hash: hash.to_vec() })
            }
            (_, StoredPassword::NoPassword) => Err(AuthError::Password.into_status()),
            (_, StoredPassword::Hash(_) | StoredPassword::NoUser) => {
                Err(AuthError::Failed.into_status())
            }
        }
    }

    /// Hashes the password, if the request contains one, and proposes the request.
    #[expect(clippy::too_many_lines, reason = "one match arm per auth request type")]
    pub(crate) async fn change_auth(
        &self,
        request: Authorized<AuthRequest>,
    ) -> Result<ApplyReply, Status> {
        let handle = self.handle_for(&request);
        let (request, auth_info) = request.into_parts();
        check_name_length(&request)?;

        let reply = match request {
            AuthRequest::Enable => {
                handle
                    .propose_as(&auth_info, RequestField::AuthEnable, &pb::AuthEnableRequest {})
                    .await
            }
            AuthRequest::Disable => {
                handle
                    .propose_as(&auth_info, RequestField::AuthDisable, &pb::AuthDisableRequest {})
                    .await
            }
            AuthRequest::Status => {
                handle
                    .propose_as(&auth_info, RequestField::AuthStatus, &pb::AuthStatusRequest {})
                    .await
            }
            AuthRequest::Authenticate(_) => Err(RequestError::Apply(AuthError::Failed.into())),
            AuthRequest::UserAdd(mut request) => {
                let password = std::mem::take(&mut request.password);
                let has_no_password = request.options.is_some_and(|options| options.no_password);
                request.hashed_password = if has_no_password {
                    String::new()
                } else {
                    self.hash_password(password).await?
                };
                handle.propose_as(&auth_info, RequestField::AuthUserAdd, &request).await
            }
            AuthRequest::UserChangePassword(mut request) => {
                let password = std::mem::take(&mut request.password);
                // With an empty password, keep the hash that the client may have sent instead.
                if !password.is_empty() {
                    request.hashed_password = self.hash_password(password).await?;
                }
                handle.propose_as(&auth_info, RequestField::AuthUserChangePassword, &request).await
            }
            AuthRequest::UserDelete(request) => {
                handle.propose_as(&auth_info, RequestField::AuthUserDelete, &request).await
            }
            AuthRequest::UserGet(request) => {
                handle.propose_as(&auth_info, RequestField::AuthUserGet, &request).await
            }
            AuthRequest::UserGrantRole(request) => {
                handle.propose_as(&auth_info, RequestField::AuthUserGrantRole, &request).await
            }
            AuthRequest::UserRevokeRole(request) => {
                handle.propose_as(&auth_info, RequestField::AuthUserRevokeRole, &request).await
            }
            AuthRequest::UserList => {
                handle
                    .propose_as(&auth_info, RequestField::AuthUserList, &pb::AuthUserListRequest {})
                    .await
            }
            AuthRequest::RoleList => {
                handle
                    .propose_as(&auth_info, RequestField::AuthRoleList, &pb::AuthRoleListRequest {})
                    .await
            }
            AuthRequest::RoleAdd(request) => {
                handle.propose_as(&auth_info, RequestField::AuthRoleAdd, &request).await
            }
            AuthRequest::RoleDelete(request) => {
                handle.propose_as(&auth_info, RequestField::AuthRoleDelete, &request).await
            }
            AuthRequest::RoleGet(request) => {
                handle.propose_as(&auth_info, RequestField::AuthRoleGet, &request).await
            }
            AuthRequest::RoleGrantPermission(request) => {
                handle.propose_as(&auth_info, RequestField::AuthRoleGrantPermission, &request).await
            }
            AuthRequest::RoleRevokePermission(request) => {
                handle
                    .propose_as(&auth_info, RequestField::AuthRoleRevokePermission, &request)
                    .await
            }
        };
        reply.map_err(IntoStatus::into_status)
    }

    /// Hashes a password into the format stored in the log: a base64-encoded bcrypt string.
    async fn hash_password(&self, password: String) -> Result<String, Status> {
        let hash = self.login.hasher.hash(password).await.map_err(password_error_status)?;
        let mut encoded_hash = Vec::new();
        mainstay_types::base64::encode_into(hash.as_bytes(), &mut encoded_hash);
        Ok(String::from_utf8(encoded_hash).expect("base64 is ASCII"))
    }
}

/// Logs a failed login. Rate-limited attempts are skipped, so that they cannot flood the log.
fn log_refused_login(user: &str, status: &Status) {
    if *status != errors::AUTH_NOT_ENABLED.status() && status.code != Code::ResourceExhausted {
        tracing::warn!(user, error = %status, "invalid authentication was requested");
    }
}
