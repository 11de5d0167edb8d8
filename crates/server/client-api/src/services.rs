//! etcd's gRPC services, which decode requests, call the [`LocalMember`] and encode responses.
//!
//! This module runs the checks common to all calls, in the same order as etcd: whether a learner
//! may serve the call, the `client-api-version`, and whether a leader is required. It then
//! dispatches the call to the submodule that implements its service.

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
mod range_stream;
mod response_build;
mod response_chunks;
mod upgrade;
mod view_deadline;
mod wait_queue;
mod watch;
mod watch_failover;

use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::HeaderValue;
use mainstay_audit::AuditLog;
use mainstay_connections::ShutdownSignal;
use mainstay_grpc::method::Rpc;
use mainstay_grpc::{Code, Status, errors, failover};
use mainstay_insight::InsightCollector;
use mainstay_limits::memory::MemoryAccount;
use mainstay_limits::{ClientLimits, Limit};
use mainstay_proto::etcdserverpb::ResponseHeader;
use mainstay_types::limits::SMALL_RESERVATION_BYTES_MAX;

use crate::api::{BuildPermits, RequestMessages, ResponseSink, RpcCall};
use crate::audit::{FirstMessageRecorder, PendingAuditRecord};
use crate::authz::{self, Authorized, Caller, StreamAuth};
use crate::grpc::Service;
use crate::local_member::LocalMember;
use crate::metrics::{ApiVersionCallCounters, MetricsRegistry};
use observation::CallObservation;

/// All services of one shard. Cheap to clone, and bound to its thread.
#[derive(Clone)]
pub(crate) struct Services(Rc<ServicesInner>);

struct ServicesInner {
    member: LocalMember,
    registry: Arc<MetricsRegistry>,
    shutdown: ShutdownSignal,
    insight: Arc<InsightCollector>,
    shard_index: usize,
    /// Selects the calls to trace. Each call adds the sampling rate, in parts per million, and a
    /// call is traced whenever the sum reaches one million.
    sampling_credit: Cell<u64>,
    /// The audit log, if enabled.
    audit_log: Option<AuditLog>,
    permits: BuildPermits,
    last_api_version: RefCell<Option<CachedApiVersion>>,
}

/// The `client-api-version` header of the most recent call, and the counters for that version.
struct CachedApiVersion {
    header: Option<HeaderValue>,
    counters: Arc<ApiVersionCallCounters>,
}

/// Number of consecutive election timeouts without a leader after which a stream with `hasleader`
/// is closed (`maxNoLeaderCnt` in etcd).
const LEADERLESS_TIMEOUTS_MAX: u32 = 3;

impl Services {
    pub(crate) fn new(
        member: LocalMember,
        registry: Arc<MetricsRegistry>,
        shutdown: ShutdownSignal,
        insight: Arc<InsightCollector>,
        shard_index: usize,
        audit_log: Option<AuditLog>,
        permits: BuildPermits,
    ) -> Services {
        let last_api_version = RefCell::new(None);
        Services(Rc::new(ServicesInner {
            member,
            registry,
            shutdown,
            insight,
            shard_index,
            sampling_credit: Cell::new(0),
            audit_log,
            permits,
            last_api_version,
        }))
    }

    fn member(&self) -> &LocalMember {
        &self.0.member
    }

    fn registry(&self) -> &MetricsRegistry {
        &self.0.registry
    }

    fn limits(&self) -> &ClientLimits {
        self.registry().budget.client_limits()
    }

    /// Checks a call before its message is decoded. Returns the authenticated caller.
    async fn check_call(
        &self,
        call: &RpcCall,
        is_unary: bool,
        pending_record: &mut Option<PendingAuditRecord>,
    ) -> Result<Caller, Status> {
        if self.member().is_learner() {
            let is_allowed = match call.method.rpc {
                Rpc::Snapshot | Rpc::Status => true,
                // Learners serve serializable reads. The handler rejects linearizable ones.
                Rpc::Range => true,
                _ => call.method.is_insight(),
            };
            if !is_allowed {
                return Err(errors::NOT_SUPPORTED_FOR_LEARNER.status());
            }
        }

        let counters = self.api_version_counters(call)?;
        let counter = if is_unary { &counters.unary } else { &counters.stream };
        counter.inc();

        if !self.member().has_leader() && call.requires_leader() {
            // Boxed, so that this rarely needed future does not enlarge the future of every call.
            Box::pin(self.wait_for_election(call.method.rpc)).await?;
        }

        let mut caller = self.identify(call).await?;
        caller.patience = call.patience(self.member().request_timeout());
        caller.is_light = call.client.admission.client().is_light_writer();
        if let Some(pending_record) = pending_record {
            pending_record.set_caller(&caller);
        }
        authz::authorize_call(self.member(), call, &caller).await?;
        Ok(caller)
    }

