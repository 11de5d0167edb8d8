//! The replicated authentication state.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use mainstay_backend::{Batch, Bucket};
use mainstay_proto::authpb::permission::Type;
use mainstay_proto::authpb::{Permission, Role, User};
use mainstay_proto::name::{stored, text};
use mainstay_proto::{Message as _, etcdserverpb as pb};
use mainstay_types::limits::BOLT_KEY_BYTES_MAX;

use crate::row::{ENABLED, REVISION, Rows, read_flags, read_role, read_user};
use crate::{AuthError, AuthInfo, Intervals, RowError, gosort, password};

/// The name of the user and of the role that have all permissions.
const ROOT: &str = "root";
/// The auth revision before the first change (semantics 11.1).
const FIRST_REVISION: u64 = 1;
/// Estimated memory of a user, role or grant besides its encoded bytes.
const ITEM_BYTES: usize = 128;

/// Users, roles, the auth revision, and whether authentication is enabled. A clone costs one
/// pointer per user and role, so readers can get an immutable copy.
#[derive(Clone)]
pub struct Auth {
    enabled: bool,
    revision: u64,
    /// Whether row `authRevision` exists; etcd writes it at its first start.
    stored: bool,
    users: BTreeMap<Bytes, Arc<Account>>,
    roles: BTreeMap<Bytes, Arc<Role>>,
    /// See [`Auth::bytes`].
    bytes: usize,
}

/// Omits the rows, because they contain password hashes.
impl fmt::Debug for Auth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Auth")
            .field("enabled", &self.enabled)
            .field("revision", &self.revision)
            .field("users", &self.users.len())
            .field("roles", &self.roles.len())
            .finish()
    }
}

impl Default for Auth {
    fn default() -> Auth {
        let users = BTreeMap::new();
        let roles = BTreeMap::new();
        Auth { enabled: false, revision: FIRST_REVISION, stored: false, users, roles, bytes: 0 }
    }
}

/// A user with the combined permissions of its roles, which are computed on first use. An account
/// is replaced whenever one of its roles changes.
struct Account {
    user: User,
    access: OnceLock<Access>,
}

impl Account {
    fn new(user: User) -> Arc<Account> {
        Arc::new(Account { user, access: OnceLock::new() })
    }

    fn has_role(&self, role: &str) -> bool {
        self.user.roles.iter().any(|has| *has == *stored(role))
    }

    /// Returns whether the user has role `root`. The search requires sorted roles, as in etcd.
    fn is_root(&self) -> bool {
        search(&self.user.roles, |role| **role >= *ROOT.as_bytes()).is_some_and(|role| role == ROOT)
    }
}

/// The key ranges that a user may read, and those that it may write.
#[derive(Default)]
struct Access {
    read: Intervals,
    write: Intervals,
}

impl Access {
    fn of(user: &User, roles: &BTreeMap<Bytes, Arc<Role>>) -> Access {
        let mut access = Access::default();
        let granted = user.roles.iter().filter_map(|name| roles.get(name));
        for permission in granted.flat_map(|role| &role.key_permission) {
            let Permission { perm_type, key, range_end } = permission;
            // Unknown permission types permit nothing.
            let kind = Type::try_from(*perm_type).ok();
            if matches!(kind, Some(Type::Read | Type::Readwrite)) {
                access.read.insert(key, range_end);
            }
            if matches!(kind, Some(Type::Write | Type::Readwrite)) {
                access.write.insert(key, range_end);
            }
        }
        access
    }
}

/// Returns the first element of a sorted list for which `holds` is true, by Go's binary search.
fn search<T>(list: &[T], holds: impl Fn(&T) -> bool) -> Option<&T> {
    list.get(search_index(list, holds))
}

fn search_index<T>(list: &[T], holds: impl Fn(&T) -> bool) -> usize {
    let mut low = 0;
    let mut high = list.len();
    while low < high {
        let middle = low.midpoint(high);
        if holds(&list[middle]) {
            high = middle;
        } else {
            low = middle + 1;
        }
    }
    low
}

/// Queries.
impl Auth {
    /// Builds the state from its rows.
    ///
    /// # Errors
    /// When a row cannot be read.
    pub fn load(rows: Rows) -> Result<Auth, RowError> {
        let (enabled, revision) = read_flags(&rows.auth)?;
        let mut auth = Auth { enabled, ..Auth::default() };
        if revision != 0 {
            auth.revision = revision;
            auth.stored = true;
        }
        for (key, value) in rows.users {
            let user = read_user(&key, value)?;
            auth.bytes += user_bytes(&user);
            auth.users.insert(Bytes::copy_from_slice(&key), Account::new(user));
        }
        for (key, value) in rows.roles {
            let role = read_role(&key, value)?;
            auth.bytes += role_bytes(&role);
            auth.roles.insert(Bytes::copy_from_slice(&key), Arc::new(role));
        }
        Ok(auth)
    }

