//! The `lock` and `elect` commands. Like the Go client's `concurrency` package, they are built on
//! keys, leases and watches.
//!
//! Each contender creates the key `NAME/LEASE`, and the oldest key wins. The Lock and Election
//! services are not used, because proxies do not apply their namespace to them.

use std::cell::Cell;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use bytes::Bytes;
use mainstay_cli::etcdctl::{ElectArgs, LockArgs};
use mainstay_cli::quote::quote;
use mainstay_client::Client;
use mainstay_env_os::{StopSignals, spawn_child};
use mainstay_proto::{etcdserverpb as pb, mvccpb};
use mainstay_types::prefix_end;
use mvccpb::event::EventType;
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request;
use pb::response_op::Response;
use tokio::time::Instant;
use tokio_stream::StreamExt as _;

use crate::error::EtcdctlError;
use crate::lease;
use crate::output::print_error;
use crate::session::Session;
use crate::watch::{cancel_reason, detect_stale_token};

/// The default lease TTL, as in the Go client.
const DEFAULT_TTL_SECS: i64 = 60;

pub(crate) async fn run_lock(session: &Session, args: &LockArgs) -> Result<(), EtcdctlError> {
    let Some((name, command)) = args.args.split_first() else {
        return Err(EtcdctlError::bad_args(
            "lock takes a lock name argument and an optional command to execute",
        ));
    };

    let mut stop_signals =
        StopSignals::listen().map_err(|error| EtcdctlError::general(error.to_string()))?;
    let ttl_secs = if args.ttl > 0 { args.ttl } else { DEFAULT_TTL_SECS };
    let queue = ContenderQueue::new(session, name).await?;
    let is_command_running = Cell::new(false);

    with_lease(&queue, ttl_secs, "session expired", &is_command_running, async |lease_id| {
        let lock_response = tokio::select! {
            result = queue.acquire(lease_id, Bytes::new()) => result?,
            _ = stop_signals.recv() => return Err(EtcdctlError::general("context canceled")),
        };

        if let Some((program, program_args)) = command.split_first() {
            is_command_running.set(true);
            return run_command_under_lock(program, program_args, &lock_response).await;
        }

        session.printer.print_get(&lock_response)?;
        stop_signals.recv().await;
        Ok(())
    })
    .await
}

pub(crate) async fn run_elect(session: &Session, args: &ElectArgs) -> Result<(), EtcdctlError> {
    let (name, proposal) = match (args.args.as_slice(), args.listen) {
        ([name], true) => (name, None),
        ([name, proposal], false) => (name, Some(Bytes::copy_from_slice(proposal.as_bytes()))),
        ([_], _) => return Err(EtcdctlError::bad_args("no proposal argument but -l not set")),
        ([_, _], _) => return Err(EtcdctlError::bad_args("proposal given but -l is set")),
        _ => {
            return Err(EtcdctlError::bad_args(
                "elect takes one election name argument and an optional proposal argument",
            ));
        }
    };

    let mut stop_signals =
        StopSignals::listen().map_err(|error| EtcdctlError::general(error.to_string()))?;
    let queue = ContenderQueue::new(session, name).await?;
    let Some(proposal) = proposal else {
        return tokio::select! {
            result = queue.observe_leaders() => result,
            _ = stop_signals.recv() => Ok(()),
        };
    };

    with_lease(
        &queue,
        DEFAULT_TTL_SECS,
        "elect: session expired",
        &Cell::new(false),
        async |lease_id| {
            let leader_response = tokio::select! {
                result = queue.acquire(lease_id, proposal) => result?,
                _ = stop_signals.recv() => return Err(EtcdctlError::general("context canceled")),
            };

            session.printer.print_get(&leader_response)?;
            stop_signals.recv().await;
            Ok(())
        },
    )
    .await
}

/// The keys of all contenders for one lock or election, in the order of their creation.
struct ContenderQueue<'a> {
    session: &'a Session,
    client: Client,
    /// A range request that returns the oldest key, which belongs to the current holder.
    oldest_key_request: pb::RangeRequest,
}

