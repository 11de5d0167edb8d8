//! Whole members in one process: alone, in clusters, with damaged and with full disks.

mod clock;
mod cluster;
mod damaged;
mod single_member;
mod space;
mod stalls;
mod stepped;
mod support;
