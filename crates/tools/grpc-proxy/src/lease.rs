//! Forwards `LeaseKeepAlive` streams to the cluster, one renewal at a time.

use std::future::pending;
use std::pin::pin;
use std::rc::Rc;

use http::HeaderMap;
use mainstay_grpc::MessageEncoding;
use mainstay_grpc::method::Rpc;

use crate::backend::{BackendCluster, extract_trailers};
use crate::grpc::{IncomingMessages, ProxyBody, frame_message, message_reader};
use crate::outbox::{Outbox, OutboxReader};

/// Maximum number of renewals per stream that await a response. At the limit, the proxy stops
/// reading from that client. Otherwise a client that ignores its responses would make the member
/// stop reading from the connection that all clients share.
const PENDING_RENEWALS_MAX: usize = 256;

/// Forwards renewals to the cluster and responses to the client, until the call finishes.
pub(crate) async fn forward_renewals(
    backend: Rc<BackendCluster>,
    headers: HeaderMap,
    mut requests: IncomingMessages,
    outbox: Rc<Outbox>,
) {
    let backend_requests = Rc::<Outbox>::default();
    let body = ProxyBody::Requests(OutboxReader::new(&backend_requests));
    let mut backend_call = pin!(backend.send(Rpc::LeaseKeepAlive.method().path, headers, body));
    let mut responses = None::<IncomingMessages>;
    let mut pending_renewals = 0;
    let mut is_client_sending = true;

    let final_trailers = loop {
        if outbox.is_reader_dropped() {
            break None;
        }

        let has_response_stream = responses.is_some();
        let can_read_request = is_client_sending && pending_renewals < PENDING_RENEWALS_MAX;
        let next_response = async {
            match &mut responses {
                Some(responses) if !outbox.is_full() => responses.next().await,
                _ => pending().await,
            }
        };

        tokio::select! {
            () = outbox.wait_until_drained() => {}
            result = &mut backend_call, if !has_response_stream => match result {
                Ok(response) if response.headers().contains_key("grpc-status") => {
                    break Some(extract_trailers(response.headers()));
                }
                Ok(response) => {
                    let bytes_max = backend.options().receive_bytes_max;
                    let body = response.into_body();
                    let encoding = MessageEncoding::Identity;
                    let reader = message_reader(body, encoding, bytes_max, Default::default());
                    responses = Some(reader);
                }
                Err(status) => break Some(status.into()),
            },
            result = next_response => match result {
                Ok(Some(message)) => {
                    pending_renewals = usize::saturating_sub(pending_renewals, 1);
                    outbox.push(frame_message(&[&message]));
                }
                Ok(None) => {
                    let trailers = responses.as_mut().and_then(IncomingMessages::take_trailers);
                    break Some(extract_trailers(&trailers.unwrap_or_default()));
                }
                Err(status) => break Some(status.into()),
            },
            result = requests.next(), if can_read_request => match result {
                Ok(Some(request)) => {
                    pending_renewals += 1;
                    backend_requests.push(frame_message(&[&request]));
                }
                Ok(None) => {
                    is_client_sending = false;
                    backend_requests.close(HeaderMap::new());
                }
                Err(status) => break Some(status.into()),
            },
        }
    };

    if let Some(trailers) = final_trailers {
        outbox.close(trailers.0);
    }
    backend_requests.abort();
}
