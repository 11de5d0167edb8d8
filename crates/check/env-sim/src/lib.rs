//! Deterministic implementations of the disk, clock and random number traits of `mainstay-env`.
//!
//! Start at [`SimDisk`], which tracks which writes and directory entries have been synced.
//! [`SimDisk::crash`] returns the disk as it would be after a power failure: unsynced writes are
//! kept, lost or torn, and unsynced directory entries are kept or lost. Tests can also cut the
//! power at any *step* (a call that modifies the disk), inject I/O errors, make the disk full or
//! slow, and flip bits.
//!
//! Every random decision derives from a seed, so this crate must never use the operating system's
//! clock, files or entropy. It knows nothing about the formats of the files it stores.
//!
//! ```
//! use mainstay_env::{Disk, OpenMode};
//! use mainstay_env_sim::{CrashEffect, SimDisk};
//! let disk = SimDisk::new(7);
//! disk.create_dir_all("/d".as_ref()).unwrap();
//! let file = disk.open("/d/a".as_ref(), OpenMode::CreateNew).unwrap();
//! file.write_at(0, b"hello").unwrap();
//! file.sync().unwrap();
//! // The contents are durable, but the directory entries for `/d` and `/d/a` are not.
//! assert_eq!(disk.crash_with(CrashEffect::Lost, 1).paths(), Vec::<String>::new());
//! disk.sync_dir("/d".as_ref()).unwrap();
//! disk.sync_dir("/".as_ref()).unwrap();
//! assert_eq!(disk.crash_with(CrashEffect::Lost, 1).contents("/d/a"), Some(b"hello".to_vec()));
//! ```

mod clock;
mod content;
mod disk;
mod namespace;
mod pages;
mod rng;
mod state;

pub use clock::SimClock;
pub use content::CrashEffect;
pub use disk::{DiskStep, DiskStepKind, FailingCall, SimDisk, SimFile};
pub use rng::SimRng;

#[cfg(test)]
mod tests;
