//! Identity of the caller of a call.

use std::time::Duration;

use mainstay_apply::{AuthError, AuthInfo, Password};
use mainstay_audit::AuthMethod;
use mainstay_credentials::{fingerprint, token_index};
use mainstay_grpc::method::Rpc;
use mainstay_grpc::{Status, errors};

use crate::api::{Call, IntoStatus};
use crate::member::MemberApi;

/// First pause between two checks whether this member has applied the entry of a token. Each pause
/// is twice the one before, up to the maximum, so that a token with a forged index costs little.
const APPLIED_CHECK_PAUSE: Duration = Duration::from_millis(5);
const APPLIED_CHECK_PAUSE_MAX: Duration = Duration::from_millis(320);

/// An authenticated caller, and its kind of credential.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    identity: AuthInfo,
    credential: Credential,
}

/// The credential of a call.
#[derive(Clone, Debug)]
enum Credential {
    /// None, or authentication was off.
    None,
    /// A token, which becomes invalid as soon as the user's password changes. A token without a
    /// revision of its own (a simple one) gets the newest auth revision.
    Token {
        password: Password,
        own_revision: bool,
        /// Whether the token was certainly issued for `password`. Otherwise only its revision keeps
        /// the token from outliving a change of the password, or of the user behind the name.
        is_for_password: bool,
    },
    /// A client certificate.
    Certificate,
}

impl Caller {
    /// Returns the caller without an identity: a client without credentials, or any client while
    /// authentication is off.
    pub(crate) fn anonymous() -> Caller {
        Caller { identity: AuthInfo::default(), credential: Credential::None }
    }

    /// Returns the user's name, and the auth revision at which the user was identified.
    pub(crate) fn identity(&self) -> &AuthInfo {
        &self.identity
    }

    /// Returns the kind of credential, for the audit log.
    pub(crate) fn auth_method(&self) -> AuthMethod {
        match self.credential {
            Credential::None => AuthMethod::None,
            Credential::Token { .. } => AuthMethod::Token,
            Credential::Certificate => AuthMethod::Certificate,
        }
    }

    /// Returns the caller as of the current users and roles. Does not check that the token still
    /// exists: the next call does.
    ///
    /// # Errors
    /// Authentication was turned on in the meantime, or the user was deleted or has another
    /// password.
    pub(crate) fn refresh<M: MemberApi>(&self, member: &M) -> Result<Caller, Status> {
        if !member.auth_enabled() {
            return Ok(self.clone());
        }
        let auth = member.auth();
        let mut caller = self.clone();
        match &self.credential {
            Credential::None => return Err(AuthError::UserEmpty.into_status()),
            Credential::Token { password, own_revision, .. } => {
                if auth.password_of(&self.identity.user) != *password {
                    return Err(errors::INVALID_AUTH_TOKEN.status());
                }
                if !own_revision {
                    caller.identity.revision = auth.revision();
                }
            }
            Credential::Certificate => caller.identity.revision = auth.revision(),
        }
        Ok(caller)
    }

    /// Returns the result of [`Caller::refresh`] if it has a newer auth revision.
    pub(super) fn newer<M: MemberApi>(&self, member: &M) -> Option<Caller> {
        self.refresh(member).ok().filter(|newer| newer.identity.revision > self.identity.revision)
    }

    /// Like [`Caller::refresh`], but for a stream that continues. A token with a revision of its
    /// own also gets the newest revision.
    pub(super) fn refresh_for_stream<M: MemberApi>(&self, member: &M) -> Result<Caller, Status> {
        let mut caller = self.clone();
        if let Credential::Token { own_revision, .. } = &mut caller.credential {
            *own_revision = false;
        }
        caller.refresh(member)
    }

    /// Returns whether the caller has a token with a revision of its own, and has shown that it knew
    /// its user's password. A stream may then go on for as long as the user has that password.
    pub(super) fn may_outlive_revision(&self) -> bool {
        matches!(
            self.credential,
            Credential::Token { own_revision: true, is_for_password: true, .. }
        )
    }
}

