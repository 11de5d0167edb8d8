//! Tests of every rule of the strict reconfiguration check.

use super::*;

/// The state of a member as seen by the local member, which has ID 1.
#[derive(Clone, Copy, PartialEq, Eq)]
enum MemberState {
    /// Connected for longer than `HEALTH_INTERVAL`.
    Healthy,
    /// Connected, but not yet for longer than `HEALTH_INTERVAL`.
    JustConnected,
    /// Started earlier, disconnected now.
    Disconnected,
    /// Never started.
    Unstarted,
    /// A connected learner.
    Learner,
}

use MemberState::{Disconnected, Healthy, JustConnected, Learner, Unstarted};

/// Returns a cluster of the members 1, 2, 3, and so on, in the given states. The returned function
/// gives the age of each connection.
fn build_cluster(states: &[MemberState]) -> (Membership, impl Fn(MemberId) -> Option<Duration>) {
    let members = states.iter().zip(1..).map(|(state, id)| Member {
        id: MemberId(id),
        peer_urls: vec![format!("http://m{id}:2380")],
        is_learner: *state == Learner,
        name: if *state == Unstarted { String::new() } else { format!("m{id}") },
        client_urls: vec![],
    });
    let membership = Membership::new(members);

    let states = states.to_vec();
    let connection_age = move |id: MemberId| match states.get(id.0 as usize - 1)? {
        // A member has no connection to itself.
        _ if id == LOCAL_ID => None,
        Healthy | Learner => Some(HEALTH_INTERVAL + Duration::from_millis(1)),
        JustConnected => Some(HEALTH_INTERVAL),
        Disconnected | Unstarted => None,
    };
    (membership, connection_age)
}

const LOCAL_ID: MemberId = MemberId(1);

fn new_member(is_learner: bool) -> Member {
    Member { id: MemberId(99), is_learner, ..Member::default() }
}

#[test]
fn member_add_requires_quorum_of_started_and_connected_voters() {
    use ReconfigCheckError::{NotEnoughStarted, Unhealthy};

    // Each case lists the existing members, then the results of adding a voter and a learner.
    for (states, expected_for_voter, expected_for_learner) in [
        (&[Healthy][..], Ok(()), Ok(())),
        // A single voter that has never published its attributes cannot add a voter.
        (&[Unstarted], Err(NotEnoughStarted), Ok(())),
        (&[Healthy, Healthy], Ok(()), Ok(())),
        // With three voters the quorum is two, so both existing voters must be connected.
        (&[Healthy, Disconnected], Err(Unhealthy), Err(Unhealthy)),
        (&[Healthy, JustConnected], Err(Unhealthy), Err(Unhealthy)),
        (&[Healthy, Unstarted], Err(NotEnoughStarted), Err(Unhealthy)),
        (&[Healthy, Healthy, Healthy], Ok(()), Ok(())),
        // After the addition the quorum is three of four.
        (&[Healthy, Healthy, Disconnected], Err(Unhealthy), Err(Unhealthy)),
        (&[Healthy, Healthy, Unstarted], Err(NotEnoughStarted), Err(Unhealthy)),
        (&[Healthy, Healthy, Healthy, Unstarted], Ok(()), Ok(())),
        (&[Healthy, Healthy, Healthy, Disconnected, Disconnected], Err(Unhealthy), Err(Unhealthy)),
        (&[Healthy, Healthy, Healthy, Healthy, Disconnected], Ok(()), Ok(())),
        // Learners are not voters, so this cluster has a single voter.
        (&[Healthy, Learner], Ok(()), Ok(())),
        (&[Healthy, Healthy, Learner], Ok(()), Ok(())),
        (&[Healthy, Disconnected, Learner], Err(Unhealthy), Err(Unhealthy)),
    ] {
        let (membership, connection_age) = build_cluster(states);
        let connections = PeerConnectivity { local_id: LOCAL_ID, connection_age: &connection_age };
        let label = format!("{} members", states.len());
        assert_eq!(
            check_can_add(&membership, &new_member(false), connections),
            expected_for_voter,
            "{label}, a voter"
        );
        assert_eq!(
            check_can_add(&membership, &new_member(true), connections),
            expected_for_learner,
            "{label}, a learner"
        );
    }
}

