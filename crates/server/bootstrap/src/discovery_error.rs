//! Errors of both kinds of discovery, in etcd's words.

use std::path::PathBuf;

use mainstay_client::ConnectError;
use serde::Deserialize;
use tonic::Status;

use crate::http::HttpError;

/// Reason why a discovery service gives no cluster.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DiscoveryError {
    /// The cluster already has all members, and this one is not among them.
    #[error("discovery: cluster is full")]
    FullCluster,
    #[error("discovery: size key not found")]
    SizeNotFound,
    /// The size is no valid number of members.
    #[error("discovery: size key is bad")]
    BadSize,
    /// Two members have one name.
    #[error("discovery: found duplicate name")]
    DuplicateName,
    #[error("discovery: found duplicate id")]
    DuplicateId,
    #[error("discovery: invalid URL")]
    InvalidUrl,
    #[error("discovery: invalid peer URL")]
    InvalidPeerUrl,
    #[error("invalid proxy address {0:?}")]
    InvalidProxy(String),
    #[error("discovery: bad discovery endpoint")]
    BadEndpoint,
    #[error("KeyFile and CertFile must both be present[key: {key}, cert: {cert}]")]
    HalfIdentity { key: PathBuf, cert: PathBuf },
    #[error(transparent)]
    Unreachable(Unreachable),
    #[error(transparent)]
    Keys(#[from] Failure),
    #[error(transparent)]
    Call(#[from] CallError),
}

/// Reason why a call to a v3 service failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    #[error(transparent)]
    Connect(ConnectError),
    #[error("context deadline exceeded")]
    Timeout,
    #[error("{}", .0.message())]
    Status(Box<Status>),
    #[error("the service closed the watch")]
    WatchEnded,
    /// The service canceled a watch, with a text of its own.
    #[error("{reason}")]
    WatchCanceled { reason: String },
}

impl From<Status> for CallError {
    fn from(status: Status) -> CallError {
        CallError::Status(Box::new(status))
    }
}

/// Error of the keys API.
#[derive(Debug, Default, Deserialize, thiserror::Error)]
#[error("{code}: {message} ({cause}) [{index}]")]
#[serde(default)]
pub(crate) struct ApiError {
    #[serde(rename = "errorCode")]
    pub(crate) code: i64,
    message: String,
    cause: String,
    index: u64,
}

/// Reason why a request to the keys API failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    /// The service is unreachable or has no leader. A retry may succeed where etcd retries, too.
    #[error("client: etcd cluster is unavailable or misconfigured; error #0: {0}\n")]
    Unreachable(Unreachable),
    #[error("context deadline exceeded")]
    Timeout,
    #[error("{0}")]
    Api(ApiError),
    #[error(
        "client: response is invalid json. The endpoint is probably not valid etcd cluster endpoint"
    )]
    Json,
    /// The response has no body: the server has ended a long watch.
    #[error("client: response body is empty")]
    Empty,
}

/// Reason why the keys API is unreachable.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unreachable {
    #[error("location header not set")]
    NoLocation,
    #[error("location header not valid URL: {0}")]
    InvalidLocation(String),
    #[error("client: too many redirects")]
    TooManyRedirects,
    #[error("client: etcd member {url} has no leader or fails [{status}]")]
    ServerError { url: String, status: hyper::StatusCode },
    #[error(transparent)]
    Http(HttpError),
}
