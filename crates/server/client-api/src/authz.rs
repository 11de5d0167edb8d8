//! Authentication and authorization of all calls.
//!
//! **From the connection to the Raft log.** Every entry point (gRPC, JSON gateway, WebSocket, lock
//! service) creates an [`RpcCall`] for each request, with its metadata and the
//! [`ClientConn`](crate::api::ClientConn) of its connection.
//!
//! 1. `Services` calls [`authenticate`] once per call. The result is a [`Caller`], identified by
//!    its token or, if there is none, by the common name of its certificate.
//! 2. [`authorize_call`] checks the method's access level in [`mainstay_grpc::method`] and rejects
//!    callers that may not call the method at all.
//! 3. For each operation, the service passes the request and the caller to [`authorize`], which
//!    returns an [`Authorized`] request.
//!
//! The operations of [`LocalMember`] only accept `Authorized` requests. Only this module can create
//! them, and their content cannot be changed afterwards. An `Authorized` request carries the
//! identity into the log, where every member checks the permission again when it applies the entry.
//!
//! A method without an access level, or a request type without an [`AccessRule`], is a compile
//! error. While authentication is disabled, every call is allowed, and a check costs one atomic
//! load.
//!
//! The *auth revision* counts changes to users and roles. A *read barrier* waits until this member
//! has applied all entries that were committed when the wait began.
//!
//! **Reads are checked twice:** before and after the read. The second check
//! ([`Authorized::recheck`]) sees users and roles that are at least as new as the data. A read that
//! races with an auth change fails with etcd's `revision of auth store is old`.
//!
//! **Streams** are checked again whenever users or roles change; see [`StreamAuth`].

mod auth_changes;
mod authorized;
pub(crate) mod caller;
mod stream_auth;

use std::borrow::Cow;
use std::sync::Arc;

use mainstay_apply::{AuthError, AuthInfo, AuthRequest, AuthStore, permission};
use mainstay_grpc::Status;
use mainstay_grpc::method::AccessLevel;
use mainstay_proto::{etcdserverpb as pb, mainstaypb};
use pb::alarm_request::AlarmAction;

use crate::api::{IntoStatus, RpcCall};
use crate::local_member::LocalMember;
use authorized::RootOnlyRequest;

pub(crate) use authorized::Authorized;
pub(crate) use caller::Caller;
pub(crate) use stream_auth::{StreamAuth, WatchAuthorizer, wait_for_access_loss};

/// The permission check for a request type. [`authorize`] only accepts types that implement it.
pub(crate) trait AccessRule {
    /// Whether the request becomes a log entry. If so, a denial is checked again after a read
    /// barrier, because a lagging member may not know about recently granted permissions.
    const IS_PROPOSAL: bool = false;

    /// Whether a successful check is repeated after a read barrier. This is needed where the
    /// apply-time check does not detect an outdated credential, which a lagging member still
    /// accepts. Such a member may not even know that authentication is enabled.
    const NEEDS_CONFIRMATION: bool = false;

    /// Like `NEEDS_CONFIRMATION`, but only for authenticated callers. Anonymous callers need no
    /// confirmation, because their request is rejected when it is applied.
    const NEEDS_CONFIRMATION_FOR_USERS: bool = false;

    /// Checks whether `auth_info` may make the request. Returns etcd's error if not. Only called
    /// while authentication is enabled.
    fn check(&self, auth: &AuthStore, auth_info: &AuthInfo) -> Result<(), AuthError>;
}

/// Accepts every authenticated user.
fn require_user(auth_info: &AuthInfo) -> Result<(), AuthError> {
    if auth_info.revision == 0 { Err(AuthError::UserEmpty) } else { Ok(()) }
}

/// Implements [`AccessRule`] for requests whose check is a single expression.
macro_rules! impl_access_rules {
    ($($request:ty: |$this:ident, $auth:ident, $auth_info:ident| $rule:expr;)*) => {
        $(impl AccessRule for $request {
            fn check(&self, $auth: &AuthStore, $auth_info: &AuthInfo) -> Result<(), AuthError> {
                let $this = self;
                $rule
            }
        })*
    };
}

