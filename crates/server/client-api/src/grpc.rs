//! gRPC framing over HTTP/2 bodies, independent of etcd.
//!
//! A [`Service`] receives encoded requests and produces encoded responses, so it does not depend on
//! the HTTP library (hyper).

mod body;
mod frame;
mod serve;
mod unsent;

use std::future::Future;

use bytes::{Bytes, BytesMut};
use mainstay_grpc::Status;

use crate::api::{RequestMessages, ResponseSink, RpcCall};

pub(crate) use body::{HandlerOutput, LineSource, ResponseBody, StreamingCall};
pub(crate) use frame::ResponseFrame;
pub(crate) use serve::{
    SingleMessage, check_response_len, error_response, is_grpc, reject_missing_authority,
    run_unary, serve, start_streaming_call,
};

/// Handles calls, regardless of the protocol over which they arrived.
pub(crate) trait Service: Clone + 'static {
    /// Checks the credentials of a call before its request has fully arrived. A call that passes is
    /// checked again when it is served.
    fn check_credentials(&self, call: &RpcCall) -> impl Future<Output = Result<(), Status>>;

    /// Serves a unary call and appends the encoded response to `out`.
    fn unary(
        &self,
        call: &RpcCall,
        request: Bytes,
        out: &mut BytesMut,
    ) -> impl Future<Output = Result<(), Status>>;

    /// Serves a streaming call to completion.
    fn stream<R: RequestMessages, W: ResponseSink>(
        self,
        call: Box<RpcCall>,
        requests: R,
        responses: W,
    ) -> impl Future<Output = Result<(), Status>> + 'static;
}
