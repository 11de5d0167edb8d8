//! The limit of open files, and their number.

use std::process::{Child, Command};
use std::{fs, io};

use parking_lot::Mutex;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The soft limit with which the process was started, if it was raised.
static INHERITED: Mutex<Option<u64>> = Mutex::new(None);

/// Raises the soft limit to one less than the hard limit, which is Go's value. The usual soft limit
/// of 1,024 only protects programs that call `select`.
pub(crate) fn raise_limit() {
    let Rlimit { current: Some(soft), maximum: Some(hard) } = getrlimit(Resource::Nofile) else {
        return;
    };
    if soft < hard.saturating_sub(1) && set_soft_limit(hard - 1).is_ok() {
        *INHERITED.lock() = Some(soft);
    }
}

fn set_soft_limit(soft: u64) -> rustix::io::Result<()> {
    setrlimit(Resource::Nofile, Rlimit { current: Some(soft), ..getrlimit(Resource::Nofile) })
}

/// Returns the maximum number of open file descriptors.
pub fn descriptor_limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::from(u32::MAX))
}

/// Returns the number of open file descriptors.
///
/// # Errors
/// There is no `/proc`, or no descriptor is left to list it.
pub fn open_descriptors() -> io::Result<u64> {
    const DIRECTORY: &str = "/proc/self/fd";
    // Since Linux 6.2 the size is the number. A long list takes a second to read.
    match fs::metadata(DIRECTORY)?.len() {
        0 => Ok(fs::read_dir(DIRECTORY)?.count() as u64),
        count => Ok(count),
    }
}

/// Starts a program with the limit that this process inherited, because that program may call
/// `select`. This process has the low limit meanwhile, so a server must not call this.
///
/// # Errors
/// The program cannot be started.
pub fn spawn_child(command: &mut Command) -> io::Result<Child> {
    let inherited = INHERITED.lock();
    let Some(low) = *inherited else { return command.spawn() };
    let raised = descriptor_limit();
    // Both calls fail only if the hard limit was lowered from outside, and that limit then holds.
    let _ = set_soft_limit(low);
    let child = command.spawn();
    let _ = set_soft_limit(raised);
    child
}
