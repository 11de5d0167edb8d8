//! Re-encryption: finds out which key encrypts each stored value, and rewrites outdated values.
//!
//! A *provider* is an entry in the API servers' encryption file. The first entry, the *write
//! provider*, encrypts new values.

use std::collections::BTreeSet;

use futures_util::stream::{self, StreamExt as _};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::Api;
use kube::api::{GetParams, ListParams, PostParams};
use mainstay_local_host::crash;
use mainstay_operator_plan::{EncryptionProvider, KubeComponent, RolloutObstacle};
use tracing::info;

use crate::api::{ApiClient, ApiError};
use crate::context::{ClusterObservation, OperatorContext};
use crate::error::{EncryptionObstacle, Result};
use crate::{keys, kinds};

/// Maximum number of objects that are rewritten concurrently.
const CONCURRENT_WRITES_MAX: usize = 8;
/// Maximum number of objects rewritten per reconciliation, so that rollouts and status updates
/// are not delayed for long.
const REWRITES_PER_ROUND_MAX: usize = 2000;

/// The result of scanning the stored values of all encrypted resources.
pub(crate) struct EncryptionScan {
    /// The providers that wrote at least one value.
    pub(crate) providers: BTreeSet<EncryptionProvider>,
    /// Up to [`REWRITES_PER_ROUND_MAX`] etcd keys whose values do not use the write provider.
    pub(crate) outdated_keys: Vec<String>,
    /// The etcd revision at which the last resource was read.
    pub(crate) revision: i64,
}

/// Checks that every API server reports the hash of the current encryption file in its metrics.
pub(crate) async fn check_encryption_file_loaded(
    context: &OperatorContext,
    observation: &ClusterObservation,
) -> Result<()> {
    // Do not scrape during a rollout. The metrics are large, and the API servers that are still up
    // already carry extra load.
    let nodes = observation
        .cluster
        .rollouts
        .get(&KubeComponent::ApiServer)
        .map(|rollout| &rollout.status.nodes);
    if let Some((name, _)) =
        nodes.into_iter().flatten().find(|(_, node)| node.target_revision.is_some())
    {
        return Err(EncryptionObstacle::Rollout(name.clone()).into());
    }
    let hash =
        observation.encryption.render_file(&context.files.kubernetes_path("pki/sa.key"))?.hash;

    // An API server that belongs to no Node would escape the check below.
    let endpoint_slices = observation.server.call(|client| async {
        let selector = ListParams::default().labels("kubernetes.io/service-name=kubernetes");
        Api::<EndpointSlice>::namespaced(client, "default").list(&selector).await
    });
    let endpoints = endpoint_slices.await?.into_iter().flat_map(|slice| slice.endpoints);
    for address in endpoints.filter_map(|endpoint| endpoint.addresses.into_iter().next()) {
        if !observation.addresses.values().any(|node_address| *node_address == address) {
            return Err(EncryptionObstacle::UnknownApiServer(address).into());
        }
    }

    for node in observation.cluster.hosts.keys() {
        let address = observation
            .addresses
            .get(node)
            .ok_or_else(|| EncryptionObstacle::NoAddress(node.clone()))?;
        let metrics = context.server_at(address).get_text("/metrics").await?;
        let has_loaded_file = metrics.lines().any(|line| {
            line.starts_with("apiserver_encryption_config_controller_last_config_info")
                && line.contains(&format!("hash=\"sha256:{hash}\""))
        });
        if !has_loaded_file {
            return Err(EncryptionObstacle::NotLoaded(node.clone()).into());
        }
    }
    Ok(())
}

/// Returns the prefixes of the encrypted resources in etcd.
fn encrypted_prefixes() -> impl Iterator<Item = String> {
    kinds::encrypted_resources().map(|resource| match resource.split_once('.') {
        Some((plural, group)) => format!("/registry/{group}/{plural}/"),
        None => format!("/registry/{resource}/"),
    })
}

/// Reads the encrypted resources directly from etcd, and detects the provider of each value.
pub(crate) async fn scan_stored_values(
    context: &OperatorContext,
    observation: &ClusterObservation,
    write_provider: EncryptionProvider,
) -> Result<EncryptionScan> {
    let (endpoint, _) = context.fetch_member_list(&observation.addresses).await?;
    let mut scan =
        EncryptionScan { providers: BTreeSet::new(), outdated_keys: Vec::new(), revision: 0 };
    for prefix in encrypted_prefixes() {
        let visit = |key: &[u8], value: &[u8]| {
            let provider = keys::detect_provider(value);
            scan.providers.insert(provider);
            if provider != write_provider && scan.outdated_keys.len() < REWRITES_PER_ROUND_MAX {
                scan.outdated_keys.push(String::from_utf8_lossy(key).into_owned());
            }
        };
        scan.revision = context.etcd.scan_prefix(&endpoint, &prefix, visit).await?;
    }

    // Every cluster has ConfigMaps, so finding nothing means that they are stored elsewhere.
    if scan.providers.is_empty() {
        return Err(EncryptionObstacle::UnsupportedPrefix.into());
    }
    Ok(scan)
}

/// Converts an etcd key to the URL path of its object in the Kubernetes API.
fn api_path(key: &str) -> Option<String> {
    let mut parts = key.strip_prefix("/registry/")?.split('/');
    let first_segment = parts.next()?;
    let (group_path, plural) = if first_segment.contains('.') {
        (format!("/apis/{first_segment}/v1"), parts.next()?)
    } else {
        ("/api/v1".to_owned(), first_segment)
    };
    match (parts.next()?, parts.next()) {
        (namespace, Some(name)) => {
            Some(format!("{group_path}/namespaces/{namespace}/{plural}/{name}"))
        }
        (name, None) => Some(format!("{group_path}/{plural}/{name}")),
    }
}

