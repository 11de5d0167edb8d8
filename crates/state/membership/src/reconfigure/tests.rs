//! Tests of every rule of the strict reconfiguration check.

use super::*;

/// The state of a member, as known to the checking member (1).
#[derive(Clone, Copy, PartialEq, Eq)]
enum MemberState {
    /// Connected for long enough.
    Long,
    /// Connected, but not for long enough.
    Short,
    /// Started earlier, disconnected now.
    Disconnected,
    /// Never started.
    New,
    /// A connected learner.
    Learner,
}

use MemberState::{Disconnected, Learner, Long, New, Short};

/// Returns a cluster of the members 1, 2, 3, and so on, in the given states. The returned function
/// gives the age of each connection.
fn cluster(seen: &[MemberState]) -> (Membership, impl Fn(MemberId) -> Option<Duration>) {
    let members = seen.iter().zip(1..).map(|(seen, id)| Member {
        id: MemberId(id),
        peer_urls: vec![format!("http://m{id}:2380")],
        is_learner: *seen == Learner,
        name: if *seen == New { String::new() } else { format!("m{id}") },
        client_urls: vec![],
    });
    let membership = Membership::new(members);
    let seen = seen.to_vec();
    let connected = move |id: MemberId| match seen.get(id.0 as usize - 1)? {
        // A member has no connection to itself.
        _ if id == ME => None,
        Long | Learner => Some(HEALTH_INTERVAL + Duration::from_millis(1)),
        Short => Some(HEALTH_INTERVAL),
        Disconnected | New => None,
    };
    (membership, connected)
}

const ME: MemberId = MemberId(1);

fn new_member(is_learner: bool) -> Member {
    Member { id: MemberId(99), is_learner, ..Member::default() }
}

#[test]
fn additions_need_started_and_connected_voters() {
    use Refusal::{NotEnoughStarted, Unhealthy};
    // The existing members, then the responses for a new voter and for a new learner.
    for (seen, voter, learner) in [
        (&[Long][..], Ok(()), Ok(())),
        // A single voter that has never published its attributes cannot add a voter.
        (&[New], Err(NotEnoughStarted), Ok(())),
        (&[Long, Long], Ok(()), Ok(())),
        // With three voters the quorum is two, so both existing voters must be connected.
        (&[Long, Disconnected], Err(Unhealthy), Err(Unhealthy)),
        (&[Long, Short], Err(Unhealthy), Err(Unhealthy)),
        (&[Long, New], Err(NotEnoughStarted), Err(Unhealthy)),
        (&[Long, Long, Long], Ok(()), Ok(())),
        // After the addition the quorum is three of four.
        (&[Long, Long, Disconnected], Err(Unhealthy), Err(Unhealthy)),
        (&[Long, Long, New], Err(NotEnoughStarted), Err(Unhealthy)),
        (&[Long, Long, Long, New], Ok(()), Ok(())),
        (&[Long, Long, Long, Disconnected, Disconnected], Err(Unhealthy), Err(Unhealthy)),
        (&[Long, Long, Long, Long, Disconnected], Ok(()), Ok(())),
        // Learners are not voters, so this cluster has a single voter.
        (&[Long, Learner], Ok(()), Ok(())),
        (&[Long, Long, Learner], Ok(()), Ok(())),
        (&[Long, Disconnected, Learner], Err(Unhealthy), Err(Unhealthy)),
    ] {
        let (membership, connected_for) = cluster(seen);
        let sight = Connections { me: ME, connected_for: &connected_for };
        let text = format!("{} members", seen.len());
        assert_eq!(may_add(&membership, &new_member(false), sight), voter, "{text}, a voter");
        assert_eq!(may_add(&membership, &new_member(true), sight), learner, "{text}, a learner");
    }
}

