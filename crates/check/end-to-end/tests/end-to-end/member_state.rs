//! Reads the whole state of a member through its API.

use std::collections::BTreeMap;
use std::fmt;

use mainstay_client::Client;
use mainstay_end_to_end::StandaloneMember;
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::mvccpb;

use crate::long_timeouts;

/// Approximate number of older revisions at which all keys are read.
const SAMPLED_REVISION_COUNT: i64 = 8;
/// Approximate number of revisions to hash. Each hash covers all older rows, so hashing every
/// revision would take quadratic time.
const HASHED_REVISION_COUNT: i64 = 50;

/// A member's state as seen through its API. Members with the same data compare equal.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct MemberState {
    /// The current revision.
    pub(crate) revision: i64,
    /// Revision of the latest compaction, or -1 if there was none.
    pub(crate) compact_revision: i64,
    /// All key-value pairs at a sample of revisions, including the current one.
    pub(crate) rows: BTreeMap<i64, Vec<mvccpb::KeyValue>>,
    /// Every lease, by ID.
    pub(crate) leases: LeasesById,
    /// Result of a linearizable `MemberList`.
    pub(crate) members: Vec<pb::Member>,
    /// Active NOSPACE alarms.
    pub(crate) alarms: Vec<pb::AlarmMember>,
    /// The `etcdcluster` field of `/version`.
    pub(crate) cluster_version: String,
    /// HashKV at the newest revision, and at evenly spaced older ones.
    pub(crate) hashes: BTreeMap<i64, u32>,
}

impl MemberState {
    /// Returns one line per difference, or an empty string if there are none.
    pub(crate) fn differences(&self, other: &MemberState) -> String {
        let mut report = String::new();
        let mut add_difference = |label: &str, left: &dyn fmt::Debug, right: &dyn fmt::Debug| {
            // Strip the padding from values to keep the line readable.
            let line = format!("{label}: {left:?} and {right:?}\n").replace("xxxxxxxxxxxxxxxx", "");
            report.push_str(&line);
        };

        let summarize = |state: &MemberState| {
            (state.revision, state.compact_revision, state.cluster_version.clone())
        };
        if summarize(self) != summarize(other) {
            add_difference("revision, compaction, version", &summarize(self), &summarize(other));
        }
        if self.members != other.members {
            add_difference("members", &self.members, &other.members);
        }
        if self.alarms != other.alarms {
            add_difference("alarms", &self.alarms, &other.alarms);
        }

        for id in self.leases.keys().chain(other.leases.keys()) {
            let left = self.leases.get(id);
            let right = other.leases.get(id);
            if left != right {
                add_difference(&format!("lease {id}"), &left, &right);
            }
        }

        for revision in self.hashes.keys().chain(other.hashes.keys()) {
            let left = self.hashes.get(revision);
            let right = other.hashes.get(revision);
            if left != right {
                add_difference(&format!("hash at {revision}"), &left, &right);
            }
        }

        for (revision, rows) in &self.rows {
            let other_rows = other.rows.get(revision).map(Vec::as_slice).unwrap_or_default();
            let first_mismatch = rows.iter().zip(other_rows).find(|(left, right)| left != right);
            if first_mismatch.is_some() || rows.len() != other_rows.len() {
                let counts = (rows.len(), other_rows.len());
                add_difference(&format!("rows at {revision}"), &counts, &first_mismatch);
            }
        }

        report
    }
}

impl fmt::Display for MemberState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "revision {}, compacted {}, {} leases, {} alarms, {} hashes",
            self.revision,
            self.compact_revision,
            self.leases.len(),
            self.alarms.len(),
            self.hashes.len()
        )
    }
}

async fn connect(endpoint: &str) -> anyhow::Result<Client> {
    Client::connect(endpoint, &long_timeouts::options()).await.map_err(anyhow::Error::from)
}

/// Reads the state with many separate requests, so nothing may write to the member meanwhile.
pub(crate) async fn read_state(member: &StandaloneMember) -> anyhow::Result<MemberState> {
    let client = connect(&member.endpoint()).await?;
    query_state(&client, &member.http_get("/version")?).await.map_err(anyhow::Error::from)
}

