//! Commands `lease grant`, `revoke`, `timetolive`, `list` and `keep-alive`.

use std::ffi::OsString;
use std::pin::pin;
use std::time::Duration;

use mainstay_client::Client;
use mainstay_proto::etcdserverpb as pb;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;

use crate::error::{BAD_CONNECTION, Failure, parse_int, text};
use crate::output::{OutputFormat, print_line};
use crate::session::Session;
use mainstay_cli::etcdctl::{LeaseGrant, LeaseId, LeaseKeepAlive, LeaseTimeToLive};

fn one_argument<'a>(args: &'a [OsString], command: &str, what: &str) -> Result<&'a str, Failure> {
    match args {
        [one] => text(one),
        _ => Err(Failure::bad_args(format!("lease {command} command needs {what}"))),
    }
}

pub(crate) async fn grant(session: &Session, line: &LeaseGrant) -> Result<(), Failure> {
    let ttl = one_argument(&line.args, "grant", "TTL argument")?;
    let ttl = parse_int(ttl, 10).map_err(|e| Failure::bad_args(format!("bad TTL ({e})")))?;
    let client = session.client().await?;
    let request = pb::LeaseGrantRequest { ttl, id: 0 };
    let answer = session.with_command_timeout(client.lease().lease_grant(request)).await;
    let answer = answer.map_err(|failure| not_done("grant", failure))?;
    session.printer.grant(&answer.into_inner())
}

pub(crate) async fn revoke(session: &Session, line: &LeaseId) -> Result<(), Failure> {
    let id = lease_id(one_argument(&line.args, "revoke", "1 argument")?)?;
    let client = session.client().await?;
    let request = pb::LeaseRevokeRequest { id };
    let answer = session.with_command_timeout(client.lease().lease_revoke(request)).await;
    let answer = answer.map_err(|failure| not_done("revoke", failure))?;
    session.printer.revoke(id, &answer.into_inner())
}

fn not_done(what: &str, failure: Failure) -> Failure {
    let message = format!("failed to {what} lease ({})", failure.message);
    Failure { message, ..failure }
}

/// Parses a lease id in hexadecimal.
fn lease_id(text: &str) -> Result<i64, Failure> {
    parse_int(text, 16)
        .map_err(|e| Failure::bad_args(format!("bad lease ID arg ({e}), expecting ID in Hex")))
}

/// Converts a refusal by the server: three of the lease commands exit with the code of a bad
/// connection.
fn connection_failure(status: tonic::Status) -> Failure {
    Failure { code: BAD_CONNECTION, ..status.into() }
}

pub(crate) async fn time_to_live(session: &Session, line: &LeaseTimeToLive) -> Result<(), Failure> {
    let id = lease_id(one_argument(&line.lease.args, "timetolive", "lease ID as argument")?)?;
    let keys = line.keys;
    let client = session.client().await?;
    let request = pb::LeaseTimeToLiveRequest { id, keys };
    let answer = client.lease().lease_time_to_live(request).await.map_err(connection_failure)?;
    session.printer.time_to_live(&answer.into_inner(), keys)
}

pub(crate) async fn list(session: &Session) -> Result<(), Failure> {
    let client = session.client().await?;
    let answer =
        client.lease().lease_leases(pb::LeaseLeasesRequest {}).await.map_err(connection_failure)?;
    session.printer.leases(&answer.into_inner())
}

pub(crate) async fn keep_alive(session: &Session, line: &LeaseKeepAlive) -> Result<(), Failure> {
    let id = lease_id(one_argument(&line.lease.args, "keep-alive", "lease ID as argument")?)?;
    let client = session.client().await?;
    let on_renewal = |answer: &_| session.printer.keep_alive(answer);
    let renewal = Renewal { id, once: line.once, on_renewal: &on_renewal };
    renew_until_end(session, &client, &renewal, None).await?;
    if session.printer.format == OutputFormat::Simple && !line.once {
        print_line(&format!("lease {id:016x} expired or revoked."));
    }
    Ok(())
}

