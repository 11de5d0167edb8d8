//! Passwords, tokens, users and roles of the running member.

use std::sync::Arc;
use std::time::Instant;

use mainstay_apply::{Auth, AuthError, AuthInfo, AuthRequest, Password, Reply};
use mainstay_credentials::{
    Attempt, ClientOrigin, Jwt, PasswordError, PasswordHasher, cost_of, password_fingerprint,
    simple_token_letters, wall_clock,
};
use mainstay_grpc::{Code, Status, errors};
use mainstay_member_runtime::{Handle, RequestError, RequestField as F};
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::limits::{BCRYPT_COST_DEFAULT, BOLT_KEY_BYTES_MAX};
use parking_lot::Mutex;

use super::{LocalMember, unexpected_reply};
use crate::api::IntoStatus;
use crate::member::{MemberApi as _, TokenOwner};

/// Settings and state for logins.
#[derive(Debug)]
pub struct Login {
    passwords: PasswordHasher,
    tokens: Tokens,
    began: Instant,
    /// The auth revision at which the highest bcrypt cost was computed, and that cost.
    highest_cost: Mutex<(u64, u32)>,
}

/// Kind of tokens that clients get.
#[derive(Debug)]
enum Tokens {
    Simple,
    Signed(Arc<Jwt>),
    None,
}

impl Default for Login {
    /// Simple tokens, and etcd's default bcrypt cost.
    fn default() -> Login {
        Login::new(BCRYPT_COST_DEFAULT)
    }
}

impl Login {
    /// Simple tokens, and passwords with this `--bcrypt-cost`.
    pub fn new(bcrypt_cost: u32) -> Login {
        Login {
            passwords: PasswordHasher::new(bcrypt_cost),
            tokens: Tokens::Simple,
            began: Instant::now(),
            highest_cost: Mutex::new((0, bcrypt_cost)),
        }
    }

    /// Switches to signed tokens.
    #[must_use]
    pub fn with_jwt(self, jwt: Arc<Jwt>) -> Login {
        Login { tokens: Tokens::Signed(jwt), ..self }
    }

    /// Disables tokens, so that no client can log in.
    #[must_use]
    pub fn without_tokens(self) -> Login {
        Login { tokens: Tokens::None, ..self }
    }

    pub(super) fn token_owner(&self, handle: &Handle, token: &str) -> Option<TokenOwner> {
        match &self.tokens {
            Tokens::Simple => {
                let user = handle.user_of_token(token)?.as_ref().to_owned();
                Some(TokenOwner { user, revision: None, ends_with_password: true })
            }
            Tokens::Signed(jwt) => jwt_owner(jwt, handle, token),
            Tokens::None => None,
        }
    }

    /// Returns the auth revision of a token with a valid signature.
    pub(super) fn signed_revision(&self, token: &str) -> Option<u64> {
        let Tokens::Signed(jwt) = &self.tokens else { return None };
        Some(jwt.verify(token, wall_clock()).ok()?.revision)
    }

    /// Returns the highest bcrypt cost of any user. A failed login costs this much time for every
    /// name, so that the time does not reveal which users exist.
    fn highest_cost(&self, auth: &Auth) -> u32 {
        let (revision, cost) = *self.highest_cost.lock();
        if revision == auth.revision() {
            return cost;
        }
        let costs = auth.users().into_iter().filter_map(|user| match auth.password_of(&user) {
            Password::Hash(hash) => cost_of(&hash),
            Password::NoUser | Password::NoPassword => None,
        });
        let cost = costs.max().unwrap_or(BCRYPT_COST_DEFAULT);
        *self.highest_cost.lock() = (auth.revision(), cost);
        cost
    }
}