impl_access_rules! {
    pb::RangeRequest: |range, auth, auth_info| {
        auth.check_read(auth_info, &range.key, &range.range_end)
    };
    // An empty key means the smallest key (semantics 6.1).
    pb::WatchCreateRequest: |watch, auth, auth_info| {
        let smallest_key = bytes::Bytes::from_static(b"\0");
        let key = if watch.key.is_empty() { &smallest_key } else { &watch.key };
        auth.check_read(auth_info, key, &watch.range_end)
    };
    pb::LeaseGrantRequest: |_grant, _auth, auth_info| require_user(auth_info);
    pb::MemberListRequest: |_list, _auth, auth_info| require_user(auth_info);
    pb::StatusRequest: |_status, _auth, auth_info| require_user(auth_info);
    mainstaypb::StatusRequest: |_status, _auth, auth_info| require_user(auth_info);
    mainstaypb::UsageRequest: |usage, auth, auth_info| {
        check_prefix_readable(auth, auth_info, &usage.prefix)
    };
    mainstaypb::KeysRequest: |keys, auth, auth_info| {
        check_prefix_readable(auth, auth_info, &keys.prefix)
    };
    mainstaypb::HistoryRequest: |history, auth, auth_info| {
        auth.check_read(auth_info, &history.key, &bytes::Bytes::new())
    };
}

fn check_prefix_readable(
    auth: &AuthStore,
    auth_info: &AuthInfo,
    prefix: &[u8],
) -> Result<(), AuthError> {
    let (key, range_end) = mainstay_insight::prefix_range(prefix);
    auth.check_read(auth_info, &key, &range_end)
}

/// Access to the attached keys is checked when the entry is applied. As in etcd, that check
/// accepts root even with an outdated credential.
impl AccessRule for pb::LeaseRevokeRequest {
    const NEEDS_CONFIRMATION_FOR_USERS: bool = true;

    fn check(&self, _: &AuthStore, auth_info: &AuthInfo) -> Result<(), AuthError> {
        require_user(auth_info)
    }
}

impl AccessRule for pb::AlarmRequest {
    const NEEDS_CONFIRMATION: bool = true;

    fn check(&self, auth: &AuthStore, auth_info: &AuthInfo) -> Result<(), AuthError> {
        match self.action() {
            AlarmAction::Get => require_user(auth_info),
            AlarmAction::Activate | AlarmAction::Deactivate => auth.check_admin(auth_info),
        }
    }
}

/// Implements [`AccessRule`] for requests whose keys or names every member checks again when it
/// applies them.
macro_rules! impl_proposal_rules {
    ($($request:ty: $rule:path;)*) => {
        $(impl AccessRule for $request {
            const IS_PROPOSAL: bool = true;

            fn check(&self, auth: &AuthStore, auth_info: &AuthInfo) -> Result<(), AuthError> {
                $rule(auth, auth_info, self)
            }
        })*
    };
}

impl_proposal_rules! {
    pb::PutRequest: permission::check_put;
    pb::DeleteRangeRequest: permission::check_delete_range;
    pb::TxnRequest: permission::check_txn;
}

impl AccessRule for AuthRequest {
    const IS_PROPOSAL: bool = true;
    const NEEDS_CONFIRMATION: bool = true;

    fn check(&self, auth: &AuthStore, auth_info: &AuthInfo) -> Result<(), AuthError> {
        permission::check_auth_request(auth, auth_info, self)
    }
}

/// Implements [`AccessRule`] and [`RootOnlyRequest`] for requests that require the root role.
macro_rules! impl_root_only {
    (needs_confirmation: $needs_confirmation:literal; $($request:ty),* $(,)?) => {
        $(impl AccessRule for $request {
            const NEEDS_CONFIRMATION: bool = $needs_confirmation;

            fn check(&self, auth: &AuthStore, auth_info: &AuthInfo) -> Result<(), AuthError> {
                auth.check_admin(auth_info)
            }
        }
        impl RootOnlyRequest for $request {})*
    };
}

