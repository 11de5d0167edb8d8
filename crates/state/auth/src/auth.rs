//! The replicated authentication state.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use mainstay_backend::{Batch, Bucket};
use mainstay_proto::authpb::permission::Type;
use mainstay_proto::authpb::{Permission, Role, User, UserAddOptions};
use mainstay_proto::name::{escape_name, unescape_name};
use mainstay_proto::{Message as _, etcdserverpb as pb};
use mainstay_types::limits::BOLT_KEY_BYTES_MAX;

use crate::row::{
    AUTH_ENABLED_KEY, AUTH_REVISION_KEY, AuthBucketValues, AuthRows, decode_auth_bucket,
    decode_role, decode_user,
};
use crate::{AuthError, AuthInfo, AuthRowError, PermissionRanges, gosort, password};

/// The name of the user and of the role that have all permissions.
const ROOT: &str = "root";
/// The auth revision before the first change (semantics 11.1).
const FIRST_REVISION: u64 = 1;
/// Estimated memory overhead of a user, role or grant, on top of its encoded size.
const OVERHEAD_BYTES_PER_ITEM: usize = 128;

/// Users, roles, the auth revision, and whether authentication is enabled. A clone costs one
/// pointer per user and role, so readers can get an immutable copy.
#[derive(Clone)]
pub struct AuthStore {
    is_enabled: bool,
    revision: u64,
    /// Whether the `authRevision` row exists. etcd writes it on first startup.
    has_revision_row: bool,
    users: BTreeMap<Bytes, Arc<UserAccount>>,
    roles: BTreeMap<Bytes, Arc<Role>>,
    /// Estimated memory use of all users and roles.
    memory_bytes: usize,
}

/// Omits the rows, because they contain password hashes.
impl fmt::Debug for AuthStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Auth")
            .field("enabled", &self.is_enabled)
            .field("revision", &self.revision)
            .field("users", &self.users.len())
            .field("roles", &self.roles.len())
            .finish()
    }
}

impl Default for AuthStore {
    fn default() -> AuthStore {
        AuthStore {
            is_enabled: false,
            revision: FIRST_REVISION,
            has_revision_row: false,
            users: BTreeMap::new(),
            roles: BTreeMap::new(),
            memory_bytes: 0,
        }
    }
}

/// A user with the combined permissions of its roles, which are computed on first use. An account
/// is replaced whenever one of its roles changes.
struct UserAccount {
    user: User,
    granted_ranges: OnceLock<GrantedRanges>,
}

impl UserAccount {
    fn new(user: User) -> Arc<UserAccount> {
        Arc::new(UserAccount { user, granted_ranges: OnceLock::new() })
    }

    fn has_role(&self, role: &str) -> bool {
        self.user.roles.iter().any(|granted_role| *granted_role == *unescape_name(role))
    }

    /// Returns whether the user has role `root`. The search requires sorted roles, as in etcd.
    fn is_root(&self) -> bool {
        binary_search_first(&self.user.roles, |role| **role >= *ROOT.as_bytes())
            .is_some_and(|role| role == ROOT)
    }
}

/// The key ranges that a user may read and write.
#[derive(Default)]
struct GrantedRanges {
    read: PermissionRanges,
    write: PermissionRanges,
}

impl GrantedRanges {
    fn for_user(user: &User, roles: &BTreeMap<Bytes, Arc<Role>>) -> GrantedRanges {
        let mut granted_ranges = GrantedRanges::default();
        let user_roles = user.roles.iter().filter_map(|name| roles.get(name));
        for permission in user_roles.flat_map(|role| &role.key_permission) {
            let Permission { perm_type, key, range_end } = permission;
            // Unknown permission types permit nothing.
            let permission_type = Type::try_from(*perm_type).ok();
            if matches!(permission_type, Some(Type::Read | Type::Readwrite)) {
                granted_ranges.read.insert(key, range_end);
            }
            if matches!(permission_type, Some(Type::Write | Type::Readwrite)) {
                granted_ranges.write.insert(key, range_end);
            }
        }
        granted_ranges
    }
}

/// Returns the first element of a sorted list that satisfies `predicate`.
fn binary_search_first<T>(list: &[T], predicate: impl Fn(&T) -> bool) -> Option<&T> {
    list.get(binary_search_first_index(list, predicate))
}

