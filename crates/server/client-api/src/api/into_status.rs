//! Conversion of the member's errors to gRPC statuses.
//!
//! Each `match` is exhaustive, so a new error variant does not compile until it has a status code.
//! Errors that arrive as text from other members go through [`errors::status_from_message`].

use mainstay_apply::check::InvalidRequestError;
use mainstay_apply::{ApplyError, AuthError};
use mainstay_grpc::{Code, Status, errors, failover};
use mainstay_member_runtime::RequestError;
use mainstay_membership::MembershipChangeError;
use mainstay_membership::reconfigure::ReconfigCheckError;
use mainstay_membership::versions::DowngradeError;

/// An error that is reported to clients as a gRPC status.
pub(crate) trait IntoStatus {
    /// Converts the error to the status that the client receives.
    fn into_status(self) -> Status;
}

/// Returns `Unknown` with the error's message, for errors that etcd defines no status for.
fn unknown_status(error: &impl std::error::Error) -> Status {
    Status::new(Code::Unknown, error.to_string())
}

impl IntoStatus for AuthError {
    fn into_status(self) -> Status {
        let etcd_error = match self {
            AuthError::RootUserNotExist => errors::ROOT_USER_NOT_EXIST,
            AuthError::RootRoleNotExist => errors::ROOT_ROLE_NOT_EXIST,
            AuthError::UserExists => errors::USER_ALREADY_EXIST,
            AuthError::UserEmpty => errors::USER_EMPTY,
            AuthError::UserNotFound => errors::USER_NOT_FOUND,
            AuthError::RoleExists => errors::ROLE_ALREADY_EXIST,
            AuthError::RoleNotFound => errors::ROLE_NOT_FOUND,
            AuthError::RoleEmpty => errors::ROLE_EMPTY,
            AuthError::Failed => errors::AUTH_FAILED,
            AuthError::NameTooLong => return Status::new(Code::InvalidArgument, self.to_string()),
            AuthError::Password => return unknown_status(&self),
            AuthError::PermissionNotGiven => errors::PERMISSION_NOT_GIVEN,
            AuthError::PermissionDenied => errors::PERMISSION_DENIED,
            AuthError::RoleNotGranted => errors::ROLE_NOT_GRANTED,
            AuthError::PermissionNotGranted => errors::PERMISSION_NOT_GRANTED,
            AuthError::NotEnabled => errors::AUTH_NOT_ENABLED,
            AuthError::InvalidManagement => errors::INVALID_AUTH_MGMT,
            AuthError::OldRevision => errors::AUTH_OLD_REVISION,
        };
        etcd_error.status()
    }
}

impl IntoStatus for MembershipChangeError {
    fn into_status(self) -> Status {
        let etcd_error = match self {
            MembershipChangeError::IdRemoved | MembershipChangeError::IdNotFound => {
                errors::MEMBER_NOT_FOUND
            }
            MembershipChangeError::IdExists => errors::MEMBER_EXIST,
            MembershipChangeError::PeerUrlExists => errors::PEER_URL_EXIST,
            MembershipChangeError::NotLearner => errors::MEMBER_NOT_LEARNER,
            MembershipChangeError::TooManyLearners => errors::TOO_MANY_LEARNERS,
            MembershipChangeError::LastVoter => errors::MEMBER_NOT_ENOUGH_STARTED,
        };
        etcd_error.status()
    }
}

impl IntoStatus for ReconfigCheckError {
    fn into_status(self) -> Status {
        let etcd_error = match self {
            ReconfigCheckError::NotEnoughStarted => errors::MEMBER_NOT_ENOUGH_STARTED,
            ReconfigCheckError::Unhealthy => errors::UNHEALTHY,
            ReconfigCheckError::IdNotFound => errors::MEMBER_NOT_FOUND,
            ReconfigCheckError::LearnerNotReady => errors::LEARNER_NOT_READY,
        };
        etcd_error.status()
    }
}

impl IntoStatus for DowngradeError {
    fn into_status(self) -> Status {
        let etcd_error = match self {
            DowngradeError::WrongFormat => errors::WRONG_DOWNGRADE_VERSION_FORMAT,
            DowngradeError::NoClusterVersion => errors::CLUSTER_VERSION_UNAVAILABLE,
            DowngradeError::InvalidTarget => errors::INVALID_DOWNGRADE_TARGET_VERSION,
            DowngradeError::InProgress => errors::DOWNGRADE_IN_PROCESS,
            DowngradeError::NotInProgress => errors::NO_INFLIGHT_DOWNGRADE,
        };
        etcd_error.status()
    }
}

impl IntoStatus for InvalidRequestError {
    fn into_status(self) -> Status {
        let etcd_error = match self {
            InvalidRequestError::EmptyKey => errors::EMPTY_KEY,
            InvalidRequestError::EmptyOperation => errors::KEY_NOT_FOUND,
            InvalidRequestError::ValueProvided => errors::VALUE_PROVIDED,
            InvalidRequestError::LeaseProvided => errors::LEASE_PROVIDED,
            InvalidRequestError::InvalidSortOption => errors::INVALID_SORT_OPTION,
            InvalidRequestError::TooManyOps => errors::TOO_MANY_OPS,
            InvalidRequestError::DuplicateKey => errors::DUPLICATE_KEY,
        };
        etcd_error.status()
    }
}

