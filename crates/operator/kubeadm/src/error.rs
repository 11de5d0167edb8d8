//! Errors of a reconciliation round. Their messages appear in the log and in status conditions.

use std::io;
use std::path::PathBuf;

use mainstay_etcd_admin::EtcdRequestError;
use mainstay_operator_plan::{KubeComponent, RolloutObstacle};

use crate::api::ApiError;
use crate::keys::KeyDerivationError;

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error(transparent)]
    Etcd(#[from] EtcdRequestError),
    #[error(transparent)]
    Key(#[from] KeyDerivationError),
    #[error(transparent)]
    Obstacle(#[from] RolloutObstacle),
    #[error(transparent)]
    Encryption(#[from] EncryptionObstacle),
    #[error(transparent)]
    Archive(#[from] ArchiveFault),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("the files of {name}: {1}", name = .0.name())]
    Files(KubeComponent, io::Error),
    #[error("no etcd manifest names this Node: set --node-name")]
    NoNodeName,
    #[error("no API server is ready")]
    NoApiServer,
    #[error("the object etcd cannot be read")]
    SpecUnknown,
    #[error("{0}: {1}")]
    NoMemberList(String, EtcdRequestError),
    #[error(
        "this host is not managed until cluster-restore.sh has finished or aborted its restore"
    )]
    UnfinishedRestore,
    #[error("etcd and kube-apiserver are stopped for the restore on {0}")]
    StoppedForRestore(String),
    #[error("the restore was interrupted, so this host keeps running")]
    RestoreCancelled,
    #[error("this host is not managed: {0}")]
    UnsupportedHost(String),
    #[error("this cluster is not managed: {0}")]
    UnsupportedCluster(String),
    #[error("another operator is the controller now")]
    LeadershipLost,
    #[error("the failed revision of etcd is not rolled back yet: {0}")]
    RevertBlocked(RolloutObstacle),
    #[error("the safety check took too long and will be retried")]
    StaleSafetyCheck,
    #[error("no kubeadm manifest for {}: run `kubeadm init phase`", .0.name())]
    NoManifest(KubeComponent),
    #[error("the etcd manifest lacks --{0}")]
    MissingFlag(&'static str),
    #[error("etcd's hostPath is not /var/lib/etcd: add the member manually")]
    UnsupportedDataPath,
    #[error("member {0:x} is kept until Node {1} is deleted")]
    NodeStillExists(u64, String),
    #[error("spec.backup.every of etcd must be a duration, such as 24h")]
    InvalidBackupSchedule,
    #[error("no backup in {path}: {1}", path = .0.display())]
    Backup(PathBuf, Box<Error>),
}

/// Reason why the archive is degraded.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ArchiveFault {
    #[error("the member runs upstream etcd, which does not write an archive")]
    UpstreamMember,
    #[error("the member does not have the flags of spec.archive yet")]
    NoFlags,
    #[error(
        "the operator has not set up the current archive, and leaves it alone: remove spec.archive, \
         or run `mainstay-operator kubeadm-archive --off` on each host and patch \
         forceRedeploymentReason"
    )]
    NotManaged,
    #[error("the member does not serve metrics")]
    NoMetrics,
    #[error(
        "kubeadm has written etcd.yaml without the archive's volume: patch forceRedeploymentReason"
    )]
    NoVolume,
    #[error("the writes of the last minute are not known to be restorable: see the member's log")]
    Lag,
    #[error("another timeline keeps the latest state from being restored: see archive status")]
    Conflict,
    #[error("the verification has failed: {0}")]
    Verification(String),
    #[error(
        "ClusterConfiguration in kubeadm-config has an unknown format, so kubeadm upgrade would \
         stop archiving"
    )]
    KubeadmConfiguration,
}

/// Reason why the next encryption step cannot proceed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EncryptionObstacle {
    #[error("spec.managementState of kubeapiserver is Unmanaged")]
    Unmanaged,
    #[error(
        "kube-apiserver has --encryption-provider-config={0}: decrypt, and remove the flag. Keep \
         the file for older backups"
    )]
    CustomEncryptionFile(String),
    #[error(
        "ClusterConfiguration in kubeadm-config has an unknown format or another encryption file: \
         set the flags encryption-provider-config and encryption-provider-config-automatic-reload \
         manually"
    )]
    KubeadmConfiguration,
    #[error("kube-apiserver on {0} is being updated to a new revision")]
    Rollout(String),
    #[error("the API server at {0} does not belong to any Node")]
    UnknownApiServer(String),
    #[error("{0} has no address")]
    NoAddress(String),
    #[error("kube-apiserver on {0} has not loaded the new file")]
    NotLoaded(String),
    #[error("etcd has no ConfigMap in /registry: --etcd-prefix is not supported")]
    UnsupportedPrefix,
    #[error("{0} has a key that status.encryption lacks: decrypt manually")]
    UnknownKey(String),
    #[error("{0} in etcd is not an object")]
    NotAnObject(String),
    #[error("{0}: {1}")]
    RewriteRefused(String, ApiError),
    #[error("defragmentation is waiting for the restart on {0}")]
    Restart(String),
    #[error("defragmentation is waiting for the new revision of etcd on {0}")]
    EtcdRollout(String),
    #[error("defragmentation is waiting until all members respond and are voting members")]
    MembersNotVoting,
    #[error("defragmentation is waiting for the member at {0}")]
    MemberUnhealthy(String),
}
