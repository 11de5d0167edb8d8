//! The Lease service.

use std::cell::RefCell;
use std::future::poll_fn;
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use mainstay_apply::quota;
use mainstay_audit::RequestSummary;
use mainstay_grpc::Status;
use mainstay_proto::{Message as _, etcdserverpb as pb};

use super::Services;
use super::codec::{decode, encode};
use crate::api::{RequestMessages, ResponseSink};
use crate::authz::{self, Authorized, Caller, LeaseAccess, StreamAuth};
use crate::member::MemberApi;
use crate::metrics::Kind;
use crate::services::forward_to_leader;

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

    /// Answers the requests of a stream of renewals in their order. For a lease that does not
    /// exist, the response has a TTL of 0.
    pub(super) async fn lease_keep_alive(
        &self,
        session: StreamAuth<M>,
        mut requests: impl RequestMessages,
        mut responses: impl ResponseSink,
    ) -> Result<(), Status> {
        let session = RefCell::new(session);
        // Each renewal is authorized by itself, so a change of rights need not end the stream.
        let until_user_lost = async {
            loop {
                poll_fn(|cx| session.borrow_mut().poll_changed(cx)).await;
                session.borrow().refresh_caller()?;
            }
        };
        let answering = async {
            while let Some(request) = poll_fn(|cx| requests.poll_next(cx)).await {
                responses.send(self.renew(&session, decode(request?)?).await?).await;
            }
            Ok(())
        };
        tokio::select! {
            biased;
            lost = until_user_lost => lost,
            ended = answering => ended,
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
