//! Discovery through another etcd cluster's v3 API (etcd's `v3discovery`).
//!
//! Members register under `/_etcd/registry/TOKEN/members/`. The first members to register, up to
//! the configured size, form the cluster.

use std::collections::BTreeMap;

use mainstay_config::DiscoveryConfig;
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::MemberId;
use mainstay_types::limits::DISCOVERY_MEMBERS_MAX;
use tokio::time::sleep;
use tracing::{error, info, warn};

use crate::discovery_client::{DiscoveryClient, WatchStream};
use crate::discovery_error::{CallError, DiscoveryError};
use crate::list::InitialCluster;
use crate::{Timeouts, discovery_v2};

/// Registers `member_info` (`name=url,...`) under `local_id`, waits for the other members, and
/// returns the full member list in the same format. Retries forever if the service is unreachable.
///
/// # Errors
/// Fails with etcd's message if the credentials are rejected, the cluster size is missing or
/// invalid, the cluster is full, or a member's URL is invalid.
pub(crate) async fn join_cluster(
    config: &DiscoveryConfig,
    local_id: MemberId,
    member_info: &str,
    timeouts: Timeouts,
) -> Result<String, DiscoveryError> {
    let mut discovery = V3Discovery {
        keys: RegistryKeys::for_token(&config.token),
        local_id,
        client: DiscoveryClient::open(config).await?,
        failure_count: 0,
        timeouts,
    };

    let result = discovery.join(member_info).await;
    match &result {
        Ok(cluster) => info!(cluster = %cluster, "discovery joined cluster successfully"),
        Err(error) => error!(error = %error, "discovery failed to join cluster"),
    }
    result
}

/// The keys that belong to one discovery token.
struct RegistryKeys {
    size_key: String,
    members_prefix: String,
}

impl RegistryKeys {
    fn for_token(token: &str) -> RegistryKeys {
        let prefix = discovery_v2::clean_path(&format!("/_etcd/registry/{token}"));
        RegistryKeys {
            size_key: format!("{prefix}/_config/size"),
            members_prefix: format!("{prefix}/members"),
        }
    }

    fn member_key(&self, id: MemberId) -> String {
        format!("{}/{id}", self.members_prefix)
    }
}

/// One member's session with a v3 discovery service.
struct V3Discovery<'a> {
    keys: RegistryKeys,
    local_id: MemberId,
    client: DiscoveryClient<'a>,
    /// Number of consecutive failures, which determines the backoff.
    failure_count: u32,
    timeouts: Timeouts,
}

/// The members that had registered as of `revision`.
struct RegistryState {
    members: RegisteredMembers,
    /// Expected number of members.
    size: usize,
    revision: i64,
}

/// Members in registration order.
#[derive(Default)]
struct RegisteredMembers {
    /// Maps `(create_revision, key)` to the member's `name=url,...` value.
    by_revision: BTreeMap<(i64, String), String>,
}

impl RegisteredMembers {
    /// Adds a registration. If it is invalid, returns the message to log.
    fn add(
        &mut self,
        keys: &RegistryKeys,
        registration: &Registration,
    ) -> Result<(), &'static str> {
        if !registration.key.starts_with(&keys.members_prefix) {
            return Err("invalid peer registry key");
        }
        if !registration.value.contains('=') {
            return Err("invalid peer info returned from discovery service");
        }
        if self.by_revision.keys().any(|(_, member_key)| *member_key == registration.key) {
            return Err("found duplicate peer from discovery service");
        }

        self.by_revision.insert(
            (registration.create_revision, registration.key.clone()),
            registration.value.clone(),
        );
        Ok(())
    }

    fn len(&self) -> usize {
        self.by_revision.len()
    }

    /// Returns whether `key` is among the first `size` members, or the cluster is not full yet.
    fn has_place_for(&self, key: &str, size: usize) -> bool {
        let mut admitted_keys = self.by_revision.keys().take(size);
        self.len() < size || admitted_keys.any(|(_, member_key)| member_key == key)
    }

    /// Formats the first `size` members as `name=url,...`.
    fn to_initial_cluster(&self, size: usize) -> Result<String, DiscoveryError> {
        let entries: Vec<&str> = self.by_revision.values().take(size).map(String::as_str).collect();
        let list = entries.join(",");
        match InitialCluster::parse(&list) {
            Ok(_) => Ok(list),
            Err(_) => Err(DiscoveryError::InvalidPeerUrl),
        }
    }
}

/// A member's key-value pair in the registry, decoded as strings.
struct Registration {
    key: String,
    value: String,
    create_revision: i64,
}

