//! Decision logic of the kubeadm operator and of the member [`supervisor`], as pure functions.
//!
//! In each round the operator observes the cluster, and these functions return its next step. They
//! must not perform I/O, read a clock, use randomness or keep state. A decision therefore depends
//! only on the observation, even after a crash, with a second controller, or in a restored cluster.
//!
//! Start reading at [`ObservedCluster`], the input of most decisions. The controller assigns revisions to
//! hosts with [`next_status`], and each host's agent installs them with [`next_step`] when
//! [`may_stop`] allows it. Here a *revision* is a numbered version of a static pod manifest, not
//! an etcd revision.
//!
//! `tests/simulation` checks the safety rules of `docs/operator.md` in simulated clusters.

mod encryption;
mod host;
mod members;
mod obstacle;
mod rollout;
mod safety;
pub mod supervisor;
mod view;

pub use encryption::{
    EncryptionInputs, EncryptionProvider, EncryptionStep, Keyring, ProviderCipher,
};
pub use host::{AgentStep, next_step};
pub use members::{MemberJoinPlan, MembershipStep, next_membership_step, plan_member_join};
pub use obstacle::RolloutObstacle;
pub use rollout::{is_restart_abandoned, next_status, progressing_condition};
pub use safety::{may_stop, may_stop_member};
pub use view::{
    AgentReport, ComponentRollout, InstalledComponent, KubeComponent, NodeRolloutStatus,
    ObservedCluster, ObservedHost, ObservedMember, OperatorTimings, RestartLock, RestartLockHolder,
    RolloutStatus,
};
