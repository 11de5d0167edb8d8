//! Summary of a request for the audit log, without values and secrets.
//!
//! One exhaustive match lists every call, so that a new call does not compile until its summary is
//! defined.

use bytes::Bytes;
use mainstay_apply::nested;
use mainstay_audit::RequestSummary;
use mainstay_grpc::method::Rpc;
use mainstay_proto::{Message, etcdserverpb as pb, mainstaypb, v3electionpb, v3lockpb};
use pb::request_op::Request as Op;

/// Returns the summary of a request, or an empty one if the request cannot be decoded.
pub(super) fn summarize(rpc: Rpc, request: Bytes) -> RequestSummary {
    let mut summary = RequestSummary::default();
    // A request that cannot be decoded was refused, and the record contains that error.
    let _ = fill_summary(&mut summary, rpc, request);
    summary
}

type SummaryResult = Result<(), mainstay_proto::prost::DecodeError>;

fn fill_summary(summary: &mut RequestSummary, rpc: Rpc, request: Bytes) -> SummaryResult {
    match rpc {
        Rpc::Range
        | Rpc::RangeStream
        | Rpc::Put
        | Rpc::DeleteRange
        | Rpc::Txn
        | Rpc::Compact
        | Rpc::Watch => summarize_kv_request(summary, rpc, request),
        Rpc::LeaseGrant
        | Rpc::LeaseRevoke
        | Rpc::LeaseKeepAlive
        | Rpc::LeaseTimeToLive
        | Rpc::LeaseLeases => summarize_lease_request(summary, rpc, request),
        Rpc::MemberAdd
        | Rpc::MemberRemove
        | Rpc::MemberUpdate
        | Rpc::MemberList
        | Rpc::MemberPromote
        | Rpc::MoveLeader
        | Rpc::Alarm
        | Rpc::HashKv
        | Rpc::Downgrade => summarize_cluster_request(summary, rpc, request),
        Rpc::Authenticate
        | Rpc::UserAdd
        | Rpc::UserGet
        | Rpc::UserDelete
        | Rpc::UserChangePassword
        | Rpc::UserGrantRole
        | Rpc::UserRevokeRole => summarize_user_request(summary, rpc, request),
        Rpc::RoleAdd
        | Rpc::RoleGet
        | Rpc::RoleDelete
        | Rpc::RoleGrantPermission
        | Rpc::RoleRevokePermission => summarize_role_request(summary, rpc, request),
        Rpc::Lock
        | Rpc::Unlock
        | Rpc::Campaign
        | Rpc::Proclaim
        | Rpc::Leader
        | Rpc::Observe
        | Rpc::Resign => summarize_lock_or_election_request(summary, rpc, request),
        Rpc::Usage | Rpc::Keys | Rpc::History | Rpc::ChangeSettings => {
            summarize_insight_request(summary, rpc, request)
        }
        // Requests without fields of interest.
        Rpc::Writers
        | Rpc::Activity
        | Rpc::Watchers
        | Rpc::LeaseGroups
        | Rpc::Status
        | Rpc::Defragment
        | Rpc::Hash
        | Rpc::Snapshot
        | Rpc::AuthEnable
        | Rpc::AuthDisable
        | Rpc::AuthStatus
        | Rpc::UserList
        | Rpc::RoleList
        | Rpc::HealthCheck
        | Rpc::HealthWatch
        | Rpc::HealthList
        | Rpc::UpgradeStatus
        | Rpc::UpgradeFinalize => Ok(()),
    }
}

fn decode_request<T: Message + Default>(
    request: Bytes,
) -> Result<T, mainstay_proto::prost::DecodeError> {
    T::decode(request)
}

/// The transaction branch that contains an operation, if any. Both branches are recorded, because
/// the audit log does not know which one was executed.
#[derive(Clone, Copy)]
enum TxnBranch {
    Standalone,
    Then,
    Else,
}

