//! Turns authentication on, in the runs that have it. Clients then write as root, and renew leases
//! as a user who may write their keys.

use mainstay_apply::AuthInfo;
use mainstay_proto::{authpb, etcdserverpb as pb};

use crate::clients::propose;
use crate::world::World;

/// Name of the user who renews leases, and of that user's role.
pub(crate) const HOLDER: &str = "holder";
/// Name of the administrator, and of the role.
pub(crate) const ROOT: &str = "root";

/// Returns the identity of a user, whose revision is never older than that of users and roles.
pub(crate) fn user(name: &str) -> AuthInfo {
    AuthInfo { user: name.to_owned(), revision: u64::MAX }
}

/// Returns the requests, in their order.
fn requests() -> Vec<pb::InternalRaftRequest> {
    let empty = pb::InternalRaftRequest::default;
    let mut requests = Vec::new();
    for name in [ROOT, HOLDER].map(str::to_owned) {
        let options = Some(authpb::UserAddOptions { no_password: true });
        let user = pb::AuthUserAddRequest { name: name.clone(), options, ..Default::default() };
        let role = pb::AuthRoleAddRequest { name: name.clone() };
        let grant = pb::AuthUserGrantRoleRequest { user: name.clone(), role: name };
        requests.push(pb::InternalRaftRequest { auth_user_add: Some(user), ..empty() });
        requests.push(pb::InternalRaftRequest { auth_role_add: Some(role), ..empty() });
        requests.push(pb::InternalRaftRequest { auth_user_grant_role: Some(grant), ..empty() });
    }
    let perm_type = authpb::permission::Type::Readwrite as i32;
    let perm = Some(authpb::Permission { perm_type, key: "a".into(), range_end: "z".into() });
    let grant = Some(pb::AuthRoleGrantPermissionRequest { name: HOLDER.to_owned(), perm });
    requests.push(pb::InternalRaftRequest { auth_role_grant_permission: grant, ..empty() });
    requests
        .push(pb::InternalRaftRequest { auth_enable: Some(pb::AuthEnableRequest {}), ..empty() });
    requests
}

impl World {
    /// Sends the next request, or repeats one that got no response. Returns whether all are
    /// applied.
    pub(crate) fn continue_auth_setup(&mut self) -> bool {
        if !self.ctx.plan.auth {
            return true;
        }
        if self.auth_setup.pending.is_some_and(|op| self.ops.contains_key(&op)) {
            return false;
        }
        let Some(request) = requests().into_iter().nth(self.auth_setup.done) else { return true };
        let at = self.any_node();
        self.auth_setup.pending = Some(self.send_request(at, None, propose(request)));
        false
    }
}
