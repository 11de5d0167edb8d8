//! Runs client requests through the production `MemberHandle`, as the server's request handlers do.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use mainstay_env::{Clock as _, Rng as _};
use mainstay_limits::ClientLimits;
use mainstay_limits::memory::{ClientBudget, MemoryBudget};
use mainstay_member_runtime::{
    MemberHandle, RequestError, RequestField, WatchClient, WatchCommand,
};
use mainstay_mvcc::MvccError;
use mainstay_proto::{etcdserverpb as pb, membershippb};
use mainstay_types::{LeaseId, MemberId};
use mainstay_watch::{CreateWatcher, WatchReply, WatchStreamId};

use super::{ExitReason, NodeEvent, RunningNode};
use crate::auth;
use crate::ctx::SimContext;
use crate::ops::{ClientReply, ClientRequest, OpId, Operation, ReadError};
use crate::plan::{MS, SECOND, Time};
use crate::schedule::ANY_INCARNATION;

/// Time after which a task is dropped. Needed because tokio's timers never fire in the simulator.
const TASK_TIMEOUT: Time = 8 * SECOND;
/// One in this many writes has a client that gives up before the normal timeout.
const EARLY_TIMEOUT_ONE_IN: u64 = 8;
/// How long an unavailable member holds a request before it turns the client away.
const PATIENCE: Duration = Duration::from_millis(250);

pub(super) type BoxFuture<T> = Pin<Box<dyn Future<Output = Result<T, RequestError>>>>;

/// An in-flight request on a member.
pub(super) struct RequestTask {
    /// The operation that receives the reply, or `None` if no client is waiting.
    op: Option<OpId>,
    future: BoxFuture<ClientReply>,
    deadline: Time,
    /// ID of the task's most recent proposal.
    proposal_id: Option<u64>,
    is_renewal: bool,
}

/// A waker that records whether any task of a node was woken.
#[derive(Default)]
pub(super) struct WokenFlag(AtomicBool);

impl Wake for WokenFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl RunningNode {
    /// Starts a task for a client request, unless the request is refused or forwarded.
    pub(super) fn handle_request(
        &mut self,
        ctx: &mut SimContext,
        request: ClientRequest,
    ) -> Result<(), ExitReason> {
        let ClientRequest { op, operation, is_forwarded } = request;
        let is_renewal = matches!(operation, Operation::KeepAlive(_));
        // Half of the requests come from clients that can use another member.
        let can_fail_over = op.is_multiple_of(2) && !is_renewal;
        let handle = self.handle().with_patience(can_fail_over.then_some(PATIENCE));
        let is_write = matches!(operation, Operation::Propose(_) | Operation::ChangeMembership(_));

        let future: BoxFuture<ClientReply> = match operation {
            Operation::Propose(request) => {
                Box::pin(
                    async move { Ok(ClientReply::Applied(Ok(propose(&handle, *request).await?))) },
                )
            }
            Operation::ChangeMembership(change) => Box::pin(async move {
                let members = handle.change_membership(&change).await?;
                Ok(ClientReply::Applied(Ok(mainstay_apply::ApplyReply::Members(members))))
            }),
            Operation::Range { request, serializable } => {
                Box::pin(read_range(handle, request, serializable))
            }
            Operation::KeepAlive(_) if !is_forwarded && !self.server.accepts_clients() => {
                ctx.reply(op, self.id, ClientReply::Refused);
                return Ok(());
            }
            Operation::KeepAlive(lease) if handle.is_leader() => {
                // A renewal extends the lease as soon as it reaches the leader. That does not hold
                // with lease checkpoints: until the renewal is acknowledged, a new leader may still
                // count down from the checkpointed TTL.
                if ctx.checkers.raft.is_newest_term(self.status.term)
                    && !ctx.plan.has_lease_checkpoints
                {
                    ctx.checkers.leases.record_renewal_at_leader(lease, ctx.now());
                }
                ctx.stats.add("renewals by a user who is not root", handle.auth_enabled().into());
                Box::pin(renew_lease(handle, LeaseId(lease)))
            }
            Operation::KeepAlive(lease) => {
                self.forward_renewal(ctx, op, lease, is_forwarded);
                return Ok(());
            }
        };

        let times_out_early =
            is_write && ctx.are_faults_enabled && ctx.rng.one_in(EARLY_TIMEOUT_ONE_IN);
        let timeout = if times_out_early { MS + ctx.rng.below(2 * SECOND) } else { TASK_TIMEOUT };
        let deadline = ctx.now() + timeout;
        self.spawn(
            ctx,
            RequestTask { op: Some(op), future, deadline, proposal_id: None, is_renewal },
        );

        self.poll_tasks(ctx)?;
        if ctx.rng.one_in(2) {
            self.member.process_queued_requests();
        }
        Ok(())
    }

