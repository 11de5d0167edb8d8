//! The Lease service.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use mainstay_apply::quota;
use mainstay_audit::RequestSummary;
use mainstay_grpc::Status;
use mainstay_proto::{Message as _, etcdserverpb as pb};
use mainstay_types::limits::STREAM_RENEWALS_WAITING_MAX;

use super::Services;
use super::codec::{decode, encode};
use crate::api::{RequestMessages, ResponseSink};
use crate::authz::{self, Authorized, Caller, LeaseAccess, StreamAuth};
use crate::member::MemberApi;
use crate::metrics::Kind;
use crate::services::forward_to_leader;

/// How long a stream waits for one renewal, to answer in order. A lease that is unknown to a
/// lagging applier must not let the other leases of its stream expire.
const RENEWAL_PATIENCE: Duration = Duration::from_millis(100);

impl<M: MemberApi> Services<M> {
    pub(super) async fn lease_grant(
        &self,
        caller: &Caller,
        request: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let start = Instant::now();
        let request: pb::LeaseGrantRequest = decode(request)?;
        self.check_quota(caller, &request, quota::lease_cost()).await?;
        let request = self.authorize(caller, request).await?;
        let reply = self.member().lease_grant(request).await;
        self.registry().requests.record(Kind::LeaseGrant, start, reply.is_ok());
        let mut reply = reply?;
        reply.header = self.complete_header(reply.header);
        encode(out, &reply)
    }

    pub(super) async fn lease_revoke(
        &self,
        caller: &Caller,
        request: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let start = Instant::now();
        let request: pb::LeaseRevokeRequest = decode(request)?;
        let request = self.authorize(caller, request).await?;
        let reply = self.member().lease_revoke(request).await;
        self.registry().requests.record(Kind::LeaseRevoke, start, reply.is_ok());
        let mut reply = reply?;
        reply.header = self.complete_header(reply.header);
        encode(out, &reply)
    }

    pub(super) async fn lease_time_to_live(
        &self,
        caller: &Caller,
        request: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let request: pb::LeaseTimeToLiveRequest = decode(request)?;
        // Without its keys, a lease reveals nothing about other users.
        let request = if request.keys {
            let asked = (request.id, LeaseAccess::ListKeys);
            authz::authorize_lease(self.member(), caller, asked, request).await?
        } else {
            authz::authorize_user(self.member(), caller, request)?
        };
        let mut reply = forward_to_leader::lease_times(self.member(), &request).await?;
        if request.keys {
            // The leader's keys may be newer than the users that this member knows.
            let caller = authz::confirm_read(self.member(), caller, false).await?;
            let request = authz::authorize_user(self.member(), &caller, *request)?;
            self.recheck(&request)?;
            authz::check_keys_readable(self.member(), request.identity(), &reply.keys)?;
        }
        reply.header = Some(self.header());
        encode(out, &reply)
    }

    pub(super) async fn lease_leases(
        &self,
        caller: &Caller,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let all = authz::authorize_all_leases(self.member(), caller).await?;
        let leases = self.member().leases(&all).await?;
        let leases = leases.into_iter().map(|id| pb::LeaseStatus { id }).collect();
        encode(out, &pb::LeaseLeasesResponse { header: Some(self.header()), leases })
    }

    /// Answers each request of a stream of renewals. For a lease that does not exist, the response
    /// has a TTL of 0.
    pub(super) async fn lease_keep_alive(
        &self,
        session: StreamAuth<M>,
        requests: impl RequestMessages,
        responses: impl ResponseSink,
    ) -> Result<(), Status> {
        let session = RefCell::new(session);
        // Each renewal is authorized by itself, so a change of rights need not end the stream.
        let until_user_lost = async {
            loop {
                poll_fn(|cx| session.borrow_mut().poll_changed(cx)).await;
                session.borrow().refresh_caller()?;
            }
        };
        let renew = async |request| self.renew(&session, decode(request)?).await;
        tokio::select! {
            biased;
            lost = until_user_lost => lost,
            ended = answer_renewals(requests, responses, renew) => ended,
        }
    }

