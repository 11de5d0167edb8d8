//! Moves a watch stream away from a member whose disk or applier has stalled.
//!
//! Such a member has no events to send, although the cluster keeps changing. It first tells the
//! client its revision, as if the client had requested progress, and then closes the stream. Without
//! that revision, the watcher of a quiet key would resume from its last event, which may have been
//! compacted.
//!
//! The streams of a member without a leader are left alone. Those that require a leader are closed
//! as in etcd, and would be rejected for good if they were reopened on this member.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use mainstay_grpc::{Status, failover};
use mainstay_member_runtime::Unavailability;
use mainstay_proto::{Message as _, etcdserverpb as pb};
use pb::watch_request::RequestUnion;
use tokio::sync::watch;

use crate::api::RequestMessages;
use crate::local_member::LocalMember;

/// How long a stream stays open on a stalled member. This lets the progress notification out, and
/// paces a client that has no other endpoint.
const CLOSE_DELAY: Duration = Duration::from_millis(250);

type UnavailabilityReceiver = watch::Receiver<Option<Unavailability>>;
type Wait = Pin<Box<dyn Future<Output = ()>>>;

/// The requests of a watch stream, followed by a progress request and an error if the member stalls.
pub(super) struct FailoverRequests<R> {
    requests: R,
    unavailability: UnavailabilityReceiver,
    phase: FailoverPhase,
}

enum FailoverPhase {
    /// The client is not known to resume its watchers.
    Disabled,
    WaitingForStall(Wait),
    Closing(Wait),
}

impl<R> FailoverRequests<R> {
    pub(super) fn new(
        requests: R,
        member: &LocalMember,
        can_fail_over: bool,
    ) -> FailoverRequests<R> {
        let unavailability = member.unavailability();
        let phase =
            if can_fail_over { wait_for_stall(&unavailability) } else { FailoverPhase::Disabled };
        FailoverRequests { requests, unavailability, phase }
    }
}

impl<R: RequestMessages> RequestMessages for FailoverRequests<R> {
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        if let FailoverPhase::Closing(delay) = &mut self.phase
            && delay.as_mut().poll(cx).is_ready()
        {
            self.phase = wait_for_stall(&self.unavailability);
            if is_stall(&self.unavailability.borrow()) {
                return Poll::Ready(Some(Err(failover::watch_closed_status())));
            }
        }

        if let FailoverPhase::WaitingForStall(stall) = &mut self.phase
            && stall.as_mut().poll(cx).is_ready()
        {
            self.phase = FailoverPhase::Closing(Box::pin(tokio::time::sleep(CLOSE_DELAY)));
            let request_union = Some(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
            return Poll::Ready(Some(Ok(pb::WatchRequest { request_union }
                .encode_to_vec()
                .into())));
        }
        self.requests.poll_next(cx)
    }
}

fn wait_for_stall(unavailability: &UnavailabilityReceiver) -> FailoverPhase {
    let mut unavailability = unavailability.clone();
    FailoverPhase::WaitingForStall(Box::pin(async move {
        if unavailability.wait_for(is_stall).await.is_err() {
            // The member has stopped, which closes the stream anyway.
            std::future::pending().await
        }
    }))
}

fn is_stall(unavailability: &Option<Unavailability>) -> bool {
    matches!(unavailability, Some(Unavailability::Disk | Unavailability::Applier))
}