    /// Forwards a renewal to the leader, because only the leader counts leases down.
    fn forward_renewal(&self, ctx: &mut SimContext, op: OpId, lease: i64, is_forwarded: bool) {
        match self.status.leader {
            Some(leader) if !is_forwarded && !ctx.net.is_cut(self.id, leader) => {
                let request = ClientRequest {
                    op,
                    operation: Operation::KeepAlive(lease),
                    is_forwarded: true,
                };
                let delay = MS + ctx.rng.below(ctx.plan.message_delay_max);
                ctx.schedule_on_node(
                    delay,
                    leader,
                    ANY_INCARNATION,
                    NodeEvent::Request(Box::new(request)),
                );
            }
            _ => ctx.reply(op, self.id, ClientReply::Refused),
        }
    }

    pub(super) fn transfer_leadership(&mut self, ctx: &mut SimContext, transferee: MemberId) {
        let handle = self.handle().clone();
        // No client waits for this task, so the reply is only a placeholder.
        let future =
            Box::pin(
                async move { handle.move_leader(transferee).await.map(|()| ClientReply::Refused) },
            );
        let deadline = ctx.now() + TASK_TIMEOUT;
        self.spawn(
            ctx,
            RequestTask { op: None, future, deadline, proposal_id: None, is_renewal: false },
        );
    }

    /// Sets the version of a new cluster. In production, the version monitor does this after
    /// querying the other members.
    pub(super) fn set_cluster_version(&mut self, ctx: &mut SimContext) {
        if self.handle().membership().version().is_some() {
            return;
        }

        self.schedule_after(ctx, SECOND, NodeEvent::SetVersion);
        if self.handle().is_leader() {
            let version = if ctx.plan.is_version_3_5 { "3.5.0" } else { "3.7.0" }.into();
            let request = membershippb::ClusterVersionSetRequest { ver: version };
            drop(self.handle().propose(RequestField::ClusterVersionSet, &request));
        }
    }

    fn spawn(&mut self, ctx: &mut SimContext, task: RequestTask) {
        self.schedule_after(ctx, task.deadline - ctx.now(), NodeEvent::Deadline);
        self.tasks.push(task);
        self.woken_flag.0.store(true, Ordering::Relaxed);
    }

    /// Drops the tasks whose clients have given up, as a server does.
    pub(super) fn drop_expired_tasks(&mut self, ctx: &SimContext) {
        let now = ctx.now();
        for task in self.tasks.extract_if(.., |task| task.deadline <= now) {
            if let Some(id) = task.proposal_id {
                self.proposals.abandon(id, self.clock.now());
                if let Some(checker) = &self.observer.maintenance {
                    checker.lock().abandon(id);
                }
            }
        }
    }

