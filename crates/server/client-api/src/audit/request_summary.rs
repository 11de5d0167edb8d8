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
    let mut asked = RequestSummary::default();
    // A request that cannot be decoded was refused, and the record contains that error.
    let _ = fill(&mut asked, rpc, request);
    asked
}

type SummaryResult = Result<(), mainstay_proto::prost::DecodeError>;

fn fill(asked: &mut RequestSummary, rpc: Rpc, request: Bytes) -> SummaryResult {
    match rpc {
        Rpc::Range
        | Rpc::RangeStream
        | Rpc::Put
        | Rpc::DeleteRange
        | Rpc::Txn
        | Rpc::Compact
        | Rpc::Watch => about_keys(asked, rpc, request),
        Rpc::LeaseGrant
        | Rpc::LeaseRevoke
        | Rpc::LeaseKeepAlive
        | Rpc::LeaseTimeToLive
        | Rpc::LeaseLeases => about_leases(asked, rpc, request),
        Rpc::MemberAdd
        | Rpc::MemberRemove
        | Rpc::MemberUpdate
        | Rpc::MemberList
        | Rpc::MemberPromote
        | Rpc::MoveLeader
        | Rpc::Alarm
        | Rpc::HashKv
        | Rpc::Downgrade => about_members(asked, rpc, request),
        Rpc::Authenticate
        | Rpc::UserAdd
        | Rpc::UserGet
        | Rpc::UserDelete
        | Rpc::UserChangePassword
        | Rpc::UserGrantRole
        | Rpc::UserRevokeRole => about_users(asked, rpc, request),
        Rpc::RoleAdd
        | Rpc::RoleGet
        | Rpc::RoleDelete
        | Rpc::RoleGrantPermission
        | Rpc::RoleRevokePermission => about_roles(asked, rpc, request),
        Rpc::Lock
        | Rpc::Unlock
        | Rpc::Campaign
        | Rpc::Proclaim
        | Rpc::Leader
        | Rpc::Observe
        | Rpc::Resign => summarize_locks_and_elections(asked, rpc, request),
        Rpc::Usage | Rpc::Keys | Rpc::History | Rpc::ChangeSettings => {
            about_insight(asked, rpc, request)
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

fn read<T: Message + Default>(request: Bytes) -> Result<T, mainstay_proto::prost::DecodeError> {
    T::decode(request)
}

/// Position of an operation: alone, or in a branch of a transaction. Both branches are recorded,
/// because the audit log does not know which one was executed.
#[derive(Clone, Copy)]
enum Branch {
    Alone,
    Then,
    Else,
}

impl Branch {
    /// Picks the word for this position from three.
    fn word(self, words: [&'static str; 3]) -> &'static str {
        words[self as usize]
    }
}

fn about_insight(asked: &mut RequestSummary, rpc: Rpc, request: Bytes) -> SummaryResult {
    let (key, range_end) = match rpc {
        Rpc::Usage => {
            mainstay_insight::prefix_range(&read::<mainstaypb::UsageRequest>(request)?.prefix)
        }
        Rpc::Keys => {
            mainstay_insight::prefix_range(&read::<mainstaypb::KeysRequest>(request)?.prefix)
        }
        Rpc::History => (read::<mainstaypb::HistoryRequest>(request)?.key, Bytes::new()),
        _ => {
            let change: mainstaypb::ChangeSettingsRequest = read(request)?;
            let set = change.set.iter().map(|it| format!("{}={}", it.name, it.value));
            asked.detail = Some(
                set.chain(change.reset).collect::<Vec<_>>().join(" ").chars().take(1024).collect(),
            );
            return Ok(());
        }
    };
    range(asked, Branch::Alone, &pb::RangeRequest { key, range_end, ..Default::default() });
    Ok(())
}

fn about_keys(asked: &mut RequestSummary, rpc: Rpc, request: Bytes) -> SummaryResult {
    match rpc {
        Rpc::Range | Rpc::RangeStream => range(asked, Branch::Alone, &read(request)?),
        Rpc::Put => put(asked, Branch::Alone, &read(request)?),
        Rpc::DeleteRange => delete_range(asked, Branch::Alone, &read(request)?),
        Rpc::Txn => txn(asked, &nested::decode_txn(request)?),
        Rpc::Compact => {
            let compact: pb::CompactionRequest = read(request)?;
            asked.detail = Some(format!("to revision {}", compact.revision));
        }
        _ => {
            // Only the first message of a stream is summarized here, and only when its messages are
            // not recorded one by one.
            let watch: pb::WatchRequest = read(request)?;
            if let Some(pb::watch_request::RequestUnion::CreateRequest(create)) =
                &watch.request_union
            {
                asked.push_item("watch", &create.key, &create.range_end);
            }
        }
    }
    Ok(())
}

fn range(asked: &mut RequestSummary, branch: Branch, range: &pb::RangeRequest) {
    asked.push_item(
        branch.word(["range", "then range", "else range"]),
        &range.key,
        &range.range_end,
    );
}

fn put(asked: &mut RequestSummary, branch: Branch, put: &pb::PutRequest) {
    asked.push_item(branch.word(["put", "then put", "else put"]), &put.key, b"");
    asked.lease = asked.lease.or(Some(put.lease).filter(|lease| *lease != 0));
}

fn delete_range(asked: &mut RequestSummary, branch: Branch, delete: &pb::DeleteRangeRequest) {
    let words = ["delete_range", "then delete_range", "else delete_range"];
    asked.push_item(branch.word(words), &delete.key, &delete.range_end);
}

/// Recursion depth is bounded by [`nested::decode_txn`].
fn txn(asked: &mut RequestSummary, request: &pb::TxnRequest) {
    for compare in &request.compare {
        asked.push_item("compare", &compare.key, &compare.range_end);
    }
    for (branch, ops) in [(Branch::Then, &request.success), (Branch::Else, &request.failure)] {
        for op in ops {
            match &op.request {
                Some(Op::RequestRange(one)) => range(asked, branch, one),
                Some(Op::RequestPut(one)) => put(asked, branch, one),
                Some(Op::RequestDeleteRange(one)) => delete_range(asked, branch, one),
                Some(Op::RequestTxn(one)) => txn(asked, one),
                None => {}
            }
        }
    }
}

fn about_leases(asked: &mut RequestSummary, rpc: Rpc, request: Bytes) -> SummaryResult {
    match rpc {
        Rpc::LeaseGrant => {
            let grant: pb::LeaseGrantRequest = read(request)?;
            asked.lease = Some(grant.id).filter(|id| *id != 0);
            asked.detail = Some(format!("TTL {} s", grant.ttl));
        }
        Rpc::LeaseRevoke => {
            asked.lease = Some(read::<pb::LeaseRevokeRequest>(request)?.id);
        }
        Rpc::LeaseKeepAlive => {
            asked.lease = Some(read::<pb::LeaseKeepAliveRequest>(request)?.id);
        }
        Rpc::LeaseTimeToLive => {
            let times: pb::LeaseTimeToLiveRequest = read(request)?;
            asked.lease = Some(times.id);
            asked.detail = times.keys.then(|| "with its keys".to_owned());
        }
        _ => {}
    }
    Ok(())
}

fn about_members(asked: &mut RequestSummary, rpc: Rpc, request: Bytes) -> SummaryResult {
    match rpc {
        Rpc::MemberAdd => {
            let add: pb::MemberAddRequest = read(request)?;
            let kind = if add.is_learner { "learner at" } else { "at" };
            asked.detail = Some(format!("{kind} {}", add.peer_ur_ls.join(",")));
        }
        Rpc::MemberRemove => {
            asked.member = Some(read::<pb::MemberRemoveRequest>(request)?.id);
        }
        Rpc::MemberUpdate => {
            let update: pb::MemberUpdateRequest = read(request)?;
            asked.member = Some(update.id);
            asked.detail = Some(format!("at {}", update.peer_ur_ls.join(",")));
        }
        Rpc::MemberPromote => {
            asked.member = Some(read::<pb::MemberPromoteRequest>(request)?.id);
        }
        Rpc::MoveLeader => {
            asked.member = Some(read::<pb::MoveLeaderRequest>(request)?.target_id);
        }
        Rpc::Alarm => {
            let alarm: pb::AlarmRequest = read(request)?;
            asked.member = Some(alarm.member_id).filter(|id| *id != 0);
            let words = [alarm.action().as_str_name(), alarm.alarm().as_str_name()];
            asked.detail = Some(words.join(" "));
        }
        Rpc::HashKv => {
            let hash: pb::HashKvRequest = read(request)?;
            asked.detail = Some(format!("at revision {}", hash.revision));
        }
        Rpc::Downgrade => {
            let downgrade: pb::DowngradeRequest = read(request)?;
            let action = downgrade.action().as_str_name();
            asked.detail = Some(format!("{action} {}", downgrade.version));
        }
        _ => {}
    }
    Ok(())
}

fn about_users(asked: &mut RequestSummary, rpc: Rpc, request: Bytes) -> SummaryResult {
    let name = match rpc {
        Rpc::Authenticate => read::<pb::AuthenticateRequest>(request)?.name,
        Rpc::UserAdd => {
            let add: pb::AuthUserAddRequest = read(request)?;
            let without = add.options.is_some_and(|options| options.no_password);
            asked.detail = without.then(|| "without a password".to_owned());
            add.name
        }
        Rpc::UserGet => read::<pb::AuthUserGetRequest>(request)?.name,
        Rpc::UserDelete => read::<pb::AuthUserDeleteRequest>(request)?.name,
        Rpc::UserChangePassword => read::<pb::AuthUserChangePasswordRequest>(request)?.name,
        Rpc::UserGrantRole => {
            let grant: pb::AuthUserGrantRoleRequest = read(request)?;
            asked.role = Some(grant.role);
            grant.user
        }
        _ => {
            let revoke: pb::AuthUserRevokeRoleRequest = read(request)?;
            asked.role = Some(revoke.role);
            revoke.name
        }
    };
    asked.user = Some(name);
    Ok(())
}

fn about_roles(asked: &mut RequestSummary, rpc: Rpc, request: Bytes) -> SummaryResult {
    let name = match rpc {
        Rpc::RoleAdd => read::<pb::AuthRoleAddRequest>(request)?.name,
        Rpc::RoleGet => read::<pb::AuthRoleGetRequest>(request)?.role,
        Rpc::RoleDelete => read::<pb::AuthRoleDeleteRequest>(request)?.role,
        Rpc::RoleGrantPermission => {
            let grant: pb::AuthRoleGrantPermissionRequest = read(request)?;
            if let Some(permission) = &grant.perm {
                asked.detail = Some(permission.perm_type().as_str_name().to_owned());
                asked.push_item("grant", &permission.key, &permission.range_end);
            }
            grant.name
        }
        _ => {
            let revoke: pb::AuthRoleRevokePermissionRequest = read(request)?;
            asked.push_item("revoke", &revoke.key, &revoke.range_end);
            revoke.role
        }
    };
    asked.role = Some(name);
    Ok(())
}

/// Locks and elections. Their names are key prefixes.
fn summarize_locks_and_elections(
    asked: &mut RequestSummary,
    rpc: Rpc,
    request: Bytes,
) -> SummaryResult {
    let leader = |leader: Option<v3electionpb::LeaderKey>| leader.unwrap_or_default();
    match rpc {
        Rpc::Lock => {
            let lock: v3lockpb::LockRequest = read(request)?;
            asked.push_item("lock", &lock.name, b"");
            asked.lease = Some(lock.lease).filter(|lease| *lease != 0);
        }
        Rpc::Unlock => {
            asked.push_item("unlock", &read::<v3lockpb::UnlockRequest>(request)?.key, b"")
        }
        Rpc::Campaign => {
            let campaign: v3electionpb::CampaignRequest = read(request)?;
            asked.push_item("campaign", &campaign.name, b"");
            asked.lease = Some(campaign.lease).filter(|lease| *lease != 0);
        }
        Rpc::Proclaim => {
            let proclaim: v3electionpb::ProclaimRequest = read(request)?;
            asked.push_item("proclaim", &leader(proclaim.leader).key, b"");
        }
        Rpc::Resign => {
            let resign: v3electionpb::ResignRequest = read(request)?;
            asked.push_item("resign", &leader(resign.leader).key, b"");
        }
        // Leader and Observe have equal requests.
        _ => {
            let which: v3electionpb::LeaderRequest = read(request)?;
            asked.push_item("leader", &which.name, b"");
        }
    }
    Ok(())
}
