//! Tests of running programs: Mainstay, the real etcd, and third-party clients.
//!
//! All tests are in a single program, because linking each one takes long.

mod archive;
mod attacks;
mod bad_input;
mod bootstrap;
mod certificates;
mod ctl;
mod debian_etcdctl;
mod descriptors;
mod differential;
mod disk_faults;
mod disk_full;
mod disk_slow;
mod etcdctl;
mod etcdctl_auth;
mod etcdctl_connections;
mod etcdctl_lock;
mod etcdctl_members;
mod etcdutl;
mod failpoints;
mod fault;
mod gateway;
mod go_clients;
mod go_runtime;
mod grpc_proxy;
mod insight;
mod jwt;
mod kill;
mod kubeadm;
mod log_texts;
mod member_state;
mod memory;
mod metrics;
mod mixed;
mod node_client;
mod online_defrag;
mod openshift;
mod packages;
mod peer_listener;
mod python_client;
mod raft_oracle;
mod repair;
mod restore;
mod runbooks;
mod rust_client;
mod secrets;
mod stalls;
mod swap;
mod third_party;
mod tls;
mod trio;
mod v2;

use mainstay_interop::patient;