impl V3Discovery<'_> {
    async fn join(&mut self, member_info: &str) -> Result<String, DiscoveryError> {
        self.read_registry_unless_full().await?;
        self.register(member_info).await;
        let mut registry = self.read_registry_unless_full().await?;
        while registry.members.len() < registry.size {
            self.wait_for_peers(&mut registry).await;
        }
        registry.members.to_initial_cluster(registry.size)
    }

    /// Reads the registry, with retries. Fails if the cluster is full without this member.
    async fn read_registry_unless_full(&mut self) -> Result<RegistryState, DiscoveryError> {
        let registry = loop {
            match self.try_read_registry().await {
                Ok(result) => break result?,
                Err(()) => self.back_off("cluster status check").await,
            }
        };

        self.failure_count = 0;
        if registry.members.has_place_for(&self.keys.member_key(self.local_id), registry.size) {
            Ok(registry)
        } else {
            Err(DiscoveryError::FullCluster)
        }
    }

    /// Reads the registry once. The outer error is retryable; the inner error is fatal.
    async fn try_read_registry(&mut self) -> Result<Result<RegistryState, DiscoveryError>, ()> {
        let size_response = match self.read_range(&self.keys.size_key.clone(), "").await {
            Ok(response) => response,
            Err(error) => {
                let key = &self.keys.size_key;
                warn!(
                    "clusterSizeKey" = %key,
                    error = %error,
                    "failed to get cluster size from discovery service"
                );
                return Err(());
            }
        };
        let Some(kv) = size_response.kvs.first() else {
            return Ok(Err(DiscoveryError::SizeNotFound));
        };
        let Some(size) = parse_cluster_size(&kv.value) else {
            return Ok(Err(DiscoveryError::BadSize));
        };

        let prefix = self.keys.members_prefix.clone();
        let range_end = prefix_end(&self.keys.members_prefix);
        let response = match self.read_range(&prefix, &range_end).await {
            Ok(response) => response,
            Err(error) => {
                warn!(
                    "membersKeyPrefix" = %prefix,
                    error = %error,
                    "failed to get cluster members from discovery service"
                );
                return Err(());
            }
        };

        let mut members = RegisteredMembers::default();
        for kv in &response.kvs {
            self.add_member(&mut members, kv);
        }
        let revision = response.header.map_or(0, |header| header.revision);
        Ok(Ok(RegistryState { members, size, revision }))
    }

    async fn register(&mut self, member_info: &str) {
        let key = self.keys.member_key(self.local_id);
        loop {
            let request = pb::PutRequest {
                key: key.clone().into(),
                value: member_info.to_owned().into(),
                ..pb::PutRequest::default()
            };
            let Err(error) = self.client.put(request).await else { break };
            warn!(
                "memberKey" = %key,
                error = %error,
                "failed to register members itself to the discovery service"
            );
            self.back_off("register member itself").await;
        }

        self.failure_count = 0;
        info!(
            "memberKey" = %key,
            "memberInfo" = %member_info,
            "register member itself successfully"
        );
    }

    /// Adds new registrations to `registry` until the cluster is complete or the watch fails. The
    /// next call resumes after `registry.revision`.
    async fn wait_for_peers(&mut self, registry: &mut RegistryState) {
        info!(
            "clusterSize" = registry.size,
            "found-peers" = registry.members.len(),
            "waiting for peers from discovery service"
        );

        let request = pb::WatchCreateRequest {
            key: self.keys.members_prefix.clone().into(),
            range_end: prefix_end(&self.keys.members_prefix).into(),
            start_revision: registry.revision + 1,
            ..pb::WatchCreateRequest::default()
        };
        let error = match self.client.watch(request).await {
            Ok(watch) => match self.receive_registrations(watch, registry).await {
                Ok(()) => {
                    info!(
                        "clusterSize" = registry.size,
                        "found-peers" = registry.members.len(),
                        "found all needed peers from discovery service"
                    );
                    return;
                }
                Err(error) => error,
            },
            Err(error) => error,
        };

        warn!(error = %error, "error while waiting for peers");
        self.client.switch_endpoint();
        self.back_off("waiting for other members").await;
    }

    async fn receive_registrations(
        &mut self,
        mut watch: WatchStream,
        registry: &mut RegistryState,
    ) -> Result<(), CallError> {
        while registry.members.len() < registry.size {
            let response = watch.responses.message().await?.ok_or(CallError::WatchClosed)?;
            self.failure_count = 0;

            for kv in response.events.iter().filter_map(|event| event.kv.as_ref()) {
                self.add_member(&mut registry.members, kv);
            }
            let revision = response.header.map_or(0, |header| header.revision);
            // The response that confirms the watch arrives before older events are replayed.
            // Resuming from that response's revision could therefore skip registrations.
            if !response.created {
                registry.revision = registry.revision.max(revision);
            }

            if response.canceled {
                // A watch cannot deliver compacted registrations, so read the keys again.
                if response.compact_revision > 0 {
                    registry.revision = response.compact_revision - 1;
                    if let Ok(Ok(latest_state)) = self.try_read_registry().await {
                        registry.members = latest_state.members;
                        registry.revision = latest_state.revision;
                    }
                }
                return Err(CallError::WatchCanceled { reason: response.cancel_reason });
            }
        }
        Ok(())
    }

    fn add_member(&self, members: &mut RegisteredMembers, kv: &mainstay_proto::mvccpb::KeyValue) {
        let decode = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        let registration = Registration {
            key: decode(&kv.key),
            value: decode(&kv.value),
            create_revision: kv.create_revision,
        };

        let key = &registration.key;
        let value = &registration.value;
        match members.add(&self.keys, &registration) {
            Ok(()) => {
                info!(
                    "memberKey" = %key,
                    "memberInfo" = %value,
                    "found peer from discovery service"
                );
            }
            Err(reason) => warn!("memberKey" = %key, "memberInfo" = %value, "{reason}"),
        }
    }

    async fn read_range(&mut self, key: &str, end: &str) -> Result<pb::RangeResponse, CallError> {
        let request = pb::RangeRequest {
            key: key.to_owned().into(),
            range_end: end.to_owned().into(),
            ..pb::RangeRequest::default()
        };
        self.client.range(request).await
    }

    async fn back_off(&mut self, step: &str) {
        self.failure_count = self.failure_count.saturating_add(1);
        let backoff = self.timeouts.retry_delay(self.failure_count);
        warn!(reason = step, backoff = ?backoff, "retry connecting to discovery service");
        sleep(backoff).await;
    }
}

