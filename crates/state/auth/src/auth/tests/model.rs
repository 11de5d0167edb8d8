//! Compares random changes and permission checks with a reference model, which searches its lists
//! linearly and encodes its rows by hand.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;
use crate::intervals::tests as ranges;

/// The model uses a stable sort, so it matches Go's sort only for lists up to this length.
const PERMISSIONS_MAX: usize = 12;

#[derive(Clone, Default)]
struct ModelUser {
    password: Vec<u8>,
    roles: BTreeSet<String>,
    no_password: bool,
}

#[derive(Default)]
struct AuthModel {
    is_enabled: bool,
    /// The number of changes so far.
    change_count: u64,
    users: BTreeMap<String, ModelUser>,
    roles: BTreeMap<String, Vec<Permission>>,
}

#[derive(Clone, Debug)]
enum AuthChange {
    Enable,
    Disable,
    /// The user name and the `no_password` option.
    AddUser(String, bool),
    DeleteUser(String),
    ChangePassword(String),
    GrantRole(String, String),
    RevokeRole(String, String),
    AddRole(String),
    DeleteRole(String),
    GrantPermission(String, Permission),
    RevokePermission(String, Permission),
}

/// Appends a length-delimited protobuf field.
fn encode_field(field_number: u8, body: &[u8], out: &mut Vec<u8>) {
    assert!(body.len() < 128, "length must fit in a one-byte varint");
    out.extend([field_number << 3 | 2, body.len() as u8]);
    out.extend(body);
}

fn encode_user_row(name: &str, account: &ModelUser) -> Vec<u8> {
    let mut row = Vec::new();
    encode_field(1, name.as_bytes(), &mut row);
    if !account.password.is_empty() {
        encode_field(2, &account.password, &mut row);
    }
    for role in &account.roles {
        encode_field(3, role.as_bytes(), &mut row);
    }
    encode_field(4, if account.no_password { &[8, 1] } else { &[] }, &mut row);
    row
}

fn encode_role_row(name: &str, permissions: &[Permission]) -> Vec<u8> {
    let mut row = Vec::new();
    encode_field(1, name.as_bytes(), &mut row);
    for permission in permissions {
        let mut body = Vec::new();
        if permission.perm_type != 0 {
            body.extend([8, permission.perm_type as u8]);
        }
        encode_field(2, &permission.key, &mut body);
        if !permission.range_end.is_empty() {
            encode_field(3, &permission.range_end, &mut body);
        }
        encode_field(2, &body, &mut row);
    }
    row
}

impl AuthModel {
    fn increment_revision(&mut self, batch: &mut Batch) {
        self.change_count += 1;
        batch.put(Bucket::Auth, AUTH_REVISION_KEY, (1 + self.change_count).to_be_bytes().to_vec());
    }

    fn write_user(&mut self, name: &str, batch: &mut Batch) {
        let row = encode_user_row(name, &self.users[name]);
        batch.put(Bucket::AuthUsers, name.as_bytes().to_vec(), row);
    }

    fn write_role(&mut self, name: &str, batch: &mut Batch) {
        let row = encode_role_row(name, &self.roles[name]);
        batch.put(Bucket::AuthRoles, name.as_bytes().to_vec(), row);
    }

    fn apply(&mut self, change: &AuthChange, batch: &mut Batch) -> Result<(), AuthError> {
        match change {
            AuthChange::Enable if self.is_enabled => return Ok(()),
            AuthChange::Enable => {
                let root = self.users.get("root").ok_or(AuthError::RootUserNotExist)?;
                if !root.roles.contains("root") {
                    return Err(AuthError::RootRoleNotExist);
                }
                self.is_enabled = true;
                batch.put(Bucket::Auth, AUTH_ENABLED_KEY, &[1][..]);
                return Ok(());
            }
            AuthChange::Disable if !self.is_enabled => return Ok(()),
            AuthChange::Disable => {
                self.is_enabled = false;
                batch.put(Bucket::Auth, AUTH_ENABLED_KEY, &[0][..]);
            }
            AuthChange::AddUser(..) | AuthChange::DeleteUser(_) | AuthChange::ChangePassword(_) => {
                self.apply_to_user(change, batch)?;
            }
            AuthChange::GrantRole(user, role) => {
                let account = self.users.get_mut(user).ok_or(AuthError::UserNotFound)?;
                if role != "root" && !self.roles.contains_key(role) {
                    return Err(AuthError::RoleNotFound);
                }
                if !account.roles.insert(role.clone()) {
                    return Ok(());
                }
                self.write_user(user, batch);
            }
            AuthChange::RevokeRole(user, role) => {
                if self.is_enabled && user == "root" && role == "root" {
                    return Err(AuthError::InvalidManagement);
                }
                let account = self.users.get_mut(user).ok_or(AuthError::UserNotFound)?;
                if !account.roles.remove(role) {
                    return Err(AuthError::RoleNotGranted);
                }
                self.write_user(user, batch);
            }
            _ => self.apply_to_role(change, batch)?,
        }

        self.increment_revision(batch);
        Ok(())
    }

