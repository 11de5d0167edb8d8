//! Errors for refused requests and for unreadable rows.

/// A refusal, which is the same on every member. The messages are those that etcd's clients
/// receive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AuthError {
    /// Authentication cannot be enabled without a user `root`.
    #[error("etcdserver: root user does not exist")]
    RootUserNotExist,
    /// Authentication cannot be enabled while user `root` does not have role `root`.
    #[error("etcdserver: root user does not have root role")]
    RootRoleNotExist,
    /// The user to add already exists.
    #[error("etcdserver: user name already exists")]
    UserExists,
    /// The name of the user to add is empty, or a key request has no user.
    #[error("etcdserver: user name is empty")]
    UserEmpty,
    /// The user does not exist.
    #[error("etcdserver: user name not found")]
    UserNotFound,
    /// The role to add already exists.
    #[error("etcdserver: role name already exists")]
    RoleExists,
    /// The role does not exist.
    #[error("etcdserver: role name not found")]
    RoleNotFound,
    /// The name of the role to add is empty.
    #[error("etcdserver: role name is empty")]
    RoleEmpty,
    /// The name of the user or role to add cannot be a key of the db. etcd ends instead.
    #[error(
        "mainstay: the name is too long; use at most {} bytes",
        mainstay_types::limits::BOLT_KEY_BYTES_MAX
    )]
    NameTooLong,
    /// A token was requested for a user that no longer exists or has no password.
    #[error("etcdserver: authentication failed, invalid user ID or password")]
    Failed,
    /// The password cannot be stored. etcd uses this message for every such reason.
    #[error("auth: authentication failed, password was given for no password user")]
    Password,
    /// The request to grant a permission contains none.
    #[error("etcdserver: permission not given")]
    PermissionNotGiven,
    /// The user lacks the permission for the request.
    #[error("etcdserver: permission denied")]
    PermissionDenied,
    /// The user does not have the role to revoke.
    #[error("etcdserver: role is not granted to the user")]
    RoleNotGranted,
    /// The role does not have the permission to revoke.
    #[error("etcdserver: permission is not granted to the role")]
    PermissionNotGranted,
    /// A token was requested while authentication is disabled.
    #[error("etcdserver: authentication is not enabled")]
    NotEnabled,
    /// The range of a permission is invalid, or the change would lock out `root`.
    #[error("etcdserver: invalid auth management")]
    InvalidManagement,
    /// The request was checked before the last change of users or roles.
    #[error("etcdserver: revision of auth store is old")]
    OldRevision,
}

/// A row of an auth bucket that cannot be decoded.
#[derive(Debug, thiserror::Error)]
#[error("row {key:?} of bucket {bucket} cannot be read: {why}")]
pub struct RowError {
    /// The name of the bucket.
    pub bucket: &'static str,
    /// The row's key, as text.
    pub key: String,
    /// The reason. The value itself is omitted, because it may contain a password hash.
    pub why: String,
}