impl<'a> ContenderQueue<'a> {
    async fn new(session: &'a Session, name: &OsStr) -> Result<ContenderQueue<'a>, EtcdctlError> {
        let prefix = Bytes::from([name.as_bytes(), b"/"].concat());
        let oldest_key_request = pb::RangeRequest {
            range_end: prefix_end(&prefix),
            key: prefix,
            limit: 1,
            sort_target: SortTarget::Create.into(),
            sort_order: SortOrder::Ascend.into(),
            ..Default::default()
        };
        Ok(ContenderQueue {
            session,
            client: session.connect_to_cluster().await?,
            oldest_key_request,
        })
    }

    /// Creates this contender's key, waits until all older keys are deleted, and returns a range
    /// response that contains the key.
    async fn acquire(
        &self,
        lease_id: i64,
        value: Bytes,
    ) -> Result<pb::RangeResponse, EtcdctlError> {
        let prefix = &self.oldest_key_request.key;
        let key = Bytes::from([prefix, format!("{lease_id:x}").as_bytes()].concat());
        let own_key_request =
            Request::RequestRange(pb::RangeRequest { key: key.clone(), ..Default::default() });
        let key_absent_compare = pb::Compare {
            key: key.clone(),
            target: pb::compare::CompareTarget::Create.into(),
            target_union: Some(pb::compare::TargetUnion::CreateRevision(0)),
            ..Default::default()
        };
        let put_request = Request::RequestPut(pb::PutRequest {
            key,
            value,
            lease: lease_id,
            ..Default::default()
        });
        let expired_error = || EtcdctlError::general("mutex: session is expired");
        let [create_response] =
            self.run_txn(vec![key_absent_compare], &[put_request, own_key_request.clone()]).await?;
        let create_revision =
            create_response.kvs.first().ok_or_else(expired_error)?.create_revision;

        let predecessor_request = Request::RequestRange(pb::RangeRequest {
            sort_order: SortOrder::Descend.into(),
            max_create_revision: create_revision - 1,
            ..self.oldest_key_request.clone()
        });
        loop {
            // Read both keys at the same revision, because this contender's lease may have expired
            // together with its predecessor's.
            let requests = [own_key_request.clone(), predecessor_request.clone()];
            let [own_key_response, predecessor_response] =
                self.run_txn(Vec::new(), &requests).await?;
            if own_key_response.kvs.is_empty() {
                return Err(expired_error());
            }
            let Some(predecessor) = predecessor_response.kvs.first() else {
                return Ok(own_key_response);
            };

            let watch_range =
                pb::RangeRequest { key: predecessor.key.clone(), ..Default::default() };
            let is_deletion = |event: &mvccpb::Event| Ok(event.r#type() == EventType::Delete);
            self.watch_until(&watch_range, &predecessor_response, is_deletion).await?;
        }
    }

    /// Runs `requests` in a transaction, and returns the responses to its `N` reads. The reads
    /// always run, but the writes run only if `compare` holds. The transaction may be retried.
    async fn run_txn<const N: usize>(
        &self,
        compare: Vec<pb::Compare>,
        requests: &[Request],
    ) -> Result<[pb::RangeResponse; N], EtcdctlError> {
        let to_request_op = |request: &Request| pb::RequestOp { request: Some(request.clone()) };
        let read_requests =
            requests.iter().filter(|request| matches!(request, Request::RequestRange(_)));
        let success_ops = requests.iter().map(to_request_op).collect();
        let failure_ops = read_requests.map(to_request_op).collect();
        let txn = pb::TxnRequest { compare, success: success_ops, failure: failure_ops };

        let send_txn = async || self.client.kv().txn(txn.clone()).await;
        let pb::TxnResponse { header, responses, .. } =
            self.session.retry(&self.client, send_txn).await?.into_inner();

        let ranges: Vec<_> = responses
            .into_iter()
            .filter_map(|op| match op.response? {
                Response::ResponseRange(range) => Some(pb::RangeResponse { header, ..range }),
                _ => None,
            })
            .collect();
        ranges
            .try_into()
            .map_err(|_| EtcdctlError::general("the transaction response is missing a read result"))
    }

    /// Prints the current leader, and then every change of the leader or its value.
    async fn observe_leaders(&self) -> Result<(), EtcdctlError> {
        let mut last_printed_revision = None;
        let mut print_leader = |kv: &mvccpb::KeyValue, header| {
            if last_printed_revision == Some(kv.mod_revision) {
                return Ok(());
            }
            last_printed_revision = Some(kv.mod_revision);
            let response =
                pb::RangeResponse { header, kvs: vec![kv.clone()], ..Default::default() };
            self.session.printer.print_get(&response)
        };

        loop {
            let request = Request::RequestRange(self.oldest_key_request.clone());
            let [leader_response] = self.run_txn(Vec::new(), &[request]).await?;
            let mut leader_key = leader_response.kvs.first().map(|kv| kv.key.clone());
            for kv in &leader_response.kvs {
                print_leader(kv, leader_response.header)?;
            }

            // Follow the leader's key until it is deleted. If there is no leader yet, the first key
            // to appear becomes the leader.
            let handle_event = |event: &mvccpb::Event| {
                let Some(kv) = &event.kv else { return Ok(false) };
                if *leader_key.get_or_insert_with(|| kv.key.clone()) != kv.key {
                    return Ok(false);
                }
                if event.r#type() == EventType::Delete {
                    return Ok(true);
                }

                let header = leader_response
                    .header
                    .map(|header| pb::ResponseHeader { revision: kv.mod_revision, ..header });
                print_leader(kv, header)?;
                Ok(false)
            };
            self.watch_until(&self.oldest_key_request, &leader_response, handle_event).await?;
        }
    }

    /// Watches `range`, starting after the revision of `last_read`, until `should_stop` returns
    /// true for an event. Also returns `Ok` after a compaction, a stale token or a lost connection,
    /// so the caller must read the keys again.
    async fn watch_until(
        &self,
        range: &pb::RangeRequest,
        last_read: &pb::RangeResponse,
        mut should_stop: impl FnMut(&mvccpb::Event) -> Result<bool, EtcdctlError>,
    ) -> Result<(), EtcdctlError> {
        let create_request =
            pb::watch_request::RequestUnion::CreateRequest(pb::WatchCreateRequest {
                key: range.key.clone(),
                range_end: range.range_end.clone(),
                start_revision: last_read.header.map_or(0, |header| header.revision) + 1,
                ..Default::default()
            });
        let request = pb::WatchRequest { request_union: Some(create_request) };
        // Keep the request stream open, because closing it would cancel the watch.
        let requests = tokio_stream::once(request).chain(tokio_stream::pending());

        let stream_error = match self.client.watch().watch(requests).await {
            Err(status) => status,
            Ok(mut responses) => loop {
                let response = match responses.get_mut().message().await {
                    Ok(Some(response)) => response,
                    Ok(None) => break tonic::Status::unavailable("the member closed the stream"),
                    Err(status) => break status,
                };

                for event in &response.events {
                    if should_stop(event)? {
                        return Ok(());
                    }
                }

                let is_token_stale = detect_stale_token(&self.client, &response).await.is_some();
                if is_token_stale || response.compact_revision > 0 {
                    return Ok(());
                }
                if response.canceled {
                    return Err(EtcdctlError::general(cancel_reason(&response)));
                }
            },
        };

        if self.session.can_resume(&self.client, &stream_error).await {
            Ok(())
        } else {
            Err(stream_error.into())
        }
    }
}

/// Runs `operation` with a new lease, which is renewed in the meantime and revoked afterward.
///
/// Fails with `expired_message` if the lease expires first. If `is_command_running` is set by then,
/// the user's command cannot be stopped, so this prints a warning and keeps waiting instead.
async fn with_lease(
    ContenderQueue { session, client, .. }: &ContenderQueue<'_>,
    ttl_secs: i64,
    expired_message: &str,
    is_command_running: &Cell<bool>,
    operation: impl AsyncFnOnce(i64) -> Result<(), EtcdctlError>,
) -> Result<(), EtcdctlError> {
    let grant_response =
        client.lease().lease_grant(pb::LeaseGrantRequest { ttl: ttl_secs, id: 0 }).await?;
    let pb::LeaseGrantResponse { id, ttl: ttl_secs, .. } = grant_response.into_inner();
    let expiry = Instant::now() + Duration::from_secs(ttl_secs.unsigned_abs());

    let renewal_future = async {
        let renewal = lease::LeaseRenewal { id, is_one_shot: false, on_renewal: &|_| Ok(()) };
        let renewal_result =
            lease::renew_until_expired(session, client, &renewal, Some(expiry)).await;
        if !is_command_running.get() {
            return EtcdctlError::general(expired_message);
        }

        let reason =
            renewal_result.err().map(|error| format!(" ({})", error.message)).unwrap_or_default();
        print_error(&format!(
            "Warning: lease {id:016x} was lost{reason} while the command is still running, so \
             the lock is released: another holder may run at the same time"
        ));
        std::future::pending().await
    };
    let operation_result = tokio::select! {
        error = renewal_future => return Err(error),
        result = operation(id) => result,
    };

    let revoke_future = async {
        loop {
            match client.lease().lease_revoke(pb::LeaseRevokeRequest { id }).await {
                // Either the lease expired while the command ran, or an earlier attempt revoked it
                // and its response was lost.
                Err(status) if status.code() == tonic::Code::NotFound => return Ok(()),
                Err(status) if session.can_resume(client, &status).await => {}
                revoke_result => return revoke_result.map(drop),
            }
        }
    };
    let revoke_result = session.with_command_timeout(revoke_future).await;
    operation_result.and(revoke_result)
}

/// Runs the user's command, and fails with its exit code if that is not 0.
///
/// Stop signals are ignored while it runs. If etcdctl exited, the lease would expire and another
/// client could acquire the lock while the command is still running.
async fn run_command_under_lock(
    program: &OsStr,
    args: &[OsString],
    lock_response: &pb::RangeResponse,
) -> Result<(), EtcdctlError> {
    let key = lock_response.kvs.first().map_or(&[][..], |kv| &kv.key);
    let mut command = Command::new(program);
    command
        .args(args)
        .env("ETCD_LOCK_KEY", OsStr::from_bytes(key))
        .env("ETCD_LOCK_REV", lock_response.header.map_or(0, |header| header.revision).to_string())
        .stdin(Stdio::null());

    let join_result = tokio::task::spawn_blocking(move || spawn_child(&mut command)?.wait()).await;
    let status = join_result.map_err(io::Error::other).flatten().map_err(|error| {
        EtcdctlError::general(match error.kind() {
            io::ErrorKind::NotFound if !program.as_bytes().contains(&b'/') => {
                format!("exec: {}: executable file not found in $PATH", quote(program.as_bytes()))
            }
            _ => format!("fork/exec {}: {error}", program.display()),
        })
    })?;

    match status.code() {
        Some(0) => Ok(()),
        Some(code) => Err(EtcdctlError::new(code as u8, format!("exit status {code}"))),
        None => Err(EtcdctlError::new(u8::MAX, status.to_string())),
    }
}
