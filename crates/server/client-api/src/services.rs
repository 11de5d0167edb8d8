//! etcd's gRPC services, which decode requests, call the [`MemberApi`] and encode responses.
//!
//! This module does the checks for all calls, in etcd's order: calls that a learner may serve, the
//! client's `client-api-version`, and whether a leader is required. Then one exhaustive match finds
//! the service.

mod auth;
mod cluster;
mod codec;
mod election;
pub(crate) mod forward_to_leader;
mod health;
mod insight;
pub(crate) mod internal_client;
mod kv;
mod lease;
mod lock;
mod maintenance;
mod observation;
mod peer_urls;
mod prefix_quota;
mod range;
mod range_pieces;
mod upgrade;
mod wait_queue;

use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::HeaderValue;
use mainstay_audit::AuditLog;
use mainstay_connections::Shutdown;
use mainstay_grpc::method::Rpc;
use mainstay_grpc::{Code, Status, errors};
use mainstay_insight::Insight;
use mainstay_limits::Limit;
use mainstay_limits::memory::Account;
use mainstay_proto::etcdserverpb::ResponseHeader;
use mainstay_types::MemberId;
use mainstay_types::limits::SMALL_RESERVATION_BYTES_MAX;

use crate::api::{BuildPermits, Call, RequestMessages, ResponseSink};
use crate::audit::{FirstMessageTap, PendingRecord};
use crate::authz::{self, Authorized, Caller, StreamAuth};
use crate::grpc::Service;
use crate::member::MemberApi;
use crate::metrics::{Registry, VersionCalls};
use observation::Observation;

/// All services of one shard. Cheap to clone, and bound to its thread.
pub(crate) struct Services<M>(Rc<Inner<M>>);

struct Inner<M> {
    member: M,
    registry: Arc<Registry>,
    shutdown: Shutdown,
    insight: Arc<Insight>,
    /// Number of this shard.
    shard: usize,
    /// Grows by the sampling rate with each call. A call is traced at each million.
    sampling_credit: Cell<u64>,
    /// The audit log, if it is on.
    audit_log: Option<AuditLog>,
    permits: BuildPermits,
    /// API version of the last caller, and its counters.
    last_client: RefCell<Option<(Option<HeaderValue>, Arc<VersionCalls>)>>,
}

impl<M> Clone for Services<M> {
    fn clone(&self) -> Services<M> {
        Services(Rc::clone(&self.0))
    }
}

/// Number of election timeouts without a leader after which a streaming call with `hasleader` ends
/// (etcd, `maxNoLeaderCnt`).
const NO_LEADER_ROUNDS: u32 = 3;

impl<M: MemberApi> Services<M> {
    pub(crate) fn new(
        member: M,
        registry: Arc<Registry>,
        stop: Shutdown,
        (insight, shard): (Arc<Insight>, usize),
        audit_log: Option<AuditLog>,
        permits: BuildPermits,
    ) -> Services<M> {
        let last_client = RefCell::new(None);
        Services(Rc::new(Inner {
            member,
            registry,
            shutdown: stop,
            insight,
            shard,
            sampling_credit: Cell::new(0),
            audit_log,
            permits,
            last_client,
        }))
    }

    fn member(&self) -> &M {
        &self.0.member
    }

    fn registry(&self) -> &Registry {
        &self.0.registry
    }

    /// Checks a call before its message is decoded. Returns the authenticated caller.
    async fn check_call(
        &self,
        call: &Call,
        unary: bool,
        pending_record: &mut Option<PendingRecord>,
    ) -> Result<Caller, Status> {
        let raft_status = self.member().raft_status();
        if raft_status.learner {
            let allowed = match call.method.rpc {
                Rpc::Snapshot | Rpc::Status => true,
                // Learners serve serializable reads. The handler refuses others.
                Rpc::Range => true,
                _ => call.method.is_insight(),
            };
            if !allowed {
                return Err(errors::NOT_SUPPORTED_FOR_LEARNER.status());
            }
        }
        let calls = self.version_counters(call)?;
        if unary { &calls.unary } else { &calls.stream }.inc();
        if raft_status.leader == MemberId::NONE && call.requires_leader() {
            return Err(errors::NO_LEADER.status());
        }
        let caller = self.identify(call).await?;
        if let Some(pending_record) = pending_record {
            pending_record.set_caller(&caller);
        }
        authz::authorize_call(self.member(), call, &caller).await?;
        Ok(caller)
    }

    /// Authenticates the caller, and trusts the connection of a user.
    async fn identify(&self, call: &Call) -> Result<Caller, Status> {
        let caller = authz::authenticate(self.member(), call).await?;
        if !caller.identity().user.is_empty() {
            // A member that lagged did not know the token when the request arrived.
            call.client.admission.mark_trusted();
        }
        Ok(caller)
    }

