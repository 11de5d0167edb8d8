//! The Unix socket protocol between `etcdctl archive promote` and a standby.
//!
//! The client sends a one-byte request. The standby responds with a text message and closes the
//! connection. Only users with access to the data directory can connect.

use std::fs::File;
use std::os::fd::AsRawFd as _;

/// The subdirectory of the data directory used by `--archive-follow` and `--archive-restore`.
// RENAME DIRECTORY=STANDBY_DIR_NAME
pub const DIRECTORY: &str = "mainstay-archive";
/// The file name of the socket in [`DIRECTORY`].
// RENAME SOCKET=SOCKET_FILE_NAME
pub const SOCKET: &str = "socket";
/// The request byte that promotes the standby.
// RENAME PROMOTE=PROMOTE_REQUEST
pub const PROMOTE: u8 = b'p';
/// The request byte that promotes the standby without the safety checks.
// RENAME FORCE=FORCE_PROMOTE_REQUEST
pub const FORCE: u8 = b'f';
/// The prefix of the response to a successful promotion. Any other response is an error message.
// RENAME DONE=SUCCESS_PREFIX
pub const DONE: &str = "done: ";

/// Returns a short path to the socket, which is valid while `directory` stays open.
///
/// The regular path could exceed the 107-byte limit on Unix socket addresses.
// RENAME socket_in=short_socket_path
pub fn socket_in(directory: &File) -> String {
    format!("/proc/self/fd/{}/{SOCKET}", directory.as_raw_fd())
}