    /// Authenticates the caller, and marks the connection as trusted unless it is anonymous.
    async fn identify(&self, call: &RpcCall) -> Result<Caller, Status> {
        let caller = authz::authenticate(self.member(), call).await?;
        if !caller.identity().user.is_empty() {
            // The token was already checked when the request arrived, but a lagging member may not
            // have known it then.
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
        let mut request = authz::authorize(self.member(), caller, request).await?;
        request.patience = caller.patience;
        request.is_from_light_client = caller.is_light;
        Ok(request)
    }

    /// Returns the counters for the caller's API version. Caches the last one, because most callers
    /// of a shard use the same version.
    fn api_version_counters(&self, call: &RpcCall) -> Result<Arc<ApiVersionCallCounters>, Status> {
        let version = call.metadata.get("client-api-version");
        if let Some(cache) = &*self.0.last_api_version.borrow()
            && cache.header.as_ref() == version
        {
            return Ok(Arc::clone(&cache.counters));
        }

        let counters = self.registry().client_versions.get_or_insert(call.client_api_version()?);
        *self.0.last_api_version.borrow_mut() =
            Some(CachedApiVersion { header: version.cloned(), counters: Arc::clone(&counters) });
        Ok(counters)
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
    fn complete_header(&self, apply_header: Option<ResponseHeader>) -> Option<ResponseHeader> {
        Some(match apply_header.map_or(0, |header| header.revision) {
            0 => self.header(),
            revision => self.header_at(revision),
        })
    }

    /// Dispatches the less frequent unary calls. The caller boxes this future, so that it does not
    /// enlarge the futures of frequent calls.
    async fn dispatch_infrequent_call(
        &self,
        caller: &Caller,
        call: &RpcCall,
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
            | Rpc::ChangeSettings => {
                self.serve_insight_call(caller, call.method.rpc, request, out).await
            }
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
                self.serve_auth_call(caller, call.method.rpc, request, out).await
            }
            Rpc::Lock => self.lock(call, request, out).await,
            Rpc::Unlock => self.unlock(call, request, out).await,
            Rpc::Campaign => self.campaign(call, request, out).await,
            Rpc::Proclaim => self.proclaim(call, request, out).await,
            Rpc::Leader => self.leader(call, request, out).await,
            Rpc::Resign => self.resign(call, request, out).await,
            Rpc::HealthCheck => health::check(&self.registry().serving_state, request, out),
            Rpc::HealthList => health::list(&self.registry().serving_state, out),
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
        call: Box<RpcCall>,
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
            return Box::pin(async move {
                self.send_snapshot_while_authorized(&caller, &call, responses).await
            });
        }

        let is_movable = call.can_resume_watchers();
        let audit_log = self.0.audit_log.clone();
        let client_name = call.client.insight_name(&caller.identity().user, &self.0.insight);
        let new_stream_auth =
            || StreamAuth::new(self.member().clone(), call, caller, client_name, audit_log);

        // Box each future separately. A combined future would be as large as the largest one.
        match rpc {
            Rpc::Watch => {
                let stream_auth = new_stream_auth();
                Box::pin(
                    async move { self.watch(is_movable, stream_auth, requests, responses).await },
                )
            }
            Rpc::LeaseKeepAlive => {
                let stream_auth = new_stream_auth();
                Box::pin(
                    async move { self.lease_keep_alive(stream_auth, requests, responses).await },
                )
            }
            Rpc::HealthWatch => Box::pin(async move {
                health::watch(&self.registry().serving_state, requests, responses).await
            }),
            _ => Box::pin(std::future::ready(Err(Status::internal("routed to the wrong place")))),
        }
    }

    /// Sends a snapshot. This can take a long time, so it aborts if the caller loses the root role.
    async fn send_snapshot_while_authorized(
        &self,
        caller: &Caller,
        call: &RpcCall,
        responses: impl ResponseSink,
    ) -> Result<(), Status> {
        let member = self.member().clone();
        let check_root = |caller: &Caller| self.member().auth().check_admin(caller.identity());
        tokio::select! {
            biased;
            status = authz::wait_for_access_loss(member, caller.clone(), check_root) => Err(status),
            result = self.snapshot(caller, call, responses) => result,
        }
    }

