//! Simulated disk and clock, and reproducible random numbers, all controlled by one seed.
//!
//! [`SimDisk`] records which writes and which names were synced. [`SimDisk::crash`] returns the
//! disk after a power failure: unsynced writes are kept, lost or torn, and unsynced names are kept
//! or lost. The power can fail at any step, calls can fail, the disk can be full or slow, and bits
//! can flip. All decisions follow from the seed.
//!
//! ```
//! use mainstay_env::{Disk, OpenMode};
//! use mainstay_env_sim::{SimDisk, Unsynced};
//! let disk = SimDisk::new(7);
//! disk.create_dir_all("/d".as_ref()).unwrap();
//! let file = disk.open("/d/a".as_ref(), OpenMode::CreateNew).unwrap();
//! file.write_at(0, b"hello").unwrap();
//! file.sync().unwrap();
//! // The bytes are safe but neither name is.
//! assert_eq!(disk.crash_with(Unsynced::Lost, 1).paths(), Vec::<String>::new());
//! disk.sync_dir("/d".as_ref()).unwrap();
//! disk.sync_dir("/".as_ref()).unwrap();
//! assert_eq!(disk.crash_with(Unsynced::Lost, 1).contents("/d/a"), Some(b"hello".to_vec()));
//! ```

mod clock;
mod content;
mod disk;
mod names;
mod pages;
mod rng;
mod state;

pub use clock::SimClock;
pub use content::Unsynced;
pub use disk::{FailingCall, SimDisk, SimFile, Step, StepKind};
pub use rng::SimRng;

#[cfg(test)]
mod tests;
