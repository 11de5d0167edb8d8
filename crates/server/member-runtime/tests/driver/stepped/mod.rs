//! Clusters without threads, on simulated disks. A test decides which parts get turns, and how time
//! passes.

mod cluster;
mod compaction;
mod defrag;
mod full_disk;
mod lease_expiry;
mod memory;
mod small_commits;
mod stalls;
