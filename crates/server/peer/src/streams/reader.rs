//! Reader of a message stream from a peer, which connects again whenever the stream ends.

#[cfg(test)]
mod tests;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use http::{Method, Response};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use mainstay_raft::Message;
use mainstay_types::limits::PEER_MESSAGE_BYTES_MAX;
use tokio::time::Instant;

use crate::codec::{AppDecoder, ChunkQueue, Malformed, PlainDecoder, StreamItem};
use crate::headers::{
    CLUSTER_ID, INCOMPATIBLE, OTHER_CLUSTER, RAFT_TO, REMOVED, SERVER_VERSION, text, value,
};
use crate::peer::Peer;
use crate::requests::client::{Connection, RequestBody, read_response, to_io_error};
use crate::shared::{Rejected, Shared};
use crate::status::Direction;
use crate::streams::{REDIAL, StreamKind};

/// Checks within one read timeout whether a stream has brought anything.
const SILENT_CHECKS_MAX: u32 = 5;
/// Least duration of a stream that worked. When such a stream ends, the first attempt to reconnect
/// follows at once.
const STABLE_TIME: Duration = Duration::from_secs(1);

/// Keeps one stream from `peer` open, for as long as the task lives.
pub(crate) async fn run(shared: Arc<Shared>, peer: Arc<Peer>, kind: StreamKind) {
    let local = shared.me().1;
    let remote = peer.id;
    // Number of refused connections in a row since the last stream was lost.
    let mut refused: Option<usize> = None;
    loop {
        match dial(&shared, &peer, kind).await {
            Err(error) => {
                peer.status.deactivate("dial", kind.name(), &error.to_string());
                let is_refusal = error.kind() == io::ErrorKind::ConnectionRefused;
                // A process that is ending may still accept a connection, and never answer.
                refused = refused.map(|count| if is_refusal { count + 1 } else { 0 });
                // The peer is reported as gone, once, when every one of its URLs has refused a
                // connection.
                let all = peer.picker.count().max(1);
                if refused.is_some_and(|count| count >= all) && !peer.status.has_stream() {
                    refused = None;
                    mainstay_events::emit!(
                        shared.options.events,
                        Peer(remote),
                        warn,
                        "remote-peer-id" = %remote,
                        "the process of the remote peer is gone"
                    );
                    shared.local().peer_exited(peer.id);
                }
            }
            Ok((connection, body)) => {
                peer.status.activate();
                let up = ConnectedGuard::new(&peer);
                tracing::info!(
                    "stream-reader-type" = kind.name(),
                    "local-member-id" = %local,
                    "remote-peer-id" = %remote,
                    "established TCP streaming connection with remote peer"
                );
                let since = Instant::now();
                let end = StreamReader::new(&shared, &peer, kind).run(body).await;
                drop((up, connection));
                log_lost_stream(&shared, &peer, kind, end);
                refused = Some(0);
                if since.elapsed() >= STABLE_TIME {
                    // The next attempt tells at once whether the peer still runs.
                    continue;
                }
            }
        }
        tokio::time::sleep(REDIAL).await;
    }
}

/// Guard that counts a stream as up. The task that holds it may be aborted at any point.
struct ConnectedGuard<'a>(&'a Peer);

impl<'a> ConnectedGuard<'a> {
    fn new(peer: &'a Peer) -> ConnectedGuard<'a> {
        peer.status.stream_opened(Direction::In);
        ConnectedGuard(peer)
    }
}

impl Drop for ConnectedGuard<'_> {
    fn drop(&mut self) {
        self.0.status.stream_closed(Direction::In);
    }
}

