//! Tests of authentication in the state machine: rows, responses, effects and permission checks.

use std::assert_matches;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use mainstay_auth::AuthError;
use mainstay_backend::{BackendOptions, Bucket};
use mainstay_env::Disk;
use mainstay_env_sim::SimDisk;
use mainstay_proto::authpb::{Permission, UserAddOptions, permission::Type};
use mainstay_proto::{Message as _, etcdserverpb as pb};
use mainstay_raft::{Entry, EntryKind};
use mainstay_types::Term;
use pb::InternalRaftRequest as RaftRequest;
use pb::request_op::Request as TxnOp;

use crate::quota::Quota;
use crate::{
    AppliedEntry, ApplyError, ApplyReply, StateLoadError, StateMachine, StateMachineOptions,
    TokenChange,
};

fn default_options() -> StateMachineOptions {
    StateMachineOptions {
        lease_ttl_min: 2,
        learners_max: 1,
        quota: Quota::from_flag(0),
        persist_lease_checkpoints: false,
        allow_auth: true,
    }
}

/// A state machine on a simulated disk, to which requests are applied on behalf of users.
struct AuthFixture {
    disk: SimDisk,
    state_machine: StateMachine,
}

impl AuthFixture {
    fn with_options(options: StateMachineOptions) -> AuthFixture {
        let disk = SimDisk::new(1);
        disk.create_dir_all(Path::new("/snap")).unwrap();
        let state_machine = AuthFixture::open(&disk, options).unwrap();
        AuthFixture { disk, state_machine }
    }

    fn open(disk: &SimDisk, options: StateMachineOptions) -> Result<StateMachine, StateLoadError> {
        let disk = Arc::new(disk.clone());
        StateMachine::open(disk, Path::new("/snap/db"), BackendOptions::default(), options)
    }

    /// Enables authentication with the users `root`, `alice` (role `r`) and `cert` (no password).
    /// Role `r` may read and write the range `a..c`, and may read the key `x`.
    fn with_auth_enabled() -> AuthFixture {
        let mut fixture = AuthFixture::with_options(default_options());
        for request in auth_setup_requests() {
            fixture.apply_as_user("", request).outcome.unwrap();
        }
        fixture
    }

    /// Applies a request as `user`, at the current auth revision. An empty name is anonymous.
    fn apply_as_user(&mut self, user: &str, request: RaftRequest) -> AppliedEntry {
        let auth_revision = if user.is_empty() { 0 } else { self.state_machine.auth().revision() };
        self.apply_at_auth_revision(user, auth_revision, request)
    }

    fn apply_at_auth_revision(
        &mut self,
        user: &str,
        auth_revision: u64,
        request: RaftRequest,
    ) -> AppliedEntry {
        let header = pb::RequestHeader { id: 9, username: user.to_owned(), auth_revision };
        self.apply(RaftRequest { header: Some(header), ..request }, true)
    }

    fn apply(&mut self, request: RaftRequest, is_local: bool) -> AppliedEntry {
        let data = request.encode_to_vec().into();
        let index = self.state_machine.last_applied().0.next();
        let entry = Entry { term: Term(2), index, kind: EntryKind::Normal, data };
        let result = self.state_machine.apply(&entry, |_| is_local).unwrap();
        self.state_machine.backend().append(result.batch.clone().unwrap());
        result
    }

    /// Commits the rows and reopens the state machine on a copy of the database file.
    fn restart(&mut self, options: StateMachineOptions) -> Result<(), StateLoadError> {
        self.state_machine.backend().commit().unwrap();
        let new_disk = SimDisk::new(2);
        new_disk.create_dir_all(Path::new("/snap")).unwrap();
        new_disk.install("/snap/db", &self.disk.contents("/snap/db").unwrap());
        self.state_machine = AuthFixture::open(&new_disk, options)?;
        self.disk = new_disk;
        Ok(())
    }

    fn committed_row(&self, bucket: Bucket, key: &str) -> Option<Bytes> {
        self.state_machine.backend().commit().unwrap();
        let rows = self.state_machine.backend().read_bucket(bucket).unwrap();
        rows.into_iter().find(|(row_key, _)| **row_key == *key.as_bytes()).map(|(_, value)| value)
    }
}

