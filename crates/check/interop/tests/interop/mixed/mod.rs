//! Tests of clusters that contain both Mainstay and upstream etcd members.

mod auth;
mod control;
mod hostile;
mod joining;
mod leases;
mod removal;
mod rolling;
mod rounds;
mod script;
