//! Periodic tasks, most of which run only on the leader.

mod auto_compaction;
pub(crate) mod background;
pub(crate) mod corruption;
pub(crate) mod full_disk;
pub(crate) mod lease_checkpoints;
mod lease_expiry;
pub(crate) mod leases;
pub(crate) mod peer_support;
pub(crate) mod version_monitor;
