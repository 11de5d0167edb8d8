//! Conversion of the member's errors to gRPC statuses.
//!
//! Each error type has an exhaustive `match`, so a new error does not compile without its code.
//! Errors that arrive as text from other members go through [`errors::from_text`].

use mainstay_apply::check::CheckError;
use mainstay_apply::{ApplyError, AuthError};
use mainstay_backend::{BackendError, bolt};
use mainstay_grpc::{Code, Status, errors};
use mainstay_member_runtime::RequestError;
use mainstay_membership::ValidateError;
use mainstay_membership::reconfigure::Refusal;
use mainstay_membership::versions::DowngradeError;
use mainstay_mvcc::MvccError;

/// An error that a client gets as a gRPC status.
pub(crate) trait IntoStatus {
    /// Returns the status for the client.
    fn into_status(self) -> Status;
}

/// Returns the status of an error without a name in etcd: `Unknown`, with the error's own text.
fn unnamed(error: &impl std::error::Error) -> Status {
    Status::new(Code::Unknown, error.to_string())
}

impl IntoStatus for AuthError {
    fn into_status(self) -> Status {
        let named = match self {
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
            AuthError::Password => return unnamed(&self),
            AuthError::PermissionNotGiven => errors::PERMISSION_NOT_GIVEN,
            AuthError::PermissionDenied => errors::PERMISSION_DENIED,
            AuthError::RoleNotGranted => errors::ROLE_NOT_GRANTED,
            AuthError::PermissionNotGranted => errors::PERMISSION_NOT_GRANTED,
            AuthError::NotEnabled => errors::AUTH_NOT_ENABLED,
            AuthError::InvalidManagement => errors::INVALID_AUTH_MGMT,
            AuthError::OldRevision => errors::AUTH_OLD_REVISION,
        };
        named.status()
    }
}

impl IntoStatus for ValidateError {
    fn into_status(self) -> Status {
        let named = match self {
            ValidateError::IdRemoved | ValidateError::IdNotFound => errors::MEMBER_NOT_FOUND,
            ValidateError::IdExists => errors::MEMBER_EXIST,
            ValidateError::PeerUrlExists => errors::PEER_URL_EXIST,
            ValidateError::NotLearner => errors::MEMBER_NOT_LEARNER,
            ValidateError::TooManyLearners => errors::TOO_MANY_LEARNERS,
            ValidateError::LastVoter => errors::MEMBER_NOT_ENOUGH_STARTED,
        };
        named.status()
    }
}

impl IntoStatus for Refusal {
    fn into_status(self) -> Status {
        let named = match self {
            Refusal::NotEnoughStarted => errors::MEMBER_NOT_ENOUGH_STARTED,
            Refusal::Unhealthy => errors::UNHEALTHY,
            Refusal::IdNotFound => errors::MEMBER_NOT_FOUND,
            Refusal::LearnerNotReady => errors::LEARNER_NOT_READY,
        };
        named.status()
    }
}

impl IntoStatus for DowngradeError {
    fn into_status(self) -> Status {
        let named = match self {
            DowngradeError::WrongFormat => errors::WRONG_DOWNGRADE_VERSION_FORMAT,
            DowngradeError::NoClusterVersion => errors::CLUSTER_VERSION_UNAVAILABLE,
            DowngradeError::InvalidTarget => errors::INVALID_DOWNGRADE_TARGET_VERSION,
            DowngradeError::InProgress => errors::DOWNGRADE_IN_PROCESS,
            DowngradeError::NotInProgress => errors::NO_INFLIGHT_DOWNGRADE,
        };
        named.status()
    }
}

impl IntoStatus for CheckError {
    fn into_status(self) -> Status {
        let named = match self {
            CheckError::EmptyKey => errors::EMPTY_KEY,
            CheckError::EmptyOperation => errors::KEY_NOT_FOUND,
            CheckError::ValueProvided => errors::VALUE_PROVIDED,
            CheckError::LeaseProvided => errors::LEASE_PROVIDED,
            CheckError::InvalidSortOption => errors::INVALID_SORT_OPTION,
            CheckError::TooManyOps => errors::TOO_MANY_OPS,
            CheckError::DuplicateKey => errors::DUPLICATE_KEY,
        };
        named.status()
    }
}

impl IntoStatus for ApplyError {
    fn into_status(self) -> Status {
        let named = match self {
            ApplyError::Compacted => errors::COMPACTED,
            ApplyError::FutureRevision => errors::FUTURE_REV,
            ApplyError::KeyNotFound => errors::KEY_NOT_FOUND,
            ApplyError::LeaseNotFound => errors::LEASE_NOT_FOUND,
            ApplyError::LeaseExists => errors::LEASE_EXIST,
            ApplyError::LeaseTtlTooLarge => errors::LEASE_TTL_TOO_LARGE,
            ApplyError::NoSpace => errors::NO_SPACE,
            ApplyError::DiskFull => return Status::new(Code::ResourceExhausted, self.to_string()),
            ApplyError::Corrupt => errors::CORRUPT,
            ApplyError::Membership(error) => return error.into_status(),
            ApplyError::Auth(error) => return error.into_status(),
            ApplyError::Storage(_) => return unnamed(&self),
        };
        named.status()
    }
}