fn user_add_request(name: &str, no_password: bool) -> RaftRequest {
    RaftRequest {
        auth_user_add: Some(pb::AuthUserAddRequest {
            name: name.to_owned(),
            hashed_password: "aGFzaA==".to_owned(),
            options: Some(UserAddOptions { no_password }),
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn grant_role_request(user: &str, role: &str) -> RaftRequest {
    let user = user.to_owned();
    let role = role.to_owned();
    let request = Some(pb::AuthUserGrantRoleRequest { user, role });
    RaftRequest { auth_user_grant_role: request, ..Default::default() }
}

fn role_add_request(name: &str) -> RaftRequest {
    let request = Some(pb::AuthRoleAddRequest { name: name.to_owned() });
    RaftRequest { auth_role_add: request, ..Default::default() }
}

fn grant_permission_request(
    role: &str,
    permission_type: Type,
    key: &'static str,
    range_end: &'static str,
) -> RaftRequest {
    let permission = Permission {
        perm_type: permission_type as i32,
        key: key.into(),
        range_end: range_end.into(),
    };
    let request =
        pb::AuthRoleGrantPermissionRequest { name: role.to_owned(), perm: Some(permission) };
    RaftRequest { auth_role_grant_permission: Some(request), ..Default::default() }
}

fn auth_enable_request() -> RaftRequest {
    RaftRequest { auth_enable: Some(pb::AuthEnableRequest {}), ..Default::default() }
}

fn auth_disable_request() -> RaftRequest {
    RaftRequest { auth_disable: Some(pb::AuthDisableRequest {}), ..Default::default() }
}

fn auth_setup_requests() -> Vec<RaftRequest> {
    vec![
        user_add_request("root", false),
        grant_role_request("root", "root"),
        user_add_request("alice", false),
        user_add_request("cert", true),
        role_add_request("r"),
        grant_permission_request("r", Type::Readwrite, "a", "c"),
        grant_permission_request("r", Type::Read, "x", ""),
        grant_role_request("alice", "r"),
        auth_enable_request(),
    ]
}

fn put_request(key: &'static str) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), value: "v".into(), ..Default::default() }
}

fn raft_put_request(request: pb::PutRequest) -> RaftRequest {
    RaftRequest { put: Some(request), ..Default::default() }
}

fn delete_request(
    key: &'static str,
    range_end: &'static str,
    prev_kv: bool,
) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv }
}

fn range_request(key: &'static str, range_end: &'static str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.into(), range_end: range_end.into(), ..Default::default() }
}

fn txn_request(
    compare_keys: &[&'static str],
    success: Vec<TxnOp>,
    failure: Vec<TxnOp>,
) -> pb::TxnRequest {
    let comparisons =
        compare_keys.iter().map(|key| pb::Compare { key: (*key).into(), ..Default::default() });
    let wrap_ops =
        |ops: Vec<TxnOp>| ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
    pb::TxnRequest {
        compare: comparisons.collect(),
        success: wrap_ops(success),
        failure: wrap_ops(failure),
    }
}

fn lease_grant_request(id: i64) -> RaftRequest {
    let lease_grant = Some(pb::LeaseGrantRequest { id, ttl: 100 });
    RaftRequest { lease_grant, ..Default::default() }
}

fn lease_revoke_request(id: i64) -> RaftRequest {
    RaftRequest { lease_revoke: Some(pb::LeaseRevokeRequest { id }), ..Default::default() }
}

const PERMISSION_DENIED: ApplyError = ApplyError::Auth(AuthError::PermissionDenied);

#[test]
fn apply_enforces_key_permissions_and_auth_revision() {
    let mut fixture = AuthFixture::with_auth_enabled();
    let mut apply_request =
        |user: &str, request: RaftRequest| fixture.apply_as_user(user, request).outcome.map(drop);

    assert_eq!(apply_request("alice", raft_put_request(put_request("b"))), Ok(()));
    assert_eq!(apply_request("alice", raft_put_request(put_request("c"))), Err(PERMISSION_DENIED));
    assert_eq!(apply_request("root", raft_put_request(put_request("c"))), Ok(()));
    assert_eq!(apply_request("cert", raft_put_request(put_request("b"))), Err(PERMISSION_DENIED));
    assert_eq!(apply_request("nobody", raft_put_request(put_request("b"))), Err(PERMISSION_DENIED));
    assert_eq!(
        apply_request("", raft_put_request(put_request("b"))),
        Err(AuthError::UserEmpty.into())
    );

    let raft_range = |key, range_end| RaftRequest {
        range: Some(range_request(key, range_end)),
        ..Default::default()
    };
    assert_eq!(apply_request("alice", raft_range("a", "c")), Ok(()));
    assert_eq!(apply_request("alice", raft_range("x", "")), Ok(()));
    assert_eq!(apply_request("alice", raft_range("a", "d")), Err(PERMISSION_DENIED));

    let raft_delete = |key, range_end, prev_kv| RaftRequest {
        delete_range: Some(delete_request(key, range_end, prev_kv)),
        ..Default::default()
    };
    assert_eq!(apply_request("alice", raft_delete("a", "b", true)), Ok(()));
    assert_eq!(apply_request("alice", raft_delete("x", "", false)), Err(PERMISSION_DENIED));
    assert_eq!(apply_request("alice", raft_delete("a", "\0", false)), Err(PERMISSION_DENIED));

    let compaction = Some(pb::CompactionRequest { revision: 1, physical: false });
    let request = RaftRequest { compaction, ..Default::default() };
    assert_eq!(
        apply_request("alice", request),
        Ok(()),
        "only the proposer checks for the root role"
    );

    let old_auth_revision = fixture.state_machine.auth().revision() - 1;
    let stale_result = fixture.apply_at_auth_revision(
        "alice",
        old_auth_revision,
        raft_put_request(put_request("b")),
    );
    assert_eq!(stale_result.outcome, Err(AuthError::OldRevision.into()));
    assert!(stale_result.batch.unwrap().is_empty());
}

#[test]
fn requests_are_checked_before_they_are_proposed() {
    use crate::{AuthInfo, AuthRequest, permission};

    let fixture = AuthFixture::with_auth_enabled();
    let auth = &fixture.state_machine.auth();
    for (user, expected) in [("root", Ok(())), ("alice", Err(AuthError::PermissionDenied))] {
        let caller = &AuthInfo { user: user.to_owned(), revision: auth.revision() };
        let delete = delete_request("x", "", false);
        let txn = txn_request(&["c"], vec![], vec![]);

        assert_eq!(permission::check_put(auth, caller, &put_request("x")), expected);
        assert_eq!(permission::check_delete_range(auth, caller, &delete), expected);
        assert_eq!(permission::check_txn(auth, caller, &txn), expected);
        assert_eq!(permission::check_auth_request(auth, caller, &AuthRequest::Disable), expected);
    }
}

#[test]
fn prev_kv_requires_read_permission() {
    let mut fixture = AuthFixture::with_auth_enabled();
    fixture.apply_as_user("root", role_add_request("w")).outcome.unwrap();
    fixture
        .apply_as_user("root", grant_permission_request("w", Type::Write, "a", "c"))
        .outcome
        .unwrap();
    fixture.apply_as_user("root", grant_role_request("cert", "w")).outcome.unwrap();
    let mut apply_request =
        |request: RaftRequest| fixture.apply_as_user("cert", request).outcome.map(drop);

    let put_with_prev_kv = |prev_kv| pb::PutRequest { prev_kv, ..put_request("a") };
    assert_eq!(apply_request(raft_put_request(put_with_prev_kv(false))), Ok(()));
    assert_eq!(apply_request(raft_put_request(put_with_prev_kv(true))), Err(PERMISSION_DENIED));

    let delete_with_prev_kv = |prev_kv| {
        let delete_range = Some(delete_request("a", "c", prev_kv));
        RaftRequest { delete_range, ..Default::default() }
    };
    assert_eq!(apply_request(delete_with_prev_kv(true)), Err(PERMISSION_DENIED));
    assert_eq!(apply_request(delete_with_prev_kv(false)), Ok(()));

    for op in [
        TxnOp::RequestPut(put_with_prev_kv(true)),
        TxnOp::RequestDeleteRange(delete_request("a", "", true)),
    ] {
        let txn = Some(txn_request(&[], vec![op], vec![]));
        assert_eq!(
            apply_request(RaftRequest { txn, ..Default::default() }),
            Err(PERMISSION_DENIED)
        );
    }
}

#[test]
fn txn_permissions_are_checked_in_both_branches_at_any_depth() {
    let mut fixture = AuthFixture::with_auth_enabled();
    let allowed_op = || TxnOp::RequestPut(put_request("a"));
    let forbidden_ops = [
        TxnOp::RequestPut(put_request("c")),
        TxnOp::RequestRange(range_request("c", "")),
        TxnOp::RequestDeleteRange(delete_request("a", "d", false)),
    ];
    // Returns the outcome and how far the store revision advanced.
    let mut apply_txn = |txn: pb::TxnRequest| {
        let revision = fixture.state_machine.view().revision();
        let request = RaftRequest { txn: Some(txn), ..Default::default() };
        let outcome = fixture.apply_as_user("alice", request).outcome.map(drop);
        (outcome, fixture.state_machine.view().revision() - revision)
    };

    assert_eq!(apply_txn(txn_request(&["a", "x"], vec![allowed_op()], vec![])), (Ok(()), 1));
    assert_eq!(apply_txn(txn_request(&[], vec![allowed_op()], vec![])), (Ok(()), 1));
    assert_eq!(
        apply_txn(txn_request(&["c"], vec![allowed_op()], vec![allowed_op()])),
        (Err(PERMISSION_DENIED), 0)
    );

    for op in forbidden_ops {
        let expected_denial = (Err(PERMISSION_DENIED), 0);
        assert_eq!(
            apply_txn(txn_request(&[], vec![allowed_op(), op.clone()], vec![])),
            expected_denial
        );
        assert_eq!(
            apply_txn(txn_request(&[], vec![allowed_op()], vec![op.clone()])),
            expected_denial,
            "the branch that does not run is checked too"
        );

        let mut nested_txn = txn_request(&[], vec![op], vec![]);
        for _ in 0..4 {
            nested_txn =
                txn_request(&[], vec![], vec![allowed_op(), TxnOp::RequestTxn(nested_txn)]);
            assert_eq!(apply_txn(nested_txn.clone()), expected_denial);
        }
    }

    let nested_txn = TxnOp::RequestTxn(txn_request(&["c"], vec![], vec![]));
    assert_eq!(apply_txn(txn_request(&[], vec![nested_txn], vec![])), (Err(PERMISSION_DENIED), 0));
    let nested_txn = TxnOp::RequestTxn(txn_request(&["a"], vec![], vec![allowed_op()]));
    assert_eq!(
        apply_txn(txn_request(&[], vec![allowed_op(), nested_txn.clone()], vec![])).0,
        Ok(())
    );
}

#[test]
fn using_lease_requires_write_permission_on_all_its_keys() {
    let mut fixture = AuthFixture::with_auth_enabled();
    let put_with_lease =
        |key, lease| raft_put_request(pb::PutRequest { lease, ..put_request(key) });
    assert_eq!(
        fixture.apply_as_user("", lease_grant_request(1)).outcome.map(drop),
        Ok(()),
        "grants are checked only before the proposal"
    );
    fixture.apply_as_user("", lease_grant_request(2)).outcome.unwrap();
    fixture.apply_as_user("alice", put_with_lease("a", 1)).outcome.unwrap();
    fixture.apply_as_user("root", put_with_lease("z", 2)).outcome.unwrap();

    assert_eq!(fixture.apply_as_user("alice", put_with_lease("b", 1)).outcome.map(drop), Ok(()));
    assert_eq!(
        fixture.apply_as_user("alice", put_with_lease("b", 2)).outcome,
        Err(PERMISSION_DENIED),
        "alice may not write the attached key z"
    );
    let op = TxnOp::RequestPut(pb::PutRequest { lease: 2, ..put_request("b") });
    let txn = RaftRequest { txn: Some(txn_request(&[], vec![op], vec![])), ..Default::default() };
    assert_eq!(fixture.apply_as_user("alice", txn).outcome, Err(PERMISSION_DENIED));

    assert_eq!(
        fixture.apply_as_user("alice", lease_revoke_request(2)).outcome,
        Err(PERMISSION_DENIED)
    );
    assert_eq!(
        fixture.apply_as_user("cert", lease_revoke_request(1)).outcome,
        Err(PERMISSION_DENIED)
    );
    let anonymous_outcome = fixture.apply_as_user("", lease_revoke_request(1)).outcome;
    assert_eq!(anonymous_outcome, Err(AuthError::UserEmpty.into()));
    assert_eq!(
        fixture.apply_as_user("alice", lease_revoke_request(3)).outcome,
        Err(ApplyError::LeaseNotFound)
    );

    let old_auth_revision = fixture.state_machine.auth().revision() - 1;
    let stale_outcome =
        fixture.apply_at_auth_revision("alice", old_auth_revision, lease_revoke_request(1)).outcome;
    assert_eq!(stale_outcome, Err(AuthError::OldRevision.into()));
    assert_eq!(
        fixture
            .apply_at_auth_revision("root", old_auth_revision, lease_revoke_request(2))
            .outcome
            .map(drop),
        Ok(()),
        "root may use a stale auth revision, as in etcd"
    );
    assert_eq!(fixture.apply_as_user("alice", lease_revoke_request(1)).outcome.map(drop), Ok(()));

    fixture.apply_as_user("", lease_grant_request(4)).outcome.unwrap();
    assert_eq!(
        fixture.apply_as_user("", lease_revoke_request(4)).outcome.map(drop),
        Ok(()),
        "the lease has no keys"
    );
}

#[test]
fn permission_check_runs_after_alarms_and_before_quota() {
    let mut fixture = AuthFixture::with_options(StateMachineOptions {
        quota: Quota::from_flag(1),
        ..default_options()
    });
    for request in auth_setup_requests() {
        fixture.apply_as_user("", request).outcome.unwrap();
    }

    let denied_put = fixture.apply_as_user("alice", raft_put_request(put_request("z")));
    assert_eq!(denied_put.outcome, Err(PERMISSION_DENIED));
    assert!(!denied_put.effects.raise_nospace);

    let permitted_put = fixture.apply_as_user("alice", raft_put_request(put_request("a")));
    assert_eq!(permitted_put.outcome, Err(ApplyError::NoSpace));
    assert!(permitted_put.effects.raise_nospace);

    for (kind, error) in [
        (pb::AlarmType::Nospace, ApplyError::NoSpace),
        (pb::AlarmType::Corrupt, ApplyError::Corrupt),
    ] {
        let alarm = Some(pb::AlarmRequest { action: 1, member_id: 7, alarm: kind as i32 });
        fixture.apply_as_user("", RaftRequest { alarm, ..Default::default() }).outcome.unwrap();
        assert_eq!(
            fixture.apply_as_user("alice", raft_put_request(put_request("z"))).outcome,
            Err(error)
        );
    }
}

#[test]
fn non_root_user_may_only_read_own_account_and_roles() {
    let mut fixture = AuthFixture::with_auth_enabled();
    let user_get_request = |name: &str| {
        let auth_user_get = Some(pb::AuthUserGetRequest { name: name.to_owned() });
        RaftRequest { auth_user_get, ..Default::default() }
    };
    let role_get_request = |role: &str| {
        let auth_role_get = Some(pb::AuthRoleGetRequest { role: role.to_owned() });
        RaftRequest { auth_role_get, ..Default::default() }
    };
    let user_list_request =
        RaftRequest { auth_user_list: Some(Default::default()), ..Default::default() };
    let role_list_request =
        RaftRequest { auth_role_list: Some(Default::default()), ..Default::default() };
    let status_request =
        RaftRequest { auth_status: Some(Default::default()), ..Default::default() };
    let mut apply_request =
        |user: &str, request: &RaftRequest| fixture.apply_as_user(user, request.clone()).outcome;

    let change_requests = auth_setup_requests().into_iter().chain([auth_disable_request()]);
    for request in change_requests.chain([user_list_request.clone(), role_list_request.clone()]) {
        assert_eq!(apply_request("alice", &request), Err(PERMISSION_DENIED));
        assert_eq!(apply_request("nobody", &request), Err(AuthError::UserNotFound.into()));
        assert_eq!(apply_request("", &request), Err(AuthError::UserEmpty.into()));
    }

    assert_eq!(apply_request("alice", &user_get_request("root")), Err(PERMISSION_DENIED));
    assert_eq!(apply_request("cert", &role_get_request("r")), Err(PERMISSION_DENIED));
    assert!(matches!(
        apply_request("", &user_get_request("")),
        Err(ApplyError::Auth(AuthError::UserNotFound))
    ));

    let Ok(ApplyReply::AuthUserGet(reply)) = apply_request("alice", &user_get_request("alice"))
    else {
        panic!("alice may read her own user and role")
    };
    assert_eq!(reply.roles, ["r"]);
    let Ok(ApplyReply::AuthRoleGet(reply)) = apply_request("alice", &role_get_request("r")) else {
        panic!("alice may read her own user and role")
    };
    assert_eq!(reply.perm.len(), 2);

    let Ok(ApplyReply::AuthUserList(reply)) = apply_request("root", &user_list_request) else {
        panic!("root may list users and roles")
    };
    assert_eq!(reply.users, ["alice", "cert", "root"]);
    let Ok(ApplyReply::AuthRoleList(reply)) = apply_request("root", &role_list_request) else {
        panic!("root may list users and roles")
    };
    assert_eq!(reply.roles, ["r"]);

    let Ok(ApplyReply::AuthStatus(reply)) = apply_request("", &status_request) else {
        panic!("anyone may read the auth status")
    };
    assert_eq!((reply.enabled, reply.auth_revision), (true, 9));
    assert_eq!(apply_request("root", &user_get_request("x")), Err(AuthError::UserNotFound.into()));
}

#[test]
fn users_and_roles_are_stored_in_upstream_format() {
    let fixture = AuthFixture::with_auth_enabled();
    assert_eq!(fixture.committed_row(Bucket::Auth, "authEnabled").unwrap(), &[1][..]);
    assert_eq!(
        fixture.committed_row(Bucket::Auth, "authRevision").unwrap(),
        &9u64.to_be_bytes()[..]
    );
    let alice_row = b"\x0a\x05alice\x12\x04hash\x1a\x01r\x22\x00";
    assert_eq!(fixture.committed_row(Bucket::AuthUsers, "alice").unwrap(), &alice_row[..]);
    let cert_row = b"\x0a\x04cert\x22\x02\x08\x01";
    assert_eq!(fixture.committed_row(Bucket::AuthUsers, "cert").unwrap(), &cert_row[..]);
    let role_row = b"\x0a\x01r\x12\x08\x08\x02\x12\x01a\x1a\x01c\x12\x03\x12\x01x";
    assert_eq!(fixture.committed_row(Bucket::AuthRoles, "r").unwrap(), &role_row[..]);
}

#[test]
fn auth_changes_produce_expected_replies_rows_and_effects() {
    let mut fixture = AuthFixture::with_auth_enabled();
    // Commit the users and roles, so that deleting them has to remove rows from the file.
    fixture.state_machine.backend().commit().unwrap();

    let user_name = || "alice".to_owned();
    let password_change = pb::AuthUserChangePasswordRequest {
        name: user_name(),
        hashed_password: "bmV3".into(),
        ..Default::default()
    };
    let result = fixture.apply_as_user(
        "root",
        RaftRequest { auth_user_change_password: Some(password_change), ..Default::default() },
    );
    assert_matches!(result.outcome, Ok(ApplyReply::AuthUserChangePassword(_)));
    assert!(result.effects.auth_changed && !result.effects.auth_enabled);
    assert_eq!(
        result.effects.token_change.as_deref(),
        Some(&TokenChange::InvalidatedForUser(user_name()))
    );

    let revoke_request = pb::AuthRoleRevokePermissionRequest {
        role: "r".into(),
        key: "x".into(),
        ..Default::default()
    };
    let request =
        RaftRequest { auth_role_revoke_permission: Some(revoke_request), ..Default::default() };
    assert!(matches!(
        fixture.apply_as_user("root", request).outcome,
        Ok(ApplyReply::AuthRoleRevokePermission(_))
    ));

    let revoke_request = pb::AuthUserRevokeRoleRequest { name: user_name(), role: "r".into() };
    let request = RaftRequest { auth_user_revoke_role: Some(revoke_request), ..Default::default() };
    let result = fixture.apply_as_user("root", request);
    assert_matches!(result.outcome, Ok(ApplyReply::AuthUserRevokeRole(_)));
    assert_eq!(result.effects.token_change, None);

    let auth_role_delete = Some(pb::AuthRoleDeleteRequest { role: "r".into() });
    let request = RaftRequest { auth_role_delete, ..Default::default() };
    assert!(matches!(
        fixture.apply_as_user("root", request).outcome,
        Ok(ApplyReply::AuthRoleDelete(_))
    ));

    let auth_user_delete = Some(pb::AuthUserDeleteRequest { name: user_name() });
    let request = RaftRequest { auth_user_delete, ..Default::default() };
    let result = fixture.apply_as_user("root", request.clone());
    assert_matches!(result.outcome, Ok(ApplyReply::AuthUserDelete(_)));
    assert_eq!(
        result.effects.token_change.as_deref(),
        Some(&TokenChange::InvalidatedForUser(user_name()))
    );

    let repeated_delete = fixture.apply_as_user("root", request);
    assert_eq!(repeated_delete.outcome, Err(AuthError::UserNotFound.into()));
    assert!(
        !repeated_delete.effects.auth_changed && repeated_delete.effects.token_change.is_none()
    );
    assert_eq!(fixture.committed_row(Bucket::AuthUsers, "alice"), None);
    assert_eq!(fixture.committed_row(Bucket::AuthRoles, "r"), None);

    let repeated_enable = fixture.apply_as_user("root", auth_enable_request());
    assert_matches!(repeated_enable.outcome, Ok(ApplyReply::AuthEnable(_)));
    assert!(!repeated_enable.effects.auth_changed && !repeated_enable.effects.auth_enabled);

    let disable_result = fixture.apply_as_user("root", auth_disable_request());
    assert_matches!(disable_result.outcome, Ok(ApplyReply::AuthDisable(_)));
    assert_eq!(disable_result.effects.token_change.as_deref(), Some(&TokenChange::InvalidatedAll));
    assert_eq!(fixture.committed_row(Bucket::Auth, "authEnabled").unwrap(), &[0][..]);
    assert!(fixture.apply_as_user("", raft_put_request(put_request("z"))).outcome.is_ok());
}

#[test]
fn authenticate_issues_token_on_every_member() {
    let login_request = |name: &str| {
        let request = pb::InternalAuthenticateRequest {
            name: name.to_owned(),
            simple_token: "abcdefghijklmnop".into(),
            ..Default::default()
        };
        RaftRequest { id: 7, authenticate: Some(request), ..Default::default() }
    };

    let mut fixture = AuthFixture::with_options(default_options());
    let auth_disabled_result = fixture.apply(login_request("alice"), true);
    assert_eq!(auth_disabled_result.outcome, Err(AuthError::NotEnabled.into()));

    let mut fixture = AuthFixture::with_auth_enabled();
    let previous_index = fixture.state_machine.last_applied().0;
    let local_result = fixture.apply(login_request("alice"), true);
    let Ok(ApplyReply::Authenticate(reply)) = local_result.outcome else {
        panic!("expected a token")
    };
    assert_eq!(reply.token, format!("abcdefghijklmnop.{previous_index}"));
    let Some(TokenChange::Issued { user, token }) = local_result.effects.token_change.as_deref()
    else {
        panic!("expected a token")
    };
    assert_eq!((user.as_str(), &token.0), ("alice", &reply.token));
    assert!(
        !format!("{:?}", local_result.effects).contains("abcdef"),
        "Debug must not reveal the token"
    );

    let remote_result = fixture.apply(login_request("alice"), false);
    assert!(matches!(
        remote_result.effects.token_change.as_deref(),
        Some(TokenChange::Issued { .. })
    ));
    assert!(remote_result.batch.unwrap().is_empty(), "tokens are not stored");

    for user in ["cert", "nobody"] {
        let failed_login = fixture.apply(login_request(user), true);
        assert_eq!(failed_login.outcome, Err(AuthError::Failed.into()));
        assert_eq!(failed_login.effects.token_change, None);
    }
}

#[test]
fn database_with_auth_enabled_opens_only_if_options_allow_auth() {
    let options_without_auth = StateMachineOptions { allow_auth: false, ..default_options() };
    let mut fixture = AuthFixture::with_options(options_without_auth);
    let mut last_result = None;
    for request in auth_setup_requests() {
        last_result = Some(fixture.apply(RaftRequest { id: 1, ..request }, false));
    }
    let effects = last_result.unwrap().effects;
    assert!(effects.auth_enabled && effects.auth_changed);
    assert_eq!(fixture.committed_row(Bucket::Auth, "authEnabled").unwrap(), &[1][..]);

    assert_matches!(fixture.restart(options_without_auth), Err(StateLoadError::AuthEnabled));

    fixture.restart(default_options()).unwrap();
    assert!(fixture.state_machine.auth().is_enabled());
    assert_eq!(fixture.state_machine.auth().revision(), 9);
    assert_eq!(
        fixture.apply_as_user("alice", raft_put_request(put_request("z"))).outcome,
        Err(PERMISSION_DENIED)
    );
    assert!(fixture.apply_as_user("alice", raft_put_request(put_request("a"))).outcome.is_ok());
}

#[test]
fn initial_auth_revision_is_stored_only_by_first_entry() {
    let mut fixture = AuthFixture::with_options(default_options());
    assert_eq!(fixture.committed_row(Bucket::Auth, "authRevision"), None);
    fixture.apply_as_user("", raft_put_request(put_request("a"))).outcome.unwrap();
    assert_eq!(
        fixture.committed_row(Bucket::Auth, "authRevision").unwrap(),
        &1u64.to_be_bytes()[..]
    );

    fixture.restart(default_options()).unwrap();
    let result = fixture.apply_as_user(
        "",
        RaftRequest { auth_status: Some(Default::default()), ..Default::default() },
    );
    assert!(result.batch.unwrap().is_empty());
}

#[test]
fn auth_rows_and_effects_match_on_proposer_and_other_members() {
    let mut proposer = AuthFixture::with_options(default_options());
    let mut peer = AuthFixture::with_options(default_options());
    let plaintext_user = pb::AuthUserAddRequest {
        name: "old".into(),
        password: "plain".into(),
        ..Default::default()
    };
    let legacy_request = RaftRequest { auth_user_add: Some(plaintext_user), ..Default::default() };
    let user_list_request =
        RaftRequest { auth_user_list: Some(Default::default()), ..Default::default() };

    for request in [legacy_request].into_iter().chain(auth_setup_requests()).chain([
        user_list_request,
        auth_disable_request(),
        auth_disable_request(),
    ]) {
        let header = pb::RequestHeader { id: 5, username: "root".into(), auth_revision: 99 };
        let request = RaftRequest { header: Some(header), ..request };
        let proposer_result = proposer.apply(request.clone(), true);
        let peer_result = peer.apply(request, false);
        assert_eq!(proposer_result.batch, peer_result.batch);
        assert_eq!(proposer_result.effects, peer_result.effects);
    }

    let user_row = proposer.committed_row(Bucket::AuthUsers, "old").unwrap();
    assert!(String::from_utf8_lossy(&user_row).contains("$2a$10$"));
}
