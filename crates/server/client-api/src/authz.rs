//! Authentication and authorization of all calls.
//!
//! **From the connection to the log.** Every server part (gRPC, JSON gateway, websocket, lock
//! service) makes a [`Call`] from a request, with its metadata and the
//! [`ClientConn`](crate::api::ClientConn) of its connection.
//!
//! 1. `Services` calls [`authenticate`] once for each call. The result is a [`Caller`], found by
//!    the token, else by the common name of the certificate.
//! 2. [`authorize_call`] checks the call's row in [`mainstay_grpc::method`] and refuses callers
//!    that may not make such a call at all.
//! 3. For each operation, the service gives the request and the caller to [`authorize`] and gets an
//!    [`Authorized`] request.
//!
//! The operations of [`MemberApi`] accept nothing but `Authorized` requests. Only this module can
//! make them, and their content cannot be changed afterwards. An `Authorized` request carries the
//! identity into the log, where every member checks the permission again when it applies the entry.
//!
//! Methods without an access rule and requests without a check do not compile. While authentication
//! is off, every call is allowed, and a check costs one atomic load.
//!
//! **Reads are checked twice:** before the read, and after it, against the users and roles that
//! were published before the view that was read ([`Authorized::recheck`]). If a read raced a
//! change, it fails with etcd's `revision of auth store is old`.
//!
//! **Streams** are checked again whenever users or roles change: [`StreamAuth`].

mod auth_changes;
pub(crate) mod authorized;
pub(crate) mod caller;
mod stream_auth;

use std::borrow::Cow;
use std::sync::Arc;

use mainstay_apply::{Auth, AuthError, AuthInfo, AuthRequest, permission};
use mainstay_grpc::Status;
use mainstay_grpc::method::AccessLevel;
use mainstay_proto::{etcdserverpb as pb, mainstaypb};
use pb::alarm_request::AlarmAction;

use crate::api::{Call, IntoStatus};
use crate::member::MemberApi;
use authorized::RootOnly;

pub use authorized::Authorized;
pub(crate) use caller::Caller;
pub(crate) use stream_auth::{StreamAuth, until_access_lost};

/// The permission check for a kind of request. A request without one cannot be permitted.
pub(crate) trait AccessRule {
    /// Whether the request becomes an entry in the log. If so, a refusal is checked again with the
    /// newest state, because a member that lags does not know yet which permissions were granted.
    const PROPOSED: bool = false;

    /// Whether a permission is confirmed with the newest state. Needed for entries whose check at
    /// apply misses an outdated credential, which a member that lags still accepts. Such a member may
    /// not even know that authentication is on.
    const CONFIRMED: bool = false;

    /// Like `CONFIRMED`, for callers with a user only. The check at apply refuses all others.
    const CONFIRMED_FOR_USERS: bool = false;

    /// Checks whether `auth_info` may make the request. Returns etcd's error if not. Only called
    /// while authentication is on.
    fn check(&self, auth: &Auth, auth_info: &AuthInfo) -> Result<(), AuthError>;
}

/// Accepts every authenticated user.
fn require_user(auth_info: &AuthInfo) -> Result<(), AuthError> {
    if auth_info.revision == 0 { Err(AuthError::UserEmpty) } else { Ok(()) }
}

/// Implements [`AccessRule`] for checks that are one expression.
macro_rules! rules {
    ($($request:ty: |$this:ident, $auth:ident, $auth_info:ident| $rule:expr;)*) => {
        $(impl AccessRule for $request {
            fn check(&self, $auth: &Auth, $auth_info: &AuthInfo) -> Result<(), AuthError> {
                let $this = self;
                $rule
            }
        })*
    };
}

