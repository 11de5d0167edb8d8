//! Sends messages for which no stream is open: each as a POST of its own, a few at a time.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method};
use mainstay_raft::{Message, MessageKind};
use tokio::sync::{Mutex, mpsc};

use crate::codec::{encode_message, message_len};
use crate::headers::{INCOMPATIBLE, OTHER_CLUSTER, REMOVED};
use crate::peer::Peer;
use crate::post_queue::Post;
use crate::requests::client::{FullResponse, NoResponse, RequestBody};
use crate::shared::Shared;

/// Timeout for one message. etcd has none, so a peer that hangs blocks all four tasks there.
const POST_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends queued messages, for as long as the task lives. Several tasks share one queue.
pub(crate) async fn run(
    shared: Arc<Shared>,
    peer: Arc<Peer>,
    waiting: Arc<Mutex<mpsc::Receiver<Post>>>,
) {
    loop {
        // The other tasks wait for the lock meanwhile.
        let Some(next) = waiting.lock().await.recv().await else { return };
        let Post { message, reservation: _reservation } = next;
        let posting = tokio::time::timeout(POST_TIMEOUT, post(&shared, &peer, &message));
        let late = io::Error::new(io::ErrorKind::TimedOut, "no answer");
        let result = posting.await.unwrap_or(Err(NoResponse::MaybeSent(late)));
        let is_snapshot = message.kind == MessageKind::Snap;
        match result {
            Ok(()) => peer.status.activate(),
            Err(unanswered) => {
                if matches!(unanswered, NoResponse::Unsent(_)) {
                    shared.return_unsent([message]);
                }
                let error = io::Error::from(unanswered);
                peer.status.deactivate("write", "pipeline", &error.to_string());
                peer.stats.sent_failures.inc();
                shared.unreachable(peer.id);
                if is_snapshot {
                    shared.local().snapshot_sent(peer.id, false);
                }
                continue;
            }
        }
        if is_snapshot {
            shared.local().snapshot_sent(peer.id, true);
        }
    }
}

async fn post(shared: &Shared, peer: &Peer, message: &Message) -> Result<(), NoResponse> {
    let Some(origin) = peer.picker.pick() else {
        return Err(NoResponse::Unsent(io::Error::other("the peer has no URL")));
    };
    let mut encoded = BytesMut::with_capacity(message_len(message));
    encode_message(message, &mut encoded);
    let encoded = encoded.freeze();
    let request = || {
        let body = RequestBody::whole(encoded.clone());
        let mut request = Peer::request(shared, &origin, Method::POST, "/raft", body);
        let kind = HeaderValue::from_static("application/protobuf");
        request.headers_mut().insert(CONTENT_TYPE, kind);
        request
    };
    let result = match peer.pool.request(&shared.dialer, &origin, request).await {
        Ok(answer) => check_response(shared, peer, message, &answer).map_err(NoResponse::MaybeSent),
        Err(error) => Err(error),
    };
    match &result {
        Ok(()) => _ = peer.stats.sent_bytes.inc_by(encoded.len() as u64),
        Err(_) => peer.picker.unreachable(&origin),
    }
    result
}

/// Text with which a member refuses a message for another one ([`Rejected::Mismatch`]).
///
/// [`Rejected::Mismatch`]: crate::shared::Rejected::Mismatch
const MISMATCH: &str = "mismatch member";

/// Checks the response to the POST of `message` (http.md 3.6).
pub(crate) fn check_response(
    shared: &Shared,
    peer: &Peer,
    message: &Message,
    answer: &FullResponse,
) -> io::Result<()> {
    let text = answer.text();
    let me = shared.me();
    let remote = peer.id;
    Err(io::Error::other(match (answer.status, text.as_str()) {
        (204, _) => return Ok(()),
        // Another member has taken over the address of one that left, and a change of the
        // membership will follow. Go's members take this response for their own removal, and stop.
        (403, text) if text.contains(MISMATCH) => text.to_owned(),
        // A forwarded message names its first sender, and the refusal is about that member.
        (403, text) if message.from != me.1 => text.to_owned(),
        (403, _) => {
            shared.local().report_removed();
            REMOVED.to_owned()
        }
        (412, INCOMPATIBLE) => {
            tracing::warn!("remote-peer-id" = %remote, "request sent was ignored by peer");
            text
        }
        (412, OTHER_CLUSTER) => {
            tracing::warn!(
                "remote-peer-id" = %remote,
                "local-member-cluster-id" = %me.0,
                "request sent was ignored due to cluster ID mismatch"
            );
            text
        }
        (412, _) => format!("unhandled error {text:?} when precondition failed"),
        (status, _) => format!("unexpected http status {status} ({text})"),
    }))
}
