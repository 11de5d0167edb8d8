//! Discovery by another v3 cluster (etcd's `v3discovery`). Members register below
//! `/_etcd/registry/TOKEN/members/`. The first ones, up to the size of the cluster, form it.

use std::collections::BTreeMap;

use mainstay_config::DiscoveryConfig;
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::MemberId;
use mainstay_types::limits::DISCOVERY_MEMBERS_MAX;
use tokio::time::sleep;
use tracing::{error, info, warn};

use crate::discovery_client::{DiscoveryClient, Watch};
use crate::discovery_error::{CallError, DiscoveryError};
use crate::list::MemberList;
use crate::{Timeouts, discovery_v2};

/// Registers `me` as `own` (`name=url,...`), waits for the other members, and returns the list of
/// all.
///
/// # Errors
/// The token has no valid size, the cluster is full, or a member's URL is invalid, in etcd's words.
/// An unreachable service is retried for ever.
pub(crate) async fn join(
    settings: &DiscoveryConfig,
    me: MemberId,
    own: &str,
    waits: Timeouts,
) -> Result<String, DiscoveryError> {
    let mut discovery = Discovery {
        keys: Keys::of(&settings.token),
        me,
        service: DiscoveryClient::open(settings).await?,
        failures: 0,
        timeouts: waits,
    };
    let joined = discovery.join(own).await;
    match &joined {
        Ok(cluster) => info!(cluster = %cluster, "discovery joined cluster successfully"),
        Err(why) => error!(error = %why, "discovery failed to join cluster"),
    }
    joined
}

/// Keys at the service.
struct Keys {
    size: String,
    members: String,
}

impl Keys {
    fn of(token: &str) -> Keys {
        let prefix = discovery_v2::clean(&format!("/_etcd/registry/{token}"));
        Keys { size: format!("{prefix}/_config/size"), members: format!("{prefix}/members") }
    }

    fn member(&self, id: MemberId) -> String {
        format!("{}/{id}", self.members)
    }
}

struct Discovery<'a> {
    keys: Keys,
    me: MemberId,
    service: DiscoveryClient<'a>,
    /// Number of failures in a row.
    failures: u32,
    timeouts: Timeouts,
}

/// Registered members at one revision.
struct RegistryState {
    members: Registered,
    size: usize,
    revision: i64,
}

/// Members in the order of their registration.
#[derive(Default)]
struct Registered {
    /// Maps the key's creation revision and the key to the value.
    by_revision: BTreeMap<(i64, String), String>,
}

impl Registered {
    /// Adds a registration, or returns why it is invalid.
    fn add(&mut self, keys: &Keys, kv: &Entry) -> Result<(), &'static str> {
        if !kv.key.starts_with(&keys.members) {
            return Err("invalid peer registry key");
        }
        if !kv.value.contains('=') {
            return Err("invalid peer info returned from discovery service");
        }
        if self.by_revision.keys().any(|(_, known)| *known == kv.key) {
            return Err("found duplicate peer from discovery service");
        }
        self.by_revision.insert((kv.revision, kv.key.clone()), kv.value.clone());
        Ok(())
    }

    fn len(&self) -> usize {
        self.by_revision.len()
    }

    /// Returns whether `key` is among the first `size` members, or may still become one.
    fn admits(&self, key: &str, size: usize) -> bool {
        let first = self.by_revision.keys().take(size);
        self.len() < size || first.into_iter().any(|(_, known)| known == key)
    }

    fn list(&self, size: usize) -> Result<String, DiscoveryError> {
        let first: Vec<&str> = self.by_revision.values().take(size).map(String::as_str).collect();
        let list = first.join(",");
        match MemberList::parse(&list) {
            Ok(_) => Ok(list),
            Err(_) => Err(DiscoveryError::InvalidPeerUrl),
        }
    }
}

/// Key and value of the service as text.
struct Entry {
    key: String,
    value: String,
    revision: i64,
}