    fn apply_to_user(&mut self, change: &AuthChange, batch: &mut Batch) -> Result<(), AuthError> {
        match change {
            AuthChange::AddUser(name, _) if name.is_empty() => return Err(AuthError::UserEmpty),
            AuthChange::AddUser(name, no_password) => {
                if self.users.contains_key(name) {
                    return Err(AuthError::UserExists);
                }

                let password = if *no_password { Vec::new() } else { b"hash".to_vec() };
                let account =
                    ModelUser { password, no_password: *no_password, ..ModelUser::default() };
                self.users.insert(name.clone(), account);
                self.write_user(name, batch);
            }
            AuthChange::DeleteUser(name) => {
                if self.is_enabled && name == "root" {
                    return Err(AuthError::InvalidManagement);
                }
                self.users.remove(name).ok_or(AuthError::UserNotFound)?;
                batch.delete(Bucket::AuthUsers, name.as_bytes().to_vec());
            }
            AuthChange::ChangePassword(name) => {
                let account = self.users.get_mut(name).ok_or(AuthError::UserNotFound)?;
                if !account.no_password {
                    account.password = b"new".to_vec();
                }
                self.write_user(name, batch);
            }
            _ => unreachable!("not a user change"),
        }
        Ok(())
    }

    fn apply_to_role(&mut self, change: &AuthChange, batch: &mut Batch) -> Result<(), AuthError> {
        match change {
            AuthChange::AddRole(name) if name.is_empty() => return Err(AuthError::RoleEmpty),
            AuthChange::AddRole(name) => {
                if self.roles.contains_key(name) {
                    return Err(AuthError::RoleExists);
                }
                self.roles.insert(name.clone(), Vec::new());
                self.write_role(name, batch);
            }
            AuthChange::DeleteRole(name) => {
                if self.is_enabled && name == "root" {
                    return Err(AuthError::InvalidManagement);
                }
                self.roles.remove(name).ok_or(AuthError::RoleNotFound)?;
                batch.delete(Bucket::AuthRoles, name.as_bytes().to_vec());

                for user in self.users.clone().into_keys() {
                    let account = self.users.get_mut(&user).unwrap();
                    if account.roles.remove(name) {
                        self.write_user(&user, batch);
                    }
                }
            }
            AuthChange::GrantPermission(name, grant) => {
                let is_key_or_open_ended =
                    grant.range_end.is_empty() || *grant.range_end == [0][..];
                if grant.key.is_empty() || !(is_key_or_open_ended || grant.key < grant.range_end) {
                    return Err(AuthError::InvalidManagement);
                }

                let permissions = self.roles.get_mut(name).ok_or(AuthError::RoleNotFound)?;
                match permissions.iter_mut().find(|permission| permission.key == grant.key) {
                    Some(permission) if permission.range_end == grant.range_end => {
                        permission.perm_type = grant.perm_type
                    }
                    _ => {
                        permissions.push(grant.clone());
                        permissions.sort_by(|a, b| a.key.cmp(&b.key));
                    }
                }
                self.write_role(name, batch);
            }
            AuthChange::RevokePermission(name, revocation) => {
                let permissions = self.roles.get_mut(name).ok_or(AuthError::RoleNotFound)?;
                let len_before = permissions.len();
                permissions.retain(|permission| {
                    permission.key != revocation.key || permission.range_end != revocation.range_end
                });
                if permissions.len() == len_before {
                    return Err(AuthError::PermissionNotGranted);
                }
                self.write_role(name, batch);
            }
            _ => unreachable!("not a role change"),
        }
        Ok(())
    }

