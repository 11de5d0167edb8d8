//! Handles requests that only the leader can serve (semantics 7.5 to 7.8 and 8.5).
//!
//! The leader serves them locally. Any other member forwards them to the leader, retrying until the
//! request times out.

use std::future::Future;
use std::time::Duration;

use mainstay_grpc::{Status, errors};
use mainstay_member_runtime::{PeerCall, PeerCallError, PeerCallResponse};
use mainstay_membership::reconfigure::{self, LearnerLogProgress, ReconfigCheckError};
use mainstay_membership::{MembershipChange, MembershipChangeError};
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::{Index, LeaseId, MemberId};

use crate::api::IntoStatus;
use crate::authz::Authorized;
use crate::local_member::{LeaderOnlyResult, LocalMember};

/// Delay between attempts. etcd throttles lease renewals by the same interval.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The outcome of one attempt to forward a request to the leader.
enum ForwardOutcome<T> {
    Final(Result<T, Status>),
    /// The attempt failed, possibly because the peer is no longer the leader.
    Retry,
}

/// Renews a lease. Returns its TTL in seconds, or `None` if the lease does not exist.
pub(crate) async fn renew_lease(
    member: &LocalMember,
    request: &Authorized<pb::LeaseKeepAliveRequest>,
) -> Result<Option<i64>, Status> {
    let pb::LeaseKeepAliveRequest { id: lease } = **request;
    let peer_call = PeerCall::LeaseRenew { lease: LeaseId(lease) };
    let handle_reply = |response| match response {
        Ok(PeerCallResponse::LeaseRenewed(0)) => ForwardOutcome::Final(Ok(None)),
        Ok(PeerCallResponse::LeaseRenewed(ttl)) => ForwardOutcome::Final(Ok(Some(ttl))),
        Err(PeerCallError::Refused { status: 404, .. }) => ForwardOutcome::Final(Ok(None)),
        _ => ForwardOutcome::Retry,
    };

    forward_to_leader(member, || member.lease_renew(request), &peer_call, handle_reply).await
}

/// Returns the TTLs of a lease and, if requested, its keys. A TTL of -1 means that the lease does
/// not exist. The header is left empty.
pub(crate) async fn lease_time_to_live(
    member: &LocalMember,
    request: &Authorized<pb::LeaseTimeToLiveRequest>,
) -> Result<pb::LeaseTimeToLiveResponse, Status> {
    let pb::LeaseTimeToLiveRequest { id, keys: includes_keys } = **request;
    let not_found_response = || pb::LeaseTimeToLiveResponse { id, ttl: -1, ..Default::default() };
    let handle_reply = |response| match response {
        Ok(PeerCallResponse::LeaseTimes { ttl, granted: granted_ttl, keys }) => {
            let ttl_response =
                pb::LeaseTimeToLiveResponse { header: None, id, ttl, granted_ttl, keys };
            // Test the granted TTL, because the remaining TTL can also be -1 for an expired lease
            // that has not been revoked yet.
            ForwardOutcome::Final(Ok(if granted_ttl == 0 {
                not_found_response()
            } else {
                ttl_response
            }))
        }
        Err(PeerCallError::Refused { status: 404, .. }) => {
            ForwardOutcome::Final(Ok(not_found_response()))
        }
        _ => ForwardOutcome::Retry,
    };

    let peer_call = PeerCall::LeaseTimes { lease: LeaseId(id), keys: includes_keys };
    let serve_locally = || async {
        wait_until_applied(member).await?;
        member.lease_time_to_live(request).await
    };
    forward_to_leader(member, serve_locally, &peer_call, handle_reply).await
}

/// Waits until this member has applied all committed entries, so that a newly granted lease is
/// visible. Fails on a deposed leader that has not yet heard from its successor.
async fn wait_until_applied(member: &LocalMember) -> Result<(), Status> {
    member.read_barrier().await
}

/// Promotes a learner to a voter. Returns the members after the change.
pub(crate) async fn promote(
    member: &LocalMember,
    request: &Authorized<pb::MemberPromoteRequest>,
    token: Option<&str>,
) -> Result<Vec<mainstay_membership::Member>, Status> {
    let handle_reply = |response| match response {
        Ok(PeerCallResponse::Promoted(members)) => ForwardOutcome::Final(Ok(members)),
        Err(PeerCallError::Refused { status: 404, .. }) => {
            ForwardOutcome::Final(Err(errors::MEMBER_NOT_FOUND.status()))
        }
        Err(PeerCallError::Refused { status: 412, body }) => {
            let non_retryable_errors = [
                ReconfigCheckError::LearnerNotReady.to_string(),
                MembershipChangeError::NotLearner.to_string(),
            ];
            match non_retryable_errors.into_iter().find(|message| body.contains(message.as_str())) {
                Some(message) => ForwardOutcome::Final(Err(errors::status_from_message(message))),
                None => ForwardOutcome::Retry,
            }
        }
        _ => ForwardOutcome::Retry,
    };

    let pb::MemberPromoteRequest { id } = **request;
    let peer_call = PeerCall::Promote { member: MemberId(id), token: token.map(str::to_owned) };
    forward_to_leader(member, || promote_if_leader(member, request), &peer_call, handle_reply).await
}

