//! Execution of Auth service requests that have passed the permission check.

use std::sync::Arc;

use mainstay_auth::{AuthError, AuthStore};
use mainstay_backend::Batch;
use mainstay_proto::etcdserverpb as pb;

use crate::ApplyError;
use crate::alarm_guard::ExecutionError;
use crate::auth::AuthRequest;
use crate::reply::{ApplyReply, SimpleToken, TokenChange};
use crate::state_machine::{EntryContext, StateMachine};
use crate::txn::response_header;

impl StateMachine {
    /// Executes an auth request and records its effects on the auth state and on tokens.
    pub(crate) fn execute_auth(
        &mut self,
        context: &mut EntryContext,
        request: AuthRequest,
    ) -> Result<ApplyReply, ExecutionError> {
        if request.is_query() {
            return if context.is_local {
                self.execute_auth_query(request)
            } else {
                Ok(ApplyReply::Done)
            };
        }
        if let AuthRequest::Authenticate(request) = request {
            return self.authenticate(context, request);
        }

        let was_enabled = self.auth.is_enabled();
        let previous_auth_revision = self.auth.revision();
        let invalidated_user = user_whose_tokens_are_invalidated(&request);

        let auth = Arc::make_mut(&mut self.auth);
        let reply = execute_auth_change(auth, &mut context.batch, request, self.store.revision())
            .map_err(ApplyError::from)?;

        let is_enabled = self.auth.is_enabled();
        context.effects.auth_changed =
            is_enabled != was_enabled || self.auth.revision() != previous_auth_revision;
        context.effects.auth_enabled = !was_enabled && is_enabled;
        context.effects.token_change = if was_enabled && !is_enabled {
            Some(Box::new(TokenChange::InvalidatedAll))
        } else {
            invalidated_user.map(|user| Box::new(TokenChange::InvalidatedForUser(user)))
        };
        Ok(reply)
    }

    fn execute_auth_query(&self, request: AuthRequest) -> Result<ApplyReply, ExecutionError> {
        let auth = &self.auth;
        let header = response_header(self.store.revision());

        Ok(match request {
            AuthRequest::UserGet(pb::AuthUserGetRequest { name }) => {
                let roles = auth.user_roles(&name).map_err(ApplyError::from)?;
                ApplyReply::AuthUserGet(pb::AuthUserGetResponse { header, roles })
            }
            AuthRequest::RoleGet(pb::AuthRoleGetRequest { role }) => {
                let permissions = auth.role_permissions(&role).map_err(ApplyError::from)?;
                ApplyReply::AuthRoleGet(pb::AuthRoleGetResponse { header, perm: permissions })
            }
            AuthRequest::UserList => {
                ApplyReply::AuthUserList(pb::AuthUserListResponse { header, users: auth.users() })
            }
            AuthRequest::RoleList => {
                ApplyReply::AuthRoleList(pb::AuthRoleListResponse { header, roles: auth.roles() })
            }
            // The caller passes only queries, and `Status` is the only one left.
            _ => {
                let is_enabled = auth.is_enabled();
                let auth_revision = auth.revision();
                ApplyReply::AuthStatus(pb::AuthStatusResponse {
                    header,
                    enabled: is_enabled,
                    auth_revision,
                })
            }
        })
    }

    /// Issues a simple token on every member. The proposer has already verified the password.
    ///
    /// The token has the form `LETTERS.INDEX`. The proposer chose the random letters, and `INDEX`
    /// is the index of the previous log entry. A member cannot validate the token until it has
    /// applied the log past that index.
    fn authenticate(
        &self,
        context: &mut EntryContext,
        request: pb::InternalAuthenticateRequest,
    ) -> Result<ApplyReply, ExecutionError> {
        let pb::InternalAuthenticateRequest { name, password: _, simple_token } = request;
        self.auth.check_token_allowed(&name).map_err(ApplyError::from)?;

        let token = format!("{simple_token}.{}", self.last_applied().0);
        let token_change = TokenChange::Issued { user: name, token: SimpleToken(token.clone()) };
        context.effects.token_change = Some(Box::new(token_change));

        let header = response_header(self.store.revision());
        Ok(ApplyReply::Authenticate(pb::AuthenticateResponse { header, token }))
    }
}

/// Returns the user whose tokens become invalid if the request succeeds.
fn user_whose_tokens_are_invalidated(request: &AuthRequest) -> Option<String> {
    match request {
        AuthRequest::UserDelete(request) => Some(request.name.clone()),
        AuthRequest::UserChangePassword(request) => Some(request.name.clone()),
        _ => None,
    }
}

/// Executes a request that modifies the auth state. `revision` is the store revision to report
/// in the response header.
fn execute_auth_change(
    auth: &mut AuthStore,
    batch: &mut Batch,
    request: AuthRequest,
    revision: i64,
) -> Result<ApplyReply, AuthError> {
    let header = response_header(revision);

    Ok(match request {
        AuthRequest::Enable => {
            auth.enable(batch)?;
            ApplyReply::AuthEnable(pb::AuthEnableResponse { header })
        }
        AuthRequest::Disable => {
            auth.disable(batch);
            ApplyReply::AuthDisable(pb::AuthDisableResponse { header })
        }
        AuthRequest::UserAdd(request) => {
            auth.add_user(&request, batch)?;
            ApplyReply::AuthUserAdd(pb::AuthUserAddResponse { header })
        }
        AuthRequest::UserDelete(pb::AuthUserDeleteRequest { name }) => {
            auth.delete_user(&name, batch)?;
            ApplyReply::AuthUserDelete(pb::AuthUserDeleteResponse { header })
        }
        AuthRequest::UserChangePassword(request) => {
            auth.change_password(&request, batch)?;
            ApplyReply::AuthUserChangePassword(pb::AuthUserChangePasswordResponse { header })
        }
        AuthRequest::UserGrantRole(pb::AuthUserGrantRoleRequest { user, role }) => {
            auth.grant_role(&user, &role, batch)?;
            ApplyReply::AuthUserGrantRole(pb::AuthUserGrantRoleResponse { header })
        }
        AuthRequest::UserRevokeRole(pb::AuthUserRevokeRoleRequest { name, role }) => {
            auth.revoke_role(&name, &role, batch)?;
            ApplyReply::AuthUserRevokeRole(pb::AuthUserRevokeRoleResponse { header })
        }
        AuthRequest::RoleAdd(pb::AuthRoleAddRequest { name }) => {
            auth.add_role(&name, batch)?;
            ApplyReply::AuthRoleAdd(pb::AuthRoleAddResponse { header })
        }
        AuthRequest::RoleDelete(pb::AuthRoleDeleteRequest { role }) => {
            auth.delete_role(&role, batch)?;
            ApplyReply::AuthRoleDelete(pb::AuthRoleDeleteResponse { header })
        }
        AuthRequest::RoleGrantPermission(request) => {
            auth.grant_permission(request, batch)?;
            ApplyReply::AuthRoleGrantPermission(pb::AuthRoleGrantPermissionResponse { header })
        }
        AuthRequest::RoleRevokePermission(request) => {
            auth.revoke_permission(&request, batch)?;
            ApplyReply::AuthRoleRevokePermission(pb::AuthRoleRevokePermissionResponse { header })
        }
        AuthRequest::Status
        | AuthRequest::Authenticate(_)
        | AuthRequest::UserGet(_)
        | AuthRequest::UserList
        | AuthRequest::RoleList
        | AuthRequest::RoleGet(_) => unreachable!("execute_auth handles queries and logins"),
    })
}
