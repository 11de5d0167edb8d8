//! Clusters without threads, on simulated disks. A test decides which parts get turns, and how time
//! passes.

mod cluster;
mod stalls;