    /// Returns whether authentication is enabled.
    pub fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// Returns the auth revision. Every change of users, roles or permissions increments the
    /// revision.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the estimated memory of all users and roles.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the names of all users, sorted.
    pub fn users(&self) -> Vec<String> {
        self.users.values().map(|account| text(&account.user.name)).collect()
    }

    /// Returns the names of all roles, sorted.
    pub fn roles(&self) -> Vec<String> {
        self.roles.values().map(|role| text(&role.name)).collect()
    }

    /// Returns the roles of a user.
    ///
    /// # Errors
    /// When the user does not exist.
    pub fn roles_of(&self, user: &str) -> Result<Vec<String>, AuthError> {
        Ok(self.account(user)?.user.roles.iter().map(|role| text(role)).collect())
    }

    /// Returns the permissions of a role. Role `root` always has read and write permission for all
    /// keys, regardless of its grants.
    ///
    /// # Errors
    /// When the role does not exist.
    pub fn permissions_of(&self, role: &str) -> Result<Vec<Permission>, AuthError> {
        let role = self.role(role)?;
        if *role.name == *ROOT.as_bytes() {
            let perm_type = Type::Readwrite as i32;
            let range_end = Bytes::from_static(&[0]);
            return Ok(vec![Permission { perm_type, key: Bytes::new(), range_end }]);
        }
        Ok(role.key_permission.clone())
    }

    /// Returns whether a user has a role. For an unknown user the result is false.
    pub fn has_role(&self, user: &str, role: &str) -> bool {
        self.account(user).is_ok_and(|account| account.has_role(role))
    }

    /// Returns the stored password of a user, for comparison with a given one. The result is
    /// secret: callers must not log it, and must drop it after the comparison or the session.
    pub fn password_of(&self, user: &str) -> Password {
        match self.account(user) {
            Err(_) => Password::NoUser,
            Ok(account) if no_password(&account.user) => Password::NoPassword,
            Ok(account) => Password::Hash(account.user.password.clone()),
        }
    }

    /// Checks that a user may receive a token. The caller has already checked the password.
    ///
    /// # Errors
    /// When authentication is disabled, or when the user no longer exists or has no password.
    pub fn may_have_token(&self, user: &str) -> Result<(), AuthError> {
        if !self.enabled {
            return Err(AuthError::NotEnabled);
        }
        let account = self.account(user).map_err(|_| AuthError::Failed)?;
        if no_password(&account.user) { Err(AuthError::Failed) } else { Ok(()) }
    }

    /// Checks that a user may manage the cluster. The auth revision of the identity is ignored.
    ///
    /// # Errors
    /// When the identity is empty, or when the user does not exist or does not have role `root`.
    pub fn check_admin(&self, auth_info: &AuthInfo) -> Result<(), AuthError> {
        if !self.enabled {
            return Ok(());
        }
        if auth_info.user.is_empty() {
            return Err(AuthError::UserEmpty);
        }
        let is_root = self.account(&auth_info.user)?.is_root();
        if is_root { Ok(()) } else { Err(AuthError::PermissionDenied) }
    }

    /// Checks that a user may read a key, or with a `range_end` a range.
    ///
    /// # Errors
    /// When the identity is empty or older than the last change of users and roles. Also when the
    /// user lacks the permission for a part of the range.
    pub fn check_read(
        &self,
        auth_info: &AuthInfo,
        key: &Bytes,
        range_end: &Bytes,
    ) -> Result<(), AuthError> {
        self.check_keys(auth_info, |access| access.read.covers(key, range_end))
    }

    /// Checks that a user may put or delete a key, or delete a range.
    ///
    /// # Errors
    /// As [`Auth::check_read`].
    pub fn check_write(
        &self,
        auth_info: &AuthInfo,
        key: &Bytes,
        range_end: &Bytes,
    ) -> Result<(), AuthError> {
        self.check_keys(auth_info, |access| access.write.covers(key, range_end))
    }

