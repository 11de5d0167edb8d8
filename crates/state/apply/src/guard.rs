//! Checks between the decoding of a request and its execution.

use mainstay_proto::etcdserverpb::AlarmType;

use crate::alarms::Alarms;
use crate::entry::Request;
use crate::quota::{lease_cost, put_cost, txn_cost};
use crate::{ApplyError, EntryFault};

/// A check that can refuse a request before it has any effect.
type Guard = fn(&Alarms, &Request) -> Result<(), ApplyError>;

/// All guards, in etcd's order. The first guard that refuses a request determines the error. The
/// permission check (`auth::permission`) follows them. The quota is not a guard, because the sizes
/// of the members' stores differ. A request that exceeds the quota is still executed (semantics
/// 9.4).
const GUARDS: [Guard; 2] = [no_corruption, enough_space];

/// The reason why a request produced no reply.
pub(crate) enum Failure {
    /// The request was refused, on every member alike.
    Refused(ApplyError),
    /// The member must stop.
    Stop(EntryFault),
}

impl From<ApplyError> for Failure {
    fn from(error: ApplyError) -> Failure {
        match error {
            // Other members could read the row, so this member must stop.
            ApplyError::Storage(why) => Failure::Stop(EntryFault::Storage(why)),
            refused => Failure::Refused(refused),
        }
    }
}

impl From<EntryFault> for Failure {
    fn from(why: EntryFault) -> Failure {
        Failure::Stop(why)
    }
}

/// Runs every guard.
pub(crate) fn check(alarms: &Alarms, request: &Request) -> Result<(), ApplyError> {
    GUARDS.iter().try_for_each(|guard| guard(alarms, request))
}

/// Refuses requests that change or read keys while the CORRUPT alarm is active (semantics 9.7).
fn no_corruption(alarms: &Alarms, request: &Request) -> Result<(), ApplyError> {
    let touches_keys = match request {
        Request::Put(_)
        | Request::Range(_)
        | Request::DeleteRange(_)
        | Request::Txn(_)
        | Request::Compaction(_)
        | Request::LeaseGrant(_)
        | Request::LeaseRevoke(_) => true,
        Request::LeaseCheckpoint(_)
        | Request::Alarm(_)
        | Request::Auth(_)
        | Request::ClusterVersionSet(_)
        | Request::MemberAttributesSet(..)
        | Request::DowngradeInfoSet(_)
        | Request::DowngradeVersionTest
        | Request::V2NoOp => false,
    };
    if touches_keys && alarms.has(AlarmType::Corrupt) {
        return Err(ApplyError::Corrupt);
    }
    Ok(())
}

/// Refuses requests that need space while the NOSPACE alarm of any member is active (semantics
/// 9.5).
fn enough_space(alarms: &Alarms, request: &Request) -> Result<(), ApplyError> {
    if cost(request) > 0 && alarms.has(AlarmType::Nospace) {
        return Err(if alarms.has_full_disk() {
            ApplyError::DiskFull
        } else {
            ApplyError::NoSpace
        });
    }
    Ok(())
}

/// Returns the estimated number of bytes that a request adds to the store (semantics 9.2).
pub(crate) fn cost(request: &Request) -> u64 {
    match request {
        Request::Put(put) => put_cost(put),
        Request::Txn(txn) => txn_cost(txn),
        Request::LeaseGrant(_) => lease_cost(),
        Request::Range(_)
        | Request::DeleteRange(_)
        | Request::Compaction(_)
        | Request::LeaseRevoke(_)
        | Request::LeaseCheckpoint(_)
        | Request::Alarm(_)
        | Request::Auth(_)
        | Request::ClusterVersionSet(_)
        | Request::MemberAttributesSet(..)
        | Request::DowngradeInfoSet(_)
        | Request::DowngradeVersionTest
        | Request::V2NoOp => 0,
    }
}
