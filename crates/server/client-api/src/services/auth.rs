//! The Auth service.

use bytes::{Bytes, BytesMut};
use mainstay_apply::{ApplyReply, AuthRequest};
use mainstay_credentials::ClientOrigin;
use mainstay_grpc::method::Rpc;
use mainstay_grpc::{Code, Status};
use mainstay_limits::Limit;
use mainstay_proto::etcdserverpb as pb;

use super::Services;
use super::codec::{decode, encode};
use crate::api::RpcCall;
use crate::authz::Caller;

/// Length of a bcrypt hash in base64, as a client may send it instead of a password.
const ENCODED_HASH_BYTES: usize = 80;

/// Completes the header of an Auth service reply and encodes the reply. A reply of any other type
/// indicates a bug.
macro_rules! encode_reply {
    ($self:ident, $reply:expr, $out:expr, [$($kind:ident),* $(,)?]) => {
        match $reply {
            $(ApplyReply::$kind(mut reply) => {
                reply.header = $self.complete_header(reply.header);
                encode($out, &reply)
            })*
            other => Err(Status::new(Code::Unknown, format!("etcdserver: unexpected reply {other:?}"))),
        }
    };
}

impl Services {
    /// Serves all calls of the Auth service except `Authenticate`.
    pub(super) async fn serve_auth_call(
        &self,
        caller: &Caller,
        rpc: Rpc,
        request: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let request = decode_auth_request(rpc, request)?;
        let request = self.authorize(caller, request).await?;

        // Enforce the limit before proposing, because upstream members do not check it on apply.
        if grows_auth_store(&request)
            && self.member().auth().memory_bytes() >= self.limits().get_usize(Limit::AuthBytes)
        {
            self.limits().record_refusal(Limit::AuthBytes, "");
            let message = "mainstay: users and roles are too large: delete some, or raise --limits=auth-bytes";
            return Err(Status::new(Code::ResourceExhausted, message));
        }

        let reply = self.member().change_auth(request).await?;
        encode_reply!(
            self,
            reply,
            out,
            [
                AuthEnable,
                AuthDisable,
                AuthStatus,
                AuthUserAdd,
                AuthUserDelete,
                AuthUserGet,
                AuthUserChangePassword,
                AuthUserGrantRole,
                AuthUserRevokeRole,
                AuthUserList,
                AuthRoleList,
                AuthRoleAdd,
                AuthRoleDelete,
                AuthRoleGet,
                AuthRoleGrantPermission,
                AuthRoleRevokePermission,
            ]
        )
    }

    pub(super) async fn authenticate(
        &self,
        call: &RpcCall,
        request: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        call.client.has_tried_login.set(true);
        let request: pb::AuthenticateRequest = decode(request)?;
        let origin = ClientOrigin::from_address(&call.client.address);
        let patience = call.patience(self.member().request_timeout());
        let mut reply = self.member().authenticate(request, origin, patience).await?;
        call.client.admission.mark_trusted();

        reply.header = self.complete_header(reply.header);
        encode(out, &reply)
    }
}

/// Returns whether a request enlarges the auth store. An ordinary password change does not.
fn grows_auth_store(request: &AuthRequest) -> bool {
    match request {
        AuthRequest::UserAdd(_)
        | AuthRequest::UserGrantRole(_)
        | AuthRequest::RoleAdd(_)
        | AuthRequest::RoleGrantPermission(_) => true,
        AuthRequest::UserChangePassword(change) => {
            change.hashed_password.len() > ENCODED_HASH_BYTES
        }
        _ => false,
    }
}

/// Decodes the request of a call into the form that log entries use.
fn decode_auth_request(rpc: Rpc, request: Bytes) -> Result<AuthRequest, Status> {
    Ok(match rpc {
        Rpc::AuthEnable => decode(request).map(|pb::AuthEnableRequest {}| AuthRequest::Enable)?,
        Rpc::AuthDisable => {
            decode(request).map(|pb::AuthDisableRequest {}| AuthRequest::Disable)?
        }
        Rpc::AuthStatus => decode(request).map(|pb::AuthStatusRequest {}| AuthRequest::Status)?,
        Rpc::UserAdd => AuthRequest::UserAdd(decode(request)?),
        Rpc::UserGet => AuthRequest::UserGet(decode(request)?),
        Rpc::UserList => decode(request).map(|pb::AuthUserListRequest {}| AuthRequest::UserList)?,
        Rpc::UserDelete => AuthRequest::UserDelete(decode(request)?),
        Rpc::UserChangePassword => AuthRequest::UserChangePassword(decode(request)?),
        Rpc::UserGrantRole => AuthRequest::UserGrantRole(decode(request)?),
        Rpc::UserRevokeRole => AuthRequest::UserRevokeRole(decode(request)?),
        Rpc::RoleAdd => AuthRequest::RoleAdd(decode(request)?),
        Rpc::RoleGet => AuthRequest::RoleGet(decode(request)?),
        Rpc::RoleList => decode(request).map(|pb::AuthRoleListRequest {}| AuthRequest::RoleList)?,
        Rpc::RoleDelete => AuthRequest::RoleDelete(decode(request)?),
        Rpc::RoleGrantPermission => AuthRequest::RoleGrantPermission(decode(request)?),
        Rpc::RoleRevokePermission => AuthRequest::RoleRevokePermission(decode(request)?),
        _ => return Err(Status::internal("routed to the wrong place")),
    })
}
