//! Commands `lock` and `elect`: wait at the server for a lock, with a key that a lease of ours
//! holds.

use std::cell::Cell;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use bytes::Bytes;
use mainstay_cli::quote::quote;
use mainstay_client::Client;
use mainstay_env_os::{StopSignals, spawn_child};
use mainstay_proto::v3electionpb::{CampaignRequest, LeaderRequest};
use mainstay_proto::v3lockpb::{LockRequest, LockResponse};
use mainstay_proto::{etcdserverpb as pb, mvccpb};
use tokio::time::Instant;

use crate::error::Failure;
use crate::lease;
use crate::output::print_error;
use crate::session::Session;
use mainstay_cli::etcdctl::{Elect, Lock};

/// Outcome of one attempt to get the lock.
enum Attempt {
    Done,
    /// The connection broke while waiting. A member that loses its client deletes the key of the
    /// client's lease, maybe much later, so the next attempt needs another lease.
    Disconnected,
}

/// Default time to live of a lease, in seconds (Go's client).
const TTL: i64 = 60;

pub(crate) async fn lock(session: &Session, line: &Lock) -> Result<(), Failure> {
    let words = &line.args;
    let Some((name, command)) = words.split_first() else {
        return Err(Failure::bad_args(
            "lock takes a lock name argument and an optional command to execute",
        ));
    };
    let mut stop = StopSignals::listen().map_err(|e| Failure::error(e.to_string()))?;
    let ttl = Some(line.ttl).filter(|ttl| *ttl > 0).unwrap_or(TTL);
    let runs = Cell::new(false);
    with_lease(session, ttl, "session expired", &runs, async |client, lease| {
        let request = LockRequest { name: Bytes::copy_from_slice(name.as_bytes()), lease };
        let mut service = client.lock();
        let held = tokio::select! {
            held = service.lock(request) => held,
            _ = stop.recv() => return Err(Failure::error("context canceled")),
        };
        let Some(held) = retryable_reply(session, client, held).await? else {
            return Ok(Attempt::Disconnected);
        };
        if let Some((program, args)) = command.split_first() {
            runs.set(true);
            return run(program, args, held).await.map(|()| Attempt::Done);
        }
        if !print_key(session, client, held.key).await? {
            return Err(Failure::error("lock lost on init"));
        }
        stop.recv().await;
        Ok(Attempt::Done)
    })
    .await
}

/// Returns the reply to a lock request; `None` when another attempt may succeed.
async fn retryable_reply<T>(
    session: &Session,
    client: &Client,
    answer: Result<tonic::Response<T>, tonic::Status>,
) -> Result<Option<T>, Failure> {
    match answer {
        Err(status) if session.can_resume(client, &status).await => Ok(None),
        answer => Ok(Some(answer?.into_inner())),
    }
}

/// Runs `work` while a lease lasts. If the lease ends first, the result is the error `expired`.
/// Once `runs` is set, a user's command holds the lock and cannot be stopped, so the user gets a
/// warning instead.
async fn with_lease(
    session: &Session,
    ttl: i64,
    expired: &str,
    runs: &Cell<bool>,
    mut work: impl AsyncFnMut(&Client, i64) -> Result<Attempt, Failure>,
) -> Result<(), Failure> {
    let client = &session.client().await?;
    let grant = pb::LeaseGrantRequest { ttl, id: 0 };
    let mut granted = client.lease().lease_grant(grant).await?.into_inner();
    while let Attempt::Disconnected =
        attempt(session, client, &granted, expired, runs, &mut work).await?
    {
        let again = async || client.lease().lease_grant(grant).await;
        granted = session.retry(client, again).await?.into_inner();
    }
    Ok(())
}

