//! The Lease service.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use mainstay_apply::quota;
use mainstay_audit::RequestSummary;
use mainstay_grpc::Status;
use mainstay_proto::{Message as _, etcdserverpb as pb};
use mainstay_types::limits::{STREAM_LEASES_MAX, STREAM_RENEWALS_WAITING_MAX};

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
            self.member().linearizable().await?;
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
        mut requests: impl RequestMessages,
        mut responses: impl ResponseSink,
    ) -> Result<(), Status> {
        let (session, renewed_here) = (RefCell::new(session), RefCell::new(BTreeSet::new()));
        // Slow renewals. No response waits for them, because a client counts a TTL from its
        // receipt.
        let mut overdue = FuturesUnordered::new();
        loop {
            let has_room = overdue.len() < STREAM_RENEWALS_WAITING_MAX;
            let request = tokio::select! {
                biased;
                () = poll_fn(|cx| session.borrow_mut().poll_changed(cx)) => {
                    self.recheck_renewals(&session, &renewed_here).await?;
                    continue;
                }
                Some(reply) = overdue.next() => {
                    responses.send(reply?).await;
                    continue;
                }
                request = poll_fn(|cx| requests.poll_next(cx)), if has_room => request,
            };
            let Some(request) = request else { break };
            let mut renewal = Box::pin(self.renew(&session, &renewed_here, decode(request?)?));
            if overdue.is_empty()
                && let Ok(reply) = tokio::time::timeout(RENEWAL_PATIENCE, &mut renewal).await
            {
                responses.send(reply?).await;
            } else {
                overdue.push(renewal);
            }
        }
        while let Some(reply) = overdue.next().await {
            responses.send(reply?).await;
        }
        Ok(())
    }

    /// Checks the leases of a stream again, after users or roles have changed.
    async fn recheck_renewals(
        &self,
        session: &RefCell<StreamAuth<M>>,
        renewed_here: &RefCell<BTreeSet<i64>>,
    ) -> Result<(), Status> {
        let caller = session.borrow().refresh_caller()?;
        // The check of a lease that is gone would wait for the applier, and hold up the stream.
        let exists = |lease: &i64| self.member().may_renew(caller.identity(), *lease).is_some();
        renewed_here.borrow_mut().retain(exists);
        let leases = renewed_here.borrow().clone();
        for lease in leases {
            authz::authorize_lease_renewal(self.member(), &caller, lease).await?;
        }
        Ok(())
    }

    /// Executes one request of a stream of renewals, and returns the encoded response.
    async fn renew(
        &self,
        session: &RefCell<StreamAuth<M>>,
        renewed_here: &RefCell<BTreeSet<i64>>,
        request: pb::LeaseKeepAliveRequest,
    ) -> Result<Bytes, Status> {
        let request = self.authorize_renewal(session, request).await?;
        if renewed_here.borrow().len() < STREAM_LEASES_MAX {
            renewed_here.borrow_mut().insert(request.id);
        }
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