    /// Returns the request as [`Authorized`] if the caller may make it.
    async fn authorize<T: authz::AccessRule>(
        &self,
        caller: &Caller,
        request: T,
    ) -> Result<Authorized<T>, Status> {
        authz::authorize(self.member(), caller, request).await
    }

    /// Checks after a read that the caller may still see the result.
    fn recheck<T>(&self, permitted: &Authorized<T>) -> Result<(), Status> {
        permitted.recheck(self.member().auth_enabled(), || self.member().auth().revision())
    }

    /// Returns the counters for the caller's API version. Caches the last one, because most callers
    /// of a shard use the same version.
    fn version_counters(&self, call: &Call) -> Result<Arc<VersionCalls>, Status> {
        let named = call.metadata.get("client-api-version");
        if let Some((last, calls)) = &*self.0.last_client.borrow()
            && last.as_ref() == named
        {
            return Ok(Arc::clone(calls));
        }
        let calls = self.registry().clients.of(call.client_api_version()?);
        *self.0.last_client.borrow_mut() = Some((named.cloned(), Arc::clone(&calls)));
        Ok(calls)
    }

    /// Returns a header with the store's current revision.
    fn header(&self) -> ResponseHeader {
        self.header_at(self.member().revision())
    }

    fn header_at(&self, revision: i64) -> ResponseHeader {
        let identity = self.member().identity();
        ResponseHeader {
            cluster_id: identity.cluster.0,
            member_id: identity.member.0,
            revision,
            raft_term: self.member().raft_status().term.0,
        }
    }

    /// Returns the header for an applied request. If the request has not set a revision, uses the
    /// current one.
    fn complete_header(&self, applied: Option<ResponseHeader>) -> Option<ResponseHeader> {
        Some(match applied.map_or(0, |header| header.revision) {
            0 => self.header(),
            revision => self.header_at(revision),
        })
    }

    /// Dispatches less frequent calls. The caller boxes this future, so that frequent calls take
    /// less memory.
    async fn dispatch_rare(
        &self,
        caller: &Caller,
        call: &Call,
        request: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        match call.method.rpc {
            Rpc::Compact => self.compact(caller, request, out).await,
            Rpc::LeaseGrant => self.lease_grant(caller, request, out).await,
            Rpc::LeaseRevoke => self.lease_revoke(caller, request, out).await,
            Rpc::LeaseTimeToLive => self.lease_time_to_live(caller, request, out).await,
            Rpc::LeaseLeases => self.lease_leases(caller, out).await,
            Rpc::MemberList => self.member_list(caller, request, out).await,
            Rpc::MemberAdd => self.member_add(caller, request, out).await,
            Rpc::MemberRemove => self.member_remove(caller, request, out).await,
            Rpc::MemberUpdate => self.member_update(caller, request, out).await,
            Rpc::MemberPromote => self.member_promote(caller, call, request, out).await,
            Rpc::Alarm => self.alarm(caller, request, out).await,
            Rpc::Status => self.status(caller, out).await,
            Rpc::Defragment => self.defragment(caller, out).await,
            Rpc::Hash => self.hash(caller, out).await,
            Rpc::HashKv => self.hash_kv(caller, request, out).await,
            Rpc::MoveLeader => self.move_leader(caller, request, out).await,
            Rpc::Downgrade => self.downgrade(caller, request, out).await,
            Rpc::UpgradeStatus => self.upgrade_status(caller, request, out).await,
            Rpc::UpgradeFinalize => self.upgrade_finalize(caller, request, out).await,
            Rpc::Usage
            | Rpc::Keys
            | Rpc::History
            | Rpc::Writers
            | Rpc::Activity
            | Rpc::Watchers
            | Rpc::LeaseGroups
            | Rpc::ChangeSettings => self.insight_call(caller, call.method.rpc, request, out).await,
            Rpc::Authenticate => self.authenticate(call, request, out).await,
            Rpc::AuthStatus
            | Rpc::AuthEnable
            | Rpc::AuthDisable
            | Rpc::UserAdd
            | Rpc::UserGet
            | Rpc::UserList
            | Rpc::UserDelete
            | Rpc::UserChangePassword
            | Rpc::UserGrantRole
            | Rpc::UserRevokeRole
            | Rpc::RoleAdd
            | Rpc::RoleGet
            | Rpc::RoleList
            | Rpc::RoleDelete
            | Rpc::RoleGrantPermission
            | Rpc::RoleRevokePermission => {
                self.auth_call(caller, call.method.rpc, request, out).await
            }
            Rpc::Lock => self.lock(call, request, out).await,
            Rpc::Unlock => self.unlock(call, request, out).await,
            Rpc::Campaign => self.campaign(call, request, out).await,
            Rpc::Proclaim => self.proclaim(call, request, out).await,
            Rpc::Leader => self.leader(call, request, out).await,
            Rpc::Resign => self.resign(call, request, out).await,
            Rpc::HealthCheck => health::check(&self.registry().serving, request, out),
            Rpc::HealthList => health::list(&self.registry().serving, out),
            // Calls that are dispatched elsewhere, or are not unary.
            Rpc::Range
            | Rpc::Put
            | Rpc::DeleteRange
            | Rpc::Txn
            | Rpc::RangeStream
            | Rpc::Watch
            | Rpc::LeaseKeepAlive
            | Rpc::Snapshot
            | Rpc::Observe
            | Rpc::HealthWatch => Err(Status::internal("routed to the wrong place")),
        }
    }