/// How a stream ended.
#[derive(Debug, thiserror::Error)]
enum StreamEnd {
    /// The peer has ended it.
    #[error("EOF")]
    Eof,
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The peer has violated the protocol.
    #[error("{0}")]
    Malformed(#[from] Malformed),
}

fn log_lost_stream(shared: &Shared, peer: &Peer, kind: StreamKind, end: StreamEnd) {
    if shared.is_stopping() {
        return;
    }
    tracing::warn!(
        "stream-reader-type" = kind.name(),
        "local-member-id" = %shared.me().1,
        "remote-peer-id" = %peer.id,
        error = %end,
        "lost TCP streaming connection with remote peer"
    );
    if !matches!(end, StreamEnd::Eof) {
        peer.status.deactivate("read", kind.name(), &end.to_string());
    }
}

/// Requests a stream from the peer.
async fn dial(
    shared: &Shared,
    peer: &Peer,
    kind: StreamKind,
) -> io::Result<(Connection, Incoming)> {
    let Some(origin) = peer.picker.pick() else {
        return Err(io::Error::other("the peer has no URL"));
    };
    let path = format!("{}/{}", kind.path(), shared.me().1);
    let mut request = Peer::request(shared, &origin, Method::GET, &path, RequestBody::empty());
    request.headers_mut().insert(RAFT_TO, value(peer.id));
    let asked = async {
        let mut connection = shared.dialer.connect(&origin).await?;
        let answering = tokio::time::timeout(shared.options.read_timeout, connection.send(request));
        let silent = |_| io::Error::new(io::ErrorKind::TimedOut, "no answer");
        let response = answering.await.map_err(silent)?.map_err(to_io_error)?;
        check_response(shared, peer, response).await.map(|body| (connection, body))
    };
    let asked = asked.await;
    if asked.is_err() {
        peer.picker.unreachable(&origin);
    }
    asked
}

/// Checks the response to a request for a stream (http.md 3.6).
async fn check_response(
    shared: &Shared,
    peer: &Peer,
    response: Response<Incoming>,
) -> io::Result<Incoming> {
    let status = response.status().as_u16();
    if status == 200 {
        if let Ok(version) = text(response.headers(), &SERVER_VERSION).parse()
            && let Some(why) = peer.record_version(shared, version)
        {
            return Err(io::Error::other(why));
        }
        return Ok(response.into_body());
    }
    let me = shared.me();
    let remote = peer.id;
    let their_cluster = text(response.headers(), &CLUSTER_ID).to_owned();
    let reading = tokio::time::timeout(shared.options.read_timeout, read_response(response)).await;
    let body = reading.ok().and_then(Result::ok).map(|answer| answer.text()).unwrap_or_default();
    Err(io::Error::other(match (status, body.as_str()) {
        (410, _) => {
            shared.local().report_removed();
            REMOVED.to_owned()
        }
        (404, _) => format!("peer {remote} failed to find local node {}", me.1),
        (412, INCOMPATIBLE) => {
            tracing::warn!(
                "local-member-id" = %me.1,
                "remote-peer-id" = %remote,
                error = INCOMPATIBLE,
                "request sent was ignored by remote peer due to server version incompatibility"
            );
            body
        }
        (412, OTHER_CLUSTER) => {
            tracing::warn!(
                "remote-peer-id" = %remote,
                "remote-peer-cluster-id" = their_cluster,
                "local-member-id" = %me.1,
                "local-member-cluster-id" = %me.0,
                error = OTHER_CLUSTER,
                "request sent was ignored by remote peer due to cluster ID mismatch"
            );
            body
        }
        (412, _) => format!("unhandled error {body:?} when precondition failed"),
        (status, _) => format!("unhandled http status {status}"),
    }))
}

enum Decoder {
    App(AppDecoder),
    Plain(PlainDecoder),
}

impl Decoder {
    /// Returns the bytes of an incomplete message that were decoded already.
    fn partial_bytes(&self) -> usize {
        match self {
            Decoder::App(decoder) => decoder.partial_bytes(),
            Decoder::Plain(_) => 0,
        }
    }
}

/// Reads one stream to its end.
struct StreamReader<'a> {
    shared: &'a Shared,
    peer: &'a Peer,
    decoder: Decoder,
    input: ChunkQueue,
    budget: mainstay_limits::memory::Reservation,
}

