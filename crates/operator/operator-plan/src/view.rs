//! The state of a cluster as observed in one round of the operator.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A control plane component, which runs as a static pod on each host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
// RENAME Component=KubeComponent
pub enum Component {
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

impl Component {
    /// All components, in the order in which a host starts them.
    pub const ALL: [Component; 4] =
        [Component::Etcd, Component::ApiServer, Component::ControllerManager, Component::Scheduler];

    /// Returns the component on the same host that must be healthy before this one is updated.
    /// Otherwise a good revision would appear to fail.
    // RENAME needs=dependency
    pub fn needs(self) -> Option<Component> {
        match self {
            Component::Etcd => None,
            Component::ApiServer => Some(Component::Etcd),
            Component::ControllerManager | Component::Scheduler => Some(Component::ApiServer),
        }
    }

    /// Returns the name of the container, of kubeadm's manifest and of the revision directories.
    pub fn name(self) -> &'static str {
        match self {
            Component::Etcd => "etcd",
            Component::ApiServer => "kube-apiserver",
            Component::ControllerManager => "kube-controller-manager",
            Component::Scheduler => "kube-scheduler",
        }
    }
}

/// The operator's intervals and timeouts, in seconds.
#[derive(Clone, Copy, Debug)]
// RENAME Periods=OperatorTimings
pub struct Periods {
    /// Minimum time between the end of one restart and the start of the next.
    // RENAME settle=settle_secs
    pub settle: u64,
    /// Time within which a new revision must become healthy.
    // RENAME restart_timeout=restart_timeout_secs
    pub restart_timeout: u64,
    /// Time between the end of one key rotation and the beginning of the next one.
    // RENAME rotation=rotation_secs
    pub rotation: u64,
    /// Time without a response after which a member without a Node counts as lost.
    // RENAME silence=member_timeout_secs
    pub silence: u64,
}

/// Everything that the operator has observed in one round. A missing response is represented as
/// `None` or `false`, never as a healthy state.
#[derive(Clone, Debug, Default)]
// RENAME View=ObservedCluster
pub struct View {
    /// Time of the observation, in seconds since the Unix epoch.
    pub now: u64,
    /// Control plane hosts, by the name of their Node.
    pub hosts: BTreeMap<String, Host>,
    /// The custom resource of each component.
    pub rollouts: BTreeMap<Component, Rollout>,
    /// The lock that allows only one restart at a time.
    // RENAME restart=restart_lock
    pub restart: Restart,
    /// etcd's member list from a linearizable read, or `None` if there was no response.
    pub members: Option<Vec<Member>>,
    /// Whether a member has raised an alarm.
    // RENAME alarm=has_alarm
    pub alarm: bool,
    /// Reason why the operator must not act on this cluster.
    // RENAME refusal=unsupported_reason
    pub refusal: Option<String>,
}

impl View {
    /// Returns whether all hosts except `host` have reported that they lack an API server, as they
    /// do after a restore. Always false in a single-host cluster.
    pub fn has_only_api_server(&self, host: &str) -> bool {
        self.hosts.len() > 1
            && self.hosts.iter().all(|(name, state)| {
                let is_other_host = name != host;
                state.lacks(Component::ApiServer) == is_other_host
            })
    }
}

/// The observed state of a control plane host.
#[derive(Clone, Debug, Default)]
// RENAME Host=ObservedHost
pub struct Host {
    /// Whether the Node is `Ready` and its kubelet has renewed its Lease.
    // RENAME ready=is_ready
    pub ready: bool,
    /// Whether the Node is cordoned.
    // RENAME cordoned=is_cordoned
    pub cordoned: bool,
    /// Whether the host's API server has responded to `/readyz` with 200.
    // RENAME api_ready=is_api_ready
    pub api_ready: bool,
    /// The latest report from the host's agent, or `None` if it is stale or missing.
    pub report: Option<Report>,
}

impl Host {
    /// Returns the reported state of a component.
    // RENAME installed=component_state
    pub fn installed(&self, component: Component) -> Option<&Installed> {
        self.report.as_ref()?.components.get(&component)
    }

    /// Returns whether the agent has reported that the component has no manifest.
    // RENAME lacks=lacks_manifest
    pub fn lacks(&self, component: Component) -> bool {
        self.installed(component).is_some_and(|installed| installed.revision.is_none())
    }
}

/// State of one host, written by its own agent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
// RENAME Report=AgentReport
pub struct Report {
    /// The state of each component on the host.
    pub components: BTreeMap<Component, Installed>,
}

