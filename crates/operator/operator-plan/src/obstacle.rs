//! Reasons why a host has to wait, as reported in the `RolloutWaiting` condition.

use crate::KubeComponent;

/// The reason why a host cannot stop a component or join the cluster. Hosts and members are
/// identified by Node name, or by member ID if the member has no Node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the error message describes each variant")]
pub enum RolloutObstacle {
    #[error("{0}")]
    UnsupportedCluster(String),
    #[error("{0} restarts {name}", name = .1.name())]
    OtherRestart(String, KubeComponent),
    #[error("the last restart finished less than {0} s ago")]
    Settling(u64),
    #[error("{0} has no Node")]
    NoNode(String),
    #[error("the kubelet of {0} is not ready")]
    KubeletNotReady(String),
    #[error("{0} is cordoned")]
    Cordoned(String),
    #[error("{0} is not ready")]
    HostNotReady(String),
    #[error("kube-apiserver of {0} is not ready")]
    ApiServerNotReady(String),
    #[error("{0} has the only API server: patch kubeapiserver to start others")]
    OnlyApiServer(String),
    #[error("etcd does not serve linearizable reads")]
    NoQuorum,
    #[error("etcd has an alarm")]
    Alarm,
    #[error("{0} has two members: use etcdctl to remove the one that does not respond")]
    TwoMembers(String),
    #[error("member {0} has not started")]
    MemberNotStarted(String),
    #[error("member {0} is a learner")]
    Learner(String),
    #[error("member {0} does not respond")]
    MemberUnresponsive(String),
    #[error(
        "{0} has lost the data of member {1:x}: check that its disk is mounted, or else remove the \
         member with `etcdctl member remove {1:x}`"
    )]
    LostData(String, u64),
}