// These requests skip the read barrier, because maintenance must work on a member that lags or has
// no quorum.
impl_root_only! {
    needs_confirmation: false;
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

impl_root_only! {
    needs_confirmation: true;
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
/// Returns `invalid auth token`, or a timeout if this member does not apply the login in time.
pub(crate) async fn authenticate(member: &LocalMember, call: &RpcCall) -> Result<Caller, Status> {
    if call.method.access == AccessLevel::Public {
        return Ok(Caller::anonymous());
    }

    if caller::must_catch_up(member, call) {
        // The token is newer than this member's state. Either the member lags, or the token was
        // issued before the cluster was restored from a snapshot. The call itself may not need a
        // quorum, so wait only briefly, then decide with the users and roles that are known
        // locally.
        let timeout = member.election_timeout();
        let _ = Box::pin(tokio::time::timeout(timeout, member.read_barrier())).await;
    }

    if !member.auth_enabled() {
        return Ok(Caller::anonymous());
    }

    match caller::identify(member, call).await {
        // Return a temporary error even for a call that is authorized per message. Treating the
        // client as anonymous would turn it into a permanent one.
        Err(status) if status.code == mainstay_grpc::Code::Unavailable => Err(status),
        Err(_) if call.method.access == AccessLevel::PerMessage => Ok(Caller::anonymous()),
        result => result,
    }
}

/// Waits until a read may be served, then checks `caller` against the current users and roles and
/// returns the updated caller. A lagging member may have identified `caller` using outdated data.
///
/// # Errors
/// Fails if the read barrier or [`Caller::refresh`] fails.
pub(crate) async fn confirm_read<'c>(
    member: &LocalMember,
    caller: &'c Caller,
    is_serializable: bool,
) -> Result<Cow<'c, Caller>, Status> {
    if is_serializable {
        member.wait_for_view().await;
        return Ok(Cow::Borrowed(caller));
    }

    member.read_barrier_with_patience(caller.patience).await?;
    member.wait_for_view().await;
    if !member.auth_enabled() || caller.identity().revision == member.auth().revision() {
        return Ok(Cow::Borrowed(caller));
    }
    caller.refresh(member).map(Cow::Owned)
}

/// Authorizes a request that an upstream member forwarded with its client's token. That member
/// may be lagging, so its own check is not sufficient.
///
/// # Errors
/// Fails for the same reasons as [`authorize`].
pub(crate) async fn authorize_forwarded<T: AccessRule>(
    member: &LocalMember,
    token: &str,
    request: T,
) -> Result<Authorized<T>, Status> {
    member.read_barrier().await?;
    let caller = if member.auth_enabled() {
        caller::identify_by_token(member, token.strip_prefix("Bearer ").unwrap_or(token))?
    } else {
        Caller::anonymous()
    };
    authorize_now(member, &caller, request).map_err(|(status, _)| status)
}

