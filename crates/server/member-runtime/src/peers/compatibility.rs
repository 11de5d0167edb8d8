//! What this member knows about the versions and features of its peers. `version_fence` decides
//! which versions are acceptable.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};

use mainstay_types::limits::PEER_REMOTES_MAX;
use mainstay_types::{MemberId, ServerVersion, Version};
use parking_lot::Mutex;

/// The results of checking the peers' versions and features.
#[derive(Default)]
pub(crate) struct PeerCompatibility {
    /// Peers that this member would reject if authentication were on.
    outdated: Mutex<BTreeSet<MemberId>>,
    /// The outdated peers that this member does reject, with the reasons.
    rejected: Mutex<BTreeMap<MemberId, IncompatiblePeer>>,
    /// Peers whose version has already been logged in a warning.
    warned: Mutex<BTreeSet<MemberId>>,
    can_checkpoint_leases: AtomicBool,
}

impl PeerCompatibility {
    /// Records that `peer` runs a version that is compatible even with authentication on.
    pub(super) fn record_up_to_date(&self, peer: MemberId) {
        self.outdated.lock().remove(&peer);
        self.rejected.lock().remove(&peer);
    }

    /// Records that `peer` is outdated, with the reason if it is rejected.
    ///
    /// Unknown peers are recorded too, because the leader may have joined after this member last
    /// applied an entry. Their number is limited, because any client of the peer port can claim an
    /// arbitrary member ID.
    pub(super) fn record_outdated(
        &self,
        peer: MemberId,
        is_known_member: bool,
        rejection: Option<&IncompatiblePeer>,
    ) {
        let should_track = is_known_member || self.outdated.lock().len() < PEER_REMOTES_MAX;
        if should_track {
            self.outdated.lock().insert(peer);
        }

        let Some(rejection) = rejection else {
            self.rejected.lock().remove(&peer);
            return;
        };
        if should_track {
            self.rejected.lock().insert(peer, rejection.clone());
        }
    }

    /// Returns whether `peer` must be rejected while authentication is on.
    pub(crate) fn is_outdated(&self, peer: MemberId) -> bool {
        self.outdated.lock().contains(&peer)
    }

    /// Removes and returns the reason for rejecting one of the peers, if any is rejected.
    pub(crate) fn take_rejection(&self) -> Option<IncompatiblePeer> {
        self.rejected.lock().pop_first().map(|(_, rejection)| rejection)
    }

    /// Records a warning about the version of `peer`, and returns whether it is the first.
    pub(super) fn record_warning(&self, peer: MemberId) -> bool {
        self.warned.lock().insert(peer)
    }

    /// Returns whether this member leads and every other member supports lease checkpoints.
    pub(crate) fn can_checkpoint_leases(&self) -> bool {
        self.can_checkpoint_leases.load(Ordering::Acquire)
    }

    pub(crate) fn set_can_checkpoint_leases(&self, can_checkpoint: bool) {
        self.can_checkpoint_leases.store(can_checkpoint, Ordering::Release);
    }
}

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
