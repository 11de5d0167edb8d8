//! End-to-end tests that run Mainstay, upstream etcd and third-party clients as processes.
//!
//! The tests observe a member from outside, through its APIs, logs and files, and must not depend
//! on its in-memory state. All of them are in one binary, because linking is slow.
//!
//! Start with `debian_etcdctl` for a simple comparison with upstream, or `mixed` for clusters of
//! both implementations. The `mainstay_end_to_end` library starts members and generates load.

mod archive;
mod attacks;
mod bad_input;
mod bootstrap;
mod certificates;
mod chart;
mod client_faults;
mod ctl;
mod debian_etcdctl;
mod descriptors;
mod differential;
mod disk_faults;
mod disk_full;
mod disk_slow;
mod empty_directory;
mod endurance;
mod etcdctl;
mod etcdctl_auth;
mod etcdctl_connections;
mod etcdctl_line;
mod etcdctl_lock;
mod etcdctl_members;
mod etcdutl;
mod failpoints;
mod fault;
mod faulty_member;
mod gateway;
mod go_clients;
mod go_runtime;
mod grpc_proxy;
mod guides;
mod hints;
mod insight;
mod jwt;
mod kill;
mod kube_apiserver;
mod kubeadm;
mod leadership_transfer;
mod log_texts;
mod long_run;
mod managers;
mod member_state;
mod memory;
mod mixed;
mod node_client;
mod online_defrag;
mod openshift;
mod packages;
mod peer_listener;
mod previous_release;
mod protobuf_schema;
mod python_client;
mod raft_oracle;
mod repair;
mod restore;
mod runbooks;
mod rust_client;
mod scale;
mod secrets;
mod single_member_damage;
mod slow_links;
mod stalls;
mod supervisor;
mod surface;
mod swap;
mod systemd;
mod third_party;
mod tls;
mod trial;
mod v2;
mod vm;
mod watch_headers;
mod watch_protocol;

use mainstay_end_to_end::long_timeouts;