/// Returns the index of the first element that satisfies `predicate`, or the length if none does.
/// Mirrors Go's `sort.Search`, so that the result matches etcd's even for an unsorted list.
fn binary_search_first_index<T>(list: &[T], predicate: impl Fn(&T) -> bool) -> usize {
    let mut low = 0;
    let mut high = list.len();
    while low < high {
        let middle = low.midpoint(high);
        if predicate(&list[middle]) {
            high = middle;
        } else {
            low = middle + 1;
        }
    }
    low
}

/// Read-only queries and permission checks.
impl AuthStore {
    /// Builds the state from its rows.
    ///
    /// # Errors
    /// Fails if a row cannot be decoded.
    pub fn load(rows: AuthRows) -> Result<AuthStore, AuthRowError> {
        let AuthBucketValues { is_enabled, revision } = decode_auth_bucket(&rows.auth)?;
        let mut auth = AuthStore { is_enabled, ..AuthStore::default() };
        if revision != 0 {
            auth.revision = revision;
            auth.has_revision_row = true;
        }

        for (key, value) in rows.users {
            let user = decode_user(&key, value)?;
            auth.memory_bytes += user_memory_bytes(&user);
            auth.users.insert(Bytes::copy_from_slice(&key), UserAccount::new(user));
        }
        for (key, value) in rows.roles {
            let role = decode_role(&key, value)?;
            auth.memory_bytes += role_memory_bytes(&role);
            auth.roles.insert(Bytes::copy_from_slice(&key), Arc::new(role));
        }

        Ok(auth)
    }

    /// Returns whether authentication is enabled.
    pub fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// Returns the auth revision, which every change to users, roles or permissions increments.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the estimated memory use of all users and roles, in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Returns the names of all users, sorted.
    pub fn users(&self) -> Vec<String> {
        self.users.values().map(|account| escape_name(&account.user.name)).collect()
    }

    /// Returns the names of all roles, sorted.
    pub fn roles(&self) -> Vec<String> {
        self.roles.values().map(|role| escape_name(&role.name)).collect()
    }

    /// Returns the names of the roles granted to a user.
    ///
    /// # Errors
    /// Returns `UserNotFound` if the user does not exist.
    pub fn user_roles(&self, user: &str) -> Result<Vec<String>, AuthError> {
        Ok(self.account(user)?.user.roles.iter().map(|role| escape_name(role)).collect())
    }

    /// Returns the permissions of a role. Role `root` always has read and write permission for all
    /// keys, regardless of its grants.
    ///
    /// # Errors
    /// Returns `RoleNotFound` if the role does not exist.
    pub fn role_permissions(&self, role: &str) -> Result<Vec<Permission>, AuthError> {
        let role = self.role(role)?;
        if *role.name == *ROOT.as_bytes() {
            let perm_type = Type::Readwrite as i32;
            let range_end = Bytes::from_static(&[0]);
            return Ok(vec![Permission { perm_type, key: Bytes::new(), range_end }]);
        }
        Ok(role.key_permission.clone())
    }

    /// Returns whether the user exists and has the role.
    pub fn has_role(&self, user: &str, role: &str) -> bool {
        self.account(user).is_ok_and(|account| account.has_role(role))
    }

    /// Returns a user's stored password hash, to verify a login against. The result is secret:
    /// callers must not log it, and must drop it once the comparison or the session is over.
    pub fn stored_password(&self, user: &str) -> StoredPassword {
        match self.account(user) {
            Err(_) => StoredPassword::NoUser,
            Ok(account) if is_passwordless(&account.user) => StoredPassword::NoPassword,
            Ok(account) => StoredPassword::Hash(account.user.password.clone()),
        }
    }

    /// Checks that a user may receive a token. The caller has already checked the password.
    ///
    /// # Errors
    /// Returns `NotEnabled` if authentication is disabled, and `Failed` if the user no longer
    /// exists or has no password.
    pub fn check_token_allowed(&self, user: &str) -> Result<(), AuthError> {
        if !self.is_enabled {
            return Err(AuthError::NotEnabled);
        }
        let account = self.account(user).map_err(|_| AuthError::Failed)?;
        if is_passwordless(&account.user) { Err(AuthError::Failed) } else { Ok(()) }
    }