    /// Checks that a user may read every key of a sorted set. `next` returns the first key of the
    /// set that is not less than its argument. The cost is one lookup per granted range, not per
    /// key.
    ///
    /// # Errors
    /// As [`Auth::check_read`].
    pub fn check_read_all<'a>(
        &self,
        auth_info: &AuthInfo,
        next: impl Fn(&Bytes) -> Option<&'a Bytes>,
    ) -> Result<(), AuthError> {
        self.check_all(auth_info, next, |access| &access.read)
    }

    /// Checks that a user may put or delete every key of a sorted set, as [`Auth::check_read_all`]
    /// does for reads.
    ///
    /// # Errors
    /// As [`Auth::check_read`].
    pub fn check_write_all<'a>(
        &self,
        auth_info: &AuthInfo,
        next: impl Fn(&Bytes) -> Option<&'a Bytes>,
    ) -> Result<(), AuthError> {
        self.check_all(auth_info, next, |access| &access.write)
    }

    fn check_all<'a>(
        &self,
        auth_info: &AuthInfo,
        next: impl Fn(&Bytes) -> Option<&'a Bytes>,
        granted: impl Fn(&Access) -> &Intervals,
    ) -> Result<(), AuthError> {
        let mut from = Bytes::new();
        while let Some(key) = next(&from) {
            // `check_keys` does not call the closure for users that may access all keys. `end` then
            // stays empty.
            let mut end = Bytes::new();
            self.check_keys(auth_info, |access| {
                let reach = granted(access).covered_until(key);
                end = reach.cloned().unwrap_or_default();
                reach.is_some()
            })?;
            if end.is_empty() {
                break;
            }
            assert!(end > key, "a range that covers a key ends behind it");
            from = end;
        }
        Ok(())
    }

    fn check_keys(
        &self,
        auth_info: &AuthInfo,
        covers: impl FnOnce(&Access) -> bool,
    ) -> Result<(), AuthError> {
        if !self.enabled {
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
        let access = account.access.get_or_init(|| Access::of(&account.user, &self.roles));
        if covers(access) { Ok(()) } else { Err(AuthError::PermissionDenied) }
    }

    fn account(&self, user: &str) -> Result<&Arc<Account>, AuthError> {
        self.users.get(&*stored(user)).ok_or(AuthError::UserNotFound)
    }

    fn role(&self, role: &str) -> Result<&Arc<Role>, AuthError> {
        self.roles.get(&*stored(role)).ok_or(AuthError::RoleNotFound)
    }
}

/// Changes. Each change writes its rows into the batch of the log entry that requests it. A change
/// that fails writes nothing.
impl Auth {
    /// Returns whether the auth revision has a row. See [`Auth::store_first_revision`].
    pub fn is_stored(&self) -> bool {
        self.stored
    }

    /// Writes the row that etcd writes at its first start, before any entry. The caller may pass
    /// the batch of any entry.
    pub fn store_first_revision(&mut self, batch: &mut Batch) {
        if !self.stored {
            self.stored = true;
            self.write_revision(batch);
        }
    }

    /// Enables authentication and returns whether it was disabled.
    ///
    /// # Errors
    /// When there is no user `root` with role `root`.
    pub fn enable(&mut self, batch: &mut Batch) -> Result<bool, AuthError> {
        if self.enabled {
            return Ok(false);
        }
        let root = self.account(ROOT).map_err(|_| AuthError::RootUserNotExist)?;
        if !root.is_root() {
            return Err(AuthError::RootRoleNotExist);
        }
        self.enabled = true;
        batch.put(Bucket::Auth, ENABLED, &[1][..]);
        Ok(true)
    }

    /// Disables authentication and returns whether it was enabled.
    pub fn disable(&mut self, batch: &mut Batch) -> bool {
        if !self.enabled {
            return false;
        }
        self.enabled = false;
        batch.put(Bucket::Auth, ENABLED, &[0][..]);
        self.next_revision(batch);
        true
    }

    /// Adds a user.
    ///
    /// # Errors
    /// When the name is empty, too long or taken, or when the password cannot be stored.
    pub fn add_user(
        &mut self,
        request: &pb::AuthUserAddRequest,
        batch: &mut Batch,
    ) -> Result<(), AuthError> {
        let pb::AuthUserAddRequest { name, password, options, hashed_password } = request;
        if name.is_empty() {
            return Err(AuthError::UserEmpty);
        }
        if stored(name).len() > BOLT_KEY_BYTES_MAX {
            return Err(AuthError::NameTooLong);
        }
        if self.users.contains_key(&*stored(name)) {
            return Err(AuthError::UserExists);
        }
        let options = options.unwrap_or_default();
        let mut user = User { name: bytes(name), options: Some(options), ..User::default() };
        if !options.no_password {
            let row = password::stored(password, hashed_password, batch.applied(), name)?;
            user.password = row.into();
        }
        self.put_user(user, batch);
        self.next_revision(batch);
        Ok(())
    }

