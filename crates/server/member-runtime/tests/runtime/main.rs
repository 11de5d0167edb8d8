//! Integration tests that run complete members in one process, without the gRPC server or sockets.
//!
//! Most tests use real threads and files: start with `single_member`, then `cluster`. The tests in
//! `stepped` use simulated disks and time instead, and control exactly which parts run.

mod clock;
mod cluster;
mod damaged;
mod single_member;
mod space;
mod stalls;
mod stepped;
mod support;