    /// Checks that a user may administer the cluster. The revision in `auth_info` is ignored.
    ///
    /// # Errors
    /// Fails if the caller is anonymous, does not exist, or lacks the `root` role.
    pub fn check_admin(&self, auth_info: &AuthInfo) -> Result<(), AuthError> {
        if !self.is_enabled {
            return Ok(());
        }
        if auth_info.user.is_empty() {
            return Err(AuthError::UserEmpty);
        }

        let is_root = self.account(&auth_info.user)?.is_root();
        if is_root { Ok(()) } else { Err(AuthError::PermissionDenied) }
    }

    /// Checks that a user may read `key`, or the range up to `range_end` if that is not empty.
    ///
    /// # Errors
    /// Returns `UserEmpty` if the caller is anonymous, `OldRevision` if `auth_info` predates the
    /// last auth change, and `PermissionDenied` if any part of the range is not permitted.
    pub fn check_read(
        &self,
        auth_info: &AuthInfo,
        key: &Bytes,
        range_end: &Bytes,
    ) -> Result<(), AuthError> {
        self.check_key_access(auth_info, |granted_ranges| {
            granted_ranges.read.covers(key, range_end)
        })
    }

    /// Checks that a user may put or delete a key, or delete a range.
    ///
    /// # Errors
    /// Fails in the same cases as [`AuthStore::check_read`].
    pub fn check_write(
        &self,
        auth_info: &AuthInfo,
        key: &Bytes,
        range_end: &Bytes,
    ) -> Result<(), AuthError> {
        self.check_key_access(auth_info, |granted_ranges| {
            granted_ranges.write.covers(key, range_end)
        })
    }

    /// Checks that a user may read every key of a sorted set. `seek_key` returns the first key of
    /// the set that is not less than its argument. This takes one lookup per granted range rather
    /// than one per key.
    ///
    /// # Errors
    /// Fails in the same cases as [`AuthStore::check_read`].
    pub fn check_read_all(
        &self,
        auth_info: &AuthInfo,
        seek_key: impl Fn(&Bytes) -> Option<Bytes>,
    ) -> Result<(), AuthError> {
        self.check_key_set(auth_info, seek_key, |granted_ranges| &granted_ranges.read)
    }

    /// Checks that a user may put or delete every key of a sorted set, as
    /// [`AuthStore::check_read_all`] does for reads.
    ///
    /// # Errors
    /// Fails in the same cases as [`AuthStore::check_read`].
    pub fn check_write_all(
        &self,
        auth_info: &AuthInfo,
        seek_key: impl Fn(&Bytes) -> Option<Bytes>,
    ) -> Result<(), AuthError> {
        self.check_key_set(auth_info, seek_key, |granted_ranges| &granted_ranges.write)
    }

    fn check_key_set(
        &self,
        auth_info: &AuthInfo,
        seek_key: impl Fn(&Bytes) -> Option<Bytes>,
        select_ranges: impl Fn(&GrantedRanges) -> &PermissionRanges,
    ) -> Result<(), AuthError> {
        let mut start_key = Bytes::new();
        while let Some(key) = seek_key(&start_key) {
            // `check_key_access` skips the closure if the user may access all keys. `covered_end`
            // then stays empty, which means unbounded.
            let mut covered_end = Bytes::new();
            self.check_key_access(auth_info, |granted_ranges| {
                let range_end = select_ranges(granted_ranges).covered_until(&key);
                covered_end = range_end.cloned().unwrap_or_default();
                range_end.is_some()
            })?;
            if covered_end.is_empty() {
                break;
            }

            assert!(covered_end > key, "a range that covers a key must end after it");
            start_key = covered_end;
        }
        Ok(())
    }

    fn check_key_access(
        &self,
        auth_info: &AuthInfo,
        is_covered: impl FnOnce(&GrantedRanges) -> bool,
    ) -> Result<(), AuthError> {
        if !self.is_enabled {
            return Ok(());
        }
        if auth_info.revision == 0 {
            return Err(AuthError::UserEmpty);
        }
        if auth_info.revision < self.revision {
            return Err(AuthError::OldRevision);
        }

        let account = self.account(&auth_info.user).map_err(|_| AuthError::PermissionDenied)?;
        if account.is_root() {
            return Ok(());
        }

        let granted_ranges = account
            .granted_ranges
            .get_or_init(|| GrantedRanges::for_user(&account.user, &self.roles));
        if is_covered(granted_ranges) { Ok(()) } else { Err(AuthError::PermissionDenied) }
    }

    fn account(&self, user: &str) -> Result<&Arc<UserAccount>, AuthError> {
        self.users.get(&*unescape_name(user)).ok_or(AuthError::UserNotFound)
    }

