//! Decisions of the operator for kubeadm control planes and of the [`supervisor`] of one member, as
//! pure functions.
//!
//! A round of the operator looks at the cluster, and these functions answer with the next step. They
//! have no clock, no randomness and no memory: a crash between two steps, a second controller or a
//! restored cluster lead to the same decisions. `tests/simulation` checks the rules of
//! `docs/operator.md` after each step of simulated clusters.

mod encryption;
mod host;
mod members;
mod obstacle;
mod rollout;
mod safety;
pub mod supervisor;
mod view;

pub use encryption::{Cipher, EncryptionStep, Facts, Keyring, Provider};
pub use host::{Step, next_step};
pub use members::{Joining, MemberStep, joining, member_steps};
pub use obstacle::Obstacle;
pub use rollout::{abandoned_restart, next_status, progress};
pub use safety::{may_stop, may_stop_member};
pub use view::{
    Component, Holder, Host, Installed, Member, NodeStatus, Periods, Report, Restart, Rollout,
    Status, View,
};
