//! The state of a cluster as observed in one reconciliation of the operator.
//!
//! A *revision* is a numbered version of a component's static pod manifest. Each host keeps a
//! *revision directory* for every revision that it has installed or rejected.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A control plane component, which runs as a static pod on each host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum KubeComponent {
    /// The etcd member.
    #[serde(rename = "etcd")]
    Etcd,
    /// The Kubernetes API server.
    #[serde(rename = "kube-apiserver")]
    ApiServer,
    /// The Kubernetes controller manager.
    #[serde(rename = "kube-controller-manager")]
    ControllerManager,
    /// The Kubernetes scheduler.
    #[serde(rename = "kube-scheduler")]
    Scheduler,
}

impl KubeComponent {
    /// All components, in the order in which a host starts them.
    pub const ALL: [KubeComponent; 4] = [
        KubeComponent::Etcd,
        KubeComponent::ApiServer,
        KubeComponent::ControllerManager,
        KubeComponent::Scheduler,
    ];

    /// Returns the component on the same host that must be healthy before this one is updated.
    /// If that dependency were down, a correct new manifest would appear to fail.
    pub fn dependency(self) -> Option<KubeComponent> {
        match self {
            KubeComponent::Etcd => None,
            KubeComponent::ApiServer => Some(KubeComponent::Etcd),
            KubeComponent::ControllerManager | KubeComponent::Scheduler => {
                Some(KubeComponent::ApiServer)
            }
        }
    }

    /// Returns the name of the container, of kubeadm's manifest and of the revision directories.
    pub fn name(self) -> &'static str {
        match self {
            KubeComponent::Etcd => "etcd",
            KubeComponent::ApiServer => "kube-apiserver",
            KubeComponent::ControllerManager => "kube-controller-manager",
            KubeComponent::Scheduler => "kube-scheduler",
        }
    }
}

/// The operator's intervals and timeouts, in seconds.
#[derive(Clone, Copy, Debug)]
pub struct OperatorTimings {
    /// Minimum time between the end of one restart and the start of the next.
    pub settle_secs: u64,
    /// Time within which a pod must become healthy after its manifest is replaced.
    pub restart_timeout_secs: u64,
    /// Time between the end of one key rotation and the beginning of the next one.
    pub rotation_secs: u64,
    /// Time without a response after which a member without a Node counts as lost.
    pub member_timeout_secs: u64,
}

/// Everything that the operator has observed in one reconciliation. A missing response is
/// represented as `None` or `false`, never as a healthy state.
#[derive(Clone, Debug, Default)]
pub struct ObservedCluster {
    /// Time of the observation, in seconds since the Unix epoch.
    pub now: u64,
    /// Control plane hosts, by the name of their Node.
    pub hosts: BTreeMap<String, ObservedHost>,
    /// The custom resource of each component.
    pub rollouts: BTreeMap<KubeComponent, ComponentRollout>,
    /// The lock that allows only one restart at a time.
    pub restart_lock: RestartLock,
    /// etcd's member list from a linearizable read, or `None` if there was no response.
    pub members: Option<Vec<ObservedMember>>,
    /// Whether a member has raised an alarm.
    pub has_alarm: bool,
    /// Reason why the operator must not act on this cluster.
    pub unsupported_reason: Option<String>,
}

impl ObservedCluster {
    /// Returns whether all hosts except `host` have reported that they lack an API server, as they
    /// do after a restore. Always false in a single-host cluster.
    pub fn has_only_api_server(&self, host: &str) -> bool {
        self.hosts.len() > 1
            && self.hosts.iter().all(|(name, state)| {
                let is_other_host = name != host;
                state.lacks_manifest(KubeComponent::ApiServer) == is_other_host
            })
    }
}

/// The observed state of a control plane host.
#[derive(Clone, Debug, Default)]
pub struct ObservedHost {
    /// Whether the Node is `Ready` and its kubelet has renewed its Lease.
    pub is_ready: bool,
    /// Whether the Node is cordoned.
    pub is_cordoned: bool,
    /// Whether the host's API server has responded to `/readyz` with 200.
    pub is_api_ready: bool,
    /// The latest report from the host's agent, or `None` if it is stale or missing.
    pub report: Option<AgentReport>,
}

impl ObservedHost {
    /// Returns the reported state of a component.
    pub fn component_state(&self, component: KubeComponent) -> Option<&InstalledComponent> {
        self.report.as_ref()?.components.get(&component)
    }

    /// Returns whether the agent has reported that the component has no manifest.
    pub fn lacks_manifest(&self, component: KubeComponent) -> bool {
        self.component_state(component).is_some_and(|installed| installed.revision.is_none())
    }
}

/// State of one host, written by its own agent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentReport {
    /// The state of each component on the host.
    pub components: BTreeMap<KubeComponent, InstalledComponent>,
}