    /// Checks that a user has a permission for a non-empty range.
    fn check_access(
        &self,
        caller: &AuthInfo,
        kind: Type,
        range: &(Bytes, Bytes),
    ) -> Result<(), AuthError> {
        if !self.is_enabled {
            return Ok(());
        }
        if caller.revision == 0 {
            return Err(AuthError::UserEmpty);
        }
        if caller.revision < 1 + self.change_count {
            return Err(AuthError::OldRevision);
        }

        let account = self.users.get(&caller.user).ok_or(AuthError::PermissionDenied)?;
        let sufficient_types = [kind as i32, Type::Readwrite as i32];
        let granted_ranges: Vec<_> = account
            .roles
            .iter()
            .filter_map(|role| self.roles.get(role))
            .flatten()
            .filter(|permission| sufficient_types.contains(&permission.perm_type))
            .map(|permission| (permission.key.clone(), permission.range_end.clone()))
            .collect();

        if account.roles.contains("root") || ranges::model_covers(&granted_ranges, range) {
            return Ok(());
        }
        Err(AuthError::PermissionDenied)
    }
}

fn apply_to_store(
    auth: &mut AuthStore,
    change: AuthChange,
    batch: &mut Batch,
) -> Result<(), AuthError> {
    match change {
        AuthChange::Enable => auth.enable(batch).map(drop),
        AuthChange::Disable => {
            auth.disable(batch);
            Ok(())
        }
        AuthChange::AddUser(name, no_password) => {
            let options = Some(mainstay_proto::authpb::UserAddOptions { no_password });
            auth.add_user(&pb::AuthUserAddRequest { options, ..user_add_request(&name) }, batch)
        }
        AuthChange::DeleteUser(name) => auth.delete_user(&name, batch),
        AuthChange::ChangePassword(name) => {
            let hashed_password = "bmV3".to_owned();
            let password = String::new();
            let request = pb::AuthUserChangePasswordRequest { name, password, hashed_password };
            auth.change_password(&request, batch)
        }
        AuthChange::GrantRole(name, role) => auth.grant_role(&name, &role, batch),
        AuthChange::RevokeRole(name, role) => auth.revoke_role(&name, &role, batch),
        AuthChange::AddRole(name) => auth.add_role(&name, batch),
        AuthChange::DeleteRole(name) => auth.delete_role(&name, batch),
        AuthChange::GrantPermission(role, permission) => {
            auth.grant_permission(grant_request(&role, permission), batch)
        }
        AuthChange::RevokePermission(role, Permission { key, range_end, .. }) => {
            let request = pb::AuthRoleRevokePermissionRequest { role, key, range_end };
            auth.revoke_permission(&request, batch)
        }
    }
}

fn any_user_name() -> impl Strategy<Value = String> {
    prop::sample::select(vec!["root", "root", "alice", "alice", "bob", ""]).prop_map(str::to_owned)
}

fn any_role_name() -> impl Strategy<Value = String> {
    prop::sample::select(vec!["root", "r", "r", "r", "s", "s", ""]).prop_map(str::to_owned)
}

fn any_permission() -> impl Strategy<Value = Permission> {
    let inverted_range = (ranges::any_key(), ranges::any_key())
        .prop_map(|(a, b)| if a < b { (b, a) } else { (a, b) });
    let range = prop_oneof![9 => ranges::non_empty_range(), 1 => inverted_range];
    (range, 0..4).prop_map(|((key, range_end), perm_type)| Permission { perm_type, key, range_end })
}

fn any_change() -> impl Strategy<Value = AuthChange> {
    prop_oneof![
        2 => Just(AuthChange::Enable),
        1 => Just(AuthChange::Disable),
        4 => (any_user_name(), any::<bool>())
            .prop_map(|(name, no_password)| AuthChange::AddUser(name, no_password)),
        1 => any_user_name().prop_map(AuthChange::DeleteUser),
        1 => any_user_name().prop_map(AuthChange::ChangePassword),
        6 => (any_user_name(), any_role_name())
            .prop_map(|(user, role)| AuthChange::GrantRole(user, role)),
        1 => (any_user_name(), any_role_name())
            .prop_map(|(user, role)| AuthChange::RevokeRole(user, role)),
        3 => any_role_name().prop_map(AuthChange::AddRole),
        1 => any_role_name().prop_map(AuthChange::DeleteRole),
        8 => (any_role_name(), any_permission())
            .prop_map(|(role, permission)| AuthChange::GrantPermission(role, permission)),
        3 => (any_role_name(), any_permission())
            .prop_map(|(role, permission)| AuthChange::RevokePermission(role, permission)),
    ]
}

/// The auth revision that a caller presents, relative to the store's.
#[derive(Clone, Copy, Debug)]
enum CallerRevision {
    Anonymous,
    Previous,
    Current,
    Next,
}

/// A permission check to run after a change.
#[derive(Clone, Debug)]
struct AccessQuery {
    user: String,
    revision: CallerRevision,
    range: (Bytes, Bytes),
}