#[test]
fn removals_need_started_and_connected_voters() {
    use Refusal::{NotEnoughStarted, Unhealthy};
    for (seen, id, answer) in [
        // The last voter cannot be removed.
        (&[Long][..], 1, Err(NotEnoughStarted)),
        (&[Long, Long], 2, Ok(())),
        (&[Long, Long], 1, Ok(())),
        (&[Long, Disconnected], 2, Ok(())),
        // Without member 1 no voter would be connected.
        (&[Long, Disconnected], 1, Err(Unhealthy)),
        (&[Long, New], 2, Ok(())),
        // Only a member that never started would remain.
        (&[Long, New], 1, Err(NotEnoughStarted)),
        (&[Long, Long, Long], 3, Ok(())),
        (&[Long, Long, Long], 1, Ok(())),
        // A disconnected member may be removed. A connected one may not while another is
        // disconnected.
        (&[Long, Long, Disconnected], 3, Ok(())),
        (&[Long, Long, Disconnected], 2, Err(Unhealthy)),
        (&[Long, Long, Disconnected], 1, Err(Unhealthy)),
        (&[Long, Long, Short], 2, Err(Unhealthy)),
        // A short connection does not count as disconnected.
        (&[Long, Long, Short], 3, Err(Unhealthy)),
        (&[Long, Long, New], 2, Err(NotEnoughStarted)),
        (&[Long, Long, New], 3, Ok(())),
        // Without a quorum of started voters no voter can be removed.
        (&[Long, New, New], 2, Err(NotEnoughStarted)),
        (&[Long, Long, Long, Disconnected, Disconnected], 4, Ok(())),
        (&[Long, Long, Long, Disconnected, Disconnected], 3, Err(Unhealthy)),
        (&[Long, Long, Long, Long, Disconnected], 4, Ok(())),
        // A learner can always be removed.
        (&[Long, Learner], 2, Ok(())),
        (&[Long, Disconnected, Disconnected, Learner], 4, Ok(())),
        // The removal of an unknown member is refused at apply.
        (&[Long, Long, Long], 9, Ok(())),
        (&[New], 9, Err(NotEnoughStarted)),
    ] {
        let (membership, connected_for) = cluster(seen);
        let connected = |id: MemberId| if id.0 == 9 { None } else { connected_for(id) };
        let sight = Connections { me: ME, connected_for: &connected };
        let removed = may_remove(&membership, MemberId(id), sight);
        assert_eq!(removed, answer, "{id} of {}", seen.len());
    }
}

#[test]
fn promotions_need_a_caught_up_learner_and_started_voters() {
    let sync = |member: Option<u64>, leader: u64| {
        is_in_sync(Progress { member: member.map(Index), leader: Index(leader) })
    };
    assert_eq!(sync(None, 100), Err(Refusal::IdNotFound));
    assert_eq!(sync(Some(0), 100), Err(Refusal::LearnerNotReady));
    assert_eq!(sync(Some(89), 100), Err(Refusal::LearnerNotReady));
    assert_eq!(sync(Some(90), 100), Ok(()));
    assert_eq!(sync(Some(100), 100), Ok(()));
    // Large numbers are compared as floats, as in etcd.
    assert_eq!(sync(Some(u64::MAX - 1), u64::MAX), Ok(()));
    for (seen, answer) in [
        (&[Long, Learner][..], Ok(())),
        (&[New, Learner], Err(Refusal::NotEnoughStarted)),
        (&[Long, New, Learner], Ok(())),
        (&[Long, Long, Learner], Ok(())),
        (&[Long, New, New, Learner], Err(Refusal::NotEnoughStarted)),
        (&[Long, Disconnected, New, Learner], Ok(())),
    ] {
        assert_eq!(may_promote(&cluster(seen).0), answer, "{} members", seen.len());
    }
}

#[test]
fn refusals_say_what_etcd_says() {
    for (refusal, text) in [
        (
            Refusal::NotEnoughStarted,
            "etcdserver: re-configuration failed due to not enough started members",
        ),
        (Refusal::Unhealthy, "etcdserver: unhealthy cluster"),
        (Refusal::IdNotFound, "membership: ID not found"),
        (
            Refusal::LearnerNotReady,
            "etcdserver: can only promote a learner member which is in sync with leader",
        ),
    ] {
        assert_eq!(refusal.to_string(), text);
    }
}