    fn role(&self, role: &str) -> Result<&Arc<Role>, AuthError> {
        self.roles.get(&*unescape_name(role)).ok_or(AuthError::RoleNotFound)
    }
}

/// Mutations. Each writes its rows to the batch of the log entry that requested it. A failed
/// mutation writes nothing.
impl AuthStore {
    /// Returns whether the auth revision has a row. See [`AuthStore::store_first_revision`].
    pub fn has_revision_row(&self) -> bool {
        self.has_revision_row
    }

    /// Writes the initial `authRevision` row unless it exists. etcd does this on first startup,
    /// before applying any entry, so the caller may pass the batch of any entry.
    pub fn store_first_revision(&mut self, batch: &mut Batch) {
        if !self.has_revision_row {
            self.has_revision_row = true;
            self.write_revision(batch);
        }
    }

    /// Enables authentication. Returns `false` if it was already enabled.
    ///
    /// # Errors
    /// Fails if user `root` does not exist or lacks the `root` role.
    pub fn enable(&mut self, batch: &mut Batch) -> Result<bool, AuthError> {
        if self.is_enabled {
            return Ok(false);
        }

        let root = self.account(ROOT).map_err(|_| AuthError::RootUserNotExist)?;
        if !root.is_root() {
            return Err(AuthError::RootRoleNotExist);
        }

        self.is_enabled = true;
        batch.put(Bucket::Auth, AUTH_ENABLED_KEY, &[1][..]);
        Ok(true)
    }

    /// Disables authentication. Returns `false` if it was already disabled.
    pub fn disable(&mut self, batch: &mut Batch) -> bool {
        if !self.is_enabled {
            return false;
        }

        self.is_enabled = false;
        batch.put(Bucket::Auth, AUTH_ENABLED_KEY, &[0][..]);
        self.increment_revision(batch);
        true
    }

    /// Adds a user without any roles.
    ///
    /// # Errors
    /// Fails if the name is empty, too long or in use, or if the password cannot be stored.
    pub fn add_user(
        &mut self,
        request: &pb::AuthUserAddRequest,
        batch: &mut Batch,
    ) -> Result<(), AuthError> {
        let pb::AuthUserAddRequest { name, password, options, hashed_password } = request;
        if name.is_empty() {
            return Err(AuthError::UserEmpty);
        }
        if unescape_name(name).len() > BOLT_KEY_BYTES_MAX {
            return Err(AuthError::NameTooLong);
        }
        if self.users.contains_key(&*unescape_name(name)) {
            return Err(AuthError::UserExists);
        }

        let options = options.unwrap_or_default();
        let mut user = User { name: encode_name(name), options: Some(options), ..User::default() };
        let UserAddOptions { no_password } = options;
        if !no_password {
            let password_hash =
                password::to_stored_hash(password, hashed_password, batch.log_position(), name)?;
            user.password = password_hash.into();
        }

        self.put_user(user, batch);
        self.increment_revision(batch);
        Ok(())
    }

    /// Deletes a user, which invalidates its tokens.
    ///
    /// # Errors
    /// Fails if the user does not exist, or if it is `root` and authentication is enabled.
    pub fn delete_user(&mut self, name: &str, batch: &mut Batch) -> Result<(), AuthError> {
        if self.is_enabled && name == ROOT {
            return Err(AuthError::InvalidManagement);
        }

        self.memory_bytes -= user_memory_bytes(&self.account(name)?.user);
        self.users.remove(&*unescape_name(name));
        batch.delete(Bucket::AuthUsers, encode_name(name));
        self.increment_revision(batch);
        Ok(())
    }

    /// Changes a user's password, which invalidates its tokens. For a user without a password only
    /// the auth revision changes.
    ///
    /// # Errors
    /// Fails if the user does not exist, or if the password cannot be stored.
    pub fn change_password(
        &mut self,
        request: &pb::AuthUserChangePasswordRequest,
        batch: &mut Batch,
    ) -> Result<(), AuthError> {
        let pb::AuthUserChangePasswordRequest { name, password, hashed_password } = request;
        let mut user = self.account(name)?.user.clone();
        user.password = if is_passwordless(&user) {
            Bytes::new()
        } else {
            password::to_stored_hash(password, hashed_password, batch.log_position(), name)?.into()
        };
        user.name = encode_name(name);

        self.put_user(user, batch);
        self.increment_revision(batch);
        Ok(())
    }