rules! {
    pb::RangeRequest: |range, auth, auth_info| auth.check_read(auth_info, &range.key, &range.range_end);
    // An empty key means the smallest key (semantics 6.1).
    pb::WatchCreateRequest: |watch, auth, auth_info| {
        let smallest = bytes::Bytes::from_static(b"\0");
        let key = if watch.key.is_empty() { &smallest } else { &watch.key };
        auth.check_read(auth_info, key, &watch.range_end)
    };
    pb::LeaseGrantRequest: |_grant, _auth, auth_info| require_user(auth_info);
    pb::MemberListRequest: |_list, _auth, auth_info| require_user(auth_info);
    pb::StatusRequest: |_status, _auth, auth_info| require_user(auth_info);
    mainstaypb::StatusRequest: |_status, _auth, auth_info| require_user(auth_info);
    mainstaypb::UsageRequest: |usage, auth, auth_info| read_prefix(auth, auth_info, &usage.prefix);
    mainstaypb::KeysRequest: |keys, auth, auth_info| read_prefix(auth, auth_info, &keys.prefix);
    mainstaypb::HistoryRequest: |history, auth, auth_info| auth.check_read(auth_info, &history.key, &bytes::Bytes::new());
}

fn read_prefix(auth: &Auth, auth_info: &AuthInfo, prefix: &[u8]) -> Result<(), AuthError> {
    let (key, range_end) = mainstay_insight::prefix_range(prefix);
    auth.check_read(auth_info, &key, &range_end)
}

/// The permission for the attached keys is checked when the entry is applied. As in etcd, that check
/// accepts root with an outdated credential.
impl AccessRule for pb::LeaseRevokeRequest {
    const CONFIRMED_FOR_USERS: bool = true;

    fn check(&self, _: &Auth, auth_info: &AuthInfo) -> Result<(), AuthError> {
        require_user(auth_info)
    }
}

impl AccessRule for pb::AlarmRequest {
    const CONFIRMED: bool = true;

    fn check(&self, auth: &Auth, auth_info: &AuthInfo) -> Result<(), AuthError> {
        match self.action() {
            AlarmAction::Get => require_user(auth_info),
            AlarmAction::Activate | AlarmAction::Deactivate => auth.check_admin(auth_info),
        }
    }
}

/// Implements [`AccessRule`] for requests whose keys or names every member checks again when it
/// applies them.
macro_rules! proposals {
    ($($request:ty: $rule:path;)*) => {
        $(impl AccessRule for $request {
            const PROPOSED: bool = true;

            fn check(&self, auth: &Auth, auth_info: &AuthInfo) -> Result<(), AuthError> {
                $rule(auth, auth_info, self)
            }
        })*
    };
}

proposals! {
    pb::PutRequest: permission::put;
    pb::DeleteRangeRequest: permission::delete_range;
    pb::TxnRequest: permission::txn;
}

impl AccessRule for AuthRequest {
    const PROPOSED: bool = true;
    const CONFIRMED: bool = true;

    fn check(&self, auth: &Auth, auth_info: &AuthInfo) -> Result<(), AuthError> {
        permission::auth_request(auth, auth_info, self)
    }
}

macro_rules! only_root {
    (confirmed: $confirmed:literal; $($request:ty),* $(,)?) => {
        $(impl AccessRule for $request {
            const CONFIRMED: bool = $confirmed;

            fn check(&self, auth: &Auth, auth_info: &AuthInfo) -> Result<(), AuthError> {
                auth.check_admin(auth_info)
            }
        }
        impl RootOnly for $request {})*
    };
}

// Maintenance must work on a member that lags or has no quorum.
only_root! {
    confirmed: false;
    pb::DefragmentRequest,
    pb::SnapshotRequest,
    pb::HashRequest,
    pb::HashKvRequest,
    pb::MoveLeaderRequest,
    mainstaypb::WritersRequest,
    mainstaypb::ActivityRequest,
    mainstaypb::WatchersRequest,
    mainstaypb::LeaseGroupsRequest,
    mainstaypb::ChangeSettingsRequest,
}

only_root! {
    confirmed: true;
    pb::CompactionRequest,
    pb::DowngradeRequest,
    pb::MemberAddRequest,
    pb::MemberRemoveRequest,
    pb::MemberUpdateRequest,
    pb::MemberPromoteRequest,
    mainstaypb::FinalizeRequest,
}