    fn dispatch_stream<R, W>(
        self,
        caller: Caller,
        call: Box<Call>,
        requests: R,
        responses: W,
    ) -> Pin<Box<dyn Future<Output = Result<(), Status>>>>
    where
        R: RequestMessages,
        W: ResponseSink,
    {
        let rpc = call.method.rpc;
        if rpc == Rpc::Observe {
            return Box::pin(async move { self.observe(&call, requests, responses).await });
        }
        if rpc == Rpc::RangeStream {
            return Box::pin(async move {
                self.range_stream(&caller, &call, requests, responses).await
            });
        }
        if rpc == Rpc::Snapshot {
            return Box::pin(
                async move { self.snapshot_while_root(&caller, &call, responses).await },
            );
        }
        let audit_log = self.0.audit_log.clone();
        let named = (caller.clone(), call.client.name(&caller.identity().user, &self.0.insight));
        let session = || StreamAuth::new(self.member().clone(), call, named, audit_log);
        // Each future is boxed on its own. One box for all of them would have the size of the
        // largest.
        match rpc {
            Rpc::Watch => {
                let session = session();
                Box::pin(async move { self.member().watch(session, requests, responses).await })
            }
            Rpc::LeaseKeepAlive => {
                let session = session();
                Box::pin(async move { self.lease_keep_alive(session, requests, responses).await })
            }
            Rpc::HealthWatch => Box::pin(async move {
                health::watch(&self.registry().serving, requests, responses).await
            }),
            _ => Box::pin(std::future::ready(Err(Status::internal("routed to the wrong place")))),
        }
    }

    /// Sends a snapshot. Sending takes long, so the stream ends if its caller loses the permission.
    async fn snapshot_while_root(
        &self,
        caller: &Caller,
        call: &Call,
        responses: impl ResponseSink,
    ) -> Result<(), Status> {
        let member = self.member().clone();
        let is_root = |caller: &Caller| self.member().auth().check_admin(caller.identity());
        tokio::select! {
            biased;
            status = authz::until_access_lost(member, caller.clone(), is_root) => Err(status),
            result = self.snapshot(caller, call, responses) => result,
        }
    }

    /// Waits until the server shuts down, and returns the status for its callers.
    fn until_shutdown(&self) -> impl Future<Output = Status> + use<M> {
        let stop = self.0.shutdown.clone();
        async move {
            stop.wait().await;
            errors::STOPPED.status()
        }
    }

    /// Waits until a shutdown ends a stream, and returns its status. Renewals go on while large
    /// responses delay the shutdown, because their client may know no other member.
    async fn until_stream_ends(&self, rpc: Rpc) -> Status {
        self.0.shutdown.wait().await;
        while rpc == Rpc::LeaseKeepAlive && self.registry().budget.used(Account::Responses) > 0 {
            // Boxed, because each of thousands of streams has this future.
            Box::pin(tokio::time::sleep(Duration::from_millis(50))).await;
        }
        errors::STOPPED.status()
    }

    /// Waits until there was no leader for [`NO_LEADER_ROUNDS`] election timeouts.
    async fn until_leader_lost(&self) {
        let mut rounds = 0;
        while rounds < NO_LEADER_ROUNDS {
            tokio::time::sleep(self.member().settings().election_timeout).await;
            let leaderless = self.member().raft_status().leader == MemberId::NONE;
            rounds = if leaderless { rounds + 1 } else { 0 };
        }
    }

    /// Counts a stream that ended because a message of its client could not be decoded.
    fn count_unreadable(&self, rpc: Rpc, result: Result<(), Status>) -> Result<(), Status> {
        let [watch, keep_alive] = &self.registry().stream_failures;
        let unreadable = matches!(&result, Err(status) if status.code == Code::Internal);
        match rpc {
            Rpc::Watch if unreadable => _ = watch.1.inc(),
            Rpc::LeaseKeepAlive if unreadable => _ = keep_alive.1.inc(),
            _ => {}
        }
        result
    }
}