/// Promotes a learner if this member is the leader.
///
/// # Errors
/// Fails if the learner is not eligible for promotion, or if the membership change fails.
pub(crate) async fn promote_if_leader(
    member: &LocalMember,
    request: &Authorized<pb::MemberPromoteRequest>,
) -> Result<LeaderOnlyResult<Vec<mainstay_membership::Member>>, Status> {
    let id = MemberId(request.id);
    let local_id = member.identity().member;
    if member.raft_status().leader == local_id {
        wait_until_applied(member).await?;
    }

    let match_indexes = member.match_indexes().await?;
    let find_match_index =
        |id| match_indexes.iter().find(|(member_id, _)| *member_id == id).map(|(_, index)| *index);
    let Some(leader_index) = find_match_index(local_id) else {
        return Ok(LeaderOnlyResult::NotLeader);
    };
    let progress = LearnerLogProgress { learner_index: find_match_index(id), leader_index };

    let eligibility = reconfigure::check_learner_in_sync(progress).and_then(|()| {
        if member.strict_reconfig() {
            reconfigure::check_can_promote(&member.membership())
        } else {
            Ok(())
        }
    });
    if let Err(refusal) = eligibility {
        log_refused_promotion(id, progress, refusal);
        member.stats().learners_not_promoted.inc(&refusal.to_string());
        return Err(refusal.into_status());
    }

    let result =
        member.change_membership(request.with_request(MembershipChange::Promote(id))).await;
    let members = result.inspect_err(|status| {
        member.stats().learners_not_promoted.inc(promotion_failure_label(member, id, status));
    })?;
    member.stats().learners_promoted.inc();
    Ok(LeaderOnlyResult::Done(members))
}

/// Returns the label for etcd's promotion failure metric, which uses the internal membership error
/// rather than the message sent to clients.
fn promotion_failure_label<'a>(member: &LocalMember, id: MemberId, status: &'a Status) -> &'a str {
    match &*status.message {
        message if message == errors::MEMBER_NOT_LEARNER.message => {
            "membership: can only promote a learner member"
        }
        message if message != errors::MEMBER_NOT_FOUND.message => message,
        _ if member.membership().is_removed(id) => "membership: ID removed",
        _ => "membership: ID not found",
    }
}

fn log_refused_promotion(id: MemberId, progress: LearnerLogProgress, refusal: ReconfigCheckError) {
    let match_index = progress.learner_index.unwrap_or(Index(0));
    tracing::warn!(
        "requested-member-promote-id" = %id,
        "member-match" = match_index.0,
        "leader-match" = progress.leader_index.0,
        error = %refusal,
        "rejecting member promote request"
    );
}

/// Calls `serve_locally` if this member is the leader, or else sends `peer_call` to the leader.
async fn forward_to_leader<T, F>(
    member: &LocalMember,
    mut serve_locally: impl FnMut() -> F,
    peer_call: &PeerCall,
    mut handle_reply: impl FnMut(Result<PeerCallResponse, PeerCallError>) -> ForwardOutcome<T>,
) -> Result<T, Status>
where
    F: Future<Output = Result<LeaderOnlyResult<T>, Status>>,
{
    let local_id = member.identity().member;
    let retry_loop = async {
        loop {
            let leader = member.raft_status().leader;
            if leader == local_id {
                if let LeaderOnlyResult::Done(response) = serve_locally().await? {
                    return Ok(response);
                }
            } else if leader != MemberId::NONE
                && let Some(response) = call_until_leader_changes(member, leader, peer_call).await
                && let ForwardOutcome::Final(result) = handle_reply(response)
            {
                return result;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    };

    match tokio::time::timeout(member.request_timeout(), retry_loop).await {
        Ok(result) => result,
        Err(_) if member.raft_status().leader == MemberId::NONE => Err(errors::NO_LEADER.status()),
        Err(_) => Err(errors::TIMEOUT.status()),
    }
}

/// Returns the response from `leader`, or `None` once another member has become the leader or no
/// leader is known. If a renewal kept waiting for an unresponsive former leader, the new leader
/// could expire the lease in the meantime.
async fn call_until_leader_changes(
    member: &LocalMember,
    leader: MemberId,
    peer_call: &PeerCall,
) -> Option<Result<PeerCallResponse, PeerCallError>> {
    let mut pending_response = std::pin::pin!(member.call_peer(leader, peer_call.clone()));
    // A promotion is never abandoned: it may already have taken effect, and a retry would then
    // fail.
    let is_idempotent = !matches!(peer_call, PeerCall::Promote { .. });

    loop {
        match tokio::time::timeout(RETRY_INTERVAL, &mut pending_response).await {
            // The response is lost if the transport shuts down.
            Ok(response) => return response.ok(),
            Err(_) if is_idempotent && member.raft_status().leader != leader => return None,
            Err(_) => {}
        }
    }
}
