//! The membership as replicated state.

use std::collections::{BTreeMap, BTreeSet};

use mainstay_types::{MemberId, Version};

use crate::{ClusterDowngrade, Member, MembershipChange, parse_member_id};

/// The name and client URLs that a member publishes after startup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PublishedAttributes {
    /// The member's name.
    pub name: String,
    /// The URLs at which clients reach the member.
    pub client_urls: Vec<String>,
}

/// Why a configuration change was rejected at apply time. The entry stays in the log but has no
/// effect. The messages match etcd's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipChangeError {
    /// The member ID was removed earlier and cannot be used again.
    #[error("membership: ID removed")]
    IdRemoved,
    /// The member to add already exists.
    #[error("membership: ID exists")]
    IdExists,
    /// The member does not exist.
    #[error("membership: ID not found")]
    IdNotFound,
    /// A peer URL is in use by another member, which may be a learner.
    #[error("membership: peerURL exists")]
    PeerUrlExists,
    /// The member to promote is already a voter.
    #[error("membership: can only promote a learner member")]
    NotLearner,
    /// The number of learners has reached `--max-learners`.
    #[error("membership: too many learner members in cluster")]
    TooManyLearners,
    /// The member to remove is the only voter. This can happen when two removals are each checked
    /// against an outdated member list. etcd panics on such an entry at every startup.
    #[error("membership: cannot remove the last voter")]
    LastVoter,
}

/// A row of the membership buckets that cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub enum MembershipRowError {
    /// The key is not a hexadecimal member ID.
    #[error("row {key:?} of bucket {bucket}: the key is not a member id in hex")]
    Key {
        /// The name of the bucket.
        bucket: &'static str,
        /// The key as text.
        key: String,
    },
    /// The value is not the expected JSON.
    #[error("row {key:?} of bucket {bucket}: the value is not the expected JSON")]
    Json {
        /// The name of the bucket.
        bucket: &'static str,
        /// The key as text.
        key: String,
        /// The JSON error.
        source: serde_json::Error,
    },
    /// The value is not a version.
    #[error("row \"clusterVersion\" of bucket cluster holds {0:?}, which is not a version")]
    Version(String),
}

/// Attributes were published for an ID that never belonged to a member. etcd panics in this case.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("attributes published for member {0}, which is unknown and was never removed")]
pub struct UpdateAttributesError(pub MemberId);

/// The current and removed members, the cluster version, and the downgrade status.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    pub(crate) members: BTreeMap<MemberId, Member>,
    pub(crate) removed: BTreeSet<MemberId>,
    pub(crate) version: Option<Version>,
    downgrade: ClusterDowngrade,
}

impl Membership {
    /// Creates the membership of a new cluster, or of a restored backup.
    pub fn new(members: impl IntoIterator<Item = Member>) -> Membership {
        let members = members.into_iter().map(|member| (member.id, member)).collect();
        Membership { members, ..Membership::default() }
    }

    /// Loads a row of bucket `members`. As in etcd, if the key and the value contain different IDs,
    /// the member is indexed by the key but keeps the ID from the value.
    ///
    /// # Errors
    /// Fails if the key is not a hexadecimal member ID, or the value is not a JSON-encoded member.
    pub fn load_member(&mut self, key: &[u8], value: &[u8]) -> Result<(), MembershipRowError> {
        let id = parse_row_key("members", key)?;
        let member = Member::from_json(value).map_err(|source| MembershipRowError::Json {
            bucket: "members",
            key: id.to_string(),
            source,
        })?;
        self.members.insert(id, member);
        Ok(())
    }

    /// Loads a row of bucket `members_removed`.
    ///
    /// # Errors
    /// Fails if the key is not a hexadecimal member ID.
    pub fn load_removed(&mut self, key: &[u8]) -> Result<(), MembershipRowError> {
        self.removed.insert(parse_row_key("members_removed", key)?);
        Ok(())
    }

    /// Loads row `clusterVersion` of bucket `cluster`.
    ///
    /// # Errors
    /// Fails if the value is not a version string.
    pub fn load_version(&mut self, value: &[u8]) -> Result<(), MembershipRowError> {
        let text = String::from_utf8_lossy(value);
        let version = text.parse().map_err(|_| MembershipRowError::Version(text.into_owned()))?;
        self.version = Some(version);
        Ok(())
    }

    /// Loads row `downgrade` of bucket `cluster`.
    ///
    /// # Errors
    /// Fails if the value is not a JSON-encoded downgrade status.
    pub fn load_downgrade(&mut self, value: &[u8]) -> Result<(), MembershipRowError> {
        self.downgrade = serde_json::from_slice(value).map_err(|source| {
            MembershipRowError::Json { bucket: "cluster", key: "downgrade".to_owned(), source }
        })?;
        Ok(())
    }