/// Parses the cluster size like Go's `ParseInt`. It must be in `1..=DISCOVERY_MEMBERS_MAX`.
fn parse_cluster_size(value: &[u8]) -> Option<usize> {
    let size = str::from_utf8(value).ok()?.parse().ok()?;
    (1..=DISCOVERY_MEMBERS_MAX).contains(&size).then_some(size)
}

/// Returns the range end for all keys with this prefix, which must end with an ASCII letter.
fn prefix_end(prefix: &str) -> String {
    let (last_byte, leading_bytes) =
        prefix.as_bytes().split_last().expect("registry prefixes are not empty");
    let mut end = String::from_utf8_lossy(leading_bytes).into_owned();
    end.push(char::from(last_byte + 1));
    end
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn registration(key: &str, value: &str, revision: i64) -> Registration {
        Registration { key: key.to_owned(), value: value.to_owned(), create_revision: revision }
    }

    #[test]
    fn earliest_valid_registrations_form_cluster() {
        let keys = RegistryKeys::for_token("t/");
        assert_eq!(keys.size_key, "/_etcd/registry/t/_config/size");
        assert_eq!(prefix_end(&keys.members_prefix), "/_etcd/registry/t/membert");

        let mut members = RegisteredMembers::default();
        for (id, revision) in [("a", 9), ("b", 4), ("c", 7)] {
            let key = format!("{}/{id}", keys.members_prefix);
            let value = format!("{id}=http://{id}:1");
            assert_eq!(members.add(&keys, &registration(&key, &value, revision)), Ok(()));
        }

        // Duplicate and malformed registrations are rejected.
        let duplicate_registration =
            registration(&format!("{}/a", keys.members_prefix), "a=http://a:2", 10);
        let duplicate_error = Err("found duplicate peer from discovery service");
        assert_eq!(members.add(&keys, &duplicate_registration), duplicate_error);
        let value_error = Err("invalid peer info returned from discovery service");
        assert_eq!(
            members.add(&keys, &registration(&keys.member_key(MemberId(1)), "x", 1)),
            value_error
        );
        let key_error = Err("invalid peer registry key");
        assert_eq!(members.add(&keys, &registration("/else", "a=b", 1)), key_error);

        // The create revision decides which members are admitted.
        assert_eq!(
            members.to_initial_cluster(2).expect("valid member list"),
            "b=http://b:1,c=http://c:1"
        );
        let member_key = |id: &str| format!("{}/{id}", keys.members_prefix);
        assert!(
            members.has_place_for(&member_key("c"), 2)
                && !members.has_place_for(&member_key("a"), 2)
        );
        assert!(
            members.has_place_for(&member_key("new"), 4)
                && !members.has_place_for(&member_key("new"), 3)
        );

        // URLs are only validated when the list is built.
        let invalid_registration = registration(&member_key("d"), "d=nowhere", 1);
        assert_eq!(members.add(&keys, &invalid_registration), Ok(()));
        assert_matches!(members.to_initial_cluster(2), Err(DiscoveryError::InvalidPeerUrl));
    }

    #[test]
    fn parse_cluster_size_accepts_only_positive_integers_within_limit() {
        for (text, size) in [
            ("3", Some(3)),
            ("+3", Some(3)),
            ("0", None),
            ("-1", None),
            ("x", None),
            ("", None),
            ("99999999", None),
        ] {
            assert_eq!(parse_cluster_size(text.as_bytes()), size, "{text}");
        }
    }
}
