//! The Unix socket protocol between `etcdctl archive promote` and a standby.
//!
//! A standby is an `etcd` process that follows an archive until it is promoted to a member.
//!
//! The client sends a one-byte request. The standby responds with a text message and closes the
//! connection. Only users with access to the data directory can connect.

use std::fs::File;
use std::os::fd::AsRawFd as _;

/// The subdirectory of the data directory used by `--archive-follow` and `--archive-restore`.
pub const STANDBY_DIR_NAME: &str = "mainstay-archive";
/// The file name of the socket in [`STANDBY_DIR_NAME`].
pub const SOCKET_FILE_NAME: &str = "socket";
/// The request byte that promotes the standby.
pub const PROMOTE_REQUEST: u8 = b'p';
/// The request byte that promotes the standby without the safety checks.
pub const FORCE_PROMOTE_REQUEST: u8 = b'f';
/// The prefix of the response to a successful promotion. Any other response is an error message.
pub const SUCCESS_PREFIX: &str = "done: ";

/// Returns a short path to the socket, which is valid while `directory` stays open.
///
/// The regular path could exceed the 107-byte limit on Unix socket addresses.
pub fn short_socket_path(directory: &File) -> String {
    format!("/proc/self/fd/{}/{SOCKET_FILE_NAME}", directory.as_raw_fd())
}
