//! What the supervisor reads from the API server of Kubernetes. It writes nothing there.

use std::time::Duration;

use anyhow::{Context as _, Result};
use k8s_openapi::api::apps::v1 as apps;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::{Api, Client, Config};
use tokio::time::timeout;

/// Timeout of a call. A member that is asked to stop waits for one.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The StatefulSet of this pod, whose template for claims is named `data`.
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

    /// Returns the number of replicas.
    pub(super) async fn replicas(&self) -> Result<usize> {
        let api = Api::<apps::StatefulSet>::default_namespaced(self.client.clone());
        let scale = timeout(TIMEOUT, api.get_scale(&self.name)).await.context("no response")??;
        // The response omits a zero.
        Ok(scale.spec.and_then(|spec| spec.replicas).unwrap_or(0).try_into()?)
    }

    /// Returns whether the API server confirms that a pod has no volume.
    pub(super) async fn lacks_claim(&self, pod: &str) -> bool {
        let api = Api::<PersistentVolumeClaim>::default_namespaced(self.client.clone());
        matches!(timeout(TIMEOUT, api.get_opt(&format!("data-{pod}"))).await, Ok(Ok(None)))
    }

    /// Returns the beginning of a command that runs in a pod.
    pub(super) fn exec(&self, pod: &str) -> String {
        format!("kubectl -n {} exec {pod} -- ", self.client.default_namespace())
    }
}
