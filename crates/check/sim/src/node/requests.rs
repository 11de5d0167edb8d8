//! Runs the requests of clients through the member's real `Handle`, as the tasks of a shard.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use mainstay_env::{Clock as _, Rng as _};
use mainstay_member_runtime::{Handle, RequestError, RequestField, WatchCommand};
use mainstay_mvcc::MvccError;
use mainstay_proto::{etcdserverpb as pb, membershippb};
use mainstay_types::{LeaseId, MemberId};
use mainstay_watch::{Create, Response, StreamId};

use super::{NodeEnd, NodeEvent, RunningNode};
use crate::auth;
use crate::ctx::Ctx;
use crate::ops::{OpId, Operation, ReadError, Reply, Request};
use crate::plan::{MS, SECOND, Time};

/// Time after which a task is dropped. The timers of tokio never expire here.
const TASK_TIMEOUT: Time = 8 * SECOND;
/// Probability that the client of a write gives up sooner: one in this number.
const IMPATIENT_ONE_IN: u64 = 8;

pub(super) type BoxFuture<T> = Pin<Box<dyn Future<Output = Result<T, RequestError>>>>;

/// A request that waits for the member.
pub(super) struct Task {
    /// The operation that gets the reply, if a client waits.
    op: Option<OpId>,
    future: BoxFuture<Reply>,
    expires: Time,
    /// Id of the newest proposal of the task.
    proposal: Option<u64>,
    is_renewal: bool,
}

/// Whether any task of a node was woken.
#[derive(Default)]
pub(super) struct WokenFlag(AtomicBool);

impl Wake for WokenFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl RunningNode {
    pub(super) fn request(&mut self, ctx: &mut Ctx, request: Request) -> Result<(), NodeEnd> {
        let Request { op, operation, forwarded } = request;
        let handle = self.handle().clone();
        let is_renewal = matches!(operation, Operation::KeepAlive(_));
        let is_write = matches!(operation, Operation::Propose(_) | Operation::Change(_));
        let future: BoxFuture<Reply> = match operation {
            Operation::Propose(request) => {
                Box::pin(async move { Ok(Reply::Applied(Ok(propose(&handle, *request).await?))) })
            }
            Operation::Change(change) => Box::pin(async move {
                let members = handle.change_membership(&change).await?;
                Ok(Reply::Applied(Ok(mainstay_apply::Reply::Members(members))))
            }),
            Operation::Range { request, serializable } => {
                Box::pin(range(handle, request, serializable))
            }
            Operation::KeepAlive(_) if !forwarded && !self.service.accepts_clients() => {
                ctx.reply(op, self.id, Reply::Refused);
                return Ok(());
            }
            Operation::KeepAlive(lease) if handle.leads() => {
                // The next leader may count from a checkpoint until the renewal is answered.
                if ctx.checkers.raft.is_newest_term(self.status.term) && !ctx.plan.checkpoints {
                    ctx.checkers.leases.reached_leader(lease, ctx.now());
                }
                ctx.stats.add("renewals by a user who is not root", handle.auth_enabled().into());
                Box::pin(renew(handle, LeaseId(lease)))
            }
            Operation::KeepAlive(lease) => {
                self.forward_renewal(ctx, op, lease, forwarded);
                return Ok(());
            }
        };
        let is_impatient = is_write && ctx.faults && ctx.rng.one_in(IMPATIENT_ONE_IN);
        let timeout = if is_impatient { MS + ctx.rng.below(2 * SECOND) } else { TASK_TIMEOUT };
        let expires = ctx.now() + timeout;
        self.spawn(ctx, Task { op: Some(op), future, expires, proposal: None, is_renewal });
        self.poll_tasks(ctx)?;
        if ctx.rng.one_in(2) {
            self.member.run_on_shard();
        }
        Ok(())
    }

    /// Forwards a renewal to the leader, because only the leader counts leases down.
    fn forward_renewal(&self, ctx: &mut Ctx, op: OpId, lease: i64, forwarded: bool) {
        match self.status.leader {
            Some(leader) if !forwarded && !ctx.net.is_cut(self.id, leader) => {
                let what = Operation::KeepAlive(lease);
                let request =
                    NodeEvent::Request(Box::new(Request { op, operation: what, forwarded: true }));
                let delay = MS + ctx.rng.below(ctx.plan.delay);
                ctx.at_node(delay, leader, 0, request);
            }
            _ => ctx.reply(op, self.id, Reply::Refused),
        }
    }

