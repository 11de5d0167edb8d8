//! Commands `lock` and `elect`, built from keys, leases and watches like Go's package
//! `concurrency`.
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
use mainstay_cli::etcdctl::{Elect, Lock};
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

use crate::error::Failure;
use crate::lease;
use crate::output::print_error;
use crate::session::Session;
use crate::watch::{cancel_reason, stale_token};

/// Default time to live of a lease, in seconds (Go's client).
const TTL: i64 = 60;

pub(crate) async fn lock(session: &Session, line: &Lock) -> Result<(), Failure> {
    let Some((name, command)) = line.args.split_first() else {
        return Err(Failure::bad_args(
            "lock takes a lock name argument and an optional command to execute",
        ));
    };
    let mut stop = StopSignals::listen().map_err(|e| Failure::error(e.to_string()))?;
    let ttl = Some(line.ttl).filter(|ttl| *ttl > 0).unwrap_or(TTL);
    let queue = Queue::new(session, name).await?;
    let runs = Cell::new(false);
    with_lease(&queue, ttl, "session expired", &runs, async |lease| {
        let held = tokio::select! {
            held = queue.acquire(lease, Bytes::new()) => held?,
            _ = stop.recv() => return Err(Failure::error("context canceled")),
        };
        if let Some((program, args)) = command.split_first() {
            runs.set(true);
            return run(program, args, &held).await;
        }
        session.printer.get(&held)?;
        stop.recv().await;
        Ok(())
    })
    .await
}

pub(crate) async fn elect(session: &Session, line: &Elect) -> Result<(), Failure> {
    let (name, proposal) = match (line.args.as_slice(), line.listen) {
        ([name], true) => (name, None),
        ([name, proposal], false) => (name, Some(Bytes::copy_from_slice(proposal.as_bytes()))),
        ([_], _) => return Err(Failure::bad_args("no proposal argument but -l not set")),
        ([_, _], _) => return Err(Failure::bad_args("proposal given but -l is set")),
        _ => {
            return Err(Failure::bad_args(
                "elect takes one election name argument and an optional proposal argument",
            ));
        }
    };
    let mut stop = StopSignals::listen().map_err(|e| Failure::error(e.to_string()))?;
    let queue = Queue::new(session, name).await?;
    let Some(proposal) = proposal else {
        return tokio::select! {
            lost = queue.observe() => lost,
            _ = stop.recv() => Ok(()),
        };
    };
    with_lease(&queue, TTL, "elect: session expired", &Cell::new(false), async |lease| {
        let elected = tokio::select! {
            elected = queue.acquire(lease, proposal) => elected?,
            _ = stop.recv() => return Err(Failure::error("context canceled")),
        };
        session.printer.get(&elected)?;
        stop.recv().await;
        Ok(())
    })
    .await
}

/// The keys of all contenders for one lock or election, in the order of their creation.
struct Queue<'a> {
    session: &'a Session,
    client: Client,
    /// The request for the oldest key.
    first: pb::RangeRequest,
}

