//! Testbed for the operator and the runbooks: real kubeadm hosts on a single machine.
//!
//! Each host runs an unmodified kubelet, containerd and runc in its own namespaces. The script
//! `realkube/realkube` creates the hosts, and its README describes how they differ from a
//! production cluster.
//!
//! This crate must not depend on the internals of the server or the operator. It controls them as
//! an administrator would, through shell commands, files and the Kubernetes API.
//!
//! Start reading at [`Testbed::start`]. The scenarios are listed in `tests/operator/main.rs`.

mod balancer;
mod host;
mod https;
mod images;
mod outages;
mod realkube;
mod testbed;
mod wait;
mod workload;

pub use host::KubeadmHost;
pub use https::{ControlPlaneConnection, ControlPlaneResponse, decode_base64};
pub use images::InitialEtcd;
pub use outages::{ComponentOutage, find_overlapping_outages};
pub use testbed::Testbed;
pub use wait::eventually;
pub use workload::{SecretWorkload, SecretWorkloadSummary};
