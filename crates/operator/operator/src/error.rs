//! Reasons why a round of the operator fails. Their texts go into the log and into conditions.

use std::io;
use std::path::PathBuf;

use mainstay_decisions::{Component, Obstacle};

use crate::api::ApiError;
use crate::etcd::EtcdError;
use crate::keys::KeyError;

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error(transparent)]
    Etcd(#[from] EtcdError),
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error(transparent)]
    Obstacle(#[from] Obstacle),
    #[error(transparent)]
    Encryption(#[from] EncryptionObstacle),
    #[error(transparent)]
    Archive(#[from] ArchiveFault),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("the files of {name}: {1}", name = .0.name())]
    Files(Component, io::Error),
    #[error("no manifest of etcd names this Node: set --node-name")]
    NoNodeName,
    #[error("no API server is ready")]
    NoApiServer,
    #[error("{0}: {1}")]
    NoMemberList(String, EtcdError),
    #[error("this host is left alone while {} exists", .0.display())]
    UnfinishedRestore(PathBuf),
    #[error("etcd and kube-apiserver are stopped for the restore on {0}")]
    StoppedForRestore(String),
    #[error("the restore was interrupted, so this host runs on")]
    RestoreCancelled,
    #[error("this host is left alone: {0}")]
    UnsupportedHost(String),
    #[error("this cluster is left alone: {0}")]
    UnsupportedCluster(String),
    #[error("another operator is the controller now")]
    Deposed,
    #[error("the failed revision of etcd stays for now: {0}")]
    RevertWaits(Obstacle),
    #[error("the safety check took too long, and is repeated")]
    StaleCheck,
    #[error("no manifest of kubeadm for {}: run `kubeadm init phase`", .0.name())]
    NoManifest(Component),
    #[error("the manifest of etcd lacks --{0}")]
    MissingFlag(&'static str),
    #[error("etcd's hostPath is not /var/lib/etcd: add the member by hand")]
    OtherDataPath,
    #[error("member {0:x} stays until Node {1} is gone")]
    NodeRemains(u64, String),
    #[error("spec.backup.every of etcd is no duration, such as 24h")]
    BackupSchedule,
    #[error("the member of this host gives no linearizable answer")]
    OwnMemberUnhealthy,
    #[error("no backup in {path}: {1}", path = .0.display())]
    Backup(PathBuf, Box<Error>),
}

/// Reason why the archive is degraded.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ArchiveFault {
    #[error("the member is Go's etcd, which writes no archive")]
    GoMember,
    #[error("the member does not have the flags of spec.archive yet")]
    NoFlags,
    #[error("the member gives no metrics")]
    NoMetrics,
    #[error(
        "kubeadm has written etcd.yaml without the archive's volume: patch forceRedeploymentReason"
    )]
    NoVolume,
    #[error(
        "the writes of the last minute are not known to be restorable: the member's log says why"
    )]
    Lag,
    #[error("another cluster writes to the same URL")]
    Conflict,
    #[error("the verification has failed: {0}")]
    Verification(String),
    #[error(
        "ClusterConfiguration in kubeadm-config has an unknown form, so kubeadm upgrade would end the archive"
    )]
    KubeadmConfiguration,
}

/// What the next step of encryption waits for.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EncryptionObstacle {
    #[error("spec.managementState of kubeapiserver is Unmanaged")]
    Unmanaged,
    #[error("kube-apiserver has --encryption-provider-config={0}: decrypt, and remove it")]
    OtherFile(String),
    #[error(
        "ClusterConfiguration in kubeadm-config has an unknown form or another encryption file: set \
         the flags encryption-provider-config and encryption-provider-config-automatic-reload by hand"
    )]
    KubeadmConfiguration,
    #[error("kube-apiserver of {0} gets a new revision")]
    Rollout(String),
    #[error("the API server at {0} belongs to no Node")]
    UnknownApiServer(String),
    #[error("{0} has no address")]
    NoAddress(String),
    #[error("kube-apiserver of {0} has not loaded the new file")]
    NotLoaded(String),
    #[error("etcd has no ConfigMap in /registry: --etcd-prefix is not supported")]
    OtherPrefix,
    #[error("{0} has a key that status.encryption lacks: decrypt by hand")]
    UnknownKey(String),
    #[error("{0} in etcd is no object")]
    NoObject(String),
    #[error("{0}: {1}")]
    RewriteRefused(String, ApiError),
    #[error("defragmentation waits for the restart on {0}")]
    Restart(String),
    #[error("defragmentation waits for the new revision of etcd on {0}")]
    EtcdRollout(String),
    #[error("defragmentation waits until all members answer and vote")]
    MembersNotVoting,
    #[error("defragmentation waits for the member at {0}")]
    MemberUnhealthy(String),
}
