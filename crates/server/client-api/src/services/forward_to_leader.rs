//! Serves requests that only the leader can answer (semantics 7.5 to 7.8 and 8.5).
//!
//! If this member leads, it answers itself. Otherwise it asks the leader, and retries until the
//! request timeout.

use std::future::Future;
use std::time::Duration;

use mainstay_grpc::{Status, errors};
use mainstay_member_runtime::{CallError, PeerAnswer, PeerCall};
use mainstay_membership::reconfigure::{self, Progress, Refusal};
use mainstay_membership::{Change, ValidateError};
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::{Index, LeaseId, MemberId};

use crate::api::IntoStatus;
use crate::authz::Authorized;
use crate::member::{IfLeader, MemberApi};

/// Pause between two attempts. etcd throttles lease renewals by the same interval.
const PAUSE: Duration = Duration::from_millis(50);

/// Reaction to a response from the leader.
enum LeaderReply<T> {
    Final(Result<T, Status>),
    /// No result. The asked member may have lost the leadership, so the request is repeated.
    Retry,
}

/// Renews a lease. Returns its TTL in seconds, or `None` if the lease does not exist.
pub(crate) async fn renew_lease<M: MemberApi>(
    member: &M,
    request: &Authorized<pb::LeaseKeepAliveRequest>,
) -> Result<Option<i64>, Status> {
    let lease = request.id;
    let question = PeerCall::LeaseRenew { lease: LeaseId(lease) };
    let handle_reply = |answer| match answer {
        Ok(PeerAnswer::LeaseRenewed(0)) => LeaderReply::Final(Ok(None)),
        Ok(PeerAnswer::LeaseRenewed(ttl)) => LeaderReply::Final(Ok(Some(ttl))),
        Err(CallError::Refused { status: 404, .. }) => LeaderReply::Final(Ok(None)),
        _ => LeaderReply::Retry,
    };
    forward_to_leader(member, || member.lease_renew(request), &question, handle_reply).await
}

/// Returns the times of a lease, and its keys if the request wants them. A TTL of -1 means that the
/// lease does not exist. The header is left empty.
pub(crate) async fn lease_times<M: MemberApi>(
    member: &M,
    request: &Authorized<pb::LeaseTimeToLiveRequest>,
) -> Result<pb::LeaseTimeToLiveResponse, Status> {
    let id = request.id;
    let keys = request.keys;
    let missing = || pb::LeaseTimeToLiveResponse { id, ttl: -1, ..Default::default() };
    let handle_reply = |answer| match answer {
        Ok(PeerAnswer::LeaseTimes { ttl, granted, keys }) => {
            let times =
                pb::LeaseTimeToLiveResponse { header: None, id, ttl, granted_ttl: granted, keys };
            // The granted TTL decides, because the remaining time can be -1 too, for a lease that
            // waits for its revocation.
            LeaderReply::Final(Ok(if granted == 0 { missing() } else { times }))
        }
        Err(CallError::Refused { status: 404, .. }) => LeaderReply::Final(Ok(missing())),
        _ => LeaderReply::Retry,
    };
    let question = PeerCall::LeaseTimes { lease: LeaseId(id), keys };
    let here = || async {
        wait_until_applied(member).await?;
        member.lease_time_to_live(request).await
    };
    forward_to_leader(member, here, &question, handle_reply).await
}

/// Waits until this member has applied all entries that are committed now. A deposed leader that
/// does not know of its successor fails here. A lease that is just being granted becomes visible.
async fn wait_until_applied<M: MemberApi>(member: &M) -> Result<(), Status> {
    member.linearizable().await
}

/// Promotes a learner to a voter. Returns the members after the change.
pub(crate) async fn promote<M: MemberApi>(
    member: &M,
    request: &Authorized<pb::MemberPromoteRequest>,
    token: Option<&str>,
) -> Result<Vec<mainstay_membership::Member>, Status> {
    let handle_reply = |answer| match answer {
        Ok(PeerAnswer::Promoted(members)) => LeaderReply::Final(Ok(members)),
        Err(CallError::Refused { status: 404, .. }) => {
            LeaderReply::Final(Err(errors::MEMBER_NOT_FOUND.status()))
        }
        Err(CallError::Refused { status: 412, body }) => {
            let known =
                [Refusal::LearnerNotReady.to_string(), ValidateError::NotLearner.to_string()];
            match known.into_iter().find(|text| body.contains(text.as_str())) {
                Some(text) => LeaderReply::Final(Err(errors::from_text(text))),
                None => LeaderReply::Retry,
            }
        }
        _ => LeaderReply::Retry,
    };
    let question =
        PeerCall::Promote { member: MemberId(request.id), token: token.map(str::to_owned) };
    forward_to_leader(member, || promote_if_leader(member, request), &question, handle_reply).await
}