/// Writes each object back unchanged, which makes the API server store it with the write provider.
///
/// # Errors
/// Fails if the API server rejects an object or does not respond. The next reconciliation retries.
pub(crate) async fn rewrite_objects(server: &ApiClient, keys: &[String]) -> Result<()> {
    info!("re-encrypting {} values with another key", keys.len());
    let writes: Vec<_> = keys.iter().map(|key| rewrite_object(server, key)).collect();
    let mut writes = stream::iter(writes).buffer_unordered(CONCURRENT_WRITES_MAX);

    // Continue after a rejection, so that one object blocked by a webhook does not block the rest.
    let mut first_rejection = None;
    while let Some(result) = writes.next().await {
        first_rejection = first_rejection.or(result?);
    }

    crash::inject_after(keys);
    first_rejection.map_or(Ok(()), |obstacle| Err(obstacle.into()))
}

/// Rewrites one object. Returns the obstacle if the API server rejects it, and an error if the
/// server does not respond.
async fn rewrite_object(server: &ApiClient, key: &str) -> Result<Option<EncryptionObstacle>> {
    let path = api_path(key).ok_or_else(|| EncryptionObstacle::NotAnObject(key.to_owned()))?;
    let (collection, name) = path.rsplit_once('/').unwrap_or_default();

    // Keep the object as text, because deserializing it would drop unknown fields.
    let get_and_replace = server.call(|client| async move {
        let builder = kube::core::Request::new(collection);
        let get_request =
            builder.get(name, &GetParams::default()).map_err(kube::Error::BuildRequest)?;
        let body = client.request_text(get_request).await?;
        let put_request = builder
            .replace(name, &PostParams::default(), body.into())
            .map_err(kube::Error::BuildRequest)?;
        client.request_text(put_request).await
    });

    match get_and_replace.await {
        Ok(_) => Ok(None),
        // Another writer has already stored the object with the new provider, or deleted it.
        Err(error) if error.is_conflict() || error.is_not_found() => Ok(None),
        Err(error @ ApiError::Refused(..)) => {
            Ok(Some(EncryptionObstacle::RewriteRefused(path, error)))
        }
        Err(error) => Err(error.into()),
    }
}

/// Removes unencrypted values from etcd's history and free pages, both of which snapshots include.
pub(crate) async fn purge_plaintext(
    context: &OperatorContext,
    observation: &ClusterObservation,
    revision: i64,
) -> Result<()> {
    let members = observation.cluster.members.as_ref().ok_or(RolloutObstacle::NoQuorum)?;
    if let Some(holder) = &observation.cluster.restart_lock.holder {
        return Err(EncryptionObstacle::Restart(holder.host.clone()).into());
    }
    // A host with a target revision could take the restart lock at any moment. No new target can
    // appear meanwhile, because only this controller assigns them.
    let nodes =
        observation.cluster.rollouts.get(&KubeComponent::Etcd).map(|rollout| &rollout.status.nodes);
    if let Some((name, _)) =
        nodes.into_iter().flatten().find(|(_, node)| node.target_revision.is_some())
    {
        return Err(EncryptionObstacle::EtcdRollout(name.clone()).into());
    }
    if members.iter().any(|member| !member.is_healthy || member.is_learner) {
        return Err(EncryptionObstacle::MembersNotVoting.into());
    }

    info!("removing unencrypted values from etcd's history");
    let (leader, followers): (Vec<_>, Vec<_>) = members.iter().partition(|member| member.is_leader);
    // A physical compaction waits only for the member that receives the request, so send one to
    // each member. etcd requires each of them to have a higher revision than the previous one.
    for (member, revision) in followers.iter().chain(&leader).zip(revision..) {
        let client_url =
            observation.client_urls.get(&member.id).ok_or(EncryptionObstacle::MembersNotVoting)?;
        context.etcd.compact(client_url, revision).await?;
        // Upstream etcd serves no requests while it defragments, so all members must be healthy.
        for endpoint in observation.client_urls.values() {
            if !context.etcd.is_healthy(endpoint).await {
                return Err(EncryptionObstacle::MemberUnhealthy(endpoint.clone()).into());
            }
        }
        context.etcd.defragment(client_url).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::tests::{offline_fixture, set_etcd_target_revision};

    #[test]
    fn etcd_keys_map_to_kubernetes_api_paths() {
        let to_path = |key| api_path(key).unwrap();
        assert_eq!(
            to_path("/registry/secrets/default/s1"),
            "/api/v1/namespaces/default/secrets/s1"
        );
        assert_eq!(
            to_path("/registry/route.openshift.io/routes/a/b"),
            "/apis/route.openshift.io/v1/namespaces/a/routes/b"
        );
        assert_eq!(
            to_path("/registry/oauth.openshift.io/oauthaccesstokens/x"),
            "/apis/oauth.openshift.io/v1/oauthaccesstokens/x"
        );
        assert_eq!(api_path("/other/secrets/a/b"), None);
        assert!(
            encrypted_prefixes().any(|prefix| prefix == "/registry/route.openshift.io/routes/")
        );
    }

    #[tokio::test]
    async fn defragmentation_waits_for_pending_etcd_rollout() {
        let (context, mut observation) = offline_fixture("defragmentation");
        purge_plaintext(&context, &observation, 1).await.unwrap();

        set_etcd_target_revision(&mut observation, "b");
        let message = purge_plaintext(&context, &observation, 1).await.unwrap_err().to_string();
        assert!(message.contains("new revision of etcd on b"), "{message}");
    }
}