/// Pause after an error that a new connection or login does not remove (Go's client).
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Renews a lease until it ends. `ends` is when the lease expires without a renewal, if that is
/// known.
///
/// No error ends the renewals while the lease lasts: any member may renew it, and a user may regain
/// a lost permission (Go's client).
pub(crate) async fn renew_until_end(
    session: &Session,
    client: &Client,
    renewal: &Renewal<'_>,
    mut ends: Option<Instant>,
) -> Result<(), Failure> {
    let first = Instant::now() + session.flags.command_timeout;
    while let Some(broken) = renew(session, client, renewal, &mut ends).await? {
        let Some(end) = ends else {
            // No renewal has succeeded yet, so the lease's time to live is unknown.
            match tokio::time::timeout_at(first, session.can_resume(client, &broken)).await {
                Ok(true) => continue,
                _ => return Err(connection_failure(broken)),
            }
        };
        match tokio::time::timeout_at(end, session.can_resume(client, &broken)).await {
            Ok(true) => {}
            Ok(false) if Instant::now() < end => tokio::time::sleep(RETRY_PAUSE).await,
            Ok(false) => return Err(connection_failure(broken)),
            Err(_) => return Ok(()),
        }
    }
    Ok(())
}

/// A lease to keep alive.
pub(crate) struct Renewal<'a> {
    pub(crate) id: i64,
    /// Whether one renewal is enough.
    pub(crate) once: bool,
    /// Is called for each renewal.
    pub(crate) on_renewal: &'a dyn Fn(&pb::LeaseKeepAliveResponse) -> Result<(), Failure>,
}

/// Renews a lease over one connection until the lease ends, or once with `--once`. Returns the
/// error if the connection ends first. `ends` is when the lease expires without a renewal.
async fn renew(
    session: &Session,
    client: &Client,
    &Renewal { id, once, on_renewal }: &Renewal<'_>,
    ends: &mut Option<Instant>,
) -> Result<Option<tonic::Status>, Failure> {
    let (requests, stream) = mpsc::channel(1);
    let request = pb::LeaseKeepAliveRequest { id };
    // The channel has room for one request and is still empty.
    let _ = requests.try_send(request);
    let mut service = client.lease();
    let mut opening = pin!(service.lease_keep_alive(ReceiverStream::new(stream)));
    let mut answers = None;
    // Half of the remaining time is left for the next attempt.
    let left = ends.map(|end| end.saturating_duration_since(Instant::now()) / 2);
    let short = session.flags.command_timeout;
    let mut timeout = left.map_or(short, |left| left.min(short));
    loop {
        let answering = async {
            let answers = match &mut answers {
                Some(answers) => answers,
                none => none.insert(opening.as_mut().await?.into_inner()),
            };
            answers.message().await
        };
        // If a member is frozen, another one must get the chance to renew the lease.
        let lost = |why| Ok(Some(tonic::Status::unavailable(why)));
        let answer = match tokio::time::timeout(timeout, answering).await {
            Ok(Ok(Some(answer))) => answer,
            Ok(Ok(None)) => return lost("the member closed the stream"),
            Ok(Err(status)) => return Ok(Some(status)),
            Err(_) => return lost("the member does not respond"),
        };
        if answer.ttl <= 0 {
            if once {
                return Err(Failure::new(BAD_CONNECTION, "etcdserver: requested lease not found"));
            }
            return Ok(None);
        }
        on_renewal(&answer)?;
        if once {
            return Ok(None);
        }
        let lasts = Duration::from_secs(answer.ttl.unsigned_abs());
        timeout = lasts / 3;
        *ends = Some(Instant::now() + lasts);
        // Go's client renews three times within the time to live. The next reply reports a
        // connection that breaks meanwhile.
        tokio::time::sleep(lasts / 3).await;
        let _ = requests.send(request).await;
    }
}
