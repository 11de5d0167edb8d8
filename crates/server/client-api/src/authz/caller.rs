//! Identifies callers by their token or client certificate.

use std::time::Duration;

use mainstay_apply::{AuthError, AuthInfo, StoredPassword};
use mainstay_audit::AuthMethod;
use mainstay_credentials::{parse_token_log_index, token_fingerprint};
use mainstay_grpc::method::{Rpc, RpcKind};
use mainstay_grpc::{Status, errors, failover};

use crate::api::{IntoStatus, RpcCall};
use crate::local_member::LocalMember;

/// Initial interval for polling whether this member has applied a token's login entry. The
/// interval doubles up to the maximum, so that a token with a forged index costs little.
const LOGIN_POLL_INTERVAL_MIN: Duration = Duration::from_millis(5);
const LOGIN_POLL_INTERVAL_MAX: Duration = Duration::from_millis(320);

/// The identity of a caller and the credential that established it.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    identity: AuthInfo,
    credential: Credential,
    /// See [`RpcCall::patience`].
    pub(crate) patience: Option<Duration>,
    /// Whether the caller's connection had only a few small requests when the call arrived.
    pub(crate) is_light: bool,
}

/// The credential that a caller presented.
#[derive(Clone, Debug)]
enum Credential {
    /// The caller presented no credential, or authentication was disabled.
    None,
    /// A token, which becomes invalid as soon as the user's password changes.
    Token {
        password: StoredPassword,
        /// Whether the token contains an auth revision. Simple tokens use the current one.
        has_auth_revision: bool,
        /// Whether the token is known to have been issued for `password`. Otherwise, an outdated
        /// auth revision in the token is the only sign that the password may have changed or that
        /// the user may have been recreated.
        is_bound_to_password: bool,
    },
    /// A client certificate.
    Certificate,
}