/// Checks the caller against the access level of the called method.
///
/// # Errors
/// Fails if the caller may not call this method, regardless of the request's content.
pub(crate) async fn authorize_call(
    member: &LocalMember,
    call: &RpcCall,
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

/// Placeholder for a root-only request whose message has not been decoded yet.
struct AnyRootRequest;

impl AccessRule for AnyRootRequest {
    const IS_PROPOSAL: bool = true;

    fn check(&self, auth: &AuthStore, auth_info: &AuthInfo) -> Result<(), AuthError> {
        auth.check_admin(auth_info)
    }
}

/// Returns the request as [`Authorized`] if the caller may make it.
///
/// # Errors
/// Returns `permission denied` or another etcd auth error, or the error of the read barrier.
pub(crate) async fn authorize<T: AccessRule>(
    member: &LocalMember,
    caller: &Caller,
    request: T,
) -> Result<Authorized<T>, Status> {
    let has_user = caller.identity().revision != 0;
    let request = match authorize_now(member, caller, request) {
        Ok(authorized)
            if T::NEEDS_CONFIRMATION || (T::NEEDS_CONFIRMATION_FOR_USERS && has_user) =>
        {
            let (request, _) = authorized.into_parts();
            request
        }
        Ok(authorized) => return Ok(authorized),
        Err((_, request)) if T::IS_PROPOSAL && has_user => request,
        Err((status, _)) => return Err(status),
    };

    member.read_barrier_before_proposal(caller.patience).await?;
    // `refresh` rejects anonymous callers, but they may call `AuthStatus`, so let the rule decide.
    let caller = if has_user { caller.refresh(member)? } else { caller.clone() };
    authorize_now(member, &caller, request).map_err(|(status, _)| status)
}

/// Like [`authorize`], but uses only the state that this member has applied. On denial, the
/// request is returned along with the error.
pub(crate) fn authorize_now<T: AccessRule>(
    member: &LocalMember,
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
        let check_result = if auth.is_enabled() { request.check(&auth, user) } else { Ok(()) };
        let Err(error) = check_result else {
            return Ok(Authorized::new(request, user.clone(), auth.is_enabled()));
        };

        // Users or roles may have changed since the caller was identified. Retry at the new auth
        // revision, so that an unrelated change does not fail the request or cancel a watcher.
        match caller.refresh_if_outdated(member).filter(|_| error == AuthError::OldRevision) {
            Some(refreshed_caller) => caller = Cow::Owned(refreshed_caller),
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
/// Fails for the same reasons as [`authorize`].
pub(crate) async fn authorize_lease<T>(
    member: &LocalMember,
    caller: &Caller,
    lease: i64,
    access: LeaseAccess,
    request: T,
) -> Result<Authorized<T>, Status> {
    if !member.auth_enabled() {
        return Ok(Authorized::new(request, AuthInfo::default(), false));
    }

    require_user(caller.identity()).map_err(IntoStatus::into_status)?;
    let mut auth = member.auth();
    let mut caller = caller.clone();

    // A permitted renewal must not wait for the applier, because the lease could expire meanwhile.
    let is_renewal = access == LeaseAccess::Renew;
    let is_allowed = auth.check_admin(caller.identity()).is_ok()
        || (is_renewal && member.may_renew_lease(caller.identity(), lease) == Some(true));
    if is_allowed && is_renewal && caller.identity().revision > auth.revision() {
        // Skip `recheck`, which would reject a token that is newer than this member's auth
        // revision.
        return Ok(Authorized::new(request, caller.identity().clone(), auth.is_enabled()));
    }

    if !is_allowed {
        if is_renewal && caller.refresh_if_outdated(member).is_some() {
            // `authorize_lease_renewal` retries the check, which may then pass without waiting.
            return Err(AuthError::OldRevision.into_status());
        }

        // Catch up first: a lagging member may not know all keys of the lease, or a recently
        // granted permission.
        member.read_barrier().await?;
        caller = caller.refresh(member)?;
        auth = member.auth();
        check_lease_keys(member, &auth, caller.identity(), vec![lease], access).await?;
    }

    let authorized = Authorized::new(request, caller.identity().clone(), auth.is_enabled());
    member.recheck(&authorized)?;
    Ok(authorized)
}

/// Like [`authorize_lease`] for a renewal. If users or roles change during the check, the check is
/// repeated, because an error would close the keep-alive stream and let the lease expire.
///
/// # Errors
/// Fails for the same reasons as [`authorize`].
pub(crate) async fn authorize_lease_renewal(
    member: &LocalMember,
    caller: &Caller,
    lease: i64,
) -> Result<Authorized<pb::LeaseKeepAliveRequest>, Status> {
    let mut caller = Cow::Borrowed(caller);
    loop {
        let request = pb::LeaseKeepAliveRequest { id: lease };
        match authorize_lease(member, &caller, lease, LeaseAccess::Renew, request).await {
            Err(status) if status == AuthError::OldRevision.into_status() => {
                let refreshed_caller = caller.refresh(member)?;
                if refreshed_caller.identity().revision == caller.identity().revision {
                    return Err(status);
                }
                caller = Cow::Owned(refreshed_caller);
            }
            result => return result,
        }
    }
}

/// Like [`authorize_lease_renewal`], but if this member lags so far that it does not know the
/// lease, checks the keys returned by `keys_from_leader` instead.
///
/// # Errors
/// Fails if the caller lacks permission, or if `keys_from_leader` fails.
pub(crate) async fn authorize_renewal_with_leader_fallback(
    member: &LocalMember,
    caller: &Caller,
    request: pb::LeaseKeepAliveRequest,
    keys_from_leader: impl Future<Output = Result<Vec<bytes::Bytes>, Status>>,
) -> Result<Authorized<pb::LeaseKeepAliveRequest>, Status> {
    let lease = request.id;
    let user = caller.identity();
    if member.auth_enabled()
        && require_user(user).is_ok()
        && member.auth().check_admin(user).is_err()
        && member.may_renew_lease(user, lease).is_none()
        && let Ok(keys) = authorize_now(member, caller, LeaseKeys(keys_from_leader.await?))
    {
        let (_, auth_info) = keys.into_parts();
        return Ok(Authorized::new(request, auth_info, true));
    }

    authorize_lease_renewal(member, caller, lease).await
}

/// The keys of a lease, all of which a renewing user must be allowed to write.
struct LeaseKeys(Vec<bytes::Bytes>);

impl AccessRule for LeaseKeys {
    fn check(&self, auth: &AuthStore, auth_info: &AuthInfo) -> Result<(), AuthError> {
        for key in &self.0 {
            auth.check_write(auth_info, key, &bytes::Bytes::new())?;
        }
        Ok(())
    }
}

/// Checks access to every key that is attached to these leases on this member.
async fn check_lease_keys(
    member: &LocalMember,
    auth: &Arc<AuthStore>,
    auth_info: &AuthInfo,
    leases: Vec<i64>,
    access: LeaseAccess,
) -> Result<(), Status> {
    let auth = Arc::clone(auth);
    let auth_info = auth_info.clone();
    let pending_check = member.check_lease_key_access(leases, move |next_key| match access {
        LeaseAccess::Renew => auth.check_write_all(&auth_info, next_key),
        LeaseAccess::ListKeys => auth.check_read_all(&auth_info, next_key),
    });
    pending_check.await
}

/// Checks read permission for the lease keys that are about to be returned. Some of them may have
/// been attached to the lease after the check in [`authorize_lease`].
///
/// # Errors
/// Fails for the same reasons as [`authorize`].
pub(crate) fn check_keys_readable(
    member: &LocalMember,
    auth_info: &AuthInfo,
    keys: &[bytes::Bytes],
) -> Result<(), Status> {
    let auth = member.auth();
    for key in keys {
        auth.check_read(auth_info, key, &bytes::Bytes::new()).map_err(IntoStatus::into_status)?;
    }
    Ok(())
}

/// Number of leases that are checked in one job of the read pool.
const LEASES_PER_CHECK: usize = 1_000;

/// Authorizes listing all leases, which requires read permission for every key of every lease.
///
/// # Errors
/// Fails for the same reasons as [`authorize`].
pub(crate) async fn authorize_all_leases(
    member: &LocalMember,
    caller: &Caller,
) -> Result<Authorized<pb::LeaseLeasesRequest>, Status> {
    let request = pb::LeaseLeasesRequest {};
    let is_auth_enabled = member.auth_enabled();
    let authorized = Authorized::new(request, caller.identity().clone(), is_auth_enabled);
    if !is_auth_enabled {
        return Ok(authorized);
    }

    require_user(caller.identity()).map_err(IntoStatus::into_status)?;
    let auth = member.auth();
    if auth.check_admin(caller.identity()).is_err() {
        for leases in member.leases(&authorized).await?.chunks(LEASES_PER_CHECK) {
            check_lease_keys(
                member,
                &auth,
                caller.identity(),
                leases.to_vec(),
                LeaseAccess::ListKeys,
            )
            .await?;
        }
    }

    Ok(authorized)
}

/// Authorizes a request for any authenticated user. The handler must check any keys itself.
pub(crate) fn authorize_user<T>(
    member: &LocalMember,
    caller: &Caller,
    request: T,
) -> Result<Authorized<T>, Status> {
    let is_auth_enabled = member.auth_enabled();
    if is_auth_enabled {
        require_user(caller.identity()).map_err(IntoStatus::into_status)?;
    }
    Ok(Authorized::new(request, caller.identity().clone(), is_auth_enabled))
}