/// Runs `work` once, renews the lease meanwhile, and revokes the lease afterwards.
async fn attempt(
    session: &Session,
    client: &Client,
    granted: &pb::LeaseGrantResponse,
    expired: &str,
    runs: &Cell<bool>,
    work: &mut impl AsyncFnMut(&Client, i64) -> Result<Attempt, Failure>,
) -> Result<Attempt, Failure> {
    let (id, ttl) = (granted.id, granted.ttl);
    let ends = Instant::now() + Duration::from_secs(ttl.unsigned_abs());
    let lasting = async {
        let renewal = lease::Renewal { id, once: false, on_renewal: &|_| Ok(()) };
        let kept = lease::renew_until_end(session, client, &renewal, Some(ends)).await;
        if !runs.get() {
            return Failure::error(expired);
        }
        let why = kept.err().map(|failure| format!(" ({})", failure.message)).unwrap_or_default();
        print_error(&format!(
            "Warning: lease {id:016x} has ended{why}, and the lock with it, while the command \
             runs: another holder may run beside it"
        ));
        std::future::pending().await
    };
    let done = tokio::select! {
        expired = lasting => return Err(expired),
        done = work(client, id) => done,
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
    match (done, session.with_command_timeout(revoking).await) {
        // If no member answers, the lease expires by itself.
        (Ok(Attempt::Disconnected), _) => Ok(Attempt::Disconnected),
        (done, revoked) => done.and_then(|done| revoked.map(|()| done)),
    }
}

/// Runs a command and returns its exit code. Signals do not end this program while the command
/// runs: without the lease's renewal another client would get the lock beside the command.
async fn run(program: &OsStr, args: &[OsString], held: LockResponse) -> Result<(), Failure> {
    let mut command = Command::new(program);
    command
        .args(args)
        .env("ETCD_LOCK_KEY", OsStr::from_bytes(&held.key))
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

/// Shows a key as `get` does, and returns whether the key exists.
async fn print_key(session: &Session, client: &Client, key: Bytes) -> Result<bool, Failure> {
    let request = pb::RangeRequest { key, ..Default::default() };
    let found = client.kv().range(request).await?.into_inner();
    if found.kvs.is_empty() {
        return Ok(false);
    }
    session.printer.get(&found).map(|()| true)
}

pub(crate) async fn elect(session: &Session, line: &Elect) -> Result<(), Failure> {
    let listens = line.listen;
    match line.args.as_slice() {
        [name] if listens => observe(session, name).await,
        [name, proposal] if !listens => campaign(session, name, proposal).await,
        [_] => Err(Failure::bad_args("no proposal argument but -l not set")),
        [_, _] => Err(Failure::bad_args("proposal given but -l is set")),
        _ => Err(Failure::bad_args(
            "elect takes one election name argument and an optional proposal argument",
        )),
    }
}

async fn campaign(session: &Session, name: &OsStr, proposal: &OsStr) -> Result<(), Failure> {
    let mut stop = StopSignals::listen().map_err(|e| Failure::error(e.to_string()))?;
    with_lease(session, TTL, "elect: session expired", &Cell::new(false), async |client, lease| {
        let [name, value] = [name, proposal].map(|text| Bytes::copy_from_slice(text.as_bytes()));
        let request = CampaignRequest { name, lease, value };
        let mut service = client.election();
        let elected = tokio::select! {
            elected = service.campaign(request) => elected,
            _ = stop.recv() => return Err(Failure::error("context canceled")),
        };
        let elected = retryable_reply(session, client, elected).await?;
        let Some(elected) = elected else { return Ok(Attempt::Disconnected) };
        print_key(session, client, elected.leader.unwrap_or_default().key).await?;
        stop.recv().await;
        Ok(Attempt::Done)
    })
    .await
}

/// Shows the leader of an election, and every later one.
async fn observe(session: &Session, name: &OsStr) -> Result<(), Failure> {
    let mut stop = StopSignals::listen().map_err(|e| Failure::error(e.to_string()))?;
    let name = Bytes::copy_from_slice(name.as_bytes());
    let listening = async {
        let client = session.client().await?;
        let mut last = None;
        loop {
            let request = LeaderRequest { name: name.clone() };
            let end = observe_once(session, &client, request, &mut last).await?;
            if !session.can_resume(&client, &end).await {
                return Err(Failure::error("elect: observer lost"));
            }
        }
    };
    tokio::select! {
        lost = listening => lost,
        _ = stop.recv() => Ok(()),
    }
}

/// Shows leaders over one connection, and returns why the connection ended. A leader that equals
/// `last` is not shown again.
async fn observe_once(
    session: &Session,
    client: &Client,
    request: LeaderRequest,
    last: &mut Option<mvccpb::KeyValue>,
) -> Result<tonic::Status, Failure> {
    let mut leaders = match client.election().observe(request).await {
        Ok(leaders) => leaders.into_inner(),
        Err(status) => return Ok(status),
    };
    loop {
        let leader = match leaders.message().await {
            Ok(Some(leader)) => leader,
            Ok(None) => return Ok(tonic::Status::unavailable("the member ended the stream")),
            Err(status) => return Ok(status),
        };
        if leader.kv != *last {
            last.clone_from(&leader.kv);
            let kvs = leader.kv.into_iter().collect();
            let shown = pb::RangeResponse { header: leader.header, kvs, ..Default::default() };
            session.printer.get(&shown)?;
        }
    }
}