/// Authenticates the caller. [`authorize_call`] decides whether the caller may make the call.
///
/// # Errors
/// `invalid auth token`, or a timeout if this member lags behind the login.
pub(crate) async fn authenticate<M: MemberApi>(member: &M, call: &Call) -> Result<Caller, Status> {
    if call.method.access == AccessLevel::Public {
        return Ok(Caller::anonymous());
    }
    if caller::must_catch_up(member, call) {
        // A token from before a restore looks newer too, and its call may need no quorum. So the
        // wait is short, and afterwards the users and roles at hand decide.
        let timeout = member.settings().election_timeout;
        let _ = Box::pin(tokio::time::timeout(timeout, member.linearizable())).await;
    }
    if !member.auth_enabled() {
        return Ok(Caller::anonymous());
    }
    match caller::identify(member, call).await {
        // The client opens the stream again, where a refusal would cancel its watchers.
        Err(status) if status.code == mainstay_grpc::Code::Unavailable => Err(status),
        Err(_) if call.method.access == AccessLevel::PerMessage => Ok(Caller::anonymous()),
        caller => caller,
    }
}

/// Waits until a read may be served, and returns its caller as of the users and roles then. A
/// member that lagged has identified `caller` with older ones.
///
/// # Errors
/// The error of the read, or that of [`Caller::refresh`].
pub(crate) async fn confirm_read<'c, M: MemberApi>(
    member: &M,
    caller: &'c Caller,
    is_serializable: bool,
) -> Result<Cow<'c, Caller>, Status> {
    if is_serializable {
        return Ok(Cow::Borrowed(caller));
    }
    member.linearizable().await?;
    if !member.auth_enabled() || caller.identity().revision == member.auth().revision() {
        return Ok(Cow::Borrowed(caller));
    }
    caller.refresh(member).map(Cow::Owned)
}

/// Checks a request that a member of etcd has forwarded with its client's token. That member may lag.
///
/// # Errors
/// As [`authorize`].
pub(crate) async fn authorize_forwarded<M: MemberApi, T: AccessRule>(
    member: &M,
    token: &str,
    request: T,
) -> Result<Authorized<T>, Status> {
    member.linearizable().await?;
    let caller = match member.auth_enabled() {
        true => caller::identify_by_token(member, token.strip_prefix("Bearer ").unwrap_or(token))?,
        false => Caller::anonymous(),
    };
    authorize_now(member, &caller, request).map_err(|(status, _)| status)
}

/// Checks the caller against the access rule in the call's row.
///
/// # Errors
/// The caller may not make such a call, whatever the request contains.
pub(crate) async fn authorize_call<M: MemberApi>(
    member: &M,
    call: &Call,
    caller: &Caller,
) -> Result<(), Status> {
    match call.method.access {
        AccessLevel::Public | AccessLevel::OptionalToken | AccessLevel::PerMessage => Ok(()),
        // A client without credentials gets this error before its message is read.
        AccessLevel::User | AccessLevel::Keys if member.auth_enabled() => {
            require_user(caller.identity()).map_err(IntoStatus::into_status)
        }
        AccessLevel::User | AccessLevel::Keys => Ok(()),
        AccessLevel::Root => authorize(member, caller, AnyRootRequest).await.map(drop),
    }
}

/// Stands for any root-only request before its message is decoded.
struct AnyRootRequest;

impl AccessRule for AnyRootRequest {
    const PROPOSED: bool = true;

    fn check(&self, auth: &Auth, auth_info: &AuthInfo) -> Result<(), AuthError> {
        auth.check_admin(auth_info)
    }
}

/// Returns the request as [`Authorized`] if the caller may make it.
///
/// # Errors
/// `permission denied`, and etcd's other errors of authentication.
pub(crate) async fn authorize<M: MemberApi, T: AccessRule>(
    member: &M,
    caller: &Caller,
    request: T,
) -> Result<Authorized<T>, Status> {
    let has_user = caller.identity().revision != 0;
    let request = match authorize_now(member, caller, request) {
        Ok(permitted) if T::CONFIRMED || T::CONFIRMED_FOR_USERS && has_user => {
            permitted.into_parts().0
        }
        Ok(permitted) => return Ok(permitted),
        Err((_, request)) if T::PROPOSED && has_user => request,
        Err((status, _)) => return Err(status),
    };
    member.linearizable().await?;
    // The rule decides about a caller without a user, who may ask whether authentication is on.
    let caller = if has_user { caller.refresh(member)? } else { caller.clone() };
    authorize_now(member, &caller, request).map_err(|(status, _)| status)
}