    /// Waits until the server shuts down, and returns the status to report to clients.
    fn wait_for_shutdown(&self) -> impl Future<Output = Status> + use<> {
        let shutdown = self.0.shutdown.clone();
        async move {
            shutdown.wait().await;
            errors::STOPPED.status()
        }
    }

    /// Waits until a stream must close for shutdown, and returns the status to close it with. Lease
    /// keep-alive streams stay open while large responses delay the shutdown, because a client that
    /// knows no other member would lose its lease during that time.
    async fn wait_for_stream_shutdown(&self, rpc: Rpc) -> Status {
        self.0.shutdown.wait().await;
        while rpc == Rpc::LeaseKeepAlive
            && self.registry().budget.used_bytes(MemoryAccount::Responses) > 0
        {
            // Boxed to keep this future small, since there may be thousands of streams.
            Box::pin(tokio::time::sleep(Duration::from_millis(50))).await;
        }
        errors::STOPPED.status()
    }

    /// Waits until the member has a leader again, unless it has long been without one.
    ///
    /// A member gives up a dead leader at once, whereas etcd's still believe in it for an election
    /// timeout. The dead leader's clients reconnect in that time. `no leader` would end their
    /// watches for good, so a new watch stream gets as long as an open one.
    async fn wait_for_election(&self, rpc: Rpc) -> Result<(), Status> {
        let election_timeout = self.member().election_timeout();
        let timeout_count = if rpc == Rpc::Watch { LEADERLESS_TIMEOUTS_MAX } else { 1 };
        while let Some(leaderless_time) = self.member().leaderless_time() {
            if leaderless_time >= election_timeout * timeout_count {
                return Err(errors::NO_LEADER.status());
            }
            tokio::time::sleep(election_timeout / 20).await;
        }
        Ok(())
    }

    /// Waits until the audit log has capacity for a unary call. Meanwhile, an unavailable member
    /// turns the call away as usual, because the audit log may be on the disk that hangs.
    async fn wait_for_audit_log(
        &self,
        call: &RpcCall,
        record: &PendingAuditRecord,
    ) -> Result<(), Status> {
        let run_out_of_patience = async {
            tokio::time::sleep(call.patience(self.member().request_timeout())?).await;
            self.member().unavailability().wait_for(Option::is_some).await.ok().map(drop)
        };
        tokio::select! {
            biased;
            () = record.wait_for_capacity() => Ok(()),
            Some(()) = run_out_of_patience => Err(failover::turned_away_status()),
        }
    }

    /// Waits until there has been no leader for [`LEADERLESS_TIMEOUTS_MAX`] election timeouts.
    async fn wait_for_leader_loss(&self) {
        let time_max = self.member().election_timeout() * LEADERLESS_TIMEOUTS_MAX;
        loop {
            let leaderless_time = self.member().leaderless_time().unwrap_or_default();
            if leaderless_time >= time_max {
                return;
            }
            tokio::time::sleep(time_max - leaderless_time).await;
        }
    }

    /// Counts a stream that failed on an undecodable client message. Returns `result` unchanged.
    fn count_receive_failure(&self, rpc: Rpc, result: Result<(), Status>) -> Result<(), Status> {
        let is_decode_error = matches!(&result, Err(status) if status.code == Code::Internal);
        match rpc {
            Rpc::Watch if is_decode_error => {
                self.registry().watch_receive_failures.inc();
            }
            Rpc::LeaseKeepAlive if is_decode_error => {
                self.registry().keep_alive_receive_failures.inc();
            }
            _ => {}
        }
        result
    }
}

impl Service for Services {
    async fn check_credentials(&self, call: &RpcCall) -> Result<(), Status> {
        let result = match self.identify(call).await {
            Ok(_) if call.client.admission.is_trusted() || !self.member().auth_enabled() => Ok(()),
            Ok(anonymous_caller) => {
                authz::authorize_call(self.member(), call, &anonymous_caller).await
            }
            Err(status) => Err(status),
        };

        if let Err(status) = &result
            && let Some(record) = PendingAuditRecord::new(self.0.audit_log.as_ref(), call, None)
        {
            record.finish(Err(status), &[]).await;
        }
        result
    }

    async fn unary(
        &self,
        call: &RpcCall,
        request: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let mut pending_record =
            PendingAuditRecord::new(self.0.audit_log.as_ref(), call, Some(&request));
        let audit_result = match &pending_record {
            // Boxed, so that this future does not enlarge that of every call without an audit log.
            Some(record) if record.must_wait_for_capacity() && !call.skips_audit_wait => {
                Box::pin(self.wait_for_audit_log(call, record)).await
            }
            _ => Ok(()),
        };

        let response_offset = out.len();
        let caller = match audit_result {
            Ok(()) => self.check_call(call, true, &mut pending_record).await,
            Err(status) => Err(status),
        };
        let result = match caller {
            Ok(caller) => self.dispatch_unary(&caller, call, request, out).await,
            Err(status) => Err(status),
        };

        if let Some(pending_record) = pending_record {
            let response = out.get(response_offset..).unwrap_or_default();
            pending_record.finish(result.as_ref().copied(), response).await;
        }
        result
    }