    /// Deletes a user, which invalidates its tokens.
    ///
    /// # Errors
    /// When the user does not exist, or when it is `root` and authentication is enabled.
    pub fn delete_user(&mut self, name: &str, batch: &mut Batch) -> Result<(), AuthError> {
        if self.enabled && name == ROOT {
            return Err(AuthError::InvalidManagement);
        }
        self.bytes -= user_bytes(&self.account(name)?.user);
        self.users.remove(&*stored(name));
        batch.delete(Bucket::AuthUsers, bytes(name));
        self.next_revision(batch);
        Ok(())
    }

    /// Changes a user's password, which invalidates its tokens. For a user without a password only
    /// the auth revision changes.
    ///
    /// # Errors
    /// When the user does not exist, or when the password cannot be stored.
    pub fn change_password(
        &mut self,
        request: &pb::AuthUserChangePasswordRequest,
        batch: &mut Batch,
    ) -> Result<(), AuthError> {
        let pb::AuthUserChangePasswordRequest { name, password, hashed_password } = request;
        let mut user = self.account(name)?.user.clone();
        user.password = if no_password(&user) {
            Bytes::new()
        } else {
            password::stored(password, hashed_password, batch.applied(), name)?.into()
        };
        user.name = bytes(name);
        self.put_user(user, batch);
        self.next_revision(batch);
        Ok(())
    }

    /// Grants a role to a user. A repeated grant changes nothing.
    ///
    /// # Errors
    /// When the user or the role does not exist. Role `root` can be granted even if it does not
    /// exist.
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
        let role = bytes(role);
        if search(roles, |has| *has >= role).is_some_and(|has| *has == role) {
            return Ok(());
        }
        let mut user = account.user.clone();
        user.roles.push(role);
        user.roles.sort_unstable();
        self.put_user(user, batch);
        self.next_revision(batch);
        Ok(())
    }

    /// Revokes a role from a user.
    ///
    /// # Errors
    /// When the user does not exist or does not have the role. Also when both are `root` and
    /// authentication is enabled.
    pub fn revoke_role(
        &mut self,
        name: &str,
        role: &str,
        batch: &mut Batch,
    ) -> Result<(), AuthError> {
        if self.enabled && name == ROOT && role == ROOT {
            return Err(AuthError::InvalidManagement);
        }
        let user = without_role(&self.account(name)?.user, role);
        self.put_user(user.ok_or(AuthError::RoleNotGranted)?, batch);
        self.next_revision(batch);
        Ok(())
    }

    /// Adds a role without permissions.
    ///
    /// # Errors
    /// When the name is empty, too long or taken.
    pub fn add_role(&mut self, name: &str, batch: &mut Batch) -> Result<(), AuthError> {
        if name.is_empty() {
            return Err(AuthError::RoleEmpty);
        }
        if stored(name).len() > BOLT_KEY_BYTES_MAX {
            return Err(AuthError::NameTooLong);
        }
        if self.roles.contains_key(&*stored(name)) {
            return Err(AuthError::RoleExists);
        }
        self.put_role(Role { name: bytes(name), ..Role::default() }, batch);
        self.next_revision(batch);
        Ok(())
    }

    /// Deletes a role and revokes it from all users.
    ///
    /// # Errors
    /// When the role does not exist, or when it is `root` and authentication is enabled.
    pub fn delete_role(&mut self, name: &str, batch: &mut Batch) -> Result<(), AuthError> {
        if self.enabled && name == ROOT {
            return Err(AuthError::InvalidManagement);
        }
        self.bytes -= role_bytes(self.role(name)?);
        self.roles.remove(&*stored(name));
        batch.delete(Bucket::AuthRoles, bytes(name));
        let accounts = self.users.values();
        let users: Vec<User> =
            accounts.filter_map(|account| without_role(&account.user, name)).collect();
        users.into_iter().for_each(|user| self.put_user(user, batch));
        self.next_revision(batch);
        Ok(())
    }

    /// Grants a permission to a role. Only the first permission with the same key is compared with
    /// the new one. If its range end is equal too, it gets the new type. Otherwise the grant adds a
    /// permission (semantics 11.6).
    ///
    /// # Errors
    /// When the permission is missing or its range is invalid, or when the role does not exist.
    pub fn grant_permission(
        &mut self,
        request: pb::AuthRoleGrantPermissionRequest,
        batch: &mut Batch,
    ) -> Result<(), AuthError> {
        let given = request.perm.ok_or(AuthError::PermissionNotGiven)?;
        if !is_valid(&given) {
            return Err(AuthError::InvalidManagement);
        }
        let mut role = self.role(&request.name)?.as_ref().clone();
        let permissions = &mut role.key_permission;
        let at = search_index(permissions, |has| has.key >= given.key);
        match permissions.get_mut(at) {
            Some(has) if has.key == given.key && has.range_end == given.range_end => {
                has.perm_type = given.perm_type;
            }
            _ => {
                // The copy does not keep the log entry in memory.
                let key = Bytes::copy_from_slice(&given.key);
                let range_end = Bytes::copy_from_slice(&given.range_end);
                permissions.push(Permission { perm_type: given.perm_type, key, range_end });
                gosort::sort(permissions, |a, b| a.key < b.key);
            }
        }
        self.put_role(role, batch);
        self.next_revision(batch);
        Ok(())
    }

    /// Revokes all permissions on exactly this range from a role.
    ///
    /// # Errors
    /// When the role does not exist or has no such permission.
    pub fn revoke_permission(
        &mut self,
        request: &pb::AuthRoleRevokePermissionRequest,
        batch: &mut Batch,
    ) -> Result<(), AuthError> {
        let pb::AuthRoleRevokePermissionRequest { role, key, range_end } = request;
        let mut role = self.role(role)?.as_ref().clone();
        let before = role.key_permission.len();
        role.key_permission.retain(|has| has.key != *key || has.range_end != *range_end);
        if role.key_permission.len() == before {
            return Err(AuthError::PermissionNotGranted);
        }
        self.put_role(role, batch);
        self.next_revision(batch);
        Ok(())
    }

    fn put_user(&mut self, user: User, batch: &mut Batch) {
        batch.put(Bucket::AuthUsers, user.name.clone(), user.encode_to_vec());
        self.bytes += user_bytes(&user);
        if let Some(old) = self.users.insert(user.name.clone(), Account::new(user)) {
            self.bytes -= user_bytes(&old.user);
        }
    }

    fn put_role(&mut self, role: Role, batch: &mut Batch) {
        batch.put(Bucket::AuthRoles, role.name.clone(), role.encode_to_vec());
        let name = text(&role.name);
        self.bytes += role_bytes(&role);
        if let Some(old) = self.roles.insert(role.name.clone(), Arc::new(role)) {
            self.bytes -= role_bytes(&old);
        }
        for account in self.users.values_mut().filter(|account| account.has_role(&name)) {
            *account = Account::new(account.user.clone());
        }
    }

    fn next_revision(&mut self, batch: &mut Batch) {
        self.revision = self.revision.wrapping_add(1);
        self.stored = true;
        self.write_revision(batch);
    }

    fn write_revision(&self, batch: &mut Batch) {
        batch.put(Bucket::Auth, REVISION, self.revision.to_be_bytes().to_vec());
    }
}

