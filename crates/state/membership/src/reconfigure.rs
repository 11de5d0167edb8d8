//! Checks before a membership change is proposed (`--strict-reconfig-check`, semantics 8.2 to 8.5).
//!
//! The member that received the request performs these checks, based on its own connections to the
//! other members. Checks that depend only on replicated state are performed at apply, with the same
//! result on every member: [`Membership::validate`].

use std::time::Duration;

use mainstay_types::{Index, MemberId};

use crate::{Member, Membership};

/// The minimum duration of a connection before the member counts as connected (etcd,
/// `HealthInterval`).
pub const HEALTH_INTERVAL: Duration = Duration::from_secs(5);

/// The share of the leader's log that a learner must have before its promotion (etcd,
/// `readyPercentThreshold`).
const LEARNER_READY_SHARE: f64 = 0.9;

/// The reason for refusing to propose a change. The messages are etcd's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// After the change, the voters that have ever started would not be a quorum.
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

/// The connections of one member to the others.
#[derive(Clone, Copy)]
pub struct Connections<'a> {
    /// The member that performs the check.
    pub me: MemberId,
    /// Returns the age of the working connection to another member. Without a connection, and for
    /// an unknown member, the result is `None`.
    pub connected_for: &'a dyn Fn(MemberId) -> Option<Duration>,
}

impl Connections<'_> {
    /// Returns the number of voters that have been connected long enough. The checking member
    /// counts as connected.
    fn connected(&self, cluster: &Membership) -> usize {
        let long = |id| (self.connected_for)(id).is_some_and(|time| time > HEALTH_INTERVAL);
        voters(cluster).filter(|voter| voter.id == self.me || long(voter.id)).count()
    }
}

/// The positions of a member's log and the leader's log, as known to the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The last entry that the member has acknowledged, or `None` when the leader does not
    /// replicate to it.
    pub member: Option<Index>,
    /// The last entry of the leader.
    pub leader: Index,
}

/// Checks that `member` may be added, as a voter or as a learner.
///
/// # Errors
/// [`Refusal::NotEnoughStarted`] or [`Refusal::Unhealthy`].
pub fn may_add(
    cluster: &Membership,
    member: &Member,
    connections: Connections<'_>,
) -> Result<(), Refusal> {
    if !member.is_learner && !enough_started_to_add(cluster) {
        return Err(Refusal::NotEnoughStarted);
    }
    let voters = voters(cluster).count();
    // A single voter may always add another one. The new member counts as disconnected.
    if voters != 1 && connections.connected(cluster) < quorum(voters + 1) {
        return Err(Refusal::Unhealthy);
    }
    Ok(())
}

/// Checks that the member `id` may be removed.
///
/// # Errors
/// [`Refusal::NotEnoughStarted`] or [`Refusal::Unhealthy`].
pub fn may_remove(
    cluster: &Membership,
    id: MemberId,
    connections: Connections<'_>,
) -> Result<(), Refusal> {
    if cluster.member(id).is_some_and(|member| member.is_learner) {
        return Ok(());
    }
    let rest = || voters(cluster).filter(|voter| voter.id != id);
    if started(rest()) < quorum(rest().count()) {
        return Err(Refusal::NotEnoughStarted);
    }
    // A disconnected member does not belong to the active quorum.
    if id != connections.me && (connections.connected_for)(id).is_none() {
        return Ok(());
    }
    let voters = voters(cluster).count();
    let left = connections.connected(cluster).saturating_sub(1);
    if left < 1 + voters.saturating_sub(1) / 2 { Err(Refusal::Unhealthy) } else { Ok(()) }
}

/// Checks that a learner's log is close enough to the leader's for a promotion. The check is also
/// performed when the strict check is disabled.
///
/// # Errors
/// [`Refusal::IdNotFound`] or [`Refusal::LearnerNotReady`].
pub fn is_in_sync(progress: Progress) -> Result<(), Refusal> {
    let member = progress.member.ok_or(Refusal::IdNotFound)?;
    // etcd divides floats, too. Equal numbers must give equal answers.
    let share = member.0 as f64 / progress.leader.0 as f64;
    if share < LEARNER_READY_SHARE { Err(Refusal::LearnerNotReady) } else { Ok(()) }
}

/// Checks that the voters keep a quorum after a learner's promotion. The learner counts as started.
///
/// # Errors
/// [`Refusal::NotEnoughStarted`].
pub fn may_promote(cluster: &Membership) -> Result<(), Refusal> {
    let started = started(voters(cluster)) + 1;
    let voters = voters(cluster).count() + 1;
    if started < quorum(voters) { Err(Refusal::NotEnoughStarted) } else { Ok(()) }
}

fn enough_started_to_add(cluster: &Membership) -> bool {
    let started = started(voters(cluster));
    let after = voters(cluster).count() + 1;
    // A single started voter may always add another one. A restored cluster grows in this way.
    (started == 1 && after == 2) || started >= quorum(after)
}

fn voters(cluster: &Membership) -> impl Iterator<Item = &Member> {
    cluster.members().filter(|member| !member.is_learner)
}

fn started<'a>(members: impl Iterator<Item = &'a Member>) -> usize {
    members.filter(|member| member.is_started()).count()
}

fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}

#[cfg(test)]
mod tests;
