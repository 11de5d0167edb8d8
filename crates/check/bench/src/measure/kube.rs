//! The Kubernetes mix: objects, requests and watches of three API servers.

mod client;
mod objects;
mod watches;

pub(crate) use client::KubeClient;
pub(crate) use objects::Objects;
pub(crate) use watches::{API_SERVERS, Watches};