impl<'a> Queue<'a> {
    async fn new(session: &'a Session, name: &OsStr) -> Result<Queue<'a>, Failure> {
        let prefix = Bytes::from([name.as_bytes(), b"/"].concat());
        let first = pb::RangeRequest {
            range_end: prefix_end(&prefix),
            key: prefix,
            limit: 1,
            sort_target: SortTarget::Create.into(),
            sort_order: SortOrder::Ascend.into(),
            ..Default::default()
        };
        Ok(Queue { session, client: session.client().await?, first })
    }

    /// Creates a key with the lease, waits until no older key is left, and returns the key.
    async fn acquire(&self, lease: i64, value: Bytes) -> Result<pb::RangeResponse, Failure> {
        let key = Bytes::from([&self.first.key, format!("{lease:x}").as_bytes()].concat());
        let own =
            Request::RequestRange(pb::RangeRequest { key: key.clone(), ..Default::default() });
        let is_missing = pb::Compare {
            key: key.clone(),
            target: pb::compare::CompareTarget::Create.into(),
            target_union: Some(pb::compare::TargetUnion::CreateRevision(0)),
            ..Default::default()
        };
        let put = Request::RequestPut(pb::PutRequest { key, value, lease, ..Default::default() });
        let expired = || Failure::error("mutex: session is expired");
        let [created] = self.txn(vec![is_missing], &[put, own.clone()]).await?;
        let older = Request::RequestRange(pb::RangeRequest {
            sort_order: SortOrder::Descend.into(),
            max_create_revision: created.kvs.first().ok_or_else(expired)?.create_revision - 1,
            ..self.first.clone()
        });
        loop {
            // Both are read at one revision: the lease may expire together with an older one.
            let [held, older] = self.txn(Vec::new(), &[own.clone(), older.clone()]).await?;
            held.kvs.first().ok_or_else(expired)?;
            let Some(previous) = older.kvs.first() else { return Ok(held) };
            let previous = pb::RangeRequest { key: previous.key.clone(), ..Default::default() };
            self.watch(&previous, &older, |event| Ok(event.r#type() == EventType::Delete)).await?;
        }
    }

    /// Runs the requests, of which the writes depend on `compare`, and returns the responses to the
    /// `N` reads. The transaction may be repeated.
    async fn txn<const N: usize>(
        &self,
        compare: Vec<pb::Compare>,
        requests: &[Request],
    ) -> Result<[pb::RangeResponse; N], Failure> {
        let op = |request: &Request| pb::RequestOp { request: Some(request.clone()) };
        let reads = requests.iter().filter(|request| matches!(request, Request::RequestRange(_)));
        let success = requests.iter().map(op).collect();
        let failure = reads.map(op).collect();
        let txn = pb::TxnRequest { compare, success, failure };
        let send = async || self.client.kv().txn(txn.clone()).await;
        let pb::TxnResponse { header, responses, .. } =
            self.session.retry(&self.client, send).await?.into_inner();
        let ranges = responses.into_iter().filter_map(|op| match op.response? {
            Response::ResponseRange(range) => Some(pb::RangeResponse { header, ..range }),
            _ => None,
        });
        let ranges: Vec<_> = ranges.collect();
        ranges
            .try_into()
            .map_err(|_| Failure::error("the transaction response is missing a read result"))
    }

    /// Prints the leader, and every later leader or value.
    async fn observe(&self) -> Result<(), Failure> {
        let mut last = None;
        let mut print = |kv: &mvccpb::KeyValue, header| {
            if last.replace(kv.mod_revision) == Some(kv.mod_revision) {
                return Ok(());
            }
            let shown = pb::RangeResponse { header, kvs: vec![kv.clone()], ..Default::default() };
            self.session.printer.get(&shown)
        };
        loop {
            let [found] =
                self.txn(Vec::new(), &[Request::RequestRange(self.first.clone())]).await?;
            let mut leader = found.kvs.first().map(|kv| kv.key.clone());
            found.kvs.iter().try_for_each(|kv| print(kv, found.header))?;
            let until_resignation = |event: &mvccpb::Event| {
                let Some(kv) = &event.kv else { return Ok(false) };
                if *leader.get_or_insert_with(|| kv.key.clone()) != kv.key {
                    return Ok(false);
                }
                if event.r#type() == EventType::Delete {
                    return Ok(true);
                }
                let at = |header| pb::ResponseHeader { revision: kv.mod_revision, ..header };
                print(kv, found.header.map(at)).map(|()| false)
            };
            self.watch(&self.first, &found, until_resignation).await?;
        }
    }

    /// Shows the changes of `keys` after the response `read` to `is_last`, until it returns true.
    /// Also returns after a compaction or a lost connection, so that the caller reads again.
    async fn watch(
        &self,
        keys: &pb::RangeRequest,
        read: &pb::RangeResponse,
        mut is_last: impl FnMut(&mvccpb::Event) -> Result<bool, Failure>,
    ) -> Result<(), Failure> {
        let create = pb::watch_request::RequestUnion::CreateRequest(pb::WatchCreateRequest {
            key: keys.key.clone(),
            range_end: keys.range_end.clone(),
            start_revision: read.header.map_or(0, |header| header.revision) + 1,
            ..Default::default()
        });
        let create = pb::WatchRequest { request_union: Some(create) };
        // The watch ends when its request stream does, so the stream stays open.
        let requests = tokio_stream::once(create).chain(tokio_stream::pending());
        let end = match self.client.watch().watch(requests).await {
            Err(status) => status,
            Ok(mut responses) => loop {
                let response = match responses.get_mut().message().await {
                    Ok(Some(response)) => response,
                    Ok(None) => break tonic::Status::unavailable("the member closed the stream"),
                    Err(status) => break status,
                };
                for event in &response.events {
                    if is_last(event)? {
                        return Ok(());
                    }
                }
                let is_stale = stale_token(&self.client, &response).await.is_some();
                if is_stale || response.compact_revision > 0 {
                    return Ok(());
                }
                if response.canceled {
                    return Err(Failure::error(cancel_reason(&response)));
                }
            },
        };
        if self.session.can_resume(&self.client, &end).await { Ok(()) } else { Err(end.into()) }
    }
}

/// Runs `work` with a lease, which is renewed meanwhile and revoked afterwards. If the lease
/// expires first, the result is the error `expired`. Once `runs` is set, a user's command holds the
/// lock and cannot be stopped, so the user gets a warning instead.
async fn with_lease(
    Queue { session, client, .. }: &Queue<'_>,
    ttl: i64,
    expired: &str,
    runs: &Cell<bool>,
    work: impl AsyncFnOnce(i64) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let granted = client.lease().lease_grant(pb::LeaseGrantRequest { ttl, id: 0 }).await?;
    let pb::LeaseGrantResponse { id, ttl, .. } = granted.into_inner();
    let ends = Instant::now() + Duration::from_secs(ttl.unsigned_abs());
    let lasting = async {
        let renewal = lease::Renewal { id, once: false, on_renewal: &|_| Ok(()) };
        let kept = lease::renew_until_end(session, client, &renewal, Some(ends)).await;
        if !runs.get() {
            return Failure::error(expired);
        }
        let why = kept.err().map(|failure| format!(" ({})", failure.message)).unwrap_or_default();
        print_error(&format!(
            "Warning: lease {id:016x} was lost{why} while the command is still running, so \
             the lock is released: another holder may run at the same time"
        ));
        std::future::pending().await
    };
    let done = tokio::select! {
        expired = lasting => return Err(expired),
        done = work(id) => done,
    };
    let revoking = async {
        loop {
            match client.lease().lease_revoke(pb::LeaseRevokeRequest { id }).await {
                // The lease may have expired while a command ran, or an earlier request has revoked
                // it and only the reply was lost.
                Err(status) if status.code() == tonic::Code::NotFound => return Ok(()),
                Err(status) if session.can_resume(client, &status).await => {}
                revoked => return revoked.map(drop),
            }
        }
    };
    let revoked = session.with_command_timeout(revoking).await;
    done.and(revoked)
}

/// Runs a command and returns its exit code. Signals do not end this program while the command
/// runs: without the lease's renewal another client would get the lock beside the command.
async fn run(program: &OsStr, args: &[OsString], held: &pb::RangeResponse) -> Result<(), Failure> {
    let key = held.kvs.first().map_or(&[][..], |kv| &kv.key);
    let mut command = Command::new(program);
    command
        .args(args)
        .env("ETCD_LOCK_KEY", OsStr::from_bytes(key))
        .env("ETCD_LOCK_REV", held.header.map_or(0, |header| header.revision).to_string())
        .stdin(Stdio::null());
    let running = tokio::task::spawn_blocking(move || spawn_child(&mut command)?.wait()).await;
    let status = running.map_err(io::Error::other).flatten().map_err(|error| {
        Failure::error(match error.kind() {
            io::ErrorKind::NotFound if !program.as_bytes().contains(&b'/') => {
                format!("exec: {}: executable file not found in $PATH", quote(program.as_bytes()))
            }
            _ => format!("fork/exec {}: {error}", program.display()),
        })
    })?;
    match status.code() {
        Some(0) => Ok(()),
        Some(code) => Err(Failure::new(code as u8, format!("exit status {code}"))),
        None => Err(Failure::new(u8::MAX, status.to_string())),
    }
}