    /// Grants a role to a user. A repeated grant changes nothing.
    ///
    /// # Errors
    /// Fails if the user or the role does not exist. As an exception, the `root` role can be
    /// granted without having been created.
    pub fn grant_role(
        &mut self,
        name: &str,
        role: &str,
        batch: &mut Batch,
    ) -> Result<(), AuthError> {
        let account = self.account(name)?;
        if role != ROOT {
            self.role(role)?;
        }

        let roles = &account.user.roles;
        let role = encode_name(role);
        if binary_search_first(roles, |granted_role| *granted_role >= role)
            .is_some_and(|granted_role| *granted_role == role)
        {
            return Ok(());
        }

        let mut user = account.user.clone();
        user.roles.push(role);
        user.roles.sort_unstable();
        self.put_user(user, batch);
        self.increment_revision(batch);
        Ok(())
    }

    /// Revokes a role from a user.
    ///
    /// # Errors
    /// Fails if the user does not exist or lacks the role, or if both are `root` and authentication
    /// is enabled.
    pub fn revoke_role(
        &mut self,
        name: &str,
        role: &str,
        batch: &mut Batch,
    ) -> Result<(), AuthError> {
        if self.is_enabled && name == ROOT && role == ROOT {
            return Err(AuthError::InvalidManagement);
        }

        let user =
            without_role(&self.account(name)?.user, role).ok_or(AuthError::RoleNotGranted)?;
        self.put_user(user, batch);
        self.increment_revision(batch);
        Ok(())
    }

    /// Adds a role without permissions.
    ///
    /// # Errors
    /// Fails if the name is empty, too long or in use.
    pub fn add_role(&mut self, name: &str, batch: &mut Batch) -> Result<(), AuthError> {
        if name.is_empty() {
            return Err(AuthError::RoleEmpty);
        }
        if unescape_name(name).len() > BOLT_KEY_BYTES_MAX {
            return Err(AuthError::NameTooLong);
        }
        if self.roles.contains_key(&*unescape_name(name)) {
            return Err(AuthError::RoleExists);
        }

        self.put_role(Role { name: encode_name(name), ..Role::default() }, batch);
        self.increment_revision(batch);
        Ok(())
    }

    /// Deletes a role and revokes it from all users.
    ///
    /// # Errors
    /// Fails if the role does not exist, or if it is `root` and authentication is enabled.
    pub fn delete_role(&mut self, name: &str, batch: &mut Batch) -> Result<(), AuthError> {
        if self.is_enabled && name == ROOT {
            return Err(AuthError::InvalidManagement);
        }

        self.memory_bytes -= role_memory_bytes(self.role(name)?);
        self.roles.remove(&*unescape_name(name));
        batch.delete(Bucket::AuthRoles, encode_name(name));

        let updated_users: Vec<User> =
            self.users.values().filter_map(|account| without_role(&account.user, name)).collect();
        for user in updated_users {
            self.put_user(user, batch);
        }

        self.increment_revision(batch);
        Ok(())
    }

    /// Grants a permission to a role. If the role's first permission with the same key also has the
    /// same range end, only its type is updated. Otherwise the permission is added, even if a later
    /// one has the same range (semantics 11.6).
    ///
    /// # Errors
    /// Fails if the permission is missing or has an invalid range, or if the role does not exist.
    pub fn grant_permission(
        &mut self,
        request: pb::AuthRoleGrantPermissionRequest,
        batch: &mut Batch,
    ) -> Result<(), AuthError> {
        let pb::AuthRoleGrantPermissionRequest { name, perm } = request;
        let grant = perm.ok_or(AuthError::PermissionNotGiven)?;
        if !has_valid_range(&grant) {
            return Err(AuthError::InvalidManagement);
        }

        let mut role = self.role(&name)?.as_ref().clone();
        let permissions = &mut role.key_permission;
        let index =
            binary_search_first_index(permissions, |permission| permission.key >= grant.key);
        match permissions.get_mut(index) {
            Some(permission)
                if permission.key == grant.key && permission.range_end == grant.range_end =>
            {
                permission.perm_type = grant.perm_type;
            }
            _ => {
                // Copy the keys, so that they do not keep the whole log entry in memory.
                let key = Bytes::copy_from_slice(&grant.key);
                let range_end = Bytes::copy_from_slice(&grant.range_end);
                permissions.push(Permission { perm_type: grant.perm_type, key, range_end });
                gosort::sort(permissions, |a, b| a.key < b.key);
            }
        }

        self.put_role(role, batch);
        self.increment_revision(batch);
        Ok(())
    }