/// Like [`authorize`], but uses only the state that this member has applied. A refusal returns the
/// request.
pub(crate) fn authorize_now<M: MemberApi, T: AccessRule>(
    member: &M,
    caller: &Caller,
    request: T,
) -> Result<Authorized<T>, (Status, T)> {
    if !member.auth_enabled() {
        let auth_info = AuthInfo::default();
        return Ok(Authorized::new(request, auth_info, false));
    }
    let mut caller = Cow::Borrowed(caller);
    loop {
        let auth = member.auth();
        let user = caller.identity();
        let checked = if auth.is_enabled() { request.check(&auth, user) } else { Ok(()) };
        let Err(error) = checked else {
            return Ok(Authorized::new(request, user.clone(), auth.is_enabled()));
        };
        // Users or roles may have changed since the caller was identified. An unrelated change must
        // not cancel a watcher.
        match caller.newer(member).filter(|_| error == AuthError::OldRevision) {
            Some(newer) => caller = Cow::Owned(newer),
            None => return Err((error.into_status(), request)),
        }
    }
}

/// Access to the keys that are attached to a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeaseAccess {
    /// Renewing the lease needs write permission for all its keys.
    Renew,
    /// Listing the keys of the lease needs read permission for all of them.
    ListKeys,
}

/// Returns a lease request as [`Authorized`] if the caller has access to all keys that are attached
/// to the lease.
///
/// # Errors
/// As [`authorize`].
pub(crate) async fn authorize_lease<M: MemberApi, T>(
    member: &M,
    caller: &Caller,
    (lease, what): (i64, LeaseAccess),
    request: T,
) -> Result<Authorized<T>, Status> {
    if !member.auth_enabled() {
        return Ok(Authorized::new(request, AuthInfo::default(), false));
    }
    require_user(caller.identity()).map_err(IntoStatus::into_status)?;
    let mut auth = member.auth();
    let mut caller = caller.clone();
    // A renewal that passes must not wait for the applier, because the lease may expire meanwhile.
    let renews =
        || what == LeaseAccess::Renew && member.may_renew(caller.identity(), lease) == Some(true);
    let has_passed = auth.check_admin(caller.identity()).is_ok() || renews();
    if has_passed && what == LeaseAccess::Renew && caller.identity().revision > auth.revision() {
        // The second check would refuse a token that is newer than this member's users.
        return Ok(Authorized::new(request, caller.identity().clone(), auth.is_enabled()));
    }
    if !has_passed {
        if what == LeaseAccess::Renew && caller.newer(member).is_some() {
            // `authorize_lease_renewal` repeats the check, which may then pass without a wait.
            return Err(AuthError::OldRevision.into_status());
        }
        // A member that lags may not know all keys of the lease, or a permission that was granted.
        member.linearizable().await?;
        caller = caller.refresh(member)?;
        auth = member.auth();
        check_lease_keys(member, &auth, caller.identity(), (vec![lease], what)).await?;
    }
    let permitted = Authorized::new(request, caller.identity().clone(), auth.is_enabled());
    permitted.recheck(member.auth_enabled(), || member.auth().revision())?;
    Ok(permitted)
}

/// Like [`authorize_lease`] for a renewal. If users or roles change during the check, the check is
/// repeated, because an error would end the stream and with it the lease.
///
/// # Errors
/// As [`authorize`].
pub(crate) async fn authorize_lease_renewal<M: MemberApi>(
    member: &M,
    caller: &Caller,
    lease: i64,
) -> Result<Authorized<pb::LeaseKeepAliveRequest>, Status> {
    let mut caller = Cow::Borrowed(caller);
    loop {
        let request = pb::LeaseKeepAliveRequest { id: lease };
        match authorize_lease(member, &caller, (lease, LeaseAccess::Renew), request).await {
            Err(status) if status == AuthError::OldRevision.into_status() => {
                let newer = caller.refresh(member)?;
                if newer.identity().revision == caller.identity().revision {
                    return Err(status);
                }
                caller = Cow::Owned(newer);
            }
            checked => return checked,
        }
    }
}

