//! etcd's named errors, with their gRPC codes and exact messages.
//!
//! Clients recognize an error by its message, so the messages must never change (reference:
//! `rpctypes/error.go` in 3.7.1). Upstream sends two errors with a different code than its client
//! library lists for them. This table uses the code that appears on the wire.

use crate::status::{Code, Status};

/// One of etcd's named errors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EtcdError {
    /// The name in upstream's `rpctypes` package, without the `ErrGRPC` prefix.
    pub name: &'static str,
    /// The status code that is sent on the wire.
    pub code: Code,
    /// The exact message that clients match on.
    pub message: &'static str,
}

impl EtcdError {
    /// Returns this error as the status of a call.
    pub fn status(self) -> Status {
        Status::new(self.code, self.message)
    }
}

impl From<EtcdError> for Status {
    fn from(error: EtcdError) -> Status {
        error.status()
    }
}

macro_rules! etcd_errors {
    ($($constant:ident $name:ident $code:ident $text:literal;)*) => {
        $(
            #[doc = concat!("`", $text, "`")]
            pub const $constant: EtcdError =
                EtcdError { name: stringify!($name), code: Code::$code, message: $text };
        )*
        /// All named errors.
        pub const ALL: &[EtcdError] = &[$($constant),*];
    };
}

etcd_errors! {
    EMPTY_KEY EmptyKey InvalidArgument "etcdserver: key is not provided";
    KEY_NOT_FOUND KeyNotFound InvalidArgument "etcdserver: key not found";
    VALUE_PROVIDED ValueProvided InvalidArgument "etcdserver: value is provided";
    LEASE_PROVIDED LeaseProvided InvalidArgument "etcdserver: lease is provided";
    TOO_MANY_OPS TooManyOps InvalidArgument "etcdserver: too many operations in txn request";
    DUPLICATE_KEY DuplicateKey InvalidArgument "etcdserver: duplicate key given in txn request";
    INVALID_CLIENT_API_VERSION InvalidClientAPIVersion InvalidArgument "etcdserver: invalid client api version";
    INVALID_SORT_OPTION InvalidSortOption InvalidArgument "etcdserver: invalid sort option";
    COMPACTED Compacted OutOfRange "etcdserver: mvcc: required revision has been compacted";
    FUTURE_REV FutureRev OutOfRange "etcdserver: mvcc: required revision is a future revision";
    NO_SPACE NoSpace ResourceExhausted "etcdserver: mvcc: database space exceeded";
    LEASE_NOT_FOUND LeaseNotFound NotFound "etcdserver: requested lease not found";
    LEASE_EXIST LeaseExist FailedPrecondition "etcdserver: lease already exists";
    LEASE_TTL_TOO_LARGE LeaseTTLTooLarge OutOfRange "etcdserver: too large lease TTL";
    WATCH_CANCELED WatchCanceled Canceled "etcdserver: watch canceled";
    MEMBER_EXIST MemberExist FailedPrecondition "etcdserver: member ID already exist";
    PEER_URL_EXIST PeerURLExist FailedPrecondition "etcdserver: Peer URLs already exists";
    // `rpctypes` lists FailedPrecondition, but upstream sends Unknown.
    MEMBER_NOT_ENOUGH_STARTED MemberNotEnoughStarted Unknown "etcdserver: re-configuration failed due to not enough started members";
    MEMBER_BAD_URLS MemberBadURLs InvalidArgument "etcdserver: given member URLs are invalid";
    MEMBER_NOT_FOUND MemberNotFound NotFound "etcdserver: member not found";
    MEMBER_NOT_LEARNER MemberNotLearner FailedPrecondition "etcdserver: can only promote a learner member";
    LEARNER_NOT_READY LearnerNotReady FailedPrecondition "etcdserver: can only promote a learner member which is in sync with leader";
    TOO_MANY_LEARNERS TooManyLearners FailedPrecondition "etcdserver: too many learner members in cluster";
    CLUSTER_ID_MISMATCH ClusterIDMismatch FailedPrecondition "etcdserver: cluster ID mismatch";
    REQUEST_TOO_LARGE RequestTooLarge InvalidArgument "etcdserver: request is too large";
    // `rpctypes` lists ResourceExhausted, but upstream sends Unknown.
    TOO_MANY_REQUESTS RequestTooManyRequests Unknown "etcdserver: too many requests";
    ROOT_USER_NOT_EXIST RootUserNotExist FailedPrecondition "etcdserver: root user does not exist";
    ROOT_ROLE_NOT_EXIST RootRoleNotExist FailedPrecondition "etcdserver: root user does not have root role";
    USER_ALREADY_EXIST UserAlreadyExist FailedPrecondition "etcdserver: user name already exists";
    USER_EMPTY UserEmpty InvalidArgument "etcdserver: user name is empty";
    USER_NOT_FOUND UserNotFound FailedPrecondition "etcdserver: user name not found";
    ROLE_ALREADY_EXIST RoleAlreadyExist FailedPrecondition "etcdserver: role name already exists";
    ROLE_NOT_FOUND RoleNotFound FailedPrecondition "etcdserver: role name not found";
    ROLE_EMPTY RoleEmpty InvalidArgument "etcdserver: role name is empty";
    AUTH_FAILED AuthFailed InvalidArgument "etcdserver: authentication failed, invalid user ID or password";
    PERMISSION_NOT_GIVEN PermissionNotGiven InvalidArgument "etcdserver: permission not given";
    PERMISSION_DENIED PermissionDenied PermissionDenied "etcdserver: permission denied";
    ROLE_NOT_GRANTED RoleNotGranted FailedPrecondition "etcdserver: role is not granted to the user";
    PERMISSION_NOT_GRANTED PermissionNotGranted FailedPrecondition "etcdserver: permission is not granted to the role";
    AUTH_NOT_ENABLED AuthNotEnabled FailedPrecondition "etcdserver: authentication is not enabled";
    INVALID_AUTH_TOKEN InvalidAuthToken Unauthenticated "etcdserver: invalid auth token";
    INVALID_AUTH_MGMT InvalidAuthMgmt InvalidArgument "etcdserver: invalid auth management";
    AUTH_OLD_REVISION AuthOldRevision InvalidArgument "etcdserver: revision of auth store is old";
    NO_LEADER NoLeader Unavailable "etcdserver: no leader";
    NOT_LEADER NotLeader FailedPrecondition "etcdserver: not leader";
    LEADER_CHANGED LeaderChanged Unavailable "etcdserver: leader changed";
    NOT_CAPABLE NotCapable FailedPrecondition "etcdserver: not capable";
    STOPPED Stopped Unavailable "etcdserver: server stopped";
    TIMEOUT Timeout Unavailable "etcdserver: request timed out";
    TIMEOUT_LEADER_FAIL TimeoutDueToLeaderFail Unavailable "etcdserver: request timed out, possibly due to previous leader failure";
    TIMEOUT_CONNECTION_LOST TimeoutDueToConnectionLost Unavailable "etcdserver: request timed out, possibly due to connection lost";
    TIMEOUT_WAIT_APPLIED TimeoutWaitAppliedIndex Unavailable "etcdserver: request timed out, waiting for the applied index took too long";
    UNHEALTHY Unhealthy Unavailable "etcdserver: unhealthy cluster";
    CORRUPT Corrupt DataLoss "etcdserver: corrupt cluster";
    NOT_SUPPORTED_FOR_LEARNER NotSupportedForLearner FailedPrecondition "etcdserver: rpc not supported for learner";
    BAD_LEADER_TRANSFEREE BadLeaderTransferee FailedPrecondition "etcdserver: bad leader transferee";
    WRONG_DOWNGRADE_VERSION_FORMAT WrongDowngradeVersionFormat InvalidArgument "etcdserver: wrong downgrade target version format";
    INVALID_DOWNGRADE_TARGET_VERSION InvalidDowngradeTargetVersion InvalidArgument "etcdserver: invalid downgrade target version";
    CLUSTER_VERSION_UNAVAILABLE ClusterVersionUnavailable FailedPrecondition "etcdserver: cluster version not found during downgrade";
    DOWNGRADE_IN_PROCESS DowngradeInProcess FailedPrecondition "etcdserver: cluster has a downgrade job in progress";
    NO_INFLIGHT_DOWNGRADE NoInflightDowngrade FailedPrecondition "etcdserver: no inflight downgrade job";
    CANCELED Canceled Canceled "etcdserver: request canceled";
    DEADLINE_EXCEEDED DeadlineExceeded DeadlineExceeded "etcdserver: context deadline exceeded";
}

