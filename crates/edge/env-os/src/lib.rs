//! Implementation of [`mainstay_env`] by the operating system: disk, clocks and random numbers.
//!
//! [`File::sync`](mainstay_env::File::sync) is `fdatasync`: it makes the data and the length
//! durable, but not the times. Files are created with mode 0600 and directories with 0700, as in
//! etcd. The crate contains no unsafe code.

mod clock;
mod direct_append;
mod disk;
mod file_stamp;
mod gradual_truncate;
mod lock;
mod memory;
mod rng;
mod scheduling;
mod thread_state;
mod yield_to_io;

pub use clock::OsClock;
pub use disk::{OsDisk, OsFile};
pub use file_stamp::FileStamp;
pub use memory::memory_limit;
pub use rng::OsRng;
pub use scheduling::{lower_priority, yield_core};
pub use thread_state::{ThreadProbe, ThreadState};
pub use yield_to_io::wake_after_io;

#[cfg(test)]
mod tests;
