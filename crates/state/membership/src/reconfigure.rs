//! Checks before a membership change is proposed (`--strict-reconfig-check`, semantics 8.2 to 8.5).
//!
//! The member that received the request performs these checks, based on its own connections to the
//! other members. Checks that depend only on replicated state run at apply time instead, with the
//! same result on every member. See [`Membership::validate`].

use std::time::Duration;

use mainstay_types::{Index, MemberId};

use crate::{Member, Membership};

/// How long a connection must have been up before the peer counts as healthy (etcd's
/// `HealthInterval`).
pub const HEALTH_INTERVAL: Duration = Duration::from_secs(5);

/// The fraction of the leader's log that a learner must have before it can be promoted (etcd's
/// `readyPercentThreshold`).
const LEARNER_READY_RATIO: f64 = 0.9;

/// Why a membership change was rejected before being proposed. The messages match etcd's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReconfigCheckError {
    /// After the change, too few voters would have started to form a quorum.
    #[error("etcdserver: re-configuration failed due to not enough started members")]
    NotEnoughStarted,
    /// Too few voters are connected.
    #[error("etcdserver: unhealthy cluster")]
    Unhealthy,
    /// The leader does not replicate to a member with this ID.
    #[error("membership: ID not found")]
    IdNotFound,
    /// The learner's log is too far behind the leader's.
    #[error("etcdserver: can only promote a learner member which is in sync with leader")]
    LearnerNotReady,
}

/// The state of the local member's connections to its peers.
#[derive(Clone, Copy)]
pub struct PeerConnectivity<'a> {
    /// The member that performs the check.
    pub local_id: MemberId,
    /// Returns how long the connection to a peer has been up, or `None` if the peer is
    /// disconnected or unknown.
    pub connection_age: &'a dyn Fn(MemberId) -> Option<Duration>,
}

impl PeerConnectivity<'_> {
    /// Returns the number of voters that have been connected long enough. The checking member
    /// counts as connected.
    fn count_healthy_voters(&self, cluster: &Membership) -> usize {
        let is_healthy = |id| (self.connection_age)(id).is_some_and(|age| age > HEALTH_INTERVAL);
        voters(cluster).filter(|voter| voter.id == self.local_id || is_healthy(voter.id)).count()
    }
}

/// The log positions of a learner and the leader, as known to the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LearnerLogProgress {
    /// Index of the last entry that the learner has acknowledged, or `None` if the leader does not
    /// replicate to it.
    pub learner_index: Option<Index>,
    /// Index of the leader's last entry.
    pub leader_index: Index,
}

/// Checks that `member` may be added, as a voter or as a learner.
///
/// # Errors
/// Returns `NotEnoughStarted` or `Unhealthy` if too few voters have started or are connected to
/// form a quorum after the addition.
pub fn check_can_add(
    cluster: &Membership,
    member: &Member,
    connections: PeerConnectivity<'_>,
) -> Result<(), ReconfigCheckError> {
    if !member.is_learner && !has_started_quorum_after_add(cluster) {
        return Err(ReconfigCheckError::NotEnoughStarted);
    }

    let voter_count = voters(cluster).count();
    // A single voter may always add another one. The new member counts as disconnected.
    if voter_count != 1 && connections.count_healthy_voters(cluster) < quorum_size(voter_count + 1)
    {
        return Err(ReconfigCheckError::Unhealthy);
    }
    Ok(())
}

/// Checks that the member `id` may be removed.
///
/// # Errors
/// Returns `NotEnoughStarted` or `Unhealthy` if too few voters have started or are connected to
/// form a quorum after the removal.
pub fn check_can_remove(
    cluster: &Membership,
    id: MemberId,
    connections: PeerConnectivity<'_>,
) -> Result<(), ReconfigCheckError> {
    if cluster.member(id).is_some_and(|member| member.is_learner) {
        return Ok(());
    }

    let remaining_voters = || voters(cluster).filter(|voter| voter.id != id);
    if count_started(remaining_voters()) < quorum_size(remaining_voters().count()) {
        return Err(ReconfigCheckError::NotEnoughStarted);
    }

    // Removing a disconnected member cannot break the active quorum.
    if id != connections.local_id && (connections.connection_age)(id).is_none() {
        return Ok(());
    }

    let voters_after_removal = voters(cluster).count().saturating_sub(1);
    let healthy_after_removal = connections.count_healthy_voters(cluster).saturating_sub(1);
    if healthy_after_removal < quorum_size(voters_after_removal) {
        return Err(ReconfigCheckError::Unhealthy);
    }
    Ok(())
}

/// Checks that a learner's log is close enough to the leader's for a promotion. This check applies
/// even if `--strict-reconfig-check` is disabled.
///
/// # Errors
/// Returns `IdNotFound` if the leader does not replicate to the learner, and `LearnerNotReady` if
/// the learner has less than 90% of the log.
pub fn check_learner_in_sync(progress: LearnerLogProgress) -> Result<(), ReconfigCheckError> {
    let learner_index = progress.learner_index.ok_or(ReconfigCheckError::IdNotFound)?;
    // Divide as floats, like etcd, so that rounding leads to the same decision.
    let replicated_ratio = learner_index.0 as f64 / progress.leader_index.0 as f64;
    if replicated_ratio < LEARNER_READY_RATIO {
        Err(ReconfigCheckError::LearnerNotReady)
    } else {
        Ok(())
    }
}

/// Checks that the voters keep a quorum after a learner's promotion. The learner counts as started.
///
/// # Errors
/// Returns `NotEnoughStarted` if too few voters have started to form the new quorum.
pub fn check_can_promote(cluster: &Membership) -> Result<(), ReconfigCheckError> {
    let started_count = count_started(voters(cluster)) + 1;
    let voter_count = voters(cluster).count() + 1;
    if started_count < quorum_size(voter_count) {
        Err(ReconfigCheckError::NotEnoughStarted)
    } else {
        Ok(())
    }
}

fn has_started_quorum_after_add(cluster: &Membership) -> bool {
    let started_count = count_started(voters(cluster));
    let new_voter_count = voters(cluster).count() + 1;
    // A single started voter may always add a second one, or a restored cluster could never grow.
    (started_count == 1 && new_voter_count == 2) || started_count >= quorum_size(new_voter_count)
}

fn voters(cluster: &Membership) -> impl Iterator<Item = &Member> {
    cluster.members().filter(|member| !member.is_learner)
}

fn count_started<'a>(members: impl Iterator<Item = &'a Member>) -> usize {
    members.filter(|member| member.is_started()).count()
}

fn quorum_size(voter_count: usize) -> usize {
    voter_count / 2 + 1
}

#[cfg(test)]
mod tests;
