//! Tests of terms, voting and timeouts (raft.md 4 to 6).

use std::collections::BTreeSet;

use bytes::Bytes;
use mainstay_raft::MessageKind::{
    App, AppResp, ForgetLeader, Heartbeat, PreVote, PreVoteResp, Prop, ReadIndex, ReadIndexResp,
    Snap, TimeoutNow, Vote, VoteResp,
};
use mainstay_raft::{
    ConfChange, ConfChangeKind, Entry, Message, MessageKind, Raft, RaftConfig, Role, StepError,
};
use mainstay_types::{Index, MemberId, Term};

use crate::cluster::Cluster;
use crate::member::{
    LOCAL_ID, PEER_2, PEER_3, drain_messages, enumerate_logs, last_position, message_from,
    new_follower, new_follower_with_config, step_and_take_response,
};

const ROLES: [Role; 4] = [Role::Follower, Role::PreCandidate, Role::Candidate, Role::Leader];
const TERM: u64 = 6;

/// Creates a member that has `role` in `TERM`. A follower follows `PEER_2`.
fn new_member(role: Role, config: RaftConfig) -> Raft {
    let mut raft = new_follower_with_config(config, TERM - 1, &[]);
    let timeout_now = message_from(PEER_2, TimeoutNow, TERM - 1);
    let messages = match role {
        Role::Follower => vec![message_from(PEER_2, Heartbeat, TERM)],
        Role::PreCandidate => vec![Message { reject: true, term: Term(TERM), ..timeout_now }],
        Role::Candidate => vec![timeout_now],
        Role::Leader => vec![timeout_now, message_from(PEER_2, VoteResp, TERM)],
    };
    for message in messages {
        raft.step(message).expect("the input is valid");
        drain_messages(&mut raft);
    }

    assert_eq!((raft.role(), raft.status().term), (role, Term(TERM)));
    raft
}

/// Returns every role with every combination of `pre_vote` and `check_quorum`.
fn enumerate_setups() -> Vec<(Role, RaftConfig)> {
    let mut setups = Vec::new();
    for pre_vote in [false, true] {
        for check_quorum in [false, true] {
            let config = RaftConfig { pre_vote, check_quorum, ..RaftConfig::new(LOCAL_ID) };
            setups.extend(ROLES.map(|role| (role, config.clone())));
        }
    }
    setups
}

fn kinds_with_term() -> impl Iterator<Item = MessageKind> {
    MessageKind::ALL
        .into_iter()
        .filter(|kind| !kind.is_local() && !matches!(kind, Prop | ReadIndex))
}

/// Builds a well-formed message from `PEER_3`. A request for a vote has an up-to-date log.
fn build_message(kind: MessageKind, term: u64) -> Message {
    let message = message_from(PEER_3, kind, term);
    let entry = Entry { data: Bytes::from_static(&[7; 8]), ..Entry::default() };
    match kind {
        PreVote | Vote => Message { log_term: Term(TERM), index: Index(1), ..message },
        Snap => Message { snapshot: Some(Box::default()), ..message },
        Prop | ReadIndex | ReadIndexResp => Message { entries: vec![entry], ..message },
        _ => message,
    }
}

#[test]
fn message_of_older_term_at_most_gets_told_current_term() {
    for (role, config) in enumerate_setups() {
        for kind in kinds_with_term() {
            let mut raft = new_member(role, config.clone());
            let old_status = raft.status();
            raft.step(build_message(kind, TERM - 1)).expect("the input is valid");

            let response = Message { to: PEER_3, ..message_from(LOCAL_ID, AppResp, TERM) };
            let expected = match kind {
                App | Heartbeat if config.pre_vote || config.check_quorum => vec![response],
                PreVote => vec![Message { kind: PreVoteResp, reject: true, ..response }],
                _ => Vec::new(),
            };
            assert_eq!(drain_messages(&mut raft), expected, "{role} {kind:?}");
            assert_eq!(raft.status(), old_status, "{kind:?}");
        }
    }
}

