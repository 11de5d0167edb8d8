//! The supervisor's requests to the Kubernetes API server.

use std::time::Duration;

use anyhow::{Context as _, Result};
use k8s_openapi::api::apps::v1 as apps;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kube::api::{Patch, PatchParams};
use kube::{Api, Client, Config, ResourceExt as _};
use mainstay_operator_plan::supervisor::PeerHostState;
use tokio::time::timeout;

/// Timeout of an API request. It is short because shutting down waits for one such request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum age of a claim that counts as created together with its pod. The StatefulSet controller
/// creates a missing claim in the request before the one that creates the pod.
const NEW_CLAIM_AGE_MAX_SECS: i64 = 10;
/// Marks a claim that has held a member. If its volume is empty later, the data is missing.
const USED_CLAIM_ANNOTATION: &str = "mainstay.internal/has-held-member";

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

    /// Returns what the API server knows about the volume of a pod that does not respond.
    pub(super) async fn observe_volume(&self, pod_name: &str) -> PeerHostState {
        let pods = Api::<Pod>::default_namespaced(self.client.clone());
        let claims = self.claims();
        let claim_name = claim_name(pod_name);
        let requests =
            async { tokio::try_join!(pods.get_opt(pod_name), claims.get_opt(&claim_name)) };
        match timeout(REQUEST_TIMEOUT, requests).await {
            Ok(Ok((pod, claim))) => classify_volume(pod.as_ref(), claim.as_ref()),
            _ => PeerHostState::Unknown,
        }
    }

    /// Returns whether [`StatefulSet::mark_claim`] was called for a pod's current claim.
    pub(super) async fn has_claim_held_member(&self, pod_name: &str) -> Result<bool> {
        let claim = timeout(REQUEST_TIMEOUT, self.claims().get_opt(&claim_name(pod_name)))
            .await
            .context("no response")??;
        Ok(claim.is_some_and(|claim| claim.annotations().contains_key(USED_CLAIM_ANNOTATION)))
    }

    /// Records that a pod's claim has held a member. A pod without persistence has no claim.
    pub(super) async fn mark_claim(&self, pod_name: &str) -> Result<()> {
        let annotations = serde_json::json!({USED_CLAIM_ANNOTATION: "true"});
        let patch = Patch::Merge(serde_json::json!({"metadata": {"annotations": annotations}}));
        let name = claim_name(pod_name);
        let request = async { self.claims().patch(&name, &PatchParams::default(), &patch).await };
        match timeout(REQUEST_TIMEOUT, request).await.context("no response")? {
            Err(kube::Error::Api(status)) if status.is_not_found() => Ok(()),
            result => Ok(result.map(drop)?),
        }
    }

    fn claims(&self) -> Api<PersistentVolumeClaim> {
        Api::default_namespaced(self.client.clone())
    }

    /// Returns the `kubectl exec` prefix for running a command in `pod`.
    pub(super) fn kubectl_exec_prefix(&self, pod: &str) -> String {
        format!("kubectl -n {} exec {pod} -- ", self.client.default_namespace())
    }
}

fn claim_name(pod_name: &str) -> String {
    format!("data-{pod_name}")
}

fn classify_volume(pod: Option<&Pod>, claim: Option<&PersistentVolumeClaim>) -> PeerHostState {
    // A pod on a node may be running behind a network partition, even without a claim.
    if pod.and_then(|pod| pod.spec.as_ref()?.node_name.as_ref()).is_some() {
        return PeerHostState::Unknown;
    }
    let Some(claim) = claim else { return PeerHostState::Absent };

    let is_deleted = claim.metadata.deletion_timestamp.is_some();
    let is_unbound = claim.spec.as_ref().is_some_and(|spec| spec.volume_name.is_none());
    // Many storage classes bind a new claim immediately, although its pod cannot be scheduled.
    let is_new = pod
        .and_then(|pod| pod.metadata.creation_timestamp.as_ref())
        .zip(claim.metadata.creation_timestamp.as_ref())
        .is_some_and(|(pod_time, claim_time)| {
            pod_time.0.as_second() - claim_time.0.as_second() <= NEW_CLAIM_AGE_MAX_SECS
        });
    if is_deleted || is_unbound || is_new {
        PeerHostState::Discarded
    } else {
        PeerHostState::Unknown
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn volume_counts_as_lost_only_if_claim_was_deleted_and_pod_has_no_node() {
        let old = json!({"creationTimestamp": "2026-01-01T09:59:00Z"});
        let new = json!({"creationTimestamp": "2026-01-01T09:59:59Z"});
        let deleted = json!({"deletionTimestamp": "2026-01-01T09:59:59Z"});
        let bound = json!({"volumeName": "volume"});
        let pod_on = |node: Option<&str>| -> Pod {
            let metadata = json!({"creationTimestamp": "2026-01-01T10:00:00Z"});
            from_value(json!({"metadata": metadata, "spec": {"nodeName": node}})).unwrap()
        };

        for (claim, expected_state) in [
            (json!(null), PeerHostState::Absent),
            (json!({"metadata": old, "spec": bound}), PeerHostState::Unknown),
            (json!({"metadata": old, "spec": {}}), PeerHostState::Discarded),
            (json!({"metadata": new, "spec": bound}), PeerHostState::Discarded),
            (json!({"metadata": deleted, "spec": bound}), PeerHostState::Discarded),
        ] {
            let claim: Option<PersistentVolumeClaim> = from_value(claim).unwrap();
            let classify = |node| classify_volume(Some(&pod_on(node)), claim.as_ref());
            assert_eq!(classify(None), expected_state, "{claim:?}");
            assert_eq!(classify(Some("node")), PeerHostState::Unknown, "{claim:?}");
        }
    }
}
