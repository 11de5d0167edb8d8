//! Tests of the built `etcd` from outside: configuration, log, listeners and exit codes.
//!
//! Members listen on port 0 and tests read the ports from their logs, so that nothing depends on
//! other programs of the machine. Where `MAINSTAY_ETCD_3516` names a real etcd, its behaviour is
//! compared with ours.

mod auto_tls;
mod directory;
mod gateway;
mod go_runtime;
mod grpc_proxy;
mod http;
mod kubeadm;
mod limits;
mod listeners;
mod program;
mod refusals;
mod service;
mod sources;
mod terminal;
mod tls;