impl TxnBranch {
    /// Selects this branch's label from `labels`, which are in the order of the variants.
    fn select_label(self, labels: [&'static str; 3]) -> &'static str {
        labels[self as usize]
    }
}

fn summarize_insight_request(
    summary: &mut RequestSummary,
    rpc: Rpc,
    request: Bytes,
) -> SummaryResult {
    let (key, range_end) = match rpc {
        Rpc::Usage => mainstay_insight::prefix_range(
            &decode_request::<mainstaypb::UsageRequest>(request)?.prefix,
        ),
        Rpc::Keys => mainstay_insight::prefix_range(
            &decode_request::<mainstaypb::KeysRequest>(request)?.prefix,
        ),
        Rpc::History => (decode_request::<mainstaypb::HistoryRequest>(request)?.key, Bytes::new()),
        _ => {
            let change: mainstaypb::ChangeSettingsRequest = decode_request(request)?;
            let assignments =
                change.set.iter().map(|setting| format!("{}={}", setting.name, setting.value));
            let detail = assignments.chain(change.reset).collect::<Vec<_>>().join(" ");
            summary.detail = Some(detail.chars().take(1024).collect());
            return Ok(());
        }
    };

    let range = pb::RangeRequest { key, range_end, ..Default::default() };
    summarize_range(summary, TxnBranch::Standalone, &range);
    Ok(())
}

fn summarize_kv_request(summary: &mut RequestSummary, rpc: Rpc, request: Bytes) -> SummaryResult {
    match rpc {
        Rpc::Range | Rpc::RangeStream => {
            summarize_range(summary, TxnBranch::Standalone, &decode_request(request)?)
        }
        Rpc::Put => summarize_put(summary, TxnBranch::Standalone, &decode_request(request)?),
        Rpc::DeleteRange => {
            summarize_delete_range(summary, TxnBranch::Standalone, &decode_request(request)?)
        }
        Rpc::Txn => summarize_txn(summary, &nested::decode_txn(request)?),
        Rpc::Compact => {
            let compaction_request: pb::CompactionRequest = decode_request(request)?;
            summary.detail = Some(format!("to revision {}", compaction_request.revision));
        }
        _ => {
            // Only the first message of a stream is summarized here, and only when its messages are
            // not recorded one by one.
            let watch_request: pb::WatchRequest = decode_request(request)?;
            if let Some(pb::watch_request::RequestUnion::CreateRequest(create)) =
                &watch_request.request_union
            {
                summary.push_item("watch", &create.key, &create.range_end);
            }
        }
    }
    Ok(())
}

fn summarize_range(summary: &mut RequestSummary, branch: TxnBranch, range: &pb::RangeRequest) {
    summary.push_item(
        branch.select_label(["range", "then range", "else range"]),
        &range.key,
        &range.range_end,
    );
}

fn summarize_put(summary: &mut RequestSummary, branch: TxnBranch, put: &pb::PutRequest) {
    summary.push_item(branch.select_label(["put", "then put", "else put"]), &put.key, b"");
    summary.lease = summary.lease.or(Some(put.lease).filter(|lease| *lease != 0));
}

fn summarize_delete_range(
    summary: &mut RequestSummary,
    branch: TxnBranch,
    delete: &pb::DeleteRangeRequest,
) {
    let labels = ["delete_range", "then delete_range", "else delete_range"];
    summary.push_item(branch.select_label(labels), &delete.key, &delete.range_end);
}

/// Summarizes a transaction recursively. [`nested::decode_txn`] has limited its nesting depth.
fn summarize_txn(summary: &mut RequestSummary, request: &pb::TxnRequest) {
    for compare in &request.compare {
        summary.push_item("compare", &compare.key, &compare.range_end);
    }

    for (branch, ops) in [(TxnBranch::Then, &request.success), (TxnBranch::Else, &request.failure)]
    {
        for op in ops {
            match &op.request {
                Some(Op::RequestRange(range)) => summarize_range(summary, branch, range),
                Some(Op::RequestPut(put)) => summarize_put(summary, branch, put),
                Some(Op::RequestDeleteRange(delete)) => {
                    summarize_delete_range(summary, branch, delete)
                }
                Some(Op::RequestTxn(nested_txn)) => summarize_txn(summary, nested_txn),
                None => {}
            }
        }
    }
}

fn summarize_lease_request(
    summary: &mut RequestSummary,
    rpc: Rpc,
    request: Bytes,
) -> SummaryResult {
    match rpc {
        Rpc::LeaseGrant => {
            let grant: pb::LeaseGrantRequest = decode_request(request)?;
            summary.lease = Some(grant.id).filter(|id| *id != 0);
            summary.detail = Some(format!("TTL {} s", grant.ttl));
        }
        Rpc::LeaseRevoke => {
            summary.lease = Some(decode_request::<pb::LeaseRevokeRequest>(request)?.id);
        }
        Rpc::LeaseKeepAlive => {
            summary.lease = Some(decode_request::<pb::LeaseKeepAliveRequest>(request)?.id);
        }
        Rpc::LeaseTimeToLive => {
            let ttl_request: pb::LeaseTimeToLiveRequest = decode_request(request)?;
            summary.lease = Some(ttl_request.id);
            summary.detail = ttl_request.keys.then(|| "with its keys".to_owned());
        }
        _ => {}
    }
    Ok(())
}

fn summarize_cluster_request(
    summary: &mut RequestSummary,
    rpc: Rpc,
    request: Bytes,
) -> SummaryResult {
    match rpc {
        Rpc::MemberAdd => {
            let add_request: pb::MemberAddRequest = decode_request(request)?;
            let detail_prefix = if add_request.is_learner { "learner at" } else { "at" };
            summary.detail = Some(format!("{detail_prefix} {}", add_request.peer_ur_ls.join(",")));
        }
        Rpc::MemberRemove => {
            summary.member = Some(decode_request::<pb::MemberRemoveRequest>(request)?.id);
        }
        Rpc::MemberUpdate => {
            let update: pb::MemberUpdateRequest = decode_request(request)?;
            summary.member = Some(update.id);
            summary.detail = Some(format!("at {}", update.peer_ur_ls.join(",")));
        }
        Rpc::MemberPromote => {
            summary.member = Some(decode_request::<pb::MemberPromoteRequest>(request)?.id);
        }
        Rpc::MoveLeader => {
            summary.member = Some(decode_request::<pb::MoveLeaderRequest>(request)?.target_id);
        }
        Rpc::Alarm => {
            let alarm: pb::AlarmRequest = decode_request(request)?;
            summary.member = Some(alarm.member_id).filter(|id| *id != 0);
            let labels = [alarm.action().as_str_name(), alarm.alarm().as_str_name()];
            summary.detail = Some(labels.join(" "));
        }
        Rpc::HashKv => {
            let hash_request: pb::HashKvRequest = decode_request(request)?;
            summary.detail = Some(format!("at revision {}", hash_request.revision));
        }
        Rpc::Downgrade => {
            let downgrade: pb::DowngradeRequest = decode_request(request)?;
            let action = downgrade.action().as_str_name();
            summary.detail = Some(format!("{action} {}", downgrade.version));
        }
        _ => {}
    }
    Ok(())
}

fn summarize_user_request(summary: &mut RequestSummary, rpc: Rpc, request: Bytes) -> SummaryResult {
    let user_name = match rpc {
        Rpc::Authenticate => decode_request::<pb::AuthenticateRequest>(request)?.name,
        Rpc::UserAdd => {
            let add_request: pb::AuthUserAddRequest = decode_request(request)?;
            let has_no_password = add_request.options.is_some_and(|options| options.no_password);
            summary.detail = has_no_password.then(|| "without a password".to_owned());
            add_request.name
        }
        Rpc::UserGet => decode_request::<pb::AuthUserGetRequest>(request)?.name,
        Rpc::UserDelete => decode_request::<pb::AuthUserDeleteRequest>(request)?.name,
        Rpc::UserChangePassword => {
            decode_request::<pb::AuthUserChangePasswordRequest>(request)?.name
        }
        Rpc::UserGrantRole => {
            let grant: pb::AuthUserGrantRoleRequest = decode_request(request)?;
            summary.role = Some(grant.role);
            grant.user
        }
        _ => {
            let revoke: pb::AuthUserRevokeRoleRequest = decode_request(request)?;
            summary.role = Some(revoke.role);
            revoke.name
        }
    };

    summary.user = Some(user_name);
    Ok(())
}

fn summarize_role_request(summary: &mut RequestSummary, rpc: Rpc, request: Bytes) -> SummaryResult {
    let role_name = match rpc {
        Rpc::RoleAdd => decode_request::<pb::AuthRoleAddRequest>(request)?.name,
        Rpc::RoleGet => decode_request::<pb::AuthRoleGetRequest>(request)?.role,
        Rpc::RoleDelete => decode_request::<pb::AuthRoleDeleteRequest>(request)?.role,
        Rpc::RoleGrantPermission => {
            let grant: pb::AuthRoleGrantPermissionRequest = decode_request(request)?;
            if let Some(permission) = &grant.perm {
                summary.detail = Some(permission.perm_type().as_str_name().to_owned());
                summary.push_item("grant", &permission.key, &permission.range_end);
            }
            grant.name
        }
        _ => {
            let revoke: pb::AuthRoleRevokePermissionRequest = decode_request(request)?;
            summary.push_item("revoke", &revoke.key, &revoke.range_end);
            revoke.role
        }
    };

    summary.role = Some(role_name);
    Ok(())
}

/// Summarizes a lock or election request. The name of a lock or election is a key prefix.
fn summarize_lock_or_election_request(
    summary: &mut RequestSummary,
    rpc: Rpc,
    request: Bytes,
) -> SummaryResult {
    match rpc {
        Rpc::Lock => {
            let lock: v3lockpb::LockRequest = decode_request(request)?;
            summary.push_item("lock", &lock.name, b"");
            summary.lease = Some(lock.lease).filter(|lease| *lease != 0);
        }
        Rpc::Unlock => summary.push_item(
            "unlock",
            &decode_request::<v3lockpb::UnlockRequest>(request)?.key,
            b"",
        ),
        Rpc::Campaign => {
            let campaign: v3electionpb::CampaignRequest = decode_request(request)?;
            summary.push_item("campaign", &campaign.name, b"");
            summary.lease = Some(campaign.lease).filter(|lease| *lease != 0);
        }
        Rpc::Proclaim => {
            let proclaim: v3electionpb::ProclaimRequest = decode_request(request)?;
            summary.push_item("proclaim", &proclaim.leader.unwrap_or_default().key, b"");
        }
        Rpc::Resign => {
            let resign: v3electionpb::ResignRequest = decode_request(request)?;
            summary.push_item("resign", &resign.leader.unwrap_or_default().key, b"");
        }
        // Leader and Observe share one request type.
        _ => {
            let leader_request: v3electionpb::LeaderRequest = decode_request(request)?;
            summary.push_item("leader", &leader_request.name, b"");
        }
    }
    Ok(())
}
