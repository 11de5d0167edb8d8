//! Errors of v2 and v3 discovery. The messages match etcd's.

use std::path::PathBuf;

use mainstay_client::ConnectError;
use serde::Deserialize;
use tonic::Status;

use crate::http::HttpError;

/// Failure to obtain the member list from a discovery service.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DiscoveryError {
    /// The cluster has reached its size without this member.
    #[error("discovery: cluster is full")]
    FullCluster,
    #[error("discovery: size key not found")]
    SizeNotFound,
    /// The size key does not contain a valid member count.
    #[error("discovery: size key is bad")]
    BadSize,
    /// Two members have the same name.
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
    IncompleteKeyPair { key: PathBuf, cert: PathBuf },
    #[error(transparent)]
    Unreachable(UnreachableError),
    #[error(transparent)]
    KeysApi(#[from] KeysApiError),
    #[error(transparent)]
    Call(#[from] CallError),
}

/// Failure of a gRPC call to a v3 discovery service.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    #[error(transparent)]
    Connect(ConnectError),
    #[error("context deadline exceeded")]
    Timeout,
    #[error("{}", .0.message())]
    Status(Box<Status>),
    #[error("the service closed the watch")]
    WatchClosed,
    /// The service canceled the watch.
    #[error("{reason}")]
    WatchCanceled { reason: String },
}

impl From<Status> for CallError {
    fn from(status: Status) -> CallError {
        CallError::Status(Box::new(status))
    }
}

/// Body of an error response from the v2 keys API.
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

/// Failure of a request to the v2 keys API.
#[derive(Debug, thiserror::Error)]
pub(crate) enum KeysApiError {
    /// The service is unreachable or has no leader. This is retried wherever etcd retries it.
    #[error("client: etcd cluster is unavailable or misconfigured; error #0: {0}\n")]
    Unreachable(UnreachableError),
    #[error("context deadline exceeded")]
    Timeout,
    #[error("{0}")]
    Api(ApiError),
    #[error(
        "client: response is invalid json. The endpoint is probably not valid etcd cluster endpoint"
    )]
    InvalidJson,
    /// The response has no body, which happens when the server closes an idle watch.
    #[error("client: response body is empty")]
    EmptyBody,
}

/// Reason why the v2 keys API is considered unreachable.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UnreachableError {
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
