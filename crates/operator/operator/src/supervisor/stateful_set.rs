//! The supervisor's read-only queries to the Kubernetes API server.

use std::time::Duration;

use anyhow::{Context as _, Result};
use k8s_openapi::api::apps::v1 as apps;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::{Api, Client, Config};
use tokio::time::timeout;

/// Timeout of an API request. It is short because shutting down waits for one such request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// This pod's StatefulSet, whose volume claim template must be named `data`.
pub(super) struct StatefulSet {
    name: String,
    client: Client,
}

impl StatefulSet {
    pub(super) fn new(name: &str) -> Result<StatefulSet> {
        let config =
            Config::incluster().context("--stateful-set needs the service account of a pod")?;
        Ok(StatefulSet { name: name.to_owned(), client: Client::try_from(config)? })
    }

    /// Fetches the desired number of replicas.
    pub(super) async fn replicas(&self) -> Result<usize> {
        let api = Api::<apps::StatefulSet>::default_namespaced(self.client.clone());
        let scale =
            timeout(REQUEST_TIMEOUT, api.get_scale(&self.name)).await.context("no response")??;
        // The API server omits `replicas` if it is zero.
        Ok(scale.spec.and_then(|spec| spec.replicas).unwrap_or(0).try_into()?)
    }

    /// Returns whether the API server confirms that a pod has no volume.
    pub(super) async fn lacks_volume_claim(&self, pod: &str) -> bool {
        let api = Api::<PersistentVolumeClaim>::default_namespaced(self.client.clone());
        matches!(timeout(REQUEST_TIMEOUT, api.get_opt(&format!("data-{pod}"))).await, Ok(Ok(None)))
    }

    /// Returns the `kubectl exec` prefix for running a command in `pod`.
    pub(super) fn kubectl_exec_prefix(&self, pod: &str) -> String {
        format!("kubectl -n {} exec {pod} -- ", self.client.default_namespace())
    }
}
