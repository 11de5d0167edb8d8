//! Fetches the db of another member, for a member that does not start without it.
//!
//! All members are asked at once for their applied index. The db is taken from the leader, or else
//! from the member that has applied most. The fetching member is not running yet.

use std::io;
use std::time::Duration;

use aws_lc_rs::digest::{self, SHA256};
use bytes::Bytes;
use http::{HeaderMap, Method, Request, Response, StatusCode};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use mainstay_member_runtime::{DbRequest, FetchError, FetchedDb, Identity};
use mainstay_types::limits::{PEER_RESPONSE_BYTES_MAX, PEER_SNAPSHOT_CHUNKS_WAITING_MAX};
use mainstay_types::url::Origin;
use mainstay_types::{Index, MemberId, Term, format_bytes};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use crate::headers::{
    CLUSTER_ID, DB_BYTES, DB_INDEX, DB_LEADER, DB_TERM, identify_sender, member_id, text,
};
use crate::paths::{CHECKSUM_BYTES, DB_PATH, STATUS_QUERY};
use crate::requests::client::{Connection, Dialer, RequestBody, to_io_error};
use crate::url::parse_peer_url;

/// Timeout of the query for the applied index, at one URL.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the head of the response. The other member commits its db before it responds.
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a transfer may stall.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Time between two log lines about the progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Message to the thread that writes the db.
pub(crate) enum Piece {
    Bytes(Bytes),
    End(Result<FetchedDb, FetchError>),
}

/// Receiver for the pieces of a db.
pub(crate) type Pieces = mpsc::Receiver<Piece>;

/// Creates the channel for the pieces of a db.
pub(crate) fn pieces() -> (mpsc::Sender<Piece>, Pieces) {
    mpsc::channel(PEER_SNAPSHOT_CHUNKS_WAITING_MAX)
}

/// Sends queries to other members before this member runs.
pub(crate) struct QueryClient<'a> {
    pub(crate) dialer: &'a Dialer,
    pub(crate) own_urls: &'a [String],
    pub(crate) identity: Identity,
}

/// Fetches a db from one of several members.
pub(crate) struct DbFetcher<'a> {
    pub(crate) client: QueryClient<'a>,
    pub(crate) request: &'a DbRequest,
}

/// A member that can give its db.
struct Donor {
    id: MemberId,
    origin: Origin,
    applied: Index,
    is_leader: bool,
}

/// Why a member does not answer a query.
pub(crate) struct Refusal {
    pub(crate) why: String,
    /// Whether the response will never change.
    pub(crate) is_permanent: bool,
}

impl Refusal {
    pub(crate) fn temporary(why: impl ToString) -> Refusal {
        Refusal { why: why.to_string(), is_permanent: false }
    }

    fn permanent(why: impl ToString) -> Refusal {
        Refusal { why: why.to_string(), is_permanent: true }
    }
}

impl QueryClient<'_> {
    pub(crate) async fn get(
        &self,
        origin: &Origin,
        path: &str,
    ) -> Result<(Connection, Response<Incoming>), Refusal> {
        let mut connection = self.dialer.connect(origin).await.map_err(Refusal::temporary)?;
        let mut request = Request::new(RequestBody::empty());
        *request.method_mut() = Method::GET;
        *request.uri_mut() = path.parse().map_err(Refusal::permanent)?;
        let Identity { cluster, member } = self.identity;
        let head = request.headers_mut();
        identify_sender(head, origin.host(), (cluster, member), self.own_urls);
        let response = connection
            .send(request)
            .await
            .map_err(|error| Refusal::temporary(to_io_error(error)))?;
        Ok((connection, response))
    }

    /// Returns head and body of a response, if it is a successful one of a Mainstay member in this
    /// cluster.
    pub(crate) async fn check_response(
        &self,
        response: Response<Incoming>,
    ) -> Result<(HeaderMap, Incoming), Refusal> {
        let (head, body) = response.into_parts();
        if head.status == StatusCode::OK {
            let cluster = text(&head.headers, &CLUSTER_ID);
            if cluster != self.identity.cluster.to_string() {
                return Err(Refusal::permanent(format!("the peer belongs to cluster {cluster:?}")));
            }
            return Ok((head.headers, body));
        }
        let limited = http_body_util::Limited::new(body, PEER_RESPONSE_BYTES_MAX);
        let reason = limited.collect().await.map(|body| body.to_bytes()).unwrap_or_default();
        let reason = String::from_utf8_lossy(&reason).trim_end().to_owned();
        Err(match head.status {
            StatusCode::NOT_FOUND => Refusal::permanent(
                "the peer does not support the request: the peer runs upstream etcd or an older \
                 Mainstay",
            ),
            StatusCode::GONE => Refusal::permanent("this member was removed from the cluster"),
            StatusCode::PRECONDITION_FAILED => Refusal::permanent(reason),
            status => Refusal::temporary(format!("{status}: {reason}")),
        })
    }
}