    pub(super) fn transfer(&mut self, ctx: &mut Ctx, to: MemberId) {
        let handle = self.handle().clone();
        let moving = async move { handle.move_leader(to).await.map(|()| Reply::Refused) };
        let future = Box::pin(moving);
        let expires = ctx.now() + TASK_TIMEOUT;
        self.spawn(ctx, Task { op: None, future, expires, proposal: None, is_renewal: false });
    }

    /// Gives a new cluster its version, which the real monitor gets by asking the other members.
    pub(super) fn set_version(&mut self, ctx: &mut Ctx) {
        if self.handle().membership().version().is_some() {
            return;
        }
        self.after(ctx, SECOND, NodeEvent::SetVersion);
        if self.handle().leads() {
            let ver = if ctx.plan.is_version_3_5 { "3.5.0" } else { "3.7.0" }.into();
            let request = membershippb::ClusterVersionSetRequest { ver };
            drop(self.handle().propose(RequestField::ClusterVersionSet, &request));
        }
    }

    fn spawn(&mut self, ctx: &mut Ctx, task: Task) {
        self.after(ctx, task.expires - ctx.now(), NodeEvent::Deadline);
        self.tasks.push(task);
        self.woken.0.store(true, Ordering::Relaxed);
    }

    /// Drops the tasks whose clients have given up, as a server does.
    pub(super) fn drop_expired_tasks(&mut self, ctx: &Ctx) {
        let now = ctx.now();
        for task in self.tasks.extract_if(.., |task| task.expires <= now) {
            if let Some(id) = task.proposal {
                self.proposals.abandon(id, self.clock.now());
            }
        }
    }

    /// Polls the tasks if one was woken, and sends the replies.
    pub(super) fn poll_tasks(&mut self, ctx: &mut Ctx) -> Result<(), NodeEnd> {
        if !self.woken.0.swap(false, Ordering::Relaxed) {
            return Ok(());
        }
        let waker = Waker::from(Arc::clone(&self.woken));
        for mut task in std::mem::take(&mut self.tasks) {
            let before = (self.member.last_request_id(), self.handle().proposals_pending());
            let polled = task.future.as_mut().poll(&mut Context::from_waker(&waker));
            let id = self.member.last_request_id();
            // A renewal may clear a checkpoint, and be refused all the same.
            if id != before.0 && !task.is_renewal {
                task.proposal = Some(id);
            }
            // A proposal is queued at once, or when the window has room.
            let is_queued = polled.is_pending() && self.handle().proposals_pending() > before.1;
            if let (Some(op), Some(id)) = (task.op, task.proposal) {
                ctx.checkers.request_ids.insert(op, id);
                if is_queued {
                    self.proposals.queued.insert(id);
                } else if id != before.0 && polled.is_pending() {
                    ctx.stats.count("proposals that waited for the window");
                }
            }
            match (polled, task.op) {
                (Poll::Pending, _) => self.tasks.push(task),
                (Poll::Ready(result), Some(op)) => self.reply(ctx, op, result)?,
                (Poll::Ready(_), None) => {}
            }
        }
        Ok(())
    }

    fn reply(
        &self,
        ctx: &mut Ctx,
        op: OpId,
        result: Result<Reply, RequestError>,
    ) -> Result<(), NodeEnd> {
        let reply = match result {
            Ok(reply) => reply,
            Err(RequestError::Apply(error)) => Reply::Applied(Err(error)),
            Err(RequestError::LeaseNotFound) => Reply::LeaseNotFound,
            Err(RequestError::TooManyRequests | RequestError::NoLeader) => {
                ctx.checkers.record_refused(op);
                Reply::Refused
            }
            Err(RequestError::Storage(_)) if self.may_be_damaged => Reply::Refused,
            Err(error) => return Err(NodeEnd::disk(error)),
        };
        ctx.reply(op, self.id, reply);
        Ok(())
    }

