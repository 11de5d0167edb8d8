//! Manages the file descriptor limit, and counts open descriptors.

use std::process::{Child, Command};
use std::{fs, io};

use parking_lot::Mutex;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The soft limit with which the process was started, if it was raised.
static INHERITED_SOFT_LIMIT: Mutex<Option<u64>> = Mutex::new(None);

/// Raises the soft limit to one less than the hard limit, as Go does. The usual soft limit of 1,024
/// only protects programs that call `select`.
pub(crate) fn raise_descriptor_limit() {
    let Rlimit { current: Some(soft_limit), maximum: Some(hard_limit) } =
        getrlimit(Resource::Nofile)
    else {
        return;
    };
    if soft_limit < hard_limit.saturating_sub(1) && set_soft_limit(hard_limit - 1).is_ok() {
        *INHERITED_SOFT_LIMIT.lock() = Some(soft_limit);
    }
}

fn set_soft_limit(soft_limit: u64) -> rustix::io::Result<()> {
    setrlimit(Resource::Nofile, Rlimit { current: Some(soft_limit), ..getrlimit(Resource::Nofile) })
}

/// Returns the maximum number of open file descriptors.
pub fn descriptor_limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::from(u32::MAX))
}

/// Returns the number of open file descriptors.
///
/// # Errors
/// Fails if `/proc` is not mounted, or if no descriptor is available to list it.
pub fn count_open_descriptors() -> io::Result<u64> {
    const FD_DIRECTORY: &str = "/proc/self/fd";
    // Since Linux 6.2, the directory's size is the descriptor count. List the directory only on
    // older kernels, because that can take a second.
    match fs::metadata(FD_DIRECTORY)?.len() {
        0 => Ok(fs::read_dir(FD_DIRECTORY)?.count() as u64),
        count => Ok(count),
    }
}

/// Spawns a child with the descriptor limit that this process inherited, because the child may call
/// `select`. This temporarily lowers the caller's own limit, so a server must not use it.
///
/// # Errors
/// Fails if the child process cannot be spawned.
pub fn spawn_child(command: &mut Command) -> io::Result<Child> {
    let limit_guard = INHERITED_SOFT_LIMIT.lock();
    let Some(inherited_limit) = *limit_guard else { return command.spawn() };
    let raised_limit = descriptor_limit();

    // Errors are ignored. They occur only if another process has lowered the hard limit, and that
    // lower limit then applies.
    let _ = set_soft_limit(inherited_limit);
    let child = command.spawn();
    let _ = set_soft_limit(raised_limit);
    child
}
