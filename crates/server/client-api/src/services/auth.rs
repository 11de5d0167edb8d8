//! The Auth service.

use bytes::{Bytes, BytesMut};
use mainstay_apply::{AuthRequest, Reply};
use mainstay_credentials::ClientOrigin;
use mainstay_grpc::method::Rpc;
use mainstay_grpc::{Code, Status};
use mainstay_limits::Limit;
use mainstay_proto::etcdserverpb as pb;

use super::Services;
use super::codec::{decode, encode};
use crate::api::Call;
use crate::authz::Caller;
use crate::member::MemberApi;

/// Length of a bcrypt hash in base64, as a client may send it instead of a password.
const HASH_BYTES: usize = 80;

/// Completes the header of a reply of the Auth service, and encodes the reply. A reply of another
/// service is a bug in this program.
macro_rules! encode_reply {
    ($self:ident, $reply:expr, $out:expr, [$($kind:ident),* $(,)?]) => {
        match $reply {
            $(Reply::$kind(mut reply) => {
                reply.header = $self.complete_header(reply.header);
                encode($out, &reply)
            })*
            other => Err(Status::new(Code::Unknown, format!("etcdserver: unexpected reply {other:?}"))),
        }
    };
}

impl<M: MemberApi> Services<M> {
    /// Serves all calls of the Auth service except `Authenticate`.
    pub(super) async fn auth_call(
        &self,
        caller: &Caller,
        rpc: Rpc,
        request: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let request = read(rpc, request)?;
        let request = self.authorize(caller, request).await?;
        // The check precedes the proposal, because upstream members apply every such entry.
        if needs_memory(&request) && self.member().auth().bytes() >= Limit::AuthBytes.size() {
            Limit::AuthBytes.refuse("");
            let text = "mainstay: users and roles are too large: delete some, or raise --limits=auth-bytes";
            return Err(Status::new(Code::ResourceExhausted, text));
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
        call: &Call,
        request: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let request: pb::AuthenticateRequest = decode(request)?;
        let from = ClientOrigin::of(&call.client.address);
        let mut reply = self.member().authenticate(request, from).await?;
        call.client.admission.mark_trusted();
        reply.header = self.complete_header(reply.header);
        encode(out, &reply)
    }
}

/// Returns whether a request makes users or roles grow. A password can always be changed.
fn needs_memory(request: &AuthRequest) -> bool {
    use AuthRequest as A;
    match request {
        A::UserAdd(_) | A::UserGrantRole(_) | A::RoleAdd(_) | A::RoleGrantPermission(_) => true,
        A::UserChangePassword(change) => change.hashed_password.len() > HASH_BYTES,
        _ => false,
    }
}

/// Decodes the request of a call into the form that log entries use.
fn read(rpc: Rpc, request: Bytes) -> Result<AuthRequest, Status> {
    use AuthRequest as A;
    Ok(match rpc {
        Rpc::AuthEnable => decode::<pb::AuthEnableRequest>(request).map(|_| A::Enable)?,
        Rpc::AuthDisable => decode::<pb::AuthDisableRequest>(request).map(|_| A::Disable)?,
        Rpc::AuthStatus => decode::<pb::AuthStatusRequest>(request).map(|_| A::Status)?,
        Rpc::UserAdd => A::UserAdd(decode(request)?),
        Rpc::UserGet => A::UserGet(decode(request)?),
        Rpc::UserList => decode::<pb::AuthUserListRequest>(request).map(|_| A::UserList)?,
        Rpc::UserDelete => A::UserDelete(decode(request)?),
        Rpc::UserChangePassword => A::UserChangePassword(decode(request)?),
        Rpc::UserGrantRole => A::UserGrantRole(decode(request)?),
        Rpc::UserRevokeRole => A::UserRevokeRole(decode(request)?),
        Rpc::RoleAdd => A::RoleAdd(decode(request)?),
        Rpc::RoleGet => A::RoleGet(decode(request)?),
        Rpc::RoleList => decode::<pb::AuthRoleListRequest>(request).map(|_| A::RoleList)?,
        Rpc::RoleDelete => A::RoleDelete(decode(request)?),
        Rpc::RoleGrantPermission => A::RoleGrantPermission(decode(request)?),
        Rpc::RoleRevokePermission => A::RoleRevokePermission(decode(request)?),
        _ => return Err(Status::internal("routed to the wrong place")),
    })
}
