//! Resources of one shard.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use mainstay_connections::{Http2Keepalive, InFlightCount, RaftHttpHandler, ShutdownSignal};

use crate::http::HttpEndpoints;
use crate::metrics::grpc::GrpcCounters;
use crate::services::Services;

/// Resources of a shard that its connections use.
pub(crate) struct ShardContext {
    pub(crate) services: Services,
    pub(crate) http: HttpEndpoints,
    pub(crate) counters: Rc<GrpcCounters>,
    /// Maximum length of one request message in bytes.
    pub(crate) max_message_bytes: usize,
    pub(crate) max_concurrent_streams: u32,
    pub(crate) keepalive: Http2Keepalive,
    pub(crate) header_timeout: Duration,
    pub(crate) drain_timeout: Duration,
    pub(crate) shutdown: ShutdownSignal,
    /// Handler for Raft transport requests. `None` if the server does not serve peers.
    pub(crate) raft: Option<Arc<dyn RaftHttpHandler>>,
    /// Number of open Raft responses, which shutdown does not wait for.
    pub(crate) raft_responses: InFlightCount,
}
