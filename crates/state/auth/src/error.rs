//! Errors for rejected requests and undecodable rows.

/// Why the auth store rejected a request. Every member reaches the same result, and the messages
/// match what etcd sends to clients.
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
    /// The name of the user to add is empty, or the caller is anonymous.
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
    /// The new user or role name is too long for a database key. etcd crashes in this case.
    #[error(
        "mainstay: the name is too long; use at most {} bytes",
        mainstay_types::limits::BOLT_KEY_BYTES_MAX
    )]
    NameTooLong,
    /// A token was requested for a user that no longer exists or has no password.
    #[error("etcdserver: authentication failed, invalid user ID or password")]
    Failed,
    /// The password cannot be stored. etcd uses this message regardless of the cause.
    #[error("auth: authentication failed, password was given for no password user")]
    Password,
    /// The grant request does not contain a permission.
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
    /// The request was authenticated before the last change to users or roles.
    #[error("etcdserver: revision of auth store is old")]
    OldRevision,
}

/// A row of an auth bucket that cannot be decoded.
#[derive(Debug, thiserror::Error)]
#[error("row {key:?} of bucket {bucket} cannot be read: {reason}")]
pub struct AuthRowError {
    /// The name of the bucket.
    pub bucket: &'static str,
    /// The row's key, as text.
    pub key: String,
    /// Why decoding failed. Omits the value, which may contain a password hash.
    pub reason: String,
}