async fn query_state(client: &Client, version_json: &str) -> Result<MemberState, tonic::Status> {
    let latest_hash =
        client.maintenance().hash_kv(pb::HashKvRequest { revision: 0 }).await?.into_inner();
    let revision = latest_hash.header.map(|header| header.revision).unwrap_or_default();
    let compact_revision = latest_hash.compact_revision;
    let first_revision = compact_revision.max(0) + 1;

    let mut hashes = BTreeMap::new();
    let step = ((revision - first_revision) / HASHED_REVISION_COUNT).max(1) as usize;
    for revision in (first_revision..=revision).rev().step_by(step) {
        let response =
            client.maintenance().hash_kv(pb::HashKvRequest { revision }).await?.into_inner();
        hashes.insert(revision, response.hash);
    }

    let step = ((revision - first_revision) / SAMPLED_REVISION_COUNT).max(1) as usize;
    let mut rows = BTreeMap::new();
    for sampled_revision in (first_revision..=revision).step_by(step).chain([revision]) {
        rows.insert(sampled_revision, read_all_keys(client, sampled_revision).await?);
    }

    let member_list_request = pb::MemberListRequest { linearizable: true };
    let alarm_list_request = alarm_request(pb::alarm_request::AlarmAction::Get, 0);
    let version: serde_json::Value = serde_json::from_str(version_json).unwrap_or_default();
    Ok(MemberState {
        revision,
        compact_revision,
        rows,
        leases: read_leases(client).await?,
        members: client.cluster().member_list(member_list_request).await?.into_inner().members,
        alarms: client.maintenance().alarm(alarm_list_request).await?.into_inner().alarms,
        cluster_version: version["etcdcluster"].as_str().unwrap_or_default().to_owned(),
        hashes,
    })
}

/// Reads all key-value pairs at the current revision.
pub(crate) async fn read_current_keys(
    member: &StandaloneMember,
) -> anyhow::Result<Vec<mvccpb::KeyValue>> {
    let client = connect(&member.endpoint()).await?;
    Ok(read_all_keys(&client, 0).await?)
}

async fn read_all_keys(
    client: &Client,
    revision: i64,
) -> Result<Vec<mvccpb::KeyValue>, tonic::Status> {
    let request = pb::RangeRequest {
        key: bytes::Bytes::from_static(&[0]),
        range_end: bytes::Bytes::from_static(&[0]),
        revision,
        ..Default::default()
    };
    Ok(client.kv().range(request).await?.into_inner().kvs)
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ObservedLease {
    granted_ttl_secs: i64,
    sorted_keys: Vec<bytes::Bytes>,
}

type LeasesById = BTreeMap<i64, ObservedLease>;

async fn read_leases(client: &Client) -> Result<LeasesById, tonic::Status> {
    let lease_list =
        client.lease().lease_leases(pb::LeaseLeasesRequest {}).await?.into_inner().leases;
    let mut leases = BTreeMap::new();
    for lease in lease_list {
        let request = pb::LeaseTimeToLiveRequest { id: lease.id, keys: true };
        let mut response = client.lease().lease_time_to_live(request).await?.into_inner();
        response.keys.sort_unstable();
        leases.insert(
            lease.id,
            ObservedLease { granted_ttl_secs: response.granted_ttl, sorted_keys: response.keys },
        );
    }
    Ok(leases)
}

fn alarm_request(action: pb::alarm_request::AlarmAction, member_id: u64) -> pb::AlarmRequest {
    let alarm = pb::AlarmType::Nospace as i32;
    pb::AlarmRequest { action: action as i32, member_id, alarm }
}

async fn set_alarm(endpoint: &str, action: pb::alarm_request::AlarmAction) -> anyhow::Result<()> {
    let client = connect(endpoint).await?;
    let status = client.maintenance().status(pb::StatusRequest {}).await?.into_inner();
    let member_id = status.header.map(|header| header.member_id).unwrap_or_default();
    client.maintenance().alarm(alarm_request(action, member_id)).await?;
    Ok(())
}

/// Raises a NOSPACE alarm for the member at `endpoint`.
pub(crate) async fn raise_alarm(endpoint: &str) -> anyhow::Result<()> {
    set_alarm(endpoint, pb::alarm_request::AlarmAction::Activate).await
}

/// Disarms the NOSPACE alarm of the member at `endpoint`. Succeeds even if it is not active.
pub(crate) async fn disarm_alarm(endpoint: &str) -> anyhow::Result<()> {
    set_alarm(endpoint, pb::alarm_request::AlarmAction::Deactivate).await
}
