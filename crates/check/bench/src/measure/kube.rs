//! The Kubernetes workload, which imitates the objects, requests and watches of three API servers.

mod client;
mod objects;
mod watches;

pub(crate) use client::KubeClient;
pub(crate) use objects::KubeObjects;
pub(crate) use watches::{API_SERVERS, KubeWatches};