impl IntoStatus for ApplyError {
    fn into_status(self) -> Status {
        let etcd_error = match self {
            ApplyError::Compacted => errors::COMPACTED,
            ApplyError::FutureRevision => errors::FUTURE_REV,
            ApplyError::KeyNotFound => errors::KEY_NOT_FOUND,
            ApplyError::LeaseNotFound => errors::LEASE_NOT_FOUND,
            ApplyError::LeaseExists => errors::LEASE_EXIST,
            ApplyError::LeaseTtlTooLarge => errors::LEASE_TTL_TOO_LARGE,
            ApplyError::NoSpace => errors::NO_SPACE,
            ApplyError::DiskFull => {
                return Status::new(Code::ResourceExhausted, self.to_string());
            }
            ApplyError::Corrupt => errors::CORRUPT,
            ApplyError::Membership(error) => return error.into_status(),
            ApplyError::Auth(error) => return error.into_status(),
            ApplyError::Storage(_) => return unknown_status(&self),
        };
        etcd_error.status()
    }
}

impl IntoStatus for RequestError {
    fn into_status(self) -> Status {
        let etcd_error = match self {
            RequestError::Apply(error) => return error.into_status(),
            RequestError::TooLarge => errors::REQUEST_TOO_LARGE,
            RequestError::TooManyRequests => errors::TOO_MANY_REQUESTS,
            RequestError::NoLeader => errors::NO_LEADER,
            RequestError::NotProposed => return Status::deadline_exceeded(),
            RequestError::TurnedAway => return failover::turned_away_status(),
            RequestError::Timeout => errors::TIMEOUT,
            RequestError::TimeoutLeaderFailed => errors::TIMEOUT_LEADER_FAIL,
            RequestError::TimeoutConnectionLost => errors::TIMEOUT_CONNECTION_LOST,
            RequestError::Stopped => errors::STOPPED,
            RequestError::LeaseNotFound => errors::LEASE_NOT_FOUND,
            RequestError::LeaderTransferTimeout | RequestError::Storage(_) => {
                return unknown_status(&self);
            }
        };
        etcd_error.status()
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Display;

    use super::*;

    /// Asserts that converting each error gives the same status as looking up its message.
    fn assert_status_matches_message<E: IntoStatus + Display>(cases: impl IntoIterator<Item = E>) {
        for error in cases {
            let expected = errors::status_from_message(error.to_string());
            assert_eq!(error.into_status(), expected);
        }
    }

    #[test]
    fn auth_errors_map_to_same_status_as_their_messages() {
        let auth_errors = [
            AuthError::RootUserNotExist,
            AuthError::RootRoleNotExist,
            AuthError::UserExists,
            AuthError::UserEmpty,
            AuthError::UserNotFound,
            AuthError::RoleExists,
            AuthError::RoleNotFound,
            AuthError::RoleEmpty,
            AuthError::Failed,
            AuthError::Password,
            AuthError::PermissionNotGiven,
            AuthError::PermissionDenied,
            AuthError::RoleNotGranted,
            AuthError::PermissionNotGranted,
            AuthError::NotEnabled,
            AuthError::InvalidManagement,
            AuthError::OldRevision,
        ];

        assert_status_matches_message(auth_errors);
        assert_status_matches_message(auth_errors.map(ApplyError::Auth));
    }

    #[test]
    fn membership_errors_map_to_same_status_as_their_messages() {
        assert_status_matches_message([
            MembershipChangeError::IdRemoved,
            MembershipChangeError::IdExists,
            MembershipChangeError::IdNotFound,
            MembershipChangeError::PeerUrlExists,
            MembershipChangeError::NotLearner,
            MembershipChangeError::TooManyLearners,
        ]);
        assert_status_matches_message([
            ReconfigCheckError::NotEnoughStarted,
            ReconfigCheckError::Unhealthy,
            ReconfigCheckError::IdNotFound,
            ReconfigCheckError::LearnerNotReady,
        ]);
    }

    #[test]
    fn downgrade_errors_map_to_same_status_as_their_messages() {
        assert_status_matches_message([
            DowngradeError::WrongFormat,
            DowngradeError::NoClusterVersion,
            DowngradeError::InvalidTarget,
            DowngradeError::InProgress,
            DowngradeError::NotInProgress,
        ]);
    }

    #[test]
    fn request_validation_errors_map_to_invalid_argument() {
        let validation_errors = [
            InvalidRequestError::EmptyKey,
            InvalidRequestError::EmptyOperation,
            InvalidRequestError::ValueProvided,
            InvalidRequestError::LeaseProvided,
            InvalidRequestError::InvalidSortOption,
            InvalidRequestError::TooManyOps,
            InvalidRequestError::DuplicateKey,
        ];

        assert_status_matches_message(validation_errors);
        for error in validation_errors {
            assert_eq!(error.into_status().code, Code::InvalidArgument);
        }
    }

    #[test]
    fn apply_errors_map_to_same_status_as_their_messages() {
        assert_status_matches_message([
            ApplyError::Compacted,
            ApplyError::FutureRevision,
            ApplyError::KeyNotFound,
            ApplyError::LeaseNotFound,
            ApplyError::LeaseExists,
            ApplyError::LeaseTtlTooLarge,
            ApplyError::NoSpace,
            ApplyError::Corrupt,
            ApplyError::Storage("input/output error".into()),
        ]);
    }

    #[test]
    fn request_errors_map_to_same_status_as_their_messages() {
        assert_status_matches_message([
            RequestError::Apply(ApplyError::NoSpace),
            RequestError::TooLarge,
            RequestError::TooManyRequests,
            RequestError::NoLeader,
            RequestError::Timeout,
            RequestError::TimeoutLeaderFailed,
            RequestError::TimeoutConnectionLost,
            RequestError::LeaderTransferTimeout,
            RequestError::Stopped,
            RequestError::LeaseNotFound,
            RequestError::Storage("input/output error".into()),
        ]);
    }
}