    async fn stream<R, W>(self, call: Box<RpcCall>, requests: R, responses: W) -> Result<(), Status>
    where
        R: RequestMessages,
        W: ResponseSink,
    {
        let mut pending_record = PendingAuditRecord::new(self.0.audit_log.as_ref(), &call, None);
        // Keep-alives do not wait for the audit log, because a lease could expire meanwhile.
        if let Some(pending_record) = &pending_record
            && pending_record.must_wait_for_capacity()
            && call.method.rpc != Rpc::LeaseKeepAlive
        {
            pending_record.wait_for_capacity().await;
        }

        // The check has no timeout, and may wait for this member to apply the caller's login.
        let caller = tokio::select! {
            biased;
            caller = self.check_call(&call, false, &mut pending_record) => caller,
            status = self.wait_for_stream_end(call.method.rpc, call.requires_leader()) => Err(status),
        };
        let result = match caller {
            Ok(caller) => {
                // These streams are audited per message rather than per call.
                if matches!(call.method.rpc, Rpc::Watch | Rpc::LeaseKeepAlive)
                    && let Some(record) = pending_record.take()
                {
                    record.discard();
                }
                let requests = FirstMessageRecorder::new(requests, pending_record.as_ref());
                self.serve_stream(caller, call, requests, responses).await
            }
            Err(status) => Err(status),
        };

        if let Some(pending_record) = pending_record {
            pending_record.finish(result.as_ref().copied(), &[]).await;
        }
        result
    }
}

impl Services {
    /// Serves a unary call that has passed [`Services::check_call`].
    async fn dispatch_unary(
        &self,
        caller: &Caller,
        call: &RpcCall,
        request: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let response_offset = out.len();
        let mut observation = CallObservation::new(self, caller, call, &request);
        let result = match call.method.rpc {
            Rpc::Range => self.range(caller, call, request, out, &mut observation).await,
            Rpc::Put => self.put(caller, call, request, out, &mut observation).await,
            Rpc::Txn => Box::pin(self.txn(caller, call, request, out, &mut observation)).await,
            Rpc::DeleteRange => {
                Box::pin(self.delete_range(caller, call, request, out, &mut observation)).await
            }
            _ => Box::pin(self.dispatch_infrequent_call(caller, call, request, out)).await,
        };

        let response_len = out.len().saturating_sub(response_offset);
        let result = result.and_then(|()| check_response_fits(call, response_len));
        observation.finish(&result, response_len + call.remaining_chunk_bytes());
        result
    }

    /// Serves a stream until it finishes, the server shuts down or a required leader is lost.
    async fn serve_stream<R, W>(
        self,
        caller: Caller,
        call: Box<RpcCall>,
        requests: R,
        responses: W,
    ) -> Result<(), Status>
    where
        R: RequestMessages,
        W: ResponseSink,
    {
        let requires_leader = call.requires_leader();
        let services = self.clone();
        let rpc = call.method.rpc;
        let handler = self.dispatch_stream(caller, call, requests, responses);
        tokio::select! {
            biased;
            result = handler => services.count_receive_failure(rpc, result),
            status = services.wait_for_stream_end(rpc, requires_leader) => Err(status),
        }
    }

    /// Waits until the member must close a stream, and returns the status to close it with.
    async fn wait_for_stream_end(&self, rpc: Rpc, requires_leader: bool) -> Status {
        tokio::select! {
            biased;
            status = self.wait_for_stream_shutdown(rpc) => status,
            () = self.wait_for_leader_loss(), if requires_leader => errors::NO_LEADER.status(),
        }
    }
}

/// Rejects a response whose size was not known in advance if it exceeds the memory budget.
fn check_response_fits(call: &RpcCall, response_len: usize) -> Result<(), Status> {
    if response_len <= SMALL_RESERVATION_BYTES_MAX || call.try_fit_response(response_len) {
        return Ok(());
    }

    call.client.memory_budget().record_refusal(Limit::Memory);
    let message = "mainstay: the request was executed, but its response does not fit into the memory limit (--limits=memory-bytes)";
    Err(Status::new(Code::ResourceExhausted, message))
}