    /// Polls the tasks if one was woken, and sends the replies.
    pub(super) fn poll_tasks(&mut self, ctx: &mut SimContext) -> Result<(), ExitReason> {
        if !self.woken_flag.0.swap(false, Ordering::Relaxed) {
            return Ok(());
        }

        let waker = Waker::from(Arc::clone(&self.woken_flag));
        for mut task in std::mem::take(&mut self.tasks) {
            let old_request_id = self.member.last_request_id();
            let old_pending_count = self.handle().proposals_pending();
            let poll = task.future.as_mut().poll(&mut Context::from_waker(&waker));
            let request_id = self.member.last_request_id();
            // Do not track what a lease renewal proposes. Its entry, which clears a lease
            // checkpoint, may be applied even though the renewal is refused, and the checker would
            // reject that.
            if request_id != old_request_id && !task.is_renewal {
                task.proposal_id = Some(request_id);
            }

            // A proposal is queued immediately, unless it has to wait because the member has
            // reached its limit on pending proposals.
            let is_queued =
                poll.is_pending() && self.handle().proposals_pending() > old_pending_count;
            if let (Some(op), Some(request_id)) = (task.op, task.proposal_id) {
                ctx.checkers.request_ids.insert(op, request_id);
                if is_queued {
                    self.proposals.queued.insert(request_id);
                } else if request_id != old_request_id && poll.is_pending() {
                    ctx.stats.increment("proposals that waited for the window");
                }
            }

            match (poll, task.op) {
                (Poll::Pending, _) => self.tasks.push(task),
                (Poll::Ready(result), Some(op)) => self.send_reply(ctx, op, result)?,
                (Poll::Ready(_), None) => {}
            }
        }
        Ok(())
    }

    fn send_reply(
        &self,
        ctx: &mut SimContext,
        op: OpId,
        result: Result<ClientReply, RequestError>,
    ) -> Result<(), ExitReason> {
        let reply = match result {
            Ok(reply) => reply,
            Err(RequestError::Apply(error)) => ClientReply::Applied(Err(error)),
            Err(RequestError::LeaseNotFound) => ClientReply::LeaseNotFound,
            Err(
                error @ (RequestError::TooManyRequests
                | RequestError::NoLeader
                | RequestError::NotProposed
                | RequestError::TurnedAway),
            ) => {
                ctx.stats.add("requests turned away", (error == RequestError::TurnedAway).into());
                ctx.checkers.record_refused_proposal(op);
                ClientReply::Refused
            }
            Err(RequestError::Storage(_)) if self.may_be_damaged => ClientReply::Refused,
            Err(error) => return Err(ExitReason::disk(error)),
        };

        ctx.reply(op, self.id, reply);
        Ok(())
    }

    /// Opens a stream with one watch.
    pub(crate) fn open_watch(
        &mut self,
        ctx: &mut SimContext,
        create: CreateWatcher,
    ) -> WatchStreamId {
        let id = WatchStreamId(ctx.next_id());
        // With a small limit, a response has to wait until the client has read the previous one.
        let memory_limit = [64, 400, 1 << 30][(id.0 % 3) as usize];
        let budget = Arc::new(MemoryBudget::with_limit(ClientLimits::for_tests(), memory_limit));
        let memory = ClientBudget::new(&budget, "");
        let client = WatchClient { name: None, memory, needs_copies: false };

        let stream = self.handle().watch_stream(client);
        stream.send(WatchCommand::Create(create));
        self.streams.insert(id, stream);
        self.schedule_threads(ctx);
        id
    }

    /// Sends a command on a watch stream. Returns `false` if its command queue is full.
    pub(crate) fn send_watch_command(
        &mut self,
        ctx: &mut SimContext,
        stream: WatchStreamId,
        command: WatchCommand,
    ) -> bool {
        let stream = &self.streams[&stream];
        let has_capacity = stream.poll_ready(&mut Context::from_waker(Waker::noop())).is_ready();
        if has_capacity {
            stream.send(command);
            self.schedule_threads(ctx);
        }
        has_capacity
    }

    /// Takes all responses that are queued on a watch stream.
    pub(crate) fn take_watch_responses(
        &mut self,
        ctx: &mut SimContext,
        stream: WatchStreamId,
    ) -> Vec<WatchReply> {
        let stream = self.streams.get_mut(&stream).expect("the client has not closed the stream");
        let mut responses = Vec::new();
        let mut cx = Context::from_waker(Waker::noop());
        while let Poll::Ready(Some(response)) = stream.poll_next(&mut cx) {
            responses.push(response);
        }
        self.schedule_threads(ctx);
        responses
    }