impl Caller {
    /// Returns a caller without an identity: a client without credentials, or any client while
    /// authentication is disabled.
    pub(crate) fn anonymous() -> Caller {
        Caller {
            identity: AuthInfo::default(),
            credential: Credential::None,
            patience: None,
            is_light: false,
        }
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

    /// Checks the caller against the current users and roles, and returns the updated caller.
    /// Whether the token still exists is not checked until the client's next call.
    ///
    /// # Errors
    /// Fails if the caller is anonymous and authentication is now enabled, or if the token's user
    /// was deleted or changed its password.
    pub(crate) fn refresh(&self, member: &LocalMember) -> Result<Caller, Status> {
        if !member.auth_enabled() {
            return Ok(self.clone());
        }

        let auth = member.auth();
        let mut caller = self.clone();
        match &self.credential {
            Credential::None => return Err(AuthError::UserEmpty.into_status()),
            Credential::Token { password, has_auth_revision, .. } => {
                if auth.stored_password(&self.identity.user) != *password {
                    return Err(errors::INVALID_AUTH_TOKEN.status());
                }
                if !has_auth_revision {
                    caller.identity.revision = auth.revision();
                }
            }
            Credential::Certificate => caller.identity.revision = auth.revision(),
        }
        Ok(caller)
    }

    /// Returns the result of [`Caller::refresh`] if it has a newer auth revision.
    pub(super) fn refresh_if_outdated(&self, member: &LocalMember) -> Option<Caller> {
        self.refresh(member).ok().filter(|caller| caller.identity.revision > self.identity.revision)
    }

    /// Like [`Caller::refresh`], but for an open stream: even a token that contains its own auth
    /// revision is advanced to the current one.
    pub(super) fn refresh_for_stream(&self, member: &LocalMember) -> Result<Caller, Status> {
        let mut caller = self.clone();
        if let Credential::Token { has_auth_revision, .. } = &mut caller.credential {
            *has_auth_revision = false;
        }
        caller.refresh(member)
    }

    /// Returns whether the caller's token contains an auth revision and is bound to the user's
    /// password. The caller's streams may then stay open until that password changes.
    pub(super) fn survives_auth_changes(&self) -> bool {
        matches!(
            self.credential,
            Credential::Token { has_auth_revision: true, is_bound_to_password: true, .. }
        )
    }
}

/// Returns whether the call's token shows that this member lags in a way that would fail the call.
pub(super) fn must_catch_up(member: &LocalMember, call: &RpcCall) -> bool {
    let Some(token) = call.token() else { return false };
    let rpc = call.method.rpc;

    if !member.auth_enabled() {
        // Enabling auth does not increment the auth revision, so a JWT with this member's revision
        // may already be newer. Older JWTs have a lower one, because disabling auth increments it.
        let is_token_newer = parse_token_log_index(token)
            .is_some_and(|index| index > member.raft_status().applied.0)
            || member
                .jwt_auth_revision(token)
                .is_some_and(|revision| revision >= member.auth().revision());
        // Lease renewals never wait, because the lease could expire in the meantime.
        return is_token_newer && rpc != Rpc::LeaseKeepAlive;
    }

    let is_user_known = || {
        let owner = member.token_owner(token);
        owner.is_some_and(|owner| {
            member.auth().stored_password(&owner.user) != StoredPassword::NoUser
        })
    };
    // Lease reads fail unless the member has reached the token's auth revision, and they check
    // this without a read barrier. Other calls only need the member to know the user.
    member.jwt_auth_revision(token).is_some_and(|revision| revision > member.auth().revision())
        && (matches!(rpc, Rpc::LeaseTimeToLive | Rpc::LeaseLeases) || !is_user_known())
}

/// Identifies the caller by its token, or by its certificate if it has no token.
pub(super) async fn identify(member: &LocalMember, call: &RpcCall) -> Result<Caller, Status> {
    if let Some(token) = call.token()
        && let Some(index) = parse_token_log_index(token).filter(|_| member.has_simple_tokens())
    {
        // A simple token contains the Raft index that precedes its login entry. This member may not
        // have applied that entry yet.
        let timeout = member.request_timeout();
        let wait_for_login = async {
            let mut interval = LOGIN_POLL_INTERVAL_MIN;
            while member.raft_status().applied.0 <= index && member.token_owner(token).is_none() {
                tokio::time::sleep(interval).await;
                interval = (interval * 2).min(LOGIN_POLL_INTERVAL_MAX);
            }
        };
        let catch_up = async {
            // A forged token, or one issued before a restore, may refer to an entry that does not
            // exist. Stop waiting for it once the member has caught up.
            loop {
                match Box::pin(member.read_barrier_with_patience(call.patience(timeout))).await {
                    Ok(()) => return Ok(()),
                    Err(status) if status == failover::turned_away_status() => return Err(status),
                    Err(_) => tokio::time::sleep(LOGIN_POLL_INTERVAL_MAX).await,
                }
            }
        };
        let wait_for_either = async {
            tokio::select! {
                biased;
                () = wait_for_login => Ok(()),
                result = catch_up => result,
            }
        };
        // As in etcd, a stream outlasts the lag. Many clients would not reopen it after an error.
        let wait_max = if call.method.kind == RpcKind::Unary { timeout } else { Duration::MAX };
        let result = tokio::time::timeout(wait_max, wait_for_either).await;
        result.map_err(|_| errors::TIMEOUT.status())??;
    }

    identify_now(member, call)
}

/// Like [`identify`], but does not wait for a token that this member may not know yet.
pub(super) fn identify_now(member: &LocalMember, call: &RpcCall) -> Result<Caller, Status> {
    if let Some(token) = call.token() {
        return identify_by_token(member, token);
    }

    let auth = member.auth();
    Ok(match call.common_name() {
        Some(name) => Caller {
            identity: AuthInfo { user: name.to_owned(), revision: auth.revision() },
            credential: Credential::Certificate,
            patience: None,
            is_light: false,
        },
        None => Caller::anonymous(),
    })
}

pub(crate) fn identify_by_token(member: &LocalMember, token: &str) -> Result<Caller, Status> {
    let reject_token = || {
        tracing::warn!("token-fingerprint" = token_fingerprint(token), "invalid auth token");
        errors::INVALID_AUTH_TOKEN.status()
    };

    // Read the users first, so that a password set after the token was verified is not mistaken
    // for the one that the token was issued for.
    let auth = member.auth();
    let owner = member.token_owner(token).ok_or_else(reject_token)?;
    let password = auth.stored_password(&owner.user);
    // A signed token may name a user that was deleted.
    if password == StoredPassword::NoUser {
        return Err(reject_token());
    }

    let has_auth_revision = owner.revision.is_some();
    let revision = owner.revision.unwrap_or_else(|| auth.revision());
    let is_bound_to_password = matches!(password, StoredPassword::Hash(_))
        && (owner.is_bound_to_password || revision == auth.revision());
    let credential = Credential::Token { password, has_auth_revision, is_bound_to_password };
    Ok(Caller {
        identity: AuthInfo { user: owner.user, revision },
        credential,
        patience: None,
        is_light: false,
    })
}
