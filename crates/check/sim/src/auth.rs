//! Enables authentication in some of the runs. Clients then write as root, and renew leases as an
//! ordinary user with write access to the leased keys.

use mainstay_apply::AuthInfo;
use mainstay_proto::{authpb, etcdserverpb as pb};

use crate::clients::propose;
use crate::world::World;

/// Name of the user who renews leases, and of that user's role.
pub(crate) const LEASE_HOLDER: &str = "holder";
/// Name of the root user and of the root role.
pub(crate) const ROOT: &str = "root";

/// Returns credentials for a user. They carry the maximum auth revision, so they never go stale.
pub(crate) fn credentials(name: &str) -> AuthInfo {
    AuthInfo { user: name.to_owned(), revision: u64::MAX }
}

/// Returns the requests that set up users and roles and then enable authentication, in order.
fn auth_setup_requests() -> Vec<pb::InternalRaftRequest> {
    let empty_request = pb::InternalRaftRequest::default;
    let mut requests = Vec::new();
    for name in [ROOT, LEASE_HOLDER].map(str::to_owned) {
        let options = Some(authpb::UserAddOptions { no_password: true });
        let user = pb::AuthUserAddRequest { name: name.clone(), options, ..Default::default() };
        let role = pb::AuthRoleAddRequest { name: name.clone() };
        let grant = pb::AuthUserGrantRoleRequest { user: name.clone(), role: name };
        requests.push(pb::InternalRaftRequest { auth_user_add: Some(user), ..empty_request() });
        requests.push(pb::InternalRaftRequest { auth_role_add: Some(role), ..empty_request() });
        requests
            .push(pb::InternalRaftRequest { auth_user_grant_role: Some(grant), ..empty_request() });
    }

    let perm_type = authpb::permission::Type::Readwrite as i32;
    let perm = Some(authpb::Permission { perm_type, key: "a".into(), range_end: "z".into() });
    let grant = Some(pb::AuthRoleGrantPermissionRequest { name: LEASE_HOLDER.to_owned(), perm });
    requests.push(pb::InternalRaftRequest { auth_role_grant_permission: grant, ..empty_request() });

    requests.push(pb::InternalRaftRequest {
        auth_enable: Some(pb::AuthEnableRequest {}),
        ..empty_request()
    });
    requests
}

impl World {
    /// Sends the next setup request, or resends one that got no response. Returns whether the
    /// setup is complete.
    pub(crate) fn continue_auth_setup(&mut self) -> bool {
        if !self.ctx.plan.has_auth {
            return true;
        }
        if self.auth_setup.pending_op.is_some_and(|op| self.ops.contains_key(&op)) {
            return false;
        }

        let Some(request) = auth_setup_requests().into_iter().nth(self.auth_setup.applied_count)
        else {
            return true;
        };
        let target = self.pick_random_node();
        self.auth_setup.pending_op = Some(self.send_request(target, None, propose(request)));
        false
    }
}