    pub(crate) fn close_watch(&mut self, stream: WatchStreamId) {
        self.streams.remove(&stream);
    }
}

/// Proposes a request with root's credentials.
fn propose(
    handle: &MemberHandle,
    request: pb::InternalRaftRequest,
) -> BoxFuture<mainstay_apply::ApplyReply> {
    let root = &auth::credentials(auth::ROOT);
    match request {
        pb::InternalRaftRequest { put: Some(put), .. } => {
            Box::pin(handle.propose_as(root, RequestField::Put, &put))
        }
        pb::InternalRaftRequest { delete_range: Some(delete), .. } => {
            Box::pin(handle.propose_as(root, RequestField::DeleteRange, &delete))
        }
        pb::InternalRaftRequest { txn: Some(txn), .. } => {
            Box::pin(handle.propose_as(root, RequestField::Txn, &txn))
        }
        pb::InternalRaftRequest { compaction: Some(compaction), .. } => {
            Box::pin(handle.propose_as(root, RequestField::Compaction, &compaction))
        }
        pb::InternalRaftRequest { lease_grant: Some(grant), .. } => {
            Box::pin(handle.propose_as(root, RequestField::LeaseGrant, &grant))
        }
        pb::InternalRaftRequest { lease_revoke: Some(revoke), .. } => {
            Box::pin(handle.propose_as(root, RequestField::LeaseRevoke, &revoke))
        }
        pb::InternalRaftRequest { alarm: Some(alarm), .. } => {
            Box::pin(handle.propose_as(root, RequestField::Alarm, &alarm))
        }
        pb::InternalRaftRequest { auth_user_add: Some(user), .. } => {
            Box::pin(handle.propose_as(root, RequestField::AuthUserAdd, &user))
        }
        pb::InternalRaftRequest { auth_role_add: Some(role), .. } => {
            Box::pin(handle.propose_as(root, RequestField::AuthRoleAdd, &role))
        }
        pb::InternalRaftRequest { auth_user_grant_role: Some(grant), .. } => {
            Box::pin(handle.propose_as(root, RequestField::AuthUserGrantRole, &grant))
        }
        pb::InternalRaftRequest { auth_role_grant_permission: Some(grant), .. } => {
            Box::pin(handle.propose_as(root, RequestField::AuthRoleGrantPermission, &grant))
        }
        pb::InternalRaftRequest { auth_enable: Some(enable), .. } => {
            Box::pin(handle.propose_as(root, RequestField::AuthEnable, &enable))
        }
        other => unreachable!("clients do not send {other:?}"),
    }
}

/// Renews a lease. Like the server, first waits for the applier if the user seems to lack access.
async fn renew_lease(handle: MemberHandle, lease: LeaseId) -> Result<ClientReply, RequestError> {
    if handle.auth_enabled()
        && handle.may_renew(&auth::credentials(auth::LEASE_HOLDER), lease) != Some(true)
    {
        handle.read_barrier().await?;
    }
    handle.lease_renew(lease).await.map(ClientReply::LeaseRenewed)
}

async fn read_range(
    handle: MemberHandle,
    request: pb::RangeRequest,
    serializable: bool,
) -> Result<ClientReply, RequestError> {
    if !serializable {
        handle.read_barrier().await?;
    }
    match handle.view().and_then(|view| view.range(&request)) {
        Ok(reply) => Ok(ClientReply::Range(Ok(reply))),
        Err(MvccError::Compacted) => Ok(ClientReply::Range(Err(ReadError::Compacted))),
        Err(MvccError::FutureRevision) => Ok(ClientReply::Range(Err(ReadError::FutureRevision))),
        Err(error) => Err(RequestError::Storage(error.to_string())),
    }
}
