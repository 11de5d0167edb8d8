//! Tests of the protocol: sentences of the raft paper, etcd's scenarios, random histories and
//! malformed messages.

mod cluster;
mod nonsense;
mod paper;
mod random;
mod scripts;
mod slow_disks;
