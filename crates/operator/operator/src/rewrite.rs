//! Stored values: which key they have, and how they get another one.

use std::collections::BTreeSet;

use mainstay_decisions::{Component, Provider};
use tokio::task::JoinSet;

use crate::api::{ApiError, Server};
use crate::context::{Context, Round};
use crate::kinds::RESOURCES;
use crate::{crash, keys, say};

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

/// Returns which API server has not loaded the encryption file yet. `None`: each one shows the hash
/// of exactly this file.
pub(crate) async fn unloaded(context: &Context, round: &Round) -> Result<Option<String>, String> {
    // Metrics are long, and the servers that remain during a restart have enough to do.
    let nodes = round.view.rollouts.get(&Component::ApiServer).map(|rollout| &rollout.status.nodes);
    if let Some((name, _)) = nodes.into_iter().flatten().find(|(_, node)| node.target.is_some()) {
        return Ok(Some(format!("kube-apiserver of {name} gets a new revision")));
    }
    let (_, hash) = round.encryption.file(&context.files.kubernetes("pki/sa.key"))?;
    let path = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices\
                ?labelSelector=kubernetes.io/service-name=kubernetes";
    let slices = round.server.get(path).await.map_err(|error| error.to_string())?;
    let endpoints = slices["items"].as_array().into_iter().flatten();
    let endpoints = endpoints.filter_map(|slice| slice["endpoints"].as_array()).flatten();
    for address in endpoints.filter_map(|endpoint| endpoint.pointer("/addresses/0")?.as_str()) {
        if !round.addresses.values().any(|known| known == address) {
            return Ok(Some(format!("the API server at {address} belongs to no Node")));
        }
    }
    for node in round.view.hosts.keys() {
        let address = round.addresses.get(node).ok_or_else(|| format!("{node} has no address"))?;
        let metrics = context.server_at(address).text("/metrics").await;
        let metrics = metrics.map_err(|error| error.to_string())?;
        let has_hash = metrics.lines().any(|line| {
            line.starts_with("apiserver_encryption_config_controller_last_config_info")
                && line.contains(&format!("hash=\"sha256:{hash}\""))
        });
        if !has_hash {
            return Ok(Some(format!("kube-apiserver of {node} has not loaded the new file")));
        }
    }
    Ok(None)
}

/// Returns the prefixes of the encrypted resources in etcd.
fn prefixes() -> impl Iterator<Item = String> {
    let resources = RESOURCES.iter().flat_map(|(_, names)| names.split(", "));
    resources.map(|resource| match resource.split_once('.') {
        Some((plural, group)) => format!("/registry/{group}/{plural}/"),
        None => format!("/registry/{resource}/"),
    })
}

/// Reads the form of every value from etcd itself.
pub(crate) async fn read(
    context: &Context,
    round: &Round,
    writer: Provider,
) -> Result<Stored, String> {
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
    // Each cluster has ConfigMaps, so an empty answer proves nothing.
    if stored.forms.is_empty() {
        return Err("etcd has no ConfigMap in /registry: --etcd-prefix is not supported".to_owned());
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
pub(crate) async fn rewrite(server: &Server, keys: &[String]) -> Result<(), String> {
    say(&format!("{} values get another key", keys.len()));
    let mut writes = JoinSet::new();
    // An object that a webhook refuses must not keep the others in their old form.
    let mut refused = None;
    for key in keys {
        let path = api_path(key).ok_or_else(|| format!("{key} in etcd is no object"))?;
        let server = server.clone();
        if writes.len() >= PARALLEL
            && let Some(written) = writes.join_next().await
        {
            refused = refused.or(written.map_err(|error| error.to_string())??);
        }
        writes.spawn(async move { rewrite_one(&server, &path).await });
    }
    while let Some(written) = writes.join_next().await {
        refused = refused.or(written.map_err(|error| error.to_string())??);
    }
    crash::after(keys);
    refused.map_or(Ok(()), Err)
}

/// Returns the reason if the API refuses this object. An API that does not answer is an error.
async fn rewrite_one(server: &Server, path: &str) -> Result<Option<String>, String> {
    match async { server.replace(path, &server.get(path).await?).await }.await {
        Ok(_) => Ok(None),
        // Another writer has stored it in the new form already, or deleted it.
        Err(error) if error.is_conflict() || error.is_missing() => Ok(None),
        Err(ApiError::Silent(why)) => Err(why),
        Err(error) => Ok(Some(format!("{path}: {error}"))),
    }
}

/// Removes plain values from etcd's history and from free pages, which every snapshot copies.
pub(crate) async fn forget(context: &Context, round: &Round, revision: i64) -> Result<(), String> {
    let members = round.view.members.as_ref().ok_or("etcd gives no linearizable answer")?;
    if let Some(holder) = &round.view.restart.holder {
        return Err(format!("defragmentation waits for the restart on {}", holder.host));
    }
    // A host with a target may take the lock at any moment. New targets wait for this controller.
    let nodes = round.view.rollouts.get(&Component::Etcd).map(|rollout| &rollout.status.nodes);
    if let Some((name, _)) = nodes.into_iter().flatten().find(|(_, node)| node.target.is_some()) {
        return Err(format!("defragmentation waits for the new revision of etcd on {name}"));
    }
    if members.iter().any(|member| !member.healthy || member.learner) {
        return Err("defragmentation waits until all members answer and vote".to_owned());
    }
    say("plain values leave etcd's history");
    let (leader, others): (Vec<_>, Vec<_>) = members.iter().partition(|member| member.leader);
    // A compaction waits only for the rows of the member that is asked, and needs a new revision.
    for (member, revision) in others.iter().chain(&leader).zip(revision..) {
        let client = round.clients.get(&member.id).ok_or("a member has no client URL")?;
        context.etcd.compact(client, revision).await?;
        // Defragmentation blocks a member of Go's etcd, so the quorum needs all others.
        for other in round.clients.values() {
            if !context.etcd.is_healthy(other).await {
                return Err(format!("defragmentation waits for the member at {other}"));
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
        assert_eq!(forget(&context, &round, 1).await, Ok(()));
        with_target(&mut round, "b");
        let why = forget(&context, &round, 1).await.unwrap_err();
        assert!(why.contains("new revision of etcd on b"), "{why}");
    }
}
