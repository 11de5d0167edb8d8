//! Finds out which keys a user may read.

use bytes::Bytes;
use mainstay_client::ClientCredentials;
use mainstay_insight::prefix_range;
use mainstay_proto::authpb::{Permission, permission::Type};
use mainstay_proto::etcdserverpb as api;

use super::members::{ClusterConnections, call_with_timeout};
use crate::ReportCell;

impl ClusterConnections {
    /// Returns the prefixes and single keys that the user's roles may read. Returns `None` if they
    /// cannot be fetched, or the user has no password and so no known name.
    pub(super) async fn list_readable_keys(&self) -> Option<Vec<ReportCell>> {
        let Some(ClientCredentials::Password { user, .. }) = &self.options.credentials else {
            return None;
        };

        // Every user may look up themselves and their own roles.
        let mut auth = self.client().auth();
        let request = api::AuthUserGetRequest { name: user.clone() };
        let roles = call_with_timeout(self.timeout, auth.user_get(request)).await.ok()?.roles;
        let mut cells = Vec::new();
        for role in roles {
            let request = api::AuthRoleGetRequest { role };
            let response = call_with_timeout(self.timeout, auth.role_get(request)).await.ok()?;
            cells.extend(response.perm.iter().filter_map(readable_key_or_prefix));
        }
        Some(cells)
    }
}

fn readable_key_or_prefix(permission: &Permission) -> Option<ReportCell> {
    let key = Bytes::copy_from_slice(&permission.key);
    let (_, prefix_end) = prefix_range(&key);
    match &permission.range_end[..] {
        _ if permission.perm_type() == Type::Write => None,
        [] => Some(ReportCell::Key(key)),
        range_end => (*range_end == prefix_end).then_some(ReportCell::Prefix(key)),
    }
}