/// Promotes a learner if this member leads.
///
/// # Errors
/// The reason why the learner may not be promoted, or why the change failed.
pub(crate) async fn promote_if_leader<M: MemberApi>(
    member: &M,
    request: &Authorized<pb::MemberPromoteRequest>,
) -> Result<IfLeader<Vec<mainstay_membership::Member>>, Status> {
    let id = MemberId(request.id);
    let own = member.identity().member;
    if member.raft_status().leader == own {
        wait_until_applied(member).await?;
    }
    let logs = member.progress().await?;
    let of = |id| logs.iter().find(|(of, _)| *of == id).map(|(_, index)| *index);
    let Some(leader) = of(own) else { return Ok(IfLeader::NotLeader) };
    let progress = Progress { member: of(id), leader };
    let allowed = reconfigure::is_in_sync(progress).and_then(|()| {
        if member.strict_reconfig() {
            reconfigure::may_promote(&member.membership())
        } else {
            Ok(())
        }
    });
    if let Err(refusal) = allowed {
        log_refused_promotion(id, progress, refusal);
        member.stats().learners_not_promoted.inc(&refusal.to_string());
        return Err(refusal.into_status());
    }
    let changed = member.change_membership(request.map(Change::Promote(id))).await;
    let members = changed.inspect_err(|status| {
        member.stats().learners_not_promoted.inc(promotion_failure_label(member, id, status));
    })?;
    member.stats().learners_promoted.inc();
    Ok(IfLeader::Done(members))
}

/// Returns the label for etcd's metric, which has the membership's own error text instead of the
/// one for clients.
fn promotion_failure_label<'a, M: MemberApi>(
    member: &M,
    id: MemberId,
    status: &'a Status,
) -> &'a str {
    match &*status.message {
        text if text == errors::MEMBER_NOT_LEARNER.text => {
            "membership: can only promote a learner member"
        }
        text if text != errors::MEMBER_NOT_FOUND.text => text,
        _ if member.membership().is_removed(id) => "membership: ID removed",
        _ => "membership: ID not found",
    }
}

fn log_refused_promotion(id: MemberId, progress: Progress, refusal: Refusal) {
    let at = progress.member.unwrap_or(Index(0));
    tracing::warn!(
        "requested-member-promote-id" = %id,
        "member-match" = at.0,
        "leader-match" = progress.leader.0,
        error = %refusal,
        "rejecting member promote request"
    );
}

/// Calls `here` while this member leads, and otherwise sends `question` to the leader.
async fn forward_to_leader<M, T, F>(
    member: &M,
    mut here: impl FnMut() -> F,
    question: &PeerCall,
    mut handle_reply: impl FnMut(Result<PeerAnswer, CallError>) -> LeaderReply<T>,
) -> Result<T, Status>
where
    M: MemberApi,
    F: Future<Output = Result<IfLeader<T>, Status>>,
{
    let own = member.identity().member;
    let asking = async {
        loop {
            let leader = member.raft_status().leader;
            if leader == own {
                if let IfLeader::Done(answer) = here().await? {
                    return Ok(answer);
                }
            } else if leader != MemberId::NONE
                && let Some(answer) = ask_while_leading(member, leader, question).await
                && let LeaderReply::Final(result) = handle_reply(answer)
            {
                return result;
            }
            tokio::time::sleep(PAUSE).await;
        }
    };
    match tokio::time::timeout(member.settings().request_timeout, asking).await {
        Ok(result) => result,
        Err(_) if member.raft_status().leader == MemberId::NONE => Err(errors::NO_LEADER.status()),
        Err(_) => Err(errors::TIMEOUT.status()),
    }
}

/// Returns the response of `leader`, or `None` once this member knows of another leader or of none.
/// A leader that hangs would not answer before its successor has ended a short lease.
async fn ask_while_leading<M: MemberApi>(
    member: &M,
    leader: MemberId,
    question: &PeerCall,
) -> Option<Result<PeerAnswer, CallError>> {
    let mut answer = std::pin::pin!(member.call(leader, question.clone()));
    // A promotion may have taken effect, and its repetition would fail.
    let is_repeatable = !matches!(question, PeerCall::Promote { .. });
    loop {
        match tokio::time::timeout(PAUSE, &mut answer).await {
            // The response is lost if the transport shuts down.
            Ok(answer) => return answer.ok(),
            Err(_) if is_repeatable && member.raft_status().leader != leader => return None,
            Err(_) => {}
        }
    }
}