impl<M: MemberApi> Service for Services<M> {
    async fn check_credentials(&self, call: &Call) -> Result<(), Status> {
        let result = match self.identify(call).await {
            Ok(_) if call.client.admission.is_trusted() || !self.member().auth_enabled() => Ok(()),
            Ok(anonymous) => authz::authorize_call(self.member(), call, &anonymous).await,
            Err(status) => Err(status),
        };
        if let Err(status) = &result
            && let Some(record) = PendingRecord::new(self.0.audit_log.as_ref(), call, None)
        {
            record.end(Err(status), &[]).await;
        }
        result
    }

    async fn unary(&self, call: &Call, request: Bytes, out: &mut BytesMut) -> Result<(), Status> {
        let mut pending_record =
            PendingRecord::new(self.0.audit_log.as_ref(), call, Some(&request));
        if let Some(pending_record) = &pending_record
            && !call.is_urgent
        {
            pending_record.wait_for_room().await;
        }
        let before = out.len();
        let caller = self.check_call(call, true, &mut pending_record).await;
        let result = match caller {
            Ok(caller) => self.dispatch_unary(&caller, call, request, out).await,
            Err(status) => Err(status),
        };
        if let Some(pending_record) = pending_record {
            pending_record
                .end(result.as_ref().copied(), out.get(before..).unwrap_or_default())
                .await;
        }
        result
    }

    async fn stream<R, W>(self, call: Box<Call>, requests: R, responses: W) -> Result<(), Status>
    where
        R: RequestMessages,
        W: ResponseSink,
    {
        let mut pending_record = PendingRecord::new(self.0.audit_log.as_ref(), &call, None);
        // A lease could expire during the wait.
        if let Some(pending_record) = &pending_record
            && call.method.rpc != Rpc::LeaseKeepAlive
        {
            pending_record.wait_for_room().await;
        }
        let caller = self.check_call(&call, false, &mut pending_record).await;
        let result = match caller {
            Ok(caller) => {
                if matches!(call.method.rpc, Rpc::Watch | Rpc::LeaseKeepAlive) {
                    pending_record.take().into_iter().for_each(PendingRecord::discard);
                }
                let requests = FirstMessageTap::new(requests, pending_record.as_ref());
                self.serve_stream(caller, call, requests, responses).await
            }
            Err(status) => Err(status),
        };
        if let Some(pending_record) = pending_record {
            pending_record.end(result.as_ref().copied(), &[]).await;
        }
        result
    }
}

impl<M: MemberApi> Services<M> {
    /// Serves a unary call of an authorized caller.
    async fn dispatch_unary(
        &self,
        caller: &Caller,
        call: &Call,
        request: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let before = out.len();
        let mut seen = Observation::begin(self, caller, call, &request);
        let result = match call.method.rpc {
            Rpc::Range => self.range(caller, call, request, out, &mut seen).await,
            Rpc::Put => self.put(caller, call, request, out, &mut seen).await,
            Rpc::Txn => Box::pin(self.txn(caller, call, request, out, &mut seen)).await,
            Rpc::DeleteRange => {
                Box::pin(self.delete_range(caller, call, request, out, &mut seen)).await
            }
            _ => Box::pin(self.dispatch_rare(caller, call, request, out)).await,
        };
        let bytes = out.len().saturating_sub(before);
        let result = result.and_then(|()| check_room(call, bytes));
        seen.end(&result, bytes + call.bytes_in_pieces());
        result
    }

    /// Serves a stream of an authorized caller.
    async fn serve_stream<R, W>(
        self,
        caller: Caller,
        call: Box<Call>,
        requests: R,
        responses: W,
    ) -> Result<(), Status>
    where
        R: RequestMessages,
        W: ResponseSink,
    {
        let requires_leader = call.requires_leader();
        let this = self.clone();
        let rpc = call.method.rpc;
        let serving = self.dispatch_stream(caller, call, requests, responses);
        tokio::select! {
            biased;
            result = serving => this.count_unreadable(rpc, result),
            status = this.until_stream_ends(rpc) => Err(status),
            () = this.until_leader_lost(), if requires_leader => Err(errors::NO_LEADER.status()),
        }
    }
}

/// Refuses to keep a response whose size was not known before, if the memory is full.
fn check_room(call: &Call, bytes: usize) -> Result<(), Status> {
    if bytes <= SMALL_RESERVATION_BYTES_MAX || call.has_room_for(bytes) {
        return Ok(());
    }
    Limit::Memory.refuse(&call.client.address);
    let text = "mainstay: the request was executed, but its response does not fit into the memory limit (--limits=memory-bytes)";
    Err(Status::new(Code::ResourceExhausted, text))
}
