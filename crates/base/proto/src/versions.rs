//! The etcd version that introduced each message, field, enum and enum value.
//!
//! The integration test `protobuf_schema` compares [`ADDITIONS`] with the `etcd_version_*` options
//! in upstream etcd's descriptors.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use mainstay_types::Version;
use prost::Name;
use prost::encoding::decode_key;
use prost_reflect::{EnumDescriptor, Kind, MessageDescriptor};

use crate::descriptors::message_descriptor;
use crate::lenient::{self, take_value, take_varint};

/// The first version of the v3 API.
pub const FIRST_VERSION: Version = Version::major_minor(3, 0);

/// The full protobuf names that each version added. Anything that is not listed is as old as the
/// message or enum that contains it, or else dates from [`FIRST_VERSION`].
///
/// In protobuf, the full name of an enum value does not contain the name of its enum.
pub const ADDITIONS: &[(Version, &[&str])] = &[
    (
        Version::major_minor(3, 1),
        &[
            "etcdserverpb.Compare.NOT_EQUAL",
            "etcdserverpb.DeleteRangeRequest.prev_kv",
            "etcdserverpb.DeleteRangeResponse.prev_kvs",
            "etcdserverpb.LeaseTimeToLiveRequest",
            "etcdserverpb.LeaseTimeToLiveResponse",
            "etcdserverpb.MemberUpdateResponse.members",
            "etcdserverpb.PutRequest.prev_kv",
            "etcdserverpb.PutResponse.prev_kv",
            "etcdserverpb.RangeRequest.max_create_revision",
            "etcdserverpb.RangeRequest.max_mod_revision",
            "etcdserverpb.RangeRequest.min_create_revision",
            "etcdserverpb.RangeRequest.min_mod_revision",
            "etcdserverpb.RequestHeader.auth_revision",
            "etcdserverpb.WatchCancelRequest",
            "etcdserverpb.WatchCancelRequest.watch_id",
            "etcdserverpb.WatchCreateRequest.FilterType",
            "etcdserverpb.WatchCreateRequest.filters",
            "etcdserverpb.WatchCreateRequest.prev_kv",
        ],
    ),
    (
        Version::major_minor(3, 2),
        &["etcdserverpb.PutRequest.ignore_lease", "etcdserverpb.PutRequest.ignore_value"],
    ),
    (
        Version::major_minor(3, 3),
        &[
            "etcdserverpb.CORRUPT",
            "etcdserverpb.Compare.LEASE",
            "etcdserverpb.Compare.lease",
            "etcdserverpb.Compare.range_end",
            "etcdserverpb.HashKVRequest",
            "etcdserverpb.HashKVResponse",
            "etcdserverpb.LeaseLeasesRequest",
            "etcdserverpb.LeaseLeasesResponse",
            "etcdserverpb.LeaseStatus",
            "etcdserverpb.MoveLeaderRequest",
            "etcdserverpb.MoveLeaderResponse",
            "etcdserverpb.RequestOp.request_txn",
            "etcdserverpb.ResponseOp.response_txn",
            "etcdserverpb.SnapshotRequest",
            "etcdserverpb.SnapshotResponse",
        ],
    ),
    (
        Version::major_minor(3, 4),
        &[
            "etcdserverpb.AuthUserAddRequest.options",
            "etcdserverpb.InternalRaftRequest.lease_checkpoint",
            "etcdserverpb.LeaseCheckpoint",
            "etcdserverpb.LeaseCheckpointRequest",
            "etcdserverpb.LeaseCheckpointResponse",
            "etcdserverpb.Member.isLearner",
            "etcdserverpb.MemberAddRequest.isLearner",
            "etcdserverpb.MemberPromoteRequest",
            "etcdserverpb.MemberPromoteResponse",
            "etcdserverpb.StatusResponse.dbSizeInUse",
            "etcdserverpb.StatusResponse.errors",
            "etcdserverpb.StatusResponse.isLearner",
            "etcdserverpb.StatusResponse.raftAppliedIndex",
            "etcdserverpb.WatchCreateRequest.fragment",
            "etcdserverpb.WatchCreateRequest.watch_id",
            "etcdserverpb.WatchProgressRequest",
            "etcdserverpb.WatchRequest.progress_request",
            "etcdserverpb.WatchResponse.cancel_reason",
            "etcdserverpb.WatchResponse.fragment",
        ],
    ),
    (
        Version::major_minor(3, 5),
        &[
            "etcdserverpb.AuthStatusRequest",
            "etcdserverpb.AuthStatusResponse",
            "etcdserverpb.AuthUserAddRequest.hashedPassword",
            "etcdserverpb.AuthUserChangePasswordRequest.hashedPassword",
            "etcdserverpb.DowngradeRequest",
            "etcdserverpb.DowngradeRequest.DowngradeAction",
            "etcdserverpb.DowngradeResponse",
            "etcdserverpb.InternalRaftRequest.auth_status",
            "etcdserverpb.InternalRaftRequest.cluster_member_attr_set",
            "etcdserverpb.InternalRaftRequest.cluster_version_set",
            "etcdserverpb.InternalRaftRequest.downgrade_info_set",
            "etcdserverpb.MemberListRequest.linearizable",
            "membershippb.Attributes",
            "membershippb.ClusterMemberAttrSetRequest",
            "membershippb.ClusterVersionSetRequest",
            "membershippb.DowngradeInfoSetRequest",
            "membershippb.Member",
            "membershippb.RaftAttributes",
        ],
    ),
    (
        Version::major_minor(3, 6),
        &[
            "etcdserverpb.DowngradeVersionTestRequest",
            "etcdserverpb.HashKVResponse.hash_revision",
            "etcdserverpb.InternalRaftRequest.downgrade_version_test",
            "etcdserverpb.SnapshotResponse.version",
            "etcdserverpb.StatusResponse.dbSizeQuota",
            "etcdserverpb.StatusResponse.downgradeInfo",
            "etcdserverpb.StatusResponse.storageVersion",
        ],
    ),
    (Version::major_minor(3, 7), &["etcdserverpb.RangeStreamResponse"]),
];