/// The state of one component's files and process on a host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
// RENAME Installed=InstalledComponent
pub struct Installed {
    /// Revision of the current manifest, or `None` if there is no manifest.
    pub revision: Option<u32>,
    /// Highest revision that has a directory.
    pub newest: u32,
    /// The [`Status::requested_at`] for which `newest` was installed, or 0 if kubeadm wrote it.
    pub requested_at: u64,
    /// When the agent first found the manifest missing, in seconds since the Unix epoch.
    pub missing_at: Option<u64>,
    /// Whether the directory of `revision` has a copy of the current manifest.
    pub recorded: bool,
    /// Whether `revision` has been healthy at least once.
    pub proved: bool,
    /// Whether a process that started after the manifest was written is healthy.
    pub healthy: bool,
    /// Seconds since the manifest was installed.
    #[serde(skip)]
    // RENAME age=age_secs
    pub age: u64,
    /// Whether the next revision would leave the pod unchanged. Only set for etcd.
    #[serde(skip)]
    pub keeps_pod: bool,
    /// The older revision to revert to if `revision` fails.
    pub former: Option<u32>,
    /// Highest revision that has failed.
    pub failed: Option<u32>,
    /// Message that explains the failure.
    #[serde(default)]
    pub failure: String,
}

impl Installed {
    /// Returns whether an administrator removed the manifest and has requested no revision since.
    pub fn is_withdrawn(&self, status: &Status) -> bool {
        self.revision.is_none()
            && self.missing_at.is_none_or(|missing_at| missing_at >= status.requested_at)
    }
}

/// The parts of a component's custom resource that control its rollout.
#[derive(Clone, Debug, Default)]
// RENAME Rollout=ComponentRollout
pub struct Rollout {
    /// The parts of `spec` whose modification triggers a new revision. Empty if the object has
    /// never been edited.
    // RENAME wanted=desired_spec
    pub wanted: String,
    /// Whether the object is managed (`managementState`).
    // RENAME managed=is_managed
    pub managed: bool,
    /// Status that the controller has written.
    pub status: Status,
}

/// The rollout status of a component across all hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
// RENAME Status=RolloutStatus
pub struct Status {
    /// The value of [`Rollout::wanted`] when the latest revision was created.
    // RENAME observed=observed_spec
    pub observed: String,
    /// The latest revision, or 0 until the first status is written.
    // RENAME latest=latest_revision
    pub latest: u32,
    /// When [`Status::observed`] last changed, in seconds since the Unix epoch. Unlike a revision
    /// number, this value is not reused after a restore.
    pub requested_at: u64,
    /// State of each host.
    pub nodes: BTreeMap<String, NodeStatus>,
    /// Maps the ID of each unresponsive member without a Node to the time of its first missed
    /// response. Only used in etcd's status.
    // RENAME silent=unresponsive_since
    pub silent: BTreeMap<u64, u64>,
}

/// State of a component on one host, as the controller has written it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
// RENAME NodeStatus=NodeRolloutStatus
pub struct NodeStatus {
    /// The last revision that became healthy, or 0 if the host has no manifest.
    // RENAME current=current_revision
    pub current: u32,
    /// Revision that the host's agent has to install.
    // RENAME target=target_revision
    pub target: Option<u32>,
    /// Revision that has failed on this host, and the reason.
    // RENAME failed=last_failure
    pub failed: Option<(u32, String)>,
}

/// The cluster-wide lock that a host holds while it restarts a component.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
// RENAME Restart=RestartLock
pub struct Restart {
    /// The current holder, or `None` if the lock is free.
    pub holder: Option<Holder>,
    /// End of the last restart, in seconds since the Unix epoch.
    // RENAME ended=last_finished_at
    pub ended: u64,
}

/// The host that holds the restart lock, and the restart that it is performing.
#[derive(Clone, Debug, PartialEq, Eq)]
// RENAME Holder=RestartLockHolder
pub struct Holder {
    /// Name of the host.
    pub host: String,
    /// The component being restarted.
    pub component: Component,
    /// New revision of the component.
    pub revision: u32,
}

/// The observed state of an etcd member.
#[derive(Clone, Debug, PartialEq, Eq)]
// RENAME Member=ObservedMember
pub struct Member {
    /// The etcd member ID.
    pub id: u64,
    /// Name of the member's host, or `None` if it has no Node.
    pub host: Option<String>,
    /// Whether the member is a learner.
    // RENAME learner=is_learner
    pub learner: bool,
    /// Whether the member has ever started.
    // RENAME started=has_started
    pub started: bool,
    /// Whether the member has served a linearizable read.
    // RENAME healthy=is_healthy
    pub healthy: bool,
    /// Whether the member is the Raft leader.
    // RENAME leader=is_leader
    pub leader: bool,
}
