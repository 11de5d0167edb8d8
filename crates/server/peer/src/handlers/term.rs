//! GET `/raft/mainstay/term`: returns this member's term and the members of the cluster, for a
//! Mainstay member that has lost the end of its log. Before it responds, this member applies
//! everything that was committed when the request came.

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use mainstay_connections::RaftBody;

use crate::handlers::checks::check_request;
use crate::handlers::db::requesting_member;
use crate::handlers::responses::{error_response, ok_response, with_cluster_id};
use crate::requests::term_query;
use crate::shared::Shared;

/// Handles the request.
pub(super) async fn handle<B>(shared: &Shared, request: &Request<B>) -> Response<RaftBody> {
    if let Some(refusal) = check_request(shared, request, &Method::GET) {
        return refusal;
    }
    let response = match requesting_member(shared, request) {
        Err(refusal) => *refusal,
        Ok(requester) => match shared.local().term_report().await {
            Ok(answer) => {
                tracing::info!(
                    "remote-peer-id" = %requester,
                    term = answer.term.0,
                    "reported the term to a member that has lost the end of its log"
                );
                ok_response(Bytes::from(term_query::to_json(&answer, shared.local().member())))
            }
            Err(why) => error_response(StatusCode::SERVICE_UNAVAILABLE, &why.to_string()),
        },
    };
    with_cluster_id(shared, response)
}
