//! Harness for the end-to-end tests, which run Mainstay's binaries alone, beside upstream etcd, and
//! with third-party clients.
//!
//! Members run as child processes. The harness must not rely on their internals, so that the same
//! test can run against either implementation. `mainstay-testing` locates the upstream binaries,
//! and fails the test if one is missing.
//!
//! Start reading at [`LaunchSpec`], which launches a single member. [`cluster`] runs mixed
//! clusters, and [`differential`] compares the two implementations on random operations. [`load`]
//! checks consistency during faults. The tests themselves are in `tests/end-to-end`.

pub mod cluster;
mod crash_loop;
pub mod differential;
mod etcd_kind;
mod kubelet;
pub mod load;
pub mod long_timeouts;
mod member;
mod process;
pub mod secrets;
mod volume;

pub use crash_loop::run_crash_loop;
pub use etcd_kind::{EtcdKind, UpstreamVersion};
pub use kubelet::{FakeKubelet, write_executable_script};
pub use mainstay_testing::TestDirectory;
pub use mainstay_testing::free_ports;
pub use mainstay_testing::workspace_binaries::{development_binary, mainstay_binary};
pub use mainstay_testing::{
    UPSTREAM_TEST_VERSION, UpstreamBinary, require_tool, require_upstream_binary, signal,
    unshare_command,
};
pub use member::{LaunchSpec, StandaloneMember};
pub use process::InteractiveProcess;
pub use volume::create_data_dir_on_volume;
