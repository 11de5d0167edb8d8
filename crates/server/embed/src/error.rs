//! The errors that a host can receive. Their messages are those that the `etcd` binary logs.

use std::io;
use std::time::Duration;

use mainstay_client_api::BindError;
use mainstay_env_os::threads::ThreadPanic;
use mainstay_member_runtime::{BootError, StopReason};
use mainstay_types::limits::RESERVED_FDS;

type Cause = Box<dyn std::error::Error + Send + Sync>;

/// The reason why a member did not start. Its threads, ports and file locks have been released.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// A flag or the configuration file is invalid.
    #[error("{0}")]
    Config(String),
    /// Another socket is bound to one of the listen addresses.
    #[error(transparent)]
    AddressInUse(io::Error),
    /// A listener cannot be opened for another reason.
    #[error(transparent)]
    Listen(Cause),
    /// A certificate or key cannot be loaded or generated.
    #[error(transparent)]
    Tls(Cause),
    /// `--auth-token` or one of its key files is invalid.
    #[error(transparent)]
    AuthToken(Cause),
    /// The audit log or its policy cannot be opened.
    #[error(transparent)]
    Audit(Cause),
    /// The archive cannot be opened, or the member cannot be restored from it.
    #[error(transparent)]
    Archive(Cause),
    /// Another member or tool has locked the data directory.
    #[error(transparent)]
    DataDirInUse(Cause),
    /// The data directory cannot be listed, or does not belong to a member.
    #[error(transparent)]
    DataDir(Cause),
    /// A new member cannot create or join its cluster.
    #[error(transparent)]
    Bootstrap(Cause),
    /// The WAL or the database cannot be created, loaded or repaired.
    #[error(transparent)]
    Boot(#[from] BootError),
    /// The process's open file limit leaves no descriptors for clients.
    #[error(
        "file descriptor limit of etcd process is too low; please set higher (limit {0}, \
         recommended more than {RESERVED_FDS})"
    )]
    DescriptorLimit(u64),
    /// The operating system did not provide a thread, a port or a file descriptor.
    #[error(transparent)]
    Resources(#[from] io::Error),
    /// The member panicked.
    #[error(transparent)]
    Panicked(#[from] ThreadPanic),
}

impl From<BindError> for StartError {
    fn from(error: BindError) -> StartError {
        match error {
            BindError::Listen(error) if error.kind() == io::ErrorKind::AddrInUse => {
                StartError::AddressInUse(error)
            }
            BindError::Tls(_) | BindError::NoCertificate { .. } => StartError::Tls(error.into()),
            _ => StartError::Listen(error.into()),
        }
    }
}

/// The reason why a member is not ready to serve clients.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotReadyError {
    /// The member is still running, and may become ready later.
    #[error("the member is not ready after {0:?}; check that it can reach a quorum of its cluster")]
    Timeout(Duration),
    /// The member has stopped on its own.
    #[error(transparent)]
    Stopped(#[from] StopReason),
}

/// The reason why a shutdown was not clean.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ShutdownError {
    /// The member failed before or during the shutdown. All its resources have been released.
    #[error(transparent)]
    Failed(StopReason),
    /// The named threads did not exit in time. They may keep ports and the data directory locked
    /// until they do.
    #[error("the threads {} have not exited; check whether the disk or the log is stalled", .0.join(", "))]
    StuckThreads(Vec<String>),
}