    /// Checks that `change` may be applied now (semantics 8.6). As in etcd, `max_learners` comes
    /// from the local configuration.
    ///
    /// # Errors
    /// Returns the first rule that the change violates, in the order in which etcd checks them.
    pub fn validate(
        &self,
        change: &MembershipChange,
        max_learners: usize,
    ) -> Result<(), MembershipChangeError> {
        let id = change.member_id();
        if self.removed.contains(&id) {
            return Err(MembershipChangeError::IdRemoved);
        }

        match (change, self.members.get(&id)) {
            (MembershipChange::Add(_), Some(_)) => Err(MembershipChangeError::IdExists),
            (MembershipChange::Add(member), None) => {
                self.check_peer_urls_unused(id, &member.peer_urls)?;
                let learner_count = self.members.values().filter(|other| other.is_learner).count();
                if member.is_learner && learner_count + 1 > max_learners {
                    return Err(MembershipChangeError::TooManyLearners);
                }
                Ok(())
            }
            (_, None) => Err(MembershipChangeError::IdNotFound),
            (MembershipChange::Promote(_), Some(member)) if !member.is_learner => {
                Err(MembershipChangeError::NotLearner)
            }
            (MembershipChange::UpdatePeerUrls(_, urls), Some(_)) => {
                self.check_peer_urls_unused(id, urls)
            }
            (MembershipChange::Remove(_), Some(_)) if self.voters() == [id] => {
                Err(MembershipChangeError::LastVoter)
            }
            (MembershipChange::Promote(_) | MembershipChange::Remove(_), Some(_)) => Ok(()),
        }
    }

    /// Applies a change that [`Membership::validate`] accepted. Afterwards the caller must write
    /// [`Membership::member`] to its row, or delete the row of a removed member and record the
    /// removal.
    pub fn apply(&mut self, change: MembershipChange) {
        match change {
            MembershipChange::Add(member) => {
                self.members.insert(member.id, member);
            }
            MembershipChange::Promote(id) => {
                if let Some(member) = self.members.get_mut(&id) {
                    member.is_learner = false;
                }
            }
            MembershipChange::Remove(id) => {
                self.members.remove(&id);
                self.removed.insert(id);
            }
            MembershipChange::UpdatePeerUrls(id, peer_urls) => {
                if let Some(member) = self.members.get_mut(&id) {
                    member.peer_urls = peer_urls;
                }
            }
        }
    }

    /// Marks these members as learners, and all others as voters.
    pub fn mark_learners(&mut self, learner_ids: &[MemberId]) {
        for member in self.members.values_mut() {
            member.is_learner = learner_ids.contains(&member.id);
        }
    }

    /// Applies the attributes that a member published. Returns the updated member, or `None` if it
    /// has been removed in the meantime.
    ///
    /// # Errors
    /// Fails if `id` belongs to neither a current nor a removed member.
    pub fn update_attributes(
        &mut self,
        id: MemberId,
        attributes: PublishedAttributes,
    ) -> Result<Option<&Member>, UpdateAttributesError> {
        if self.removed.contains(&id) && !self.members.contains_key(&id) {
            return Ok(None);
        }

        let member = self.members.get_mut(&id).ok_or(UpdateAttributesError(id))?;
        member.name = attributes.name;
        member.client_urls = attributes.client_urls;
        Ok(Some(member))
    }

    /// Sets the cluster version. The caller must reject versions newer than the local server's.
    pub fn set_version(&mut self, version: Version) {
        self.version = Some(version);
    }

    /// Replaces the downgrade status, which starts or cancels a downgrade.
    pub fn set_downgrade(&mut self, downgrade: ClusterDowngrade) {
        self.downgrade = downgrade;
    }

    /// Returns the members, sorted by ID.
    pub fn members(&self) -> impl ExactSizeIterator<Item = &Member> {
        self.members.values()
    }

    /// Returns a member by its ID.
    pub fn member(&self, id: MemberId) -> Option<&Member> {
        self.members.get(&id)
    }

    /// Returns whether a member with this ID was removed.
    pub fn is_removed(&self, id: MemberId) -> bool {
        self.removed.contains(&id)
    }

    /// Returns the IDs of removed members in ascending order.
    pub fn removed_ids(&self) -> impl ExactSizeIterator<Item = MemberId> {
        self.removed.iter().copied()
    }

    /// Returns the voters' IDs in ascending order. Raft's configuration must have the same voters.
    pub fn voters(&self) -> Vec<MemberId> {
        self.ids_matching(|member| !member.is_learner)
    }

    /// Returns the learners' IDs in ascending order.
    pub fn learners(&self) -> Vec<MemberId> {
        self.ids_matching(|member| member.is_learner)
    }

    /// Returns the cluster version, or `None` until the first leader has set it.
    pub fn version(&self) -> Option<Version> {
        self.version
    }

    /// Returns the downgrade status, which is disabled by default.
    pub fn downgrade(&self) -> &ClusterDowngrade {
        &self.downgrade
    }

    fn ids_matching(&self, predicate: impl Fn(&Member) -> bool) -> Vec<MemberId> {
        self.members.iter().filter(|(_, member)| predicate(member)).map(|(id, _)| *id).collect()
    }

    fn check_peer_urls_unused(
        &self,
        id: MemberId,
        urls: &[String],
    ) -> Result<(), MembershipChangeError> {
        let is_in_use = self
            .members
            .values()
            .filter(|member| member.id != id)
            .flat_map(|member| &member.peer_urls)
            .any(|url| urls.contains(url));
        if is_in_use { Err(MembershipChangeError::PeerUrlExists) } else { Ok(()) }
    }
}

fn parse_row_key(bucket: &'static str, key: &[u8]) -> Result<MemberId, MembershipRowError> {
    std::str::from_utf8(key).ok().and_then(parse_member_id).ok_or_else(|| MembershipRowError::Key {
        bucket,
        key: String::from_utf8_lossy(key).into_owned(),
    })
}

#[cfg(test)]
mod tests;
