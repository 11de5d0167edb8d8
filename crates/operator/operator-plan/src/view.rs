//! State of a cluster as one round of the operator has seen it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Static pod of a control plane host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Component {
    /// etcd.
    #[serde(rename = "etcd")]
    Etcd,
    /// kube-apiserver.
    #[serde(rename = "kube-apiserver")]
    ApiServer,
    /// kube-controller-manager.
    #[serde(rename = "kube-controller-manager")]
    ControllerManager,
    /// kube-scheduler.
    #[serde(rename = "kube-scheduler")]
    Scheduler,
}

impl Component {
    /// All components, in the order in which a host starts them.
    pub const ALL: [Component; 4] =
        [Component::Etcd, Component::ApiServer, Component::ControllerManager, Component::Scheduler];

    /// Returns the component of the same host without which a new revision would seem to fail.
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

/// Durations in seconds.
#[derive(Clone, Copy, Debug)]
pub struct Periods {
    /// Time between the end of one restart and the beginning of the next one.
    pub settle: u64,
    /// Time in which a new revision must be healthy.
    pub restart_timeout: u64,
    /// Time between the end of one key rotation and the beginning of the next one.
    pub rotation: u64,
    /// Time without a response after which a member without a Node counts as lost.
    pub silence: u64,
}

/// Everything that one round has seen. A missing answer is `None` or `false`, never a good state.
#[derive(Clone, Debug, Default)]
pub struct View {
    /// Seconds since the Unix epoch.
    pub now: u64,
    /// Control plane hosts, by the name of their Node.
    pub hosts: BTreeMap<String, Host>,
    /// Objects of the four components.
    pub rollouts: BTreeMap<Component, Rollout>,
    /// The only restart of the cluster.
    pub restart: Restart,
    /// Members of etcd by a linearizable read. `None` without a response.
    pub members: Option<Vec<Member>>,
    /// Whether a member has raised an alarm.
    pub alarm: bool,
    /// Reason why the operator must not act on this cluster.
    pub refusal: Option<String>,
}

impl View {
    /// Returns whether all other hosts have reported that they lack an API server, as after a
    /// restore. False in a cluster of one host.
    pub fn has_only_api_server(&self, host: &str) -> bool {
        let is_as_said =
            |(name, other): (&String, &Host)| other.lacks(Component::ApiServer) == (name != host);
        self.hosts.len() > 1 && self.hosts.iter().all(is_as_said)
    }
}

/// Control plane host.
#[derive(Clone, Debug, Default)]
pub struct Host {
    /// Whether the Node is `Ready` and its kubelet has renewed its Lease.
    pub ready: bool,
    /// Whether the Node is cordoned.
    pub cordoned: bool,
    /// Whether the host's API server has answered `/readyz` with 200.
    pub api_ready: bool,
    /// Report of the host's agent. `None` if it is old or missing.
    pub report: Option<Report>,
}

impl Host {
    /// Returns the reported state of a component.
    pub fn installed(&self, component: Component) -> Option<&Installed> {
        self.report.as_ref()?.components.get(&component)
    }

    /// Returns whether the agent has reported that the component has no manifest.
    pub fn lacks(&self, component: Component) -> bool {
        self.installed(component).is_some_and(|installed| installed.revision.is_none())
    }
}

/// State of one host, written by its own agent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The four components.
    pub components: BTreeMap<Component, Installed>,
}

/// State of one component on the disk and in the processes of its host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Installed {
    /// Revision of the manifest in place. `None` if there is no manifest.
    pub revision: Option<u32>,
    /// Highest revision that has a directory.
    pub newest: u32,
    /// [`Status::requested_at`] for which `newest` was installed. 0 for a manifest of kubeadm.
    pub requested_at: u64,
    /// Time at which the agent first saw that the manifest is gone, in seconds since the Unix
    /// epoch.
    pub missing_at: Option<u64>,
    /// Whether the directory of `revision` has a copy of the manifest in place.
    pub recorded: bool,
    /// Whether `revision` has been healthy at least once.
    pub proved: bool,
    /// Whether a process younger than the manifest is healthy.
    pub healthy: bool,
    /// Seconds since the manifest was put in place.
    #[serde(skip)]
    pub age: u64,
    /// Whether the next revision would leave the pod as it is. Only for etcd.
    #[serde(skip)]
    pub keeps_pod: bool,
    /// Older revision that can replace `revision`.
    pub former: Option<u32>,
    /// Highest revision that has failed.
    pub failed: Option<u32>,
    /// Reason of the failure.
    #[serde(default)]
    pub failure: String,
}

impl Installed {
    /// Returns whether a human took the manifest away and has not asked for a revision since.
    pub fn is_withdrawn(&self, status: &Status) -> bool {
        self.revision.is_none() && self.missing_at.is_none_or(|at| at >= status.requested_at)
    }
}

/// Object of a component.
#[derive(Clone, Debug, Default)]
pub struct Rollout {
    /// Everything in the object's `spec` that makes a new revision when it changes. Empty for an
    /// untouched object.
    pub wanted: String,
    /// Whether the object is managed (`managementState`).
    pub managed: bool,
    /// Status that the controller has written.
    pub status: Status,
}

/// Status of a component.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// `wanted` at the time when `latest` was made.
    pub observed: String,
    /// Latest revision. 0 before the first status.
    pub latest: u32,
    /// Time at which `observed` last changed, in seconds since the Unix epoch. Unlike the number of
    /// a revision, this value does not come again after a restore.
    pub requested_at: u64,
    /// State of each host.
    pub nodes: BTreeMap<String, NodeStatus>,
    /// Members without a Node that do not answer, with the time of the first missing answer. Only
    /// in the status of etcd.
    pub silent: BTreeMap<u64, u64>,
}

/// State of a component on one host, as the controller has written it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeStatus {
    /// Healthy revision. 0 if the host has no manifest.
    pub current: u32,
    /// Revision that the host's agent has to install.
    pub target: Option<u32>,
    /// Revision that has failed on this host, and the reason.
    pub failed: Option<(u32, String)>,
}

/// Lock that one host holds while it restarts one component. The next restart has to wait for it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Restart {
    /// Host that restarts a component.
    pub holder: Option<Holder>,
    /// End of the last restart, in seconds since the Unix epoch.
    pub ended: u64,
}

/// Holder of the lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holder {
    /// Name of the host.
    pub host: String,
    /// Component that restarts.
    pub component: Component,
    /// New revision of the component.
    pub revision: u32,
}

/// Member of etcd.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// Id of the member.
    pub id: u64,
    /// Control plane host of the member. `None` if no Node belongs to it.
    pub host: Option<String>,
    /// Whether the member is a learner.
    pub learner: bool,
    /// Whether the member has ever started.
    pub started: bool,
    /// Whether the member has answered a linearizable read.
    pub healthy: bool,
    /// Whether the member leads.
    pub leader: bool,
}
