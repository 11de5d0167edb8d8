//! Random requests for a few keys, leases, users and roles. Their results are ignored.

use bytes::Bytes;
use mainstay_apply::AuthInfo;
use mainstay_env::Rng as _;
use mainstay_env_sim::SimRng;
use mainstay_limits::memory::ClientBudget;
use mainstay_member_runtime::{MemberHandle, RequestField, WatchClient, WatchCommand, WatchStream};
use mainstay_membership::MembershipChange;
use mainstay_proto::{Message, authpb, etcdserverpb as pb};
use mainstay_types::{KeyRange, LeaseId};
use mainstay_watch::{CreateWatcher, WatchFilters};

use super::alterations::random_member;
use super::{NAMES, pick};

fn random_name<T: From<&'static str>>(rng: &mut SimRng) -> T {
    pick(rng, &NAMES).into()
}

fn random_range_end(rng: &mut SimRng) -> Bytes {
    pick(rng, &["", "c", "\0"]).into()
}

fn random_revision(handle: &MemberHandle, rng: &mut SimRng) -> i64 {
    let offset = rng.below(30) as i64;
    pick(rng, &[0, offset, handle.revision(), handle.revision() - offset])
}

/// Queues a proposal as a random user, without waiting for the response.
fn propose(
    handle: &MemberHandle,
    field: RequestField,
    request: &(impl Message + Clone + 'static),
    rng: &mut SimRng,
) {
    let auth_info = AuthInfo { user: random_name(rng), revision: handle.auth().revision() };
    drop(handle.propose_as(&auth_info, field, request));
}

/// Creates a key, a lease, a user, a role or a permission.
pub(super) fn add_data(handle: &MemberHandle, rng: &mut SimRng) {
    let name = random_name(rng);
    let key = random_name(rng);
    let lease = rng.below(4) as i64;
    match rng.below(9) {
        0 => {
            let request = pb::LeaseGrantRequest { id: lease, ttl: 100 };
            propose(handle, RequestField::LeaseGrant, &request, rng);
        }
        1 => {
            let options = Some(authpb::UserAddOptions { no_password: true });
            let request = pb::AuthUserAddRequest { name, options, ..Default::default() };
            propose(handle, RequestField::AuthUserAdd, &request, rng);
        }
        2 => propose(handle, RequestField::AuthRoleAdd, &pb::AuthRoleAddRequest { name }, rng),
        3 => {
            let request = pb::AuthUserGrantRoleRequest { user: name, role: random_name(rng) };
            propose(handle, RequestField::AuthUserGrantRole, &request, rng);
        }
        4 => {
            let perm_type = authpb::permission::Type::Readwrite as i32;
            let perm =
                Some(authpb::Permission { perm_type, key, range_end: random_range_end(rng) });
            let request = pb::AuthRoleGrantPermissionRequest { name, perm };
            propose(handle, RequestField::AuthRoleGrantPermission, &request, rng);
        }
        _ => {
            let request = pb::PutRequest { key, value: "v".into(), lease, ..Default::default() };
            propose(handle, RequestField::Put, &request, rng);
        }
    }
}

/// Proposes a request whose effect depends on stored data.
pub(super) fn change_data(handle: &MemberHandle, rng: &mut SimRng) {
    let name = random_name(rng);
    match rng.below(14) {
        0 => {
            let request = pb::LeaseRevokeRequest { id: rng.below(4) as i64 };
            propose(handle, RequestField::LeaseRevoke, &request, rng);
        }
        1 => {
            let revision = random_revision(handle, rng);
            let request = pb::CompactionRequest { revision, physical: false };
            propose(handle, RequestField::Compaction, &request, rng);
        }
        2 => {
            propose(handle, RequestField::AuthUserDelete, &pb::AuthUserDeleteRequest { name }, rng)
        }
        3 => {
            let request = pb::AuthRoleDeleteRequest { role: name };
            propose(handle, RequestField::AuthRoleDelete, &request, rng);
        }
        4 => propose(handle, RequestField::AuthEnable, &pb::AuthEnableRequest {}, rng),
        5 => propose(handle, RequestField::AuthDisable, &pb::AuthDisableRequest {}, rng),
        6 => {
            for pb::AlarmMember { member_id, alarm } in handle.alarms().list(0) {
                let action = pb::alarm_request::AlarmAction::Deactivate as i32;
                let request = pb::AlarmRequest { action, member_id, alarm };
                propose(handle, RequestField::Alarm, &request, rng);
            }
        }
        _ => {
            let compare = pb::Compare {
                key: random_name(rng),
                range_end: random_range_end(rng),
                target: rng.below(5) as i32,
                ..Default::default()
            };
            let ops = vec![random_op(handle, rng)];
            let request =
                pb::TxnRequest { compare: vec![compare], success: ops.clone(), failure: ops };
            propose(handle, RequestField::Txn, &request, rng);
        }
    }
}

fn random_op(handle: &MemberHandle, rng: &mut SimRng) -> pb::RequestOp {
    use pb::request_op::Request;

    let key = random_name(rng);
    let prev_kv = rng.one_in(2);
    let request = match rng.below(6) {
        0 => Request::RequestRange(random_range(handle, rng)),
        1 => {
            let range_end = random_range_end(rng);
            Request::RequestDeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv })
        }
        _ => Request::RequestPut(pb::PutRequest {
            key,
            prev_kv,
            ignore_value: rng.one_in(2),
            ignore_lease: true,
            ..Default::default()
        }),
    };
    pb::RequestOp { request: Some(request) }
}

fn random_range(handle: &MemberHandle, rng: &mut SimRng) -> pb::RangeRequest {
    pb::RangeRequest {
        key: random_name(rng),
        range_end: random_range_end(rng),
        revision: random_revision(handle, rng),
        limit: rng.below(3) as i64,
        sort_order: rng.below(3) as i32,
        sort_target: rng.below(5) as i32,
        keys_only: rng.one_in(3),
        ..Default::default()
    }
}

/// Reads keys, a hash, a lease and the storage version.
pub(super) fn read(handle: &MemberHandle, rng: &mut SimRng) {
    let _ = handle.view().and_then(|view| view.range(&random_range(handle, rng)));
    let _ = handle.hash_kv(random_revision(handle, rng));
    handle.lease_times(LeaseId(rng.below(4) as i64));
    handle.storage_version();
}

/// Watches all keys from a random revision.
pub(super) fn watch(handle: &MemberHandle, rng: &mut SimRng) -> WatchStream {
    let memory = ClientBudget::new(&handle.options().memory, "");
    let stream = handle.watch_stream(WatchClient { name: None, memory, needs_copies: false });
    stream.send(WatchCommand::Create(CreateWatcher {
        range: KeyRange::from_wire("\0".into(), "\0".into()),
        start_revision: random_revision(handle, rng),
        filters: WatchFilters::default(),
        prev_kv: rng.one_in(2),
        progress_notify: false,
        fragment: false,
        watch_id: 0,
    }));
    stream.send(WatchCommand::Progress);
    stream
}

/// Defragments the database, moves the leader, or changes the membership.
pub(super) async fn maintain(handle: MemberHandle, mut rng: SimRng) {
    let member = random_member(&mut rng);
    let _ = match rng.below(8) {
        0 => handle.change_membership(&MembershipChange::Remove(member.id)).await.map(drop),
        1 => handle.change_membership(&MembershipChange::Promote(member.id)).await.map(drop),
        2 => handle.change_membership(&MembershipChange::Add(member)).await.map(drop),
        3 | 4 => handle.move_leader(member.id).await,
        _ => handle.defragment().await,
    };
}
