//! Tests of clusters that contain both Mainstay and upstream etcd members.

mod auth;
mod hostile;
mod joining;
mod leader_faults;
mod leases;
mod negative_control;
mod removal;
mod roll_command;
mod rolling;