#[test]
fn newer_term_is_adopted_unless_tentative_or_disruptive() {
    const NEW_TERM: u64 = TERM + 3;

    for (role, config) in enumerate_setups() {
        for kind in kinds_with_term() {
            let mut raft = new_member(role, config.clone());
            let old_status = raft.status();
            let has_leader_lease = config.check_quorum && old_status.leader.is_some();
            raft.step(build_message(kind, NEW_TERM)).expect("the input is valid");

            let expected = match kind {
                PreVoteResp if role == Role::PreCandidate => (Role::Candidate, TERM + 1, None),
                PreVote | PreVoteResp => (role, TERM, old_status.leader),
                Vote if has_leader_lease => (role, TERM, old_status.leader),
                App | Heartbeat | Snap => (Role::Follower, NEW_TERM, Some(PEER_3)),
                TimeoutNow => (Role::Candidate, NEW_TERM + 1, None),
                _ => (Role::Follower, NEW_TERM, None),
            };
            let status = raft.status();
            assert_eq!((status.role, status.term.0, status.leader), expected, "{role} {kind:?}");

            if matches!(kind, PreVote | Vote) {
                let response = drain_messages(&mut raft).pop();
                let expected = (!has_leader_lease).then_some((Term(NEW_TERM), false));
                assert_eq!(response.map(|response| (response.term, response.reject)), expected);
            }
        }

        let mut raft = new_member(role, config);
        raft.step(Message { reject: true, ..build_message(PreVoteResp, NEW_TERM) })
            .expect("the input is valid");
        assert_eq!((raft.role(), raft.status().term.0), (Role::Follower, NEW_TERM));
        assert_eq!(raft.status().vote, MemberId::NONE);
    }
}

#[test]
fn forwarded_read_is_handled_whatever_its_term() {
    for (role, config) in enumerate_setups() {
        let run = |term| {
            let mut raft = new_member(role, config.clone());
            let result = raft.step(build_message(ReadIndex, term));
            (result, drain_messages(&mut raft), raft.status())
        };
        assert_eq!(run(TERM - 1), run(0));
        assert_eq!(run(TERM + 1), run(0));
    }
}

#[test]
fn bound_proposal_is_dropped_by_all_but_leader_of_its_term() {
    for (role, config) in enumerate_setups() {
        for term in [TERM - 1, TERM, TERM + 1] {
            let mut raft = new_member(role, config.clone());
            let old_status = raft.status();
            raft.step(build_message(Prop, term)).expect("the input is valid");

            if old_status.role == Role::Leader && term == TERM {
                assert_eq!(raft.status().last, old_status.last.next());
            } else {
                assert_eq!(drain_messages(&mut raft), []);
                assert_eq!(raft.status(), old_status);
            }
        }
    }
}

#[test]
fn leader_accepts_bound_proposal_as_previous_release_sends_it() {
    for (role, config) in enumerate_setups() {
        let mut raft = new_member(role, config);
        let old_status = raft.status();
        let mut proposal = build_message(Prop, TERM);
        proposal.commit = Index(u64::MAX);
        raft.step(proposal).expect("the commit index of a proposal is not checked");

        assert_eq!(raft.status().last > old_status.last, old_status.role == Role::Leader);
        assert_eq!(raft.status().commit, old_status.commit);
    }
}

#[test]
fn leader_message_of_current_term_is_followed_unless_another_leader_is_known() {
    for (role, config) in enumerate_setups() {
        for kind in [App, Heartbeat, Snap] {
            let mut raft = new_member(role, config.clone());
            let old_status = raft.status();
            let result = raft.step(build_message(kind, TERM));

            if let Some(leader) = old_status.leader {
                assert_eq!(result, Err(StepError::TwoLeaders(PEER_3, Term(TERM), leader)));
                assert_eq!(raft.status(), old_status);
            } else {
                assert_eq!(result, Ok(()));
                assert_eq!((raft.role(), raft.leader()), (Role::Follower, Some(PEER_3)));
                assert_eq!(raft.status().vote, old_status.vote);
            }
        }
    }
}

#[test]
fn voter_or_learner_votes_for_one_candidate_per_term() {
    for kind in [ConfChangeKind::AddNode, ConfChangeKind::AddLearnerNode] {
        let mut raft = new_follower(1, &[]);
        raft.apply_conf_change(ConfChange { kind, node: LOCAL_ID, ..ConfChange::default() })
            .expect("the input is valid");

        for (term, first, second) in [(2, PEER_2, PEER_3), (3, PEER_3, PEER_2)] {
            for from in [first, second, first] {
                let response = step_and_take_response(&mut raft, message_from(from, Vote, term));
                assert_eq!(response.reject, from == second);
                assert_eq!(raft.status().vote, first);
            }
        }
    }
}

