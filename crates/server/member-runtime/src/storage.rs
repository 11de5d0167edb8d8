//! Storage of a running member: the log, the database, and the disk space that they share.

pub(crate) mod committer;
pub(crate) mod committer_handle;
pub(crate) mod disk_check;
pub(crate) mod index_writer;
pub(crate) mod log_reader;
pub(crate) mod log_thread;
pub(crate) mod page_damage;
pub(crate) mod preload;
pub(crate) mod reserve;
pub(crate) mod scrub;
pub(crate) mod snapshot_cleanup;
pub(crate) mod snapshot_receiver;
pub(crate) mod space_monitor;
