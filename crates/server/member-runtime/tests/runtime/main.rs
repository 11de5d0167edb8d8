//! Integration tests that run complete members in one process, without the gRPC server or sockets.
//!
//! Most tests use real threads and files: start with `single_member`, then `cluster`. The tests in
//! `stepped` use simulated disks and time instead, and can stall the work of any single thread.

mod clock;
mod cluster;
mod damaged_page;
mod disk_space;
mod panics;
mod single_member;
mod stalls;
mod stepped;
mod support;
