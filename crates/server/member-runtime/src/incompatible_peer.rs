//! The error reported when a peer's version is too old for this cluster.

use mainstay_types::{MemberId, ServerVersion, Version};

/// A peer that applies requests differently while authentication is enabled.
#[derive(Clone, Debug, thiserror::Error)]
#[error(
    "authentication is enabled in this cluster, and member {name} ({member}) runs etcd {version}, \
     which applies some requests differently from {new}: it must run at least {old}, {middle} or \
     {new}. Upgrade it first, or accept the risk with --unsafe-old-members-with-auth \
     (ETCD_UNSAFE_OLD_MEMBERS_WITH_AUTH=true). This applies even if a later entry, which this \
     member has not applied, turns authentication off",
    old = minimum[0],
    middle = minimum[1],
    new = minimum[2]
)]
pub(crate) struct IncompatiblePeer {
    pub(crate) name: String,
    pub(crate) member: MemberId,
    pub(crate) version: ServerVersion,
    /// Oldest compatible release of each minor version, in ascending order.
    pub(crate) minimum: [Version; 3],
}
