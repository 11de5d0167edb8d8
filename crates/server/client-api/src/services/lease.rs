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
use crate::metrics::RequestKind;
use crate::services::forward_to_leader;

impl Services {
    pub(super) async fn lease_grant(
        &self,
        caller: &Caller,
        request: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let start = Instant::now();
        let request: pb::LeaseGrantRequest = decode(request)?;
        self.check_quota(caller, &request, quota::lease_cost_bytes()).await?;
        let request = self.authorize(caller, request).await?;

        let result = self.member().lease_grant(request).await;
        self.registry().requests.record(RequestKind::LeaseGrant, start, result.is_ok());

        let mut response = result?;
        response.header = self.complete_header(response.header);
        encode(out, &response)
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

        let result = self.member().lease_revoke(request).await;
        self.registry().requests.record(RequestKind::LeaseRevoke, start, result.is_ok());

        let mut response = result?;
        response.header = self.complete_header(response.header);
        encode(out, &response)
    }

    pub(super) async fn lease_time_to_live(
        &self,
        caller: &Caller,
        request: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let request: pb::LeaseTimeToLiveRequest = decode(request)?;
        // Any user may read the TTL. Only the list of attached keys reveals other users' data.
        let request = if request.keys {
            authz::authorize_lease(
                self.member(),
                caller,
                request.id,
                LeaseAccess::ListKeys,
                request,
            )
            .await?
        } else {
            authz::authorize_user(self.member(), caller, request)?
        };

        let mut response = forward_to_leader::lease_time_to_live(self.member(), &request).await?;
        if request.keys {
            // The keys from the leader may be newer than this member's users and roles, so catch up
            // and check the permissions again.
            let caller = authz::confirm_read(self.member(), caller, false).await?;
            let request = authz::authorize_user(self.member(), &caller, *request)?;
            self.member().recheck(&request)?;
            authz::check_keys_readable(self.member(), request.identity(), &response.keys)?;
        }

        response.header = Some(self.header());
        encode(out, &response)
    }

    pub(super) async fn lease_leases(
        &self,
        caller: &Caller,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let request = authz::authorize_all_leases(self.member(), caller).await?;
        let lease_ids = self.member().leases(&request).await?;
        let leases = lease_ids.into_iter().map(|id| pb::LeaseStatus { id }).collect();
        encode(out, &pb::LeaseLeasesResponse { header: Some(self.header()), leases })
    }

    /// Serves a keep-alive stream, responding to its requests in order. The response for a
    /// nonexistent lease has a TTL of 0.
    pub(super) async fn lease_keep_alive(
        &self,
        stream_auth: StreamAuth,
        mut requests: impl RequestMessages,
        mut responses: impl ResponseSink,
    ) -> Result<(), Status> {
        let stream_auth = RefCell::new(stream_auth);

        // Each renewal is authorized separately, so a permission change need not close the stream.
        let wait_for_invalid_credential = async {
            loop {
                poll_fn(|cx| stream_auth.borrow_mut().poll_changed(cx)).await;
                stream_auth.borrow().refresh_caller()?;
            }
        };
        let serve_renewals = async {
            while let Some(request) = poll_fn(|cx| requests.poll_next(cx)).await {
                let response = self.serve_renewal(&stream_auth, decode(request?)?).await?;
                responses.send(response).await;
            }
            Ok(())
        };

        tokio::select! {
            biased;
            result = wait_for_invalid_credential => result,
            result = serve_renewals => result,
        }
    }

    /// Executes one keep-alive request and returns the encoded response.
    async fn serve_renewal(
        &self,
        stream_auth: &RefCell<StreamAuth>,
        request: pb::LeaseKeepAliveRequest,
    ) -> Result<Bytes, Status> {
        let request = self.authorize_renewal(stream_auth, request).await?;

        // Build the header before the renewal. A header built afterwards could report a revision at
        // which the lease is already revoked.
        let header = Some(self.header());
        let ttl = forward_to_leader::renew_lease(self.member(), &request).await?;
        if ttl.is_some() {
            self.member().stats().leases_renewed.inc();
        }

        let response = pb::LeaseKeepAliveResponse { header, id: request.id, ttl: ttl.unwrap_or(0) };
        Ok(Bytes::from(response.encode_to_vec()))
    }

    /// Authorizes one keep-alive request and records it in the audit log.
    async fn authorize_renewal(
        &self,
        stream_auth: &RefCell<StreamAuth>,
        request: pb::LeaseKeepAliveRequest,
    ) -> Result<Authorized<pb::LeaseKeepAliveRequest>, Status> {
        let id = request.id;
        let summarize = || RequestSummary::for_lease(id);
        let caller = stream_auth.borrow().authenticate_renewal().inspect_err(|status| {
            stream_auth.borrow().audit_message(None, summarize, Err(status));
        })?;

        let keys_from_leader = async {
            let ttl_request =
                Authorized::from_member(pb::LeaseTimeToLiveRequest { id, keys: true });
            Ok(Box::pin(forward_to_leader::lease_time_to_live(self.member(), &ttl_request))
                .await?
                .keys)
        };
        let result = authz::authorize_renewal_with_leader_fallback(
            self.member(),
            &caller,
            request,
            keys_from_leader,
        )
        .await;
        stream_auth.borrow().audit_message(Some(&caller), summarize, result.as_ref().map(drop));
        result
    }
}
