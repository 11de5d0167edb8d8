//! Authorization of long-lived streams, whose caller may lose its permissions.

use std::borrow::Cow;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use mainstay_apply::AuthError;
use mainstay_audit::{AuditLog, RequestSummary};
use mainstay_grpc::{Status, errors};
use mainstay_member_runtime::WatchClient;
use mainstay_proto::etcdserverpb as pb;

use super::auth_changes::AuthChanges;
use super::{Authorized, Caller, authorize_now, caller};
use crate::api::{Call, IntoStatus};
use crate::audit;
use crate::member::{MemberApi, WatchAuthorizer};

/// A stream with many requests, and its caller.
pub(crate) struct StreamAuth<M> {
    member: M,
    call: Box<Call>,
    caller: Caller,
    changes: AuthChanges,
    audit_log: Option<AuditLog>,
    client: Arc<str>,
}

impl<M: MemberApi> StreamAuth<M> {
    /// `caller` is the authenticated caller of `call`, and `client` its name in reports.
    pub(crate) fn new(
        member: M,
        call: Box<Call>,
        (caller, client): (Caller, Arc<str>),
        audit_log: Option<AuditLog>,
    ) -> StreamAuth<M> {
        let changes = AuthChanges::new(member.auth_changes());
        StreamAuth { member, call, caller, changes, audit_log, client }
    }

    /// Records one message of the stream in the audit log. `caller` is `None` if it could not be
    /// authenticated.
    pub(crate) fn record(
        &self,
        caller: Option<&Caller>,
        asked: impl FnOnce() -> RequestSummary,
        result: Result<(), &Status>,
    ) {
        if let Some(audit_log) = &self.audit_log {
            audit::record_message(audit_log, &self.call, caller, asked, result);
        }
    }

    /// Authenticates the next message with the credentials of the stream, as etcd does for each
    /// message.
    ///
    /// # Errors
    /// The token is no longer valid.
    pub(crate) fn caller(&self) -> Result<Caller, Status> {
        if !self.member.auth_enabled() {
            return Ok(Caller::anonymous());
        }
        caller::identify_now(&self.member, &self.call)
    }

    /// Authenticates the next renewal like [`StreamAuth::caller`]. A JWT from before a change of users
    /// or roles gets the current rights of its user, so that its lease outlives the change.
    ///
    /// # Errors
    /// The token is no longer valid, or its user has another password than when the stream began.
    pub(crate) fn renewing_caller(&self) -> Result<Caller, Status> {
        let caller = self.caller()?;
        if self.caller.may_outlive_revision() { self.refresh_caller() } else { Ok(caller) }
    }

    /// Returns the caller as of the current users and roles, for a request that is already being
    /// served.
    ///
    /// # Errors
    /// The user was deleted or has another password, or a caller without credentials meets
    /// authentication that was turned on.
    pub(crate) fn refresh_caller(&self) -> Result<Caller, Status> {
        self.caller.refresh_for_stream(&self.member)
    }

    /// Ready when users or roles have changed since the last call.
    pub(crate) fn poll_changed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.changes.poll(cx)
    }
}

impl<M: MemberApi> WatchAuthorizer for StreamAuth<M> {
    fn authorize(
        &mut self,
        create: pb::WatchCreateRequest,
    ) -> Result<Authorized<pb::WatchCreateRequest>, Cow<'static, str>> {
        let range =
            self.audit_log.is_some().then(|| (create.key.clone(), create.range_end.clone()));
        let caller = self.caller();
        let admitted = match &caller {
            Ok(caller) => authorize_now(&self.member, caller, create).map_err(|(status, _)| status),
            Err(status) => Err(status.clone()),
        };
        if let Some((key, range_end)) = range {
            let asked = || RequestSummary::of_range("watch", &key, &range_end);
            self.record(caller.as_ref().ok(), asked, admitted.as_ref().map(drop));
        }
        admitted.map_err(|status| cancel_reason(&status))
    }

    fn poll_changed(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Status>> {
        self.changes.poll(cx).map(|()| self.refresh_caller().map(drop))
    }

    fn recheck(&self, key: &Bytes, range_end: &Bytes) -> Result<(), Cow<'static, str>> {
        let caller = self.refresh_caller().map_err(|status| cancel_reason(&status))?;
        let key = key.clone();
        let range_end = range_end.clone();
        let range = pb::RangeRequest { key, range_end, ..Default::default() };
        let seen = authorize_now(&self.member, &caller, range);
        seen.map(drop).map_err(|(status, _)| cancel_reason(&status))
    }

    fn client(&self) -> Option<WatchClient> {
        Some(self.call.watch_client(Arc::clone(&self.client)))
    }
}

/// Returns the cancel reason of a watcher that is not permitted: etcd's client error as Go prints
/// it. Every other reason than etcd's three becomes `permission denied`.
pub(crate) fn cancel_reason(status: &Status) -> Cow<'static, str> {
    let named = [errors::INVALID_AUTH_TOKEN, errors::AUTH_OLD_REVISION, errors::USER_EMPTY];
    let known = named.into_iter().find(|known| known.status() == *status);
    let known = known.unwrap_or(errors::PERMISSION_DENIED);
    format!("rpc error: code = {:?} desc = {}", known.code, known.text).into()
}

/// Completes with an error when the caller of a stream loses its access.
pub(crate) async fn until_access_lost<M: MemberApi>(
    member: M,
    caller: Caller,
    may_still: impl Fn(&Caller) -> Result<(), AuthError>,
) -> Status {
    let mut changes = member.auth_changes();
    loop {
        if changes.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
        match caller.refresh_for_stream(&member) {
            Err(status) => return status,
            Ok(caller) => {
                // After a further change, the next round decides.
                if let Err(error) = may_still(&caller)
                    && error != AuthError::OldRevision
                {
                    return error.into_status();
                }
            }
        }
    }
}