    /// Revokes all permissions on exactly this range from a role.
    ///
    /// # Errors
    /// Fails if the role does not exist or has no such permission.
    pub fn revoke_permission(
        &mut self,
        request: &pb::AuthRoleRevokePermissionRequest,
        batch: &mut Batch,
    ) -> Result<(), AuthError> {
        let pb::AuthRoleRevokePermissionRequest { role, key, range_end } = request;
        let mut role = self.role(role)?.as_ref().clone();
        let len_before = role.key_permission.len();
        role.key_permission
            .retain(|permission| permission.key != *key || permission.range_end != *range_end);
        if role.key_permission.len() == len_before {
            return Err(AuthError::PermissionNotGranted);
        }

        self.put_role(role, batch);
        self.increment_revision(batch);
        Ok(())
    }

    fn put_user(&mut self, user: User, batch: &mut Batch) {
        batch.put(Bucket::AuthUsers, user.name.clone(), user.encode_to_vec());
        self.memory_bytes += user_memory_bytes(&user);
        if let Some(old_account) = self.users.insert(user.name.clone(), UserAccount::new(user)) {
            self.memory_bytes -= user_memory_bytes(&old_account.user);
        }
    }

    fn put_role(&mut self, role: Role, batch: &mut Batch) {
        batch.put(Bucket::AuthRoles, role.name.clone(), role.encode_to_vec());

        let name = escape_name(&role.name);
        self.memory_bytes += role_memory_bytes(&role);
        if let Some(old_role) = self.roles.insert(role.name.clone(), Arc::new(role)) {
            self.memory_bytes -= role_memory_bytes(&old_role);
        }

        // Discard the cached permissions of the users that have this role.
        for account in self.users.values_mut().filter(|account| account.has_role(&name)) {
            *account = UserAccount::new(account.user.clone());
        }
    }

    fn increment_revision(&mut self, batch: &mut Batch) {
        self.revision = self.revision.wrapping_add(1);
        self.has_revision_row = true;
        self.write_revision(batch);
    }

    fn write_revision(&self, batch: &mut Batch) {
        batch.put(Bucket::Auth, AUTH_REVISION_KEY, self.revision.to_be_bytes().to_vec());
    }
}

fn user_memory_bytes(user: &User) -> usize {
    user.encoded_len() + (1 + user.roles.len()) * OVERHEAD_BYTES_PER_ITEM
}

fn role_memory_bytes(role: &Role) -> usize {
    role.encoded_len() + (1 + role.key_permission.len()) * OVERHEAD_BYTES_PER_ITEM
}

/// Returns a copy of `user` with `role` removed, or `None` if the user lacks that role.
fn without_role(user: &User, role: &str) -> Option<User> {
    let mut user = user.clone();
    let len_before = user.roles.len();
    user.roles.retain(|granted_role| *granted_role != *unescape_name(role));
    (user.roles.len() < len_before).then_some(user)
}

/// The stored password of a user.
#[derive(Clone, PartialEq, Eq)]
pub enum StoredPassword {
    /// The user does not exist.
    NoUser,
    /// The user was added without a password, so every password is wrong.
    NoPassword,
    /// The bcrypt hash as text. An empty hash matches no password.
    Hash(Bytes),
}

/// Omits the password hash, which is secret.
impl fmt::Debug for StoredPassword {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            StoredPassword::NoUser => "NoUser",
            StoredPassword::NoPassword => "NonePossible",
            StoredPassword::Hash(_) => "Hash(..)",
        })
    }
}

/// Returns whether the user was added without a password. Rows from before etcd 3.4 do not contain
/// this option.
fn is_passwordless(user: &User) -> bool {
    user.options.is_some_and(|options| options.no_password)
}

/// Returns whether a permission applies to a single key, a non-empty range or an open-ended range.
fn has_valid_range(permission: &Permission) -> bool {
    let Permission { key, range_end, .. } = permission;
    !key.is_empty() && (range_end.is_empty() || **range_end == [0] || key < range_end)
}

/// Returns a user or role name in the form in which it is stored.
fn encode_name(name: &str) -> Bytes {
    Bytes::copy_from_slice(&unescape_name(name))
}

#[cfg(test)]
mod tests;