fn user_bytes(user: &User) -> usize {
    user.encoded_len() + (1 + user.roles.len()) * ITEM_BYTES
}

fn role_bytes(role: &Role) -> usize {
    role.encoded_len() + (1 + role.key_permission.len()) * ITEM_BYTES
}

/// Returns the user without a role, or `None` when the user does not have the role.
fn without_role(user: &User, role: &str) -> Option<User> {
    let mut user = user.clone();
    let before = user.roles.len();
    user.roles.retain(|has| *has != *stored(role));
    (user.roles.len() < before).then_some(user)
}

/// The stored password of a user.
#[derive(Clone, PartialEq, Eq)]
pub enum Password {
    /// The user does not exist.
    NoUser,
    /// The user was added without a password, so every password is wrong.
    NoPassword,
    /// The bcrypt hash as text. An empty hash matches no password.
    Hash(Bytes),
}

/// Omits the hash.
impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Password::NoUser => "NoUser",
            Password::NoPassword => "NonePossible",
            Password::Hash(_) => "Hash(..)",
        })
    }
}

/// Returns whether the user was added without a password. Rows from before etcd 3.4 do not contain
/// this option.
fn no_password(user: &User) -> bool {
    user.options.is_some_and(|options| options.no_password)
}

/// Returns whether a permission's range is a key, a non-empty range, or all keys from a key on.
fn is_valid(permission: &Permission) -> bool {
    let Permission { key, range_end, .. } = permission;
    !key.is_empty() && (range_end.is_empty() || **range_end == [0] || key < range_end)
}

fn bytes(name: &str) -> Bytes {
    Bytes::copy_from_slice(&stored(name))
}

#[cfg(test)]
mod tests;
