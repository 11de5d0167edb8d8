//! Streams of lease renewals, which are passed on one by one.

use std::future::pending;
use std::pin::pin;
use std::rc::Rc;

use http::HeaderMap;
use mainstay_grpc::Encoding;
use mainstay_grpc::method::Rpc;

use crate::grpc::{Body, Messages, framed, messages};
use crate::outbox::{Outbox, Reader};
use crate::upstream::{Upstream, refusal};

/// Maximum renewals of a stream without a reply. Further ones stay at the client. A member stops
/// reading from a client that does not read its replies, and all clients share one connection.
const PENDING_MAX: usize = 256;

/// Copies renewals to the cluster and replies to the client, until one side ends.
pub(crate) async fn forward_renewals(
    upstream: Rc<Upstream>,
    headers: HeaderMap,
    mut requests: Messages,
    outbox: Rc<Outbox>,
) {
    let asks = Rc::<Outbox>::default();
    let body = Body::Requests(Reader::new(&asks));
    let mut beginning = pin!(upstream.send(Rpc::LeaseKeepAlive.method().path, headers, body));
    let mut answers = None::<Messages>;
    let mut unanswered = 0;
    let mut is_asking = true;
    let end = loop {
        if outbox.is_reader_dropped() {
            break None;
        }
        let has_begun = answers.is_some();
        let next = async {
            match &mut answers {
                Some(answers) if !outbox.is_full() => answers.next().await,
                _ => pending().await,
            }
        };
        tokio::select! {
            () = outbox.drained() => {}
            begun = &mut beginning, if !has_begun => match begun {
                Ok(begun) if begun.headers().contains_key("grpc-status") => {
                    break Some(refusal(begun.headers()));
                }
                Ok(begun) => {
                    let bytes_max = upstream.options().receive_bytes_max;
                    answers = Some(messages(begun.into_body(), (Encoding::Identity, bytes_max), Default::default()));
                }
                Err(status) => break Some(status.into()),
            },
            answer = next => match answer {
                Ok(Some(answer)) => {
                    unanswered = usize::saturating_sub(unanswered, 1);
                    outbox.push(framed(&[&answer]));
                }
                Ok(None) => {
                    let trailers = answers.as_mut().and_then(Messages::trailers);
                    break Some(refusal(&trailers.unwrap_or_default()));
                }
                Err(status) => break Some(status.into()),
            },
            request = requests.next(), if is_asking && unanswered < PENDING_MAX => match request {
                Ok(Some(request)) => {
                    unanswered += 1;
                    asks.push(framed(&[&request]));
                }
                Ok(None) => {
                    is_asking = false;
                    asks.end(HeaderMap::new());
                }
                Err(status) => break Some(status.into()),
            },
        }
    };
    if let Some(refusal) = end {
        outbox.end(refusal.0);
    }
    asks.abort();
}