impl IntoStatus for MvccError {
    fn into_status(self) -> Status {
        match self {
            MvccError::Compacted => errors::COMPACTED.status(),
            MvccError::FutureRevision => errors::FUTURE_REV.status(),
            MvccError::Row { .. }
            | MvccError::Backend(BackendError::Bolt(bolt::Error::Damaged { .. })) => Status::new(
                Code::DataLoss,
                format!("etcdserver: {self}; `etcdutl repair` reports what can be recovered"),
            ),
            MvccError::Backend(_) => unnamed(&self),
        }
    }
}

impl IntoStatus for BackendError {
    fn into_status(self) -> Status {
        unnamed(&self)
    }
}

impl IntoStatus for RequestError {
    fn into_status(self) -> Status {
        let named = match self {
            RequestError::Apply(error) => return error.into_status(),
            RequestError::TooLarge => errors::REQUEST_TOO_LARGE,
            RequestError::TooManyRequests => errors::TOO_MANY_REQUESTS,
            RequestError::NoLeader => errors::NO_LEADER,
            RequestError::Timeout => errors::TIMEOUT,
            RequestError::TimeoutLeaderFailed => errors::TIMEOUT_LEADER_FAIL,
            RequestError::TimeoutConnectionLost => errors::TIMEOUT_CONNECTION_LOST,
            RequestError::Stopped => errors::STOPPED,
            RequestError::LeaseNotFound => errors::LEASE_NOT_FOUND,
            RequestError::LeaderTransferTimeout | RequestError::Storage(_) => {
                return unnamed(&self);
            }
        };
        named.status()
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Display;

    use super::*;

    /// Checks that the `match` and the error's own text give the same status.
    fn check<E: IntoStatus + Display>(all: impl IntoIterator<Item = E>) {
        for error in all {
            let expected = errors::from_text(error.to_string());
            assert_eq!(error.into_status(), expected);
        }
    }

    #[test]
    fn codes_fit_the_texts_of_the_errors() {
        use AuthError as A;
        let auth = [
            A::RootUserNotExist,
            A::RootRoleNotExist,
            A::UserExists,
            A::UserEmpty,
            A::UserNotFound,
            A::RoleExists,
            A::RoleNotFound,
            A::RoleEmpty,
            A::Failed,
            A::Password,
            A::PermissionNotGiven,
            A::PermissionDenied,
            A::RoleNotGranted,
            A::PermissionNotGranted,
            A::NotEnabled,
            A::InvalidManagement,
            A::OldRevision,
        ];
        check(auth);
        check(auth.map(ApplyError::Auth));
        use ValidateError as V;
        check([
            V::IdRemoved,
            V::IdExists,
            V::IdNotFound,
            V::PeerUrlExists,
            V::NotLearner,
            V::TooManyLearners,
        ]);
        use Refusal as F;
        check([F::NotEnoughStarted, F::Unhealthy, F::IdNotFound, F::LearnerNotReady]);
        use DowngradeError as D;
        check([
            D::WrongFormat,
            D::NoClusterVersion,
            D::InvalidTarget,
            D::InProgress,
            D::NotInProgress,
        ]);
        use CheckError as C;
        let checks = [
            C::EmptyKey,
            C::EmptyOperation,
            C::ValueProvided,
            C::LeaseProvided,
            C::InvalidSortOption,
            C::TooManyOps,
            C::DuplicateKey,
        ];
        check(checks);
        assert!(checks.iter().all(|error| error.into_status().code == Code::InvalidArgument));
    }

    #[test]
    fn codes_fit_the_texts_of_failed_requests() {
        use ApplyError as A;
        check([
            A::Compacted,
            A::FutureRevision,
            A::KeyNotFound,
            A::LeaseNotFound,
            A::LeaseExists,
            A::LeaseTtlTooLarge,
            A::NoSpace,
            A::Corrupt,
            A::Storage("input/output error".into()),
        ]);
        use RequestError as R;
        check([
            R::Apply(A::NoSpace),
            R::TooLarge,
            R::TooManyRequests,
            R::NoLeader,
            R::Timeout,
            R::TimeoutLeaderFailed,
            R::TimeoutConnectionLost,
            R::LeaderTransferTimeout,
            R::Stopped,
            R::LeaseNotFound,
            R::Storage("input/output error".into()),
        ]);
    }
}