/// Looks up a named error by its exact message.
pub fn find_by_message(message: &str) -> Option<EtcdError> {
    ALL.iter().copied().find(|error| error.message == message)
}

/// Maps internal membership errors to the errors that clients see (etcd's `toGRPCErrorMap`).
const MEMBERSHIP_ERRORS: &[(&str, EtcdError)] = &[
    ("membership: ID removed", MEMBER_NOT_FOUND),
    ("membership: ID not found", MEMBER_NOT_FOUND),
    ("membership: ID exists", MEMBER_EXIST),
    ("membership: peerURL exists", PEER_URL_EXIST),
    ("membership: can only promote a learner member", MEMBER_NOT_LEARNER),
    ("membership: too many learner members in cluster", TOO_MANY_LEARNERS),
];

/// Converts an error message to the status of the matching named error. As in etcd, a message
/// without a match is sent unchanged with the code `Unknown`.
pub fn status_from_message(message: String) -> Status {
    if let Some(error) = find_by_message(&message) {
        return error.status();
    }

    match MEMBERSHIP_ERRORS.iter().find(|(internal_message, _)| *internal_message == message) {
        Some((_, error)) => error.status(),
        None => Status::new(Code::Unknown, message),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn etcd_error_messages_and_names_are_unique() {
        for (index, error) in ALL.iter().enumerate() {
            for other_error in &ALL[index + 1..] {
                assert_ne!(error.message, other_error.message);
                assert_ne!(error.name, other_error.name);
            }
        }
        assert_eq!(ALL.len(), 63);
    }

    /// For these two errors, upstream sends `Unknown` although `rpctypes` lists other codes.
    #[test]
    fn error_table_uses_status_codes_that_upstream_sends() {
        assert_eq!(TOO_MANY_REQUESTS.code, Code::Unknown);
        assert_eq!(MEMBER_NOT_ENOUGH_STARTED.code, Code::Unknown);
    }

    #[test]
    fn error_message_maps_to_named_error_or_unknown() {
        assert_eq!(status_from_message("etcdserver: no leader".into()), NO_LEADER.status());
        let internal_message = "membership: ID removed".to_owned();
        assert_eq!(status_from_message(internal_message), MEMBER_NOT_FOUND.status());
        assert_eq!(status_from_message("strange".into()), Status::new(Code::Unknown, "strange"));
    }
}