#[test]
fn vote_is_refused_exactly_if_candidate_log_is_outdated() {
    for voter_log in enumerate_logs() {
        for candidate_log in enumerate_logs() {
            let position = last_position(&candidate_log);
            let is_outdated =
                (candidate_log.last(), candidate_log.len()) < (voter_log.last(), voter_log.len());

            for kind in [PreVote, Vote] {
                let mut raft = new_follower(3, &voter_log);
                let old_state = raft.hard_state();
                let request = Message {
                    log_term: Term(position.term),
                    index: Index(position.index),
                    ..message_from(PEER_2, kind, 4)
                };

                let response = step_and_take_response(&mut raft, request);
                assert_eq!(response.reject, is_outdated, "{voter_log:?} {candidate_log:?}");
                assert_eq!(raft.hard_state() == old_state, kind == PreVote);
            }
        }
    }
}

#[test]
fn majority_of_first_responses_decides_pre_vote_and_election() {
    for (kind, winning_role) in [(PreVoteResp, Role::Candidate), (VoteResp, Role::Leader)] {
        for grant_bits in 0u32..32 {
            let mut cluster = Cluster::new(6, 6, |config| config.pre_vote = kind == PreVoteResp);
            let raft = cluster.raft(1);
            raft.campaign();
            drain_messages(raft);
            let refusal_term = raft.status().term.0;

            for bit in 0..5 {
                let is_refused = grant_bits & (1 << bit) == 0;
                for reject in [is_refused, !is_refused] {
                    let term = if reject { refusal_term } else { 2 };
                    let response = message_from(MemberId(bit + 2), kind, term);
                    raft.step(Message { reject, ..response }).expect("the input is valid");
                }
            }

            let expected = if grant_bits.count_ones() >= 3 { winning_role } else { Role::Follower };
            assert_eq!(raft.role(), expected, "{kind:?} {grant_bits:b}");
        }
    }
}

#[test]
fn leader_lease_lasts_for_election_tick_and_never_blocks_transfer() {
    for tick_count in 0..=10 {
        for context in ["", "CampaignTransfer"] {
            let mut raft = new_member(Role::Follower, RaftConfig::new(LOCAL_ID));
            for _ in 0..tick_count {
                raft.tick();
            }

            raft.step(Message { context: context.into(), ..build_message(Vote, TERM + 1) })
                .expect("the input is valid");
            assert_eq!(raft.status().vote == PEER_3, tick_count == 10 || !context.is_empty());
        }
    }
}

#[test]
fn forget_leader_affects_only_follower_and_ends_leader_lease() {
    for (role, config) in enumerate_setups() {
        let has_leader_lease = role == Role::Leader && config.check_quorum;
        let mut raft = new_member(role, config);
        let mut expected = raft.status();
        if role == Role::Follower {
            expected.leader = None;
        }

        raft.step(build_message(ForgetLeader, TERM)).expect("the input is valid");
        assert_eq!(raft.status(), expected);

        raft.step(build_message(PreVote, TERM + 1)).expect("the input is valid");
        assert_eq!(drain_messages(&mut raft).is_empty(), has_leader_lease);
    }
}

#[test]
fn leader_steps_down_after_whole_interval_without_active_quorum() {
    for check_quorum in [false, true] {
        for silent_ids in [&[4][..], &[3, 4]] {
            let mut cluster =
                Cluster::new(4, 4, |config| config.check_quorum = check_quorum).with_leader(1);

            // All peers were active at the start of the first interval.
            for _ in 0..20 {
                assert_eq!(cluster.raft(1).role(), Role::Leader);
                cluster.raft(1).tick();
                cluster.settle_without(silent_ids);
            }
            assert_eq!(cluster.raft(1).leader().is_none(), check_quorum && silent_ids.len() == 2);
            assert_eq!(cluster.raft(1).status().term, Term(2));
        }
    }
}

#[test]
fn election_timeouts_cover_exactly_their_range() {
    for (pre_vote, retry_elections_early, range) in
        [(false, false, 7..=13), (true, false, 8..=11), (true, true, 8..=9)]
    {
        let mut timeouts = BTreeSet::new();
        for seed in 0..200 {
            let config = RaftConfig {
                pre_vote,
                retry_elections_early,
                seed,
                election_tick: 7,
                ..RaftConfig::new(LOCAL_ID)
            };
            let mut raft = new_follower_with_config(config, 1, &[]);
            let timeout = raft.election_timeout();
            for _ in 0..timeout {
                assert_eq!(raft.role(), Role::Follower);
                raft.tick();
            }

            assert_eq!(raft.role(), if pre_vote { Role::PreCandidate } else { Role::Candidate });
            timeouts.insert(timeout);
        }
        assert_eq!(timeouts, range.collect());
    }
}