    /// Executes one request of a stream of renewals, and returns the encoded response.
    async fn renew(
        &self,
        session: &RefCell<StreamAuth<M>>,
        request: pb::LeaseKeepAliveRequest,
    ) -> Result<Bytes, Status> {
        let request = self.authorize_renewal(session, request).await?;
        // The header is made before the renewal, so that its revision promises no newer state.
        let header = Some(self.header());
        let renewed = forward_to_leader::renew_lease(self.member(), &request).await?;
        if renewed.is_some() {
            self.member().stats().leases_renewed.inc();
        }
        let reply =
            pb::LeaseKeepAliveResponse { header, id: request.id, ttl: renewed.unwrap_or(0) };
        Ok(Bytes::from(reply.encode_to_vec()))
    }

    /// Authorizes one request of a stream of renewals.
    async fn authorize_renewal(
        &self,
        session: &RefCell<StreamAuth<M>>,
        request: pb::LeaseKeepAliveRequest,
    ) -> Result<Authorized<pb::LeaseKeepAliveRequest>, Status> {
        let id = request.id;
        let asked = || RequestSummary::of_lease(id);
        let caller = session.borrow().renewing_caller().inspect_err(|status| {
            session.borrow().record(None, asked, Err(status));
        })?;
        let leaders_keys = async {
            let question = Authorized::from_member(pb::LeaseTimeToLiveRequest { id, keys: true });
            Ok(Box::pin(forward_to_leader::lease_times(self.member(), &question)).await?.keys)
        };
        let permitted =
            authz::authorize_renewal(self.member(), &caller, request, leaders_keys).await;
        session.borrow().record(Some(&caller), asked, permitted.as_ref().map(drop));
        permitted
    }
}

/// Sends the result of `renew` for each request, in order unless a renewal is slow.
async fn answer_renewals(
    mut requests: impl RequestMessages,
    mut responses: impl ResponseSink,
    renew: impl AsyncFn(Bytes) -> Result<Bytes, Status>,
) -> Result<(), Status> {
    // Slow renewals. No response waits for them, because a client counts a TTL from its receipt.
    // They hold permits of the member, so they also go on while the client reads nothing.
    let mut overdue = FuturesUnordered::new();
    let (mut unsent, mut is_open) = (VecDeque::<Bytes>::new(), true);
    while is_open || !overdue.is_empty() || !unsent.is_empty() {
        let has_room = unsent.is_empty() && overdue.len() < STREAM_RENEWALS_WAITING_MAX;
        let next = unsent.front().cloned();
        let request = tokio::select! {
            biased;
            () = responses.send(next.clone().unwrap_or_default()), if next.is_some() => {
                unsent.pop_front();
                continue;
            }
            Some(reply) = overdue.next() => {
                unsent.push_back(reply?);
                continue;
            }
            request = poll_fn(|cx| requests.poll_next(cx)), if is_open && has_room => request,
        };
        is_open = request.is_some();
        let Some(request) = request else { continue };
        let mut renewal = Box::pin(renew(request?));
        if overdue.is_empty()
            && let Ok(reply) = tokio::time::timeout(RENEWAL_PATIENCE, &mut renewal).await
        {
            responses.send(reply?).await;
        } else {
            overdue.push(renewal);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll};

    use tokio::sync::{Barrier, Semaphore};

    use super::*;

    struct Requests(usize);

    impl RequestMessages for Requests {
        fn poll_next(&mut self, _: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
            let Some(left) = self.0.checked_sub(1) else { return Poll::Pending };
            self.0 = left;
            Poll::Ready(Some(Ok(Bytes::new())))
        }
    }

    struct Unread;

    impl ResponseSink for Unread {
        async fn send_parts(&mut self, _: Bytes, _: mainstay_watch::Tail) {
            std::future::pending().await
        }
    }

    #[tokio::test]
    async fn slow_renewals_end_while_the_client_reads_nothing() {
        let (all_begun, ended) = (Barrier::new(5), Semaphore::new(0));
        let renew = async |request| {
            all_begun.wait().await;
            ended.add_permits(1);
            Ok(request)
        };
        tokio::select! {
            result = answer_renewals(Requests(5), Unread, renew) => panic!("{result:?}"),
            all = tokio::time::timeout(mainstay_testing::TIMEOUT, ended.acquire_many(5)) => drop(all.unwrap()),
        }
    }
}
