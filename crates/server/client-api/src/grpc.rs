//! gRPC framing over HTTP/2 bodies, independent of etcd.
//!
//! A [`Service`] receives message bytes and appends message bytes. Only this module knows the HTTP
//! library (hyper).

mod body;
mod frame;
mod serve;
pub(crate) mod timeout;
mod unsent;

use std::future::Future;

use bytes::{Bytes, BytesMut};
use mainstay_grpc::Status;

use crate::api::{Call, RequestMessages, ResponseSink};

pub(crate) use body::{Body, HandlerOutput, Lines, Streaming};
pub(crate) use frame::Frame;
pub(crate) use serve::{
    SingleMessage, check_response_len, error_response, is_grpc, refuse_without_name, serve,
    streaming, unary,
};

/// Handler of all calls.
pub(crate) trait Service: Clone + 'static {
    /// Refuses a call for its credentials before its message is complete. A call that passes is
    /// checked again when it is served.
    fn check_credentials(&self, call: &Call) -> impl Future<Output = Result<(), Status>>;

    /// Serves a unary call. `request` is the message. The response is appended to `out`.
    fn unary(
        &self,
        call: &Call,
        request: Bytes,
        out: &mut BytesMut,
    ) -> impl Future<Output = Result<(), Status>>;

    /// Serves a streaming call until it ends.
    fn stream<R: RequestMessages, W: ResponseSink>(
        self,
        call: Box<Call>,
        requests: R,
        responses: W,
    ) -> impl Future<Output = Result<(), Status>> + 'static;
}