impl<'a> StreamReader<'a> {
    fn new(shared: &'a Shared, peer: &'a Peer, kind: StreamKind) -> StreamReader<'a> {
        let decoder = match kind {
            StreamKind::App => Decoder::App(AppDecoder::new(shared.me().1, peer.id)),
            StreamKind::Plain => Decoder::Plain(PlainDecoder::new(PEER_MESSAGE_BYTES_MAX)),
        };
        let unfinished = shared.unfinished();
        StreamReader { shared, peer, decoder, input: ChunkQueue::default(), budget: unfinished }
    }

    async fn run(mut self, mut body: Incoming) -> StreamEnd {
        // Silence is counted in checks. After a pause of this process, the timer expires before the
        // messages are read that have arrived meanwhile.
        let interval = self.shared.options.read_timeout / SILENT_CHECKS_MAX;
        let mut check = std::pin::pin!(tokio::time::sleep(interval));
        let mut silent_checks = 0;
        loop {
            let frame = tokio::select! {
                biased;
                frame = body.frame() => frame,
                () = &mut check => {
                    silent_checks += 1;
                    if silent_checks > SILENT_CHECKS_MAX {
                        return io::Error::new(io::ErrorKind::TimedOut, "i/o timeout").into();
                    }
                    check.as_mut().reset(Instant::now() + interval);
                    continue;
                }
            };
            silent_checks = 0;
            if self.peer.is_refused() {
                return io::Error::other("this member no longer talks to the peer").into();
            }
            let chunk = match frame {
                None => return StreamEnd::Eof,
                Some(Err(error)) => return to_io_error(error).into(),
                Some(Ok(frame)) => frame.into_data().unwrap_or_default(),
            };
            if let Err(malformed) = self.decode_chunk(&chunk) {
                self.peer.stats.received_failures.inc();
                return malformed.into();
            }
        }
    }

    /// Passes every complete message to the member.
    fn decode_chunk(&mut self, chunk: &[u8]) -> Result<(), Malformed> {
        self.peer.stats.received_bytes.inc_by(chunk.len() as u64);
        self.input.push_copy(chunk);
        let mut handed = false;
        let read = loop {
            let arrival = match &mut self.decoder {
                Decoder::App(decoder) => decoder.decode(&mut self.input),
                Decoder::Plain(decoder) => decoder.decode(&mut self.input),
            };
            match arrival {
                Ok(None) => break Ok(()),
                Ok(Some(StreamItem::Heartbeat)) => {}
                Ok(Some(StreamItem::Message(message))) if message.kind.is_local() => {
                    break Err(Malformed("a message that members only send to themselves"));
                }
                Ok(Some(StreamItem::Message(message))) => {
                    self.deliver(message);
                    handed = true;
                }
                Err(malformed) => break Err(malformed),
            }
        };
        if handed {
            self.shared.local().process_enqueued();
        }
        read?;
        let waiting = self.input.len() + self.decoder.partial_bytes();
        self.budget
            .try_resize(waiting)
            .then_some(())
            .ok_or(Malformed("peers send too much at once"))
    }

    fn deliver(&self, message: Message) {
        let kind = message.kind;
        match self.shared.receive(message) {
            Ok(()) => {}
            Err(Rejected::Removed | Rejected::Mismatch) => {
                self.peer.stats.received_failures.inc();
            }
            Err(Rejected::Refused(why)) => {
                self.peer.stats.received_failures.inc();
                if self.peer.may_warn() {
                    tracing::warn!(
                        "message-type" = ?kind,
                        "local-member-id" = %self.shared.me().1,
                        "remote-peer-id" = %self.peer.id,
                        "remote-peer-active" = self.peer.status.is_active(),
                        error = %why,
                        "dropped internal Raft message since receiving buffer is full \
                         (overloaded network)"
                    );
                }
            }
        }
    }
}