/// Returns the user of a signed token. The signature must be valid, and the user's password must be
/// the one that the token was issued for.
fn jwt_owner(jwt: &Jwt, handle: &Handle, token: &str) -> Option<TokenOwner> {
    let claims = jwt
        .verify(token, wall_clock())
        .inspect_err(|error| tracing::warn!(%error, "failed to parse a JWT token"))
        .ok()?;
    if let Some(mark) = &claims.password {
        let is_same = match handle.auth().password_of(&claims.user) {
            Password::Hash(hash) => password_fingerprint(&hash) == *mark,
            Password::NoUser | Password::NoPassword => false,
        };
        if !is_same {
            tracing::warn!(
                user = claims.user,
                "a JWT token was issued for a password that has since changed"
            );
            return None;
        }
    }
    let ends_with_password = claims.password.is_some();
    Some(TokenOwner { user: claims.user, revision: Some(claims.revision), ends_with_password })
}

/// Keeps a name that is too long out of the log, because the entry would end every member of etcd.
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

fn password_status(error: PasswordError) -> Status {
    match error {
        PasswordError::TooMany => errors::TOO_MANY_REQUESTS.status(),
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
    /// Logs a client in, in etcd's order: catch up with the leader, check the password, issue the
    /// token. A simple token is an entry in the log. If users or roles changed in between, all
    /// steps are repeated.
    pub(super) async fn log_in(
        &self,
        request: pb::AuthenticateRequest,
        from: ClientOrigin,
    ) -> Result<pb::AuthenticateResponse, Status> {
        self.linearizable().await?;
        let pb::AuthenticateRequest { name, password } = request;
        // The check of the password would read such a name as escaped, and the applier would not.
        if mainstay_proto::name::text(name.as_bytes()) != name {
            return Err(AuthError::Failed.into_status());
        }
        loop {
            let checked = self.check_password(&name, &password, from).await;
            let checked = checked.inspect_err(|status| log_refused_login(&name, status))?;
            let reply = match &self.login.tokens {
                Tokens::Simple => self.issue_simple(&name).await?,
                Tokens::Signed(jwt) => self.issue_signed(jwt, &name, &checked).await?,
                Tokens::None => return Err(AuthError::Failed.into_status()),
            };
            if self.handle.auth().revision() == checked.revision {
                return Ok(reply);
            }
            tracing::info!("revision when password checked became stale; retrying");
        }
    }

    async fn issue_simple(&self, name: &str) -> Result<pb::AuthenticateResponse, Status> {
        let letters = simple_token_letters()
            .map_err(|_| Status::new(Code::Unknown, "cannot generate random bytes for a token"))?;
        let entry = pb::InternalAuthenticateRequest {
            name: name.to_owned(),
            password: String::new(),
            simple_token: letters,
        };
        let proposed =
            self.handle.propose(F::Authenticate, &entry).await.map_err(IntoStatus::into_status)?;
        let Reply::Authenticate(reply) = proposed else { return unexpected_reply(proposed) };
        Ok(reply)
    }

    /// Issues a signed token. The token contains all facts about the login, so it needs no entry in
    /// the log.
    async fn issue_signed(
        &self,
        jwt: &Arc<Jwt>,
        name: &str,
        checked: &VerifiedLogin,
    ) -> Result<pb::AuthenticateResponse, Status> {
        let jwt = Arc::clone(jwt);
        let name = name.to_owned();
        let revision = checked.revision;
        let hash = checked.hash.clone();
        let is_slow = jwt.is_slow();
        let sign = move || jwt.sign(&name, revision, &hash, wall_clock());
        let signed = if is_slow {
            self.login.passwords.run(sign).await.map_err(password_status)?
        } else {
            sign()
        };
        let token = signed.map_err(|error| Status::new(Code::Unknown, error.to_string()))?;
        Ok(pb::AuthenticateResponse { header: None, token })
    }

    async fn check_password(
        &self,
        name: &str,
        password: &str,
        from: ClientOrigin,
    ) -> Result<VerifiedLogin, Status> {
        let auth = self.handle.auth();
        if !auth.is_enabled() {
            return Err(AuthError::NotEnabled.into_status());
        }
        let found = auth.password_of(name);
        let stored = match &found {
            Password::Hash(hash) => Some(&hash[..]),
            Password::NoUser | Password::NoPassword => None,
        };
        let right = self.login.passwords.check(Attempt {
            user: name,
            password,
            stored,
            highest_cost: self.login.highest_cost(&auth),
            from,
            now: self.login.began.elapsed(),
        });
        match (right.await.map_err(password_status)?, found) {
            (true, Password::Hash(hash)) => {
                Ok(VerifiedLogin { revision: auth.revision(), hash: hash.to_vec() })
            }
            (_, Password::NoPassword) => Err(AuthError::Password.into_status()),
            (_, Password::Hash(_) | Password::NoUser) => Err(AuthError::Failed.into_status()),
        }
    }

    /// Hashes the password, if the request contains one, and proposes the request.
    pub(super) async fn propose_auth(
        &self,
        auth_info: &AuthInfo,
        request: AuthRequest,
    ) -> Result<Reply, Status> {
        use AuthRequest as A;
        check_name_length(&request)?;
        let handle = &self.handle;
        let reply = match request {
            A::Enable => {
                handle.propose_as(auth_info, F::AuthEnable, &pb::AuthEnableRequest {}).await
            }
            A::Disable => {
                handle.propose_as(auth_info, F::AuthDisable, &pb::AuthDisableRequest {}).await
            }
            A::Status => {
                handle.propose_as(auth_info, F::AuthStatus, &pb::AuthStatusRequest {}).await
            }
            A::Authenticate(_) => Err(RequestError::Apply(AuthError::Failed.into())),
            A::UserAdd(mut request) => {
                let password = std::mem::take(&mut request.password);
                let without = request.options.is_some_and(|options| options.no_password);
                request.hashed_password =
                    if without { String::new() } else { self.hashed(password).await? };
                handle.propose_as(auth_info, F::AuthUserAdd, &request).await
            }
            A::UserChangePassword(mut request) => {
                let password = std::mem::take(&mut request.password);
                // An empty password is proposed as it is, with the hash that the client may have
                // sent.
                if !password.is_empty() {
                    request.hashed_password = self.hashed(password).await?;
                }
                handle.propose_as(auth_info, F::AuthUserChangePassword, &request).await
            }
            A::UserDelete(request) => {
                handle.propose_as(auth_info, F::AuthUserDelete, &request).await
            }
            A::UserGet(request) => handle.propose_as(auth_info, F::AuthUserGet, &request).await,
            A::UserGrantRole(request) => {
                handle.propose_as(auth_info, F::AuthUserGrantRole, &request).await
            }
            A::UserRevokeRole(request) => {
                handle.propose_as(auth_info, F::AuthUserRevokeRole, &request).await
            }
            A::UserList => {
                handle.propose_as(auth_info, F::AuthUserList, &pb::AuthUserListRequest {}).await
            }
            A::RoleList => {
                handle.propose_as(auth_info, F::AuthRoleList, &pb::AuthRoleListRequest {}).await
            }
            A::RoleAdd(request) => handle.propose_as(auth_info, F::AuthRoleAdd, &request).await,
            A::RoleDelete(request) => {
                handle.propose_as(auth_info, F::AuthRoleDelete, &request).await
            }
            A::RoleGet(request) => handle.propose_as(auth_info, F::AuthRoleGet, &request).await,
            A::RoleGrantPermission(request) => {
                handle.propose_as(auth_info, F::AuthRoleGrantPermission, &request).await
            }
            A::RoleRevokePermission(request) => {
                handle.propose_as(auth_info, F::AuthRoleRevokePermission, &request).await
            }
        };
        reply.map_err(IntoStatus::into_status)
    }

    /// Returns the form in which the log stores a password: bcrypt's text in base64.
    async fn hashed(&self, password: String) -> Result<String, Status> {
        let hash = self.login.passwords.hash(password).await.map_err(password_status)?;
        let mut text = Vec::new();
        mainstay_types::base64::encode_into(hash.as_bytes(), &mut text);
        Ok(String::from_utf8(text).expect("base64 is ASCII"))
    }
}

/// Logs a refused login. Logins refused by the rate limit are left out, so that a flood does not
/// fill the log.
fn log_refused_login(user: &str, status: &Status) {
    if *status != errors::AUTH_NOT_ENABLED.status() && status.code != Code::ResourceExhausted {
        tracing::warn!(user, error = %status, "invalid authentication was requested");
    }
}
