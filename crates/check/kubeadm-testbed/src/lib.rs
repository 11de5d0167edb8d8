//! Test bed of the operator and the runbooks: real kubeadm hosts on one machine.
//!
//! Each host runs the real kubelet, containerd and runc in namespaces of its own. The script
//! `realkube/realkube` makes the hosts, and its README says how they differ from a real cluster.

mod balancer;
mod bed;
mod host;
mod https;
mod images;
mod load;
mod realkube;
mod restarts;
mod wait;

pub use bed::Bed;
pub use host::Host;
pub use https::{Answer, Connection, base64};
pub use images::Members;
pub use load::{Load, Summary};
pub use restarts::{Away, overlaps};
pub use wait::eventually;