/// The state of one component's files and process on a host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstalledComponent {
    /// Revision of the current manifest, or `None` if there is no manifest.
    pub revision: Option<u32>,
    /// The highest manifest revision that has a directory on this host.
    #[serde(rename = "newest")]
    pub newest_revision: u32,
    /// The [`RolloutStatus::requested_at`] of the rollout that created `newest_revision`, or 0 if
    /// kubeadm wrote that manifest.
    pub requested_at: u64,
    /// When the agent first found the manifest missing, in seconds since the Unix epoch.
    pub missing_at: Option<u64>,
    /// Whether the directory of `revision` has a copy of the current manifest.
    #[serde(rename = "recorded")]
    pub is_recorded: bool,
    /// Whether `revision` has been healthy at least once.
    #[serde(rename = "proved")]
    pub was_healthy: bool,
    /// Whether a process that started after the manifest was written is healthy.
    #[serde(rename = "healthy")]
    pub is_healthy: bool,
    /// Seconds since the manifest was installed.
    #[serde(skip)]
    pub age_secs: u64,
    /// Whether the next revision would leave the pod unchanged. Only set for etcd.
    #[serde(skip)]
    pub next_revision_keeps_pod: bool,
    /// The older revision to revert to if `revision` fails.
    #[serde(rename = "former")]
    pub rollback_revision: Option<u32>,
    /// The highest manifest revision that has failed on this host.
    #[serde(rename = "failed")]
    pub failed_revision: Option<u32>,
    /// Message that explains the failure.
    #[serde(default, rename = "failure")]
    pub failure_reason: String,
}

impl InstalledComponent {
    /// Returns whether an administrator removed the manifest and has not requested a rollout since.
    pub fn is_manually_removed(&self, status: &RolloutStatus) -> bool {
        self.revision.is_none()
            && self.missing_at.is_none_or(|missing_at| missing_at >= status.requested_at)
    }
}

/// The parts of a component's custom resource that control its rollout.
#[derive(Clone, Debug, Default)]
pub struct ComponentRollout {
    /// The parts of `spec` whose modification triggers a new revision. Empty if the object has
    /// never been edited.
    pub desired_spec: String,
    /// Whether the object is managed (`managementState`).
    pub is_managed: bool,
    /// Status that the controller has written.
    pub status: RolloutStatus,
}

/// The rollout status of a component across all hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RolloutStatus {
    /// The value of [`ComponentRollout::desired_spec`] when the latest revision was created.
    pub observed_spec: String,
    /// The latest manifest revision, or 0 until the first status is written.
    pub latest_revision: u32,
    /// When [`RolloutStatus::observed_spec`] last changed, in seconds since the Unix epoch. Unlike
    /// a revision number, this value is not reused after a restore.
    pub requested_at: u64,
    /// State of each host.
    pub nodes: BTreeMap<String, NodeRolloutStatus>,
    /// Maps the ID of each unresponsive member without a Node to the time of its first missed
    /// response. Only used in etcd's status.
    pub unresponsive_since: BTreeMap<u64, u64>,
}

/// State of a component on one host, as the controller has written it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeRolloutStatus {
    /// The last revision that became healthy, or 0 if the host has no manifest.
    pub current_revision: u32,
    /// The manifest revision that the host's agent has to install.
    pub target_revision: Option<u32>,
    /// The most recent failed installation on this host.
    pub last_failure: Option<RevisionFailure>,
}

/// A static pod revision that was rejected, or did not become healthy in time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RevisionFailure {
    /// The number of the failed revision.
    pub revision: u32,
    /// The agent's explanation of the failure.
    pub reason: String,
}

/// The value of a condition in the status of a Kubernetes object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StatusCondition {
    /// Whether the condition's status is `True`.
    pub is_true: bool,
    /// A machine-readable reason, such as `EncryptionCompleted`. May be empty.
    pub reason: &'static str,
    /// A description for the administrator.
    pub message: String,
}

impl StatusCondition {
    pub(crate) fn new(is_true: bool, reason: &'static str, message: impl Into<String>) -> Self {
        Self { is_true, reason, message: message.into() }
    }
}

/// The cluster-wide lock that a host holds while it restarts a component.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RestartLock {
    /// The current holder, or `None` if the lock is free.
    pub holder: Option<RestartLockHolder>,
    /// End of the last restart, in seconds since the Unix epoch.
    pub last_finished_at: u64,
}

/// The host that holds the restart lock, and the restart that it is performing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestartLockHolder {
    /// Name of the host.
    pub host: String,
    /// The component being restarted.
    pub component: KubeComponent,
    /// The manifest revision that is being installed.
    pub revision: u32,
}

/// The observed state of an etcd member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObservedMember {
    /// The etcd member ID.
    pub id: u64,
    /// Name of the member's host, or `None` if it has no Node.
    pub host: Option<String>,
    /// Whether the member is a learner.
    pub is_learner: bool,
    /// Whether the member has ever started.
    pub has_started: bool,
    /// Whether the member has served a linearizable read.
    pub is_healthy: bool,
    /// Whether the member is the Raft leader.
    pub is_leader: bool,
}
