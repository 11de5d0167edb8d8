//! Client of the Kubernetes API: JSON over one HTTP/2 connection for each API server.
//!
//! A dozen objects are read in each round, so there is no cache and no watch.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper::{Method, Request};
use hyper_util::rt::{TokioExecutor, TokioIo};
use mainstay_client::{Dialer, Options};
use serde_json::Value;

/// Timeout of a call, including a new connection.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Largest answer that is read, in bytes.
const ANSWER_BYTES_MAX: usize = 64 << 20;

/// Reason why a call has failed.
#[derive(Debug)]
pub(crate) enum ApiError {
    /// The server has refused the call, with this status code and message.
    Refused(u16, String),
    /// No usable answer has arrived. The server may have carried out the call.
    Silent(String),
}

impl fmt::Display for ApiError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ApiError::Refused(code, message) => write!(f, "{code}: {message}"),
            ApiError::Silent(why) => f.write_str(why),
        }
    }
}

impl ApiError {
    /// Returns whether the object does not exist.
    pub(crate) fn is_missing(&self) -> bool {
        matches!(self, ApiError::Refused(404, _))
    }

    /// Returns whether the object was changed by another writer, or exists already.
    pub(crate) fn is_conflict(&self) -> bool {
        matches!(self, ApiError::Refused(409, _))
    }
}

/// One API server. Clones share the connection.
#[derive(Clone)]
pub(crate) struct Server {
    pub(crate) url: String,
    options: Options,
    connection: Arc<Mutex<Option<SendRequest<Full<Bytes>>>>>,
}

impl Server {
    pub(crate) fn new(url: &str, options: &Options) -> Server {
        let (url, options) = (url.to_owned(), options.clone());
        Server { url, options, connection: Arc::default() }
    }

    /// Returns whether the server answers `/readyz` with 200.
    pub(crate) async fn is_ready(&self) -> bool {
        self.call(Method::GET, "/readyz", None).await.is_ok()
    }

    /// Returns the object at `path`.
    pub(crate) async fn get(&self, path: &str) -> Result<Value, ApiError> {
        json(&self.call(Method::GET, path, None).await?)
    }

    /// Returns the text at `path`.
    pub(crate) async fn text(&self, path: &str) -> Result<String, ApiError> {
        let body = self.call(Method::GET, path, None).await?;
        Ok(String::from_utf8_lossy(&body).into_owned())
    }

    /// Creates an object in the collection at `path`.
    pub(crate) async fn create(&self, path: &str, object: &Value) -> Result<Value, ApiError> {
        json(&self.call(Method::POST, path, Some(("application/json", object))).await?)
    }

    /// Replaces the object at `path`. The server refuses if `resourceVersion` has changed.
    pub(crate) async fn replace(&self, path: &str, object: &Value) -> Result<Value, ApiError> {
        json(&self.call(Method::PUT, path, Some(("application/json", object))).await?)
    }

    /// Deletes the object at `path` at once.
    pub(crate) async fn delete(&self, path: &str) -> Result<(), ApiError> {
        self.call(Method::DELETE, &format!("{path}?gracePeriodSeconds=0"), None).await.map(drop)
    }

    /// Applies `object` at `path`, as the owner of its fields.
    pub(crate) async fn apply(&self, path: &str, object: &Value) -> Result<Value, ApiError> {
        let path = format!("{path}?fieldManager=mainstay-operator&force=true");
        let body = Some(("application/apply-patch+yaml", object));
        json(&self.call(Method::PATCH, &path, body).await?)
    }

    async fn call(
        &self,
        method: Method,
        path: &str,
        body: Option<(&str, &Value)>,
    ) -> Result<Bytes, ApiError> {
        let called = tokio::time::timeout(TIMEOUT, self.exchange(method, path, body)).await;
        let result = called.unwrap_or_else(|_| Err(ApiError::Silent("no answer in time".into())));
        if let Err(ApiError::Silent(why)) = result {
            *self.connection.lock().unwrap_or_else(PoisonError::into_inner) = None;
            return Err(ApiError::Silent(format!("{}{path}: {why}", self.url)));
        }
        result
    }

    async fn exchange(
        &self,
        method: Method,
        path: &str,
        body: Option<(&str, &Value)>,
    ) -> Result<Bytes, ApiError> {
        let silent = |error: &dyn fmt::Display| ApiError::Silent(error.to_string());
        let mut sender = self.connect().await?;
        let mut request = Request::builder().method(method).uri(format!("{}{path}", self.url));
        let mut bytes = Bytes::new();
        if let Some((kind, object)) = body {
            request = request.header("content-type", kind);
            bytes = serde_json::to_vec(object).map_err(|e| silent(&e))?.into();
        }
        let request = request.body(Full::new(bytes)).map_err(|e| silent(&e))?;
        let answer = sender.send_request(request).await.map_err(|e| silent(&e))?;
        let code = answer.status();
        let body = Limited::new(answer.into_body(), ANSWER_BYTES_MAX).collect().await;
        let body = body.map_err(|e| silent(&e))?.to_bytes();
        if code.is_success() {
            return Ok(body);
        }
        let message = json(&body).ok().and_then(|v| Some(v.get("message")?.as_str()?.to_owned()));
        Err(ApiError::Refused(code.as_u16(), message.unwrap_or_else(|| code.to_string())))
    }

    async fn connect(&self) -> Result<SendRequest<Full<Bytes>>, ApiError> {
        let known = self.connection.lock().unwrap_or_else(PoisonError::into_inner).clone();
        if let Some(sender) = known.filter(|sender| !sender.is_closed()) {
            return Ok(sender);
        }
        // Certificates are read again, because kubeadm renews them.
        let dialer = Dialer::new(&self.url, &self.options);
        let dialer = dialer.map_err(|e| ApiError::Silent(e.to_string()))?;
        let deadline = tokio::time::Instant::now() + TIMEOUT;
        let socket = dialer.dial(deadline).await.map_err(|e| ApiError::Silent(e.to_string()))?;
        let shaken = handshake(TokioExecutor::new(), TokioIo::new(socket)).await;
        let (sender, connection) = shaken.map_err(|e| ApiError::Silent(e.to_string()))?;
        // The next call notices that the connection has ended.
        tokio::spawn(async move { drop(connection.await) });
        let mut known = self.connection.lock().unwrap_or_else(PoisonError::into_inner);
        *known = Some(sender.clone());
        Ok(sender)
    }
}

fn json(body: &[u8]) -> Result<Value, ApiError> {
    serde_json::from_slice(body)
        .map_err(|e| ApiError::Silent(format!("the answer is no JSON: {e}")))
}