impl DbFetcher<'_> {
    /// Fetches a db. The outcome is the last piece.
    pub(crate) async fn run(&self, pieces: &mpsc::Sender<Piece>) {
        let outcome = self.fetch(pieces).await;
        // The thread that writes may have given up.
        let _ = pieces.send(Piece::End(outcome)).await;
    }

    async fn fetch(&self, pieces: &mpsc::Sender<Piece>) -> Result<FetchedDb, FetchError> {
        let mut refusals = Vec::new();
        for donor in self.rank_donors().await? {
            let Donor { id, origin, applied, is_leader: leads } = &donor;
            tracing::info!(
                "remote-peer-id" = %id,
                "remote-peer-url" = %origin,
                "applied-index" = applied.0,
                leads,
                "fetching the database of another member"
            );
            match self.download(&donor, pieces).await {
                Ok(fetched) => return Ok(fetched),
                // No part of the db was passed on yet.
                Err(TransferError::NotStarted(no)) => {
                    refusals.push(format!("member {id}: {}", no.why))
                }
                Err(TransferError::Interrupted(no)) => {
                    return Err(FetchError::Broken { from: *id, why: no.why });
                }
            }
        }
        Err(FetchError::NotYet(refusals.join("; ")))
    }

    /// Asks all members for their applied index. Returns those with a sufficient db, the best
    /// first.
    async fn rank_donors(&self) -> Result<Vec<Donor>, FetchError> {
        let queries = self.request.others.iter().map(|(id, urls)| self.query_donor(*id, urls));
        let mut donors = Vec::new();
        let mut reason = Vec::new();
        let mut is_permanent = true;
        for (found, (id, _)) in join_all(queries).await.into_iter().zip(&self.request.others) {
            match found {
                Ok(donor) if donor.applied >= self.request.min_index => donors.push(donor),
                Ok(donor) => {
                    is_permanent = false;
                    let has = donor.applied;
                    let least = self.request.min_index;
                    reason.push(format!("member {id} has applied {has}, and {least} is needed"));
                }
                Err(no) => {
                    is_permanent &= no.is_permanent;
                    reason.push(format!("member {id}: {}", no.why));
                }
            }
        }
        if donors.is_empty() {
            let reason = reason.join("; ");
            return Err(if is_permanent {
                FetchError::Never(reason)
            } else {
                FetchError::NotYet(reason)
            });
        }
        // Sorted by: not in `last`, leader, applied index.
        let rank = |donor: &Donor| {
            (!self.request.unusable.contains(&donor.id), donor.is_leader, donor.applied)
        };
        donors.sort_by_key(|donor| std::cmp::Reverse(rank(donor)));
        Ok(donors)
    }

    async fn query_donor(&self, id: MemberId, urls: &[String]) -> Result<Donor, Refusal> {
        let mut last = Refusal::temporary("the peer has no URL that can be dialed");
        for origin in urls.iter().filter_map(|url| parse_peer_url(url)) {
            match timeout(STATUS_TIMEOUT, self.query_donor_at(id, &origin)).await {
                Ok(Ok(donor)) => return Ok(donor),
                Ok(Err(no)) => last = no,
                Err(_) => last = Refusal::temporary(format!("{origin}: no answer")),
            }
        }
        Err(last)
    }

    async fn query_donor_at(&self, id: MemberId, origin: &Origin) -> Result<Donor, Refusal> {
        let (_connection, response) =
            self.client.get(origin, &format!("{DB_PATH}?{STATUS_QUERY}")).await?;
        let head = self.client.check_response(response).await?.0;
        let number = |name| text(&head, name).parse::<u64>().ok();
        let applied =
            number(&DB_INDEX).ok_or_else(|| Refusal::temporary("a response without an index"))?;
        let leads = member_id(text(&head, &DB_LEADER)) == Some(id);
        Ok(Donor { id, origin: origin.clone(), applied: Index(applied), is_leader: leads })
    }

    async fn download(
        &self,
        donor: &Donor,
        pieces: &mpsc::Sender<Piece>,
    ) -> Result<FetchedDb, TransferError> {
        let getting = async {
            let (connection, response) = self.client.get(&donor.origin, DB_PATH).await?;
            Ok((connection, self.client.check_response(response).await?))
        };
        let got = timeout(HEAD_TIMEOUT, getting)
            .await
            .unwrap_or_else(|_| Err(Refusal::temporary("no answer")));
        let (_connection, (head, body)) = got.map_err(TransferError::NotStarted)?;
        let number = |name| text(&head, name).parse::<u64>().ok();
        let numbers = (number(&DB_INDEX), number(&DB_TERM), number(&DB_BYTES));
        let (Some(index), Some(term), Some(bytes)) = numbers else {
            return Err(TransferError::NotStarted(Refusal::temporary(
                "the response does not describe its database",
            )));
        };
        forward_body(donor.id, body, bytes, pieces).await.map_err(TransferError::Interrupted)?;
        Ok(FetchedDb { from: donor.id, index: Index(index), term: Term(term), bytes })
    }
}

/// Why a db was not fetched: before any part of it was passed on, or in the middle.
enum TransferError {
    NotStarted(Refusal),
    Interrupted(Refusal),
}

