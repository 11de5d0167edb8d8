//! Tests of single-threaded clusters on simulated disks. Each test controls which parts run and
//! how time advances.

mod cluster;
mod compaction;
mod defrag;
mod full_disk;
mod lease_expiry;
mod memory;
mod small_commits;
mod stalls;