impl Discovery<'_> {
    async fn join(&mut self, own: &str) -> Result<String, DiscoveryError> {
        self.check().await?;
        self.register(own).await;
        let mut found = self.check().await?;
        while found.members.len() < found.size {
            self.wait(&mut found).await;
        }
        found.members.list(found.size)
    }

    /// Reads the members. Returns an error when the cluster is full without this one.
    async fn check(&mut self) -> Result<RegistryState, DiscoveryError> {
        let found = loop {
            match self.try_read().await {
                Ok(found) => break found?,
                Err(()) => self.back_off("cluster status check").await,
            }
        };
        self.failures = 0;
        if found.members.admits(&self.keys.member(self.me), found.size) {
            Ok(found)
        } else {
            Err(DiscoveryError::FullCluster)
        }
    }

    /// Reads the members once. The outer error means that a retry may succeed.
    async fn try_read(&mut self) -> Result<Result<RegistryState, DiscoveryError>, ()> {
        let size = match self.range(&self.keys.size.clone(), "").await {
            Ok(answer) => answer,
            Err(error) => {
                let key = &self.keys.size;
                warn!("clusterSizeKey" = %key, error = %error, "failed to get cluster size from discovery service");
                return Err(());
            }
        };
        let Some(kv) = size.kvs.first() else { return Ok(Err(DiscoveryError::SizeNotFound)) };
        let Some(size) = read_size(&kv.value) else {
            return Ok(Err(DiscoveryError::BadSize));
        };
        let from = self.keys.members.clone();
        let to = prefix_end(&self.keys.members);
        let answer = match self.range(&from, &to).await {
            Ok(answer) => answer,
            Err(error) => {
                warn!("membersKeyPrefix" = %from, error = %error, "failed to get cluster members from discovery service");
                return Err(());
            }
        };
        let mut members = Registered::default();
        for kv in &answer.kvs {
            self.add_member(&mut members, kv);
        }
        let revision = answer.header.map_or(0, |header| header.revision);
        Ok(Ok(RegistryState { members, size, revision }))
    }

    async fn register(&mut self, own: &str) {
        let key = self.keys.member(self.me);
        loop {
            let ask = pb::PutRequest {
                key: key.clone().into(),
                value: own.to_owned().into(),
                ..pb::PutRequest::default()
            };
            let Err(error) = self.service.put(ask).await else { break };
            warn!("memberKey" = %key, error = %error, "failed to register members itself to the discovery service");
            self.back_off("register member itself").await;
        }
        self.failures = 0;
        info!("memberKey" = %key, "memberInfo" = %own, "register member itself successfully");
    }

    /// Adds new registrations to `found` until there are enough, or until the watch ends. The next
    /// call resumes at the last revision.
    async fn wait(&mut self, found: &mut RegistryState) {
        info!(
            "clusterSize" = found.size,
            "found-peers" = found.members.len(),
            "waiting for peers from discovery service"
        );
        let ask = pb::WatchCreateRequest {
            key: self.keys.members.clone().into(),
            range_end: prefix_end(&self.keys.members).into(),
            start_revision: found.revision + 1,
            ..pb::WatchCreateRequest::default()
        };
        let why = match self.service.watch(ask).await {
            Ok(watch) => match self.read_watch(watch, found).await {
                Ok(()) => {
                    info!(
                        "clusterSize" = found.size,
                        "found-peers" = found.members.len(),
                        "found all needed peers from discovery service"
                    );
                    return;
                }
                Err(why) => why,
            },
            Err(why) => why,
        };
        warn!(error = %why, "error while waiting for peers");
        self.service.next_endpoint();
        self.back_off("waiting for other members").await;
    }

    async fn read_watch(
        &mut self,
        mut watch: Watch,
        found: &mut RegistryState,
    ) -> Result<(), CallError> {
        while found.members.len() < found.size {
            let answer = watch.responses.message().await?;
            let answer = answer.ok_or(CallError::WatchEnded)?;
            self.failures = 0;
            for kv in answer.events.iter().filter_map(|event| event.kv.as_ref()) {
                self.add_member(&mut found.members, kv);
            }
            let revision = answer.header.map_or(0, |header| header.revision);
            if !answer.created {
                found.revision = found.revision.max(revision);
            }
            if answer.canceled {
                // Compacted registrations are no longer in the watch, so read the keys again.
                if answer.compact_revision > 0 {
                    found.revision = answer.compact_revision - 1;
                    if let Ok(Ok(again)) = self.try_read().await {
                        (found.members, found.revision) = (again.members, again.revision);
                    }
                }
                return Err(CallError::WatchCanceled { reason: answer.cancel_reason });
            }
        }
        Ok(())
    }

    fn add_member(&self, members: &mut Registered, kv: &mainstay_proto::mvccpb::KeyValue) {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        let entry =
            Entry { key: text(&kv.key), value: text(&kv.value), revision: kv.create_revision };
        let key = &entry.key;
        let value = &entry.value;
        match members.add(&self.keys, &entry) {
            Ok(()) => {
                info!("memberKey" = %key, "memberInfo" = %value, "found peer from discovery service");
            }
            Err(why) => warn!("memberKey" = %key, "memberInfo" = %value, "{why}"),
        }
    }

    async fn range(&mut self, key: &str, end: &str) -> Result<pb::RangeResponse, CallError> {
        let ask = pb::RangeRequest {
            key: key.to_owned().into(),
            range_end: end.to_owned().into(),
            ..pb::RangeRequest::default()
        };
        self.service.range(ask).await
    }

    async fn back_off(&mut self, step: &str) {
        self.failures = self.failures.saturating_add(1);
        let backoff = self.timeouts.retry_pause(self.failures);
        warn!(reason = step, backoff = ?backoff, "retry connecting to discovery service");
        sleep(backoff).await;
    }
}