/// Passes `bytes` of a db on to the thread that writes, and checks the checksum that follows.
async fn forward_body(
    from: MemberId,
    mut body: Incoming,
    bytes: u64,
    pieces: &mpsc::Sender<Piece>,
) -> Result<(), Refusal> {
    let mut arriving =
        DbDownload { bytes, at: 0, sum: digest::Context::new(&SHA256), trailer: Vec::new() };
    let mut reason = Instant::now();
    loop {
        let frame = timeout(STALL_TIMEOUT, body.frame()).await;
        let Some(frame) = frame.map_err(|_| Refusal::temporary("the transfer stalled"))? else {
            break;
        };
        let chunk = frame.map_err(|error| Refusal::temporary(to_io_error(error)))?.into_data();
        let chunk = arriving.take(chunk.unwrap_or_default())?;
        if !chunk.is_empty() && pieces.send(Piece::Bytes(chunk)).await.is_err() {
            return Err(Refusal::temporary("the database could not be written"));
        }
        if reason.elapsed() >= PROGRESS_INTERVAL {
            reason = Instant::now();
            let got = format_bytes(arriving.at);
            let of = format_bytes(bytes);
            tracing::info!("remote-peer-id" = %from, got, of, "still fetching the database");
        }
    }
    arriving.finish()
}

/// Progress of a transfer.
struct DbDownload {
    bytes: u64,
    at: u64,
    sum: digest::Context,
    /// Bytes that followed the db: its checksum.
    trailer: Vec<u8>,
}

impl DbDownload {
    /// Returns the part of a chunk that belongs to the db.
    fn take(&mut self, mut chunk: Bytes) -> Result<Bytes, Refusal> {
        let of_db = usize::try_from(self.bytes - self.at).unwrap_or(usize::MAX).min(chunk.len());
        let behind = chunk.split_off(of_db);
        self.at += of_db as u64;
        self.sum.update(&chunk);
        self.trailer.extend_from_slice(&behind);
        if self.trailer.len() as u64 > CHECKSUM_BYTES {
            return Err(Refusal::temporary("received more data than was announced"));
        }
        Ok(chunk)
    }

    fn finish(self) -> Result<(), Refusal> {
        if self.at < self.bytes || (self.trailer.len() as u64) < CHECKSUM_BYTES {
            return Err(Refusal::temporary(format!(
                "the transfer was interrupted after {} of {} bytes",
                self.at, self.bytes
            )));
        }
        if self.sum.finish().as_ref() != self.trailer {
            return Err(Refusal::temporary("the received database has the wrong SHA-256"));
        }
        Ok(())
    }
}

/// Runs all futures concurrently, and returns their outputs.
pub(crate) async fn join_all<F: Future>(futures: impl Iterator<Item = F>) -> Vec<F::Output> {
    let mut waiting: Vec<_> = futures.map(|future| (Box::pin(future), None)).collect();
    std::future::poll_fn(|cx| {
        let mut left = false;
        for (future, output) in &mut waiting {
            if output.is_none() {
                match future.as_mut().poll(cx) {
                    std::task::Poll::Ready(done) => *output = Some(done),
                    std::task::Poll::Pending => left = true,
                }
            }
        }
        if left { std::task::Poll::Pending } else { std::task::Poll::Ready(()) }
    })
    .await;
    waiting.into_iter().filter_map(|(_, output)| output).collect()
}

/// Writes the received pieces to `sink`, and returns the outcome.
///
/// # Errors
/// The errors of [`mainstay_member_runtime::Transport::fetch_db`].
pub(crate) fn write(
    mut pieces: Pieces,
    sink: &mut dyn FnMut(&[u8]) -> io::Result<()>,
) -> Result<FetchedDb, FetchError> {
    loop {
        match pieces.blocking_recv() {
            Some(Piece::Bytes(bytes)) => sink(&bytes).map_err(FetchError::Sink)?,
            Some(Piece::End(outcome)) => return outcome,
            None => return Err(FetchError::NotYet("the transport has stopped".to_owned())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Receives `pieces` in place of a db of 100 bytes.
    fn download(pieces: &[&[u8]]) -> Result<(), Refusal> {
        let mut arriving = DbDownload {
            bytes: 100,
            at: 0,
            sum: digest::Context::new(&SHA256),
            trailer: Vec::new(),
        };
        for piece in pieces {
            arriving.take(Bytes::copy_from_slice(piece))?;
        }
        arriving.finish()
    }

    #[test]
    fn a_db_is_what_was_announced_and_summed() {
        let db = [7; 100];
        let sum = digest::digest(&SHA256, &db);
        let sum = sum.as_ref();
        assert!(download(&[&db, sum]).is_ok());
        assert!(download(&[&db[..60], &[&db[60..], &sum[..5]].concat(), &sum[5..]]).is_ok());
        assert!(download(&[&[8; 100], sum]).is_err(), "another");
        assert!(download(&[&db, &sum[..31]]).is_err(), "too little");
        assert!(download(&[&db, sum, &[0]]).is_err(), "too much");
    }
}