    /// Opens a stream with one watch.
    pub(crate) fn watch(&mut self, ctx: &mut Ctx, create: Create) -> StreamId {
        let id = StreamId(ctx.next_id());
        let stream = self.handle().watch_stream(None);
        stream.send(WatchCommand::Create(create));
        self.streams.insert(id, stream);
        self.schedule_threads(ctx);
        id
    }

    /// Requests progress for a stream. Returns `false` if too many of its requests wait.
    pub(crate) fn watch_progress(&mut self, ctx: &mut Ctx, stream: StreamId) -> bool {
        let stream = &self.streams[&stream];
        let has_room = stream.poll_ready(&mut Context::from_waker(Waker::noop())).is_ready();
        if has_room {
            stream.send(WatchCommand::Progress);
            self.schedule_threads(ctx);
        }
        has_room
    }

    /// Returns the responses that wait for a client.
    pub(crate) fn watch_take(&mut self, ctx: &mut Ctx, stream: StreamId) -> Vec<Response> {
        let stream = self.streams.get_mut(&stream).expect("the client has not closed the stream");
        let mut taken = Vec::new();
        let mut cx = Context::from_waker(Waker::noop());
        while let Poll::Ready(Some(response)) = stream.poll_next(&mut cx) {
            taken.push(response);
        }
        self.schedule_threads(ctx);
        taken
    }

    /// Closes a stream.
    pub(crate) fn watch_close(&mut self, stream: StreamId) {
        self.streams.remove(&stream);
    }
}

fn propose(handle: &Handle, request: pb::InternalRaftRequest) -> BoxFuture<mainstay_apply::Reply> {
    use RequestField as F;
    use pb::InternalRaftRequest as R;
    let root = &auth::user(auth::ROOT);
    match request {
        R { put: Some(r), .. } => Box::pin(handle.propose_as(root, F::Put, &r)),
        R { delete_range: Some(r), .. } => Box::pin(handle.propose_as(root, F::DeleteRange, &r)),
        R { txn: Some(r), .. } => Box::pin(handle.propose_as(root, F::Txn, &r)),
        R { compaction: Some(r), .. } => Box::pin(handle.propose_as(root, F::Compaction, &r)),
        R { lease_grant: Some(r), .. } => Box::pin(handle.propose_as(root, F::LeaseGrant, &r)),
        R { lease_revoke: Some(r), .. } => Box::pin(handle.propose_as(root, F::LeaseRevoke, &r)),
        R { alarm: Some(r), .. } => Box::pin(handle.propose_as(root, F::Alarm, &r)),
        R { auth_user_add: Some(r), .. } => Box::pin(handle.propose_as(root, F::AuthUserAdd, &r)),
        R { auth_role_add: Some(r), .. } => Box::pin(handle.propose_as(root, F::AuthRoleAdd, &r)),
        R { auth_user_grant_role: Some(r), .. } => {
            Box::pin(handle.propose_as(root, F::AuthUserGrantRole, &r))
        }
        R { auth_role_grant_permission: Some(r), .. } => {
            Box::pin(handle.propose_as(root, F::AuthRoleGrantPermission, &r))
        }
        R { auth_enable: Some(r), .. } => Box::pin(handle.propose_as(root, F::AuthEnable, &r)),
        other => unreachable!("clients do not send {other:?}"),
    }
}

/// Renews a lease as the server does, which catches up before it refuses a user.
async fn renew(handle: Handle, lease: LeaseId) -> Result<Reply, RequestError> {
    if handle.auth_enabled() && handle.may_renew(&auth::user(auth::HOLDER), lease) != Some(true) {
        handle.linearizable().await?;
    }
    handle.lease_renew(lease).await.map(Reply::Alive)
}

async fn range(
    handle: Handle,
    request: pb::RangeRequest,
    serializable: bool,
) -> Result<Reply, RequestError> {
    if !serializable {
        handle.linearizable().await?;
    }
    match handle.view().range(&request) {
        Ok(found) => Ok(Reply::Range(Ok(found))),
        Err(MvccError::Compacted) => Ok(Reply::Range(Err(ReadError::Compacted))),
        Err(MvccError::FutureRevision) => Ok(Reply::Range(Err(ReadError::Future))),
        Err(error) => Err(RequestError::Storage(error.to_string())),
    }
}
