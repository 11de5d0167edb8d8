//! GET `/raft/mainstay/term`: returns this member's term and the members of the cluster, for a
//! Mainstay member that has lost the end of its log. Before responding, this member applies every
//! entry that was committed when the request arrived.

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use mainstay_connections::RaftBody;

use crate::handlers::checks::check_request;
use crate::handlers::db::requesting_member;
use crate::handlers::responses::{error_response, ok_response, with_cluster_id};
use crate::requests::term_query;
use crate::shared::TransportState;

/// Responds with the term report as JSON, or with status 503 if none is available.
pub(super) async fn handle_request<B>(
    shared: &TransportState,
    request: &Request<B>,
) -> Response<RaftBody> {
    if let Some(rejection) = check_request(shared, request, &Method::GET) {
        return rejection;
    }

    let response = match requesting_member(shared, request) {
        Err(rejection) => *rejection,
        Ok(requester) => match shared.local_member().term_report().await {
            Ok(report) => {
                tracing::info!(
                    "remote-peer-id" = %requester,
                    term = report.term.0,
                    "reported the term to a member that has lost the end of its log"
                );
                ok_response(Bytes::from(term_query::encode_term_report(
                    &report,
                    shared.local_member().member_id(),
                )))
            }
            Err(error) => error_response(StatusCode::SERVICE_UNAVAILABLE, &error.to_string()),
        },
    };
    with_cluster_id(shared, response)
}
