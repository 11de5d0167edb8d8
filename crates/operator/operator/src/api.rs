//! One API server, which is asked live: a safety check must not rest on a cache.

use std::error::Error as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kube::api::PatchParams;
use kube::config::AuthInfo;
use kube::{Client, Config};
use parking_lot::Mutex;

/// Timeout of a call, including a new connection.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Reason why a call has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ApiError {
    /// The server has refused the call, with this status code and message.
    #[error("{0}: {1}")]
    Refused(u16, String),
    /// No usable response has arrived. The server may have carried out the call.
    #[error("{0}: {causes}", causes = with_causes(.1))]
    Failed(String, Box<kube::Error>),
    /// A Lease cannot be signed or checked.
    #[error(transparent)]
    Key(#[from] crate::keys::KeyError),
    /// The server may still carry out the call.
    #[error("{0}: no response in time")]
    Timeout(String),
}

/// Returns an error with its innermost cause, which says why a connection has failed.
fn with_causes(error: &kube::Error) -> String {
    match std::iter::successors(error.source(), |&cause| cause.source()).skip(1).last() {
        Some(cause) => format!("{error}: {cause}"),
        None => error.to_string(),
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

/// Returns the options of a server-side apply, by which the operator owns the fields that it sets.
pub(crate) fn as_owner() -> PatchParams {
    PatchParams::apply("mainstay-operator").force()
}

/// Accepts that another host has done the same.
pub(crate) fn allow_conflict<T>(result: Result<T, ApiError>) -> Result<(), ApiError> {
    result.map(drop).or_else(|error| if error.is_conflict() { Ok(()) } else { Err(error) })
}

/// One API server. Clones share the connections.
#[derive(Clone)]
pub(crate) struct Server {
    pub(crate) url: String,
    /// kubeadm's directory of certificates.
    pub(crate) pki: Arc<Path>,
    client: Arc<Mutex<Option<Client>>>,
}

impl Server {
    pub(crate) fn new(url: &str, pki: &Path) -> Server {
        Server { url: url.to_owned(), pki: pki.into(), client: Arc::default() }
    }

    /// Returns whether the server answers `/readyz` with 200.
    pub(crate) async fn is_ready(&self) -> bool {
        self.text("/readyz").await.is_ok()
    }

    /// Returns the text at `path`.
    pub(crate) async fn text(&self, path: &str) -> Result<String, ApiError> {
        self.call(|client| async move {
            let request = hyper::Request::get(path).body(Vec::new());
            client.request_text(request.map_err(kube::Error::HttpError)?).await
        })
        .await
    }

    /// Makes a call within [`TIMEOUT`].
    pub(crate) async fn call<T, F: Future<Output = kube::Result<T>>>(
        &self,
        call: impl FnOnce(Client) -> F,
    ) -> Result<T, ApiError> {
        let called = tokio::time::timeout(TIMEOUT, async { call(self.client()?).await }).await;
        let error = match called {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(kube::Error::Api(status))) => ApiError::Refused(status.code, status.message),
            Ok(Err(error)) => ApiError::Failed(self.url.clone(), Box::new(error)),
            Err(_) => ApiError::Timeout(self.url.clone()),
        };
        // A new client reads the certificates again, which kubeadm may have renewed.
        if !matches!(error, ApiError::Refused(400 | 402.., _)) {
            *self.client.lock() = None;
        }
        Err(error)
    }

    fn client(&self) -> kube::Result<Client> {
        let mut known = self.client.lock();
        if let Some(client) = &*known {
            return Ok(client.clone());
        }
        let file = |name| Some(self.pki.join(name).to_string_lossy().into_owned());
        let url = self.url.parse::<hyper::Uri>().map_err(|e| kube::Error::HttpError(e.into()))?;
        let mut config = Config::new(url);
        config.root_cert_file = Some(self.pki.join("ca.crt"));
        // Otherwise kube also loads the CAs of the system, and fails on a host that has none.
        config.root_cert = Some(Vec::new());
        config.auth_info = AuthInfo {
            client_certificate: file("apiserver-kubelet-client.crt"),
            client_key: file("apiserver-kubelet-client.key"),
            ..AuthInfo::default()
        };
        // The next round tries again, with a new look at the cluster.
        config.default_retry = false;
        Ok(known.insert(Client::try_from(config)?).clone())
    }
}
