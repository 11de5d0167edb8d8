//! Stored values: which key they have, and how they get another one.

use std::collections::BTreeSet;

use futures_util::stream::{self, StreamExt as _};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::Api;
use kube::api::{GetParams, ListParams, PostParams};
use mainstay_operator_plan::{Component, Obstacle, Provider};
use tracing::info;

use crate::api::{ApiError, Server};
use crate::context::{Context, Round};
use crate::error::{EncryptionObstacle, Result};
use crate::{crash, keys, kinds};

/// Values that are written at the same time.
const PARALLEL: usize = 8;
/// Values that one round writes. Rollouts and conditions wait for the end of the round.
const BATCH: usize = 2000;

/// Values of all encrypted resources.
pub(crate) struct Stored {
    pub(crate) forms: BTreeSet<Provider>,
    /// Keys of etcd whose values have another form than the writer's, at most [`BATCH`].
    pub(crate) others: Vec<String>,
    /// Revision of the last read.
    pub(crate) revision: i64,
}

/// Checks that each API server shows the hash of exactly this encryption file.
pub(crate) async fn check_loaded(context: &Context, round: &Round) -> Result<()> {
    // Metrics are long, and the servers that remain during a restart have enough to do.
    let nodes = round.view.rollouts.get(&Component::ApiServer).map(|rollout| &rollout.status.nodes);
    if let Some((name, _)) = nodes.into_iter().flatten().find(|(_, node)| node.target.is_some()) {
        return Err(EncryptionObstacle::Rollout(name.clone()).into());
    }
    let (_, hash) = round.encryption.file(&context.files.kubernetes("pki/sa.key"))?;
    let slices = round.server.call(|client| async {
        let of_api = ListParams::default().labels("kubernetes.io/service-name=kubernetes");
        Api::<EndpointSlice>::namespaced(client, "default").list(&of_api).await
    });
    let endpoints = slices.await?.into_iter().flat_map(|slice| slice.endpoints);
    for address in endpoints.filter_map(|endpoint| endpoint.addresses.into_iter().next()) {
        if !round.addresses.values().any(|known| *known == address) {
            return Err(EncryptionObstacle::UnknownApiServer(address).into());
        }
    }
    for node in round.view.hosts.keys() {
        let address =
            round.addresses.get(node).ok_or_else(|| EncryptionObstacle::NoAddress(node.clone()))?;
        let metrics = context.server_at(address).text("/metrics").await?;
        let has_hash = metrics.lines().any(|line| {
            line.starts_with("apiserver_encryption_config_controller_last_config_info")
                && line.contains(&format!("hash=\"sha256:{hash}\""))
        });
        if !has_hash {
            return Err(EncryptionObstacle::NotLoaded(node.clone()).into());
        }
    }
    Ok(())
}

/// Returns the prefixes of the encrypted resources in etcd.
fn prefixes() -> impl Iterator<Item = String> {
    kinds::encrypted_resources().map(|resource| match resource.split_once('.') {
        Some((plural, group)) => format!("/registry/{group}/{plural}/"),
        None => format!("/registry/{resource}/"),
    })
}

/// Reads the form of every value from etcd itself.
pub(crate) async fn read(context: &Context, round: &Round, writer: Provider) -> Result<Stored> {
    let (endpoint, _) = context.member_list(&round.addresses).await?;
    let mut stored = Stored { forms: BTreeSet::new(), others: Vec::new(), revision: 0 };
    for prefix in prefixes() {
        let visit = |key: &[u8], value: &[u8]| {
            let form = keys::form(value);
            stored.forms.insert(form);
            if form != writer && stored.others.len() < BATCH {
                stored.others.push(String::from_utf8_lossy(key).into_owned());
            }
        };
        stored.revision = context.etcd.read_all(&endpoint, &prefix, visit).await?;
    }
    // Each cluster has ConfigMaps, so an empty response proves nothing.
    if stored.forms.is_empty() {
        return Err(EncryptionObstacle::OtherPrefix.into());
    }
    Ok(stored)
}

/// Returns the path in the API of a key in etcd.
fn api_path(key: &str) -> Option<String> {
    let mut parts = key.strip_prefix("/registry/")?.split('/');
    let first = parts.next()?;
    let (group, plural) = if first.contains('.') {
        (format!("/apis/{first}/v1"), parts.next()?)
    } else {
        ("/api/v1".to_owned(), first)
    };
    match (parts.next()?, parts.next()) {
        (namespace, Some(name)) => Some(format!("{group}/namespaces/{namespace}/{plural}/{name}")),
        (name, None) => Some(format!("{group}/{plural}/{name}")),
    }
}

