//! A client for one Kubernetes API server. It caches nothing, as safety checks need live data.

use std::error::Error as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kube::api::PatchParams;
use kube::config::AuthInfo;
use kube::{Client, Config};
use parking_lot::Mutex;

/// Timeout of a request, including the time to connect.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// A failed request to an API server.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ApiError {
    /// The server rejected the request with this HTTP status code and message.
    #[error("{0}: {1}")]
    Refused(u16, String),
    /// No usable response arrived from this URL. The server may have executed the request.
    #[error("{0}: {causes}", causes = format_with_root_cause(.1))]
    Failed(String, Box<kube::Error>),
    /// The key that signs and verifies Leases is unavailable.
    #[error(transparent)]
    Key(#[from] crate::keys::KeyDerivationError),
    /// The request to this URL timed out. The server may still execute it.
    #[error("{0}: no response in time")]
    Timeout(String),
}

/// Formats an error with its innermost cause, which explains why a connection failed.
fn format_with_root_cause(error: &kube::Error) -> String {
    match std::iter::successors(error.source(), |&cause| cause.source()).skip(1).last() {
        Some(cause) => format!("{error}: {cause}"),
        None => error.to_string(),
    }
}

impl ApiError {
    /// Returns whether the object does not exist.
    pub(crate) fn is_not_found(&self) -> bool {
        matches!(self, ApiError::Refused(404, _))
    }

    /// Returns whether the object was changed by another writer, or already exists.
    pub(crate) fn is_conflict(&self) -> bool {
        matches!(self, ApiError::Refused(409, _))
    }
}

/// Returns the parameters of a server-side apply that makes the operator own the fields it sets.
pub(crate) fn force_apply_params() -> PatchParams {
    PatchParams::apply("mainstay-operator").force()
}

/// Treats a conflict as success, because it means that another host wrote the object first.
pub(crate) fn ignore_conflict<T>(result: Result<T, ApiError>) -> Result<(), ApiError> {
    match result {
        Err(error) if !error.is_conflict() => Err(error),
        _ => Ok(()),
    }
}

/// A client for one API server. Clones share their connections.
#[derive(Clone)]
pub(crate) struct ApiClient {
    pub(crate) url: String,
    /// kubeadm's certificate directory.
    pub(crate) pki_dir: Arc<Path>,
    client: Arc<Mutex<Option<Client>>>,
}

impl ApiClient {
    pub(crate) fn new(url: &str, pki_dir: &Path) -> ApiClient {
        ApiClient { url: url.to_owned(), pki_dir: pki_dir.into(), client: Arc::default() }
    }

    /// Returns whether `/readyz` responds with status 200.
    pub(crate) async fn is_ready(&self) -> bool {
        self.get_text("/readyz").await.is_ok()
    }

    /// Sends a GET request for `path` and returns the response body.
    pub(crate) async fn get_text(&self, path: &str) -> Result<String, ApiError> {
        self.call(|client| async move {
            let request = hyper::Request::get(path).body(Vec::new());
            client.request_text(request.map_err(kube::Error::HttpError)?).await
        })
        .await
    }

    /// Runs `call` with a kube client, giving up after [`REQUEST_TIMEOUT`].
    pub(crate) async fn call<T, F: Future<Output = kube::Result<T>>>(
        &self,
        call: impl FnOnce(Client) -> F,
    ) -> Result<T, ApiError> {
        let result =
            tokio::time::timeout(REQUEST_TIMEOUT, async { call(self.client()?).await }).await;
        let error = match result {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(kube::Error::Api(status))) => ApiError::Refused(status.code, status.message),
            Ok(Err(error)) => ApiError::Failed(self.url.clone(), Box::new(error)),
            Err(_) => ApiError::Timeout(self.url.clone()),
        };

        // Discard the client after a transport error or a 401. A new client reloads the
        // certificates, which kubeadm may have renewed.
        if !matches!(error, ApiError::Refused(400 | 402.., _)) {
            *self.client.lock() = None;
        }
        Err(error)
    }

    fn client(&self) -> kube::Result<Client> {
        let mut cached_client = self.client.lock();
        if let Some(client) = &*cached_client {
            return Ok(client.clone());
        }

        let pki_path = |name| Some(self.pki_dir.join(name).to_string_lossy().into_owned());
        let url =
            self.url.parse::<hyper::Uri>().map_err(|error| kube::Error::HttpError(error.into()))?;
        let mut config = Config::new(url);
        config.root_cert_file = Some(self.pki_dir.join("ca.crt"));
        // Otherwise kube also loads the system's CAs, and fails on a host that has none.
        config.root_cert = Some(Vec::new());
        config.auth_info = AuthInfo {
            client_certificate: pki_path("apiserver-kubelet-client.crt"),
            client_key: pki_path("apiserver-kubelet-client.key"),
            ..AuthInfo::default()
        };
        // Do not retry here. The next reconciliation retries, based on a fresh observation.
        config.default_retry = false;
        Ok(cached_client.insert(Client::try_from(config)?).clone())
    }
}