#[test]
fn member_remove_requires_quorum_of_started_and_connected_voters() {
    use ReconfigCheckError::{NotEnoughStarted, Unhealthy};

    for (states, id, expected) in [
        // The last voter cannot be removed.
        (&[Healthy][..], 1, Err(NotEnoughStarted)),
        (&[Healthy, Healthy], 2, Ok(())),
        (&[Healthy, Healthy], 1, Ok(())),
        (&[Healthy, Disconnected], 2, Ok(())),
        // Without member 1 no voter would be connected.
        (&[Healthy, Disconnected], 1, Err(Unhealthy)),
        (&[Healthy, Unstarted], 2, Ok(())),
        // Only a member that never started would remain.
        (&[Healthy, Unstarted], 1, Err(NotEnoughStarted)),
        (&[Healthy, Healthy, Healthy], 3, Ok(())),
        (&[Healthy, Healthy, Healthy], 1, Ok(())),
        // A disconnected member may be removed. A connected one may not while another is
        // disconnected.
        (&[Healthy, Healthy, Disconnected], 3, Ok(())),
        (&[Healthy, Healthy, Disconnected], 2, Err(Unhealthy)),
        (&[Healthy, Healthy, Disconnected], 1, Err(Unhealthy)),
        (&[Healthy, Healthy, JustConnected], 2, Err(Unhealthy)),
        // A member that has only just connected does not count as disconnected.
        (&[Healthy, Healthy, JustConnected], 3, Err(Unhealthy)),
        (&[Healthy, Healthy, Unstarted], 2, Err(NotEnoughStarted)),
        (&[Healthy, Healthy, Unstarted], 3, Ok(())),
        // Without a quorum of started voters no voter can be removed.
        (&[Healthy, Unstarted, Unstarted], 2, Err(NotEnoughStarted)),
        (&[Healthy, Healthy, Healthy, Disconnected, Disconnected], 4, Ok(())),
        (&[Healthy, Healthy, Healthy, Disconnected, Disconnected], 3, Err(Unhealthy)),
        (&[Healthy, Healthy, Healthy, Healthy, Disconnected], 4, Ok(())),
        // A learner can always be removed.
        (&[Healthy, Learner], 2, Ok(())),
        (&[Healthy, Disconnected, Disconnected, Learner], 4, Ok(())),
        // Removing an unknown member is rejected later, at apply time.
        (&[Healthy, Healthy, Healthy], 9, Ok(())),
        (&[Unstarted], 9, Err(NotEnoughStarted)),
    ] {
        let (membership, connection_age) = build_cluster(states);
        let age_if_known = |id: MemberId| if id.0 == 9 { None } else { connection_age(id) };
        let connections = PeerConnectivity { local_id: LOCAL_ID, connection_age: &age_if_known };
        let result = check_can_remove(&membership, MemberId(id), connections);
        assert_eq!(result, expected, "{id} of {}", states.len());
    }
}

#[test]
fn member_promote_requires_learner_with_90_percent_of_log() {
    let check_sync = |learner_index: Option<u64>, leader_index: u64| {
        check_learner_in_sync(LearnerLogProgress {
            learner_index: learner_index.map(Index),
            leader_index: Index(leader_index),
        })
    };

    assert_eq!(check_sync(None, 100), Err(ReconfigCheckError::IdNotFound));
    assert_eq!(check_sync(Some(0), 100), Err(ReconfigCheckError::LearnerNotReady));
    assert_eq!(check_sync(Some(89), 100), Err(ReconfigCheckError::LearnerNotReady));
    assert_eq!(check_sync(Some(90), 100), Ok(()));
    assert_eq!(check_sync(Some(100), 100), Ok(()));
    // Large numbers are compared as floats, as in etcd.
    assert_eq!(check_sync(Some(u64::MAX - 1), u64::MAX), Ok(()));
}

#[test]
fn member_promote_requires_quorum_of_started_voters() {
    for (states, expected) in [
        (&[Healthy, Learner][..], Ok(())),
        (&[Unstarted, Learner], Err(ReconfigCheckError::NotEnoughStarted)),
        (&[Healthy, Unstarted, Learner], Ok(())),
        (&[Healthy, Healthy, Learner], Ok(())),
        (&[Healthy, Unstarted, Unstarted, Learner], Err(ReconfigCheckError::NotEnoughStarted)),
        (&[Healthy, Disconnected, Unstarted, Learner], Ok(())),
    ] {
        let (membership, _) = build_cluster(states);
        assert_eq!(check_can_promote(&membership), expected, "{} members", states.len());
    }
}

#[test]
fn reconfig_check_error_messages_match_etcd() {
    for (error, message) in [
        (
            ReconfigCheckError::NotEnoughStarted,
            "etcdserver: re-configuration failed due to not enough started members",
        ),
        (ReconfigCheckError::Unhealthy, "etcdserver: unhealthy cluster"),
        (ReconfigCheckError::IdNotFound, "membership: ID not found"),
        (
            ReconfigCheckError::LearnerNotReady,
            "etcdserver: can only promote a learner member which is in sync with leader",
        ),
    ] {
        assert_eq!(error.to_string(), message);
    }
}