impl AccessQuery {
    fn caller(&self, auth: &AuthStore) -> AuthInfo {
        let revision = match self.revision {
            CallerRevision::Anonymous => 0,
            CallerRevision::Previous => auth.revision() - 1,
            CallerRevision::Current => auth.revision(),
            CallerRevision::Next => auth.revision() + 1,
        };
        auth_info(&self.user, revision)
    }
}

fn any_access_query() -> impl Strategy<Value = AccessQuery> {
    use CallerRevision::{Anonymous, Current, Next, Previous};

    let revisions = vec![Anonymous, Previous, Current, Current, Current, Current, Next];
    (any_user_name(), prop::sample::select(revisions), ranges::non_empty_range())
        .prop_map(|(user, revision, range)| AccessQuery { user, revision, range })
}

/// Returns the steps that create the users `root` and `alice` and enable authentication.
fn steps_to_enable_auth() -> Vec<(AuthChange, AccessQuery)> {
    let changes = [
        AuthChange::AddUser("root".into(), false),
        AuthChange::GrantRole("root".into(), "root".into()),
        AuthChange::AddRole("r".into()),
        AuthChange::AddUser("alice".into(), false),
        AuthChange::GrantRole("alice".into(), "r".into()),
        AuthChange::Enable,
    ];
    let query = AccessQuery {
        user: "alice".to_owned(),
        revision: CallerRevision::Current,
        range: (Bytes::from("a"), Bytes::new()),
    };
    changes.into_iter().map(|change| (change, query.clone())).collect()
}

fn check_each_key(
    keys: &BTreeSet<Bytes>,
    check_key: impl Fn(&Bytes) -> Result<(), AuthError>,
) -> Result<(), AuthError> {
    for key in keys {
        check_key(key)?;
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn random_auth_changes_match_reference_model(
        steps in prop::collection::vec((any_change(), any_access_query()), 1..80),
        starts_enabled in any::<bool>(),
    ) {
        let mut auth = AuthStore::default();
        let mut model = AuthModel::default();
        let mut keys = BTreeSet::new();
        let setup_steps = if starts_enabled { steps_to_enable_auth() } else { Vec::new() };

        for (change, query) in setup_steps.into_iter().chain(steps) {
            let mut expected_batch = empty_batch();
            let expected_result = model.apply(&change, &mut expected_batch);
            if model.roles.values().any(|permissions| permissions.len() > PERMISSIONS_MAX) {
                break;
            }

            let mut batch = empty_batch();
            let result = apply_to_store(&mut auth, change.clone(), &mut batch);
            prop_assert_eq!(result, expected_result, "{:?}", change);
            prop_assert_eq!(batch, expected_batch, "{:?}", change);
            prop_assert_eq!(auth.is_enabled(), model.is_enabled);

            let user_sizes = auth.users.values().map(|account| user_memory_bytes(&account.user));
            let role_sizes = auth.roles.values().map(|role| role_memory_bytes(role));
            prop_assert_eq!(auth.memory_bytes(), user_sizes.chain(role_sizes).sum::<usize>());

            let caller = query.caller(&auth);
            let (key, range_end) = &query.range;
            let expected = model.check_access(&caller, Type::Read, &query.range);
            prop_assert_eq!(auth.check_read(&caller, key, range_end), expected, "{:?}", query);
            let expected = model.check_access(&caller, Type::Write, &query.range);
            prop_assert_eq!(auth.check_write(&caller, key, range_end), expected, "{:?}", query);

            // Checking a set of keys must give the same result as checking them one by one.
            keys.extend([key.clone(), range_end.clone()].into_iter().filter(|key| !key.is_empty()));
            let seek_key = |start_key: &Bytes| keys.range(start_key.clone()..).next().cloned();

            let expected =
                check_each_key(&keys, |key| auth.check_write(&caller, key, &Bytes::new()));
            let result = auth.check_write_all(&caller, seek_key);
            prop_assert_eq!(result, expected, "{:?} {:?}", caller, keys);

            let expected =
                check_each_key(&keys, |key| auth.check_read(&caller, key, &Bytes::new()));
            let result = auth.check_read_all(&caller, seek_key);
            prop_assert_eq!(result, expected, "{:?} {:?}", caller, keys);

            if keys.len() > 4 {
                keys.clear();
            }
        }

        let user_names: Vec<String> = model.users.keys().cloned().collect();
        prop_assert_eq!(auth.users(), user_names);
        let role_names: Vec<String> = model.roles.keys().cloned().collect();
        prop_assert_eq!(auth.roles(), role_names);
    }
}