/// Returns whether the token of a call shows that this member lags, and the call would fail for that.
pub(super) fn must_catch_up<M: MemberApi>(member: &M, call: &Call) -> bool {
    let (Some(token), rpc) = (call.token(), call.method.rpc) else { return false };
    if !member.auth_enabled() {
        // Turning authentication on keeps its revision, and turning it off raises it.
        let is_newer = token_index(token).is_some_and(|at| at > member.raft_status().applied.0)
            || member.signed_revision(token).is_some_and(|at| at >= member.auth().revision());
        // A lease could expire during the wait.
        return is_newer && rpc != Rpc::LeaseKeepAlive;
    }
    let is_known = || {
        let owner = member.token_owner(token);
        owner.is_some_and(|it| member.auth().password_of(&it.user) != Password::NoUser)
    };
    // Reads of leases need the token's revision, and do not wait before they check it.
    member.signed_revision(token).is_some_and(|at| at > member.auth().revision())
        && (matches!(rpc, Rpc::LeaseTimeToLive | Rpc::LeaseLeases) || !is_known())
}

/// Identifies the caller by its token. The certificate counts only if there is no token.
pub(super) async fn identify<M: MemberApi>(member: &M, call: &Call) -> Result<Caller, Status> {
    if let Some(token) = call.token()
        && let Some(index) = token_index(token).filter(|_| member.has_simple_tokens())
    {
        // The token names the entry before its login, which may not be applied here yet.
        let timeout = member.settings().request_timeout;
        let applied = async {
            let mut pause = APPLIED_CHECK_PAUSE;
            while member.raft_status().applied.0 <= index && member.token_owner(token).is_none() {
                tokio::time::sleep(pause).await;
                pause = (pause * 2).min(APPLIED_CHECK_PAUSE_MAX);
            }
        };
        let caught_up = async {
            tokio::select! {
                biased;
                () = applied => {}
                // A forged token, or one from before a restore, names an entry that does not exist.
                Ok(_) = async { Box::pin(member.linearizable()).await } => {}
            }
        };
        tokio::time::timeout(timeout, caught_up).await.map_err(|_| errors::TIMEOUT.status())?;
    }
    identify_now(member, call)
}

/// Like [`identify`], but does not wait for a token that this member may not know yet.
pub(super) fn identify_now<M: MemberApi>(member: &M, call: &Call) -> Result<Caller, Status> {
    if let Some(token) = call.token() {
        return identify_by_token(member, token);
    }
    let auth = member.auth();
    Ok(match call.common_name() {
        Some(name) => Caller {
            identity: AuthInfo { user: name.to_owned(), revision: auth.revision() },
            credential: Credential::Certificate,
        },
        None => Caller::anonymous(),
    })
}

pub(crate) fn identify_by_token<M: MemberApi>(member: &M, token: &str) -> Result<Caller, Status> {
    let invalid = || {
        tracing::warn!("token-fingerprint" = fingerprint(token), "invalid auth token");
        errors::INVALID_AUTH_TOKEN.status()
    };
    // Users are read first. A password that changes after the token's check must not count as the
    // token's.
    let auth = member.auth();
    let owner = member.token_owner(token).ok_or_else(invalid)?;
    let password = auth.password_of(&owner.user);
    // A signed token may name a user that was deleted.
    if password == Password::NoUser {
        return Err(invalid());
    }
    let own_revision = owner.revision.is_some();
    let revision = owner.revision.unwrap_or_else(|| auth.revision());
    let is_for_password = matches!(password, Password::Hash(_))
        && (owner.ends_with_password || revision == auth.revision());
    let credential = Credential::Token { password, own_revision, is_for_password };
    Ok(Caller { identity: AuthInfo { user: owner.user, revision }, credential })
}
