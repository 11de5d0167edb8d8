//! The socket by which `etcdctl archive promote` reaches a standby.
//!
//! The tool sends one byte. The standby responds with a text, and closes the connection. Only a
//! user who may enter the data directory can connect.

use std::fs::File;
use std::os::fd::AsRawFd as _;

/// Directory in the data directory with the files of `--archive-follow` and `--archive-restore`.
pub const DIRECTORY: &str = "mainstay-archive";
/// Name of the socket in that directory.
pub const SOCKET: &str = "socket";
/// Asks for a promotion.
pub const PROMOTE: u8 = b'p';
/// Asks for a promotion without its checks.
pub const FORCE: u8 = b'f';
/// Start of the response after a promotion. Any other response is an error.
pub const DONE: &str = "done: ";

/// Returns a path of the socket in an open directory. The full one may exceed the limit of 107 bytes.
pub fn socket_in(directory: &File) -> String {
    format!("/proc/self/fd/{}/{SOCKET}", directory.as_raw_fd())
}