/// Writes each object back as it is, which stores it in the writer's form.
///
/// # Errors
/// An API server refuses or does not answer. The next round begins again.
pub(crate) async fn rewrite(server: &Server, keys: &[String]) -> Result<()> {
    info!("re-encrypting {} values with another key", keys.len());
    let writes: Vec<_> = keys.iter().map(|key| rewrite_one(server, key)).collect();
    let mut writes = stream::iter(writes).buffer_unordered(PARALLEL);
    // An object that a webhook refuses must not keep the others in their old form.
    let mut refused = None;
    while let Some(written) = writes.next().await {
        refused = refused.or(written?);
    }
    crash::after(keys);
    refused.map_or(Ok(()), |why| Err(why.into()))
}

/// Returns the reason if the API refuses this object. An API that does not answer is an error.
async fn rewrite_one(server: &Server, key: &str) -> Result<Option<EncryptionObstacle>> {
    let path = api_path(key).ok_or_else(|| EncryptionObstacle::NoObject(key.to_owned()))?;
    let (collection, name) = path.rsplit_once('/').unwrap_or_default();
    // The object stays text, so that no field is lost which our types lack.
    let written = server.call(|client| async move {
        let objects = kube::core::Request::new(collection);
        let get = objects.get(name, &GetParams::default()).map_err(kube::Error::BuildRequest)?;
        let put =
            objects.replace(name, &PostParams::default(), client.request_text(get).await?.into());
        client.request_text(put.map_err(kube::Error::BuildRequest)?).await
    });
    match written.await {
        Ok(_) => Ok(None),
        // Another writer has stored it in the new form already, or deleted it.
        Err(error) if error.is_conflict() || error.is_missing() => Ok(None),
        Err(error @ ApiError::Refused(..)) => {
            Ok(Some(EncryptionObstacle::RewriteRefused(path, error)))
        }
        Err(error) => Err(error.into()),
    }
}

/// Removes plain values from etcd's history and from free pages, which every snapshot copies.
pub(crate) async fn forget(context: &Context, round: &Round, revision: i64) -> Result<()> {
    let members = round.view.members.as_ref().ok_or(Obstacle::NoQuorum)?;
    if let Some(holder) = &round.view.restart.holder {
        return Err(EncryptionObstacle::Restart(holder.host.clone()).into());
    }
    // A host with a target may take the lock at any moment. New targets wait for this controller.
    let nodes = round.view.rollouts.get(&Component::Etcd).map(|rollout| &rollout.status.nodes);
    if let Some((name, _)) = nodes.into_iter().flatten().find(|(_, node)| node.target.is_some()) {
        return Err(EncryptionObstacle::EtcdRollout(name.clone()).into());
    }
    if members.iter().any(|member| !member.healthy || member.learner) {
        return Err(EncryptionObstacle::MembersNotVoting.into());
    }
    info!("removing unencrypted values from etcd's history");
    let (leader, others): (Vec<_>, Vec<_>) = members.iter().partition(|member| member.leader);
    // A compaction waits only for the rows of the member that is asked, and needs a new revision.
    for (member, revision) in others.iter().chain(&leader).zip(revision..) {
        let client = round.clients.get(&member.id).ok_or(EncryptionObstacle::MembersNotVoting)?;
        context.etcd.compact(client, revision).await?;
        // Defragmentation blocks an upstream member's etcd, so the quorum needs all others.
        for other in round.clients.values() {
            if !context.etcd.is_healthy(other).await {
                return Err(EncryptionObstacle::MemberUnhealthy(other.clone()).into());
            }
        }
        context.etcd.defragment(client).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::tests::{offline, with_target};

    #[test]
    fn keys_of_etcd_lead_to_objects() {
        let path = |key| api_path(key).unwrap();
        assert_eq!(path("/registry/secrets/default/s1"), "/api/v1/namespaces/default/secrets/s1");
        assert_eq!(
            path("/registry/route.openshift.io/routes/a/b"),
            "/apis/route.openshift.io/v1/namespaces/a/routes/b"
        );
        assert_eq!(
            path("/registry/oauth.openshift.io/oauthaccesstokens/x"),
            "/apis/oauth.openshift.io/v1/oauthaccesstokens/x"
        );
        assert_eq!(api_path("/other/secrets/a/b"), None);
        assert!(prefixes().any(|prefix| prefix == "/registry/route.openshift.io/routes/"));
    }

    #[tokio::test]
    async fn defragmentation_waits_for_a_host_that_may_take_the_lock() {
        let (context, mut round) = offline("defragmentation");
        forget(&context, &round, 1).await.unwrap();
        with_target(&mut round, "b");
        let why = forget(&context, &round, 1).await.unwrap_err().to_string();
        assert!(why.contains("new revision of etcd on b"), "{why}");
    }
}
