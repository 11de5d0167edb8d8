//! Black-box tests of the `etcd` binary: configuration, logging, listeners and exit codes.
//!
//! Members listen on port 0, and the tests read the ports from the log, so that they do not
//! conflict with other processes. The ignored tests compare Mainstay with upstream etcd.
//! The shared helpers are in `process` and `http`.

mod audit_log;
mod auto_tls;
mod config_sources;
mod data_dir;
mod gateway;
mod go_runtime;
mod grpc_proxy;
mod http;
mod invalid_flags;
mod kubeadm;
mod limits;
mod listeners;
mod log_outputs;
mod process;
mod service;
mod terminal;
mod tls;