/// Parses a size like Go's `ParseInt`. The size must be above zero and no larger than a cluster can
/// be.
fn read_size(value: &[u8]) -> Option<usize> {
    let size = str::from_utf8(value).ok()?.parse().ok()?;
    (1..=DISCOVERY_MEMBERS_MAX).contains(&size).then_some(size)
}

/// Returns the range end for all keys with this prefix, which must end with an ASCII letter.
fn prefix_end(prefix: &str) -> String {
    let (last, rest) = prefix.as_bytes().split_last().expect("a prefix of ours is not empty");
    let mut end = String::from_utf8_lossy(rest).into_owned();
    end.push(char::from(last + 1));
    end
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(key: &str, value: &str, revision: i64) -> Entry {
        Entry { key: key.to_owned(), value: value.to_owned(), revision }
    }

    #[test]
    fn the_first_so_many_by_their_registration_are_the_cluster() {
        let keys = Keys::of("t/");
        assert_eq!(keys.size, "/_etcd/registry/t/_config/size");
        assert_eq!(prefix_end(&keys.members), "/_etcd/registry/t/membert");
        let mut members = Registered::default();
        for (id, revision) in [("a", 9), ("b", 4), ("c", 7)] {
            let key = format!("{}/{id}", keys.members);
            let value = format!("{id}=http://{id}:1");
            assert_eq!(members.add(&keys, &entry(&key, &value, revision)), Ok(()));
        }
        let again = entry(&format!("{}/a", keys.members), "a=http://a:2", 10);
        let double = Err("found duplicate peer from discovery service");
        assert_eq!(members.add(&keys, &again), double);
        let odd = Err("invalid peer info returned from discovery service");
        assert_eq!(members.add(&keys, &entry(&keys.member(MemberId(1)), "x", 1)), odd);
        let elsewhere = Err("invalid peer registry key");
        assert_eq!(members.add(&keys, &entry("/else", "a=b", 1)), elsewhere);
        assert_eq!(members.list(2).expect("a list"), "b=http://b:1,c=http://c:1");
        let key = |id: &str| format!("{}/{id}", keys.members);
        assert!(members.admits(&key("c"), 2) && !members.admits(&key("a"), 2));
        assert!(members.admits(&key("new"), 4) && !members.admits(&key("new"), 3));
        let wrong = entry(&key("d"), "d=nowhere", 1);
        assert_eq!(members.add(&keys, &wrong), Ok(()));
        assert!(matches!(members.list(2), Err(DiscoveryError::InvalidPeerUrl)));
    }

    #[test]
    fn sizes_are_whole_numbers_above_zero() {
        for (text, size) in [
            ("3", Some(3)),
            ("+3", Some(3)),
            ("0", None),
            ("-1", None),
            ("x", None),
            ("", None),
            ("99999999", None),
        ] {
            assert_eq!(read_size(text.as_bytes()), size, "{text}");
        }
    }
}
