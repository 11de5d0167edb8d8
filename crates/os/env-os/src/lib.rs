//! Implements the [`mainstay_env`] traits with system calls; see [`OsDisk`], [`OsClock`] and
//! [`OsRng`]. Also handles signals, panics and resource limits, starting from [`prepare_process`],
//! and groups the [`threads`] of a member. Command-line tools use [`GuardedDisk`].
//!
//! [`File::sync`](mainstay_env::File::sync) is `fdatasync`: it makes the data and the length
//! durable, but not the timestamps. Files are created with mode 0600 and directories with 0700, as
//! in etcd. The crate contains no unsafe code, and must not know about Raft or storage formats.

mod blocking;
mod cached_reads;
mod clock;
mod descriptors;
mod disk;
mod exit_hook;
mod file_stamp;
mod gradual_truncate;
mod guarded_disk;
pub mod heap;
mod lock;
mod memory;
mod open_directory;
mod owner;
mod panics;
mod path_resolver;
mod process_times;
mod read_file;
mod rng;
mod signals;
mod staged_file;
pub mod threads;
mod yield_to_io;

pub use blocking::BlockingStream;
pub use cached_reads::{
    may_wait_for_disk, never_wait_for_disk, prepare_cached_reads, without_waiting_for_disk,
};
pub use clock::OsClock;
pub use descriptors::{count_open_descriptors, descriptor_limit, spawn_child};
pub use disk::{OsDisk, OsFile, sync_directory, sync_directory_if_supported};
pub use exit_hook::set_exit_hook;
pub use file_stamp::{FileReloader, FileStamp};
pub use guarded_disk::{GuardedDisk, PinnedPath};
pub use memory::{ProcessMemory, memory_limit};
pub use open_directory::OpenDirectory;
pub use owner::{create_private_directory, create_private_file, inherit_owner};
pub use panics::{
    ContainedPanic, contain_panic, contain_panics_on_thread, contained_panic_count, exit_on_panic,
};
pub use process_times::{ProcessTimes, RunQueueWaits};
pub use read_file::read_file;
pub use rng::OsRng;
pub use signals::StopSignals;
pub use staged_file::{StagedFile, replace_file};
pub use yield_to_io::wake_after_io;

/// Sets up the process the way Go's runtime does (docs/design/mixed-clusters.md). Every binary must
/// call this first, before starting any thread.
pub fn prepare_process() {
    descriptors::raise_descriptor_limit();
    signals::install_signal_handlers();
    mainstay_name_service::use_builtin_sources();
}

#[cfg(test)]
mod link_tests;
#[cfg(test)]
mod tests;