static VERSIONS_BY_NAME: LazyLock<BTreeMap<&str, Version>> = LazyLock::new(|| {
    let mut versions = BTreeMap::new();
    for &(version, names) in ADDITIONS {
        for &name in names {
            versions.insert(name, version);
        }
    }
    versions
});

/// Returns the oldest etcd version that knows everything in an encoded `M`, or `None` if the
/// message is malformed. Fields and enum values that no version defines are ignored.
pub fn required_version<M: Name>(bytes: &[u8]) -> Option<Version> {
    // Rewriting removes unknown fields, and limits the depth of the recursion below.
    let known_fields = lenient::rewrite::<M>(bytes)?;
    message_version(&known_fields, &message_descriptor::<M>())
}

fn message_version(mut bytes: &[u8], descriptor: &MessageDescriptor) -> Option<Version> {
    let mut version = listed_version(descriptor.full_name());
    while !bytes.is_empty() {
        let (number, wire_type) = decode_key(&mut bytes).ok()?;
        let field = descriptor.get_field(number)?;
        version = version.max(listed_version(field.full_name()));

        let value = take_value(&mut bytes, wire_type)?;
        let value_version = match field.kind() {
            Kind::Message(message_type) => message_version(value, &message_type)?,
            Kind::Enum(enum_type) => enum_version(value, &enum_type)?,
            _ => FIRST_VERSION,
        };
        version = version.max(value_version);
    }
    Some(version)
}

/// Returns the version that one enum value or a packed list of them requires.
fn enum_version(mut bytes: &[u8], descriptor: &EnumDescriptor) -> Option<Version> {
    let mut version = listed_version(descriptor.full_name());
    while !bytes.is_empty() {
        let number = take_varint(&mut bytes)? as i32;
        if let Some(value) = descriptor.get_value(number) {
            version = version.max(listed_version(value.full_name()));
        }
    }
    Some(version)
}

fn listed_version(full_name: &str) -> Version {
    VERSIONS_BY_NAME.get(full_name).copied().unwrap_or(FIRST_VERSION)
}

#[cfg(test)]
mod tests;