/// Like [`authorize_lease_renewal`]. If this member lags so far that it does not know the
/// lease, the keys that `leaders_keys` returns are checked.
///
/// # Errors
/// As [`authorize`], or the error of `leaders_keys`.
pub(crate) async fn authorize_renewal<M: MemberApi>(
    member: &M,
    caller: &Caller,
    request: pb::LeaseKeepAliveRequest,
    leaders_keys: impl Future<Output = Result<Vec<bytes::Bytes>, Status>>,
) -> Result<Authorized<pb::LeaseKeepAliveRequest>, Status> {
    let lease = request.id;
    let user = caller.identity();
    if member.auth_enabled()
        && require_user(user).is_ok()
        && member.auth().check_admin(user).is_err()
        && member.may_renew(user, lease).is_none()
        && let Ok(keys) = authorize_now(member, caller, LeaseKeys(leaders_keys.await?))
    {
        return Ok(Authorized::new(request, keys.into_parts().1, true));
    }
    authorize_lease_renewal(member, caller, lease).await
}

/// The keys of a lease, all of which a renewing user must be allowed to write.
struct LeaseKeys(Vec<bytes::Bytes>);

impl AccessRule for LeaseKeys {
    fn check(&self, auth: &Auth, auth_info: &AuthInfo) -> Result<(), AuthError> {
        self.0.iter().try_for_each(|key| auth.check_write(auth_info, key, &bytes::Bytes::new()))
    }
}

/// Checks access to every key that is attached to these leases on this member.
async fn check_lease_keys<M: MemberApi>(
    member: &M,
    auth: &Arc<Auth>,
    auth_info: &AuthInfo,
    (leases, what): (Vec<i64>, LeaseAccess),
) -> Result<(), Status> {
    let auth = Arc::clone(auth);
    let auth_info = auth_info.clone();
    let checked = member.check_leases(leases, move |next| match what {
        LeaseAccess::Renew => auth.check_write_all(&auth_info, next),
        LeaseAccess::ListKeys => auth.check_read_all(&auth_info, next),
    });
    checked.await
}

/// Checks read permission for the keys of a lease that were read, since some may have been attached
/// after [`authorize_lease`] checked.
///
/// # Errors
/// As [`authorize`].
pub(crate) fn check_keys_readable<M: MemberApi>(
    member: &M,
    auth_info: &AuthInfo,
    keys: &[bytes::Bytes],
) -> Result<(), Status> {
    let auth = member.auth();
    let point = bytes::Bytes::new();
    let readable = keys.iter().try_for_each(|key| auth.check_read(auth_info, key, &point));
    readable.map_err(IntoStatus::into_status)
}

/// Number of leases that are checked in one job of the read pool.
const LEASES_PER_CHECK: usize = 1_000;

/// Returns the request for the list of all leases if the caller may read every key of every lease.
///
/// # Errors
/// As [`authorize`].
pub(crate) async fn authorize_all_leases<M: MemberApi>(
    member: &M,
    caller: &Caller,
) -> Result<Authorized<pb::LeaseLeasesRequest>, Status> {
    let request = pb::LeaseLeasesRequest {};
    let checked = member.auth_enabled();
    let all = Authorized::new(request, caller.identity().clone(), checked);
    if !checked {
        return Ok(all);
    }
    require_user(caller.identity()).map_err(IntoStatus::into_status)?;
    let auth = member.auth();
    if auth.check_admin(caller.identity()).is_err() {
        for leases in member.leases(&all).await?.chunks(LEASES_PER_CHECK) {
            let asked = (leases.to_vec(), LeaseAccess::ListKeys);
            check_lease_keys(member, &auth, caller.identity(), asked).await?;
        }
    }
    Ok(all)
}

/// Permits a request to every authenticated user. For a stream that checks the keys itself.
pub(crate) fn authorize_user<M: MemberApi, T>(
    member: &M,
    caller: &Caller,
    request: T,
) -> Result<Authorized<T>, Status> {
    let checked = member.auth_enabled();
    if checked {
        require_user(caller.identity()).map_err(IntoStatus::into_status)?;
    }
    Ok(Authorized::new(request, caller.identity().clone(), checked))
}
