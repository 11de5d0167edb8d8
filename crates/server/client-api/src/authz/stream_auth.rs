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
use crate::api::{IntoStatus, RpcCall};
use crate::audit;
use crate::local_member::LocalMember;

/// Authorizes the watchers of one stream.
pub(crate) trait WatchAuthorizer: 'static {
    /// Checks whether a watcher may be created.
    ///
    /// # Errors
    /// Returns the cancel reason for the client if access is denied.
    fn authorize(
        &mut self,
        create: pb::WatchCreateRequest,
    ) -> Result<Authorized<pb::WatchCreateRequest>, Cow<'static, str>>;

    /// Returns `Ready` when users or roles have changed, after which every watcher must be checked
    /// again. An error closes the stream.
    fn poll_changed(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Status>>;

    /// Checks whether an existing watcher may still see its range.
    ///
    /// # Errors
    /// Returns the cancel reason for the client if access is denied.
    fn recheck(&self, key: &Bytes, range_end: &Bytes) -> Result<(), Cow<'static, str>>;

    /// Returns the name and memory budget of the stream's client.
    fn client(&self) -> WatchClient;
}

/// Authentication state of a Watch or LeaseKeepAlive stream, which carries many requests.
pub(crate) struct StreamAuth {
    member: LocalMember,
    call: Box<RpcCall>,
    caller: Caller,
    changes: AuthChanges,
    audit_log: Option<AuditLog>,
    client_name: Arc<str>,
}

impl StreamAuth {
    /// Creates the state for an authenticated call. `client_name` is used in Insight reports.
    pub(crate) fn new(
        member: LocalMember,
        call: Box<RpcCall>,
        caller: Caller,
        client_name: Arc<str>,
        audit_log: Option<AuditLog>,
    ) -> StreamAuth {
        let changes = AuthChanges::new(member.auth_changes());
        StreamAuth { member, call, caller, changes, audit_log, client_name }
    }

    /// Records one message of the stream in the audit log. `caller` is `None` if it could not be
    /// authenticated.
    pub(crate) fn audit_message(
        &self,
        caller: Option<&Caller>,
        summarize: impl FnOnce() -> RequestSummary,
        result: Result<(), &Status>,
    ) {
        if let Some(audit_log) = &self.audit_log {
            audit::record_message(audit_log, &self.call, caller, summarize, result);
        }
    }

    /// Authenticates the next message with the credentials of the stream, as etcd does for each
    /// message.
    ///
    /// # Errors
    /// Fails if the token is no longer valid.
    pub(crate) fn authenticate_message(&self) -> Result<Caller, Status> {
        if !self.member.auth_enabled() {
            return Ok(Caller::anonymous());
        }
        caller::identify_now(&self.member, &self.call)
    }

    /// Authenticates the next lease renewal. A JWT issued before a change to users or roles gets
    /// its user's current permissions, so that the change does not make the lease expire.
    ///
    /// # Errors
    /// Fails if the token is no longer valid, or the password changed since the stream opened.
    pub(crate) fn authenticate_renewal(&self) -> Result<Caller, Status> {
        let caller = self.authenticate_message()?;
        if self.caller.survives_auth_changes() { self.refresh_caller() } else { Ok(caller) }
    }

    /// Checks the caller against the current users and roles, and returns the updated caller. Used
    /// for a request that is already being served.
    ///
    /// # Errors
    /// Fails if the user was deleted or changed its password, or if the caller is anonymous and
    /// authentication has since been enabled.
    pub(crate) fn refresh_caller(&self) -> Result<Caller, Status> {
        self.caller.refresh_for_stream(&self.member)
    }

    /// Returns `Ready` if users or roles have changed since the last call.
    pub(crate) fn poll_changed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.changes.poll(cx)
    }
}

impl WatchAuthorizer for StreamAuth {
    fn authorize(
        &mut self,
        create: pb::WatchCreateRequest,
    ) -> Result<Authorized<pb::WatchCreateRequest>, Cow<'static, str>> {
        let audited_range =
            self.audit_log.is_some().then(|| (create.key.clone(), create.range_end.clone()));

        let caller = self.authenticate_message();
        let result = match &caller {
            Ok(caller) => authorize_now(&self.member, caller, create).map_err(|(status, _)| status),
            Err(status) => Err(status.clone()),
        };

        if let Some((key, range_end)) = audited_range {
            let summarize = || RequestSummary::for_range("watch", &key, &range_end);
            self.audit_message(caller.as_ref().ok(), summarize, result.as_ref().map(drop));
        }
        result.map_err(|status| cancel_reason(&status))
    }

    fn poll_changed(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Status>> {
        self.changes.poll(cx).map(|()| self.refresh_caller().map(drop))
    }

    fn recheck(&self, key: &Bytes, range_end: &Bytes) -> Result<(), Cow<'static, str>> {
        let caller = self.refresh_caller().map_err(|status| cancel_reason(&status))?;
        let key = key.clone();
        let range_end = range_end.clone();
        let range = pb::RangeRequest { key, range_end, ..Default::default() };
        authorize_now(&self.member, &caller, range)
            .map(drop)
            .map_err(|(status, _)| cancel_reason(&status))
    }

    fn client(&self) -> WatchClient {
        self.call.watch_client(Arc::clone(&self.client_name))
    }
}

/// Formats the cancel reason of an unauthorized watcher the way Go prints a gRPC error. As in etcd,
/// three errors are passed through, and all others become `permission denied`.
pub(crate) fn cancel_reason(status: &Status) -> Cow<'static, str> {
    let error = [errors::INVALID_AUTH_TOKEN, errors::AUTH_OLD_REVISION, errors::USER_EMPTY]
        .into_iter()
        .find(|error| error.status() == *status)
        .unwrap_or(errors::PERMISSION_DENIED);
    format!("rpc error: code = {:?} desc = {}", error.code, error.message).into()
}

/// Waits until an auth change revokes the caller's access, and returns the resulting error.
pub(crate) async fn wait_for_access_loss(
    member: LocalMember,
    caller: Caller,
    check_access: impl Fn(&Caller) -> Result<(), AuthError>,
) -> Status {
    let mut changes = member.auth_changes();
    loop {
        if changes.changed().await.is_err() {
            std::future::pending::<()>().await;
        }

        match caller.refresh_for_stream(&member) {
            Err(status) => return status,
            Ok(caller) => {
                // `OldRevision` means that auth changed again, which the next iteration handles.
                if let Err(error) = check_access(&caller)
                    && error != AuthError::OldRevision
                {
                    return error.into_status();
                }
            }
        }
    }
}
